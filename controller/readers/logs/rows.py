"""Turns the fields of lines into rows of requests: what each try was, where it went, and how it ended."""

import re
from dataclasses import dataclass, field
from datetime import UTC
from functools import cached_property
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from controller.readers.logs import odd_lines, servers
from controller.readers.logs.clients import Clients
from controller.readers.logs.error_pages import UNKNOWN_SERVICE, ErrorPages, was_elsewhere
from controller.readers.logs.formats import TABLE, LogOptions, Recognised
from controller.readers.logs.layouts import Cut, Field, Piece, by_name
from controller.readers.logs.outcomes import (
    BAD_GATEWAY,
    ERRORS,
    GRPC_UNKNOWN,
    NO_REQUEST,
    NOT_LOGGED,
    REJECTIONS,
    Mark,
    Outcomes,
    Statuses,
    status_of_grpc,
)
from controller.readers.logs.requests import NO_SERVER, UNKNOWN_ROUTE, Names, Outcome, Timing
from controller.readers.logs.routes import Routes
from controller.readers.logs.servers import BothSides, Kind, Places
from controller.readers.logs.spans import Converter, Flags, Floats, Hashes, Indices, Spans, combined, keys_from
from controller.readers.logs.subrequests import Subrequests
from controller.readers.logs.timing import LongLivedRoutes, RecentDurations
from controller.readers.logs.tries import (
    Columns,
    Fields,
    listed_tries,
    retries_in,
    taken,
    with_counted_retries,
    with_own_answers,
)
from controller.readers.logs.values import BAD_STATUS, MS_IN_UNIT, NO_STATUS, Durations, Times, status_in
from metrics.fleet.requests.table import UPGRADED
from metrics.probe_hint import HOST_PATTERN

UNIX_EPOCH_DAYS = 25_569  # in a spreadsheet
OK = 200

_OF_TRY = ("server", "server_status", "server_time", "received_bytes")  # nginx lists these
_ERROR_PAGE = re.compile(TABLE["words"]["error_pages"])
_GRPC_PATH = re.compile(TABLE["words"]["grpc_paths"])


@dataclass
class Numbering:
    """The numbers of services, servers and routes, and what is known of them. All formats of one log share it."""

    names: Names
    places: Places
    routes: Routes
    client_keys: Hashes = field(default_factory=lambda: keys_from(b""))
    error_pages: ErrorPages = field(default_factory=ErrorPages)
    long_lived: LongLivedRoutes = field(default_factory=LongLivedRoutes)

    @cached_property
    def both_sides(self) -> BothSides:
        """Only a mesh needs it."""
        return BothSides()

    @cached_property
    def recent_durations(self) -> RecentDurations:
        """Only a format that hides retries needs it."""
        return RecentDurations()


HOSTS_SAMPLED = 64  # lines of each block


class Rows(NamedTuple):
    """What a reader made of some lines."""

    is_unread: Flags  # for each line
    columns: Columns  # "line" is an index into the lines
    pieces: list[Piece]
    ignored: int = 0
    duplicates: int = 0
    too_many: int = 0  # lines with a server beyond the limit
    repeats_s: Floats | None = None  # for each line, as in `Times.repeats_s`


class _Tries(NamedTuple):
    """The tries that some lines name."""

    fields: Fields  # those of `_OF_TRY`
    line: Indices | slice  # of each; a slice if each line has one
    is_retried: Flags
    is_redirected: Flags

    def spans(self, spans: Spans) -> Spans:
        """A field of the lines, with a row for each try."""
        return spans if isinstance(self.line, slice) else spans.take(self.line)


