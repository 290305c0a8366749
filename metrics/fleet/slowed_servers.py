"""Finds the servers that have become slower and stay so, by a balancer's counters; the test is `mean_durations.py`.

It finds what the limits of `slow_periods.py` tolerate, and what they miss where durations vary widely. That is the
usual case behind `leastconn`, which lets no queue build up at a slow server.
"""

import math

import numpy as np

from metrics.fleet.mean_durations import (
    INTERVAL_MIN_S,
    TO_DRAIN,
    TO_REPORT,
    TOLERATED,
    MeanDurations,
    with_slower_servers,
)
from metrics.fleet.positions import rearranged
from metrics.fleet.usual_durations import RESOLUTION_MS, UsualDurations
from metrics.observation import Bools, Count, Floats, Indices, PerNode, RequestCounts

LOSS_S = TO_DRAIN.loss_s / 2.0  # a wrong drain costs less than by scrapes, as counters end a trial within seconds
QUIET_RATE, QUIET_EXCESS = 1.0, 1.2  # with fewer answers a second, means pass the limit of the loss by chance


class SlowedServers:
    """Adds up the readings of all servers to intervals, and tests their means.

    Args:
        took_error_ms: by how much the source's sum of durations may be too high, over any time.
    """

    def __init__(self, took_error_ms: float) -> None:
        self._took_error_ms = took_error_ms
        self._test = MeanDurations(limits=TO_DRAIN._replace(loss_s=LOSS_S))
        self._report = MeanDurations(limits=TO_REPORT)
        self._usual = UsualDurations(INTERVAL_MIN_S)  # for servers that have too few answers in shorter periods
        self._sums = np.zeros((2, 0))  # of this interval: the answers, and their durations in ms
        self._behind = np.zeros((2, 0))  # the same since a server began to fall behind
        self._began_s = math.nan

    def rearrange(self, positions: Indices) -> None:
        """Reorder the servers by their previous positions; -1 is a new server."""
        self._test.rearrange(positions)
        self._report.rearrange(positions)
        if self._usual.limit_ms.size:
            self._usual.rearrange(positions)
        self._sums, self._behind = rearranged(self._sums, positions), rearranged(self._behind, positions)

    def add(self, at_s: float, counts: Floats, group_of: Indices, *, takes_part: Bools, is_starting: Bools) -> None:
        """Take in a reading with the rows of `Count`. A server that `is_starting` is a peer, but is not judged."""
        self._sums += counts[[Count.ANSWERED, Count.TOOK_MS]]
        self._sums[:, ~takes_part] = np.nan
        if 0.0 <= (length_s := at_s - self._began_s) < INTERVAL_MIN_S:
            return
        if length_s < 2.0 * INTERVAL_MIN_S:
            answered, took_ms = self._sums
            mean_ms = took_ms / np.where(answered > 0.0, answered, np.nan)
            self._behind = self._behind * (self._test.age_s > 0.0) + np.nan_to_num(self._sums)
            self._test.add(max(length_s, 0.0), mean_ms, group_of)
            rounding_ms = self._took_error_ms / 2.0 / np.maximum(answered, 1.0)
            self._report.add(max(length_s, 0.0), mean_ms, group_of, rounding_ms)
            self._usual.update(at_s, mean_ms, group_of.astype(np.int32), 0.0)
        self._test.begin_again(is_starting | ~takes_part)
        self._report.begin_again(is_starting | ~takes_part)
        self._sums[:], self._began_s = 0.0, at_s

    def drop_before(self, since_s: Floats) -> None:
        """Drop the evidence that began before each server's time, float64[N]."""
        for test in (self._test, self._report):
            test.begin_again(self._began_s - test.age_s < since_s)

    def reported(self, tolerated_ms: PerNode) -> dict[int, str]:
        """The figures of the servers that are slower than their peers beyond chance, by index; see `TO_REPORT`."""
        return self._report.descriptions(tolerated_ms=np.maximum(tolerated_ms, RESOLUTION_MS))

    def added_to(self, counts: RequestCounts, usual: UsualDurations, tolerated_ms: PerNode) -> RequestCounts:
        """A signal of slowness with the proven faults.

        A server is not at fault if it has never been like its peers, if only these have become quicker, or if the
        rounding of the sums explains the difference.
        """
        result, (answered, took_ms) = self._test.result(), self._behind
        if not result.excess.any():
            return counts
        excess_min = np.where(answered < QUIET_RATE * result.age_s, QUIET_EXCESS, 0.0)
        is_at_fault = (result.excess > excess_min) & (usual.has_been_alike | self._usual.has_been_alike)
        usual_ms = np.where(usual.has_been_alike, usual.median_ms, self._usual.median_ms)
        is_at_fault &= result.own > TOLERATED * usual_ms
        is_at_fault &= took_ms - TOLERATED * answered * result.peers > 2.0 * self._took_error_ms
        is_at_fault &= result.own - result.peers > np.maximum(tolerated_ms, RESOLUTION_MS)
        return with_slower_servers(counts, result, is_at_fault) if is_at_fault.any() else counts
