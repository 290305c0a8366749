"""Runs a controller from start to end, including reconnections to its plant."""
