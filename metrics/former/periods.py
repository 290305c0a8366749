"""Finds the periods of a series from persistent peaks in its spectrum.

Three ring buffers of 1024 values each, with 1, 16 and 256 ticks per value, are evaluated from time to time. A peak
counts if it has many times the median power of the bins around it (coloured noise has a sloping spectrum, not a peak),
repeats at least four times within the buffer, and was present at the evaluation before. Memory is constant; periods of
5 to 65,536 ticks are found.

Assumptions: one value a tick; the caller fills gaps. Left out: periods that drift faster than a ring fills.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from metrics.anomaly.detector import Persistent
from metrics.spectrum import CYCLES_MIN, SAME, is_multiple, padded, strongest_periods

Floats = NDArray[np.float64]

RING = 1024
FACTOR = 16  # from one ring to the next
LEVELS = 3
LOOK_EVERY = 128  # new values of a ring between two evaluations


class Periods(Persistent):
    """Discovers periods of `series` series.

    Args:
        series: K.
        slots: largest number of periods for each series.

    Attributes:
        found: float64[K, slots], periods in ticks; NaN in unused slots.
    """

    def __init__(self, series: int, slots: int) -> None:
        self.found = np.full((series, slots), np.nan)
        self.suspected = np.full((LEVELS, series, slots), np.nan)
        self.rings = np.zeros((LEVELS, RING, series))
        self.counts = np.zeros(LEVELS, dtype=np.int64)
        self.sums = np.zeros((LEVELS, series))

    def update(self, values: Floats) -> NDArray[np.intp]:
        """Add one row, float64[K], all finite; return the indices of series whose `found` has changed."""
        row = values
        changed: set[int] = set()
        for level in range(LEVELS):
            count = int(self.counts[level]) + 1
            self.rings[level, (count - 1) % RING] = row
            self.counts[level] = count
            if count >= RING and count % LOOK_EVERY == 0:
                changed.update(self._look(level))
            if level + 1 == LEVELS:
                break
            self.sums[level] += row
            if count % FACTOR:
                break
            row = self.sums[level] / FACTOR
            self.sums[level] = 0.0
        return np.array(sorted(changed), dtype=np.intp)

    def _look(self, level: int) -> list[int]:
        """Confirm peaks that the ring's last evaluation showed too; return the series whose periods changed."""
        start = self.counts[level] % RING
        peaks = strongest_periods(np.roll(self.rings[level], -start, axis=0), self.found.shape[1])
        changed = []
        for k in np.flatnonzero(np.isfinite(peaks).any(axis=1) | np.isfinite(self.suspected[level]).any(axis=1)):
            periods = peaks[k, np.isfinite(peaks[k])] * float(FACTOR**level)
            confirmed = [p for p in periods if any(abs(p / old - 1.0) < SAME for old in self.suspected[level, k])]
            self.suspected[level, k] = padded(periods, self.found.shape[1])
            if self._keep(int(k), level, confirmed):
                changed.append(int(k))
        return changed

    def _keep(self, k: int, level: int, confirmed: list[float]) -> bool:
        """Merge the periods confirmed by one ring with those of the other rings; return whether `found` changed."""
        low, high = 5.0 * FACTOR**level, RING * float(FACTOR**level) / CYCLES_MIN
        merged: list[float] = []
        for period in [*(p for p in self.found[k] if np.isfinite(p)), *confirmed]:
            is_new = low <= period < high and not any(abs(period / p - 1.0) < SAME for p in confirmed)
            is_harmonic = any(is_multiple(period, p) or is_multiple(p, period) for p in merged)
            if not is_new and not is_harmonic:
                merged.append(period)
        periods = padded(merged, self.found.shape[1])
        same = np.array_equal(periods, self.found[k], equal_nan=True)
        self.found[k] = periods
        return not same
