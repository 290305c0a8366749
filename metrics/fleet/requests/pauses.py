"""Finds each server's stops and restarts from the gaps between its logged requests.

Both rules are heuristics. A *stop* is a freeze, as in a garbage collection: a sudden gap of over `STOP_MIN_S`, followed
by a burst of late answers that waited through it. A stop does not count if the same client began one of the two before.
A *restart* is a long gap in which no request waited while the peers had traffic, or a run of refused connections.
"""

import numpy as np

from metrics.fleet.detector.server_state import PerServerArrays
from metrics.fleet.detector.starts import PAUSE_S, Starts
from metrics.fleet.detector.stops import STOP_MIN_S, WAITING_MIN
from metrics.fleet.requests.table import NETWORK_BITS, Bools, ByServer, Indices, Integers, Requests, shifted
from metrics.observation import Floats
from metrics.small_arrays import has_any, indices_of

BRIEF_SHARE = 0.25  # as a share of a stop: the longest request just before it, and the shortest wait that counts
RELEASE_SHARE = 0.5  # the waiting requests must be answered within this share of the stop's length after it


class Pauses(PerServerArrays):
    """Follows the answers of N servers from one interval to the next.

    Attributes:
        starts: the starts that these answers have shown.
    """

    def __init__(self) -> None:
        self.starts = Starts()
        self._last_took_s = np.zeros(0)  # the duration of each server's latest request
        self._stopped_by = np.zeros((2, 0), np.int64)  # the clients that its last two stops began with
        self._refused = np.zeros(0)  # the number of its latest requests that it has refused in a row

    def add(
        self, from_s: float, to_s: float, requests: Requests, by_server: ByServer, group: Indices, is_late: Bools
    ) -> list[tuple[int, float]]:
        """Take in the requests of an interval, the oldest first; returns the server and the length of each stop.

        `is_late` has the requests that took far longer than usual, and that no single client explains.
        """
        answering = indices_of(by_server.counts)
        last = by_server.ends[answering] - 1
        first = last + 1 - by_server.counts[answering]
        at_s = requests.at_s[by_server.order]
        took_ms = requests.took_ms[by_server.order]
        took_s = np.fmax(took_ms, 0.0) / 1000.0
        gap_s = at_s - shifted(at_s, first, from_s - self.starts.idle_s[answering])

        is_sudden = shifted(took_s, first, self._last_took_s[answering]) < BRIEF_SHARE * gap_s
        waited_long = is_late & (requests.took_ms > 1000.0 * BRIEF_SHARE * STOP_MIN_S)
        may_have_stopped = np.bincount(requests.server[waited_long], minlength=len(group)) >= WAITING_MIN
        gap_indices = indices_of((gap_s > STOP_MIN_S) & is_sudden)
        gap_indices = gap_indices[may_have_stopped[by_server.server[gap_indices]]]
        gap_indices = gap_indices[
            at_s.take(gap_indices + WAITING_MIN - 1, mode="clip") - at_s[gap_indices]
            <= RELEASE_SHARE * gap_s[gap_indices]
        ]
        stops = []
        for gap_index in gap_indices.tolist():
            server = int(by_server.server[gap_index])
            later = slice(gap_index, by_server.ends[server])
            rows = by_server.order[later]
            oldest = _oldest_in_stop(gap_s[gap_index], at_s[later] - at_s[gap_index], took_s[later], is_late[rows])
            if oldest is not None and not self._is_same_client(server, requests.client[rows], oldest):
                stops.append((server, float(gap_s[gap_index])))

        # The time for which a request has waited is a hang, and no pause.
        gap_indices = indices_of(gap_s - took_s >= PAUSE_S)
        restarts = self._restarts(from_s, requests, by_server.order[gap_indices], gap_s[gap_indices], group)
        self.starts.count(to_s - from_s, by_server.counts.astype(np.float64), group)
        if restarts.size:
            self.starts.note_pause(requests.server[restarts].astype(np.intp), to_s - requests.at_s[restarts])
        self.starts.idle_s[answering] = to_s - at_s[last]
        if (idle := answering[self.starts.idle_s[answering] > PAUSE_S * BRIEF_SHARE]).size:
            self.starts.missed[idle] = _missed_since(requests, idle, to_s - self.starts.idle_s[idle], to_s, group)
        self._last_took_s[answering] = took_s[last]
        return stops

    def note_refusals(self, to_s: float, requests: Requests, by_server: ByServer, is_refused: Bools) -> None:
        """Count the requests of the same interval that each server has refused in a row."""
        earlier = self._refused.copy()
        self._refused[by_server.counts > 0] = 0.0
        if not has_any(is_refused):
            return
        longest = np.zeros(len(earlier))
        s_ago = np.zeros(len(earlier))
        for server in indices_of(np.bincount(requests.server[is_refused])).tolist():
            rows = by_server.rows(server)
            numbers = np.arange(1, len(rows) + 1)
            run_starts_at = np.where(is_refused[rows], -earlier[server], numbers)
            in_a_row = numbers - np.maximum.accumulate(run_starts_at)
            self._refused[server] = in_a_row[-1]
            longest[server] = in_a_row.max()
            s_ago[server] = to_s - requests.at_s[rows[in_a_row.argmax()]]
        self.starts.note_refusals(longest, np.maximum(s_ago, 0.0))

    def _is_same_client(self, server: int, clients: Integers, oldest: int) -> bool:
        """Note the client that a stop began with, and return whether one of the two stops before began with it too.

        Its network counts like the client. A sender of all these requests stands for many, like a proxy.
        """
        earlier = self._stopped_by[:, server].copy()
        self._stopped_by[:, server] = clients[oldest], earlier[0]
        for bits in (-1, NETWORK_BITS):
            sender = clients[oldest] & bits
            if sender in earlier & bits and ((clients & bits) != sender).any():
                return True
        return False

    def _restarts(self, from_s: float, requests: Requests, rows: Indices, gap_s: Floats, group: Indices) -> Indices:
        """Of the requests in these rows, each after a gap of its server, return those that show a restart."""
        if not rows.size:
            return rows
        servers = requests.server[rows].astype(np.intp)
        until_s = requests.at_s[rows]
        missed = self.starts.missed[servers] * (until_s - gap_s <= from_s)
        for gap in indices_of(self.starts.is_long(servers, gap_s, np.inf)).tolist():
            missed[gap] += self._missed(requests, servers[gap], until_s[gap] - gap_s[gap], until_s[gap], group)
        return rows[self.starts.is_long(servers, gap_s, missed)]

    @staticmethod
    def _missed(requests: Requests, server: int, from_s: float, until_s: float, group: Indices) -> float:
        """Return the requests that an average peer of a server had in this part of the interval."""
        servers = requests.server[requests.at_s.searchsorted(from_s, "right") : requests.at_s.searchsorted(until_s)]
        counts = np.bincount(servers[group[servers] == group[server]])
        return float(counts.sum() / max(int(np.count_nonzero(counts)), 1))


