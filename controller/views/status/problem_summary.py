"""Describes each problem: its start, what IACE did or refused to do, and what to do.

The actions come from the journal and the refusals. Changes shortly before a problem are added, as likely causes.
"""

import math
from collections.abc import Collection, Iterable, Sequence
from itertools import islice

from controller.views.alerting.alerts import Severity, advice, by_name
from controller.views.answers.events import ChangeFields
from controller.views.answers.explanation import ExplanationFields, KpiFields
from controller.views.answers.problems import HeldBackFields, ProblemFields
from controller.views.answers.servers import NodeFields, OutFields
from controller.views.answers.status import SummaryFields
from controller.views.api.telemetry import limit_fields
from controller.views.report.event_text import TRIALS, shown_kind, why_refused
from controller.views.report.run_record import Refused
from controller.views.status.change_texts import before_faults, before_problem, change_fields
from controller.views.status.controller_texts import alert_for
from controller.views.status.daemon_status import DaemonStatus, dated_events
from controller.views.status.event_index import ACTS, CHANGES
from controller.views.status.groups import clusters
from controller.views.status.in_force import in_force
from controller.views.status.problem_texts import ShownProblem
from controller.views.status.records import time_of_day
from controller.views.status.server_texts import ServerTexts, why_idle
from controller.views.status.servers import bad_nodes, out_nodes
from metrics.kpi import Kpi, KpiStatus
from metrics.shell_text import with_name
from metrics.time_text import iso_time
from state.journal.records import OUT
from state.machine.event import EventKind
from state.nodes.changes.change import Change
from state.nodes.guards.guards import SAFETY_GUARDS
from state.problems.server_conditions import BLOCKED, ISOLATED, OUT_LONG

EVENTS_MAX = 5  # of each kind beside a problem
CHANGES_MAX = 10
SUBJECTS_MAX = 10
OUT_LISTED = 100  # nodes in the summary; GET /api/nodes has them all
TICK_S = 2.0  # events of the tick that detected a problem are slightly older than it
BEFORE_S = 900.0  # older changes do not count as a possible cause
HELD_BACK_S = 3.0  # plant time after which a refusal that was not repeated no longer applies
_BLIND = ("IacePlantDown", "IaceObservationStale")  # while these last, all measurements are old
_NO_CAUSE = ("IaceNodeIsolated", "IaceAnomaly")  # these do not mean that something got worse
_SEVERITIES: list[str] = list(Severity)


def summary(status: DaemonStatus, problems: Sequence[ShownProblem]) -> SummaryFields:
    """The part of the status that says what is wrong."""
    ranked = clusters(status, 1)
    out = out_nodes(status, OUT_LISTED)
    listed = _problems(problems, status, out)
    if any(fields["alert"] in _BLIND for fields in listed):
        for fields in listed:
            if fields["remedies"]:
                fields["what"] += ", as last seen"
                fields["headline"] += ", as last seen"
    # Problems about a KPI come last: they say that something is wrong, and the others what it is.
    listed.sort(
        key=lambda fields: (
            fields["alert"] not in _BLIND,
            _SEVERITIES.index(fields["severity"]),
            bool(fields["subject"]),
            fields["since"],
        )
    )
    worse_s = min((problem.since_s for problem in problems if problem.alert not in _NO_CAUSE), default=None)
    latest = [change for at_s, change in status.changes[-CHANGES_MAX:] if worse_s is None or at_s >= worse_s]
    earlier = [] if worse_s is None else _between(status, worse_s - BEFORE_S, worse_s)
    verdicts = {} if status.assessment is None else status.assessment.kpis
    return {
        "out_nodes": [_out_node(status, node) for node in out],
        "worst_cluster": ranked[0] if ranked and ranked[0]["stands_out"] else None,
        "problems": listed,
        "in_force": in_force(status) or None,
        "held_back": _held_back(status, status.refused(status.now_s - HELD_BACK_S)),
        "unknown": [name for name, verdict in verdicts.items() if verdict.persistent is KpiStatus.UNKNOWN],
        "unpublished": [] if status.assessment is None else sorted(status.assessment.unpublished),
        "worse_since": None if worse_s is None else iso_time(worse_s),
        "changes": earlier + dated_events(latest, status.calendar),
    }


