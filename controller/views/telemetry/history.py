"""Reads a KPI's history from a run's telemetry store, and formats it.

Times are plant seconds, or Unix times if the store is InfluxDB. A history has raw samples, or one aggregate per step;
the store chooses the resolution that it reads.
"""

import csv
import json
import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple, TextIO

from controller.runtime.suggestions import nearest
from controller.runtime.system_names import PROGRAM
from controller.runtime.terminal import terminal_width
from controller.views.report.event_text import visible
from controller.views.report.plant_calendar import PlantCalendar
from controller.views.report.run_summary import FLEET_COUNTS, sparkline
from metrics.errors import BadDataError
from metrics.kpi import ERROR_RATIO, FLEET_CATALOGUE, SLOW_RATIO
from metrics.number_text import moment, percent
from metrics.shell_text import iace_command
from metrics.store.rollups import HOUR_NS, MINUTE_NS, Aggregate, Bucket, Reader, Sample
from metrics.store.sqlite import SqliteStore
from metrics.store.writer import NS_PER_S
from metrics.time_text import date_time, iso_time

PLANT_TIME, UNIX_TIME = "plant_time_s", "unix_time_s"
PREFIXES = ("", "kpi.", "parameter.", "node.")
SPARKLINE_CHARACTERS, OVERVIEW_CHARACTERS = 60, 40
CURVE_CHARACTERS_MIN = 10
CURVE_STEPS, PLOT_STEPS = 240, 2000  # that are read for a sparkline, and for a picture
PAGE_NS = 2 * HOUR_NS
SAMPLES_MAX = 3600  # up to which a curve is drawn from the samples themselves
FLEET_LABELS = {ERROR_RATIO: "failed requests", SLOW_RATIO: "slow responses"}
FLEET_LABELS |= {"gravity_wells": "bad servers, not isolated", "unseen_nodes": "servers without data"}


class Summary(NamedTuple):
    """The figures beside a curve."""

    first: Sample
    last: Sample
    lowest: float
    highest: float
    samples: int


@dataclass(frozen=True, slots=True)
class History:
    """Samples of one series, oldest first.

    Attributes:
        series, samples: its name and its samples.
        axis: the unit of its times, "plant_time_s" or "unix_time_s".
        calendar: converts plant seconds to times of day; None if that is impossible.
        stored: the figures of all stored samples, if `samples` has only an outline of them.
    """

    series: str
    samples: Sequence[Sample]
    axis: str = PLANT_TIME
    calendar: PlantCalendar | None = None
    stored: Summary | None = None

    @property
    def summary(self) -> Summary:
        """The figures of a history that has samples."""
        values = self.values
        return self.stored or Summary(self.samples[0], self.samples[-1], min(values), max(values), len(values))

    def when(self, at_s: float) -> str:
        """A time of the history for display."""
        unix_s = at_s if self.axis == UNIX_TIME else self._unix_s(at_s)
        if unix_s is not None:
            return date_time(unix_s)
        return moment(at_s) if self.calendar is None else self.calendar.text(at_s)

    def iso(self, at_s: float) -> str | None:
        """The time of day of a plant second, ISO 8601; None if it is unknown."""
        unix_s = self._unix_s(at_s)
        return None if unix_s is None else iso_time(unix_s)

    def _unix_s(self, at_s: float) -> float | None:
        return None if self.calendar is None else self.calendar.sample_unix_s(at_s)

    @property
    def is_of_program(self) -> bool:
        """Whether it is of an owner's program, so that its name means nothing."""
        return self.calendar is not None and self.calendar.system == PROGRAM

    @property
    def values(self) -> list[float]:
        """The values alone."""
        return [sample.value for sample in self.samples]


def read(
    store: Reader,
    metric: str,
    *,
    last_s: float | None,
    step_s: float | None,
    aggregate: Aggregate,
    axis: str = PLANT_TIME,
) -> History:
    """The history of a metric, by its series' name or its last part ("coherence" for "kpi.coherence").

    Args:
        store: the store with the series.
        metric: the requested metric.
        last_s: only this many seconds before the newest sample; None for all.
        step_s: one aggregate per step of this length; None for raw samples.
        aggregate: which aggregate.
        axis: the unit of the times in the store.

    Raises:
        BadDataError: there is no such series; the message has similar names.
    """
    series = _series(store, metric)
    newest = store.latest(series)
    if newest is None:
        return History(series, (), axis)
    start_ns = _start_ns(newest, last_s)
    end_ns = newest.at_ns + 1
    if step_s is None:
        return History(series, store.range(series, start_ns, end_ns), axis)
    step_ns = max(1, round(step_s * NS_PER_S))
    if end_ns - start_ns > 24 * HOUR_NS:  # steps that begin with a minute or an hour are read from the rollups
        start_ns -= start_ns % next((size for size in (HOUR_NS, MINUTE_NS) if step_ns % size == 0), 1)
    return History(series, store.aggregate(series, start_ns, end_ns, step_ns, aggregate), axis)