class LineReader:
    """Reads the lines of one layout."""

    def __init__(self, recognised: Recognised, numbering: Numbering, options: LogOptions) -> None:
        self.layout = recognised.layout
        self.format = recognised.format(options.destination)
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
        self._clients = Clients(options.proxies, appends_client=self._dialect.appends_client)
        self._outcomes = Outcomes(self._dialect)
        self._subrequests = Subrequests(self._dialect.subrequest_flag) if self._dialect.subrequest_flag else None
        # These must not refer to the reader: in a cycle, its large tables would wait for a garbage collection.
        self._statuses = Converter(status_in, np.int16)
        self._server_statuses = Converter(lambda text: status_in(re.split(", | : ", text)[0]), np.int16)
        self._grpc_statuses = Converter(status_of_grpc, np.int16)
        other_events = re.compile(self._dialect.other_events or "(?!)")
        self._is_other_event = Converter(lambda text: bool(other_events.fullmatch(text)), bool)
        self._is_error_page = Converter(lambda text: bool(_ERROR_PAGE.search(text)), bool)
        self._is_grpc_path = Converter(lambda text: bool(_GRPC_PATH.match(text)), bool)
        self._retries = Converter(retries_in, np.int16)
        self._bytes = Durations("ms")  # plain numbers, NaN for none
        self._durations = {
            field.name: Durations(field.unit, has_thousands=field in recognised.with_thousands)
            for field in self.layout.fields
            if field.unit in MS_IN_UNIT
        }

    def read(self, lines: Spans) -> Rows:
        """The rows of those lines that fit."""
        return self._rows(odd_lines.without_forged(self.layout, lines, self.layout.cut(lines)))

    def read_odd(self, lines: Spans) -> Rows:
        """The rows of lines that `read` has left, since a client's text in them looks like the end of a field."""
        return self._rows(odd_lines.cut(self.layout, lines))

    def _rows(self, cut: Cut) -> Rows:
        fits, pieces = cut
        if not fits.any():
            return Rows(~fits, {}, [])
        fields = {
            name: piece.spans for name, piece in by_name(pieces).items() if name not in {"_", "any", "agent", "list"}
        }
        line = np.flatnonzero(fits)
        fields = fields if fits.all() else taken(fields, line)
        stamps = fields["time" if "time" in fields else "start"]
        stamps_s = self._times(stamps)
        repeats_s = None
        if (of_stamps_s := self._times.repeats_s(stamps, stamps_s)) is not None:
            repeats_s = np.zeros(len(fits))
            repeats_s[line] = of_stamps_s
        if self._is_in_days:
            stamps_s = np.round((stamps_s - UNIX_EPOCH_DAYS) * 86_400, 3)
        status = np.full(len(line), NOT_LOGGED, np.int16)
        is_valid = ~np.isnan(stamps_s)
        if "status" in fields:
            status = self._statuses(fields["status"])
            is_valid &= (status != BAD_STATUS) & (fields["status"].lengths > 0)
        if not is_valid.all():
            fits[line[~is_valid]] = False
            fields = taken(fields, is_valid)
            line = line[is_valid]
            stamps_s = stamps_s[is_valid]
            status = status[is_valid]
        if not line.size:
            return Rows(~fits, {}, [])

        fields |= _request_parts(fields)
        tries = self._tries(fields, status)
        columns: Columns = {
            "line": line,
            "end_s": stamps_s,
            "status": status,
            "route": self._numbering.routes(fields["method"], fields["path"]),
            "client": self._clients(fields, len(line), self._numbering.client_keys),
            "retries": self._retry_counts(fields, len(line)),
        }
        columns = {name: column[tries.line] for name, column in columns.items()} | {"is_retried": tries.is_retried}
        server_ms = self._duration(tries.fields, "server_time", len(tries.is_retried))
        self._set_times(columns, fields, tries, server_ms)
        columns["size_bytes"] = self._sizes(fields, tries).astype(np.float32)
        kinds = self._set_places_and_outcomes(columns, fields, tries, server_ms)
        self._set_error_pages(columns, fields, tries, server_ms)
        self._set_refusals_of_frontends(columns, fields, tries)
        self._set_unknown_routes(columns, fields, tries)
        self._set_timing(columns, fields, tries)
        self._note_hosts(columns, fields, tries)

        kinds[(columns["outcome"] == NO_REQUEST) | self._is_no_request(fields, len(line))[tries.line]] = Kind.IGNORED
        is_duplicate = np.zeros(len(kinds), np.bool_)
        if "request_id" in fields and ((kinds == Kind.OUTBOUND.value) | (kinds == Kind.INBOUND.value)).any():
            requests = combined(fields["request_id"].hashes(), _addresses(fields).hashes())[tries.line]
            is_duplicate = self._numbering.both_sides.duplicates(requests, columns["server"], kinds)
        elif self._subrequests:
            is_duplicate = self._subrequests.duplicates(fields, columns, kinds == Kind.PLAIN.value)
        ignored, duplicates, too_many = [
            int(np.count_nonzero(mask & ~tries.is_retried))
            for mask in (kinds == Kind.IGNORED.value, is_duplicate, kinds == Kind.TOO_MANY.value)
        ]
        if not (is_kept := (kinds < Kind.IGNORED.value) & ~is_duplicate).all():
            columns = {name: column[is_kept] for name, column in columns.items()}
        columns = with_counted_retries(columns, columns.pop("retries"))
        own_status = columns.pop("own_status")
        return Rows(~fits, with_own_answers(columns, own_status), pieces, ignored, duplicates, too_many, repeats_s)

    def _duration(self, fields: Fields, name: str, count: int) -> Floats:
        if name in fields and name in self._durations:
            return self._durations[name](fields[name])
        return np.full(count, np.nan)

    def _sizes(self, fields: Fields, tries: _Tries) -> Floats:
        """The size of each answer, preferably as the server has sent it, before the balancer's compression."""
        if "received_bytes" in fields:
            return self._bytes(tries.fields["received_bytes"])
        if "sent_bytes" in fields:
            return self._bytes(fields["sent_bytes"])[tries.line]
        return np.full(len(tries.is_retried), np.nan)

    def _total_ms(self, fields: Fields, tries: _Tries, rows: Indices) -> Floats:
        """The duration of the whole request of some tries."""
        if "total_time" not in fields or not rows.size:
            return np.full(len(rows), np.nan)
        return self._duration({"total_time": tries.spans(fields["total_time"]).take(rows)}, "total_time", len(rows))

    def _retry_counts(self, fields: Fields, count: int) -> NDArray[np.int16]:
        """Failed tries that a line only counts: negative if they went to other servers than the one that it names."""
        if "attempts" in fields:
            tries_left = 1 - self._retries(fields["attempts"])
            return np.minimum(tries_left, 0).astype(np.int16)
        if "retries_elsewhere" in fields:
            return np.asarray(-self._retries(fields["retries_elsewhere"]), np.int16)
        retries = np.zeros(count, np.int16)
        if (spans := fields.get("retries")) is not None:
            rows = np.flatnonzero(~spans.text.has(spans.ends - 2, b"/0"))
            retries[rows] = self._retries(spans.take(rows))
        return retries

    def _tries(self, fields: Fields, status: Statuses) -> _Tries:
        tried = {name: fields[name] for name in _OF_TRY if name in fields}
        if "server" in fields:
            tried["server"] = _addresses(fields)
        if "server" not in fields or not self._dialect.has_lists or (listed := listed_tries(tried)) is None:
            is_redirected = np.zeros(len(status), np.bool_)
            if (details := fields.get("details")) is not None:  # Envoy logs the next try in a line of its own
                is_redirected = details.text.has(details.starts, b"internal_redirect")
            return _Tries(tried, slice(None), np.zeros(len(status), np.bool_), is_redirected)
        if listed.is_redirected.any():
            status = status[listed.line]
            server_status = (
                self._server_statuses(listed.fields["server_status"]) if "server_status" in tried else status
            )
            listed = listed.without_error_pages(status, server_status)
        return _Tries(listed.fields, listed.line, ~listed.is_last, listed.is_redirected)

    def _set_times(self, columns: Columns, fields: Fields, tries: _Tries, server_ms: Floats) -> None:
        """Set `duration_ms` and `end_s`. A duration that spans several tries belongs to none of them."""
        count = len(server_ms)
        is_only_try = ~tries.is_retried & ~np.roll(tries.is_retried, 1)
        duration_ms = server_ms.copy()
        rows = np.flatnonzero(np.isnan(server_ms) & is_only_try)
        duration_ms[rows] = self._total_ms(fields, tries, rows)
        if "time" not in fields:
            elapsed_ms = duration_ms
            if "total_time" in fields and ("server_time" in fields or not is_only_try.all()):
                elapsed_ms = self._duration(fields, "total_time", count)[tries.line]
            columns["end_s"] = _ends_s(columns["end_s"], np.fmax(elapsed_ms, 0) / 1000)
        if isinstance(tries.line, np.ndarray):  # a try ends when the next one begins
            elapsed_ms = np.cumsum(np.fmax(server_ms, 0))
            columns["end_s"] -= (elapsed_ms[np.searchsorted(tries.line, tries.line, "right") - 1] - elapsed_ms) / 1000
        if "attempts" in fields:
            duration_ms[columns["retries"] < 0] = np.nan
        if "try_time" in fields:
            try_ms = self._duration(fields, "try_time", count)[tries.line]
            duration_ms = np.where(np.isnan(try_ms), duration_ms, try_ms)
        columns["duration_ms"] = duration_ms

    def _set_places_and_outcomes(
        self, columns: Columns, fields: Fields, tries: _Tries, server_ms: Floats
    ) -> NDArray[np.int64]:
        """Set `service`, `server`, `outcome` and `status`, and `own_status` as `with_own_answers` takes it.

        Returns the `Kind` of each try.
        """
        status = columns["status"]
        server_status = np.full(len(status), NOT_LOGGED, np.int16)
        if "server_status" in tries.fields:
            server_status = self._server_statuses(tries.fields["server_status"])
        # If no server is left, nginx writes the name of the upstream in its place, with 502 as its status.
        may_be_group = (np.where(server_status > NO_STATUS, server_status, status) == BAD_GATEWAY) & ~(server_ms > 1)
        destinations = self._numbering.places(
            self._dialect, _names(fields, tries), may_be_group & self._dialect.has_lists
        )
        server = destinations["server"].copy()
        is_replaced = (server_status >= ERRORS) & (status >= OK) & (status < REJECTIONS) & ~tries.is_retried
        is_replaced &= (server != NO_SERVER) & self._dialect.has_lists
        columns["own_status"] = status * is_replaced
        columns["is_retried"] = tries.is_retried | is_replaced

        marks = self._marks(fields, tries, server_ms)
        marks[columns["is_retried"]] |= np.uint8(Mark.RETRIED)
        if self.format.names_servers:
            marks[server == NO_SERVER] |= np.uint8(Mark.NO_SERVER)
        flags = tries.spans(fields["flags"]) if "flags" in fields else None
        endings = self._outcomes(status, server_status, flags, marks)
        outcome = endings["outcome"].copy()
        server[(outcome == Outcome.REFUSED.value) | (outcome == Outcome.LOCAL.value)] = NO_SERVER
        columns.update(
            service=destinations["service"].copy(), server=server, outcome=outcome, status=endings["status"].copy()
        )
        self._set_grpc_statuses(columns, fields, tries)
        if "details" in fields:
            columns["is_retried"] |= tries.is_redirected
        return destinations["kind"].copy()

    def _marks(self, fields: Fields, tries: _Tries, server_ms: Floats) -> NDArray[np.uint8]:
        """The marks of each try that its line shows."""
        holds = {
            Mark.NO_METHOD: fields["method"].is_missing()[tries.line],
            Mark.NO_SERVER_TIME: np.isnan(server_ms),
            Mark.ZERO_SERVER_TIME: server_ms == 0.0,
        }
        if (spans := tries.fields.get("server")) is not None:
            holds[Mark.SERVER_LEFT_OUT] = (spans.lengths == 0) & (spans.text.at(spans.starts) == ord("\n"))
        if "received_bytes" in fields and "announced_bytes" in fields:
            received = self._bytes(tries.fields["received_bytes"])
            announced = self._bytes(fields["announced_bytes"])[tries.line]
            holds[Mark.SHORT_BODY] = (received > 0) & (received < announced)
        if "uploaded_bytes" in fields and "upload_bytes" in fields:
            uploaded, announced = (self._bytes(fields[name])[tries.line] for name in ("uploaded_bytes", "upload_bytes"))
            holds[Mark.SHORT_UPLOAD] = (uploaded > 0) & (uploaded < announced)
        marks = np.zeros(len(server_ms), np.uint8)
        for mark, applies in holds.items():
            marks |= applies.view(np.uint8) * np.uint8(mark)
        return marks

    def _set_grpc_statuses(self, columns: Columns, fields: Fields, tries: _Tries) -> None:
        """Give each failed call of gRPC, which has the status 200, that of an error or a rejection."""
        for spans in (tries.spans(fields[name]) for name in ("grpc_status", "grpc_trailer") if name in fields):
            rows = np.flatnonzero(~spans.is_missing())
            rows = rows[(columns["status"][rows] == OK) & (columns["outcome"][rows] == Outcome.ANSWERED.value)]
            if not (rows := rows[~columns["is_retried"][rows]]).size:
                continue
            status = self._grpc_statuses(spans.take(rows))
            # Some versions of Envoy write UNKNOWN for each request that is no call.
            if (unknown := np.flatnonzero(status == GRPC_UNKNOWN)).size:
                status[unknown] = ERRORS * self._is_grpc_path(tries.spans(fields["path"]).take(rows[unknown]))
            columns["status"][rows] = np.where(status > NO_STATUS, status, OK)

    def _set_error_pages(self, columns: Columns, fields: Fields, tries: _Tries, server_ms: Floats) -> None:
        """Give an error to its service, without a server, if the line names the server of the error page."""
        if "router" not in fields:
            return
        status = columns["status"]
        is_good = (columns["outcome"] == Outcome.ANSWERED.value) & (status < REJECTIONS)
        routers = tries.spans(fields["router"])
        failed = self._numbering.error_pages.failed_services(routers, columns["service"], status, is_good)
        rows = np.flatnonzero((failed != UNKNOWN_SERVICE) & (columns["server"] != NO_SERVER))
        rows = rows[was_elsewhere(self._total_ms(fields, tries, rows), server_ms[rows])]
        columns["service"][rows] = failed[rows]
        columns["server"][rows] = NO_SERVER
        columns["duration_ms"][rows] = np.nan
        columns["outcome"][rows] = np.where(status[rows] >= ERRORS, Outcome.FAILED, Outcome.LOCAL)

    def _set_refusals_of_frontends(self, columns: Columns, fields: Fields, tries: _Tries) -> None:
        """Leave a request without a service if a frontend refused it, as in a tarpit, and logged itself as that."""
        rows = np.flatnonzero(columns["outcome"] == Outcome.REFUSED.value)
        if not rows.size or not fields.keys() >= {"frontend", "service"}:
            return
        frontends, services = (tries.spans(fields[name]).take(rows) for name in ("frontend", "service"))
        rows = rows[frontends.before(b"~").hashes() == services.hashes()]  # a tilde marks TLS
        with_servers = list({server.service for server in self._numbering.names.servers})  # sections `listen`
        columns["service"][rows[~np.isin(columns["service"][rows], with_servers)]] = 0

    def _set_unknown_routes(self, columns: Columns, fields: Fields, tries: _Tries) -> None:
        """Forget the route where the log has the path of an internal redirect in place of the client's."""
        if "details" in fields and tries.is_redirected.any():
            columns["route"][tries.is_redirected] = self._numbering.routes.number_of(UNKNOWN_ROUTE)
        if not self.recognised.has_only_final_path:
            return
        is_unknown = tries.is_redirected.copy()
        rows = np.flatnonzero((columns["status"] >= REJECTIONS) | (columns["own_status"] > 0))
        if "service" in fields:  # a redirect to a file clears $proxy_host
            rows = rows[tries.spans(fields["service"]).take(rows).is_missing()]
            is_unknown[rows] = self._numbering.places.have_named_service(columns["server"][rows])
        if rows.size:
            is_unknown[rows] |= self._is_error_page(tries.spans(fields["path"]).take(rows))
        if is_unknown.any():
            is_unknown = np.isin(columns["line"], columns["line"][is_unknown])
            columns["route"][is_unknown] = self._numbering.routes.number_of(UNKNOWN_ROUTE)

    def _set_timing(self, columns: Columns, fields: Fields, tries: _Tries) -> None:
        """Set `timing`."""
        outcome, server, route, status = (columns[name] for name in ("outcome", "server", "route", "status"))
        is_good = (outcome == Outcome.ANSWERED.value) & (status < REJECTIONS) & (status != UPGRADED)
        lasted_ms = np.where(is_good, columns["duration_ms"], np.nan)
        broken = np.flatnonzero(outcome == Outcome.BROKEN.value)  # a timeout is the usual end of some streams
        lasted_ms[broken] = self._total_ms(fields, tries, broken)
        is_long_lived = self._numbering.long_lived(columns["end_s"], columns["service"], route, server, lasted_ms)
        timing = (is_long_lived | (status == UPGRADED)).view(np.uint8) * np.uint8(Timing.LONG_LIVED)
        if self.recognised.hides_retries:
            is_timed = (outcome == Outcome.ANSWERED.value) & (status < ERRORS) & (columns["duration_ms"] >= 0.0)
            if (rows := np.flatnonzero(is_timed & (timing == Timing.OWN.value) & (server != NO_SERVER))).size:
                is_outlier = self._numbering.recent_durations.outliers(
                    server[rows], route[rows], columns["duration_ms"][rows]
                )
                timing[rows[is_outlier]] = Timing.SHARED
        columns["timing"] = timing

    def _note_hosts(self, columns: Columns, fields: Fields, tries: _Tries) -> None:
        """Keep the host names of a few good requests, which a probe of their servers may need."""
        if "host" not in fields:
            return
        rows = np.flatnonzero((columns["status"] < REJECTIONS) & (columns["server"] != NO_SERVER))[-HOSTS_SAMPLED:]
        hosts = tries.spans(fields["host"]).take(rows).strings()
        for server, host in zip(columns["server"][rows].tolist(), hosts, strict=True):
            if re.fullmatch(HOST_PATTERN, host):
                self._numbering.names.requested_hosts[server] = host

    def _is_no_request(self, fields: Fields, count: int) -> Flags:
        """The lines that repeat a request, or are about a subrequest that nginx made for one."""
        if "event" in fields:
            return self._is_other_event(fields["event"])
        if not fields.keys() >= {"request_bytes", "server", "client"}:
            return np.zeros(count, np.bool_)
        is_subrequest = _is_zero(fields["request_bytes"]) & ~fields["server"].is_missing()
        if "request_id" in fields and "sent_bytes" in fields and (is_empty := _is_zero(fields["sent_bytes"])).any():
            # It has the ID, the client and the path of its request, whose line follows.
            requests = combined(
                combined(fields["request_id"].hashes(), fields["client"].hashes()), fields["path"].hashes()
            )
            order = np.argsort(requests, kind="stable")
            servers_named = fields["server"].hashes()[order]
            is_followed = (requests[order[1:]] == requests[order[:-1]]) & (servers_named[1:] != servers_named[:-1])
            is_subrequest[order[:-1]] |= is_followed & (is_empty & ~fields["request_id"].is_missing())[order[:-1]]
        return is_subrequest


