"""The part of the detector that asks sources for more: for routes, and for the past.

It wraps the sources, and adds to their counts what only time can show: proven faults, and excuses. The comparison of a
single tick is pure, and in `metrics/fleet/`.
"""
