"""Adapts the width of forecast intervals until they have the nominal coverage.

Each series and horizon has one width, in units of the series' scale. It grows when the true value falls outside and
shrinks by a smaller step when it falls inside, so that in the long run exactly the nominal share is inside, whatever
the distribution of errors is and however it changes.

Source: I. Gibbs, E. Candès, "Adaptive conformal inference under distribution shift", NeurIPS 2021; the step acts on the
logarithm of the width, so that it is always positive and its step needs no unit.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from metrics.anomaly.detector import Persistent
from metrics.former_names import former_arguments

Floats = NDArray[np.float64]

STEP_FIRST, STEP_LAST = 0.5, 0.1
START = 20  # the first values, whose mean error sets the initial width
WIDTH_PER_ERROR = 2.06  # half width of a normal distribution's central 90 %, in mean absolute errors
WIDTH_MIN, WIDTH_MAX = 1e-6, 1e6


class Intervals(Persistent):
    """Widths for forecasts over several horizons.

    Args:
        series: K.
        horizons: ticks ahead.
        coverage: nominal coverage, 0 to 1.

    Attributes:
        width: float64[K, H], half width of the interval, in units of the scale.
        scored: float64[K, H], number of forecasts compared with their values.
        inside: float64[K, H], number of those whose value was inside the interval.
        mean: float64[K, H], mean absolute error of the first `START` forecasts.
    """

    def __init__(self, series: int, horizons: tuple[int, ...], coverage: float) -> None:
        self._coverage = coverage
        self.width = np.tile(1.6 * np.sqrt(np.array(horizons, np.float64)), (series, 1))
        self.scored = np.zeros((series, len(horizons)))
        self.inside = np.zeros((series, len(horizons)))
        self.mean = np.zeros((series, len(horizons)))

    @former_arguments(seen="comparable")
    def score(self, horizon: int, error: Floats, comparable: NDArray[np.bool_]) -> None:
        """Adapt the widths of one horizon to the errors of its forecasts.

        Args:
            horizon: index into the horizons.
            error: float64[K], absolute error in units of the scale at the time of the forecast.
            comparable: bool[K], the value was not missing.
        """
        covered = error <= self.width[:, horizon]
        self.scored[:, horizon] += comparable
        self.inside[:, horizon] += comparable & covered
        count = np.maximum(self.scored[:, horizon], 1.0)
        step = np.maximum(STEP_LAST, STEP_FIRST / np.sqrt(count))
        direction = np.where(covered, -(1.0 - self._coverage), self._coverage)
        moved = self.width[:, horizon] * np.exp(step * direction)
        early = count <= START
        self.mean[:, horizon] += np.where(comparable & early, (error - self.mean[:, horizon]) / count, 0.0)
        moved = np.where(early, np.maximum(WIDTH_PER_ERROR * self.mean[:, horizon], error), moved)
        self.width[:, horizon] = np.clip(np.where(comparable, moved, self.width[:, horizon]), WIDTH_MIN, WIDTH_MAX)
