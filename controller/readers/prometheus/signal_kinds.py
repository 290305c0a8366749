"""Defines the signals by which servers are compared: failed requests, slow requests, gauges, means and stalls.

Each signal has a fixed order of queries to Prometheus; the answers come back as one row of nodes for each query. To add
a kind, add it to `SignalKind` in `signal_settings.py`, and a subclass of `Signal` here.
"""

import logging
import math
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from itertools import pairwise
from statistics import median_low
from typing import Any, ClassVar, NamedTuple, Protocol, Self

import numpy as np

from controller.readers.prometheus import promql
from controller.readers.prometheus.prometheus_client import NATIVE_HISTOGRAM, Moment, Prometheus, Span
from controller.readers.prometheus.promql import Selector, parse_selector
from controller.readers.prometheus.request_labels import failed_calls
from controller.readers.prometheus.signal_settings import SignalKind, SignalSettings
from metrics.fleet.histograms import SLOW_BOUND_TIMES, duration_at, slow_buckets
from metrics.fleet.statistics import BEST_QUARTER
from metrics.kpi import ERROR_RATIO, SLOW_RATIO
from metrics.observation import Floats, GaugeValues, RequestCounts, ServiceId, Topology

LOOK_S = 300.0  # as long as Prometheus returns a series without new samples
# Counters of requests that lack failed ones: Envoy does not count refused requests as sent, Triton only successes.
WITHOUT_FAILURES = ("envoy_cluster_endpoint_rq_total", "nv_inference_request_success")
# How the names of histograms in milliseconds end; APISIX and OpenTelemetry for Node.js add no unit.
IN_MILLISECONDS = ("_milliseconds", "_millis", "_ms", "apisix_http_latency", "http_server_duration")
BUCKETS_ALONE = (
    "a set of buckets, such as a recording rule of their rates. IACE needs the histogram's own counters: give the name "
    "that these have before _bucket and _count"
)

Labels = Mapping[str, str]  # of a series
Matched = Mapping[str, Sequence[Labels]]  # by selector, the labels of the series that it has matched

_log = logging.getLogger(f"iace.{__name__}")


def node_text(labels: Labels, node_labels: Sequence[str]) -> str:
    """The name of a series' node: the values of the labels that identify it; "" if it has none."""
    return "/".join(value for label in node_labels if (value := labels.get(label)))


@dataclass(frozen=True, slots=True)
class Queried(ABC):
    """Metrics of the nodes, with their selectors as fields."""

    node: tuple[str, ...] = field(default=("instance",), kw_only=True)  # labels that identify its nodes

    @property
    def selectors(self) -> tuple[Selector, ...]:
        """All selectors in its queries."""
        values = (getattr(self, part.name) for part in fields(self))
        return tuple(value for value in values if isinstance(value, Selector))

    def where(self, label: str, value: str, operator: str = "=") -> Self:
        """Copy it, restricted to series whose label has that value, or fits it by another operator."""
        parts = {part.name: getattr(self, part.name) for part in fields(self)}
        narrowed: dict[str, Any] = {
            name: part.where(label, operator, value) for name, part in parts.items() if isinstance(part, Selector)
        }
        return replace(self, **narrowed)

    def among(self, series: Sequence[Mapping[str, str]]) -> Self:
        """Copy it, restricted to the nodes of some series, which are given by their labels; unless there are too many.

        Other series may match as well: any combination of the values of several labels does.
        """
        values = {name: sorted({labels.get(name, "") for labels in series}) for name in self.node}
        narrowed = self
        if sum(len(text) + 1 for texts in values.values() for text in texts) <= promql.NAMES_MAX:
            for label, texts in values.items():
                narrowed = narrowed.where(label, promql.one_of(texts), "=~")
        return narrowed

    @abstractmethod
    def queries(self, windows_s: Sequence[float], group: Sequence[str]) -> list[str]:
        """Return the queries for windows in s, ascending; the answer to the first may have the labels in `group`."""


