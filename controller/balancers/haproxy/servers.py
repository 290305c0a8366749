"""Parses HAProxy's tables: of the state of its servers, and of their statistics, with the reason why one is out.

Columns are found by their names in the header, so that versions with more columns are understood as well.
"""

import math
import sys
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from functools import cache
from itertools import compress, repeat

from controller.balancers.backends import GovernedBackends
from controller.balancers.haproxy.runtime_api import StatsSocket
from controller.balancers.haproxy.stat_table import StatTable
from controller.balancers.haproxy.stats import expecting_statistics
from controller.balancers.plan import DrainState
from metrics import shell_text
from metrics.observation import BalancerNote

# Bits of `srv_admin_state`.
MAINTENANCE, _MAINTENANCE_INHERITED = 0x01, 0x02
_DISABLED_IN_FILE = 0x04  # remains when the server is enabled by command, so it may be in service
DRAIN, _DRAIN_INHERITED = 0x08, 0x10
_NO_ADDRESS = 0x20  # its name is not resolved; not an operator's action
_NAME_SET_BY_COMMAND = 0x40
OWN_DRAIN = 0x10000  # no bit of HAProxy: it stands for IACE's weight of 0, see `own_drains.py`
INHERITED = _MAINTENANCE_INHERITED | _DRAIN_INHERITED
_NOT_MANUAL = _DISABLED_IN_FILE | _NO_ADDRESS | _NAME_SET_BY_COMMAND
_KEEPS_OUT = ~_NOT_MANUAL | _NO_ADDRESS

_STARTING, RUNNING = 1, 2  # values of `srv_op_state`; a starting server gets a growing share of the requests
_HEALTHY = (_STARTING, RUNNING)
_STOPPING = 3  # finishes its sessions and gets no new ones
_CHECK_ENABLED = 0x04  # a bit of `srv_agent_state` and `srv_check_state`
_PASSES = {"2": False, "3": True, "4": True}  # values of `srv_check_result`
_IN_PROGRESS = "0"
_NOTHING = "-"
_CHECKS = {  # HAProxy's names for the results of health checks
    "HANA": "too many of its requests failed, which `observe` counts like a failed check",
    "SOCKERR": "HAProxy could not open a socket",
    "L4TOUT": "no connection in time",
    "L4CON": "the connection was refused",
    "L6TOUT": "no TLS handshake in time",
    "L6RSP": "the TLS handshake failed",
    "L7TOUT": "no answer in time",
    "L7RSP": "an invalid answer",
    "L7STS": "an answer with a wrong status",
    "PROCERR": "the external check failed",
    "PROCTOUT": "the external check did not end in time",
}


class CheckStatus(IntEnum):
    """Some values of `srv_check_status`."""

    EJECTED = 4  # HANA: by `observe`, after failed requests
    NO_CONNECTION = 7  # L4TOUT
    REFUSED = 8  # L4CON
    NO_HANDSHAKE = 10  # L6TOUT
    NO_ANSWER = 12  # L7TOUT
    WRONG_ANSWER = 13  # L7RSP
    WRONG_STATUS = 17  # L7STS
    COMMAND_FAILED = 18  # PROCERR


TIMEOUTS = (CheckStatus.NO_CONNECTION, CheckStatus.NO_HANDSHAKE, CheckStatus.NO_ANSWER)


