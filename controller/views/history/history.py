"""Folds events into the history of a journal, or of a part of one.

`History.apply` is the only loop over events for that. It moves each server through its stages once, and passes the
move to the part that keeps each kind of record. So a report, a page, an explanation and a counter cannot disagree.
Events must be in the journal's order. One that depends on missing events is ignored.
"""

from collections.abc import Iterable
from typing import NamedTuple, Self

from controller.views.history.blocked import Blocked
from controller.views.history.isolations import Isolation, Isolations
from controller.views.history.problems import ReportedProblems
from controller.views.history.repairs import Repairs
from controller.views.history.self_tests import SelfTests
from controller.views.history.trials import Trials
from state.journal.incidents import ServerIncidents
from state.journal.moves import ServerStages
from state.machine import event_fields as ev
from state.machine.event import Event
from state.machine.event_fields import is_a


class Change(NamedTuple):
    """The isolation that an event is about, if any, and the servers whose incidents it may have changed."""

    isolation: Isolation | None
    servers: set[str]


class History:
    """What the events so far have recorded. All lists have the oldest first.

    Args:
        keeps_past: False to keep only the incidents and what has not ended, so that a daemon's memory does not grow.

    Attributes:
        isolations, incidents, trials, repairs, problems, self_tests: the parts.
        confirmations: the events that have found a server or a group bad, by its name; none of a self-test.
        blocked: the isolations that a safety guard has refused.
        zone_shifts: the events that have begun one.
        probes: the events that have begun a self-test, or a fault of a scenario.
    """

    def __init__(self, *, keeps_past: bool = True) -> None:
        self._keeps_past = keeps_past
        self._stages = ServerStages({}, {})
        self.isolations = Isolations(keeps_past=keeps_past)
        self.incidents = ServerIncidents(self._stages.stages)
        self.trials = Trials(keeps_past=keeps_past)
        self.repairs = Repairs()
        self.problems = ReportedProblems()
        self.self_tests = SelfTests()
        self.confirmations: dict[str, list[Event[ev.GravityWellConfirmed]]] = {}
        self.blocked: list[Blocked] = []
        self.zone_shifts: list[Event[ev.ZoneShiftStarted]] = []
        self.probes: list[Event[ev.ProbeIntended]] = []

    @classmethod
    def of(cls, events: Iterable[Event]) -> Self:
        """Return the history after these events."""
        history = cls()
        for event in events:
            history.apply(event)
        return history

    def apply(self, event: Event) -> Change:
        """Add the next event."""
        if is_a(event, ev.Snapshot) and self.incidents.is_empty:  # the events before it may have been dropped
            state = event.data.get("state", {})
            self._stages.load(state)
            self.isolations.adopt(state, self._stages)
            return Change(None, self.incidents.adopt(state, event))
        intent = self._stages.intents.get(event.key)
        move = self._stages.follow(event)
        self.self_tests = self.self_tests.after(event)
        self.trials.apply(event)
        if self._keeps_past:
            self._keep(event)
        isolation = self.isolations.apply(event, move, intent, self.self_tests.probe_of(event.node))
        return Change(isolation, self.incidents.apply(event, move))

    def _keep(self, event: Event) -> None:
        self.repairs.apply(event)
        if is_a(event, ev.OfProblem):
            self.problems.apply(event)
        elif is_a(event, ev.GravityWellConfirmed) and self.self_tests.probe_of(event.subject) is None:
            self.confirmations.setdefault(event.subject, []).append(event)
        elif is_a(event, ev.IsolationBlocked):
            self.blocked.append(Blocked.of(event))
        elif is_a(event, ev.ZoneShiftStarted):
            self.zone_shifts.append(event)
        elif is_a(event, ev.ProbeIntended):
            self.probes.append(event)
