"""HAProxy: drains servers over its runtime API."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import groupby, pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from pydantic import BeforeValidator, Field

from controller.fleet.balancers.kind import Actuator, Backend, BalancerKind, Member, ServerCounters
from controller.system.doctor_findings import listed, remedy, require
from controller.system.settings_section import number
from metrics.errors import PlantError

if TYPE_CHECKING:
    from controller.fleet.balancers.haproxy.servers import Server
    from controller.fleet.balancers.haproxy.stats import StatsSocket
    from controller.fleet.nodes import Labels, Placed
    from controller.fleet.signal_kinds import Signal
    from controller.loop.leadership.plant_lease import LeaseKeeper
    from metrics.observation import ServiceId

# A list of texts in the settings, or a single one.
Texts = Annotated[tuple[str, ...], BeforeValidator(lambda value: (value,) if isinstance(value, str) else value)]


class HAProxyKind(BalancerKind):
    """One backend or several, at one HAProxy or at several that share the work."""

    kind = "haproxy"
    has_counters = True

    sockets: tuple[str, ...] = Field(
        default=(),
        strict=False,
        description="The `stats socket` of each balancer that shares the work, with `level admin`.",
    )
    backend: str | None = Field(default=None, min_length=1, description="The only backend that is governed.")
    backends: Texts = Field(
        default=(),
        strict=False,
        description='All backends that are governed, each as a separate service: `"all"`, or a list of names and '
        'patterns such as `["shop-*", "api", "!shop-test"]`, where `!` excludes some.',
    )
    readmit_share: float = number(
        0.1,
        "1",
        "The part of its weight that a readmitted server gets during its probation. It needs weights, such "
        "as `default-server weight 100`; with 1 it gets all of it immediately.",
        gt=0,
        le=1,
    )

    counters: bool = Field(
        default=True,
        description="Whether HAProxy's own counters are evidence of errors, hangs and slowness, beside a Prometheus "
        "or without one.",
    )

    def problems(self) -> Iterator[tuple[str, str]]:
        if not self.sockets:
            yield "sockets", "needs the path of a `stats socket`, such as /run/haproxy/admin.sock"
        if self.backend is None and not self.backends:
            yield "backend", 'needs the name of the backend whose servers are governed, or `backends = "all"`'
        elif self.backend is not None and self.backends:
            yield "backends", "excludes `backend`: remove one of them"
        else:
            yield from self.governed.problems()

    @property
    def governed(self) -> GovernedBackends:
        """The backends that are governed."""
        return GovernedBackends(self.backend or "", self.backends)

    def service_name(self) -> str:
        return self.backend or ""

    def make_actuator(self) -> Actuator:
        from controller.fleet.balancers.haproxy.drain import HAProxy

        return HAProxy(self.sockets, self.governed, self.readmit_share)

    def make_counters(self) -> ServerCounters:
        from controller.fleet.balancers.haproxy.stats import HAProxyCounters

        return HAProxyCounters(self.sockets, self.governed)

    def check_counters(self, deadline_s: float) -> str:
        from controller.fleet.balancers.haproxy.stats import check_counters

        return check_counters(self, deadline_s)

    def make_lease_keeper(self) -> LeaseKeeper:
        from controller.fleet.balancers.haproxy.variables import HAProxyLeaseKeeper

        return HAProxyLeaseKeeper(self.sockets, self.governed)

    def each(self) -> Sequence[HAProxyKind]:
        return [self.model_copy(update={"sockets": (socket,)}) for socket in self.sockets]

    def check_access(self, deadline_s: float) -> str:
        from controller.fleet.balancers.haproxy.drain import HAProxy
        from controller.fleet.balancers.haproxy.servers import ignoring_weights
        from controller.fleet.balancers.haproxy.stats import StatsSocket

        servers: list[Server] = []
        unweighted: set[str] = set()
        notes: dict[str, None] = {}
        to_do = (
            "check that HAProxy runs, that its `stats socket` line has `level admin`, that this user may open it, and "
            "that `fleet.actuator` names the right backends"
        )
        with remedy(to_do, PlantError):
            for address in self.sockets:
                balancer, socket = HAProxy([address], self.governed, self.readmit_share), StatsSocket(address)
                require(balancer.nodes(frozenset(), deadline_s), f"{address}: no server in {self.governed}", to_do)
                servers += balancer.servers
                notes |= dict.fromkeys(balancer.notes())
                ends_s = time.monotonic() + deadline_s
                unweighted.update(ignoring_weights(socket, ends_s))
                missing = socket.missing_level(ends_s)
                require(not missing, missing, to_do)
        backends = listed(sorted({server.backend for server in servers}))
        access = f"{', '.join(self.sockets)}: level admin; backends: {backends}"
        return "\n".join([access, *_advice(servers, unweighted, self.readmit_share), *notes])

    def check_reload(self, deadline_s: float) -> str:
        from controller.fleet.balancers.haproxy.stats import StatsSocket

        to_do = "see docs/balancers/haproxy.md. You can start without it: IACE drains them again within one interval"
        with remedy(to_do, PlantError):
            for address in self.sockets:
                info = StatsSocket(address).info(time.monotonic() + deadline_s)
                problem = _reload_problem(info.get("Pid", "unknown"))
                require(not problem, f"{address}: {problem}", to_do)
        return "drained servers stay drained over a reload"

    def place(self, signal: Signal, series: Sequence[Labels], members: Sequence[Member]) -> Placed:
        del members
        node = ("proxy", "server") if self.backends else signal.node
        return self.governed.place(signal, series, "proxy", "server", node)

    def governing_all(self, left_out: Collection[str]) -> HAProxyKind:
        return HAProxyKind(sockets=self.sockets, backends=(ALL, *(f"!{name}" for name in left_out)))

    @classmethod
    def govern_all(cls, targets: Sequence[str], configured: Mapping[str, object]) -> dict[str, object]:
        settings: dict[str, object] = {"sockets": tuple(targets)}
        return settings if configured.get("backend") or configured.get("backends") else {**settings, "backends": (ALL,)}

    @classmethod
    def find_backends(cls, targets: Sequence[str], deadline_s: float) -> list[Backend]:
        """Errors: `ConfigInvalidError` for a wrong address, `PlantError` if a balancer refuses or does not answer."""
        from controller.fleet.balancers.haproxy.drain import HAProxy

        members = HAProxy(targets, EVERY_BACKEND).nodes(frozenset(), deadline_s)
        return group_by_backend(members, lambda name: cls(sockets=tuple(targets), backend=name))


# Defines which backends of an HAProxy a controller governs, and the names of their servers.
#
# Servers of a single backend have their own names, such as "web1". If several backends are governed, "shop/web1" is a
# server of the service "shop".


ALL = "all"
_NOT = "!"
_OWN = "<"  # begins the names of HAProxy's own backends, such as "<HTTPCLIENT>"
_LEGAL_NAME = re.compile(r"[A-Za-z0-9_.:-]+")  # HAProxy's own rule; anything else could end a command
_LEGAL_PATTERN = re.compile(r"!?[A-Za-z0-9_.:*?-]+")


@dataclass(frozen=True, slots=True)
class GovernedBackends:
    """A single backend with this `name`, or all that match `patterns`."""

    name: str = ""
    # "all", names, and patterns with * and ?, such as "shop-*"; a "!" at the start excludes backends.
    patterns: tuple[str, ...] = ()

    def __str__(self) -> str:
        """A description of the backends, for messages."""
        if not self.patterns:
            return f"the backend {self.name!r}"
        return "all backends" if self.patterns == (ALL,) else f"the backends {', '.join(self.patterns)}"

    def __contains__(self, backend: str) -> bool:
        """Whether a backend is governed."""
        return _fits(backend, self.patterns) if self.patterns else backend == self.name

    def names(self, backend: str) -> bool:
        """Whether this governed backend is meant by more than "all"."""
        own = tuple(pattern for pattern in self.patterns if pattern != ALL and not pattern.startswith(_NOT))
        return not self.patterns or (bool(own) and _fits(backend, own))

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield each setting with an invalid name, with an explanation."""
        if not self.patterns and not _LEGAL_NAME.fullmatch(self.name):
            yield "backend", f"{self.name!r} is not a backend's name: HAProxy allows letters, digits and _ . : - in it"
        for pattern in self.patterns:
            if not _LEGAL_PATTERN.fullmatch(pattern):
                yield (
                    "backends",
                    f'{pattern!r} matches no backend: expected "all", a name, or a pattern such as "shop-*"',
                )

    def existing(self, socket: StatsSocket, ends_s: float) -> list[str]:
        """The names of the current backends, or of the only one; errors as for `StatsSocket.ask`."""
        if not self.patterns:
            return [self.name]
        return [backend for backend in socket.ask("show backend", ends_s).splitlines()[1:] if backend in self]

    def node(self, backend: str, server: str) -> str:
        """The name by which IACE knows a server."""
        return f"{backend}/{server}" if self.patterns else server

    def path(self, node: str) -> str:
        """The same server as HAProxy's commands name it: "backend/server"."""
        return node if self.patterns else f"{self.name}/{node}"

    def service(self, backend: str) -> ServiceId:
        """The service that the servers of a backend belong to."""
        return backend if self.patterns else ""

    @property
    def conditions(self) -> Mapping[str, str]:
        """The PromQL conditions for a label with the backend's name: operators and values."""
        return _conditions(self.patterns) if self.patterns else {"=": self.name}

    def place(
        self, signal: Signal, series: Sequence[Labels], backend_label: str, server_label: str, node: tuple[str, ...]
    ) -> Placed:
        """Restrict a signal and its series to these backends, and identify its nodes by the labels in `node`.

        Both stay as they are unless all series have the labels with the names of their backend and their server.
        """
        if not all(labels.get(backend_label) and labels.get(server_label) for labels in series):
            return signal, series
        for operator, text in self.conditions.items():
            signal = signal.where(backend_label, text, operator)
        return replace(signal, node=node), [labels for labels in series if labels[backend_label] in self]


