"""Deterministic simulation: runs the real controller against injected faults on a virtual clock; see `runner.py`."""
