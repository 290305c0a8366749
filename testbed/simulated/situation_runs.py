"""Runs situations with a source of evidence, and notes what IACE says and does.

This is the only place where the table of situations meets IACE's code. Live sources run through the daemon's loop, and
tables through `iace backtest`. Several situations run as the services of one daemon, which judges each by itself.
"""

import io
import json
import math
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, redirect_stdout
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from controller.cli import main
from controller.config import loader
from controller.sources.detection.by_metrics import PrometheusEvidence
from metrics.excuses import Excuse
from metrics.findings import SHOWN_CRITICAL
from state.machine.event import EventKind
from testbed.real.real_servers import need
from testbed.real.writable_prometheus import WritablePrometheus
from testbed.simulated.governed_estate import INDEPENDENT, GovernedEstate, estate_by_counters
from testbed.simulated.logging_servers import BY_LOG, START_S, by_log
from testbed.simulated.queueing_estate import SIGNALS, Estate, ScrapedEstate
from testbed.simulated.queueing_servers import HEALTHY, QueueingServers
from testbed.simulated.situation import ALWAYS, Change, Situation, Source, Want

SCRAPE_S = 15.0
SCRAPED_S = 300.0  # the healthy time before a situation, for scrapes and tables
CONNECT_S = 120.0  # at which IACE starts beside a Prometheus
AFTERMATH_S = 5.0  # for which a situation goes on once IACE has done what it must
LENGTH_S = 810.0  # of the traffic; it follows from its length, so a row's times must not decide that
BUSY = 0.3  # the load from which on the users' cost is compared with a run without IACE
INCLUDED = (Want.DRAINED, Want.RELIEVED, Want.NAMED, Want.SHOWN)


@dataclass
class Outcome:
    """What IACE has said and done in a situation; times count from its beginning.

    Attributes:
        first_s: when each thing first happened, by the number of the server.
        signals: the signal in which each server was first confirmed as bad.
        excuses: those that IACE has given for the first server.
        cost_s, cost_without_s: what users got with IACE and without it, if it has acted in a busy service.
    """

    first_s: Mapping[Want, dict[int, float]] = field(default_factory=lambda: defaultdict(dict))
    signals: dict[int, str] = field(default_factory=dict)
    excuses: set[Excuse] = field(default_factory=set)
    cost_s: float = 0.0
    cost_without_s: float = 0.0


