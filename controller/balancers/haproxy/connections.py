"""Counts the connections of servers in `mode tcp`, where HAProxy sees no requests.

| counts as | connections |
|---|---|
| failed | those that the server refused or reset, or closed without an answer several times in a row |
| unanswered | those in which the server has sent nothing for `ANSWER_S`, and for longer than `silences.py` excuses |
| duration | the whole connection, in backends where most take less than `SHORT_MS` |

So long connections, such as those of databases and WebSockets, count as answered. Clients that abort do so at every
server. If most connections of a backend get no answer, as with a log collector, that is normal for it.

A client that has sent nothing either may wait for a database to speak first, or just not need the connection yet. So
this counts only if another server of the backend has hardly any such connections.

HAProxy counts the bytes of a connection when it ends. So the open ones are listed, and each is examined until it has
its answer.
"""

import time
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from controller.balancers.absences import Absences
from controller.balancers.backends import GovernedBackends
from controller.balancers.haproxy import sessions
from controller.balancers.haproxy.sessions import Session, SessionKey
from controller.balancers.haproxy.silences import BackendSilences, ServerReading
from metrics.errors import PlantError
from metrics.observation import ANSWER_S, Count, Floats

if TYPE_CHECKING:
    from controller.balancers.haproxy.runtime_api import StatsSocket

IN_A_ROW = 5  # connections without an answer; fewer may be due to their clients
NORMAL_SHARE = 0.6  # of a backend's connections, from which on it is normal that they get no answer
GREETED_MIN = 100  # connections of a server, from which on it is known whether it sends something first
NOT_GREETED_SHARE = 0.001  # of them, up to which it does
SHORT_MS = 5000.0
AGE_MAX_S = 60.0  # older connections are not examined
IDLE_READINGS = 5  # without a new connection, after which all open ones have been looked at


class Examined(NamedTuple):
    """What the list of open connections shows, beyond the reading before."""

    silent: Mapping[SessionKey, Session] = {}  # the server has sent nothing for `ANSWER_S`
    not_greeted: Collection[SessionKey] = ()  # those of them that are new, and in which the client has sent nothing
    ended: Mapping[SessionKey, bool] = {}  # earlier silences that are over, and whether the answer was seen


