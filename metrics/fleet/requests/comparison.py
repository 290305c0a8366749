"""Puts new requests beside the latest ones of their services, and answers what the peers did at each of them.

All windows count requests and not seconds, so they are as long as a service needs. They only look back, and `kept`
returns all that they can reach. So a result is the same however the requests are divided into batches.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from metrics.fleet.model import independence
from metrics.fleet.requests.ranks import NEIGHBOURS, Bytes, Durations, Packed, Ranks, Singles, rank
from metrics.fleet.requests.table import (
    NETWORK_BITS,
    NO_ROUTE,
    UNKNOWN_CLIENT,
    Bools,
    Columns,
    Indices,
    Integers,
    Requests,
    answers_of,
    run_starts,
    spans,
    stable_order,
)
from metrics.observation import Floats

WINDOW = 1024  # latest requests of a service, in which a server's peers are observed
OWN_WINDOW = 64  # latest requests of a server that are kept, however many peers it has
CLIENTS_MIN = 3  # a fault must hit so many clients
PROXY_SHARE = 0.25  # of the peers' requests, from which a client stands for many, like a proxy or a load test
PROXY_WINDOW = 16  # latest requests of a service that show this
LAG = 32  # requests of a server after which its queue has partly changed
SEARCH_ROWS = 10  # a pass over so many rows takes as long as a search for one
STEADY = 0.004  # mean squared change of ranks that is too small to show a queue


@dataclass(frozen=True, slots=True, eq=False)
class Rows(Columns):
    """Single requests.

    Attributes:
        at_s, server, route, took_ms, client, resolution_ms: as in `Requests`.
        answer: the class of the status.
        number: counts the requests of the service; 0 for a request that is new.
        ranks: its place among the peers' requests, once it has been compared.
    """

    at_s: Floats
    server: NDArray[np.int32]
    route: NDArray[np.int32]
    answer: Bytes
    took_ms: Singles
    resolution_ms: Singles
    client: NDArray[np.int64]
    number: NDArray[np.int64]
    ranks: Packed

    def __len__(self) -> int:
        return len(self.at_s)

    @classmethod
    def of(cls, requests: Requests) -> Rows:
        """The rows of single requests that have not been compared yet."""
        count = len(requests)
        with np.errstate(over="ignore"):
            took_ms = requests.took_ms.astype(np.float32, copy=False)
        return cls(
            requests.at_s.astype(np.float64, copy=False),
            requests.server.astype(np.int32, copy=False),
            requests.route.astype(np.int32, copy=False),
            answers_of(requests.status),
            took_ms,
            np.broadcast_to(np.asarray(requests.resolution_ms, np.float32), count),
            requests.client.astype(np.int64, copy=False),
            np.zeros(count, np.int64),
            np.zeros(count, np.uint64),
        )


class Comparison:
    """The new requests of some services beside the earlier ones.

    A request has a *position* in `table`, which is sorted by service and time, and a *row* in the order by server and
    time. Methods take and return rows, unless they say otherwise.

    Attributes:
        table: all requests.
        source: by position, the place of each request in `new`; negative for an earlier one.
        position, at_s, server, ranks, is_new: by row.
    """

    def __init__(self, earlier: Rows, new: Rows, service_of: Integers, tolerated_ms: Floats | None = None) -> None:
        table = earlier.followed_by(new)
        service, order = service_of.take(table.server), np.arange(len(table))
        self._window_start = np.maximum(order - WINDOW, 0)
        if (service != service[0]).any():
            order = stable_order(service)
            table, service = table[order], service[order]
        self._service_starts = run_starts(service)
        self._service_ends = np.append(self._service_starts[1:], len(table))
        sizes = self._service_ends - self._service_starts
        np.maximum(self._window_start, np.repeat(self._service_starts, sizes), out=self._window_start)
        self.table, self.source = table, order - len(earlier)

        is_new = self.source >= 0
        firsts = self._service_ends - np.add.reduceat(is_new, self._service_starts, dtype=np.intp)
        latest = np.where(firsts > self._service_starts, table.number[firsts - 1], 0)
        np.copyto(table.number, np.arange(len(table)) + np.repeat(latest + 1 - firsts, sizes), where=is_new)
        tolerated = 0.0 if tolerated_ms is None else tolerated_ms.astype(np.float32).take(service)
        durations = Durations(table.took_ms, table.resolution_ms, tolerated)
        ranks = rank(table.server, table.route, table.answer, durations, self._window_start)
        np.copyto(table.ranks, ranks, where=is_new)

        self.position = stable_order(table.server)
        self.at_s, self.server = table.at_s[self.position], table.server[self.position]
        self.is_new: Bools = is_new.take(self.position)
        self.ranks = Ranks.unpacked(table.ranks[self.position])
        self._starts, self._service_of = run_starts(self.server), service_of

    def kept(self) -> Rows:
        """The requests that later ones can be compared with, by service and time."""
        ends, is_kept = np.append(self._starts[1:], len(self.table)), np.zeros(len(self.table), np.bool_)
        is_kept[spans(np.maximum(self._service_ends - WINDOW, self._service_starts), self._service_ends)] = True
        is_kept[self.position[spans(np.maximum(ends - OWN_WINDOW, self._starts), ends)]] = True
        return self.table[np.flatnonzero(is_kept)]

    def peers_of(self, row: int) -> Indices:
        """The peers' requests in the window before a row, by server and time."""
        position = self.position[row]
        rows = np.sort(self._row_at[self._window_start[position] : position])
        return np.asarray(rows[self.server[rows] != self.server[row]])

    def takeovers(self, rows: Indices) -> Iterator[tuple[Indices, Indices]]:
        """Where among these ascending rows a server has had all requests for a while, and its peers' latest rows then.

        A balancer that goes by response times does that to a server that fails at once. The windows lose its peers.
        """
        position, earlier = self.position[rows], np.maximum(rows - NEIGHBOURS, 0)
        (alone,) = (self.position[earlier] == position - NEIGHBOURS).nonzero()
        alone = alone[(self.server[earlier[alone]] == self.server[rows[alone]]) & (rows[alone] >= NEIGHBOURS)]
        runs = run_starts(self.server[rows[alone]], position[alone] - rows[alone])
        for places in np.split(alone, runs[1:]) if alone.size else ():
            servers, own = self.server[self._starts], self.server[rows[places[0]]]
            is_peer = (self._service_of[servers] == self._service_of[own]) & (servers != own)
            ends = self._keys.searchsorted((servers[is_peer].astype(np.int64) << 32) + position[places[0]])
            yield places, spans(np.maximum(ends - OWN_WINDOW, self._starts[is_peer]), ends)

    def are_like(self, rows: Indices, peers: Indices, bad: Indices) -> tuple[Bools, Bools]:
        """Which of these rows have a route of the rows `peers`, and which have a client that sent many of them.

        So do changing clients of a network that sent many. The rows are among the ascending rows `bad`.
        """
        table, own, others = self.table, self.position[rows], self.position[peers]

        def are_frequent(senders: Integers) -> Bools:
            numbers, counts = np.unique(senders[others], return_counts=True)
            return np.isin(senders[own], numbers[counts >= PROXY_SHARE * len(others)])

        is_changing = ~self._are_repeated(bad, table.client)[bad.searchsorted(rows)]
        is_of_proxy = are_frequent(table.client) | (are_frequent(self._networks) & is_changing)
        return np.isin(table.route[own], np.append(table.route[others], NO_ROUTE)), is_of_proxy

    def own_before(self, row: int) -> Indices:
        """A server's latest requests, up to this one."""
        return np.arange(self._oldest_own(np.array([row]))[0], row + 1)

    def peers_share(self, bad: Indices, rows: Indices) -> Floats:
        """The share of the rows `bad` among the peers' requests before each of `rows`; both in ascending order."""
        position, first_own = self.position[rows], self._own_window_start(rows)
        start = self._window_start[position]
        peers_bad = _count_between(self.position[bad], start, position, len(self.table))
        peers_bad -= _count_between(bad, first_own, rows, len(self.table))
        return np.asarray((peers_bad + 0.5) / (position - start - (rows - first_own) + 1.0))

    def are_of_one_client(self, bad: Indices) -> Bools:
        """Which of these rows, in ascending order, have the same client or network as one of the last before them.

        A client or network that sends much of the peers' traffic as well stands for many, and is no excuse.
        """
        return self._are_repeated(bad, self.table.client) | self._are_repeated(bad, self._networks)

    def _are_repeated(self, bad: Indices, senders: Integers) -> Bools:
        """`are_of_one_client` for one kind of `senders`, which has a number for each position."""
        client = senders[self.position[bad]]
        previous = np.full(len(bad), -1)
        for back in range(CLIENTS_MIN - 1, 0, -1):
            np.copyto(previous[back:], bad[:-back], where=client[back:] == client[:-back])
        (repeats,) = np.nonzero((previous >= 0) & (client != UNKNOWN_CLIENT))
        repeats = repeats[~self._is_proxy(bad[repeats], senders)]
        is_repeated = np.zeros(len(bad), np.bool_)
        is_repeated[repeats] = previous[repeats] >= self._oldest_own(bad[repeats])
        return is_repeated

    def independence(self, row: int) -> float:
        """How much a duration is worth as evidence at this row, 0 to 1, by the peers' ranks."""
        peers = self.peers_of(row)
        if not peers.size:
            return 1.0
        lasts = peers[np.append(run_starts(self.server[peers])[1:], len(peers)) - 1]
        firsts = np.minimum(peers[run_starts(self.server[peers])], self._first_of_last(lasts + 1, OWN_WINDOW, lasts))
        rows = spans(firsts, lasts + 1)
        rows = rows[self.ranks.alike[rows] > 0]
        share, server = self.ranks.faster[0, rows] / self.ranks.alike[rows], self.server[rows]
        is_pair = server[LAG:] == server[:-LAG]
        prior = STEADY * (np.count_nonzero(is_pair) + 1)
        near, far = (np.sum((share[LAG:] - other)[is_pair] ** 2) for other in (share[LAG - 1 : -1], share[:-LAG]))
        return float(independence(near + prior, far + prior))

    def _is_proxy(self, rows: Indices, senders: Integers) -> Bools:
        """Whether the sender of each of these rows has sent much of what the peers just got.

        A single try does not show that, as it may be an earlier one of the same request.
        """
        table, position = self.table, self.position[rows]
        earlier = position - np.arange(1, PROXY_WINDOW + 1)[:, None]
        is_peer = table.server.take(earlier, mode="clip") != self.server[rows]
        is_peer &= earlier >= self._window_start[position]
        is_same = is_peer & (senders.take(earlier, mode="clip") == senders[position])
        peers, same = (own.sum(axis=0, dtype=np.uint8) for own in (is_peer, is_same))
        return np.asarray((same > 1) & (same >= PROXY_SHARE * peers))

    def _first_of_last(self, ends: Indices, count: int, rows: Indices) -> Indices:
        """The first of at most so many rows before `ends` that belong to the servers of `rows`."""
        return np.maximum(ends - count, self._starts[self._starts.searchsorted(rows, side="right") - 1])

    def _oldest_own(self, rows: Indices) -> Indices:
        return np.minimum(self._own_window_start(rows), self._first_of_last(rows, OWN_WINDOW, rows))

    def _own_window_start(self, rows: Indices) -> Indices:
        if len(rows) * SEARCH_ROWS > len(self.table):
            return self._own_window_starts[rows]
        return self._keys.searchsorted(self._window_start_keys(rows))

    def _window_start_keys(self, rows: Indices | slice) -> NDArray[np.int64]:
        position = self.position[rows]
        return self._keys[rows] - position + self._window_start[position]

    @cached_property
    def _own_window_starts(self) -> Indices:
        """Of all rows. Both kinds of keys ascend, so a stable sort only merges them; their lowest bit tells which."""
        merged = np.concatenate([self._window_start_keys(slice(None)) << 1, (self._keys << 1) + 1])
        merged.sort(kind="stable")
        return np.flatnonzero(merged.astype(np.uint8) & 1 == 0) - np.arange(len(self.table))

    @cached_property
    def _networks(self) -> Integers:
        return self.table.client & NETWORK_BITS

    @cached_property
    def _keys(self) -> NDArray[np.int64]:
        return (self.server.astype(np.int64) << 32) + self.position

    @cached_property
    def _row_at(self) -> Indices:
        rows = np.empty_like(self.position)
        rows[self.position] = np.arange(len(rows))
        return rows


def _count_between(marked: Indices, firsts: Indices, ends: Indices, size: int) -> Indices:
    """How many of the `marked` numbers lie from each of `firsts` to before its end; all are below `size`."""
    if 2 * len(firsts) * SEARCH_ROWS < size:
        ascending = np.sort(marked)
        return ascending.searchsorted(ends) - ascending.searchsorted(firsts)
    before = np.zeros(size + 1, np.intp)
    before[1:][marked] = 1
    np.cumsum(before, out=before)
    return before[ends] - before[firsts]
