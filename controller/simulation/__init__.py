"""Tests the real controller with injected faults on a virtual clock, for `iace simulate`. Start with `runner.py`."""
