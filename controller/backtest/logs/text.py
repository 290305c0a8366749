"""Formats the backtest of a log as text: first the answer, then the servers, then the proof."""

import math
from collections.abc import Iterator, Sequence
from itertools import pairwise
from textwrap import fill

from controller.backtest.backtest import comparison_lines, span_text
from controller.backtest.documents import Backtest, LogFields, LogFinding, LogServer, RequestFigures, Results
from controller.backtest.logs.document import REQUESTS_MIN, UNREAD_MAX, reading_text, with_reactions
from controller.backtest.logs.incidents import Scope
from controller.readers.logs.masking import HIDDEN
from controller.replay.outcome import Outcome
from controller.replay.shadow_governor import NO_DATA, OutPeriod, periods_out
from controller.runtime.terminal import terminal_width
from controller.views.report.event_text import because, named, times, visible
from controller.views.report.rules_page import Preface
from metrics.fleet.detector.hypotheses import HYPOTHESES, SLOW_TIMES
from metrics.fleet.detector.scores import SUSPECT_NATS
from metrics.fleet.model import nats_between
from metrics.fleet.requests.faults import FaultKind, milliseconds
from metrics.number_text import counted, moment, percent
from metrics.time_text import duration
from state.nodes.guards.guards import Guard

WIDTH = 120
FINDINGS_SHOWN, SERVERS_SHOWN, NOTES_SHOWN, UNREAD_SHOWN = 3, 12, 5, 3
SERVERS_ON_PAGE = 200
NAME_MAX = 40
TAIL_TIMES = 2.0  # the peers' p99, from which that of a server is mentioned
ROUNDING_MS = 1.0
LAG_S = 15.0  # by which an action may follow the last bad request
SMALL_FAULT_S = max(hypothesis.lasts_s for hypothesis in HYPOTHESES if math.isfinite(hypothesis.lasts_s))


class _Verbatim(str):
    """A line that is not wrapped: a row of a table, or text to be copied."""

    __slots__ = ()


def log_text(document: Backtest) -> str:
    """The backtest of a log for a terminal. No character of the log can control it."""
    width, lines = terminal_width(WIDTH), []
    for line in _lines(document):
        text, indent = visible(line), " " * (len(line) - len(line.lstrip()) + 2)
        if not isinstance(line, _Verbatim):
            text = text.replace(" %", "\0%")  # a number stays on the line of its unit
            text = fill(text, width, subsequent_indent=indent, break_on_hyphens=False, break_long_words=False)
        lines.append(text.replace("\0", " "))
    return "\n".join(lines) + "\n"


def log_section(document: Results) -> Preface:
    """The same answer, table and proof as a part of a page."""
    findings, (lead, *further_lines) = document["log"]["findings"], answer_lines(document)
    rows, lines = server_rows(document, SERVERS_ON_PAGE), findings[0]["lines"] if findings else []
    return Preface(lead, [*further_lines, *_notes(document)], rows, lines)


def answer_lines(document: Results) -> Iterator[str]:
    """Whether it is a server, a route, a client or everything; since when, and at what cost."""
    log = document["log"]
    if log["findings"]:
        first, *further_findings = log["findings"]
        yield f"It is {_subject(first, document)}: {first['text']}."
        yield from _details(first, document)
        for previous, other in pairwise([first, *further_findings[:FINDINGS_SHOWN]]):
            yield f"{_further_subject(other, previous, document)}: {other['text']}."
            yield from _details(other, document)
        if brief_findings := further_findings[FINDINGS_SHOWN:]:
            yield f"{counted(len(brief_findings), 'further finding')}:"
            yield from (_Verbatim(_brief(finding, document)) for finding in brief_findings)
    elif log["no_verdict"] is None:
        yield _without_findings(log)
    if log["no_verdict"] is not None:
        yield f"No verdict on servers: {log['no_verdict']}."
        if log["requests"] and not log["findings"] and document["recording"]["used_share"] >= 1.0 - UNREAD_MAX:
            yield "No route or client stands out."
    if log["requests"] and "slow" not in document["recording"]["metrics"]:
        yield "The log has no durations, so it cannot show slowness."


def _brief(finding: LogFinding, document: Results) -> str:
    """A finding in one line."""
    span = span_text(finding["since_s"], finding["until_s"], moment)
    return f"  From {span}, {_subject(finding, document)}: {finding['text']}."


