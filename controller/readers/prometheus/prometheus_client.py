"""Sends queries to a Prometheus or a compatible server, several in parallel and with a common deadline.

Thanos, Mimir and VictoriaMetrics have the same API below a path, which is a part of the URL. Queries are sent as forms,
so that long ones fit. Errors and incomplete answers become plant errors:

| answer | error |
|---|---|
| 401, 403 | `TokenRefusedError` |
| 400: the query is invalid | `PlantRefusedError` with Prometheus' message |
| 422: the query failed, e.g. for lack of memory; any status with `Retry-After` | `PlantUnavailableError` |
| an incomplete answer, by a warning or by `isPartial` | `PlantUnavailableError`, as without an answer |
| anything else, the HTML of a proxy included | `PlantUnavailableError` |

NaN and infinite samples count as missing.
"""

import re
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from http import HTTPStatus
from queue import SimpleQueue
from statistics import median_low
from typing import Any, NamedTuple
from urllib.parse import urlencode
from weakref import WeakValueDictionary

import numpy as np
from numpy.typing import NDArray
from pydantic_core import from_json

from controller.readers.prometheus import promql
from controller.readers.prometheus.promql import Selector
from controller.runtime.endpoint import Headers, parse_endpoint
from controller.runtime.http_client import Answer, Transport
from metrics.errors import PlantError, PlantRefusedError, PlantUnavailableError

_EXCERPT_CHARACTERS = 500
# Hints about the query, such as that a counter's name does not end in `_total`. Prometheus before 2.54 and Thanos send
# all of them as warnings.
_HINTS = ("PromQL info:", "PromQL warning:")
NATIVE_HISTOGRAM = (
    "a native histogram, which IACE cannot read: set `always_scrape_classic_histograms: true` for its job in "
    "prometheus.yml, or let OpenTelemetry send explicit buckets"
)
_SELECTORS = "correct the selectors in [fleet.signals]"
_PERMISSION = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)


class TokenRefusedError(PlantRefusedError):
    """Prometheus, or a proxy in front of it, requires a valid token."""


@dataclass(frozen=True, slots=True)
class Span:
    """Evenly spaced times of a query: `count` of them, beginning with `start_s` (time of day, s)."""

    start_s: float
    step_s: float
    count: int = 1

    @property
    def end_s(self) -> float:
        """The last of these times."""
        return self.start_s + (self.count - 1) * self.step_s


@dataclass(frozen=True, slots=True, eq=False)
class Table:
    """The answer to a query."""

    labels: Sequence[Mapping[str, str]]  # the labels of each series
    values: NDArray[np.float64]  # float64[times, series], NaN for a missing sample

    @classmethod
    def joined(cls, tables: Sequence[Table]) -> Table:
        """Join the answers to one query for consecutive times."""
        values: dict[tuple[tuple[str, str], ...], NDArray[np.float64]] = {}  # by the labels of each series
        rows = sum(len(table.values) for table in tables)
        first_row = 0
        for table in tables:
            for labels, column in zip(table.labels, table.values.T, strict=True):
                series = values.setdefault(tuple(sorted(labels.items())), np.full(rows, np.nan))
                series[first_row : first_row + len(column)] = column
            first_row += len(table.values)
        return cls([dict(labels) for labels in values], np.reshape([*values.values()], (len(values), rows)).T)


class Sample(NamedTuple):
    """One series in the answer to an instant query."""

    labels: Mapping[str, str]
    value: float


FORMAT_ERRORS = (LookupError, TypeError, ValueError, AttributeError, OverflowError)  # of data that has another form


def read_data(answer: Answer, request: str, url: str, remedy: str = _SELECTORS) -> Any:  # noqa: ANN401 - as free as JSON
    """Return `data` from a complete answer, or raise the module's `PlantError`; `remedy` is for an invalid query."""
    try:  # the readers check its values: a strict parser takes much longer
        document = _parse(answer.body)
    except FORMAT_ERRORS:
        document = None
    document = document if isinstance(document, dict) else {}
    if answer.status == HTTPStatus.OK and document.get("status") == "success" and "data" in document:
        if missing := _missing_part(document):
            raise PlantUnavailableError(
                f"{request} at {url}: a part of the answer is missing, so it is not used: {_excerpt(missing)}; "
                "check where Prometheus reads from"
            )
        return document["data"]
    raise _error(answer, document, request, url, remedy)


