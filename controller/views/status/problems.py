"""Gives the daemon's conditions to the tracker of `state/problems/`, and keeps its problems for queries.

The conditions of servers and services come from the governor's status. This module adds those of the controller
itself, which `controller/views/alerting/alerts.py` checks, and those of causes that bad servers share.
"""

from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from controller.views.alerting.alerts import LiveStatus, by_name, checked_alerts
from controller.views.alerting.stored_notices import HELD_BACK
from controller.views.answers.services import CauseFields
from controller.views.report.likely_cause import likely_cause, remedy
from controller.views.report.plant_calendar import PlantCalendar
from controller.views.status.daemon_status import DaemonStatus
from controller.views.status.problem_texts import ShownProblem, event_data, shown_problems
from controller.views.status.shared_causes import causes
from controller.views.telemetry.server_states import unseen_nodes
from metrics.export.snapshot import ExportSnapshot
from metrics.fleet.common_causes import SERVERS_MIN
from metrics.kpi import KpiStatus
from metrics.observation import ServiceId
from state.governor_inputs import ProblemEvent
from state.journal.records import NodeStatus
from state.machine.event import BEFORE_GOVERNING, Phase
from state.problems.problem import Condition, Problem, SubjectKind, Wait
from state.problems.server_conditions import BLOCKED, server_conditions, with_reminder
from state.problems.service_conditions import BAD, CONTAINED, is_failing_together
from state.problems.tracker import Problems

OVER_MAX = 50
UNJOURNALED_MAX = 5000  # changes that wait while the journal cannot be written
GATHERING_S = 120.0  # time after a start in which missing measurements are no problem
CONFIRMED_S = 30.0  # time after which a server that was bad from the start has been confirmed
_JUDGED = (NodeStatus.HEALTHY, NodeStatus.SUSPECT)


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
        self._counters: dict[str, _Counter] = {}
        self._tick: tuple[int | None, float] = (None, 0.0)
        self._started_s: float | None = None
        self._judged_s: float | None = None  # when the first server could be judged
        self._healthy_s: dict[str, float] = {}  # when each KPI was first healthy

    def follow(self, status: DaemonStatus, metrics: ExportSnapshot, now_s: float) -> None:
        """Take in the daemon's status at Unix time `now_s`."""
        previous = self._turn
        is_same = previous is not None and status.has_same_services(previous.status)
        measured = previous.measured if previous is not None and is_same else self._measured(status)
        conditions = list(_of_controller(self._live(status, metrics, now_s)))
        conditions += (
            reminded for condition in measured for reminded in with_reminder(condition, self.tracker.by_key, now_s)
        )
        is_judging = status.connected and status.assessment is not None and status.phase not in BEFORE_GOVERNING
        changes = self.tracker.advance(conditions, partial(_unknown, status, metrics), now_s, is_judging=is_judging)
        self._turn = _Turn(status, measured, self.tracker.by_key)
        if changes:
            self.unjournaled += [ProblemEvent(kind, event_data(status, problem)) for kind, problem in changes]
        if previous is not None and previous.problems:
            self._note_over(previous, conditions, now_s)

    def shown(self) -> list[ShownProblem]:
        """Return the entries of the status: what the present conditions of all problems are."""
        turn = self._turn
        return [] if turn is None else shown_problems(turn.status, turn.problems.values(), self._may_be_older)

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
        gone = [
            replace(problem, conditions=absent)
            for key, problem in previous.problems.items()
            if (absent := tuple(condition for condition in problem.conditions if (key, condition.alert) not in present))
        ]
        ended = [replace(entry, until_s=now_s) for entry in shown_problems(previous.status, gone, self._may_be_older)]
        kinds = {(entry.alert, entry.subject) for entry in ended}
        self.over = (*ended, *(entry for entry in self.over if (entry.alert, entry.subject) not in kinds))[:OVER_MAX]

    def _measured(self, status: DaemonStatus) -> list[Condition]:
        """The conditions of services, of causes, and of servers."""
        if status.view is None or status.service_conditions is None:
            return []
        of_services = dict(status.service_conditions.by_service)
        of_causes = []
        for cause in causes(status):
            of_causes.append(self._of_cause(cause, of_services))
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
        if all(_names_cause(of_services.get(name), count) for name, count in cause["services"].items()):
            wait = Wait.NEVER
        chosen = held_back if cause.get("held_back") or self._is_open(held_back) else condition
        return replace(chosen, wait=wait, servers=tuple(cause["servers"]), figures={**cause})

    def _is_open(self, condition: Condition) -> bool:
        return condition.key in self.tracker.by_key and bool(self.tracker.by_key[condition.key].opened_as)

    def _live(self, status: DaemonStatus, metrics: ExportSnapshot, now_s: float) -> LiveStatus:
        self._started_s = now_s if self._started_s is None else self._started_s
        assessment = status.assessment
        running_s = now_s - self._started_s
        tick = None if assessment is None else assessment.tick
        if tick != self._tick[0]:
            self._tick = (tick, now_s)
        topology, reading = (None, None) if assessment is None else (assessment.topology, assessment.findings)
        kpis = {} if assessment is None else assessment.kpis
        for name, verdict in kpis.items():
            if verdict.persistent is KpiStatus.HEALTHY:
                self._healthy_s.setdefault(name, now_s)
        is_gathering = self._judged_s is None and running_s < GATHERING_S
        if self._judged_s is None and any(metrics.nodes.get(node_status.value) for node_status in _JUDGED):
            self._judged_s = now_s

        def increase(name: str, value: float, window_s: float) -> float:
            return self._counters.setdefault(name, _Counter(now_s)).increase(value, window_s, now_s)

        return LiveStatus(
            metrics=metrics,
            decided=status.decided,
            phase=status.phase,
            safe_mode=status.safe_mode,
            kpis=kpis,
            catalogue=status.record.catalogue,
            missing_sources=() if reading is None else reading.missing_sources(),
            missing_data=() if reading is None else reading.missing_data(),
            groups=() if topology is None else topology.clusters,
            source=status.terms.source,
            connected=status.connected,
            held_by=status.held_by,
            tick_age_s=None if tick is None else now_s - self._tick[1],
            running_s=running_s,
            gathering=is_gathering,
            unix_s=status.calendar.unix_s,
            increase=increase,
            remedy=partial(remedy, assessment, status.parameters, status.policies.common.gravity_critical),
            likely_cause=partial(likely_cause, assessment, status.parameters, status.policies.common.gravity_critical),
        )

    def _may_be_older(self, condition: Condition, since_s: float) -> bool:
        """Whether a problem may have begun before this process saw it, because nothing healthy was observed before."""
        if condition.since_s is not None or self._started_s is None or since_s < self._started_s:
            return False
        if condition.kind is SubjectKind.SERVER and condition.alert in (BAD, BLOCKED):
            return self._judged_s is None or since_s - self._judged_s < CONFIRMED_S
        if condition.kind is SubjectKind.KPI:
            return since_s <= self._healthy_s.get(condition.subject, since_s)
        return since_s == self._started_s


