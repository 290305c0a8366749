"""Finds the metrics that count requests in a Prometheus.

The metrics in `usual_metrics.toml` are queried, one scrape job after the other. The notation of a status is recognised
by the values of its label, so it need not be listed for each metric.
"""

import logging
import re
import time
import tomllib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set as AbstractSet
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from pathlib import Path
from typing import Any

import numpy as np

from controller.balancers.kubernetes.pod_series import NAMESPACE_OF
from controller.readers.prometheus import promql
from controller.readers.prometheus.prometheus_client import (
    NATIVE_HISTOGRAM,
    NODE_LABELS,
    Moment,
    Prometheus,
    scrape_interval_s,
)
from controller.readers.prometheus.promql import Selector, label_list, of_targets, parse_selector
from controller.readers.prometheus.request_labels import (
    FAILED_WORD,
    GRPC_ERROR_NUMBERS,
    GRPC_ERRORS,
    GRPC_OTHERS,
    GRPC_PYTHON,
    ISTIO_GRPC_LABEL,
    STATUS_LABEL,
    is_grpc_status,
)
from controller.readers.prometheus.signal_settings import SignalKind
from controller.sources.setup.survey import EXAMPLES

JOB_S = 30.0  # for all queries about one metric of one job, s
_NO_TRAIT = frozenset({"__name__", "instance", "le", "quantile"})
_MINUTE_S = 60.0
ANY_SERIES = Selector("", ())
SELECTOR_KEYS = frozenset(key for kind in SignalKind for key in kind.keys)

_log = logging.getLogger(f"iace.{__name__}")


class ServerKind(Enum):
    """The kind of process that counts the requests, which determines what the nodes are."""

    OWN = auto()  # the server counts what it answers itself
    PROXY = auto()  # a proxy counts what passes through it, without distinguishing the servers behind it
    SERVERS = auto()  # a balancer counts for each of its servers


@dataclass(frozen=True, slots=True)
class RequestMetric:
    """A metric that counts requests: a counter, or a histogram of durations by its name without suffix.

    `usual_metrics.toml` describes the other fields.
    """

    name: str
    histogram: bool = False
    proxy: bool = False
    node: Sequence[str] = field(default=(), compare=False)
    backend: str = ""
    merges: str = ""
    where: str = ""
    bad: str = ""
    inference: bool = False
    why: str = ""
    signals: Sequence[Mapping[str, Any]] = field(default=(), compare=False)

    @property
    def is_histogram(self) -> bool:
        """Whether it is a histogram of durations, which counts requests as well."""
        return self.histogram or self.name.endswith(("_seconds", "_milliseconds", "_ms"))

    @property
    def counter(self) -> str:
        """The name of its counter of requests."""
        return f"{self.name}_count" if self.is_histogram else self.name

    @property
    def whose(self) -> ServerKind:
        """Which kind of process counts."""
        return ServerKind.SERVERS if self.node else ServerKind.PROXY if self.proxy else ServerKind.OWN


_TABLE = tomllib.loads(Path(__file__).with_name("usual_metrics.toml").read_text(encoding="utf-8"))
USUAL = tuple(RequestMetric(name, **fields) for name, fields in _TABLE.items())

_GRPC_WORDS = re.compile(f"{GRPC_PYTHON}({GRPC_OTHERS}|{GRPC_ERRORS})", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Status:
    """The condition that selects bad requests by a label: `label operator "text"` selects them."""

    label: str
    operator: str
    text: str


def find_status(values: Mapping[str, Iterable[str]]) -> Status | None:
    """Find the condition for errors in the first label that shows them; None without such a label.

    HTTP's codes and their classes go before gRPC's, and both before words.

    Args:
        values: the recent values of each label; they need not include errors, unless the status is a word.

    >>> find_status({"method": ["GET"], "code": ["200", "404"]})
    Status(label='code', operator='=~', text='5..')
    """
    distinct = {label: sorted(set(recent) - {""}) for label, recent in values.items()}
    texts = [(label, text) for label, recent in distinct.items() for text in recent]
    if label := next((label for label, text in texts if re.fullmatch(r"[1-5]\d\d", text)), None):
        return Status(label, "=~", "5..")
    for label, text in texts:
        if re.fullmatch(r"[1-5]xx", text, re.IGNORECASE):
            return Status(label, "=", f"5{text[1:]}")
    for label, recent in distinct.items():
        if recent and all(map(_GRPC_WORDS.fullmatch, recent)):
            prefix = GRPC_PYTHON if any("." in text for text in recent) else ""
            return Status(label, "=~", f"(?i:{prefix}({GRPC_ERRORS}))" if prefix else f"(?i:{GRPC_ERRORS})")
        if "grpc" in label and recent and all(map(str.isdecimal, recent)):
            return Status(label, "=~", GRPC_ERROR_NUMBERS)
    return next((Status(label, "=", text) for label, text in texts if FAILED_WORD.fullmatch(text)), None)


@dataclass(frozen=True, slots=True)
class Counted:
    """A metric of one scrape job that counts requests; for a balancer, of one of its backends."""

    metric: RequestMetric
    job: str  # the scrape job
    backend: str | None  # the balancer's name for the servers; None if servers count their own requests
    of: Selector  # selects all requests
    bad: Selector | None  # selects failed requests; None if no label shows them
    statuses: tuple[str, ...]  # the values of the label that `bad` tests
    histogram: Selector | None  # the histogram of durations, by its name without suffix; None without one
    node: str  # the label that identifies a node
    requests: Mapping[str, float]  # requests a minute, by node
    labels: tuple[str, ...]  # all labels of its series
    interval_s: float  # its scrape interval, s
    mean_s: float = 0.0  # of the histogram of an inference server; 0 for others
    # Those of the metric's further signals whose metrics the job has, by name.
    signals: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)

    @property
    def warning(self) -> str:
        """Why several servers may count as one node, with the remedy; "" if its label tells them apart."""
        return self.metric.merges if self.node in self.metric.node[1:] else ""

    @property
    def is_usable(self) -> bool:
        """Whether nodes can be compared by it."""
        return self.bad is not None or self.histogram is not None or bool(self.signals)


