"""Collects what IACE did in a period: the incidents of servers, the disturbances of services, and other events."""

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from controller.runtime.clock import utc_offset_s
from controller.views.history.history import History
from controller.views.history.isolations import Isolation
from controller.views.history.problems import PROBLEM_KINDS, ReportedProblem
from controller.views.history.trials import Trials
from controller.views.past.counter_sums import service_of_server
from controller.views.past.disturbances import BadTime, bad_times, failing_times
from controller.views.past.episodes import ROUTINE, Episode, episodes_by_server
from controller.views.past.events import STOPS, PastEvent, restart_gaps
from controller.views.past.repairs import failed_programs
from controller.views.past.service_counts import Course, Instant, StoredCounts
from controller.views.report.page import Span
from controller.views.report.plant_calendar import PlantCalendar
from state.journal.incidents import RELAPSE_S, is_about_group
from state.journal.repair_records import FailedProgram
from state.journal.repetitions import Occurrence, Symptom, find_repetitions, repetitions_in
from state.machine import event_fields as ev
from state.machine.event import EventKind
from state.machine.event_fields import is_a, only
from state.problems.problem import SubjectKind
from state.problems.service_conditions import APPROVAL, CONTAINED, REDUCED

E = EventKind
LEAD_S = 60.0  # by which events and bad requests may precede an incident
DETECTION_MAX_S = 600.0  # for which a server may have been bad before it was found
RECOVERY_LAG_S = 120.0  # by which IACE may notice the end of a disturbance later than the counts show it
SILENT_S = 120.0  # without any record, after which IACE may not be running
OVERVIEW_STEP_S = 10.0
OVERVIEW_STEPS_MAX = 10_000

# An incident lists every event that names its server, except these. So a new kind of action needs no entry here.
UNLISTED = frozenset(
    {
        *ROUTINE,
        E.ACTIONS_SETTLED,
        E.COMMANDED,  # the events of its effect follow
        E.NODE_FORGOTTEN,
        E.OFFENCE_FORGIVEN,
        E.PHASE_PASSED,
        E.PROBATION_ADVANCED,
        E.PROPOSAL_WRITTEN,
        E.REPAIRS_BEGAN,
        E.REPAIRS_ENDED,
        E.REQUESTS_REFUSED,
        E.SNAPSHOT,
        E.WINDOW_ENDED,
    }
)


@dataclass(slots=True)
class Incident:
    """The incident of a server, as `state/journal/incidents.py` defines it, with its episodes."""

    server: str
    service: str
    episodes: list[Episode]
    events: list[PastEvent] = field(default_factory=list)  # those to list, oldest first
    span: tuple[PastEvent, PastEvent | None] | None = None  # its first and last event; by default its episodes' ones

    @property
    def start(self) -> Instant:
        """The time of its first sign."""
        return instant_of(self.episodes[0].events[0] if self.span is None else self.span[0])

    @property
    def end(self) -> Instant | None:
        """When the server had proved healthy; None if the journal ends before."""
        end = self.episodes[-1].end if self.span is None else self.span[1]
        return None if end is None else instant_of(end)

    @property
    def isolations(self) -> list[Isolation]:
        """The isolations that had an effect, oldest first."""
        return [isolation for episode in self.episodes for isolation in episode.isolations if isolation.had_effect]

    @property
    def is_self_test(self) -> bool:
        """Whether IACE made the node fail on purpose."""
        return bool(self.isolations) and all(isolation.steps[0].probe is not None for isolation in self.isolations)


@dataclass(slots=True)
class Disturbance:
    """A time in which a service or a group was bad as a whole; `service` is None for all services."""

    service: str | None
    start: Instant
    end: Instant | None
    evidence: list[str]
    events: list[PastEvent] = field(default_factory=list)
    is_counted: bool = False  # whether the counts show its end, and not the journal
    symptom: Symptom = Symptom.OTHER
    is_unreported: bool = False  # whether the daemon has reported no problem for it, as for a brief burst of errors

    def overlaps(self, other: Disturbance) -> bool:
        """Whether both lasted at some time."""
        return (other.end is None or self.start <= other.end) and (self.end is None or other.start <= self.end)


class Repeated(NamedTuple):
    """Incidents or disturbances that form a pattern, which `text` states."""

    text: str
    items: Sequence[Incident | Disturbance]


class IsolatedSpan(NamedTuple):
    """A span of Unix time in which a server was out of service, or else had a lower weight."""

    server: str
    from_s: float
    until_s: float
    is_out: bool


