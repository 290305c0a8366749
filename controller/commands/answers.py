"""Formats a daemon's answers for a terminal: its status, explanations, groups, and the live view of `iace watch`.

The status has what is wrong, what to do now and the latest events. It fits one screen, whatever the number of services
and servers. Missing fields are left out.
"""

import json
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.live import Live
from rich.padding import Padding
from rich.table import Table

from controller.commands import tables
from controller.commands.status_names import SERVER_STATUSES
from controller.commands.tables import actor, line, number, plain, section, styled, when
from controller.views.alerting.alerts import ALSO, advice, by_name, dated, lines, refusal
from controller.views.api.client import ApiClient, ApiUnreachableError
from controller.views.report.event_text import (
    bad_shares,
    changes,
    headline,
    named,
    plain_reason,
    reduced_node,
    refused_action,
    status_text,
    vocabulary,
)
from controller.views.report.fitted_text import ShortLine, text_grid
from controller.views.report.progress import rich_console
from controller.views.report.terms import find as find_term
from metrics.kpi import ERROR_RATIO, SLOW_RATIO
from metrics.number_text import counted, percent, quantity
from metrics.shell_text import iace_command
from metrics.time_text import date_time, unix_time
from state.journal.records import POLICY
from state.machine.event import BEFORE_GOVERNING

Json = Mapping[str, Any]
SERVICES_MAX = (8, 5, 3, 2, 1)  # the first number with which the status fits the terminal
PROMPT_ROWS = 2  # for the command and the next prompt
LISTED_MAX = 5  # servers that are described in full, and events, so that the rest stays visible
EXPLAINED_EVENTS_MAX = 10
ERRORS_NAMED = 0.02  # share of requests from which a service without a bad server is not called healthy
WARM_UP_S = 600.0  # without measurements for longer, a server needs attention
_KPIS = ("coherence", "gas", "rsi", "action_cost", "lambda_opt", "delta_lambda")
_GROUP_COUNTS = {"out": "out of service", "bad": "worse than their peers", "unseen": "without measurements"}
_AFFECTED = {"out": "out of service", "reduced": "with fewer requests", "bad": "bad and in service"}
_SUBJECTS = ("node", "cluster", "service", "kpi", "alert", "proposal", "event")
_UNINTERESTING = ("RUN_STARTED", "RESTARTED")
_UNJUDGED: Mapping[object, str] = {  # why a server has no evidence, and what to do
    "leaving": "Nothing yet. If its health check keeps failing, repair it",
    "starting": "Nothing: IACE judges it once it has warmed up",
    "no_requests": "Nothing, unless it should get requests",
    "only_server": "Nothing: IACE reports if it fails, but can only drain it in favour of a backup",
}


def status(state: Json) -> RenderableType:
    """The state of the servers and of IACE, and what to do now."""
    return _Status(state)


class _Status:
    """The status, with fewer services on a small terminal."""

    def __init__(self, state: Json) -> None:
        self._state = state

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        rows_max = console.height - PROMPT_ROWS if console.is_terminal else sys.maxsize
        for services_max in SERVICES_MAX:
            view = _status(self._state, services_max)
            if len(console.render_lines(view, options, pad=False)) <= rows_max:
                break
        yield view


def _status(state: Json, services_max: int) -> RenderableType:
    counts = state.get("service_counts") or {"total": 0, "healthy": 0}
    services: Sequence[Json] = state.get("services") or ()
    parts: list[RenderableType] = [styled(text, "yellow") for text in _inactive(state)]
    causes = (state.get("causes") or ())[:services_max]
    parts += [styled(f"{cause['text']}: {named(cause['servers'])}", "bold red") for cause in causes]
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
    for item in state.get("not_judged") or ():
        names = list(map(str, item["services"]))
        scope = f" in {named(names, int(item['count']))}" if counts["total"] > 1 else ""
        parts.append(line(f"not judged{scope}: {item['text']}. More: {iace_command('explain', names[0])}"))
    problems = _problems(state)
    styles = [tables.SEVERITY_STYLES.get(str(problem.get("severity")), "") for problem in problems]
    texts = [f"{problem.get('what')} (since {when(problem, 'since')})" for problem in problems]
    parts += map(line, texts, styles)
    parts += section("to do now", _to_do(state, services, problems, several=counts["total"] > 1))
    if counts["total"] <= 1:
        events = [event for event in state.get("changes") or () if event.get("kind") not in _UNINTERESTING]
        parts += section("latest events", map(_short_event, events[-LISTED_MAX:]))
    return Group(*parts, styled(_governed(state), "dim"))


