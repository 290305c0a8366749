"""Formats `iace explain`, whatever its subject is."""

import json
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING

from rich.console import Group, RenderableType
from rich.padding import Padding

from controller.commands.screens.healing import parameter_lines
from controller.commands.screens.problems import advice_table, limits_text, problem_lines
from controller.commands.screens.servers import server_lines
from controller.commands.screens.services import cluster_text, one_service
from controller.commands.tables import line, past, plain, section, styled, when
from controller.views.report.event_text import (
    Vocabulary,
    plain_reason,
    refused_action,
    status_text,
    vocabulary,
)
from controller.views.report.fitted_text import text_grid
from metrics.number_text import quantity
from metrics.time_text import date_time, unix_time

if TYPE_CHECKING:
    from controller.views.alerting.alerts import Advised
    from controller.views.answers.explanation import ExplanationFields, ShownExplanation, TermFields
    from controller.views.answers.problems import NotDoneFields
    from controller.views.answers.servers import NodeFields

EXPLAINED_EVENTS_MAX = 10
_UNJUDGED: Mapping[object, str] = {  # why a server has no evidence, and what to do
    "leaving": "Nothing yet. If its health check keeps failing, repair it",
    "starting": "Nothing: IACE judges it once it has warmed up",
    "no_requests": "Nothing, unless it should get requests",
    "only_server": "Nothing: IACE reports if it fails, but can only drain it in favour of a backup",
}


def explanation(data: ShownExplanation) -> RenderableType:
    """Explain a node, a cluster, a KPI, a parameter, an alert, a proposal, a term or an event."""
    parts: list[RenderableType] = [styled(data["outdated"], "yellow")] if data.get("outdated") else []
    if term := data.get("term"):
        return Group(*parts, *_term(term, data))
    parts += problem_lines(data)
    if parameter := data.get("parameter"):  # a KPI may have the same name
        return Group(*parts, *parameter_lines(parameter))
    node = data.get("node")
    cluster = data.get("cluster")
    proposal = data.get("proposal")
    gravity = vocabulary(str(data.get("system", ""))).gravity
    if proposal:
        title = f"{proposal.get('id')} {status_text(proposal)}. {proposal.get('title')}"
        parts.append(styled(title, "bold"))
    if service := data.get("service"):  # it includes the data of its cluster, and the problems include the refusals
        parts.append(one_service(service, str(data.get("system", ""))))
        cluster = None
        data = {**data, "blocked_by": None, "not_done": []}
    if cluster:
        parts.append(styled(cluster_text(cluster, gravity), "bold"))
    if not any((node, cluster, service, proposal, data.get("kpi"), data.get("alert"), data.get("event"))):
        parts.append(styled(f"There is no {data.get('subject')} any more. Its latest events:", "bold"))
        data = {**data, "not_done": []}
    if node:
        parts += server_lines(node, data)
    parts += map(line, _refusals(data) if node is None else _server_refusals(data, node))
    if problem := data.get("service_problem"):
        parts.append(line(f"{problem['service'] or 'its service'}: {problem['problem']}"))
    parts += _request_lines(data)
    parts += _events(data)
    terms = vocabulary(data.get("system", ""))
    if advice := _server_advice(data):
        parts.append(advice_table(advice, terms))
    if cluster and (to_do := cluster.get("to_do")):
        parts.append(
            advice_table(
                {"does": cluster.get("does", ""), "does_not": cluster.get("does_not", ""), "to_do": to_do}, terms
            )
        )
    if proposal and (to_do := proposal.get("to_do")):
        parts.append(advice_table({"to_do": to_do}, terms))
    return Group(*parts, *(line(cluster_text(cluster, gravity)) for cluster in data.get("clusters") or ()))


def _request_lines(data: ExplanationFields) -> Iterator[RenderableType]:
    """Where a server is, and what became of its last requests."""
    if address := data.get("address"):
        yield line(f"address: {address}")
    recent = data.get("recent_requests")
    if recent is None:
        return
    statuses = ", ".join(f"{count:,} × {status}" for status, count in recent["statuses"].items())
    total = sum(recent["statuses"].values())
    noun = "connections" if recent.get("are_connections") else "requests"
    yield line(f"its last {total:,} {noun}, until {past(unix_time(recent['until']))}: {statuses}")
    for route in recent["routes"]:
        yield line(f"{route['route']}: {route['bad']} of {route['requests']} {recent['bad_means']}", indent=4)
    if recent["examples"]:
        yield line("examples:")
    for example in recent["examples"]:
        took = "" if example["took_ms"] is None else f"{quantity(example['took_ms'])} ms"
        details = (date_time(unix_time(example["at"])), example["route"], example["status"], took)
        yield line(", ".join(filter(None, details)), indent=4)