def _of_controller(live: LiveStatus) -> Iterator[Condition]:
    """The conditions of IACE itself, of its repair programs, and of KPIs."""
    for alert in checked_alerts():
        for match in alert.check(live):
            condition = Condition(
                alert.subject,
                match.get("subject", ""),
                alert.name,
                topic=alert.name,
                figures=match,
                servers=match.get("covers", ()),
                since_s=match.get("since_s"),
            )
            if alert.kpi:
                # A fleet's KPIs are reported with its services, and phase III makes a node fail on purpose.
                is_only_shown = alert.subject is not SubjectKind.KPI or live.phase is Phase.PHASE_III
                wait = Wait.NEVER if is_only_shown else None
                condition = replace(condition, kind=SubjectKind.KPI, topic="", wait=wait)
            yield condition


def _names_cause(of_service: Condition | None, servers: int) -> bool:
    """Whether the message about a service says what so many of its servers share, as `with_cause` decides."""
    if of_service is None or not of_service.alert:
        return False
    return servers >= SERVERS_MIN or is_failing_together(of_service)


def _unknown(status: DaemonStatus, metrics: ExportSnapshot) -> set[str]:
    """The keys of the subjects that may still be bad: with an open incident, or without measurements."""
    unproven = [name for name, server in status.decided.servers.items() if server.has_incident]
    blind = [sample.service for sample in metrics.services if 2 * sample.unmeasured > sample.servers]
    verdicts = {} if status.assessment is None else status.assessment.kpis
    # While the plant settles, bad values are excused, which is no recovery.
    healthy = {
        name
        for name, verdict in verdicts.items()
        if verdict.persistent is KpiStatus.HEALTHY and (verdict.status is KpiStatus.HEALTHY or not verdict.is_settling)
    }
    return {
        *map(SubjectKind.SERVER.key, (*unproven, *unseen_nodes(status.assessment))),
        *map(SubjectKind.SERVICE.key, blind),
        *map(SubjectKind.KPI.key, status.record.catalogue.keys() - healthy),
    }


class _Counter:
    """A counter's values within a window: the last one before it, and each change since."""

    def __init__(self, now_s: float) -> None:
        self._values = deque([(now_s, 0.0)])  # all counters begin with the process

    def increase(self, value: float, window_s: float, now_s: float) -> float:
        values = self._values
        if value != values[-1][1]:
            values.append((now_s, value))
        while len(values) > 1 and values[1][0] <= now_s - window_s:
            values.popleft()
        return value - values[0][1]
