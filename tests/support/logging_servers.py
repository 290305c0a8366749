"""The simulated servers of `queueing_servers.py` behind a balancer that writes an access log, as nginx does.

governed = governed_by_log(Service(fault="only errors"))
governed.servers.status = lambda server, client: ...
governed.run()
"""

from __future__ import annotations

import random
from dataclasses import replace

from governed_queues import BY_COUNTERS, GovernedQueues
from queueing_servers import QueueingServers

from controller.config import loader
from controller.fleet.detection.by_counters import BalancerEvidence
from controller.fleet.detection.by_log import LogEvidence
from controller.fleet.live_log.follower import NewLines
from controller.fleet.live_log.lines import LiveLog, LiveLogs
from controller.fleet.services import Services

START_S = 1_800_000_000.0  # the time of day at which a simulation starts
BY_LOG = {
    "plant": {"kind": "fleet"},
    "fleet": {"actuator": {"kind": "command", "command": ["/none"]}, "log": {"sources": ["/none.log"]}},
}


def log_line(at_s, address, status, took_s, client="192.0.2.1", path="/", service="shop"):
    """A line in the format that IACE recommends for nginx."""
    upstream = f'"{address}" "{"-" if status == 499 else status}" "{took_s:.3f}"'
    return f'{client} [{at_s:.3f}] "GET {path}" {status} {took_s:.3f} "{service}" {upstream}\n'


class LoggingServers(QueueingServers):
    """Servers and their log. Tests replace the attributes.

    Attributes:
        lines: that have not been read yet.
        status: returns the status of a good answer of a server.
        changes: by server, other fields of its `Member`.
        unused: servers to which the balancer sends nothing, although it lists them as serving.
        deliver: returns what a reader gets of the new lines.
    """

    tells_method = True

    def __init__(self, service):
        super().__init__(service)
        self.lines, self.changes, self.unused = [], {}, set()
        self.status = lambda _server: 200
        self.deliver = lambda lines: NewLines({"log": "".join(lines).encode()})
        self._server_of, self._draw = {}, random.Random(service.seed)

    def log(self, server, status, took_s, client=None, path="/"):
        """Add a line, by default of one of many clients."""
        client = client or f"198.51.100.{self._draw.randrange(250)}"
        self.lines.append(log_line(START_S + self.now_s, f"{server}:80", status, took_s, client, path))

    def nodes(self, *details):
        return [replace(member, **self.changes.get(member.name, {})) for member in super().nodes(*details)]

    def _choose(self, request):
        self._weights = [(server, weight) for server, weight in self._weights if server.name not in self.unused]
        if (server := super()._choose(request)) is not None:
            self._server_of[request] = server
        return server

    def _answer(self, request, server, is_error):
        if self._server_of.pop(request, None):
            self.log(server.name, 500 if is_error else self.status(server.name), self.now_s - request.sent_s)
        super()._answer(request, server, is_error)

    def _end(self, request, *, is_good):
        if server := self._server_of.pop(request, None):
            self.log(server.name, 499, self.now_s - request.sent_s)
        super()._end(request, is_good=is_good)


class _Follower:
    name = "the log"

    def __init__(self, servers):
        self._servers = servers

    def read(self):
        lines, self._servers.lines = self._servers.lines, []
        return self._servers.deliver(lines)

    def close(self):
        pass


def by_log(servers, settings, *, with_counters=False):
    """The log as the only evidence, or beside the balancer's counters."""
    config = loader.load(None, (BY_COUNTERS if with_counters else BY_LOG) | settings)
    services, logs = Services(config.fleet), LiveLogs([LiveLog(_Follower(servers))])
    servers.read((), servers.now_s, 0.0)  # a first reading of counters has no earlier requests
    counters = BalancerEvidence(servers, services, now_s=lambda: servers.now_s + 0.5) if with_counters else None
    clocks = {"now_s": lambda: servers.now_s, "wall_s": lambda: START_S + servers.now_s}
    return LogEvidence(logs, services, counters, tells_method=servers.tells_method, **clocks), config


def governed_by_log(service, *, with_counters=False, from_s=1.0, simulate=LoggingServers, **settings):
    """A service with an IACE that starts at `from_s`, and finds the lines until then in the log."""
    return GovernedQueues(
        service, lambda servers: by_log(servers, settings, with_counters=with_counters), from_s, simulate
    )