def described(status: DaemonStatus, problems: Sequence[ShownProblem]) -> list[ProblemFields]:
    """The problems as JSON values, in their order."""
    return _problems(problems, status, out_nodes(status, OUT_LISTED) if problems else ())


def explained_kpi(status: DaemonStatus, kpi: Kpi, problems: Sequence[ShownProblem]) -> ExplanationFields:
    """A KPI: its meaning, value, limits and problems."""
    matches = [problem for problem in problems if problem.subject == kpi.name]
    alert = None if kpi.alert_limit is None else advice(by_name()[kpi.alert("Unhealthy")], status.terms)
    return {
        "kpi": {**kpi_fields(status, kpi), "advice": alert},
        "problems": _problems(matches, status),
        "clusters": [cluster for cluster in clusters(status, 3) if cluster["stands_out"]] if matches else [],
    }


def kpi_fields(status: DaemonStatus, kpi: Kpi) -> KpiFields:
    """A KPI's meaning, value, status and limits."""
    verdict = None if status.assessment is None else status.assessment.kpis.get(kpi.name)
    limited = verdict if kpi.limit is not None else None
    return {
        "name": kpi.name,
        "help": kpi.help,
        "unit": kpi.unit,
        "value": verdict.value if verdict is not None and math.isfinite(verdict.value) else None,
        "status": None if limited is None else limited.status.value,
        "lasting": None if limited is None else limited.persistent.value,
        "limits": limit_fields(kpi.alert_limit),
    }


def explained_alert(
    status: DaemonStatus, name: str, problems: Sequence[ShownProblem], over: Sequence[ShownProblem]
) -> ExplanationFields:
    """An alert: whether its problem is one of the present `problems`, or of those that are `over`, and what to do."""
    alert = alert_for(status, name)
    out = out_nodes(status, OUT_LISTED)
    idleness = _why_only_observing(status)
    matches = [problem for problem in problems if problem.alert in (name, alert.implied_by)]
    ended = [problem for problem in over if problem.alert in (name, alert.implied_by)]
    concerned = {server for problem in matches for server in problem.servers} if name in (ISOLATED, OUT_LONG) else ()
    return {
        "alert": {
            **advice(alert, status.terms, idleness or ""),
            "summary": alert.summary,
            "holds": bool(matches),
        },
        "problems": _problems(matches or ended[:1], status, out),
        "out_nodes": [_out_node(status, node) for node in out if node["node"] in concerned],
    }


def _why_only_observing(status: DaemonStatus) -> str | None:
    """Why IACE does nothing about a problem; None if it acts, or has values on trial."""
    return None if in_force(status) else why_idle(status)


def _out_node(status: DaemonStatus, node: NodeFields) -> OutFields:
    """A node out of service, with reason, begin and end."""
    fields: OutFields = {
        "node": node["node"],
        "cluster": node["cluster"],
        "status": node["status"],
        "since_s": node["since_s"],
        "until_s": node["until_s"],
        "by": node["by"],
        "offences": node["offences"],
        "flapping": node["flapping"],
        "why": node["why"],
        "reason": node["reason"],
        "balancer_note": node["balancer_note"],
        "disposable": node["disposable"],
        "since": time_of_day(status.calendar, node["since_s"]),
        "until": time_of_day(status.calendar, node["until_s"]),
    }
    if "partly_out" in node:
        fields["partly_out"] = node["partly_out"]
    if "stays_out" in node:
        fields["stays_out"] = node["stays_out"]
    if "repair" in node:
        fields["repair"] = node["repair"]
    return fields


def _problems(
    problems: Sequence[ShownProblem], status: DaemonStatus, out: Sequence[NodeFields] = ()
) -> list[ProblemFields]:
    """Problems as JSON values; `out` has the nodes out of service, of which the advice names the first."""
    refused = status.refused(status.now_s - HELD_BACK_S)
    held_back = {  # once for each alert, which hundreds of services may have
        name: _held_back(status, (action for action in refused if action.latest.rule in by_name()[name].remedies))
        for name in {problem.alert for problem in problems}
    }
    return [_problem(problem, status, out, held_back[problem.alert]) for problem in problems]


