"""Decides when a connection in which the server has sent nothing yet counts as unanswered. It has no clock and no I/O.

A report or a long poll is silent for long, and then gets its answer. So a silence counts only if one of these holds:

- It lasts far longer than any that the backend has answered within a day, or has had at most servers from the start.
- Its server answers nothing at all, for more readings than the backend's usual share of silences explains.
- It outlasts all answered ones, and ends with an abort or a timeout. Some clients reset every connection, so that only
  holds where other connections are hardly ever aborted.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import median_low
from typing import NamedTuple

from controller.balancers.haproxy.sessions import Session, SessionKey
from metrics.time_text import DAY_S

PATIENCE_TIMES = 2.0  # the longest silence that was answered
START_S = 10.0  # of a backend's traffic, before which IACE knows no past
MUTE_READINGS_MIN = 5
MUTE_CHANCE = 0.001  # up to which so many readings without an answer are no coincidence
ABORTED_SHARE_MAX = 0.02  # of the connections, up to which an abort says something
FOLLOWED_MAX_S = 600.0


class ServerReading(NamedTuple):
    """What a server's counters show since the reading before."""

    started: int
    aborted: int  # by a reset or a timeout, at either side
    has_answered: bool


class Unanswered(NamedTuple):
    """The connections of each server that have become unanswered in a reading."""

    open: Counter[str]
    aborted: Counter[str]


@dataclass(slots=True)
class _Wait:
    silence: Session
    seen_at: float
    is_from_start: bool
    is_counted: bool = False


@dataclass(slots=True)
class _Server:
    answered_s: float = 0.0  # the longest silence that is known to be normal
    answered_at: float = 0.0
    mute_readings: int = 0  # with new silences, since its latest answer
    mute_silences: int = 0  # in these readings

    def note_answer(self, after_s: float, now_s: float) -> None:
        if after_s >= self.answered_s:
            self.answered_s = after_s
            self.answered_at = now_s

    def end_muteness(self) -> None:
        self.mute_readings = 0
        self.mute_silences = 0


class BackendSilences:
    """The silent connections of one backend. All times are monotonic."""

    def __init__(self) -> None:
        self._waits: dict[SessionKey, _Wait] = {}
        self._servers: dict[str, _Server] = {}
        self._first_s: float | None = None  # when it had its first connection
        self._started = 0
        self._silent = 0
        self._other_aborts = 0  # those that no unusual silence explains
        self.without_answer = 0  # the silent connections that are not known to have got an answer

    def followed(self) -> dict[SessionKey, float]:
        """The connections that may still be silent, each with the time at which that was last seen."""
        return {key: wait.seen_at for key, wait in self._waits.items()}

    def forget_connections(self) -> None:
        """Stop following them, since a reload hides how they end."""
        self._waits.clear()

    def update(
        self,
        servers: Mapping[str, ServerReading],
        silent: Mapping[SessionKey, Session],
        ended: Mapping[SessionKey, bool],
        now_s: float,
        *,
        is_timed: bool,
    ) -> Unanswered:
        """Take in a reading.

        Args:
            servers: all servers of the backend.
            silent: the connections that were just found to be silent, for the first time or again.
            ended: the followed silences that are over, and whether the answer was seen. Closed connections show none.
            now_s: the time of the reading.
            is_timed: whether durations show a slow server. If not, only the answers of its peers excuse its silences.
        """
        self._servers = {name: self._servers.get(name) or _Server() for name in servers}
        self._started += sum(reading.started for reading in servers.values())
        if self._first_s is None and (self._started or silent):
            self._first_s = now_s
        for name, server in self._servers.items():
            if now_s - server.answered_at > DAY_S:
                server.answered_s = 0.0
            if servers[name].has_answered:
                server.end_muteness()
        aborted = self._end(servers, ended, now_s)
        self._follow(silent, now_s)
        waits = [self._waits[key] for key in silent]
        self._learn_from_start(waits, now_s)
        unanswered = Counter[str]()
        with_silences = {silence.server for silence in silent.values()}
        patience_s = {name: self._patience_s(name, is_timed=is_timed) for name in with_silences}
        for wait in waits:
            if not wait.is_counted and wait.silence.age_s >= patience_s[wait.silence.server]:
                wait.is_counted = True
                unanswered[wait.silence.server] += 1
        self._waits = {key: wait for key, wait in self._waits.items() if wait.silence.age_s < FOLLOWED_MAX_S}
        return Unanswered(unanswered, aborted)

    def _end(
        self, servers: Mapping[str, ServerReading], ended: Mapping[SessionKey, bool], now_s: float
    ) -> Counter[str]:
        """Learn from the silences that are over, and return those that were aborted before they counted."""
        aborted = Counter[str]()
        uncounted = Counter[str]()
        are_aborts_rare = self._other_aborts <= ABORTED_SHARE_MAX * self._started
        answered_s = max((server.answered_s for server in self._servers.values()), default=0.0)
        waits = [(self._waits.pop(key), ended[key]) for key in self._waits.keys() & ended.keys()]
        for wait, is_answered in sorted(waits, key=lambda pair: -pair[0].silence.age_s):  # timeouts hit the oldest
            name = wait.silence.server
            if name not in servers:
                continue
            is_unusual = not is_answered and wait.silence.age_s >= answered_s
            if is_unusual and are_aborts_rare and aborted[name] < servers[name].aborted:
                aborted[name] += 1
                uncounted[name] += not wait.is_counted
            elif is_answered or servers[name].has_answered:
                self._servers[name].note_answer(wait.silence.age_s + 1.0, now_s)
                self._servers[name].end_muteness()
                self.without_answer -= 1
        self._other_aborts += sum(reading.aborted for reading in servers.values()) - aborted.total()
        return uncounted

    def _follow(self, silent: Mapping[SessionKey, Session], now_s: float) -> None:
        new = Counter(silence.server for key, silence in silent.items() if key not in self._waits)
        for name, count in new.items():
            self._servers[name].mute_readings += 1
            self._servers[name].mute_silences += count
        self._silent += new.total()
        self.without_answer += new.total()
        is_start = self._first_s is not None and now_s - self._first_s < START_S
        for key, silence in silent.items():
            wait = self._waits.setdefault(key, _Wait(silence, now_s, is_start))
            wait.silence = silence
            wait.seen_at = now_s

    def _learn_from_start(self, waits: Sequence[_Wait], now_s: float) -> None:
        """Without a past, only the peers show what is normal: a silence that most servers have."""
        oldest_s = dict.fromkeys(self._servers, 0.0)
        for wait in waits:
            if wait.is_from_start:
                oldest_s[wait.silence.server] = max(oldest_s[wait.silence.server], wait.silence.age_s + 1.0)
        if oldest_s and (usual_s := median_low(oldest_s.values())):
            for server in self._servers.values():
                server.note_answer(usual_s, now_s)

    def _patience_s(self, name: str, *, is_timed: bool) -> float:
        """The age from which a silence of this server counts."""
        server = self._servers[name]
        usual_share = (self._silent - server.mute_silences + 1) / max(self._started - server.mute_silences + 2, 1)
        if server.mute_readings >= MUTE_READINGS_MIN and min(usual_share, 1.0) ** server.mute_readings <= MUTE_CHANCE:
            return 0.0
        peers = [peer for peer in self._servers.values() if is_timed or peer is not server] or [server]
        return PATIENCE_TIMES * max(peer.answered_s for peer in peers)
