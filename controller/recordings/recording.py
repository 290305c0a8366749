"""Makes the recording of a plant, on one time axis, of the samples of a file, whatever its format.

A recording holds node metrics, plant-wide KPIs and parameters, each as an array over the same times, 8 bytes a value. A
cell that was not recorded is NaN. A recording made by IACE has the metric `gravity`, the |g| that it had computed.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import reduce

import numpy as np

from controller.recordings.notation import Hints
from controller.recordings.row_checks import out_of_order, refuse_repeated_hour, refuse_requests
from controller.recordings.samples import GRAVITY, Floats, Intake, Integers, Loss, Samples
from controller.recordings.series_names import (
    ERROR_STEMS,
    NAMES_SHOWN,
    NODE_LABELS,
    REQUEST_STEMS,
    Names,
    has_status,
    is_count_of,
    named,
    note_totals,
    only_service,
)
from metrics.errors import BadDataError
from metrics.kpi import CATALOGUE
from metrics.number_text import moment
from metrics.observation import SIGNAL_NAMES, Topology
from metrics.parameters import PARAMETER_BOUNDS, Parameters

CLUSTER = "recorded"  # all nodes are in one, as recordings name none
CELLS_MAX = 200_000_000  # 1.6 GB
SPARSE_CELLS_MAX, SPARSE_TIMES = 10_000_000, 500  # of a table that has so many times as many cells as values
SPARSE_SHARE = 0.5  # of the values that the fullest metric has; one with fewer is reported
UNREAD_ROWS_MIN = 3  # in a row, which could have confirmed a bad server
WORSE_TIMES = 1.5  # a dropped value that is so much higher than the one that counts may have changed the verdict


class EmptyRecordingError(BadDataError):
    """The recording can be read, but has no values."""


@dataclass(frozen=True, slots=True, eq=False)
class Recording:
    """A recorded plant."""

    source: str  # where it came from, for the user
    times_s: Floats  # float64[T], ascending
    nodes: tuple[str, ...]  # sorted
    metrics: tuple[str, ...]  # sorted, without `gravity`
    values: Floats  # float64[T, N, K]
    gravity: Floats | None  # float64[T, N], recorded |g|, if there was any
    kpis: Mapping[str, Floats]  # KPI of the catalogue to float64[T]
    parameters: Mapping[str, Floats]  # parameter to float64[T]
    rows: int  # of the file that were used
    bad: tuple[Loss, ...]  # unusable rows and cells, one entry for each cause
    ignored: tuple[str, ...]  # plant-wide series that a backtest does not use
    counters: tuple[str, ...] = ()  # metrics that were recorded as counters; `values` has their increase a second
    used: int = 0  # values of the file
    lost: int = 0  # values of the file that could not be used
    notes: tuple[str, ...] = ()  # how the file was read, for the user
    services: tuple[str, ...] = ()  # the service of each node; empty if all do the same work
    by_status: frozenset[str] = frozenset()  # metrics that were recorded by the status of requests
    aliases: Mapping[str, frozenset[str]] = field(default_factory=dict)  # further names of the nodes, such as pods
    restarts: Floats | None = None  # float64[T, N], 1 where a node's counters began again; None without counters
    # By node and metric, the start of the first period in which values are in the file, but could not be used.
    unread_s: Mapping[tuple[str, str], float] = field(default_factory=dict)
    only_service: str = ""  # the name of the service if the file has just one
    totals: tuple[str, ...] = ()  # the first names of series that were left out as totals
    labels: tuple[str, ...] = ()  # the names of the labels, except the one that names the node

    @property
    def share(self) -> float:
        """The share of the file's values that was used, 0 to 1."""
        return self.used / (self.used + self.lost) if self.lost else 1.0

    @property
    def step_s(self) -> float:
        """The usual time between two rows; 1 for a single row."""
        return float(np.median(np.diff(self.times_s))) if self.times_s.size > 1 else 1.0

    @property
    def topology(self) -> Topology:
        """The nodes in one cluster."""
        return Topology(self.nodes, (CLUSTER,), np.zeros(len(self.nodes), np.int32))

    def kpis_at(self, row: int) -> dict[str, float]:
        """The KPIs of a row."""
        return {name: float(series[row]) for name, series in self.kpis.items()}

    def parameters_at(self, row: int) -> Parameters | None:
        """The parameters of a row, if all were recorded; what exceeds its bounds was never applied."""
        parameters = Parameters.of({name: series[row] for name, series in self.parameters.items()})
        return parameters if parameters.fit_model else None

    @property
    def is_of_qecs(self) -> bool:
        """Whether it has the KPIs, the gravity or the phases of a QECS cluster."""
        return bool(self.kpis) or self.gravity is not None or "phase" in self.metrics

    def problem(self) -> str:
        """Why nothing of it can be used; "" if something can."""
        if self.used and (self.nodes or self.kpis):
            return ""
        problem = "it has no values"
        if self.bad:
            problem = f"line {self.bad[0].line}: {self.bad[0].reason}"
        elif self.ignored:
            names = ", ".join(self.ignored[:NAMES_SHOWN])
            problem = f"no column names a server, and IACE does not know these metrics: {names}"
        return f"no usable rows, {sum(loss.rows for loss in self.bad)} bad rows; {problem}"


