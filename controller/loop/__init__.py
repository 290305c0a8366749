"""Runs the control loop, which observes, decides and acts once in every tick. Start with `loop.py`."""
