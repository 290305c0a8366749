"""Formats lists for a terminal: nodes, proposals, tokens and the doctor's findings; with helpers for other answers.

Text that came over the network loses its control characters and is never interpreted as markup. Missing fields are left
out.
"""

import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Literal

from rich.console import Group, RenderableType
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from controller.commands.status_names import PARTLY_OUT, SERVER_STATUSES
from controller.views.history.problems import CRITICAL, problems_text
from controller.views.report.event_text import (
    by_hand,
    lines as proposal_lines,
    named,
    printable,
    status_text,
    times,
    visible,
    vocabulary,
)
from controller.views.report.fitted_text import FittedTable, text_grid
from controller.views.report.request_totals import spared_at_servers, totals_notes, totals_rows
from metrics.number_text import counted, moment, percent, quantity
from metrics.shell_text import iace_command
from metrics.time_text import date_time, date_time_and_age, duration, unix_time
from state.journal.records import POLICY

if TYPE_CHECKING:
    from controller.views.answers.control import TokenFields
    from controller.views.answers.events import AnomaliesAnswer
    from controller.views.answers.proposals import ProposalFields
    from controller.views.answers.records import ApprovalFields
    from controller.views.answers.servers import ClusterFields, NodeFields
    from controller.views.answers.service_report import (
        IsolationFields,
        KeptFields,
        ProblemReportFields,
        RepairStepFields,
        ReportedProblemFields,
        ServiceReportFields,
        ShownReport,
        WouldIsolateFields,
        ZoneShiftFields,
    )
    from controller.views.answers.services import ServiceFields

TimeField = Literal["at", "expires", "first", "from", "last", "since", "started", "undone_at", "until"]
PROBLEMS_LISTED = 10  # in the report on a service
STATUS_STYLES = dict.fromkeys(("healthy", "ok"), "green") | dict.fromkeys(
    ("suspect", "isolating", "reduced", "advice"), "yellow"
)
STATUS_STYLES |= dict.fromkeys(("isolated", "finding"), "bold red") | {"probation": "cyan", "unseen": "magenta"}
SEVERITY_STYLES = {"critical": "bold red", "warning": "yellow", "info": "dim"}
_STANDINGS = {"finding": "{}", "advice": "advice", "ok": "passed", "skipped": "not checked"}
# Other columns hold names, which are not wrapped.
_FLOWING = ("", "why", "title", "created", "expires", "reason")
_OPTIONAL = ("cluster", "group", "kind", "created", "no data")  # left out in a narrow terminal, in this order
_PAST = ("at", "since", "first", "last", "started")  # always in the past, even if the clocks differ


def nodes(items: Sequence[NodeFields], total: int, system: str = "") -> RenderableType:
    """A table of nodes, the worst first, in the terms of their system."""
    if not items:
        return Text(f"no {vocabulary(system).node}s to show")
    terms = vocabulary(system)
    gravity = [terms.gravity] if terms.gravity else []
    table = new_table("node" if gravity else "server", terms.group, *gravity, "status", "why", right=gravity)
    for node in items:
        status = PARTLY_OUT if node.get("partly_out") else str(node.get("status", "?"))
        why = str(node.get("why", "")) if gravity else server_reason(node)
        table.add_row(
            plain(node.get("node")),
            plain(node.get("cluster")),
            *(number(node.get("reported_gravity", node.get("gravity")), "{:.2f}") for _ in gravity),
            styled(status if gravity else server_status(status), STATUS_STYLES.get(status, "")),
            plain(why + time_limits(node)),
        )
    return Group(table, *more_rows(total - len(items)))


def more_rows(count: int) -> list[RenderableType]:
    """The note on rows that a limit has left out; nothing if there are none."""
    return [Text(f"and {count} more; show them with --limit", "dim")] if count > 0 else []


def time_limits(node: NodeFields) -> str:
    """The exemption of a node and the end of an operator's isolation, to follow the reason for its status."""
    exemption = node.get("exemption")
    text = f" (exempt: {exemption.get('reason')})" if exemption else ""
    # The policy renews the time limits of its isolations until the node is healthy.
    if (until := node.get("until")) and node.get("by") != POLICY:
        text += f"; until {date_time(unix_time(until))}"
    return text


