"""Finds the patterns in which faults repeat, so that backtests, messages and reports state each pattern once.

A fault belongs to one pattern at most. The patterns are tried in this order:

- Servers fail just before they leave: "40 servers failed in their last 8 s; drain them before they stop".
- A fault returns at one time of the day or the week: "web3 is slow every night from 02:00 to 02:30 UTC".
- A fault is frequent or regular: "web3 has failed 18 times in 1 h, about every 3 min".

Faults that no pattern of one server explains are then searched for each service. A pattern is stated only if faults at
random times would show it with a probability of at most `CHANCE_MAX`.
"""

import math
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import cache, partial
from itertools import pairwise
from operator import attrgetter
from statistics import median
from typing import NamedTuple

from metrics.fleet.detector.signals import AT_BALANCER, ERRORS, SLOW, UNANSWERED
from metrics.number_text import UNIX_FROM_S
from metrics.time_text import DAY_S, HOUR_S, MINUTE_S, date_time, duration, month_of
from state.journal.incidents import RELAPSE_S, ServerIncident

CHANCE_MAX = 0.001
TIMES_MIN = 3
SERVICE_TIMES_MIN = 5  # for brief faults at different servers that stay
BRIEF_S = 120.0  # the longest fault that a shutdown or a restart explains
LEAVING_CHANCE = 0.09  # that a brief fault ends with its server's departure, even where servers live for minutes only
WEEK_S = 7 * DAY_S
SPREADS_S = (240.0, 600.0, 1800.0)  # by which the starts of a scheduled job's faults may differ
USUAL_PAUSE_S = DAY_S  # between the faults of a server, down to which they are not frequent
PAUSE_TIMES = 10.0  # a pause of so many usual ones ends a series of frequent faults
REGULAR_SHARE, REGULAR_WITHIN = 0.8, 0.05  # so many pauses differ by at most this part from the usual one
REGULAR_CHANCE = 0.09  # that a random pause does

_LATEST_S = 1e11  # that has a date; a recording may have any times
_CLOCK_CHANGE_MONTHS = (3, 4, 9, 10, 11)
_NIGHT_FROM_S, _NIGHT_UNTIL_S = 22 * HOUR_S, 6 * HOUR_S
_WEEKDAYS = ("Thursday", "Friday", "Saturday", "Sunday", "Monday", "Tuesday", "Wednesday")  # from 1970-01-01 on

UtcOffset = Callable[[float], float]  # the seconds by which a time zone is ahead of UTC at a Unix time


class Symptom(StrEnum):
    """What users notice of a fault."""

    FAILING = "failing"
    SLOW = "slow"
    OTHER = "other"

    @classmethod
    def of_signal(cls, signal: str) -> Symptom:
        """The symptom that a signal of IACE shows; users' own signals may mean anything."""
        name = signal.removesuffix(AT_BALANCER)
        return {ERRORS: cls.FAILING, UNANSWERED: cls.FAILING, SLOW: cls.SLOW}.get(name, cls.OTHER)


class _Verbs(NamedTuple):
    present: str
    past: str
    past_plural: str
    perfect: str


_VERBS = {
    Symptom.FAILING: _Verbs("fails", "failed", "failed", "has failed"),
    Symptom.SLOW: _Verbs("is slow", "was slow", "were slow", "has been slow"),
    Symptom.OTHER: _Verbs("has a fault", "had a fault", "had a fault", "has had a fault"),
}


class Pattern(StrEnum):
    """How faults repeat."""

    LEAVING = "leaving"
    DAILY = "daily"
    WEEKLY = "weekly"
    FREQUENT = "frequent"


@dataclass(frozen=True, slots=True)
class Occurrence:
    """One time that something had a fault; times are Unix times where the past has them.

    Attributes:
        subject: a server; with `is_server` false also a route or a whole service.
        until_s: its end; the present if it `lasts`.
        has_left: whether the server left at `until_s`.
        ends_with_proof: whether `until_s` is when the server had proved healthy, which is later than the fault's end.
        index: of the incident or the finding in the caller's list.
    """

    subject: str
    service: str
    symptom: Symptom
    since_s: float
    until_s: float
    lasts: bool = False
    has_left: bool = False
    ends_with_proof: bool = False
    is_server: bool = True
    index: int = 0

    @property
    def length_s(self) -> float:
        """How long it has lasted."""
        return self.until_s - self.since_s


