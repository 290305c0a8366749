"""Holds the defaults of `[gravity]`, apart from the field itself, so that settings and fleets need not load it."""

GRAVITY_CRITICAL = 1.5  # G_CRIT: no healthy node-tick of 7 million exceeded 1.35
GRAVITY_UNIT = 0.40  # g0 in a healthy environment
EVIDENCE_TICKS = 20  # the time constant of the averages, which start at 0 and are too low before
WARM_UP_S = 30.0
