"""Bounds how late values act that no search has chosen, so that they are not judged before.

A clear change of the violation cannot come from a step before the first one. So the system is at most as late as the
time from that step to the change, and the latest step has acted once it is as old.
"""

from collections import deque
from statistics import fmean

from state.healing import HealingPolicy
from state.healing.experience import response_ticks_max

MEAN_TICKS = 5
CLEAR_SHARE = 0.6  # the smaller of two violations that clearly differ is at most this share of the larger


class FirstResponse:
    """Follows the violation in the trials of one system; volatile.

    Attributes:
        late_ticks: the bound from the latest trial to which the system has responded; None before the first.
    """

    def __init__(self, policy: HealingPolicy) -> None:
        self.late_ticks: int | None = None
        self._policy = policy
        self._latest: deque[float] = deque(maxlen=MEAN_TICKS)
        self._before = 0.0
        self._highest = 0.0
        self._ticks = 0  # since the first step
        self._gain_ticks: int | None = None  # since when the violation has been clearly below its highest value
        self._harm_ticks: int | None = None  # until it was clearly above its value before the trial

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

    def settle_ticks(self, *, is_steered: bool) -> int:
        """How long after its latest step the open trial may be measured.

        A steered trial often begins while its fault still grows, or before any limit breaks.
        """
        response_ticks = self._gain_ticks if is_steered else self._gain_ticks or self._harm_ticks
        ticks_max = response_ticks_max(self._policy)
        if response_ticks is not None:
            return min(response_ticks, ticks_max)
        if is_steered and self._highest <= self._policy.min_effect:
            return 0
        return ticks_max if self.late_ticks is None else self.late_ticks

    def note_verdict(self, *, is_steered: bool) -> None:
        """Remember the bound of a trial that has been judged."""
        if self._gain_ticks is not None or (self._harm_ticks is not None and not is_steered):
            self.late_ticks = self.settle_ticks(is_steered=is_steered)