def _is_zero(spans: Spans) -> Flags:
    return np.asarray((spans.lengths == 1) & (spans.text.at(spans.starts) == ord("0")))


def _addresses(fields: Fields) -> Spans:
    """The servers. A sidecar that reaches its own server by loopback knows the address that others use."""
    spans = fields["server"]
    if "own_address" not in fields or "service" not in fields:
        return spans
    is_own = spans.text.has(spans.starts, b"127.") & spans.text.has(fields["service"].starts, b"inbound|")
    return fields["own_address"].where(is_own, spans)


def _names(fields: Fields, tries: _Tries) -> dict[str, Spans]:
    """The fields by which `Places` finds the service and the server of each try."""
    name_fields = {name: fields[name] for name in ("service", "own_service", "server_port") if name in fields}
    if "alternative" in fields:
        name_fields["service"] = name_fields["service"].where(fields["alternative"].is_missing(), fields["alternative"])
    if "host" in fields and "server" in fields and ("service" not in fields or "own_service" in fields):
        name_fields["host"] = fields["host"]
    name_fields = {name: tries.spans(spans) for name, spans in name_fields.items()}
    if "service" in name_fields and tries.is_redirected.any():
        spans = name_fields["service"]
        name_fields["service"] = Spans(
            spans.text, spans.starts, np.where(tries.is_redirected, spans.starts, spans.ends)
        )
    if "server" in fields:
        name_fields["server"] = tries.fields["server"]
    return {name: name_fields[name] for name in servers.FIELDS if name in name_fields}


def _ends_s(starts_s: Floats, elapsed_s: Floats) -> Floats:
    """When requests ended. Where their starts are whole seconds, the order of the lines decides within a second.

    Else each second would be sorted by duration, and a slow server's requests would have no peers' beside them.
    """
    ends_s = starts_s + elapsed_s
    if starts_s[0] % 1.0 or (starts_s != np.floor(starts_s)).any():
        return ends_s
    reached_s = np.maximum.accumulate(ends_s)
    return np.where(reached_s < ends_s + 1.0, reached_s, np.ceil(ends_s))  # a table may have another order


def _request_parts(fields: Fields) -> dict[str, Spans]:
    """The fields "method" and "path"; empty if a log has none."""
    some = next(iter(fields.values()))
    nothing = Spans(some.text, some.starts, some.starts)
    if "request" not in fields:
        return {"method": fields.get("method", nothing), "path": fields.get("path", fields.get("final_path", nothing))}
    methods = fields["request"].before(b" ")
    return {"method": methods, "path": fields.get("path", fields["request"].after(methods))}
