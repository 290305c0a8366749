"""Keeps the latest readings of all servers, and adds them up over any window."""

from collections import deque
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from metrics.fleet.positions import rearranged
from metrics.observation import Floats

_ALL = slice(None)


class RecentReadings:
    """The readings of the last `span_s` seconds; each is float32[rows, N], with a column for each server."""

    def __init__(self, span_s: float) -> None:
        self._span_s = span_s
        self._rows: deque[tuple[float, NDArray[np.float32]]] = deque()
        self._sums: dict[tuple[float, float], NDArray[np.float32]] = {}  # of all servers, until the rows change

    def add(self, at_s: float, row: NDArray[np.float32]) -> None:
        """Add a reading that ends at `at_s`."""
        self._sums.clear()
        self._rows.append((at_s, row))
        while self._rows[0][0] <= at_s - self._span_s:
            self._rows.popleft()

    def total(self, from_s: float, to_s: float, servers: NDArray[np.intp] | slice = _ALL) -> NDArray[np.float32]:
        """The sum of the rows after `from_s` until `to_s`, 0 without any; of the servers with these indices."""
        if (from_s, to_s) not in self._sums:
            total = self._sums[from_s, to_s] = np.zeros_like(self._rows[-1][1])
            for at_s, row in self._rows:
                if from_s < at_s <= to_s:
                    total += row
        return self._sums[from_s, to_s][:, servers].copy()

    def totals(self, to_s: float, windows_s: Sequence[float]) -> Floats:
        """float64[windows, rows, N], the sums in windows of these lengths that end at `to_s`."""
        return np.array([self.total(to_s - window_s, to_s) for window_s in windows_s], np.float64)

    def since(self, from_s: float, row: int, nodes: NDArray[np.intp]) -> tuple[Floats, Floats]:
        """float64[T], the times after `from_s`, and float64[T, n], what a row has of these servers then."""
        rows = [(at_s, values[row, nodes]) for at_s, values in self._rows if at_s > from_s]
        times_s, values = zip(*rows, strict=True)
        return np.array(times_s), np.array(values, np.float64)

    def at(self, at_s: float) -> NDArray[np.float32]:
        """The latest row that is not later than `at_s`; zeros without one."""
        rows = (row for row_s, row in reversed(self._rows) if row_s <= at_s)
        return next(rows, np.zeros_like(self._rows[-1][1]))

    def rearrange(self, positions: NDArray[np.intp]) -> None:
        """Reorder the servers by their previous positions; -1 is a new server, which gets zeros."""
        self._rows = deque((at_s, rearranged(row, positions)) for at_s, row in self._rows)
        self._sums.clear()
