"""Formats a `Review` as the page of `iace report --html`."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from controller.runtime.system_names import PROGRAM
from controller.views.answers.service_report import TotalsFields
from controller.views.history.problems import problems_text
from controller.views.past.events import PastEvent
from controller.views.past.explanation import finding_rows
from controller.views.past.repairs import repair_outcome, repair_sentences
from controller.views.past.review import Disturbance, Incident, Review, instant_of
from controller.views.past.review_charts import kpi_timeline, milliseconds, service_timeline
from controller.views.past.service_counts import Course, Instant, Served, StoredCounts
from controller.views.report.event_text import TRIALS, by_hand, changes, named, texts, times, vocabulary
from controller.views.report.page import Rows, Timeline, rendered
from controller.views.report.request_totals import spared_range, totals_fields, totals_notes, totals_rows
from metrics.findings import Finding
from metrics.fleet.detector.signals import ERRORS
from metrics.number_text import counted, percent
from metrics.time_text import date_time, duration
from state.journal.records import POLICY
from state.machine import event_fields as ev
from state.machine.event import EventKind
from state.machine.event_fields import is_a

DETAILS_MAX = 200  # sections; the table lists all incidents
SERVICES_DRAWN = 30
EVENTS_SHOWN = 60  # in one list
GAPS_SHOWN = 5
AROUND_S = 60.0  # the time before and after an incident that it is compared with
EVIDENCE_MIN_S = 3.0
JUDGED_S = 15.0  # the time before a verdict that it is about
_REFUSALS = (EventKind.ISOLATION_BLOCKED, EventKind.REPAIR_BLOCKED)


class Window(NamedTuple):
    """A row of the table of what users got."""

    label: str
    start: Instant
    end: Instant
    at_worst: bool = False


class Entry(NamedTuple):
    """A row of the summary."""

    number: int
    title: str
    cells: list[str]
    has_section: bool


def review_html(review: Review, counts: StoredCounts, source: str) -> str:
    """The page; `source` names the records."""
    items: list[Incident | Disturbance] = [*review.incidents, *review.disturbances]
    numbered = list(enumerate(sorted(items, key=lambda problem: problem.start), start=1))
    entries = {
        id(problem): _entry(review, problem, number, has_section=number > len(items) - DETAILS_MAX)
        for number, problem in numbered
    }
    repeated = {id(problem) for repetition in review.repetitions for problem in repetition.items}
    totals = [period_totals(review, counts)]
    services = _services(review)
    return rendered(
        "review_page.html",
        source=f"{source}, {date_time(review.start.unix_s)} to {date_time(review.end.unix_s)}",
        headline=headline(review),
        totals=totals_rows(totals),
        totals_note=" ".join(totals_notes(totals)),
        caveats=list(_caveats(review, counts)),
        repeated=[(text, [entries[id(problem)] for problem in members]) for text, members in review.repetitions],
        single=[entry for key, entry in entries.items() if key not in repeated],
        has_more=len(items) > DETAILS_MAX,
        trials=_event_rows(_trial_events(review)),
        kpis=None if review.system == "fleet" else kpi_timeline(review, counts),
        has_servers=review.system != PROGRAM,
        overview=[_overview(review, service) for service in services[:SERVICES_DRAWN]],
        not_drawn=services[SERVICES_DRAWN:] and named(services[SERVICES_DRAWN:]),
        sections=[_section(review, counts, problem, number) for number, problem in numbered[-DETAILS_MAX:]],
        problems=list(_problem_rows(review)),
        other_events=_event_rows([past for past in review.other_events if past.event.kind not in TRIALS]),
    )


def period_totals(review: Review, counts: StoredCounts) -> TotalsFields:
    """The incidents of the period, and the bad requests that they have caused with and without IACE."""
    servers = {incident.server for incident in review.incidents}
    by_server = {server: counts.totals(server, review.start, review.end) for server in servers}
    return totals_fields(len(review.incidents), by_server, _isolated_servers(review, review.incidents))


def _isolated_servers(review: Review, incidents: Iterable[Incident]) -> Iterator[str]:
    """The servers from which IACE has taken requests. A QECS cluster has no requests to spare."""
    for incident in incidents if review.system == "fleet" else ():
        yield from (isolation.node for isolation in incident.isolations)


def _incident_totals(review: Review, counts: StoredCounts, incident: Incident) -> str:
    """The bad requests of one incident, in a sentence; "" if IACE is not known to have spared any."""
    totals = counts.totals(incident.server, incident.start.plus(-1.0), incident.end or review.end)
    spared = spared_range(totals)
    if not spared["least"]:
        return ""
    kinds = "failed or slow" if spared["least"] > spared["least_failed"] else "failed"
    return f" IACE spared users at least {spared['least']:,} {kinds} requests."


def headline(review: Review) -> str:
    """What happened, in a few sentences."""
    if review.recorded_until.unix_s < review.start.unix_s:
        return f"IACE has no records of this time. They end at {date_time(review.recorded_until.unix_s)}."
    if review.system == PROGRAM:
        return _headline_of_program(review)
    noun = vocabulary(review.system).node
    isolations = [isolation for incident in review.incidents for isolation in incident.isolations]
    by_policy = [isolation for isolation in isolations if isolation.by == POLICY and isolation.steps[0].probe is None]
    isolated = {isolation.node for isolation in by_policy}
    drained = {isolation.node for isolation in by_policy if isolation.weight_share is None}
    by_operators = {isolation.node for isolation in isolations if isolation.by != POLICY}
    kept_servers = {incident.server for incident in review.incidents if not incident.isolations}
    verb = _isolated(review)
    sentences = list(_healing(review))
    sentences += [f"{counted(len(review.incidents), 'incident')}."] if review.incidents else []
    sentences.append(f"IACE {verb} {counted(len(drained), noun)}." if drained else f"IACE {verb} no {noun}.")
    if lowered := isolated - drained:
        sentences.append(f"It lowered the weight of {counted(len(lowered), noun)}.")
    if by_operators:
        sentences.append(f"Operators {verb} {counted(len(by_operators), noun)}.")
    if kept_servers:
        sentences.append(f"{counted(len(kept_servers), noun)} looked bad and stayed in service.")
    if not review.incidents:
        sentences.append("It found none that was worse than its peers.")
    unreported = sum(disturbance.is_unreported for disturbance in review.disturbances)
    if disturbed := len(review.disturbances) - unreported:
        sentences.append(f"A whole service was disturbed {times(disturbed)}.")
    if review.problems:
        sentences.append(f"{problems_text([problem.severity for problem in review.problems])}.")
    if unreported:
        sentences.append(f"The records show {counted(unreported, 'disturbance')} that IACE did not report.")
    repairs = {
        incident.server: outcome for incident in review.incidents if (outcome := repair_outcome(incident.events))
    }
    return " ".join([*sentences, *repair_sentences(repairs, review.failed_programs)])


def _headline_of_program(review: Review) -> str:
    sentences = [*_healing(review), *_searches(review)] or ["IACE changed no parameter."]
    if review.problems:
        sentences.append(f"{problems_text([problem.severity for problem in review.problems])}.")
    return " ".join(sentences)


def _searches(review: Review) -> Iterator[str]:
    """For each group of parameters, whether its latest trial is still open, and its receipt."""
    trials = review.trials
    for trial in {frozenset(trial.before): trial for trial in trials.all}.values():
        change = changes(trial.before, trial.after, PROGRAM, trials.notations) or "the earlier values"
        outcome = "is still open" if trial.outcome == "open" else f"has ended: {trial.rollback_reason or trial.result}"
        yield f"Trial {trial.trial}, with {change}, {outcome}."


def _trial_events(review: Review) -> list[PastEvent]:
    return [past for past in review.other_events if past.event.kind in TRIALS]


def _healing(review: Review) -> Iterator[str]:
    """How many changes of the parameters IACE has tried and kept. Restoring the owner's values is no such change."""
    trials = review.trials
    if tried := trials.tried:
        kept = sum(trial.outcome == "kept" for trial in tried)
        changes = counted(len(tried), "change")
        yield f"To heal the system, IACE tried {changes} of its parameters, and kept {kept or 'none'}."
    if trials.was_undone:
        yield "It did worse than before, so IACE decided to restore your values."


