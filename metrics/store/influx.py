"""Stores telemetry in InfluxDB through a queue on disk, so that writes never wait and survive outages.

`InfluxStore` queues points and counts what happened to them, `InfluxClient` sends them, and `InfluxHistory` reads them.

An event has the time at which it happened, a tick that of its arrival, and no point is in the future.

Left out: roll-ups, which the server does (continuous queries, tasks), and creating databases.
"""

import base64
import json
import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlencode, urlsplit

import urllib3
from influxdb_client.client.influxdb_client import InfluxDBClient
from influxdb_client.domain.write_precision import WritePrecision
from influxdb_client.rest import ApiException
from influxdb_client.service.write_service import WriteService
from numpy.typing import ArrayLike
from urllib3.exceptions import HTTPError
from zlib_ng import zlib_ng

from metrics.errors import StoreFailedError
from metrics.store.line_protocol import (
    KPI,
    NODE,
    OTHER,
    PARAMETER,
    TIME_MAX_NS,
    TIME_MIN_NS,
    LineWriter,
    decode_name,
    encode_name,
    place,
    series_name,
)
from metrics.store.rollups import Aggregate, Point, Sample
from metrics.store.spool import BYTES_MAX, CLOSE_TIMEOUT_S, Outbox, Pace, Refused
from metrics.store.sqlite import DiskSpace
from metrics.tls_trust import trust_context

_COMPRESSION = 1  # level 2 saves a quarter of the bytes, and takes two thirds longer
_SHAPE = re.compile(rb"((?:\\.|[^,\\ ])*)(?:\\.|[^\\ ])* ((?:\\.|[^=\\])*)", re.DOTALL)
_WRITTEN, _BAD_REQUEST, _UNAUTHORIZED, _TOO_LARGE, _UNPROCESSABLE = 204, 400, 401, 413, 422
_NO_SUCH_ROUTE = (404, 405)
_LINES_TYPE = "text/plain; charset=utf-8"
_TEXT_CHARACTERS = 500
_DROPPED = re.compile(r"dropped=(\d+)")
# Server messages that refer to lines, and never to a request.
_OF_LINES = re.compile(
    r"unable to parse|pars(e|ing) (error|failed)|partial write|type conflict|influx line \"|beyond retention|too large",
    re.IGNORECASE,
)
_TRIED = 8  # lines that are sent individually, to distinguish a bad request from bad lines
_ADVICE = {
    200: "only 204 acknowledges a write, so check what answers there, such as a proxy's login page",
    400: "check influxdb.org and influxdb.bucket, and the server's log",
    401: "check its token",
    403: "check the permissions of its token",
    404: "check its bucket, organisation and database; IACE does not create them",
}


@dataclass(frozen=True, slots=True)
class InfluxTarget:
    """Address and credentials of a bucket.

    Attributes:
        url: address of the server, such as "http://127.0.0.1:8086".
        bucket: 2.x, 3.x: the bucket or database; 1.x: "database" or "database/retention policy".
        org: the organisation; required by 2.x, ignored by the others.
        token: for 1.x "user:password", or what returns it; "" or None if the server requires none.
        database: the bucket's name in InfluxQL; "" for the same name.
        ca_file: additional CA certificates for https; "" for none.
        timeout_s: bound on one request.
        proxy, proxy_headers: the address of the HTTP proxy, "" for none, and the headers that it wants.
    """

    url: str
    bucket: str
    org: str = ""
    token: str | Callable[[], str | None] = field(default="", repr=False)
    database: str = ""
    ca_file: str = ""
    timeout_s: float = 10.0
    proxy: str = ""
    proxy_headers: Mapping[str, str] = field(default_factory=dict, repr=False)

    @property
    def name(self) -> str:
        """The server and the bucket, for messages, without credentials in the URL."""
        parts = urlsplit(self.url)
        return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}, bucket {self.bucket}"


class InfluxAwayError(StoreFailedError):
    """The server did not confirm the lines: send them again, after `retry_after_s` if it gave that."""

    def __init__(self, message: str, retry_after_s: float = 0.0) -> None:
        self.retry_after_s = retry_after_s
        super().__init__(message)


