"""Ranks each request among the latest requests that its server's peers answered on the same route."""

import math
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from metrics.fleet.requests.faults import TIMES
from metrics.fleet.requests.table import NO_ROUTE, Answer, Indices, Integers, stable_order

NEIGHBOURS = 32  # latest requests of the same route that a request is compared with
SLACK = 0.3  # part of the service's typical duration; users notice no smaller difference, even on a quick route
LEVELS_PER_NAT = 256  # durations are compared as whole numbers on a logarithmic scale, in steps of 0.4 %
SHORTEST_MS, LONGEST_MS = 1e-4, 1e9
LOWEST, HIGHEST = np.int16(-30_000), np.int16(30_000)  # the levels of a request without a duration
PIECE = 81_920  # rows that are compared at a time, so that they stay in the processor's cache

Bytes = NDArray[np.uint8]
Levels = NDArray[np.int16]
Packed = NDArray[np.uint64]
Singles = NDArray[np.float32]


class Ranks(NamedTuple):
    """The place of each request among its neighbours, the latest requests of its service on the same route.

    The eight bytes of a request are stored as one number, which is much faster to reorder.
    """

    answer: Bytes  # its own class of status
    neighbours: Bytes
    peers: Bytes  # the neighbours that other servers answered
    alike: Bytes  # those of them with the same class of status, and with a duration if the request has one
    faster: Bytes  # uint8[len(TIMES), n], those of them that are faster, even after multiplying by each of `TIMES`

    @classmethod
    def unpacked(cls, packed: Packed) -> "Ranks":
        """The ranks that `rank` has returned."""
        columns = np.ascontiguousarray(packed.view(np.uint8).reshape(-1, 8).T)
        return cls(columns[0], columns[1], columns[2], columns[3], columns[4:])


class Durations(NamedTuple):
    """How long requests took; NaN if that is unknown."""

    took_ms: Singles
    resolution_ms: Singles
    tolerated_ms: Singles | float  # a difference that never counts


def rank(server: Integers, route: Integers, answer: Bytes, durations: Durations, window_start: Indices) -> Packed:
    """Rank requests that are sorted by service and time; none looks back further than its `window_start`."""
    is_timed = (durations.took_ms >= 0.0) & (answer < np.uint8(Answer.GIVEN_UP))
    order = stable_order(route - NO_ROUTE)
    level, own, noticed = (levels.take(order) for levels in _levels(durations, is_timed, window_start))
    limits = np.array([np.minimum(own - round(LEVELS_PER_NAT * math.log(times)), noticed) for times in TIMES])
    columns = np.zeros((8, len(order)), np.uint8)
    columns[0], columns[1] = answer.take(order), _neighbours(route[order], order, window_start)
    kind = columns[0] * np.uint8(2) + (level < HIGHEST)
    server = server.astype(np.min_scalar_type(server.max())).take(order)
    for first in range(0, len(order), PIECE):
        _count(Ranks(columns[0], columns[1], columns[2], columns[3], columns[4:]), server, kind, level, limits, first)
    packed = np.empty(len(order), np.uint64)
    packed[order] = np.stack(list(columns), axis=1).view(np.uint64).ravel()
    return packed


def _levels(durations: Durations, is_timed: NDArray[np.bool_], window_start: Indices) -> tuple[Levels, Levels, Levels]:
    """The longest and the shortest that each request may have taken, and the shortest less the slack."""
    took_ms, half_ms = np.fmin(durations.took_ms, np.float32(LONGEST_MS)), durations.resolution_ms / np.float32(2)
    longest, shortest_ms = _level(took_ms + half_ms), took_ms - half_ms
    # One running sum holds the sum of the levels in its high bits, and their number in the low ones.
    sums = np.zeros(len(took_ms) + 1, np.int64)
    np.cumsum(((longest.astype(np.int64) << 16) + 1) * is_timed, out=sums[1:])
    in_window = sums[:-1] - sums[window_start]
    timed = np.maximum(in_window.astype(np.int16), 1)
    typical_ms = np.exp((in_window >> 16).astype(np.float32) / timed / np.float32(LEVELS_PER_NAT))
    slack_ms = np.fmax(np.float32(SLACK) * typical_ms, durations.tolerated_ms)
    shortest, noticed = _level(shortest_ms), _level(shortest_ms - slack_ms)
    longest[~is_timed], noticed[~is_timed] = HIGHEST, LOWEST
    return longest, shortest, noticed


def _level(took_ms: Singles) -> Levels:
    return np.asarray(np.rint(LEVELS_PER_NAT * np.log(np.maximum(took_ms, np.float32(SHORTEST_MS)))).astype(np.int16))


def _neighbours(route: Integers, position: Indices, window_start: Indices) -> Bytes:
    """How many of the rows before each are of the same route and within its window; rows are sorted by route."""
    routes = route.astype(np.int64) << 32
    keys, oldest = routes + position, routes + window_start[position]
    has_few = np.ones(len(keys), np.bool_)
    has_few[NEIGHBOURS:] = keys[:-NEIGHBOURS] < oldest[NEIGHBOURS:]
    rows, neighbours = np.flatnonzero(has_few), np.full(len(keys), NEIGHBOURS, np.uint8)
    neighbours[rows] = rows - keys.searchsorted(oldest[rows])
    neighbours[: route.searchsorted(NO_ROUTE, side="right")] = 0
    return neighbours


def _count(ranks: Ranks, server: Integers, kind: Bytes, level: Levels, limits: Levels, first: int) -> None:
    """Compare a piece of the rows with the row before each, then with the one before that, and so on."""
    end = min(first + PIECE, len(server))
    for back in range(1, int(ranks.neighbours[first:end].max()) + 1):
        own, other = slice(max(first, back), end), slice(max(first - back, 0), end - back)
        peers, alike, faster = ranks.peers[own], ranks.alike[own], ranks.faster[:, own]
        counts = (server[own] != server[other]).view(np.uint8)
        counts &= (ranks.neighbours[own] >= back).view(np.uint8)
        peers += counts
        counts &= (kind[own] == kind[other]).view(np.uint8)
        alike += counts
        is_faster = (level[other] < limits[:, own]).view(np.uint8)
        is_faster &= counts
        faster += is_faster
