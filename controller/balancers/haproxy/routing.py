"""Finds out how a backend chooses its servers, where that changes the effect of a drain or a weight.

HAProxy follows `use-server` also to a drained server. A hash by `balance source` or `uri` is rebuilt when a server
leaves, unless it is consistent; a consistent one is rebuilt when the weights are multiplied. Both move the clients of
healthy servers.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence, Set as AbstractSet

from controller.balancers.haproxy import choice
from controller.balancers.haproxy.choice import REQUESTS_MIN
from controller.balancers.haproxy.config_file import ANY_BACKEND, backend_settings, counts_in_rules
from controller.balancers.haproxy.loaded import LoadedConfig, Statistics
from controller.balancers.haproxy.runtime_api import StatsSocket
from controller.balancers.haproxy.servers import BackendStatistics, ServerStatistics
from metrics.server_choice import ANY_SERVER, Choice, tightest

BY_RULES = "HAProxy selects it by a rule such as `use-server`, which sends it requests also while it is drained"
BY_COUNT = "a rule of HAProxy counts the servers with `nbsrv`, and may take effect with one less"
_TABLE = re.compile(r"^# table: ([^,]+), type: (\w+)", re.MULTILINE)

_TableTypes = Mapping[str, Collection[str]]  # such as "ip" or "string", by backend


class Routing:
    """How the backends of one HAProxy choose servers, as of the latest `update`.

    Attributes:
        by_rules: the servers, such as "shop/web1", that get most of their requests by rules.
        hashed: the backends in which a hash keeps clients at their servers.
        remapping: those of them whose hash is not known to be consistent.
        by_load: the backends that choose the server with the fewest open requests.
        counts_in_rules: by backend, the numbers of servers below which a rule takes effect.
        choices: what chooses the requests of each server.
        lacks_requests: whether the configuration is unknown, and the statistics are too young to take its place.
    """

    def __init__(self, socket: StatsSocket, config: LoadedConfig) -> None:
        self.by_rules: AbstractSet[str] = frozenset()
        self.hashed: AbstractSet[str] = frozenset()
        self.remapping: AbstractSet[str] = frozenset()
        self.by_load: AbstractSet[str] = frozenset()
        self.counts_in_rules: Mapping[str, AbstractSet[int]] = {}
        self.choices: Mapping[str, Choice] = {}
        self.lacks_requests = False
        self._lines: Sequence[str] | None = None  # of the configuration
        self._algorithms: Mapping[str, str] = {}  # by backend; a variable may change them without the configuration
        self._configured: dict[str, Choice] = {}  # by backend, and by server for those that a rule names
        self._socket = socket
        self._config = config
        self._drained: Mapping[str, int] = {}  # the requests of each drained server at the beginning of its drain

    def update(
        self, servers: Mapping[str, ServerStatistics], backends: Mapping[str, BackendStatistics], ends_s: float
    ) -> None:
        """Take in HAProxy's latest statistics; errors as for `StatsSocket.ask`."""
        # Cookies, stick tables and `prefer-last-server` bypass the algorithm too, but only after it has chosen once.
        # The last of them does not lead to a drained server.
        bypassing = {path for path, server in servers.items() if 2 * server.chosen < server.requests}
        by_rules = {
            path
            for path in bypassing
            if path in self.by_rules
            or servers[path].requests - self._drained.get(path, servers[path].requests) >= REQUESTS_MIN
            or (servers[path].requests >= REQUESTS_MIN and not servers[path].chosen)
        }
        by_rules |= {path for path in self.by_rules if path in servers and not servers[path].requests}  # after a reload
        hashed = {name for name, backend in backends.items() if backend.algorithm in choice.HASHES}
        self._follow_config(Statistics(servers, backends), ends_s)
        by_backend = defaultdict[str, dict[str, ServerStatistics]](dict)
        for path, server in servers.items():
            by_backend[path.partition("/")[0]][path] = server
        # Most tables only count requests for a rate limit, and then the algorithm chooses every server.
        unread = by_backend.keys() - self._configured.keys()
        bypassed = {name for name in unread if choice.is_bypassed(by_backend[name].values())}
        tables = self._table_types(backends, by_backend, ends_s) if by_rules or hashed or bypassed else {}
        sticky = {name for name, backend in backends.items() if backend.has_cookie or tables.get(name)}
        self._update_choices(by_backend, backends, {name: tables.get(name, ()) for name in bypassed})
        self.lacks_requests = bool(unread) and sum(server.requests for server in servers.values()) < REQUESTS_MIN
        self.by_rules = {path for path in by_rules if path.partition("/")[0] not in sticky}
        self.hashed = hashed - sticky
        self.by_load = {name for name, backend in backends.items() if backend.algorithm == "leastconn"}
        self.remapping = self.hashed - consistent_backends(self._lines or ()) if self.hashed else set()
        self._drained = {
            path: min(server.requests, self._drained.get(path, server.requests))
            for path, server in servers.items()
            if server.is_drained
        }

    def _follow_config(self, statistics: Statistics, ends_s: float) -> None:
        """Parse the configuration if it has changed. It may be on another machine."""
        lines = self._config.lines(ends_s, statistics)
        algorithms = {name: backend.algorithm for name, backend in statistics.backends.items()}
        if lines == self._lines and algorithms == self._algorithms:
            return
        self._lines = lines
        self._algorithms = algorithms
        variables = choice.variables_in(lines or ())
        counts = counts_in_rules(lines or ())
        in_any = counts.get(ANY_BACKEND, set())
        self.counts_in_rules = {
            name: counts.get(name, set()) | in_any for name in algorithms if in_any or name in counts
        }
        self._configured = {}
        for name, settings in backend_settings(lines or ()).items():
            self._configured[name] = choice.configured_choice(settings, variables, algorithms.get(name, ""))
            self._configured |= {f"{name}/{server}": rule for server, rule in choice.rule_choices(settings).items()}

    def _table_types(self, backends: Collection[str], with_servers: Collection[str], ends_s: float) -> _TableTypes:
        """The types of the stick tables that each backend may use: its own one, or else the shared ones."""
        tables = dict(_TABLE.findall(self._socket.ask("show table", ends_s)))
        # Any backend may use a table of a `peers` section, or of a backend that only exists to hold it.
        holders = set(backends).difference(with_servers)
        shared = {kind for name, kind in tables.items() if "/" in name or name in holders}
        return {name: {tables[name]} if name in tables else shared for name in backends}

    def _update_choices(
        self,
        servers: Mapping[str, Mapping[str, ServerStatistics]],
        backends: Mapping[str, BackendStatistics],
        followed_tables: _TableTypes,
    ) -> None:
        choices: dict[str, Choice] = {}
        for name in backends.keys() & servers.keys():
            common = self._configured.get(name) or choice.shown_choice(
                backends[name], servers[name].values(), followed_tables.get(name, ())
            )
            # After a reload, the statistics take some requests to show a stick table again.
            requests = sum(server.requests for server in servers[name].values())
            earlier = self.choices if name not in self._configured and requests < REQUESTS_MIN else {}
            for path in servers[name]:
                choices[path] = tightest(common, self._configured.get(path, ANY_SERVER), earlier.get(path, ANY_SERVER))
        self.choices = choices


def consistent_backends(config: Iterable[str]) -> set[str]:
    """The backends with `hash-type consistent`, by all lines of HAProxy's configuration."""
    return {name for name, lines in backend_settings(config).items() if choice.is_consistent(lines)}