EVERY_BACKEND = GovernedBackends(patterns=(ALL,))


def group_by_backend(members: Iterable[Member], settings: Callable[[str], BalancerKind]) -> list[Backend]:
    """Every backend that has servers in use, from those of `EVERY_BACKEND`; `settings` govern the one of a name."""
    backends = []
    for name, own in groupby((member for member in members if not member.waiting), lambda member: member.service):
        servers = tuple(replace(member, name=member.name.removeprefix(f"{name}/"), service="") for member in own)
        backends.append(Backend(name, servers, settings(name)))
    return backends


@lru_cache(maxsize=16_384)
def _fits(backend: str, patterns: tuple[str, ...]) -> bool:
    conditions = _conditions(patterns)
    is_included = re.fullmatch(conditions.get("=~", ".*"), backend) is not None
    return is_included and not backend.startswith(_OWN) and not re.fullmatch(conditions.get("!~", ""), backend)


def _conditions(patterns: Collection[str]) -> dict[str, str]:
    """Operators of PromQL with regular expressions, which Python understands as well."""
    expressions = {
        "=~": [pattern for pattern in patterns if not pattern.startswith(_NOT)],
        "!~": [pattern.removeprefix(_NOT) for pattern in patterns if pattern.startswith(_NOT)],
    }
    return {
        operator: "|".join(re.escape(pattern).replace(r"\*", ".*").replace(r"\?", ".") for pattern in selected)
        for operator, selected in expressions.items()
        if selected and ALL not in selected
    }


