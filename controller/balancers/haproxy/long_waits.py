"""Finds the requests that wait long for their answer at HAProxy, and takes the long-lived ones out of its counts.

HAProxy adds a request's whole wait to an average when it ends. Its list of sessions shows how long that was, within a
second. The list stops HAProxy's other threads for a moment, so it is read rarely unless there are such requests.
WebSockets, streams and downloads need none of this, since their answer begins at once.
"""

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from controller.balancers.backends import GovernedBackends
from controller.balancers.counting.long_requests import LongRequests, Waiting
from controller.balancers.haproxy import sessions
from metrics.errors import PlantError
from metrics.observation import ANSWER_S, Count, Floats

if TYPE_CHECKING:
    from controller.balancers.haproxy.runtime_api import StatsSocket

LOOK_EVERY_S = 10.0  # while no service has long requests


class _Wait(NamedTuple):
    server: str
    start_time: float  # monotonic, within half a second


class LongWaits:
    """The requests in HTTP mode at one HAProxy process."""

    def __init__(self, socket: StatsSocket, backends: GovernedBackends) -> None:
        self.missing_field = ""  # what HAProxy's latest description of sessions lacked
        self.unlisted_backends: frozenset[str] = frozenset()  # they had long requests, until there were too many
        self._socket = socket
        self._backends = backends
        self._long_requests = LongRequests()
        self._waits: dict[sessions.SessionKey, _Wait] = {}
        self._examined: Mapping[sessions.SessionKey, int] = {}  # the age of each at the latest reading
        self._looked_at = -math.inf

    @property
    def with_long_lived(self) -> frozenset[str]:
        """The backends whose counts and durations lack their long-lived requests."""
        return self._long_requests.with_long_lived

    def remove(
        self, counts: Floats, backend_of: Mapping[str, str], open_count: float, at_s: float, ends_s: float
    ) -> None:
        """Change `counts`, float64[len(Count), N] of the servers in `backend_of`.

        `open_count` is the number of all open sessions. The time of the reading and the deadline are monotonic.
        """
        backends = self._long_requests.services(at_s)
        before = self._waits
        self.unlisted_backends = self.unlisted_backends | backends if open_count > sessions.OPEN_MAX else frozenset()
        if not 0 < open_count <= sessions.OPEN_MAX:
            self._waits = {}
        elif backends or at_s - self._looked_at >= LOOK_EVERY_S:
            self._looked_at = at_s
            self._look(backend_of, at_s, ends_s)
        open_now, ended_s = defaultdict[str, int](int), defaultdict[str, list[float]](list)
        for wait in self._waits.values():
            open_now[wait.server] += 1
        for wait in (wait for key, wait in before.items() if self._waits.get(key) != wait):
            ended_s[wait.server].append(at_s - 0.5 - wait.start_time)
        backends |= {backend_of[server] for server in open_now if server in backend_of}
        members = defaultdict[str, dict[str, int]](dict)
        for column, (server, backend) in enumerate(backend_of.items() if backends else ()):
            if backend in backends:
                members[backend][server] = column
        for backend, columns in members.items():
            part = counts[:, list(columns.values())]
            waiting = [Waiting(open_now[server], len(ended_s[server])) for server in columns]
            removed = self._long_requests.remove(backend, list(columns), waiting, part, at_s)
            for server, column, requests in zip(columns, part.T, removed, strict=True):
                _subtract(column, sorted(ended_s[server], reverse=True)[: requests.ended])
            self._long_requests.round_durations(backend, list(columns), part, at_s)
            counts[:, list(columns.values())] = part

    def _look(self, servers: Mapping[str, str], at_s: float, ends_s: float) -> None:
        """Find the requests without an answer; each is examined once, when it has become long."""
        try:
            listed = sessions.open_sessions(self._socket, self._backends, servers, ends_s)
            old = {key: session for key, session in listed.items() if session.age_s >= ANSWER_S}
            # The next request of a connection may have the same key, but is younger.
            examined = {key for key, session in old.items() if self._examined.get(key, math.inf) <= session.age_s}
            new = sessions.next_to_examine({key: session for key, session in old.items() if key not in examined})
            transferred = sessions.transferred(self._socket, new, ends_s)
        except sessions.MissingFieldError as error:
            self.missing_field = str(error)
            return
        except PlantError:
            return
        if transferred:
            self.missing_field = ""
        self._examined = {key: old[key].age_s for key in (*examined, *new)}
        self._waits = {key: wait for key, wait in self._waits.items() if key in examined}
        for key in (key for key, sizes in transferred.items() if not sizes.by_server):
            self._waits[key] = _Wait(old[key].server, at_s - old[key].age_s - 0.5)


def _subtract(counts: Floats, waited_s: Sequence[float]) -> None:
    """Take these waits, and what they may be off by, out of a server's durations."""
    if waited_s:
        counts[Count.TOOK_MS] = max(counts[Count.TOOK_MS] - 1000.0 * (sum(waited_s) + math.sqrt(len(waited_s))), 0.0)