# Much of an answer are labels, which rarely change from tick to tick, so they are parsed only once.
# No label contains `"value":[`, as its quotes are escaped. A pattern that begins with a rare character is found sooner.
_VALUE = re.compile(rb'\[(?<="value":\[)[^"]*+"([^"]*+)"\]')
_TOOK = re.compile(rb'"executionTimeMsec":\d+')  # at the end of VictoriaMetrics' answers
_VALUES = re.compile(rb'"values":\[(\[[^}]*\])\](?=})')
_DIGITS = b"0123456789.e+-"
_LABELS, _INSTANT, _RANGES = object(), object(), object()  # keys that no answer has


class _Labels(list[Mapping[str, str]]):
    """The labels of the series of an answer; `rest` is that answer without its series."""

    def __init__(self, text: bytes) -> None:
        self.rest = from_json(text)
        super().__init__(series["metric"] for series in self.rest["data"].pop("result"))


# By an answer without its values. Queries for the same nodes share one, which is kept as long as a reader uses it.
_labels_in_use = WeakValueDictionary[bytes, _Labels]()


def _parse(body: bytes) -> Any:  # noqa: ANN401 - as free as JSON
    """Parse JSON. If it has series, `read_table` and `_samples_in` find them, but not under `result`."""
    is_range = b'"value":[' not in body and b'"histograms":' not in body
    texts = (_VALUES if is_range else _VALUE).split(body)
    if len(texts) == 1:
        return from_json(body)
    texts[-1] = _TOOK.sub(b'"executionTimeMsec":0', texts[-1])
    without_values, values = (b'"value":0' if is_range else b"0").join(texts[::2]), texts[1::2]
    labels = _labels_in_use.get(without_values) or _labels_in_use.setdefault(without_values, _Labels(without_values))
    if len(labels) != len(values):
        raise ValueError("some series have no value")
    data = {**labels.rest["data"], _LABELS: labels}
    if is_range:
        # One list of all numbers is read several times as fast as a list for each sample.
        numbers = b",".join(values).translate(None, b'[]"+').replace(b"Inf", b"Infinity")
        data[_RANGES] = [samples.count(b"[") for samples in values], from_json(b"[%b]" % numbers)
    else:
        data[_INSTANT] = values
    return {**labels.rest, "data": data}


def _values_in(data: Any) -> Sequence[float]:  # noqa: ANN401 - as free as JSON
    """The value of each series in the answer to an instant query."""
    texts = data.get(_INSTANT)
    if texts is None:
        return [float(series["value"][1]) for series in data["result"]]
    joined = b",".join(texts)
    are_numbers = len(joined.translate(None, _DIGITS)) == len(texts) - 1  # and none is NaN or infinite
    numbers: list[float] = from_json(b"[%b]" % joined) if are_numbers else [*map(float, texts)]  # which is slower
    return numbers


def _samples_in(data: Any) -> tuple[list[int], NDArray[np.float64]]:  # noqa: ANN401 - as free as JSON
    """The number of samples of each series in a range, and the times and values of all, float64[2, samples]."""
    lengths, numbers = data.get(_RANGES) or (
        [len(series["values"]) for series in data["result"]],
        [float(number) for series in data["result"] for sample in series["values"] for number in sample],
    )
    return lengths, np.fromiter(numbers, np.float64, len(numbers)).reshape(-1, 2).T