def _isolated(review: Review) -> str:
    return vocabulary(review.system).words["isolated"]


def _caveats(review: Review, counts: StoredCounts) -> Iterator[str]:
    """What limits the headline."""
    if review.is_simulated:
        yield "This run was simulated. The page shows when its events were written, not the time in the simulation."
    if review.dry_run:
        yield "IACE ran with --dry-run in this time, or in a part of it. It changes nothing then."
    gaps = sorted(review.gaps, key=lambda gap: gap[0] - gap[1])[:GAPS_SHOWN]
    for from_s, until_s in sorted(gaps) if review.recorded_until.unix_s >= review.start.unix_s else ():
        if until_s < review.end.unix_s:
            yield f"IACE did not govern from {date_time(from_s)} for {duration(round(until_s - from_s))}."
        else:
            yield f"IACE has recorded nothing since {date_time(from_s)}, so this page does not know what happened then."
    if len(review.gaps) > GAPS_SHOWN:
        yield f"The timelines show {counted(len(review.gaps) - GAPS_SHOWN, 'shorter interruption')}."
    if not review.courses and review.system == "fleet":
        yield "No counts of requests are stored for this time, so this page cannot show what users got."
    yield from (f"Some counts could not be read: {problem}" for problem in counts.problems)


def _entry(review: Review, problem: Incident | Disturbance, number: int, *, has_section: bool) -> Entry:
    if isinstance(problem, Incident):
        outcome = _outcome(review, problem)
    else:
        outcome = problem.evidence[0] + (" (not reported)" if problem.is_unreported else "")
    cells = [date_time(problem.start.unix_s), _lasted(review, problem), outcome]
    return Entry(number, f"{number}. {_subject(review, problem)}", cells, has_section)


