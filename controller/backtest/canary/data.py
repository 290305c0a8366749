"""Collects what `verdict.py` compares: from a recording, from Prometheus, or from the balancers' own counters."""

import re
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from itertools import compress
from pathlib import Path
from typing import Protocol, Self

import numpy as np

from controller.backtest import recorded_signals
from controller.backtest.backtest import base_name
from controller.backtest.canary.routes import (
    answers_in,
    columns_by_answer,
    columns_by_bound,
    route_in,
    with_same_mix,
    without_metrics,
    without_probes,
    without_routes,
)
from controller.backtest.canary.sizes import EmptyAnswers, empty_answers, empty_answers_in, is_size
from controller.backtest.canary.verdict import Bools, Kind, Measure, Versions, duration_text
from controller.backtest.canary.work import Answers
from controller.backtest.logs.recording import DURATIONS, REQUESTS
from controller.backtest.recorded_signals import (
    Meaning,
    RecordedSignal,
    as_share,
    counts_in,
    duration_unit_s,
    meaning_of,
    summed,
)
from controller.balancers.kind import Actuator, Member, ServerCounters
from controller.readers.prometheus.prometheus_client import NODE_LABELS, Prometheus, Span
from controller.readers.prometheus.promql import Selector, label_list, label_sets, one_of
from controller.readers.prometheus.request_labels import (
    ISTIO_GRPC_LABEL,
    METHOD_LABELS,
    ROUTES_MAX,
    Answer,
    is_grpc_status,
    is_probe,
    route_labels,
)
from controller.recordings.notation import Hints
from controller.recordings.plant import load
from controller.recordings.recording import Recording, increase
from controller.recordings.series_names import TOTALS
from controller.runtime.suggestions import joined
from controller.sources.setup.discovery import USUAL, Counted, discover
from controller.views.report.event_text import named
from metrics.errors import BadDataError
from metrics.number_text import moment
from metrics.observation import Activity, Count, Floats, columns_of

SERVICE_LABELS = ("job", "proxy", "namespace", "app", "app_kubernetes_io_name")  # equal for servers with the same work
RESTART_FALL = 0.1  # of what is left of all counters of a server; one series that expires takes less away
ROUTE_VALUES_MAX = 2_000_000  # servers times routes times scrapes, up to which each route is read by itself
SEARCH_STEPS = 20  # times at which new servers are looked for
QUERY_S = 30.0
BALANCER_S = 5.0
LABELS_SHOWN = 20  # in a message
# The counters and histograms with the sizes of answers, by how the name of the counter of requests begins.
SIZE_METRICS = {
    "haproxy_": ("haproxy_server_bytes_out_total",),
    "traefik_": ("traefik_service_responses_bytes_total",),
    "istio_": ("istio_response_bytes",),
    "nginx_ingress_": ("nginx_ingress_controller_response_size",),
    "caddy_": ("caddy_http_response_size_bytes",),
    "django_": ("django_http_responses_body_total_bytes",),
    "http_server_": ("http_server_response_body_size_bytes", "http_server_response_size_bytes"),
    "": ("http_response_size_bytes",),
}