def read_table(data: Any, span: Span) -> Table:  # noqa: ANN401 - as free as JSON
    """The series of an instant query (where `span` is a single time) or of a range query.

    Raises:
        LookupError, TypeError, ValueError: the data has another form.
    """
    labels = data.get(_LABELS) or [series["metric"] for series in data["result"]]
    values = np.full((span.count, len(labels)), np.nan)
    if span.count == 1:
        values[0] = np.fromiter(_values_in(data), np.float64, len(labels))
    else:
        lengths, (times_s, samples) = _samples_in(data)
        rows = np.rint((times_s - span.start_s) / span.step_s)
        if not (rows < span.count).all():
            raise ValueError("a sample is later than the query")
        columns = np.repeat(np.arange(len(labels)), np.array(lengths, np.intp))
        is_asked = rows >= 0  # a server that aligns queries with their step may begin earlier
        values[rows[is_asked].astype(np.intp), columns[is_asked]] = samples[is_asked]
    values[~np.isfinite(values)] = np.nan
    return Table(labels, values)


def _missing_part(document: Mapping[str, Any]) -> str:
    """Why the answer is incomplete, by its own account; "" if it is complete."""
    warnings = [str(warning) for warning in document.get("warnings") or ()]
    missing = "; ".join(warning for warning in warnings if not warning.startswith(_HINTS))
    return missing or ("it is partial" if document.get("isPartial") else "")


def _error(answer: Answer, document: Mapping[str, Any], request: str, url: str, remedy: str) -> PlantError:
    status, message = answer.status, _excerpt(str(document.get("error") or ""))
    if status in _PERMISSION:
        return TokenRefusedError(request, f"HTTP {status} at {url}: name a file with a valid token in plant.token_file")
    if status == HTTPStatus.BAD_REQUEST and message and "retry-after" not in answer.headers:
        return PlantRefusedError(request, f"{message} (HTTP {status}); {remedy}", "Prometheus")
    if "location" in answer.headers:
        target = _excerpt(answer.headers["location"])
        text = f"a redirect to {target} came, which is not followed; if you trust it, set plant.url to it"
    elif message:
        text = f"HTTP {status} came, saying: {message}; check Prometheus, or allow it more time with plant.deadline_s"
        if status == HTTPStatus.UNPROCESSABLE_ENTITY:  # VictoriaMetrics also means an invalid query by it
            text += f"; if it is about the query, {remedy}"
    else:
        kind = answer.headers.get("content-type", "something")
        text = f"HTTP {status} with {kind} came: {_excerpt(answer.body[:80].decode('utf-8', 'replace'))!r}; "
        text += "correct plant.url, which ends with the path before /api/v1, or check the proxies in front of it"
    return PlantUnavailableError(f"{request} at {url}: expected Prometheus' answer, but {text}")


def _excerpt(text: str) -> str:
    line = " ".join(text.split())
    return line if len(line) <= _EXCERPT_CHARACTERS else f"{line[:_EXCERPT_CHARACTERS]}…"


CONNECTIONS = 4  # Prometheus works on one query with one core
_SHOWN_CHARACTERS = 200
# Only VictoriaMetrics has these parameters: without them it hides the latest 30 s, and changes the times of a query.
# Version 1.79 ignores the second in range queries, see `Prometheus._true_points`.
_UNCACHED = {"nocache": "1", "latency_offset": "1ms"}


