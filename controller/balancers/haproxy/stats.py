"""Reads the counters of each server from HAProxy.

A single command, `show info;show stat`, returns all counters, and takes HAProxy 5 ms for 1,000 servers. If several
balancers share the work, they are read in turn and their counts are added up.

In a backend with `mode tcp` HAProxy sees connections but no requests, see `connections.py`. Long polls and
slow uploads are left out, see `long_waits.py`.

If a backend selects servers by the content of requests, one of them may get all requests for a page that fails. That
would not be the server's fault, so IACE only watches the servers of such a backend.

After a reload the counters begin at 0. In HAProxy 3, those of each server or backend with a `guid` begin at the values
in a `stats-file` or `shm-stats-file` instead. Counting continues from there, so only the old process's last requests
are missing. See also `handover.py`.
"""

import math
import re
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from itertools import compress

import numpy as np
from numpy.typing import NDArray

from controller.balancers.backends import GovernedBackends
from controller.balancers.fan_out import FanOut
from controller.balancers.haproxy.connections import ConnectionCounts
from controller.balancers.haproxy.durations import SAMPLES, total_duration_ms
from controller.balancers.haproxy.handover import HangingRequests, OpenAtReload, RestartedAverages
from controller.balancers.haproxy.long_waits import LongWaits
from controller.balancers.haproxy.runtime_api import StatsSocket
from controller.balancers.haproxy.sessions import OPEN_MAX
from controller.balancers.haproxy.stat_table import StatTable
from controller.balancers.kind import ServerCounters
from controller.runtime.doctor_findings import listed
from controller.runtime.documents import expecting
from metrics.errors import PlantUnavailableError
from metrics.number_text import counted
from metrics.observation import ANSWER_S, Activity, BalancerNote, Count, Floats, MissingSource, ServiceId, columns_of

# `req_tot` also counts answers, but HAProxy before 2.2 lacks it.
_ANSWERS = ("hrsp_1xx", "hrsp_2xx", "hrsp_3xx", "hrsp_4xx", "hrsp_5xx", "hrsp_other")
# Counters that only rise: failed connections and answers, redispatches, retries, sessions, aborts, and bytes.
_RISING_COLUMNS = (*_ANSWERS, "econ", "eresp", "wredis", "wretr", "stot", "cli_abrt", "srv_abrt", "bin", "bout")
_COLUMNS = (*_RISING_COLUMNS, "scur", "rtime")  # with the open sessions, and the average response time
_BACKEND_COLUMNS = (*_ANSWERS, "cli_abrt", "dreq", "qcur")  # with the denied requests, and the queued ones
_IN_TCP_MODE = {"hrsp_other": "lbtot", "rtime": "ttime"}  # whole connections take the place of answers
_SERVER_COUNTS = (*_COLUMNS, *_IN_TCP_MODE.values(), "qcur")
_REQUIRED_COLUMNS = frozenset({*_COLUMNS, *_BACKEND_COLUMNS, *_IN_TCP_MODE.values(), "mode", "algo", "cookie", "qmax"})
# Ask for all backends even if only one is governed. Given a name, HAProxy may answer for a frontend of that name.
EVERY_SERVER = "show info;show stat -1 6 -1"  # backends and servers
# The values of the column `type`.
_BACKEND = "1"
_SERVER = "2"
_HTTP2_CONNECTIONS = "h2_total_connections"  # to the servers of a backend, with those of health checks
_ZERO_CELLS = ("", "0")
_SELECTED_BY_CLIENT = "HAProxy selects the server by the client, so the servers get different requests"
_NOT_NAMED = "HAProxy only sees its connections (mode tcp), so IACE drains it only if `backends` names the backend"
_TCP_FAILURE = "refused, reset or closed without an answer"
_ADD_SIGNAL = "To judge this as well, let IACE read {} from the servers' metrics: see docs/servers.md"
_NOT_JUDGED = BalancerNote(
    "errors in answers with HTTP status 200, as from GraphQL, SOAP or JSON-RPC, which HAProxy counts as successful",
    _ADD_SIGNAL.format("a counter of these errors"),
)
_NOT_JUDGED_HTTP2 = BalancerNote(
    "gRPC errors, which HAProxy counts as successful answers (HTTP status 200)",
    _ADD_SIGNAL.format("a counter such as grpc_server_handled_total"),
)
_NOT_JUDGED_TCP = BalancerNote(
    "what happens within a connection, as HAProxy sees no requests there (mode tcp)",
    _ADD_SIGNAL.format("a counter of errors"),
    sees_only_connections=True,
)
_TOO_MANY_SESSIONS = BalancerNote(
    f"which requests are long polls, as HAProxy has more than {OPEN_MAX:,} open sessions. Servers may look too busy",
    "Let IACE read the load of the servers (fleet.load.gauge), or move the streams to another HAProxy",
)
# Methods of `balance`. In TCP mode, a server of few clients may look bad because of one of them.
_METHODS_BY_CLIENT = frozenset({"source", "rdp-cookie"})
# If more requests than this have bypassed a backend's balancing, its clients are taken to be sticky.
_UNBALANCED_MAX = 10.0
_STICKY_S = 600.0  # how long that is remembered after a reload
_AVERAGE_ROW = _COLUMNS.index("rtime")

