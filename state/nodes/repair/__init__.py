"""Decides when a bad server is repaired, and whether that has helped; `service.py` is the place to start."""
