"""Runs the programs of repairs, and probes their servers."""
