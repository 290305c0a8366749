"""Keeps what every status needs of the journal's events, so that a tick reads only the new ones."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Self, cast

from controller.views.history.self_tests import SelfTests
from controller.views.report.event_text import TRIALS, shown_kind
from controller.views.report.run_record import Recorded
from metrics.observation import NodeId
from state.machine import event_fields as ev
from state.machine.event import EventKind as E
from state.machine.event_fields import is_a

SUBJECTS_MAX = 3600  # the latest ones, since autoscaled servers get new names forever
CHANGES_CONSIDERED = 200  # the latest ones
ACTS = TRIALS | {E.ISOLATION_INTENDED, E.ISOLATION_FAILED, E.ISOLATION_JUDGED, E.RESTORATION_INTENDED}
ACTS |= {E.STORM_DETECTED, E.SENSORS_DOUBTED, E.SAFE_MODE_LEFT, E.ZONE_SHIFT_STARTED, E.ZONE_SHIFT_ENDED}  # by IACE
ACTS |= {E.REPAIR_PROGRAM_INTENDED, E.REPAIR_JUDGED}
ACTS |= {E.MAINTENANCE_INTENDED}
ACTS |= {E.HOST_FOUND_BAD, E.CORDON_VERIFIED, E.HOST_CLEARED}
CHANGES = ACTS | {E.RUN_STARTED, E.RESTARTED, E.PLANT_LOST, E.ISOLATION_EXPIRED, E.NODE_TAKEN_OVER, E.COMMANDED}
CHANGES |= {E.CONFIG_RELOADED, E.LEDGER_REPLACED}  # events that may have caused a problem


@dataclass(frozen=True, slots=True)
class EventIndex:
    """The latest events of some kinds. It is never changed, so any thread can read it.

    Attributes:
        seq: the number of the last event that it has read.
        isolations: the data of each node's latest isolation, with its reason.
        confirmations: the data of the event that has last confirmed each server or group to be bad.
        changes: the latest events that may have caused a problem, oldest first.
        self_tests: those that are going on.
        tests: the numbers of the events about the node of the latest self-test.
    """

    seq: int = -1
    isolations: Mapping[NodeId, ev.IsolationIntended] = field(default_factory=dict)
    confirmations: Mapping[str, ev.GravityWellConfirmed] = field(default_factory=dict)
    changes: Sequence[Recorded] = ()
    self_tests: SelfTests = field(default_factory=SelfTests)
    tests: tuple[int, ...] = ()

    def service_of(self, server: NodeId) -> str | None:
        """The short name of a server's service, if its latest isolation or confirmation names one."""
        latest = filter(None, (self.isolations.get(server), self.confirmations.get(server)))
        return next((service for data in latest if (service := data.get("service")) is not None), None)

    def extended(self, events: Sequence[Recorded]) -> Self:
        """Return the index with those of these events that it has not read yet."""
        new = [*takewhile(lambda recorded: recorded.seq > self.seq, reversed(list(events)))][::-1]
        if not new:
            return self
        isolations = dict(self.isolations)
        confirmations = dict(self.confirmations)
        self_tests = self.self_tests
        tests = self.tests
        for recorded in new:
            event = recorded.event
            self_tests = self_tests.after(event)
            if self_tests.probe_of(event.node) is not None:
                tests = () if event.kind is E.PROBE_INTENDED else (*tests, recorded.seq)
            if is_a(event, ev.IsolationIntended):
                _put_last(isolations, event.node, _with_first_reason(event.data, isolations.get(event.node)))
            elif is_a(event, ev.GravityWellConfirmed):
                _put_last(confirmations, event.subject, event.data)
        changes = [*self.changes, *(recorded for recorded in new if shown_kind(recorded.event) in CHANGES)]
        return type(self)(new[-1].seq, isolations, confirmations, changes[-CHANGES_CONSIDERED:], self_tests, tests)


def _with_first_reason(step: ev.IsolationIntended, first: ev.IsolationIntended | None) -> ev.IsolationIntended:
    """A further step of an isolation keeps the reason of the first one, since a low weight hides the fault."""
    if first is None or not step.get("is_next_step"):
        return step
    kept = {name: value for name, value in first.items() if name in ("reason", "components", "instead_of")}
    return cast("ev.IsolationIntended", {**step, **kept})


def _put_last[F](latest: dict[str, F], subject: str, data: F) -> None:
    latest.pop(subject, None)
    latest[subject] = data
    if len(latest) > SUBJECTS_MAX:
        del latest[next(iter(latest))]
