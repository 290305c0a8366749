"""Runs situations through the daemon's loop in virtual time, and asks the daemon's queries after each tick.

Situations with the same setup are the services of one daemon, which costs little more than a daemon for one of them.
"""

import os
import statistics
import tempfile
from collections import ChainMap, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from types import SimpleNamespace

from controller.loop.lifecycle.daemon_queries import HEALTHY_LISTED, DaemonQueries
from controller.loop.lifecycle.plant_connection import new_record
from controller.runtime.data_dir import SERVERS
from controller.views.alerting import notices
from controller.views.alerting.message_texts import UNCONFIRMED_END, end_lines
from controller.views.report.run_record import Recorded
from controller.views.status.daemon_status import DaemonStatus
from controller.views.telemetry.server_states import service_samples
from metrics.export.snapshot import Durations, ExportSnapshot
from metrics.store.activity_store import ActivityStore
from state.machine.event import Event
from testbed.audit.checks import is_worse_off
from testbed.audit.record import Record, claim_of
from testbed.audit.situations import AUDITED_FROM_S, RESTART_S, Setup, Situation
from testbed.audit.world import World
from testbed.harm import RERUNS
from testbed.simulated.governed_estate import INDEPENDENT, GovernedEstate, estate_by_counters, scraped
from testbed.simulated.governed_queues import BY_COUNTERS, MakeSource, merged
from testbed.simulated.logging_servers import BY_LOG, by_log
from testbed.simulated.queueing_estate import SIGNALS, Estate, QuickEstate

SCRAPE_S = 5.0
CONNECT_S = 70.0  # at which IACE starts beside a Prometheus


class AuditedEstate(QuickEstate):
    """The worlds of one setup behind one balancer."""

    def __init__(self, worlds: Mapping[str, World], setup: Setup) -> None:
        super().__init__(worlds, has_cheap_weights=setup.is_haproxy or setup is Setup.ENVOY)
        self.sees_clients_leave = setup is Setup.ENVOY

    def move_sessions(self, node: str, *_) -> None:
        name, server = node.split("/")
        self.services[name].move_sessions(server)


class AuditedDaemon(GovernedEstate):
    """The daemon's loop, with the queries and notices that users get."""

    def __init__(self, estate: Estate, source: MakeSource, *, dry_run: bool = False) -> None:
        def connect(servers):
            evidence, config = source(servers)
            self.queries = _Queries(config, dry_run=dry_run)
            self._ends = _Ends(self.queries)
            return evidence, config

        super().__init__(estate, connect, dry_run=dry_run)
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
        counts = self.latest.findings.counts
        # During a slowdown, the stated share is that above the lower bound which the usual time sets.
        bounds_s = ChainMap(*(signal.bounds_s for signal in (counts.slow_by_usual, *counts.requests) if signal))
        for service in self.queries.services():
            name = service["service"]
            records[name].claims.append(claim_of(now_s, service, state)._replace(slow_above_s=bounds_s.get(name)))
        for service in self._ends.resolved(now_s) & records.keys():
            records[service].resolved_s.append(now_s)


class _Ends:
    """Finds the problems that IACE calls resolved, without saying that users may still have them."""

    def __init__(self, queries: _Queries) -> None:
        self._queries = queries
        self._notices = notices.Notices()

    def resolved(self, now_s: float) -> set[str]:
        """The services of the problems that have ended at the latest tick."""
        self._notices.follow(self._queries.problems.by_key, now_s)
        ended = [notice for notice in self._notices.by_key.values() if notice.ended_s is not None]
        self._notices.forget(ended)
        reported = (notice for notice in ended if notice.problem.opened_as and notice.condition.kind.is_measured)
        return {
            notice.condition.service for notice in reported if UNCONFIRMED_END not in end_lines(self._queries, [notice])
        }


