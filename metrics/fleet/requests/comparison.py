"""Compares each request with the requests that its server's peers answered just before it.

All windows count requests and not seconds, so they are as long as a service needs. They only look back, and `kept`
returns all that they can reach. So a result is the same however the requests are divided into batches.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from metrics.fleet.requests.faults import TIMES
from metrics.fleet.requests.table import (
    UNKNOWN_CLIENT,
    Answer,
    Bools,
    Columns,
    Indices,
    Integers,
    Requests,
    answers_of,
    run_starts,
    stable_order,
)
from metrics.observation import Floats

WINDOW = 1024  # latest requests of a service, in which a server's peers are observed
SHORT_WINDOW = 48  # the same for a failure of all servers that has just begun
OWN_WINDOW = 64  # latest requests of a server that are kept, however many peers it has
NEIGHBOURS = 32  # latest requests of the same route and class, among which a duration is ranked
LAG = 32  # requests of a server after which its queue has partly changed
SLACK = 0.3  # part of the service's typical duration; users notice no smaller difference, even on a quick route
OWN_ROUTE_REQUESTS = 3  # from which a route that no peer serves is the server's own
CLIENTS_MIN = 3  # a fault must hit so many clients
PROXY_SHARE = 0.25  # of the peers' requests, from which a client stands for many, like a proxy or a load test
STEADY = 0.004  # mean squared change of ranks that is too small to show a queue

LEVELS_PER_NAT = 256  # durations are compared as whole numbers on a logarithmic scale, in steps of 0.4 %
SHORTEST_MS, LONGEST_MS = 1e-4, 1e9
ROUTES_MAX = 1 << 20


@dataclass(frozen=True, slots=True, eq=False)
class Rows(Columns):
    """Single requests, with what is known about their place among the peers'.

    Attributes:
        at_s, server, route, took_ms, client: as in `Requests`.
        answer: the class of the status.
        resolution_ms: by how much two equal durations may differ in the source.
        number: counts the requests of the service.
        neighbours: the number of the peers' durations that this one was compared with.
        faster: uint8[n, len(TIMES)], how many of them were faster, even after multiplying them by each of `TIMES`.
        changes: float32[n, 2], the squared change of the rank since the server's last request, and over `LAG` of them.
    """

    at_s: Floats
    server: NDArray[np.int32]
    route: NDArray[np.int32]
    answer: NDArray[np.uint8]
    took_ms: NDArray[np.float32]
    resolution_ms: NDArray[np.float32]
    client: NDArray[np.int64]
    number: NDArray[np.int64]
    neighbours: NDArray[np.uint8]
    faster: NDArray[np.uint8]
    changes: NDArray[np.float32]

    def __len__(self) -> int:
        return len(self.at_s)

    @classmethod
    def of(cls, requests: Requests) -> Rows:
        """The rows of single requests that have not been compared yet."""
        count = len(requests)
        return cls(
            requests.at_s.astype(np.float64, copy=False),
            requests.server.astype(np.int32, copy=False),
            requests.route.astype(np.int32, copy=False) & (ROUTES_MAX - 1),
            answers_of(requests.status),
            np.minimum(requests.took_ms, LONGEST_MS).astype(np.float32, copy=False),
            np.broadcast_to(requests.resolution_ms, count).astype(np.float32),
            requests.client.astype(np.int64, copy=False),
            np.zeros(count, np.int64),
            np.zeros(count, np.uint8),
            np.zeros((count, len(TIMES)), np.uint8),
            np.zeros((count, 2), np.float32),
        )


class _Counter:
    """Counts the earlier rows of a row's group."""

    def __init__(self, group: Integers, position: Indices) -> None:
        self._group = group
        self._keys = np.sort((group[position].astype(np.int64) << 28) + position + WINDOW)

    def before(self, position: Indices, *windows: int) -> list[Indices]:
        """For each window, how many rows of the same group it has before each of these positions."""
        keys = (self._group[position].astype(np.int64) << 28) + position + WINDOW
        order = np.argsort(keys)  # searching in order is several times as fast
        keys, counts = keys[order], [np.empty_like(position) for _ in windows]
        end = self._keys.searchsorted(keys)
        for count, window in zip(counts, windows, strict=True):
            count[order] = end - self._keys.searchsorted(keys - window)
        return counts


