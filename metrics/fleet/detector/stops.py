"""Computes the evidence that a server keeps stopping: it answers nothing while requests wait, as with a full heap.

A single stop is no fault, and the good answers between two stops outweigh its late requests. So this test counts the
stops themselves. The evidence, in nats, approximates a Poisson log-likelihood ratio. Each second subtracts
`STOPS_PER_S`. Each stop adds the logarithm of a capped ratio: the server's recent stops to `PEERS_TIMES` the median of
its peers'.
"""

import numpy as np

from metrics.fleet.detector.interval import Interval
from metrics.fleet.detector.references import PAST_S, WEIGHT_MIN
from metrics.fleet.detector.scores import REQUEST_NATS_MAX
from metrics.fleet.detector.server_state import PerServerArrays
from metrics.fleet.statistics import TINY, middle_of_others
from metrics.observation import Bools, Floats

STOP_MIN_S = 1.0  # the shortest gap between two answers that can be a stop
WAITING_MIN = 3  # the fewest late requests that show a stop
FULL_STOP_S = 2.0  # a shorter stop counts in part
STOPS_PER_S = 1.0 / 50.0  # the assumed rate of stops of a server with this fault
PEERS_TIMES = 2.0  # a healthy server stops at most so many times as often as its peers
OVER_S = 75.0  # after this time without a stop, each interval loses a nat for every second beyond it


class Stops(PerServerArrays):
    """The stops of N servers."""

    def __init__(self) -> None:
        self._count = np.zeros(0)  # the stops, exponentially weighted over `PAST_S`
        self._total_s = np.zeros(0)  # the length of these stops
        self._calm_s = np.zeros(0)  # since the latest one

    def usual_s(self, server: int) -> float:
        """Return the mean length of a server's stops."""
        return float(self._total_s[server] / (self._count[server] + TINY))

    def evidence(self, interval: Interval, is_peer: Bools | np.bool_ = np.True_) -> Floats:
        """Count the stops of an interval; returns the evidence that only this server keeps stopping, float64[N]."""
        retention = np.exp(-interval.seconds / PAST_S)
        self._count *= retention
        self._total_s *= retention
        self._calm_s += interval.seconds
        nats = np.full(len(self._count), -STOPS_PER_S * interval.seconds)
        if interval.stops:
            stops = np.zeros(len(nats))
            for server, length_s in interval.stops:
                stops[server] += min(length_s / FULL_STOP_S, 1.0)
                self._count[server] += 1.0
                self._total_s[server] += length_s
                self._calm_s[server] = 0.0
            nats += stops * self._nats_per_stop(interval, is_peer)
        overtime_s = self._calm_s - OVER_S
        faded_nats: Floats = np.maximum(overtime_s, 0.0)
        return np.asarray(nats - faded_nats)

    def _nats_per_stop(self, interval: Interval, is_peer: Bools | np.bool_) -> Floats:
        group = interval.group
        is_serving = is_peer & (np.broadcast_to(interval.weights, len(group)) > 0.0)
        _, peers_count = middle_of_others(self._count, is_serving, group)
        times = np.fmax(self._count / (PEERS_TIMES * peers_count + WEIGHT_MIN), 1.0)
        # When all servers begin to stop, the first stops may hit the same one by chance, most easily one of a few.
        servers = np.maximum(np.bincount(group, is_serving)[group], 1.0)
        odds = np.minimum(times, servers**2)
        nats = np.minimum(np.log(odds), REQUEST_NATS_MAX)
        return np.asarray(nats)
