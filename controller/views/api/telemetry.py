"""Builds the answers of the telemetry routes, in the formats of existing QECS dashboards.

Names that differ between those dashboards and IACE are translated here only. Unknown values are null, never an invented
number. Times are ISO 8601 in UTC.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from typing import TYPE_CHECKING, cast

import numpy as np

from controller.runtime.suggestions import did_you_mean, nearest
from controller.views.api.auth import ApiError
from controller.views.api.port import Port
from controller.views.report.event_text import blind_spot_of_kpi, slow_share_of
from metrics.kpi import Kpi, KpiStatus, Limit
from metrics.store.frame_stream import Frame
from metrics.store.rollups import HOUR_NS, MINUTE_NS, Aggregate, Sample, Store
from metrics.store.writer import NS_PER_S
from metrics.time_text import iso_time, unix_time

if TYPE_CHECKING:
    from controller.views.answers.telemetry import Current, Health, History, Metric, MetricLimits, TickKpis
    from controller.views.api.models import HistoryQuery
    from controller.views.report.plant_calendar import PlantCalendar

NO_DATA: Health = "NO_DATA"  # the health of a system without current measurements
SCREEN_SAMPLES = 2_000  # about the width of a screen: the default without a step
SAMPLES_MAX = 10_000  # maximum with a step; about 600 kB of JSON
_STEPS_S = (1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600)  # from a minute on, stores have precomputed values
_NAME_MAX = 200  # maximum length of a name in messages and comparisons
_NAMES = {"emission": "caf_emission", "gravity_wells": "gravity_well_count"}  # IACE's names to those of the dashboards
_OURS = {dashboard_name: iace_name for iace_name, dashboard_name in _NAMES.items()}
_ANNOUNCED = ("coherence", "gas", "rsi", "lambda_opt", "delta_lambda", "emission", "gravity_wells", "stable_clusters")


def timestamps(calendar: PlantCalendar, samples: Sequence[Sample]) -> list[str]:
    """The times of day of all samples of a long history, vectorised, as single calls would dominate the total time."""
    times_s = [calendar.sample_unix_s(sample.at_ns / NS_PER_S) for sample in samples]
    times_ms = np.rint(np.array(times_s, np.float64) * 1000)
    texts = np.datetime_as_string(times_ms.astype("int64").astype("datetime64[ms]"))
    return [f"{text}+00:00" for text in texts.tolist()]


def timestamp(frame: Frame, calendar: PlantCalendar) -> str | None:
    """When a tick was measured. Plant time stands still during an outage, so later events may have the same."""
    unix_s = calendar.sample_unix_s(frame.plant_time_s)
    return None if unix_s is None else iso_time(unix_s)


def current(
    frame: Frame,
    catalogue: Mapping[str, Kpi],
    calendar: PlantCalendar,
    outdated: str | None,
    *,
    is_damaged: bool = False,
) -> Current:
    """One tick: the fields that dashboards read, then all others; `outdated` says why no later tick follows."""
    kpis = {name: _known(frame.points.get(f"kpi.{name}")) for name in catalogue}
    ordered = {_name_in(catalogue, name): kpis[name] for name in (*_ANNOUNCED, *kpis) if name in kpis}
    parameters = {name: value for name, value in frame.points.items() if name.startswith("parameter.")}
    return {
        "timestamp": timestamp(frame, calendar),
        "phase": frame.state,
        **cast("TickKpis", ordered),  # the catalogue names these fields
        "system_health": NO_DATA if outdated else health(frame, catalogue, is_damaged=is_damaged),
        "outdated": outdated,
        "blind_spot": blind_spot_of_kpi(catalogue),
        "slow_share_of": slow_share_of(catalogue),
        "forecasts": [
            {
                "kpi": forecast.kpi,
                "limit": forecast.limit,
                "in_s": forecast.in_s,
                "in_ticks": forecast.in_ticks,
                "earliest_s": forecast.earliest_s,
                "latest_s": forecast.latest_s,
                "earliest_ticks": forecast.earliest_ticks,
                "latest_ticks": forecast.latest_ticks,
                "text": str(forecast),
            }
            for forecast in (() if outdated else frame.forecasts)
        ],
        "tick": frame.tick,
        "plant_time_s": frame.plant_time_s,
        "parameters": {name.removeprefix("parameter."): _known(value) for name, value in parameters.items()},
    }


def health(frame: Frame, catalogue: Mapping[str, Kpi], *, is_damaged: bool = False) -> Health:
    """STABLE, WARNING or CRITICAL, by the limits and by damage to the ledger; a KPI that is lost is not stable."""
    statuses = {
        kpi.limit.status(frame.points.get(f"kpi.{name}", math.nan))
        for name, kpi in catalogue.items()
        if kpi.limit is not None and name not in frame.unpublished
    }
    if is_damaged or KpiStatus.CRITICAL in statuses:
        return "CRITICAL"
    return "STABLE" if statuses == {KpiStatus.HEALTHY} else "WARNING"


def metrics(catalogue: Mapping[str, Kpi], last: Frame | None) -> list[str]:
    """The names that `history` accepts: KPIs and parameters; series of nodes are named `node.<id>.gravity`."""
    points = () if last is None else last.points
    return [_name_in(catalogue, name) for name in catalogue] + [
        name for name in points if name.startswith("parameter.")
    ]


def described(catalogue: Mapping[str, Kpi]) -> list[Metric]:
    """Each KPI with unit, meaning, window and limits."""
    return [
        {
            "name": _name_in(catalogue, name),
            "unit": kpi.unit,
            "help": kpi.help,
            "window_ticks": kpi.window_ticks,
            "limits": limit_fields(kpi.limit),
        }
        for name, kpi in catalogue.items()
    ]


def limit_fields(limit: Limit | None) -> MetricLimits | None:
    """The limits of a KPI as JSON fields."""
    if limit is None:
        return None
    return {"side": limit.side.value, "healthy": limit.healthy, "critical": limit.critical}


def history(port: Port, metric: str, query: HistoryQuery) -> History:
    """The history of a metric.

    There are at most `SCREEN_SAMPLES` samples, or `SAMPLES_MAX` with a step: if there were more, the steps are
    lengthened, and start at round times. The answer includes their length.

    Raises:
        ApiError: 404 for an unknown metric.
        StoreFailedError, NotPermittedError: the store failed.
    """
    calendar, how = port.calendar, Aggregate(query.aggregate)
    samples, step_ns = list[Sample](), 0
    with closing(port.history()) as store:
        series = _series(port, store, metric)
        if series is None:
            names = metrics(port.catalogue, port.telemetry.last)
            raise unknown(f"metric {metric[:_NAME_MAX]!r}", metric, names, "/api/telemetry/metrics lists all")
        newest = store.latest(series)
        if newest is not None:
            start_ns, end_ns = _bounds(query, calendar, newest.at_ns)
            if query.step:
                step_ns = max(1, _shortest_ns(end_ns - start_ns, SAMPLES_MAX), round(query.step * NS_PER_S))
            elif _count(store, series, start_ns, end_ns) > SCREEN_SAMPLES:
                step_ns = _shortest_ns(end_ns - start_ns, SCREEN_SAMPLES)
                start_ns -= start_ns % step_ns
            span = series, start_ns, end_ns
            samples = store.aggregate(*span, step_ns, how) if step_ns else store.range(*span)
    times = timestamps(calendar, samples)
    return {
        "metric": metric,
        "data": [{"timestamp": at, "value": _known(value)} for at, (_, value) in zip(times, samples, strict=True)],
        "step_s": step_ns / NS_PER_S or None,
        "aggregate": how.value if step_ns else None,
    }


def unknown(subject: str, name: str, existing: Iterable[str], hint: str = "") -> ApiError:
    """404 for a name that does not exist, with similar ones; `hint` says what lists all."""
    similar = nearest(name[:_NAME_MAX], existing)
    text = f"there is no {subject}{did_you_mean(similar) or (hint and ';')} {hint}".rstrip()
    return ApiError(404, text, fields={"suggestions": similar})


def count(port: Port) -> int:
    """Number of ticks in the store: the samples of its first KPI."""
    with closing(port.history()) as store:
        series = f"kpi.{next(iter(port.catalogue))}"
        newest = store.latest(series)
        return 0 if newest is None else _count(store, series, 0, newest.at_ns + 1)


def dashboard_name(kpi: str) -> str:
    """The name that a KPI has in the answers of these routes."""
    return _NAMES.get(kpi, kpi)


def _name_in(catalogue: Mapping[str, Kpi], name: str) -> str:
    """The name that a KPI of this catalogue has in the answers; an owner's KPI keeps its own."""
    return dashboard_name(name) if catalogue[name].is_known else name