def _problem_rows(review: Review) -> Iterator[list[str]]:
    """The problems that a daemon has reported."""
    for problem in review.problems:
        lasted = "has not ended" if problem.until_s is None else duration(round(problem.until_s - problem.since_s))
        yield [", ".join(problem.alerts), date_time(problem.since_s), lasted, problem.dated_text()]


def _subject(review: Review, problem: Incident | Disturbance) -> str:
    if isinstance(problem, Incident):
        return problem.server
    if problem.service:
        return f"{problem.service} as a whole"
    return (
        "Some service" if problem.service == "" and any(review.services) else f"All {vocabulary(review.system).node}s"
    )


def _lasted(review: Review, problem: Incident | Disturbance) -> str:
    lasted = duration(max(round((problem.end or review.recorded_until).unix_s - problem.start.unix_s), 0))
    return lasted if problem.end is not None else f"at least {lasted}"


def _outcome(review: Review, incident: Incident) -> str:
    """What was done about a server, and how that ended."""
    isolations = incident.isolations
    if not isolations:
        return "looked bad, and stayed in service" + (" (dry run)" if incident.episodes[0].dry_run else "")
    last = isolations[-1]
    if not any(step.verified or step.applied_at_s is not None for isolation in isolations for step in isolation.steps):
        return f"its isolation was decided{by_hand(last.by)}, but is not confirmed"
    done = _isolated(review)
    if last.weight_share is not None:
        done = f"limited to {percent(last.weight_share)} of its requests"
    done += by_hand(last.by)
    if last.steps[0].probe is not None:
        done += " in a self-test"
    if len(last.steps) > 1:
        done += f" in {len(last.steps)} steps"
    if len(isolations) > 1:
        done += f" ({len(isolations)} times in a row)"
    if repair := repair_outcome(incident.events):
        done += f"; {repair}"
    return f"{done}; {texts()['endings'][last.ending or 'none']}"


def _services(review: Review) -> list[str]:
    """The services that get a timeline of the whole period, the affected ones first."""
    affected = {incident.service for incident in review.incidents}
    affected |= {disturbance.service or "" for disturbance in review.disturbances}
    return sorted({*review.courses, *affected}, key=lambda service: (service not in affected, service))


