"""Infers a server's restarts from its requests, in the same way for counters, logs and tables.

The rule is a heuristic: a server was started if it gets requests again after a long pause, or if it has refused several
in a row. Balancers and Prometheus know of further starts. `warm_ups.py` decides how much slowness a start explains.
"""

import numpy as np

from metrics.fleet.detector.server_state import PerServerArrays
from metrics.fleet.statistics import group_sizes, sum_of_others
from metrics.observation import Bools, Floats, Indices, PerNode
from metrics.small_arrays import has_any

PAUSE_S = 15.0  # the shortest pause that shows a restart
MISSED_MIN = 12.0  # the fewest requests missed in that pause, both by the server's earlier rate and by its peers'
REFUSED_MIN = 3  # the fewest refused requests in a row that show a restart


class Starts(PerServerArrays):
    """The latest start of each of N servers.

    Attributes:
        idle_s: float64[N], the time since each server's latest request.
        missed: float64[N], the requests that an average peer has had in that time.
    """

    def __init__(self) -> None:
        self.idle_s = np.zeros(0)
        self.missed = np.zeros(0)
        self._has_started = np.zeros(0, np.bool_)
        self._up_s = np.zeros(0)
        self._requests = np.zeros(0)  # since its latest long pause
        self._observed_s = np.zeros(0)  # the time of these requests

    @property
    def up_s(self) -> Floats:
        """float64[N], the time since each server's latest start; infinite if none was noticed."""
        return np.where(self._has_started, self._up_s, np.inf)

    def add(self, seconds: float, requests: Floats, group: Indices) -> Bools:
        """Take in the requests of an interval, float64[N], and return the servers that are back from a long pause."""
        is_back = (requests > 0.0) & (self.idle_s >= PAUSE_S)
        if has_any(is_back):
            is_back &= self.is_paused()
            self.note_pause(is_back, ended_s_ago=0.0)
        self.count(seconds, requests, group)
        return is_back

    def count(self, seconds: float, requests: Floats, group: Indices) -> None:
        """Take in the requests of an interval, for a source that finds the pauses between single requests itself."""
        self._up_s += seconds
        self._observed_s += seconds
        self._requests += requests
        is_idle = ~(requests > 0.0)
        if has_any(is_idle):
            at_a_peer = sum_of_others(requests, group) / self.serving_peers(group)
            self.missed += np.where(group_sizes(group) > 1, at_a_peer, MISSED_MIN)
            self.idle_s += seconds
        self.explain_pause(~is_idle)

    def serving_peers(self, group: Indices) -> Floats:
        """float64[N], the number of each server's peers that get requests; at least 1."""
        is_serving = (self._requests > 0.0) & ~self.is_paused()
        return np.maximum(sum_of_others(is_serving.astype(np.float64), group), 1.0)

    def is_paused(self) -> Bools:
        """bool[N], the servers that have had no request for so long that their next one shows a start."""
        return self.is_long(slice(None), self.idle_s, self.missed)

    def is_long(self, servers: Indices | slice, pause_s: Floats, missed: PerNode) -> Bools:
        """Whether these pauses of these servers show a restart. An average peer had `missed` requests in each."""
        busy_s = self._observed_s[servers] - self.idle_s[servers]
        is_unusual = self._requests[servers] * pause_s >= MISSED_MIN * busy_s
        return np.asarray((pause_s >= PAUSE_S) & (missed >= MISSED_MIN) & is_unusual)

    def note_pause(self, servers: Indices | Bools, ended_s_ago: PerNode) -> None:
        """Note that these servers are back from a long pause. They may get another share of the requests now."""
        self.note_start(servers, ended_s_ago)
        self._requests[servers] = 0.0
        self._observed_s[servers] = 0.0

    def note_refusals(self, in_a_row: Floats, s_ago: PerNode = 0.0) -> None:
        """Note how many requests in a row each server has refused, float64[N]."""
        if has_any(has_restarted := in_a_row >= REFUSED_MIN):
            self.note_start(has_restarted, np.broadcast_to(s_ago, len(in_a_row))[has_restarted])

    def note_start(self, servers: Indices | Bools, s_ago: PerNode = 0.0) -> None:
        """Note a start of these servers, unless a later one is known."""
        self._up_s[servers] = np.minimum(self.up_s[servers], s_ago)
        self._has_started[servers] = True

    def explain_pause(self, servers: Bools) -> None:
        """Let the pause of these servers so far show no start, since it has another cause such as a drain.

        Later intervals count again, so call this also after the last interval of that pause.
        """
        self.idle_s[servers] = 0.0
        self.missed[servers] = 0.0

    def expect_start(self, servers: Bools) -> None:
        """Let the first request of these servers show a start, since they join a running service."""
        self.idle_s[servers] = PAUSE_S
        self.missed[servers] = MISSED_MIN
