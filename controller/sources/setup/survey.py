"""Finds the nodes, signals, routes and scrape intervals of a fleet before IACE starts to observe it.

Problems of the configuration are collected and reported together, each with its remedy.
"""

import math
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np
from numpy.typing import NDArray

from controller.balancers.kind import Member
from controller.balancers.kubernetes.pod_series import of_namespace
from controller.readers.prometheus import promql
from controller.readers.prometheus.prometheus_client import NODE_LABELS, Moment, Table, scrape_interval_s
from controller.readers.prometheus.promql import TARGET, Selector, of_targets, parse_selector
from controller.readers.prometheus.request_labels import (
    METHOD_LABELS,
    ROUTE_LABELS,
    ROUTES_MAX,
    route_labels,
    status_labels,
)
from controller.readers.prometheus.signal_kinds import (
    LOOK_S,
    Gauge,
    Labels,
    Placed,
    Queried,
    Signal,
    make_signal,
    node_text,
)
from controller.readers.prometheus.signal_settings import SignalKind
from controller.runtime.doctor_findings import listed
from controller.sources.nodes import NO_NODE, NodeIndex, with_unique_nodes
from controller.sources.services import group_name
from controller.sources.settings import FleetSettings
from metrics.errors import PlantUnavailableError

_BALANCER = ("proxy", "server")  # HAProxy's exporter has these labels for a backend and its server
_BALANCER_METRICS = ("haproxy_", "envoy_", "apisix_", "nginx", "traefik_", "kong_", "caddy_")  # by their prefixes
_LOAD = "fleet.load"
EXAMPLES = 3  # targets of a job by which its scrape interval is measured
FALLS_MAX = 3  # of a counter in an hour, as it only falls when its process restarts
FALLS_SHARE = 0.2  # of all its changes
_START_TIME = parse_selector("process_start_time_seconds")


@dataclass(frozen=True, slots=True)
class Restarts(Queried):
    """The metrics that show when nodes were started, so that only the time since then counts.

    Metrics clients report the start as `process_start_time_seconds`. If one does not, a reset of its counters shows a
    restart, to within the shortest window that contains it. A balancer's counters show the restarts of the balancer, so
    they are not used.
    """

    starts: Selector | None = None  # the start time, with a series for each node; None if no node exports it
    # A counter that restarts with its node; None if all nodes export their start time, or without counters.
    counter: Selector | None = None

    def queries(self, windows_s: Sequence[float], group: Sequence[str] = ()) -> list[str]:
        """The queries for windows of these lengths, s, ascending."""
        del group
        queries = []
        if self.starts is not None:
            queries.append(promql.current(self.starts, windows_s[0], self.node, how="max"))
        if self.counter is not None:
            queries += [promql.resets(self.counter, window_s, self.node) for window_s in windows_s]
        return queries

    def evidence_s(
        self, windows_s: Sequence[float], times_s: NDArray[np.float64], answers: NDArray[np.float64]
    ) -> NDArray[np.float64]:
        """float64[T, N], for how long each node has run at each time, s; infinite where no restart is known.

        `times_s` is float64[T], time of day, s, and `answers` is float64[queries, T, N].
        """
        evidence_s = np.full(answers.shape[1:], np.inf)
        rows = iter(answers)
        if self.starts is not None:
            # If a node's clock is ahead, its start lies in the future, and it has no evidence until then.
            passed_s = np.maximum(times_s[:, None] - next(rows), 0.0)
            evidence_s = np.fmin(evidence_s, passed_s)
        if self.counter is not None:
            for unbroken_s, resets in zip((0.0, *windows_s), rows, strict=False):
                evidence_s = np.where(resets > 0, np.minimum(evidence_s, unbroken_s), evidence_s)
        return evidence_s


RATIO_MAX = 10  # between two scrape intervals; a node without new data for more ticks would count as silent