@dataclass(slots=True)  # never changed, but a frozen one takes much longer to make
class Server:
    """The state of a server."""

    name: str  # by which IACE knows it, see `GovernedBackends.node`
    address: str | None  # "host:port", or None for a server without an address or a fixed port
    alias: str | None  # the same with its host's name, where it has one and no other server of the backend has the same
    admin: int  # who has taken it out
    operation: int  # what its health checks say
    weight: int  # its share of the requests; 0 for none. With `OWN_DRAIN`, the weight that it returns with
    configured: int  # the weight in HAProxy's configuration
    unchanged_s: int  # time since the last change of its state, whole seconds
    agent: bool  # whether an `agent-check` is on, which may change its state
    backend: str
    read_s: float  # monotonic time at which HAProxy was asked
    passes_check: bool | None = None  # whether its latest health check has passed; None if that is unknown
    mark: str | None = None  # the text of IACE's mark; None if it has had none since HAProxy's start, or was not read
    check_status: int = 0  # the result of its latest health check, see `CheckStatus`
    has_dns_record: bool = False  # whether an SRV record gives it its address and weight
    is_checked: bool = False  # whether its health check is on
    # By which IACE would keep it out. Without a note of `own_drains.py`, that is the `state drain` of earlier releases.
    own_bits: int = DRAIN
    is_closed: bool = False  # IACE has closed it to its sessions

    @property
    def settable(self) -> tuple[str, str | None, int, int, int]:
        """What an operator can change, as HAProxy has it."""
        weight = 0 if self.admin & OWN_DRAIN else self.weight
        return self.name, self.address, self.admin & ~OWN_DRAIN, weight, self.configured

    @property
    def is_up(self) -> bool:
        """Whether its health checks allow requests; it may be drained."""
        return self.operation in _HEALTHY

    @property
    def changed_s(self) -> float:
        """Monotonic time of the latest change of its state."""
        return self.read_s - self.unchanged_s

    @property
    def manual(self) -> int:
        """The bits that take it out of service, also those that a later HAProxy may add; 0 if it is in service."""
        return self.admin & ~_NOT_MANUAL

    @property
    def admitted(self) -> bool:
        """Set to take part."""
        return self.weight > 0 and not self.manual

    @property
    def serving(self) -> bool:
        """Gets new requests, as far as its health checks and its address allow."""
        return self.weight > 0 and self.operation in _HEALTHY and not self.admin & _KEEPS_OUT

    @property
    def drained(self) -> bool:
        """Out of service only in a way that IACE uses for it."""
        return self.manual == self.own_bits

    @property
    def is_disabled_in_file(self) -> bool:
        """Whether HAProxy's configuration starts it in maintenance."""
        return bool(self.admin & _DISABLED_IN_FILE)

    @property
    def state(self) -> DrainState:
        """The state of its drain. A drain lacks the mark after a reload, but only an operator's has an empty one."""
        return DrainState(not self.admitted, is_marked=self.drained and self.mark != "")

    @property
    def commanded_state(self) -> DrainState:
        """The part of its state that a return changes: no operator's weight, and nothing inherited by `track`."""
        commanded = self.manual & ~INHERITED
        return DrainState(bool(commanded), is_marked=commanded == self.own_bits and self.mark != "")

    @property
    def is_off_by_configuration(self) -> bool:
        """Out of service as configured, and not by a command since."""
        if self.manual == MAINTENANCE:
            return self.is_disabled_in_file and not self.drained
        return not self.manual and self.weight == self.configured == 0


def read_servers(backends: GovernedBackends, answer: str, read_s: float) -> dict[str, Server]:
    """The governed servers by name, in HAProxy's order, from the answer to `show servers state`.

    `read_s` is the monotonic time of the question. Raises `ValueError` or `KeyError` for other text.
    """
    _version, header, *lines = answer.strip("\n").split("\n")
    columns = header.removeprefix("#").split()
    if not lines:
        return {}
    # A large site has hundreds of servers in each tick, and whole columns convert twice as fast as single rows.
    cells = dict(zip(columns, zip(*map(str.split, lines), strict=True), strict=True))
    backend_names = cells["be_name"]
    ports = cells["srv_port"]
    names = list(map(sys.intern, map(backends.node, backend_names, cells["srv_name"], strict=True)))
    check_statuses = list(map(int, cells.get("srv_check_status", ("0",) * len(names))))
    servers = map(
        Server,  # the arguments are in the order of its fields
        names,
        map(_joined, cells["srv_addr"], ports, strict=True),
        _aliases(backend_names, cells["srv_fqdn"], ports),
        map(int, cells["srv_admin_state"]),
        map(int, cells["srv_op_state"]),
        map(int, cells["srv_uweight"]),
        map(int, cells["srv_iweight"]),
        map(int, cells["srv_time_since_last_change"]),
        map(_is_enabled, cells["srv_agent_state"]),
        backend_names,
        repeat(read_s),
        map(_passes, cells["srv_check_result"], check_statuses, strict=True),
        repeat(None),
        check_statuses,
        map(_NOTHING.__ne__, cells.get("srvrecord", repeat(_NOTHING))),
        map(_is_enabled, cells.get("srv_check_state", repeat("0"))),
    )
    governed = {backend for backend in set(backend_names) if backend in backends}
    return dict(compress(zip(names, servers, strict=True), map(governed.__contains__, backend_names)))


def _passes(result: str, status: int) -> bool | None:
    """Whether the latest health check has passed. One that keeps timing out is in progress most of the time."""
    return False if status in TIMEOUTS and result == _IN_PROGRESS else _PASSES.get(result)


@cache
def _is_enabled(check_state: str) -> bool:
    return bool(int(check_state) & _CHECK_ENABLED)


def _aliases(backends: Sequence[str], hosts: Sequence[str], ports: Sequence[str]) -> Iterable[str | None]:
    """The `alias` of each server. Servers of one template share the name of their host, so they have none."""
    if hosts.count(_NOTHING) == len(hosts):
        return repeat(None)
    endpoints = list(zip(backends, hosts, ports, strict=True))
    counts = Counter(endpoints)
    return (_joined(host, port) if counts[backend, host, port] == 1 else None for backend, host, port in endpoints)