_Cells = Mapping[str, Sequence[str]]  # of some rows, by column


@dataclass(frozen=True, slots=True, eq=False)
class Reading:
    """The counters of one HAProxy process at one time."""

    at_s: float  # monotonic time
    process: str  # differs after a restart or a reload
    servers: tuple[str, ...]
    values: Floats  # float64[len(_COLUMNS), N]
    in_tcp_mode: frozenset[str]  # the servers of which only connections are known
    watched_only: Mapping[str, str]  # the servers that cannot be compared well enough to isolate one, with the reason
    not_judged: Mapping[str, BalancerNote]  # for each server the faults that these counters do not show
    version: str  # of HAProxy
    groups_max: int  # thread groups that count the requests for the averages separately
    backend_of: Mapping[str, str] = field(default_factory=dict)  # of each server
    # By backend in HTTP mode, its `_BACKEND_COLUMNS` and under "servers" the sum of its servers' 4xx and other answers.
    totals: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    with_own_clients: frozenset[str] = frozenset()  # the servers of backends in which clients stay with their server
    uptime_s: float = 0.0  # of the process, in whole seconds
    process_requests: float = math.inf  # all that this process has had; a `stats-file` does not add to them
    # The cells `rate_max` of the servers and, by their names, of the backends that are not UP. No file restores them.
    peak_rates: Sequence[str] = ()
    peak_rates_of_down: Mapping[str, str] = field(default_factory=dict)

    def requests_max(self, peak_rate: str) -> float:
        """The most requests that a server or backend with this `rate_max` can have had in this process."""
        if not peak_rate.isdecimal():
            return self.process_requests
        started_seconds = self.uptime_s + 2.0
        return min(self.process_requests, float(peak_rate) * started_seconds * self.groups_max)