@dataclass(frozen=True, slots=True)
class Signal(Queried):
    """A signal, with the selectors of its queries."""

    kind: ClassVar[SignalKind]

    name: str  # its name in the configuration
    path: str  # the table of its settings
    measure: Selector  # selects a series for each node: the counter of all requests, or the gauge
    worse_by: float  # by how much a node may be worse than its peers
    # Labels of its series that identify the service of a node; empty if none do.
    service: tuple[str, ...] = field(default=(), kw_only=True)
    # Labels that contain the route of a request; empty without such labels.
    route: tuple[str, ...] = field(default=(), kw_only=True)
    # Labels that contain the status of an answer; empty without such labels.
    status: tuple[str, ...] = field(default=(), kw_only=True)

    @property
    def counts_requests(self) -> bool:
        """Whether it counts requests, and so shows how much work a node does."""
        return self.kind.kpi is not None

    def at(self, span: Span, services: ServiceLookup, prometheus: Prometheus, ends_s: float) -> Self:
        """Return the signal for queries at the times of `span`; raises `PlantError` like a query."""
        del span, services, prometheus, ends_s
        return self

    def queries(self, windows_s: Sequence[float], group: Sequence[str]) -> list[str]:
        """Return its queries for windows in s, ascending; the answer to the first has the labels in `group`.

        Those of signals that count requests begin with the number of all requests in each window.
        """
        with_group = tuple(dict.fromkeys((*self.node, *group)))
        return [
            promql.increase(self.measure, window_s, self.node if number else with_group)
            for number, window_s in enumerate(windows_s)
        ]

    @abstractmethod
    def read(self, windows_s: Sequence[float], rows: Floats, topology: Topology) -> RequestCounts | GaugeValues:
        """Convert the answers, float64[queries, N], to values for each node."""

    def mismatches(self, matched: Matched, moment: Moment) -> Iterator[str]:
        """Describe the problems of its selectors, each with its remedy, by the series of the last `LOOK_S` seconds."""
        if not matched[str(self.measure)]:
            problem = (
                f"{self.measure} has matched no series in the last {LOOK_S:g} s: see at {moment.prometheus.url}/graph "
                "which name and labels it has, and whether its targets are scraped"
            )
            histogram = replace(self.measure, name=self.measure.name.removesuffix("_count"))
            if histogram != self.measure and (series := moment.ask(f"count by (le) ({histogram})")[0].labels):
                problem = f"{histogram} is {BUCKETS_ALONE if series[0].get('le') else NATIVE_HISTOGRAM}"
            yield f"{self.path}.{self.kind.keys[-1]}: {problem}"


Placed = tuple[Signal, Sequence[Labels]]  # a signal and its series, restricted to the servers of a balancer


class ServiceLookup(Protocol):
    """What a signal needs to know about the services of a fleet."""

    def series_labels(self, signal: Signal) -> tuple[str, ...]:
        """The labels that identify services in the series of a signal."""

    def of_series(self, series: Sequence[Labels], signal: Signal) -> list[tuple[int, ServiceId]]:
        """All pairs of a series, by its index, and one of its services."""

    def slower_by_s(self, signal: Signal, service: ServiceId) -> float | None:
        """The service's setting `slower_by_s` for a signal."""

    def allowed_s(self, service: ServiceId) -> float:
        """A response time that is no problem in the service now, although its last hour was quicker; else 0."""


@dataclass(frozen=True, slots=True)
class Errors(Signal):
    """The share of requests that failed; `bad` selects them.

    If there are requests but no node has a counter of errors yet, there were no errors: most clients create it with the
    first error.
    """

    kind: ClassVar[SignalKind] = SignalKind.ERRORS

    bad: Selector

    def queries(self, windows_s: Sequence[float], group: Sequence[str]) -> list[str]:
        """Return a query for all requests and one for the bad ones of each window."""
        bad = [promql.increase(self.bad, window_s, self.node, failed_calls(self.bad)) for window_s in windows_s]
        return [*Signal.queries(self, windows_s, group), *bad]

    def read(self, windows_s: Sequence[float], rows: Floats, topology: Topology) -> RequestCounts:
        """Convert the answers to the requests of each node."""
        del topology
        total, bad = rows[: len(windows_s)], rows[len(windows_s) :]
        if self.measure.name.startswith(WITHOUT_FAILURES):
            total = np.where(bad > 2.0 * total, bad, total)
        meaning = "answered with an error" if self.name == "errors" else f"counted as {self.name}"
        return RequestCounts(self.name, meaning, ERROR_RATIO, tuple(windows_s), bad, total, self.worse_by)

    def mismatches(self, matched: Matched, moment: Moment) -> Iterator[str]:
        """Describe the problems of its selectors: no requests, errors of other targets, or a label that none has."""
        yield from Signal.mismatches(self, matched, moment)
        measured, bad = (
            {(labels.get("job", ""), labels.get("instance", "")) for labels in matched[str(selector)]}
            for selector in (self.measure, self.bad)
        )
        if measured and (other_targets := sorted(bad - measured)):
            job, instance = other_targets[0]
            yield (
                f"{self.path}.bad: has series of {instance!r} of the job {job!r}, and `of` has none of it: "
                "take both from the same targets, as different targets are scraped at different times"
            )
        elif measured and not bad:
            yield from self._never_matches(moment)

    def _never_matches(self, moment: Moment) -> Iterator[str]:
        """Report a counter of errors that can never match, because no request has a label that it tests."""
        tested = sorted(self.bad.labels - self.measure.labels) if self.bad.name == self.measure.name else []
        if tested:
            (table,) = moment.ask(promql.label_sets(self.measure, LOOK_S, tested))
            missing = [label for label in tested if not any(labels.get(label) for labels in table.labels)]
            if missing:
                yield f"{self.path}.bad: no series of `of` has a label {missing[0]!r}: correct its name"
                return
        _log.warning("%s matches no series yet, which is normal until the first request fails", self.bad)


