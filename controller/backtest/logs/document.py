"""Turns what was kept of a log into the JSON document of a backtest; `LogFields` describes its field `log`."""

import math
from collections.abc import Iterator, Mapping, Sequence

import numpy as np

from controller.backtest.backtest import PEERS, names_of_servers, span_text
from controller.backtest.documents import LogFields, LogFinding, LogServer, RecordingFields, RequestFigures, Results
from controller.backtest.logs.incidents import Incident, Scope, find_incidents
from controller.backtest.logs.membership import changes_before, in_service_until_s
from controller.backtest.logs.past import LogPast
from controller.backtest.logs.reading import PAUSE_MAX_S
from controller.backtest.logs.repeats import Course, joined_findings
from controller.backtest.logs.replay import LogReplay
from controller.backtest.logs.sums import By, Sum, quantile_ms
from controller.backtest.logs.unknown_tries import UNKNOWN_ENDS
from controller.backtest.repeats import utc_offset_in
from controller.readers.logs.requests import Format, LineCounts, Names
from controller.replay.outcome import Suspect, SuspectsAt, Unseen
from controller.replay.shadow_governor import NO_DATA
from metrics.errors import BadDataError
from metrics.findings import SHOWN_CRITICAL
from metrics.fleet.requests.faults import ALL_ROUTES, Fault, FaultKind, milliseconds
from metrics.fleet.requests.table import Answer, Integers
from metrics.number_text import moment, percent
from metrics.observation import Floats

REQUESTS_MIN = 30  # of a server and of its peers, below which nothing shows that it is healthy
SLOW_HARM = 0.1  # of a slow request, relative to a failed one
UNREAD_MAX = 0.02  # share of the lines from which there is no all-clear
REACTION_MAX_S = 60.0  # after the end of a fault, until which the daemon may act on it
SHOWN_MIN_MS = 0.1
READ_AS = ("server", "service", "time", "duration")
NOT_APPLIED = (
    "A log cannot show how the other servers would have reacted to an isolation.",
    "The limit on isolations in all services together is not applied.",
    "The balancer is taken to have equal weights, and no health checks.",
    "A hang counts from its silence. The daemon waits for timeouts if its balancer does not show the hang.",
)
ALONE = "the only server of its service"
TOO_FEW = f"fewer than {REQUESTS_MIN} requests to compare with its peers'"
_AT_DETECTION = ", at the time of detection"  # a slow tail's figures are; others are those of the whole fault
_BY_UPSTREAMS = "add --as nginx=FILE with their upstreams"
# How to tell the services of a log apart, by the name of its format.
_NAMING_SERVICES = {
    "nginx": f". If they form several, {_BY_UPSTREAMS}",
    "nginx-stream": f". If they form several, {_BY_UPSTREAMS}",
    "common": f". If they form several and nginx wrote the log, {_BY_UPSTREAMS}",
    "table": ". If they form several, add --as service=COLUMN",
}
_SYMPTOMS = {Sum.FAILED: FaultKind.ERRORS, Sum.REJECTED: FaultKind.REJECTED, Sum.LOG_MS: FaultKind.SLOW}


