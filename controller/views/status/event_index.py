"""Keeps what every status needs of the journal's events, so that a tick reads only the new ones."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Any, Self

from controller.views.report.event_text import TRIALS, shown_kind
from controller.views.report.run_record import Recorded
from metrics.observation import NodeId
from state.machine.event import EventKind as E

SUBJECTS_MAX = 3600  # the latest ones, since autoscaled servers get new names forever
CHANGES_CONSIDERED = 200  # the latest ones
ACTS = TRIALS | {E.ISOLATION_INTENDED, E.ISOLATION_FAILED, E.ISOLATION_JUDGED, E.RESTORATION_INTENDED}
ACTS |= {E.STORM_DETECTED, E.SENSORS_DOUBTED, E.SAFE_MODE_LEFT, E.ZONE_SHIFT_STARTED, E.ZONE_SHIFT_ENDED}  # by IACE
ACTS |= {E.REPAIR_PROGRAM_INTENDED, E.REPAIR_JUDGED}
ACTS |= {E.MAINTENANCE_INTENDED}
ACTS |= {E.HOST_FOUND_BAD, E.CORDON_VERIFIED, E.HOST_CLEARED}
CHANGES = ACTS | {E.RUN_STARTED, E.RESTARTED, E.PLANT_LOST, E.ISOLATION_EXPIRED, E.NODE_TAKEN_OVER, E.COMMANDED}
CHANGES |= {E.CONFIG_RELOADED, E.LEDGER_REPLACED}  # events that may have caused a problem

_Latest = dict[str, Mapping[str, Any]]


@dataclass(frozen=True, slots=True)
class EventIndex:
    """The latest events of some kinds. It is never changed, so any thread can read it.

    Attributes:
        seq: the number of the last event that it has read.
        isolations: the data of each node's latest isolation, with its reason.
        confirmations: the data of the event that has last confirmed each server or group to be bad.
        changes: the latest events that may have caused a problem, oldest first.
        tested: the node that IACE makes fail in a self-test; None at other times.
        tests: the numbers of the events about such a node, in the latest self-test.
    """

    seq: int = -1
    isolations: Mapping[NodeId, Mapping[str, Any]] = field(default_factory=dict)
    confirmations: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    changes: Sequence[Recorded] = ()
    tested: NodeId | None = None
    tests: tuple[int, ...] = ()

    def service_of(self, server: NodeId) -> str | None:
        """The short name of a server's service, if its latest isolation or confirmation names one."""
        events = (self.isolations.get(server, {}), self.confirmations.get(server, {}))
        return next((str(data["service"]) for data in events if "service" in data), None)

    def extended(self, events: Sequence[Recorded]) -> Self:
        """Return the index with those of these events that it has not read yet."""
        new = [*takewhile(lambda recorded: recorded.seq > self.seq, reversed(list(events)))][::-1]
        if not new:
            return self
        isolations = dict(self.isolations)
        confirmations = dict(self.confirmations)
        tested, tests = self.tested, self.tests
        for seq, event in ((recorded.seq, recorded.event) for recorded in new):
            if event.kind is E.PROBE_INTENDED and "node" in event.data:
                tested, tests = event.data["node"], ()
            elif event.kind is E.PROBE_ENDED:
                tested = None
            elif tested is not None and event.data.get("node") == tested:
                tests += (seq,)
            if event.kind is E.ISOLATION_INTENDED:
                _put_last(isolations, event.data["node"], _with_first_reason(event.data, isolations))
            elif event.kind is E.GRAVITY_WELL_CONFIRMED:
                _put_last(confirmations, str(event.data["subject"]), event.data)
        changes = [*self.changes, *(recorded for recorded in new if shown_kind(recorded.event) in CHANGES)]
        return type(self)(new[-1].seq, isolations, confirmations, changes[-CHANGES_CONSIDERED:], tested, tests)


def _with_first_reason(data: Mapping[str, Any], isolations: _Latest) -> Mapping[str, Any]:
    """A further step of an isolation keeps the reason of the first one, since a low weight hides the fault."""
    first = isolations.get(data["node"]) if data.get("is_next_step") else None
    if not first:
        return data
    return {**data, **{name: first[name] for name in first.keys() & {"reason", "components", "instead_of"}}}


def _put_last(latest: _Latest, subject: str, data: Mapping[str, Any]) -> None:
    latest.pop(subject, None)
    latest[subject] = data
    if len(latest) > SUBJECTS_MAX:
        del latest[next(iter(latest))]