def read_pages(store: SqliteStore, metrics: Sequence[str], last_s: float | None) -> Iterator[list[History]]:
    """The raw histories of some metrics, a few hours at a time, so that their length needs no memory.

    There is at least one page. The arguments and errors are those of `read`.
    """
    names = [_series(store, metric) for metric in metrics]
    newest = {name: sample for name in names if (sample := store.latest(name)) is not None}
    starts_ns = {name: _start_ns(sample, last_s) for name, sample in newest.items()}
    if not starts_ns:
        yield [History(name, ()) for name in names]
    while firsts := [first for name, start_ns in starts_ns.items() if (first := store.earliest(name, start_ns))]:
        end_ns = min(first.at_ns for first in firsts) + PAGE_NS
        samples = {
            name: store.range(name, start_ns, min(end_ns, newest[name].at_ns + 1))
            for name, start_ns in starts_ns.items()
            if start_ns < end_ns
        }
        yield [History(name, samples.get(name, ())) for name in names]
        starts_ns = {name: max(at_ns, end_ns) for name, at_ns in starts_ns.items() if newest[name].at_ns >= end_ns}


def read_curve(store: SqliteStore, metric: str, *, last_s: float | None, is_plot: bool = False) -> History:
    """The history of a metric in as much detail as a curve shows; arguments and errors as for `read`.

    A long one has the mean of each step, or for a plot its lowest and its highest value, so that peaks stay visible.
    """
    series = _series(store, metric)
    newest = store.latest(series)
    oldest = None if newest is None else store.earliest(series, _start_ns(newest, last_s))
    if newest is None or oldest is None:
        return History(series, ())
    span = (series, oldest.at_ns, newest.at_ns + 1)
    buckets = _outline(store, *span, PLOT_STEPS if is_plot else CURVE_STEPS)
    count = sum(bucket.samples for bucket in buckets)
    if count <= SAMPLES_MAX:
        return History(series, store.range(*span))
    if is_plot:
        samples = [Sample(bucket.at_ns, value) for bucket in buckets for value in (bucket.low, bucket.high)]
    else:
        samples = [Sample(bucket.at_ns, bucket.mean) for bucket in buckets]
    lowest = min(bucket.low for bucket in buckets)
    highest = max(bucket.high for bucket in buckets)
    return History(series, samples, stored=Summary(oldest, newest, lowest, highest, count))


def _outline(store: SqliteStore, series: str, start_ns: int, end_ns: int, steps: int) -> list[Bucket]:
    """About so many steps with data. Where most of the time has none, the steps get shorter."""
    length_ns = (end_ns - start_ns) // steps + 1
    while True:
        # Only whole minutes and hours are read from the rollups.
        unit_ns = next((size for size in (HOUR_NS, MINUTE_NS) if 2 * length_ns >= size), 1)
        whole_from_ns = min(end_ns, start_ns + -start_ns % unit_ns)
        buckets = store.buckets(series, start_ns, whole_from_ns, unit_ns)
        buckets += store.buckets(series, whole_from_ns, end_ns, length_ns + -length_ns % unit_ns)
        is_short = sum(bucket.samples for bucket in buckets) <= SAMPLES_MAX
        if is_short or 4 * len(buckets) >= steps or length_ns < NS_PER_S:
            return buckets
        length_ns = length_ns * len(buckets) // steps + 1


def _start_ns(newest: Sample, last_s: float | None) -> int:
    return 0 if last_s is None else newest.at_ns - round(last_s * NS_PER_S) + 1


def _series(store: Reader, metric: str) -> str:
    metric = next((name for name, alias in FLEET_COUNTS.items() if alias == metric), metric)
    for prefix in PREFIXES:
        if prefix + metric in store.series(prefix + metric):
            return prefix + metric
    names = store.series()
    short = {name.partition(".")[2]: name for name in names}
    alike = [name for name in names if metric.lower() in name.lower()] or [short[n] for n in nearest(metric, short)]
    alike = alike or [name for name in names if name.startswith("kpi.")]
    suggestions = ", ".join(alike[:12]) + (", ..." if len(alike) > 12 else "")  # noqa: PLR2004 - as many as fit a line or two
    hint = f"Try one of these: {suggestions}" if suggestions else "No similar metric has been stored"
    raise BadDataError(f"there is no history of {metric!r}. {hint}")


def _rows(histories: Sequence[History]) -> list[tuple[float, list[float | None]]]:
    """Each time in seconds, with the value of each history; None where one has no sample."""
    columns = [dict(history.samples) for history in histories]
    times_ns = sorted({at_ns for column in columns for at_ns in column})
    return [(at_ns / NS_PER_S, [column.get(at_ns) for column in columns]) for at_ns in times_ns]