class Prometheus:
    """A client for one Prometheus. Every call ends at `ends_s` of `time.monotonic()`, in an answer or a `PlantError`.

    Args:
        url: its base address, with the path before `/api/v1` if there is one.
        headers: see `Transport`.
        remedy: what to do about an invalid query.

    Attributes:
        url: the same in its plain form.
        name: the same, with one spelling for this machine.

    Raises:
        ConfigInvalidError: the URL or the token cannot be used.
    """

    def __init__(self, url: str, *, headers: Headers = dict, remedy: str = _SELECTORS) -> None:
        self._remedy = remedy
        endpoint = parse_endpoint(url)
        self.url, self.name = endpoint.url, endpoint.name
        form = "application/x-www-form-urlencoded"
        setting = "plant.url or --prometheus"
        self._transports = [
            Transport(endpoint, headers=headers, content_type=form, server="Prometheus", address=setting)
            for _ in range(CONNECTIONS)
        ]
        self._idle: SimpleQueue[Transport] = SimpleQueue()
        for transport in self._transports:
            self._idle.put(transport)
        self._pool = ThreadPoolExecutor(CONNECTIONS, thread_name_prefix="iace-prometheus")
        self._background = ThreadPoolExecutor(1, thread_name_prefix="iace-prometheus")
        self._may_repeat_points = False

    def now_s(self, ends_s: float) -> float:
        """The server's time of day, s."""

        def read(data: Any) -> float:  # noqa: ANN401 - as free as JSON
            is_scalar = data["resultType"] == "scalar"
            self._may_repeat_points = not is_scalar  # VictoriaMetrics has no scalars
            return float(data["result"][1] if is_scalar else _values_in(data)[0])

        return self._query({"query": "time()"}, read, ends_s)

    def ask(self, queries: Sequence[str], span: Span, ends_s: float) -> list[Table]:
        """Send several queries for the same times and return their answers."""
        futures = [self.send(query, span, ends_s) for query in queries]
        try:
            return [future.result() for future in futures]
        finally:
            for future in futures:
                future.cancel()  # one failed query fails all of them

    def send(self, query: str, span: Span, ends_s: float, *, is_urgent: bool = True) -> Future[Table]:
        """Send a query without waiting for its answer. Those that are not urgent are sent one at a time."""
        pool = self._pool if is_urgent else self._background
        return pool.submit(self._read_span, query, span, ends_s)

    def send_instant(self, query: str, at_s: float, ends_s: float) -> Future[list[Sample]]:
        """Send a user's own query without waiting. Its values may be NaN or infinite, and a scalar is one sample."""

        def read(data: Any) -> list[Sample]:  # noqa: ANN401 - as free as JSON
            if data["resultType"] == "scalar":
                return [Sample({}, float(data["result"][1]))]
            if data["resultType"] != "vector":
                raise PlantRefusedError("the query", "it gives a range or a text, and no number", "IACE")
            labels = data.get(_LABELS) or [series["metric"] for series in data["result"]]
            return list(map(Sample, labels, map(float, _values_in(data)), strict=True))

        return self._pool.submit(self._query, {"query": query, "time": _time(at_s)}, read, ends_s)

    def sample_times(self, query: str, at_s: float, ends_s: float) -> list[NDArray[np.float64]]:
        """When the samples of a range were taken (time of day, s), for each series."""

        def read(data: Any) -> list[NDArray[np.float64]]:  # noqa: ANN401 - as free as JSON
            lengths, (times_s, _) = _samples_in(data)
            return np.split(times_s, np.cumsum(lengths, dtype=np.intp))[:-1]

        return self._query({"query": query, "time": _time(at_s)}, read, ends_s)

    def close(self) -> None:
        """Close the connections."""
        for pool in (self._background, self._pool):
            pool.shutdown(cancel_futures=True)
        for transport in self._transports:
            transport.close()

    def _read_span(self, query: str, span: Span, ends_s: float) -> Table:
        """Read the span as a range, as far as the server gives true values for one, and the rest time by time."""
        count = self._true_points(span, ends_s)
        if count == span.count:
            return self._read_table(query, span, ends_s)
        parts = [Span(span.start_s, span.step_s, count)] if count else []
        parts += [Span(span.start_s + row * span.step_s, span.step_s) for row in range(count, span.count)]
        return Table.joined([self._read_table(query, part, ends_s) for part in parts])

    def _true_points(self, span: Span, ends_s: float) -> int:
        """How many points at the start of a range the server really computes.

        VictoriaMetrics may fill the latest 30 s with the value before them, which turns a single error into thirty.
        It does that to `time()` as well, so that query shows where the repetition begins.
        """
        if span.count == 1 or not self._may_repeat_points:
            return span.count
        times_s = self._read_table("time()", span, ends_s).values
        return len(np.unique(times_s[np.isfinite(times_s)]))

    def _read_table(self, query: str, span: Span, ends_s: float) -> Table:
        times = {"time": _time(span.start_s)}
        if span.count > 1:
            times = {"start": _time(span.start_s), "end": _time(span.end_s), "step": str(span.step_s)}
        return self._query({"query": query, **times}, lambda data: read_table(data, span), ends_s)

    def _query[T](self, form: Mapping[str, str], read: Callable[[Any], T], ends_s: float) -> T:
        """Send a query; `read` converts the data of its answer."""
        route, query = "/api/v1/query_range" if "step" in form else "/api/v1/query", form["query"]
        excerpt = query if len(query) <= _SHOWN_CHARACTERS else f"{query[:_SHOWN_CHARACTERS]}…"
        request, body = f"the query {excerpt}", urlencode({**form, **_UNCACHED}).encode()
        transport = self._idle.get()  # never waits for long, because every request has a deadline
        try:
            left_s = max(0.0, ends_s - time.monotonic())
            answer = transport.request("POST", route, deadline_s=left_s, body=body, repeatable=True)
        finally:
            self._idle.put(transport)
        data = read_data(answer, request, self.url, self._remedy)
        try:
            return read(data)
        except FORMAT_ERRORS as error:
            problem = f"expected the form of Prometheus' API, but {error!r}; see what answers there"
            if b'"histogram' in answer.body:  # in place of "value" or "values"
                problem = f"it selects {NATIVE_HISTOGRAM}"
            raise PlantUnavailableError(f"{request} at {self.url}: {problem}") from error