class HAProxyCounters(ServerCounters):
    """The activity of the servers behind HAProxy.

    Args:
        sockets: the `stats socket` of each balancer that shares the work.
        backends: the governed backends.
    """

    took_error_ms = 512.0  # it keeps averages over 512 requests, in whole milliseconds

    def __init__(self, sockets: Sequence[str], backends: GovernedBackends) -> None:
        self._balancers = [_Balancer(StatsSocket(address), backends) for address in sockets]
        self._fan_out = FanOut[_Balancer](lambda balancer, deadline: balancer.socket.info(deadline))
        self._last_s: float | None = None
        self.name = ", ".join(balancer.socket.address for balancer in self._balancers)

    @property
    def other_names(self) -> frozenset[str]:
        """All sockets of these HAProxy processes."""
        return frozenset[str]().union(*(balancer.addresses for balancer in self._balancers))

    @property
    def watched_only(self) -> Mapping[str, str]:
        """The servers in TCP mode whose connections say too little, each with the reason."""
        reasons: dict[str, str] = {}
        for reading in self._latest_readings():
            reasons.update(reading.watched_only)
        return reasons

    @property
    def not_judged(self) -> Mapping[str, BalancerNote]:
        """For each server the faults that HAProxy does not recognise, or that its answers lack a field for."""
        notes: list[tuple[str, BalancerNote]] = []
        for balancer in self._balancers:
            notes.extend(balancer.not_judged().items())
        # If the balancers have different notes on a server, the one about a missing field comes last, and wins.
        return dict(sorted(notes, key=lambda server_note: server_note[1].is_missing_field))

    @property
    def with_own_clients(self) -> frozenset[str]:
        """The servers of backends with cookies, stick tables or `balance source`."""
        return frozenset[str]().union(*(balancer.with_own_clients() for balancer in self._balancers))

    @property
    def failures(self) -> Mapping[ServiceId, str]:
        """What counts as an error in TCP mode."""
        failures = {}
        for reading in self._latest_readings():
            for server in reading.in_tcp_mode:
                service = server.rpartition("/")[0]
                failures[service] = _TCP_FAILURE
        return failures

    def read(self, servers: Sequence[str], at_s: float, ends_s: float) -> Activity:
        """The activity of these servers since the last call, without balancers that do not answer.

        Args:
            servers: their names, in the order of the result.
            at_s: the time of day, s.
            ends_s: monotonic time by which all balancers must answer.

        Raises:
            PlantError: no balancer answers with statistics.
        """
        answers = self._fan_out.ask_each(self._balancers, lambda balancer, until: balancer.read(servers, until), ends_s)
        counts = list(answers.values())
        errors = self._fan_out.errors
        self.missing = tuple(MissingSource(balancer.socket.address, str(error)) for balancer, error in errors.items())
        length_s = 0.0 if self._last_s is None else at_s - self._last_s
        self._last_s = at_s
        # A server that one balancer does not have, or has not counted before, is counted by the others.
        unknown = np.isnan(np.array(counts)).all(axis=0)
        total = np.where(unknown, np.nan, np.nansum(counts, axis=0))
        unseen = [balancer.unseen for balancer in answers if balancer.unseen is not None]
        all_unseen = np.sum(unseen, axis=0) if unseen else None
        coarsely_timed = frozenset[str]().union(*(balancer.coarsely_timed() for balancer in answers))
        sent_bytes = np.nansum([balancer.sent_bytes for balancer in answers], axis=0)
        return Activity(
            at_s, length_s, tuple(servers), total.astype(np.float32), all_unseen, coarsely_timed, sent_bytes
        )

    def _latest_readings(self) -> list[Reading]:
        return [balancer.reading for balancer in self._balancers if balancer.reading]


