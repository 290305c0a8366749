"""Runs backtests on access logs. `reading.py` reads a log in one pass, and `document.py` builds the result."""