class ConnectionCounts:
    """The connections at one HAProxy."""

    def __init__(self, socket: StatsSocket, backends: GovernedBackends) -> None:
        self.missing_field = ""  # what HAProxy's latest description of sessions lacked
        self._socket = socket
        self._backends = backends
        self._idle = IDLE_READINGS  # readings since the latest new connection
        self._examined: Mapping[SessionKey, int] = {}  # the age of each open connection that was examined
        self._silences: dict[str, BackendSilences] = {}  # by backend
        self._waiting = Counter[str]()  # by server, the open connections that were found without an answer
        self._in_a_row = Counter[str]()  # by server, the latest connections that ended without an answer
        self._started = Counter[str]()  # by server, all connections
        self._closed_early = Counter[str]()  # those that it closed without an answer
        self._without_greeting = Counter[str]()
        self._absences = Absences()

    def note_reload(self) -> None:
        """Forget the open connections, which the old process keeps."""
        self._examined = {}
        for silences in self._silences.values():
            silences.forget_connections()

    def examine(self, among: Collection[str], open_count: float, ends_s: float) -> Examined:
        """Look at the connections to some servers; nothing is found if HAProxy does not say so.

        `open_count` is the number of all open connections, and `ends_s` the monotonic time by which it must answer.
        """
        seen_at = {key: at for silences in self._silences.values() for key, at in silences.followed().items()}
        if open_count > sessions.OPEN_MAX or (self._idle >= IDLE_READINGS and not seen_at):
            return Examined()
        try:
            listed = sessions.open_sessions(self._socket, self._backends, among, ends_s)
            # HAProxy uses an id again, and the clients of a Unix socket have no address. A new session is younger.
            examined = {key for key, age_s in self._examined.items() if key in listed and age_s <= listed[key].age_s}
            due = {key: session for key, session in listed.items() if ANSWER_S <= session.age_s < AGE_MAX_S}
            new = sessions.next_to_examine({key: session for key, session in due.items() if key not in examined})
            again = sorted(seen_at.keys() & examined, key=seen_at.__getitem__)[: sessions.EXAMINED_MAX]
            transferred = sessions.transferred(self._socket, [*new, *again], ends_s)
        except sessions.MissingFieldError as error:
            self.missing_field = str(error)
            return Examined()
        except PlantError:
            return Examined()
        if transferred:
            self.missing_field = ""
        self._examined = {key: listed[key].age_s for key in (*examined, *new)}
        silent = {key: listed[key] for key, sizes in transferred.items() if not sizes.by_server}
        not_greeted = {key for key in silent.keys() & new if not transferred[key].by_client}
        answered = dict.fromkeys((transferred.keys() & again) - silent.keys(), True)
        return Examined(silent, not_greeted, dict.fromkeys(seen_at.keys() - examined, False) | answered)

    def corrected(
        self,
        counts: Floats,
        servers: Sequence[str],
        before: Mapping[str, Floats],
        now: Mapping[str, Floats],
        examined: Examined,
    ) -> Floats:
        """float64[len(Count), N], what these servers did between two readings of their counters.

        Args:
            counts: the same, as if connections were requests.
            servers: their names.
            before: HAProxy's columns at the first reading.
            now: the same at the second one.
            examined: what `examine` has found since the first reading.
        """
        for departed in self._absences.expired(self._started, set(servers), time.monotonic()):
            for counter in (self._waiting, self._in_a_row, self._started, self._closed_early, self._without_greeting):
                del counter[departed]
        risen = {column: np.maximum(now[column] - before[column], 0.0) for column in now}
        started = risen["stot"]
        self._idle = 0 if started.any() else self._idle + 1
        self._started.update(dict(zip(servers, started.astype(int).tolist(), strict=True)))
        self._without_greeting.update(examined.silent[key].server for key in examined.not_greeted)
        ended = np.maximum(started - now["scur"] + before["scur"], 0.0)
        ended_without = np.where((risen["bin"] > 0.0) & (risen["bout"] == 0.0), ended, 0.0)
        aborted = risen["cli_abrt"] + risen["srv_abrt"]
        closed, silent = np.zeros((2, len(servers)))
        by_backend = defaultdict[str, dict[str, int]](dict)
        for number, server in enumerate(servers):
            by_backend[server.rpartition("/")[0]][server] = number
        self._silences = {backend: self._silences.get(backend) or BackendSilences() for backend in by_backend}
        for backend, numbers in by_backend.items():
            columns = list(numbers.values())
            silences = self._silences[backend]
            is_timed = bool(np.median(now["rtime"][columns]) <= SHORT_MS)
            readings = {
                server: ServerReading(int(started[number]), int(aborted[number]), bool(risen["bout"][number]))
                for server, number in numbers.items()
            }
            waiting = self._awaiting_answer(examined, numbers)
            unanswered = silences.update(readings, waiting, examined.ended, time.monotonic(), is_timed=is_timed)
            for server, number in numbers.items():
                if readings[server].has_answered:
                    self._in_a_row[server] = 0
                self._waiting[server] += unanswered.aborted[server]
                count = self._closed(server, int(ended_without[number]))
                # A restart also resets connections that had begun long before.
                closed[number] = max(count, min(risen["eresp"][number], started[number]))
                self._closed_early[server] += int(closed[number])
                self._waiting[server] = min(self._waiting[server] + unanswered.open[server], int(now["scur"][number]))
                silent[number] = unanswered.open[server] + unanswered.aborted[server]
            without_answer = silences.without_answer + sum(self._closed_early[server] for server in numbers)
            if without_answer > NORMAL_SHARE * sum(self._started[server] for server in numbers):
                closed[columns] = 0.0
                silent[columns] = 0.0
            if not is_timed:
                counts[np.ix_([Count.ANSWERED, Count.TOOK_MS], columns)] = 0.0
        counts[Count.ERRORS] = closed + risen["econ"] + np.maximum(risen["wredis"], risen["wretr"] / 2.0)
        not_silent = started - silent
        counts[Count.ENDED] = np.maximum(not_silent, counts[Count.ERRORS])
        counts[Count.GIVEN_UP], counts[Count.WAITING] = silent, 0.0
        return counts

    def _awaiting_answer(self, examined: Examined, servers: Collection[str]) -> dict[SessionKey, Session]:
        """The silent connections to the servers of a backend, without those that their clients do not use yet."""
        unused = () if any(map(self._greets, servers)) else examined.not_greeted
        return {
            key: session for key, session in examined.silent.items() if session.server in servers and key not in unused
        }

    def _greets(self, server: str) -> bool:
        """Whether the server always sends something, also while its client sends nothing."""
        started = self._started[server]
        return started >= GREETED_MIN and self._without_greeting[server] <= NOT_GREETED_SHARE * started

    def _closed(self, server: str, ended: int) -> int:
        """How many connections the server has closed without an answer, if so many ended without one just now."""
        already_counted = min(ended, self._waiting[server])  # counted while they were open
        self._waiting[server] -= already_counted
        ended -= already_counted
        before = self._in_a_row[server]
        self._in_a_row[server] += ended
        if self._in_a_row[server] < IN_A_ROW:
            return 0
        return ended if before >= IN_A_ROW else self._in_a_row[server]
