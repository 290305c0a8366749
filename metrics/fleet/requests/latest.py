"""Keeps the latest requests of each server in a ring buffer, for the questions that sums cannot answer.

Threshold rules on this sample say whether a server's next answer is overdue, which route has its bad requests, and
whether a fault hits many clients. The sample also gives the shares and median durations that describe a fault.
"""

import math
from typing import Any

import numpy as np
from numpy.typing import NDArray

from metrics.fleet.detector.common_failures import FAILURES
from metrics.fleet.detector.interval import Symptom
from metrics.fleet.detector.server_state import PerServerArrays
from metrics.fleet.requests.faults import ALL_ROUTES, KINDS, Fault, FaultKind
from metrics.fleet.requests.table import UNKNOWN_CLIENT, Bools, ByServer, Indices, Integers, Requests
from metrics.observation import Floats
from metrics.small_arrays import has_any, indices_of

REQUESTS_KEPT = 64  # the size of each server's ring buffer
KNOWN_REQUESTS = 32  # the number of requests from which a server's usual rate counts as known
CLIENTS_MIN = 3  # the fewest clients that count as many
OCCUPYING_TIMES = 1.5  # a client may hold up the others if its mean duration exceeds this multiple of theirs
OVERDUE_TIMES = 4.0  # an answer is overdue after this multiple of the server's longest recent gap or request
ROUTE_BAD_SHARE = 0.8  # a fault names a route only if that has at least this share of the bad requests
ROUTE_SHARE_MAX = 0.6  # the highest share of all requests that such a route may have