class _Run:
    """One situation with one source."""

    def __init__(self, situation: Situation, source: Source) -> None:
        self.situation, self.outcome, self._source = situation, Outcome(), source
        is_scraped = source in (Source.PROMETHEUS, Source.TABLE)
        self.begin_s = situation.healthy_s
        if is_scraped:
            self.begin_s = max(SCRAPED_S, math.ceil(self.begin_s / SCRAPE_S) * SCRAPE_S)
        self.end_s = self.begin_s + situation.seconds[source]
        self.servers = self._simulate()

    def _simulate(self) -> QueueingServers:
        situation, service = self.situation, self.situation.service
        quiet_s = service.quiet_s and service.quiet_s + self.begin_s - situation.healthy_s
        length_s = service.length_s if service.length_s >= self.end_s else LENGTH_S
        assert length_s >= self.end_s
        service = replace(service, quiet_s=quiet_s, length_s=length_s, faulty=0)
        servers = (situation.balancer if self._source is Source.LOG else QueueingServers)(service)
        for change in situation.changes:
            from_s = 0.0 if change.from_s == ALWAYS else self.begin_s + change.from_s
            until_s = self.begin_s + change.until_s
            if not isinstance(change, Change):
                servers.add_client(change.client, from_s, min(until_s, self.end_s))
                continue
            names = [f"web{number}" for number in change.servers]
            servers.schedule(from_s, change.fault, *names)
            if math.isfinite(until_s):
                servers.schedule(until_s, HEALTHY, *names)
        return servers

    def note(self, reaction: Want, node: str, at_s: float) -> None:
        """Note something about a server, and whatever that includes."""
        for included in INCLUDED[INCLUDED.index(reaction) :] if reaction in INCLUDED else [reaction]:
            self.outcome.first_s[included].setdefault(_number(node), at_s - self.begin_s)

    def note_event(self, kind: str, node: str, data: Mapping[str, Any], at_s: float) -> None:
        """Note a decision about a server. One that is only watched, for a reason that IACE gives, is not blamed."""
        finding = data.get("finding", {})
        if kind == EventKind.ISOLATION_INTENDED:
            self.note(Want.RELIEVED if "weight_share" in data else Want.DRAINED, node, at_s)
        elif kind == EventKind.GRAVITY_WELL_CONFIRMED:
            self.note(Want.SHOWN if "excuse" in finding else Want.NAMED, node, at_s)
        elif kind == EventKind.NODE_READMITTED:
            self.note(Want.READMITTED, node, at_s)
        if "signal" in finding:
            self.outcome.signals.setdefault(_number(node), finding["signal"])

    def is_over(self, now_s: float) -> bool:
        """Whether its time has passed, or what it wants was met a while ago."""
        situation = self.situation
        met_s = [self.outcome.first_s[situation.want].get(number, math.inf) for number in situation.bad]
        may_end = situation.want in (Want.DRAINED, Want.RELIEVED, Want.READMITTED) and situation.service.load < BUSY
        return now_s >= self.end_s or (may_end and now_s >= self.begin_s + max(met_s) + AFTERMATH_S)

    def compare_users(self) -> None:
        """Let the requests so far end, and send them again without IACE."""
        if self.situation.service.load >= BUSY and self.outcome.first_s[Want.RELIEVED]:
            unaided = self._simulate()
            unaided.advance_to(self.servers.now_s)
            for servers in (unaided, self.servers):
                servers.end_traffic()
            self.outcome.cost_s, self.outcome.cost_without_s = self.servers.result().cost_s, unaided.result().cost_s


def outcomes(situations: Sequence[Situation], source: Source) -> list[Outcome]:
    """Run these situations at the same time."""
    runs = {f"s{number}": _Run(situation, source) for number, situation in enumerate(situations)}
    estate = Estate({name: run.servers for name, run in runs.items()}, has_cheap_weights=source is Source.COUNTERS)
    settings = INDEPENDENT if len(runs) > 1 else {}
    with tempfile.TemporaryDirectory() as directory:
        (_backtest if source is Source.TABLE else _govern)(runs, estate, source, settings, Path(directory))
    return [run.outcome for run in runs.values()]


def backtests_of_logs(situations: Sequence[Situation]) -> list[Outcome]:
    """Let each situation pass without IACE, and give its access log to `iace backtest`."""
    runs = [_Run(situation, Source.LOG) for situation in situations]
    for run in runs:
        for second in range(1, math.ceil(run.end_s) + 1):  # the balancer checks health once a second
            run.servers.advance_to(float(second))
        with tempfile.TemporaryDirectory() as directory, redirect_stdout(io.StringIO()) as output:
            log = Path(directory, "access.log")
            log.write_text("".join(run.servers.lines), encoding="utf-8")
            assert main(["backtest", "--from", str(log), "--format", "json"]) == 0
        for decision in json.loads(output.getvalue())["configurations"][0]["decisions"]:
            if (server := decision["subject"].partition(":")[0]).startswith("web"):
                run.note_event(decision["kind"], server, decision["data"], decision["at_s"] - START_S)
    return [run.outcome for run in runs]


def _number(node: str) -> int:
    return int(node.rpartition("web")[2])


