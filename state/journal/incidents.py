"""Defines the incident of a server: it lasts from the first sign of a fault until the server has proved healthy.

Whatever IACE does in between belongs to it: precautions, lower weights, drains, repairs and failed probations. The
proof is a passed probation, or the recovery of a server that has stayed in service. If the fault is back within
`RELAPSE_S`, that proof was wrong, and the same incident goes on.

Messages ask `is_open` about the present, and views of the past use `ServerIncidents`. Incidents are never stored.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from state.journal.moves import Move
from state.journal.records import StageRecord
from state.machine import event_fields as ev
from state.machine.event import Event, EventKind as E
from state.machine.event_fields import is_a
from state.machine.server_machine import STEPS, Stage

RELAPSE_S = 300.0


def is_open(stage: Stage, *, is_bad: bool) -> bool:
    """Whether a server in this stage has an incident; `is_bad` if it is in service with a confirmed fault."""
    return is_bad or stage not in (Stage.SERVING, Stage.GONE)


def is_about_group(confirmation: ev.GravityWellConfirmed) -> bool:
    """Whether a group was found bad, and not a server."""
    return "finding" not in confirmation and not confirmation.get("components")


@dataclass(slots=True)
class ServerFault:
    """A time in which the detector has found a server bad, until it has passed its probation or recovered.

    All times are plant times. A failed probation is no further fault.
    """

    since_s: float
    signal: str  # that showed it; "" for a node of a QECS cluster
    until_s: float | None = None
    left_s: float | None = None  # when its balancer stopped listing the server, unless it has come back
    is_repaired: bool = False  # whether IACE has begun to restart or replace the server, which may make it leave


@dataclass(slots=True, eq=False)
class ServerIncident:
    """One incident, with the events that have begun and ended it; `end` is None while it lasts."""

    server: str
    start: Event
    end: Event | None = None
    is_confirmed: bool = False  # False as long as there were only precautions
    faults: list[ServerFault] = field(default_factory=list)  # the first and each relapse; none for an operator's drain

    def covers(self, server: str, at_s: float) -> bool:
        """Whether it concerned this server at this plant time."""
        return server == self.server and self.start.at_s <= at_s and (self.end is None or at_s <= self.end.at_s)


class ServerIncidents:
    """The incidents in a journal, or in a part of one. An operator's isolation is an incident too.

    Args:
        stages: those of the servers, which the caller updates before each event is applied.
    """

    def __init__(self, stages: Mapping[str, StageRecord]) -> None:
        self._incidents: list[ServerIncident] = []
        self._latest: dict[str, ServerIncident] = {}
        self._stages = stages
        self._bad: set[str] = set()

    @property
    def all(self) -> list[ServerIncident]:
        """The incidents, oldest first, without first signs that have come to nothing."""
        return [incident for incident in self._incidents if incident.is_confirmed]

    @property
    def is_empty(self) -> bool:
        """Whether it knows of no incident, and of no first sign."""
        return not self._incidents

    def current(self, server: str) -> ServerIncident | None:
        """The incident of a server that has not ended; None without one."""
        incident = self._latest.get(server)
        return incident if incident is not None and incident.end is None else None

    def open_fault(self, server: str) -> ServerFault | None:
        """The fault after which a server has not proved healthy yet; None without one."""
        incident = self.current(server)
        return incident.faults[-1] if incident and incident.faults and incident.faults[-1].until_s is None else None

    def would_continue(self, server: str, now_s: float) -> bool:
        """Whether a fault of this server at this plant time would belong to its latest incident."""
        return bool(self.current(server) or self._recently_ended(server, now_s))

    def adopt(self, state: Mapping[str, Any], snapshot: Event) -> set[str]:
        """Begin an incident for each server that is bad or out in the `state` of a snapshot, and return these."""
        self._bad.update(state.get("wells", ()))
        servers = self._bad | self._stages.keys()
        for server in sorted(servers):
            self._update(server, snapshot)
        return servers

    def apply(self, event: Event, move: Move | None) -> set[str]:
        """Add the next event with its move, and return the servers whose incidents it may have changed."""
        servers = set() if move is None else {move.server}
        if move is not None and move.trigger in STEPS:
            self._bad.discard(move.server)
        if move is not None and move.stage is Stage.PROBATION and (fault := self.open_fault(move.server)):
            fault.left_s = None
        match event.kind:
            case E.REPAIR_STARTED | E.POD_RELEASED | E.POD_EVICTED if fault := self.open_fault(event.node):
                fault.is_repaired = True
            case E.NODE_LEFT if (fault := self.open_fault(event.node)) and fault.left_s is None:
                fault.left_s = event.at_s
                return {event.node}
            case E.GRAVITY_WELL_CONFIRMED:
                servers = {event.subject}
                self._bad |= servers
            case E.GRAVITY_WELL_GONE:
                servers = {event.subject}
                self._bad -= servers
            case E.ISOLATION_INTENDED:
                servers = {event.node}
            case E.RESTARTED:  # plant time may have stood still for days
                self._latest = {server: latest for server, latest in self._latest.items() if latest.end is None}
        for server in sorted(servers):
            self._update(server, event)
        if is_a(event, ev.GravityWellConfirmed):
            self._note_fault(event)
        return servers

    def forget_before(self, at_s: float) -> None:
        """Drop the incidents and the faults that have ended before this plant time."""
        self._incidents = [
            incident for incident in self._incidents if incident.end is None or incident.end.at_s >= at_s
        ]
        self._latest = {
            server: incident
            for server, incident in self._latest.items()
            if not incident.end or incident.end.at_s >= at_s
        }
        for incident in self._incidents:
            incident.faults = [fault for fault in incident.faults if fault.until_s is None or fault.until_s >= at_s]

    def _note_fault(self, confirmation: Event[ev.GravityWellConfirmed]) -> None:
        incident = self._latest[confirmation.data["subject"]]
        if is_about_group(confirmation.data) or self.open_fault(incident.server):
            return
        finding = confirmation.data.get("finding") or {}
        since_s = min(finding.get("since_s") or confirmation.at_s, confirmation.at_s)
        if incident.faults:
            since_s = max(since_s, incident.faults[-1].until_s or since_s)
        elif incident.start.kind is E.PRECAUTION_TAKEN:
            since_s = min(since_s, incident.start.at_s)
        incident.faults.append(ServerFault(since_s, finding.get("signal") or ""))

    def _update(self, server: str, event: Event) -> None:
        record = self._stages.get(server)
        stage = Stage.SERVING if record is None else record.stage
        is_bad = server in self._bad or event.kind is E.ISOLATION_INTENDED
        incident = self.current(server)
        if not is_open(stage, is_bad=is_bad):
            if incident is not None:
                incident.end = event
                for fault in incident.faults[-1:]:
                    fault.until_s = event.at_s if fault.until_s is None else fault.until_s
            return
        is_confirmed = is_bad or stage is not Stage.PRECAUTION
        incident = incident or self._recently_ended(server, event.at_s)
        if incident is None:
            incident = ServerIncident(server, event)
            self._latest[server] = incident
            self._incidents.append(incident)
        if is_confirmed:
            incident.is_confirmed = True
            incident.end = None

    def _recently_ended(self, server: str, now_s: float) -> ServerIncident | None:
        latest = self._latest.get(server)
        if latest is None or latest.end is None or not latest.is_confirmed:
            return None
        return latest if now_s - latest.end.at_s <= RELAPSE_S else None
