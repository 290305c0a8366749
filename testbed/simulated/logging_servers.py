"""The simulated servers of `queueing_servers.py` behind a balancer that writes an access log, as nginx does.

governed = governed_by_log(Service(fault="only errors"))
governed.servers.status = lambda server, client: ...
governed.run()
"""

import math
import random
from collections import deque
from dataclasses import replace
from weakref import WeakKeyDictionary

from controller.config import loader
from controller.readers.logs.follower import Follower, NewLines
from controller.sources.detection.by_counters import BalancerEvidence
from controller.sources.detection.by_log import EARLIER_BYTES, LogEvidence
from controller.sources.live_log.lines import LiveLog, LiveLogs
from controller.sources.services import Services
from testbed.simulated.governed_queues import BY_COUNTERS, GovernedQueues
from testbed.simulated.queueing_servers import QueueingServers

START_S = 1_800_000_000.0  # the time of day at which a simulation starts
ONE_CLIENT = "203.0.113.7"  # the address of a `Client`
BY_LOG = {
    "plant": {"kind": "fleet"},
    "fleet": {"actuator": {"kind": "command", "command": ["/none"]}, "log": {"sources": ["/none.log"]}},
}
LINE_BYTES = 100  # of a usual line

_FILES = WeakKeyDictionary()  # by the servers that write it, the last lines of a log that have been read


def log_line(at_s, address, status, took_s, client="192.0.2.1", path="/", service="shop"):
    """A line in the format that IACE recommends for nginx."""
    upstream = f'"{address}" "{"-" if status == 499 else status}" "{took_s:.3f}"'
    return f'{client} [{at_s:.3f}] "GET {path}" {status} {took_s:.3f} "{service}" {upstream}\n'


class LoggingServers(QueueingServers):
    """Servers and their log. Tests replace the attributes, and the methods `status` and `deliver`.

    Attributes:
        lines: that have not been read yet.
        changes: by server, other fields of its `Member`.
        unused: servers to which the balancer sends nothing, although it lists them as serving.
    """

    upstream = "shop"

    def __init__(self, service):
        super().__init__(service)
        self.lines, self.changes, self.unused = [], {}, set()
        self._server_of, self._draw = {}, random.Random(service.seed)

    def status(self, _server):
        """Another status for the good answers of a server; None for the simulated one."""

    def deliver(self, lines):
        """What a reader gets of the new lines."""
        return NewLines({"log": "".join(lines).encode()})

    def log(self, server, status, took_s, client=None, path="/"):
        """Add a line, by default of one of many clients."""
        if client is None and self._service.is_sticky:
            client = f"198.{server[3:]}.{self._draw.randrange(250)}.1"
        client, address = client or f"198.51.100.{self._draw.randrange(250)}", self._address(server)
        self.lines.append(log_line(START_S + self.now_s, address, status, took_s, client, path, self.upstream))

    def nodes(self, *details):
        members = (replace(member, **self.changes.get(member.name, {})) for member in super().nodes(*details))
        return [replace(member, turns=0.0) if member.keeps_clients else member for member in members]

    def _choose(self, request):
        if self.unused:
            self._weights = [(server, weight) for server, weight in self._weights if server.name not in self.unused]
        if (server := super()._choose(request)) is not None:
            self._server_of[request] = server
        return server

    def _answer(self, request, server, is_error):
        if self._server_of.pop(request, None):
            status = (502 if server.fault.refuses else 500) if is_error else self.status(server.name) or request.status
            sender = {"client": ONE_CLIENT, "path": request.client.path} if request.client else {}
            self.log(server.name, status, self.now_s - request.sent_s, **sender)
        super()._answer(request, server, is_error)

    def _end(self, request, *, is_good):
        if server := self._server_of.pop(request, None):
            self.log(server.name, 499, self.now_s - request.sent_s)
        super()._end(request, is_good=is_good)


class UnknownMethod(LoggingServers):
    """Behind a balancer that does not tell how it chooses servers, as in Kubernetes."""

    def nodes(self, *details):
        return [replace(member, turns=0.0, keeps_clients=False) for member in super().nodes(*details)]