@dataclass(frozen=True, slots=True)
class Gauge(Signal):
    """A gauge of each node for which higher is worse; `times` its peers' median is always tolerated.

    `rarely` marks a gauge that may be scraped less often than the signals, such as the load from another exporter.
    """

    kind: ClassVar[SignalKind] = SignalKind.GAUGE

    times: float
    rarely: bool = False

    def queries(self, windows_s: Sequence[float], group: Sequence[str]) -> list[str]:
        """Return the query for the current values."""
        labels, window_s = tuple(dict.fromkeys((*self.node, *group))), windows_s[-1 if self.rarely else 0]
        if self.route:
            return [promql.current_by_route(self.measure, window_s, labels, (*self.route, *self.service))]
        return [promql.current(self.measure, window_s, labels)]

    def read(self, windows_s: Sequence[float], rows: Floats, topology: Topology) -> GaugeValues:
        """Convert the answer to the value of each node."""
        del windows_s, topology
        return GaugeValues(self.name, rows[0], self.worse_by, self.times)


@dataclass(frozen=True, slots=True)
class Mean(Gauge):
    """The mean time for a unit of work, such as a token; `measure` counts the work.

    The tokens of one request are no independent evidence, so they are not counted like requests: a node's mean is
    compared with the spread among its peers. The lower mean of the shortest and the longest window counts, so that
    neither a single request nor the time before a repair decides.

    Each request also takes a fixed time, so short prompts take longer for each token. If `time` is the sum of a
    histogram, requests that are smaller than those of the peers count as if they had the usual size.
    """

    kind: ClassVar[SignalKind] = SignalKind.MEAN

    time: Selector = field(kw_only=True)

    def queries(self, windows_s: Sequence[float], group: Sequence[str]) -> list[str]:
        """Return the queries for the means of both windows, and for the size of requests."""
        route = tuple(label for label in self.route if label not in group)
        labels = {windows_s[0]: tuple(dict.fromkeys((*self.node, *group))), windows_s[-1]: self.node}
        means = [
            promql.mean(self.time, self.measure, window_s, by_labels, route) for window_s, by_labels in labels.items()
        ]
        requests = replace(self.time, name=f"{self.time.name.removesuffix('_sum')}_count")
        return [*means, promql.mean(self.measure, requests, windows_s[-1], self.node, ())]

    def read(self, windows_s: Sequence[float], rows: Floats, topology: Topology) -> GaugeValues:
        """Convert the answers to the value of each node."""
        means, sizes = rows[:-1].min(axis=0), rows[-1]
        for group in np.unique(topology.cluster_of[sizes > 0.0]):
            in_group = (topology.cluster_of == group) & (sizes > 0.0)
            means[in_group] *= np.minimum(sizes[in_group] / np.median(sizes[in_group]), 1.0)
        return Gauge.read(self, windows_s, means[None], topology)


STALL_S = 60.0  # longer than the prompt of a language model takes


@dataclass(frozen=True, slots=True)
class Stall(Gauge):
    """1 for a node that has had requests for `STALL_S` without any progress, which `measure` counts; else 0."""

    kind: ClassVar[SignalKind] = SignalKind.STALL

    busy: Selector = field(kw_only=True)

    def queries(self, windows_s: Sequence[float], group: Sequence[str]) -> list[str]:
        """Return the query for the current values."""
        labels = tuple(dict.fromkeys((*self.node, *group)))
        return [promql.stalled(self.busy, self.measure, max(STALL_S, windows_s[0]), labels)]


