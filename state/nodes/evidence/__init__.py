"""Counts what is known of the servers over several ticks."""
