"""Formats `iace status`: what is wrong, what to do now, and the latest events.

It fits one screen, whatever the number of services and servers.
"""

import sys
import textwrap
import time
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult

from controller.commands import tables
from controller.commands.screens.problems import distinct_problems, is_critical_kpi
from controller.commands.screens.servers import LISTED_MAX, bad_lines, obstacle_lines, out_lines
from controller.commands.screens.services import cluster_text, notes, overview
from controller.commands.tables import line, section, styled, when
from controller.runtime.suggestions import joined
from controller.runtime.system_names import PROGRAM
from controller.views.alerting.alerts import dated, refusal
from controller.views.report.event_text import (
    headline,
    named,
    vocabulary,
)
from metrics.notation import Notation
from metrics.number_text import counted
from metrics.parameters import PARAMETER_BOUNDS
from metrics.shell_text import iace_command
from metrics.time_text import unix_time
from state.machine.event import BEFORE_GOVERNING

if TYPE_CHECKING:
    from controller.views.answers.events import ChangeFields
    from controller.views.answers.problems import ProblemFields
    from controller.views.answers.services import CauseFields, ServiceCountsFields, ServiceFields
    from controller.views.answers.status import StateFields

SERVICES_MAX = (8, 5, 3, 2, 1)  # the first number with which the status fits the terminal
UNCHECKED_NAMED = 2
COMMENT_WIDTH = 74  # so that a terminal breaks no comment into a line without its #
PROMPT_ROWS = 2  # for the command and the next prompt
WARM_UP_S = 600.0  # without measurements for longer, a server needs attention
_UNINTERESTING = ("RUN_STARTED", "RESTARTED")


def status(state: StateFields) -> RenderableType:
    """The state of the servers and of IACE, and what to do now."""
    return _Status(state)


class _Status:
    """The status, with fewer services on a small terminal."""

    def __init__(self, state: StateFields) -> None:
        self._state = state

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        rows_max = console.height - PROMPT_ROWS if console.is_terminal else sys.maxsize
        for services_max in SERVICES_MAX:
            view = _status(self._state, services_max)
            if len(console.render_lines(view, options, pad=False)) <= rows_max:
                break
        yield view


def _status(state: StateFields, services_max: int) -> RenderableType:
    counts: ServiceCountsFields = state.get("service_counts") or {"total": 0, "healthy": 0}
    services: Sequence[ServiceFields] = state.get("services") or ()
    parts: list[RenderableType] = [styled(text, "yellow") for text in _inactive(state)]
    parts += obstacle_lines([obstacle["text"] for obstacle in state.get("obstacles") or ()])
    causes = (state.get("causes") or ())[:services_max]
    parts += [text for cause in causes for text in _cause_lines(cause)]
    explained = {server for cause in causes for server in cause["servers"]}
    if counts["total"] > 1:
        rows = [_briefly(service, explained) for service in services]
        if state.get("phase") in BEFORE_GOVERNING:
            rows = [row if row["unseen"] else {**row, "unjudged": "IACE has just started"} for row in rows]
        parts.append(overview(rows, counts, services_max, state.get("healthy_services") or ()))
    elif counts["total"]:
        parts += _only_service(services[0], state, explained)
    elif state.get("system") != "fleet":
        parts += _cluster(state)
    for judging_gap in state.get("not_judged") or ():
        names = list(map(str, judging_gap["services"]))
        scope = f" in {named(names, int(judging_gap['count']))}" if counts["total"] > 1 else ""
        parts.append(line(f"not judged{scope}: {judging_gap['text']}. More: {iace_command('explain', names[0])}"))
    if slower := state.get("slower_nodes"):
        more = iace_command("explain", slower[0])
        parts.append(line(f"slower than peers, too slightly or briefly to drain: {named(slower)}. More: {more}"))
    problems = _problems(state)
    parts += _problem_lines(problems)
    parts += section("parameters", _parameters(state))
    parts += section("not checked", _unchecked(state))
    parts += section("to do now", _to_do(state, services, problems, several=counts["total"] > 1))
    if counts["total"] <= 1:
        events = [event for event in state.get("changes") or () if event.get("kind") not in _UNINTERESTING]
        parts += section("latest events", map(_short_event, events[-LISTED_MAX:]))
    return Group(*parts, styled(_governed(state), "dim"))


def _cause_lines(cause: CauseFields) -> Iterator[RenderableType]:
    """What bad servers share, and why IACE leaves some of them in service."""
    yield styled(f"{cause['text']}: {named(cause['servers'])}", "bold red")
    if held_back := cause.get("held_back"):
        yield line(held_back, "yellow")