class _Refusal(NamedTuple):
    """How a server refused a batch."""

    reason: str
    by_line: Mapping[int, str]  # reasons by the index of a line, as far as they are known; the others are written
    of_lines: bool  # whether the reason blames lines; False where it may as well be the request


class _Answer(NamedTuple):
    """A server's answer to a write."""

    status: int
    body: str = ""
    retry_after_s: float = 0.0

    @property
    def lacks_route(self) -> bool:
        """Whether the route does not exist. A missing bucket has the same status, but is explained in JSON."""
        return self.status in _NO_SUCH_ROUTE and not _object(self.body)


class InfluxClient:
    """The connection to `target`; thread-safe.

    Writing goes through `influxdb-client` to the v2 route, which 1.8, 2.x, 3.x and VictoriaMetrics share. A server that
    lacks it, as 1.x before 1.8 does, gets the lines at `/write`. Reading goes to `/query` in InfluxQL, which 1.x, 2.x
    and 3.x share. Every call has a deadline. Only status 204 acknowledges a write: a login page answers 200.

    Lines that the server names are refused. Where it names none, the batch is sent again in halves until each refused
    line is known with its own reason: writing a line twice changes nothing. Similar lines are kept together, because
    they are mostly refused together.

    An error of the request rather than its lines (no permission, no organisation, too much load, a proxy's page) is not
    a refusal: it raises an exception, and the same lines can be sent later. Where an answer may mean either, some lines
    are sent alone: if the server takes none of them, it is the request.

    Servers differ. InfluxDB 1.x and 2.x name one line, or how many they dropped; 3.x names up to a hundred by their
    number, and has written the others; VictoriaMetrics refuses the whole batch in plain text. The same statuses also
    mean that the request is incomplete (no organisation, no database, a buffer that is full), which is no fault of any
    line.

    Raises:
        StoreFailedError: the URL is not http or https.
    """

    def __init__(self, target: InfluxTarget) -> None:
        self.target = target
        if urlsplit(target.url).scheme not in {"http", "https"}:
            raise StoreFailedError(f"{target.name}: the URL must begin with http:// or https://")
        self._trust = trust_context(cafile=target.ca_file or None)
        self._client = InfluxDBClient(
            target.url,
            "",
            org=target.org,
            timeout=round(target.timeout_s * 1000),
            ssl_context=self._trust,
            proxy=target.proxy or None,
            proxy_headers=dict(target.proxy_headers),
        )
        self._writing = WriteService(self._client.api_client)  # type: ignore[no-untyped-call] # the client has few types
        self._pool: urllib3.PoolManager = self._client.api_client.rest_client.pool_manager
        self._routes = (self._write_v2, self._write_v1)  # the one that answered last comes first

    def send(self, lines: Sequence[bytes]) -> list[Refused]:
        """Write lines; return those that the server refused, each with its reason.

        Raises:
            InfluxAwayError: the server did not confirm that it has the lines.
        """
        refused: list[Refused] = []
        pending = [lines] if lines else []
        request_is_good = False
        while pending:
            suspects = pending.pop()
            refusal = self._post(suspects)
            if refusal is not None and not refusal.of_lines and not request_is_good:
                self._require_good_request(suspects, refusal)
            request_is_good = True
            if refusal is None:
                continue
            if refusal.by_line:
                refused.extend(Refused(suspects[index], reason) for index, reason in refusal.by_line.items())
                rest = [line for index, line in enumerate(suspects) if index not in refusal.by_line]
                pending += [rest] if rest else []  # the server may have named only some
            else:
                suspects, half = sorted(suspects, key=_shape), len(suspects) // 2
                pending += [suspects[:half], suspects[half:]]
        return refused

    def query(self, statement: str) -> list[dict[str, Any]]:
        """Run one InfluxQL statement that reads, and return its series, times in nanoseconds.

        Raises:
            StoreFailedError: the answer is an error, incomplete, or did not arrive in time.
        """
        database, _, policy = self.target.bucket.partition("/")
        # 1.x cuts what is not asked for in chunks, and 1.6 calls complete answers partial.
        arguments = {"db": self.target.database or database, "q": statement, "epoch": "ns", "chunked": "true"}
        if policy:
            arguments["rp"] = policy
        status, body = self._ask(arguments)
        series: list[dict[str, Any]] = []
        partial = False
        try:
            for answer in map(json.loads, body.strip().split(b"\n")):  # a chunk a line
                (result,) = answer["results"] if status < _BAD_REQUEST else [answer]
                if error := result.get("error") or result.get("message"):
                    raise StoreFailedError(f"{self.target.name} cannot be read: {error}{_advice(status)}")
                parts = result.get("series", [])
                partial = any(part.get("partial") for part in [result, *parts])
                series += parts
        except ValueError, LookupError, TypeError, AttributeError, RecursionError:
            raise self._unreadable(status) from None
        if status >= _BAD_REQUEST:
            raise StoreFailedError(f"{self.target.name} cannot be read: status {status}{_advice(status)}")
        if any(part.get("name") == "databases" for part in series):
            raise self._unreadable(status)  # VictoriaMetrics answers every statement with a list of databases
        if partial:  # the last chunk, which should have been complete
            raise StoreFailedError(f"{self.target.name} returned only a part: raise its max-row-limit, or ask for less")
        return series

    def close(self) -> None:
        """Close all connections."""
        self._client.close()  # type: ignore[no-untyped-call] # the same
        self._pool.clear()

    def _require_good_request(self, lines: Sequence[bytes], refusal: _Refusal) -> None:
        """Raise if the server takes none of some lines that are sent alone: then it refuses the request itself."""
        some = sorted(lines, key=_shape)[:: math.ceil(len(lines) / _TRIED)]
        if all(self._post([line]) is not None for line in some):
            raise self._away(_BAD_REQUEST, refusal.reason)

    def _post(self, lines: Sequence[bytes]) -> _Refusal | None:
        """Send one request; return how the server refused its lines, None if it has them all."""
        body = zlib_ng.compress(b"\n".join(lines), _COMPRESSION, wbits=31)  # 31 selects gzip
        answer = self._write(body)
        if answer.status == _WRITTEN:
            return None
        reason = _said(answer.body)
        if answer.status not in (_BAD_REQUEST, _TOO_LARGE, _UNPROCESSABLE):
            raise self._away(answer.status, reason, answer.retry_after_s)
        reason = "it is too large for the server" if answer.status == _TOO_LARGE else reason
        return _refusal(reason, answer.body, len(lines))

    def _write(self, body: bytes) -> _Answer:
        """Send compressed lines to the route that the server has, which may change with an upgrade."""
        usual, other = self._routes
        answer = usual(body)
        if not answer.lacks_route:
            return answer
        answer = other(body)
        if answer.lacks_route:
            raise InfluxAwayError(
                f"{self.target.name} has neither /api/v2/write nor /write (status {answer.status}): "
                "check that influxdb.url is the address of InfluxDB, without the path of a route"
            )
        self._routes = other, usual
        return answer

    def _write_v2(self, body: bytes) -> _Answer:
        self._client.api_client.default_headers.update(self._authorization())
        try:
            _, status, _ = self._writing.post_write_with_http_info(  # type: ignore[no-untyped-call] # the same
                org=self.target.org,
                bucket=self.target.bucket,
                body=body,
                content_encoding="gzip",
                content_type=_LINES_TYPE,
                precision=WritePrecision.NS,
            )
        except ApiException as error:
            if not error.status:
                raise self._silent(error.reason) from error
            return _Answer(int(error.status), error.body or "", _retry_after_s(error.headers or {}))
        except (HTTPError, ValueError) as error:  # the client decodes every answer as UTF-8
            raise self._silent(error) from error
        return _Answer(status)

    def _write_v1(self, body: bytes) -> _Answer:
        database, _, policy = self.target.bucket.partition("/")
        arguments = {"db": database, "precision": "ns"} | ({"rp": policy} if policy else {})
        headers = {"Content-Encoding": "gzip", "Content-Type": _LINES_TYPE, **self._authorization(basic=True)}
        response = self._request("POST", "write", arguments, headers, body)
        return _Answer(response.status, response.data.decode(errors="replace"), _retry_after_s(response.headers))

    def _authorization(self, *, basic: bool = False) -> dict[str, str]:
        """The header with the token; "user:password" as `basic` authentication, which 1.x needs before 1.8."""
        if self.target.ca_file:
            with suppress(OSError):  # it may be gone for a moment; the authorities from before stay
                self._trust.load_verify_locations(self.target.ca_file)  # they may have been renewed
        token = self.target.token() if callable(self.target.token) else self.target.token
        if basic and token and ":" in token:
            return {"Authorization": f"Basic {base64.b64encode(token.encode()).decode()}"}
        return {"Authorization": f"Token {token}"} if token else {}

    def _away(self, status: int, reason: str, retry_after_s: float = 0.0) -> InfluxAwayError:
        message = f"{self.target.name} answers with status {status}: {reason or 'no reason given'}{_advice(status)}"
        return InfluxAwayError(message, retry_after_s)

    def _ask(self, arguments: Mapping[str, str]) -> tuple[int, bytes]:
        """Status and body of the answer to a query."""
        headers = self._authorization()
        response = self._request("GET", "query", arguments, headers)
        if response.status == _UNAUTHORIZED and (basic := self._authorization(basic=True)) != headers:
            response = self._request("GET", "query", arguments, basic)
        return response.status, response.data

    def _request(
        self,
        method: str,
        route: str,
        arguments: Mapping[str, str],
        headers: Mapping[str, str],
        body: bytes | None = None,
    ) -> urllib3.BaseHTTPResponse:
        url = f"{self.target.url.rstrip('/')}/{route}?{urlencode(arguments)}"
        timeout = urllib3.Timeout(total=self.target.timeout_s)
        try:
            return self._pool.request(method, url, body=body, headers=headers, timeout=timeout)
        except HTTPError as error:
            raise self._silent(error) from error

    def _silent(self, error: object) -> InfluxAwayError:
        return InfluxAwayError(f"{self.target.name} does not answer: {_plain(error)}")

    def _unreadable(self, status: int) -> StoreFailedError:
        return StoreFailedError(
            f"{self.target.name} answers InfluxQL with status {status} and no usable data{_advice(status)}; "
            "VictoriaMetrics, for one, has no InfluxQL"
        )


