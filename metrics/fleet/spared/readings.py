"""Reads a server's request rates and response time, and those of its peers, for the estimate in `estimate.py`.

A server's *pull* is its requests relative to a peer's. For a balancer that prefers idle servers, it comes from a simple
closed-loop model: each server gets its next request after its response time plus an idle time that all have in common.
"""

import math
from functools import cached_property
from typing import NamedTuple

import numpy as np

from metrics.findings import Findings
from metrics.fleet.server_load import response_ms
from metrics.kpi import ERROR_RATIO, SLOW_RATIO
from metrics.observation import Bools, Counts, Floats, Indices, RequestCounts, Servers, Topology

# Lower bounds of the idle time. Even under full load, a server waits for its turn.
QUICK_WAIT = 0.3  # for a quick server, as a part of a peer's response time
SLOW_WAIT = 0.75  # for a slow server, as a part of the time between two requests to a server


class Rates(NamedTuple):
    """The bad and all requests a second of each server in the shortest window; float64[N] each."""

    bad: Floats
    total: Floats


class _Service(NamedTuple):
    """The servers of a service at one tick. Its `peers` have their full weight, and do not look bad."""

    members: Indices
    peers: Indices
    peers_ms: float
    in_use: int  # the servers that would get requests without IACE


class Tick:
    """All servers at one tick. `is_limited` marks those that IACE has drained, or that have a part of their weight."""

    def __init__(self, at_s: float, passed_s: float, topology: Topology, servers: Servers, findings: Findings) -> None:
        self.at_s = at_s
        self.window_s = min((signal.windows_s[0] for signal in findings.counts.requests), default=0.0)
        self.passed_s = min(max(passed_s, 0.0), self.window_s)  # the requests of a longer gap are unknown
        self.downtime_s = 0.0  # before this tick, in which IACE did not run
        self.topology = topology
        self.servers = servers
        self.findings = findings
        self.looks_bad: Bools = findings.score > findings.critical
        self.is_limited: Bools = ~servers.admitted & ~servers.held
        if servers.partly is not None:
            self.is_limited |= servers.partly
        self._services: dict[int, _Service] = {}

    @cached_property
    def failures(self) -> Rates:
        """The failed requests of each server."""
        return _rates(self.findings.counts, ERROR_RATIO)

    @cached_property
    def slowness(self) -> Rates:
        """The slow requests of each server."""
        return _rates(self.findings.counts, SLOW_RATIO)

    def service(self, index: int) -> _Service:
        """The servers of the service at this index."""
        if index not in self._services:
            members = np.flatnonzero(self.topology.service_of == index)
            is_active = self.servers.active()[members]
            is_limited = self.is_limited[members]
            peers = members[is_active & ~is_limited & ~self.looks_bad[members]]
            in_use = int(np.count_nonzero(is_active | is_limited))
            self._services[index] = _Service(members, peers, response_ms(self.findings.counts, peers), in_use)
        return self._services[index]


class Reading:
    """One server beside its peers at one tick."""

    def __init__(self, tick: Tick, index: int) -> None:
        self.tick = tick
        self.index = index
        self.name = tick.topology.nodes[index]
        self.counts = tick.findings.counts
        self.service = int(tick.topology.service_of[index])
        self.members, peers, self.peers_ms, self.in_use = tick.service(self.service)
        self.peers = peers[peers != index]
        self.requests = tick.failures.total[index].item()

    @property
    def is_chosen_by_load(self) -> bool:
        """Whether its balancer prefers idle or quick servers."""
        return self.name in self.tick.servers.chosen_by_load or self.name in self.tick.servers.chosen_by_times

    @property
    def has_open_requests(self) -> bool:
        """Whether a request waits for its answer. With `leastconn`, a server that hangs may have only one."""
        traffic = self.counts.traffic
        if traffic is None:
            return False
        waiting = 0.0 if traffic.waiting is None else traffic.waiting[self.index].round()
        return bool(traffic.open[self.index] >= 1.0 or waiting >= 1.0)

    @property
    def ends_as_many_as_peers(self) -> bool:
        """Whether it ends at least as many requests as its peers do on average."""
        return bool(self.requests * self.peers.size >= self.tick.failures.total[self.peers].sum())

    def excess(self, rates: Rates) -> float:
        """The bad requests a second of the server beyond its peers' share."""
        if not rates.bad[self.index]:
            return 0.0
        peers_share = rates.bad[self.peers].sum() / max(rates.total[self.peers].sum(), 1e-9)
        return max(float(rates.bad[self.index] - peers_share * rates.total[self.index]), 0.0)

    def peers_long_ms(self) -> float:
        """The mean response time of the peers in the longest window; NaN without one."""
        traffic = self.counts.traffic
        if traffic is None or traffic.durations is None:
            return math.nan
        answers, took_ms = np.nansum(traffic.durations[-1][:, self.peers], axis=1).tolist()
        return took_ms / answers if answers and took_ms else math.nan

    def usual_pull(self) -> float:
        """Its requests in the longest window relative to a peer's, which shows configured weights."""
        signal = next((signal for signal in self.counts.requests if signal.kpi == ERROR_RATIO), None)
        if signal is None or not self.peers.size or self.counts.evidence_s[self.index] < signal.windows_s[-1]:
            return 1.0
        requests = float(signal.of[-1, self.index])
        peer = float(np.nan_to_num(signal.of[-1, self.peers]).mean())
        is_chance = not abs(requests - peer) > 3.0 * math.sqrt(peer)
        return 1.0 if is_chance or not peer or self.name in self.tick.servers.chosen_by_load else requests / peer

    def pull_by_load(self, own_ms: float) -> float:
        """Its requests relative to a peer's, if a server gets the next one after its answer and some idle time."""
        peers = self.peers.size
        rate_per_ms = self.tick.failures.total[self.members].sum().item() / 1000.0
        if not (rate_per_ms > 0.0 and own_ms >= 0.0 and self.peers_ms > 0.0):
            return 1.0
        # The idle time solves 1 / (own_ms + idle_ms) + peers / (peers_ms + idle_ms) = rate_per_ms.
        linear = own_ms + self.peers_ms - (peers + 1) / rate_per_ms
        constant = own_ms * self.peers_ms - (self.peers_ms + peers * own_ms) / rate_per_ms
        idle_ms = (math.sqrt(max(linear**2 - 4.0 * constant, 0.0)) - linear) / 2.0
        wait_ms = SLOW_WAIT * peers / rate_per_ms if own_ms > self.peers_ms else QUICK_WAIT * self.peers_ms
        idle_ms = max(idle_ms, wait_ms)
        return float((self.peers_ms + idle_ms) / (own_ms + idle_ms))


def request_signals(counts: Counts, kpi: str) -> list[RequestCounts]:
    """The signals of a KPI that count requests, and not seconds."""
    return [signal for signal in counts.requests if signal.kpi == kpi and signal.counts_requests]


def _rates(counts: Counts, kpi: str) -> Rates:
    """The requests by the signals of a KPI. Several may count the same ones, so they are not added up."""
    rates = np.zeros((2, len(counts.evidence_s)))
    for signal in request_signals(counts, kpi):
        total = signal.of[0] / signal.windows_s[0]
        bad = np.where(total > 0.0, np.minimum(signal.bad[0] / signal.windows_s[0], total), 0.0)
        rates = np.fmax(rates, [bad, bad if signal.is_waiting else total])  # the window of waiting requests is older
    return Rates(*rates)