@dataclass(frozen=True, slots=True)
class Review:
    """What the records have about a period.

    Attributes:
        start, end: the part of the period from the journal's first event on.
        recorded_until: the latest event or measurement.
        system: "fleet", "program", or the kind of cluster.
        is_simulated: whether the plant ran in virtual time, so that events are dated by when they were written.
        dry_run: whether IACE only reported in some of that time.
        services: the short names of all that are known.
        courses: by service.
        gaps: the Unix times in which IACE did not run, or had no connection.
        other_events: those that belong to no incident and no disturbance.
        instants: the events' plant times with their Unix times.
        failed_programs: the programs of repairs that have failed, also before the period, and have not worked since.
        repetitions: the patterns in which incidents and disturbances repeat.
        problems: those that a daemon has reported, oldest first.
    """

    start: Instant
    end: Instant
    recorded_until: Instant
    system: str
    is_simulated: bool
    dry_run: bool
    services: Collection[str]
    incidents: Sequence[Incident]
    disturbances: Sequence[Disturbance]
    courses: Mapping[str, Course]
    gaps: Sequence[Span]
    other_events: Sequence[PastEvent]
    instants: Mapping[float, Instant]
    failed_programs: Sequence[FailedProgram] = ()
    repetitions: Sequence[Repeated] = ()
    problems: Sequence[ReportedProblem] = ()

    @property
    def trials(self) -> Trials:
        """The trials of parameters that have begun in the period."""
        return History.of(past.event for past in self.other_events).trials

    def instant(self, plant_s: float | None) -> Instant:
        """The time of an event of the history; for None, which has not happened, the end of the records."""
        return self.recorded_until if plant_s is None else self.instants.get(plant_s, self.start)

    def isolated_spans(self, incident: Incident) -> Iterator[IsolatedSpan]:
        """The time of each step of an incident's isolations. Between two isolations, the server was in service."""
        for isolation in incident.isolations:
            steps = [step for step in isolation.steps if step.had_effect]
            ends_s = [*(step.intended_at_s for step in steps[1:]), isolation.ended_at_s]
            for step, end_s in zip(steps, ends_s, strict=True):
                start = self.instant(step.verified_at_s or step.intended_at_s)
                yield IsolatedSpan(incident.server, start.unix_s, self.instant(end_s).unix_s, step.weight_share is None)


def instant_of(past: PastEvent) -> Instant:
    """The time of an event."""
    return Instant(past.unix_s or 0.0, past.event.at_s)


