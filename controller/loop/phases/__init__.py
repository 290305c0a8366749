"""Runs the checks of phases I to IV. The first three come before IACE starts to govern, and the last one ends a run."""
