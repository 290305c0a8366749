"""Runs situations through the daemon's loop in virtual time, and asks the daemon's queries after each tick.

Situations with the same setup are the services of one daemon, which costs little more than a daemon for one of them.
"""

from __future__ import annotations

import statistics
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace

from controller.config import loader
from controller.fleet.detection.by_metrics import PrometheusEvidence
from controller.loop.lifecycle.daemon_queries import HEALTHY_LISTED, DaemonQueries
from controller.loop.lifecycle.plant_connection import new_record
from controller.views.alerting.notices import Notice, Notices
from controller.views.report.run_record import Recorded
from controller.views.status.daemon_status import DaemonStatus
from controller.views.telemetry.server_states import service_samples
from state.machine.event import Event
from testbed.audit.checks import is_worse_off
from testbed.audit.record import Record, claim_of
from testbed.audit.situations import AUDITED_FROM_S, BEGIN_S, Setup, Situation
from testbed.audit.world import World
from testbed.real.real_servers import need
from testbed.real.writable_prometheus import WritablePrometheus
from testbed.simulated.governed_estate import INDEPENDENT, GovernedEstate, estate_by_counters
from testbed.simulated.logging_servers import BY_LOG, by_log
from testbed.simulated.queueing_estate import SIGNALS, Estate, ScrapedEstate

SCRAPE_S = 5
CONNECT_S = 70  # at which IACE starts beside a Prometheus
RESTART_S = BEGIN_S + 50.0
RERUNS = 8  # without IACE, which show the part of chance


class AuditedEstate(Estate):
    """The worlds of one setup behind one balancer."""

    def __init__(self, worlds: Mapping[str, World], setup: Setup) -> None:
        super().__init__(worlds, has_cheap_weights=setup.is_haproxy or setup is Setup.ENVOY)
        self.sees_clients_leave = setup is Setup.ENVOY

    def move_sessions(self, node: str, *_) -> None:
        name, server = node.split("/")
        self.services[name].move_sessions(server)


class AuditedDaemon(GovernedEstate):
    """The daemon's loop, with the queries and notices that users get."""

    def __init__(self, estate: Estate, source: Callable) -> None:
        def connect(servers):
            evidence, config = source(servers)
            self.queries = _Queries(config)
            return evidence, config

        super().__init__(estate, connect)
        self._notices = Notices(self.queries, {})
        self._published = 0  # events

    def note_claims(self, records: Mapping[str, Record]) -> None:
        """Add the events and claims of the latest tick to the record of each service."""
        now_s = self.servers.now_s
        events = self.events[self._published :]
        self._published = len(self.events)
        for event in events:
            service, _, server = str(event.data.get("node") or event.data.get("subject")).partition("/")
            if service in records:
                records[service].events.append(Event(event.kind, event.at_s, {**event.data, "node": server}))
        self.queries.publish(self, events)
        state = self.queries.state()
        for service in self.queries.services():
            records[service["service"]].claims.append(claim_of(now_s, service, state))
        self._notices.follow(state, now_s)
        for key, notice in list(self._notices.by_key.items()):
            if notice.is_over(now_s):
                del self._notices.by_key[key]
                if notice.is_known and notice.service in records and not self._admits_blind_spot(notice, state):
                    records[notice.service].resolved_s.append(now_s)

    def _admits_blind_spot(self, notice: Notice, state: Mapping) -> bool:
        """Whether the message about the end of a problem says that users may still have it."""
        return any("cannot see whether" in line for line in self._notices.described([notice], state))


