"""Divides the past of a server into episodes: from when it looked bad or was isolated, until that was over."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum

from controller.views.history.history import History
from controller.views.history.isolations import Isolation
from controller.views.past.events import PastEvent
from controller.views.past.period import Period
from controller.views.report.event_text import shown_kind
from metrics.errors import BadDataError
from state.journal.incidents import ServerIncident
from state.journal.journal import restored
from state.journal.records import DurableState
from state.journal.replay import apply
from state.machine import event_fields as ev
from state.machine.event import Event, EventKind
from state.machine.event_fields import is_a
from state.machine.state_machine import PhaseMachine

NEARBY_S = 900.0  # users remember a time roughly; an episode this close is explained if none covers it

E = EventKind
# Conditions that forbid isolations: the event that begins each, and the one that ends it.
_ENDED_BY = {
    E.PAUSE_REQUESTED: E.RESUMED,
    E.SERVICE_PAUSED: E.SERVICE_RESUMED,
    E.DEPLOYMENT_STARTED: E.DEPLOYMENT_ENDED,
    E.NODE_EXEMPTED: E.EXEMPTION_ENDED,
}
_CONDITIONS = {E.STORM_DETECTED, *_ENDED_BY}
_REFUSALS = {E.ISOLATION_BLOCKED, E.ACTION_REFUSED, E.ISOLATION_FAILED, E.COMMAND_REFUSED}
# Events that name no server, but concern every server of their service.
_SHARED = {E.RESTARTED, E.STOPPED, E.RUN_ENDED, E.PLANT_LOST, E.CONFIG_RELOADED, E.SAFE_MODE_LEFT, E.STORM_DETECTED}
_SHARED |= {*_ENDED_BY, *_ENDED_BY.values()}
ROUTINE = {E.ACTION_APPLIED, E.RENEWAL_INTENDED, E.RENEWAL_VERIFIED, E.GRAVITY_WELL_GONE}


class Decision(StrEnum):
    """What IACE decided about a server."""

    DRAIN = "drain"
    LOWER_WEIGHT = "lower_weight"
    KEPT_IN_SERVICE = "kept_in_service"  # although it was bad
    NONE = "none"


def decision_in(event: Event) -> Decision:
    """The decision that an event about a server records."""
    if is_a(event, ev.IsolationIntended):
        return Decision.DRAIN if event.data.get("weight_share") is None else Decision.LOWER_WEIGHT
    is_bad = event.kind in (E.GRAVITY_WELL_CONFIRMED, E.ISOLATION_REQUESTED, E.ISOLATION_BLOCKED)
    return Decision.KEPT_IN_SERVICE if is_bad else Decision.NONE


@dataclass(slots=True)
class Episode:
    """A time in which a server was bad or isolated.

    Attributes:
        events: from the first one about it, with later ones such as the end of its probation.
        conditions: the events that had begun a pause, a deployment or an exemption before.
        dry_run: whether IACE was only reporting.
        safe_mode: why IACE changed nothing at its start; "" if it was not in SAFE_MODE.
        end: the event with which it was over; None if the journal ends before.
        isolations: those that held in it, oldest first.
        incident: the incident that it is a part of; None if the server only waited for an approval.
    """

    events: list[PastEvent]
    conditions: Sequence[PastEvent] = ()
    dry_run: bool = False
    safe_mode: str = ""
    end: PastEvent | None = None
    isolations: list[Isolation] = field(default_factory=list)
    incident: ServerIncident | None = None

    def decisive(self, period: Period) -> PastEvent:
        """The step that began in `period`, or else held then, or else came next; without any, the first event."""
        keys = {step.key for isolation in self.isolations for step in isolation.steps}
        intents = (past for past in self.events if past.event.kind is E.ISOLATION_INTENDED)
        steps = [past for past in intents if past.event.key in keys]
        started_steps = [past for past in steps if past.time_for(period) < period.end_s]
        within = [past for past in started_steps if past.time_for(period) >= period.start_s]
        return (within or started_steps[-1:] or steps or self.events)[0]

    def refusals(self, decisive: PastEvent) -> list[PastEvent]:
        """What refused a change of the server, or forbade one while it waited for the `decisive` event."""
        end = self.end or self.events[-1]
        waited_until = end if decision_in(decisive.event) is Decision.KEPT_IN_SERVICE else decisive
        during = [
            past
            for past in self.events
            if (shown_kind(past.event) in _REFUSALS and past.entry.seq <= end.entry.seq)
            or (past.event.kind in _CONDITIONS and past.entry.seq <= waited_until.entry.seq)
        ]
        return [*self.conditions, *during]

    def distance_s(self, period: Period) -> float:
        """How far it is from `period`; 0 if they overlap."""
        start_s = self.events[0].time_for(period)
        end_s = period.end_s if self.end is None else self.end.time_for(period)
        return max(0.0, start_s - period.end_s, period.start_s - end_s)


def with_state(events: Iterable[PastEvent], *, daemon: bool) -> Iterator[tuple[PastEvent, DurableState]]:
    """Each event with the state after it, which the next one changes; `BadDataError` if they do not fit together.

    Where `selection.py` has left events out, the state is right only for the selected servers.
    """
    state = DurableState(PhaseMachine(daemon=daemon))
    previous_seq: int | None = None
    follows_gap = False
    for past in events:
        follows_gap |= previous_seq not in (None, past.entry.seq - 1)
        previous_seq = past.entry.seq
        if is_a(past.event, ev.Snapshot):
            state = restored(past.event.data.get("state", {}), daemon=daemon)
            follows_gap = False
        elif follows_gap:
            with suppress(BadDataError):  # it refers to a server or a trial that was left out
                apply(state, past.event, follows_gap=True)
        else:
            apply(state, past.event)
        yield past, state


def episodes_of(server: str, events: Sequence[PastEvent], *, daemon: bool) -> list[Episode]:
    """The episodes of a server, oldest first; errors as for `with_state`."""
    return episodes_by_server([server], events, daemon=daemon)[server]


def episodes_by_server(
    servers: Collection[str], events: Sequence[PastEvent], *, daemon: bool
) -> dict[str, list[Episode]]:
    """The episodes of each of these servers or groups, oldest first; errors as for `with_state`."""
    services = {past.server: past.event.service for past in reversed(events) if past.event.service}
    trackers = {server: _Tracker(server, services.get(server, server.rpartition("/")[0])) for server in servers}
    history = History()
    dry_run = False
    for past, state in with_state(events, daemon=daemon):
        history.apply(past.event)
        if is_a(past.event, ev.Beginning):
            dry_run = past.event.data.get("dry_run", dry_run)
        if past.server in trackers:
            trackers[past.server].add(past, state, history, dry_run=dry_run)
        elif not past.server and (past.event.kind in _SHARED or past.event.kind is E.SNAPSHOT):
            for tracker in trackers.values():
                tracker.add(past, state, history, dry_run=dry_run)
    return {server: tracker.episodes for server, tracker in trackers.items()}


def closest(episodes: Sequence[Episode], period: Period) -> Episode | None:
    """The first episode that begins in `period`, or else the one that covers it or is nearby."""
    beginning = (episode for episode in episodes if period.start_s <= episode.events[0].time_for(period) < period.end_s)
    nearby = [episode for episode in episodes if episode.distance_s(period) <= NEARBY_S]
    return next(beginning, None) or min(nearby, key=lambda episode: episode.distance_s(period), default=None)


@dataclass(slots=True)
class _Tracker:
    """Collects the episodes of one server."""

    server: str
    service: str
    episodes: list[Episode] = field(default_factory=list)
    _conditions: dict[EventKind, PastEvent] = field(default_factory=dict)  # by the kind of event that ends them

    def add(self, past: PastEvent, state: DurableState, history: History, *, dry_run: bool) -> None:
        """Add the next event that may concern the server; `state` and `history` already include it."""
        server = self.server
        episodes = self.episodes
        kind = past.event.kind
        isolation = history.isolations.current(server)
        is_shared = kind in _SHARED and not past.server and past.event.service in (None, "", self.service)
        is_open = bool(episodes) and episodes[-1].end is None
        is_affected = server in state.wells or server in state.requests or isolation is not None
        if is_affected and not is_open:  # also at a snapshot, before which the events were dropped
            episodes.append(Episode([past], list(self._conditions.values()), dry_run, state.safe_mode or ""))
        elif is_open and not is_affected:
            episodes[-1].end = past
            episodes[-1].events.append(past)
        elif (past.server == server and episodes and kind not in ROUTINE) or (is_shared and is_open):
            episodes[-1].events.append(past)
        if is_affected and episodes[-1].incident is None:
            episodes[-1].incident = history.incidents.current(server)
        if isolation is not None and isolation not in episodes[-1].isolations:
            episodes[-1].isolations.append(isolation)
        if is_shared or past.server == server:
            self._conditions.pop(kind, None)
            if kind in _ENDED_BY:
                self._conditions[_ENDED_BY[kind]] = past
