"""Estimates how late values act, so that they are not judged before.

A search measures the delay, and the journal keeps that. Without such a measurement there is an upper bound: a clear
change of the violation cannot come from a step before the first one. So the system is at most as late as the time from
that step to the change, and the latest step has acted once it is as old.
"""

from collections import deque
from collections.abc import Callable
from statistics import fmean

from state.healing import HealingPolicy
from state.journal.records import HealingRecord

LATEST_FACTOR = 20.5  # times `settle_ticks`, by which even the latest response has shown
MEAN_TICKS = 5
CLEAR_SHARE = 0.6  # the smaller of two violations that clearly differ is at most this share of the larger


def response_ticks_max(policy: HealingPolicy) -> int:
    """The ticks after which even the latest response that IACE looks for has shown."""
    return policy.response_ticks or round(LATEST_FACTOR * policy.settle_ticks)


class Delay:
    """The delay of one system; volatile.

    Args:
        policy: the settings.
        measured_ticks: returns the delay that the present search is sure of, or None.

    Attributes:
        bound_ticks: the upper bound from the latest trial to which the system has responded; None before the first.
    """

    def __init__(self, policy: HealingPolicy, measured_ticks: Callable[[], int | None]) -> None:
        self.bound_ticks: int | None = None
        self._policy = policy
        self._measured_ticks = measured_ticks
        self._latest: deque[float] = deque(maxlen=MEAN_TICKS)
        self._before = 0.0
        self._highest = 0.0
        self._ticks = 0  # since the first step
        self._gain_ticks: int | None = None  # since when the violation has been clearly below its highest value
        self._harm_ticks: int | None = None  # until it was clearly above its value before the trial

    def ticks(self, record: HealingRecord | None = None) -> int:
        """The delay by the search, or else by the journal, or else the longest one that is considered."""
        delays = (self._measured_ticks(), None if record is None else record.delay_ticks)
        return next((delay for delay in delays if delay is not None), response_ticks_max(self._policy))

    def note_trial(self, violation: float) -> None:
        """Begin anew, from the violation before a trial."""
        self._before = violation
        self._highest = violation
        self._ticks = 0
        self._gain_ticks = None
        self._harm_ticks = None

    def count(self, violation: float, *, on_trial: bool) -> None:
        """Add one tick."""
        self._latest.append(violation)
        if not on_trial:
            return
        self._ticks += 1
        level = fmean(self._latest)
        self._highest = max(self._highest, level)
        if level >= CLEAR_SHARE * self._highest:
            self._gain_ticks = None  # a fall that has not lasted was the fault's own
        elif self._gain_ticks is None:
            self._gain_ticks = self._ticks
        if self._harm_ticks is None and CLEAR_SHARE * level > self._before + self._policy.min_effect:
            self._harm_ticks = self._ticks

    def settle_ticks(self, *, is_early: bool) -> int:
        """The upper bound for the open trial; one that `is_early` may begin while its fault still grows, or before."""
        response_ticks = self._gain_ticks if is_early else self._gain_ticks or self._harm_ticks
        ticks_max = response_ticks_max(self._policy)
        if response_ticks is not None:
            return min(response_ticks, ticks_max)
        if is_early and self._highest <= self._policy.min_effect:
            return 0
        return ticks_max if self.bound_ticks is None else self.bound_ticks

    def note_verdict(self, *, is_early: bool) -> None:
        """Remember the bound of a trial that has been judged."""
        if self._gain_ticks is not None or (self._harm_ticks is not None and not is_early):
            self.bound_ticks = self.settle_ticks(is_early=is_early)
