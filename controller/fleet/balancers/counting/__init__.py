"""Corrections of counters that several balancers share; loaded only by those that count, as they need numpy."""
