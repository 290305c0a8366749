"""Finds bad servers from intervals of their requests, whatever the source; `detector.py` is the entry."""