def _problem_lines(problems: Sequence[ProblemFields]) -> Iterator[RenderableType]:
    """A line for each problem, and then each likely cause once, because the problems of a cluster share them."""
    causes: list[str] = []
    for problem in problems:
        causes += filter(None, (problem.get("likely_cause") or "").split("; "))
        style = tables.SEVERITY_STYLES.get(str(problem.get("severity")), "")
        since = "unhealthy since" if is_critical_kpi(problem) else "since"
        yield line(f"{problem['headline']} ({since} {when(problem, 'since')})", style)
    yield from (line(f"likely cause: {cause}") for cause in dict.fromkeys(causes))


def _parameters(state: StateFields) -> Iterator[str]:
    """The parameters that IACE has set, that the owner has declared, or that IACE may not set, as lines to commit.

    Each search follows its parameters.
    """
    built_in = () if state.get("system") == PROGRAM else PARAMETER_BOUNDS
    lines = {}
    for tunable in state.get("tunables") or ():
        name, value, usual = tunable["name"], tunable["value"], tunable["usual"]
        if value is None or (usual is None and name in built_in and tunable["mode"] == "act"):
            continue
        text = Notation.of_json(tunable["notation"]).text
        origin = "" if usual is None else f"set by IACE, yours was {text(usual)}; "
        limits = f"{text(tunable['min'])} to {text(tunable['max'])}"
        lines[name] = f"{name} = {text(value)}  # {origin}{limits}, mode {tunable['mode']}"
    for search in state.get("searches") or ():
        yield from (lines.pop(name) for name in search["parameters"] if name in lines)
        yield f"# for {', '.join(search['kpis'])}: {search['activity']}"
        yield from (f"# {part}" for part in textwrap.wrap(search["receipt"] or "", COMMENT_WIDTH))
    yield from lines.values()


def _unchecked(state: StateFields) -> Iterator[str]:
    """The checks without a result; those with the same reason share a line."""
    names_by_reason: dict[str, list[str]] = {}
    for skipped_check in state.get("unchecked") or ():
        names_by_reason.setdefault(skipped_check["reason"], []).append(skipped_check["check"])
    for reason, names in names_by_reason.items():
        yield f"{joined(names, UNCHECKED_NAMED)}: {reason}"


def _briefly(service: ServiceFields, explained: set[str]) -> ServiceFields:
    """A service without the reason for each server, if a shared cause explains them and they need no decision."""
    worst = service.get("worst_nodes") or ()
    if not worst or not explained.issuperset(worst) or service.get("approvals"):
        return {**service, "cause": None}
    affected = {
        "out of service": service.get("out"),
        "with fewer requests": service.get("reduced"),
        "bad and in service": service.get("bad"),
    }
    counts = [f"{count} {text}" for text, count in affected.items() if count]
    return {**service, "cause": None, "problem": f"{', '.join(counts)}: see the cause above"}


def _problems(state: StateFields) -> list[ProblemFields]:
    """The problems that call for action and that no other line shows: services and isolated nodes have their own."""
    is_fleet = state.get("system") == "fleet"
    return [
        problem
        for problem in distinct_problems(state.get("problems") or ())
        if not (problem.get("remedies") if is_fleet else problem.get("alert") == "IaceNodeIsolated")
        and not (is_outdated(state) and problem.get("alert") == "IacePlantDown")  # the first line says so
        and not _is_warm_up(problem, state)
    ]


def _inactive(state: StateFields) -> Iterator[str]:
    """Why IACE takes no action at present, and which settings have no effect."""
    phase = str(state.get("phase"))
    terms = vocabulary(state.get("system", ""))
    isolated = terms.words["isolated"]
    isolates = terms.words["isolates"]
    noun = "server" if terms.is_fleet else "node"
    dry_run = f"judges the {noun}s, but {isolates} none"
    is_program = state.get("system") == PROGRAM
    if is_program:
        isolated, isolates, noun = "changed", "changes", "parameter"
        dry_run = "judges the KPIs, but changes no parameter"
    if held_by := state.get("held_by"):
        yield f"This IACE only observes, because another one governs these {noun}s ({held_by})"
    elif is_outdated(state):
        yield outdated(state)
    if safe_mode := state.get("safe_mode"):
        reason = safe_mode.get("text") or safe_mode.get("reason")
        yield f"IACE has {isolated} no {noun} since {when(safe_mode, 'since')} (SAFE_MODE): {reason}"
        yield f"  {safe_mode.get('way_out')}"
    if pause := state.get("pause"):
        yield f"{pause.get('by')} has paused IACE until {when(pause, 'until')}: {pause.get('reason')}"
    if state.get("dry_run"):
        yield f"This is a dry run: IACE {dry_run}"
    if obstacle := state.get("not_healed"):
        system = "program" if is_program else "cluster"
        yield f"IACE does not heal this {system}, because {obstacle}. Mend that route, or set healing.enabled = false"
    yield from state.get("settings_problems") or ()
    if phase in BEFORE_GOVERNING and not is_outdated(state):
        yield f"IACE has just started and checks its measurements first: it {isolates} no {noun} yet"


