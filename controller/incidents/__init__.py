"""Saved incidents: the counts that led to a decision about a server, which a test replays (docs/logs.md).

`recorder.py` keeps the counts in the data directory, `export.py` makes a file of them, and `replay.py` decides again.
"""
