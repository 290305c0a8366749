"""Reads what the users of each service got, from a balancer's stored counters or else from the telemetry."""

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple, Self

import numpy as np

from controller.sources.usual_store import UsualStore
from controller.views.past.counter_sums import CounterSums, Sums
from controller.views.report.plant_calendar import PlantCalendar
from controller.views.report.request_totals import servers_with_totals, stored_totals
from controller.views.report.service_series import series_name, service_in
from metrics.errors import IaceError
from metrics.fleet.usual.service import ServiceMemory
from metrics.kpi import ERROR_RATIO, SLOW_RATIO
from metrics.observation import Floats, ServiceId
from metrics.spared_estimate import RequestTotals
from metrics.store.activity_store import ActivityStore
from metrics.store.rollups import NS_PER_S, Aggregate, Reader, Sample

STEPS_MAX = 400  # in a chart
AVERAGED_S = 60.0  # the usual length of the moving averages in the telemetry, at most
WAIT_TIMES_MAX = 1.5  # multiple of the usual mean wait of a request
EXTRA_WAIT_MAX_S = 0.15  # tolerated in addition; it is what 3 % of the requests add if they hang for five seconds


class Instant(NamedTuple):
    """A time on both clocks: counters are stored by the wall clock, and telemetry by the plant's time."""

    unix_s: float
    plant_s: float

    def plus(self, seconds: float) -> Self:
        """The time so much later."""
        return type(self)(self.unix_s + seconds, self.plant_s + seconds)


@dataclass(frozen=True, slots=True)
class Served:
    """What the users of a service got in some time; shares are of all requests, and None is unknown."""

    failed: float | None  # None also if only the tries at servers were counted
    requests: float | None = None  # None for the telemetry, whose shares are moving averages
    errors_at_servers: float | None = None  # including those that the balancer hid by a retry
    rejected: float | None = None  # answered with 4xx
    mean_s: float | None = None
    slow: float | None = None
    is_worst_service: bool = False  # the shares are those of the worst service, which may be another one
    has_long_waits: bool = False  # a balancer counts such requests late, and not as failed if their users have left


@dataclass(frozen=True, slots=True, eq=False)
class Course:
    """What the users of a service got in T steps from the Unix time `from_s` on; float64[T], NaN without data."""

    from_s: float
    step_s: float
    failed: Floats  # the share of the requests
    slowness: Floats  # with `requests` the mean duration in s, else the share of slow requests
    requests: Floats | None = None  # None for the telemetry
    is_worst_service: bool = False
    sees_users: bool = True  # False if the balancer has only counted the tries at its servers, as in TCP mode

    def times_s(self) -> Floats:
        """float64[T], the start of each step."""
        return self.from_s + self.step_s * np.arange(len(self.failed), dtype=np.float64)

    def last_s(self) -> float:
        """The start of the last step with data."""
        has_data = np.isfinite(self.failed if self.requests is None else self.requests)
        return float(self.times_s()[has_data].max(initial=self.from_s))


