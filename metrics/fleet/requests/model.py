"""Finds the servers whose requests go worse than their peers', batch by batch.

Each request is compared with the peers' latest ones (`comparison.py`). For each hypothesis (`faults.py`) that gives a
log-likelihood ratio, and a sequential test adds these up (`scores.py`). The requests of a short step of time count as a
few at most, so a burst is one piece of evidence. Nothing depends on other services, or on a duration in milliseconds.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from functools import cache, cached_property, partial

import numpy as np

from metrics.fleet.evidence import nats_between
from metrics.fleet.requests.comparison import NEIGHBOURS, Comparison, PeerShares, Rows
from metrics.fleet.requests.faults import ALL_ROUTES, HYPOTHESES, TIMES, Fault, FaultKind, Hypothesis, MoreBad
from metrics.fleet.requests.scores import LIMIT, NAT, Scores, Steps
from metrics.fleet.requests.silence import ended_silences, lasting_silences
from metrics.fleet.requests.table import Answer, Bools, Indices, Integers, Requests, run_starts
from metrics.observation import Floats

STEP_S = 0.25
COUNTED_PER_S = 16.0  # requests of a server that count as evidence, however many it gets
COUNTED_PER_STEP = 8.0  # the same after a pause
BAD_MIN = 4.5  # a proof takes more bad requests than this
OUTLIERS = 0.1  # share of a slow server's requests that may be as quick as ever
SLOW_RANK, TAIL_RANK = 0.5, 0.9
TAIL_NEIGHBOURS_MIN = 4
SLOW_TIMES = TIMES[1]  # for `was_slow`
# What the peers did before a fault is no measure if all servers change together, so they are compared in its time too.
SAME_TIME_TIMES, SAME_TIME_NATS = 1.25, 4.0
QUEUE_POWER = 2.0  # a queue remembers for longer than `independence` looks back
ROUTE_BAD_SHARE, ROUTE_SHARE_MAX = 0.8, 0.6  # a route is named if it has most bad requests, but not most of all


class RequestModel:
    """The evidence against each server. Servers have the caller's numbers, from 0.

    Attributes:
        was_slow: for each row of the latest batch, whether it took clearly longer than nine in ten of the peers'.
    """

    def __init__(self) -> None:
        self.was_slow: Bools = np.zeros(0, np.bool_)
        nothing = np.zeros(0, np.int32)
        self._rows = Rows.of(Requests(np.zeros(0), nothing, nothing, nothing, np.zeros(0), nothing))
        self._service_of: Integers = nothing
        self._scores = [Scores(hypothesis) for hypothesis in HYPOTHESES]
        self._over_s: dict[tuple[int, FaultKind], float] = {}  # the end of the latest fault of a server and kind

    def add(self, requests: Requests, service_of: Integers, tolerated_ms: Floats | None = None) -> list[Fault]:
        """Take in the next requests; returns the faults that have ended, one for each hypothesis that proved them.

        `service_of` has the service of each server, from 0; servers of one service are peers. `tolerated_ms` has
        for each service a difference in duration that never counts, or NaN.

        Batches that end at a multiple of `STEP_S` give the same result, whatever their size. The work of a call grows
        with its requests, and by that of about a thousand for each service that has any.
        """
        moved = np.flatnonzero(self._service_of[: len(service_of)] != service_of[: len(self._service_of)])
        self.forget([*moved.tolist(), *range(len(service_of), len(self._service_of))])
        self._service_of = service_of = np.array(service_of)
        self.was_slow, order = np.zeros(len(requests), np.bool_), requests.in_order()
        if not len(new := Rows.of(requests[order])):
            return []
        has_new = np.bincount(service_of[new.server], minlength=service_of.max() + 1) > 0
        is_needed = has_new[service_of[self._rows.server]]
        batch = _Batch(Comparison(self._rows[is_needed], new, service_of, tolerated_ms))
        self.was_slow[np.arange(len(requests))[order][batch.slow_requests()]] = True
        self._rows = self._rows[~is_needed].followed_by(batch.comparison.kept())
        ended = list(ended_silences(batch.comparison))
        for scores in self._scores:
            is_bad = batch.is_bad(scores.hypothesis)
            is_new_bad = is_bad[batch.steps.rows]
            if scores.hypothesis.kind is FaultKind.SLOW or is_new_bad.any() or not scores.is_zero(batch.steps.servers):
                describe = partial(batch.describe, scores.hypothesis.kind, is_bad)
                ended += scores.add(batch.steps, batch.gains(scores.hypothesis, is_bad), is_new_bad, describe)
        for fault in ended:
            key = fault.server, fault.kind
            self._over_s[key] = max(fault.until_s, self._over_s.get(key, -math.inf))
        return ended

    def faults(self) -> list[Fault]:
        """The faults that are proven and last; of each server and kind the one that was proven first."""
        first: dict[tuple[int, FaultKind], Fault] = {}
        for fault in sorted(self.open_faults(), key=lambda fault: fault.proven_s):
            # The test for a small fault is slow to see the end of a large one.
            if fault.until_s > self._over_s.get((fault.server, fault.kind), -math.inf):
                first.setdefault((fault.server, fault.kind), fault)
        return list(first.values())

    def open_faults(self) -> list[Fault]:
        """The faults that `add` has not returned yet, one for each hypothesis that proved them."""
        return [fault for scores in self._scores for fault in scores.faults()]

    def silent(self) -> list[Fault]:
        """The servers that answer nothing while their peers go on: they hang, or get no requests any more."""
        return list(lasting_silences(self._rows, self._service_of))

    def suspicion(self) -> Floats:
        """float64[N], how far the evidence against each server is on the way to a proof, from 0 to 1."""
        return np.max([scores.parts_of_limit(len(self._service_of)) for scores in self._scores], axis=0)

    def forget(self, servers: Iterable[int]) -> None:
        """Drop all that is known of these servers, for example after a drain."""
        if not (numbers := set(servers)):
            return
        forgotten = np.array(list(numbers), np.intp)
        self._rows = self._rows[~np.isin(self._rows.server, forgotten)]
        self._over_s = {key: at_s for key, at_s in self._over_s.items() if key[0] not in numbers}
        for scores in self._scores:
            scores.forget(forgotten)


class _Batch:
    """The evidence in the new requests of a comparison."""

    def __init__(self, comparison: Comparison) -> None:
        self.comparison = comparison
        rows, new = comparison.rows, np.flatnonzero(comparison.is_new)
        at_s, server = rows.at_s[new], rows.server[new]
        starts = run_starts(server, np.floor(at_s / STEP_S))
        firsts, edges = run_starts(server[starts]), np.append(starts, len(new))
        took_ms = np.fmax(rows.took_ms[new], 0.0)
        self.steps = Steps(new, at_s, took_ms, edges, np.append(firsts, len(starts)), server[starts[firsts]])
        self._sizes, self._lasts = np.diff(edges), new[edges[1:] - 1]
        self._step_of = np.zeros(len(rows), np.intp)
        self._step_of[new] = np.repeat(np.arange(len(starts)), self._sizes)
        before = new[starts] - 1
        has_before = (before >= 0) & (rows.server[before] == server[starts])
        passed_s = np.where(has_before, rows.at_s[self._lasts] - rows.at_s[before], np.inf)
        self._weight = np.minimum(np.clip(COUNTED_PER_S * passed_s, 0.0, COUNTED_PER_STEP) / self._sizes, 1.0)
        self._shares: dict[tuple[Answer | None, float], PeerShares] = {}

    def is_bad(self, hypothesis: Hypothesis) -> Bools:
        """bool[n], the requests of the comparison that speak for a hypothesis."""
        rows = self.comparison.rows
        if isinstance(hypothesis, MoreBad) and hypothesis.answer is not None:
            return np.asarray(rows.answer == np.uint8(hypothesis.answer))
        if isinstance(hypothesis, MoreBad):
            return self._is_in_tail(hypothesis.slower)
        return np.asarray(rows.faster[:, TIMES.index(hypothesis.slower)] > np.float32(SLOW_RANK) * rows.neighbours)

    def slow_requests(self) -> Indices:
        """The new requests that took clearly longer than nine in ten of the peers', by their place in the batch."""
        return np.asarray(self.comparison.source[self._is_in_tail(SLOW_TIMES) & self.comparison.is_new])

    def gains(self, hypothesis: Hypothesis, is_bad: Bools) -> Floats:
        """float64[steps], the log-likelihood ratio of the hypothesis against a healthy server."""
        comparison, steps = self.comparison, len(self._sizes)
        weight = self._duration_weight if hypothesis.kind.is_slowness else self._weight
        if isinstance(hypothesis, MoreBad):
            key = hypothesis.answer, hypothesis.slower
            rows, share = self._shares[key] = self._shares.get(key) or comparison.peer_shares(is_bad)
            tolerated = np.minimum(hypothesis.times * share + hypothesis.more, 1.0)
            nats = np.minimum(np.log1p(hypothesis.added * (1.0 - tolerated) / tolerated), LIMIT / NAT / BAD_MIN)
            bad = np.bincount(self._step_of[is_bad & comparison.is_new], minlength=steps)
            good = (self._tail_sizes if hypothesis.answer is None else self._sizes) - bad
            gains = np.bincount(self._step_of[rows], nats, steps) + good * math.log1p(-hypothesis.added)
            return np.asarray(weight * gains)
        rank = self._ranks_from + comparison.rows.faster[:, TIMES.index(hypothesis.slower)][self.steps.rows]
        return np.asarray(weight * np.bincount(self._new_steps, _rank_nats(hypothesis.power)[rank], steps))

    def describe(self, kind: FaultKind, is_bad: Bools, row: int, since_s: float, bad: int, total: int) -> Fault | None:
        """The fault at a row, beside the peers' requests of the same time; None if these went no better."""
        rows = self.comparison.rows
        own, peers = self.comparison.own_before(row), self.comparison.peers_of(row)
        own = own[rows.at_s[own] >= min(since_s, rows.at_s[row])]
        peers = peers[rows.at_s[peers] >= since_s]
        if not _is_worse(bad, total, int(is_bad[peers].sum()), len(peers)):
            return None
        route = _main_route(rows.route[own], is_bad[own])
        if route != ALL_ROUTES and (rows.route[peers] == route).any():
            own, peers = own[rows.route[own] == route], peers[rows.route[peers] == route]
        timed = own[is_bad[own]] if kind is FaultKind.SLOW_TAIL else own
        return Fault(
            int(rows.server[row]),
            kind,
            since_s,
            proven_s=float(rows.at_s[row]),
            until_s=float(rows.at_s[row]),
            share=float(is_bad[own].mean()),
            peers_share=float(is_bad[peers].mean()),
            took_ms=self._median_ms(timed),
            peers_ms=self._median_ms(peers),
            route=route,
        )

    def _is_in_tail(self, times: float) -> Bools:
        rows = self.comparison.rows
        faster = rows.faster[:, TIMES.index(times)]
        return np.asarray((faster >= np.float32(TAIL_RANK) * rows.neighbours) & self._has_tail_neighbours)

    def _median_ms(self, rows: Indices) -> float:
        ranked = rows[self.comparison.rows.neighbours[rows] > 0]
        return float(np.median(self.comparison.rows.took_ms[ranked])) if ranked.size else math.nan

    @cached_property
    def _new_steps(self) -> Indices:
        return self._step_of[self.steps.rows]

    @cached_property
    def _has_tail_neighbours(self) -> Bools:
        return self.comparison.rows.neighbours >= TAIL_NEIGHBOURS_MIN

    @cached_property
    def _tail_sizes(self) -> Floats:
        return np.bincount(self._new_steps, self._has_tail_neighbours[self.steps.rows]).astype(np.float64)

    @cached_property
    def _duration_weight(self) -> Floats:
        return np.asarray(self._weight * self.comparison.independence(self._lasts) ** QUEUE_POWER)

    @cached_property
    def _ranks_from(self) -> Indices:
        """Where the ranks of each new request begin in `_rank_nats`. One client's slow requests have no neighbours."""
        rows = self.comparison.rows
        slow, neighbours = np.flatnonzero(rows.faster[:, 0] > np.float32(SLOW_RANK) * rows.neighbours), rows.neighbours
        neighbours = neighbours.copy()
        neighbours[slow[self.comparison.are_of_one_client(slow)]] = 0
        return neighbours[self.steps.rows].astype(np.intp) * (NEIGHBOURS + 1)