class _Queries(DaemonQueries):
    """The queries of a daemon that has no files, and whose measurements are always current."""

    def __init__(self, config) -> None:
        super().__init__(new_record(config, "audit", dry_run=False, system="fleet"), None, None)
        self._config = config
        self.telemetry = SimpleNamespace(last=None)
        self.notifier = SimpleNamespace(failure="")

    def publish(self, daemon: AuditedDaemon, events: Sequence[Event]) -> None:
        for event in events:
            self._record.add_event(Recorded(len(self._record.events) + 1, "", event))
        self._status = DaemonStatus(
            record=self._record,
            decided=daemon.governor.status(),
            durable=daemon.state,
            assessment=daemon.latest,
            now_s=daemon.now_s,
            policies=daemon.governor.policies,
        )
        self._metrics = SimpleNamespace(services=service_samples(self._status.view, self._status.decided))

    def live(self) -> bool:
        return True

    def outdated(self) -> None:
        return None


def run(
    situations: Sequence[Situation],
    world: type[World] = World,
    settings: Mapping | None = None,
    stage: type[AuditedDaemon] = AuditedDaemon,
) -> list[Record]:
    """The record of each situation, in their order; `settings` are further tables of the configuration."""
    records = [Record(situation) for situation in situations]
    for batch in _batches(records):
        named = {f"s{number}": record for number, record in enumerate(batch)}
        worlds = {name: world(record.situation) for name, record in named.items()}
        _govern(named, worlds, {**INDEPENDENT, **(settings or {})}, stage)
        for name, record in named.items():
            _compare(record, worlds.pop(name))
    return records


def _batches(records: Sequence[Record]) -> Iterator[list[Record]]:
    alike = defaultdict(list)
    for record in records:
        situation = record.situation
        alike[situation.setup, situation.restarts_iace, situation.service.length_s].append(record)
    for group in alike.values():
        for first in range(0, len(group), HEALTHY_LISTED):
            yield group[first : first + HEALTHY_LISTED]


def _govern(records: Mapping[str, Record], worlds: Mapping[str, World], settings: Mapping, stage) -> None:
    situation = next(iter(records.values())).situation
    estate = AuditedEstate(worlds, situation.setup)
    with ExitStack() as stack:
        daemon = stage(estate, lambda _: _evidence(estate, situation.setup, settings, stack))
        stack.enter_context(closing(daemon))
        while estate.now_s < situation.service.length_s:
            if situation.restarts_iace and estate.now_s == RESTART_S:
                daemon.restart()
            daemon.tick()
            if estate.now_s >= AUDITED_FROM_S:
                daemon.note_claims(records)


def _evidence(estate: Estate, setup: Setup, settings: Mapping, stack: ExitStack):
    """The source of evidence of a setup, and the configuration."""
    if setup in (Setup.HAPROXY, Setup.ENVOY):
        return estate_by_counters(estate, settings)
    if not setup.is_scraped:
        return by_log(estate, settings, with_counters=setup.is_haproxy)
    need("prometheus")
    server = stack.enter_context(WritablePrometheus(Path(stack.enter_context(tempfile.TemporaryDirectory()))))
    prometheus = ScrapedEstate(server, estate)
    for at_s in range(SCRAPE_S, CONNECT_S + 1, SCRAPE_S):
        estate.advance_to(float(at_s))
        prometheus.now_s(0.0)
    signals = SIGNALS if setup is Setup.PODS else {"errors": SIGNALS["errors"]}
    fleet = {"signals": signals, "actuator": BY_LOG["fleet"]["actuator"]}
    config = loader.load(None, {"plant": {"kind": "fleet", "url": server.url}, "fleet": fleet, **settings})
    return PrometheusEvidence(prometheus, config.fleet), config


def _compare(record: Record, governed: World) -> None:
    """Complete a record with the clients' results, and with those of the same traffic without IACE."""
    world = type(governed)
    record.results = governed.results()
    record.withheld_s = governed.withheld_s
    record.undone = sorted(governed.undone)
    has_acted = governed.weight_changes or record.events
    record.unaided = world(record.situation).results() if has_acted else record.results
    if is_worse_off(record):
        costs_s = [world(record.situation, shuffle + 1).results().cost_s() for shuffle in range(RERUNS)]
        record.chance_s = statistics.stdev(costs_s)
