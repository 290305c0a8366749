"""Refuses recordings whose rows are not one measurement for each server and time.

The comparison takes one value for each step. Of a log with a row for each request, or of an hour that comes twice, it
would use a few rows and drop the others, and so miss a bad server.
"""

import re
from collections.abc import Sequence
from datetime import UTC, datetime
from zoneinfo import ZoneInfo, available_timezones

import numpy as np
from numpy.typing import NDArray

from controller.recordings.notation import WORDS
from controller.recordings.samples import Floats, Samples
from controller.recordings.series_names import (
    ERROR_STEMS,
    KNOWN,
    NAME_CHARACTERS,
    REQUEST_STEMS,
    Names,
    is_count_of,
)
from metrics.errors import BadDataError

HOUR_S = 3600.0
SAMPLES_MAX = 1 << 20  # the first ones, which show what the rows are
INTERVALS_MIN = 30  # fewer do not show whether times are regular
INTERVAL_MIN_S = 5.0  # tools that sum up requests use at least this interval
REPEATS_SHARE_MIN = 0.08  # of the values; requests that come every third second have twice as many
IDENTICAL_SHARE_MIN = 0.6  # of the values; two exports that overlap have half at most
IRREGULAR_SHARE_MIN = 0.5  # of the intervals differ twofold from an earlier one; of random arrivals two thirds do
LAGS = (1, 2, 3, 4)  # several scrapers of one server make a short pattern of intervals
GRID_SHARE_MIN, GRID_ERROR = 0.8, 0.1  # of the intervals that are multiples of the shortest, and how exactly
FLAG_CHANGES_MIN = 10  # between 0 and 1, that show a column of errors to be a flag
REPEATED_ROWS_MIN = 3

_ID_COLUMN = re.compile(r"(?:.*[._ -])?(?:request|req|trace|span|correlation|transaction)[._ -]?id", re.IGNORECASE)
_OF_A_REQUEST = re.compile(
    "|".join([*WORDS["metrics"]["slowness"], *ERROR_STEMS, "time", "ms", "seconds", "bytes", "size", "status", "ok"]),
    re.IGNORECASE,
)
_OUTCOME = re.compile(r"(?:.*[._ ])?(?:status|code|response|result|outcome)(?:[._ ]?(?:code|class))?", re.IGNORECASE)
_FAILED = re.compile(r"5(?:\d\d|xx)|error|fail(?:ed|ure)?|timeout", re.IGNORECASE)
_FAILED_FLAGS = frozenset(
    {("success", "false"), ("ok", "false"), ("error", "true"), ("is_error", "true"), ("failed", "true")}
)


def refuse_requests(names: Sequence[Names], samples: Samples, columns: set[str]) -> None:
    """Raise BadDataError if each row is one request; `samples` are ordered by time, `columns` are those of the file."""
    if sign := _sign_of_requests(names, samples[:SAMPLES_MAX], columns):
        raise BadDataError(
            f"it has a row for each request ({sign}), but IACE finds no columns with the time, the server and the "
            "HTTP status: name them as in time,server,status,duration_ms, or with --as header=NAME,NAME,... if the "
            "file has no header. Or count the requests and the errors of each server and minute, and save them as "
            "time,node,requests,errors"
        )


def _sign_of_requests(names: Sequence[Names], samples: Samples, columns: set[str]) -> str:
    """What shows that rows are single requests; "" if nothing does."""
    metrics = {series.metric for series in names if series.node}
    if not metrics or not metrics.isdisjoint(KNOWN):  # a QECS cluster has no requests
        return ""
    counts = {metric for metric in metrics if is_count_of([*REQUEST_STEMS, *ERROR_STEMS], metric)}
    is_count = np.array([series.metric in counts for series in names])
    is_of_count = is_count[samples["series"]]
    count_values = samples["value"][is_of_count]
    if ((count_values != 0.0) & (count_values != 1.0)).any():
        return ""
    if ids := sorted(filter(_ID_COLUMN.fullmatch, columns)):
        return f"the column {ids[0]}"
    outcomes = {name for series in names for name, value in series.labels.items() if _is_failure(name, value)}
    for name in sorted(outcomes):
        unused = {series.labels.get(name, "") for series in names if f"{name}=" not in series.metric}
        if len({_is_failure(name, value) for value in unused - {""}}) > 1:
            return f"each has its own {name}"
    if not outcomes and not any(
        _OF_A_REQUEST.search(metric.partition("{")[0], 0, NAME_CHARACTERS) for metric in metrics
    ):
        return ""
    has_flags = bool(np.count_nonzero(np.diff(count_values)) >= FLAG_CHANGES_MIN)
    return _sign_in_times(names, samples, has_outcomes=bool(outcomes), has_flags=has_flags)