def _briefly(service: Json, explained: set[str]) -> Json:
    """A service without the reason for each server, if a shared cause explains them and they need no decision."""
    worst = service.get("worst_nodes") or ()
    if not worst or not explained.issuperset(worst) or service.get("approvals"):
        return {**service, "cause": None}
    counts = [f"{service[name]} {text}" for name, text in _AFFECTED.items() if service.get(name)]
    return {**service, "cause": None, "problem": f"{', '.join(counts)}: see the cause above"}


def _problems(state: Json) -> list[Json]:
    """The problems that call for action and that no other line shows: services and isolated nodes have their own."""
    is_fleet, is_outdated = state.get("system") == "fleet", state.get("connected") is False
    return [
        problem
        for problem in _distinct(state.get("problems") or ())
        if not (problem.get("remedies") if is_fleet else problem.get("alert") == "IaceNodeIsolated")
        and not (is_outdated and problem.get("alert") == "IacePlantDown")  # the first line says so
        and not _is_warm_up(problem, state)
    ]


def _distinct(problems: Sequence[Json]) -> list[Json]:
    """The problems that call for action, without anomalies of a KPI that is listed itself."""
    anomalies = [problem for problem in problems if str(problem.get("alert")).startswith("IaceAnomaly")]
    subjects = {problem.get("subject") for problem in problems if problem not in anomalies}
    repeated = [problem for problem in anomalies if problem.get("subject") in subjects]
    return [problem for problem in problems if problem.get("severity") != "info" and problem not in repeated]


def _inactive(state: Json) -> Iterator[str]:
    """Why IACE isolates no server at present, and which settings have no effect."""
    phase = str(state.get("phase"))
    if held_by := state.get("held_by"):
        yield f"This IACE only observes, because another one governs these servers ({held_by})"
    elif state.get("connected") is False:
        yield outdated(state)
    if held := state.get("safe_mode"):
        reason = str(held.get("reason"))
        if state.get("system") == "fleet":  # in Kubernetes, a node is a machine
            reason = reason.removeprefix("storm: ").replace(" nodes ", " servers ")
        yield f"IACE has isolated no server since {when(held, 'since')} (SAFE_MODE): {reason}"
        yield f"  {held.get('way_out')}"
    if pause := state.get("pause"):
        yield f"{pause.get('by')} has paused IACE until {when(pause, 'until')}: {pause.get('reason')}"
    if state.get("dry_run"):
        yield "This is a dry run: IACE judges the servers, but isolates none"
    yield from state.get("settings_problems") or ()
    if phase in BEFORE_GOVERNING and state.get("connected") is not False:
        yield "IACE has just started and checks its measurements first: it isolates no server yet"


def outdated(state: Json) -> str:
    """The message while there are no new measurements."""
    cause = state.get("unreachable") or f"{vocabulary(str(state.get('system', ''))).source} does not answer"
    since = f"; what follows is from {tables.past(state['time'])}" if _is_measured(state) else ""
    return f"IACE judges no server and changes nothing: {cause}{since}"


def _is_measured(state: Json) -> bool:
    return state.get("time") is not None and state.get("tick", 0) is not None


def _only_service(service: Json, state: Json, explained: set[str]) -> Iterator[RenderableType]:
    """The only service, with the servers that are out of service, unless a shared cause has `explained` them."""
    out = [node for node in state.get("out_nodes") or () if node.get("node") not in explained]
    yield styled(headline(service), "bold red" if service.get("problem") else "bold")
    bad = [node for node in service.get("bad_nodes") or () if node["node"] not in explained or service["approvals"]]
    is_listed = bool(out or bad) and not service.get("alert")  # its problem consists of these servers
    yield from map(line, notes(_briefly(service, explained), with_problem=not is_listed))
    being_isolated = {node.get("node") for node in out}
    yield from (text for node in bad if node["node"] not in being_isolated for text in _bad(node))
    if bad and (more := int(service["bad"]) + int(service["reduced"]) - len(service["bad_nodes"])) > 0:
        yield line(f"and {more} more that are bad and get requests: iace nodes")
    yield from _out_nodes(out, len(out), is_fleet=True)
    unseen, is_judged = int(service.get("unseen") or 0), state.get("phase") not in BEFORE_GOVERNING
    problems = (problem for problem in _problems(state) if problem.get("alert") == "IaceEvidenceMissing")
    is_explained = any(problem.get("subject") for problem in problems)
    if 0 < unseen < int(service["nodes"]) and not is_explained:
        yield line(f"{counted(unseen, 'server')} without enough data yet: iace nodes --status no-data")
    elif not unseen and not service.get("problem") and state.get("connected") is not False and is_judged:
        yield line("no server looks bad", "green")


