"""Judges servers by their requests, with one sequential test; `model.py` is the entry."""