def recording_of(intake: Intake, source: str, hints: Hints, *, last_s: float | None = None) -> Recording:
    """The recording in a file called `source`, or its newest `last_s` seconds.

    Raises BadDataError if several labels may name the node, rows are not one for each node and time, or there are
    too many values to be held.
    """
    used = len(intake.samples)
    names, samples = named(intake, hints)
    if last_s is not None and len(samples):
        times_s: Floats = samples["at_s"]
        samples = samples[times_s > times_s[-1] - last_s]
    nodes = sorted({series.node for series in names} - {""})
    metrics, plant = (
        sorted({series.metric for series in names if bool(series.node) is has_node}) for has_node in (True, False)
    )
    # A row has a cell for each metric of the whole plant, then one for every metric of each node.
    width = len(plant) + len(nodes) * len(metrics)
    begins = {node: len(plant) + index * len(metrics) for index, node in enumerate(nodes)}
    metric_offsets, of_plant = (
        {name: index for index, name in enumerate(metric_names)} for metric_names in (metrics, plant)
    )
    columns = [
        begins[series.node] + metric_offsets[series.metric] if series.node else of_plant[series.metric]
        for series in names
    ]
    times_s, cells_of = _rows(samples, np.array(columns, np.int64), width)
    if len(times_s) * width > min(CELLS_MAX, max(SPARSE_CELLS_MAX, SPARSE_TIMES * len(samples))):
        refuse_requests(names, samples, intake.columns)
        size = f"{len(times_s)} times of {len(nodes)} nodes with {len(metrics)} metrics are too many to be held"
        raise BadDataError(f"{size}: read a shorter time, or check that the right column or label names the servers")
    table = np.full((len(times_s), width), np.nan)
    for batch in _batches(samples[::-1]):  # of several values for a cell the first one counts
        table.ravel()[cells_of(batch)] = batch["value"]
    if np.count_nonzero(np.isfinite(table)) < len(samples):
        used -= _lose_repeats(intake, samples, cells_of(samples), names, hints)
    refuse_requests(names, samples, intake.columns)
    if intake.is_local:
        refuse_repeated_hour(out_of_order(samples), hints.timezone)
    samples = batch = np.empty(0, samples.dtype)  # they take three times the memory of the table

    plant_series = {name: table[:, index].copy() for index, name in enumerate(plant)}
    values = np.ascontiguousarray(table[:, len(plant) :]).reshape(len(times_s), len(nodes), len(metrics))
    present = np.isfinite(values).sum(axis=(0, 1))
    sums = [] if hints.totals == "keep" else _sums_in(values, nodes)
    if sums:
        note_totals(intake, (nodes[index] for index in sums))
    for index in np.flatnonzero(present < SPARSE_SHARE * present.max(initial=0)):
        share = 1 - present[index] / values[:, :, index].size
        intake.note(f"{metrics[index]} is missing in {100 * share:.0f} % of the expected samples")
    counters, restarts = _convert_counters(times_s, metrics, values)
    values = np.delete(values, sums, axis=1)
    nodes = [node for index, node in enumerate(nodes) if index not in sums]
    gravity = [index for index, metric in enumerate(metrics) if metric == GRAVITY]
    services = {series.node: series.service for series in names}
    aliases: dict[str, frozenset[str]] = defaultdict(frozenset)
    for series in names:
        aliases[series.node] |= {value for label, value in series.labels.items() if label.lower() in NODE_LABELS}
    return Recording(
        source=source,
        times_s=times_s,
        nodes=tuple(nodes),
        services=tuple(services[node] for node in nodes) if any(services.values()) else (),
        metrics=tuple(metric for metric in metrics if metric != GRAVITY),
        values=np.delete(values, gravity, axis=2) if gravity else values,
        gravity=values[:, :, gravity[0]].copy() if gravity else None,
        kpis={name: series for name, series in plant_series.items() if name in CATALOGUE},
        parameters={name: series for name, series in plant_series.items() if name in PARAMETER_BOUNDS},
        rows=intake.rows,
        bad=intake.losses(),
        ignored=tuple(name for name in plant if name not in CATALOGUE and name not in PARAMETER_BOUNDS),
        counters=counters,
        used=used,
        lost=intake.lost,
        notes=tuple(intake.notes),
        totals=tuple(intake.totals),
        by_status=frozenset(series.metric.partition("{")[0] for series in names if has_status(series)),
        aliases=dict(aliases),
        only_service=only_service(names),
        labels=tuple(sorted({label for series in names for label in series.labels})),
        restarts=np.delete(restarts, sums, axis=1) if counters else None,
        unread_s=_unread_periods(names, times_s),
    )