class _Queries(DaemonQueries):
    """The queries of a daemon that has no files, and whose measurements are always current."""

    def __init__(self, config, *, dry_run: bool) -> None:
        no_directory = Path(os.devnull, "daemon")
        super().__init__(new_record(config, "audit", dry_run=dry_run, system="fleet"), None, no_directory)
        self._config = config
        self.telemetry = SimpleNamespace(last=None)
        self.notifier = SimpleNamespace(failure="")
        self._budget = SimpleNamespace(notice="")
        self._older_events = SimpleNamespace(damage="")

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
        services = service_samples(self._status.view, self._status.decided)
        none = Durations((), (0,), 0.0)
        self._metrics = ExportSnapshot("", (), none, none, services=services, leader=True)
        self._follower.follow(self._status, self._metrics, daemon.servers.now_s)

    def live(self) -> bool:
        return True

    def outdated(self) -> None:
        return None


def run(situations: Sequence[Situation], stage: Callable[..., AuditedDaemon] = AuditedDaemon) -> list[Record]:
    """The record of each situation, in their order."""
    records = {}
    for batch in batches(situations):
        batch_records = {f"s{number}": Record(situation) for number, situation in enumerate(batch)}
        worlds = govern(batch_records, {}, stage).servers.services
        for name, record in batch_records.items():
            _add_unaided(record, has_acted=bool(worlds[name].weight_changes or record.events))
            records[record.situation] = record
    return [records[situation] for situation in situations]


def batches(situations: Sequence[Situation]) -> Iterator[list[Situation]]:
    """The situations in groups that one daemon can govern."""
    alike = defaultdict(list)
    for situation in situations:
        restart = situation.restarts_iace, situation.down_s
        alike[situation.setup, situation.has_sums, situation.site, situation.service.length_s, restart].append(
            situation
        )
    for group in alike.values():
        for first in range(0, len(group), HEALTHY_LISTED):
            yield group[first : first + HEALTHY_LISTED]


def govern(records: Mapping[str, Record], settings: Mapping, stage: Callable[..., AuditedDaemon]) -> AuditedDaemon:
    """Govern one of the `batches`, and fill in all that its records say about the run with IACE.

    Args:
        records: by the name of their service.
        settings: further tables of the configuration.
        stage: makes the daemon, which is returned after its end.
    """
    situation = next(iter(records.values())).situation
    estate = AuditedEstate({name: World(record.situation) for name, record in records.items()}, situation.setup)
    estate.has_sums = situation.has_sums
    settings = merged({} if situation.site else INDEPENDENT, settings)
    with (
        _store(situation) as store,
        _source(estate, situation.setup, settings, store) as source,
        closing(stage(estate, source)) as daemon,
    ):
        while estate.now_s < situation.service.length_s:
            if situation.restarts_iace and estate.now_s == RESTART_S:
                daemon.restart(situation.down_s)
            daemon.tick()
            if estate.now_s >= AUDITED_FROM_S and daemon.latest is not None:
                daemon.note_claims(records)
    for name, world in estate.services.items():
        records[name].results = world.results()
        records[name].withheld_s = dict(world.withheld_s)
        records[name].undone = sorted(world.undone)
    return daemon


@contextmanager
def _store(situation: Situation) -> Iterator[ActivityStore | None]:
    """The file in which the daemon keeps its counts; None if no later process would read it."""
    with tempfile.TemporaryDirectory() as folder:
        yield ActivityStore(Path(folder, SERVERS), situation.service.length_s) if situation.restarts_iace else None


def _source(
    estate: Estate, setup: Setup, settings: Mapping, store: ActivityStore | None
) -> AbstractContextManager[MakeSource]:
    if setup in (Setup.HAPROXY, Setup.ENVOY):
        return nullcontext(partial(estate_by_counters, settings=settings, store=store))
    if not setup.is_scraped:
        settings = merged(BY_COUNTERS if setup.is_haproxy else BY_LOG, settings)
        return nullcontext(partial(by_log, settings=settings, with_counters=setup.is_haproxy, store=store))
    signals = SIGNALS if setup is Setup.PODS else {"errors": SIGNALS["errors"]}
    return scraped(estate, signals, settings, SCRAPE_S, CONNECT_S)


def _add_unaided(record: Record, *, has_acted: bool) -> None:
    """Complete a record with the results of the same traffic without IACE."""
    record.unaided = World(record.situation).results() if has_acted else record.results
    if is_worse_off(record):
        costs_s = [World(record.situation, shuffle + 1).results().cost_s() for shuffle in range(RERUNS)]
        record.chance_s = statistics.stdev(costs_s)