def _overview(review: Review, service: str) -> tuple[str, str, Timeline | None]:
    """The title, the note and the picture of a service's whole period."""
    course = review.courses.get(service)
    incidents = [incident for incident in review.incidents if incident.service == service]
    disturbances = [disturbance for disturbance in review.disturbances if disturbance.service in (service, None)]
    title = (service or f"All {vocabulary(review.system).node}s") + ("" if course is None else _totals(course))
    is_worst_service = course is not None and not service and any(review.services)
    note = "Only the shares of the worst service at each moment are stored." if is_worst_service else ""
    span = review.start.unix_s, review.end.unix_s
    return title, note, service_timeline(review, span, course, incidents, disturbances)


def _totals(course: Course) -> str:
    if course.requests is None:
        return ""
    requests = float(np.nansum(course.requests))
    failed = float(np.nansum(course.failed * course.requests))
    if not requests:
        return ": no requests"
    if not course.sees_users:
        return f": {requests:,.0f} connections or requests at its servers; failures that users met are unknown"
    return f": {requests:,.0f} requests, {failed:,.0f} failed"


def _section(review: Review, counts: StoredCounts, problem: Incident | Disturbance, number: int) -> dict[str, object]:
    end = problem.end or review.recorded_until
    if isinstance(problem, Incident):
        lead = f"From {date_time(problem.start.unix_s)}, for {_lasted(review, problem)}: {_outcome(review, problem)}."
        lead += _incident_totals(review, counts, problem)
        evidence, figures = _evidence(problem)
        windows = _windows(review, problem)
        reaction = list(_why_kept(problem))
    else:
        lead = f"From {date_time(problem.start.unix_s)}, for {_lasted(review, problem)}."
        evidence = list(dict.fromkeys(problem.evidence))
        figures = {}
        windows = [
            Window("before", problem.start.plus(-AROUND_S), problem.start),
            Window("during the disturbance", problem.start, end, at_worst=True),
        ]
        reaction = [_reaction(review, problem)]
    if (
        problem.end is not None
        and (quiet_until := _quiet_until(review, problem, problem.end)).unix_s > problem.end.unix_s + 1.0
    ):
        windows.append(Window("afterwards", problem.end, quiet_until))
    margin_s = max((end.unix_s - problem.start.unix_s) / 8, AROUND_S)
    first = min(problem.start.plus(-margin_s), windows[0].start)
    last = max(min(end.plus(margin_s), review.recorded_until), problem.start.plus(1.0))
    course = counts.course(problem.service or "", first, last)
    incidents = [problem] if isinstance(problem, Incident) else _meanwhile(review, problem)
    disturbances = [
        other
        for other in review.disturbances
        if other.service in (problem.service, None) and other.start < last and (other.end or last) > first
    ]
    users, users_note = _users(counts, problem.service or "", windows)
    return {
        "number": number,
        "title": f"{number}. {_subject(review, problem)}",
        "lead": lead,
        "picture": service_timeline(review, (first.unix_s, last.unix_s), course, incidents, disturbances),
        "evidence": evidence,
        "figures": figures.items(),
        "users": users,
        "users_note": users_note,
        "contradictions": list(_contradictions(counts, problem)) if isinstance(problem, Incident) else [],
        "events": _event_rows(problem.events),
        "reaction": reaction,
    }


def _quiet_until(review: Review, problem: Incident | Disturbance, end: Instant) -> Instant:
    """The end of the time after an incident, which leaves out the next problem of its service."""
    problems: list[Incident | Disturbance] = [*review.incidents, *review.disturbances]
    starts = (other.start for other in problems if other.service in (problem.service, None) and other.start > end)
    return min(end.plus(AROUND_S), review.recorded_until, *starts)


def _meanwhile(review: Review, disturbance: Disturbance) -> list[Incident]:
    """The incidents of servers during a disturbance of their service."""
    return [
        incident
        for incident in review.incidents
        if (not disturbance.service or incident.service == disturbance.service)
        and incident.start.unix_s <= (disturbance.end or review.end).unix_s
        and (incident.end or review.end).unix_s >= disturbance.start.unix_s
    ]