@dataclass(frozen=True, slots=True)
class ScrapeClass:
    """Targets that are scraped equally often."""

    interval_s: float
    jobs: tuple[str, ...] = ()  # the label `job` of these targets, or of all others
    operator: str = ""  # "=~" for these jobs, "!~" for all others, "" for all targets

    @property
    def windows_s(self) -> tuple[float, ...]:
        """The windows in which their requests are counted, s, ascending."""
        return promql.windows_s(self.interval_s)

    def select[AnyQueried: Queried](self, queried: AnyQueried) -> AnyQueried:
        """Restrict metrics to these targets."""
        return queried.where("job", promql.one_of(self.jobs), self.operator) if self.operator else queried

    def stretch(self, usual: ScrapeClass) -> float:
        """The largest ratio of these windows to the usual ones."""
        return max(window_s / other for window_s, other in zip(self.windows_s, usual.windows_s, strict=True))

    def is_new(self, at_s: float, step_s: float) -> bool:
        """Whether there was a scrape since the tick `step_s` earlier."""
        return math.floor(at_s / self.interval_s + 1e-6) > math.floor((at_s - step_s) / self.interval_s + 1e-6)


def scrape_classes(intervals_s: Mapping[str, float], series: Iterable[tuple[str, str]]) -> tuple[ScrapeClass, ...]:
    """The classes, beginning with that of most nodes, which includes all jobs that are scraped more often.

    Args:
        intervals_s: the scrape interval of each job, s.
        series: the service and the job of each series.
    """
    counts = Counter(series)
    longest_s = dict(intervals_s)  # of any job that a service shares with this one, since its nodes are compared
    of_service = {service: 0.0 for service, _ in counts}
    for _ in intervals_s:
        for service, job in counts:
            of_service[service] = longest_s[job] = max(of_service[service], longest_s[job])
    nodes: Counter[float] = Counter()
    for (_, job), count in counts.items():
        nodes[longest_s[job]] += count
    usual_s = max(nodes, key=lambda interval_s: (nodes[interval_s], interval_s))
    usual_s = max(usual_s, max(nodes) / RATIO_MAX)
    rare = {interval_s: sorted(job for job in longest_s if longest_s[job] == interval_s) for interval_s in nodes}
    rare = {interval_s: jobs for interval_s, jobs in sorted(rare.items()) if interval_s > usual_s}
    if not rare:
        return (ScrapeClass(usual_s),)
    remaining = tuple(job for jobs in rare.values() for job in jobs)
    return (
        ScrapeClass(usual_s, remaining, "!~"),
        *(ScrapeClass(interval_s, tuple(jobs), "=~") for interval_s, jobs in rare.items()),
    )


@dataclass(frozen=True, slots=True)
class Survey:
    """The result of `survey`: what Prometheus has about a fleet."""

    signals: tuple[Signal, ...]  # each with the labels that identify its nodes
    scraped: tuple[ScrapeClass, ...]  # the scrape classes of the nodes, the most common first
    intervals_s: Mapping[Selector, float]  # the scrape interval of a few targets of each job, s
    nodes: NodeIndex
    # The labels of each node that identify its service and group.
    node_labels: Mapping[str, Labels]
    delay_s: float  # how late samples arrive, s; 0 if Prometheus has them as soon as they are scraped
    restarts: Restarts  # the metrics that show when nodes were started
    jobs: tuple[str, ...] = ()  # the label `job` of the targets that have the signals
    load: Signal | None = None  # the gauge of how busy the nodes are; None if `fleet.load.gauge` is not set
    # For those of `intervals_s` whose targets are exporters of many nodes, the selector of a few of these nodes.
    examples: Mapping[Selector, Selector] = field(default_factory=dict)

    @property
    def interval_s(self) -> float:
        """The scrape interval of most nodes, s."""
        return self.scraped[0].interval_s


