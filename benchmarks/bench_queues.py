"""Measures what users get with IACE and without it, on simulated servers that have workers and queues.

Each seed is a service with 2 to 30 servers at 10 to 95 % of their capacity, with or without a fault
(`tests/support/queueing_servers.py`). It gets the same requests twice. IACE has its default settings, and judges by the
balancer's counters or by a real Prometheus.

    python benchmarks/bench_queues.py --fleets 200 --seed 5000    # the figures
    python benchmarks/bench_queues.py --only 17                   # one fleet, with all that IACE did

The score is the users' mean waiting time, in which a failed request counts as 10 s more. Queues depend on chance, so a
fleet counts as worse off if its score with IACE exceeds the score without it by more than 2 % or 5 ms, plus three
standard deviations of eight runs without IACE in which the balancer passes over one turn in fifty. The exit code is 1
if any is.

The *oracle* knows the bad servers and the time of their fault, and gives them the best of five weights, chosen
afterwards; without weights it can only drain them. Where it gains more than 2 % and 5 ms, IACE's *share* is the part of
that gain that it reaches, and at most 100 %. The figure is the mean over these fleets. *Changes* are those of any
weight, in the median fleet with a fault; `--reloads` simulates a balancer at which each costs a reload.

A server is *suspect* if its status says so in any tick, and *named* once IACE reports that it is bad or may hang. It is
*shown* if it is named, or if `iace status` lists it as slower than its peers, which raises no alert. A bad server
counts only during its fault. The row "with a clear fault" leaves out the fleets whose fault is *slight*: without IACE
it fails no request, and makes its servers at most 1.55 times as slow as their peers. Healthy disks in production do
that for minutes, and stuck workers may make no difference at all.
"""

from __future__ import annotations

import argparse
import os
import pickle
import random
import statistics
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # before numpy is imported

import figures
import numpy as np
from past_prometheus import WritablePrometheus, encode_series  # which also finds tests/support

# isort: split
from governed_queues import GovernedQueues, by_counters
from queueing_servers import BUCKETS_S, FAULTS, QueueingServers, Service, SimulatedHAProxy, UserResult

from controller.config import loader
from controller.config.settings import Config
from controller.fleet.detection.by_metrics import PrometheusEvidence
from controller.fleet.evidence_source import EvidenceSource
from controller.fleet.prometheus.prometheus_client import Prometheus
from state.machine.event import EventKind

LOADS = (0.1, 0.3, 0.5, 0.7, 0.85, 0.95)
TOLERATED, TOLERATED_MIN_S, DEVIATIONS, RERUNS = 0.02, 0.005, 3.0, 8
SLIGHT_TIMES = 1.55
ORACLE_WEIGHTS = (0.0, 0.15, 0.4, 0.7)
RATE_MAX = 60.0  # requests a second of a service, unless its servers would have too few to be judged
WORK_MAX_S = 1.2  # of the mean request
FROM_S = 1_767_600_000.0  # Prometheus' time of day at the start of the first fleet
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
    draw = random.Random(seed)  # noqa: S311 - a simulation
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


class ScrapingPrometheus(Prometheus):
    """A client whose clock is that of a simulated service, and which writes the servers' metrics as that advances."""

    def __init__(self, server: WritablePrometheus, servers: QueueingServers, job: str, origin_s: float) -> None:
        super().__init__(server.url)
        self._server, self._servers, self._job, self._origin_s = server, servers, job, origin_s
        self._scraped_s = -1.0

    def now_s(self, ends_s: float) -> float:
        """The simulated time of day; scrapes the servers if that has advanced."""
        del ends_s
        now_s = self._origin_s + self._servers.now_s
        if now_s > self._scraped_s:
            self._scraped_s, at_s = now_s, np.array([now_s - 0.2])
            self._server.write(
                b"".join(encode_series(own, at_s, np.array([value], float)) for own, value in self._samples())
            )
        return now_s

    def _samples(self) -> Iterator[tuple[dict[str, str], float]]:
        for server in self._servers.servers:
            target, upto = {"job": self._job, "instance": f"{server.name}:80"}, np.cumsum(server.by_bucket).tolist()
            yield {**target, "__name__": "requests_total", "code": "200"}, upto[-1] - server.errors
            yield {**target, "__name__": "requests_total", "code": "500"}, server.errors
            yield {**target, "__name__": "duration_seconds_count"}, upto[-1]
            yield {**target, "__name__": "duration_seconds_sum"}, server.took_s
            for bound, requests in zip((*map(str, BUCKETS_S), "+Inf"), upto, strict=True):
                yield {**target, "__name__": "duration_seconds_bucket", "le": bound}, requests


def by_prometheus(
    server: WritablePrometheus, number: int, scrape_s: float, servers: QueueingServers
) -> tuple[EvidenceSource, Config]:
    """The servers' metrics as the only evidence, after two minutes or six scrapes; later fleets have higher numbers."""
    job = f"fleet{number}"
    prometheus = ScrapingPrometheus(server, servers, job, FROM_S + 1800.0 * number)
    for at_s in np.arange(scrape_s, max(120.0, 6.0 * scrape_s) + 1.0, scrape_s).tolist():
        servers.advance_to(at_s)
        prometheus.now_s(0.0)
    signals = {
        "errors": {"bad": f'requests_total{{job="{job}",code="500"}}', "of": f'requests_total{{job="{job}"}}'},
        "slow": {"histogram": f'duration_seconds{{job="{job}"}}'},
    }
    config = loader.load(None, {"plant": {"kind": "fleet", "url": server.url}, "fleet": {"signals": signals}})
    return PrometheusEvidence(prometheus, config.fleet), config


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
        print(f"{event.at_s:5.0f} s {event.kind}", *(value for value in facts.values() if value is not None))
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