def review_of(
    events: Sequence[PastEvent],
    counts: StoredCounts,
    calendar: PlantCalendar,
    period: Span,
    *,
    daemon: bool,
    service: str | None = None,
) -> Review:
    """Review a period of Unix time that ends now, in one service or in all; `events` are those of `events_since`.

    Raises:
        BadDataError: the events do not fit together.
    """
    history = History.of(past.event for past in events if not past.server)
    problems = history.problems.all
    events = [
        past for past in events if past.event.kind not in PROBLEM_KINDS
    ]  # they also come while nothing is measured
    first_s = min((past.unix_s for past in events if past.unix_s is not None), default=period[0])
    start = counts.instant(min(max(period[0], first_s), period[1] - 1.0))
    end = counts.instant(period[1])
    step_s = max(OVERVIEW_STEP_S, math.ceil((end.unix_s - start.unix_s) / OVERVIEW_STEPS_MAX))
    courses = counts.courses(start, end, step_s)
    counted_until = (counts.instant(course.last_s()) for course in courses.values() if course.requests is not None)
    recorded_until = max(filter(None, (instant_of(events[-1]), counts.latest(), *counted_until)))
    groups = {past.server for past in events if _is_about_group(past)}
    episodes = episodes_by_server({past.server for past in events} - {""}, events, daemon=daemon)
    incidents = list(_incidents({name: episodes[name] for name in episodes.keys() - groups}, events))
    service_names = (past.event.service or "" for past in events)
    services = {*filter(None, service_names), *(incident.service for incident in incidents), *courses}
    disturbances = [_of_group(group, episode, services) for group in sorted(groups) for episode in episodes[group]]
    reported = list(_of_problems(problems, counts))
    count_disturbances = list(_of_counts(courses, incidents, counts, recorded_until))
    if any(services):  # the worst service's shares name no service, so a bad group at the same time says more
        count_disturbances = [
            disturbance
            for disturbance in count_disturbances
            if disturbance.service or not any(map(disturbance.overlaps, disturbances))
        ]
    disturbances += _storms(events)
    _mark_unreported(disturbances, [problem for problem in problems if _is_shared(problem, groups)], events)
    _mark_unreported(count_disturbances, list(filter(_is_about_requests, problems)), events)
    # Failed requests are a fact, but what counts as slow is the daemon's verdict.
    disturbances += [
        disturbance
        for disturbance in count_disturbances
        if disturbance.symptom is Symptom.FAILING or not disturbance.is_unreported
    ]
    disturbances += reported

    def is_shown(name: str | None, until: Instant | None) -> bool:
        is_chosen = service is None or not name or name == service
        return is_chosen and (until or recorded_until).unix_s >= start.unix_s

    incidents = [
        incident for incident in incidents if is_shown(incident.service, incident.end) and not incident.is_self_test
    ]
    disturbances = _merged(
        [disturbance for disturbance in disturbances if is_shown(disturbance.service, disturbance.end)]
    )
    listed = {past.entry.seq for incident in incidents for past in incident.events if past.server}
    listed |= {past.entry.seq for disturbance in disturbances for past in disturbance.events}
    return Review(
        start=start,
        end=end,
        recorded_until=recorded_until,
        system=events[-1].calendar.system,
        is_simulated=calendar.unix_s(events[-1].event.at_s) is None,
        dry_run=_had_dry_run(events, start),
        services=services,
        incidents=sorted(incidents, key=lambda incident: (incident.start, incident.server)),
        disturbances=disturbances,
        courses={name: course for name, course in courses.items() if is_shown(name, end)},
        gaps=[gap for gap in _gaps(events, calendar, recorded_until, end) if gap[1] > start.unix_s],
        other_events=[
            past
            for past in events
            if past.event.kind not in UNLISTED
            and past.entry.seq not in listed
            and is_shown(past.event.service or service_of_server(past.server), instant_of(past))
        ],
        instants={past.event.at_s: instant_of(past) for past in reversed(events)},
        failed_programs=[program for program in failed_programs(events) if is_shown(program.service, end)],
        problems=[
            problem
            for problem in problems
            if any(is_shown(name, _end_of(problem, counts)) for name in problem.services or [""])
        ],
        repetitions=list(_repetitions(incidents, disturbances, calendar, recorded_until)),
    )


def _repetitions(
    incidents: Sequence[Incident], disturbances: Sequence[Disturbance], calendar: PlantCalendar, now: Instant
) -> Iterator[Repeated]:
    """The patterns of the servers' incidents, and those of whole services."""
    with_faults = [(incident, fault) for incident in incidents if (fault := incident.episodes[0].incident) is not None]
    services = {incident.server: incident.service for incident in incidents}
    wholes = [fault for _, fault in with_faults]
    for repetition in repetitions_in(wholes, services.__getitem__, calendar.unix_s, now.plant_s, utc_offset_s):
        yield Repeated(repetition.text, [with_faults[index][0] for index in repetition.indices])
    occurrences = (
        Occurrence(
            disturbance.service or "the service",
            disturbance.service or "",
            disturbance.symptom,
            disturbance.start.unix_s,
            (disturbance.end or now).unix_s,
            lasts=disturbance.end is None,
            is_server=False,
            index=index,
        )
        for index, disturbance in enumerate(disturbances)
    )
    for repetition in find_repetitions(occurrences, now.unix_s, utc_offset_s):
        yield Repeated(repetition.text, [disturbances[index] for index in repetition.indices])


def _is_about_group(past: PastEvent) -> bool:
    """Whether the subject of an event is a group or a zone, and not a server."""
    event = past.event
    if is_a(event, ev.GravityWellConfirmed):
        return is_about_group(event.data)
    return event.kind is E.ZONE_SHIFT_STARTED or (is_a(event, ev.IsolationRequested) and "servers" in event.data)


def _incidents(episodes: Mapping[str, Sequence[Episode]], events: Sequence[PastEvent]) -> Iterator[Incident]:
    by_event = {id(past.event): past for past in events}
    by_server = defaultdict(list)
    for past in events:
        by_server[past.server].append(past)
    for server, episodes_of_server in episodes.items():
        service_names = (past.event.service for past in by_server[server])
        service = next(filter(None, service_names), service_of_server(server))
        incidents: list[Incident] = []
        for episode in episodes_of_server:
            fault = episode.incident
            if fault is None:
                incidents.append(Incident(server, service, [episode]))
            elif incidents and incidents[-1].episodes[-1].incident is fault:
                incidents[-1].episodes.append(episode)
            else:
                first = min(by_event[id(fault.start)], episode.events[0], key=lambda past: past.entry.seq)
                last = None if fault.end is None else by_event[id(fault.end)]
                incidents.append(Incident(server, service, [episode], span=(first, last)))
        for incident in incidents:
            incident.events = _events_in(incident, by_server[server])
        yield from incidents


