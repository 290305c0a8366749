"""Compares each server's requests with those of its peers and of its own past, route by route.

The comparison is stratified by route (indirect standardisation): the peers' figures on each route are weighted by the
server's own requests, so another mix of routes does not look like a fault. Durations are compared by their mean
logarithm. Each peer is weighted by its *trust*, which falls as it becomes suspect.

Each pair of a server and a route has two *memories*, which are exponentially weighted sums: a short one, the *present*,
and a long one, the *past*. A server's totals over all routes are stored under `NO_ROUTE`.
"""

import copy
from typing import NamedTuple

import numpy as np

from metrics.fleet.detector.common_failures import FAILED_MIN, FAILURES, fails_everywhere
from metrics.fleet.detector.interval import BY_SYMPTOM, NO_ROUTE, ROWS, Interval, Sum
from metrics.fleet.detector.server_state import sums_by
from metrics.fleet.statistics import TINY
from metrics.observation import Bools, Floats, Indices
from metrics.small_arrays import clipped, has_any

PAST_S = 600.0  # the shortest time constant of the past
PAST_REQUESTS = 100.0  # the fewest requests of an average server in that time constant; light traffic lengthens it
PRESENT_REQUESTS = 32.0  # a route's requests in the present: enough for a mean, few enough to follow a change
OWN_ROUTE_REQUESTS = 3.0  # a server's requests on a route, from which `PEERS_PART` applies
PEERS_PART = 0.1  # a route counts in full only if the peers have had this part of the server's requests on it
# The slack: this share of the typical duration is added to all, so trivial routes do not count.
DURATION_OFFSET_SHARE = 0.05
LAG_MAX = np.log(25.0)  # clips a lag, so that one timeout does not outweigh many ordinary answers
WEIGHT_MIN = 1e-4  # the weight, in requests, below which a memory counts as empty
_LOG_SLACK = np.log(DURATION_OFFSET_SHARE)
_BITS = 21  # the width of each field of a cell's key: group, route and server
_PRESENT = 0  # the index of the present on the first axis of the memories
_PAST = 1  # the index of the past
_DURATIONS = slice(Sum.TIMED, None)


class Comparison(NamedTuple):
    """The N servers in one interval. A *level* is the mean logarithm of durations, and a *lag* a difference of levels.

    Attributes:
        totals: float64[ROWS, N], the sums of the interval, without the failures of routes that fail everywhere.
        requests, bad: the requests that are evidence, and float64[len(Symptom), N], those with each symptom.
        peers_share: of each symptom, on the same routes: the higher one of the present and the past.
        share_doubt: by how much that may be too low, as the peers have had only so many requests.
        timed: the durations that are evidence.
        peers_level: on their routes, at present.
        lag, past_lag: behind that level, and behind the one of the past.
    """

    totals: Floats
    requests: Floats
    bad: Floats
    peers_share: Floats
    share_doubt: Floats
    timed: Floats
    peers_level: Floats
    lag: Floats
    past_lag: Floats


class _Reference(NamedTuple):
    """What the peers of n cells did on the same routes.

    Attributes:
        requests: float64[n], the requests that they are remembered to have had, however little they are trusted.
        share: float64[len(Symptom), n], the higher one of their present and their past share of each symptom.
        present_level, past_level: float64[n]; each stands in for the other if that is unknown.
    """

    requests: Floats
    share: Floats
    present_level: Floats
    past_level: Floats

    def take(self, cells: slice) -> _Reference:
        return _Reference(self.requests[cells], self.share[:, cells], self.present_level[cells], self.past_level[cells])


class _Peers(NamedTuple):
    """The peers of some cells.

    Attributes:
        members: all cells on their routes.
        starts: the place among the members at which each of these routes begins.
        place, route: of each of the cells, among the members and among these routes.
    """

    members: Indices
    starts: Indices
    place: Indices
    route: Indices

    def sums(self, values: Floats, weights: Floats | Bools) -> Floats:
        """Return for each cell the sum of its peers' values. `values` are of all cells, `weights` of the members."""
        values = values.take(self.members, axis=-1, mode="wrap")  # the quickest mode
        values *= weights
        sums: Floats = np.add.reduceat(values, self.starts, axis=-1).take(self.route, axis=-1, mode="wrap")
        sums -= values.take(self.place, axis=-1, mode="wrap")
        return sums