def compare_all(options: argparse.Namespace, seeds: Sequence[int]) -> list[Comparison]:
    """Run these fleets with one Prometheus, and print those of interest."""
    comparisons = []
    with tempfile.TemporaryDirectory(prefix="iace-queues-") as folder, WritablePrometheus(Path(folder)) as prometheus:
        for number, seed in enumerate(seeds):
            own = compare(seed, number, prometheus, shows_events=bool(options.only), reloads=options.reloads)
            comparisons.append(own)
            if options.verbose or options.only or own.is_worse or own.healthy_drained:
                print(f"{'WORSE OFF ' * own.is_worse}{own}", flush=True)
    return comparisons


def mean_share(comparisons: Sequence[Comparison]) -> str:
    """IACE's mean share of the oracle's gain, in the fleets where the oracle gains."""
    shares = [fleet.share for fleet in comparisons if fleet.share is not None]
    return f"{100 * statistics.mean(shares):.0f} %" if shares else "no gain"


def gains(comparisons: Sequence[Comparison]) -> Iterator[Sequence[object]]:
    """What users get by load, source and weights; means are over fleets."""
    parts: dict[str, Callable[[Comparison], bool]] = {
        **{f"{load:.0%} busy": lambda fleet, load=load: fleet.service.load == load for load in LOADS},
        "50 to 85 % busy": lambda fleet: 0.5 <= fleet.service.load <= 0.85,
        "by counters": lambda fleet: not fleet.scrape_s,
        "by Prometheus": lambda fleet: bool(fleet.scrape_s),
        "with weights": lambda fleet: fleet.service.has_weights,
        "without weights": lambda fleet: not fleet.service.has_weights,
        "all": lambda _: True,
    }
    yield "services", "number", "score without / with IACE, s", "worse off", "the oracle gains in", "share of its gain"
    for name, selects in parts.items():
        if part := list(filter(selects, comparisons)):
            scores_s = np.mean([(fleet.without.cost_s, fleet.with_iace.cost_s) for fleet in part], axis=0)
            worse, gaining = sum(fleet.is_worse for fleet in part), sum(fleet.share is not None for fleet in part)
            yield name, len(part), "{:.2f} / {:.2f}".format(*scores_s), worse, gaining, mean_share(part)


def verdicts(comparisons: Sequence[Comparison]) -> Iterator[Sequence[object]]:
    """What IACE has said of bad and of healthy servers, and done to them."""
    clear = [fleet for fleet in comparisons if not fleet.is_slight]
    yield "servers", "number", "suspect", "shown", "named", "isolated"
    for name, part in (("bad", comparisons), ("bad, with a clear fault", clear)):
        yield name, *np.sum([(*fleet.bad, fleet.found) for fleet in part] or [[0] * 5], axis=0)
    drained = sum(fleet.healthy_drained for fleet in comparisons)
    lowered = sum(fleet.healthy_lowered for fleet in comparisons)
    yield (
        "healthy",
        *np.sum([fleet.healthy for fleet in comparisons], axis=0),
        f"{drained} drains, {lowered} lower weights",
    )


def changes(comparisons: Sequence[Comparison]) -> Iterator[Sequence[object]]:
    """How often the weights have changed."""
    yield "changes of weights", "median", "most"
    for name, has_fault in (("in a service with a fault", True), ("in a healthy service", False)):
        if counts := [fleet.changes for fleet in comparisons if bool(fleet.service.fault) == has_fault]:
            yield name, f"{statistics.median(counts):g}", max(counts)


def main() -> int:
    """Print each fleet that is worse off or lost a healthy server, then the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--fleets", type=int, default=20, help="how many are run (default 20)")
    parser.add_argument("--seed", type=int, default=0, help="that of the first fleet (default 0)")
    parser.add_argument("--only", type=int, nargs="+", metavar="SEED", help="run these, and list what IACE did")
    parser.add_argument("--verbose", action="store_true", help="list every fleet")
    parser.add_argument("--reloads", action="store_true", help="a change of weights costs a reload, as at nginx")
    parser.add_argument("--jobs", type=int, default=1, help="processes that share the fleets (default 1)")
    figures.add_save_option(parser)
    options = parser.parse_args()
    seeds = options.only or range(options.seed, options.seed + options.fleets)
    with ProcessPoolExecutor(options.jobs) as pool:
        parts = pool.map(partial(compare_all, options), [seeds[job :: options.jobs] for job in range(options.jobs)])
        comparisons = [comparison for part in parts for comparison in part]
    if not options.only:
        tables = {"gains": gains(comparisons), "verdicts": verdicts(comparisons), "changes": changes(comparisons)}
        figures.publish("queues", tables, options.save)
        print(f"{mean_share(comparisons)} of the oracle's gain")
    return int(any(own.is_worse for own in comparisons))


if __name__ == "__main__":
    sys.exit(main())