def _govern(runs: Mapping[str, _Run], estate: Estate, source: Source, settings: Mapping, directory: Path) -> None:
    with ExitStack() as stack:
        connect = _evidence(source, settings, directory, stack)
        governed = stack.enter_context(closing(GovernedEstate(estate, connect)))
        while estate.services:
            findings, now_s = governed.run(estate.now_s + 0.01).latest.findings, estate.now_s
            for event in governed.events:
                node = event.data.get("node") or event.data.get("subject") or ""
                if (run := runs.get(node.partition("/web")[0])) and "/" in node:
                    run.note_event(event.kind, node, event.data, event.at_s)
            governed.events.clear()
            reported = [
                node for gap in findings.missing_data() if gap.may_hang or gap.may_be_wrong for node in gap.nodes
            ]
            for reaction, nodes in ((Want.NAMED, reported), (Want.SHOWN, findings.counts.slower)):
                for node in nodes:
                    if (name := node.partition("/")[0]) in estate.services:
                        runs[name].note(reaction, node, now_s)
            for name in list(estate.services):
                run = runs[name]
                if source in run.situation.excuse:
                    finding = findings.finding(governed.latest.topology.index[f"{name}/web1"], SHOWN_CRITICAL)
                    run.outcome.excuses |= {finding.excuse} - {None}
                if run.is_over(now_s):
                    run.compare_users()
                    del estate.services[name]


def _evidence(source: Source, settings: Mapping, directory: Path, stack: ExitStack) -> Callable:
    """What makes the source of evidence and the configuration for an estate."""

    def by_prometheus(estate: Estate):
        need("prometheus")
        server = stack.enter_context(WritablePrometheus(directory))
        prometheus = ScrapedEstate(server, estate)
        for at_s in np.arange(SCRAPE_S, CONNECT_S + 1.0, SCRAPE_S).tolist():
            estate.advance_to(at_s)
            prometheus.now_s(0.0)
        fleet = {"signals": SIGNALS, "actuator": BY_LOG["fleet"]["actuator"]}
        config = loader.load(None, {"plant": {"kind": "fleet", "url": server.url}, "fleet": fleet, **settings})
        return PrometheusEvidence(prometheus, config.fleet), config

    live = {Source.COUNTERS: estate_by_counters, Source.LOG: by_log}
    return partial(live[source], settings=settings) if source in live else by_prometheus


def _backtest(runs: Mapping[str, _Run], estate: Estate, _source: Source, settings: Mapping, directory: Path) -> None:
    table, config = directory / "table.csv", directory / "iace.toml"
    table.write_text("".join(_rows(runs, estate)), encoding="utf-8")
    config.write_text("[isolation]\nminute_share_max = 1.0\n" * bool(settings), encoding="utf-8")
    with redirect_stdout(io.StringIO()) as output:
        assert main(["backtest", "--from", str(table), "--config", str(config), "--format", "json"]) == 0
    for decision in json.loads(output.getvalue())["configurations"][0]["decisions"]:
        name, _, server = decision["subject"].rpartition("/")[2].partition("-")
        at_s = decision["at_s"] - ScrapedEstate.ORIGIN_S
        if server and at_s <= runs[name].end_s:
            runs[name].note_event(decision["kind"], server, decision["data"], at_s)


def _rows(runs: Mapping[str, _Run], estate: Estate) -> Iterator[str]:
    """The lines of a table with each server's answers, and their mean duration, in each interval."""
    yield "time,service,node,requests,errors,http_3xx,http_4xx,latency_ms\n"
    while estate.services:
        estate.advance_to(estate.now_s + SCRAPE_S)
        for name, service in list(estate.services.items()):
            for server in service.servers:
                by_class = [
                    sum(n for code, n in server.by_status.items() if code // 100 == status_class)
                    for status_class in (5, 3, 4)
                ]
                total = server.by_status.total()
                mean_ms = f"{1000.0 * server.took_s / total:.2f}" if total else ""
                cells = (round(ScrapedEstate.ORIGIN_S + estate.now_s), name, f"{name}-{server.name}", total, *by_class)
                yield f"{','.join(map(str, cells))},{mean_ms}\n"
                server.by_status.clear()
                server.took_s = 0.0
            if estate.now_s >= runs[name].end_s:
                del estate.services[name]