def _reaction(review: Review, disturbance: Disturbance) -> str:
    """Name the servers that were out, or had a lower weight, during a disturbance."""
    until_s = (disturbance.end or review.recorded_until).unix_s
    spans = [
        span
        for incident in _meanwhile(review, disturbance)
        for span in review.isolated_spans(incident)
        if span.from_s < until_s and span.until_s > disturbance.start.unix_s
    ]
    sentences = []
    for heading, is_out in ((_isolated(review).capitalize(), True), ("With a lower weight", False)):
        if servers := list(dict.fromkeys(span.server for span in spans if span.is_out == is_out)):
            sentences.append(f"{heading} for some or all of this time: {named(servers)}.")
    return " ".join(sentences) or f"IACE kept no {vocabulary(review.system).node} out of service in this time."


def _first_finding(incident: Incident) -> tuple[PastEvent, Finding | None]:
    """The first event of an incident, with its finding unless an operator has caused it."""
    first = incident.episodes[0].events[0]
    event = first.event
    if is_a(event, ev.Evidence) and "finding" in event.data and event.by in (None, POLICY):
        return first, Finding.from_json(event.data["finding"])
    return first, None


def _evidence(incident: Incident) -> tuple[list[str], Mapping[str, str]]:
    """The sentence about its first finding, and the figures of that by name."""
    first, finding = _first_finding(incident)
    text = [first.calendar.sentence(first.event)]
    if finding is None or finding.test is None or not is_a(first.event, ev.Evidence):
        return text, {}
    rows = finding_rows(finding, incident.server, first.event.data.get("components") or {})
    if finding.text and finding.own is not None and finding.own.total is None:  # the sentence has them with units
        rows = {name: value for name, value in rows.items() if name not in (incident.server, "its peers")}
    return text, rows


def _why_kept(incident: Incident) -> Iterator[str]:
    """Why a bad server stayed in service, as far as its events do not say it."""
    episode = incident.episodes[0]
    if incident.isolations:
        return
    if episode.dry_run:
        yield texts()["past"]["dry_run"]
    elif episode.safe_mode:
        yield texts()["past"]["safe_mode"].format(reason=episode.safe_mode)
    elif not episode.refusals(episode.events[0]):
        yield "IACE did not isolate it. The journal records limits, but not the mode of a service or a reason to wait."


def _windows(review: Review, incident: Incident) -> list[Window]:
    """The times before and after the first action, or before and during a fault without one."""
    first, finding = _first_finding(incident)
    end = incident.end or review.recorded_until
    verified_s = (step.verified_at_s for isolation in incident.isolations for step in isolation.steps)
    acted = next((review.instant(at_s) for at_s in verified_s if at_s is not None), None)
    first_isolation = next(
        (isolation for isolation in incident.isolations if any(step.verified for step in isolation.steps)), None
    )
    returned = end if first_isolation is None else min(end, review.instant(first_isolation.ended_at_s))
    # The server may have been in service again for most of the incident, which says nothing about its isolation.
    rest = [Window("the rest of the incident", returned, end)] if end.unix_s > returned.unix_s + 1.0 else []
    if finding is None and first.event.by not in (None, POLICY) and acted is not None:
        return [
            Window("before the isolation", acted.plus(-AROUND_S), acted),
            Window("while it was out", acted, returned),
            *rest,
        ]
    evidence_s = EVIDENCE_MIN_S
    if finding is not None:
        looked_bad_s = 0.0 if finding.since_s is None else first.event.at_s - finding.since_s
        evidence_s = max(evidence_s, looked_bad_s + (finding.window_s or 0.0))
    began = instant_of(first).plus(-evidence_s)
    earlier = Window("earlier", began.plus(-max(AROUND_S, evidence_s)), began)
    if acted is None:
        return [earlier, Window("while it looked bad", began, end, at_worst=True)]
    return [
        earlier,
        Window("before IACE acted", began, acted, at_worst=True),
        Window("after IACE acted", acted, returned),
        *rest,
    ]


def _contradictions(counts: StoredCounts, incident: Incident) -> Iterator[str]:
    """Say where the journal calls an isolation a success, while the stored counts show as many failures as before."""
    for past in incident.events:
        if not is_a(past.event, ev.IsolationJudged):
            continue
        data = past.event.data
        if not data["helped"] or data["signal"] != ERRORS:
            continue
        verdict_time = instant_of(past)
        served = counts.served(incident.service, verdict_time.plus(-JUDGED_S), verdict_time)
        if (
            served
            and served.requests
            and not served.has_long_waits
            and (failed := served.failed or 0.0) > data["before"]
        ):
            yield (
                f"The counts do not confirm the verdict of {date_time(verdict_time.unix_s)} that the isolation helped: "
                f"{percent(failed)} of the requests still failed at that time."
            )