@dataclass(frozen=True, slots=True)
class Repetition:
    """Faults that form a pattern, oldest first, and the two parts of the sentence about them."""

    pattern: Pattern
    occurrences: Sequence[Occurrence]
    subject: str
    predicate: str

    @property
    def text(self) -> str:
        """The sentence, without a full stop."""
        return f"{self.subject} {self.predicate}"

    @property
    def service(self) -> str:
        """The service of all its faults."""
        return self.occurrences[0].service

    @property
    def subjects(self) -> list[str]:
        """The servers, in the order of their first faults."""
        return list(dict.fromkeys(occurrence.subject for occurrence in self.occurrences))

    @property
    def indices(self) -> list[int]:
        """The positions of its incidents or findings in the caller's list."""
        return sorted({occurrence.index for occurrence in self.occurrences})


def repetitions_in(
    incidents: Iterable[ServerIncident],
    service_of: Callable[[str], str],
    unix_s: Callable[[float], float | None],
    now_s: float,
    utc_offset: UtcOffset | None = None,
) -> list[Repetition]:
    """The patterns in a journal's incidents up to the plant time `now_s`; `unix_s` converts plant times if it can."""

    def converted(at_s: float) -> float:
        return unix_s(at_s) or at_s

    occurrences = (
        Occurrence(
            incident.server,
            service_of(incident.server),
            Symptom.of_signal(fault.signal),
            since_s=converted(fault.since_s),
            until_s=converted(fault.left_s or fault.until_s or now_s),
            lasts=fault.until_s is None and fault.left_s is None,
            has_left=fault.left_s is not None and not fault.is_repaired,
            ends_with_proof=True,
            index=index,
        )
        for index, incident in enumerate(incidents)
        for fault in incident.faults
    )
    return find_repetitions(occurrences, converted(now_s), utc_offset)


def find_repetitions(
    occurrences: Iterable[Occurrence], now_s: float, utc_offset: UtcOffset | None = None
) -> list[Repetition]:
    """The patterns in a past that ends at `now_s`, oldest first.

    A scheduled job follows UTC or the time zone of `utc_offset`, which may have daylight saving time. Times of day are
    stated in that zone if the faults fit it as well as UTC. A job in any other zone may move by an hour in spring
    and autumn.
    """
    zones = [_utc] if utc_offset is None else [utc_offset, _utc]
    remaining = sorted(occurrences, key=attrgetter("since_s"))
    by_subject = attrgetter("service", "subject", "is_server", "symptom")
    searches: list[tuple[Callable[[Occurrence], Hashable], Callable[[list[Occurrence]], Iterable[Repetition]]]] = [
        (attrgetter("service"), _leaving),
        (by_subject, lambda group: _scheduled(group, now_s, zones)),
        (by_subject, lambda group: _frequent(group, TIMES_MIN)),
        (attrgetter("service", "symptom"), lambda group: _scheduled(_of_servers(group), now_s, zones)),
        (attrgetter("service", "symptom"), lambda group: _frequent(_brief(group), SERVICE_TIMES_MIN)),
    ]
    repetitions: list[Repetition] = []
    for key, search in searches:
        matches = [match for group in _grouped(remaining, key) if len(group) >= TIMES_MIN for match in search(group)]
        explained = {id(occurrence) for match in matches for occurrence in match.occurrences}
        remaining = [occurrence for occurrence in remaining if id(occurrence) not in explained]
        repetitions += matches
    return sorted(repetitions, key=lambda repetition: repetition.occurrences[0].since_s)


def as_incidents(occurrences: Iterable[Occurrence]) -> list[list[Occurrence]]:
    """The faults in groups, oldest first. As in `incidents.py`, one that is back within `RELAPSE_S` joins the last."""
    incidents: list[list[Occurrence]] = []
    latest: dict[tuple[str, str], tuple[list[Occurrence], float]] = {}
    for occurrence in sorted(occurrences, key=attrgetter("since_s")):
        incident, until_s = latest.get((occurrence.service, occurrence.subject), ([], -math.inf))
        if occurrence.since_s - until_s > RELAPSE_S:
            incident = []
            incidents.append(incident)
        incident.append(occurrence)
        latest[occurrence.service, occurrence.subject] = incident, max(until_s, occurrence.until_s)
    return incidents


def _grouped(occurrences: Iterable[Occurrence], key: Callable[[Occurrence], Hashable]) -> Iterable[list[Occurrence]]:
    groups = defaultdict(list)
    for occurrence in occurrences:
        groups[key(occurrence)].append(occurrence)
    return groups.values()


