"""Keeps the latest readings of all servers, and adds them up over any window.

A *reading* is the change in a balancer's counters between two polls. Window sums are cached until the next reading.
"""

import math
from bisect import bisect_right
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from metrics.fleet.positions import rearranged
from metrics.observation import Floats, Indices
from metrics.small_arrays import clipped

LONG_S = 1.5  # a longer reading spans several seconds, and may be split between windows
SPARE_READINGS = 8  # so that the readings need not be moved each time that one is added


class RecentReadings:
    """The readings of the last `span_s` seconds; each is float32[rows, N], with a column for each server.

    With `divides`, a long reading counts in a window in proportion to the time that they overlap.
    The results of `latest` and `totals` are shared between callers, and read-only.

    Attributes:
        at_s: the end of the latest one.
        latest: float64[rows, N], that reading.
    """

    def __init__(self, span_s: float, *, divides: bool = False) -> None:
        self._divides = divides
        self._span_s = span_s
        self.at_s = 0.0
        self.latest: Floats = np.zeros((0, 0))
        self._end_times: list[float] = []  # of the readings, ascending
        self._lengths_s: list[float] = []
        self._readings = np.zeros((0, 0, 0), np.float32)  # in the same order, and followed by spare places
        self._sums: dict[tuple[float, float], NDArray[np.float32]] = {}  # of single windows
        self._totals: dict[tuple[float, ...], Floats] = {}

    def add(self, at_s: float, length_s: float, row: NDArray[np.float32]) -> None:
        """Add a reading that ends at `at_s`. If the clock was set back, it replaces the readings that end later."""
        kept_range = slice(bisect_right(self._end_times, at_s - self._span_s), bisect_right(self._end_times, at_s))
        self._end_times = [*self._end_times[kept_range], at_s]
        self._lengths_s = [*self._lengths_s[kept_range], length_s]
        self._readings = self._readings[kept_range.start :]
        index = kept_range.stop - kept_range.start
        if index == len(self._readings):
            spare = np.zeros((SPARE_READINGS, *row.shape), np.float32)
            self._readings = np.concatenate([self._readings, spare]) if index else spare
        self._readings[index] = row
        self.at_s = at_s
        self._renew_results()

    def totals(self, windows_s: Sequence[float], before_s: float = 0.0) -> Floats:
        """float64[windows, rows, N], the sums in windows of these lengths that end `before_s` before the latest one."""
        key = (before_s, *windows_s)
        if key not in self._totals:
            for window_s in windows_s:
                if (window_s, before_s) not in self._sums:
                    self._sums[window_s, before_s] = self._in_window(window_s, before_s).sum(axis=0)
            self._totals[key] = np.array([self._sums[window_s, before_s] for window_s in windows_s], np.float64)
            self._totals[key].setflags(write=False)
        return self._totals[key]

    def history(self, rows: Sequence[int]) -> tuple[Floats, Floats, Floats]:
        """float64[rows, T, N], these rows of all readings, the oldest first; then the readings' ages and lengths."""
        readings = self._readings[: len(self._end_times)].take(rows, axis=1).swapaxes(0, 1)
        return readings.astype(np.float64), self.at_s - np.array(self._end_times), np.array(self._lengths_s)

    def between(self, from_s: float, to_s: float, row: int) -> tuple[Floats, float]:
        """float64[N], the sums of a row in the readings that lie between these times; and the time that they cover."""
        total = np.zeros(self.latest.shape[1])
        covered_s = 0.0
        for at_s, length_s, values in zip(self._end_times, self._lengths_s, self._readings, strict=False):
            if at_s - length_s >= from_s and at_s <= to_s:
                total += values[row]
                covered_s += length_s
        return total, covered_s

    def within(self, ages_s: Floats, row: int, servers: Indices) -> Floats:
        """The sums of a row in the last `ages_s[..., n]` of n servers; infinite where the readings do not reach."""
        total = np.where(ages_s > self._span_s, np.inf, 0.0)
        for index in reversed(range(self._count_older(ages_s.max(initial=0.0)), len(self._end_times))):
            inside_s = ages_s - (self.at_s - self._end_times[index])
            total += self._readings[index, row][servers] * clipped(inside_s / self._lengths_s[index], 0.0, 1.0)
        return total

    def rearrange(self, positions: Indices) -> None:
        """Reorder the servers by their previous positions; -1 is a new server, which gets zeros."""
        if self._end_times:
            self._readings = np.ascontiguousarray(rearranged(self._readings, positions))
            self._renew_results()

    def _renew_results(self) -> None:
        self._sums.clear()
        self._totals.clear()
        self.latest = self._readings[len(self._end_times) - 1].astype(np.float64)
        self.latest.setflags(write=False)

    def _count_older(self, age_s: float) -> int:
        """Return the number of readings that ended at least so long before the latest one."""
        return bisect_right(self._end_times, self.at_s - age_s)

    def _in_window(self, window_s: float, before_s: float) -> NDArray[np.float32]:
        """Return the readings, or their parts, that lie in a window."""
        if not self._divides or max(self._lengths_s) <= LONG_S:
            return self._readings[self._count_older(before_s + window_s) : self._count_older(before_s)]
        ages_s = self.at_s - np.array(self._end_times)
        lengths_s = np.array(self._lengths_s)
        inside_s = np.minimum(ages_s + lengths_s, before_s + math.ceil(window_s)) - np.maximum(ages_s, before_s)
        ends_inside = (ages_s >= before_s) & (ages_s < before_s + window_s)
        parts = np.where(lengths_s > LONG_S, inside_s / np.maximum(lengths_s, LONG_S), ends_inside)
        (indices,) = (parts > 0.0).nonzero()
        readings = self._readings.take(indices, axis=0)
        readings *= parts[indices].astype(np.float32)[:, None, None]
        return readings
