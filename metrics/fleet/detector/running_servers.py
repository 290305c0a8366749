"""Infers from request counts which servers have left, since not every source reports that.

The rule is a timeout: a server has left if it has had no request for `PAUSE_S`, while an average peer had `MISSED_MIN`.
It is then no peer, since neither its speed nor its errors say what may be expected of the next release.
"""

import numpy as np

from metrics.fleet.detector.server_state import PerServerArrays
from metrics.fleet.detector.starts import MISSED_MIN, PAUSE_S
from metrics.fleet.statistics import group_sizes, sum_of_others
from metrics.observation import Bools, Floats, Indices
from metrics.small_arrays import has_all, has_any

ALONE_REQUESTS = 4.0  # the missed requests from which a peer may have left; one fewer than a proof takes


class RunningServers(PerServerArrays):
    """Follows which of N servers have had requests lately.

    Attributes:
        has_left: bool[N], the servers without a request for `PAUSE_S`, in which a running peer had `MISSED_MIN`.
    """

    def __init__(self) -> None:
        self.has_left = np.zeros(0, np.bool_)
        self._idle_s = np.zeros(0)
        self._missed = np.zeros(0)

    def add(self, seconds: float, requests: Floats, group: Indices) -> None:
        """Take in the requests of an interval, float64[N]."""
        if has_all(requests):
            self.forget(slice(None))
            return
        is_idle = requests == 0.0
        self._idle_s = (self._idle_s + seconds) * is_idle
        at_a_peer = sum_of_others(requests, group) / np.maximum(self._running_peers(group), 1.0)
        self._missed = (self._missed + at_a_peer) * is_idle
        self.has_left = is_idle & (self.has_left | (self._idle_s >= PAUSE_S) & (self._missed >= MISSED_MIN))

    def peers(self, group: Indices) -> Bools:
        """bool[N], the servers that count as peers.

        If only one server of a group runs, the others still show which answers to expect of it.
        """
        if not has_any(self.has_left):
            return ~self.has_left
        return np.asarray(~self.has_left | (np.bincount(group, ~self.has_left)[group] <= 1.0))

    def alone(self, group: Indices) -> Bools:
        """bool[N], the servers whose peers have all missed the latest requests, and so may have left."""
        is_missing = self._missed >= ALONE_REQUESTS
        if not has_any(is_missing):
            return is_missing
        missing_peers = sum_of_others(is_missing.astype(np.float64), group)
        return np.asarray((missing_peers > 0.0) & (missing_peers == group_sizes(group) - 1))

    def without_peers(self, group: Indices) -> Bools:
        """bool[N], the servers whose peers have all left."""
        return np.asarray(self._running_peers(group) == 0.0)

    def _running_peers(self, group: Indices) -> Floats:
        return sum_of_others((~self.has_left).astype(np.float64), group)
