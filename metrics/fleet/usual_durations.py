"""Learns which mean durations are usual for the servers of a service, from the last ten minutes.

    limit = max(median over the servers of the 90 % quantile of each server's means, 1.75 M)

A server whose own median has been above the limit since the first minute differs from the others, perhaps by design.

M is the median of all means. Periods in which most servers were slow do not count, as the cause is not theirs. A usual
server is above the limit in a tenth of its periods at most, and one bad server among several does not move it.

M also falls if most servers become quicker, by a better release or by an error page with status 200. For a server that
stays as it was, the former M is kept beside the new one.
"""

from collections import deque

import numpy as np
from numpy.typing import NDArray

from metrics.fleet.mean_durations import RANKED_TIMES
from metrics.fleet.positions import rearranged
from metrics.observation import Floats, PerNode

REQUESTS_MIN = 3  # in a period, or its mean is too uncertain
MEMORY_S = 600.0
LEARN_S = 60.0  # of counts before a duration can be unusual
SAMPLE_S = 3.0  # between two stored periods, because adjacent ones are nearly equal
LEARN_EVERY = 10  # ticks, in each of which a part of the services is due
SLOWER_TIMES = 1.75  # multiple of the usual duration from which a period is slow
FAR_SLOWER_TIMES = 2.0  # and from which a few seconds are a fault
RESOLUTION_MS = 5.0  # counters have whole milliseconds, and a difference of a few of them may be rounding
USUAL_SHARE = 0.9  # of a usual server's periods


def alike_up_to_ms(usual_ms: PerNode, times: float = SLOWER_TIMES, tolerated_ms: PerNode = 0.0) -> PerNode:
    """A multiple of the usual duration, or more if counters could not show that difference, or if it is tolerated."""
    return np.maximum(times * usual_ms, usual_ms + np.maximum(tolerated_ms, RESOLUTION_MS))


class UsualDurations:
    """The limits for periods of one length, in seconds."""

    def __init__(self, length_s: float) -> None:
        self._every_s = max(length_s, SAMPLE_S)
        self._means: deque[tuple[float, NDArray[np.float32]]] = deque()
        self._ticks = 0
        self.limit_ms = np.zeros(0)  # float64[N], infinite until there are enough samples
        self.median_ms = np.zeros(0)  # float64[N], M of each one's service; 0 until then
        self.has_been_usual = np.zeros(0, np.bool_)  # bool[N], False for servers that differ
        self.has_been_alike = np.zeros(0, np.bool_)  # bool[N], whether its own median has ever been about M
        self.former_median_ms = np.zeros(0)  # float64[N], M if it had only fallen as far as the server's own median

    def update(self, at_s: float, mean_ms: Floats, service_of: NDArray[np.int32], tolerated_ms: PerNode) -> Floats:
        """Learn from a period that has just ended, and return the limit of each server, float64[N], ms.

        `mean_ms` is float64[N], NaN where unknown. `service_of` is int32[N], servers of one number do the same work.
        The limit is at least `tolerated_ms` above the median.
        """
        if len(self.limit_ms) != len(mean_ms):
            self.limit_ms = np.full(len(mean_ms), np.inf)
            self.median_ms, self.former_median_ms = np.zeros((2, len(mean_ms)))
            self.has_been_usual, self.has_been_alike = np.zeros((2, len(mean_ms)), np.bool_)
        if not self._means or at_s - self._means[-1][0] >= self._every_s:
            self._means.append((at_s, mean_ms.astype(np.float32)))
        while self._means[0][0] <= at_s - MEMORY_S:
            self._means.popleft()
        self._ticks += 1
        if at_s - self._means[0][0] >= LEARN_S:
            self._learn(service_of)
        self.limit_ms = np.maximum(self.limit_ms, self.median_ms + tolerated_ms)
        self.has_been_usual |= np.greater(tolerated_ms, 0.0) & (mean_ms <= self.limit_ms) & np.isfinite(self.limit_ms)
        return self.limit_ms

    def rearrange(self, positions: NDArray[np.intp]) -> None:
        """Reorder the servers by their previous positions; -1 is a new server."""
        self._means = deque((at_s, rearranged(row, positions, np.nan)) for at_s, row in self._means)
        self.limit_ms = rearranged(self.limit_ms, positions, np.inf)
        self.median_ms = rearranged(self.median_ms, positions)
        self.former_median_ms = rearranged(self.former_median_ms, positions)
        self.has_been_usual = rearranged(self.has_been_usual, positions, new=True)  # it should be like the others
        self.has_been_alike = rearranged(self.has_been_alike, positions)

    def _learn(self, service_of: NDArray[np.int32]) -> None:
        """Renew the limits of the services that are due."""
        due = np.flatnonzero(service_of % LEARN_EVERY == self._ticks % LEARN_EVERY)
        if not due.size:
            return
        means = np.array([row[due] for _, row in self._means])
        for service in np.unique(service_of[due]):
            own = service_of[due] == service
            means[np.ix_(_slow_for_all(means[:, own]), own)] = np.nan
        means = np.sort(means, axis=0)  # unknown ones come last
        samples = np.isfinite(means).sum(axis=0)
        rank = (USUAL_SHARE * np.maximum(samples - 1, 0)).astype(np.intp)
        servers = np.arange(len(due))
        highest = means[rank, servers]  # float32[n], what each server exceeds in a tenth of its periods
        median = means[np.maximum(samples - 1, 0) // 2, servers]
        for service in np.unique(service_of[due]):
            own = (service_of[due] == service) & (samples > 0)
            if own.any():
                self.median_ms[due[own]] = middle = float(_row_medians(means[:, own].reshape(1, -1))[0])
                self.limit_ms[due[own]] = limit = max(float(np.median(highest[own])), alike_up_to_ms(middle))
                self.has_been_usual[due[own]] |= median[own] <= limit
                self.has_been_alike[due[own]] |= median[own] <= RANKED_TIMES * middle
                kept_ms = np.minimum(self.former_median_ms[due[own]], median[own])
                self.former_median_ms[due[own]] = np.maximum(kept_ms, middle)
        self.has_been_usual[due[samples == 0]] = True


def _slow_for_all(means: NDArray[np.float32]) -> NDArray[np.bool_]:
    """bool[T], the periods in which most servers of a service were slow, as they are while their database is.

    That is not usual for them, unless it lasts for half of the time. `means` is float32[T, n].
    """
    medians = _row_medians(means)
    middle = float(_row_medians(medians.reshape(1, -1))[0])
    return np.asarray(medians > alike_up_to_ms(middle))


def _row_medians(values: NDArray[np.float32]) -> NDArray[np.float32]:
    """The median of each row without its NaNs, NaN if it has nothing else; far faster than `np.nanmedian`."""
    ordered, count, rows = np.sort(values, axis=1), np.isfinite(values).sum(axis=1), np.arange(len(values))
    low, high = np.maximum(count - 1, 0) // 2, np.minimum(count // 2, values.shape[1] - 1)
    return np.asarray((ordered[rows, low] + ordered[rows, high]) / 2)