def server_status(status: str) -> str:
    """The status of a server behind a load balancer, in its operator's words."""
    return SERVER_STATUSES.get(status, status)


def server_reason(node: NodeFields) -> str:
    """Why a server behind a load balancer is in service or not."""
    if node.get("status") != "isolated" or not node.get("reason"):
        return str(node.get("why", ""))
    return f"by {actor(node.get('by'))}: {node['reason']}"


def anomalies(answer: AnomaliesAnswer) -> RenderableType:
    """A table of anomalies, the newest first, from an answer of `/api/anomalies`."""
    parts: list[RenderableType] = []
    if answer["outdated"]:
        parts.append(styled(f"IACE cannot find anomalies at present: {answer['outdated']}", "yellow"))
    if not answer["anomalies"]:
        return Group(*parts, Text("no anomalies to show"))
    table = new_table("time", "severity", "reason", flowing=("time", "reason"))
    for anomaly in answer["anomalies"]:
        severity = styled(anomaly["severity"], SEVERITY_STYLES.get(anomaly["severity"], ""))
        table.add_row(when(anomaly, "at"), severity, plain(anomaly["reason"]))
    return Group(*parts, table, *more_rows(answer["total"] - len(answer["anomalies"])))


def proposals(items: Sequence[ProposalFields]) -> RenderableType:
    """A table of proposals."""
    rows = [
        (proposal.get("id"), proposal.get("status"), proposal.get("kind"), proposal.get("title")) for proposal in items
    ]
    return _rows(rows, "id", "status", "kind", "title") if items else Text("no proposals yet")


def _rows(rows: Iterable[Sequence[object]], *columns: str) -> Table:
    """A table with a value of each row in each column."""
    table = new_table(*columns)
    for row in rows:
        table.add_row(*map(plain, row))
    return table


def proposal(document: ProposalFields) -> RenderableType:
    """One proposal in full."""
    parts: list[RenderableType] = [
        styled(f"{document.get('id')}  {status_text(document)}", "bold"),
        plain(document.get("title", "")),
        plain(document.get("summary", "")),
    ]
    lines = list(proposal_lines(document))
    if document.get("status") in ("proposed", "approved") and document.get("expires_s") is not None:
        lines.append(f"expires at {when(document, 'expires')}")
    if anchor := document.get("anchor"):
        lines.append(f"anchored at journal event {anchor.get('seq')}, {anchor.get('hash')}")
    parts += [Padding.indent(plain(line), 2 + len(line) - len(line.lstrip())) for line in lines]
    commands = document.get("commands") or []
    still_useful = {"proposed": commands, "approved": commands[1:]}  # the first one approves it
    for command in still_useful.get(document.get("status", "proposed"), ()):
        # Each command stays on one line, so that it can be copied into a shell.
        text = f"\n# {printable(str(command.get('does')))}\n{command.get('command')}"
        parts.append(Text(text, no_wrap=True, overflow="ignore"))
    return Group(*parts)


def tokens(items: Sequence[TokenFields]) -> RenderableType:
    """A table of names, roles and validity, without the tokens themselves."""
    if not items:
        return Text("no tokens yet: iace token create NAME --role operator")

    def dated(at: str | None) -> str:
        return date_time(unix_time(at)) if at else "never"

    rows = [
        (token["name"], token["role"], dated(token["created"]), dated(token["expires"]), token["standing"])
        for token in items
    ]
    return _rows(rows, "name", "role", "created", "expires", "standing")


def findings(results: Sequence[dict[str, str]]) -> RenderableType:
    """The doctor's verdict, the problems with their remedies, advice, what is in order, and what was not checked."""
    parts: list[RenderableType] = [_verdict(results)]
    advice = [
        result | {"standing": "advice", "text": result["mend"]} for result in results if result["standing"] == "ok"
    ]
    results = [*results, *(tip for tip in advice if tip["text"])]
    for standing, title in _STANDINGS.items():
        names: dict[tuple[str, str], list[str]] = {}  # checks with the same result share a line
        for result in results:
            if result["standing"] == standing:
                names.setdefault((result["text"], result["mend"]), []).append(result["name"])
        if not names:
            continue
        table, to_copy = text_grid(), list[str]()
        for (text, remedy), (first, *alike) in names.items():
            table.add_row(first, plain(f"{text} (also {', '.join(alike)})" if alike else text))
            if standing == "finding":
                to_do, *lines = remedy.split("\n")  # further lines are for a configuration, and must not be wrapped
                table.add_row("", Text("to do: ", "bold").append_text(plain(to_do)))
                to_copy += lines
        parts += [
            Text(title.format(counted(len(names), "problem")), STATUS_STYLES.get(standing, "dim")),
            Padding.indent(table, 2),
            *(Text(f"    {printable(line)}", no_wrap=True, overflow="ignore") for line in to_copy),
        ]
    return Group(*parts)