@dataclass(frozen=True, slots=True)
class Moment:
    """A time of day for several queries, with a common deadline."""

    prometheus: Prometheus  # the server to query
    now_s: float  # the time of day, s
    ends_s: float  # `time.monotonic()` at which the queries time out

    def ask(self, *queries: str) -> list[Table]:
        """The answer to each query at that time."""
        return self.prometheus.ask(queries, Span(self.now_s, 1.0), self.ends_s)


def _time(at_s: float) -> str:
    return f"{at_s:.3f}"


NODE_LABELS = (  # that usually identify a node, the most reliable first
    "exported_instance",  # the server's own `instance`, if another Prometheus or a gateway exports it
    "instance",
    "pod",
    "k8s_pod_name",
    "kubernetes_pod_name",
    "service_instance_id",
    "hostname",
    "host",
)
_JITTER = 1.1  # ratio of two distances between samples that are meant to be equal
_LOOKS_S = (300.0, 3600.0)
_SAMPLES = 5  # the latest ones of a series that are looked at, and at least 3, as a single scrape may have failed


def scrape_interval_s(selector: Selector, moment: Moment, example: Selector | None = None) -> float:
    """The scrape interval of a few targets, by the distance between samples; `PlantError` if they have too few.

    Servers that only store samples, such as Thanos or Mimir, do not know it. It is rounded to 0.1 s, as scrapes may be
    early or late. `example` selects a few of the series, and is tried first: an exporter may have thousands.
    """
    looks = [(selector, look_s) for look_s in _LOOKS_S]
    for candidate, look_s in looks if example is None else [(example, _LOOKS_S[0]), *looks]:
        series = moment.prometheus.sample_times(promql.samples(candidate, look_s), moment.now_s, moment.ends_s)
        distances_s = [np.diff(times_s[-_SAMPLES:]) for times_s in series if len(times_s) > _SAMPLES // 2]
        if distances_s:
            return max(round(_usual_distance_s(np.concatenate(distances_s)), 1), 0.1)
    raise PlantUnavailableError(f"{selector} has too few samples to know its scrape interval: try again later")


def _usual_distance_s(distances_s: NDArray[np.float64]) -> float:
    """The middle one of the distances that recur. A change of the interval leaves a single one of any length."""
    ordered = np.sort(distances_s)
    recurring = ordered[1:][ordered[1:] <= _JITTER * ordered[:-1]]
    return float(median_low(recurring if recurring.size else ordered))
