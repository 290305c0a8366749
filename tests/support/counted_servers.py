"""Calculates the counters of a simulated HAProxy and its servers for each second.

servers = CountedServers(seed=1)
for activity in servers.seconds(60, slower_ms={3: 150.0}): ...
"""

from __future__ import annotations

import math
import random
import time
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np
from fleet_stack import FleetStack

from controller.fleet.balancers.haproxy.durations import SAMPLES, total_duration_ms
from controller.fleet.balancers.kind import Actuator, Member, ServerCounters
from controller.fleet.detection.by_counters import BalancerEvidence
from controller.fleet.services import Services
from controller.fleet.settings import FleetSettings
from controller.loop.plants.fleet_plant import FleetPlant
from controller.system.clock import VirtualClock
from metrics.observation import Activity, Count, Observation


def steady(chance: np.random.Generator, requests: int) -> np.ndarray:
    """Durations of ordinary requests, ms."""
    return 20.0 * np.exp(chance.normal(0.0, 0.4, requests))


class CountedServers:
    """Servers s0, s1 and so on, which get requests in turn.

    Args:
        seed: of everything random.
        count: how many servers there are.
        rate: requests a second of all of them.
        draw: gives the durations of requests.
    """

    def __init__(
        self,
        seed: int,
        *,
        count: int = 10,
        rate: float = 60.0,
        draw: Callable[[np.random.Generator, int], np.ndarray] = steady,
    ) -> None:
        self.names = tuple(f"s{number}" for number in range(count))
        self._chance, self._rate, self._draw = np.random.default_rng(seed), rate, draw
        self._answered, self._sum, self._average = np.zeros((3, count))
        self._waiting = np.zeros(count)
        self.now_s = 1000.0

    def seconds(
        self,
        seconds: int,
        *,
        slower_ms: Mapping[int, float] | None = None,
        errors: Mapping[int, float] | None = None,
        refusing: int | None = None,
        hanging: int | None = None,
        open_sockets: float = 0.0,
        rejects: Mapping[int, float] | None = None,
        long_requests: Mapping[int, float] | None = None,
    ) -> Iterator[Activity]:
        """What is counted in each of the next seconds.

        Args:
            seconds: how many.
            slower_ms: by how much the answers of some servers are late.
            errors: the share of requests that some servers answer with an error.
            refusing: a server that refuses all connections.
            hanging: a server that answers nothing.
            open_sockets: the share of requests that stay open after their answer, such as WebSockets.
            rejects: the share of requests that some servers answer with 404, within 2 ms.
            long_requests: the share of requests that take 6 to 12 s at some servers.
        """
        count = len(self.names)
        for _ in range(seconds):
            self.now_s += 1.0
            requests = int(self._chance.poisson(self._rate))
            server = self._chance.permutation(requests) % count
            late_ms = np.array([(slower_ms or {}).get(number, 0.0) for number in range(count)])
            took_ms = np.rint(self._draw(self._chance, requests) + late_ms[server])
            is_rejected, is_long = (self._among(server, shares) for shares in (rejects, long_requests))
            took_ms[is_rejected] = 2.0
            if long_requests:
                took_ms[is_long] = np.rint(self._chance.uniform(6000.0, 12_000.0, is_long.sum()))
            started = np.bincount(server, minlength=count).astype(float)
            answers = (server != hanging) & (server != refusing)
            answered_before, average_before = self._answered.copy(), self._average
            for number, duration_ms in zip(server[answers], took_ms[answers], strict=True):
                self._answered[number] += 1
                faded = np.ceil(self._sum[number] / SAMPLES) if self._answered[number] > SAMPLES else 0.0
                self._sum[number] += duration_ms - faded
            self._average = np.ceil(self._sum / np.clip(self._answered, 1, SAMPLES))
            answered = self._answered - answered_before
            refused = started * (np.arange(count) == refusing)
            self._waiting += started - answered - refused + self._chance.binomial(answered.astype(int), open_sockets)
            shares = np.array([(errors or {}).get(number, 0.0) for number in range(count)])
            counts = np.zeros((len(Count), count), np.float32)
            counts[Count.STARTED] = started
            counts[Count.ENDED] = counts[Count.ANSWERED] = answered
            counts[Count.ERRORS] = self._chance.binomial(answered.astype(int), shares)
            counts[[Count.ENDED, Count.ERRORS, Count.NOT_CONNECTED]] += refused
            counts[Count.REJECTED] = np.bincount(server[answers & is_rejected], minlength=count)
            counts[Count.WAITING] = self._waiting
            counts[Count.TOOK_MS] = total_duration_ms(
                answered_before, self._answered, average_before, self._average, answered
            )
            yield Activity(self.now_s, 1.0, self.names, counts)

    def _among(self, server: np.ndarray, shares: Mapping[int, float] | None) -> np.ndarray:
        """Choose this share of the requests of some servers."""
        if not shares:
            return np.zeros(len(server), np.bool_)
        return self._chance.random(len(server)) < [shares.get(number, 0.0) for number in server.tolist()]