class _Layout(NamedTuple):
    """Where the memories of some pairs of a server and a route are.

    Attributes:
        cells: those of the pairs.
        wholes: those of all servers on `NO_ROUTE`.
        peers: of the `cells`, followed by the `wholes`; only once if these are the same, as without routes.
    """

    cells: Indices
    wholes: Indices
    peers: _Peers


class References:
    """The memories of all servers. A *cell* is a server's route; those of peers on one route lie side by side."""

    def __init__(self) -> None:
        self._keys = np.zeros(0, np.int64)  # of each cell, ascending
        self._memories = np.zeros((2, ROWS, 0))  # the present and the past
        self._latest = np.zeros((ROWS, 0))  # the sums of the latest interval
        self._server = np.zeros(0, np.intp)  # of each cell
        self._route = np.zeros(0, np.intp)  # of each cell, numbered through all groups
        self._route_starts = np.zeros(0, np.intp)  # the first cell of each of these routes
        self._last_layout: dict[tuple[bytes, ...], _Layout] = {}  # by the arguments of `_layout`

    def copy(self) -> References:
        """A copy with memories of its own."""
        other = copy.copy(self)
        other._memories = self._memories.copy()  # noqa: SLF001 - the same class
        return other

    def rearrange(self, positions: Indices, group: Indices) -> None:
        """Reorder the servers by their previous positions, and give them these groups."""
        moved = np.full(max(self._server.max(initial=0), positions.max(initial=0)) + 2, -1)
        moved[positions] = np.arange(len(positions))
        server = moved[self._server]
        kept_cells = np.flatnonzero(server >= 0)
        routes = self._keys[kept_cells] % (1 << 2 * _BITS) - self._server[kept_cells]
        keys = (group[server[kept_cells]].astype(np.int64) << 2 * _BITS) + routes + server[kept_cells]
        self._arrange(np.sort(keys), self._memories[..., kept_cells[keys.argsort()]])

    def usual_levels(self, group: Indices, server: Indices, route: Indices, trust: Floats) -> tuple[Floats, Floats]:
        """The level of the peers on these routes, and the higher one of that and the own past; NaN if it is unknown."""
        cells, wholes, peer_cells = self._layout(group, server, route)
        peers = peer_cells.sums(self._memories[:, _DURATIONS], trust[self._server[peer_cells.members]])
        levels = np.fmax(*_levels(peers))
        peers_level = levels[: len(cells)]
        slack = np.exp(levels[-len(wholes) :] + _LOG_SLACK)[server]
        past_level = _levels(self._memories[_PAST, _DURATIONS].take(cells, axis=1))
        higher_level = np.where(past_level > peers_level, past_level, peers_level)
        return _with_slack(peers_level, slack), _with_slack(higher_level, slack)

    def compare(self, interval: Interval, trust: Floats, has_past: Bools) -> Comparison:
        """Add an interval to the present, and compare it. Servers without `has_past` get the past of their peers."""
        server = interval.server
        group = interval.group
        cells, wholes, peer_cells = self._layout(group, server, interval.route)
        self._latest = np.zeros(self._memories.shape[1:])
        self._latest[:, cells] = interval.sums
        is_broken = self._broken_routes(wholes)[self._route[cells]]
        totals = sums_by(server, _without_failures(interval.sums, is_broken), len(group))
        self._latest[:, wholes] = totals
        self._add_to_present(totals[Sum.REQUESTS], group)

        remembered = np.maximum(self._memories[_PRESENT, Sum.REQUESTS], self._memories[_PAST, Sum.REQUESTS])
        reference = self._reference(peer_cells, remembered, trust)
        by_route = reference.take(slice(len(cells)))
        overall = reference.take(slice(-len(wholes), None))

        has_route = interval.route != NO_ROUTE
        evidence = _without_failures(interval.blamable, is_broken)
        expected_bad: Floats | float = 0.0
        if has_any(has_route):
            comparable = np.minimum(by_route.requests / (PEERS_PART * remembered[cells] + TINY), 1.0)
            may_be_own_route = has_route & (remembered[cells] >= OWN_ROUTE_REQUESTS)
            evidence = evidence * np.where(may_be_own_route, comparable, 1.0)
            by_route.share[FAILURES, is_broken] = 0.0
            expected_bad = sums_by(server, by_route.share * (evidence[Sum.REQUESTS] * has_route), len(group))
        counts = sums_by(server, evidence[: Sum.REQUESTS + 1], len(group))

        timed, peers_level, lag, past_lag = self._lags(interval, evidence[Sum.TIMED], by_route, overall, has_past)
        return Comparison(
            totals=totals,
            requests=counts[Sum.REQUESTS],
            bad=counts[BY_SYMPTOM],
            peers_share=clipped(np.maximum(expected_bad / (counts[Sum.REQUESTS] + TINY), overall.share), 0.0, 1.0),
            share_doubt=1.0 / (overall.requests + 2.0),  # Laplace's rule of succession
            timed=timed,
            peers_level=peers_level,
            lag=lag,
            past_lag=past_lag,
        )

    def learn(self, learning: Floats, retention: Floats) -> None:
        """Add the part `learning` of the latest interval to each server's past, of which the part `retention` stays."""
        self._memories[_PAST] *= retention[self._server]
        self._latest *= learning[self._server]
        self._memories[_PAST] += self._latest

    def _lags(
        self, interval: Interval, weights: Floats, by_route: _Reference, overall: _Reference, has_past: Bools
    ) -> Floats:
        """float64[4, N], the fields of `Comparison` from `timed` on. `weights` are the durations that are evidence."""
        servers = len(interval.group)
        if not has_any(weights):
            return np.zeros((4, servers))
        server = interval.server
        cells = self._layout(interval.group, server, interval.route).cells
        slack = np.exp(overall.past_level + _LOG_SLACK)[server]
        own_past = _levels(self._memories[_PAST, _DURATIONS].take(cells, axis=1))
        past_level = np.where(has_past[server] & np.isfinite(own_past), own_past, by_route.past_level)
        level = _with_slack(_levels(interval.blamable[_DURATIONS]), slack)
        peers_level = _with_slack(by_route.present_level, slack)
        lag = clipped(level - peers_level, -LAG_MAX, LAG_MAX)
        past_lag = clipped(level - _with_slack(past_level, slack), -LAG_MAX, LAG_MAX)

        weighted = np.array([weights, peers_level * weights, lag * weights, past_lag * weights])
        sums = sums_by(server, np.where(np.isnan(lag), 0.0, weighted), servers)
        sums[1:] /= sums[0] + TINY
        return sums

    def _broken_routes(self, wholes: Indices) -> Bools:
        """Return whether each route fails at all servers, at present and in the latest interval together."""
        if len(wholes) == len(self._keys):  # the source has no routes
            return np.zeros(len(self._route_starts), np.bool_)
        present = self._memories[_PRESENT]
        failed = present[FAILURES].sum(axis=0) + self._latest[FAILURES].sum(axis=0)
        failed[wholes] = 0.0
        if failed.sum() < FAILED_MIN:
            return np.zeros(len(self._route_starts), np.bool_)
        requests = present[Sum.REQUESTS] + self._latest[Sum.REQUESTS]
        requests[wholes] = 0.0
        return fails_everywhere(self._route, self._keys[self._route_starts] >> 2 * _BITS, failed, requests)

    def _add_to_present(self, requests: Floats, group: Indices) -> None:
        """Add the latest interval to the present. A rare route also fades with the requests of all others."""
        group_requests = np.bincount(group, requests)[group]
        route_requests = np.add.reduceat(self._latest[Sum.REQUESTS], self._route_starts)[self._route]
        passed = (route_requests + group_requests[self._server] / PRESENT_REQUESTS) / PRESENT_REQUESTS
        self._memories[_PRESENT] *= np.exp(-passed)
        self._memories[_PRESENT] += self._latest

    def _reference(self, peer_cells: _Peers, remembered: Floats, trust: Floats) -> _Reference:
        """Return what these peers did. `remembered` has the requests of every cell."""
        weights = trust[self._server[peer_cells.members]]
        peers = peer_cells.sums(self._memories, weights)
        shares = peers[:, BY_SYMPTOM] / np.maximum(peers[:, Sum.REQUESTS, None], WEIGHT_MIN)
        present, past = _levels(peers[:, _DURATIONS])
        return _Reference(
            requests=peer_cells.sums(remembered, weights > 0.0),
            share=np.maximum(shares[_PRESENT], shares[_PAST]),
            present_level=np.where(np.isnan(present), past, present),
            past_level=np.where(np.isnan(past), present, past),
        )

    def _layout(self, group: Indices, server: Indices, route: Indices) -> _Layout:
        """Find the cells of these pairs. Each interval asks twice, and counters always ask for the same ones."""
        key = (group.tobytes(), server.tobytes(), route.tobytes())
        if key not in self._last_layout:
            cells, wholes = self._cells(group, server, route)
            both = cells if np.array_equal(cells, wholes) else np.concatenate([cells, wholes])
            self._last_layout = {key: _Layout(cells, wholes, self._peers_of(both))}
        return self._last_layout[key]

    def _peers_of(self, cells: Indices) -> _Peers:
        """Return the cells on the same routes as these. A short interval has only a few of all routes."""
        is_needed = np.zeros(len(self._route_starts), np.bool_)
        is_needed[self._route[cells]] = True
        members = np.flatnonzero(is_needed[self._route])
        member_index = np.empty(len(self._keys), np.intp)
        member_index[members] = np.arange(len(members))
        route = (is_needed.cumsum() - 1)[self._route[cells]]
        return _Peers(members, member_index[self._route_starts[is_needed]], member_index[cells], route)

    def _cells(self, group: Indices, server: Indices, route: Indices) -> tuple[Indices, Indices]:
        """The cells of these pairs, and those of all servers on `NO_ROUTE`. Missing ones are added."""
        wholes = (group.astype(np.int64) << 2 * _BITS) + np.arange(len(group))
        keys = np.concatenate([wholes[server] + ((route - NO_ROUTE) << _BITS), wholes])
        cells = self._keys.searchsorted(keys)
        if (is_new := np.append(self._keys, -1)[cells] != keys).any():
            self._add_cells(np.unique(keys[is_new]), in_use=cells[~is_new])
            cells = self._keys.searchsorted(keys)
        return cells[: len(server)], cells[len(server) :]

    def _add_cells(self, new_keys: Indices, in_use: Indices) -> None:
        """Add empty cells with these keys, and drop the cells that have faded and are not `in_use`."""
        is_kept = self._memories[:, Sum.REQUESTS].max(axis=0) > WEIGHT_MIN
        is_kept[in_use] = True
        kept_cells = np.flatnonzero(is_kept)
        keys = np.concatenate([self._keys[kept_cells], new_keys])
        order = keys.argsort(kind="stable")
        if kept_cells.size:
            memories = self._memories.take(kept_cells.take(order, mode="clip"), axis=-1, mode="wrap")
            memories[..., np.flatnonzero(order >= len(kept_cells))] = 0.0
        else:
            memories = np.zeros((*self._memories.shape[:-1], len(keys)))
        self._arrange(keys[order], memories)

    def _arrange(self, keys: Indices, memories: Floats) -> None:
        is_first = np.diff(keys >> _BITS, prepend=-1) > 0
        self._last_layout = {}
        self._keys = keys
        self._memories = np.ascontiguousarray(memories)
        self._server = keys & ((1 << _BITS) - 1)
        self._route = is_first.cumsum() - 1
        self._route_starts = is_first.nonzero()[0]


def _without_failures(sums: Floats, pairs: Bools) -> Floats:
    """Return the sums of an interval without the failed requests of these pairs."""
    if not has_any(pairs):
        return sums
    sums = sums.copy()
    sums[Sum.REQUESTS, pairs] = np.maximum(sums[Sum.REQUESTS, pairs] - sums[FAILURES, pairs].sum(axis=0), 0.0)
    sums[FAILURES, pairs] = 0.0
    return sums


def _levels(durations: Floats) -> Floats:
    """The levels from the rows `Sum.TIMED` and `Sum.LOG_DURATION`, on the second last axis; NaN without durations."""
    timed = durations[..., 0, :]
    return np.asarray(durations[..., 1, :] / np.where(timed > WEIGHT_MIN, timed, np.nan))


def _with_slack(levels: Floats, slack: Floats) -> Floats:
    """Return the levels after `slack` is added to the durations that they stand for."""
    return np.asarray(np.log(np.exp(levels) + slack))