_FOUND = " (when it was found)"
WRAPPED_MAX = 5  # services whose problems may take several lines, so that all fit one screen


def overview(services: Sequence[Json], counts: Json, services_max: int, healthy: Sequence[str] = ()) -> RenderableType:
    """The services that need attention, at most `services_max` of them, and the number of others.

    The names of the `healthy` ones are added if they are given.
    """
    table = Table.grid(padding=(0, 2), expand=True)
    table.add_column(overflow="fold")  # a name that was cut off could not be used in a command
    table.add_column(no_wrap=True)
    table.add_column(overflow="fold", ratio=1)
    for service in services[:services_max]:
        in_service = int(service["nodes"]) - int(service["out"])
        style = "bold red" if service.get("problem") else ""
        text = plain("; ".join(notes(service)) or _condition(service))
        condition = ShortLine(text.plain) if len(services) > WRAPPED_MAX else text
        table.add_row(styled(service["service"], style), f"{in_service} of {service['nodes']} in service", condition)
    parts: list[RenderableType] = [Padding.indent(table, 2)] if services else []
    if len(services) > services_max:
        parts.append(line(f"and {len(services) - services_max} more services that need attention: iace clusters"))
    if len(services) == counts["total"]:
        return Group(*parts)
    if silent := counts.get("unseen"):
        parts.append(line(f"{counted(int(silent), 'service')} with missing measurements"))
    if unjudged := counts.get("unjudged"):
        parts.append(line(f"{counted(int(unjudged), 'service')} not judged, with too few requests or a single server"))
    if counts["healthy"]:
        names = f": {', '.join(healthy)}" if healthy else ""
        parts.append(line(f"{counted(int(counts['healthy']), 'service')} healthy{names}", "green"))
    return Group(*parts)


def one_service(service: Json, system: str = "fleet") -> RenderableType:
    """A service, and those of its servers that are not healthy."""
    parts: list[RenderableType] = [styled(headline(service), "bold")]
    listed = service.get("servers") or ()
    parts += map(line, notes(service, with_problem=bool(service.get("alert") or not listed)))  # or the table has it
    if service.get("unjudged"):
        parts.append(line(_condition(service)))
    parts.append(line(tables.mode_text(service)))
    parts += _not_judged(service)
    if listed:
        parts.append(tables.nodes(listed, len(listed), system))
    if service.get("to_do"):
        parts.append(line(f"to do: {service['to_do']}"))
    elif not listed and not service.get("unjudged"):
        parts.append(line("no server looks bad", "green"))
    return Group(*parts)


def _not_judged(subject: Json) -> Iterator[RenderableType]:
    """The faults of a server or service that no signal shows, and which one would."""
    if note := subject.get("not_judged"):
        yield line(f"not judged: {note['text']}. {note['to_do']}")


def notes(service: Json, *, with_problem: bool = True) -> Iterator[str]:
    """The problem of a service, its cause, its pause and its deployment."""
    if with_problem and service.get("problem"):
        yield str(service["problem"])
    if service.get("cause"):
        yield str(service["cause"])
    if pause := service.get("pause"):
        yield f"paused until {when(pause, 'until')} by {actor(pause.get('by'))}: {pause.get('reason')}"
    if deployment := service.get("deployment"):
        text = f"deployment by {deployment.get('by')} until {when(deployment, 'until')}"
        reason = deployment.get("reason")
        text += "" if reason in {None, "deployment"} else f" ({reason})"  # the latter is the default of the command
        yield f"{text}: servers that start now are not isolated"


def _condition(service: Json) -> str:
    unseen = int(service["unseen"])
    if service.get("unjudged"):
        return f"not judged: {service['unjudged']}"
    errors = service.get("error_ratio") or 0.0
    healthy = "healthy" if errors < ERRORS_NAMED else f"no bad server, but {percent(errors)} of requests failed"
    return f"no measurements of {counted(unseen, 'server')}" if unseen else healthy