def document_of(
    past: LogPast,
    lines: LineCounts,
    source: str,
    replays: Mapping[str, LogReplay],
    at_s: Sequence[float],
    *,
    only_text: bool = False,
    zone: str | None = None,
) -> Results:
    """The parts of a backtest's document; `BadDataError` if a time in `at_s` is outside the log.

    With `only_text` it has only the decisions that `log_text` reports for one configuration. Scheduled jobs may
    follow the time zone `zone`, by default this machine's.
    """
    incidents = find_incidents(past, may_lack_servers=not all(log_format.names_servers for log_format in lines.formats))
    faults = list(_after_silences(past.faults))
    times = [*_server_findings(past, faults), *(_incident_finding(past, incident) for incident in incidents)]
    courses = [*_courses(past, faults), *(Course([(incident.since_s, incident.until_s)]) for incident in incidents)]
    findings = list(joined_findings(times, courses, past.last_s, utc_offset_in(zone)))
    findings.sort(key=lambda finding: (-_harm(finding), not finding["is_proven"], finding["since_s"]))
    nodes, no_verdict, used = past.nodes(), _unjudged(past), past.used_servers()
    unseen: list[Unseen] = [
        {"node": nodes[server], "last_s": float(past.servers.last_s[server])} for server in _silent_at_end(past)
    ]
    bad_at_end = sorted(
        {finding["server"] for finding in times if finding["server"] and finding["is_proven"] and finding["lasts"]}
    )
    notes = list(lines.notes)
    if past.late:
        notes.append(f"{past.late:,} requests were too far out of order to be compared")
    if past.is_rewound and past.backlog.sample and past.faults:
        notes.append("the files overlap and are too long to merge, so IACE's reaction may rest on only one")
    if lines.unknown:
        notes.append(f"the log does not tell how {lines.unknown:,} requests ended, so they count for no server")
    services = [past.names.services[past.names.servers[server].service] for server in used]
    formats = sorted(lines.formats, key=lambda log_format: -lines.formats[log_format])
    recording: RecordingFields = {
        "source": source,
        "rows": lines.read,
        "bad_rows": lines.unread,
        "used_share": 1.0 - lines.unread / max(lines.read + lines.duplicates + lines.unread, 1),
        "first_s": past.first_s if past.requests else 0.0,
        "last_s": past.last_s if past.requests else 0.0,
        "ticks": math.ceil(past.last_s) - math.floor(past.first_s) if past.requests else 0,
        "step_s": 1.0,
        "nodes": len(used),
        "services": sorted(set(services) - {""}),
        "names": names_of_servers([nodes[server] for server in used], services),
        "metrics": ["errors", "slow"] if any(log_format.has_durations for log_format in lines.formats) else ["errors"],
        "evidence": PEERS,
        "notes": notes,
        "kpis": [],
        "bad": [],
        "ignored": [],
        "counters": [],
    }
    judged_count = len(used) - sum(reason != NO_DATA for reason in no_verdict.values())
    problem = _no_verdict(past, recording, judged_count, has_fault=bool(past.faults))
    if problem is None and past.doubtful and not past.faults:
        problem = f"{nodes[past.doubtful[0]]} may be bad: {UNKNOWN_ENDS}"
    log: LogFields = {
        "answer": findings[0]["scope"] if findings else "unknown" if problem else "nothing",
        "no_verdict": problem,
        "requests": past.requests,
        "judged_servers": judged_count,
        "findings": findings,
        "servers": list(_server_rows(past)),
        "formats": [*dict.fromkeys(log_format.title for log_format in formats)],
        "read_as": read_as(lines, past.names),
        "advice": [
            *dict.fromkeys(
                [
                    *_advice_on_services(services, formats),
                    *(text for log_format in formats for text in log_format.advice),
                ]
            )
        ],
        "lines": {"read": lines.read, "duplicates": lines.duplicates, "ignored": lines.ignored, "unread": lines.unread},
        "unread_lines": [
            {"source": line.source, "number": line.number, "text": line.text} for line in lines.unread_samples
        ],
        "remedies": [
            {"text": log_format.remedy, "lines": list(log_format.lines_to_add)}
            for log_format in lines.formats
            if log_format.remedy
        ],
    }
    replayed = {finding["service"] for finding in with_reactions(findings)} if only_text else None
    until_s = _end_of_reactions(past, with_reactions(findings)) if only_text else math.inf
    return {
        "recording": recording,
        "not_applied": list(NOT_APPLIED),
        "at": [_suspects(past, moment_s) for moment_s in at_s],
        "configurations": [
            {
                "name": name,
                **replay.finish(past, replayed, until_s),
                "unseen": unseen,
                "no_verdict": no_verdict,
                "bad_at_end": bad_at_end,
            }
            for name, replay in replays.items()
        ],
        "log": log,
    }