def _joined(host: str, port: str) -> str | None:
    if host == _NOTHING or port == "0":
        return None
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def unused_entries(servers: Mapping[str, Server]) -> set[str]:
    """The names of entries that HAProxy's configuration keeps out of service, and of templates without an address.

    They are disabled, have a weight of 0, or wait for another server to appear in DNS. If a backend has no address at
    all, DNS has failed.
    """
    with_address = {server.backend for server in servers.values() if not server.admin & _NO_ADDRESS}
    return {
        name
        for name, server in servers.items()
        if server.admin or not server.weight
        if server.is_off_by_configuration
        or (server.admin & _NO_ADDRESS and server.alias is None and server.backend in with_address)
    }


def explain_outage(server: Server, check: str, path: str, address: str) -> BalancerNote | None:
    """Why the server gets no new requests, for any reason, and how that ends; None if it gets some.

    `check` is the result of its latest health check, such as "L7STS 503", or "". `path` names the server with its
    backend, and `address` is the HAProxy's `stats socket`.
    """
    if server.serving:
        return None
    if server.admitted:
        return _taken_out(server, check)
    # Each command undoes only one of these: `enable server` ends maintenance, but not a drain.
    if server.manual & MAINTENANCE:
        why, command = "in maintenance", f"enable server {path}"
    elif server.manual & INHERITED:
        return BalancerNote(
            "it tracks another server, which is out of service",
            "Nothing: it returns with that server",
            needs_action=False,
        )
    elif server.manual & ~OWN_DRAIN:
        why, command = "drained", f"set server {path} state ready"
    elif server.is_closed:
        return BalancerNote("set down by an IACE, to move its sessions", "If no IACE governs it: iace release --all")
    else:
        why, command = "given a weight of 0", f"set server {path} weight {server.weight or server.configured or 100}"
    if server.is_off_by_configuration:
        return BalancerNote(f"{why} in HAProxy's configuration", f"To use it: {shell_command(command, address)}")
    to_do = f"If the work on it is finished: {shell_command(command, address)}"
    return BalancerNote(f"{why} at HAProxy, not by IACE", to_do)


def shell_command(command: str, address: str) -> str:
    """The shell command that sends a command to the HAProxy at this `stats socket`."""
    return shell_text.shell_command("iace", "haproxy", address, command)


_CAN_SERVE = ("UP", "no check", "DRAIN")  # beginnings of a status
_SERVER_COLUMNS = (
    *("pxname", "svname", "bck", "lastsess", "check_status", "check_code", "tracked", "weight", "status", "addr"),
    *("mode", "stot", "lbtot", "wretr", "wredis", "downtime", "scur", "slim"),
)


@dataclass(slots=True)  # not frozen, like `Server`
class ServerStatistics:
    """The statistics of one server."""

    check: str  # the result of its latest health check, such as "L7STS 503"; "" without one
    is_backup: bool  # gets requests only while no other server can take them
    follows: str  # the server that it follows by `track`, such as "api/web1"; "" if none
    can_serve: bool  # it is no backup and passes its checks, but it may be drained
    is_drained: bool
    address: str  # "host:port"
    in_tcp_mode: bool = False
    # Since HAProxy's start: its requests, or connections, and for how many of them the algorithm has chosen it.
    requests: int = 0
    chosen: int = 0
    retried: int = 0  # of its requests, at the same server or at another
    idle_s: float = math.inf  # since its latest request
    down_s: float = 0.0  # for how long it was down in all
    open_requests: int = 0
    request_limit: int = 0  # its `maxconn`; 0 without one


@dataclass(frozen=True, slots=True)
class BackendStatistics:
    """The statistics of one backend."""

    algorithm: str  # the method of `balance`
    has_cookie: bool
    refused: int  # requests that reached no server, since HAProxy's start

    @property
    def ignores_weights(self) -> bool:
        """Whether changed weights have no effect; for hashes HAProxy does not show it."""
        return self.algorithm in ("first", "static-rr")


def read_statistics(socket: StatsSocket, ends_s: float) -> dict[str, ServerStatistics]:
    """The statistics of all servers, by names such as "api/web1"; errors as for `StatsSocket.ask`."""
    answer = socket.ask("show stat -1 4 -1", ends_s).removeprefix("# ")
    with expecting_statistics():
        return _server_statistics(answer)