def is_outdated(state: StateFields) -> bool:
    """Whether IACE has no connection, or its measurements have stopped for another reason."""
    return state.get("connected") is False or bool(state.get("outdated") and _measured_at(state) is not None)


def outdated(state: StateFields) -> str:
    """The message while there are no new measurements."""
    source = vocabulary(str(state.get("system", ""))).source
    cause = state.get("outdated") or state.get("unreachable") or f"{source} does not answer"
    measured_s = _measured_at(state)
    since = "" if measured_s is None else f"; what follows is from {tables.past(measured_s)}"
    judged = "KPI" if state.get("system") == PROGRAM else "server"
    idle = "" if state.get("in_force") else " and changes nothing"
    effect = "This status is late" if state.get("is_late") else f"IACE judges no {judged}{idle}"
    return f"{effect}: {cause}{since}"


def _measured_at(state: StateFields) -> float | None:
    """The Unix time of the latest measurement; None before the first."""
    return None if state.get("tick", 0) is None else state.get("time")


def _only_service(service: ServiceFields, state: StateFields, explained: set[str]) -> Iterator[RenderableType]:
    """The only service, with the servers that are out of service, unless a shared cause has `explained` them."""
    out = [node for node in state.get("out_nodes") or () if node.get("node") not in explained]
    yield styled(headline(service), "bold red" if service.get("problem") else "bold")
    bad = [node for node in service.get("bad_nodes") or () if node["node"] not in explained or service["approvals"]]
    is_listed = bool(out or bad) and not service.get("alert")  # its problem consists of these servers
    yield from map(line, notes(_briefly(service, explained), with_problem=not is_listed))
    being_isolated = {node.get("node") for node in out}
    yield from (text for node in bad if node["node"] not in being_isolated for text in bad_lines(node))
    if bad and (more := int(service["bad"]) + int(service["reduced"]) - len(service["bad_nodes"])) > 0:
        yield line(f"and {more} more that are bad and get requests: iace nodes")
    yield from out_lines(out, len(out), vocabulary("fleet"))
    unseen = int(service.get("unseen") or 0)
    is_judged = state.get("phase") not in BEFORE_GOVERNING
    problems = (problem for problem in _problems(state) if problem.get("alert") == "IaceEvidenceMissing")
    is_explained = any(problem.get("subject") for problem in problems)
    if is_judged and not int(service["nodes"]) and not service.get("problem"):
        yield line("no server is governed: `iace doctor` says why", "yellow")
    elif 0 < unseen < int(service["nodes"]) and not is_explained:
        yield line(f"{counted(unseen, 'server')} without enough data yet: iace nodes --status no-data")
    elif not unseen and not service.get("problem") and not is_outdated(state) and is_judged:
        yield line("no server looks bad", "green")


def _cluster(state: StateFields) -> Iterator[RenderableType]:
    """A QECS cluster or a program: what IACE is doing, and any nodes out of service and the worst cluster."""
    yield from out_lines(state.get("out_nodes") or (), int(state.get("out") or 0), vocabulary())
    missing = state.get("unseen")
    if worst := state.get("worst_cluster"):
        label = "" if worst.get("cluster") == "cluster" else "worst cluster "  # the name if a plant gives none
        yield line(f"{label}{cluster_text(worst, 'gravity')}")
    if state.get("wells"):
        yield line(f"gravity wells: {named(list(map(str, state['wells'])))}")
    if missing and missing.get("count"):
        why = "; too few others are left to compare with" if missing.get("forbids") else ""
        yield line(f"not measured: {named(list(map(str, missing.get('nodes') or ())), int(missing['count']))}{why}")
    for exemption in state.get("exemptions") or ():
        lasts = f"{exemption.get('kind')}, {when(exemption, 'from')} to {when(exemption, 'until')}"
        yield line(f"exempt: {exemption.get('node')} ({lasts}) by {exemption.get('owner')}: {exemption.get('reason')}")
    if in_force := state.get("in_force"):
        yield line(in_force)
    for waiting in state.get("waiting") or ():
        yield line(f"approved: {waiting.get('proposal')} waits for {waiting.get('waits_for')}")
    yield from (line(refusal(reason, vocabulary())) for reason in state.get("held_back") or ())
    if state.get("problems") is not None and not is_outdated(state) and not distinct_problems(state["problems"]):
        in_service = int(state.get("nodes") or 0) - int(state.get("out") or 0)
        is_judged = state.get("tick") is not None and state.get("phase") not in BEFORE_GOVERNING
        if not is_judged or _unseen_count(state) >= max(1, in_service):
            yield line("IACE does not know yet whether anything is wrong", "yellow")
        elif worst and worst.get("bad"):
            yield line("not all nodes look healthy: iace nodes", "yellow")
        else:
            yield _without_problems(state)


