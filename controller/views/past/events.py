"""Reads the events of a journal, each with its time of day and the server that it is about."""

from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise

from controller.views.past.documents import EventFields
from controller.views.past.period import Period
from controller.views.report.plant_calendar import PlantCalendar
from metrics.errors import BadDataError
from metrics.time_text import iso_time, unix_time
from state.journal.journal import Entry, Journal
from state.machine import event_fields as ev
from state.machine.event import Event, EventKind
from state.machine.event_fields import is_a

STOPS = (EventKind.STOPPED, EventKind.RUN_ENDED, EventKind.PLANT_LOST)


@dataclass(frozen=True, slots=True)
class PastEvent:
    """An event of a journal.

    Attributes:
        entry: as it is stored.
        unix_s: its time of day; in a simulated run, when it was written. None if that is unreadable.
        server: the server, group or zone that it is about; "" if there is none.
        calendar: that of the journal, which words it.
    """

    entry: Entry
    unix_s: float | None
    server: str
    calendar: PlantCalendar

    @property
    def event(self) -> Event:
        """What happened."""
        return self.entry.event

    def time_for(self, period: Period) -> float:
        """Its time on the clock that `period` is measured by; 0 if it is unknown."""
        return self.event.at_s if period.since_start else self.unix_s or 0.0

    def to_json(self) -> EventFields:
        """The event with its number, times and sentence."""
        return {
            "seq": self.entry.seq,
            "at": None if self.unix_s is None else iso_time(self.unix_s),
            "at_s": self.event.at_s,
            "time": self.calendar.event_text(self.event, self.entry.wall_time),
            "kind": self.event.kind.value,
            "text": self.calendar.sentence(self.event),
            "data": dict(self.event.data),
        }


def past_events(journal: Journal) -> Iterator[PastEvent]:
    """All events in order; raises `BadDataError` if the journal is damaged."""
    return dated_events(journal.entries())


def dated_events(entries: Iterable[Entry]) -> Iterator[PastEvent]:
    """The events of these entries, which are in their journal's order."""
    calendar = PlantCalendar()
    server_of_action: dict[str, str] = {}  # the result of an action has only its key
    for entry in entries:
        event = entry.event
        calendar.add(event, entry.wall_time)
        unix_s = calendar.written_s(event, entry.wall_time)
        if unix_s is None:
            with suppress(ValueError):  # the time is not part of the hash, so it may have been changed
                unix_s = unix_time(entry.wall_time)
        server = _named_subject(event)
        if event.key:
            server = server or server_of_action.get(event.key, "")
            server_of_action[event.key] = server
        yield PastEvent(entry, unix_s, server, calendar)


def restart_gaps(events: Iterable[PastEvent], calendar: PlantCalendar) -> Iterator[tuple[float, float]]:
    """The span of Unix time before each restart in which IACE did not govern."""
    for previous, past in pairwise(events):
        if past.event.kind is EventKind.RESTARTED:
            from_s, until_s = previous.unix_s or 0.0, past.unix_s or 0.0
            if previous.event.kind not in STOPS:  # a crash leaves no event, but the plant's time stops
                from_s = max(from_s, calendar.sample_unix_s(past.event.at_s) or from_s)
            if until_s - from_s >= 1.0:
                yield from_s, until_s


def _named_subject(event: Event) -> str:
    if is_a(event, ev.Command) and isinstance(asked := event.data.get("asked"), dict):
        return str(asked.get("node") or "")
    if is_a(event, ev.ZoneShiftStarted) or is_a(event, ev.ZoneShiftEnded):
        return event.data["zone"]
    return event.subject


def full_name(name: str, servers: Collection[str]) -> str:
    """The server that `name` means: "web3" may stand for "shop/web3". An unknown name is returned as it is.

    Raises:
        BadDataError: several services have a server of this name.
    """
    matches = [name] if name in servers else sorted(server for server in servers if server.endswith(f"/{name}"))
    if len(matches) > 1:
        raise BadDataError(f"several services have a server {name}: name one of {', '.join(matches)}")
    return matches[0] if matches else name
