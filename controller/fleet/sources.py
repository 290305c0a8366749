"""Gets the measurements by which servers are judged: from the balancers' counters, alone or together with metrics.

Every source returns observations of the same form. `prometheus_source.py` has the source for metrics.
"""

import logging
import math
import re
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from controller.fleet.balancers.kind import Member, ServerCounters
from controller.fleet.nodes import Admission, Services, all_admitted, within_evidence
from controller.fleet.prometheus_client import Span
from controller.system.clock import SteadyClock
from metrics.errors import IaceError, NotPermittedError, PlantError, PlantUnavailableError, UnsupportedError
from metrics.fleet.activity import MEMORY_S, STEP_S, ActivityEvidence, learned_warm_up_s
from metrics.fleet.peers import fleet_of, look_bad
from metrics.kpi import ERROR_RATIO, SLOW_RATIO
from metrics.observation import (
    LEVELS,
    Activity,
    Capability,
    FleetSignals,
    Observation,
    PerNode,
    ServiceId,
    ServiceRequests,
    Topology,
    columns_of,
)
from metrics.store.activity_store import ROW_S, ActivityStore

_log = logging.getLogger(f"iace.{__name__}")


@dataclass(frozen=True, slots=True)
class Pace:
    """The timing of a source's measurements."""

    interval_s: float  # time between two ticks
    delay_s: float  # time after which the measurements of a tick are complete
    nodes: int  # number of nodes, which limits how much of the past can be read in time
    is_live: bool = False  # whether only the current tick can be read


STANDING = ("admitted", "serving", "held", "partly", "notes", "replaced", "restarted")  # as in `FleetSignals`


def observe(
    at_s: float,
    topology: Topology,
    admission: Admission | None,
    started_s_ago: PerNode,
    stretch: PerNode = 1.0,
    *,
    up_s: PerNode = math.inf,
    **measured: Any,  # noqa: ANN401 - the other fields of `FleetSignals`
) -> Observation:
    """What was `measured` of the nodes at `at_s` (time of day), with their state at the balancers.

    Args:
        at_s: when it was measured, time of day, s.
        topology: the nodes.
        admission: their state; without one, all nodes are in service.
        started_s_ago: time since the start of each node, s; infinite if no restart is known.
        stretch: ratio of a node's windows to the usual ones; above 1 if it is scraped less often.
        up_s: time since a restart that does not end the node's evidence, s.
        measured: the signals, and further fields of `FleetSignals`.
    """
    standing = admission or all_admitted(len(topology.nodes))
    signals = FleetSignals(
        evidence_s=np.minimum(started_s_ago, np.maximum(at_s - standing.since_s, 0.0)) / stretch,
        up_s=np.minimum(np.minimum(started_s_ago, up_s), np.maximum(at_s - standing.let_in_s, 0.0)),
        **{name: getattr(standing, name) for name in STANDING},
        **measured,
    )
    return Observation(0, at_s, 0.0, {}, topology, fleet=signals)


class EvidenceSource(Protocol):
    """Provides measurements of servers at each tick, as observations without their number.

    `members` are the balancers' servers in their order, and `admission` has their state; both are None without
    balancers. Every call raises `PlantError` if the source does not answer as expected by `ends_s` of
    `time.monotonic()`.
    """

    name: str  # for messages

    @property
    def other_names(self) -> frozenset[str]:
        """Names that earlier configurations gave to the same source."""
        return frozenset()

    @property
    def past_interval_s(self) -> float:
        """The time between two ticks of the past, s; requires a connection."""

    def connect(self, members: Sequence[Member] | None, ends_s: float) -> Pace:
        """Check that the servers can be observed as configured."""

    def new_pace(self, now_s: float, members: Callable[[], Sequence[Member] | None], ends_s: float) -> Pace | None:
        """The pace if it has changed since the connection; `members` reads the balancers' servers."""
        del now_s, members, ends_s
        return None

    def now_s(self, ends_s: float) -> float:
        """The time of day by the source's clock, s."""

    def latest(self, span: Span, admission: Admission | None, ends_s: float) -> Sequence[Observation]:
        """Read the ticks up to now, without those that cannot be read any more; there is at least one."""

    def past(self, span: Span, members: Sequence[Member] | None, ends_s: float) -> Iterator[Observation]:
        """Read earlier ticks, all of them by `ends_s`; if it is infinite, only each part has a limit."""

    def close(self) -> None:
        """Close the connections."""