def _events_in(incident: Incident, events_of_server: Sequence[PastEvent]) -> list[PastEvent]:
    """The events to list: the server's, from a precaution to the end of its probation, and pauses or restarts."""
    from_s = incident.start.unix_s - LEAD_S
    until_s = math.inf if incident.end is None else incident.end.unix_s + RELAPSE_S - LEAD_S
    events = [past for past in events_of_server if from_s <= instant_of(past).unix_s < until_s]
    for episode in incident.episodes:
        events += [*episode.conditions, *(past for past in episode.events if not past.server)]
    by_seq = {past.entry.seq: past for past in events if past.event.kind not in UNLISTED}
    return [by_seq[seq] for seq in sorted(by_seq)]


def _of_group(group: str, episode: Episode, services: Collection[str]) -> Disturbance:
    """The disturbance of a bad group, which belongs to the service that its name starts with."""
    service = max((name for name in services if group.startswith(name)), key=len, default=None)
    first = episode.events[0]
    reason = first.event.reason
    evidence = f"{group}: {reason}" if reason else first.calendar.sentence(first.event)
    end = None if episode.end is None else instant_of(episode.end)
    until_s = math.inf if end is None else end.unix_s + LEAD_S
    events = [past for past in episode.events if past.event.kind not in UNLISTED and instant_of(past).unix_s < until_s]
    return Disturbance(service, instant_of(first), end, [evidence], events)


def _storms(events: Sequence[PastEvent]) -> list[Disturbance]:
    """The times in which too many servers looked bad to isolate any."""
    storms: list[Disturbance] = []
    for past in events:
        is_open = bool(storms) and storms[-1].end is None
        if past.event.kind is E.STORM_DETECTED and not is_open:
            storms.append(Disturbance(None, instant_of(past), None, [past.calendar.sentence(past.event)], [past]))
        elif past.event.kind is E.SAFE_MODE_LEFT and is_open:
            storms[-1].end = instant_of(past)
            storms[-1].events.append(past)
    return storms


def _of_problems(problems: Iterable[ReportedProblem], counts: StoredCounts) -> Iterator[Disturbance]:
    for problem in filter(_is_about_requests, problems):
        start = counts.instant(problem.since_s)
        yield Disturbance(problem.services[0], start, _end_of(problem, counts), [problem.text])


def _is_about_requests(problem: ReportedProblem) -> bool:
    """Whether it is the problem of a whole service, except one about a zone, a host or a decision."""
    return problem.about_kind == SubjectKind.SERVICE and not {APPROVAL, CONTAINED, REDUCED}.issuperset(problem.alerts)


def _is_shared(problem: ReportedProblem, groups: Collection[str]) -> bool:
    """Whether it is about many servers at once."""
    is_of_many = problem.about_kind in (SubjectKind.SERVICE, SubjectKind.CAUSE)
    return is_of_many or problem.about in groups or "IaceStorm" in problem.alerts


def _end_of(problem: ReportedProblem, counts: StoredCounts) -> Instant | None:
    return None if problem.until_s is None else counts.instant(problem.until_s)


def _mark_unreported(
    disturbances: Iterable[Disturbance], problems: Sequence[ReportedProblem], events: Sequence[PastEvent]
) -> None:
    """Mark the disturbances during which a daemon that journals its problems has reported none of these."""
    starts = (
        instant_of(past)
        for past in events
        if is_a(past.event, ev.Beginning) and past.event.data.get("journals_problems")
    )
    journaled_from = min(starts, default=None)
    for disturbance in disturbances:
        if journaled_from is not None and disturbance.start >= journaled_from:
            disturbance.is_unreported = not any(_is_reported_as(disturbance, problem) for problem in problems)


def _is_reported_as(disturbance: Disturbance, problem: ReportedProblem) -> bool:
    is_same_subject = not disturbance.service or disturbance.service in problem.services
    end_s = math.inf if disturbance.end is None else disturbance.end.unix_s
    until_s = math.inf if problem.until_s is None else problem.until_s
    return is_same_subject and problem.since_s <= end_s and disturbance.start.unix_s <= until_s


