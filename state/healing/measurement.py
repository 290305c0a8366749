"""Collects the KPIs that trials are judged on, and says which of them are unknown.

An overload often leaves a percentile undefined. So an owner's KPI that is mostly unknown is left out, and IACE heals by
the others. During a trial the selection is fixed: a KPI that was known before it must stay known.
"""

import math
from collections import deque
from collections.abc import Mapping
from statistics import fmean

from state.healing import HealingPolicy
from state.healing.silence import READINGS_MIN, tolerated_s
from state.healing.window import BLIND_FACTOR, Window, complete

WINDOWS_MAX = 2  # windows over which an inconclusive trial is measured before it is given up
# The shares of the latest ticks in which a KPI must be known to stay among those that are judged, and to return there.
STAYING_SHARE = 0.6
RETURNING_SHARE = 0.9


class Measurements:
    """The latest KPIs of one system; volatile.

    Attributes:
        known: those of the latest tick that have a value.
        kpis: the judged ones of these; empty if one is unknown.
        judged: the names of the KPIs that trials are judged on.
        recent: the latest ticks, whatever the parameters were.
        settled: the ticks since the latest step has settled.
        fading_ticks: for how long the KPIs still contain the effect of a trial that was rolled back.
    """

    def __init__(self, policy: HealingPolicy) -> None:
        self.known: Mapping[str, float] = {}
        self.kpis: Mapping[str, float] = {}
        self.judged: tuple[str, ...] = ()
        self.recent = Window(max(policy.measure_ticks, policy.baseline_ticks), policy.limits)
        self.settled = Window(WINDOWS_MAX * policy.measure_ticks, policy.limits)
        self.fading_ticks = 0
        self._limits = policy.limits
        self._tolerated_s = tolerated_s(policy)
        # The latest values of each KPI since its first one, in the ticks in which any KPI was known.
        self._readings: dict[str, deque[float]] = {}
        self._readings_kept = BLIND_FACTOR * policy.baseline_ticks
        self._known_before: set[str] = set()  # the KPIs that have had a value before the trial
        self._incomplete_ticks = 0  # in a row
        self._complete_at_s = 0.0
        self._now_s = 0.0

    def count(self, kpis: Mapping[str, float] | None, now_s: float, *, on_trial: bool) -> None:
        """Add one tick; its KPIs are None if they are in doubt, which is no sign that they have vanished."""
        self.fading_ticks = max(0, self.fading_ticks - 1)
        self.known = {name: value for name, value in (kpis or {}).items() if math.isfinite(value)}
        self._note_readings()
        if not on_trial:
            self._select()
            self._known_before = set(self._readings)
        self.recent.add(self.known, self.judged)
        self.settled.add(self.known, self.judged)
        self.kpis = complete(self.known, self.judged, self._limits)
        self._now_s = now_s
        self._incomplete_ticks = 0 if self.kpis or kpis is None else self._incomplete_ticks + 1
        if not self._incomplete_ticks:
            self._complete_at_s = now_s

    def excuse_silence(self) -> None:
        """Count the time without KPIs from now on."""
        self._incomplete_ticks = min(self._incomplete_ticks, 1)
        self._complete_at_s = self._now_s

    @property
    def unknown(self) -> tuple[str, ...]:
        """The judged KPIs that have no value in the latest tick, unless that is in doubt."""
        return tuple(name for name in self.judged if name not in self.known) if self._incomplete_ticks else ()

    @property
    def vanished(self) -> tuple[str, ...]:
        """The unknown KPIs, if that has lasted."""
        has_lasted = self._incomplete_ticks >= READINGS_MIN and self._now_s - self._complete_at_s >= self._tolerated_s
        return self.unknown if has_lasted else ()

    @property
    def appeared_broken(self) -> tuple[str, ...]:
        """The owner's KPIs whose first values come in a trial and are broken, as those of a new counter are."""
        new = (target for target in self._limits.own if target.name not in self._known_before)
        latest = ((target, list(self._readings.get(target.name, ()))[-READINGS_MIN:]) for target in new)
        return tuple(
            target.name
            for target, values in latest
            if len(values) == READINGS_MIN and all(target.excess(value) > 0.0 for value in values)
        )

    @property
    def unverified(self) -> tuple[str, ...]:
        """The owner's KPIs that are not judged, and that are not known to hold their limits either."""
        names = []
        for target in self._limits.own:
            readings = self._readings.get(target.name, ())
            holding = sum(bool(target.excess(value) == 0.0) for value in readings)
            if target.name not in self.judged and 2 * holding <= len(readings):
                names.append(target.name)
        return tuple(names)

    def settled_figures(self) -> dict[str, float] | None:
        """The figures since the latest step has settled."""
        return self.settled.without_lag(len(self.settled))

    def _note_readings(self) -> None:
        for name in self._limits.judged if self.known else ():
            if name in self.known or name in self._readings:
                readings = self._readings.setdefault(name, deque(maxlen=self._readings_kept))
                readings.append(self.known.get(name, math.nan))

    def _select(self) -> None:
        """Choose the KPIs to judge: all that have had a value, except those of the owner's that are mostly unknown."""
        left_out = set()
        for target in self._limits.own:
            if readings := self._readings.get(target.name):
                share_min = STAYING_SHARE if target.name in self.judged else RETURNING_SHARE
                if fmean(map(math.isfinite, readings)) < share_min:
                    left_out.add(target.name)
        if not left_out.isdisjoint(self.judged):
            self.recent.clear()
            self.settled.clear()
        self.judged = tuple(name for name in self._limits.judged if name in self._readings and name not in left_out)