def _of_servers(occurrences: Iterable[Occurrence]) -> list[Occurrence]:
    return [occurrence for occurrence in occurrences if occurrence.is_server]


def _brief(occurrences: Iterable[Occurrence]) -> list[Occurrence]:
    return [fault for fault in _of_servers(occurrences) if fault.length_s <= BRIEF_S and not fault.lasts]


def _leaving(occurrences: list[Occurrence]) -> Iterator[Repetition]:
    """The brief faults in a service with which servers have left."""
    brief = _brief(occurrences)
    leaving = [fault for fault in brief if fault.has_left]
    servers = len({fault.subject for fault in leaving})
    if servers >= TIMES_MIN and _chance_of(len(leaving), len(brief), LEAVING_CHANCE) <= CHANCE_MAX:
        last = _rounded_up(max(fault.length_s for fault in leaving))
        times = f", {len(leaving)} times in all" if len(leaving) > servers else ""
        predicate = f"{_verbs(leaving).past_plural} in their last {last}{times}; drain them before they stop"
        yield Repetition(Pattern.LEAVING, leaving, f"{servers} servers", predicate)


class _Schedule(NamedTuple):
    """Incidents that have begun at about the same time of a day or a week."""

    times: int  # the periods that have one
    periods: int  # from the first to the last of them
    period_s: float
    zone: UtcOffset
    incidents: list[list[Occurrence]]


def _scheduled(occurrences: list[Occurrence], now_s: float, zones: Sequence[UtcOffset]) -> Iterator[Repetition]:
    """The times of the day, and then of the week, at which these faults return."""
    if not occurrences or occurrences[0].since_s < UNIX_FROM_S:
        return
    if (pause_s := _regular_pause_s(occurrences)) and pause_s < DAY_S - HOUR_S:  # an hourly job is not 24 daily ones
        return
    incidents = as_incidents(occurrences)
    for period_s in (DAY_S, WEEK_S):
        while schedules := [schedule for zone in zones for schedule in _schedules(incidents, period_s, zone)]:
            best = _across_clock_change(max(schedules, key=attrgetter("times")), incidents)
            members = _with_relapses(best, incidents)
            incidents = [incident for incident in incidents if id(incident) not in members]
            faults = sorted((fault for group in members.values() for fault in group), key=attrgetter("since_s"))
            pattern = Pattern.DAILY if period_s == DAY_S else Pattern.WEEKLY
            yield Repetition(pattern, faults, _subject(faults), _schedule_text(best, faults, now_s))


def _schedules(incidents: Sequence[list[Occurrence]], period_s: float, zone: UtcOffset) -> Iterator[_Schedule]:
    """The windows in which incidents have begun in at least every other period, and too often for chance."""
    if len(incidents) < TIMES_MIN:
        return
    starts_s = [incident[0].since_s + zone(incident[0].since_s) for incident in incidents]
    all_periods = round((max(starts_s) - min(starts_s)) / period_s) + 1
    order = sorted(range(len(incidents)), key=lambda index: starts_s[index] % period_s)
    phases_s = [starts_s[index] % period_s for index in order]
    phases_s += [phase_s + period_s for phase_s in phases_s]  # a window may span midnight
    for spread_s in SPREADS_S if all_periods >= TIMES_MIN else ():
        share = -math.expm1(-len(incidents) / all_periods * spread_s / period_s)  # of the periods, by chance
        chance_of = cache(partial(_chance_of, tries=all_periods - 1, share=share))
        for first, phase_s in enumerate(phases_s[: len(order)]):
            by_period: dict[int, list[Occurrence]] = {}
            for position in range(first, bisect_right(phases_s, phase_s + spread_s)):
                index = order[position % len(order)]
                by_period.setdefault(round((starts_s[index] - phase_s) / period_s), incidents[index])
            times = len(by_period)
            periods = max(by_period) - min(by_period) + 1
            # Each incident and each spread is another try, and its own period proves nothing.
            chance = chance_of(min(times, all_periods) - 1) * len(incidents) * len(SPREADS_S)
            if times >= max(TIMES_MIN, periods / 2) and chance <= CHANCE_MAX:
                yield _Schedule(times, periods, period_s, zone, [by_period[key] for key in sorted(by_period)])


