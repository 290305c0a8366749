"""Keeps the latest readings of all servers, and adds them up over any window."""

import math
from collections import deque
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from metrics.fleet.positions import rearranged
from metrics.observation import Floats, Indices

LONG_S = 1.5  # a longer reading is not merely late


class RecentReadings:
    """The readings of the last `span_s` seconds; each is float32[rows, N], with a column for each server.

    If it `divides` them, a long reading counts in a window only with the part of its time that lies in it.

    Attributes:
        at_s: the end of the latest one.
    """

    def __init__(self, span_s: float, *, divides: bool = False) -> None:
        self._divides = divides
        self._span_s, self.at_s = span_s, 0.0
        self._rows: deque[tuple[float, float, NDArray[np.float32]]] = deque()  # the end of each, and its length
        self._sums: dict[tuple[float, float], Floats] = {}  # until the rows change

    @property
    def latest(self) -> Floats:
        """The latest reading."""
        return self._rows[-1][2].astype(np.float64)

    def add(self, at_s: float, length_s: float, row: NDArray[np.float32]) -> None:
        """Add a reading that ends at `at_s`."""
        self._sums.clear()
        self._rows.append((at_s, length_s, row))
        self.at_s = at_s
        while self._rows[0][0] <= at_s - self._span_s:
            self._rows.popleft()

    def totals(self, windows_s: Sequence[float], before_s: float = 0.0) -> Floats:
        """float64[windows, rows, N], the sums in windows of these lengths that end `before_s` before the latest one."""
        for window_s in windows_s:
            if (window_s, before_s) not in self._sums:
                total = np.zeros_like(self._rows[-1][2])
                for at_s, length_s, row in self._rows:
                    age_s = self.at_s - at_s
                    if self._divides and length_s > LONG_S:
                        inside_s = min(age_s + length_s, before_s + math.ceil(window_s)) - max(age_s, before_s)
                        if inside_s > 0.0:
                            total += row * (inside_s / length_s)
                    elif before_s <= age_s < before_s + window_s:
                        total += row
                self._sums[window_s, before_s] = total.astype(np.float64)
        return np.array([self._sums[window_s, before_s] for window_s in windows_s])

    def between(self, from_s: float, to_s: float, row: int) -> tuple[Floats, float]:
        """float64[N], the sums of a row in the readings that lie between these times; and the time that they cover."""
        total, covered_s = np.zeros(self._rows[-1][2].shape[1]), 0.0
        for at_s, length_s, values in self._rows:
            if at_s - length_s >= from_s and at_s <= to_s:
                total += values[row]
                covered_s += length_s
        return total, covered_s

    def within(self, ages_s: Floats, row: int, servers: Indices) -> Floats:
        """The sums of a row in the last `ages_s[..., n]` of n servers; infinite where the readings do not reach."""
        total, oldest_s = np.where(ages_s > self._span_s, np.inf, 0.0), ages_s.max(initial=0.0)
        for at_s, length_s, values in reversed(self._rows):
            if self.at_s - at_s >= oldest_s:
                break
            total += values[row, servers] * np.minimum(np.maximum(ages_s - (self.at_s - at_s), 0.0) / length_s, 1.0)
        return total

    def rearrange(self, positions: Indices) -> None:
        """Reorder the servers by their previous positions; -1 is a new server, which gets zeros."""
        self._rows = deque((at_s, length_s, rearranged(row, positions)) for at_s, length_s, row in self._rows)
        self._sums.clear()
