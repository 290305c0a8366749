"""A Prometheus with the past of a simulated fleet, for benchmarks that ask for all of it.

Queries about the present go to a real Prometheus, which has the last minutes only. Those about the past are sums of
counters' increases and latest values. They are evaluated here like in Prometheus 2 (`extrapolatedRate` in its
`promql/functions.go`), because loading and reading all samples would take most of a benchmark's time.

Each server exports `http_requests_total{instance,job,route,code}`, the histogram `http_request_duration_seconds` by
route, and `process_start_time_seconds`. A series begins with its first request, and everything starts again from 0 with
a new process.
"""

import ast
import re
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from controller.readers.prometheus.prometheus_client import Prometheus, Span, Table
from controller.readers.prometheus.promql import Matcher, parse_selector
from metrics.fleet.histograms import duration_at
from testbed.real.writable_prometheus import WritablePrometheus, encode_series
from testbed.simulated.ordinary_fleets import CODES, Counts, Fleet, Floats

JOB = "shop"
RUNNING_S = 3 * 86_400.0  # uptime of the processes at the first sample
PRESENT_S = 1200.0  # the time that the real Prometheus knows
NEAR = 1.1  # how far a window may extend beyond its samples to be filled by them, in average distances

_GROUPED = re.compile(r"(sum|min|max|count) by \(([^)]*)\) \((.*)\)")
_OVER_TIME = re.compile(r"(increase|irate|last_over_time)\((.*)\[(\d+)(m?)s\]\)")
_MEAN = re.compile(r"(sum .*) / \((sum .*) > 0\)")
_CURRENT = re.compile(r"\((.*) and (last_over_time\(\1\[\d+s\]\))\) >= -Inf")
_SHARES = re.compile(r"(.*) / on \(([^)]*)\) group_left \(\) (.*) > ([\d.]+)")
_IF_ANY = " > 0"
_TAIL = re.compile(r"quantile by \((.*?)\) \(([\d.]+), histogram_quantile\(([\d.]+), (.*)\) > 0\)")
_SLOW_SHARE = re.compile(r"quantile\(([\d.]+), 1 - (.*) / \((.*) > ([\d.]+)\)\)")
_GROUP = {"sum": np.add, "min": np.minimum, "max": np.maximum, "count": np.add}


@dataclass(frozen=True, slots=True)
class Series:
    """One time series of a server: its labels, the samples float[T], and bool[T] which of them exist."""

    server: int
    labels: Mapping[str, str]
    values: Floats
    exists: NDArray[np.bool_]


def scrape_times(fleet: Fleet, server: int, from_s: float) -> Floats:
    """float[T], when a server is scraped, if its data starts at `from_s` (time of day, s)."""
    late_s = np.random.default_rng([fleet.seed, 2, server]).uniform(0.0, fleet.interval_s)
    return np.asarray(from_s + fleet.times_s + late_s - fleet.interval_s)


def export(fleet: Fleet, counts: Counts, server: int, times_s: Floats) -> Iterator[Series]:
    """Each series of a server, by its requests and the times of its scrapes."""
    up = fleet.up[:, server]
    scraped = fleet.scraped[:, server] & up
    instance = {"instance": fleet.names[server], "job": JOB}
    begins = np.flatnonzero(up & ~np.concatenate([[True], up[:-1]]))  # the first step of each new process
    started_s = np.full(len(up), round(times_s[0] - RUNNING_S - 100.0 * server, 2))
    for begin in begins:
        started_s[begin:] = round(times_s[begin] - fleet.interval_s / 2, 2)
    yield Series(server, {"__name__": "process_start_time_seconds", **instance}, started_s, scraped)

    steps_before = RUNNING_S / fleet.interval_s if up[0] else 0.0
    name = "http_request_duration_seconds"
    upto = np.cumsum(counts.durations, axis=2)
    bounds = [*(f"{bound:g}" if bound % 1 else f"{bound:.1f}" for bound in fleet.buckets), "+Inf"]
    for number, route in enumerate(fleet.routes):
        labels = {**instance, "route": route}
        requests = _counter(upto[:, number, -1], steps_before, begins)
        exists = scraped & (requests > 0)
        for column, code in enumerate(CODES):
            values = _counter(counts.codes[:, number, column], steps_before, begins)
            yield Series(
                server, {"__name__": "http_requests_total", **labels, "code": code}, values, scraped & (values > 0)
            )
        for column, bound in enumerate(bounds):
            values = _counter(upto[:, number, column], steps_before, begins)
            yield Series(server, {"__name__": f"{name}_bucket", **labels, "le": bound}, values, exists)
        yield Series(server, {"__name__": f"{name}_count", **labels}, requests, exists)
        total_s = _counter(counts.total_s[:, number], steps_before, begins)
        yield Series(server, {"__name__": f"{name}_sum", **labels}, total_s, exists)


