"""Finds the signals among the metrics of a recording: what each one means, by its name and its labels."""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum

import numpy as np

from controller.backtest.backtest import base_name
from controller.readers.prometheus.request_labels import Answer, answer_of, is_grpc_status
from controller.recordings.notation import WORDS
from controller.recordings.recording import Recording
from metrics.observation import (
    Floats,
)
from metrics.small_arrays import has_all

SHARE_MAX = 2.0  # a higher share is in percent; those of rates may exceed 1 a little
_PER_SECOND = re.compile(r"(\b|_)i?rate|per_?s(ec|_|\b)|/ ?s|[rq]ps", re.IGNORECASE)
_PERCENT = re.compile("percent|pct|%", re.IGNORECASE)
_MILLISECONDS = re.compile(r"(^|_|\b)(ms|milli\w*)(_|\b|$)", re.IGNORECASE)
_SECONDS = re.compile(r"seconds|(_|\b)s(_|\b|$)", re.IGNORECASE)
LONGEST_S = 10.0  # a mean duration without a unit is in ms if it is longer than this would be in seconds
_LABEL = re.compile(r"([^,=]+)=(.*?)(?:,(?=[^,=]+=)|$)")  # a route may contain braces and commas
_WORDS = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+|\d+(?:xx|XX)?")


class Meaning(Enum):
    """What a higher value of a metric means, with the multiple of the peers' median that is always tolerated."""

    ERRORS = 1.5
    SLOWNESS = 1.3
    BUSY = 2.0
    UNNAMED = 1.25  # the only value of a file, without a name: the user who compares it knows that higher is worse
    REQUESTS = 0.0
    UNKNOWN = -1.0  # isolates no server: more memory or a longer uptime is no sign of a bad one


_PATTERNS = {Meaning[name.upper()]: re.compile("|".join(stems)) for name, stems in WORDS["metrics"].items()}
_UNUSED, _TIMES, _UPTIMES = (frozenset[str](words) for words in WORDS["metric_words"].values())
_BAD_STATUS = re.compile(r"5(?:\d\d|xx)|err\w*|fail\w*", re.IGNORECASE)
_STATUS = re.compile(
    r"(?:http[_ ]?)?(?:status|code|class|result|outcome|response)(?:[_ ]?(?:code|class))?", re.IGNORECASE
)
_SHARE = re.compile(r"ratio|share|percent|pct|%|quote|anteil", re.IGNORECASE)
_COUNT = re.compile(r"(?:doc_)?count(?: of records|\(\*?\))?", re.IGNORECASE)
_UNNAMED = re.compile(
    rf"(?:value|val|v|wert)(?: #?\w\w?| [(\[].*)?|{_COUNT.pattern}|mean|average|avg|sum|total|max|median|"
    r"percentage|(?:avg_)?counter_?value|(?:avg |average |mean )?response|\d+",
    re.IGNORECASE,
)


def meaning_of(metric: str) -> Meaning:
    """What a higher value of the metric means."""
    name = base_name(metric).removesuffix("(cores)")  # the unit of `kubectl top`, and no number of cores
    if _UNNAMED.fullmatch(name):
        return Meaning.UNNAMED
    name_parts = [name.lower(), *(word.lower() for word in _WORDS.findall(name))]
    result = next(
        (meaning for meaning, stems in _PATTERNS.items() if any(map(stems.match, name_parts))), Meaning.UNKNOWN
    )
    if result is Meaning.BUSY and not _UNUSED.isdisjoint(name_parts):
        return Meaning.UNKNOWN
    is_duration = not _TIMES.isdisjoint(name_parts) and _UPTIMES.isdisjoint(name_parts)
    if result is Meaning.ERRORS and is_duration:
        return Meaning.UNKNOWN  # such as timeout_ms, a setting
    if result in {Meaning.REQUESTS, Meaning.UNKNOWN} and is_duration:
        return Meaning.SLOWNESS
    return Meaning.BUSY if "in_flight" in "_".join(name_parts) else result


@dataclass(frozen=True, slots=True)
class RecordedSignal:
    """A value by which servers are compared."""

    name: str  # for messages
    meaning: Meaning  # of `bad`
    bad: tuple[int, ...]  # columns of the metrics whose sum is compared
    requests: tuple[int, ...] = ()  # columns of those whose sum is all requests, if `bad` counts the failed ones
    per: tuple[int, ...] = ()  # columns of those by whose sum `bad` is divided, for a mean duration


