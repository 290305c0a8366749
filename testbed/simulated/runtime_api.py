"""Answers the commands of HAProxy's runtime API for simulated servers, so that IACE's real driver can govern them.

It follows HAProxy 2.6, and has only the commands and columns that IACE uses. Any other command is an error.
"""

import math
from collections.abc import Iterator, Sequence
from functools import lru_cache
from operator import itemgetter

from controller.balancers.haproxy.durations import SAMPLES
from metrics.observation import Count
from testbed.simulated.haproxy_backends import STARTED_S, WEIGHT, Backends, ListedServer

FIRST_PID = 5_000_000  # above the limit of Linux, so that IACE finds no real process with this id
STATE_HEADER = (
    "1\n# be_name srv_name srv_addr srv_op_state srv_admin_state srv_uweight srv_iweight srv_time_since_last_change "
    "srv_check_status srv_check_result srv_agent_state srv_fqdn srv_port"
)
STAT_HEADER = (
    "# pxname,svname,type,mode,algo,qcur,hrsp_2xx,hrsp_5xx,scur,stot,lbtot,econ,eresp,wredis,rtime,ttime,"
    "status,weight,check_status,addr,lastsess,downtime,slim,"
    "cookie,bck,qmax,dreq,wretr,cli_abrt,bin,bout,hrsp_1xx,hrsp_3xx,hrsp_4xx,hrsp_other,srv_abrt"
)
_UNUSED_CELLS = ",0" * 12  # for the last line of that header
_BYTES = 100  # of a request, and of an answer
_BACKEND_ROWS = 2  # bits of the type in `show stat`
_SERVER_ROWS = 4
_CHECK_NUMBERS = {"L4CON": 8, "L7OK": 15, "L7STS": 17}
_COUNTS = itemgetter(Count.STARTED, Count.ENDED, Count.ANSWERED, Count.ERRORS, Count.NOT_CONNECTED)


class RuntimeApi:
    """One HAProxy in front of these services."""

    def __init__(self, services: Sequence[Backends]) -> None:
        self._services = services
        self._pid = FIRST_PID
        self._started_s = STARTED_S
        self._variables: dict[str, str] = {}

    def reload(self, *, has_state_file: bool) -> None:
        """Replace the process, which loses its variables and its counters."""
        self._pid += 1
        self._started_s = self._services[0].now_s
        self._variables.clear()
        for service in self._services:
            service.reload(has_state_file=has_state_file)

    def ask(self, line: str, _deadline: float = 0.0) -> str:
        """Answer a line of commands, as `StatsSocket.ask` does."""
        return "\n\n".join(self._answer(command) for command in line.split(";"))

    def _answer(self, command: str) -> str:
        match command.split():
            case ["get", "var", name] if name in self._variables:
                return f"{name}: type=str value=<{self._variables[name]}>"
            case ["get", "var", _]:
                return "Variable not found."
            case ["set", "var", name, value]:
                self._variables[name] = value.removeprefix("str(").removesuffix(")")
            case ["set", "server", path, "state" | "weight" as setting, value]:
                return self._set_server(path, setting, value)
            case ["show", *words]:
                return "\n".join(self._show(words))
            case ["experimental-mode", "on"]:
                pass
            case _:
                raise NotImplementedError(f"the simulated HAProxy lacks `{command}`: add it to {__file__}")
        return ""

    def _show(self, arguments: Sequence[str]) -> Iterator[str]:
        match arguments:
            case ["info"]:
                yield f"Version: 2.6.12\nNbthread: 1\nPid: {self._pid}"
                yield f"Uptime_sec: {int(self._services[0].now_s - self._started_s)}"
            case ["stat", "-1", types, "-1"]:
                yield from self._statistics(int(types))
            case ["servers", "state", *backends]:
                yield from self._states(backends)
            case ["backend"]:
                yield "# name"
                for service in self._services:
                    yield from service.backends
            case ["sess"]:
                yield from self._sessions()
            case ["sess", session]:  # a simulated server sends its whole answer at once
                yield f"{session}: proto=tcpv4\n  req=0x1 (f=0 total=80)\n  res=0x2 (f=0 total=0)"
            case ["env", _]:
                yield "Variable not found"
            case ["cli", "level"]:
                yield "admin"
            case ["cli", "sockets"]:
                yield "# socket lvl processes"
            case _:
                raise NotImplementedError(
                    f"the simulated HAProxy lacks `show {' '.join(arguments)}`: add it to {__file__}"
                )

    def _set_server(self, path: str, setting: str, value: str) -> str:
        backend, _, name = path.partition("/")
        for service in self._services:
            if name in service.named and service.named[name].backend == backend:
                if setting == "state":
                    service.set_state(name, value)
                else:
                    service.set_weight(name, int(value))
                return ""
        return "No such server."

    def _states(self, backends: Sequence[str]) -> Iterator[str]:
        yield STATE_HEADER
        for service in self._services:
            for server in service.servers:
                if not backends or server.backend in backends:
                    yield _state_row(service, server)

    def _statistics(self, types: int) -> Iterator[str]:
        yield STAT_HEADER
        for service in self._services:
            if types & _SERVER_ROWS:
                for server in service.servers:
                    yield _server_row(service, server)
            if types & _BACKEND_ROWS:
                for backend in service.backends:
                    yield _backend_row(service, backend)

    def _sessions(self) -> Iterator[str]:
        for service in self._services:
            for request, server in service.open_requests():
                number = int(request.luck * 2**48)
                yield (
                    f"{number:#x}: proto=tcpv4 src=198.51.100.1:{number % 65536} fe=clients be={server.backend} "
                    f"srv={server.name} ts=00 age={int(service.now_s - request.at_s)}s calls=1"
                )