def _verdict(results: Sequence[dict[str, str]]) -> Text:
    """Whether any check has found a problem, and how many were made."""
    standings = Counter(result["standing"] for result in results)
    checks = counted(standings["ok"] + standings["finding"], "check")
    skipped = f", and {standings['skipped']} did not run" if standings["skipped"] else ""
    if standings["finding"]:
        return Text(f"Something is wrong: {standings['finding']} of {checks} failed{skipped}.\n", "bold red")
    return Text(f"No problem found in {checks}{skipped}.\n", "bold green")


_MODES = {
    "observe": "bad servers are reported, but not drained",
    "approve": "bad servers are drained after `iace approve`",
    "act": "bad servers are drained",
}


def approvals(waiting: Sequence[ApprovalFields]) -> RenderableType:
    """The isolations that wait for approval, with the command that approves the first."""
    if not waiting:
        return Text("no isolation waits for approval")
    rows = [
        (approval["node"], _action(approval), approval.get("reason"), when(approval, "until")) for approval in waiting
    ]
    table = _rows(rows, "name", "action", "reason", "expires")
    return Group(table, line(f"To approve: {iace_command('approve', waiting[0]['node'])}"))


def _action(request: ApprovalFields) -> str:
    if "repair_step" in request:
        return f"repair, step {request['repair_step']}"
    if request.get("to_cordon"):
        return "cordon the node"
    if request.get("servers") or request.get("to_backup"):
        return "leave the zone" if request.get("servers") else "use the backup"
    share = request.get("weight_share")
    return f"weight {percent(share)}" if share else "drain"


def reports(documents: Sequence[ShownReport], services: int) -> RenderableType:
    """The reports on several services, out of this number."""
    more = services - len(documents)
    note = [plain(f"{counted(more, 'more service')}: iace report --service NAME")] if more else []
    texts = [text for document in documents for text in (*_report_lines(document), "")]
    lines = (line(text) if text.startswith(" ") else plain(text) for text in texts)
    return Group(*_totals(documents, more), *lines, *note)


def problem_report(document: ProblemReportFields) -> RenderableType:
    """The report on a system without services, such as a QECS cluster."""
    texts = list(_problem_lines(document["problems"])) or ["IACE reported no problem"]
    lines = (line(text) if text.startswith(" ") else plain(text) for text in texts)
    return Group(styled(f"Since {when(document, 'since')}", "bold"), *lines)


def _totals(documents: Sequence[ShownReport], more: int) -> Iterator[RenderableType]:
    """The incidents and the bad requests of these services together; there are `more` services."""
    periods = [document["totals"] for document in documents]
    if not periods:
        return
    incidents = sum(totals["incidents"] for totals in periods)
    count = counted(incidents, "incident") if incidents else "No incident"
    scope = counted(len(documents), "service") if len(documents) > 1 else documents[0]["service"] or "the service"
    scope = f"the first {scope}" if more else scope
    yield styled(f"{count} in {scope} since {when(documents[0], 'since')}", "bold")
    # A problem of IACE itself, or a cause that services share, is in the report on each of them.
    problems = {str(problem): problem for document in documents for problem in document.get("problems", ())}
    if problems:
        yield styled(problems_text([problem["severity"] for problem in problems.values()]), "bold")
    if rows := totals_rows(periods):
        table = new_table(*rows[0], right=rows[0][1:])
        for row in rows[1:]:
            table.add_row(*row)
        yield table
    yield from map(plain, totals_notes(periods))
    yield Text()


