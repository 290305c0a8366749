"""Turns single requests into the intervals of the detector, and describes its faults by them; see `model.py`."""
