"""Turns the fields of lines into rows of requests: what each try was, where it went, and how it ended."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC
from functools import cached_property, partial
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from controller.fleet.logs import servers
from controller.fleet.logs.formats import LogOptions, Recognised
from controller.fleet.logs.layouts import ROUNDS_MAX, Field, Piece, by_name
from controller.fleet.logs.requests import NO_SERVER, Names, Outcome
from controller.fleet.logs.routes import Routes
from controller.fleet.logs.servers import BothSides, Kind, Places
from controller.fleet.logs.spans import (
    COLON,
    COMMA,
    WORD,
    Converter,
    Flags,
    Floats,
    Hashes,
    Indices,
    Spans,
    combined,
    keys_from,
)
from controller.fleet.logs.values import BAD_STATUS, MS_IN_UNIT, NO_STATUS, Durations, Times, status_in

UNIX_EPOCH_DAYS = 25_569  # in a spreadsheet
RETRIES_MAX = 10  # rows for one request
GAVE_UP, BAD_GATEWAY, UNAVAILABLE, GATEWAY_TIMEOUT = 499, 502, 503, 504
REJECTIONS, ERRORS = 400, 500  # the first status of each

Columns = dict[str, NDArray[Any]]  # those of `Requests`
Fields = Mapping[str, Spans]

_BY_FLAGS = {"abandoned": Outcome.ABANDONED, "failed": Outcome.FAILED, "unserved": Outcome.REFUSED}


@dataclass
class Numbering:
    """The numbers of services, servers and routes, which all formats of one log share."""

    names: Names
    places: Places
    routes: Routes
    client_keys: Hashes = field(default_factory=lambda: keys_from(b""))

    @cached_property
    def both_sides(self) -> BothSides:
        """Only a mesh needs it."""
        return BothSides()


class Rows(NamedTuple):
    """What a reader made of some lines."""

    is_unread: Flags  # for each line
    columns: Columns  # "line" is an index into the lines
    pieces: list[Piece]
    ignored: int = 0
    duplicates: int = 0
    too_many: int = 0  # lines with a server beyond the limit


class LineReader:
    """Reads the lines of one layout."""

    def __init__(self, recognised: Recognised, numbering: Numbering, options: LogOptions) -> None:
        self.layout = recognised.layout
        self.format = recognised.dialect.format(self.layout.fields, options.destination)
        self.lines_read = 0
        self.recognised = recognised
        self._dialect = recognised.dialect
        self._numbering = numbering
        is_csv = getattr(self.layout, "is_table", False)  # its times are in UTC, as those of all recordings
        self._is_in_days = Field("time", "days") in self.layout.fields
        self._times = Times(
            options.timezone or (UTC if is_csv else None),
            options.other_time if is_csv or recognised.dialect.name == "table" else None,
        )
        self._statuses = Converter(status_in, np.int16)
        # These must not refer to the reader: in a cycle, its large tables would wait for a garbage collection.
        self._outcomes = Converter(partial(_outcome_of, self._dialect.outcomes), np.uint8)
        other_events = re.compile(self._dialect.other_events or "(?!)")
        self._is_other_event = Converter(lambda text: bool(other_events.fullmatch(text)), bool)
        self._retries = Converter(_retries_in, np.int16)
        self._durations = {
            field.name: Durations(field.unit, has_thousands=field in recognised.with_thousands)
            for field in self.layout.fields
            if field.unit in MS_IN_UNIT
        }

    def read(self, lines: Spans) -> Rows:
        """The rows of those lines that fit."""
        fits, pieces = self.layout.cut(lines)
        if not fits.any():
            return Rows(~fits, {}, [])
        fields = {
            name: piece.spans for name, piece in by_name(pieces).items() if name not in {"_", "any", "agent", "list"}
        }
        line = np.flatnonzero(fits)
        fields = fields if fits.all() else _taken(fields, line)
        stamps_s = self._times(fields["time" if "time" in fields else "start"])
        if self._is_in_days:
            stamps_s = np.round((stamps_s - UNIX_EPOCH_DAYS) * 86_400, 3)
        status, is_valid = np.zeros(len(line), np.int16), ~np.isnan(stamps_s)
        if "status" in fields:
            status = self._statuses(fields["status"])
            is_valid &= (status != BAD_STATUS) & (fields["status"].lengths > 0)
        if not is_valid.all():
            fits[line[~is_valid]] = False
            fields, line, stamps_s, status = (
                _taken(fields, is_valid),
                line[is_valid],
                stamps_s[is_valid],
                status[is_valid],
            )
        if not line.size:
            return Rows(~fits, {}, [])

        methods, targets = _request_parts(fields)
        columns: Columns = {
            "line": line,
            "end_s": stamps_s,
            "status": status,
            "route": self._numbering.routes(methods, targets),
            "client": _clients(fields, len(line), self._numbering.client_keys),
            "outcome": self._outcomes(fields["flags"]) if "flags" in fields else np.zeros(len(line), np.uint8),
            "is_retried": np.zeros(len(line), np.bool_),
        }
        is_other = (status == NO_STATUS) & methods.is_missing() & ("flags" in fields)  # a connection of TCP, at Envoy
        if "event" in fields:
            is_other |= self._is_other_event(fields["event"])
        columns, kinds, of_try = self._tries(columns, fields)
        if "time" not in fields:
            elapsed_ms = columns["duration_ms"]
            if "total_time" in fields and ("server_time" in fields or isinstance(of_try, np.ndarray)):
                elapsed_ms = self._duration(fields, "total_time", len(line))[of_try]
            columns["end_s"] = _ends_s(columns["end_s"], np.fmax(elapsed_ms, 0) / 1000)
        columns["retries"] = self._retry_counts(fields, len(line))[of_try]

        kinds = kinds.copy()
        kinds[is_other[of_try]] = Kind.IGNORED
        is_duplicate = np.zeros(len(kinds), np.bool_)
        if "request_id" in fields and kinds.any():
            requests = combined(fields["request_id"].hashes(), self._addresses(fields).hashes())[of_try]
            is_duplicate = self._numbering.both_sides.duplicates(requests, columns["server"], kinds)
        is_last = ~columns["is_retried"]
        counts = [
            int(np.count_nonzero(own & is_last))
            for own in (kinds == Kind.IGNORED.value, is_duplicate, kinds == Kind.TOO_MANY.value)
        ]
        if not (is_kept := (kinds < Kind.IGNORED.value) & ~is_duplicate).all():
            columns = {name: column[is_kept] for name, column in columns.items()}
        return Rows(~fits, _with_counted_retries(columns), pieces, *counts)

    def _duration(self, fields: Fields, name: str, count: int) -> Floats:
        return (
            self._durations[name](fields[name])
            if name in fields and name in self._durations
            else np.full(count, np.nan)
        )

    def _retry_counts(self, fields: Fields, count: int) -> NDArray[np.int16]:
        """Failed tries that a line only counts: negative if they went to other servers than the one that it names."""
        if "retries_elsewhere" in fields:
            return np.asarray(-self._retries(fields["retries_elsewhere"]), np.int16)
        retries = np.zeros(count, np.int16)
        if (spans := fields.get("retries")) is not None:
            rows = np.flatnonzero(~spans.text.has(spans.ends - 2, b"/0"))
            retries[rows] = self._retries(spans.take(rows))
        return retries

    @staticmethod
    def _addresses(fields: Fields) -> Spans:
        """The servers. A sidecar that reaches its own server by loopback knows the address that others use."""
        spans = fields["server"]
        if "own_address" not in fields or "service" not in fields:
            return spans
        is_own = spans.text.has(spans.starts, b"127.") & spans.text.has(fields["service"].starts, b"inbound|")
        return fields["own_address"].where(is_own, spans)

    def _tries(self, columns: Columns, fields: Fields) -> tuple[Columns, NDArray[np.int64], Indices | slice]:
        """The columns with a row for each try that a line names, the `Kind` of each, and the row that it comes from."""
        tried = {name: fields[name] for name in ("server", "server_status", "server_time") if name in fields}
        named = {name: fields[name] for name in ("service", "own_service") if name in fields}
        if "alternative" in fields:
            named["service"] = named["service"].where(fields["alternative"].is_missing(), fields["alternative"])
        if "host" in fields and "server" in fields and ("service" not in fields or "own_service" in fields):
            named["host"] = fields["host"]
        of_try: Indices | slice = slice(None)
        if "server" in fields:
            tried["server"] = self._addresses(fields)
            if self._dialect.has_lists and (split := _split_tries(tried)) is not None:
                tried, of_try = split
                columns, named = {name: column[of_try] for name, column in columns.items()}, _taken(named, of_try)
                columns["is_retried"] = np.append(of_try[1:] == of_try[:-1], False)
            named["server"] = tried["server"]

        count = len(columns["line"])
        own_status = self._statuses(tried["server_status"]) if "server_status" in tried else None
        own_ms = self._duration(tried, "server_time", count)
        columns["duration_ms"] = own_ms.copy()
        if "total_time" in fields and (rows := np.flatnonzero(np.isnan(own_ms) & ~columns["is_retried"])).size:
            totals = {"total_time": fields["total_time"].take(rows if isinstance(of_try, slice) else of_try[rows])}
            columns["duration_ms"][rows] = self._duration(totals, "total_time", len(rows))
        if isinstance(of_try, np.ndarray):  # a try ends when the next one begins
            elapsed_ms = np.cumsum(np.fmax(own_ms, 0))
            columns["end_s"] -= (elapsed_ms[np.searchsorted(of_try, of_try, "right") - 1] - elapsed_ms) / 1000
        may_be_group = (
            (columns["status"] == BAD_GATEWAY) & ~columns["is_retried"] & ~(own_ms > 1) & self._dialect.has_lists
        )
        places = self._numbering.places(
            self._dialect, {n: named[n] for n in servers.FIELDS if n in named}, may_be_group
        )
        columns["service"], columns["server"] = places["service"].copy(), places["server"].copy()
        self._decide_outcomes(columns, own_status, has_status="status" in fields)
        return columns, places["kind"], of_try

    def _decide_outcomes(self, columns: Columns, own_status: NDArray[np.int16] | None, *, has_status: bool) -> None:
        """Set `outcome` and `status` by the flags, the balancer's status and that of the server."""
        status, is_retried = columns["status"], columns["is_retried"]
        # Flags may also tell how the transfer of a valid answer ended.
        outcome = columns["outcome"] * ((status == NO_STATUS) | (status >= REJECTIONS))
        is_abandoned = (status == GAVE_UP) | (status == self._dialect.abandoned_status)
        is_abandoned |= outcome == Outcome.ABANDONED.value
        is_failed = (outcome == Outcome.FAILED.value) | ((status == NO_STATUS) & has_status)
        is_unserved = (outcome == Outcome.REFUSED.value) | (
            (columns["server"] == NO_SERVER) & self.format.names_servers
        )
        if own_status is not None:
            is_failed |= (own_status <= NO_STATUS) & (status >= ERRORS)
            status = np.where(own_status > NO_STATUS, own_status, status)
        if is_retried.any():
            if own_status is None:
                is_failed |= is_retried
            else:  # nginx notes its own 502 and 504 for a server that gave no answer
                is_silent = (own_status <= NO_STATUS) | (own_status == BAD_GATEWAY) | (own_status == GATEWAY_TIMEOUT)
                is_failed = np.where(is_retried, is_silent, is_failed)
            is_abandoned &= ~is_retried
        outcome = is_failed.astype(np.uint8)
        status[is_failed & (status < ERRORS) & ~is_unserved] = BAD_GATEWAY
        if is_unserved.any():
            outcome[is_unserved] = np.where(status[is_unserved] >= ERRORS, Outcome.REFUSED, Outcome.LOCAL)
            columns["server"][is_unserved] = NO_SERVER
        outcome[is_abandoned], status[is_abandoned] = Outcome.ABANDONED, GAVE_UP
        columns["outcome"], columns["status"] = outcome, status