@dataclass(frozen=True, slots=True)
class Pattern:
    """Selects servers by their names, or by a label."""

    label: str  # "" for names
    value: str  # may contain * and ?

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse "shop-canary-*" or "version=2.4.1"; ValueError for other selectors of PromQL."""
        if text.count("=") > 1 or "=~" in text or "!=" in text:
            raise ValueError(f"expected a name or one LABEL=VALUE, with * for any text, got {text!r}")
        label, equals, value = text.strip("{} ").partition("=")
        return cls(label.strip(), value.strip().strip("\"'")) if equals else cls("", text.strip())

    def select(self, names: Sequence[Sequence[str]]) -> Bools:
        """bool[N], the servers that fit. Their `names` include LABEL=VALUE, unless the label names the servers."""
        prefix = f"{self.label}="
        values = [[name.removeprefix(prefix) for name in aliases if name.startswith(prefix)] for aliases in names]
        return np.array([any(map(self._fits, aliases)) for aliases in (values if any(values) else names)], np.bool_)

    def _fits(self, name: str) -> bool:
        """Whether a name fits, also without the service before it or the port after it."""
        return fnmatchcase(name, self.value) or fnmatchcase(re.sub(r":\d+$", "", name.rpartition("/")[2]), self.value)


@dataclass(frozen=True, slots=True)
class Selection:
    """Which servers have the new version, and which the old one; without `old`, all others that do the same work."""

    new: Pattern
    old: Pattern | None
    ignored_routes: Sequence[str] = ()  # patterns of the routes that are not compared

    def split(self, names: Sequence[Sequence[str]], services: Sequence[str]) -> tuple[list[int], Bools]:
        """The positions of the servers of both versions, and which of these are new.

        Args:
            names: the names of each server, the usual one first.
            services: their services; "" if unknown.

        Raises:
            BadDataError: several services may be the old version.
        """
        is_new = self.new.select(names)
        is_old = np.array([not TOTALS.fullmatch(aliases[0]) for aliases in names], np.bool_) & ~is_new
        if self.old is not None:
            is_old = self.old.select(names)
        elif is_new.any() and is_old.any():
            is_old &= _most_alike([aliases[0] for aliases in names], services, is_new, is_old)
        used = np.flatnonzero(is_new | is_old)
        return used.tolist(), is_new[used]


def _most_alike(servers: Sequence[str], services: Sequence[str], is_new: Bools, is_old: Bools) -> Bools:
    """The servers of the new ones' services; otherwise those whose service, or name, begins with the same words."""
    of_new = np.isin(services, np.array(services)[is_new])
    if any(services) and (of_new & is_old).any():
        return of_new
    texts = services if any(services) else [server.rpartition("/")[2] for server in servers]
    name_parts = [tuple(re.findall(r"\b([a-z]+)\d*\b", text.lower().replace("_", "-"))) for text in texts]
    beginnings = {parts[:end] for parts in compress(name_parts, is_new) for end in range(1, len(parts) + 1)}
    shared = np.array([sum(parts[: end + 1] in beginnings for end in range(len(parts))) for parts in name_parts])
    alike: Bools = shared == shared[is_old].max()
    if len(candidates := sorted(set(compress(services, alike & is_old)))) > 1:
        raise BadDataError(f"which servers have the old version? Name them with --old; there are {named(candidates)}")
    return alike


def of_file(path: Path, hints: Hints, selection: Selection, last_s: float | None = None) -> Versions:
    """The versions in a file or its `last_s` seconds; `BadDataError` as for `load` and `Selection.split`."""
    label = selection.new.label
    service = (hints.service or label) if label == "service" else (label or hints.service)
    recording = load(path, replace(hints, totals="keep", service=service), last_s=last_s)
    values = sorted(set(recording.services) - {""})
    if label and recording.services:  # read as the service, the label keeps both versions of one server apart
        pairs = zip(recording.nodes, recording.services, strict=True)
        aliases = {node: recording.aliases[node] | {f"{label}={value}"} for node, value in pairs}
        recording = replace(recording, services=(), aliases=aliases)
    counters = ", ".join(dict.fromkeys(map(base_name, recording.counters))) or "none, each row covers its own interval"
    period = " to ".join(moment(float(recording.times_s[row])) for row in (0, -1))
    versions = _of_recording(recording, selection, hints.worse)
    notes = (f"recorded: {period}", f"read as cumulative counters: {counters}", *versions.notes)
    if label and not versions.is_new.any():
        available_labels = sorted({*recording.labels, *map(base_name, recording.metrics)})
        missing = (
            f"the file has no label {service}: use a server's name, or one of {joined(available_labels, LABELS_SHOWN)}"
        )
        notes = (f"the values of {service} are {named(values)}" if values else missing, *notes)
    return replace(versions, notes=notes)


def of_log(recording: Recording, selection: Selection) -> Versions:
    """The versions in the counted requests of a log; `BadDataError` as for `Selection.split`."""
    period = " to ".join(moment(float(recording.times_s[row])) for row in (0, -1))
    versions = _of_recording(recording, selection)
    return replace(
        versions,
        measures=[replace(measure, name=_name_in_log(measure)) for measure in versions.measures],
        answers=[replace(answer_set, name="") for answer_set in versions.answers],
        notes=(f"logged: {recording.rows:,} requests, {period}", *versions.notes),
    )


def _name_in_log(measure: Measure) -> str:
    """Without the metric as which the log was counted, since its user has never seen that."""
    if measure.kind is Kind.DURATION:
        return "duration"
    return measure.name.removesuffix(f" ({REQUESTS})").removesuffix(f" ({DURATIONS})")