class LeastTime(LoggingServers):
    """The same behind nginx' `least_time`, with a timeout of 5 s and `max_fails=3`.

    It rounds the mean response times up to 20 ms. So a slow server gets hardly any requests, and a quick one most.

    Attributes:
        mean_s: by server, the fading mean of its response times.
    """

    TIMEOUT_S, FAILS_MAX, PAUSE_S, ROUNDED_S = 5.0, 3, 10.0, 0.02

    def __init__(self, service):
        super().__init__(service)
        self.changes = {server.name: {"keeps_clients": True, "goes_by_times": True} for server in self.servers}
        self.mean_s, self._fails, self._tried_s = (dict.fromkeys(self.changes, 0.0) for _ in range(3))

    def log(self, server, status, took_s, client=None, path="/"):
        super().log(server, status, took_s, client, path)
        if status < 500:
            self._fails[server] = 0
            self.mean_s[server] = 0.95 * (self.mean_s[server] or took_s) + 0.05 * took_s
        else:
            self._fails[server], self._tried_s[server] = self._fails[server] + 1, self.now_s

    def _choose(self, request):
        weights = self._weights
        waits = {server.name: self._expected_wait(server) / weight for server, weight in weights}
        self._weights = [(server, weight) for server, weight in weights if waits[server.name] == min(waits.values())]
        server, self._weights = super()._choose(request), weights
        if self.now_s - self._tried_s[server.name] > self.PAUSE_S:
            self._tried_s[server.name] = self.now_s
        self._at(self.now_s + self.TIMEOUT_S, self._give_up, request, server)
        return server

    def _expected_wait(self, server):
        pauses = (self.now_s - self._tried_s[server.name]) // (self.PAUSE_S + 1.0)
        if self._fails[server.name] >= self.FAILS_MAX and not pauses:
            return math.inf
        waits_s = [self.now_s - request.sent_s for request, at in self._server_of.items() if at is server]
        expected_s = max([self.mean_s[server.name] / 2.0**pauses, *waits_s])
        return (expected_s // self.ROUNDED_S + 1.0) * (1 + len(waits_s))

    def _give_up(self, request, server):
        if self._server_of.pop(request, None):
            self.log(server.name, 504, self.TIMEOUT_S)
            self._time_out(request, server)


class _Follower(Follower):
    name = "the log"

    def __init__(self, servers, *, is_file):
        self._servers = servers
        self._file = deque(maxlen=0)
        if is_file:
            self._file = _FILES.setdefault(servers, deque(maxlen=EARLIER_BYTES // LINE_BYTES))
        self._earlier = list(self._file)

    def read(self):
        new_lines, self._servers.lines = self._servers.lines, []
        self._file.extend(new_lines)
        lines = self._earlier + new_lines
        self._earlier = []
        return self._servers.deliver(lines)

    def close(self):
        pass


def by_log(servers, settings, *, with_counters=False, store=None):
    """The log as the only evidence, or beside the balancer's counters.

    A `store` keeps the counts. The log is then a file, so a later process reads its last lines again.
    """
    config = loader.load(None, (BY_COUNTERS if with_counters else BY_LOG) | settings)
    services, logs = Services(config.fleet), LiveLogs([LiveLog(_Follower(servers, is_file=store is not None))])
    servers.read((), servers.now_s, 0.0)  # a first reading of counters has no earlier requests
    counters = BalancerEvidence(servers, services, store, now_s=lambda: servers.now_s + 0.5) if with_counters else None
    clocks = {"now_s": lambda: servers.now_s, "wall_s": lambda: START_S + servers.now_s}
    return LogEvidence(logs, services, counters, store, **clocks), config


def governed_by_log(service, *, with_counters=False, from_s=1.0, simulate=LoggingServers, **settings):
    """A service with an IACE that starts at `from_s`, and finds the lines until then in the log."""
    return GovernedQueues(
        service, lambda servers: by_log(servers, settings, with_counters=with_counters), from_s, simulate
    )