def with_reactions(findings: Sequence[LogFinding]) -> list[LogFinding]:
    """Return the findings of which the text says what IACE would have done: the first, and the first proven one."""
    return [*findings[:1], *[finding for finding in findings if finding["is_proven"]][:1]]


def read_as(lines: LineCounts, names: Names) -> dict[str, str | None]:
    """The field from which the server, the service, the time and the duration of most lines were read, or None."""
    reading = max(lines.formats, key=lines.formats.__getitem__).reading if lines.formats else {}
    has_services = any(names.services[server.service] for server in names.servers)
    return {name: reading.get(name) if has_services or name != "service" else None for name in READ_AS}


def reading_text(sources: Mapping[str, str | None]) -> str:
    """The result of `read_as` in words."""
    return ", ".join(f"{name} from {source}" if source else f"no {name}" for name, source in sources.items())


def _end_of_reactions(past: LogPast, findings: Sequence[LogFinding]) -> float:
    """Return the time by which the daemon has reacted to these findings; for a pattern, to its example."""
    end_times = (finding.get("example", finding)["until_s"] for finding in findings if finding["is_proven"])
    return max(end_times, default=past.first_s) + REACTION_MAX_S


def _advice_on_services(services: Sequence[str], formats: Sequence[Format]) -> Iterator[str]:
    """Say so if servers, each of which has an entry in `services`, were compared although the log names no service."""
    if (count := services.count("")) > 1:
        remedy = _NAMING_SERVICES.get(formats[0].name, "")
        yield f"The log names no service for {count:,} servers, so they are compared as one service{remedy}"


def _no_verdict(past: LogPast, recording: RecordingFields, judged_count: int, *, has_fault: bool) -> str | None:
    """Why the log does not show whether a server is bad; a proven fault stands although some lines are missing."""
    unread, late = 1.0 - recording["used_share"], past.late / max(past.requests, 1)
    if has_fault:
        return None
    if unread > UNREAD_MAX:
        return f"{percent(unread)} of the lines could not be read, and they may show a fault"
    if not recording["nodes"]:
        return "the log does not say which server answered" if past.requests else "no request is left to judge"
    if late > UNREAD_MAX:
        return f"{percent(late)} of the requests are out of order: sort the log by time"
    if not judged_count and np.bincount(past.service_of()[past.used_servers()]).max() == 1:
        return "no service has two servers that could be compared"
    return (
        None
        if judged_count
        else f"too little traffic: no server has {REQUESTS_MIN} requests to compare with its peers'"
    )


def _unjudged(past: LogPast) -> dict[str, str]:
    """The servers on which there is no verdict, each with the reason."""
    nodes, used, faulty = past.nodes(), past.used_servers(), {fault.server for fault in past.faults}
    service_of = past.service_of()
    sizes = np.bincount(service_of[used])
    reasons = {server: NO_DATA for server in _silent_at_end(past) if server not in faulty}
    for server in used:
        if server not in faulty and past.compared[server] < REQUESTS_MIN:
            reasons[server] = ALONE if sizes[service_of[server]] == 1 else TOO_FEW
    reasons |= {server: UNKNOWN_ENDS for server in past.doubtful if server not in faulty}
    return {nodes[server]: reason for server, reason in sorted(reasons.items())}


def _silent_at_end(past: LogPast) -> list[int]:
    """The servers that have stopped answering while their service went on."""
    service_of, until_s = past.service_of(), in_service_until_s(past.servers)
    last_s = _last_s_by_service(past)
    silent = {server for server in past.used_servers() if until_s[server] < last_s[service_of[server]]}
    return sorted({server for server in silent if past.compared[server] >= REQUESTS_MIN} | {*past.silent})


def _courses(past: LogPast, faults: Sequence[tuple[Fault, Fault | None]]) -> Iterator[Course]:
    service_of = past.service_of()
    last_s = past.servers.last_s
    service_last_s = _last_s_by_service(past)
    for fault, silence in faults:
        bursts = [(silence.since_s, fault.until_s)] if silence else past.bursts.of(fault)
        has_left = past.departures.ends_with(fault, last_s[fault.server], service_last_s[service_of[fault.server]])
        yield Course(bursts, has_left=has_left and len(bursts) == 1)