READ_EVERY_S = 600.0
YOUNG_EVERY_S = 60.0
USUAL_SHARE = 0.93  # of a good server's requests are not slow by default, so that `slow_ratio` is within its limit
READINGS = 6  # number of medians, of which the middle one is used
MONOTONE = 0.98  # least part of the requests in a smaller bucket, as Prometheus extrapolates each separately
OTHERS_MAX = 6  # buckets among which nodes have their smallest
REQUESTS_MIN = 100.0  # with fewer, the median jumps between buckets
TOO_FEW = f"finding slow requests takes {REQUESTS_MIN:g} requests an hour"
_NO_BUCKET = "at this time, requests usually take about as long as the largest bucket: add larger buckets"


@dataclass(frozen=True, slots=True)
class SlowBound:
    """The bucket whose bound separates normal from slow requests."""

    seconds: float  # its bound
    labels: tuple[str, ...]  # the label `le` of the buckets by which nodes count, see `promql.increase_up_to`

    def __str__(self) -> str:
        return f"{self.seconds:g} s" if self.seconds >= 1 else f"{self.seconds * 1000:g} ms"


type Buckets = Mapping[str, float]
"""The requests of ten minutes up to each bound, by the label `le`."""


class Reading(NamedTuple):
    """The durations of ten minutes, by service."""

    buckets: Mapping[str, Buckets]
    is_mixed: bool  # whether some nodes have other buckets than others
    tails: Mapping[str, float]  # see `_read_tails`; empty unless some service has a long tail


type Bounds = Mapping[str, SlowBound | str]
"""The bound of each service, or the reason why it has none despite enough requests."""


class SlowBounds:
    """Reads and caches the bounds of one histogram, by service.

    A request is slow if it takes longer than the next bucket's bound above what the peers of its server have lately
    taken. What is usual for the whole service is in `metrics/fleet/usual/`.

    The median is read every ten minutes, at the same times in every process, so that a backtest uses the same bounds as
    the controller did. The bound follows the median of the last six such values, so neither a scan with thousands of
    fast 404s nor 15 slow minutes move it. If all servers become slow, it follows them after half an hour. While a
    service that has had too few requests gets more, it is read every minute, as these may have found cold caches.

    Attributes:
        busy: the services that now get enough requests to have a bound soon.
    """

    def __init__(self) -> None:
        self.busy = frozenset[str]()
        self._readings: dict[float, Reading] = {}  # by their end, time of day, s
        self._usual: Bounds = {}
        self._usual_s = -math.inf  # from which on they hold
        self._young: Bounds = {}  # of the services that had no usual one at `_young_s`
        self._young_s = -math.inf
        self._labels: dict[str, set[str]] = {}  # of the finite buckets of each service

    def at(self, signal: Slow, services: ServiceLookup, span: Span, prometheus: Prometheus, ends_s: float) -> Bounds:
        """The bounds for all times of `span`, which lie between two readings; raises `PlantError` like a query."""
        read_at_s = span.start_s // READ_EVERY_S * READ_EVERY_S
        if read_at_s != self._usual_s:
            times_s = [read_at_s - number * READ_EVERY_S for number in reversed(range(READINGS))]
            self._readings = {at_s: reading for at_s, reading in self._readings.items() if at_s in times_s}
            for at_s in times_s:
                if at_s not in self._readings:
                    self._readings[at_s] = _read(signal, services, Moment(prometheus, at_s, ends_s))
            self._labels = {service: labels for service, labels in self._labels.items() if service in self._young}
            self._usual = self._find([self._readings[at_s] for at_s in times_s], signal, services)
            self._usual_s = read_at_s
        minute_s = span.start_s // YOUNG_EVERY_S * YOUNG_EVERY_S
        if minute_s != self._young_s and (not self._usual or self.busy - self._usual.keys()):
            recent = _read(signal, services, Moment(prometheus, span.end_s, ends_s))
            self._young = self._find([recent], signal, services)
            # Without any bound there may be enough requests at the next tick, whichever minute was read before.
            self._young_s = minute_s if self._usual or self._young else -math.inf
        bounds = {**self._young, **self._usual} if self._young_s <= minute_s else dict(self._usual)
        for service, bound in bounds.items():
            if isinstance(bound, SlowBound) and SLOW_BOUND_TIMES * services.allowed_s(service) > bound.seconds:
                bounds[service] = self.above(service, services.allowed_s(service), signal.unit_s) or _NO_BUCKET
        return bounds

    def above(self, service: ServiceId, typical_s: float, unit_s: float) -> SlowBound | None:
        """The bound for a service whose requests typically take so long; None if it has no such bucket."""
        labels = self._labels.get(service, ())
        larger = [label for label in labels if float(label) * unit_s >= SLOW_BOUND_TIMES * typical_s]
        if not larger:
            return None
        bound = min(map(float, larger))
        return SlowBound(bound * unit_s, tuple(sorted(label for label in larger if float(label) == bound)))

    def _find(self, readings: Sequence[Reading], signal: Slow, services: ServiceLookup) -> Bounds:
        """The bounds of all services with enough requests."""
        are_mixed = any(reading.is_mixed for reading in readings)
        bounds: dict[str, SlowBound | str] = {}
        for service in sorted({service for reading in readings for service in reading.buckets}):
            service_buckets = [reading.buckets.get(service, {}) for reading in readings]
            if sum(counts.get(math.inf, 0.0) for counts in map(_counts, service_buckets)) >= REQUESTS_MIN:
                slower_by_s = services.slower_by_s(signal, service)
                labels = {label for buckets in service_buckets for label in buckets if math.isfinite(float(label))}
                self._labels[service] = labels
                tails = [
                    reading.tails.get(service, 0.0)
                    for reading in readings
                    if any(reading.buckets.get(service, {}).values())
                ]
                bound = find_bound(service_buckets, slower_by_s, signal.unit_s, median_low(tails))
                if bound is not None and are_mixed:
                    larger = [label for label in labels if float(label) * signal.unit_s >= bound.seconds]
                    bound = replace(bound, labels=tuple(sorted(larger, key=float)[:OTHERS_MAX]))
                largest_s = max(map(float, labels), default=0.0) * signal.unit_s
                bounds[service] = bound or (
                    f"most requests take as long as the largest bucket, {largest_s:g} s, or longer: add larger buckets"
                )
        return bounds