def _unread_periods(names: Sequence[Names], times_s: Floats) -> dict[tuple[str, str], float]:
    """By node and metric, when values could not be used in several rows in a row for the first time."""
    unread: defaultdict[tuple[str, str], list[float]] = defaultdict(list)
    for series in (series for series in names if series.node and series.unread_s and len(times_s) > 1):
        unread[series.node, series.metric] += series.unread_s
    step_s, periods = float(np.median(np.diff(times_s))) if unread else 0.0, {}
    for key, at_s in ((key, np.unique(unread_s)) for key, unread_s in unread.items()):
        at_s = at_s[at_s >= times_s[0] - UNREAD_ROWS_MIN * step_s]  # noqa: PLW2901 - only the requested time
        spans_s = at_s[UNREAD_ROWS_MIN - 1 :] - at_s[: 1 - UNREAD_ROWS_MIN]
        if (starts := np.flatnonzero(spans_s < (UNREAD_ROWS_MIN - 0.5) * step_s)).size:
            periods[key] = float(at_s[starts[0]])
    return periods


CADENCE_SAMPLES = 1 << 20  # the first ones, which show the cadence
BATCH_SAMPLES = 1 << 18
SHARED_EXCESS = 1.02  # as many times as the fullest series has, and a few more, are still shared


def _rows(samples: Samples, columns: Integers, width: int) -> tuple[Floats, Callable[[Samples], Integers]]:
    """The times of the rows, and a function that finds the cells of samples in a table of this width.

    `samples` are ordered by time, and `columns` has the column of each series.

    Nodes that share their times have a row for each time. Others are scraped at different seconds of the same interval;
    there a row is one step of the recording's own cadence, the usual time between two samples of a series. Each series
    counts its steps from its own first sample, so that a sample that is a little early or late stays in its row.
    """
    first = samples[:CADENCE_SAMPLES]
    step_s, begins_s = _cadence(first["at_s"], columns[first["series"]]), np.full(width, np.inf)
    for batch in _batches(samples):
        own_columns = columns[batch["series"]]
        np.minimum.at(begins_s, own_columns, batch["at_s"].copy())

    def row_times(batch: Samples) -> Floats:
        if step_s is None:
            return np.asarray(batch["at_s"])
        start_s = begins_s.min()
        own_columns = columns[batch["series"]]
        own_s = begins_s[own_columns]
        steps = np.floor((own_s - start_s) / step_s) + np.rint((batch["at_s"] - own_s) / step_s)
        return np.asarray(np.round(start_s + steps * step_s, 3))

    times_s = reduce(np.union1d, map(row_times, _batches(samples)), np.zeros(0))
    return times_s, lambda batch: times_s.searchsorted(row_times(batch)) * width + columns[batch["series"]]