def as_table(*histories: History) -> str:
    """Aligned columns: the time, and the value of each history."""
    rows = [["time", *(visible(history.series) for history in histories)]]
    for at_s, values in _rows(histories):
        rows.append([histories[0].when(at_s), *("" if value is None else f"{value:.6g}" for value in values)])
    width, *widths = (max(map(len, column)) for column in zip(*rows, strict=True))
    return "".join(
        "  ".join([at.rjust(width), *map(str.ljust, cells, widths, strict=True)]).rstrip() + "\n" for at, *cells in rows
    )


def as_sparkline(history: History) -> str:
    """A sparkline, with first, last, lowest and highest value."""
    values = history.values
    if not values:
        return f"{visible(history.series)}: nothing\n"
    course = sparkline(values, SPARKLINE_CHARACTERS)
    first, last, lowest, highest, count = history.summary
    span = f"first {first.value:.4g}  last {last.value:.4g}  lowest {lowest:.4g}  highest {highest:.4g}"
    return f"{visible(history.series)}  {course}\n{span}  over {count} samples\n"


def as_overview(histories: Sequence[History]) -> str:
    """The period of the histories, and a line for each: its name, a sparkline, its last and its highest value."""
    by_name = {history.series.partition(".")[2]: history for history in histories if history.samples}
    if not by_name:
        return "no history yet\n"
    summaries = [history.summary for history in by_name.values()]
    times_s = [sample.at_ns / NS_PER_S for summary in summaries for sample in (summary.first, summary.last)]
    lines = [f"from {histories[0].when(min(times_s))} to {histories[0].when(max(times_s))}"]
    is_fleet = by_name.keys() <= FLEET_CATALOGUE.keys() and not histories[0].is_of_program
    labels = {name: FLEET_LABELS[name] if is_fleet else name for name in by_name}
    width = max(map(len, labels.values()))
    rows = _rows(list(by_name.values()))
    figures = {name: _last_and_highest(name, history) for name, history in by_name.items()}
    text_width = width + max(map(len, figures.values())) + 4  # with the gaps beside the curve
    length = max(terminal_width(text_width + OVERVIEW_CHARACTERS) - text_width, CURVE_CHARACTERS_MIN)
    for column, name in enumerate(by_name):
        course = sparkline([math.nan if (sample := row[column]) is None else sample for _, row in rows], length)
        lines.append(f"{labels[name]:{width}}  {course:{length}}  {figures[name]}")
    if is_fleet:
        first, *other_names = (FLEET_COUNTS.get(name, name) for name in by_name)
        alternatives = f" (or {', '.join(other_names)})" if other_names else ""
        lines.append(f"one of these in detail: {iace_command('history', first)}{alternatives}")
    return "\n".join(lines) + "\n"


def _last_and_highest(name: str, history: History) -> str:
    as_text = percent if name in (ERROR_RATIO, SLOW_RATIO) and not history.is_of_program else "{:.4g}".format
    summary = history.summary
    return f"last {as_text(summary.last.value)}, highest {as_text(summary.highest)}"


def write_csv(pages: Iterable[Sequence[History]], file: TextIO) -> None:
    """RFC 4180 with a header; times in seconds and, if known, as time of day; values in full precision."""
    writer = csv.writer(file, lineterminator="\r\n")
    is_dated = False
    for number, histories in enumerate(pages):
        rows = _rows(histories)
        first = histories[0]
        if number == 0:
            is_dated = bool(rows) and first.iso(rows[0][0]) is not None
            writer.writerow([first.axis, *(history.series for history in histories), *(["time"] if is_dated else [])])
        writer.writerows([at_s, *values, *([first.iso(at_s)] if is_dated else [])] for at_s, values in rows)


def as_json(history: History) -> str:
    """One JSON object."""
    data = []
    for sample in history.samples:
        at_s = sample.at_ns / NS_PER_S
        time = history.iso(at_s)
        data.append({history.axis: at_s, "value": sample.value} | ({} if time is None else {"time": time}))
    return json.dumps({"metric": history.series, "data": data}, allow_nan=False) + "\n"


def as_png(history: History, path: Path) -> None:
    """A plot of the history.

    Raises:
        OSError: the file cannot be written.
    """
    from controller.views.report import chart  # noqa: PLC0415 - only pictures need matplotlib

    figure, (row,) = chart.stacked(10.0, [2.4], top=0.1, bottom=0.5)
    row.set_title(history.series)
    row.grid(axis="y", color="#e7eaed")
    if history.samples:
        times_s = [sample.at_ns / NS_PER_S for sample in history.samples]
        row.plot(times_s, history.values, color=chart.LINE, marker="o" if len(times_s) == 1 else "")
        chart.show_times([row], times_s[0], times_s[-1])
    else:
        row.text(0.5, 0.5, "no samples", color=chart.SOFT, ha="center")
    path.write_bytes(chart.png(figure))
