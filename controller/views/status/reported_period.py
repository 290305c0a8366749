"""Reads the events and the names of the series of a period once, and sorts them by service for `iace report`."""

from collections import defaultdict
from collections.abc import Callable, Iterable
from functools import cache
from itertools import pairwise

from controller.views.history.history import History
from controller.views.past.events import dated_events, restart_gaps
from controller.views.report.reported_trials import reported_trials
from controller.views.status.daemon_status import DaemonStatus
from controller.views.status.problem_texts import opening_events
from controller.views.telemetry.counters import SERIES_END
from metrics.spared_estimate import ENDS, PREFIX
from metrics.store.rollups import NS_PER_S
from metrics.store.sqlite import SqliteStore
from state.journal.journal import Journal
from state.machine.event import Event, EventKind
from state.problems.problem import Problem

REUSED_S = 10.0  # for which the period is not moved on, unless an event happens


class ReportedPeriod:
    """The last `last_s` seconds at `status`; `IaceError` if the journal or the store cannot be read.

    Attributes:
        from_s, since: the start of the period, as plant time and as ISO 8601; None if it has no time of day.
        histories: by service, that of its servers.
        zone_shifts: the events that have begun one, in any service.
        problems: those that were reported, with the present `problems` that have begun before the period.
        gaps: the Unix times in which IACE did not govern.
        trials: those of parameters that have begun in the period.
        series: by service, the names of the series with its servers' bad requests.
    """

    def __init__(
        self,
        status: DaemonStatus,
        last_s: float,
        journal: Journal,
        store: SqliteStore,
        problems: Iterable[Problem] = (),
    ) -> None:
        self._question = (last_s, status.tip)
        self._until_s = status.now_s
        first_s = next((entry.event.at_s for entry in journal.entries()), 0.0)
        self.from_s = max(status.now_s - last_s, first_s)
        # The first event may have no time.
        self.since = max(status.calendar.iso(at_s) or "" for at_s in (self.from_s, first_s)) or None
        entries = list(journal.entries(journal.first_seq_from(self.from_s)))
        restarts = (pair for pair in pairwise(entries) if pair[1].event.kind is EventKind.RESTARTED)
        self.gaps = [gap for pair in restarts for gap in restart_gaps(dated_events(pair), status.calendar)]
        events = [entry.event for entry in entries]
        service_of = _services_of_servers(status, events)
        self.histories = _by_service(status, events, service_of)
        whole = History.of(event for event in events if not event.subject)
        for event in opening_events(status, problems):  # their beginnings may be older than the period
            whole.problems.apply(event, is_recorded=False)
        self.zone_shifts = whole.zone_shifts
        self.problems = whole.problems.all
        self.trials = reported_trials(whole.trials, status.record)
        self.series = defaultdict[str, list[str]](list)
        for name in store.series(PREFIX, endings=(*ENDS, SERIES_END), from_ns=round(self.from_s * NS_PER_S)):
            self.series[service_of(name.removeprefix(PREFIX).rpartition(".")[0])].append(name)

    def answers(self, status: DaemonStatus, last_s: float) -> bool:
        """Whether it is still the period of that length."""
        return (last_s, status.tip) == self._question and abs(status.now_s - self._until_s) <= REUSED_S


def _services_of_servers(status: DaemonStatus, events: Iterable[Event]) -> Callable[[str], str]:
    """A function that also knows the service of a server that has left long ago, from the events about it."""
    listed = () if status.view is None else status.view.topology.index
    departed: dict[str, str] = {}
    for event in events:
        if event.subject and event.subject not in listed and event.service:
            departed[event.subject] = event.service
    return cache(lambda node: departed.get(node) or status.service_of(node))


def _by_service(
    status: DaemonStatus, events: Iterable[Event], service_of: Callable[[str], str]
) -> defaultdict[str, History]:
    groups = set(status.view.topology.clusters).difference(status.view.topology.nodes) if status.view else ()
    by_service = defaultdict[str, History](History)
    server_of_action: dict[str, str] = {}  # the balancer's answer to an action has only its key
    for event in events:
        node = event.subject or server_of_action.get(event.key, "")
        if event.key:
            server_of_action[event.key] = node
        if event.kind is EventKind.RESTARTED:  # it concerns every service
            for history in by_service.values():
                history.apply(event)
        elif node not in groups:
            by_service[service_of(node)].apply(event)
    return by_service