def survey(fleet: FleetSettings, members: Sequence[Member] | None, moment: Moment) -> Survey:
    """Find the nodes, signals and scrape interval of a fleet; `members` is None without balancers.

    Raises `PlantError` if Prometheus does not answer, or if the configuration does not match its metrics. That is not a
    `ConfigInvalidError`, as a selector without matches may match once its targets are scraped again.
    """
    if members is not None and not members and fleet.actuator.balancer and fleet.actuator.balancer.gains_services:
        raise PlantUnavailableError("no Service with pods has opted in yet: see docs/balancers/kubernetes.md")
    signals = [make_signal(name, settings) for name, settings in fleet.signals.items()]
    if fleet.load.gauge is not None and fleet.actuator.balancer is not None:
        signals.append(Gauge("gauge", _LOAD, parse_selector(fleet.load.gauge), 1.0, 1.0, rarely=True))
    selectors = {str(selector): selector for signal in signals for selector in signal.selectors}
    balancer_labels = () if fleet.actuator.balancer is None else fleet.actuator.balancer.node_labels()
    configured = (*fleet.node, *fleet.service, *fleet.group)
    label_names = tuple(dict.fromkeys((*TARGET, *NODE_LABELS, *_BALANCER, *balancer_labels, *configured)))
    tables = moment.ask(*(promql.label_sets(selector, LOOK_S, label_names) for selector in selectors.values()))
    matched = {text: table.labels for text, table in zip(selectors, tables, strict=True)}
    _raise_if_any(problem for signal in signals for problem in signal.mismatches(matched, moment))
    all_series = [labels for series in matched.values() for labels in series]
    _raise_if_any(_unknown_labels(fleet, all_series))
    fleet = with_unique_nodes(fleet, all_series, members)
    signal_series = [_with_nodes(signal, matched[str(signal.measure)], fleet, members) for signal in signals]
    index = NodeIndex(members)
    _raise_if_any(_unrelated_nodes(signal_series, index, members))
    load = next((signal for signal, _ in signal_series if signal.path == _LOAD), None)
    # The load is not compared between nodes, and may be scraped less often than the signals.
    signal_series = [(signal, series) for signal, series in signal_series if signal.path != _LOAD]
    names, node_labels = (*fleet.service, *fleet.group), dict[str, dict[str, str]]()
    series_of_nodes = [pair for signal, series in signal_series for pair in _nodes_of(signal, series, index)]
    for node, labels in series_of_nodes if names else ():
        node_labels.setdefault(node, {}).update({name: labels[name] for name in names if labels.get(name)})
    services = {member.name: member.service for member in members or () if member.service}
    signals = [signal for signal, _ in signal_series]
    if not services:  # the balancers report none
        signals = [_with_service(signal, series, fleet.service_labels) for signal, series in signal_series]
        services = {
            node: group_name([labels.get(name, "") for name in fleet.service_labels])
            for node, labels in node_labels.items()
        }
    by_job: dict[str, tuple[Signal, list[Labels]]] = {}
    for signal, series in signal_series:
        for labels in series:
            by_job.setdefault(labels.get("job", ""), (signal, []))[1].append(labels)
    of_jobs = {job: of_targets(signal.measure, series[:EXAMPLES]) for job, (signal, series) in by_job.items()}
    examples = {of_jobs[job]: few for job, (signal, series) in by_job.items() if (few := _few_nodes(signal, series))}
    intervals_s = {
        selector: scrape_interval_s(selector, moment, examples.get(selector)) for selector in of_jobs.values()
    }
    jobs = [(services.get(node, ""), labels.get("job", "")) for node, labels in series_of_nodes]
    scraped = scrape_classes(
        {job: intervals_s[selector] for job, selector in of_jobs.items()}, jobs or [("", job) for job in of_jobs]
    )
    return Survey(
        signals=tuple(with_routes(signals, moment)),
        scraped=scraped,
        intervals_s=intervals_s,
        nodes=index,
        node_labels=node_labels,
        delay_s=_delay_s(signals, scraped[-1].interval_s, moment),
        restarts=_restarts(signal_series, index, moment),
        jobs=tuple(sorted(by_job)),
        load=load,
        examples=examples,
    )


def _few_nodes(signal: Signal, series: Sequence[Labels]) -> Selector | None:
    """The selector of the first nodes among the series of a job; None unless their targets report further nodes."""
    first = series[:EXAMPLES]
    instances = {labels.get("instance") for labels in first}
    nodes = {node_text(labels, signal.node) for labels in series if labels.get("instance") in instances}
    return of_targets(signal.among(first).measure, first) if len(nodes) > EXAMPLES else None


def falling_counters(signals: Sequence[Signal], moment: Moment) -> Iterator[str]:
    """Describe the selectors of requests that match no counters, since these only fall when a process restarts."""
    counters = {
        str(selector): selector for signal in signals if signal.counts_requests for selector in signal.selectors
    }
    too_often = "count(resets({0}[1h]) > {1} and resets({0}[1h]) > {2} * changes({0}[1h]))"
    tables = moment.ask(*(too_often.format(counter, FALLS_MAX, FALLS_SHARE) for counter in counters))
    for counter, table in zip(counters, tables, strict=True):
        if table.values.size and counter.startswith(_BALANCER_METRICS):
            yield (
                f"{counter} keeps falling: it is a gauge, or its balancer reloads so often that Prometheus misses "
                "many requests. Then let IACE read the balancer's own counters or its log"
            )
        elif table.values.size:
            yield (
                f"{counter} keeps falling: it is a gauge, such as a recording rule of rates, or several worker "
                "processes answer the scrapes in turn, each with separate counters"
            )


