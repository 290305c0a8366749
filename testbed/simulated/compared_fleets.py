"""Draws a fleet with queues from a seed, and runs it with IACE and without it."""

from __future__ import annotations

import pickle
import random
import statistics
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import numpy as np

from state.machine.event import EventKind
from testbed.real.writable_prometheus import WritablePrometheus
from testbed.simulated.governed_queues import GovernedQueues, by_counters
from testbed.simulated.queueing_servers import FAULTS, QueueingServers, Service, SimulatedHAProxy, UserResult
from testbed.simulated.scraped_service import by_prometheus

LOADS = (0.1, 0.3, 0.5, 0.7, 0.85, 0.95)
TOLERATED, TOLERATED_MIN_S, DEVIATIONS, RERUNS = 0.02, 0.005, 3.0, 8
SLIGHT_TIMES = 1.55
ORACLE_WEIGHTS = (0.0, 0.15, 0.4, 0.7)
RATE_MAX = 60.0  # requests a second of a service, unless its servers would have too few to be judged
WORK_MAX_S = 1.2  # of the mean request
SHOWN = {
    EventKind.PRECAUTION_TAKEN,
    EventKind.ISOLATION_INTENDED,
    EventKind.RESTORATION_INTENDED,
    EventKind.ISOLATION_JUDGED,
    EventKind.ISOLATION_BLOCKED,
    EventKind.STORM_DETECTED,
}


def draw_fleet(seed: int) -> tuple[Service, float]:
    """The service of a seed, and its scrape interval; 0 if IACE reads the balancer's counters."""
    draw = random.Random(seed)
    servers, load = draw.choice((2, 3, 4, 4, 6, 10, 16, 30)), draw.choice(LOADS)
    rate = min(draw.choice((4.0, 8.0, 20.0)), max(4.0, RATE_MAX / servers))
    workers = draw.choice([count for count in (1, 2, 4, 8, 16, 32) if load * count / rate <= WORK_MAX_S])
    fault = draw.choice(sorted(FAULTS)) if draw.random() < 0.65 else ""
    if fault == "most workers stuck" and workers == 1:  # the only one keeps working
        fault = ""
    scrape_s = draw.choice((0.0, 0.0, 0.0, 0.0, 5.0, 15.0))
    balance = draw.choice(("roundrobin", "roundrobin", "leastconn", "tuned"))
    if balance == "tuned":  # only HAProxy's own counters show its queue, and IACE reads them by default
        scrape_s = 0.0
    stretch = 2.0 if scrape_s else 1.0  # a Prometheus needs more time to learn, and to judge
    service = Service(
        seed=seed,
        servers=servers,
        workers=workers,
        load=load,
        rate=rate,
        work=draw.choice(("steady", "wide", "reports")),
        balance=balance,
        has_weights=not scrape_s or draw.random() < 0.5,
        quiet_s=draw.choice((0.0, 110.0 * stretch)),
        fault=fault,
        faulty=2 if servers >= 6 and draw.random() < 0.2 else 1,
        fault_s=(150.0 * stretch, 350.0 * stretch),
        surge=max(1.0, 0.9 / load) if 0.5 <= load <= 0.7 and draw.random() < 0.3 else 1.0,
        length_s=420.0 * stretch,
    )
    return service, scrape_s


def is_slight(service: Service) -> bool:
    """Whether a service has a fault that changes only durations, and without IACE by at most `SLIGHT_TIMES`."""
    if not service.fault or FAULTS[service.fault].errors or FAULTS[service.fault].stuck == 1.0:
        return False
    servers, totals = QueueingServers(service), []
    for at_s in service.fault_s:
        servers.advance_to(at_s)
        totals.append([(server.took_s, sum(server.by_bucket)) for server in servers.servers])
    took_s, answers = np.subtract(totals[1], totals[0]).T
    own_s, peers_s = np.split(took_s / np.where(answers > 0, answers, np.nan), [service.faulty])
    return bool(np.all(own_s <= SLIGHT_TIMES * np.median(peers_s)))


def oracle_cost_s(service: Service) -> float:
    """The best score that a fixed lower weight of the bad servers gives, from the start of their fault to its end."""
    start = QueueingServers(service)
    start.advance_to(service.fault_s[0])
    saved, costs_s = pickle.dumps(start), []
    for weight in ORACLE_WEIGHTS if service.has_weights else ORACLE_WEIGHTS[:1]:
        servers = pickle.loads(saved)  # noqa: S301 - written above
        for until_s, share in ((service.fault_s[1], weight), (service.length_s, 1.0)):
            for server in servers.servers[: service.faulty]:
                servers.give_share(server.name, share)
            servers.advance_to(until_s)
        costs_s.append(servers.result().cost_s)
    return min(costs_s)


class Accused(NamedTuple):
    """Some servers, and how many of them IACE has accused; a named one is also suspect and shown."""

    servers: int
    suspect: int
    shown: int
    named: int