def _last_s_by_service(past: LogPast) -> Floats:
    last_s = np.full(len(past.names.services), -np.inf)
    np.maximum.at(last_s, past.service_of(), past.servers.last_s)
    return last_s


def _server_findings(past: LogPast, faults: Sequence[tuple[Fault, Fault | None]]) -> Iterator[LogFinding]:
    nodes, timeline = past.nodes(), past.sums.timeline
    retried, starts_s = timeline.sums(By.SERVER, len(nodes) + 1)[Sum.RETRIED], timeline.starts_s()
    for fault, silence in faults:
        steps = (starts_s + timeline.step_s > fault.since_s) & (starts_s <= fault.until_s)
        # It lasts if the server's requests since its last sign are too few to show that it is over.
        pause_s = (fault.until_s - fault.since_s) / max(fault.bad, 1)
        period = _AT_DETECTION if fault.kind is FaultKind.SLOW_TAIL and not fault.stop_s else ""
        yield {
            "scope": Scope.SERVER.value,
            "is_proven": True,
            "kind": fault.kind.value,
            "service": past.names.services[past.names.servers[fault.server].service],
            "server": nodes[fault.server],
            "route": None if fault.route == ALL_ROUTES else str(past.names.routes[fault.route]),
            "since_s": (silence or fault).since_s,
            "proven_s": (silence or fault).proven_s,
            "until_s": fault.until_s,
            "lasts": _lasts(past, fault.until_s, 10 * pause_s) and fault.kind is not FaultKind.SILENT,
            "requests": fault.requests,
            "bad": fault.bad,
            "retried": 0 if fault.kind.is_slowness else min(round(retried[steps, fault.server + 1].sum()), fault.bad),
            "text": (f"{silence.text()}; then " if silence else "") + past.text_of(fault) + period,
            "slow_above": fault.slow_above(),
            "lines": past.proofs[fault.server, fault.kind, fault.since_s],
        }


def _after_silences(faults: Sequence[Fault]) -> Iterator[tuple[Fault, Fault | None]]:
    """Each fault with the silence that it began with, if any: the requests of a hang fail only at their timeout."""
    silences: dict[int, Fault] = {}
    for fault in faults:
        silence = silences.pop(fault.server, None)
        if silence and (fault.kind is FaultKind.SILENT or abs(fault.since_s - silence.until_s) > PAUSE_MAX_S):
            yield silence, None
            silence = None
        if fault.kind is FaultKind.SILENT:
            silences[fault.server] = fault
        else:
            yield fault, silence
    yield from ((silence, None) for silence in silences.values())


def _incident_finding(past: LogPast, incident: Incident) -> LogFinding:
    route = None
    if incident.scope is Scope.ROUTE:
        number = past.sums.routes[incident.key][1]
        route = str(past.names.routes[number]) if number >= 0 else "(other)"
    return {
        "scope": incident.scope.value,
        "is_proven": False,
        "kind": _SYMPTOMS[incident.symptom].value,
        "service": past.names.services[incident.service],
        "server": past.nodes()[incident.key - 1] if incident.scope is Scope.SERVER else None,
        "route": route,
        "since_s": incident.since_s,
        "proven_s": None,
        "until_s": incident.until_s,
        "lasts": _lasts(past, incident.until_s, 2 * past.sums.timeline.step_s),
        "requests": None if incident.scope is Scope.CLIENT else incident.requests,
        "bad": None if incident.scope is Scope.CLIENT and incident.symptom is Sum.LOG_MS else incident.bad,
        "retried": 0,
        "text": "; ".join(filter(None, (_incident_text(incident), _changes_text(past, incident)))),
        "slow_above": None,
        "lines": incident.lines,
    }