def _raise_if_any(problems: Iterator[str]) -> None:
    if lines := [f"\n  - {problem}" for problem in problems]:
        raise PlantUnavailableError("the fleet cannot be observed:" + "".join(lines))


def _unknown_labels(fleet: FleetSettings, series: Sequence[Labels]) -> Iterator[str]:
    """Report each configured label that no series has."""
    for key, configured in (("node", fleet.node), ("service", fleet.service), ("group", fleet.group)):
        for label in configured:
            if not any(labels.get(label) for labels in series):
                yield f"fleet.{key}: no series of any signal has a label {label!r}: correct its name, or leave it out"


def _with_nodes(
    signal: Signal, series: Sequence[Labels], fleet: FleetSettings, members: Sequence[Member] | None
) -> Placed:
    """Return the signal with the labels that identify its nodes, and the labels of its series."""
    if configured := tuple(label for label in fleet.node if any(labels.get(label) for labels in series)):
        return replace(signal, node=configured), series
    if fleet.actuator.balancer is not None:
        restricted, series = fleet.actuator.balancer.place(signal, series, members or ())
        if restricted.node != signal.node:
            return restricted, series
        signal = restricted
    if all(labels.get(label) for labels in series for label in _BALANCER):
        proxies = {labels["proxy"] for labels in series}
        return replace(signal, node=_BALANCER if len(proxies) > 1 else ("server",)), series
    for label in NODE_LABELS:
        if all(labels.get(label) for labels in series):
            return replace(signal, node=(label,)), series
    raise PlantUnavailableError(
        f"{signal.measure} has no label `instance`: set fleet.node to the labels that identify a node"
    )


def _with_service(signal: Signal, series: Sequence[Labels], names: tuple[str, ...]) -> Signal:
    """Return the signal with the labels that identify the service of a node, if all its series have them."""
    return replace(signal, service=names) if all(labels.get(name) for labels in series for name in names) else signal


def _nodes_of(signal: Signal, series: Sequence[Labels], index: NodeIndex) -> Iterator[tuple[str, Labels]]:
    """Each series of a node, with the node's name."""
    positions = index.places([node_text(labels, signal.node) for labels in series]).tolist()
    for position, labels in zip(positions, series, strict=True):
        if position != NO_NODE:
            yield index.names[position], labels


def _delay_s(signals: Sequence[Signal], interval_s: float, moment: Moment) -> float:
    """How late the samples of the slowest signal arrive, in whole scrape intervals.

    Samples that come by remote write or from files are late. Up to two intervals do not count as a delay, because a
    scrape may have failed.
    """
    tables = moment.ask(*(f"time() - max(timestamp({signal.measure}))" for signal in signals))
    ages_s = [float(table.values[0, 0]) for table in tables if table.values.size]
    oldest_s = max(ages_s, default=0.0)
    return math.ceil(oldest_s / interval_s) * interval_s if oldest_s > 2.0 * interval_s else 0.0


def _unrelated_nodes(
    signal_series: Sequence[Placed], index: NodeIndex, members: Sequence[Member] | None
) -> Iterator[str]:
    """Report signals that have no node in common, or none that is a server of the balancers."""
    nodes_by_signal: list[set[int]] = []
    for signal, series in signal_series:
        node_names = sorted({node_text(labels, signal.node) for labels in series})
        names_text = listed(node_names) or "none"
        index.places(node_names, add=True)
        nodes = set(index.pairs(node_names)[1].tolist())
        if members is not None and not nodes:
            names = [f"{member.name} at {member.address}" for member in members]
            yield (
                f"{signal.path} has the nodes {names_text}, but the balancers have the servers "
                f"{listed(names) or 'none'}: set fleet.node to the label that contains a server's name or address"
            )
        elif nodes_by_signal and members is None and not nodes & nodes_by_signal[0]:
            yield (
                f"{signal.path} has the nodes {names_text}, and {signal_series[0][0].name} has others: "
                "set fleet.node to a label that both have, or fleet.actuator to the balancer of these servers"
            )
        nodes_by_signal.append(nodes)


