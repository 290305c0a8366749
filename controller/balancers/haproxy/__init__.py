"""Drains servers and reads their counters over HAProxy's runtime API."""

import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from pydantic import Field

from controller.balancers.backends import ALL, EVERY_BACKEND, GovernedBackends, Texts, group_by_backend
from controller.balancers.haproxy.config_file import STATE_FILE_TRAP, loads_state_file
from controller.balancers.kind import (
    Actuator,
    Backend,
    BalancerKind,
    Member,
    ServerCounters,
    readmit_share_setting,
)
from controller.runtime.doctor_findings import listed, remedy, require
from metrics.errors import PlantError

if TYPE_CHECKING:
    from controller.balancers.haproxy.servers import Server
    from controller.balancers.tuning import Tuning
    from controller.readers.prometheus.signal_kinds import Labels, Placed, Signal
    from controller.runtime.leadership.plant_lease import LeaseKeeper


class HAProxyKind(BalancerKind):
    """One backend or several, at one HAProxy or at several that share the work."""

    kind = "haproxy"
    has_counters = True
    metric_prefix = "haproxy_"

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
    haproxy_cfg: Texts = Field(
        default=(),
        strict=False,
        description="HAProxy's configuration or a copy of it, as files and folders in the order of `-f`. Not set: IACE "
        "asks HAProxy, which works on the same machine.",
    )
    readmit_share: float = readmit_share_setting()

    counters: bool = Field(
        default=True,
        description="Whether HAProxy's own counters are evidence of errors, hangs and slowness, with a Prometheus "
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

    def addresses(self) -> Sequence[str]:
        return self.sockets

    def make_actuator(self) -> Actuator:
        from controller.balancers.haproxy.drain import HAProxy

        return HAProxy(self.sockets, self.governed, self.haproxy_cfg)

    def make_counters(self) -> ServerCounters:
        from controller.balancers.haproxy.stats import HAProxyCounters

        return HAProxyCounters(self.sockets, self.governed)

    def check_counters(self, deadline_s: float) -> str:
        from controller.balancers.haproxy.stats import check_counters

        return check_counters(self.sockets, self.governed, deadline_s)

    def log_format_reader(self) -> Callable[[], Sequence[str]]:
        from controller.balancers.haproxy.log_formats import LoadedLogFormats

        return LoadedLogFormats(self.sockets, self.haproxy_cfg).read

    def make_lease_keeper(self) -> LeaseKeeper:
        from controller.balancers.haproxy.lease import HAProxyLeaseKeeper

        return HAProxyLeaseKeeper(self.sockets, self.governed)

    def each(self) -> Sequence[HAProxyKind]:
        return [self.model_copy(update={"sockets": (socket,)}) for socket in self.sockets]

    def check_access(self, deadline_s: float) -> str:
        from controller.balancers.haproxy.drain import HAProxy
        from controller.balancers.haproxy.runtime_api import StatsSocket
        from controller.balancers.haproxy.servers import ignoring_weights

        servers: list[Server] = []
        too_light: list[Server] = []
        unweighted: set[str] = set()
        notes: dict[str, None] = {}
        to_do = (
            "check that HAProxy runs, that its `stats socket` line has `level admin`, that this user may open it, and "
            "that `fleet.actuator` names the right backends"
        )
        with remedy(to_do, PlantError):
            for address in self.sockets:
                balancer = HAProxy([address], self.governed, self.haproxy_cfg)
                socket = StatsSocket(address)
                require(balancer.nodes(frozenset(), deadline_s), f"{address}: no server in {self.governed}", to_do)
                servers += balancer.servers
                too_light += balancer.too_light() if self.readmit_share < 1 else []
                notes |= dict.fromkeys(balancer.notes(deadline_s))
                ends_s = time.monotonic() + deadline_s
                unweighted.update(ignoring_weights(socket, ends_s))
                missing = socket.missing_level(ends_s)
                require(not missing, missing, to_do)
        backends = listed(sorted({server.backend for server in servers}))
        access = f"{', '.join(self.sockets)}: level admin; backends: {backends}"
        return "\n".join([access, *_advice(servers, too_light, unweighted), *notes])

    def check_reload(self, deadline_s: float) -> str:
        from controller.balancers.haproxy.loaded import LoadedConfig
        from controller.balancers.haproxy.runtime_api import StatsSocket

        lines = ["if a reload forgets a drain, IACE repeats it at its next measurement"]
        with remedy("check that HAProxy runs, and that this user may open its `stats socket`", PlantError):
            for address in self.sockets:
                config = LoadedConfig(StatsSocket(address), self.haproxy_cfg)
                if loads_state_file(config.lines(time.monotonic() + deadline_s) or ()):
                    lines.append(f"{address}: {STATE_FILE_TRAP}")
        return "\n".join(lines)

    def forgets_drains_at_reboot(self, deadline_s: float) -> bool:
        from controller.balancers.haproxy.loaded import LoadedConfig
        from controller.balancers.haproxy.runtime_api import StatsSocket

        for address in self.sockets:
            if not address.removeprefix("unix@").startswith("/"):
                return False
            lines = LoadedConfig(StatsSocket(address), self.haproxy_cfg).lines(time.monotonic() + deadline_s)
            if lines is None or loads_state_file(lines):
                return False
        return True

    def read_tuning(self, deadline_s: float) -> Tuning:
        from controller.balancers.haproxy.runtime_api import StatsSocket
        from controller.balancers.haproxy.tuning import read_tuning

        return read_tuning(StatsSocket(self.sockets[0]), self.governed, time.monotonic() + deadline_s, self.haproxy_cfg)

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
        from controller.balancers.haproxy.drain import HAProxy

        balancers = HAProxy(targets, EVERY_BACKEND)
        members = balancers.nodes(frozenset(), deadline_s)
        balancers.require_all()
        return group_by_backend(members, lambda name: cls(sockets=tuple(targets), backend=name))


def _advice(servers: Sequence[Server], too_light: Sequence[Server], unweighted: Collection[str]) -> Iterator[str]:
    """Possible improvements for some servers, with the remedy; `unweighted` backends ignore weights."""
    if undivided := dict.fromkeys(server.name for server in too_light if server.backend not in unweighted):
        yield (
            f"{listed(undivided)} would get all of their requests immediately after a readmission, because a small "
            "weight cannot be lowered with a hash or an agent-check. To let them start with fewer, set "
            "`default-server weight 100` in their backend"
        )
    if ignoring := sorted({server.backend for server in servers}.intersection(unweighted)):
        yield (
            f"{listed(ignoring)}: `balance first` and `balance static-rr` ignore changed weights, so IACE cannot give "
            "a server fewer requests: use `balance roundrobin`"
        )