def _term(term: TermFields, data: ExplanationFields) -> Iterator[RenderableType]:
    """A term of QECS: its meaning, its values and limits, and IACE's latest actions."""
    yield styled(term["name"], "bold")
    yield line(term["meaning"])
    values = [
        f"{parameter['symbol']} ({parameter['name']}): "
        f"{'unknown' if parameter['value'] is None else quantity(parameter['value'])}; "
        f"allowed from {quantity(parameter['min'])} to {quantity(parameter['max'])}"
        for parameter in term["parameters"]
    ]
    for kpi in term["kpis"]:
        outside = f" ({kpi['status']} now)" if kpi["status"] in ("warning", "critical") else ""
        values.append(f"{kpi['name']}: {limits_text(kpi)}{outside}")
    yield from section("now", [*values, *term["facts"]])
    if term["acts"]:
        yield styled("what IACE last did", "bold")
        yield from _events(data) if data["events"] else [line("nothing in the daemon's recent events")]


def _events(data: ExplanationFields) -> Iterator[RenderableType]:
    """The event that is explained, or the latest events of the subject."""
    if event := data.get("event"):
        kind = "" if data.get("system") == "fleet" else f": {event.get('kind')}"  # kinds and data use the terms of QECS
        yield styled(f"event {event.get('seq')} at {when(event, 'at')}{kind}", "bold")
        yield plain(event.get("text", ""))
        if kind and event.get("data"):
            yield plain(json.dumps(event["data"], sort_keys=True))
    events = text_grid()
    events.columns[0].justify, events.columns[0].no_wrap = "right", True
    for recent_event in list(data.get("events") or ())[-EXPLAINED_EVENTS_MAX:]:
        events.add_row(str(recent_event.get("seq")), plain(f"{when(recent_event, 'at')}  {recent_event.get('text')}"))
    if events.rows:
        yield Padding.indent(events, 2)


def _refusals(data: ExplanationFields) -> Iterator[str]:
    """The actions that IACE did not take on a subject that is no server, each with the reason."""
    return (
        _refusal(refusal, data.get("subject") or "it", vocabulary(data.get("system", "")))
        for refusal in data.get("not_done") or ()
    )


def _server_refusals(data: ExplanationFields, node: NodeFields) -> Iterator[str]:
    """The actions that IACE did not take on a server, except those that are over or explained already."""
    subject = node.get("node") or data.get("subject") or "it"
    refusals = data.get("not_done") or ()
    terms = vocabulary(data.get("system", ""))
    is_isolated = node.get("status") in ("isolated", "isolating")
    if node.get("weight_share"):
        current = (refusal for refusal in refusals if refusal.get("lasts") and refusal["rule"] == "restore")
        yield from (f"its weight stays lower: {refusal['because']}" for refusal in current)
        return
    if (guard := data.get("blocked_by")) and not refusals and not is_isolated:  # after a restart
        yield f"{refused_action('isolate', [subject], terms)}: {plain_reason(guard, terms)}"
    for refusal in refusals:
        guard = refusal.get("guard")
        since_s = node.get("since_s")
        is_of_earlier_state = since_s is not None and refusal.get("last_s", since_s) <= since_s
        is_outdated = not refusal.get("lasts", True) and (guard == "backoff" or is_of_earlier_state)
        is_over = is_outdated or refusal.get("rule") == ("isolate" if is_isolated else "restore")
        is_explained = guard == "observe_only" and node.get("outlook") and node.get("guard")
        if not (is_over or is_explained or node.get("disposable")):  # the latter is never readmitted
            yield _refusal(refusal, subject, terms)
            if refusal.get("lasts") and (reason := refusal.get("weight_kept_because")):
                yield f"its weight is not lowered either: {reason}"


def _refusal(refusal: NotDoneFields, subject: str, terms: Vocabulary) -> str:
    earlier = "" if refusal.get("lasts", True) else f" (last at {when(refusal, 'last')})"
    return (
        f"{refused_action(refusal['rule'], [subject], terms)}: {refusal.get('because') or refusal.get('text')}{earlier}"
    )


def _server_advice(data: ShownExplanation) -> Advised | None:
    """What IACE does about a server, and what to do; a problem of its whole service comes first."""
    node = data.get("node")
    if node is None:
        return None
    if data.get("outdated"):
        return {"to_do": "Run `iace doctor`: it names the connection that fails, and why"}
    if service := data.get("service_problem"):
        return {"to_do": service["to_do"] or ""}
    if node.get("status") == "unseen" and node.get("unjudged") in _UNJUDGED:
        return {"to_do": _UNJUDGED[node["unjudged"]]}
    to_do = node.get("to_do")
    return None if to_do is None else {"does": node.get("does", ""), "to_do": to_do}
