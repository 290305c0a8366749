"""Turns the new requests of a comparison into evidence for each hypothesis: their log-likelihood ratios."""

from __future__ import annotations

import math
from functools import cache, cached_property, partial
from typing import NamedTuple

import numpy as np

from metrics.fleet.model import bad_nats, good_nats, nats_between, rank_nats
from metrics.fleet.requests.comparison import Comparison
from metrics.fleet.requests.faults import ALL_ROUTES, TIMES, Fault, FaultKind, Hypothesis, MoreBad, Slower
from metrics.fleet.requests.ranks import NEIGHBOURS
from metrics.fleet.requests.scores import LIMIT, NAT, USUAL_NEEDS, Evidence, Nats, Needs, NewRequests
from metrics.fleet.requests.table import Answer, Bools, Indices, Integers, run_starts
from metrics.observation import Floats

STEP_S = 0.25
COUNTED_PER_S = 16.0  # requests of a server that count as evidence, however many it gets
COUNTED_PER_STEP = 8.0  # the same after a pause
WEIGHT = 1 << 14  # of a request that counts in full; weights are whole numbers like scores
BAD_MIN = 4.5  # a proof takes more bad requests than this
TAIL_ONE_IN, TAIL_NEIGHBOURS_MIN = 10, 4  # a request is in the tail if at most one in so many is not clearly faster
OWN_ROUTE_REQUESTS = 3  # from which a route that no peer serves is the server's own
BACKLOG, BUSY_PERIOD = 3.0, 20.0  # how long each may last, in multiples of its requests' duration
WAITS_BY_CHANCE = 3.0  # multiple of the difference between the peers' 95th percentile and their median
BUSY_MAX_S = 300.0
INDEPENDENT = 0.9  # the least `independence` that independent requests have by chance
# What the peers did before a fault is no measure if all servers change together, so they are compared in its time too.
SAME_TIME_TIMES, SAME_TIME_NATS = 1.25, 4.0
SAME_TIME_PART = 0.7  # of a proof, which bad statuses must give beside those of the peers in that time
ROUTE_BAD_SHARE, ROUTE_SHARE_MAX = 0.8, 0.6  # a route is named if it has most bad requests, but not most of all


class _BadRequests(NamedTuple):
    """The bad requests of one kind among the new ones, with the runs of good requests between them as further steps."""

    edges: Indices
    good_weight: Nats  # of each step
    steps: Indices  # of the bad requests that count against their servers
    weight: Nats  # of each of these
    peers_share: Floats  # likewise