def _outcome_of(patterns: Mapping[str, str], flags: str) -> int:
    return next((_BY_FLAGS[name] for name in patterns if re.search(patterns[name], flags)), Outcome.ANSWERED)


def _ends_s(starts_s: Floats, elapsed_s: Floats) -> Floats:
    """When requests ended. Where their starts are whole seconds, the order of the lines decides within a second.

    Else each second would be sorted by duration, and a slow server's requests would have no peers' beside them.
    """
    ends_s = starts_s + elapsed_s
    if starts_s[0] % 1.0 or (starts_s != np.floor(starts_s)).any():
        return ends_s
    reached_s = np.maximum.accumulate(ends_s)
    return np.where(reached_s < ends_s + 1.0, reached_s, np.ceil(ends_s))  # a table may have another order


def _taken(fields: Fields, rows: Indices | Flags) -> dict[str, Spans]:
    return {name: spans.take(rows) for name, spans in fields.items()}


def _request_parts(fields: Fields) -> tuple[Spans, Spans]:
    """The methods and the targets; empty if a log has none."""
    some = next(iter(fields.values()))
    nothing = Spans(some.text, some.starts, some.starts)
    if "request" not in fields:
        return fields.get("method", nothing), fields.get("path", nothing)
    methods = fields["request"].before(b" ")
    return methods, fields.get("path", fields["request"].after(methods))