class _Balancer:
    """One HAProxy, and its latest reading."""

    def __init__(self, socket: StatsSocket, backends: GovernedBackends) -> None:
        self.socket = socket
        self._backends = backends
        self.addresses: frozenset[str] = frozenset()  # of all sockets of this process
        self.reading: Reading | None = None  # the latest
        self.unseen: Floats | None = None  # float64[N], the requests that a reload before it has hidden
        self.sent_bytes: Floats = np.zeros(0)  # float64[N], of the answers since the reading before it
        self._is_late = False  # it did not answer the latest request
        self._watched_since_s = 0.0  # monotonic time of the first reading without a gap since
        self._connections = ConnectionCounts(socket, backends)
        self._long_waits = LongWaits(socket, backends)
        self._hanging = HangingRequests()
        self._open_at_reload = OpenAtReload()
        self._averages = RestartedAverages()
        self._sticky_until: dict[str, float] = {}  # monotonic time, for the sticky servers of earlier processes

    def with_own_clients(self) -> frozenset[str]:
        """The servers with sticky clients. A new process takes some requests to show a stick table."""
        if self.reading is None:
            return frozenset()
        now_s = self.reading.at_s
        self._sticky_until = {server: until for server, until in self._sticky_until.items() if now_s < until}
        return self.reading.with_own_clients.union(self._sticky_until)

    def coarsely_timed(self) -> frozenset[str]:
        """The servers of the backends with long polls."""
        backends = self._long_waits.with_long_lived
        if not backends or self.reading is None:
            return frozenset()
        return frozenset(server for server, backend in self.reading.backend_of.items() if backend in backends)

    def not_judged(self) -> Mapping[str, BalancerNote]:
        """Return the faults that cannot be seen at each server. A missing field of the sessions is reported first."""
        if self.reading is None:
            return {}
        if problem := self._long_waits.missing_field or self._connections.missing_field:
            note = _missing_field_note("slow servers beside long polls, and hanging TCP servers", problem)
            return dict.fromkeys(self.reading.servers, note)
        if unlisted := self._long_waits.unlisted_backends:
            servers = [server for server, backend in self.reading.backend_of.items() if backend in unlisted]
            return {**self.reading.not_judged, **dict.fromkeys(servers, _TOO_MANY_SESSIONS)}
        return self.reading.not_judged

    def read(self, servers: Sequence[str], ends_s: float) -> Floats:
        """float64[len(Count), N], the activity of the servers since the last reading; NaN without one."""
        was_late = self._is_late
        self._is_late = True  # this stays if the next line raises
        reading = parse(self.socket.ask(EVERY_SERVER, ends_s), time.monotonic(), self._backends)
        self._is_late = False
        previous = self.reading
        self.reading = reading
        self.sent_bytes = np.zeros(len(servers))
        if previous is None:
            self._watched_since_s = reading.at_s
            self.addresses = self.socket.all_addresses(ends_s)
            return np.full((len(Count), len(servers)), np.nan)
        is_reloaded = previous.process != reading.process or reading.uptime_s < previous.uptime_s
        self.unseen = self._open_at_reload.of(tuple(servers)) if is_reloaded else None
        if is_reloaded:
            previous = self._follow_reload(previous, reading)
        before = self._values(previous, tuple(servers))
        now = self._values(reading, tuple(servers))
        if was_late:
            # The time in between is unknown, but the earlier reading remains valid.
            self._watched_since_s = reading.at_s
            return np.where(np.isnan(before[0] + now[0]), np.nan, np.zeros((len(Count), 1)))
        # Open requests count only after HAProxy has been watched for a while, since their age is unknown before.
        has_waited = reading.at_s - self._watched_since_s > ANSWER_S + 1.0
        in_tcp_mode = np.array([server in reading.in_tcp_mode for server in servers], np.bool_)
        counts = _server_activity(before, now, reading.groups_max, in_tcp_mode, has_waited=has_waited)
        self.sent_bytes = (now - before)[_COLUMNS.index("bout")]
        open_sessions = now[_COLUMNS.index("scur")]
        open_count = float(np.nansum(open_sessions))

        tcp_indices = np.flatnonzero(in_tcp_mode & np.isfinite(counts[0])).tolist()
        if tcp_indices:
            names = [servers[number] for number in tcp_indices]
            old = _by_column(before[:, tcp_indices])
            new = _by_column(now[:, tcp_indices])
            examined = self._connections.examine(names, open_count, ends_s)
            counts[:, tcp_indices] = self._connections.corrected(counts[:, tcp_indices], names, old, new, examined)
        _add_backend_activity(counts, servers, previous, reading)

        in_http_mode = np.flatnonzero(~in_tcp_mode & np.isfinite(counts[0])).tolist()
        backend_of = {servers[number]: reading.backend_of[servers[number]] for number in in_http_mode}
        if backend_of:
            requests = counts[:, in_http_mode]
            self._hanging.add_to(requests, tuple(backend_of), backend_of, is_reloaded=is_reloaded)
            self._long_waits.remove(requests, backend_of, open_count, reading.at_s, ends_s)
            counts[:, in_http_mode] = requests
        self._open_at_reload.note(tuple(servers), counts, open_sessions * ~in_tcp_mode)
        return counts

    def _follow_reload(self, last: Reading, first: Reading) -> Reading:
        """Pass from the `last` reading of a process to the `first` of the next. Return the reading to count from."""
        self._connections.note_reload()
        start = _starting_reading(first, last)
        loaded = _total_answers(columns_of(start.values, start.servers, last.servers))
        self._averages.note_reload(last.servers, _total_answers(last.values), last.values[_AVERAGE_ROW], loaded)
        self._sticky_until |= dict.fromkeys(last.with_own_clients, first.at_s + _STICKY_S)
        return start

    def _values(self, reading: Reading, servers: tuple[str, ...]) -> Floats:
        """float64[len(_COLUMNS), N], the values of these servers in a reading of the present process."""
        values = columns_of(reading.values, reading.servers, servers).copy()
        values[_AVERAGE_ROW] = self._averages.refined(servers, _total_answers(values), values[_AVERAGE_ROW])
        return values


def _by_column(values: Floats) -> dict[str, Floats]:
    """Name the rows of float64[len(_COLUMNS), N]."""
    return dict(zip(_COLUMNS, values, strict=True))


def _total_answers(values: Floats) -> Floats:
    """float64[N], the answers with any status in float64[len(_COLUMNS), N]."""
    return np.asarray(values[: len(_ANSWERS)].sum(axis=0))