def kpi_name(catalogue: Mapping[str, Kpi], name: str) -> str:
    """IACE's name for a KPI that a dashboard or an older client calls `name`; any other name is returned as it is."""
    name = name if name in catalogue else _OURS.get(name, name)
    return next((kpi.name for kpi in catalogue.values() if name in kpi.aliases), name)


def _series(port: Port, store: Store, metric: str) -> str | None:
    """The series for a name: a KPI's own name, the name in a dashboard or an older client, or the series' own."""
    name = kpi_name(port.catalogue, metric)
    if name in port.catalogue:
        return f"kpi.{name}"
    last = port.telemetry.last
    is_series = last is not None and name in last.points
    return name if is_series or store.latest(name) is not None else None


def _bounds(query: HistoryQuery, calendar: PlantCalendar, newest_ns: int) -> tuple[int, int]:
    """The window in the store's nanoseconds, [start, end), clipped to the possible range of samples."""

    def stored_ns(unix_s: float) -> int:
        return max(0, round((calendar.plant_s(unix_s) or 0.0) * NS_PER_S))

    newest_s = calendar.sample_unix_s(newest_ns / NS_PER_S) or 0.0
    end_s = min(newest_s, unix_time(query.end)) if query.end else newest_s
    # Without `start`, the sample at the start belongs to the time before; a float of a Unix time is exact to 0.2 µs.
    start_s = unix_time(query.start) if query.start else end_s - query.hours * 3600 + 1e-6
    end_ns = stored_ns(end_s) if end_s < newest_s else newest_ns + 1
    return min(stored_ns(start_s), end_ns), end_ns


