"""Says whether a trial works by commits and retries alone, for the times in which the phase sensors cannot tell."""

import math
from collections import deque
from statistics import fmean
from typing import NamedTuple

from metrics.assessment import Assessment
from state.qecs.declarations import SMOOTHING_TICKS, ClusterLimits

BEFORE_TICKS = 3  # only the last ticks before a trial show a fault that has just begun
AFTER_TICKS = 10
RETRY_SHARE_MAX = 0.09  # a healthy cluster retries 0.06 of its attempts
CLEAR_FACTOR = 0.9  # a figure has clearly fallen if it is below this share of its earlier value


class _Service(NamedTuple):
    """The figures that need no sensor; NaN where they are unknown."""

    retry_share: float = math.nan
    action_cost: float = math.nan


class ServiceRecord:
    """The service of one cluster before its latest trial, and since; volatile."""

    def __init__(self, limits: ClusterLimits) -> None:
        self._cost_max = limits.with_margins.action_cost
        self._ticks: deque[_Service] = deque(maxlen=AFTER_TICKS)
        self._average_cost = math.nan
        self._before = _Service()

    def count(self, assessment: Assessment) -> None:
        """Add one tick."""
        verdict = assessment.kpis.get("action_cost")
        average = math.nan if verdict is None else verdict.value
        cost = average + (SMOOTHING_TICKS - 1) * (average - self._average_cost)  # of this tick alone
        self._average_cost = average
        self._ticks.append(_Service(assessment.retry_share, cost if math.isfinite(cost) else math.nan))

    def note_trial(self) -> None:
        """Note that a trial begins."""
        self._before = self._mean(BEFORE_TICKS)
        self._ticks.clear()

    @property
    def is_pending(self) -> bool:
        """Whether the service needed the trial, and it is too early to tell whether that works."""
        was_bad = self._before.retry_share > RETRY_SHARE_MAX or self._before.action_cost > self._cost_max
        return was_bad and len(self._ticks) < AFTER_TICKS

    @property
    def has_improved(self) -> bool:
        """Whether the retries or the cost were too high before the trial, and are clearly lower now."""
        before, now = self._before, self._mean(AFTER_TICKS // 2)
        retries_less = before.retry_share > RETRY_SHARE_MAX and now.retry_share < CLEAR_FACTOR * before.retry_share
        costs_less = before.action_cost > self._cost_max and now.action_cost < CLEAR_FACTOR * before.action_cost
        return retries_less or costs_less

    def _mean(self, ticks: int) -> _Service:
        return _Service(*map(fmean, zip(*list(self._ticks)[-ticks:], strict=True)))