INTERVAL_S = 1.0
CLOSER_S = (0.25, 0.5, 0.75)  # after a reading, for a closer look at a server that has begun to fail
KEPT_MIN = 10  # seconds; shorter histories, such as those of read-only commands, are not stored
FLUSH_S = 60.0  # interval of writes; a killed process loses at most this much
DIFFERENT = "it has been slower than the others since IACE first saw it, which may be normal for it"
OVERTAKEN = (
    "it is as fast as before, and the others have become quicker; "
    "check whether they reject requests or send error pages"
)
ALWAYS_REJECTING = "it has answered with other statuses since IACE first saw it, which may be normal for it"
ONE_CLIENT = (
    "clients stay with their server, and only some of its requests are bad, which one client may cause; the access "
    "log shows whether they are of one client or route, and a histogram by route in Prometheus lets IACE decide"
)
WARM_UPS_S = 86_400.0  # how far back it searches for starts


class BalancerEvidence(EvidenceSource):
    """The errors, unanswered requests and durations that balancers see.

    Counters only cover the time between two readings, so the past is known only for times in which IACE was running.

    Args:
        counters: reads the counters.
        services: has the limits of each service.
        store: stores the counts; None to store nothing.
        now_s: the clock, time of day in s; the default ignores clock changes.
        wait: waits for so many seconds; None to take no closer looks, as in virtual time.
    """

    past_interval_s = INTERVAL_S

    def __init__(
        self,
        counters: ServerCounters,
        services: Services,
        store: ActivityStore | None = None,
        now_s: Callable[[], float] | None = None,
        wait: Callable[[float], None] | None = None,
    ) -> None:
        self.name = counters.name
        self._counters = counters
        self._services = services
        self._warm_up_s: float | None = None  # for how long slowness is normal after a start; None if none was seen
        self._store = store
        self._clock_s = now_s or SteadyClock().now_s
        self._wait = wait or (time.sleep if now_s is None else None)
        self._evidence = ActivityEvidence()
        self._parts: list[Activity] = []  # of this second, which closer looks have read
        self._unsaved: list[Activity] = []
        self._saved_s = 0.0

    @property
    def other_names(self) -> frozenset[str]:
        """Further addresses of the same balancers."""
        return self._counters.other_names

    def connect(self, members: Sequence[Member] | None, ends_s: float) -> Pace:
        """Read the counters for the first time, and learn the usual values from the last minutes."""
        if members is None:
            raise UnsupportedError(Capability.NODES)
        now_s, begun_s = math.floor(self._clock_s()), time.monotonic()
        # The history of many servers takes long to read, and must not delay the first tick.
        third_s = (ends_s - begun_s) / 3.0
        if self._store is not None:
            topology, _ = self._services.of_members(members)
            totals = _in_order(self._store.totals(now_s - WARM_UPS_S, now_s, STEP_S), topology.nodes)
            self._warm_up_s = learned_warm_up_s(_until(begun_s + third_s, totals), topology.service_of)
        self._evidence = ActivityEvidence()
        for activity in _until(begun_s + 2.0 * third_s, self._stored(now_s - MEMORY_S, now_s, members)):
            self._add(self._evidence, activity, members)
        self._add(self._evidence, self._counters.read(_names(members), now_s, ends_s), members)
        return Pace(INTERVAL_S, 0.0, len(members), is_live=True)

    def now_s(self, ends_s: float) -> float:
        """The time of day, s."""
        del ends_s
        return self._clock_s()

    def latest(self, span: Span, admission: Admission | None, ends_s: float) -> Sequence[Observation]:
        """Read the counters now, for the last tick of the span; earlier ticks cannot be read any more."""
        members = () if admission is None else admission.members
        read_s, group_of = self._clock_s(), self._services.of_members(members)[0].cluster_of
        parts, self._parts = self._parts, []
        activity = self._counters.read(_names(members), span.end_s, ends_s)
        if parts and parts[0].servers == activity.servers:
            self._evidence.look_closer(activity, group_of)
            activity = _joined([*parts, activity])
        self._keep(activity)
        self._add(self._evidence, activity, members)
        self._evidence.note_trials(
            drained=np.array([member.drained and not member.held for member in members], np.bool_),
            partly=np.array([member.partly for member in members], np.bool_),
        )
        with suppress(PlantError):  # the next tick reports it
            self._look_closer(activity, read_s, group_of, ends_s)
        return [self._observation(self._evidence, activity.at_s, members, admission)]

    def _look_closer(self, latest: Activity, read_s: float, group_of: NDArray[np.int32], ends_s: float) -> None:
        """Read the counters again within the second after `read_s`, until a new fault is proven or over."""
        for after_s in CLOSER_S:
            pause_s = read_s + after_s - self._clock_s()
            has_time = pause_s > 0.0 and time.monotonic() + pause_s + CLOSER_S[0] < ends_s
            if self._wait is None or not has_time or not self._evidence.needs_closer_look:
                return
            self._wait(pause_s)
            self._parts.append(self._counters.read(latest.servers, latest.at_s + after_s, ends_s))
            self._evidence.look_closer(self._parts[-1], group_of)

    def past(self, span: Span, members: Sequence[Member] | None, ends_s: float) -> Iterator[Observation]:
        """Read the stored counts of these servers; the usual values are learned from the time before."""
        members, evidence = members or (), ActivityEvidence()
        for activity in self._stored(span.start_s - MEMORY_S, span.end_s, members):
            if time.monotonic() > ends_s:
                raise PlantUnavailableError(f"{self.name}: the past of its servers takes too long to read")
            self._add(evidence, activity, members)
            if activity.at_s >= span.start_s and (activity.at_s - span.start_s) % span.step_s < INTERVAL_S:
                yield self._observation(evidence, activity.at_s, members, None)

    def close(self) -> None:
        """Store the latest counts."""
        self._save()

    def _add(self, evidence: ActivityEvidence, activity: Activity, members: Sequence[Member]) -> None:
        """Add counts of these servers to the evidence."""
        topology, _ = self._services.of_members(members)
        evidence.slower_by_ms = self._services.limits(topology, self._slower_by_ms)
        evidence.add(activity, topology.service_of, topology.cluster_of)

    def _slower_by_ms(self, service: ServiceId) -> float:
        """What a service tolerates above its median duration, if its signal `slow` means the counters."""
        slow = self._services.settings(service).signals.get("slow")
        return 0.0 if slow is None or slow.kind is not None else 1000.0 * slow.slower_by_s

    def _observation(
        self, evidence: ActivityEvidence, at_s: float, members: Sequence[Member], admission: Admission | None
    ) -> Observation:
        """The observation at the time of the latest counts."""
        errors, *other_signals = evidence.signals()
        counts = (replace(errors, meanings=self._counters.failures), *other_signals)
        topology, wider = self._services.of_members(members)
        return observe(
            at_s,
            topology,
            admission,
            evidence.evidence_s,
            counts=counts,
            gauges=(),
            wider=wider,
            bad_min=self._services.bad_min(topology),
            warm_up_s=self._services.warm_up_s(topology, dict.fromkeys(topology.services, self._warm_up_s)),
            missing=self._counters.missing,
            watched_only={
                **dict.fromkeys(evidence.bad_for_few(counts, self._counters.with_own_clients), ONE_CLIENT),
                **dict.fromkeys(evidence.overtaken(counts), OVERTAKEN),
                **dict.fromkeys(evidence.always_rejecting(counts), ALWAYS_REJECTING),
                **dict.fromkeys(evidence.different(counts), DIFFERENT),
                **self._counters.watched_only,
            },
            up_s=evidence.up_s,
            not_judged=self._counters.not_judged,
            traffic=evidence.traffic(),
            service_requests=evidence.service_requests(
                len(topology.services), sees_clients_leave=self._counters.sees_clients_leave
            ),
        )

    def _stored(self, from_s: float, to_s: float, members: Sequence[Member]) -> Iterator[Activity]:
        """The stored counts of these servers, in their order."""
        latest_s = from_s
        for activity in _in_order(() if self._store is None else self._store.read(from_s, to_s), _names(members)):
            yield activity
            latest_s = activity.at_s
        unsaved = (activity for activity in self._unsaved if latest_s < activity.at_s <= to_s)
        yield from _in_order(unsaved, _names(members))

    def _keep(self, activity: Activity) -> None:
        """Store the counts every minute, or when the servers change."""
        if self._store is None:
            return
        first = next(iter(self._unsaved), activity)
        if first.servers != activity.servers or activity.at_s - first.at_s >= ROW_S:
            self._save()
            self._unsaved.clear()
        self._unsaved.append(activity)
        if activity.at_s - self._saved_s >= FLUSH_S:
            self._save()
            self._saved_s = activity.at_s

    def _save(self) -> None:
        """Write the counts to disk; a failure is logged, and observation continues."""
        if self._store is None or len(self._unsaved) < KEPT_MIN:
            return
        try:
            self._store.write(self._unsaved)
        except IaceError as error:
            _log.warning("the counts of the last minutes are not stored: %s", error)