def _report_lines(document: ShownReport) -> Iterator[str]:
    service, mode = document["service"], document["mode"]
    yield f"{service}, since {when(document, 'since')}; {_configured_mode_text(document)}"
    yield ""
    yield from (f"Repeated: {repetition['text']}" for repetition in document.get("repetitions", ()))
    actions = list(_actions(document))
    lowered = [action for action, _ in actions if action.get("weight_share")]
    isolated = [action for action, _ in actions if not action.get("weight_share")]
    if isolated or not (document["isolated"] and document.get("repetitions")):
        yield f"IACE drained {_servers(isolated)}" + (":" if isolated else "")
    yield from (text for action, text in actions if not action.get("weight_share"))
    if lowered:
        yield f"It lowered the weight of {_servers(lowered)}:"
        yield from (text for action, text in actions if action.get("weight_share"))
    if zones := document.get("zones"):
        yield from ("It moved requests away from zones:", *map(_zone_line, zones))
    yield from _benefit_lines(document)
    if steps := document.get("repairs"):
        yield from ("It ran repairs:", *map(_repair_line, steps))
    yield from _problem_lines(document.get("problems", ()))
    if problem := document.get("problem"):
        yield f"At present: {problem}"
    if unseen := document.get("unseen"):
        yield f"There are no measurements of {counted(unseen, 'server')} at present, so more may be bad: iace doctor"
    if unjudged := document.get("unjudged"):
        yield f"Its servers cannot be judged at present: {unjudged}"
    if document["would_isolate"] or mode != "act":
        yield from _not_isolated_lines(document)


def _problem_lines(problems: Sequence[ReportedProblemFields]) -> Iterator[str]:
    """The reported problems, oldest first. Of too many, the latest critical ones and those of whole services stay."""
    if not problems:
        return
    yield f"{problems_text([problem['severity'] for problem in problems])}:"
    by_weight = sorted(
        problems, key=lambda problem: (problem["severity"] == CRITICAL, problem["about_kind"] != "server")
    )
    for problem in sorted(by_weight[-PROBLEMS_LISTED:], key=lambda problem: problem["at"]):
        end = f"until {when(problem, 'until')}" if problem["until"] else "not ended"
        yield f"  {', '.join(problem['alerts'])} from {when(problem, 'at')}, {end}: {problem['text']}"
    if len(problems) > PROBLEMS_LISTED:
        yield f"  and {len(problems) - PROBLEMS_LISTED} more: iace report --html FILE"


def _not_isolated_lines(document: ShownReport) -> Iterator[str]:
    """The bad servers that IACE was not allowed or able to isolate, and what that cost."""
    service = document["service"]
    mode = document["mode"]
    would_isolate = document["would_isolate"]
    servers = _servers(would_isolate) + (":" if would_isolate else "")
    only_observes = document.get("only_observes", mode != "act")
    if only_observes:
        yield f"If it had been allowed to act, it would have drained {servers}"
    else:
        yield f"For a time, it could not take action on {servers}"
    if not would_isolate:
        return
    for isolation in would_isolate:
        requests = f"{counted(round(isolation['requests']), 'bad request')} avoidable"
        reason = isolation["reason"] or "the reason is no longer known"
        share = isolation.get("weight_share")
        lower = f", only by a weight of {percent(share)}" if share else ""
        yield f"  {isolation['node']} from {when(isolation, 'from')}{lower}: {requests}; {reason}"
    yield ""
    healthy = document["healthy"]
    spared = counted(round(document["avoidable_requests"]), "bad request")
    yield f"{'This' if only_observes else 'Acting at once'} would have spared clients {spared}."
    if healthy:
        yield f"For these servers it would have gained hardly anything, and they are not bad now: {', '.join(healthy)}."
    elif only_observes:
        yield "It would have drained no healthy server: each had more bad requests than its peers, or is still bad."
    if mode != "act" and not healthy:
        yield f'To let IACE act: set mode = "act" below [services."{service}"] in the configuration, then: iace reload'