def _of_recording(recording: Recording, selection: Selection, worse: str | None = None) -> Versions:
    """The versions in a recording; of the metric `worse`, higher is worse."""
    used, is_new = selection.split(*_names(recording))
    restarts = None if recording.restarts is None else recording.restarts[:, used]
    nodes = tuple(recording.nodes[index] for index in used)
    selected = replace(recording, nodes=nodes, values=recording.values[:, used], restarts=restarts)
    return versions_in(without_routes(selected, selection.ignored_routes), is_new, worse)


def versions_in(recording: Recording, is_new: Bools, worse: str | None = None) -> Versions:
    """What is compared of a recording that has only the servers of both versions."""
    with_sizes = recording
    recording = without_metrics(recording, lambda metric: is_size(metric) and base_name(metric) != worse)
    of_users = without_probes(recording, is_new)
    answers = list(answers_in(recording))
    empty = list(empty_answers_in(with_sizes, is_new, answers))
    measures = list(measures_in(of_users, is_new, worse))
    if (same_mix := with_same_mix(of_users, is_new)) is not None:
        slowness = {Kind.DURATION, Kind.SLOW}
        measures = [measure for measure in measures if measure.kind not in slowness]
        measures += [measure for measure in measures_in(same_mix, is_new, worse) if measure.kind in slowness]
    measures += [measure for answer_set in answers for measure in _of_answers(answer_set)]
    return Versions(recording.times_s, recording.nodes, is_new, measures, _limits(answers, empty), answers, empty)


def _of_answers(answers: Answers) -> Iterator[Measure]:
    """The shares of rejections and of redirects that users get, if there are any."""
    counts = answers.counts[:, :, ~answers.is_probe].sum(axis=2)
    for text, answer in (("status 4xx", Answer.REJECTION), ("status 3xx", Answer.REDIRECT)):
        if (amounts := counts[:, :, answer]).any():
            yield Measure(answers.title(text), Kind.CLIENT_ERRORS, amounts, counts.sum(axis=2), counts_requests=True)


def _limits(answers: Sequence[Answers], empty: Sequence[EmptyAnswers]) -> tuple[str, ...]:
    """A note on what the data cannot show."""
    is_known = {
        "routes": any(any(answer_set.routes) for answer_set in answers),
        "3xx and 4xx": any(answer_set.has_statuses for answer_set in answers),
        "sizes of answers": bool(empty),
    }
    unknown = [name for name in is_known if not is_known[name]]
    return (f"not compared, as the data does not show them: {', '.join(unknown)}",) if unknown else ()


def _names(recording: Recording) -> tuple[list[tuple[str, ...]], Sequence[str]]:
    """The names of each server, and their services."""
    names = [(node, *recording.aliases.get(node, ())) for node in recording.nodes]
    return names, recording.services or [""] * len(names)


class Source(Protocol):
    """Reads what happens to the servers from now on. Both calls raise `PlantError` without an answer."""

    interval_s: float  # between two calls of `collect`

    def collect(self) -> None:
        """Read counters that show nothing of the past."""

    def versions(self) -> Versions:
        """All that happened since the start."""