def _out_nodes(out: Sequence[Json], total: int, *, is_fleet: bool) -> Iterator[RenderableType]:
    """The servers out of service; `total` counts all of them."""
    for node in out[:LISTED_MAX]:
        yield from _out(node, is_fleet=is_fleet)
    if out and total > LISTED_MAX:
        yield line(f"and {total - LISTED_MAX} more: iace nodes --status out")


def _bad(node: Json) -> Iterator[RenderableType]:
    """A bad server that gets requests: what is wrong with it, and why it is not isolated."""
    if share := node["weight_share"]:
        yield line(f"{node['node']} {reduced_node(node)} since {when(node, 'since')}")
        because = f", because {node['limited_by']}" if node.get("limited_by") else ""
        outlook = f"IACE has lowered its weight instead of isolating it{because}, and restores it once it is healthy"
    else:
        outlook = str(node["why"]).removeprefix(f"{node['reason']}; ")
        if outlook == node["why"]:  # its latest measurements are not bad, or missing
            yield line(f"{node['node']} was bad a moment ago; now: {outlook}")
            return
        yield line(f"{node['node']} is bad, and still in service")
    yield from (line(str(text), indent=4) for text in (f"{node['reason']}{_FOUND if share else ''}", outlook))


def _out(node: Json, *, is_fleet: bool) -> Iterator[RenderableType]:
    """A server that is out of service: who isolated it and when, the reason, and when it returns."""
    note, name = node.get("balancer_note") or {}, node.get("node")
    isolated_by = _isolated_by(node)
    if not isolated_by:
        yield line(f"{name} is out of service: {note.get('text') or node.get('why')}")
        return
    yield line(f"{name} is isolated {isolated_by}")
    suffix = _FOUND if is_fleet and node.get("by") == POLICY and node.get("reason") else ""
    yield line(f"{node.get('reason') or node.get('why')}{suffix}", indent=4)
    if node.get("by") != POLICY:
        yield line(f"returns {when(node, 'until')}", indent=4)
    elif node.get("flapping"):
        yield line("only an operator can readmit it, because it has failed again and again", indent=4)
    elif node.get("disposable"):
        yield line("another server replaces it, and it is deleted when its isolation ends", indent=4)
    elif is_fleet:
        yield line(
            "IACE tries it again with real requests after a waiting time, and isolates it again if they fail", indent=4
        )
    else:
        yield line("returns automatically once it is healthy", indent=4)
    if note:
        yield line(f"{note['text']}. {note['to_do']}", indent=4)


def _cluster(state: Json) -> Iterator[RenderableType]:
    """A QECS cluster: its nodes out of service, its worst cluster, and what IACE is doing."""
    yield from _out_nodes(state.get("out_nodes") or (), int(state.get("out") or 0), is_fleet=False)
    worst, missing = state.get("worst_cluster"), state.get("unseen") or {}
    if worst:
        yield line(f"worst cluster {cluster_text(worst, '|g|')}")
    if state.get("wells"):
        yield line(f"gravity wells: {named(list(map(str, state['wells'])))}")
    if missing.get("count"):
        why = "; too few others are left to compare with" if missing.get("forbids") else ""
        yield line(f"not measured: {named(list(map(str, missing.get('nodes') or ())), int(missing['count']))}{why}")
    for item in state.get("exemptions") or ():
        lasts = f"{item.get('kind')}, {when(item, 'from')} to {when(item, 'until')}"
        yield line(f"exempt: {item.get('node')} ({lasts}) by {item.get('owner')}: {item.get('reason')}")
    if trial := state.get("trial"):
        tried = changes(trial.get("previous") or {}, trial.get("proposed") or {})
        yield line(f"trial {trial.get('number')}" + (f": {tried}, since {when(trial, 'started')}" if tried else ""))
    for item in state.get("waiting") or ():
        yield line(f"approved: {item.get('proposal')} waits for {item.get('waits_for')}")
    yield from map(line, map(refusal, state.get("held_back") or ()))
    if "problems" in state and not _distinct(state["problems"]):
        in_service = int(state.get("nodes") or 0) - int(state.get("out") or 0)
        is_judged = state.get("tick") is not None and state.get("phase") not in BEFORE_GOVERNING
        if not is_judged or int(missing.get("count") or 0) >= max(1, in_service):
            yield line("IACE does not know yet whether anything is wrong", "yellow")
        else:
            unknown = ", ".join(map(str, state.get("unknown") or ()))
            text = f"nothing is wrong that IACE can see{f'; not known: {unknown}' if unknown else ''}"
            yield line(text, "yellow" if unknown else "green")