def signals_in(metrics: Sequence[str], worse: str | None = None) -> list[RecordedSignal]:
    """The signals by which servers with these metrics are compared; of the metric `worse`, higher is worse.

    Errors are compared as a share of all requests where both were recorded. A metric with a series for each route
    or status is summed. Of a histogram only the mean is compared, as its buckets grow with the requests.
    """
    split = columns_by_name(metrics)
    signals, requests = _mean_durations(split)
    has_failures = any(meaning_of(name) in {Meaning.ERRORS, Meaning.SLOWNESS} for name in split)
    for name, columns in split.items():
        meaning = meaning_of(name)
        if worse is not None and name.lower() == worse.lower():
            meaning = Meaning.UNNAMED
        elif has_failures and _COUNT.fullmatch(name):
            meaning = Meaning.REQUESTS
        failed = tuple(column for column in columns if _failed(metrics[column]))
        if failed and meaning in {Meaning.REQUESTS, Meaning.UNNAMED, Meaning.UNKNOWN}:
            every = tuple(columns) if len(failed) < len(columns) else ()
            signals.append(RecordedSignal(f"{name} that failed", Meaning.ERRORS, failed, every))
        elif meaning is Meaning.REQUESTS:
            requests = requests or tuple(columns)
        elif meaning in {Meaning.ERRORS, Meaning.BUSY}:
            unused = _UNUSED if meaning is Meaning.BUSY else frozenset[str]()
            used = [column for column in columns if unused.isdisjoint(labels_of(metrics[column]).values())]
            signals += [RecordedSignal(name, meaning, tuple(used))] if used else []
        elif meaning is not Meaning.UNKNOWN:
            signals += [RecordedSignal(metrics[column], meaning, (column,)) for column in columns]
    for index, signal in enumerate(signals):
        if signal.meaning is Meaning.ERRORS and not signal.requests and not is_share(signal.name, metrics, requests):
            signals[index] = replace(signal, requests=requests)
    return signals


def columns_by_name(metrics: Sequence[str]) -> dict[str, list[int]]:
    """The columns of each metric, which has one for each combination of its labels."""
    columns: dict[str, list[int]] = {}
    for column, metric in enumerate(metrics):
        columns.setdefault(base_name(metric), []).append(column)
    return columns


def is_share(errors: str, metrics: Sequence[str], requests: Sequence[int]) -> bool:
    """Whether errors were recorded as a share of the requests, by the names of both."""
    is_rate = "rate" in errors.lower() and not any("rate" in metrics[column].lower() for column in requests)
    return is_rate or _SHARE.search(errors) is not None


def as_share(name: str, values: Floats) -> Floats:
    """The values of a share, which may have been recorded in percent, from 0 to 1."""
    return values / (100.0 if _PERCENT.search(name) or np.nanmax(values, initial=0.0) > SHARE_MAX else 1.0)


def counts_in(recording: Recording, columns: Sequence[int], like: Sequence[int] = ()) -> Floats:
    """The events of these metrics in each row, float64[T, N]; in the unit of the metrics `like`, or their own."""
    metrics = [recording.metrics[column] for column in like or columns]
    is_rate = any(metric in recording.counters or _PER_SECOND.search(base_name(metric)) for metric in metrics)
    return summed(recording.values, columns) * (recording.step_s if is_rate else 1.0)


def duration_unit_s(name: str, values: Floats) -> float:
    """The unit of durations, in seconds."""
    if _MILLISECONDS.search(name):
        return 1e-3
    if _SECONDS.search(name) or not np.isfinite(values).any():
        return 1.0
    return 1e-3 if float(np.nanmedian(values)) > LONGEST_S else 1.0


def _mean_durations(split: dict[str, list[int]]) -> tuple[list[RecordedSignal], tuple[int, ...]]:
    """Take the parts of histograms out of `split`; return the signals of their means, and the first of their counts."""
    signals: list[RecordedSignal] = []
    requests: tuple[int, ...] = ()
    for name in [name for name in split if name.endswith(("_bucket", "_sum"))]:
        columns = tuple(split.pop(name))
        stem, _, part = name.rpartition("_")
        if part == "sum" and (counts := tuple(split.pop(f"{stem}_count", ()))):
            signals.append(RecordedSignal(stem, meaning_of(stem), columns, per=counts))
            requests = requests or counts
    return [signal for signal in signals if signal.meaning is not Meaning.UNKNOWN], requests


def _failed(metric: str) -> bool:
    """Whether a metric counts requests that failed, by a label such as status=503 or grpc_response_status=14."""
    return any(
        (_STATUS.fullmatch(label) and _BAD_STATUS.fullmatch(value))
        or (label, value.lower()) == ("success", "false")
        or (is_grpc_status(label) and answer_of({label: value}) is Answer.ERROR)
        for label, value in labels_of(metric).items()
    )


def labels_of(metric: str) -> dict[str, str]:
    """The labels in a metric's name, which distinguish its series."""
    return dict(_LABEL.findall(metric.partition("{")[2].removesuffix("}")))


def summed(values: Floats, metrics: Sequence[int]) -> Floats:
    """The sum of some metrics, float64[T, N]; NaN where none of them is known."""
    return sum_of_known(np.moveaxis(values[:, :, list(metrics)], 2, 0))


def sum_of_known(rows: Floats) -> Floats:
    """The sum of float64[rows, ...]; NaN where nothing is known."""
    if len(rows) and has_all(np.isfinite(total := rows.sum(axis=0))):  # as usual, and five times as fast
        return np.asarray(total)
    return np.where(np.isfinite(rows).any(axis=0), np.nansum(rows, axis=0), np.nan)


def compared_values(values: Floats, signal: RecordedSignal) -> Floats:
    """float64[T, N], what servers are compared by, from the metrics float64[T, N, K]; NaN where that is not known."""
    if not signal.per:
        return summed(values, signal.bad)
    count = summed(values, signal.per)
    return summed(values, signal.bad) / np.where(count > 0.0, count, np.nan)