def _add_backend_activity(counts: Floats, servers: Sequence[str], previous: Reading, reading: Reading) -> None:
    """Write the activity of each backend into `counts`, at only one of its servers, since these are added up later."""
    measured_indices = np.flatnonzero(np.isfinite(counts[0])).tolist()
    last_server_of = {reading.backend_of[servers[number]]: number for number in measured_indices}
    for backend, number in last_server_of.items():
        if backend in previous.totals and backend in reading.totals:
            counts[_SERVICE_ROWS, number] = _backend_activity(previous.totals[backend], reading.totals[backend])


def _starting_reading(first: Reading, last: Reading) -> Reading:
    """The counters with which a process began, from its `first` reading and the `last` one of its predecessor.

    Where they are unknown, as with an outdated `stats-file`, counting begins at the first reading.
    """
    # A process that was already running at the last reading has requests from before it.
    if first.uptime_s > first.at_s - last.at_s + 1.0:
        return first
    rising = slice(len(_RISING_COLUMNS))
    now = columns_of(first.values, first.servers, last.servers)
    requests_max = np.array([[first.requests_max(rate) for rate in first.peak_rates]])
    # A server with more answers than this process can have had has got its counters from a file.
    has_loaded = _total_answers(now) > columns_of(requests_max, first.servers, last.servers)[0]
    # Two young processes without a file have about the same counts, so it may be chance that none has fallen.
    may_continue = has_loaded | (last.uptime_s > first.uptime_s + 1.0)
    # The same holds for a drained server, which only gets a few requests after each reload. So its peers decide.
    has_fallen = (now[rising] < last.values[rising]).any(axis=0)
    backends = np.array([last.backend_of.get(server, "") for server in last.servers])
    lacks_file = np.isin(backends, backends[has_fallen]) & ~np.isin(backends, backends[has_loaded])
    continues = may_continue & ~lacks_file & (now[rising] >= last.values[rising]).all(axis=0)
    # If counters come from a file but are below the last reading, that file is outdated.
    exceeds_process = np.nansum(_total_answers(now)[~continues]) > first.process_requests
    is_unknown = has_loaded | exceeds_process
    start = np.where(is_unknown & ~continues, now, 0.0)
    start[rising, continues] = last.values[rising, continues]
    return replace(last, values=start, totals=_starting_totals(first, last, np.nan_to_num(now - start)))


def _starting_totals(first: Reading, last: Reading, risen: Floats) -> dict[str, dict[str, float]]:
    """The totals with which a process began; `risen` is what the servers of `last` have counted in it.

    With `shm-stats-file`, each reload may switch between two sets of a backend's counters. So a backend's first
    requests are taken from its servers, unless it has no usable server and HAProxy answers them with 503.
    """
    by_backend = {backend: np.zeros(len(_COLUMNS)) for backend in first.totals}
    for server, counts in zip(last.servers, risen.T, strict=True):
        if last.backend_of[server] in by_backend:
            by_backend[last.backend_of[server]] += counts
    starts = {}
    for backend, totals in first.totals.items():
        answers = dict(zip(_COLUMNS, by_backend[backend].tolist(), strict=True))
        # The backend also counts the 5xx that HAProxy itself sends for a failed connection or a broken answer.
        answers["hrsp_5xx"] += answers["econ"] + answers["eresp"]
        if backend in first.peak_rates_of_down and not answers["stot"]:
            answers["hrsp_5xx"] = _errors_without_servers(first, last, backend)
        answers_at_start = {column: max(totals[column] - answers[column], 0.0) for column in _ANSWERS}
        starts[backend] = {**totals, **answers_at_start}
    return starts


def _errors_without_servers(first: Reading, last: Reading, backend: str) -> float:
    """The new errors of a backend that is down: from 0 or from the old count, if the process can have had that many."""
    errors = first.totals[backend]["hrsp_5xx"]
    since_last = errors - last.totals.get(backend, first.totals[backend])["hrsp_5xx"]
    requests_max = first.requests_max(first.peak_rates_of_down[backend])
    for count in (errors, since_last):
        if 0.0 <= count <= requests_max:
            return count
    return 0.0


def _missing_field_note(faults: str, problem: str) -> BalancerNote:
    to_do = "Upgrade IACE, or use a version of HAProxy that docs/balancers/haproxy.md names"
    return BalancerNote(f"{faults}, as HAProxy's {problem}", to_do, is_missing_field=True)