def _advice(servers: Sequence[Server], unweighted: Collection[str], readmit_share: float) -> Iterator[str]:
    """Possible improvements for some servers, with the remedy; `unweighted` backends ignore weights."""
    from controller.fleet.balancers.haproxy.weights import part_of

    undivided = dict.fromkeys(
        server.name
        for server in servers
        if server.backend not in unweighted and part_of(server.configured, readmit_share) == server.configured
    )
    if undivided and readmit_share < 1:
        yield (
            f"{listed(undivided)} would get all of their requests immediately after a readmission, because a weight of "
            "1 cannot be lowered. To let them start with fewer, set `default-server weight 100` in their backend. "
            "IACE can take requests away from a bad server either way"
        )
    if ignoring := sorted({server.backend for server in servers}.intersection(unweighted)):
        yield (
            f"{listed(ignoring)}: `balance first` and `balance static-rr` ignore changed weights, so IACE cannot give "
            "a server fewer requests: use `balance roundrobin`"
        )
    if with_agent := dict.fromkeys(server.name for server in servers if server.agent):
        yield f"the agent-check of {listed(with_agent)} must not answer `ready`, which ends every drain"


# Checks whether a running HAProxy keeps servers drained over a reload.
#
# HAProxy does not report this itself, so its configuration is read, which the process's command line names. That works
# on the balancer's own machine, for a user who may read the file. It can only check that a state file is configured,
# not that each reload writes it first, nor that every backend loads it.