def _refusal(reason: str, body: str, count: int) -> _Refusal:
    """What a server's answer says of a batch of `count` lines."""
    data = _object(body).get("data")
    by_line = {
        line_error["line_number"] - 1: str(line_error.get("error_message") or reason)
        for line_error in (data if isinstance(data, list) else [])
        if isinstance(line_error, dict) and line_error.get("line_number") in range(1, count + 1)
    }
    of_lines = bool(by_line or _OF_LINES.search(reason))
    dropped = _DROPPED.search(reason)
    if not by_line and (count == 1 or (dropped and int(dropped[1]) == count)):
        by_line = dict.fromkeys(range(count), reason or "no reason given")
    return _Refusal(reason, by_line, of_lines)


def _said(body: str) -> str:
    """The reason in a server's answer, in JSON or plain text; "" for a page, which a proxy sent."""
    answer = _object(body)
    if answer:
        return str(answer.get("error") or answer.get("message") or "")
    return "" if body.lstrip()[:1] in {"<", "{", "["} else body.strip()[:_TEXT_CHARACTERS]


def _object(body: str) -> dict[str, Any]:
    try:
        answer = json.loads(body)
    except ValueError, RecursionError:
        return {}
    return answer if isinstance(answer, dict) else {}


def _shape(line: bytes) -> tuple[bytes, ...]:
    """Measurement and first field: lines that agree in them are mostly refused for the same reason."""
    match = _SHAPE.match(line)
    return match.groups() if match else (line,)