class PrometheusSource:
    """Reads the counters of requests that `iace init` finds, summed by server."""

    interval_s = 5.0

    def __init__(self, prometheus: Prometheus, selection: Selection, job: str | None = None) -> None:
        self._prometheus, self._selection, self._job = prometheus, selection, job
        self._start_s = prometheus.now_s(time.monotonic() + QUERY_S)
        self._metrics: list[Counted] = []  # empty until a new server has one
        self._discovered: dict[tuple[object, ...], Counted] = {}  # also of targets that have gone since

    def collect(self) -> None:
        """Note at the start which metrics there are, as a version may crash early; Prometheus keeps all values."""
        if not self._discovered:
            self._discover()

    def _discover(self) -> list[Counted]:
        self._discovered |= {
            (counter.metric, counter.job, counter.backend): counter for counter in discover(self._prometheus, self._job)
        }
        return sorted(self._discovered.values(), key=lambda counter: USUAL.index(counter.metric))

    def versions(self) -> Versions:
        """The requests since the start."""
        now_s = self._prometheus.now_s(time.monotonic() + QUERY_S)
        self._metrics = self._metrics or self._find_metrics(now_s)
        step_s = max((counter.interval_s for counter in self._metrics), default=self.interval_s)
        span = Span(self._start_s, step_s, 1 + int((now_s - self._start_s) / step_s))
        return _of_recording(self._read(self._metrics, span), self._selection)

    def _find_metrics(self, now_s: float) -> list[Counted]:
        """Of errors and of durations the first metric that the new version has, in the jobs of both versions."""
        items, step_s = self._discover(), max((now_s - self._start_s) / SEARCH_STEPS, self.interval_s)
        steps = int((now_s - self._start_s) / step_s)
        candidates: list[list[Counted]] = []
        for metric in dict.fromkeys(counter.metric for counter in items):
            metric_counters = [counter for counter in items if counter.metric == metric]
            names, services = _names(
                self._read(metric_counters, Span(now_s - steps * step_s, step_s, steps + 1), is_brief=True)
            )
            used, is_new = self._selection.split(names, services)
            jobs = {name for index in used for name in names[index]} if is_new.any() else set()
            candidates.append([counter for counter in metric_counters if f"job={counter.job}" in jobs])
        errors = next((group for group in candidates if any(counter.bad for counter in group)), [])
        durations = next((group for group in candidates if any(counter.histogram for counter in group)), [])
        return errors if errors is durations else [*errors, *durations]

    def _selectors(self, counter: Counted, span: Span) -> list[tuple[Selector, list[str]]]:
        """What to read of a metric, each with the labels by which a server's series stay apart."""
        statuses = sorted(counter.bad.labels - counter.of.labels) if counter.bad else []
        statuses = [*dict.fromkeys([*statuses, *filter(is_grpc_status, (*counter.labels, ISTIO_GRPC_LABEL))])]
        paths = [name for name in route_labels(counter.labels) if name != counter.metric.backend]
        routes = [*paths, *(name for name in METHOD_LABELS if name in counter.labels)] if paths else []
        ignored_paths: list[str] = []  # the values of the first label that show no work of users
        if routes:
            query = label_sets(counter.of, span.end_s - span.start_s + counter.interval_s, routes)
            (table,) = self._prometheus.ask([query], Span(span.end_s, span.step_s), time.monotonic() + QUERY_S)
            is_other = [
                is_probe(route.path) or route.fits(self._selection.ignored_routes)
                for route in map(route_in, table.labels)
            ]
            values = [labels.get(paths[0], "") for labels in table.labels]
            of_users = {value for value, is_left_out in zip(values, is_other, strict=True) if not is_left_out}
            ignored_paths = sorted({*values} - of_users) if of_users else []
            if len(values) > ROUTES_MAX or len(values) * len(counter.requests) * span.count > ROUTE_VALUES_MAX:
                routes = []

        def part(selector: Selector, labels: Sequence[str], *, by_route: bool = True) -> tuple[Selector, list[str]]:
            if routes and by_route:
                return selector, [*labels, *routes]
            return selector.where(paths[0], "!~", one_of(ignored_paths[:ROUTES_MAX])) if ignored_paths else selector, [
                *labels
            ]

        selectors = [part(counter.of, statuses)]
        if counter.bad is not None and counter.bad.name != counter.of.name:  # errors have a counter of their own
            selectors = [part(counter.of, []), part(counter.bad, [])]
        if counter.histogram is not None:
            selectors.append(part(counter.histogram.suffixed("_sum"), []))
            selectors.append(part(counter.histogram.suffixed("_bucket"), ["le"], by_route=False))
        for name in next(names for prefix, names in SIZE_METRICS.items() if counter.of.name.startswith(prefix)):
            sizes = replace(counter.of, name=name)
            if name.endswith("_total"):
                selectors.append(part(sizes, [], by_route=False))
            else:
                selectors += [part(sizes.suffixed(suffix), statuses) for suffix in ("_sum", "_count")]
        return selectors

    def _read(self, items: Sequence[Counted], span: Span, *, is_brief: bool = False) -> Recording:
        """The increase a second of these metrics, by server, route, status and bucket; only by server if `is_brief`."""
        label = self._selection.new.label
        series: dict[tuple[str, ...], dict[str, Floats]] = {}  # by the service and the names of a server
        for counter in items:
            nodes = [name for name in dict.fromkeys((counter.node, *NODE_LABELS)) if name in counter.labels]
            selectors = [(counter.of, list[str]())] if is_brief else self._selectors(counter, span)
            usual_names: dict[str, str] = {}
            if counter.bad is not None and counter.bad.name != counter.of.name:
                usual_names = {counter.of.name: "requests_total", counter.bad.name: "errors_total"}
            selecting = ["job", label] if label.isidentifier() else ["job"]
            by_server = dict.fromkeys((*nodes, *SERVICE_LABELS, *selecting))
            queries = [f"sum by ({label_list([*by_server, *parts])}) ({selector})" for selector, parts in selectors]
            tables = self._prometheus.ask(queries, span, time.monotonic() + QUERY_S)
            for (selector, parts), table in zip(selectors, tables, strict=True):
                for series_labels, values in zip(table.labels, table.values.T, strict=True):
                    service = "/".join(
                        series_labels[name] for name in SERVICE_LABELS if name in series_labels and name != label
                    )
                    names = (
                        *(series_labels.get(name, "") for name in nodes),
                        *(f"{name}={series_labels.get(name, '')}" for name in selecting),
                    )
                    metric = usual_names.get(selector.name, selector.name)
                    pairs = [f"{name}={series_labels[name]}" for name in parts if name in series_labels]
                    metric += f"{{{','.join(pairs)}}}" if pairs else ""
                    series.setdefault((service, *names), {})[metric] = values
        return _recording(series, span)