def _problem(
    problem: ShownProblem, status: DaemonStatus, out: Sequence[NodeFields], held_back: list[HeldBackFields]
) -> ProblemFields:
    since_s = problem.since_s
    until_s = math.inf if problem.until_s is None else problem.until_s
    alert = alert_for(status, problem.alert)
    idleness = _why_only_observing(status)
    kinds = ACTS if "heal" in alert.remedies or not alert.remedies else ACTS - TRIALS
    fields = advice(alert, status.terms, idleness or "")
    to_do = problem.wording.to_do
    if problem.alert == "IaceNodeIsolated" and out:  # preferably a server that IACE has isolated
        node = next((node for node in out if node["status"] in OUT), out[0])
        if node["status"] not in OUT and status.view is not None:
            server_advice = ServerTexts(status, status.view, status.view.topology.index[node["node"]]).advice()
            fields["does"] = server_advice.does
            to_do = server_advice.to_do
        else:
            to_do = with_name(to_do, node["node"])
    elif problem.alert == "IaceGravityWell" and problem.wording.server and (bad := bad_nodes(status)):
        to_do = with_name(to_do, bad[0])
    elif problem.alert == BLOCKED and problem.wording.does and not idleness:
        fields["does"] = problem.wording.does
        fields["does_not"] = ""  # it is about the limits
    elif problem.wording.server:
        to_do = with_name(to_do, problem.wording.server)
    return {
        **fields,
        "to_do": to_do,
        "subject": problem.subject,
        "what": problem.wording.full_text,
        "headline": problem.wording.text,
        "likely_cause": problem.wording.likely_cause or None,
        "since": iso_time(since_s),
        "at_least": problem.at_least,
        "until": None if problem.until_s is None else iso_time(problem.until_s),
        "did": _between(status, since_s - TICK_S, until_s, kinds, _services(problem, status)),
        "held_back": [] if problem.until_s else held_back,
        "before": _between(status, since_s - BEFORE_S, since_s),
        "service_changes": change_fields(status, _service_changes(problem, status)),
    }


def _service_changes(problem: ShownProblem, status: DaemonStatus) -> Sequence[Change]:
    """The changes just before a lasting problem of one server or one service."""
    if not status.decided.changes or problem.until_s is not None or not by_name()[problem.alert].remedies:
        return ()
    if problem.wording.server:
        return before_faults(status, status.service_of(problem.wording.server), [problem.wording.server])
    services = status.decided.services
    if problem.subject in services:
        return before_problem(status, problem.subject)
    if len(services) != 1:
        return ()
    # The problem of a KPI or a cause concerns the only service, which may have no problem itself.
    (service,) = services
    return before_problem(status, service, status.onsets_s.get(service) or status.calendar.plant_s(problem.since_s))


def _services(problem: ShownProblem, status: DaemonStatus) -> set[str]:
    """The services that a problem is confined to; empty if it may concern any."""
    known = status.decided.services
    if problem.subject in known:
        return {problem.subject}
    services = set(map(status.service_of, problem.servers or filter(None, [problem.wording.server])))
    return services if services <= known.keys() else set()


def _between(
    status: DaemonStatus,
    from_s: float,
    to_s: float,
    kinds: Collection[EventKind] = CHANGES,
    services: Collection[str] = (),
) -> list[ChangeFields]:
    """The latest changes of some kinds between two Unix times, as JSON values, oldest first.

    With `services`, the changes to the servers of other services are left out.
    """
    in_time = (change for at_s, change in reversed(status.changes) if from_s <= at_s < to_s)
    changes = (change for change in in_time if shown_kind(change.event) in kinds)
    if services:
        changes = (
            change for change in changes if not (node := change.event.node) or status.service_of(node) in services
        )
    return dated_events([*islice(changes, EVENTS_MAX)][::-1], status.calendar)


def _held_back(status: DaemonStatus, refused: Iterable[Refused]) -> list[HeldBackFields]:
    """The refusals as JSON values, one for each reason, those by safety guards first."""
    reasons: dict[tuple[str, str], list[Refused]] = {}
    for action in refused:
        reasons.setdefault((action.latest.rule, action.latest.guard), []).append(action)
    return [
        {
            "rule": rule,
            "guard": guard,
            "because": why_refused(items[0].latest, status.terms),
            "subjects": [action.latest.subject for action in items[:SUBJECTS_MAX]],
            "count": sum(action.count for action in items),
            "last_s": items[0].latest.at_s,
            "last": time_of_day(status.calendar, items[0].latest.at_s),
        }
        for (rule, guard), items in sorted(reasons.items(), key=lambda reason: reason[0][1] not in SAFETY_GUARDS)
    ]