def _of_counts(
    courses: Mapping[str, Course], incidents: Sequence[Incident], counts: StoredCounts, recorded_until: Instant
) -> Iterator[Disturbance]:
    """The bad times of each service, except those that a bad server explains."""
    for service, course in courses.items():
        candidates = [incident for incident in incidents if not service or incident.service == service]
        margin_s = LEAD_S + course.step_s if course.requests is None else 2 * course.step_s
        for bad_time in bad_times(course, counts.memory(service)):
            if any(_explains(incident, bad_time.from_s, bad_time.until_s, margin_s) for incident in candidates):
                continue
            from_s, until_s, text, is_failing = _in_detail(bad_time, service, counts)
            is_over = bad_time.until_s + course.step_s < recorded_until.unix_s
            end = counts.instant(until_s) if is_over else None
            symptom = Symptom.FAILING if is_failing else Symptom.OTHER if course.requests is None else Symptom.SLOW
            yield Disturbance(service, counts.instant(from_s), end, [text], is_counted=True, symptom=symptom)


def _in_detail(bad_time: BadTime, service: str, counts: StoredCounts) -> BadTime:
    """A time of failed requests in shorter steps than those of the overview, where the counters show them."""
    if not bad_time.counts_failures:
        return bad_time
    course = counts.course(service, counts.instant(bad_time.from_s), counts.instant(bad_time.until_s))
    detailed = [] if course is None else list(failing_times(course))
    return detailed[0] if len(detailed) == 1 else bad_time


def _explains(incident: Incident, from_s: float, until_s: float, margin_s: float) -> bool:
    """Whether a bad time began about when the server was found, and was over once it was drained or had recovered."""
    if from_s < incident.start.unix_s - DETECTION_MAX_S:
        return False
    for episode in incident.episodes:
        if any(isolation.helped is False for isolation in episode.isolations):
            return False
        drains = (
            past
            for past in episode.events
            if is_a(past.event, ev.IsolationVerified) and "weight_share" not in past.event.data
        )
        over = next(drains, episode.end)
        over_s = math.inf if over is None else instant_of(over).unix_s
        was_found_bad = any(past.event.kind is E.GRAVITY_WELL_CONFIRMED for past in episode.events)
        if was_found_bad and instant_of(episode.events[0]).unix_s - margin_s <= until_s <= over_s + margin_s:
            return True
    return False


def _merged(disturbances: Sequence[Disturbance]) -> list[Disturbance]:
    """One disturbance for those of a service that overlap, oldest first."""
    merged: list[Disturbance] = []
    latest: dict[str | None, Disturbance] = {}
    for disturbance in sorted(disturbances, key=lambda disturbance: disturbance.start):
        previous = latest.get(disturbance.service)
        if previous is None or (previous.end is not None and disturbance.start.unix_s > previous.end.unix_s + LEAD_S):
            merged.append(disturbance)
            latest[disturbance.service] = disturbance
            continue
        last = max(previous, disturbance, key=_latest_end_s)
        previous.end = last.end
        previous.is_counted = last.is_counted
        previous.is_unreported &= disturbance.is_unreported
        previous.evidence += disturbance.evidence
        by_seq = {past.entry.seq: past for past in (*previous.events, *disturbance.events)}
        previous.events = [by_seq[seq] for seq in sorted(by_seq)]
    return merged


def _latest_end_s(disturbance: Disturbance) -> float:
    """Orders disturbances by their ends; one in the counts wins over a slightly later one in the journal."""
    if disturbance.end is None:
        return math.inf
    return disturbance.end.unix_s + (RECOVERY_LAG_S if disturbance.is_counted else 0.0)


def _had_dry_run(events: Sequence[PastEvent], start: Instant) -> bool:
    starts = [past for past in events if past.event.kind in (E.RUN_STARTED, E.RESTARTED)]
    earlier = [past for past in starts if instant_of(past).unix_s < start.unix_s]
    in_force = (past.event for past in starts[max(len(earlier) - 1, 0) :])
    return any(event.data.get("dry_run") for event in only(in_force, ev.Beginning))


def _gaps(
    events: Sequence[PastEvent], calendar: PlantCalendar, recorded_until: Instant, end: Instant
) -> Iterator[Span]:
    """The times before each restart, and after the last record, in which IACE did not govern."""
    yield from restart_gaps(events, calendar)
    if events[-1].event.kind in STOPS or end.unix_s - recorded_until.unix_s > SILENT_S:
        yield recorded_until.unix_s, end.unix_s
