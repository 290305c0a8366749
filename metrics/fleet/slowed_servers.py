"""Finds the servers that have become slower and stay so, by a balancer's counters; the test is `mean_durations.py`.

It finds what the limits of `slow_periods.py` tolerate, and what they miss where durations vary widely. That is the
usual case behind `leastconn`, which lets no queue build up at a slow server.
"""

import math

import numpy as np

from metrics.fleet.mean_durations import INTERVAL_MIN_S, LOSS_MIN_S, TOLERATED, MeanDurations, with_slower_servers
from metrics.fleet.positions import rearranged
from metrics.fleet.usual_durations import RESOLUTION_MS, UsualDurations
from metrics.observation import Bools, Count, Floats, Indices, PerNode, RequestCounts

LOSS_S = LOSS_MIN_S / 2.0  # a wrong drain costs less than by scrapes, since counters end a trial within seconds


class SlowedServers:
    """Adds up the readings of all servers to intervals, and tests their means."""

    def __init__(self) -> None:
        self._test = MeanDurations(loss_min_s=LOSS_S)
        self._sums = np.zeros((2, 0))  # of this interval: the answers, and their durations in ms
        self._began_s = math.nan

    def rearrange(self, positions: Indices) -> None:
        """Reorder the servers by their previous positions; -1 is a new server."""
        self._test.rearrange(positions)
        self._sums = rearranged(self._sums, positions)

    def add(self, at_s: float, counts: Floats, group_of: Indices, *, takes_part: Bools, is_starting: Bools) -> None:
        """Take in a reading with the rows of `Count`. A server that `is_starting` is a peer, but is not judged."""
        self._sums += counts[[Count.ANSWERED, Count.TOOK_MS]]
        self._sums[:, ~takes_part] = np.nan
        if 0.0 <= (length_s := at_s - self._began_s) < INTERVAL_MIN_S:
            return
        if length_s < 2.0 * INTERVAL_MIN_S:
            answered, took_ms = self._sums
            self._test.add(max(length_s, 0.0), took_ms / np.where(answered > 0.0, answered, np.nan), group_of)
        self._test.begin_again(is_starting | ~takes_part)
        self._sums[:], self._began_s = 0.0, at_s

    def drop_before(self, since_s: Floats) -> None:
        """Drop the evidence that began before each server's time, float64[N]."""
        self._test.begin_again(self._began_s - self._test.age_s < since_s)

    def added_to(self, counts: RequestCounts, usual: UsualDurations, tolerated_ms: PerNode) -> RequestCounts:
        """A signal of slowness with the proven faults.

        A server is not at fault if it has never been like its peers, or if only these have become quicker.
        """
        result = self._test.result()
        is_at_fault = (result.excess > 0.0) & usual.has_been_alike & (result.own > TOLERATED * usual.median_ms)
        is_at_fault &= result.own - result.peers > np.maximum(tolerated_ms, RESOLUTION_MS)
        return with_slower_servers(counts, result, is_at_fault) if is_at_fault.any() else counts