def expecting_statistics() -> AbstractContextManager[None]:
    """Return a context for parsing `show stat`, in which a damaged answer raises `PlantUnavailableError`."""
    return expecting("HAProxy's statistics", "see whether HAProxy itself listens at this socket")


def parse(text: str, at_s: float, backends: GovernedBackends) -> Reading:
    """Parse the answer to `show info;show stat …`; without a column that IACE relies on, servers are only watched.

    Raises:
        PlantUnavailableError: the answer has another format.
    """
    with expecting_statistics():
        return _parse(text, at_s, backends)


def _parse_numbers(cells: _Cells, columns: Sequence[str]) -> dict[str, Floats]:
    """Parse columns, where an empty cell means 0. Raise `ValueError` for a value that HAProxy cannot have written."""
    values = np.zeros((len(columns), len(cells[columns[0]])))
    for row, column in zip(values, columns, strict=True):
        if cells[column].count("0") < len(row):  # most kinds of failure have not occurred at any server
            row[:] = [float(cell) if cell else 0.0 for cell in cells[column]]
    if not (np.abs(values) <= 2.0**64).all():
        raise ValueError("a count is not valid")
    return dict(zip(columns, values, strict=True))


def _parse(text: str, at_s: float, governed: GovernedBackends) -> Reading:
    info, _, rest = text.partition("# pxname,")
    if not rest:
        raise PlantUnavailableError(f"HAProxy did not answer with its statistics, but with {text[:80]!r}")
    facts = dict(line.split(": ", 1) for line in info.splitlines() if ": " in line)
    table = StatTable(f"pxname,{rest}")
    servers, backends = _governed_rows(table, governed)
    names = tuple(map(sys.intern, map(governed.node, servers["pxname"], servers["svname"], strict=True)))
    backend_of = dict(zip(names, servers["pxname"], strict=True))
    counts = _parse_numbers(servers, _SERVER_COUNTS)
    is_tcp = [mode == "tcp" for mode in servers["mode"]]
    in_tcp_mode = frozenset(compress(names, is_tcp))
    values = np.array([counts[column] for column in _COLUMNS])
    if in_tcp_mode:
        for column, replacement in _IN_TCP_MODE.items():
            values[_COLUMNS.index(column), is_tcp] = counts[replacement][is_tcp]
    watched_only = _watched_only(backend_of, in_tcp_mode, backends, governed)
    has_http2 = [cell not in _ZERO_CELLS for cell in backends[_HTTP2_CONNECTIONS]]
    with_http2 = set(compress(backends["pxname"], has_http2))
    not_judged = {server: _NOT_JUDGED_HTTP2 for server, backend in backend_of.items() if backend in with_http2}
    not_judged |= dict.fromkeys(in_tcp_mode, _NOT_JUDGED_TCP)
    missing = sorted(_REQUIRED_COLUMNS - table.positions.keys())
    if missing:
        problem = f"`show stat` lacks {listed(missing)}"
        watched_only = dict.fromkeys(names, f"HAProxy's {problem}")
        not_judged = dict.fromkeys(names, _missing_field_note("errors and slowness", problem))
    process = f"{facts.get('Pid')} {facts.get('Start_time_sec')}"
    version = facts.get("Version", "")
    groups_max = _thread_groups_max(version, facts)
    reading = Reading(at_s, process, names, values, in_tcp_mode, watched_only, not_judged, version, groups_max)
    reading = replace(
        reading,
        backend_of=backend_of,
        uptime_s=float(facts.get("Uptime_sec", 0.0)),
        process_requests=float(facts.get("CumReq", math.inf)),
        peak_rates=servers["rate_max"],
        peak_rates_of_down=_peak_rates_of_down(backends),
    )
    return _with_backends(reading, counts, backends)


def _thread_groups_max(version: str, facts: Mapping[str, str]) -> int:
    """How many thread groups may count the requests for the averages separately, by the facts of `show info`."""
    major_and_minor = [int(number) for number in re.findall(r"\d+", version)[:2]]
    # Groups count separately since HAProxy 3.3. That version lacks their number, so assume one for every two threads.
    groups = int(facts.get("NbThreadGroups", 0)) or int(facts.get("Nbthread", 1)) // 2
    return max(1, groups) if major_and_minor >= [3, 3] else 1