def _names(members: Sequence[Member]) -> tuple[str, ...]:
    return tuple(member.name for member in members)


def _joined(parts: Sequence[Activity]) -> Activity:
    """The counts of consecutive readings of the same servers together."""
    counts = np.sum([part.counts for part in parts], axis=0)
    counts[[*LEVELS]] = parts[-1].counts[[*LEVELS]]
    return replace(parts[-1], length_s=sum(part.length_s for part in parts), counts=counts)


def _until(ends_s: float, activities: Iterable[Activity]) -> Iterator[Activity]:
    """The activities that can be read by `ends_s` of `time.monotonic()`."""
    return takewhile(lambda _: time.monotonic() < ends_s, activities)


def _in_order(activities: Iterable[Activity], names: tuple[str, ...]) -> Iterator[Activity]:
    """The counts of these servers, in their order; NaN for a missing server."""
    for own in activities:
        yield Activity(own.at_s, own.length_s, names, columns_of(own.counts, own.servers, names))


def _by_services(requests: ServiceRequests | None, topology: Topology, other: Topology) -> ServiceRequests | None:
    """The requests of the services of `topology`, if the `other` one divides the same nodes into the same services."""
    return requests if np.array_equal(topology.service_of, other.service_of) else None


READINGS_REQUIRED = 3
RETRY_S = 10.0  # after a failure
METRICS_SHARE = 0.5  # the share of a tick's time limit for metrics
STALE_INTERVALS = 3.0  # age at which metrics count as missing