def _recording(series: Mapping[tuple[str, ...], Mapping[str, Floats]], span: Span) -> Recording:
    """The recording of counters, from those of each service and the names of each server."""
    metrics = tuple(sorted({metric for counters in series.values() for metric in counters}))
    totals = np.full((span.count, len(series), len(metrics)), np.nan)
    for server, counters in enumerate(series.values()):
        values = np.stack(list(counters.values()), axis=1)
        # Most clients create the counter of a status with its first request.
        is_early = np.isfinite(values).any(axis=1, keepdims=True) & ~np.logical_or.accumulate(np.isfinite(values))
        totals[:, server, [metrics.index(metric) for metric in counters]] = np.where(is_early, 0.0, values)
    every = summed(totals, [column for column, metric in enumerate(metrics) if not is_size(metric)])
    restarts = increase(every) < -every * RESTART_FALL
    steps = np.where(restarts[:, :, np.newaxis], np.nan, increase(totals))
    is_single = len({key[1] for key in series}) == len(series)
    aliases = {key[1] if is_single else " ".join(key): frozenset(key[1:]) for key in series}
    times_s, services = np.linspace(span.start_s, span.end_s, span.count), tuple(key[0] for key in series)
    recording = Recording("Prometheus", times_s, tuple(aliases), metrics, steps / span.step_s, None, {}, {}, 0, (), ())
    return replace(recording, counters=metrics, services=services, aliases=aliases, restarts=restarts.astype(float))


