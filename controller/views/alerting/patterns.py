"""Follows a daemon's journal, and keeps the patterns in which the faults of its last weeks repeat."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence

from controller.runtime.clock import utc_offset_s
from controller.views.history.history import History
from controller.views.history.problems import PROBLEM_KINDS
from metrics.time_text import DAY_S, HOUR_S
from state.journal.incidents import ServerIncident
from state.journal.journal import Entry, Journal
from state.journal.repetitions import Repetition, repetitions_in
from state.machine.event import EventKind

MEMORY_S = 29 * DAY_S
INCIDENTS_MAX = 1000  # the latest ones of a service, in which patterns are searched
# Half of all events, which change no incident.
_IGNORED = {EventKind.ACTION_APPLIED, EventKind.ACTIONS_SETTLED, EventKind.ISOLATION_JUDGED, EventKind.OFFENCE_FORGIVEN}
_IGNORED |= PROBLEM_KINDS


class JournalPatterns:
    """The patterns of all services. Only those of a service with a new event are searched again.

    Attributes:
        seq: the number of the latest event that it knows.
    """

    def __init__(self) -> None:
        self.seq = 0
        self._history = History(keeps_past=False)
        self._changed: set[str] = set()  # the servers with faults that have begun or ended since the latest search
        self._by_service: dict[str, list[Repetition]] = {}
        self._searched_all_s: float | None = None

    def follow(self, journal: Journal, now_s: float) -> None:
        """Add the events that it does not know yet, at first those of the last weeks; `IaceError` if that fails."""
        start = self.seq + 1 if self.seq else journal.first_seq_from(now_s - MEMORY_S)
        self.add(journal.search(range(max(start, journal.first_seq), journal.tip.seq + 1), set(EventKind) - _IGNORED))
        self.seq = journal.tip.seq

    def add(self, entries: Iterable[Entry]) -> None:
        """Add the next events."""
        for entry in entries:
            self._changed |= self._history.apply(entry.event).servers
            self.seq = entry.seq

    def at(
        self, now_s: float, service_of: Callable[[str], str], unix_s: Callable[[float], float | None]
    ) -> Sequence[Repetition]:
        """The patterns at this plant time."""
        is_outdated = self._searched_all_s is None or abs(now_s - self._searched_all_s) >= HOUR_S
        if is_outdated:
            self._history.incidents.forget_before(now_s - MEMORY_S)
            self._by_service = {}
            self._searched_all_s = now_s
        if is_outdated or self._changed:
            incidents = defaultdict[str, list[ServerIncident]](list)
            for incident in self._history.incidents.all:
                incidents[service_of(incident.server)].append(incident)
            for service in incidents if is_outdated else set(map(service_of, self._changed)):
                latest = incidents[service][-INCIDENTS_MAX:]
                self._by_service[service] = repetitions_in(latest, service_of, unix_s, now_s, utc_offset_s)
            self._changed = set()
        return [repetition for repetitions in self._by_service.values() for repetition in repetitions]