def discover(
    prometheus: Prometheus,
    job: str | None = None,
    *,
    pods: AbstractSet[str] = frozenset(),
    progress: Callable[[int, int], None] = lambda _done, _total: None,
) -> list[Counted]:
    """Find all requests counted by a usual metric, in the order of `USUAL`.

    `job` restricts the search to one scrape job. `pods` has the names of the nodes if they are pods, which may be
    scraped at another address. `progress` gets the number of finished parts and of all parts. Raises `PlantError` if
    Prometheus does not answer as expected.
    """
    moment = Moment(prometheus, prometheus.now_s(time.monotonic() + JOB_S), time.monotonic() + JOB_S)
    histograms = [metric for metric in USUAL if metric.is_histogram]
    names = [metric.counter for metric in USUAL]
    names += [f"{metric.name}{part}" for metric in histograms for part in ("", "_bucket")]
    jobs = _jobs(moment, {*names, *(name for metric in USUAL for signal in metric.signals for name in _needed(signal))})
    for metric in histograms:
        for name in sorted({*jobs.get(metric.name, ())} - {*jobs.get(metric.counter, ())}):
            if job in (None, name):
                _log.warning("%s of job %s is %s", metric.name, name, NATIVE_HISTOGRAM)
    parts = [(metric, name) for metric in USUAL for name in jobs.get(metric.counter, ()) if job in (None, name)]
    metrics: list[Counted] = []
    for number, (metric, name) in enumerate(parts):
        progress(number, len(parts))
        job_moment = replace(moment, ends_s=time.monotonic() + JOB_S)
        metrics += _counted(
            metric, name, job_moment, pods, {metric_name for metric_name in jobs if name in jobs[metric_name]}
        )
    return metrics


def traits(metric: Counted, moment: Moment) -> Mapping[str, Mapping[str, str]]:
    """For each label that has one value on every node: the value of each node.

    Such labels can define groups of nodes. Labels that differ between requests, such as a path, cannot.

    Raises:
        PlantError: Prometheus does not answer as expected.
    """
    status = metric.bad.labels - metric.of.labels if metric.bad is not None else frozenset()
    candidates = [label for label in metric.labels if label not in _NO_TRAIT | status | {metric.node}]
    node = metric.node
    value_counts = moment.ask(
        *(
            f"max(count by ({label_list([node])}) (count by ({label_list([node, label])}) ({metric.of})))"
            for label in candidates
        )
    )
    constant = [
        label
        for label, table in zip(candidates, value_counts, strict=True)
        if table.values.size and table.values[0, 0] == 1
    ]
    if not constant:
        return {}
    (table,) = moment.ask(f"count by ({label_list((node, *constant))}) ({metric.of})")
    return {label: {series.get(node, ""): series.get(label, "") for series in table.labels} for label in constant}


def _jobs(moment: Moment, names: Iterable[str]) -> Mapping[str, list[str]]:
    """The jobs that have each of the metrics."""
    (table,) = moment.ask(
        f"count by (__name__,job) ({ANY_SERIES.where('__name__', '=~', promql.one_of(sorted(names)))})"
    )
    jobs: dict[str, list[str]] = {}
    for labels in table.labels:
        jobs.setdefault(labels["__name__"], []).append(labels.get("job", ""))
    return {metric: sorted(names) for metric, names in jobs.items()}