class BalancerSource:
    """Reads the balancers' own counters every second."""

    interval_s = 1.0

    def __init__(self, actuator: Actuator, counters: ServerCounters, selection: Selection) -> None:
        self._actuator, self._counters, self._selection = actuator, counters, selection
        self._members: dict[str, Member] = {}  # also those that have left since
        self._activities: list[Activity] = []

    def collect(self) -> None:
        """Read the counters; the first time gives no counts yet."""
        members = {member.name: member for member in self._actuator.nodes(frozenset(), BALANCER_S)}
        self._members |= members
        names = tuple(members)
        self._activities.append(self._counters.read(names, time.time(), time.monotonic() + BALANCER_S))

    def versions(self) -> Versions:
        """The requests since the first reading."""
        members = [*self._members.values()]
        used, is_new = self._selection.split(
            [(member.name,) for member in members], [member.service for member in members]
        )
        servers = tuple(members[index].name for index in used)
        counts = [columns_of(activity.counts, activity.servers, servers) for activity in self._activities]
        rows = np.array(counts, np.float64).swapaxes(0, 1)  # float64[len(Count), T, N]
        ended, given_up = rows[Count.ENDED], rows[Count.GIVEN_UP]
        by_answer = np.nan_to_num([ended, rows[Count.REDIRECTED], rows[Count.REJECTED], rows[Count.ERRORS]])
        by_answer[Answer.SUCCESS] = np.maximum(by_answer[Answer.SUCCESS] - by_answer[1:].sum(axis=0), 0.0)
        services = {members[index].service for index in used}
        peers = tuple(member.name for member in members if member.service in services)
        unassigned = [
            columns_of(activity.counts, activity.servers, peers)[Count.SERVICE_REJECTED]
            for activity in self._activities
        ]
        counts_by_answer = np.moveaxis(by_answer, 0, 2)[:, :, np.newaxis]
        answers = Answers("balancer", ("",), np.zeros(1, np.bool_), counts_by_answer, float(np.nansum(unassigned)))
        measures = [
            Measure("errors", Kind.ERRORS, rows[Count.ERRORS], ended, counts_requests=True),
            Measure("given up by clients", Kind.CLIENT_ERRORS, given_up, ended + given_up, counts_requests=True),
            Measure("duration", Kind.DURATION, rows[Count.TOOK_MS] / 1000, rows[Count.ANSWERED], counts_requests=True),
            *_of_answers(answers),
        ]
        times_s = np.array([activity.at_s for activity in self._activities])
        sizes = np.full(ended.shape, np.nan)
        for row, activity in enumerate(self._activities):
            if activity.sent_bytes is not None:
                sizes[row] = columns_of(activity.sent_bytes[np.newaxis], activity.servers, servers)[0]
        empty = list(empty_answers("", sizes, ended, is_new, {}))
        return Versions(times_s, servers, is_new, measures, _limits([answers], empty), [answers], empty)


_SUCCESS = re.compile("success.*(rat|percent|pct|%)|availability", re.IGNORECASE)
USUAL_SHARE = 0.95  # of the old version's requests, which show how long a request usually takes at most
SLOW_TIMES = 1.25  # a slow request takes at least this multiple of that, so that a small shift makes none slow
SLOW_MIN_S = 0.1
START_JITTER_S = 2.0  # by which the start time of one process varies between readings


def measures_in(recording: Recording, is_new: Bools, worse: str | None = None) -> Iterator[Measure]:
    """What users notice of the servers, and the metric `worse`, of which the user says that more is worse."""
    columns = recorded_signals.columns_by_name(recording.metrics)
    restarts = list(_restarts(recording, columns))
    values = np.where(recording.values >= 0.0, recording.values, np.nan)  # some tools write -1 for no data
    values[summed(values, columns.get("up", ())) == 0.0] = np.nan
    recording = replace(recording, values=values)
    request_names = [name for name in columns if meaning_of(name) is Meaning.REQUESTS and not _SUCCESS.search(name)]
    requests = counts_in(recording, columns[request_names[0]]) if request_names else None
    signals = recorded_signals.signals_in(recording.metrics, worse)
    for name, metric_columns in columns.items():
        if _SUCCESS.search(name):
            failed = summed(
                np.maximum(1.0 - as_share(name, values[:, :, metric_columns]), 0.0), range(len(metric_columns))
            )
            yield _of_gauge(f"errors ({name})", Kind.ERRORS, failed, requests)
        elif name.endswith("_bucket") and meaning_of(name) is Meaning.SLOWNESS:
            has_mean = any(signal.per and name.startswith(signal.name) for signal in signals)
            yield from _of_buckets(recording, metric_columns, is_new, has_mean=has_mean)
        elif by_status := list(_by_status(recording, name, metric_columns)):
            yield from by_status
            signals = [signal for signal in signals if signal.bad[0] not in metric_columns]
    for signal in signals:
        yield from _of_signal(recording, signal, requests)
    if restarts:
        amounts = max(restarts, key=np.nansum)  # several metrics may show the same restarts
        yield Measure("restarts", Kind.RESTARTS, amounts, np.ones_like(amounts), counts_requests=False)


