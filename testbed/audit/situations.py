"""Draws situations: a balancer with a source of evidence, a service, and what happens to it."""

import random
from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple

from testbed.simulated.queueing_servers import FAULTS, Fault, Service

BEGIN_S = 100.0  # before which nothing happens
AUDITED_FROM_S = 90.0
RESTART_S = BEGIN_S + 50.0  # at which IACE may restart
LENGTH_S = 340.0
SESSIONS = 840  # which each number of servers divides evenly
SERVER_FAULTS = {**FAULTS, "resets connections": Fault(refuses=True), "60 % errors": Fault(errors=0.6)}
BACKEND_FAULTS = ("5 % errors", "30 % errors", "0.5 s late")
CLIENT_SHARE = 0.07  # of the users' requests, which a failing client sends in addition


class Setup(StrEnum):
    """A balancer, and what IACE reads."""

    HAPROXY = "HAProxy's counters"
    HAPROXY_WITH_LOG = "HAProxy's counters and log"  # with `option abortonclose`
    ENVOY = "Envoy's counters"
    NGINX = "nginx's log"
    PODS = "pods' histograms"  # without weights
    COUNTERS = "servers' bare counters"

    @property
    def is_haproxy(self) -> bool:
        return self in (Setup.HAPROXY, Setup.HAPROXY_WITH_LOG)

    @property
    def is_scraped(self) -> bool:
        return self in (Setup.PODS, Setup.COUNTERS)


class Affinity(StrEnum):
    """How users stay with their server."""

    NONE = "no affinity"
    COOKIE = "cookies"  # also while it is drained; after a move they stay with the new one
    FIXED_COOKIE = "cookies that clients never update"
    VISIT = "cookies for ten minutes"  # after which a new visitor comes, without one
    HASH = "a hash"  # only while it is in service


class Kind(StrEnum):
    """What happens to some servers."""

    FAULT = "fault"  # of one server, or of the host that several share
    BACKEND = "fault of the shared backend"
    CLIENT = "failing client"
    SLOW_CLIENT = "slow client"  # whose requests occupy workers
    REFUSAL = "refused command"  # the balancer refuses the next drain or change of weights, once
    RESTART = "restart"
    MAINTENANCE = "a person's maintenance"
    WEIGHT = "a person's weight"
    LABEL = "label put back"  # the server gets requests although it is drained


class Change(NamedTuple):
    """Something that lasts for a time; `fault` is a name in `SERVER_FAULTS`."""

    kind: Kind
    servers: tuple[str, ...]
    from_s: float
    until_s: float
    fault: str = ""

    def __str__(self) -> str:
        label = f"{self.kind} ({self.fault})" if self.fault else self.kind
        return f"{label} at {'+'.join(self.servers)} {self.from_s:.0f}-{self.until_s:.0f} s"


@dataclass(frozen=True)
class Situation:
    """One service of an audit.

    Attributes:
        sticky_share: the share of requests to which the affinity applies.
        restarts_iace: whether a new process starts from the journal during the situation.
        down_s: how long that takes.
        has_sums: whether histograms have the series `_sum`.
        site: situations with the same name here share their hosts, and IACE's limit for all services together.
    """

    setup: Setup
    service: Service
    changes: tuple[Change, ...]
    affinity: Affinity = Affinity.NONE
    sticky_share: float = 0.0
    restarts_iace: bool = False
    down_s: float = 0.0
    has_sums: bool = True
    site: str = ""

    @property
    def fault(self) -> Change | None:
        """The first fault of single servers."""
        return next((change for change in self.changes if change.kind is Kind.FAULT), None)

    @property
    def names(self) -> list[str]:
        """Those of all servers."""
        return [f"web{number + 1}" for number in range(self.service.servers)]

    def __str__(self) -> str:
        service = self.service
        parts = [
            self.setup,
            f"{service.servers} servers with {service.workers} workers at {service.load:.0%} load",
            service.balance,
            f"{self.affinity} for {self.sticky_share:.0%}" if self.sticky_share else self.affinity,
            *map(str, self.changes),
            *([f"IACE restarts in {self.down_s:.0f} s"] if self.restarts_iace else []),
            *([] if self.has_sums else ["no _sum"]),
            *([f"on the hosts of {self.site}"] if self.site else []),
            f"patience {service.patience_s:.0f} s, {service.retry_share:.0%} retry",
        ]
        return f"seed {service.seed}: {', '.join(parts)}"