_REMEDY = (
    "set `server-state-file PATH` in `global` and `load-server-state-from-file global` in `defaults`, and save the "
    "answer to `show servers state` in that file before each reload"
)


def _reload_problem(pid: str) -> str:
    """Why a reload of process `pid` would end drains, or why that is unknown, with the remedy; else ""."""
    try:
        lines = read_config(pid)
    except (OSError, ValueError) as error:
        return f"IACE cannot check whether drained servers stay drained after a reload ({error}); to be sure, {_REMEDY}"
    return "" if keeps_drains(lines) else f"a reload of HAProxy puts every drained server back into service; {_REMEDY}"


def keeps_drains(config: Iterable[str]) -> bool:
    """Whether HAProxy loads an existing state file at its start, by all lines of its configuration."""
    settings = dict[str, str]()
    for line in config:
        keyword, value, *_ = [*line.partition("#")[0].replace('"', "").split(), "", ""]
        settings[keyword] = value
    folder, file = settings.get("server-state-base", ""), settings.get("server-state-file")
    loads = settings.get("load-server-state-from-file")
    return loads == "local" or (loads == "global" and file is not None and Path(folder, file).exists())


def read_config(pid: str) -> list[str]:
    """The lines of the configuration of a HAProxy on this machine; raises `OSError` or `ValueError` without them."""
    return [line for path in _config_files(pid) for line in path.read_text(errors="replace").splitlines()]


def _config_files(pid: str) -> Iterator[Path]:
    """The files that the process was started with, in the order in which it reads them."""
    process = Path("/proc") / pid
    arguments = (process / "cmdline").read_bytes().decode(errors="replace").split("\0")
    files = [after for word, after in pairwise(arguments) if word == "-f"]
    if "haproxy" not in arguments[0] or not files:
        raise ValueError(f"process {pid} of this machine is not HAProxy, or names no configuration")
    for name in files:
        path = (process / "cwd").readlink() / name
        yield from sorted(path.glob("*.cfg")) if path.is_dir() else [path]


_BATCH_MAX = 50  # names have at most some hundred letters, and HAProxy reads commands of 16 KiB


def in_batches(names: Sequence[str]) -> Iterator[Sequence[str]]:
    """Split names of variables into parts for one command each."""
    return (names[start : start + _BATCH_MAX] for start in range(0, len(names), _BATCH_MAX))