class StoredCounts:
    """The counts in a data directory. A store that cannot be read counts as empty.

    Args:
        counters: what balancers have counted.
        telemetry: the store beside the journal; None without one.
        calendar: converts the telemetry's times.
        on_progress: gets the share of the counters that `courses` has read.
        usual: the daemon's memory of what is usual; None without one.

    Attributes:
        problems: why stores could not be read.
    """

    def __init__(
        self,
        counters: ActivityStore,
        telemetry: Reader | None,
        calendar: PlantCalendar,
        on_progress: Callable[[float], None] = lambda _share: None,
        usual: UsualStore | None = None,
    ) -> None:
        self.problems: list[str] = []
        self._counters = CounterSums(counters, self._note)
        self._on_progress = on_progress
        self._usual = usual
        self._telemetry = telemetry
        self._calendar = calendar
        self._series: frozenset[str] = frozenset()
        self._latest: Sample | None = None
        try:
            if telemetry is not None:
                self._series = frozenset(telemetry.series())
                kpis = (telemetry.latest(name) for name in self._series if name.startswith("kpi."))
                self._latest = max(filter(None, kpis), default=None)
        except IaceError as error:
            self._note(error)

    def latest(self) -> Instant | None:
        """The time of the newest telemetry; None without any."""
        plant_s = math.nan if self._latest is None else self._latest.at_ns / NS_PER_S
        unix_s = None if self._latest is None else self._calendar.sample_unix_s(plant_s)
        return None if unix_s is None else Instant(unix_s, plant_s)

    def instant(self, unix_s: float) -> Instant:
        """A Unix time with the plant's time."""
        return Instant(unix_s, self._calendar.plant_s(unix_s) or 0.0)

    def courses(self, start: Instant, end: Instant, step_s: float) -> dict[str, Course]:
        """The course of every service with counts in that time, by its short name."""
        sums = self._counters.overview(start.unix_s - step_s, end.unix_s + step_s, step_s, self._on_progress)
        courses = {service: _counted_course(sums, service) for service in sums.by_service}
        measured = sorted({service for name in self._series if (service := service_in(name))} - courses.keys())
        for service in measured if measured or courses else [""]:
            if (course := self._measured_course(service, start, end, step_s)) is not None:
                courses[service] = course
        return courses

    def course(self, service: str, start: Instant, end: Instant) -> Course | None:
        """The course of one service, in steps that suit a chart; None without counts."""
        step_s = _step_s(start, end)
        sums = self._counters.in_steps(start.unix_s, end.unix_s, step_s)
        if service in sums.by_service:
            return _counted_course(sums, service)
        return self._measured_course(service, start, end, step_s)

    def served(self, service: str, start: Instant, end: Instant, *, at_worst: bool = False) -> Served | None:
        """What users got after `start` until `end`; None without counts.

        The telemetry's moving averages lag behind a fault, so `at_worst` takes their peak instead of their mean. The
        mean leaves out the first values, which mostly count requests from before `start`.
        """
        if (counts := self._counters.total(service, start.unix_s, end.unix_s)) is not None:
            requests, failed = map(float, _of_users(counts))
            ended, errors, answered, took_ms, rejected, waited_s, of_users, _ = counts.tolist()
            tolerated_s = WAIT_TIMES_MAX * self._counters.usual_wait_s(service) + EXTRA_WAIT_MAX_S
            return Served(
                failed=_ratio(failed, requests) if of_users else None,
                requests=requests,
                errors_at_servers=_ratio(errors, ended),
                rejected=_ratio(rejected, ended) if of_users or rejected else None,  # a connection has no status
                mean_s=took_ms / answered / 1000.0 if answered and took_ms else None,
                has_long_waits=waited_s > tolerated_s * ended,
            )
        aggregate = Aggregate.MAX if at_worst else Aggregate.MEAN
        if not at_worst:
            start = start.plus(min(AVERAGED_S, (end.plant_s - start.plant_s) / 2))
        whole_s = end.plant_s - start.plant_s + 1.0
        failed_share, slow_share = (
            next((sample.value for sample in self._samples(service, kpi, start, end, whole_s, aggregate)), None)
            for kpi in (ERROR_RATIO, SLOW_RATIO)
        )
        if failed_share is None and slow_share is None:
            return None
        return Served(failed_share, slow=slow_share, is_worst_service=self._is_worst_service(service))

    def totals(self, server: str, start: Instant, end: Instant) -> RequestTotals:
        """The bad requests that a server has caused in that time, and those that IACE has spared."""
        if self._telemetry is None or server not in self._with_totals:
            return RequestTotals()
        try:
            return stored_totals(self._telemetry, server, start.plant_s, end.plant_s)
        except IaceError as error:
            self._note(error)
            return RequestTotals()

    def curves(self, start_s: float, end_s: float, steps: int) -> dict[str, list[Sample]]:
        """The means of each KPI and parameter in a span of plant time, by the names of their series."""
        if self._telemetry is None or end_s <= start_s:
            return {}
        step_s = max((end_s - start_s) / steps, 1.0)
        from_ns, until_ns, step_ns = (round(seconds * NS_PER_S) for seconds in (start_s, end_s, step_s))
        names = sorted(name for name in self._series if name.startswith(("kpi.", "parameter.")))
        try:
            return {name: self._telemetry.aggregate(name, from_ns, until_ns, step_ns, Aggregate.MEAN) for name in names}
        except IaceError as error:
            self._note(error)
            return {}

    def memory(self, service: str) -> ServiceMemory | None:
        """What the daemon remembers of a service; "" is the only one that it governs."""
        if service:
            return self._memories.get(service)
        return max(self._memories.values(), key=lambda memory: memory.present.seen_at, default=None)

    @cached_property
    def _memories(self) -> Mapping[ServiceId, ServiceMemory]:
        try:
            return {} if self._usual is None else self._usual.read()
        except IaceError as error:
            self._note(error)
            return {}

    @cached_property
    def _with_totals(self) -> frozenset[str]:
        return frozenset(servers_with_totals(self._series))

    def _measured_course(self, service: str, start: Instant, end: Instant, step_s: float) -> Course | None:
        times_s = np.arange(start.unix_s, end.unix_s, step_s, dtype=np.float64) + step_s / 2
        failed, slow = (
            self._nearest(self._samples(service, kpi, start, end, step_s, Aggregate.MEAN), times_s, step_s)
            for kpi in (ERROR_RATIO, SLOW_RATIO)
        )
        if np.isnan(failed).all() and np.isnan(slow).all():
            return None
        return Course(start.unix_s, step_s, failed, slow, is_worst_service=self._is_worst_service(service))

    def _nearest(self, samples: Iterable[Sample], times_s: Floats, step_s: float) -> Floats:
        """The value at each of these Unix times; scrapes may be further apart than the steps."""
        dated = [
            (unix_s + step_s / 2, sample.value)
            for sample in samples
            if (unix_s := self._calendar.sample_unix_s(sample.at_ns / NS_PER_S)) is not None
        ]
        if not dated:
            return np.full(len(times_s), np.nan)
        sampled_s, values = np.array(sorted(dated)).T
        usual_s = float(np.median(np.diff(sampled_s))) if len(dated) > 1 else step_s
        nearest = ((sampled_s[1:] + sampled_s[:-1]) / 2).searchsorted(times_s)
        return np.asarray(
            np.where(np.abs(sampled_s[nearest] - times_s) <= max(usual_s, step_s), values[nearest], np.nan)
        )

    def _is_worst_service(self, service: str) -> bool:
        """Whether only the KPIs of a whole fleet are stored for one of its services."""
        return bool(service) and not any(series_name(service, kpi) in self._series for kpi in (ERROR_RATIO, SLOW_RATIO))

    def _samples(
        self, service: str, kpi: str, start: Instant, end: Instant, step_s: float, aggregate: Aggregate
    ) -> list[Sample]:
        name = series_name(service, kpi) if service and not self._is_worst_service(service) else f"kpi.{kpi}"
        if self._telemetry is None or name not in self._series or end.plant_s <= start.plant_s:
            return []
        # A tick at the plant time of an event came before it. Floats of Unix times are exact to a microsecond.
        start_ns, end_ns = (round((instant.plant_s + 0.0005) * NS_PER_S) for instant in (start, end))
        try:
            return self._telemetry.aggregate(name, start_ns, end_ns, round(step_s * NS_PER_S), aggregate)
        except IaceError as error:
            self._note(error)
            return []

    def _note(self, error: IaceError) -> None:
        if str(error) not in self.problems:
            self.problems.append(str(error))


def _step_s(start: Instant, end: Instant) -> float:
    return float(max(1, math.ceil((end.unix_s - start.unix_s) / STEPS_MAX)))


def _of_users(counts: Floats) -> tuple[Floats, Floats]:
    """All requests and the failed ones: as clients saw them where the balancer counts that, else at the servers."""
    ended, errors, *_, service_requests, service_failed = counts
    return (service_requests, service_failed) if np.nansum(service_requests) else (ended, errors)


def _counted_course(sums: Sums, service: str) -> Course:
    counts = sums.by_service[service]
    requests, failed = _of_users(counts)
    _, _, answered, took_ms, *_, of_users, _ = counts
    share = np.minimum(failed / np.where(requests > 0.0, requests, np.nan), 1.0)
    mean_s = took_ms / 1000.0 / np.where((answered > 0.0) & (np.nansum(took_ms) > 0.0), answered, np.nan)
    return Course(sums.from_s, sums.step_s, share, mean_s, requests, sees_users=bool(np.nansum(of_users)))


def _ratio(part: float, total: float) -> float | None:
    return min(part / total, 1.0) if total else None
