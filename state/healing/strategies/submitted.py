"""Tries the values that a person or an agent has submitted."""

from state.healing.strategy import Strategy
from state.journal.records import SUBMITTED


class Submitted(Strategy):
    """One step. Nothing need be broken, so only two equally long windows can tell its effect from noise."""

    directions = (SUBMITTED,)
    is_by_model = False
    has_long_baseline = True
