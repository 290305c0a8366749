"""Gives the loop one interface to every kind of governed system, or *plant*. `plant.py` defines that interface."""