def _peak_rates_of_down(backends: _Cells) -> dict[str, str]:
    """The cell `rate_max` of each backend that is not UP."""
    rows = zip(backends["pxname"], backends["status"], backends["rate_max"], strict=True)
    return {name: rate for name, status, rate in rows if not status.startswith("UP")}


def _governed_rows(table: StatTable, governed: GovernedBackends) -> tuple[_Cells, _Cells]:
    """The cells of the governed servers, and those of their backends."""
    if "type" not in table.positions:
        raise PlantUnavailableError("HAProxy's `show stat` lacks the column `type`, which marks servers: upgrade IACE")
    lines = [line for line in table.lines if line.partition(",")[0] in governed]
    cells = table.columns(("pxname", "svname", "type", "mode", "rate_max", *_SERVER_COUNTS), lines)
    is_server = [kind == _SERVER for kind in cells["type"]]
    servers = {name: tuple(compress(column, is_server)) for name, column in cells.items()}
    backend_lines = [line for line, kind in zip(lines, cells["type"], strict=True) if kind == _BACKEND]
    facts = ("pxname", "mode", "algo", "cookie", "status", "qmax", "rate_max", _HTTP2_CONNECTIONS)
    return servers, table.columns((*facts, *_BACKEND_COLUMNS), backend_lines)


def _watched_only(
    backend_of: Mapping[str, str], in_tcp_mode: frozenset[str], backends: _Cells, governed: GovernedBackends
) -> dict[str, str]:
    """The servers that cannot be compared well enough to isolate one, each with the reason."""
    methods = dict(zip(backends["pxname"], backends["algo"], strict=True))
    # A backend in TCP mode is often a database, so IACE drains its servers only if the operator has named it.
    not_named = {server: _NOT_NAMED for server in in_tcp_mode if not governed.names(backend_of[server])}
    by_client = {
        server: _SELECTED_BY_CLIENT for server in in_tcp_mode if methods.get(backend_of[server]) in _METHODS_BY_CLIENT
    }
    return not_named | by_client


def _with_backends(reading: Reading, counts: Mapping[str, Floats], backends: _Cells) -> Reading:
    """Add what `show stat` says about whole backends; `counts` are the columns of their servers."""
    names = backends["pxname"]
    numbers = {name: number for number, name in enumerate(names)}
    number_of = np.array([numbers.get(reading.backend_of[server], len(names)) for server in reading.servers], np.intp)

    def sums(values: Floats) -> Floats:
        """Add up a value of the servers for each backend."""
        return np.bincount(number_of, values, len(names))[: len(names)].astype(np.float64)

    columns = _parse_numbers(backends, _BACKEND_COLUMNS)
    columns["qcur"] += sums(counts["qcur"])
    columns["servers"] = sums(counts["hrsp_4xx"] + counts["hrsp_other"])
    # Stick tables only show in requests that `balance` has not assigned. Those from the queue look the same.
    unbalanced = sums(counts["stot"] - counts["lbtot"] - counts["wretr"])
    totals = {}
    sticky = set()
    for number, values in enumerate(np.array([*columns.values()]).T.tolist()):
        if backends["mode"][number] == "tcp":
            continue
        totals[names[number]] = dict(zip(columns, values, strict=True))
        has_stick_table = unbalanced[number] > _UNBALANCED_MAX and backends["qmax"][number] == "0"
        if backends["cookie"][number] or backends["algo"][number] in _METHODS_BY_CLIENT or has_stick_table:
            sticky.add(names[number])
    with_own_clients = frozenset(server for server, backend in reading.backend_of.items() if backend in sticky)
    return replace(reading, totals=totals, with_own_clients=with_own_clients)


_SERVICE_ROWS = (Count.SERVICE_REQUESTS, Count.SERVICE_FAILED, Count.SERVICE_QUEUED)


def _backend_activity(before: Mapping[str, float], now: Mapping[str, float]) -> tuple[float, float, float]:
    """The counts `_SERVICE_ROWS` of a backend between two readings.

    Its 5xx include those of HAProxy itself, for a timeout or for lack of a server. Clients also abort downloads and
    WebSockets, so an abort only counts as far as requests have ended without a server's answer.
    """
    risen = {column: now[column] - before[column] for column in now}
    if any(risen[column] < 0.0 for column in _ANSWERS):  # by `clear counters all`
        return 0.0, 0.0, now["qcur"]
    unanswered = risen["hrsp_4xx"] + risen["hrsp_other"] - risen["servers"] - risen["dreq"]
    given_up = max(min(risen["cli_abrt"], unanswered), 0.0)
    return sum(risen[column] for column in _ANSWERS), risen["hrsp_5xx"] + given_up, now["qcur"]


