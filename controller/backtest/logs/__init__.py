"""Backtests on access logs: `reading.py` passes over a log once, and `document.py` says what it shows."""