class CombinedEvidence(EvidenceSource):
    """Combines `metrics` with the balancers' `counters` of the same servers; if one fails, the other is used alone.

    Ticks follow the counters, which are read every second. Metrics are read once per scrape interval and used until the
    next reading, with these rules:

    - Failed requests are never added up over both sources: servers are compared in each source separately, and the
      clearer result decides.
    - Slowness is judged by the histograms of the metrics, and by the counters for servers that have none.
    - A server that looks bad only by metrics must do so in `READINGS_REQUIRED` readings before they count against it.
      Otherwise every tick until the next reading would confirm the same data.

    `monotonic_s` is the clock for the age of data. `by_balancer` names the signals from metrics of the balancer itself,
    which show no more errors than its counters.
    """

    def __init__(
        self,
        metrics: EvidenceSource,
        counters: EvidenceSource,
        monotonic_s: Callable[[], float] = time.monotonic,
        by_balancer: Collection[str] = (),
    ) -> None:
        self.name = metrics.name
        self._by_balancer = by_balancer
        self._metrics = metrics
        self._counters = counters
        self._monotonic_s = monotonic_s
        self._pace: Pace | None = None  # of the metrics; None while they cannot be read
        self._next_s = 0.0  # monotonic time of the next reading of metrics
        self._latest: Observation | None = None  # of the metrics
        self._latest_s = 0.0  # monotonic time that they are of
        self._bad_readings = np.zeros(0, np.intp)  # in a row, by which each server looked bad
        self._problem = ""  # why metrics cannot be read

    @property
    def other_names(self) -> frozenset[str]:
        """The names of the same servers when only the counters were configured."""
        return self._counters.other_names | {self._counters.name}

    @property
    def past_interval_s(self) -> float:
        """That of the source which `past` reads."""
        return (self._metrics if self._pace else self._counters).past_interval_s

    def connect(self, members: Sequence[Member] | None, ends_s: float) -> Pace:
        """Connect to both sources. If the metrics do not answer, it tries again later.

        Raises:
            NotPermittedError: the source of the metrics requires a token, or rejects the configured one.
            PlantError: the counters cannot be read, or the metrics do not match the configuration.
        """
        pace = self._counters.connect(members, ends_s)
        try:
            self._metrics.now_s(ends_s)
        except PlantUnavailableError as error:
            self._retry_later(error)
            return pace
        except PlantError:
            pass  # connecting raises the error
        self._pace = self._metrics.connect(members, ends_s)
        return pace

    def now_s(self, ends_s: float) -> float:
        """The time of day by the clock of the counters, s."""
        return self._counters.now_s(ends_s)

    def latest(self, span: Span, admission: Admission | None, ends_s: float) -> Sequence[Observation]:
        """Read the counters, and the metrics if there may be new ones."""
        if admission is None:
            raise UnsupportedError(Capability.NODES)
        if self._monotonic_s() >= self._next_s:
            try:
                metrics_end_s = ends_s - (1.0 - METRICS_SHARE) * (ends_s - self._monotonic_s())
                self._read_metrics(span.end_s, admission, metrics_end_s)
            except (NotPermittedError, PlantError) as error:
                self._retry_later(error)
        try:
            (counters,) = self._counters.latest(span, admission, ends_s)
        except PlantError as error:
            if self._latest is None or self._problem:
                raise
            topology, missing = fleet_of(self._latest)[1], (f"{self._counters.name}: {error}",)
            always = np.full(len(topology.nodes), np.inf)
            counters = observe(span.end_s, topology, admission, always, counts=(), gauges=(), missing=missing)
        return [self._combined(counters, admission)]

    def past(self, span: Span, members: Sequence[Member] | None, ends_s: float) -> Iterator[Observation]:
        """Read earlier ticks of the metrics, or of the counters while those do not answer."""
        return (self._metrics if self._pace else self._counters).past(span, members, ends_s)

    def close(self) -> None:
        """Close both."""
        self._metrics.close()
        self._counters.close()

    def _retry_later(self, error: Exception) -> None:
        """Note why the metrics cannot be read, without the address of the request."""
        self._problem, self._next_s = re.sub(r"^[A-Z]+ \S+: ", "", str(error)), self._monotonic_s() + RETRY_S

    def _read_metrics(self, at_s_by_counters: float, admission: Admission, ends_s: float) -> None:
        """Read the metrics if there are new ones; connect first if that has failed before.

        The time of `admission` is that of the counters' clock, by which it is `at_s_by_counters` now.
        """
        pace = self._pace = self._pace or self._metrics.connect(admission.members, ends_s)
        now_s = self._metrics.now_s(ends_s)
        pace = self._pace = self._metrics.new_pace(now_s, lambda: admission.members, ends_s) or pace
        at_s = math.floor((now_s - pace.delay_s) / pace.interval_s) * pace.interval_s
        self._next_s = self._monotonic_s() + pace.interval_s - (now_s - pace.delay_s - at_s)
        if self._latest is not None and at_s <= self._latest.plant_time_s:
            return
        by_its_clock = admission.later(now_s - at_s_by_counters)
        latest = self._metrics.latest(Span(at_s, pace.interval_s), by_its_clock, ends_s)[-1]
        signals, topology = fleet_of(latest)
        if self._latest is None or fleet_of(self._latest)[1].nodes != topology.nodes:
            self._bad_readings = np.zeros(len(topology.nodes), np.intp)
        # A node that is scraped less often than most has no new data in some readings.
        has_new = True if signals.repeated is None else ~signals.repeated
        bad_readings = np.where(look_bad(signals, topology), self._bad_readings + 1, 0)
        self._bad_readings = np.where(has_new, bad_readings, self._bad_readings)
        self._latest, self._latest_s, self._problem = latest, self._monotonic_s() - (now_s - at_s), ""

    def _combined(self, counters: Observation, admission: Admission) -> Observation:
        """Add the latest metrics to an observation of the counters."""
        signals, topology = fleet_of(counters)
        missing = [*signals.missing, *([f"{self.name}: {self._problem}"] if self._problem else [])]
        pace, latest = self._pace, self._latest
        age_s = self._monotonic_s() - self._latest_s
        is_old = pace is not None and age_s > STALE_INTERVALS * pace.interval_s + pace.delay_s
        if latest is not None and is_old and not self._problem:
            missing.append(f"{self.name}: its latest data is {age_s:.0f} s old")
        if latest is None or pace is None or is_old or fleet_of(latest)[1].nodes != topology.nodes:
            return replace(counters, fleet=replace(signals, missing=tuple(missing)))
        (metrics, topology_of_metrics), interval_s = fleet_of(latest), pace.interval_s
        # Until it is confirmed that a server looks bad, its metrics are not used, nor are those from before its return.
        is_steady = (self._bad_readings == 0) | (self._bad_readings >= READINGS_REQUIRED) | (interval_s <= 1.0)
        is_steady &= admission.since_s <= counters.plant_time_s - age_s
        by_metrics = [
            within_evidence(counts, np.where(is_steady, metrics.evidence_s, 0.0)) for counts in metrics.counts
        ]
        no_nodes = np.zeros(len(topology.nodes), np.bool_)
        has_data = {counts.name: np.isfinite(counts.of).any(axis=0) for counts in by_metrics}
        has_durations = [has_data[counts.name] for counts in by_metrics if counts.kpi == SLOW_RATIO]
        with_errors = {own.name for own in by_metrics if own.kpi == ERROR_RATIO}.difference(self._by_balancer)
        has_errors = np.any([no_nodes, *(has_data[name] for name in with_errors)], axis=0)
        # In some groups, the counters can compare no node well enough to isolate it.
        for_now = (None, ONE_CLIENT, OVERTAKEN, ALWAYS_REJECTING)
        can_compare = np.array([signals.watched_only.get(node) in for_now for node in topology.nodes], np.bool_)
        has_histogram = np.any([no_nodes, *has_durations], axis=0)
        comparable = np.bincount(topology.cluster_of, can_compare, len(topology.clusters))[topology.cluster_of]
        by_metrics_alone = np.any([no_nodes, *has_data.values()], axis=0) & (comparable == 0)
        by_counters = []
        for counts in signals.counts:
            is_unused = by_metrics_alone | has_histogram & (counts.kpi == SLOW_RATIO)
            name = f"{counts.name} at the balancer" if counts.name in has_data else counts.name
            by_counters.append(
                replace(within_evidence(counts, np.where(is_unused, 0.0, signals.evidence_s)), name=name)
            )
        return observe(
            counters.plant_time_s,
            topology_of_metrics,
            admission,
            np.inf if metrics.up_s is None else metrics.up_s + age_s,
            counts=(*by_metrics, *by_counters),
            gauges=metrics.gauges,
            wider=metrics.wider,
            bad_min=metrics.bad_min,
            load=metrics.load,
            service_requests=_by_services(signals.service_requests, topology, topology_of_metrics),
            traffic=signals.traffic,
            attributes=metrics.attributes,
            warm_up_s=metrics.warm_up_s,
            missing=tuple(missing),
            missing_data=tuple(item for item in metrics.missing_data if not item.may_hang),  # the counters see that
            # What the counters cannot compare, the metrics can; who has always been slower is known to either of them.
            watched_only={
                **{
                    node: reason
                    for node, reason in signals.watched_only.items()
                    if reason in {DIFFERENT, OVERTAKEN, ALWAYS_REJECTING}
                    or (reason == ONE_CLIENT and not has_histogram[topology.index[node]])
                },
                **metrics.watched_only,
            },
            not_judged={
                node: note for node, note in signals.not_judged.items() if not has_errors[topology.index[node]]
            },
        )
