"""Makes an incident of what a data directory has about a server at a past time."""

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np

from controller.config.settings import Config
from controller.replay.incidents.incident import Incident, Tick, outcome_in, read_incident
from controller.replay.incidents.recorder import SPAN_S, recording_path
from controller.replay.incidents.settings import settings_of
from controller.runtime.clock import correction_s
from controller.views.past.episodes import with_state
from controller.views.past.events import PastEvent
from metrics.errors import BadDataError
from metrics.observation import Servers, Topology, columns_of
from metrics.store.activity_store import ActivityStore
from metrics.time_text import date_time
from state.journal.records import OTHERS, POLICY, Actor
from state.machine import event_fields as ev
from state.machine.event import EventKind
from state.machine.event_fields import is_a

OPERATOR = Actor("operator")  # in place of a person's name
_STARTS = (EventKind.RUN_STARTED, EventKind.RESTARTED)


def recorded_before(decisive: PastEvent, events: Sequence[PastEvent], directory: Path) -> Incident | None:
    """What was recorded of the server's service at the tick of this event; None if there is nothing."""
    for past in events:  # one file serves all servers of a service
        path = recording_path(directory, past.entry.seq)
        if past.event.at_s == decisive.event.at_s and path.exists():
            incident = read_incident(path)
            # A file may be left from an earlier journal, with the same numbers.
            ticks = [tick for tick in incident.ticks[-2:] if abs(tick.at_s + tick.ahead_s - past.event.at_s) < 1e-3]  # noqa: PLR2004 - rounding
            if ticks and decisive.server in ticks[0].topology.index:
                return incident
    return None


def with_earlier_counts(incident: Incident, store: ActivityStore, decisive: PastEvent) -> Incident:
    """Complete the ten minutes from the stored counters, as after a restart of IACE, or for a large fleet."""
    first = incident.ticks[0]
    if first.activity is None:
        return incident
    # The counts are stored by the wall clock, which may have been set since the controller's start.
    tick_s = decisive.event.at_s - incident.ticks[-1].ahead_s
    later_s = 0.0 if decisive.unix_s is None else correction_s(tick_s, math.floor(decisive.unix_s))
    stored = store.read(incident.ticks[-1].at_s - SPAN_S + later_s, first.at_s - first.length_s / 2 + later_s)
    earlier = [
        replace(
            first,
            at_s=activity.at_s - later_s,
            length_s=activity.length_s,
            activity=columns_of(activity.counts, activity.servers, first.topology.nodes),
            servers=None,
            context=replace(first.context, since_s=None, started_s=None),
        )
        for activity in stored
    ]
    return replace(incident, ticks=(*earlier, *incident.ticks))


def end_of_counts(decisive: PastEvent | None, events: Sequence[PastEvent], asked_s: float) -> tuple[float, float]:
    """The time of day up to which counts matter, and how far the governor's time was ahead of it.

    That is the second after the `decisive` event, or without one the time that was asked for.
    """
    dated = [past for past in events if past.unix_s is not None and past.unix_s <= asked_s]
    reference = decisive or (dated[-1] if dated else None)
    if reference is None or reference.unix_s is None:
        return asked_s, 0.0
    tick_s = math.floor(reference.unix_s)  # an event is written within the second after its tick
    return asked_s if decisive is None else tick_s + 1.0, reference.event.at_s - tick_s


def from_stored_counts(
    server: str, end_s: float, ahead_s: float, store: ActivityStore, load_config: Callable[[], Config]
) -> Incident:
    """An incident without a recording: the stored counters up to `end_s`, with all servers in service.

    Raises:
        BadDataError: no counts of the server are stored for that time.
    """
    service = server.rpartition("/")[0]
    stored = list(store.read(end_s - SPAN_S, end_s))
    if not stored or server not in stored[-1].servers:
        raise BadDataError(
            f"no counts of a server {server} are stored for the ten minutes before {date_time(end_s)}. IACE keeps "
            "them when it finds a server bad, and writes a balancer's counters once a minute"
        )
    names = tuple(name for name in stored[-1].servers if name.rpartition("/")[0] == service)
    topology = Topology(names, (service or "all",), np.zeros(len(names), np.int32), (service,))
    servers = Servers.all_serving(len(names))
    ticks = [
        Tick(
            stored_tick.at_s,
            topology,
            servers,
            ahead_s,
            length_s=stored_tick.length_s,
            activity=columns_of(stored_tick.counts, stored_tick.servers, names),
        )
        for stored_tick in stored
    ]
    return Incident(settings=settings_of(load_config(), service, {}), ticks=ticks)


def completed(
    incident: Incident, server: str, decisive: PastEvent | None, events: Sequence[PastEvent], *, daemon: bool
) -> Incident:
    """Add what the journal has: the decision, and what IACE remembered of the servers at the start."""
    governed = [tick for tick in incident.ticks if tick.servers is not None]
    start_s, end_s = (tick.at_s + tick.ahead_s for tick in (governed[0], governed[-1]))
    during = [past.event for past in events if start_s <= past.event.at_s <= end_s]
    near_s = end_s if decisive is None else decisive.event.at_s
    expected = outcome_in(during, server, near_s)
    before = [past for past in events if past.event.at_s < start_s]
    starts = [past.event.data for past in events if past.event.at_s <= end_s and is_a(past.event, ev.Beginning)]
    incident = replace(
        incident,
        server=server,
        time=date_time(near_s - governed[-1].ahead_s),
        expected=expected,
        dry_run=bool(starts and starts[-1].get("dry_run")),
    )
    for past, state in with_state(before, daemon=daemon):
        if past is before[-1]:
            names = governed[0].topology.index
            records = {
                name: record if record.by == POLICY else replace(record, by=OPERATOR)
                for name, record in state.nodes.items()
                if name in names and name not in state.in_flight()
            }
            spared = {name: record for name, record in state.spared.items() if name in names}
            stages = {}
            for name in filter(state.is_withheld, records):
                stage = state.stages[name]
                stages[name] = stage if stage.owner in (POLICY, OTHERS) else replace(stage, owner=OPERATOR)
            incident = replace(incident, records=records, left_in=spared, stages=stages)
    return incident
