"""Finds out how a backend chooses its servers, where that changes the effect of a drain or a weight.

HAProxy follows `use-server` also to a drained server. A hash by `balance source` or `uri` is rebuilt when a server
leaves, unless it is consistent; a consistent one is rebuilt when the weights are multiplied. Both move the clients of
healthy servers.
"""

from collections.abc import Collection, Iterable, Mapping, Set as AbstractSet

from controller.fleet.balancers.haproxy.config_file import backend_settings
from controller.fleet.balancers.haproxy.loaded import LoadedConfig
from controller.fleet.balancers.haproxy.runtime_api import StatsSocket
from controller.fleet.balancers.haproxy.servers import BackendStatistics, ServerStatistics

REQUESTS_MIN = 20
BY_RULES = "HAProxy selects it by a rule such as `use-server`, which sends it requests also while it is drained"
_HASHES = frozenset({"source", "uri", "url_param", "hdr", "rdp-cookie", "hash"})  # methods of `balance`


class Routing:
    """How the backends of one HAProxy choose servers, as of the latest `update`.

    Attributes:
        by_rules: the servers, such as "shop/web1", that get most of their requests by rules.
        hashed: the backends in which a hash keeps clients at their servers.
        remapping: those of them whose hash is not known to be consistent.
        by_load: the backends that choose the server with the fewest open requests.
    """

    def __init__(self, socket: StatsSocket, config: LoadedConfig) -> None:
        self.by_rules: AbstractSet[str] = frozenset()
        self.hashed: AbstractSet[str] = frozenset()
        self.remapping: AbstractSet[str] = frozenset()
        self.by_load: AbstractSet[str] = frozenset()
        self._socket = socket
        self._config = config
        self._drained: Mapping[str, int] = {}  # the requests of each drained server at the beginning of its drain

    def update(
        self, servers: Mapping[str, ServerStatistics], backends: Mapping[str, BackendStatistics], ends_s: float
    ) -> None:
        """Take in HAProxy's latest statistics; errors as for `StatsSocket.ask`."""
        # Cookies, stick tables and `prefer-last-server` bypass the algorithm too, but only after it has chosen once.
        # The last of them does not lead to a drained server.
        bypassing = {path for path, own in servers.items() if 2 * own.chosen < own.requests}
        by_rules = {
            path
            for path in bypassing
            if path in self.by_rules
            or servers[path].requests - self._drained.get(path, servers[path].requests) >= REQUESTS_MIN
            or (servers[path].requests >= REQUESTS_MIN and not servers[path].chosen)
        }
        by_rules |= {path for path in self.by_rules if path in servers and not servers[path].requests}  # after a reload
        hashed = {name for name, backend in backends.items() if backend.algorithm in _HASHES}
        sticky = self._sticky(servers, backends, ends_s) if by_rules or hashed else set()
        self.by_rules = {path for path in by_rules if path.partition("/")[0] not in sticky}
        self.hashed = hashed - sticky
        self.by_load = {name for name, backend in backends.items() if backend.algorithm == "leastconn"}
        self.remapping = self.hashed - self._consistent(ends_s) if self.hashed else set()
        self._drained = {
            path: min(own.requests, self._drained.get(path, own.requests))
            for path, own in servers.items()
            if own.is_drained
        }

    def _sticky(self, servers: Collection[str], backends: Mapping[str, BackendStatistics], ends_s: float) -> set[str]:
        """The backends that may keep clients at their servers by a cookie or a stick table."""
        lines = self._socket.ask("show table", ends_s).splitlines()
        tables = {line.removeprefix("# table: ").partition(",")[0] for line in lines if line.startswith("# table: ")}
        # Any backend may use a table of a `peers` section, or of a backend that only exists to hold it.
        holders = backends.keys() - {path.partition("/")[0] for path in servers}
        has_shared_table = any("/" in table or table in holders for table in tables)
        return {name for name, own in backends.items() if own.has_cookie or name in tables or has_shared_table}

    def _consistent(self, ends_s: float) -> set[str]:
        """The backends with a consistent hash. Only the configuration shows it, which may be on another machine."""
        return consistent_backends(self._config.lines(ends_s) or ())


def consistent_backends(config: Iterable[str]) -> set[str]:
    """The backends with `hash-type consistent`, by all lines of HAProxy's configuration."""
    types = {
        name: [line for line in lines if line[0] == "hash-type"] for name, lines in backend_settings(config).items()
    }
    return {name for name, lines in types.items() if lines and lines[-1][1:2] == ("consistent",)}