def _without_problems(state: StateFields) -> RenderableType:
    """What to say if no problem is open. A program has only its KPIs, so an unknown one may hide any trouble."""
    unknown = ", ".join(name for name in state.get("unknown") or () if name not in state.get("unpublished", ()))
    if not unknown:
        return line("nothing is wrong that IACE can see", "green")
    if state.get("system") == PROGRAM:
        return line(f"IACE does not know yet whether these limits hold: {unknown}", "yellow")
    return line(f"nothing is wrong that IACE can see; not known: {unknown}", "yellow")


def _unseen_count(state: StateFields) -> int:
    unseen = state.get("unseen")
    return int(unseen.get("count") or 0) if unseen else 0


def _is_warm_up(problem: ProblemFields, state: StateFields) -> bool:
    """Whether only some servers have too few measurements, and not for long: they have just started."""
    if problem.get("alert") != "IaceEvidenceMissing" or problem.get("subject"):  # or the reason is known
        return False
    if _unseen_count(state) >= int(state.get("nodes") or 0):
        return False
    return bool(problem.get("since")) and time.time() - unix_time(str(problem["since"])) < WARM_UP_S


def _to_do(
    state: StateFields, services: Sequence[ServiceFields], problems: Sequence[ProblemFields], *, several: bool
) -> Iterator[str]:
    if not problems and state.get("system") != "fleet":
        problems = distinct_problems(state.get("problems") or ())  # those of the nodes that are out of service
    for problem in problems[:1]:
        yield f"{problem.get('to_do')}"
    if more := [
        iace_command("explain", str(problem.get("subject") or problem.get("alert"))) for problem in problems[1:]
    ]:
        yield f"More about the others: {'; '.join(more[:LISTED_MAX])}"
    failing = [service for service in services if service.get("problem")]
    steps = {str(service["service"]): service.get("steps") or [str(service["to_do"])] for service in failing}
    services_of: dict[str, list[str]] = {}  # by step; services with the same problem share a line
    for part in (slice(1), slice(1, None)):  # further steps must not displace the first one of another service
        for name, service_steps in steps.items():
            for step in service_steps[part]:
                services_of.setdefault(step, []).append(name)
    named_in = {steps[str(service["service"])][0]: service.get("shared_with") for service in failing}
    for step, names in list(services_of.items())[:LISTED_MAX]:
        yield f"{named(names)}: {step}" if several and named_in.get(step) != sorted(names) else step
    if several and services_of:
        yield "More about a service: iace status SERVICE"


def _short_event(event: ChangeFields) -> str:
    """An event without the details after its first clause, which `iace explain` shows for the event's number."""
    first, rest, _ = str(event.get("text")).partition("; ")
    return dated({**event, "text": f"{first} …" if rest else first})


def _governed(state: StateFields) -> str:
    """The number of servers and services, the age of the measurements, and the phase of a QECS cluster."""
    counts = state.get("service_counts")
    total = int(counts["total"]) if counts else 0
    services = f" of {total} services" if total > 1 else ""
    measured_s = _measured_at(state)
    measured = "not measured yet" if measured_s is None else f"last measured at {tables.past(measured_s)}"
    phase = "" if state.get("system") == "fleet" else f"; {state.get('phase')}: {state.get('meaning')}"
    size = counted(int(state.get("nodes") or 0), vocabulary(str(state.get("system", ""))).node)
    if state.get("system") == PROGRAM:
        size = "your program"
    elif state.get("system") != "fleet" and measured_s is not None and not state.get("nodes"):
        size = "a cluster that shows no nodes"
        phase = f"; {state.get('phase')}"
    series = ".".join(str(state.get("version")).split(".")[:2])  # the whole version would fill a third of the line
    return f"IACE {series} governs {size}{services}, {measured}{phase}"