def _sign_in_times(names: Sequence[Names], samples: Samples, *, has_outcomes: bool, has_flags: bool) -> str:
    """What shows it in the times; rows may have a status (`has_outcomes`), or 0 or 1 for an error (`has_flags`)."""
    intervals_s, _ = _intervals(samples, [(series.node, series.metric.partition("{")[0]) for series in names])
    intervals_s = intervals_s[intervals_s > 0.0]
    if len(intervals_s) < INTERVALS_MIN:
        return ""
    usual_s = float(np.median(intervals_s))
    own_s, differs = _intervals(samples, [(series.node, series.metric) for series in names])
    has_repeats = ((own_s == 0.0) & differs).sum() > REPEATS_SHARE_MIN * len(samples)
    has_repeats |= (own_s == 0.0).sum() > IDENTICAL_SHARE_MIN * len(samples)
    signs = {
        "a server has several at the same time": has_repeats and (has_outcomes or usual_s < INTERVAL_MIN_S),
        "they come at irregular times": _are_irregular(intervals_s) or _are_irregular(own_s[own_s > 0.0]),
        "a server has several a second": usual_s < 1.0 - GRID_ERROR,
        "each has its own status": has_outcomes and usual_s < INTERVAL_MIN_S,
        "each has one error or none": has_flags and usual_s < INTERVAL_MIN_S,
    }
    return next((sign for sign, applies in signs.items() if applies), "")


def _is_failure(label: str, value: str) -> bool:
    is_flag = (label.lower(), value.lower()) in _FAILED_FLAGS
    return is_flag or bool(_OUTCOME.fullmatch(label) and _FAILED.fullmatch(value))


def _intervals(samples: Samples, keys: Sequence[tuple[str, str]]) -> tuple[Floats, NDArray[np.bool_]]:
    """The time from each sample to the next one with its key, and whether their values differ; `keys` is by series."""
    numbers = {key: number for number, key in enumerate(keys)}
    groups = np.array([numbers[key] for key in keys])[samples["series"]]
    order = np.argsort(groups, kind="stable")
    within, values = np.diff(groups[order]) == 0, samples["value"][order]
    return np.diff(samples["at_s"][order])[within], (values[1:] != values[:-1])[within]


def _are_irregular(intervals_s: Floats) -> bool:
    """Whether times are those of random arrivals, and not those of a fixed interval, of which many may be missing."""
    if len(intervals_s) < INTERVALS_MIN:
        return False
    shortest_s = float(np.quantile(intervals_s, 0.02))
    grid_s = float(np.median(intervals_s[intervals_s < 1.5 * shortest_s]))
    steps = intervals_s / grid_s
    if grid_s >= INTERVAL_MIN_S and np.mean(np.abs(steps - np.rint(steps)) <= GRID_ERROR) >= GRID_SHARE_MIN:
        return False
    doublings = np.log2(intervals_s)
    changes = (np.abs(doublings[lag:] - doublings[:-lag]).round(2) for lag in LAGS)
    return all(np.mean(change >= 1.0) > IRREGULAR_SHARE_MIN for change in changes)


def out_of_order(samples: Samples) -> Floats:
    """The times at which the rows of a series go against their usual order; `samples` are ordered by time."""
    if not np.any(samples["line"][1:] < samples["line"][:-1]):
        return np.zeros(0)
    order = np.argsort(samples["series"], kind="stable")
    series, lines = samples["series"][order], samples["line"][order]
    within = series[1:] == series[:-1]
    against = min(within & (lines[1:] < lines[:-1]), within & (lines[1:] > lines[:-1]), key=np.count_nonzero)
    rows = order[1:][against]
    return np.asarray(samples["at_s"][rows])


def refuse_repeated_hour(repeats_s: Floats, zone: str | None) -> None:
    """Raise BadDataError if local times that seem to come twice are in an hour in which clocks go back.

    `repeats_s` are times with two different values, or those of `out_of_order`. `zone` is the one in which they were
    read, None for UTC.
    """
    if len(repeats_s) < REPEATED_ROWS_MIN:
        return
    middle_s = float(np.quantile(repeats_s, 0.5, method="lower"))
    if 3 * np.count_nonzero(np.abs(repeats_s - middle_s) < HOUR_S) <= len(repeats_s) or not 0 <= middle_s < 2**32:
        return
    local = datetime.fromtimestamp(middle_s, ZoneInfo(zone) if zone else UTC)
    candidates = (local.replace(tzinfo=ZoneInfo(name)) for name in ([zone] if zone else available_timezones()))
    if any(time.replace(fold=1).timestamp() > time.replace(fold=0).timestamp() for time in candidates):
        remedy = "name the zone of its times, e.g. --as timezone=Europe/Berlin"
        if zone:
            remedy = "the order of the rows does not show which is which, so export the times in UTC or with a timezone"
        raise BadDataError(f"the hour around {local:%Y-%m-%d %H:%M} comes twice, as the clocks went back: {remedy}")
