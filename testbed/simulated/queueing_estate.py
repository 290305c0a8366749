"""Puts several services of `queueing_servers.py` behind one balancer, with their counters, log and scrapes.

A tick of IACE costs little more for thirty services than for one, so tests that govern many together are quick.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import numpy as np

from controller.balancers.kind import Actuator, Member, ServerCounters, Weight, WeightTable
from controller.readers.logs.follower import NewLines
from controller.readers.prometheus.prometheus_client import Prometheus
from metrics.observation import Activity
from testbed.real.writable_prometheus import WritablePrometheus, encode_scrape
from testbed.simulated.queueing_servers import BUCKETS_S, QueueingServers

SIGNALS = {
    "errors": {"bad": 'requests_total{code=~"5.."}', "of": 'requests_total{job!=""}'},
    "slow": {"histogram": 'duration_seconds{job!=""}'},
}
STATUSES = (200, 404, 500)  # which a server exports before its first such answer


class Estate(Actuator, ServerCounters):
    """Services by name; their servers are called "service/web1" and so on.

    Attributes:
        services: those that the balancer has now; a test may remove one.
        has_sums: whether the servers' histograms have the series `_sum`.
    """

    name = "a balancer"
    watched_only: Mapping[str, str] = {}
    has_sums = True

    def __init__(self, services: Mapping[str, QueueingServers], *, has_cheap_weights: bool = False) -> None:
        self.services, self.has_cheap_weights, self.now_s = dict(services), has_cheap_weights, 0.0
        self._next_scrape_s = math.inf
        for name, service in services.items():
            service.domain, service.upstream = f".{name}", name

    def advance_to(self, until_s: float) -> None:
        """Simulate the time until then."""
        while self._next_scrape_s <= until_s:
            self._simulate(self._next_scrape_s)
            self._prometheus.now_s(0.0)
            self._next_scrape_s += self._scrape_s
        if self.now_s != until_s:
            self._simulate(until_s)

    def scrape_every(self, scrape_s: float, prometheus: ScrapedEstate) -> None:
        """Let Prometheus scrape the servers at this interval, whether IACE runs or not."""
        self._prometheus = prometheus
        self._scrape_s = scrape_s
        self._next_scrape_s = (self.now_s // scrape_s + 1) * scrape_s

    def _simulate(self, until_s: float) -> None:
        for service in self.services.values():
            service.advance_to(until_s)
        self.now_s = until_s

    # The balancer

    def nodes(self, *_) -> Sequence[Member]:
        return [
            replace(member, name=f"{name}/{member.name}", service=name)
            for name, service in self.services.items()
            for member in service.nodes()
        ]

    def isolate(self, node: str, *_) -> None:
        name, server = node.split("/")
        self.services[name].isolate(server)

    def restore(self, node: str, *_) -> None:
        name, server = node.split("/")
        if name in self.services:
            self.services[name].restore(server)

    def complete(self, on_probation: frozenset[str], *_, **__) -> None:
        for name, service in self.services.items():
            service.complete(frozenset(node.removeprefix(f"{name}/") for node in on_probation))

    def weights(self, *_) -> Sequence[WeightTable]:
        return [
            WeightTable(
                {f"{name}/{server}": weight for server, weight in table.weights.items()},
                table.maximum,
                partial(_write, table),
            )
            for name, service in self.services.items()
            for table in service.weights()
        ]

    # Its counters

    @property
    def with_own_clients(self) -> frozenset[str]:
        services = self.services.items()
        return frozenset(f"{name}/{server}" for name, service in services for server in service.with_own_clients)

    def read(self, servers: Sequence[str], at_s: float, ends_s: float) -> Activity:
        parts = [service.read((), at_s, ends_s) for service in self.services.values()]
        return Activity(at_s, parts[0].length_s, tuple(servers), np.hstack([part.counts for part in parts]))

    # Its log, if the services are `LoggingServers`

    @property
    def lines(self) -> list[str]:
        return [line for service in self.services.values() for line in service.lines]

    @lines.setter
    def lines(self, _none: list[str]) -> None:
        for service in self.services.values():
            service.lines = []

    @staticmethod
    def deliver(lines: list[str]) -> NewLines:
        lines.sort(key=lambda line: line.split(" ", 2)[1])
        return NewLines({"log": "".join(lines).encode()})

    # The servers' own metrics

    def samples(self, origin_s: float) -> Iterator[tuple[dict[str, str], float]]:
        """The labels and the value of each series of `SIGNALS`; the simulation has begun at Unix time `origin_s`."""
        for name, service in self.services.items():
            for server in service.servers:
                if server.fault.is_down or server.fault.refuses:
                    continue
                target = {"job": name, "instance": f"{server.name}{service.domain}:80"}
                upto = np.cumsum(server.by_bucket).tolist()
                for status in {*STATUSES, *server.by_status}:
                    yield {**target, "__name__": "requests_total", "code": str(status)}, server.by_status[status]
                yield {**target, "__name__": "process_start_time_seconds"}, origin_s + server.started_s
                yield {**target, "__name__": "duration_seconds_count"}, upto[-1]
                if self.has_sums:
                    yield {**target, "__name__": "duration_seconds_sum"}, server.took_s
                for bound, requests in zip((*map(str, BUCKETS_S), "+Inf"), upto, strict=True):
                    yield {**target, "__name__": "duration_seconds_bucket", "le": bound}, requests


class QuickEstate(Estate):
    """Lists the servers of a service anew only when its `balancer_state` has changed."""

    def __init__(self, services: Mapping[str, QueueingServers], *, has_cheap_weights: bool = False) -> None:
        super().__init__(services, has_cheap_weights=has_cheap_weights)
        self._listed: dict[str, _Listing] = {}

    def nodes(self, *_) -> Sequence[Member]:
        return [member for listing in self._listings() for member in listing.members]

    def weights(self, *_) -> Sequence[WeightTable]:
        return [table for listing in self._listings() for table in listing.tables]

    def _listings(self) -> Iterator[_Listing]:
        for name, service in self.services.items():
            state = service.balancer_state()
            if name not in self._listed or self._listed[name].state != state:
                alone = Estate({name: service})
                self._listed[name] = _Listing(state, alone.nodes(), alone.weights())
            yield self._listed[name]


class _Listing(NamedTuple):
    state: object
    members: Sequence[Member]
    tables: Sequence[WeightTable]


def _write(table: WeightTable, weights: Mapping[str, Weight], ends_s: float) -> None:
    table.write({node.partition("/")[2]: weight for node, weight in weights.items()}, ends_s)


class ScrapedEstate(Prometheus):
    """A client whose clock is that of the simulation, and which writes the servers' metrics as that advances."""

    ORIGIN_S = 1_767_600_000.0

    def __init__(self, server: WritablePrometheus, estate: Estate) -> None:
        super().__init__(server.url)
        self._server, self._estate, self._scraped_s = server, estate, -1.0

    def now_s(self, ends_s: float) -> float:
        del ends_s
        now_s = self.ORIGIN_S + self._estate.now_s
        if now_s > self._scraped_s:
            self._scraped_s = now_s
            self._server.write(encode_scrape(self._estate.samples(self.ORIGIN_S), now_s - 0.2))
        return now_s