def _details(finding: LogFinding, document: Results) -> Iterator[str]:
    """The period and the cost of a finding, an example of its pattern, and what IACE would have done."""
    yield f"  {_when(finding)}. {_cost(finding)}".rstrip()
    example = finding.get("example", finding)
    if example is not finding:
        server = f" at {example['server']}" if len(_servers_of(finding)) > 1 else ""
        is_whole = (example["since_s"], example["until_s"]) == (finding["since_s"], finding["until_s"])
        span = "" if is_whole else f", from {span_text(example['since_s'], example['until_s'], moment)}"
        yield f"  For example{server}{span}: {example['text']}."
    if finding in with_reactions(document["log"]["findings"]):
        yield f"  {_reaction(example, document)}"


def _servers_of(finding: LogFinding) -> set[str | None]:
    return {part["server"] for part in finding.get("parts", [finding])}


def server_rows(document: Results, limit: int) -> list[list[str]]:
    """A table of the servers beside their peers, with its headings; those of the findings come first."""
    findings = document["log"]["findings"][::-1]
    rank = {
        name: -position - 1
        for position, finding in enumerate(findings)
        for name in (finding["service"], *_servers_of(finding))
    }
    servers = sorted(
        document["log"]["servers"],
        key=lambda server: (
            rank.get(server["service"], 0),
            server["service"],
            rank.get(server["server"], 0),
            server["server"],
        ),
    )
    rows = [["server", "requests", "errors", "peers", "4xx", "peers", "median", "peers", "p99", "peers"]]
    for server in servers[:limit]:
        sides: tuple[RequestFigures, ...] = (server, server["peers"])
        name = server["server"]
        shares = [(figures["errors"], figures["requests"]) for figures in sides] + [
            (figures["rejected"], figures["requests"]) for figures in sides
        ]
        durations_ms = [figures["median_ms"] for figures in sides] + [figures["p99_ms"] for figures in sides]
        cells = [percent(bad / requests) if requests else "-" for bad, requests in shares]
        cells += ["-" if duration_ms is None else milliseconds(duration_ms) for duration_ms in durations_ms]
        name = name if len(name) <= NAME_MAX else f"…{name[1 - NAME_MAX :]}"
        rows.append(
            [
                name + " !" * server["has_fault"],
                f"{server['requests']:,}",
                *(cell.replace("under ", "<") for cell in cells),
            ]
        )
    return rows


def _lines(document: Backtest) -> Iterator[str]:
    log, recording = document["log"], document["recording"]
    span = f", {span_text(recording['first_s'], recording['last_s'], moment)}" if log["requests"] else ""
    formats = f" ({named(log['formats'])})" if log["formats"] else ""
    requests = "1 request" if log["requests"] == 1 else f"{log['requests']:,} requests"
    yield f"{recording['source']}{formats}: {requests}, {counted(recording['nodes'], 'server')}{span}"
    if log["formats"]:
        yield f"Read as: {reading_text(log['read_as'])}."
    yield ""
    yield from answer_lines(document)
    for remedy in log["remedies"]:
        yield from ("", remedy["text"] + (":" if remedy["lines"] else "."))
        yield from (_Verbatim(f"    {line}") for line in remedy["lines"])
    if log["servers"]:
        yield from ("", *_table(document))
    if log["findings"] and log["findings"][0]["lines"]:
        yield from ("", f"From the log, with {HIDDEN} for what may be private:")
        yield from (_Verbatim(f"  {line}") for line in log["findings"][0]["lines"])
    if notes := list(_notes(document)):
        yield from ("", *notes)
    for request in document["at"]:
        suspects = [f"  {suspect['node']}: {suspect['why'][0]['text']}" for suspect in request["suspects"]]
        yield from ("", f"suspects at {moment(request['at_s'])}:", *(suspects or ["  no server"]))
    if document["comparison"] is not None:
        yield from ("", *map(_Verbatim, comparison_lines(document["comparison"])))


def _without_findings(log: LogFields) -> str:
    """Return the answer if nothing is proven. It must agree with the table of the servers."""
    differences = {server["server"]: text for server in log["servers"] if (text := _difference(server))}
    if not differences:
        servers = counted(log["judged_servers"], "server")
        return (
            f"Nothing stands out. Of {servers}, none is clearly worse than its peers, "
            "and no route or client has a problem."
        )
    first, *other_servers = differences
    also = f" See also {named(other_servers)}." if other_servers else ""
    return (
        f"No fault is confirmed, but {first} differs from its peers: {differences[first]}.{also} "
        "The difference may be small or brief, or come from other routes or clients. IACE would drain no server."
    )