def _incident_text(incident: Incident) -> str:
    """What went wrong. A client is only counted with others of its group, so it has no figures of its own."""
    predicate = {Sum.FAILED: "failed", Sum.REJECTED: "were rejected with 4xx", Sum.LOG_MS: "were slow"}[
        incident.symptom
    ]
    if incident.scope is Scope.CLIENT:
        return f"it sent most of the requests that {predicate}"
    if incident.symptom is Sum.LOG_MS:
        return f"requests took {_about(incident.value)} instead of the usual {_about(incident.usual)}"
    return f"{percent(incident.value)} of requests {predicate}"


def _about(took_ms: float) -> str:
    return milliseconds(float(f"{took_ms:.2g}")) if took_ms >= SHOWN_MIN_MS else f"under {milliseconds(SHOWN_MIN_MS)}"


def _changes_text(past: LogPast, incident: Incident) -> str:
    """The servers that came or left just before a problem of a route or a whole service; "" without any."""
    if incident.scope not in (Scope.EVERYTHING, Scope.ROUTE):
        return ""
    until_s = incident.since_s + 2 * past.sums.timeline.step_s
    return changes_before(past.servers, past.service_of() == incident.service, incident.since_s, until_s)


def _lasts(past: LogPast, until_s: float, margin_s: float) -> bool:
    return past.last_s - until_s <= max(margin_s, 2.0)


def _harm(finding: LogFinding) -> float:
    """How much a finding matters to users, in failed requests."""
    is_slight = FaultKind(finding["kind"]).is_slowness or finding["scope"] == Scope.CLIENT
    is_slight |= finding["kind"] == FaultKind.REJECTED and not finding["is_proven"]
    bad = finding["bad"] or 0
    return float(bad * (SLOW_HARM if is_slight else 1.0) * (SLOW_HARM if finding["scope"] == Scope.CLIENT else 1.0))


def _server_rows(past: LogPast) -> Iterator[LogServer]:
    """Each server beside its peers in the whole log."""
    nodes, service_of, sums = past.nodes(), past.service_of(), past.servers
    faulty = {fault.server for fault in past.faults}
    answers, durations = (
        np.zeros((len(past.names.services), histograms.shape[1]), histograms.dtype)
        for histograms in (sums.answers, sums.durations)
    )
    np.add.at(answers, service_of, sums.answers)
    np.add.at(durations, service_of, sums.durations)
    for server in past.used_servers():
        service = service_of[server]
        yield {
            "server": nodes[server],
            "service": past.names.services[service],
            "has_fault": server in faulty,
            **_figures(sums.answers[server], sums.durations[server]),
            "peers": _figures(answers[service] - sums.answers[server], durations[service] - sums.durations[server]),
        }


def _figures(answers: Integers, durations: Integers) -> RequestFigures:
    return {
        "requests": int(answers.sum()),
        "errors": int(answers[Answer.ERROR]),
        "rejected": int(answers[Answer.NOT_FOUND : Answer.GIVEN_UP + 1].sum()),
        "median_ms": quantile_ms(durations, 0.5),
        "p99_ms": quantile_ms(durations, 0.99),
    }


def _suspects(past: LogPast, at_s: float) -> SuspectsAt:
    if not past.first_s - 1.0 <= at_s <= past.last_s + 1.0:
        raise BadDataError(
            f"{moment(at_s)} is outside the log, which is from {moment(past.first_s)} to {moment(past.last_s)}"
        )
    nodes = past.nodes()

    def suspect(fault: Fault) -> Suspect:
        score = SHOWN_CRITICAL * fault.excess
        period = f", from {span_text(fault.since_s, fault.until_s, moment)}"
        text = past.text_of(fault) + (
            f"{_AT_DETECTION}, {moment(fault.proven_s)}"
            if fault.kind is FaultKind.SLOW_TAIL and not fault.stop_s
            else period
        )
        return {"node": nodes[fault.server], "g": score, "at_s": at_s, "why": [{"text": text}]}

    suspects = [suspect(fault) for fault in past.faults if fault.since_s <= at_s <= fault.until_s]
    return {"at_s": at_s, "suspects": sorted(suspects, key=lambda candidate: -candidate["g"])}
