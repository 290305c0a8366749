"""Governs cases with the daemon's loop. Similar cases are the services of one daemon, which saves most of the time."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, nullcontext
from functools import partial
from typing import NamedTuple

from metrics.observation import Floats
from state.machine.event import Event
from testbed.audit import simulated
from testbed.audit.record import Record
from testbed.audit.situations import Situation
from testbed.scoreboard.cases import Case
from testbed.simulated.governed_estate import INDEPENDENT, GovernedEstate, estate_by_counters, scraped
from testbed.simulated.governed_queues import merged
from testbed.simulated.loop_stage import reread
from testbed.simulated.queueing_estate import SIGNALS, QuickEstate
from testbed.simulated.queueing_servers import QueueingServers
from testbed.simulated.random_fleets import Fleet

FLEETS_OF_A_DAEMON = 40
CONNECT_S = 120.0  # at which IACE starts beside a Prometheus


class Variant(NamedTuple):
    """How IACE is configured: changes to its default settings, and whether it only says what it would do."""

    settings: Mapping = {}
    dry_run: bool = False


class Refused(NamedTuple):
    """A guard has refused an action on a server; the fields are those of `Refusal`."""

    at_s: float
    server: str
    rule: str
    guard: str


class Run(NamedTuple):
    """A case with IACE.

    Attributes:
        costs_s: of its users in each second.
        events: those about its servers, its service, or the whole daemon. `node` is a server's short name, or "".
        record: what the audit needs; None for a fleet.
    """

    costs_s: Floats
    events: list[Event]
    refusals: list[Refused]
    weight_changes: int
    record: Record | None


def batches(cases: Sequence[Case]) -> Iterator[list[Case]]:
    """The cases in groups that one daemon can govern."""
    fleets = [case for case in cases if isinstance(case, Fleet)]
    for scrape_s in sorted({fleet.scrape_s for fleet in fleets}):
        alike = [fleet for fleet in fleets if fleet.scrape_s == scrape_s]
        for first in range(0, len(alike), FLEETS_OF_A_DAEMON):
            yield alike[first : first + FLEETS_OF_A_DAEMON]
    yield from simulated.batches([case for case in cases if isinstance(case, Situation)])


def govern(variant: Variant, batch: Sequence[Case]) -> list[Run]:
    """Govern one of the `batches`."""
    cases = {f"s{case.service.seed}": case for case in batch}
    records = {name: Record(case) for name, case in cases.items() if isinstance(case, Situation)}
    if records:
        daemon = simulated.govern(records, variant.settings, partial(_AuditedDaemon, dry_run=variant.dry_run))
    else:
        daemon = _govern_fleets(cases, variant)
    for record in records.values():
        record.events = list(map(reread, record.events))  # another commit may not know the classes of their values
    return [
        Run(
            servers.costs_s(),
            list(daemon.events_of(name)),
            daemon.refused[name],
            servers.weight_changes,
            records.get(name),
        )
        for name, servers in daemon.servers.services.items()
    ]


def _govern_fleets(fleets: Mapping[str, Fleet], variant: Variant) -> _Daemon:
    estate = QuickEstate(
        {name: QueueingServers(fleet.service) for name, fleet in fleets.items()}, has_cheap_weights=True
    )
    settings = merged(INDEPENDENT, variant.settings)
    service, scrape_s = next(iter(fleets.values()))
    by_counters = nullcontext(partial(estate_by_counters, settings=settings))
    with (
        scraped(estate, SIGNALS, settings, scrape_s, CONNECT_S) if scrape_s else by_counters as source,
        closing(_Daemon(estate, source, dry_run=variant.dry_run)) as daemon,
    ):
        return daemon.run(service.length_s)


class _Daemon(GovernedEstate):
    """Sorts its events and refusals by service."""

    def __init__(self, estate: QuickEstate, source, *, dry_run: bool) -> None:
        super().__init__(estate, source, dry_run=dry_run)
        self.refused: dict[str, list[Refused]] = {name: [] for name in estate.services}

    def tick(self, count: int = 1) -> None:
        super().tick(count)
        for refusal in self.refusals:
            service, _, server = refusal.subject.partition("/")
            if service in self.refused:
                self.refused[service].append(Refused(self.servers.now_s, server, str(refusal.rule), str(refusal.guard)))
        self.refusals.clear()

    def events_of(self, name: str) -> Iterator[Event]:
        for event in self.events:
            subject = event.data.get("node") or event.data.get("subject") or event.data.get("service") or name
            service, _, server = subject.partition("/")
            if service == name and not event.kind.startswith("ACTION"):  # a reply names no server
                yield Event(event.kind, event.at_s, {**reread(event).data, "node": server})


class _AuditedDaemon(_Daemon, simulated.AuditedDaemon):
    """Also notes its claims."""