def _difference(server: LogServer) -> str:
    """Describe a figure in a server's row of the table that is clearly worse than its peers'; "" without one."""
    peers = server["peers"]
    requests = min(server["requests"], peers["requests"])
    if requests < REQUESTS_MIN:
        return ""
    for name, bad, peers_bad in (
        ("errors", server["errors"], peers["errors"]),
        ("4xx", server["rejected"], peers["rejected"]),
    ):
        share = bad / server["requests"]
        peers_share = peers_bad / peers["requests"]
        nats = nats_between(bad, server["requests"], peers_bad, peers["requests"])
        if share > SLOW_TIMES * peers_share and nats >= SUSPECT_NATS:
            return f"{name} {percent(share)}, peers {percent(peers_share)}"
    for name, took_ms, peers_ms, factor in (
        ("median", server["median_ms"], peers["median_ms"], SLOW_TIMES),
        ("p99", server["p99_ms"], peers["p99_ms"], TAIL_TIMES),
    ):
        if took_ms is not None and peers_ms is not None and took_ms > factor * peers_ms + ROUNDING_MS:
            return f"{name} {milliseconds(took_ms)}, peers {milliseconds(peers_ms)}"
    return ""


def _subject(finding: LogFinding, document: Results) -> str:
    has_several = len(document["recording"]["services"]) > 1 and finding["service"]
    service = f" of {finding['service']}" if has_several else ""
    in_service = f" in {finding['service']}" if has_several else ""
    if len(_servers_of(finding)) > 1:
        return f"a pattern{in_service}"
    return {
        Scope.SERVER: f"a server, {finding['server']}",
        Scope.ROUTE: f"a route{service}, {finding['route']}",
        Scope.CLIENT: f"a client{service}",
        Scope.EVERYTHING: f"everything{in_service}",
        Scope.UNKNOWN: f"either a server or everything{in_service}",
    }[Scope(finding["scope"])]


def _further_subject(finding: LogFinding, previous: LogFinding, document: Results) -> str:
    if finding["server"] is None or len(_servers_of(finding) | _servers_of(previous)) > 1:
        return f"Also {_subject(finding, document)}"
    return (
        "The same server was also slow"
        if FaultKind(finding["kind"]).is_slowness
        else "The same server had another fault"
    )


def _when(finding: LogFinding) -> str:
    since_s, until_s = finding["since_s"], finding["until_s"]
    if "parts" in finding:
        span = f"Since {moment(since_s)}" if finding["lasts"] else f"From {span_text(since_s, until_s, moment)}"
        return span if "pattern" in finding else f"{span}, with pauses"
    if finding["lasts"]:
        return f"Since {moment(since_s)}, for {duration(until_s - since_s)} until the end of the log"
    return f"From {span_text(since_s, until_s, moment)}, for {duration(until_s - since_s)}"


def _cost(finding: LogFinding) -> str:
    kind, bad = FaultKind(finding["kind"]), finding["bad"]
    if not bad:
        return ""
    if kind.is_slowness and not finding["is_proven"]:
        return f"That slowed {bad:,} requests."
    of_total = f" of {finding['requests']:,}" if finding["requests"] else ""
    retried = f"; the balancer tried {finding['retried']:,} of them again" if finding["retried"] else ""
    meaning = f"did not fail, but took over {finding['slow_above']}" if finding["slow_above"] else kind.meaning
    return f"{bad:,}{of_total} requests {meaning}{retried}."


def _reaction(finding: LogFinding, document: Results) -> str:
    """What IACE would have done about a finding."""
    if finding["scope"] != Scope.SERVER:
        return _reaction_without_server(finding, document)
    if not finding["is_proven"]:
        return "That is too brief, or not clear enough, for IACE to drain it."
    outcome = document["configurations"][0]
    server = finding["server"] or ""
    periods = periods_out(outcome["decisions"]).get(server, ())
    during = [period for period in periods if finding["since_s"] <= period.from_s <= finding["until_s"] + LAG_S]
    if during:
        return _actions(during, finding["since_s"])
    for period in periods:
        if period.from_s < finding["since_s"] < period.until_s:
            return f"IACE would already have {_action(period)} for an earlier fault."
    return f"IACE would not have drained it: {_why_not_drained(finding, outcome)}."


