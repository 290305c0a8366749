"""Words problems for the status and for the journal. It decides nothing about them."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace

from controller.views.alerting.alerts import Wording, by_name, servers_text, shared_cause
from controller.views.report.event_text import named
from controller.views.status.cause_texts import cause_fields
from controller.views.status.change_texts import fault_cause
from controller.views.status.controller_texts import cause_in_cluster, controller_wording
from controller.views.status.daemon_status import DaemonStatus
from controller.views.status.server_texts import ServerTexts
from controller.views.status.service_problems import service_problem
from state.machine import event_fields as ev
from state.machine.event import Event, EventKind
from state.nodes.guards.guards import Guard
from state.problems.problem import Condition, Problem, ProblemStage, SubjectKind, Wait
from state.problems.server_conditions import BLOCKED, REPAIR_FAILED, SESSIONS_STUCK

_LASTING_GUARDS = frozenset({Guard.BOUND_REQUESTS, Guard.NEEDED_NODE, Guard.NO_HELP})


@dataclass(frozen=True, slots=True)
class ShownProblem:
    """An entry of the status; servers with one alert share it. All times are Unix times."""

    alert: str  # name of its alert
    subject: str  # the service, KPI or store that it is about; "" if there is only one
    wording: Wording
    since_s: float
    at_least: bool  # whether it may have begun earlier, because it existed when this controller started
    servers: tuple[str, ...] = ()  # those that share it
    until_s: float | None = None  # when it ended; None while it lasts


def shown_problems(
    status: DaemonStatus, problems: Iterable[Problem], may_be_older: Callable[[Condition, float], bool]
) -> list[ShownProblem]:
    """Return the entries for the present conditions of problems, in the order of the table of alerts."""
    members_by_entry = defaultdict[tuple[str, str], list[tuple[float, Condition]]](list)
    for problem in problems:
        for condition in problem.conditions:
            is_early = condition.wait is Wait.HOUR and not problem.has_lasted  # its alert says that it has lasted
            if condition.alert and not is_early:
                key = "" if _shares_entry(condition) else condition.key
                members_by_entry[condition.alert, key].append((problem.since_s, condition))
    entries = []
    for members in members_by_entry.values():
        since_s, first = min(members, key=lambda member: member[0])
        conditions = sorted((condition for _, condition in members), key=lambda condition: condition.subject)
        subject = status.decided.naming.short(first.subject) if first.kind is SubjectKind.SERVICE else first.subject
        entry = ShownProblem(first.alert, subject, wording(status, conditions), since_s, may_be_older(first, since_s))
        if _shares_entry(first):
            entry = replace(entry, subject="", servers=tuple(condition.subject for condition in conditions))
        entries.append(entry)
    order = list(by_name())
    return sorted(entries, key=lambda entry: order.index(entry.alert))


def wording(status: DaemonStatus, conditions: Sequence[Condition]) -> Wording:
    """Return the words for a present condition, or for those of several servers with one alert."""
    first = conditions[0]
    if first.kind is SubjectKind.SERVICE:
        problem = service_problem(status, first)
        other_changes = (problem.other_changes,) if problem.other_changes else ()
        return Wording(problem.headline, problem.to_do, details=other_changes, does=problem.does)
    if first.kind is SubjectKind.CAUSE and status.view is not None:
        shared = cause_fields(status, status.view, first.figures["cause"])
        details = (shared["reason"], f"IACE {shared['does']}")
        return Wording(f"{shared['text']}: {named(first.servers)}", shared["to_do"], details=details)
    if not first.kind.is_measured:
        return controller_wording(status, first)
    to_do = status.terms.fill(by_name()[first.alert].to_do)
    text = servers_text(first.alert, conditions, status.terms)
    server_wording = Wording(text, to_do, server=first.subject, since=fault_cause(status, first.subject))
    groups = [condition.subject for condition in conditions if condition.figures.get("is_group")]
    if first.alert != BLOCKED:
        return server_wording
    if not groups:
        return _with_lasting_guards(server_wording, status, [condition.subject for condition in conditions])
    cause = cause_in_cluster(status)
    return replace(server_wording, to_do=shared_cause(groups), likely_cause=cause, server="")


def event_data(status: DaemonStatus, problem: Problem) -> ev.OfProblem:
    """Return what the journal records of a change. An end has the alert with which its problem began."""
    condition = problem.condition
    has_ended = problem.stage is ProblemStage.ENDED
    alert = by_name()[problem.opened_as if has_ended else condition.alert]
    data: ev.OfProblem = {
        "problem": condition.key,
        "about": condition.subject,
        "about_kind": condition.kind.value,
        "alert": alert.name,
        "severity": alert.severity.value,
        "since_clock_s": problem.since_s,
    }
    if condition.kind is SubjectKind.CAUSE:
        data["services"] = sorted({status.decided.naming.short(status.service_of(name)) for name in condition.servers})
    elif condition.kind.is_measured:
        data["services"] = [status.decided.naming.short(condition.service)]
    if has_ended:
        return data | {"until_clock_s": problem.gone_s or problem.since_s}
    if problem.is_present:  # only a present condition has the figures for a text
        data["text"] = wording(status, [condition]).full_text
    return data


def opening_events(status: DaemonStatus, problems: Iterable[Problem]) -> Iterator[Event[ev.OfProblem]]:
    """Yield an event for each open problem. It has a text only while the first alert applies."""
    for problem in problems:
        if problem.opened_as:
            is_same = problem.is_present and problem.condition.alert == problem.opened_as
            first = replace(problem, condition=replace(problem.condition, alert=problem.opened_as), is_present=is_same)
            yield Event(EventKind.PROBLEM_OPENED, status.now_s, event_data(status, first))


def _with_lasting_guards(general: Wording, status: DaemonStatus, servers: Sequence[str]) -> Wording:
    """The words for blocked servers, with their own advice if waiting does not help: for a mode, or some guards."""
    view = status.view
    blocked = status.decided.blocked
    guards = set(map(blocked.get, servers))
    if view is None or (None not in guards and _LASTING_GUARDS.isdisjoint(guards)):
        return general
    by_guard = defaultdict[str | None, list[str]](list)
    for server in servers:
        if server in view.topology.index:
            by_guard[blocked.get(server)].append(server)
    actions = []
    steps = []
    for names in by_guard.values():
        advice = ServerTexts(status, view, view.topology.index[names[0]]).advice()
        actions.append(advice.does if len(servers) == 1 else f"{advice.does} ({named(names)})")
        steps.append(advice.to_do)
    return replace(general, does="; ".join(actions), to_do=". Also: ".join(dict.fromkeys(steps)) or general.to_do)


def _shares_entry(condition: Condition) -> bool:
    """Whether servers with this condition are listed together, which they are unless each needs its own advice."""
    return condition.kind is SubjectKind.SERVER and condition.alert not in (REPAIR_FAILED, SESSIONS_STUCK)