PART = 0.1  # of its weight, which a server gets that has returned
Serve = Callable[[str, str, float], tuple[float, bool | int]]


@dataclass(slots=True)
class Server:
    """A server at the balancer, and what HAProxy has counted of it."""

    name: str
    drained: bool = False
    by_operator: bool = False
    passes_check: bool = True
    weight: float = 1.0
    answered: float = 0.0
    sum_ms: float = 0.0
    average_ms: float = 0.0


class CountedFleet(Actuator, ServerCounters):
    """Servers web1, web2 and so on.

    Args:
        size: how many there are.
        serve: returns for a server, a client and a second how long the answer takes in ms, infinite for none, and
            whether it is an error; or its status in place of that.
        rate: requests a second of all clients.
        clients: draws the client of a request.
        by_client: whether the balancer chooses the server by the client, as with `balance source`.
        keeps_server: whether a client keeps its server for as long as that serves, as with cookies.
        seed: of everything random.
    """

    name = "a balancer"
    watched_only: Mapping[str, str] = {}
    with_own_clients: frozenset[str] = frozenset()
    counts_statuses = True  # of each server; False as for Envoy without zones

    def __init__(
        self,
        size: int,
        serve: Serve,
        *,
        rate: float = 90.0,
        clients: Callable[[random.Random], str] = lambda draw: str(draw.randrange(700)),
        by_client: bool = False,
        keeps_server: bool = False,
        seed: int = 1,
    ) -> None:
        self.servers = {f"web{number + 1}": Server(f"web{number + 1}") for number in range(size)}
        self.bad: list[tuple[float, str]] = []  # requests that failed or were slow, with second and server
        self._serve, self.rate, self._clients, self._by_client = serve, rate, clients, by_client
        self._kept: dict[str, str] | None = {} if keeps_server else None  # the server of each client
        self._random, self.clock, self.now_s = random.Random(seed), VirtualClock(), 1000.0
        self._waiting: dict[str, list[float]] = {name: [] for name in self.servers}  # when each answer is due
        evidence = BalancerEvidence(self, Services(FleetSettings()), now_s=lambda: self.now_s + 0.5)
        self._plant = FleetPlant(evidence, FleetSettings(), self)
        self.info = self._plant.connect(60.0)
        self.remember, self.share_work = self._plant.remember, self.complete

    # The plant, as `FleetStage` uses it

    def observe(self) -> Sequence[Observation]:
        """Let a second pass, and return what IACE observes of it."""
        self.now_s += 1.0
        self.clock.advance_to(self.now_s)
        received_s = self.clock.monotonic_s()
        return [replace(observation, received_s=received_s) for observation in self._plant.observe(60.0)]

    # The balancer

    def nodes(self, ours: frozenset[str], deadline_s: float) -> Sequence[Member]:
        """All servers."""
        del ours, deadline_s
        return [
            Member(
                server.name,
                None,
                None,
                admitted=not server.drained and not server.by_operator,
                serving=not server.drained and not server.by_operator and server.passes_check,
                held=server.by_operator,
                drained=server.drained or server.by_operator,
                partly=server.weight < 1.0,
                passes_check=server.passes_check,
            )
            for server in self.servers.values()
        ]

    def isolated(self) -> frozenset[str]:
        """The servers that IACE has drained."""
        return frozenset(server.name for server in self.servers.values() if server.drained)

    def isolate(self, node: str, *_: object, **__: object) -> None:
        """Drain a server."""
        self.servers[node].drained = True

    def restore(self, node: str, *_: object, **__: object) -> None:
        """End the drain of a server, which then gets a part of its requests."""
        self.servers[node].drained, self.servers[node].weight = False, PART

    def complete(self, on_probation: frozenset[str], deadline_s: float, *, renew: bool = True) -> None:
        """Give all other servers their usual weight."""
        del deadline_s, renew
        for server in self.servers.values():
            if server.name not in on_probation and not server.drained:
                server.weight = 1.0

    # Its counters

    def read(self, servers: Sequence[str], at_s: float, ends_s: float) -> Activity:
        """Simulate the requests of a second, and return what was counted."""
        del ends_s
        names, second = list(self.servers), self.now_s - 1000.0
        before = np.array([(server.answered, server.average_ms) for server in self.servers.values()]).T
        counts = np.zeros((len(Count), len(names)), np.float32)
        for name, due_s in self._waiting.items():
            self._waiting[name] = [due for due in due_s if due > self.now_s]
        for _ in range(round(self._random.gauss(self.rate, self.rate**0.5))):
            client = self._clients(self._random)
            name = self._choose(client)
            if name is None:
                continue
            if self._kept is not None:
                kept = self.servers[self._kept.get(client, name)]
                name = self._kept[client] = name if kept.drained or kept.by_operator else kept.name
            number, (took_ms, outcome) = names.index(name), self._serve(name, client, second)
            status = outcome if outcome >= 100 else 500 if outcome else 200
            is_error = status >= 500
            counts[Count.STARTED, number] += 1
            if is_error or took_ms > 100.0:
                self.bad.append((second, name))
            if took_ms > 1000.0:
                self._waiting[name].append(self.now_s + took_ms / 1000.0)
                continue
            counts[[Count.ENDED, Count.ANSWERED], number] += 1
            counts[Count.ERRORS, number] += is_error
            if 300 <= status < 500:
                row = Count.REDIRECTED if status < 400 else Count.REJECTED
                counts[row if self.counts_statuses else Count.SERVICE_REJECTED, number] += 1
            server = self.servers[name]
            server.answered += 1
            faded = np.ceil(server.sum_ms / SAMPLES) if server.answered > SAMPLES else 0.0
            server.sum_ms += round(took_ms) - faded
        for server in self.servers.values():
            server.average_ms = float(np.ceil(server.sum_ms / np.clip(server.answered, 1, SAMPLES)))
        after = np.array([(server.answered, server.average_ms) for server in self.servers.values()]).T
        counts[Count.TOOK_MS] = total_duration_ms(before[0], after[0], before[1], after[1], after[0] - before[0])
        counts[Count.WAITING] = [len(self._waiting[name]) for name in names]
        return Activity(at_s, 1.0, tuple(servers), counts[:, [names.index(name) for name in servers]])

    def _choose(self, client: str) -> str | None:
        """The server of a request; with `by_client` a client keeps its server while that serves."""
        serving = [
            server
            for server in self.servers.values()
            if not server.drained and not server.by_operator and server.passes_check
        ]
        if not serving:
            return None
        if not self._by_client:
            return self._random.choices(serving, [server.weight for server in serving])[0].name

        def distance(server: Server) -> float:  # rendezvous hashing
            draw = (zlib.crc32(f"{server.name} {client}".encode()) + 1) / (2**32 + 1)
            return -math.log(draw) / server.weight

        return min(serving, key=distance).name


