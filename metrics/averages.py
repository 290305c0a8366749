"""Computes averages of figures over ticks or nodes: exponential moving ones that skip gaps, and medians.

A moving average follows x̄ += (x − x̄)/τ a tick, EWMA_τ in docs/reference/model.md section 1.
"""

import math

import numpy as np
from numpy.typing import NDArray

NORMAL_MAD = 1.4826  # from median absolute deviation to standard deviation, for a normal distribution


def gap_weight(gap_ticks: int, tau_ticks: float) -> float:
    """Weight of a value after a gap of `gap_ticks`: as much as if every tick of the gap had had this value."""
    return 1.0 - (1.0 - 1.0 / tau_ticks) ** gap_ticks


class Ewma:
    """Exponentially weighted moving average; NaN until the first finite value, at which it starts.

    >>> average = Ewma(tau_ticks=2.0)
    >>> average.update(1.0), average.update(math.nan), average.update(2.0)
    (1.0, 1.0, 1.5)
    """

    def __init__(self, tau_ticks: float) -> None:
        self._tau_ticks = tau_ticks
        self.value = math.nan

    def update(self, value: float, gap_ticks: int = 1) -> float:
        """Update with `value`, seen `gap_ticks` after the last one; values that are not finite are ignored."""
        if math.isfinite(value):
            if math.isnan(self.value):
                self.value = value
            else:
                self.value += gap_weight(gap_ticks, self._tau_ticks) * (value - self.value)
        return self.value


def mean(values: NDArray[np.float64]) -> float:
    """The mean of a row of at least one number; `numpy.mean` takes several times as long at N = 50."""
    return float(np.add.reduce(values)) / len(values)


def median(values: NDArray[np.float64]) -> float:
    """The median of at least one number, none of them NaN; reorders `values` in place.

    `numpy.median` takes several times as long at N = 50.

    >>> median(np.array([3.0, 1.0, 2.0, 10.0]))
    2.5
    """
    low, high = (len(values) - 1) // 2, len(values) // 2
    values.partition((low, high))
    return float(values[low] + values[high]) / 2.0