def _counted(
    metric: RequestMetric, job: str, moment: Moment, pods: AbstractSet[str], exported: AbstractSet[str]
) -> Iterator[Counted]:
    """Yield the requests that a job counts with one of its `exported` metrics; for a balancer, of each backend."""
    of_job = ANY_SERIES.where("job", "=", job)
    requests = replace(like(metric.where, of_job) if metric.where else of_job, name=metric.counter)
    (examples,) = moment.ask(f"topk({EXAMPLES}, {requests})")
    if not examples.labels:
        return
    labels = tuple(sorted(examples.labels[0]))
    node_labels = metric.node or NODE_LABELS
    if pods and metric.whose is not ServerKind.SERVERS:
        pod_labels = (label for label in NAMESPACE_OF if label in labels)
        pod_label = next((label for label in pod_labels if not pods.isdisjoint(_values(moment, requests, label))), None)
        node_labels = node_labels if pod_label is None else (pod_label,)
    node = next((label for label in node_labels if label in labels), None)
    if node is None:
        return  # its series cannot be assigned to nodes
    interval_s = scrape_interval_s(of_targets(requests, examples.labels), moment)
    values = {label: _values(moment, requests, label) for label in labels if STATUS_LABEL.search(label)}
    status = find_status(values)
    has_buckets, signals = f"{metric.name}_bucket" in exported, dict[str, Mapping[str, Any]]()
    for signal in metric.signals:
        if _needed(signal) <= exported:
            signals.setdefault(signal["name"], signal)
    # A failed call of gRPC has HTTP's status 200. The signal for errors adds those of Istio by itself.
    grpc = find_status(
        {
            label: label_values
            for label, label_values in values.items()
            if is_grpc_status(label) and label != ISTIO_GRPC_LABEL
        }
    )
    if grpc is not None and grpc != status:
        calls = Selector(metric.counter, ())
        failed = calls.where(grpc.label, grpc.operator, grpc.text)
        why = "Failed gRPC calls, which have a successful HTTP status."
        signals["grpc_errors"] = {
            "name": "grpc_errors",
            "why": why,
            "bad": str(failed),
            "of": str(calls),
        }
    for backend in _values(moment, requests, metric.backend) if metric.backend else (None,):
        selector = requests if backend is None else requests.where(metric.backend, "=", backend)
        bad = None if status is None else selector.where(status.label, status.operator, status.text)
        yield Counted(
            metric=metric,
            job=job,
            backend=backend,
            of=selector,
            bad=like(metric.bad, selector) if metric.bad else bad,
            statuses=() if status is None else tuple(values[status.label]),
            histogram=replace(selector, name=metric.name) if has_buckets else None,
            node=node,
            requests=_requests(selector, node, interval_s, moment),
            labels=labels,
            interval_s=interval_s,
            mean_s=_mean_s(selector, metric, node, moment) if metric.inference and has_buckets else 0.0,
            signals=signals,
        )


def like(text: str, other: Selector) -> Selector:
    """The selector in `text`, with the conditions of another one as well."""
    selector = parse_selector(text)
    return replace(selector, matchers=(*other.matchers, *selector.matchers))


def _needed(signal: Mapping[str, Any]) -> set[str]:
    """The metrics that a further signal needs; a counter of errors may come with the first error."""
    return {parse_selector(signal[key]).name for key in signal.keys() & SELECTOR_KEYS - {"bad"}}


def _mean_s(requests: Selector, metric: RequestMetric, node: str, moment: Moment) -> float:
    """The mean of a histogram at the median node in the last hour, s; 0 without requests."""
    means = promql.mean(replace(requests, name=f"{metric.name}_sum"), requests, 60 * _MINUTE_S, (node,), ())
    return float(moment.ask(f"quantile(0.5, {means})")[0].values.sum())


def _values(moment: Moment, requests: Selector, label: str) -> tuple[str, ...]:
    """The values of a label."""
    (table,) = moment.ask(f"count by ({label_list([label])}) ({requests})")
    return tuple(sorted(value for series in table.labels for value in series.values()))


def _requests(selector: Selector, node: str, interval_s: float, moment: Moment) -> Mapping[str, float]:
    """The requests a minute of each node, averaged over the longest window in which nodes are compared."""
    window_s = promql.windows_s(interval_s)[-1]
    requests = promql.increase(selector, window_s, (node,))
    (table,) = moment.ask(f"{requests} or 0 * count by ({label_list([node])}) ({selector})")
    rates = (np.nan_to_num(table.values[0]) / (window_s / _MINUTE_S)).tolist()
    return dict(sorted(zip((labels.get(node, "") for labels in table.labels), rates, strict=True)))