def _is_of_balancer(signal: Signal, series: Sequence[Labels]) -> bool:
    """Whether a balancer counts a signal for its servers. A proxy beside each server restarts with that server."""
    if "server" in signal.node:
        return True
    nodes_at_targets = {(node_text(labels, TARGET), node_text(labels, signal.node)) for labels in series}
    has_shared_target = len({target for target, _ in nodes_at_targets}) < len(nodes_at_targets)
    return has_shared_target and signal.measure.name.startswith(_BALANCER_METRICS)


def _restarts(signal_series: Sequence[Placed], index: NodeIndex, moment: Moment) -> Restarts:
    """Find the metrics that show when nodes were started; those of a balancer show its own start."""
    server_series = [(signal, series) for signal, series in signal_series if not _is_of_balancer(signal, series)]
    if not server_series:
        return Restarts()
    signal, series = server_series[0]
    jobs = sorted({labels["job"] for _, series in server_series for labels in series if "job" in labels})
    starts = _START_TIME.where("job", "=~", promql.one_of(jobs)) if jobs else _START_TIME
    starts = of_namespace(starts, signal, series)
    (table,) = moment.ask(promql.current(starts, LOOK_S, signal.node, how="max"))
    with_start_time = index.places([node_text(labels, signal.node) for labels in table.labels])
    nodes = index.places([node_text(labels, signal.node) for labels in series])
    counter = next((requests.measure for requests, _ in server_series if requests.counts_requests), None)
    is_complete = bool(np.isin(nodes, with_start_time).all())
    return Restarts(starts if len(with_start_time) else None, None if is_complete else counter, node=signal.node)


_DURATION = re.compile(r"seconds|latency|duration|response_time|_ms$")  # in the name of a metric


def with_routes(signals: Sequence[Signal], moment: Moment) -> list[Signal]:
    """The signals with the labels of their statuses and routes; without routes if a metric has too many of them.

    Raises:
        PlantError: Prometheus does not answer as expected.
    """
    examples = moment.ask(*(f"topk(1, {signal.measure})" for signal in signals))
    by_signal: dict[str, tuple[str, ...]] = {}
    statuses: dict[str, tuple[str, ...]] = {}
    for signal, table in zip(signals, examples, strict=True):
        if signal.counts_requests and table.labels:
            tested = {label for selector in signal.selectors for label in selector.labels} - signal.measure.labels
            statuses[signal.name] = status_labels(table.labels[0], tested)
        available = _labels_in(table) - {*signal.node}
        if signal.counts_requests and table.labels and not route_labels(available):  # other services may have routes
            with_route = (
                signal.measure.where(route[0], "!=", "") for route in ROUTE_LABELS if route[0] not in signal.node
            )
            available = _labels_in(*moment.ask(f"topk(1, {' or '.join(map(str, with_route))})")) - {*signal.node}
        labels = route_labels(available)
        methods = tuple(label for label in METHOD_LABELS if label in available)
        # A gauge may have methods alone, each with a different usual value.
        by_signal[signal.name] = (*methods, *labels) if labels or not signal.counts_requests else ()
        if signal.kind is SignalKind.GAUGE and ("quantile" in available or _DURATION.search(signal.measure.name)):
            # Durations cannot be added up, so every label that tells the series of one node apart is part of a route.
            (node_table,) = moment.ask(str(signal.among(table.labels).measure))
            varying = [
                name for name in sorted(available) if len({labels.get(name) for labels in node_table.labels}) > 1
            ]
            by_signal[signal.name] = tuple(dict.fromkeys((*by_signal[signal.name], *varying)))
    with_labels = [signal for signal in signals if by_signal[signal.name]]
    route_counts = moment.ask(
        *(f"count(count by ({promql.label_list(by_signal[signal.name])}) ({signal.measure}))" for signal in with_labels)
    )
    for signal, table in zip(with_labels, route_counts, strict=True):
        if not table.values.size or not table.values[0, 0] <= ROUTES_MAX:
            by_signal[signal.name] = ()
    return [
        replace(signal, route=by_signal.get(signal.name, ()), status=statuses.get(signal.name, ()))
        for signal in signals
    ]


def _labels_in(table: Table) -> set[str]:
    return {label for labels in table.labels for label, value in labels.items() if value}