def _is_warm_up(problem: Json, state: Json) -> bool:
    """Whether only some servers have too few measurements, and not for long: they have just started."""
    unseen = int((state.get("unseen") or {}).get("count") or 0)
    if problem.get("alert") != "IaceEvidenceMissing" or problem.get("subject"):  # or the reason is known
        return False
    if unseen >= int(state.get("nodes") or 0):
        return False
    return bool(problem.get("since")) and time.time() - unix_time(str(problem["since"])) < WARM_UP_S


def _to_do(state: Json, services: Sequence[Json], problems: Sequence[Json], *, several: bool) -> Iterator[str]:
    if not problems and state.get("system") != "fleet":
        problems = _distinct(state.get("problems") or ())  # those of the nodes that are out of service
    for problem in problems[:1]:
        yield f"{problem.get('to_do')}"
    if more := [iace_command("explain", str(item.get("subject") or item.get("alert"))) for item in problems[1:]]:
        yield f"More about the others: {'; '.join(more[:LISTED_MAX])}"
    advice_: dict[str, list[str]] = {}  # services with the same problem share a line
    steps = {str(own["service"]): str(own["to_do"]).split(ALSO) for own in services if own.get("problem")}
    for part in (slice(1), slice(1, None)):  # further steps must not displace the first one of another service
        for name, own_steps in steps.items():
            for step in own_steps[part]:
                advice_.setdefault(step, []).append(name)
    for to_do, names in list(advice_.items())[:LISTED_MAX]:
        yield f"{named(names)}: {to_do}" if several and f"services {named(sorted(names))} " not in to_do else to_do
    if several and advice_:
        yield "More about a service: iace status SERVICE"


def _short_event(event: Json) -> str:
    """An event without the details after its first clause, which `iace explain` shows for the event's number."""
    first, rest, _ = str(event.get("text")).partition("; ")
    return dated({**event, "text": f"{first} …" if rest else first})


def _governed(state: Json) -> str:
    """The number of servers and services, the age of the measurements, and the phase of a QECS cluster."""
    total = int((state.get("service_counts") or {"total": 0})["total"])
    services = f" of {total} services" if total > 1 else ""
    measured = f"last measured at {tables.past(state['time'])}" if _is_measured(state) else "not measured yet"
    phase = "" if state.get("system") == "fleet" else f"; {state.get('phase')}: {state.get('meaning')}"
    size = counted(int(state.get("nodes") or 0), vocabulary(str(state.get("system", ""))).node)
    return f"IACE {state.get('version')} governs {size}{services}, {measured}{phase}"


def explanation(data: Json) -> RenderableType:
    """Explain a node, a cluster, a KPI, an alert, a proposal, a term or an event."""
    if data.get("term"):
        return Group(*_term(data))
    parts = list(_problem(data))
    node, cluster, proposal, service = (data.get(name) or {} for name in ("node", "cluster", "proposal", "service"))
    gravity = vocabulary(str(data.get("system", ""))).gravity
    if proposal:
        title = f"{proposal.get('id')} {status_text(proposal)}. {proposal.get('title')}"
        parts.append(styled(title, "bold"))
    if service:  # it includes the data of its cluster, and the problems include the refusals
        parts.append(one_service(service, str(data.get("system", ""))))
        cluster, data = {}, {**data, "blocked_by": None, "not_done": ()}
    if cluster:
        parts.append(styled(cluster_text(cluster, gravity), "bold"))
    if not any(data.get(name) for name in _SUBJECTS):
        parts.append(styled(f"There is no {data.get('subject')} any more. Its latest events:", "bold"))
        data = {**data, "not_done": ()}
    if node:
        parts += _server(node, data)
    parts += map(line, _refusals(data, node))
    if problem := data.get("service_problem"):
        parts.append(line(f"{problem['service'] or 'its service'}: {problem['problem']}"))
    parts += _events(data)
    parts += [_advice(item) for item in (_server_advice(data), cluster, proposal) if "to_do" in item]
    return Group(*parts, *(line(cluster_text(item, gravity)) for item in data.get("clusters") or ()))