def _repair_line(step: RepairStepFields) -> str:
    parts = [f"helped {step['helped']} of {counted(step['runs'], 'time')}"]
    if step["not_helped"]:
        parts.append(f"did not help {times(step['not_helped'])}")
    if step["lasted_s"] is not None:
        parts.append(f"the fault came back {times(step['relapses'])}, after a median of {duration(step['lasted_s'])}")
    if step["lasting_s"] is not None:
        parts.append(
            f"{step['helped'] - step['relapses']} still holding, for a median of {duration(step['lasting_s'])}"
        )
    return f"  step {step['step']} ({step['program']}): {'; '.join(parts)}"


def _zone_line(shift: ZoneShiftFields) -> str:
    return f"  {shift['zone']} from {when(shift, 'at')}{by_hand(shift['by'])}: {shift['reason']}"


def _actions(document: ShownReport) -> Iterator[tuple[IsolationFields, str]]:
    """The isolations with their lines. One line stands for an incident or a repetition, except for news."""
    isolations = document["isolated"]
    lines = dict(enumerate(map(_action_line, isolations)))
    repeated = {number for repetition in document.get("repetitions", ()) for number in repetition["incidents"]}
    for number, incident in enumerate(document.get("incidents", ())):
        indices = incident["isolations"]
        if number in repeated:
            for index in indices:
                if isolations[index]["by"] == POLICY and not _has_failed(isolations[index]):
                    lines.pop(index, None)
            continue
        if len(indices) > 1:
            end = f"until {when(incident, 'until')}" if incident["until"] else "which goes on"
            lines[indices[0]] += f"; one incident with {len(indices)} isolations, {end}"
        for index in indices[1:]:
            if _is_repetition(isolations[index], isolations[indices[0]]):
                lines.pop(index, None)
    return ((isolations[index], text) for index, text in lines.items())


def _has_failed(isolation: IsolationFields) -> bool:
    return isolation["helped"] is False or "harm" in isolation


def _is_repetition(isolation: IsolationFields, first: IsolationFields) -> bool:
    """Whether an isolation is of the same kind as an earlier one, and has no other verdict."""
    is_same_kind = isolation["by"] == first["by"] and bool(isolation["weight_share"]) == bool(first["weight_share"])
    return is_same_kind and isolation["helped"] in (None, first["helped"]) and "harm" not in isolation


def _action_line(isolation: IsolationFields) -> str:
    weight_share = isolation.get("weight_share")
    share = f" got {percent(weight_share)} of its requests" if weight_share else ""
    helped = {True: "; that helped", False: "; that did not help", None: ""}[isolation.get("helped")]
    if "harm" in isolation and isolation.get("helped"):
        helped += f", until IACE undid it for an overload at {when(isolation, 'undone_at')}: {isolation['harm']}"
    elif "harm" in isolation:
        helped = f"; users fared worse, so IACE undid it at {when(isolation, 'undone_at')}: {isolation['harm']}"
    return (
        f"  {isolation['node']}{share} from {when(isolation, 'at')}{by_hand(isolation['by'])}: "
        f"{isolation['reason']}{helped}"
    )


def _benefit_lines(document: ShownReport) -> Iterator[str]:
    """What the isolations have gained, how often operators undid them, and which ones a limit prevented."""
    repairs = document.get("repairs", [])
    if avoided := document.get("avoided"):
        if spared := spared_at_servers(avoided):
            yield f"Bad requests that this spared clients: {named(spared)}"
    elif document.get("isolated") and not any(action.get("helped") for action in (*document["isolated"], *repairs)):
        yield "The service as a whole has shown no benefit of that so far"
    if harmful := [
        isolation for isolation in document.get("isolated", ()) if "harm" in isolation and not isolation.get("helped")
    ]:
        yield f"Users fared worse after {len(harmful)} of {counted(len(document['isolated']), 'isolation')}"
    if (undone := document.get("undone")) and undone["of"]:
        share = f"{undone['times']} of {counted(undone['of'], 'isolation')}"
        yield f"Operators undid {share} within {duration(undone['within_s'])}" + (
            ":" if undone["times"] else ", so far"
        )
        yield from (f"  {times(cause['times'])}: {cause['reason']}" for cause in undone["reasons"])
    if blocked := document.get("kept_in_service"):
        yield f"A limit kept {_servers(blocked)} in service that looked bad:"
        yield from (f"  {refusal['node']} at {when(refusal, 'at')}: {refusal['reason']}" for refusal in blocked)