def _batches(samples: Samples) -> list[Samples]:
    """The samples in parts that take little memory to work on."""
    return np.array_split(samples, len(samples) // BATCH_SAMPLES + 1)


def _cadence(at_s: Floats, series: Integers) -> float | None:
    """The usual time between two samples of one series, s; None if the series share their times."""
    order = np.argsort(series, kind="stable")
    steps = np.diff(at_s[order])
    within = (np.diff(series[order]) == 0) & (steps > 0.0)
    if not within.any():
        return None
    step_s, apart = float(np.median(steps[within])), np.diff(np.unique(at_s))
    fullest = int(np.bincount(series[order][1:][within]).max()) + 1
    covered = float(np.minimum(apart, step_s).sum()) / step_s + 1.0
    return None if apart.size <= SHARED_EXCESS * max(fullest, covered) else step_s


MINUTE_S = 60.0


def _lose_repeats(intake: Intake, samples: Samples, cells: Integers, names: Sequence[Names], hints: Hints) -> int:
    """Report values that differ from an earlier one of the same cell, with the likely cause; returns their number.

    An identical repeated value, as in overlapping exports, is no loss. Raises BadDataError for a repeated hour.
    """
    _, first, position = np.unique(cells, return_index=True, return_inverse=True)
    earlier = samples[first[position]]
    differs = samples["value"] != earlier["value"]
    if intake.is_local:
        refuse_repeated_hour(samples["at_s"][differs], hints.timezone)
    is_worse = (samples["value"] / WORSE_TIMES > earlier["value"]) & (samples["value"] > earlier["value"])
    worse = samples[is_worse]
    for at_s, series in zip(worse["at_s"].tolist(), worse["series"].tolist(), strict=True):
        names[series].unread_s.append(at_s)
    is_same_time = samples["at_s"] == earlier["at_s"]
    if merged := int(np.count_nonzero(~is_same_time)):
        intake.notes.append(f"{merged} values came twice within one sampling interval; IACE uses the first")
    lost = samples[is_same_time & differs]
    if not len(lost):
        return 0
    example, rows = lost[np.argmin(lost["line"])], len(np.unique(lost["line"]))
    name = names[int(example["series"])]
    reason = f"{name.metric} of {name.node or 'the plant'} at {moment(float(example['at_s']))} was given before"
    if rows > intake.rows / 4 and not (samples["at_s"] % MINUTE_S).any():
        reason = f"{rows} rows repeat a minute: export these times with seconds, and each metric to its own file"
        reason += ". If each row is a request, count those of each server and minute"
    intake.lose("repeats", int(example["line"]), reason, len(lost), rows=rows)
    intake.rows -= rows
    return len(lost)


STEPS_MIN = 10  # steps of all nodes together that are needed to classify a column
GROWING_SHARE = 0.5  # of the steps, in which a column without a counter's name must grow
RESTARTS_SHARE = 0.1  # of the steps, at most
LEFT_SHARE = 0.1  # of the value before, that may be there after a restart
LEFT_STEPS = 3.0  # usual increases, which may have been counted since the restart
SUFFIXES = ("_total", "_count", "_sum", "_bucket")
RISES_MIN = 4  # of one node's requests, and for each fall, that show a counter in a short or quiet recording


def _convert_counters(times_s: Floats, metrics: Sequence[str], values: Floats) -> tuple[tuple[str, ...], Floats]:
    """Replace the counters in `values`, float64[T, N, K], by their increase a second.

    Returns their names, and float64[T, N] with 1 where they began again.
    """
    counters: list[str] = []
    restarts = np.zeros(values.shape[:2])
    columns = {metric: values[:, :, column] for column, metric in enumerate(metrics) if metric not in SIGNAL_NAMES}

    def convert(metric: str) -> None:
        series = columns.pop(metric)
        steps = increase(series)
        passed_s = increase(np.where(np.isfinite(series), times_s[:, np.newaxis], np.nan))
        restarts[steps < 0.0] = 1.0
        series[:] = np.where(steps >= 0.0, steps / passed_s, np.nan)
        counters.append(metric)

    for metric in [metric for metric, series in columns.items() if _is_counter(metric, series)]:
        convert(metric)
    requests = {metric.partition("{")[0] for metric in counters if is_count_of(REQUEST_STEMS, metric)}
    for metric in list(columns) if requests else ():
        is_related = is_count_of(ERROR_STEMS, metric) or metric.partition("{")[0] in requests
        if is_related and _accumulates(columns[metric], restarts):
            convert(metric)
    return tuple(sorted(counters)), restarts


def _accumulates(series: Floats, restarts: Floats) -> bool:
    """Whether float64[T, N] has whole numbers that only fall when their node has restarted."""
    is_known = np.isfinite(series)
    has_restarted = increase(np.where(is_known, restarts.cumsum(axis=0), np.nan)) > 0.0
    return not (series[is_known] % 1.0).any() and not (increase(series)[~has_restarted] < 0.0).any()


def increase(values: Floats) -> Floats:
    """The change of float64[T, ...] since the last known value; NaN for the first one, and for unknown ones.

    A counter only grows, and restarts near 0 with its node. It is recognised by this behaviour, and by its name if it
    rarely grows. It is replaced by its increase a second, which is unknown across a restart. A column is a counter for
    all nodes or none. Errors may stand still for hours, so beside a counter of requests it suffices that they never
    fall.

    Assumption: a gauge of healthy nodes falls sometimes, and rarely to nearly 0. The signals of a QECS cluster are not
    converted, because they are counted per tick.
    """
    rows = np.where(np.isfinite(values), np.indices(values.shape)[0], 0)
    latest = np.take_along_axis(values, np.maximum.accumulate(rows, axis=0), axis=0)
    return np.where(np.isfinite(values), np.diff(latest, axis=0, prepend=np.nan), np.nan)


def _is_counter(metric: str, series: Floats) -> bool:
    """Whether the steps of float64[T, N] from one known value to the next are those of a counter."""
    steps = increase(series)
    is_step = np.isfinite(steps)
    before, after = (series - steps)[is_step], series[is_step]
    grows, falls = after > before, after < before
    rises = (steps > 0.0).sum(axis=0).max(initial=0)
    counts_requests = is_count_of(REQUEST_STEMS, metric) and not is_count_of(ERROR_STEMS, metric)
    keeps_rising = counts_requests and rises >= RISES_MIN and grows.sum() >= RISES_MIN * falls.sum()
    if (before.size < STEPS_MIN and not keeps_rising) or min(before.min(), after.min()) < 0.0:
        return False
    has_name = metric.lower().partition("{")[0].endswith(SUFFIXES)
    if not grows.any():
        return has_name and not falls.any()
    left_max = np.maximum(LEFT_SHARE * before, LEFT_STEPS * float(np.median((after - before)[grows])))
    only_restarts = falls.mean() <= RESTARTS_SHARE and (after[falls] <= left_max[falls]).all()
    return bool(only_restarts and (has_name or keeps_rising or grows.mean() >= GROWING_SHARE))


SUM_ROWS_MIN = 10  # in which a node has the sum of all others, before it is taken for that
SUM_ERROR = 1e-3  # to which a sum of rounded values is exact


def _sums_in(values: Floats, nodes: Sequence[str]) -> list[int]:
    """The nodes that always have the sum or the maximum of all others, or are a threshold: these are no servers."""
    sums: set[int] = set()
    if len(nodes) < 4:  # noqa: PLR2004 - one of three servers may have the weight of the two others
        return []
    stems = {node.rpartition("-")[0] for node in nodes if re.search(r"\d", node)} - {""}  # web-canary is like web-1
    is_word = np.array([not (re.search(r"\d", node) or node.rpartition("-")[0] in stems) for node in nodes])
    for metric in np.moveaxis(np.nan_to_num(values), 2, 0):
        total = metric.sum(axis=1, keepdims=True)
        rows = total[:, 0] > 0.0
        second, largest = np.split(np.sort(metric, axis=1)[:, -2:], 2, axis=1)
        kinds = [np.abs(2 * metric - total) <= SUM_ERROR * total, (metric == largest) & (second == largest)]
        kinds += [(metric == metric[:1]) & is_word] if is_word.sum() == values.shape[2] == 1 else []
        for is_match in kinds:
            matches = np.flatnonzero(is_match[rows].all(axis=0)).tolist() if rows.sum() >= SUM_ROWS_MIN else []
            if len(matches) == 2:  # noqa: PLR2004 - a server that has all the errors has as many as their sum
                matches = [index for index in matches if is_word[index]]
            sums |= set(matches) if len(matches) == 1 else set()
    return sorted(sums)
