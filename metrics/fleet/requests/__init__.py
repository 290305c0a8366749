"""Groups logged requests into time intervals for the detector, and describes the faults that it finds.

Start with `model.py`.
"""