def _actions(periods: Sequence[OutPeriod], since_s: float) -> str:
    """Describe the actions against one fault. The steps after a lower weight depend on the peers' reaction."""
    first = periods[0]
    text = f"IACE would have {_action(first)} after {duration(round(first.from_s - since_s))}"
    if (share := first.intent.get("weight_share")) is not None:
        return f"{text}, to {percent(share)} at first."
    again = [period for before, period in pairwise(periods) if before.until_s < period.from_s]
    if not again:
        return f"{text}."
    how_often = "each time" if len(again) > 1 else "again"
    actions = " or ".join(sorted(set(map(_action, again))))
    return f"{text}, readmitted it on probation {times(len(again))}, and {actions} {how_often}."


def _action(period: OutPeriod) -> str:
    return "lowered its weight" if "weight_share" in period.intent else "drained it"


def _reaction_without_server(finding: LogFinding, document: Results) -> str:
    """Say that no drain would help, unless the table has a server that is worse than its peers."""
    has_servers = finding["scope"] != Scope.UNKNOWN and document["recording"]["nodes"]
    if not has_servers:
        return _ANY_SERVER
    if any(server["has_fault"] or _difference(server) for server in document["log"]["servers"]):
        return "IACE would drain no server for this."
    return "Draining a server would not help."


def _why_not_drained(finding: LogFinding, outcome: Outcome) -> str:
    """Why a server with a proven fault stays in service."""
    excuses = [
        period
        for period in outcome.get("tolerated", ())
        if period["node"] == finding["server"]
        and period["since_s"] <= finding["until_s"] + LAG_S
        and period["until_s"] >= finding["since_s"]
    ]
    for refusal in outcome["withheld"]:
        is_excused = excuses and (
            refusal["guard"] == Guard.OBSERVE_ONLY or refusal["first_s"] <= excuses[-1]["until_s"]
        )
        is_relevant = refusal["subject"] == finding["server"] and refusal["first_s"] <= finding["until_s"] + LAG_S
        if is_relevant and refusal["rule"] == "isolate" and not is_excused:
            return because(refusal["guard"], refusal["observed"], refusal["limit"], refusal["servers"])
    if excuses:
        return excuses[-1]["reason"]
    return f"the {'log' if finding['lasts'] else 'fault'} ended before IACE would have acted"


_ANY_SERVER = "This log cannot show whether one server caused it."


def _table(document: Results) -> Iterator[str]:
    rows, servers = server_rows(document, SERVERS_SHOWN), document["log"]["servers"]
    first, *widths = (max(map(len, column)) for column in zip(*rows, strict=True))
    for name, *cells in rows:
        yield _Verbatim("  ".join([name.ljust(first), *map(str.rjust, cells, widths, strict=True)]))
    left_out = len(servers) - SERVERS_SHOWN
    more = f" {left_out:,} more servers: see --format json." if left_out > 0 else ""
    marked = " ! marks a fault." if any(server["has_fault"] for server in servers) else ""
    legend = "Figures are of the whole log, and durations those of good answers; p99 is the 99th percentile."
    yield f"{legend}{marked}{more}"


def _notes(document: Results) -> Iterator[str]:
    log, recording, outcome = document["log"], document["recording"], document["configurations"][0]
    lines = log["lines"]
    if unread := lines["unread"]:
        total = lines["read"] + lines["duplicates"] + lines["ignored"] + unread
        yield f"{unread:,} of {total:,} lines could not be read, such as:"
        for line in log["unread_lines"][:UNREAD_SHOWN]:
            yield _Verbatim(f"  {line['source'] or 'line'}:{line['number']}: {line['text']}")
    by_reason: dict[str, list[str]] = {}
    for node, reason in outcome["no_verdict"].items():
        by_reason.setdefault(reason, []).append(node)
    for reason, nodes in by_reason.items() if log["judged_servers"] else ():
        if reason != NO_DATA:
            yield f"No verdict on {named(nodes)}: {reason}."
    if silent := outcome["unseen"]:
        last_s = silent[0]["last_s"]
        since = f" since {moment(last_s)}" if len(silent) == 1 and last_s is not None else " at the end"
        yield f"No requests{since}, so removed, down or hanging: {named([server['node'] for server in silent])}."
    if log["answer"] == "nothing" and recording["last_s"] - recording["first_s"] < SMALL_FAULT_S:
        yield f"This log is too short to show small differences, which must last {duration(SMALL_FAULT_S)}."
    yield from map(_sentence, recording["notes"][:NOTES_SHOWN])
    yield from map(_sentence, log["advice"])


def _sentence(text: str) -> str:
    is_word = text.partition(" ")[0].isalpha()  # and not the name of a file or a column
    return f"{text[:1].upper() if is_word else text[:1]}{text[1:].removesuffix('.')}."