def _term(data: Json) -> Iterator[RenderableType]:
    """A term of QECS: its meaning, its values and limits, and IACE's latest actions."""
    term = data["term"]
    yield styled(term["name"], "bold")
    yield line(term["meaning"])
    values = [
        f"{item['symbol']} ({item['name']}): {'unknown' if item['value'] is None else quantity(item['value'])}; "
        f"allowed from {quantity(item['min'])} to {quantity(item['max'])}"
        for item in term["parameters"]
    ]
    for kpi in term["kpis"]:
        outside = f" ({kpi['status']} now)" if kpi["status"] in ("warning", "critical") else ""
        values.append(f"{kpi['name']}: {_limits(kpi)}{outside}")
    yield from section("now", [*values, *term["facts"]])
    if term["acts"]:
        yield styled("what IACE last did", "bold")
        yield from _events(data) if data["events"] else [line("nothing in the events that the daemon remembers")]


def _problem(data: Json) -> Iterator[RenderableType]:
    """A KPI or an alert, with its problems."""
    kpi, alert, problems = data.get("kpi") or {}, data.get("alert") or {}, data.get("problems") or ()
    if kpi:
        yield styled(f"{kpi.get('name')}: {_limits(kpi)}", "bold")
        yield line(str(kpi.get("help")))
    if alert:
        holds = "This is the case now." if alert.get("holds") else "This is not the case now, as far as IACE can see."
        yield styled(f"{alert.get('alert')}: {alert.get('summary')} {holds}", "bold")
    for problem in (kpi and _distinct(problems)) or problems:
        yield _headline(problem)
        yield _advice(problem)
    if alert and not problems:
        yield _advice(alert)
    yield from _out_nodes(data.get("out_nodes") or (), 0, is_fleet=data.get("system") == "fleet")
    if kpi.get("limits") and not problems:
        yield line(_without_problem(kpi))


def _events(data: Json) -> Iterator[RenderableType]:
    """The event that is explained, or the latest events of the subject."""
    if event := data.get("event"):
        kind = "" if data.get("system") == "fleet" else f": {event.get('kind')}"  # kinds and data use the terms of QECS
        yield styled(f"event {event.get('seq')} at {when(event, 'at')}{kind}", "bold")
        yield plain(event.get("text", ""))
        if kind and event.get("data"):
            yield plain(json.dumps(event["data"], sort_keys=True))
    events = text_grid()
    events.columns[0].justify, events.columns[0].no_wrap = "right", True
    for item in list(data.get("events") or ())[-EXPLAINED_EVENTS_MAX:]:
        events.add_row(str(item.get("seq")), plain(f"{when(item, 'at')}  {item.get('text')}"))
    if events.rows:
        yield Padding.indent(events, 2)


def _server(node: Json, data: Json) -> Iterator[RenderableType]:
    """Why one server is in service, or out of it."""
    status = str(node.get("status"))
    name, group = str(node.get("node")), str(node.get("cluster"))
    title = name if group == "all" or name.startswith(f"{group}/") else f"{name} of {group}"
    is_bad_again = status == "probation" and str(node.get("why")).startswith(f"{node.get('reason')}; ")
    title += f": {SERVER_STATUSES.get('suspect' if is_bad_again else status, status)}"
    if node.get("weight_share"):
        title = f"{name} {reduced_node(node)} since {when(node, 'since')}"
        reasons = [f"when IACE lowered its weight: {node.get('reason')}"]
        reasons += [f"not isolated: {node['limited_by']}"] if node.get("limited_by") else []
        reasons.append("to lower its share of the requests, IACE may also have raised the weights of the other servers")
    elif isolated_by := _isolated_by(node):
        title += f" {isolated_by}"
        reasons = [str(node.get("reason") or node.get("why"))]
        if (offences := int(node.get("offences") or 0)) > 1:
            reasons.append(f"it has been isolated {offences} times recently, so it stays out longer each time")
    else:
        reasons = [str((data.get("blocked_by") and node.get("reason")) or node.get("why"))]
    signals = []  # the server's share of bad requests, beside that of its peers
    for signal in node.get("signals") or ():
        effect = ""
        if signal.get("effect"):
            effect = f"; whole service {percent(signal['everyone'])}, and {percent(signal['without'])} without it"
        if not str(node.get("reason")).startswith("slow:") or signal.get("signal") != "slightly slow":
            signals.append(f"{signal.get('signal')}: {signal.get('text')}{effect}")
    if data.get("outdated"):
        yield styled(data["outdated"], "yellow")
    yield styled(title, tables.STATUS_STYLES.get(status, "bold"))
    yield from (line(reason) for reason in reasons if not any(text.startswith(reason) for text in signals))
    if (note := node.get("balancer_note")) and note["text"] not in f"{title} {node.get('why')}":
        yield line(f"{note['text']}. {note['to_do']}")
    yield from map(line, signals)
    yield from _not_judged(node)
    if vocabulary(str(data.get("system", ""))).gravity and node.get("components"):
        components = ", ".join(f"{part} {number(value)}" for part, value in node["components"].items())
        yield line(f"|g| {number(node.get('gravity'))}, with the components {components}")