class Batch:
    """The evidence in the new requests of a comparison."""

    def __init__(self, comparison: Comparison) -> None:
        self._comparison, self._ranks = comparison, comparison.ranks
        self._new = new = np.flatnonzero(comparison.is_new)
        at_s, server = comparison.at_s[new], comparison.server[new]
        firsts = run_starts(server)
        took_ms = np.fmax(comparison.table.took_ms[comparison.position[new]], np.float32(0))
        self._requests = NewRequests(at_s, took_ms, server[firsts], np.append(firsts, len(new)))
        has_earlier = (new[firsts] > 0) & (comparison.server[new[firsts] - 1] == server[firsts])
        self._weight = _weights(
            self._requests, server, np.where(has_earlier, comparison.at_s[new[firsts] - 1], -np.inf)
        )
        self._bad: dict[tuple[FaultKind, float], _BadRequests] = {}

    def is_bad(self, hypothesis: Hypothesis) -> Bools:
        """The rows of the comparison that speak for a hypothesis."""
        if isinstance(hypothesis, Slower) or hypothesis.kind is FaultKind.SLOW:
            return self._is_slow(hypothesis.slower)
        if hypothesis.answer is None:
            return self.is_in_tail(hypothesis.slower)
        return np.asarray(self._ranks.answer == np.uint8(hypothesis.answer))

    def is_in_tail(self, times: float) -> Bools:
        """The rows that took this multiple of what nine in ten took at the peers."""
        alike, faster = self._ranks.alike, self._ranks.faster[TIMES.index(times)]
        return np.asarray((alike - faster <= alike // np.uint8(TAIL_ONE_IN)) & (alike >= TAIL_NEIGHBOURS_MIN))

    def evidence(self, hypothesis: Hypothesis, is_bad: Bools) -> Evidence:
        """The evidence for a hypothesis against that of a healthy server; `is_bad` is what that method returns."""
        is_new_bad = is_bad[self._comparison.is_new]
        if isinstance(hypothesis, MoreBad):
            key = hypothesis.kind, hypothesis.slower
            bad = self._bad[key] = self._bad.get(key) or self._bad_requests(hypothesis, is_bad, is_new_bad)
            edges, nats = bad.edges, bad.good_weight * round(good_nats(hypothesis.added) * NAT / WEIGHT)
            nats[bad.steps] = bad.weight * np.rint(_gains(hypothesis, bad.peers_share) * NAT / WEIGHT)
        else:
            ranks = self._ranks_from + self._ranks.faster[TIMES.index(hypothesis.slower)][self._comparison.is_new]
            edges, nats = self._every_edge, _rank_nats(hypothesis.power)[ranks] * self._weight
        needs = self._needs_among_queues if hypothesis.kind.is_slowness else lambda *_: USUAL_NEEDS
        describe = partial(self._describe, hypothesis, is_bad)
        return Evidence(self._requests, is_new_bad, edges, nats, needs, describe)

    def _bad_requests(self, hypothesis: MoreBad, is_bad: Bools, is_new_bad: Bools) -> _BadRequests:
        comparison, ranks = self._comparison, self._ranks
        is_edge = np.append(is_new_bad, values=False)
        is_edge[1:] |= is_new_bad
        is_edge[self._requests.firsts] = True
        edges, bad = np.flatnonzero(is_edge), np.flatnonzero(is_bad)
        steps, good_weight = np.flatnonzero(is_new_bad.take(edges[:-1])), np.diff(self._weight_sums[edges])
        weight, good_weight[steps] = good_weight[steps], 0
        is_new = comparison.is_new.take(bad)
        rows, is_of_many = bad[is_new], ~comparison.are_of_one_client(bad)[is_new]
        share, counts = comparison.peers_share(bad, rows), is_of_many
        if hypothesis.answer is not None:
            # The peers may have more on this route, or have just begun to fail. A single bad request shows neither.
            peers = ranks.peers.take(rows)
            share = np.maximum(share, (ranks.alike.take(rows) - 1.0) / np.maximum(peers - 1.0, 1.0))
            counts = is_of_many & ((peers > 0) | (ranks.neighbours.take(rows) < OWN_ROUTE_REQUESTS))
            for places, latest in comparison.takeovers(rows):
                is_served, is_of_proxy = comparison.are_like(rows[places], latest[~is_bad[latest]], bad)
                share[places] = (np.count_nonzero(is_bad[latest]) + 0.5) / (len(latest) + 1.0)
                counts[places] = is_served & (is_of_many[places] | is_of_proxy)
        return _BadRequests(edges, good_weight, steps, weight * counts, share)

    def _needs_among_queues(self, request: int, slow_s: float, earlier: Needs) -> Needs:
        """What tells slowness from one busy period, in which requests take `slow_s`.

        A busy period lasts for a multiple of the time that its requests wait. How long they may wait by chance, and how
        much requests depend on each other, shows at the peers. The backlog after a pause only shrinks, so the first
        answer covers it; a server that falls further and further behind must not postpone its own proof.
        """
        row = int(self._new[request])
        peers, independence = self._comparison.peers_of(row), self._comparison.independence(row)
        spread_s = np.nan_to_num(self._quantile_ms(peers, 0.95) - self._quantile_ms(peers, 0.5)) / 1000.0
        busy_s = BUSY_PERIOD * min(slow_s, WAITS_BY_CHANCE * float(spread_s)) / independence
        lasts_s = min(max(busy_s, earlier.lasts_s or BACKLOG * slow_s), BUSY_MAX_S)
        return Needs(round(LIMIT / min(independence / INDEPENDENT, 1.0)), lasts_s)

    def _describe(
        self, hypothesis: Hypothesis, is_bad: Bools, request: int, since_s: float, bad: int, of: int
    ) -> Fault | None:
        """The fault at a request, beside the peers' requests of the same time; None if these went no better."""
        comparison, row, kind = self._comparison, int(self._new[request]), hypothesis.kind
        at_s = float(comparison.at_s[row])
        own, peers = comparison.own_before(row), comparison.peers_of(row)
        for _, latest in comparison.takeovers(np.array([row])):
            peers = latest
        own, peers = (rows[comparison.at_s[rows] >= min(since_s, at_s)] for rows in (own, peers))
        if not _is_worse(hypothesis, bad, of, int(is_bad[peers].sum()), len(peers)):
            return None
        own_route, peers_route = (comparison.table.route[comparison.position[rows]] for rows in (own, peers))
        route = _main_route(own_route, is_bad[own])
        if route != ALL_ROUTES and (peers_route == route).any():
            own, peers = own[own_route == route], peers[peers_route == route]
        shares = float(is_bad[own].mean()), float(is_bad[peers].mean())
        timed = own[is_bad[own]] if kind is FaultKind.SLOW_TAIL else own
        medians = self._quantile_ms(timed, 0.5), self._quantile_ms(peers, 0.5)
        server = int(comparison.server[row])
        return Fault(server, kind, since_s, at_s, at_s, of, bad, *shares, *medians, route, hypothesis)

    def _quantile_ms(self, rows: Indices, share: float) -> float:
        took_ms = self._comparison.table.took_ms[self._comparison.position[rows]]
        took_ms = took_ms[(took_ms >= 0.0) & (self._ranks.answer[rows] < Answer.GIVEN_UP)]
        return float(np.sort(took_ms)[int(share * len(took_ms))]) if took_ms.size else math.nan

    def _is_slow(self, times: float) -> Bools:
        return np.asarray(self._ranks.faster[TIMES.index(times)] * np.uint8(2) > self._ranks.alike)

    @cached_property
    def _every_edge(self) -> Indices:
        return np.arange(len(self._new) + 1)

    @cached_property
    def _weight_sums(self) -> Nats:
        return np.append(0, np.cumsum(self._weight))

    @cached_property
    def _ranks_from(self) -> Indices:
        """Where the ranks of each new request begin in `_rank_nats`. One client's slow requests are not compared."""
        slow, alike = np.flatnonzero(self._is_slow(TIMES[0])), self._ranks.alike.copy()
        alike[slow[self._comparison.are_of_one_client(slow)]] = 0
        return alike[self._comparison.is_new].astype(np.intp) * (NEIGHBOURS + 1)


def _weights(requests: NewRequests, server: Integers, earlier_s: Floats) -> Nats:
    """The weight of each request; those of a step share what the time since the server's last one allows."""
    starts = run_starts(server, np.floor(requests.at_s / STEP_S))
    sizes = np.diff(starts, append=len(server))
    ends_s = requests.at_s[starts + sizes - 1]
    passed_s, firsts = np.diff(ends_s, prepend=0.0), starts.searchsorted(requests.firsts[:-1])
    passed_s[firsts] = ends_s[firsts] - earlier_s
    counted = np.clip(COUNTED_PER_S * passed_s, 0.0, COUNTED_PER_STEP)
    return np.repeat(np.ceil(WEIGHT * np.minimum(counted / sizes, 1.0)).astype(np.int64), sizes)


@cache
def _rank_nats(power: float) -> Nats:
    """The log-likelihood ratio of each rank, flat by the number of neighbours and of faster ones; 0 without any."""
    places, faster = np.arange(1.0, NEIGHBOURS + 2)[:, None], np.arange(NEIGHBOURS + 1.0)
    nats = rank_nats(faster / places, (faster + 1) / places, power) * (places > 1)
    return np.asarray(np.rint(nats * NAT / WEIGHT).astype(np.int64).ravel())


def _gains(hypothesis: MoreBad, peers_share: Floats) -> Floats:
    """The log-likelihood ratio of a bad request, beside peers with each of these shares of bad requests."""
    tolerated = np.minimum(hypothesis.times * peers_share + hypothesis.more, 1.0)
    return np.asarray(np.minimum(bad_nats(hypothesis.added, tolerated), LIMIT / NAT / BAD_MIN))


def _is_worse(hypothesis: Hypothesis, bad: int, total: int, peers_bad: int, peers_total: int) -> bool:
    """Whether a share of bad requests is clearly above the peers' in the same time."""
    if bad * peers_total <= SAME_TIME_TIMES * peers_bad * total:
        return False
    if isinstance(hypothesis, MoreBad) and hypothesis.answer is not None:
        gain = _gains(hypothesis, np.array(peers_bad / peers_total))
        if bad * gain + (total - bad) * good_nats(hypothesis.added) < SAME_TIME_PART * LIMIT / NAT:
            return False
    return bool(nats_between(bad, total, peers_bad, peers_total) >= SAME_TIME_NATS)


def _main_route(route: Integers, is_bad: Bools) -> int:
    """The route with nearly all bad requests, unless it has most of all requests."""
    if not is_bad.any():
        return ALL_ROUTES
    routes, counts = np.unique(route[is_bad], return_counts=True)
    main = int(routes[counts.argmax()])
    is_main = counts.max() >= ROUTE_BAD_SHARE * counts.sum() and np.mean(route == main) <= ROUTE_SHARE_MAX
    return main if is_main and counts.max() > BAD_MIN else ALL_ROUTES
