"""Keeps the parts of an earlier detector importable, for programs that used one of them alone.

They take the same arguments as before and answer in the same terms, from the present detector, so the figures differ
somewhat. New programs use :class:`metrics.anomaly.detector.StreamingDetector`.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from metrics.anomaly import detector
from metrics.anomaly.detector import HOUR_S, Bools, Floats, Indices, Persistent, StreamingDetector, View

_DAY_BEFORE = np.arange(22, 27)  # hours ago: about this time of the day before


class Rates:
    """Learning rates of one row: ``rows`` values of each series so far, and whether this row has one (``seen``)."""

    def __init__(self, rows: Floats, seen: Bools) -> None:
        self.rows = rows
        self.seen = seen
        self.complete = bool(seen.all())

    def at_least(self, rate: float) -> Floats | float:
        """The larger of ``rate`` and that of a plain average; 0 where the value is missing."""
        rates: Floats = np.maximum(rate, 1.0 / np.maximum(self.rows, 1.0)) * self.seen
        return rates

    def younger(self, rows: int) -> Bools | None:
        """Which series with a value in this row have at most ``rows`` so far; None if there are none."""
        young: Bools = self.seen & (self.rows <= rows)
        return young if young.any() else None


class Deviation(Persistent):
    """Signed deviations of every series from its recent mean, in standard deviations."""

    def __init__(self, series: int) -> None:
        self.detector = StreamingDetector(series)

    def update(self, y: Floats, rates: Rates) -> Floats:
        """The deviation of ``y`` from the mean before it, 0 where missing or first; then learns it."""
        has_mean = rates.seen & (self.detector.rows > 0.0)
        deviation = np.where(has_mean, self.of(y), 0.0)
        self.detector.update(0.0, np.where(rates.seen, y, np.nan))
        return deviation

    def of(self, y: Floats) -> Floats:
        """Like :meth:`update`, but learns nothing and returns NaN where ``y`` is NaN."""
        return self.detector.deviations(y)


class Tails(Persistent):
    """How far each of ``views x series`` streams is outside its limits; ``unitless`` has an entry for each view."""

    def __init__(self, unitless: Bools, series: int) -> None:
        self.detector = StreamingDetector(unitless.size * series)

    def update(self, v: Floats, unit: Floats, rates: Rates) -> tuple[NDArray[np.intp], Floats]:
        """Flat indices of the values outside a limit, with their evidence, negative below; then learns the row."""
        del unit  # each stream has its own
        scores = self.detector.update(0.0, np.where(rates.seen, v, np.nan).ravel())
        (at,) = scores.evidence.nonzero()
        return at, np.copysign(scores.evidence[at], scores.distance[at])


class Profile(Persistent):
    """Running mean of a value by phase of a cycle of ``period_s`` seconds."""

    def __init__(self, series: int, phases: int, period_s: float, rate: float) -> None:
        self._period_s, self._rate, self._column = period_s, rate, np.arange(series)
        self.mean = np.full((phases, series), np.nan)

    def residual(self, t: Floats, x: Floats, fallback: Floats, pace: Floats, rates: Rates) -> Floats:
        """``x`` minus the mean of its phase, ``fallback`` in a new one; learns at ``pace`` times the rate."""
        phases = len(self.mean)
        at = (np.asarray(t) % self._period_s / self._period_s * phases).astype(np.intp), self._column
        usual = np.where(np.isnan(self.mean[at]), fallback, self.mean[at])
        residual: Floats = x - usual
        self.mean[at] = np.where(rates.seen, usual + self._rate * pace * residual, self.mean[at])
        return residual


class Views(Persistent):
    """The respects in which a value can be unusual, for many series."""

    def __init__(self, series: int) -> None:
        self.detector = StreamingDetector(series)
        self.day, self.week = Profile(series, 24, 86400.0, 0.1), Profile(series, 168, 604800.0, 0.3)

    def update(self, t: Floats, x: Floats, rates: Rates) -> tuple[Floats, Floats]:
        """Values ``(View, series)``, zero in those that no detector uses any more, and the unit of each series."""
        last = self.detector.means[0].copy()
        unit = self.detector.update(t, np.where(rates.seen, x, np.nan)).unit
        _, short, longer = self.detector.means
        values = np.zeros((len(View), x.size))
        values[View.LEVEL], values[View.SHORT_MEAN], values[View.LONGER_MEAN] = x, short, longer
        values[View.JUMP], values[View.CHANGE] = x - longer, np.where(self.detector.rows > 1.0, x - last, 0.0)
        full = np.ones(x.size)
        values[View.DAY] = self.day.residual(t, x, longer, full, rates)
        values[View.WEEK] = self.week.residual(t, x, x - values[View.DAY], full, rates)
        return values, unit


class Events(detector.Events):
    """The strongest recent events of each series, and the strongest in each of the latest hours."""

    def __init__(self, series: int) -> None:
        super().__init__(series)
        self.hours = np.zeros((_DAY_BEFORE[-1] + 1, 2, series))  # peak evidence and number of each hour

    def update(self, at: Indices, evidence: Floats, rows: Floats, t: Floats) -> tuple[Bools, Floats]:
        """Which of the series ``at`` have news, and how strong it is; all arrays have shape ``(m,)``."""
        hour = t // HOUR_S
        slots = (hour % len(self.hours)).astype(np.intp)
        before, number = self.hours[slots, :, at].T
        self.hours[slots, 0, at], self.hours[slots, 1, at] = np.maximum(evidence, before * (number == hour)), hour
        return super().update(at, evidence, rows, t)

    def day_before(self, at: Indices, t: Floats) -> Floats:
        """The strongest evidence of the series ``at`` at about this time of the day before, ``(m,)``."""
        hours = (t // HOUR_S)[:, None] - _DAY_BEFORE
        slots = (hours % len(self.hours)).astype(np.intp)
        evidence, number = self.hours[slots, :, at[:, None]].transpose(2, 0, 1)
        strongest: Floats = (evidence * (number == hours)).max(1)
        return strongest

    def restore(self, state: Mapping[str, NDArray[Any]]) -> None:
        """Restores the learned state, also one without the hours."""
        super().restore({"hours": np.zeros_like(self.hours), **state})