def _counter(increases: Floats, steps_before: float, begins: NDArray[np.intp]) -> Floats:
    """float[T], a counter that had the usual growth for so many steps before, and restarts with a process."""
    total = np.cumsum(increases)
    offset = np.full(len(total), round(increases[:40].mean() * steps_before))
    for begin in begins:
        offset[begin:] = -(total[begin - 1] if begin else 0.0)
    return total + offset


class PastPrometheus(Prometheus):
    """A client that evaluates queries about the past itself.

    Args:
        fleet: the fleet.
        counts: the requests of each server.
        from_s: the start time of its data, time of day, s.
    """

    def __init__(self, fleet: Fleet, counts: Sequence[Counts], from_s: float) -> None:
        self._now_s = from_s + float(fleet.times_s[-1])
        self._scrapes = [scrape_times(fleet, server, from_s) for server in range(len(counts))]
        self._series = [
            series
            for server, server_counts in enumerate(counts)
            for series in export(fleet, server_counts, server, self._scrapes[server])
        ]
        self._server = np.array([series.server for series in self._series])
        self._values = np.stack([series.values for series in self._series], axis=1)
        exists = np.stack([series.exists for series in self._series], axis=1)
        steps = np.arange(len(exists), dtype=np.int32)[:, None]
        # int32[T, series], the latest and the next sample that exists at each step; -1 and T without any.
        self._latest = np.maximum.accumulate(np.where(exists, steps, -1), axis=0)
        self._next = np.minimum.accumulate(np.where(exists, steps, len(exists))[::-1], axis=0)[::-1]
        self._number = np.cumsum(exists, axis=0, dtype=np.int32)
        # What the counters had reached before their restarts.
        earlier = np.vstack([np.full_like(self._latest[:1], -1), self._latest[:-1]])
        previous = np.take_along_axis(self._values, np.maximum(earlier, 0), axis=0)
        falls = exists & (self._values < previous) & (earlier >= 0)
        self._before = np.cumsum(np.where(falls, previous, 0.0), axis=0)
        self._columns = lru_cache(maxsize=None)(self._matching)
        self._running = ExitStack()
        folder = self._running.enter_context(tempfile.TemporaryDirectory(prefix="iace-verdicts-"))
        server = self._running.enter_context(WritablePrometheus(Path(folder)))
        server.write(self._present_samples())
        super().__init__(server.url)

    def now_s(self, ends_s: float) -> float:
        """The end of the history."""
        del ends_s
        return self._now_s

    def ask(self, queries: Sequence[str], span: Span, ends_s: float) -> list[Table]:
        """The answers to several queries."""
        if span.count == 1 and span.start_s >= self._now_s:
            return super().ask(queries, span, ends_s)
        times_s = span.start_s + span.step_s * np.arange(span.count)
        return [self._evaluate(query, times_s) for query in queries]

    def close(self) -> None:
        """Stop the Prometheus."""
        super().close()
        self._running.close()

    def _evaluate(self, query: str, times_s: Floats) -> Table:
        """The answer to a query of the forms in `promql.py`; `ValueError` for others."""
        if match := _TAIL.fullmatch(query):
            group_labels = match[1].split(",") if match[1] else []
            return _tails(self._evaluate(match[4], times_s), group_labels, float(match[2]), float(match[3]))
        if match := _SLOW_SHARE.fullmatch(query):
            quick, total = (self._evaluate(part, times_s) for part in match.group(2, 3))
            of_quick = total.values[:, [total.labels.index(labels) for labels in quick.labels]]
            shares = 1.0 - quick.values / np.where(of_quick > float(match[4]), of_quick, np.nan)
            finite_rows = [row[np.isfinite(row)] for row in shares]
            return Table(
                [{}], np.array([[np.quantile(row, float(match[1])) if row.size else np.nan] for row in finite_rows])
            )
        if match := _SHARES.fullmatch(query):
            parts, totals = (self._evaluate(part, times_s) for part in match.group(1, 3))
            nodes = [{label: labels[label] for label in match[2].split(",")} for labels in parts.labels]
            of_parts = totals.values[:, [totals.labels.index(node) for node in nodes]]
            shares = parts.values / np.where(of_parts > 0.0, of_parts, np.nan)
            return Table(parts.labels, np.where(shares > float(match[4]), shares, np.nan))
        if match := _MEAN.fullmatch(query):
            spent, done = (self._evaluate(part, times_s) for part in match.groups())
            of_spent = done.values[:, [done.labels.index(labels) for labels in spent.labels]]
            return Table(spent.labels, spent.values / np.where(of_spent > 0.0, of_spent, np.nan))
        return self._evaluate_simple(query, times_s)

    def _evaluate_simple(self, query: str, times_s: Floats) -> Table:
        """The answer to a query without a division."""
        if match := _GROUPED.fullmatch(query):
            return _grouped(self._evaluate(match[3], times_s), match[1], match[2].split(",") if match[2] else [])
        if match := _CURRENT.fullmatch(query):
            return self._evaluate(match[2], times_s)
        if query.endswith(_IF_ANY):
            table = self._evaluate(query.removesuffix(_IF_ANY), times_s)
            return Table(table.labels, np.where(table.values > 0.0, table.values, np.nan))
        if match := _OVER_TIME.fullmatch(query):
            columns = self._columns(match[2])
            evaluate = {"increase": self._increase, "irate": self._last_rate, "last_over_time": self._last}[match[1]]
            labels = [self._series[column].labels for column in columns]
            return Table(labels, evaluate(columns, times_s, float(match[3]) / (1000.0 if match[4] else 1.0)))
        raise ValueError(f"expected one of the queries that IACE sends about the past, got {query}")

    def _matching(self, selector: str) -> NDArray[np.intp]:
        """The series that a selector matches."""
        parsed = parse_selector(selector)
        conditions = [_condition(matcher) for matcher in parsed.matchers]
        if parsed.name:
            conditions.append(("__name__", re.compile(parsed.name), True))
        matches = np.ones(len(self._series), np.bool_)
        for label, text, must_match in conditions:
            matches &= [bool(text.fullmatch(series.labels.get(label, ""))) is must_match for series in self._series]
        return np.flatnonzero(matches)

    def _samples(self, columns: NDArray[np.intp], times_s: Floats, window_s: float) -> tuple[NDArray[np.int32], ...]:
        """int32[times, series] each, the first and the last sample in the window before each time, and their number."""
        from_steps = np.array([np.searchsorted(own_s, times_s - window_s) for own_s in self._scrapes])
        to_steps = np.array([np.searchsorted(own_s, times_s, side="right") - 1 for own_s in self._scrapes])
        from_step, to_step = from_steps[self._server[columns]].T, to_steps[self._server[columns]].T
        first = self._next[np.minimum(from_step, len(self._next) - 1), columns]
        last = self._latest[np.maximum(to_step, 0), columns]
        has_any = (first <= last) & (from_step <= to_step)
        first, last = np.where(has_any, first, 0), np.where(has_any, last, 0)
        return first, last, np.where(has_any, self._number[last, columns] - self._number[first, columns] + 1, 0)

    def _last(self, columns: NDArray[np.intp], times_s: Floats, window_s: float) -> Floats:
        _, last, number = self._samples(columns, times_s, window_s)
        return np.where(number > 0, self._values[last, columns], np.nan)

    def _last_rate(self, columns: NDArray[np.intp], times_s: Floats, window_s: float) -> Floats:
        _, last, number = self._samples(columns, times_s, window_s)
        first, scrapes = self._latest[np.maximum(last - 1, 0), columns], np.array(self._scrapes)
        first_values, server = self._values[first, columns], self._server[columns]
        grown = self._values[last, columns] + self._before[last, columns] - first_values - self._before[first, columns]
        return np.asarray(grown / np.where(number > 1, scrapes[server, last] - scrapes[server, first], np.nan))

    def _increase(self, columns: NDArray[np.intp], times_s: Floats, window_s: float) -> Floats:
        first, last, number = self._samples(columns, times_s, window_s)
        scrapes, server = np.array(self._scrapes), self._server[columns]
        first_s, last_s = scrapes[server, first], scrapes[server, last]
        first_values = self._values[first, columns]
        grown = self._values[last, columns] + self._before[last, columns] - first_values - self._before[first, columns]
        with np.errstate(invalid="ignore", divide="ignore"):
            sampled_s = last_s - first_s
            distance_s = sampled_s / (number - 1)
            to_start_s, to_end_s = first_s - (times_s[:, None] - window_s), times_s[:, None] - last_s
            to_start_s = np.where(grown > 0, np.minimum(to_start_s, sampled_s * first_values / grown), to_start_s)
            filled_s = sampled_s
            for gap_s in (to_start_s, to_end_s):
                filled_s = filled_s + np.where(gap_s < NEAR * distance_s, gap_s, distance_s / 2)
            return np.where(number > 1, grown * filled_s / sampled_s, np.nan)

    def _present_samples(self) -> bytes:
        """The latest samples in the format of Prometheus' remote write."""
        parts = []
        for series in self._series:
            times_s = self._scrapes[series.server]
            recent = np.flatnonzero(series.exists & (times_s > self._now_s - PRESENT_S) & (times_s <= self._now_s))
            if recent.size:
                parts.append(encode_series(series.labels, times_s[recent], series.values[recent]))
        return b"".join(parts)