@cache
def _rank_nats(power: float) -> Floats:
    """The log-likelihood ratio of each rank, flat by the number of neighbours and of faster ones; 0 without any."""
    places, faster = np.arange(1.0, NEIGHBOURS + 2)[:, None], np.arange(NEIGHBOURS + 1.0)
    ratio = places * (((faster + 1) / places) ** power - (faster / places) ** power)
    return np.asarray((np.log(OUTLIERS + (1.0 - OUTLIERS) * ratio) * (places > 1)).ravel())


def _is_worse(bad: int, total: int, peers_bad: int, peers_total: int) -> bool:
    """Whether a share of bad requests is clearly above the peers'."""
    if bad * peers_total <= SAME_TIME_TIMES * peers_bad * total:
        return False
    return bool(nats_between(*np.array([bad, total, peers_bad, peers_total], np.float64)) >= SAME_TIME_NATS)


def _main_route(route: Integers, is_bad: Bools) -> int:
    """The route with nearly all bad requests, unless it has most of all requests."""
    if not is_bad.any():
        return ALL_ROUTES
    routes, counts = np.unique(route[is_bad], return_counts=True)
    main = int(routes[counts.argmax()])
    is_main = counts.max() >= ROUTE_BAD_SHARE * counts.sum() and np.mean(route == main) <= ROUTE_SHARE_MAX
    return main if is_main and counts.max() > BAD_MIN else ALL_ROUTES
