"""Gives the daemon's conditions to the tracker of `state/problems/`, and keeps its problems for queries.

The conditions of servers and services come from the governor's status. This module adds those of the controller
itself, which `controller_conditions.py` finds, and those of causes that bad servers share.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from controller.views.alerting.alerts import by_name
from controller.views.alerting.stored_notices import HELD_BACK
from controller.views.answers.services import CauseFields
from controller.views.report.plant_calendar import PlantCalendar
from controller.views.status.controller_conditions import ControllerConditions
from controller.views.status.daemon_status import DaemonStatus
from controller.views.status.problem_texts import ShownProblem, event_data, shown_problems
from controller.views.status.shared_causes import causes
from controller.views.telemetry.server_states import unseen_nodes
from metrics.export.snapshot import ExportSnapshot
from metrics.fleet.common_causes import SERVERS_MIN
from metrics.kpi import KpiStatus
from metrics.observation import ServiceId
from state.governor_inputs import ProblemEvent
from state.machine.event import BEFORE_GOVERNING
from state.problems.problem import Condition, Problem, SubjectKind, Wait
from state.problems.server_conditions import server_conditions, with_reminder
from state.problems.service_conditions import CONTAINED, is_failing_together
from state.problems.tracker import Problems

OVER_MAX = 50
UNJOURNALED_MAX = 5000  # changes that wait while the journal cannot be written


class _Turn(NamedTuple):
    """A status with its problems, and with those of its conditions that only a measurement changes."""

    status: DaemonStatus
    measured: Sequence[Condition]
    problems: Mapping[str, Problem]


class ProblemFollower:
    """Follows the problems of a daemon. One thread must call `follow` after every tick, and any may read.

    Attributes:
        tracker: has the problems.
        over: the latest ended entry of each kind in the status, since an operator may look after its end.
        unjournaled: the changes that the journal does not have yet, oldest first.
    """

    def __init__(self) -> None:
        self.tracker = Problems(by_name())
        self.over: tuple[ShownProblem, ...] = ()
        self.unjournaled = deque[ProblemEvent](maxlen=UNJOURNALED_MAX)
        self._turn: _Turn | None = None
        self._controller = ControllerConditions()

    def follow(self, status: DaemonStatus, metrics: ExportSnapshot, now_s: float) -> None:
        """Take in the daemon's status at Unix time `now_s`."""
        previous = self._turn
        # Where scrapes are seconds apart, most ticks bring no measurement, but the waits go on.
        if previous is not None and status.has_same_services(previous.status):
            measured = previous.measured
        else:
            measured = self._measured(status)
        conditions = list(self._controller.find(status, metrics, now_s))
        for condition in measured:
            conditions += with_reminder(condition, self.tracker.by_key, now_s)
        is_judging = status.connected and status.assessment is not None and status.phase not in BEFORE_GOVERNING
        changes = self.tracker.advance(conditions, partial(_unknown, status, metrics), now_s, is_judging=is_judging)
        self._turn = _Turn(status, measured, self.tracker.by_key)
        self.unjournaled += [ProblemEvent(kind, event_data(status, problem)) for kind, problem in changes]
        if previous is not None and previous.problems:
            self._note_over(previous, conditions, now_s)

    def shown(self) -> list[ShownProblem]:
        """Return the entries of the status: what the present conditions of all problems are."""
        turn = self._turn
        if turn is None:
            return []
        return shown_problems(turn.status, turn.problems.values(), self._controller.may_be_older)

    def onsets_s(self, calendar: PlantCalendar) -> dict[ServiceId, float]:
        """Return the plant time at which the problem of each service has set in."""
        onsets_s = {}
        for problem in self.tracker.by_key.values():
            if problem.condition.kind is SubjectKind.SERVICE:
                onset_s = calendar.plant_s(problem.onset_s or problem.since_s)
                if onset_s is not None:
                    onsets_s[problem.condition.subject] = onset_s
        return onsets_s

    def _note_over(self, previous: _Turn, conditions: Sequence[Condition], now_s: float) -> None:
        present = {(condition.key, condition.alert) for condition in conditions}
        gone = []
        for key, problem in previous.problems.items():
            absent = tuple(condition for condition in problem.conditions if (key, condition.alert) not in present)
            if absent:
                gone.append(replace(problem, conditions=absent))
        entries = shown_problems(previous.status, gone, self._controller.may_be_older)
        ended = [replace(entry, until_s=now_s) for entry in entries]
        ended_kinds = {(entry.alert, entry.subject) for entry in ended}
        earlier = [entry for entry in self.over if (entry.alert, entry.subject) not in ended_kinds]
        self.over = (*ended, *earlier)[:OVER_MAX]

    def _measured(self, status: DaemonStatus) -> list[Condition]:
        """The conditions of services, of causes, and of servers."""
        if status.view is None or status.service_conditions is None:
            return []
        of_services = dict(status.service_conditions.by_service)
        of_causes = []
        for cause in causes(status):
            of_causes.append(self._of_cause(cause, of_services))
            # A service's problem stands for the servers of that cause, so that they get no further messages.
            for name in cause["services"].keys() & of_services.keys():
                servers = (server for server in cause["servers"] if status.service_of(server) == name)
                of_services[name] = replace(of_services[name], servers=(*of_services[name].servers, *servers))
        of_servers = server_conditions(status.decided, status.view, status.service_conditions, status.calendar.unix_s)
        return [*status.service_conditions.displaced, *of_services.values(), *of_causes, *of_servers]

    def _of_cause(self, cause: CauseFields, of_services: Mapping[str, Condition]) -> Condition:
        """What bad servers share. If IACE begins to hold back later, that is a second problem."""
        alert = "IaceCommonCause" if cause.get("harms_users", True) else CONTAINED
        service = next(iter(cause["services"])) if len(cause["services"]) == 1 else ""
        condition = Condition(SubjectKind.CAUSE, cause["value"], alert, service, topic=cause["attribute"])
        held_back = replace(condition, topic=condition.topic + HELD_BACK)
        # A probation that fails is no reason to page, so only the first drains have the brief wait.
        wait = Wait.BRIEF if cause["isolated"] and not self._is_open(condition) else Wait.USUAL
        # If the message about each of its services names it already, it needs none of its own.
        if all(_names_cause(of_services.get(name), count) for name, count in cause["services"].items()):
            wait = Wait.NEVER
        chosen = held_back if cause.get("held_back") or self._is_open(held_back) else condition
        return replace(chosen, wait=wait, servers=tuple(cause["servers"]), figures={**cause})

    def _is_open(self, condition: Condition) -> bool:
        return condition.key in self.tracker.by_key and bool(self.tracker.by_key[condition.key].opened_as)


def _names_cause(of_service: Condition | None, server_count: int) -> bool:
    """Whether the message about a service says what so many of its servers share, as `with_cause` decides."""
    if of_service is None or not of_service.alert:
        return False
    return server_count >= SERVERS_MIN or is_failing_together(of_service)


def _unknown(status: DaemonStatus, metrics: ExportSnapshot) -> set[str]:
    """The keys of the subjects that may still be bad: with an open incident, or without measurements."""
    unproven = [name for name, server in status.decided.servers.items() if server.has_incident]
    keys = {SubjectKind.SERVER.key(name) for name in (*unproven, *unseen_nodes(status.assessment))}
    for sample in metrics.services:
        if 2 * sample.unmeasured > sample.servers:
            keys.add(SubjectKind.SERVICE.key(sample.service))
    for name in status.record.catalogue:
        verdict = None if status.assessment is None else status.assessment.kpis.get(name)
        # While the plant settles, bad values are excused, which is no recovery.
        is_excused = verdict is not None and verdict.is_settling and verdict.status is not KpiStatus.HEALTHY
        if verdict is None or verdict.persistent is not KpiStatus.HEALTHY or is_excused:
            keys.add(SubjectKind.KPI.key(name))
    return keys
