"""A fleet in virtual time, for tests that need hours of data without waiting: each call of `observe` is a second.

Each server in service gets ten requests a second. All faults are defined in advance.
"""

from dataclasses import replace
from typing import NamedTuple

import numpy as np

from controller.runtime.plant import Plant, PlantInfo
from metrics.observation import (
    BalancerNote,
    Capability,
    Counts,
    Fleet,
    Observation,
    RequestCounts,
    Servers,
    ServiceRequests,
    Topology,
    Traffic,
)

RATE = 10.0
WINDOWS_S = (5.0, 15.0, 60.0)
IDLE_S = 0.001  # the mean response time, so that the servers have capacity to spare
QUIET = 0.004  # the share of bad requests of every server


class ServerFault(NamedTuple):
    """A fault of some servers, from one second to another."""

    first_s: float
    last_s: float
    signal: str  # "errors", "slow", or "silent" if nothing is known of their requests
    servers: list[str]
    share: float | None = None  # of their requests that is bad


class SharedWork(NamedTuple):
    """Bad requests that move between servers, from one second to another."""

    first_s: float
    last_s: float
    signal: str  # "errors" or "slow"
    servers: list[str]  # which get them while one of these is in service
    rate: float  # requests a second


class VirtualFleet(Plant):
    """Servers s1, s2 and so on, in groups of equal size.

    Args:
        clock: advanced by a second with each tick.
        groups: names of the groups.
        size: number of servers in each.
        faults: a `ServerFault` for each.
        held: servers that a person has drained, each with the first second and optionally the last one.
        services: whether each group is a separate service.
        load: returns for a second how busy each server is, in order; None if that is unknown.
        shared: a `SharedWork` for each fault that moves between servers.
        watched_only: servers of which too little is known to isolate one.
        not_drainable: those of them that the balancer cannot drain.
        hiding_takeover: servers whose balancer would not show an operator's command during a drain.
        started: servers with a second in which they start, also several times; the others have always run.
        idle: groups that get no requests.
        unused: further servers that the balancer does not use.
    """

    def __init__(
        self,
        clock,
        groups,
        size,
        faults=(),
        held=(),
        shared=(),
        load=None,
        started=(),
        idle=(),
        *,
        services=False,
        watched_only=(),
        not_drainable=(),
        hiding_takeover=(),
        unused=(),
    ):
        nodes = tuple(f"s{number + 1}" for number in range(size * len(groups)))
        group_of = np.repeat(np.arange(len(groups)), size).astype(np.int32)
        of_services = {"services": tuple(groups), "service_of": group_of} if services else {}
        self._topology = Topology(nodes, tuple(groups), group_of, **of_services)
        self.clock, self._held, self._load = clock, held, load
        self._faults, self._shared = faults, shared
        self._now_s = 1000.0
        self._watched_only = dict.fromkeys(watched_only, "too little is known of it")
        self._not_drainable = frozenset(not_drainable)
        self._hiding_takeover = frozenset(hiding_takeover)
        self._unused = dict.fromkeys(unused, BalancerNote("a backup server", "Nothing"))
        self._idle = np.isin(groups, list(idle))[group_of]
        starts = started.items() if isinstance(started, dict) else started
        self._starts = sorted((at_s, nodes.index(node)) for node, at_s in starts if node in nodes)
        self._started_s = np.full(len(nodes), -np.inf)
        self._out, self._in_since_s = {}, np.zeros(len(nodes))  # with the second of each isolation
        self._bad = {name: [] for name in ("errors", "slow")}
        self._of = []
        capabilities = frozenset({Capability.NODES, Capability.ISOLATE})
        self.named = PlantInfo("fleet", "fleet", capabilities, seed=None, real_time=False, interval_s=0.0)

    @property
    def info(self):
        return self.named

    def connect(self, *_):
        return self.named

    def epoch_seen(self, *_):
        return 0

    def isolated(self):
        return frozenset(self._out)

    def isolate(self, node, **_):
        if node not in self._out:
            self._in_since_s[self._topology.index[node]] = self._now_s  # its evidence begins again, as in `Admissions`
        self._out[node] = self._now_s - 1000.0

    def restore(self, node, **_):
        self._out.pop(node, None)
        self._in_since_s[self._topology.index[node]] = self._now_s

    def close(self):
        """There is nothing to close."""

    def observe(self, *_):
        self._now_s += 1.0
        self.clock.advance_to(self._now_s)
        nodes, after_s = self._topology.nodes, self._now_s - 1000.0
        drained = {
            name for name, since_s, *until_s in self._held if since_s <= after_s <= min(until_s, default=after_s)
        }
        held = np.isin(nodes, list(drained))
        admitted = np.array([node not in self._out for node in nodes])
        serving = admitted & ~held
        requests = np.where(serving & ~self._idle, RATE, 0.0)
        shares = {name: np.full(len(nodes), QUIET) for name in self._bad}
        for fault in map(ServerFault._make, self._faults):
            if fault.first_s <= after_s <= fault.last_s:
                affected = np.isin(nodes, fault.servers)
                if fault.signal == "silent":
                    requests[affected] = np.nan
                else:
                    shares[fault.signal][affected] = fault.share
        bad = {name: share * requests for name, share in shares.items()}
        for work in map(SharedWork._make, self._shared):
            if work.first_s <= after_s <= work.last_s:
                able = serving & np.isin(nodes, work.servers)
                able = able if able.any() else serving
                moved = able * work.rate / able.sum()
                requests, bad[work.signal] = requests + moved, bad[work.signal] + moved
        self._of.append(requests)
        for name, amounts in bad.items():
            self._bad[name].append(amounts)
        counts = tuple(
            RequestCounts(name, meaning, kpi, WINDOWS_S, self._windows(self._bad[name]), self._windows(self._of), worse)
            for name, meaning, kpi, worse in (
                ("errors", "answered with an error", "error_ratio", 0.02),
                ("slow", "over 100 ms", "slow_ratio", 0.1),
            )
        )
        evidence_s = np.minimum(after_s + 60.0, self._now_s - self._in_since_s)
        for name, since_s, *_ in self._held:
            if name in drained and name in nodes and since_s <= after_s:
                evidence_s[nodes.index(name)] = after_s - since_s
        for at_s, index in self._starts:
            if at_s <= after_s:
                self._started_s[index] = at_s
        started_s = dict(zip(nodes, self._started_s, strict=True))
        load = None if self._load is None else np.array(self._load(after_s), dtype=float)
        servers = Servers(
            admitted,
            serving,
            held,
            watched_only=self._watched_only,
            not_drainable=self._not_drainable,
            hiding_takeover=self._hiding_takeover,
            unused=self._unused,
            restarted=frozenset(node for node, out_s in self._out.items() if out_s < started_s[node]),
        )
        up_s = after_s - self._started_s
        traffic = Traffic(1.0, requests, requests, bad["errors"], IDLE_S * requests)
        users = self._users(counts[0])
        fleet = Fleet(
            servers, Counts(counts, (), evidence_s, load=load, up_s=up_s, traffic=traffic, service_requests=users)
        )
        received_s = self.clock.monotonic_s()
        return [Observation(round(self._now_s), self._now_s, received_s, {}, self._topology, fleet=fleet)]

    def _users(self, errors):
        """What a balancer without retries counts of each service."""
        requests, failed = (
            np.array([np.bincount(self._topology.service_of, window) for window in np.nan_to_num(values)])
            for values in (errors.of, errors.bad)
        )
        return ServiceRequests(WINDOWS_S, requests, failed, np.zeros(len(self._topology.services)), failed)

    def _windows(self, seconds):
        return np.array([np.sum(seconds[-int(window_s) :], axis=0) for window_s in WINDOWS_S])


def with_weights(fleet, servers):
    """Let IACE lower the weights of these servers of a virtual fleet; their requests stay the same."""
    observe, restore, reduced = fleet.observe, fleet.restore, set()

    def observed(*_):
        weights = {"adjustable": frozenset(servers), "reduced": frozenset(reduced)}
        return [replace(own, fleet=own.fleet.with_servers(**weights)) for own in observe()]

    fleet.observe = observed
    fleet.reduce = lambda node, *_, **__: reduced.add(node)
    fleet.restore = lambda node, **_: reduced.remove(node) if node in reduced else restore(node)
    return fleet


def on_hosts(fleet, count, *, shares_processes=False):
    """Deal the servers of a virtual fleet to so many hosts. With `shares_processes`, each host has a single port."""
    observe = fleet.observe

    def placed(tick):
        attributes = {}
        for number, node in enumerate(tick.topology.nodes):
            host = f"10.0.0.{number % count + 1}"
            attributes[node] = {"host": host, "address": f"{host}:{80 if shares_processes else 8000 + number}"}
        return replace(tick, fleet=tick.fleet.with_servers(attributes=attributes))

    fleet.observe = lambda *_: list(map(placed, observe()))
