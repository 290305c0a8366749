"""Reads what the windows of a signal do not show: statuses and mean durations, and single scrapes by route."""

import math
from collections.abc import Callable, Iterator, Sequence

import numpy as np

from controller.readers.prometheus import promql
from controller.readers.prometheus.prometheus_client import Prometheus, Span
from controller.readers.prometheus.request_labels import SUCCESSES, Answer, answer_by, failed_calls
from controller.readers.prometheus.signal_kinds import Errors, Labels, Signal, Slow
from controller.sources.kinds.prometheus.scrape import Scrape
from controller.sources.nodes import NodeSeries
from controller.sources.setup.survey import ScrapeClass
from metrics.fleet.detector.interval import ROWS, Sum, Symptom
from metrics.fleet.scraped.scrapes import Scrapes
from metrics.observation import Floats, NodeId

SHARE_MIN = 0.04  # of a server's answers; rarer statuses are left out for all servers, which keeps the answer small
NODES_MAX = 150  # that one query names
_REJECTIONS = {Answer.REDIRECT: Symptom.REDIRECTS, Answer.REJECTION: Symptom.REJECTED}
_TOOK = -1.0  # stands for the sum of a histogram, among the bounds of its buckets


class Details:
    """Reads the series of one signal. Methods raise `PlantError` like a query that times out at `ends_s`."""

    def __init__(self, signal: Signal, scrape: Scrape, prometheus: Prometheus) -> None:
        self.signal, self.scrape = signal, scrape
        self._prometheus = prometheus

    def rejected_shares(self, span: Span, ends_s: float) -> Floats:
        """float64[2 T, nodes], the shares of frequent redirects in the middle window, then those of 4xx."""

        def query(scraped: ScrapeClass) -> str:
            signal = scraped.select(self.signal)
            failure_selectors = [signal.measure.where(label, "!~", SUCCESSES) for label in signal.status]
            return promql.shares_above(
                SHARE_MIN, failure_selectors, signal.measure, scraped.windows_s[1], signal.node, signal.status
            )

        shares = np.zeros((len(_REJECTIONS), span.count, len(self.scrape.nodes.names)))
        for series, values in self._of_all(query, span, ends_s):
            answers = [answer_by(self.signal.status, labels) for labels in series.labels]
            for row, kind in enumerate(_REJECTIONS):
                is_counted = np.array([answer is kind for answer in answers], np.bool_)
                shares[row] += np.nan_to_num(series.by_node(values * is_counted, shares.shape[2]))
        return shares.reshape(len(_REJECTIONS) * span.count, -1)

    def mean_durations(self, slow: Slow, span: Span, ends_s: float) -> Floats:
        """float64[T, nodes], in the longest window; NaN without requests."""

        def query(scraped: ScrapeClass) -> str:
            signal = scraped.select(slow)
            return promql.mean(signal.sum, signal.measure, scraped.windows_s[-1], signal.node, ())

        means = np.full((span.count, len(self.scrape.nodes.names)), np.nan)
        for series, values in self._of_all(query, span, ends_s):
            sums, counts = (series.by_node(addends, means.shape[1]) for addends in (values, np.isfinite(values) * 1.0))
            means = np.fmax(means, sums / np.maximum(counts, 1.0))
        return means

    def scrapes(self, kind: Symptom, nodes: Sequence[NodeId], span: Span, ends_s: float) -> Scrapes:
        """What these servers did between their last two scrapes before each time, as far as it shows that symptom."""
        index, pairs, keys = self.scrape.nodes, dict[tuple[NodeId, str], int](), {math.inf: 0}
        cells, parts = list[tuple[int, int]](), [np.zeros((span.count, 0))]
        for selected_nodes, scraped, signal in self._selections(nodes):
            queries, times_s = _queries(kind, signal, scraped), span.start_s + span.step_s * np.arange(span.count)
            # Each window has two samples, and Prometheus extrapolates their difference to twice its time.
            part = np.array([[0.5 if scraped.is_new(at_s, span.step_s) else np.nan] for at_s in times_s.tolist()])
            for number, table in enumerate(self._prometheus.ask(queries, span, ends_s)):
                answer, columns = index.series(table.labels, signal.node), []
                for column, position in zip(answer.series.tolist(), answer.positions.tolist(), strict=True):
                    if (node := index.names[position]) in selected_nodes:
                        labels = table.labels[column]
                        route = (
                            " ".join([labels.get(label, "") for label in signal.route]).strip() if signal.route else ""
                        )
                        key = keys.setdefault(_key(kind, signal, number, labels), len(keys))
                        cells.append((pairs.setdefault((node, route), len(pairs)), key))
                        columns.append(column)
                parts.append(table.values[:, columns] * part)
        cell_series = NodeSeries(
            (), np.arange(len(cells)), np.array([pair * len(keys) + key for pair, key in cells], np.intp)
        )
        values = cell_series.by_node(np.hstack(parts), len(pairs) * len(keys)).reshape(
            span.count, len(pairs), len(keys)
        )
        return _arranged(kind, self.signal, [*pairs], dict(zip(keys, np.moveaxis(values, 2, 0), strict=True)))

    def _of_all(
        self, query: Callable[[ScrapeClass], str], span: Span, ends_s: float
    ) -> Iterator[tuple[NodeSeries, Floats]]:
        """The series and the values in the answer for each class of targets."""
        for table in self._prometheus.ask([*map(query, self.scrape.survey.scraped)], span, ends_s):
            if table.labels:
                yield self.scrape.nodes.series(table.labels, self.signal.node), table.values

    def _selections(self, nodes: Sequence[NodeId]) -> Iterator[tuple[set[NodeId], ScrapeClass, Signal]]:
        """Parts of these nodes, each with the signal that selects them in a class of targets."""
        series, index = self.scrape.series[self.signal.name], self.scrape.nodes
        size = len(nodes) if 2 * len(nodes) > len(index.names) else NODES_MAX
        for first in range(0, len(nodes), size):
            batch = nodes[first : first + size]
            signal = self.signal.among(series.of(index.places(batch)))
            yield from (({*batch}, scraped, scraped.select(signal)) for scraped in self.scrape.survey.scraped)