class LatestRequests(PerServerArrays):
    """Up to `REQUESTS_KEPT` requests of each of N servers; the arrays are [REQUESTS_KEPT, N], in no order.

    Attributes:
        count: intp[N], of all requests so far.
        last_s: float64[N], the time of the latest one.
        client: that of each request.
    """

    def __init__(self) -> None:
        self.count = np.zeros(0, np.intp)
        self.last_s = np.zeros(0)
        self.client, self._route, self._symptoms = np.zeros((3, REQUESTS_KEPT, 0), np.int64)
        self._at_s, self._took_ms = np.zeros((2, REQUESTS_KEPT, 0))
        self._status = np.zeros((REQUESTS_KEPT, 0), np.int16)

    def add(self, requests: Requests, by_server: ByServer, symptoms: Integers) -> None:
        """Take in requests, the oldest first. `symptoms` has a bit for each `Symptom` of a request."""
        later = by_server.ends[by_server.server] - np.arange(1, len(requests) + 1)  # requests of the same server
        kept_indices = indices_of(later < REQUESTS_KEPT)
        rows = by_server.order[kept_indices]
        server = by_server.server[kept_indices]
        self.count = self.count + by_server.counts
        cells = (self.count[server] - 1 - later[kept_indices]) % REQUESTS_KEPT * len(self.count) + server
        self.client.put(cells, requests.client[rows])
        self._route.put(cells, requests.route[rows])
        self._at_s.put(cells, requests.at_s[rows])
        self._took_ms.put(cells, requests.took_ms[rows])
        self._status.put(cells, requests.status[rows])
        self._symptoms.put(cells, symptoms[rows])
        has_requests = by_server.counts > 0
        self.last_s[has_requests] = requests.at_s[by_server.order[by_server.ends[has_requests] - 1]]

    def of_server(self, server: int) -> tuple[Requests, Integers]:
        """A copy of the requests of one server, the oldest first, and their symptoms."""
        rows = self._at_s[: self.count[server], server].argsort(kind="stable")
        columns: tuple[NDArray[Any], ...] = (self._at_s, self._route, self._status, self._took_ms, self._symptoms)
        at_s, route, status, took_ms, symptoms = (column[rows, server] for column in columns)
        no_clients = np.full(len(rows), UNKNOWN_CLIENT)
        return Requests(at_s, np.full(len(rows), server), route, status, took_ms, no_clients), symptoms

    def overdue(self, at_s: float, servers: Bools, group: Indices) -> Bools:
        """bool[N], which of these servers have been silent for far longer than any recent gap or request of theirs."""
        is_overdue = servers & (self.count > KNOWN_REQUESTS) & (at_s - self.last_s >= 1.0)
        if not has_any(is_overdue):
            return is_overdue
        # The mean pause rules out most servers, and needs no sorting.
        oldest_s = self._at_s[np.maximum(self.count, REQUESTS_KEPT) % REQUESTS_KEPT, np.arange(len(group))]
        is_overdue &= at_s - self.last_s > OVERDUE_TIMES * (self.last_s - oldest_s) / REQUESTS_KEPT
        if not (silent := indices_of(is_overdue)).size:
            return is_overdue
        times_s = np.sort(
            np.where(np.arange(REQUESTS_KEPT)[:, None] < self.count[silent], self._at_s[:, silent], np.nan), axis=0
        )
        longest_s = np.fmax.reduce(np.concatenate([times_s[1:] - times_s[:-1], self._took_ms[:, silent] / 1000.0]))
        is_overdue[silent] = at_s - self.last_s[silent] > OVERDUE_TIMES * longest_s
        for server in indices_of(is_overdue).tolist():
            # A few clients that stay with one server may just have left.
            if len(clients := np.unique(self.client[: self.count[server], server])) < CLIENTS_MIN:
                is_later = (group == group[server]) & (self._at_s > self.last_s[server])
                is_overdue[server] = np.isin(self.client[is_later], clients).any()
        return is_overdue

    def described(self, server: int, symptom: Symptom, since_s: float, group: Indices) -> Fault:
        """A fault that shows in the latest requests of a server, compared with those of its peers in that time."""
        members = indices_of(group == group[server])
        symptoms = self._symptoms[:, members]
        routes = self._route[:, members]
        durations_ms = self._took_ms[:, members]
        is_filled = self.is_filled()[:, members]
        is_bad = symptoms >> symptom & 1 == 1
        is_own = is_filled & (members == server)
        is_peers = is_filled & ~is_own
        is_own, is_peers = (_within(rows, self._at_s[:, members] >= since_s) for rows in (is_own, is_peers))
        route = _main_route(routes[is_own], is_bad[is_own])
        on_route = is_peers & (routes == route)
        if symptom < FAILURES.stop and 2 * np.count_nonzero(on_route & is_bad) > np.count_nonzero(on_route):
            route = ALL_ROUTES  # it fails at the peers too
        if route != ALL_ROUTES:
            is_own, is_peers = (_within(rows, routes == route) for rows in (is_own, is_peers))
        share, peers_share = (int(is_bad[rows].sum()) / max(int(rows.sum()), 1) for rows in (is_own, is_peers))
        is_good = symptoms % (1 << Symptom.LATE) == 0
        took_ms = _median(durations_ms[is_own & (is_bad if symptom is Symptom.LATE else is_good)])
        peers_ms = _median(durations_ms[is_peers & is_good])
        at_s = float(self.last_s[server])
        return Fault(server, KINDS[symptom], since_s, at_s, at_s, 0, 0, share, peers_share, took_ms, peers_ms, route)

    def hits_many_clients(self, fault: Fault) -> bool:
        """Whether the requests with this fault came from several clients, of which none has sent most of them.

        That is never so if the log has no clients, or only the address of a proxy. Nor does a wait count that the
        long requests of one client may cause.
        """
        bits = sum(1 << symptom for symptom, kind in KINDS.items() if kind is fault.kind)
        filled = slice(self.count[fault.server])
        is_hit = self._symptoms[filled, fault.server] & bits > 0
        _, hits = np.unique(self.client[filled, fault.server][is_hit], return_counts=True)
        if len(hits) < CLIENTS_MIN or 2 * hits.max() > hits.sum():
            return False
        is_wait = fault.kind in (FaultKind.SLOW, FaultKind.SLOW_TAIL, FaultKind.GIVEN_UP)
        return not (is_wait and self._is_occupied(fault.server))

    def _is_occupied(self, server: int) -> bool:
        """Whether the client that has taken most of a server's time has clearly longer requests than the others."""
        filled = slice(self.count[server])
        took_ms = np.fmax(self._took_ms[filled, server], 0.0)
        _, client = np.unique(self.client[filled, server], return_inverse=True)
        is_busiest = client == np.argmax(np.bincount(client, took_ms))
        return bool(took_ms[is_busiest].mean() > OCCUPYING_TIMES * took_ms[~is_busiest].mean())

    def has_failed(self) -> Bools:
        """bool[REQUESTS_KEPT, N], the requests that have failed or were given up."""
        return (self._symptoms & ((1 << FAILURES.stop) - 1)) > 0

    def is_filled(self) -> Bools:
        """bool[REQUESTS_KEPT, N], the places that have a request."""
        return np.asarray(np.arange(REQUESTS_KEPT)[:, None] < self.count)


def _within(rows: Bools, part: Bools) -> Bools:
    """The rows in that part, or all of them if it has none."""
    return rows & part if (rows & part).any() else rows


def _median(values: Floats) -> float:
    valid_values = np.sort(values[values >= 0.0])
    return float(valid_values[len(valid_values) // 2]) if valid_values.size else math.nan


def _main_route(route: Integers, is_bad: Bools) -> int:
    """The route with nearly all bad requests, unless it has most of all requests."""
    if not is_bad.any():
        return ALL_ROUTES
    routes, counts = np.unique(route[is_bad], return_counts=True)
    main = int(routes[counts.argmax()])
    is_main = counts.max() >= ROUTE_BAD_SHARE * counts.sum() and np.mean(route == main) <= ROUTE_SHARE_MAX
    return main if is_main and counts.max() > CLIENTS_MIN else ALL_ROUTES