def _tails(buckets: Table, group_labels: Sequence[str], of_nodes: float, of_requests: float) -> Table:
    """For each group, a quantile over its nodes of a quantile of their durations; `buckets` is of a single time."""
    nodes: dict[frozenset[tuple[str, str]], dict[float, float]] = {}
    for labels, requests in zip(buckets.labels, np.nan_to_num(buckets.values[0]), strict=True):
        nodes.setdefault(frozenset({**labels, "le": ""}.items()), {})[float(labels["le"])] = requests
    groups: dict[tuple[str, ...], list[float]] = {}
    for node, counts in nodes.items():
        bounds, upto = np.array(sorted(counts.items())).T
        if upto[-1] > 0.0:
            tail = min(duration_at(of_requests, upto, bounds), bounds[-2])
            groups.setdefault(tuple(dict(node).get(label, "") for label in group_labels), []).append(tail)
    values = np.array([[np.quantile(tails, of_nodes) for tails in groups.values()]])
    return Table([dict(zip(group_labels, group, strict=True)) for group in groups], values)


def _condition(matcher: Matcher) -> tuple[str, re.Pattern[str], bool]:
    """The label, the pattern of its value, and whether it has to match."""
    text = ast.literal_eval(matcher.value)
    return matcher.label, re.compile(text if "~" in matcher.operator else re.escape(text)), matcher.operator[0] == "="


def _grouped(table: Table, how: str, names: Sequence[str]) -> Table:
    """The series of a table, aggregated by labels."""
    groups: dict[tuple[str, ...], int] = {}
    keys = [tuple(labels.get(name, "") for name in names) for labels in table.labels]
    group_of = np.array([groups.setdefault(key, len(groups)) for key in keys], np.intp)
    has_value = np.isfinite(table.values)
    empty = {"min": np.inf, "max": -np.inf}.get(how, 0.0)
    values = np.full((len(groups), len(table.values)), empty)
    operands = has_value if how == "count" else np.where(has_value, table.values, empty)
    _GROUP[how].at(values, group_of, operands.T)
    has_any = np.zeros(values.shape, np.bool_)
    np.logical_or.at(has_any, group_of, has_value.T)
    # Prometheus leaves out series without any value, and empty labels.
    filled_groups = np.flatnonzero(has_any.any(axis=1))
    labels = [{name: text for name, text in zip(names, key, strict=True) if text} for key in groups]
    return Table([labels[group] for group in filled_groups], np.where(has_any, values, np.nan)[filled_groups].T)