def _missed_since(requests: Requests, servers: Indices, from_s: Floats, until_s: float, group: Indices) -> Floats:
    """Return the requests that an average peer of each of these servers had, from its own time to a common end."""
    end = int(requests.at_s.searchsorted(until_s))
    first = np.minimum(requests.at_s.searchsorted(from_s, "right"), end)
    last_rows = np.full(len(group), -1)
    np.maximum.at(last_rows, requests.server[:end], np.arange(end))

    def count_later(rows: Indices) -> Indices:
        keys = np.sort(group[requests.server[rows]] * end + rows)
        return keys.searchsorted(group[servers] * end + end) - keys.searchsorted(group[servers] * end + first)

    later = count_later(np.arange(end))
    later_last = count_later(last_rows[last_rows >= 0])
    share = later / np.maximum(later_last, 1)
    return np.asarray(share)


def _oldest_in_stop(gap_s: float, after_s: Floats, took_s: Floats, is_late: Bools) -> int | None:
    """Of the requests that a server answered `after_s` a gap, return the oldest; None unless they show a stop.

    That request may have blocked a single worker. So it must be late too: its route must not explain its duration.
    """
    waited_s = (took_s - after_s) * (after_s <= RELEASE_SHARE * gap_s)
    longest = waited_s.argmax()
    waiting = np.count_nonzero(is_late & (waited_s >= BRIEF_SHARE * gap_s))
    is_stop = waiting >= WAITING_MIN and is_late[longest] and waited_s[longest] <= (1.0 + RELEASE_SHARE) * gap_s
    return int(longest) if is_stop else None