def _across_clock_change(schedule: _Schedule, incidents: Sequence[list[Occurrence]]) -> _Schedule:
    """The schedule, with the periods before or after it in which its job was an hour off, as its clocks had changed."""
    members = set(map(id, schedule.incidents))
    half_s = schedule.period_s / 2
    candidates = [schedule]
    for change_s in (schedule.incidents[0][0].since_s - half_s, schedule.incidents[-1][0].since_s + half_s):
        month = month_of(min(change_s, _LATEST_S))
        for step_s in (-HOUR_S, HOUR_S) if month in _CLOCK_CHANGE_MONTHS else ():
            longer = _schedules(incidents, schedule.period_s, partial(_changed_offset, schedule.zone, change_s, step_s))
            candidates += (candidate for candidate in longer if members <= set(map(id, candidate.incidents)))
    return max(candidates, key=attrgetter("times"))


def _changed_offset(zone: UtcOffset, change_s: float, step_s: float, unix_s: float) -> float:
    return zone(unix_s) + (step_s if unix_s < change_s else 0.0)


def _with_relapses(schedule: _Schedule, incidents: Iterable[list[Occurrence]]) -> dict[int, list[Occurrence]]:
    """The incidents of a schedule by their ids, with others that have begun while its job usually runs."""
    length_s = max(median(map(_length_s, schedule.incidents)), SPREADS_S[0])
    starts_s = [incident[0].since_s for incident in schedule.incidents]
    return {
        id(incident): incident
        for incident in incidents
        if any(0.0 <= incident[0].since_s - start_s <= length_s for start_s in starts_s)
    }


def _length_s(incident: Sequence[Occurrence]) -> float:
    return max(occurrence.until_s for occurrence in incident) - incident[0].since_s


