"""Reads the past of a large fleet quickly, by leaving out what quiet services do not need.

A service is *quiet* in a part of the past if none of its servers differs from the others enough to be examined; the
detector says which do. Only the shortest window is read of it, and the longer ones are estimated from that. Its
durations are read for several scrapes together; its requests and errors are read for each, because the rules of
balancers are replayed on them. All other services are read in full, so the same servers look bad, with the same
figures. An examination has its own queries.

Prometheus answers the queries for the next *block* of parts while this one is replayed.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from controller.readers.prometheus import promql
from controller.readers.prometheus.prometheus_client import Prometheus, Span, Table
from controller.readers.prometheus.request_labels import failed_calls
from controller.readers.prometheus.signal_kinds import Errors, Queried, Signal, Slow
from controller.sources.nodes import NodesOfSeries
from controller.sources.setup.survey import Restarts
from metrics.observation import Bools, Floats, Topology, in_both

NODES_MIN = 100  # with fewer, a second round of queries takes longer than it saves
DURATION_TICKS = 3  # for which durations are read together; a confirmation takes as long by default
BLOCK_PARTS_MAX = 6
BLOCK_S = 300.0  # timeout of the queries for a block


class Estimate(NamedTuple):
    """The requests of all nodes by one signal in its longest window in a part of the past, as far as they were read."""

    signal: Signal
    bad: Floats  # float64[T, N]
    total: Floats  # float64[T, N]
    window_s: float


@dataclass(frozen=True, slots=True)
class _Query:
    """One of the queries of a part."""

    queried: Queried
    number: int  # among the queries of `queried`
    shortest: int | None  # position of the same query for the shortest window; None if quiet services need neither
    window: int  # index of its own window

    @property
    def ticks(self) -> int:
        """For how many ticks together it is read of quiet services."""
        return DURATION_TICKS if isinstance(self.queried, Slow) else 1

    @property
    def counts_errors(self) -> bool:
        """Whether it counts failed requests, and not all."""
        return isinstance(self.queried, Errors) and self.number > self.window


class QuietServices:
    """Answers the queries for consecutive parts of a past; for each part, call `ask` and then `complete`.

    Args:
        prometheus: the server to query.
        labels: those by which the nodes are grouped.
        windows_s: the windows of the signals, ascending.
        blocks: the past, each block with whole parts; see `in_blocks`.
        ends_s: when all queries time out, `time.monotonic()`.
        differing: returns bool[N], the nodes whose services are read in full.
    """

    def __init__(
        self,
        prometheus: Prometheus,
        labels: Sequence[str],
        windows_s: Sequence[float],
        blocks: list[Span],
        ends_s: float,
        *,
        differing: Callable[[Iterable[Estimate], Topology], Bools],
    ) -> None:
        self._prometheus, self._labels, self._windows_s = prometheus, labels, windows_s
        self._blocks, self._ends_s, self._differing = blocks, ends_s, differing
        self._sent: dict[tuple[str, Span], Future[Table]] = {}  # by query and block
        self._queries: list[_Query] = []
        self._texts: Sequence[str] = ()
        self._quiet_texts: dict[int, str] = {}  # the queries that replace `_texts` for quiet services, by position
        self._known_s = 0.0  # for how long the past has been read with these queries
        self._earlier: tuple[Floats, Sequence[str]] = np.zeros((0, 0, 0)), ()  # float64[queries, T, N], and the nodes

    def ask(self, all_queried: Sequence[Queried], texts: Sequence[str], part: Span, ends_s: float) -> list[Table]:
        """The answers to `texts`, the queries of `all_queried`; empty for those that `complete` fills in."""
        if texts != self._texts:
            self._known_s, self._quiet_texts = 0.0, {}
        self._queries, self._texts = [], texts
        # Gauges and mean durations are judged in quiet services too, and not right after a start.
        needs_restarts = any(isinstance(queried, Signal) and not isinstance(queried, Errors) for queried in all_queried)
        for queried in all_queried:
            begin, is_needed = len(self._queries), needs_restarts or not isinstance(queried, Restarts)
            for number in range(len(queried.queries(self._windows_s, ()))):
                window = _window(queried, number, len(self._windows_s)) if is_needed else 0
                self._queries.append(_Query(queried, number, begin + number - window if is_needed else None, window))
        if self._known_s < self._windows_s[-1]:  # until then the longest window cannot be estimated
            return self._prometheus.ask(texts, part, ends_s)
        self._blocks = [block for block in self._blocks if block.end_s + part.step_s / 2 > part.start_s]
        self._sent = {key: answer for key, answer in self._sent.items() if key[1] in self._blocks[:2]}
        due = {at: query for at, query in enumerate(self._queries) if query.shortest == at}
        if not self._quiet_texts:
            self._quiet_texts = {at: self._quiet_text(query, part.step_s) for at, query in due.items()}
        sent = [
            {at: self._send(self._quiet_texts[at], query.ticks, block) for at, query in due.items()}
            for block in self._blocks[:2]
        ]
        ticks = round((part.start_s - self._blocks[0].start_s) / part.step_s) + np.arange(part.count)
        tables = [Table([], np.zeros((part.count, 0)))] * len(texts)
        for at, query in due.items():
            table, scale = sent[0][at].result(), self._windows_s[0] / self._window_s(query, part.step_s)
            tables[at] = Table(table.labels, scale * table.values[ticks // query.ticks])
        return tables

    def _window_s(self, query: _Query, step_s: float) -> float:
        """The window in which a query is read of quiet services. It must include the scrape before its ticks."""
        return max(self._windows_s[0], (query.ticks + 1) * step_s)

    def _quiet_text(self, query: _Query, step_s: float) -> str:
        """The text by which a query is read of quiet services."""
        queried, window_s = query.queried, self._window_s(query, step_s)
        if isinstance(queried, Errors) and query.counts_errors:
            return promql.increase_if_any(queried.bad, window_s, queried.node, failed_calls(queried.bad))
        text = queried.queries([window_s, *self._windows_s[1:]], self._labels)[query.number]
        return f"{text} > 0" if isinstance(queried, Restarts) else text  # few counters were reset

    def _send(self, text: str, ticks: int, block: Span) -> Future[Table]:
        """Send a query for every `ticks` ticks of a block, only once; a queued one for the current block goes now."""
        key, is_urgent = (text, block), block == self._blocks[0]
        if key not in self._sent or (is_urgent and self._sent[key].cancel()):
            step_s = ticks * block.step_s
            span = Span(block.start_s + step_s - block.step_s, step_s, -(-block.count // ticks))
            ends_s = min(time.monotonic() + BLOCK_S, self._ends_s)
            self._sent[key] = self._prometheus.send(text, span, ends_s, is_urgent=is_urgent)
        return self._sent[key]

    def complete(self, answers: Floats, nodes: NodesOfSeries, topology: Topology, part: Span, ends_s: float) -> None:
        """Fill in the missing rows of `answers`, float64[queries, T, N]; `topology` has all `nodes`."""
        (earlier, earlier_nodes), known_s = self._earlier, self._known_s
        for at, query in enumerate(self._queries):
            if query.counts_errors and not query.window:
                answers[at][np.isnan(answers[at]) & np.isfinite(answers[at - query.number])] = 0.0
        before = np.full((len(answers), round(self._windows_s[-1] / part.step_s), len(topology.nodes)), np.nan)
        if known_s:
            source, target = in_both(earlier_nodes, topology.nodes)
            before[:, :, target] = earlier[:, :, source]
        recent = np.concatenate([before, answers], axis=1)
        self._earlier, self._known_s = (recent[:, part.count :], topology.nodes), known_s + part.count * part.step_s
        if known_s < self._windows_s[-1]:
            return
        for row, query in zip(answers, self._queries, strict=True):
            if query.window:
                ticks = 1 + round((self._windows_s[query.window] - self._windows_s[0]) / part.step_s)
                times = self._windows_s[query.window] / self._windows_s[0]
                row[:] = times * _moving_mean(recent[query.shortest], ticks)[-part.count :]
        is_read = np.isfinite(answers[[query.ticks > 1 and not query.window for query in self._queries]])
        comes_or_goes = (is_read.any(axis=1) & ~is_read.all(axis=1)).any(axis=0)
        chosen = self._differing(self._estimates(answers), topology) | comes_or_goes
        differs = np.isin(topology.service_of, topology.service_of[chosen])
        if differs.any():
            self._read_in_full(answers, nodes, differs, part, ends_s)

    def _estimates(self, answers: Floats) -> Iterator[Estimate]:
        """The counts of each signal."""
        for at, query in enumerate(self._queries):
            signal = query.queried
            if not isinstance(signal, Signal) or not signal.counts_requests or query.number < len(self._windows_s):
                continue  # the first queries of a signal count all requests, and the others a part of them
            if query.window < len(self._windows_s) - 1:
                continue
            total = np.fmax(answers[at - query.number + query.window], 0.0)
            selected = np.fmax(answers[at], 0.0)
            selected = np.fmin(selected, total)
            bad = total - selected if isinstance(signal, Slow) else selected
            yield Estimate(signal, bad, total, self._windows_s[query.window])

    def _read_in_full(self, answers: Floats, nodes: NodesOfSeries, chosen: Bools, part: Span, ends_s: float) -> None:
        """Replace the estimates of the `chosen` nodes, bool[N], by answers."""
        missing = {at: query for at, query in enumerate(self._queries) if query.shortest != at or query.ticks > 1}
        texts = []
        for at, query in missing.items():
            first = at - query.number
            if isinstance(query.queried, Restarts):  # which have the nodes of a signal
                first = [candidate.queried.node for candidate in self._queries].index(query.queried.node)
            narrowed = query.queried.among(nodes.answers[first].of(np.flatnonzero(chosen)))
            texts.append(narrowed.queries(self._windows_s, ())[query.number])
        for (at, query), table in zip(missing.items(), self._prometheus.ask(texts, part, ends_s), strict=True):
            values = nodes.index.series(table.labels, query.queried.node).by_node(table.values, len(chosen))
            answers[at][:, chosen] = values[:, chosen]


def in_blocks(parts: Sequence[Span], ticks_max: int) -> list[Span]:
    """Join consecutive parts into blocks of at most so many ticks, which no single part exceeds."""
    size = min(BLOCK_PARTS_MAX, ticks_max // max((part.count for part in parts), default=1))
    joined = (parts[first : first + size] for first in range(0, len(parts), size))
    return [Span(block[0].start_s, block[0].step_s, sum(part.count for part in block)) for block in joined]


def _window(queried: Queried, number: int, windows: int) -> int:
    """The index of the window of a query, by its number among those of `queried`; 0 for a current value."""
    if isinstance(queried, Restarts):
        return number if queried.starts is None else max(0, number - 1)
    return number % windows if isinstance(queried, Signal) and queried.counts_requests else 0


def _moving_mean(values: Floats, ticks: int) -> Floats:
    """The mean of the known counts in float64[T, N] in so many ticks up to each one, from the first full mean on."""
    sums, counts = (np.cumsum(addends, axis=0) for addends in (np.fmax(values, 0.0), np.isfinite(values)))
    counts = counts[ticks:] - counts[:-ticks]
    means = (sums[ticks:] - sums[:-ticks]) / np.maximum(counts, 1)
    return np.asarray(np.where(counts > 0, means, np.nan))
