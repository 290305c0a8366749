"""Searches for better values by the KPIs alone, where there is no model of the system; `strategy.py` is the entry."""