def _of_signal(recording: Recording, signal: RecordedSignal, requests: Floats | None) -> Iterator[Measure]:
    """The measure of a signal of the backtest, if users notice it; `requests` are those of each row and server."""
    name, values = signal.name, summed(recording.values, signal.bad)
    if signal.meaning is Meaning.ERRORS and signal.requests:
        failed, every = counts_in(recording, signal.bad), counts_in(recording, signal.requests)
        yield Measure(name, Kind.ERRORS, failed, every, counts_requests=True)
    elif signal.meaning is Meaning.ERRORS and recorded_signals.is_share(name, recording.metrics, ()):
        yield _of_gauge(name, Kind.ERRORS, as_share(name, values), requests)
    elif signal.meaning is Meaning.ERRORS:
        yield _of_gauge(name, Kind.ERROR_COUNT, values, None)
    elif signal.meaning is Meaning.SLOWNESS and signal.per:
        took, timed = counts_in(recording, signal.bad), counts_in(recording, signal.per)
        unit_s = duration_unit_s(name, took / np.where(timed > 0.0, timed, np.nan))
        yield Measure(name, Kind.DURATION, took * unit_s, timed, counts_requests=True)
    elif signal.meaning is Meaning.SLOWNESS:
        # No request takes no time: dashboards show 0 for a server without requests.
        yield _of_gauge(
            name, Kind.DURATION, np.where(values > 0.0, values, np.nan) * duration_unit_s(name, values), requests
        )
    elif signal.meaning is Meaning.UNNAMED:
        yield _of_gauge(name, Kind.OTHER, values, None)


def _of_gauge(name: str, kind: Kind, values: Floats, requests: Floats | None) -> Measure:
    """Single values; if the requests are known, each counts as much as there were requests."""
    counts = np.where(np.isfinite(values), 1.0 if requests is None else requests, np.nan)
    return Measure(name, kind, values * counts, counts, counts_requests=requests is not None)


def _by_status(recording: Recording, name: str, columns: Sequence[int]) -> Iterator[Measure]:
    """The failed requests of a metric that counts all of them by their status; nothing for another metric."""
    by_answer = columns_by_answer(recording, name, columns)
    if not by_answer.keys() - {Answer.ERROR}:
        return
    requests = counts_in(recording, columns)
    failed = counts_in(recording, by_answer[Answer.ERROR]) if Answer.ERROR in by_answer else np.zeros_like(requests)
    yield Measure(f"errors ({name})", Kind.ERRORS, failed, requests, counts_requests=True)


def _of_buckets(recording: Recording, columns: Sequence[int], is_new: Bools, *, has_mean: bool) -> Iterator[Measure]:
    """The share of requests that are slow for the old version, and an estimate of the mean if that was not recorded."""
    name = base_name(recording.metrics[columns[0]]).removesuffix("_bucket")
    by_bound = columns_by_bound(recording, columns)
    bounds = np.array(sorted(by_bound))
    if len(bounds) < 2 or np.isfinite(bounds[-1]):  # noqa: PLR2004 - one bucket, and that of all requests
        return
    within = np.stack([counts_in(recording, by_bound[bound]) for bound in bounds], axis=2)  # float64[T, N, bounds]
    requests, bounds_s = within[:, :, -1], bounds * duration_unit_s(name, bounds[:-1])
    if not has_mean:
        edges_s = np.array([0.0, *bounds_s[:-1], bounds_s[-2]])
        took_s = np.diff(within, axis=2, prepend=0.0) @ ((edges_s[:-1] + edges_s[1:]) / 2.0)
        yield _of_gauge(name, Kind.DURATION, took_s / np.where(requests > 0.0, requests, np.nan), requests)
    of_old = np.nansum(within[:, ~is_new], axis=(0, 1))
    usual_s = bounds_s[np.argmax(of_old >= USUAL_SHARE * of_old[-1])]
    slow = int(np.argmax(bounds_s >= max(SLOW_TIMES * usual_s, SLOW_MIN_S)))
    if np.isfinite(bounds_s[slow]):
        text = f"requests over {duration_text(bounds_s[slow])} ({name})"
        yield Measure(text, Kind.SLOW, requests - within[:, :, slow], requests, counts_requests=True)


def _restarts(recording: Recording, columns: Mapping[str, Sequence[int]]) -> Iterator[Floats]:
    """The restarts in each row, float64[T, N], by each metric that shows them."""
    yield from () if recording.restarts is None else [recording.restarts]
    for name, metric_columns in columns.items():
        if "start_time" in name:
            yield (increase(summed(recording.values, metric_columns)) > START_JITTER_S).astype(np.float64)
        elif "restart" in name.lower() and recording.metrics[metric_columns[0]] in recording.counters:
            yield np.rint(counts_in(recording, metric_columns))
        elif "restart" in name.lower():
            yield np.rint(np.maximum(increase(summed(recording.values, metric_columns)), 0.0))