def _servers(items: Sequence[IsolationFields | KeptFields | WouldIsolateFields]) -> str:
    return counted(len({action["node"] for action in items}), "server") if items else "no server"


def mode_text(service: ServiceFields) -> str:
    """What IACE does about a bad server of the service at present."""
    mode = str(service["mode"])
    if service.get("too_few") and mode != "observe":
        return f"mode {mode}, without effect: with {counted(int(service['nodes']), 'server')} IACE drains none"
    return _configured_mode_text(service)


def _configured_mode_text(service: ServiceFields | ServiceReportFields) -> str:
    mode = str(service["mode"])
    if service.get("inactive"):
        return f"mode {mode}, without effect at present: {service['inactive']}"
    return f"mode {mode}: {_MODES.get(mode, '')}"


def actor(author: object) -> str:
    """Who has done something: IACE, or an operator."""
    return "IACE" if author == POLICY else str(author)


def clusters(ranked: Sequence[ClusterFields], system: str) -> RenderableType:
    """A table of clusters or groups, the worst first."""
    if not ranked:
        return Text(f"there are no {vocabulary(system).node}s")
    terms = vocabulary(system)
    gravity = [terms.gravity] if terms.gravity else []
    texts: dict[str, list[str | None]] = {
        f"worst {terms.node}s": [", ".join(cluster.get("worst_nodes") or ()) for cluster in ranked],
        "why": [cluster.get("reason") if cluster.get("at_fault") else None for cluster in ranked],
    }
    texts = {title: column for title, column in texts.items() if any(column)}
    numbers = (f"{terms.node}s", "out", "bad", "no data", *gravity)
    table = new_table(terms.group, *numbers, *texts, flowing=(terms.group, *texts), right=numbers)
    for row, cluster in enumerate(ranked):
        counts = (cluster.get("nodes", ""), cluster.get("out", ""), cluster.get("bad", ""), cluster.get("unseen", ""))
        table.add_row(
            styled(cluster.get("cluster"), "bold red" if cluster.get("at_fault") else ""),
            *map(str, counts),
            *(number(cluster.get("gravity"), "{:.2f}") for _ in gravity),
            *(plain(column[row]) for column in texts.values()),
        )
    return table


def new_table(*columns: str, flowing: Sequence[str] = _FLOWING, right: Sequence[str] = ()) -> Table:
    """An empty table; `flowing` names the columns that may wrap, `right` those of numbers."""
    table = FittedTable(optional=[column for column in _OPTIONAL if column in columns[1:]])
    for column in columns:
        table.add_column(column, no_wrap=column not in flowing, justify="right" if column in right else "left")
    return table


def line(text: str, style: str = "", *, indent: int = 2) -> RenderableType:
    """An indented text."""
    return Padding.indent(styled(text, style), indent)


def section(title: str, texts: Iterable[str]) -> list[RenderableType]:
    """Lines below a title; nothing without lines."""
    lines = [line(text) for text in texts]
    return [Text(title, "bold"), *lines] if lines else []


def styled(text: object, style: str = "") -> Text:
    """Text without markup, control characters and line ends."""
    return Text(printable(str(text)), style)


def plain(value: object) -> Text:
    """Text without markup and control characters."""
    return Text("" if value is None else visible(str(value)))


def number(value: object, style: str = "") -> str:
    """A number, by default with four digits; "unknown" for anything else."""
    if not isinstance(value, int | float):
        return "unknown"
    return style.format(value) if style else quantity(float(value))


def past(unix_s: float) -> str:
    """A time in the past, with its age. The daemon's clock may be slightly ahead of this machine's."""
    now_s = time.time()
    return date_time_and_age(min(unix_s, now_s), now_s)


def when(record: Mapping[str, object], name: TimeField) -> str:
    """The time in the field `name`, with its age; in plant seconds if there is no time of day."""
    value = record.get(name)
    plant_s = record.get(f"{name}_s")
    if isinstance(value, str):
        return past(unix_time(value)) if name in _PAST else date_time_and_age(unix_time(value), time.time())
    return moment(round(plant_s)) if isinstance(plant_s, int | float) else "?"
