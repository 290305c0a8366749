"""Describes by how much each server has lately been slower than its peers, whether or not that is a fault.

The figure is the exponentially weighted mean of the *lag*: the logarithm of the ratio of a server's durations to its
peers'. A z-test tells a real lag from chance. A request is *stuck* if it takes too long for a cache miss.
"""

import numpy as np

from metrics.fleet.detector.hypotheses import LATE_TIMES, SLOW_TIMES
from metrics.fleet.detector.interval import Interval
from metrics.fleet.detector.server_state import PerServerArrays, sums_of_peers
from metrics.fleet.statistics import TINY
from metrics.observation import Bools, Floats
from metrics.small_arrays import has_any

RECENT_S = 60.0  # the time constant of the exponential weights
BY_CHANCE = 2.0  # the margin for chance, in standard errors of a lag or in stuck requests; a report needs twice that
STUCK_PER_LAG = 0.15  # the most stuck requests of a cold cache, for each unit of the logarithm of its durations


class RecentLags(PerServerArrays):
    """Exponentially weighted sums for each of N servers."""

    def __init__(self) -> None:
        self._timed = np.zeros(0)
        self._lag = np.zeros(0)  # summed over the timed requests
        self._beyond = np.zeros(0)  # the same without the lag that is too small to report
        self._stuck = np.zeros(0)  # requests beyond the peers' share
        self._precision = np.zeros(0)  # the inverse variance of the mean lag

    def add(self, interval: Interval, timed: Floats, lag: Floats, tolerated: Floats, precision: Floats) -> None:
        """Take in the mean `lag` of so many requests, of which a part is always `tolerated`."""
        retention = np.exp(-interval.seconds / RECENT_S)
        self._timed = self._timed * retention + timed
        self._lag = self._lag * retention + lag * timed
        self._beyond = self._beyond * retention + (lag - np.maximum(tolerated, np.log(SLOW_TIMES))) * timed
        self._precision = self._precision * retention + precision
        self._stuck *= retention
        if interval.stuck is not None and has_any(interval.stuck):
            peers_stuck, peers_timed = sums_of_peers(np.array([interval.stuck, timed]), interval.group)
            self._stuck += interval.stuck - timed * peers_stuck / np.maximum(peers_timed, 1.0)

    def times(self) -> Floats:
        """float64[N], the multiple of its peers' time that each server takes."""
        return np.exp(self._lag / (self._timed + TINY))

    @property
    def may_have_slower(self) -> bool:
        """False if `slower` would return no server, whatever the durations are."""
        return has_any(self._beyond > 0.0)

    def slower(self, means_ms: Floats, peers: Floats) -> list[int]:
        """The servers that are slower, and neither slightly nor by chance. The durations to be shown must agree."""
        is_clear = self._lag * np.sqrt(self._precision) > 2.0 * BY_CHANCE * self._timed
        return list(np.flatnonzero(is_clear & (self._beyond > 0.0) & (means_ms > peers)).tolist())

    def is_like_cold_cache(self) -> Bools:
        """bool[N], the servers that are not clearly slower than the misses of a cache would make them."""
        deviations = np.log(self.times() / LATE_TIMES) * np.sqrt(self._precision)
        return (deviations <= BY_CHANCE) & (self._stuck <= STUCK_PER_LAG * np.abs(self._lag) + BY_CHANCE)