def usual_ms(draw: random.Random) -> float:
    """The duration of an ordinary answer."""
    return 1000.0 * draw.lognormvariate(-4.0, 0.3)


LOOK_EVERY_S = 0.1


@dataclass(frozen=True, slots=True)
class Move:
    """A server left or entered service.

    Attributes:
        at_s: Unix time at which this was detected, at most `LOOK_EVERY_S` late.
        fleet: its fleet.
        server: its name.
        out: whether it left service.
    """

    at_s: float
    fleet: str
    server: str
    out: bool


class ServerWatch:
    """Watches the servers of some fleets.

    Attributes:
        moves: all changes, oldest first.
        out: the servers out of service, by the name of their fleet.
    """

    def __init__(self, stack: FleetStack, fleets: Iterable[str]) -> None:
        self._stack = stack
        self.moves: list[Move] = []
        self.out: dict[str, frozenset[str]] = {fleet: frozenset() for fleet in fleets}

    def look(self) -> list[Move]:
        """Return the changes since the last call."""
        moves = []
        for fleet, previous in self.out.items():
            now = self.out[fleet] = self._stack.servers_out(fleet)
            moves += [Move(time.time(), fleet, server, server in now) for server in sorted(previous ^ now)]
        self.moves += moves
        return moves

    def wait(self, until_s: float) -> None:
        """Watch until this time of day."""
        while (left_s := until_s - time.time()) > 0:
            self.look()
            time.sleep(min(LOOK_EVERY_S, left_s))