def _clients(fields: Fields, count: int, keys: Hashes) -> Hashes:
    """The hash of each client's address without its port; behind another proxy, of the first forwarded one."""
    hashes = np.zeros(count, np.uint64)
    if (spans := fields.get("client")) is not None:
        # An address of IPv6 without a port loses its last group, which is as good a name for one client.
        is_colon = spans.text.windows(spans.ends - WORD, WORD) == COLON
        ends = spans.ends
        if is_colon.any():
            bits = np.packbits(is_colon.ravel())  # the last byte has the lowest one
            behind = np.bitwise_count(~bits & (bits - np.uint8(1))) % np.uint8(WORD)  # 0 without a colon
            ends = ends - (behind + 1) * ((behind > 0) & (behind < spans.lengths - 2))
        hashes = Spans(spans.text, spans.starts, ends).hashes(keys) * ~spans.is_missing()
    if (spans := fields.get("forwarded")) is not None and (rows := np.flatnonzero(~spans.is_missing())).size:
        hashes[rows] = spans.take(rows).before(b",").hashes(keys)
    return hashes


def _split_tries(lists: Fields) -> tuple[dict[str, Spans], Indices] | None:
    """The single values of nginx' lists, and the row of each; None if no row has several."""
    rows, rest = np.arange(len(lists["server"])), dict(lists)
    parts: list[tuple[Indices, Fields]] = []
    for _ in range(ROUNDS_MAX):
        has_more = rest["server"].before(b" ").ends < rest["server"].ends
        more = np.flatnonzero(has_more)
        if not parts and not more.size:
            return None
        firsts = {}
        for name, spans in rest.items():
            own = spans.take(more)
            first = own.before(b" ")
            is_comma = own.text.bytes.take(first.ends - 1) == COMMA  # else " : " follows, after an internal redirect
            ends = spans.ends.copy()
            ends[more] = np.maximum(first.ends - is_comma, first.starts)
            firsts[name], rest[name] = Spans(own.text, spans.starts, ends), own.after(first, np.where(is_comma, 1, 3))
        parts.append((rows, firsts))
        if not (rows := rows[more]).size:
            break
    of_try = np.concatenate([own for own, _ in parts])
    order = np.argsort(of_try, kind="stable")

    def joined(name: str) -> Spans:
        starts, ends = zip(*((own[name].starts, own[name].ends) for _, own in parts), strict=True)
        return Spans(lists[name].text, np.concatenate(starts)[order], np.concatenate(ends)[order])

    return {name: joined(name) for name in lists}, of_try[order]


def _retries_in(text: str) -> int:
    """The last of HAProxy's counts; it has a plus if the request went on to another server."""
    match = re.search(r"(\+?)(\d{1,4})$", text)
    return 0 if match is None else min(int(match[2]), RETRIES_MAX) * (-1 if match[1] else 1)


def _with_counted_retries(columns: Columns) -> Columns:
    """With a row for each failed try that a line only counts."""
    retries = columns.pop("retries")
    if not retries.any():
        return columns
    of_try = np.repeat(np.arange(len(retries)), np.abs(retries) + 1)
    columns = {name: column[of_try] for name, column in columns.items()}
    is_added = np.append(of_try[1:] == of_try[:-1], False)
    columns["server"][is_added & (retries[of_try] < 0)] = NO_SERVER
    for name, value in (
        ("is_retried", True),
        ("outcome", Outcome.FAILED),
        ("status", UNAVAILABLE),
        ("duration_ms", np.nan),
    ):
        columns[name][is_added] = value
    return columns