def _server_activity(
    before: Floats, now: Floats, groups_max: int, in_tcp_mode: NDArray[np.bool_], *, has_waited: bool
) -> Floats:
    """float64[len(Count), N], the activity of the servers between two readings of the same process.

    `in_tcp_mode` is bool[N], servers whose connections take the place of requests.
    """
    old = _by_column(before)
    new = _by_column(now)
    risen = {column: new[column] - old[column] for column in _RISING_COLUMNS}
    answers_before = np.sum([old[column] for column in _ANSWERS], axis=0)
    answers = np.sum([new[column] for column in _ANSWERS], axis=0)
    # With `retry-on` clients do not see the failures, and HAProxy counts a retry at the same server twice.
    retried = np.maximum(risen["wredis"], risen["wretr"] / 2.0)
    failures = risen["econ"] + risen["eresp"] + retried  # refused connections, broken or missing answers
    result = np.zeros((len(Count), before.shape[1]))
    result[Count.STARTED] = risen["stot"]
    ended = risen["stot"] - new["scur"] + old["scur"]
    result[Count.ANSWERED] = np.where(in_tcp_mode, np.maximum(ended, 0.0), answers - answers_before)
    result[Count.ENDED] = result[Count.ANSWERED] + failures
    result[Count.ERRORS] = risen["hrsp_5xx"] + failures
    result[Count.REDIRECTED] = risen["hrsp_3xx"]
    result[Count.REJECTED] = risen["hrsp_4xx"]
    result[Count.NOT_CONNECTED] = risen["econ"]
    result[Count.GIVEN_UP] = risen["cli_abrt"]
    result[Count.WAITING] = new["scur"] if has_waited else 0.0
    result[Count.TOOK_MS] = total_duration_ms(
        answers_before, answers, old["rtime"], new["rtime"], result[Count.ANSWERED]
    )
    if groups_max > 1:
        # Until each thread group has had its samples, the average is too high, and a new server would look slow.
        is_too_high = (answers > SAMPLES) & (answers_before < SAMPLES * groups_max)
        result[np.ix_([Count.ANSWERED, Count.TOOK_MS], is_too_high)] = 0.0
    was_cleared = np.min(list(risen.values()), axis=0) < 0.0  # by `clear counters all`
    return np.where(was_cleared, 0.0, result)


def check_counters(sockets: Sequence[str], governed: GovernedBackends, deadline_s: float) -> str:
    """Name the backends that are compared or only watched, and in further lines what IACE cannot see.

    Raises:
        PlantError: HAProxy does not answer.
    """
    texts = []
    advice = []
    for address in sockets:
        answer = StatsSocket(address).ask(EVERY_SERVER, time.monotonic() + deadline_s)
        reading = parse(answer, 0.0, governed)
        compared = [server for server in reading.servers if server not in reading.watched_only]
        text = f"{address}: HAProxy {reading.version} counts the requests of {counted(len(compared), 'server')}"
        if governed.patterns:
            compared_backends = {server.rpartition("/")[0] for server in compared}
            text += f" in {counted(len(compared_backends), 'backend')}"
        backends = {server: server.rpartition("/")[0] or governed.name for server in reading.servers}
        for reason in (_SELECTED_BY_CLIENT, _NOT_NAMED):
            names = {backends[server] for server, why in reading.watched_only.items() if why == reason}
            if names:
                text += f"; {listed(sorted(names))} only watched: {reason}"
        for note in dict.fromkeys((_NOT_JUDGED, *reading.not_judged.values())):
            noted_servers = [
                server for server in reading.servers if reading.not_judged.get(server, _NOT_JUDGED) is note
            ]
            names = {backends[server] for server in noted_servers}
            if names:
                advice.append(f"IACE cannot see these faults in {listed(sorted(names))}: {note.text}. {note.to_do}")
        texts.append(text)
    return "\n".join(["; ".join(texts), *dict.fromkeys(advice)])