def _shortest_ns(span_ns: int, samples_max: int) -> int:
    """The shortest step with which `samples_max` samples cover a time span; from a second on a round one."""
    shortest_ns = -(-span_ns // samples_max)
    if shortest_ns <= NS_PER_S:
        return shortest_ns
    hour_ns = _STEPS_S[-1] * NS_PER_S
    fitting = (step_s * NS_PER_S for step_s in _STEPS_S if step_s * NS_PER_S >= shortest_ns)
    return next(fitting, -(-shortest_ns // hour_ns) * hour_ns)


def _count(store: Store, series: str, start_ns: int, end_ns: int) -> int:
    """Number of samples; a long span is counted from a full minute or hour on, using precomputed values."""
    span_ns = end_ns - start_ns
    if span_ns <= 0:
        return 0
    bucket_ns = HOUR_NS if span_ns > 48 * HOUR_NS else MINUTE_NS if span_ns > 10 * MINUTE_NS else 1
    start_ns -= start_ns % bucket_ns
    whole_ns = -(-(end_ns - start_ns) // bucket_ns) * bucket_ns
    return round(sum(sample.value for sample in store.aggregate(series, start_ns, end_ns, whole_ns, Aggregate.COUNT)))


def _known(value: float | None) -> float | None:
    return value if value is not None and math.isfinite(value) else None