def draw(seed: int, setup: Setup | None = None) -> Situation:
    """The situation of a seed. Unless a setup is given, the seeds take turns at them."""
    chance = random.Random(seed)
    setup = setup or list(Setup)[seed % len(Setup)]
    servers = chance.choice((3, 4, 5, 6, 6, 8))
    changes = tuple(_changes(chance, setup, [f"web{number + 1}" for number in range(servers)]))
    affinities = [Affinity.NONE, Affinity.NONE, Affinity.HASH]
    if setup.is_haproxy:
        affinities += [Affinity.COOKIE, Affinity.COOKIE, Affinity.FIXED_COOKIE]
    affinity = chance.choice(affinities)
    methods = ["roundrobin", "roundrobin", "leastconn", *(["tuned"] if setup is Setup.HAPROXY else [])]
    load = chance.choice((0.05, 0.1, 0.3, 0.5, 0.7, 0.85))
    service = Service(
        seed=seed,
        servers=servers,
        workers=chance.choice((2, 4)),
        load=load,
        rate=max(4.0, 24.0 / servers),
        work=chance.choice(("steady", "steady", "wide")),
        balance=chance.choice(methods) if affinity is Affinity.NONE else "roundrobin",
        has_weights=setup is not Setup.PODS,
        faulty=0,
        length_s=LENGTH_S,
        is_sticky=affinity is not Affinity.NONE,
    )
    sticky_share = {Affinity.NONE: 0.0, Affinity.HASH: 1.0}.get(affinity, chance.choice((0.2, 0.5, 0.9)))
    return Situation(setup, service, changes, affinity, sticky_share, restarts_iace=chance.random() < 0.25)


def session_of(situation: Situation, luck: float, client_at: str = "") -> int | None:
    """The session of a user's request, or that of the failing client at a server; None without affinity.

    A session begins at the server with its number, modulo the number of servers.
    """
    if client_at:
        return SESSIONS + situation.names.index(client_at)
    return int(luck * 104_729 % 1 * SESSIONS) if luck * 7919 % 1 < situation.sticky_share else None


def _changes(chance: random.Random, setup: Setup, names: list[str]) -> Iterator[Change]:
    first, second, third = chance.sample(names, 3)

    def period(*lengths_s: float) -> tuple[float, float]:
        from_s = BEGIN_S + chance.randrange(60)
        return from_s, min(from_s + chance.choice(lengths_s), LENGTH_S)

    cause = chance.random()
    if cause < 0.75:
        host = (first, second) if cause < 0.12 and len(names) >= 5 else (first,)
        fault = Change(Kind.FAULT, host, *period(50.0, 120.0, LENGTH_S), chance.choice(sorted(SERVER_FAULTS)))
        yield fault
        if setup in (Setup.NGINX, Setup.PODS) and chance.random() < 0.2:
            yield Change(Kind.LABEL, (first,), fault.from_s + 35.0, LENGTH_S)
    elif cause < 0.87:
        yield Change(Kind.BACKEND, tuple(names), *period(50.0, 120.0), chance.choice(BACKEND_FAULTS))
    if chance.random() < 0.3:
        yield Change(Kind.CLIENT, (second,), *period(80.0, LENGTH_S))
    other = chance.random()
    if other < 0.15:
        yield Change(Kind.RESTART, (third,), *period(15.0))
    elif other < 0.3:
        yield Change(Kind.MAINTENANCE, (chance.choice((first, third)),), *period(60.0, 150.0))
    elif other < 0.4 and setup is not Setup.PODS:
        yield Change(Kind.WEIGHT, (chance.choice((first, third)),), *period(LENGTH_S))