def _queries(kind: Symptom, signal: Signal, scraped: ScrapeClass) -> list[str]:
    window_s, labels = 2.0 * scraped.interval_s - 0.001, (*signal.node, *signal.route)
    if kind is Symptom.ERRORS and isinstance(signal, Errors):
        bad = promql.increase_if_any(signal.bad, window_s, labels, failed_calls(signal.bad))
        return [promql.increase(signal.measure, window_s, labels), bad]
    if kind is Symptom.SLOW and isinstance(signal, Slow):
        buckets = promql.increase(signal.buckets, window_s, (*labels, "le"))
        return [buckets, promql.increase(signal.sum, window_s, labels)]
    return [promql.increase(signal.measure, window_s, (*labels, *signal.status))]


def _key(kind: Symptom, signal: Signal, query: int, labels: Labels) -> float:
    """What a series in the answer to one of `_queries` counts: a bound, a symptom, or infinity for all else."""
    if kind is Symptom.SLOW:
        return _TOOK if query else float(labels.get("le", "inf"))
    if kind is Symptom.ERRORS:
        return kind if query else math.inf
    return _REJECTIONS.get(answer_by(signal.status, labels) or Answer.SUCCESS, math.inf)


def _arranged(kind: Symptom, signal: Signal, pairs: list[tuple[NodeId, str]], by_key: dict[float, Floats]) -> Scrapes:
    """The scrapes from the values of each `_key`, float64[T, n]."""
    requests = by_key[math.inf]
    sums, took = np.zeros((len(requests), ROWS, len(pairs))), by_key.pop(_TOOK, requests * np.nan)
    if kind is Symptom.SLOW and isinstance(signal, Slow):
        sums[:, Sum.REQUESTS], bounds = requests, sorted(by_key)
        upto = np.stack([by_key[bound] for bound in bounds], axis=2)
        return Scrapes(pairs, sums, upto, np.array(bounds) * signal.unit_s, took * signal.unit_s)
    for symptom in by_key.keys() - {math.inf}:
        sums[:, int(symptom)] = np.fmax(by_key[symptom], 0.0)
    bad, has_data = sums.sum(axis=1), np.isfinite(np.array([*by_key.values()])).any(axis=0)
    # Some counters of requests lack the failed ones.
    total = np.maximum(requests, bad) if kind is Symptom.ERRORS else np.fmax(requests, 0.0) + bad
    sums[:, Sum.REQUESTS] = np.where(has_data, total, np.nan)
    return Scrapes(pairs, sums, np.zeros((*requests.shape, 0)), np.zeros(0), took)
