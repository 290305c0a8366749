"""Collects the KPIs that trials are judged on."""

import math
from collections.abc import Mapping

from state.healing import HealingPolicy
from state.healing.window import Window, complete

WINDOWS_MAX = 2  # windows over which an inconclusive trial is measured before it is given up


class Measurements:
    """The latest KPIs of one system; volatile.

    Attributes:
        kpis: those of the latest tick; empty if one is unknown.
        recent: the latest ticks, whatever the parameters were.
        settled: the ticks since the latest step has settled.
        fading_ticks: for how long the KPIs still contain the effect of a trial that was rolled back.
    """

    def __init__(self, policy: HealingPolicy) -> None:
        self.kpis: Mapping[str, float] = {}
        self.recent = Window(max(policy.measure_ticks, policy.baseline_ticks), policy.limits)
        self.settled = Window(WINDOWS_MAX * policy.measure_ticks, policy.limits)
        self.fading_ticks = 0
        self._limits = policy.limits
        self._published: tuple[str, ...] = ()  # the KPIs that have had a value; trials are judged on these

    def count(self, kpis: Mapping[str, float]) -> None:
        """Add one tick."""
        self.fading_ticks = max(0, self.fading_ticks - 1)
        self._published = tuple(
            name for name in self._limits.judged if name in self._published or math.isfinite(kpis.get(name, math.nan))
        )
        self.recent.add(kpis, self._published)
        self.settled.add(kpis, self._published)
        self.kpis = complete(kpis, self._published, self._limits)

    def settled_figures(self) -> dict[str, float] | None:
        """The figures since the latest step has settled."""
        return self.settled.without_lag(len(self.settled))