def _retry_after_s(headers: Mapping[str, str]) -> float:
    value = headers.get("Retry-After", "")
    return float(value) if value.isdecimal() else 0.0


def _advice(status: int) -> str:
    return f": {_ADVICE[status]}" if status in _ADVICE else ""


def _plain(error: object) -> str:
    """The error in words, without the objects' addresses that urllib3 writes into it."""
    return re.sub(r"<[^>]*>(, |: )?|\bHTTPConnectionPool\([^)]*\): ", "", str(error))


SERIES_TAGS = {KPI: "", PARAMETER: "", NODE: "node", OTHER: "series"}  # the tag that identifies a series, if any


# Queries over all times are repeated for recent ones if the server limits the range, as 3.x Core does.
_SPAN = "\0"  # in a statement: where the bound goes; no name contains it
_SPANS = ("", " AND time >= now() - 71h", " AND time >= now() - 24h")
_TOO_WIDE = re.compile(r"time range|file limit", re.IGNORECASE)  # the wording differs between versions


class InfluxHistory:
    """Reads the series of `plant` from `client`'s bucket; a `Reader`.

    Every method raises `StoreFailedError` where the server does not answer, or answers with an error.

    A read covers one plant and all its runs. 2.x answers InfluxQL if the bucket has a DBRP mapping; 3.x cannot delete.
    VictoriaMetrics has no InfluxQL. Left out: writing, and caching of reads.
    """

    def __init__(self, client: InfluxClient, plant: str) -> None:
        self._client = client
        self._plant = plant

    def range(self, series: str, start_ns: int, end_ns: int) -> list[Sample]:
        """The samples of a series in time order; empty for an unknown series."""
        return self._samples(series, "{field}", start_ns, end_ns)

    def aggregate(self, series: str, start_ns: int, end_ns: int, step_ns: int, aggregate: Aggregate) -> list[Sample]:
        """One sample for each step that has any, at the step's start; steps are counted from `start_ns`.

        Raises:
            ValueError: `step_ns` is not positive.
        """
        if step_ns <= 0:
            raise ValueError(f"step_ns must be positive, not {step_ns}")
        # InfluxQL calls the aggregates as we do.
        steps = f" GROUP BY time({step_ns}ns, {start_ns % step_ns}ns) fill(none)"
        return self._samples(series, f"{aggregate.value}({{field}})", start_ns, end_ns, steps)

    def latest(self, series: str) -> Sample | None:
        """The newest sample, None for an unknown series."""
        newest = self._samples(series, "{field}", -(2**63), 2**63, f"{_SPAN} ORDER BY time DESC LIMIT 1")
        return newest[0] if newest else None

    def series(self, prefix: str = "") -> tuple[str, ...]:
        """The names of all series that have samples and begin with `prefix`, sorted."""
        names = (name for measurement in SERIES_TAGS for name in self._names(measurement))
        return tuple(sorted(name for name in names if name.startswith(prefix)))

    def plants(self) -> tuple[str, ...]:
        """The names of all plants with data in the bucket, sorted."""
        # Without a time, InfluxDB 3 covers only the last day.
        rows = self._rows(f'SHOW TAG VALUES WITH KEY = "plant" WHERE time >= 0{_SPAN}')
        return tuple(sorted({decode_name(value) for _, value in rows}))

    def _samples(self, series: str, selection: str, start_ns: int, end_ns: int, end: str = "") -> list[Sample]:
        location = place(series)
        tags = dict([location.tag]) if location.tag is not None else {}
        condition = self._where(tags, start_ns, end_ns)
        if not condition:
            return []
        source = f"{_identifier(location.measurement)} WHERE {condition}{end}"
        rows = self._rows(f"SELECT {selection.format(field=_identifier(location.field))} FROM {source}")  # noqa: S608 - escaped
        return [Sample(at_ns, float(value)) for at_ns, value in rows if value is not None]

    def _names(self, measurement: str) -> Iterator[str]:
        tag = SERIES_TAGS[measurement]
        grouped = f" GROUP BY {_identifier(tag)}" if tag else ""
        source = f'{_identifier(measurement)} WHERE "plant" = {_literal(self._plant)}{_SPAN}{grouped}'
        for part in self._parts(f"SELECT last(*) FROM {source}"):  # noqa: S608 - escaped
            value = decode_name(part.get("tags", {}).get(tag, ""))
            for column, newest in zip(part["columns"][1:], part["values"][0][1:], strict=True):
                if isinstance(newest, int | float):  # texts are no samples
                    yield series_name(measurement, value, decode_name(column.removeprefix("last_")))

    def _rows(self, statement: str) -> list[Any]:
        return [row for part in self._parts(statement) for row in part["values"]]

    def _parts(self, statement: str, spans: Sequence[str] = _SPANS) -> list[dict[str, Any]]:
        try:
            return self._client.query(statement.replace(_SPAN, spans[0]))
        except StoreFailedError as error:
            if len(spans) == 1 or _SPAN not in statement or not _TOO_WIDE.search(str(error)):
                raise
            return self._parts(statement, spans[1:])

    def _where(self, tags: Mapping[str, str], start_ns: int, end_ns: int) -> str:
        """The condition for these tags and times; "" if the interval is empty."""
        first, last = max(start_ns, TIME_MIN_NS), min(end_ns - 1, TIME_MAX_NS)
        if first > last:
            return ""
        tags_ = {"plant": self._plant, **tags}
        conditions = [f"{_identifier(name)} = {_literal(value)}" for name, value in tags_.items()]
        return " AND ".join([*conditions, f"time >= {first}", f"time <= {last}"])


