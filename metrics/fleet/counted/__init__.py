"""Prepares a balancer's counters for the detector, one second at a time. Start with `judge.py`."""