def _schedule_text(schedule: _Schedule, faults: Sequence[Occurrence], now_s: float) -> str:
    """For example "is slow every night from 02:00 to 02:30 UTC, 5 times so far"."""
    period_s = schedule.period_s
    starts_s = [incident[0].since_s for incident in schedule.incidents]
    local_s = [start_s + schedule.zone(start_s) for start_s in starts_s]
    start_s = local_s[0] + median(math.remainder(at_s - local_s[0], period_s) for at_s in local_s)
    start_s = round(start_s / MINUTE_S) * MINUTE_S
    is_night = not _NIGHT_UNTIL_S <= start_s % DAY_S < _NIGHT_FROM_S
    day = _WEEKDAYS[int(start_s % WEEK_S // DAY_S)] if period_s == WEEK_S else "night" if is_night else "day"
    hours = _hours_text(schedule, start_s, _zone_name(schedule.zone(starts_s[-1])))
    verbs = _verbs(faults)
    if schedule.times < schedule.periods:
        return f"{verbs.past} on {schedule.times} of {schedule.periods} {day}s {hours}"
    if now_s - starts_s[-1] > period_s + 2 * HOUR_S:
        return f"{verbs.past} on {schedule.times} {day}s in a row {hours}, last at {date_time(starts_s[-1])}"
    return f"{verbs.present} every {day} {hours}, {schedule.times} times so far"


def _hours_text(schedule: _Schedule, start_s: float, zone: str) -> str:
    """The start of a scheduled fault, and its end if that is about the same each time."""
    ended = [incident for incident in schedule.incidents if not incident[-1].lasts]
    lengths_s = sorted(map(_length_s, ended))
    start = _time_of_day(start_s)
    if not lengths_s or lengths_s[-1] < MINUTE_S:
        return f"at about {start} {zone}"
    if ended[0][0].ends_with_proof:
        return f"from {start} {zone} until {_time_of_day(start_s + lengths_s[-1] + MINUTE_S / 2)} at the latest"
    if lengths_s[-1] - lengths_s[0] > max(SPREADS_S[0], lengths_s[-1] / 3):
        return f"from {start} {zone} for {_rounded_up(lengths_s[0])} to {_rounded_up(lengths_s[-1])}"
    return f"from {start} to {_time_of_day(start_s + median(lengths_s))} {zone}"


def _frequent(occurrences: list[Occurrence], times_min: int) -> Iterator[Repetition]:
    """The series of faults that are regular, or more frequent than one a day explains."""
    pending = [occurrences]
    while pending:
        series = pending.pop()
        if len(series) < times_min:
            continue
        pauses_s = [later.since_s - earlier.since_s for earlier, later in pairwise(series)]
        longest_s = max(pauses_s)
        regular_s = _regular_pause_s(series)
        is_one = longest_s <= max(HOUR_S, PAUSE_TIMES * median(pauses_s))
        # Any of the faults could have begun such a series.
        chance = len(occurrences) * _poisson_chance(len(pauses_s), sum(pauses_s) / USUAL_PAUSE_S)
        if is_one and (regular_s or chance <= CHANCE_MAX):
            yield _of_series(series, regular_s)
        else:
            cut = pauses_s.index(longest_s) + 1
            pending += [series[:cut], series[cut:]]


def _of_series(series: Sequence[Occurrence], regular_s: float | None) -> Repetition:
    span = _rounded_up(max(fault.since_s if fault.lasts else fault.until_s for fault in series) - series[0].since_s)
    rhythm = f", about every {duration(_rounded(regular_s, round))}" if regular_s else ""
    times = f"{len(series)} times in {span}{rhythm}"
    servers = len({occurrence.subject for occurrence in series})
    if servers == 1:
        return Repetition(Pattern.FREQUENT, series, series[0].subject, f"{_verbs(series).perfect} {times}")
    longest = _rounded_up(max(occurrence.length_s for occurrence in series))
    predicate = f"{_verbs(series).past_plural} for up to {longest} each, {times}"
    return Repetition(Pattern.FREQUENT, series, f"{servers} servers", predicate)


def _regular_pause_s(occurrences: Sequence[Occurrence]) -> float | None:
    """The time from one start to the next, if nearly all are alike and chance does not explain that."""
    pauses_s = [later.since_s - earlier.since_s for earlier, later in pairwise(occurrences)]
    if not pauses_s:
        return None
    usual_s = median(pauses_s)
    alike = sum(abs(pause_s - usual_s) <= REGULAR_WITHIN * usual_s for pause_s in pauses_s)
    is_regular = usual_s > 0.0 and alike >= REGULAR_SHARE * len(pauses_s)
    chance = len(pauses_s) * _chance_of(alike - 1, len(pauses_s) - 1, REGULAR_CHANCE) if is_regular else 1.0
    return usual_s if chance <= CHANCE_MAX else None


def _chance_of(hits: int, tries: int, share: float) -> float:
    """The probability of at least so many hits, if each try has this `share`."""
    if hits <= 0 or share >= 1.0:
        return 1.0
    return sum(
        math.exp(
            math.lgamma(tries + 1)
            - math.lgamma(count + 1)
            - math.lgamma(tries - count + 1)
            + count * math.log(share)
            + (tries - count) * math.log1p(-share)
        )
        for count in range(hits, tries + 1)
    )


def _poisson_chance(count: int, expected: float) -> float:
    """An upper bound of the probability of at least `count` random events."""
    if count + 1 <= expected:
        return 1.0
    if expected <= 0.0:
        return 0.0
    exactly = math.exp(count * math.log(expected) - expected - math.lgamma(count + 1))
    return exactly / (1.0 - expected / (count + 1))


def _verbs(occurrences: Iterable[Occurrence]) -> _Verbs:
    symptom, *other_symptoms = {occurrence.symptom for occurrence in occurrences}
    return _VERBS[Symptom.OTHER if other_symptoms else symptom]


def _subject(occurrences: Sequence[Occurrence]) -> str:
    first = occurrences[0]
    if all(occurrence.subject == first.subject for occurrence in occurrences):
        return first.subject
    return f"a server of {first.service}" if first.service else "a server"


def _utc(_unix_s: float) -> float:
    return 0.0


def _zone_name(offset_s: float) -> str:
    hours, minutes = divmod(round(abs(offset_s) / MINUTE_S), 60)
    return f"UTC{'-' if offset_s < 0 else '+'}{hours:02}:{minutes:02}" if offset_s else "UTC"


def _time_of_day(local_s: float) -> str:
    hours, minutes = divmod(round(local_s / MINUTE_S) % (24 * 60), 60)
    return f"{hours:02}:{minutes:02}"


def _rounded_up(seconds: float) -> str:
    return duration(_rounded(max(seconds, 1.0), math.ceil))


def _rounded(seconds: float, to_whole: Callable[[float], int]) -> float:
    """A length of time in whole seconds, minutes, hours or days."""
    unit_s = next((unit_s for unit_s in (DAY_S, HOUR_S, MINUTE_S) if seconds >= 3 * unit_s), 1.0)
    return to_whole(seconds / unit_s) * unit_s