def _identifier(name: str) -> str:
    return '"' + encode_name(name).replace("\\", "\\\\").replace('"', '\\"') + '"'


def _literal(text: str) -> str:
    return "'" + encode_name(text).replace("\\", "\\\\").replace("'", "\\'") + "'"


class InfluxStore(Outbox):
    """Writes into the bucket of `target`, through a queue on disk: "written" by a method means queued.

    Points of another or an earlier process that are in the queue are sent first, and count as produced. The methods
    that write are for use by one thread.

    Args:
        target: the server and the bucket, which must exist.
        directory: for the waiting and the refused lines; created where it is missing, one process at a time.
        plant: tag of all points.
        run: tag of the series that concern the whole plant.
        cluster_of: the cluster of a node, for its tag.
        spool_bytes_max: limit of the queue; the oldest points are dropped first.
        pace: batches, delays and back-off.
        space: returns whether the queue may grow.

    Raises:
        StoreFailedError: the directory cannot be used, or the URL is invalid. An unavailable server is no error.
        NotPermittedError: the operating system forbids it.
    """

    def __init__(
        self,
        target: InfluxTarget,
        directory: Path,
        *,
        plant: str,
        run: str,
        cluster_of: Callable[[str], str] = lambda _: "",
        spool_bytes_max: int = BYTES_MAX,
        pace: Pace | None = None,
        space: DiskSpace | None = None,
    ) -> None:
        self._lines = LineWriter(plant, run, cluster_of)
        self._client = InfluxClient(target)
        super().__init__(directory, self._client.send, pace, bytes_max=spool_bytes_max, space=space)

    def write(self, points: Iterable[Point]) -> None:
        """Queue points without waiting."""
        self.put(*self._lines.points(points))

    def write_nodes(
        self, signals: Mapping[str, ArrayLike], nodes: Iterable[str], status: Iterable[str], at_ns: int
    ) -> None:
        """Queue one point for each node, with all its signals and its status; see `LineWriter.nodes`."""
        self.put(*self._lines.nodes(signals, nodes, status, at_ns))

    def write_event(self, *, kind: str, state: str, text: str, seq: int, at_ns: int) -> None:
        """Queue an event; `seq` is its number in the journal, `at_ns` its time in nanoseconds UTC."""
        self.put(*self._lines.event(kind=kind, state=state, text=text, seq=seq, at_ns=at_ns))

    def close(self, timeout_s: float = CLOSE_TIMEOUT_S) -> None:
        """Send what can be sent within `timeout_s`, and leave the rest on disk for the next start."""
        super().close(timeout_s)
        self._client.close()