def _users(counts: StoredCounts, service: str, windows: Sequence[Window]) -> tuple[Rows, str]:
    """The table of what the users of a service got in each window, and its note; no rows without counts."""
    served = [counts.served(service, window.start, window.end, at_worst=window.at_worst) for window in windows]
    known_figures = [figures for figures in served if figures is not None]
    if not known_figures:
        return [], ""
    cells = [_cells(figures, at_worst=window.at_worst) for figures, window in zip(served, windows, strict=True)]
    columns = [name for name in _COLUMNS if any(name in row for row in cells)]
    if all(row.get(_AT_SERVERS) == row.get("failed") for row in cells) and _AT_SERVERS in columns:
        columns.remove(_AT_SERVERS)
    rows: Rows = [["", "from", "for", *columns]]
    for window, row in zip(windows, cells, strict=True):
        length = duration(max(round(window.end.unix_s - window.start.unix_s), 0))
        missing = "-" if row else "no counts"
        rows.append(
            [window.label, date_time(window.start.unix_s)[11:], length, *(row.get(name, missing) for name in columns)]
        )
    notes = []
    if any(figures.requests is None for figures in known_figures):
        notes.append("Shares without a number of requests are moving averages, which lag behind a change.")
    if any(figures.has_long_waits and figures.failed is not None for figures in known_figures):
        notes.append(
            "The share of failures is unknown where requests waited long, since users may have given up unseen."
        )
    if "failed" not in columns:
        notes.append("Users may have met more failures than were reported, such as requests that reached no server.")
    if any(figures.is_worst_service for figures in known_figures):
        notes.append("They are those of the worst service at each moment, which may be another one.")
    return rows, " ".join(notes)


_AT_SERVERS = "errors at servers"
_REPORTED = "reported errors"
_TRIES = "connections or requests"
_COLUMNS = ("requests", _TRIES, "failed", _REPORTED, _AT_SERVERS, "4xx", "slow", "mean duration")


def _cells(served: Served | None, *, at_worst: bool) -> dict[str, str]:
    """The known figures, by column."""
    if served is None:
        return {}
    shares = {
        _REPORTED if served.requests is None else "failed": served.failed,
        _AT_SERVERS: served.errors_at_servers,
        "4xx": served.rejected,
        "slow": served.slow,
    }
    prefix = "up to " if at_worst and served.requests is None else ""
    cells = {name: prefix + percent(share) for name, share in shares.items() if share is not None}
    if served.has_long_waits and "failed" in cells:
        cells["failed"] = f"unknown ({cells['failed']} counted)"
    if served.requests is not None:
        cells["requests" if served.failed is not None or not served.requests else _TRIES] = f"{served.requests:,.0f}"
    if served.mean_s is not None:
        cells["mean duration"] = milliseconds(served.mean_s)
    return cells


def _event_rows(events: Sequence[PastEvent]) -> Rows:
    """A row for each event, and one for a repeated refusal; of too many, the first and last ones."""
    repetitions: dict[object, list[PastEvent]] = {}
    for past in events:
        guard = past.event.data["guard"] if is_a(past.event, ev.Refused) else None
        key = (past.event.kind, past.server, guard) if past.event.kind in _REFUSALS else past.entry.seq
        repetitions.setdefault(key, []).append(past)
    rows = []
    for first, *later in repetitions.values():
        text = first.calendar.sentence(first.event)
        if later:
            text += f" (repeated {times(len(later))}, last at {date_time(instant_of(later[-1]).unix_s)})"
        rows.append([date_time(instant_of(first).unix_s), text])
    if len(rows) > EVENTS_SHOWN:
        half = EVENTS_SHOWN // 2
        rows[half:-half] = [["", f"{len(rows) - EVENTS_SHOWN} more: iace journal show"]]
    return rows