@lru_cache(maxsize=4096)
def _host(seed: int, name: str) -> str:
    """An address that no other server of the site has. Nothing connects to it."""
    return f"2001:db8:{seed % 65536:x}::{name.removeprefix('web')}"


def _check(server: ListedServer) -> str:
    if server.passes_check:
        return "L7OK"
    return "L4CON" if server.fault.refuses else "L7STS"


def _status(server: ListedServer) -> str:
    if server.held:
        return "MAINT"
    if not server.passes_check:
        return "DOWN"
    return "DRAIN" if server.drained else "UP"


def _weight(service: Backends, server: ListedServer) -> int:
    return 0 if server.has_no_weight else service.table[server.name].value


def _state_row(service: Backends, server: ListedServer) -> str:
    passes = server.passes_check
    operation = 2 if passes and not server.held else 0
    admin = 8 if server.drained and not server.has_no_weight else int(server.held)
    return (
        f"{server.backend} {server.name} {_host(service.service.seed, server.name)} {operation} {admin} "
        f"{_weight(service, server)} {WEIGHT} {int(service.now_s - server.changed_s)} "
        f"{_CHECK_NUMBERS[_check(server)]} {3 if passes else 2} 0 - 80"
    )


def _server_row(service: Backends, server: ListedServer) -> str:
    started, ended, answered, errors, refused = map(int, _COUNTS(server.counts))
    unanswered = ended - answered
    bad_answers = errors - unanswered
    timed_out = unanswered - refused - server.retried
    average_ms = math.ceil(server.sum_ms / min(server.answered or 1, SAMPLES))
    idle_s = -1 if server.used_s is None else int(service.now_s - server.used_s)
    down_s = server.down_s if server.passes_check else server.down_s + service.now_s - server.changed_s
    limit = service.service.workers if service.service.balance == "tuned" else ""
    host = _host(service.service.seed, server.name)
    statuses = f"{answered - bad_answers},{bad_answers}" if service.mode == "http" else ","
    return (
        f"{server.backend},{server.name},2,{service.mode},,0,{statuses},{started - ended},{started},"
        f"{started},{refused},{timed_out},{server.retried},{average_ms},{average_ms},{_status(server)},"
        f"{_weight(service, server)},{_check(server)},[{host}]:80,{idle_s},{int(down_s)},"
        f"{limit},,0,0,0,0,0,{answered * _BYTES},{answered * _BYTES},0,0,0,0,0"
    )


def _backend_row(service: Backends, backend: str) -> str:
    method = "roundrobin" if service.service.balance == "roundrobin" else "leastconn"
    queued = service.queued if backend == service.live_backend else 0
    good = service.answers[backend, False]
    failed = service.answers[backend, True]
    statuses = f"{good},{failed}" if service.mode == "http" else ","
    return f"{backend},BACKEND,1,{service.mode},{method},{queued},{statuses},{',' * 15}{_UNUSED_CELLS}"