def run_governed(governed: GovernedQueues, service: Service, faulty: set[str]) -> tuple[Accused, Accused]:
    """Govern a service to its end, and count what IACE has said of its bad servers and of its healthy ones."""
    suspect, shown, named = set[str](), set[str](), set[str]()
    while (now_s := governed.servers.now_s) < service.length_s:
        if (latest := governed.run(now_s + 0.01).latest) is None:
            continue
        findings, state, nodes = latest.findings, governed.governor.state, latest.topology.nodes
        ignored = set() if service.fault_s[0] < governed.servers.now_s < service.fault_s[1] else faulty
        hanging = {node for item in findings.missing_data() if item.may_hang for node in item.nodes}
        named |= {*state.wells, *state.out_of_service(), *hanging}.intersection(nodes) - ignored
        slower = {node for node in findings.counts.slower if findings.score[nodes.index(node)] <= findings.critical}
        shown |= named | (slower - ignored)
        suspect |= named | ({nodes[index] for index in np.flatnonzero(findings.score > findings.critical)} - ignored)
    bad, healthy = (
        Accused(len(own), len(own & suspect), len(own & shown), len(own & named))
        for own in (faulty, {server.name for server in governed.servers.servers} - faulty)
    )
    return bad, healthy


@dataclass(frozen=True, slots=True)
class Comparison:
    """A fleet with IACE and without it.

    Attributes:
        bound_s: the highest score with IACE that is not worse.
        bad, healthy: what IACE has said of these servers.
        found: the bad servers that were drained, or got a lower weight, during their fault.
        healthy_drained: how often a server without a fault was drained.
        healthy_lowered: how often one got a lower weight.
        oracle_s: the oracle's score.
        changes: how often the weights changed.
    """

    service: Service
    scrape_s: float
    without: UserResult
    with_iace: UserResult
    bound_s: float
    bad: Accused
    healthy: Accused
    found: int
    healthy_drained: int
    healthy_lowered: int
    is_slight: bool
    oracle_s: float
    changes: int

    @property
    def share(self) -> float | None:
        """The part of the oracle's gain that IACE reaches; None if the oracle gains too little."""
        before_s = self.without.cost_s
        if before_s - self.oracle_s <= max(TOLERATED * before_s, TOLERATED_MIN_S):
            return None
        return min(1.0, (before_s - self.with_iace.cost_s) / (before_s - self.oracle_s))

    @property
    def is_worse(self) -> bool:
        """Whether users fare worse with IACE, beyond chance."""
        return self.with_iace.cost_s > self.bound_s

    def __str__(self) -> str:
        own, before, after = self.service, self.without, self.with_iace
        setup = [
            f"{own.servers} servers with {own.workers} workers",
            f"{own.load:.0%} busy{' with a surge' if own.surge > 1 else ''}",
            f"{own.work} {1000 * own.work_s:.0f} ms",
            own.balance if own.has_weights else f"{own.balance} without weights",
            f"scraped every {self.scrape_s:g} s" if self.scrape_s else "counters",
            f"{own.faulty} x {own.fault}{' (slight)' * self.is_slight}" if own.fault else "no fault",
        ]
        return (
            f"seed {own.seed}: {', '.join(setup)}: failed {before.failed} -> {after.failed}, "
            f"score {before.cost_s:.3f} -> {after.cost_s:.3f} s, bound {self.bound_s:.3f}, oracle {self.oracle_s:.3f}"
            f"{'' if self.share is None else f', share {self.share:.0%}'}; {self.changes} changes; "
            f"bad servers suspect {self.bad.suspect}, shown {self.bad.shown}, named {self.bad.named}, "
            f"acted on {self.found}; healthy servers drained {self.healthy_drained}, lowered {self.healthy_lowered}, "
            f"named {self.healthy.named}, shown {self.healthy.shown}, suspect {self.healthy.suspect}"
        )


def compare(
    seed: int, number: int, prometheus: WritablePrometheus, *, shows_events: bool = False, reloads: bool = False
) -> Comparison:
    """Run the fleet of a seed with IACE and without it."""
    service, scrape_s = draw_fleet(seed)
    source = partial(by_prometheus, prometheus, number, scrape_s) if scrape_s else by_counters
    faulty = {f"web{index + 1}" for index in range(service.faulty)} if service.fault else set()
    with closing(
        GovernedQueues(service, source, simulate=QueueingServers if reloads else SimulatedHAProxy)
    ) as governed:
        accused = run_governed(governed, service, faulty)
        with_iace = governed.servers.result()
        changes = governed.servers.weight_changes
    for event in (event for event in governed.events if shows_events and event.kind in SHOWN):
        facts = {name: event.data.get(name) for name in ("node", "weight_share", "reason", "helped", "guard")}
        print(f"{event.at_s:5.0f} s {event.kind}", *(value for value in facts.values() if value is not None))  # noqa: T201
    isolations = governed.of(EventKind.ISOLATION_INTENDED)
    has_acted = isolations or governed.of(EventKind.PRECAUTION_TAKEN)
    without = QueueingServers(service).result() if has_acted else with_iace
    bound_s = without.cost_s + max(TOLERATED * without.cost_s, TOLERATED_MIN_S)
    if with_iace.cost_s > bound_s:
        reruns = [QueueingServers(service, shuffle + 1).result().cost_s for shuffle in range(RERUNS)]
        bound_s += DEVIATIONS * statistics.stdev(reruns)
    of_faulty = [event for event in isolations if event.data["node"] in faulty and event.at_s > service.fault_s[0]]
    found = {event.data["node"] for event in of_faulty if event.at_s < service.fault_s[1]}
    is_drain = ["weight_share" not in event.data for event in isolations if event not in of_faulty]
    actions = len(found), sum(is_drain), is_drain.count(False)
    oracle_s = min(oracle_cost_s(service), without.cost_s) if service.fault else without.cost_s
    return Comparison(
        service, scrape_s, without, with_iace, bound_s, *accused, *actions, is_slight(service), oracle_s, changes
    )
