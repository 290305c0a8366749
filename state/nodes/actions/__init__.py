"""Starts the actions on servers that the guards allow, and verifies them."""