@dataclass(frozen=True, slots=True)
class Slow(Signal):
    """The share of requests that took too long, from a histogram of durations.

    If a node lacks the bucket that separates slow requests, its number of them is unknown, and its requests do not
    count.
    """

    kind: ClassVar[SignalKind] = SignalKind.SLOW

    buckets: Selector  # of the histogram
    bounds: Bounds = field(default_factory=dict)  # by service, the duration above which a request is slow
    # The bounds that were read so far.
    reader: SlowBounds = field(default_factory=SlowBounds, compare=False, repr=False)

    @property
    def sum(self) -> Selector:
        """The counter of the time that all requests have taken."""
        return replace(self.measure, name=f"{self.measure.name.removesuffix('_count')}_sum")

    @property
    def unit_s(self) -> float:
        """The unit of the histogram's bounds, s, by its name: seconds, unless that says milliseconds."""
        name = self.buckets.name.removesuffix("_bucket")
        return 0.001 if name.endswith(IN_MILLISECONDS) else 1.0

    def at(self, span: Span, services: ServiceLookup, prometheus: Prometheus, ends_s: float) -> Self:
        """Return the signal with the bounds for the times of `span`; raises `PlantError` like a query."""
        return replace(self, bounds=self.reader.at(self, services, span, prometheus, ends_s))

    def queries(self, windows_s: Sequence[float], group: Sequence[str]) -> list[str]:
        """Return a query for all requests of each window, and for each bound one for the requests up to it."""
        queries = Signal.queries(self, windows_s, group)
        bounds = self._by_bound()
        for services in bounds.values():
            labels = {label for bound in services.values() for label in bound.labels}
            buckets = self.buckets
            length = sum(map(len, services)) + len(services)
            if len(bounds) > 1 and len(self.service) == 1 and length <= promql.NAMES_MAX:
                buckets = buckets.where(self.service[0], "=~", promql.one_of(services))
            queries += [promql.increase_up_to(buckets, labels, window_s, self.node) for window_s in windows_s]
        return queries

    def _by_bound(self) -> dict[float, dict[str, SlowBound]]:
        """The different bounds, s, ascending, each with the services that have it."""
        services: dict[float, dict[str, SlowBound]] = {}
        for service, bound in sorted(self.bounds.items()):
            if isinstance(bound, SlowBound):
                services.setdefault(bound.seconds, {})[service] = bound
        return dict(sorted(services.items()))

    def read(self, windows_s: Sequence[float], rows: Floats, topology: Topology) -> RequestCounts:
        """Convert the answers to the requests of each node."""
        total, *upto = np.split(rows, len(rows) // len(windows_s))
        # Services that had too few requests for a bound, and now get more, need one soon.
        a_minute = np.bincount(
            topology.service_of, np.fmax(total[-1] * 60.0 / windows_s[-1], 0.0), len(topology.services)
        )
        busy = np.flatnonzero(a_minute >= REQUESTS_MIN * YOUNG_EVERY_S / READ_EVERY_S).tolist()
        self.reader.busy = frozenset(topology.services[service] for service in busy)
        quick = np.full_like(total, np.nan)
        meanings: dict[str, str] = {}
        for services, requests in zip(self._by_bound().values(), upto, strict=True):
            has_bound = np.array([name in services for name in topology.services], np.bool_)
            np.copyto(quick, requests, where=has_bound[topology.service_of])
            meanings |= dict.fromkeys(services, f"over {next(iter(services.values()))}")
        # Prometheus extrapolates both to the window separately, so the difference can be negative.
        bad = np.maximum(total - quick, 0.0)
        reasons = [bound for bound in self.bounds.values() if isinstance(bound, str)]
        return RequestCounts(
            self.name,
            meaning=next(iter(meanings.values())) if len(upto) == 1 else "slow",
            kpi=SLOW_RATIO,
            windows_s=tuple(windows_s),
            bad=bad,
            of=np.where(np.isnan(bad), np.nan, total),
            worse_by=self.worse_by,
            warms_up=True,
            unknown="" if upto else next(iter(reasons), TOO_FEW),
            meanings=meanings,
            bounds_s={service: bound.seconds for service, bound in self.bounds.items() if isinstance(bound, SlowBound)},
        )

    def mismatches(self, matched: Matched, moment: Moment) -> Iterator[str]:
        """Describe the problems of its selectors, each with its remedy."""
        if matched[str(self.measure)] and not matched[str(self.buckets)]:
            yield (
                f"{self.path}.histogram: {self.buckets} has matched no series in the last {LOOK_S:g} s, "
                "and a histogram is read by its buckets"
            )
        yield from Signal.mismatches(self, matched, moment)


def _read(signal: Slow, services: ServiceLookup, moment: Moment) -> Reading:
    """The ten minutes before a time. A tail takes a second query, since it may be that of a slower server."""
    buckets, is_mixed = _read_buckets(signal, services, moment)
    tables = [
        _counts(histogram) for service, histogram in buckets.items() if services.slower_by_s(signal, service) is None
    ]
    has_tail = any(_quantile(USUAL_SHARE, table) > SLOW_BOUND_TIMES * _quantile(0.5, table) for table in tables)
    return Reading(buckets, is_mixed, _read_tails(signal, services, moment) if has_tail else {})


def _read_tails(signal: Slow, services: ServiceLookup, moment: Moment) -> Mapping[str, float]:
    """By service, the quantile `USUAL_SHARE` of its best quarter of nodes, in the histogram's unit."""
    labels = services.series_labels(signal)
    buckets = promql.increase(signal.buckets, READ_EVERY_S, tuple(dict.fromkeys((*signal.node, *labels, "le"))))
    by_node = f"histogram_quantile({USUAL_SHARE}, {buckets}) > 0"  # without idle nodes, which have NaN
    (table,) = moment.ask(f"quantile by ({promql.label_list(labels)}) ({BEST_QUARTER}, {by_node})")
    tails: dict[str, list[float]] = {}
    for column, service in services.of_series(table.labels, signal):
        tails.setdefault(service, []).append(float(table.values[0, column]))
    return {
        service: float(np.quantile(node_tails, BEST_QUARTER)) if len(node_tails) > 1 else node_tails[0]
        for service, node_tails in tails.items()
    }


def _read_buckets(signal: Slow, services: ServiceLookup, moment: Moment) -> tuple[Mapping[str, Buckets], bool]:
    """The requests of the ten minutes before a time, by service, and whether nodes have different buckets.

    While some nodes have other buckets, as during an upgrade, each bucket counts for all nodes.
    """
    labels = (*services.series_labels(signal), "le")
    (table,) = moment.ask(promql.increase(signal.buckets, READ_EVERY_S, labels))
    pairs = services.of_series(table.labels, signal)

    def by_service(requests: Sequence[float]) -> Mapping[str, Buckets]:
        reading: dict[str, dict[str, float]] = {}
        for column, service in pairs:
            if math.isfinite(requests[column]):
                counts, bound = reading.setdefault(service, {}), table.labels[column]["le"]
                counts[bound] = counts.get(bound, 0.0) + requests[column]
        return reading

    reading = by_service(table.values[0].tolist())
    if not any(map(_is_mixed, reading.values())):
        return reading, False
    (series,) = moment.ask(promql.label_sets(signal.buckets, READ_EVERY_S, labels))
    number = {
        frozenset(label_set.items()): count for label_set, count in zip(series.labels, series.values[0], strict=True)
    }
    bucket_series, all_series = (
        np.array([number.get(frozenset({**label_set, **le}.items()), np.nan) for label_set in table.labels])
        for le in ({}, {"le": "+Inf"})
    )
    return by_service((table.values[0] * all_series / bucket_series).tolist()), True


def _is_mixed(buckets: Buckets) -> bool:
    """Whether some nodes lack some of these buckets: then a larger one has fewer requests."""
    upto = [requests for _, requests in sorted(_counts(buckets).items())]
    return any(larger < MONOTONE * smaller for smaller, larger in pairwise(upto))


def find_bound(
    readings: Sequence[Buckets], slower_by_s: float | None, unit_s: float = 1.0, tail: float = 0.0
) -> SlowBound | None:
    """The bound of "slow"; None with too few requests, or without a bucket above the threshold.

    `readings` has the requests of all nodes up to each bound in several windows, of which the middle one counts.
    `unit_s` is the unit of the labels, and of `tail`: the quantile `USUAL_SHARE` of the best nodes.
    """
    windows = [_counts(reading) for reading in readings]
    enough = [window for window in windows if window.get(math.inf, 0.0) >= REQUESTS_MIN]
    if not enough:
        together = {bound: sum(window.get(bound, 0.0) for window in windows) for window in windows for bound in window}
        if together.get(math.inf, 0.0) < REQUESTS_MIN:
            return None
        enough = [together]
    median_s, bounds = (
        median_low(_quantile(0.5, counts) for counts in enough) * unit_s,
        sorted({math.inf}.union(*enough)),
    )
    bound = bounds[int(slow_buckets(np.array(bounds) * unit_s, median_s, tail * unit_s, slower_by_s))]
    if math.isinf(bound):
        return None
    labels = {label for reading in readings for label in reading if float(label) == bound}
    return SlowBound(bound * unit_s, tuple(sorted(labels)))


def _quantile(share: float, counts: Mapping[float, float]) -> float:
    """The duration up to which this share of the requests took, from the requests up to each bound."""
    bounds, upto = np.array(sorted(counts.items())).T
    return duration_at(share, upto, bounds)


def _counts(reading: Buckets) -> dict[float, float]:
    """The requests up to each bound; two ways of writing one bound are added up."""
    counts: dict[float, float] = {}
    for label, requests in reading.items():
        if math.isfinite(requests):
            counts[float(label)] = counts.get(float(label), 0.0) + requests
    return counts


def make_signal(name: str, settings: SignalSettings) -> Signal:
    """Create a signal from its settings, which the rules have checked."""
    path, kind = f"fleet.signals.{name}", settings.kind
    if kind is None:
        raise ValueError(f"{path}: the settings fit no kind of signal")
    worse_by = settings.worse_by or kind.worse_by
    measure, *selectors = (parse_selector(getattr(settings, key)) for key in reversed(kind.keys))
    if kind is SignalKind.ERRORS:
        return Errors(name, path, measure, worse_by, *selectors)
    if kind is SignalKind.SLOW:
        return Slow(name, path, measure.suffixed("_count"), worse_by, measure.suffixed("_bucket"))
    if kind is SignalKind.MEAN:
        return Mean(name, path, measure, worse_by, settings.times, time=selectors[0])
    if kind is SignalKind.STALL:
        return Stall(name, path, measure, worse_by, 1.0, busy=selectors[0])
    return Gauge(name, path, measure, worse_by, settings.times)