def _refusals(data: Json, node: Json) -> Iterator[str]:
    """The actions that IACE did not take, each with the reason."""
    subject, refusals = str(node.get("node") or data.get("subject") or "it"), data.get("not_done") or ()
    is_isolated = node.get("status") in ("isolated", "isolating")
    if node.get("weight_share"):
        current = (item for item in refusals if item.get("lasts") and item["rule"] == "restore")
        yield from (f"its weight stays lower: {item['because']}" for item in current)
        return
    if node and (guard := data.get("blocked_by")) and not refusals and not is_isolated:  # after a restart
        yield f"{subject} not isolated: {plain_reason(guard)}"
    for item in refusals:
        guard, lasts = item.get("guard"), item.get("lasts", True)
        is_over = item.get("rule") == ("isolate" if is_isolated else "restore") or (guard == "backoff" and not lasts)
        is_explained = guard == "observe_only" and "; IACE leaves it in service" in str(node.get("why"))
        if not (node and (is_over or is_explained or node.get("disposable"))):  # the latter is never readmitted
            earlier = "" if lasts else f" (last at {when(item, 'last')})"
            yield f"{refused_action(item['rule'], [subject])}: {item.get('because') or item.get('text')}{earlier}"


def _server_advice(data: Json) -> Json:
    """What IACE does about a server, and what to do; a problem of its whole service comes first."""
    node: Json = data.get("node") or {}
    if data.get("outdated"):
        return {"to_do": "Run `iace doctor`: it names the connection that fails, and why"}
    if service := data.get("service_problem"):
        return {"to_do": service["to_do"]}
    is_unseen = node.get("status") == "unseen"
    return {"to_do": _UNJUDGED[node["unjudged"]]} if is_unseen and node.get("unjudged") in _UNJUDGED else node


def _isolated_by(node: Json) -> str:
    """Who has isolated a server, and when; "" for a server that IACE does not hold out of service."""
    since = f" since {when(node, 'since')}" if node.get("since") else ""
    return f"by {actor(node.get('by') or POLICY)}{since}" if node.get("status") in ("isolated", "isolating") else ""


def _limits(kpi: Json) -> str:
    """A KPI's value with its limits."""
    limits, as_text = kpi.get("limits"), percent if kpi.get("name") in (ERROR_RATIO, SLOW_RATIO) else quantity
    value = "unknown" if kpi.get("value") is None else as_text(kpi["value"])
    if not limits:
        return value
    sign, critical_sign = ("≥", "<") if limits.get("side") == "at_least" else ("≤", ">")
    critical = "" if limits.get("critical") is None else f", critical {critical_sign} {as_text(limits['critical'])}"
    return f"{value}; healthy {sign} {as_text(limits['healthy'])}{critical}"


def _without_problem(kpi: Json) -> str:
    is_outside = kpi.get("status") in ("warning", "critical")
    if kpi.get("lasting") == "healthy" and not is_outside:
        return "nothing to do: it has been within its limits"
    if kpi.get("value") is None:
        return "there are too few values to judge it yet"
    return f"it is {'outside' if is_outside else 'within'} its limits now; IACE does not know yet whether that lasts"


def cluster_text(cluster: Json, gravity: str) -> str:
    """A cluster or group in a sentence."""
    parts = [f"{cluster.get(name)} {text}" for name, text in _GROUP_COUNTS.items() if cluster.get(name)]
    parts = parts or ["all alike" if cluster.get("at_fault") else "none is bad"]
    if gravity and cluster.get("gravity") is not None:
        parts.append(f"{gravity} {number(cluster['gravity'])}, limit {number(cluster.get('limit'))}")
    if cluster.get("reason") and cluster.get("at_fault"):
        parts.append(str(cluster["reason"]))
    worst = ", ".join(map(str, cluster.get("worst_nodes") or ()))
    prefix = "bad as a whole; " if cluster.get("at_fault") else ""
    size = counted(int(cluster.get("nodes") or 0), "node" if gravity else "server")
    text = f"{cluster.get('cluster')}: {prefix}{size}, {', '.join(parts)}"
    return f"{text}: {worst}" if worst else text