def _server_statistics(answer: str) -> dict[str, ServerStatistics]:
    statistics = {}
    for row in StatTable(answer).records(_SERVER_COLUMNS):
        is_backup, idle_s = row.get("bck") == "1", float(row.get("lastsess") or -1)
        statistics[f"{row['pxname']}/{row['svname']}"] = ServerStatistics(
            check=f"{row.get('check_status') or ''} {row.get('check_code') or ''}".strip().removeprefix("* "),
            is_backup=is_backup,
            follows=row.get("tracked") or "",
            can_serve=not is_backup and row["weight"] != "0" and row["status"].startswith(_CAN_SERVE),
            is_drained=row["status"].startswith("DRAIN") or row["weight"] == "0",
            address=row.get("addr") or "",
            in_tcp_mode=row.get("mode") == "tcp",
            requests=int(row.get("stot") or 0),
            chosen=int(row.get("lbtot") or 0),
            retried=int(row.get("wretr") or 0) + int(row.get("wredis") or 0),
            idle_s=math.inf if idle_s < 0 else idle_s,
            down_s=float(row.get("downtime") or 0),
            open_requests=int(row.get("scur") or 0),
            request_limit=int(row.get("slim") or 0),
        )
    return statistics


def read_backends(socket: StatsSocket, ends_s: float) -> dict[str, BackendStatistics]:
    """The statistics of all backends; errors as for `StatsSocket.ask`."""
    table = socket.ask("show stat -1 2 -1", ends_s).removeprefix("# ")
    with expecting_statistics():
        return {
            row["pxname"]: BackendStatistics(row.get("algo") or "", bool(row.get("cookie")), int(row.get("econ") or 0))
            for row in StatTable(table).records(("pxname", "algo", "cookie", "econ"))
        }


def ignoring_weights(socket: StatsSocket, ends_s: float) -> Collection[str]:
    """The backends in which changed weights have no effect; errors as for `StatsSocket.ask`."""
    return {name for name, backend in read_backends(socket, ends_s).items() if backend.ignores_weights}


_USED_SHARE_MIN = 2 / 3  # of a backend's servers that stay in service, as with the default limits of a service
_USED_MIN = 2


def tracking_problems(statistics: Mapping[str, ServerStatistics]) -> Mapping[str, str]:
    """The servers that must keep their state, as too few others would stay in some backend, with the reason.

    Some servers follow others by `track`, also those of other backends: they share health and state, but no weight.
    """
    followers = defaultdict[str, set[str]](set)
    usable = defaultdict[str, set[str]](set)  # the servers of each backend that could serve, without backups
    for name, server_statistics in statistics.items():
        if server_statistics.follows:
            followers[server_statistics.follows].add(name)
        if server_statistics.can_serve:
            usable[name.partition("/")[0]].add(name)

    def all_followers(server: str) -> Iterator[str]:  # HAProxy allows no circles
        for follower in followers.get(server, ()):
            yield follower
            yield from all_followers(follower)

    problems = {}
    for server in list(followers):
        leaving = {server, *all_followers(server)}
        for backend in sorted({name.partition("/")[0] for name in leaving - {server}}):
            serving = {name for name in usable[backend] if not statistics[name].is_drained}
            staying, servers = len(serving - leaving), len(usable[backend])
            if serving & (leaving - {server}) and staying < max(_USED_MIN, _USED_SHARE_MIN * servers):
                problems[server] = (
                    f"servers of the backend {backend} follow it by `track`, and only {staying} of {servers} would "
                    "stay there"
                )
    return problems


def serving_outside(backends: GovernedBackends, statistics: Mapping[str, ServerStatistics]) -> dict[str, list[str]]:
    """The servers that get requests in other backends than these, by their addresses."""
    by_address: dict[str, list[str]] = {}
    for path, server in statistics.items():
        if server.address and server.can_serve and not server.is_drained and path.partition("/")[0] not in backends:
            by_address.setdefault(server.address, []).append(path)
    return by_address


def _taken_out(server: Server, check: str) -> BalancerNote:
    """The note on a server that HAProxy has taken out of service, and readmits by itself."""
    returns = "HAProxy readmits it automatically"
    if server.admin & _NO_ADDRESS:
        why = "without an address, as HAProxy cannot resolve its name"
        return BalancerNote(why, f"Correct its name in DNS; {returns}")
    if server.operation == _STOPPING:
        why = "stopping: its health check asks for no new requests"
        return BalancerNote(why, f"Let it finish, or start it again; {returns}")
    if "OK" in check:
        why = f"down: its health check passes again ({check}), but not yet often enough (`rise`)"
        return BalancerNote(why, f"Nothing; {returns}", needs_action=False)
    result = ": ".join(filter(None, (check, _CHECKS.get(check.partition(" ")[0]))))
    why = f"down: its health check fails ({result})" if check else "down: its health check fails"
    return BalancerNote(why, f"Repair it; {returns}", fails_check=True)