class PeerShares(NamedTuple):
    """The bad requests that count against their servers."""

    rows: Indices
    share: Floats  # of bad requests that the peers had on the same route


class Comparison:
    """The new requests of some services beside the earlier ones, sorted by server and time.

    Attributes:
        rows: all requests; the new ones are ranked.
        is_new: bool[n].
        source: intp[n], the row of each new request in `new`.
        position: intp[n], the place of each request when they are sorted by service and time.
        starts, ends: the first row of each server, and the one after its last.
    """

    def __init__(self, earlier: Rows, new: Rows, service_of: Integers, tolerated_ms: Floats | None = None) -> None:
        rows = earlier.followed_by(new)
        by_service = stable_order(service_of[rows.server])
        self.position = stable_order(rows.server[by_service])
        order = by_service[self.position]
        self.rows, self.is_new, self.source = rows[order], order >= len(earlier), order - len(earlier)
        self.starts = run_starts(self.rows.server)
        self.ends = np.append(self.starts[1:], len(rows))
        self._row_at = np.empty_like(order)  # the inverse of `position`
        self._row_at[self.position] = np.arange(len(rows))
        self._service = service_of[rows.server[by_service]].astype(np.int64)  # by position
        sizes = np.bincount(self._service)
        self._service_ends = np.cumsum(sizes)
        self._window_start = np.maximum(np.arange(len(rows)) - WINDOW, np.repeat(self._service_ends - sizes, sizes))
        self._number()
        self._rank(tolerated_ms)
        self._note_changes()

    def kept(self) -> Rows:
        """The requests that later ones can be compared with, by service and time."""
        age = self._service_ends[self._service[self.position]] - self.position
        own_age = np.repeat(self.ends, self.ends - self.starts) - np.arange(len(self.rows))
        is_kept = (age <= WINDOW) | (own_age <= OWN_WINDOW)
        return self.rows[self._row_at[is_kept[self._row_at]]]

    def peers_of(self, row: int) -> Indices:
        """The rows of the peers' requests in the window before a row, the oldest first."""
        position = self.position[row]
        rows = self._row_at[self._window_start[position] : position]
        return np.asarray(rows[self.rows.server[rows] != self.rows.server[row]])

    def own_before(self, row: int) -> Indices:
        """The rows of a server's latest requests, up to this one."""
        first = min(self._own_window_start[row], max(row - OWN_WINDOW, self._first_own[row]))
        return np.arange(first, row + 1)

    def peer_shares(self, is_bad: Bools) -> PeerShares:
        """The new requests among the bad ones that can be compared, and are not those of a single client."""
        bad = np.flatnonzero(is_bad)
        rows = bad[self.is_new[bad] & ~self.are_of_one_client(bad)]
        if not rows.size:
            return PeerShares(rows, np.zeros(0))
        at, bad_at = self.position[rows], self.position[bad]
        # On a rare route, what the peers do on all routes counts as one more request.
        is_bad_at = np.zeros(len(is_bad), np.bool_)
        is_bad_at[bad_at] = True
        peers_bad = self._in_window(is_bad_at, at) - self._in_own_window(is_bad, rows)
        usual = (peers_bad + 0.5) / (self._peer_requests(rows) + 1.0)
        counters = (*self._route_counters, *(_Counter(group, bad_at) for group in self._route_groups))
        every, own, every_bad, own_bad = (np.array(counter.before(at, WINDOW, SHORT_WINDOW)) for counter in counters)
        peers, peers_bad = every - own, every_bad - own_bad
        # A single bad request in the short window is no sign that all servers have begun to fail.
        share = np.maximum((peers_bad[0] + usual) / (peers[0] + 1.0), (peers_bad[1] - 1.0) / (peers[1] + 1.0))
        is_comparable = (peers[0] > 0) | (own[0] < OWN_ROUTE_REQUESTS)
        return PeerShares(rows[is_comparable], share[is_comparable])

    def are_of_one_client(self, bad: Indices) -> Bools:
        """Which of these rows, in ascending order, have the same client as one of the last before them.

        A client that sends much of the peers' traffic as well stands for many, and is no excuse.
        """
        client, is_repeated = self.rows.client[bad], np.zeros(len(bad), np.bool_)
        oldest = np.minimum(self._own_window_start[bad], np.maximum(bad - OWN_WINDOW, self._first_own[bad]))
        for back in range(1, CLIENTS_MIN):
            is_repeated[back:] |= (client[back:] == client[:-back]) & (bad[:-back] >= oldest[back:])
        is_repeated &= client != UNKNOWN_CLIENT
        if is_repeated.any():
            is_repeated[is_repeated] = ~self._is_proxy(bad[is_repeated])
        return is_repeated

    def independence(self, rows: Indices) -> Floats:
        """How much a duration is worth as evidence at these rows, 0 to 1.

        Requests that wait in one queue are alike. The peers show by how much: their ranks then change less from one
        request to the next than over many. This is von Neumann's ratio, which is 1 for independent requests.
        """
        prior = STEADY * (self._peer_requests(rows) + 1.0)
        near, far = (
            self._in_window(changes[self._row_at], self.position[rows]) - self._in_own_window(changes, rows) + prior
            for changes in self.rows.changes.T
        )
        return np.asarray(np.minimum(near / far, 1.0))

    def _number(self) -> None:
        """Number the new requests of each service after its earlier ones."""
        new, earlier = np.flatnonzero(self.is_new), np.flatnonzero(~self.is_new)
        service = self._service[self.position]
        latest, sizes = np.zeros(len(self._service_ends), np.int64), np.bincount(service[new])
        np.maximum.at(latest, service[earlier], self.rows.number[earlier])
        offsets = (latest + 1 - self._service_ends)[: len(sizes)] + sizes
        self.rows.number[new] = self.position[new] + offsets[service[new]]

    def _rank(self, tolerated_ms: Floats | None) -> None:
        """Rank the new durations among those of the latest requests of the peers, on the same route and class."""
        rows, row_at = self.rows, self._row_at
        took_ms, answer = rows.took_ms[row_at], rows.answer[row_at]
        is_timed = (took_ms >= 0.0) & (answer < Answer.GIVEN_UP)
        if not is_timed.any():
            return
        half_ms = rows.resolution_ms[row_at] / 2
        level = _level(np.where(is_timed, took_ms + half_ms, 1.0))
        every = np.arange(len(rows))
        typical = self._in_window(level, every) / np.maximum(self._in_window(is_timed, every), 1)
        slack_ms = SLACK * np.exp(typical.astype(np.float32) / LEVELS_PER_NAT)
        if tolerated_ms is not None:
            slack_ms = np.fmax(slack_ms, tolerated_ms[self._service])
        stratum = rows.route[row_at] * np.int32(Answer.GIVEN_UP) + answer
        at = np.flatnonzero(is_timed)
        at = at[stable_order(stratum[at])]
        keys = (stratum[at].astype(np.int64) << 28) + at
        depth = np.arange(len(at)) - keys.searchsorted(keys - at + self._window_start[at])
        shortest_ms = (took_ms - half_ms)[at]
        own, noticed = _level(shortest_ms), _level(shortest_ms - slack_ms[at])
        limits = np.array([np.minimum(own - round(LEVELS_PER_NAT * math.log(times)), noticed) for times in TIMES])
        ranked = row_at[at]
        neighbours, faster = _count_faster(level[at], limits, rows.server[ranked], np.minimum(depth, NEIGHBOURS))
        is_new = self.is_new[ranked]
        ranked = ranked[is_new]
        rows.neighbours[ranked] = neighbours[is_new]
        for column, counts in zip(rows.faster.T, faster, strict=True):
            column[ranked] = counts[is_new]

    def _note_changes(self) -> None:
        rows = self.rows
        rank = rows.faster[:, 0] / np.where(rows.neighbours > 0, rows.neighbours, np.float32(np.nan))
        near, far = (rank[LAG:] - rank[LAG - 1 : -1]) ** 2, (rank[LAG:] - rank[:-LAG]) ** 2
        is_known = self.is_new[LAG:] & (rows.server[LAG:] == rows.server[:-LAG]) & np.isfinite(near + far)
        for column, changes in zip(rows.changes[LAG:].T, (near, far), strict=True):
            np.copyto(column, changes, where=is_known)

    def _is_proxy(self, rows: Indices) -> Bools:
        """Whether the client of each of these rows has sent much of what the peers got."""
        clients = np.unique(self.rows.client[rows])
        client = self.rows.client[self._row_at]
        number = np.minimum(clients.searchsorted(client), len(clients) - 1)
        sent, at = np.flatnonzero(clients[number] == client), self.position[rows]
        groups = (self._service, self.rows.server[self._row_at].astype(np.int64))
        (every,), (own,) = (_Counter(group * len(clients) + number, sent).before(at, WINDOW) for group in groups)
        return np.asarray(every - own >= PROXY_SHARE * np.maximum(self._peer_requests(rows), 1))

    def _peer_requests(self, rows: Indices) -> Indices:
        """How many requests the peers have in the window before each of these rows."""
        at = self.position[rows]
        return np.asarray(at - self._window_start[at] - (rows - self._own_window_start[rows]))

    def _in_window(self, by_position: NDArray[np.generic], at: Indices) -> Floats:
        """The sums of values in the service's window before these positions."""
        sums = _sums(by_position)
        return np.asarray(sums[at] - sums[self._window_start[at]])

    def _in_own_window(self, by_row: NDArray[np.generic], rows: Indices) -> Floats:
        """The part of `_in_window` that belongs to the server of each of these rows."""
        sums = _sums(by_row)
        return np.asarray(sums[rows] - sums[self._own_window_start[rows]])

    @cached_property
    def _first_own(self) -> Indices:
        return np.repeat(self.starts, self.ends - self.starts)

    @cached_property
    def _own_window_start(self) -> Indices:
        server = self.rows.server.astype(np.int64) << 28
        return (server + self.position).searchsorted(server + self._window_start[self.position])

    @cached_property
    def _route_groups(self) -> tuple[Integers, Integers]:
        """By position, a number for each route of a service, and for each route of a server."""
        route = self.rows.route[self._row_at]
        routes = int(route.max()) + 1
        return self._service * routes + route, self.rows.server[self._row_at].astype(np.int64) * routes + route

    @cached_property
    def _route_counters(self) -> list[_Counter]:
        return [_Counter(group, np.arange(len(self.rows))) for group in self._route_groups]


def _sums(values: NDArray[np.generic]) -> Floats:
    """The sums of the first 0, 1, 2, ... values."""
    sums = np.zeros(len(values) + 1)
    sums[1:] = values
    return np.cumsum(sums, out=sums)


def _level(took_ms: NDArray[np.floating]) -> NDArray[np.int16]:
    return np.asarray(np.rint(LEVELS_PER_NAT * np.log(np.maximum(took_ms, SHORTEST_MS))).astype(np.int16))


def _count_faster(
    level: NDArray[np.int16], limits: NDArray[np.int16], server: Integers, depth: Integers
) -> tuple[NDArray[np.uint8], NDArray[np.uint8]]:
    """Count among the `depth` rows before each row those of other servers, and those of them below each limit."""
    neighbours, faster = np.zeros(len(level), np.uint8), np.zeros(limits.shape, np.uint8)
    depth = depth.astype(np.uint8)
    for back in range(1, int(depth.max(initial=0)) + 1):
        is_peer = (depth[back:] >= back) & (server[back:] != server[:-back])
        neighbours[back:] += is_peer.view(np.uint8)
        faster[:, back:] += ((level[:-back] < limits[:, back:]) & is_peer).view(np.uint8)
    return neighbours, faster
