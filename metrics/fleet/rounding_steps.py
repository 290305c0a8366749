"""Tells from the steps of a rounded sum of durations how often chance makes a second slow.

HAProxy's sum rises in steps of h = 512 ms, and a single step proves nothing. So hardly any second of a healthy server
counts as slow, however widely its durations vary, and three steps in a row would seem far rarer than they are.

The single steps show that variation. If the sum of a second has the standard deviation s, a step follows in the share
p = 0.4 s/h of the seconds. By Chebyshev's inequality, at most (s/h)² of them then take a whole step too long.
"""

import math

import numpy as np
from numpy.typing import NDArray

from metrics.fleet.positions import rearranged
from metrics.fleet.sequential import MEMORY_S
from metrics.fleet.statistics import sum_of_others
from metrics.observation import Bools, Floats, Indices

STEPS_PER_DEVIATION = 1.0 / math.sqrt(2.0 * math.pi)  # the mean rise of a normal variable with the deviation 1


class RoundingSteps:
    """Fading counts of each server's seconds with a single step, and of all its seconds with answers."""

    def __init__(self) -> None:
        self._seconds: Floats = np.zeros((2, 0))

    def rearrange(self, positions: Indices) -> None:
        """Reorder the servers by their previous positions; -1 is a new server."""
        self._seconds = rearranged(self._seconds, positions)

    def forget(self, servers: Bools) -> None:
        """Drop the past of these servers."""
        self._seconds[:, servers] = 0.0

    def add(self, length_s: float, *, has_step: Bools, has_answers: Bools) -> None:
        """Take in a reading."""
        self._seconds = self._seconds * math.exp(-length_s / MEMORY_S) + np.array([has_step, has_answers])

    def slow_by_chance(self, group: NDArray[np.int32]) -> Floats:
        """float64[N], the share of slow seconds that the variation among each server's peers may explain."""
        with_step, seconds = (sum_of_others(own, group) for own in self._seconds)
        return np.square(with_step / np.maximum(seconds, 1.0) / STEPS_PER_DEVIATION)