def _headline(problem: Json) -> RenderableType:
    """The severity of a problem, its start and its description."""
    severity, until = str(problem.get("severity")), f" until {when(problem, 'until')}" if problem.get("until") else ""
    since = f"{'at least ' if problem.get('at_least') else ''}since {when(problem, 'since')}{until}"
    style = "dim" if until else tables.SEVERITY_STYLES.get(severity, "")
    return styled(f"{severity} {since}: {problem.get('what')}", style)


def _advice(problem: Json) -> RenderableType:
    """What IACE does, did and does not do, and what to do now, one below the other."""
    table = text_grid()
    for label, text in lines(problem):
        if text:
            table.add_row(styled(label, "bold" if label == "to do" else "dim"), styled(text))
    return Padding.indent(table, 2)


def tick_line(tick: Json) -> str:
    """One tick on one line."""
    kpis = [f"{name} {number(tick.get(name))}" for name in _KPIS if tick.get(name) is not None]
    at = date_time(unix_time(str(tick.get("timestamp"))))
    if "unseen_nodes" in tick and "coherence" not in tick:  # a fleet
        bad = f"{counted(int(tick.get('gravity_well_count') or 0), 'bad server')} in service"
        unseen = [f"{number(tick['unseen_nodes'])} without data"] if tick["unseen_nodes"] else []
        return plain(f"{at}  {tick.get('phase')}  {'; '.join([*bad_shares(tick), bad, *unseen])}").plain
    counts = [f"bad nodes {number(tick['gravity_well_count'])}"] if "gravity_well_count" in tick else []
    head = f"{at}  tick {tick.get('tick')}  {tick.get('phase')}"
    return plain(f"{head}  {tick.get('system_health')}  {', '.join([*kpis, *counts])}").plain


def in_general(alert: str) -> list[str]:
    """The meaning of an alert and what to do about it, or that of a term of QECS; empty if it is neither."""
    rule = by_name().get(alert)
    if rule is None:
        term = find_term(alert)
        return [] if term is None else [f"{term.name}: {term.meaning}"]
    return [f"{alert}: {rule.summary}", *(f"{label}: {text}" for label, text in lines(advice(rule)))]


# `iace watch`: shows every tick of a running daemon, as a live view on a terminal and as one line a tick elsewhere.
#
# If the stream is interrupted, because the daemon restarts or the network fails, it continues after the last tick.


ATTEMPTS_MAX = 5
RETRY_S = 2.0
WORST = 8
_REDRAW_S = 0.5  # limits the queries that the daemon has to answer besides the stream


def watch(client: ApiClient, *, ticks: int | None, as_json: bool) -> int:
    """Show this number of ticks, None for no limit, `as_json` with one object a line; returns the exit code.

    Raises `ApiUnreachableError`, `NotPermittedError` and `ApiRefusedError` as the client does.
    """
    console = rich_console(sys.stdout)
    if as_json or not console.is_terminal or console.is_dumb_terminal:
        for tick in _ticks(client, ticks):
            sys.stdout.write((json.dumps(tick) if as_json else tick_line(tick)) + "\n")
            sys.stdout.flush()
        return 0
    drawn_s = -_REDRAW_S
    with Live(console=console, auto_refresh=False, screen=False) as live:
        for tick in _ticks(client, ticks):
            now_s = time.monotonic()
            if now_s - drawn_s >= _REDRAW_S:
                drawn_s = now_s
                state = client.get("api", "control", "state")["data"]
                worst = client.get("api", "nodes", limit=WORST)["nodes"]
                nodes = tables.nodes(worst, len(worst), state.get("system", ""))
                live.update(Group(plain(tick_line(tick)), status(state), nodes), refresh=True)
    return 0


def _ticks(client: ApiClient, count: int | None) -> Iterator[dict[str, Any]]:
    """The ticks as they arrive; the stream is reopened if it is interrupted."""
    last_id: str | None = None
    printed = attempts = 0
    while count is None or printed < count:
        try:
            for event_id, tick in client.events(last_id):
                last_id, attempts, printed = event_id, 0, printed + 1
                yield tick
                if printed == count:
                    return
        except ApiUnreachableError:
            if last_id is None or attempts >= ATTEMPTS_MAX:
                raise
        attempts += 1
        if attempts > ATTEMPTS_MAX:
            raise ApiUnreachableError(f"{client.url} keeps ending the event stream; see the daemon's log")
        time.sleep(RETRY_S)
