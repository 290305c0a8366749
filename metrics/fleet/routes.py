"""Compares nodes that serve the same routes in different proportions, by indirect standardisation.

On route r the peers of a node had a share p_r of bad requests, and the node had n_r requests, so E = Σ n_r · p_r bad
ones were to be expected of it. Its own share of bad requests is then compared with E / n instead of its peers' share.

A route counts for a node if its peers had enough requests on it; a route that no other node serves cannot be
compared. Rare routes are combined. Nodes that look bad are no reference: the comparison starts from the best quarter,
and a few passes add the other healthy nodes.

A fault on one route may be a small part of all requests. So each route on which a node fails far more often than its
peers is compared on its own as well. A client that sends additional broken requests to one node proves no fault: only
failures in place of the good requests that the peers have on that route count.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from metrics.findings import Check
from metrics.fleet.statistics import (
    BEST_QUARTER,
    best_quarter,
    has_requests,
    renumbered,
    sum_of_others_along,
    sum_of_peers,
)
from metrics.observation import Bools, ComparedCounts, Floats, Indices, PerNode, RequestCounts, RouteCounts

PEER_REQUESTS_MIN = 5.0  # on a route, for it to count
PEER_PART_MIN = 0.1  # the same, as a part of the node's own requests on it
RARE = 40.0  # requests of all nodes on a route in the longest window, below which it joins the rare ones
PASSES = 3
MOST = 0.6  # of the unexpected bad requests must be on one route for it to be named
ROUTE_CHANCE_DEVIATIONS = 2.0
ROUTE_WORSE_BY = 0.2  # by how much a node's share of failures on a single route may exceed its peers', at least
ROUTE_BAD_MIN = 3.0  # fewest failures on a single route that can be critical, in multiples of `bad_min`
FAR_SLOWER_PART = 0.4  # of `worse_by` that is tolerated of requests that are far slower
SURPLUS_DEVIATIONS = 3.5  # by which a node's failures exceed the expected ones if one of its routes may fail
SLOW_ROUTE_RATE = 0.5  # additional slow requests a second from which one of a busy node's routes may be slow
_TINY_COUNT = 1e-12


def expected(counts: RouteCounts, group: NDArray[np.intp], able: Bools, worse_by: Floats) -> ComparedCounts:
    """Compute the expected requests of the nodes that are counted by route, float64[W, M] each.

    `bad` has a node's bad requests on the routes that count, and `total` all of its requests. `peers_total` is as many
    requests of its peers as their evidence is worth. All are NaN where no route can be compared.

    Args:
        counts: their requests.
        group: intp[M], nodes with equal numbers are peers.
        able: bool[W, M], which nodes serve as peers in each window.
        worse_by: float64[M], by how much a node may be worse than its peers.
    """
    rare = counts.of[-1].sum(axis=0) < RARE
    # All windows are computed at once: a row is a node in one window, and each window has its own groups.
    windows, nodes = able.shape
    total, bad, bad_of_peer = (
        _merged(part, rare).reshape(able.size, -1) for part in (counts.of, counts.bad, counts.bad_of_peer)
    )
    group = (renumbered(group) + nodes * np.arange(windows)[:, None]).ravel()
    able, worse_by = able.ravel(), np.tile(worse_by, windows)

    requests = np.maximum(total.sum(axis=1), 1.0)
    reference, group_of_able = able, np.where(able, group, group.max() + 1)
    for _ in range(PASSES):
        peers_total, peers_bad = sum_of_peers(total, reference, group), sum_of_peers(bad_of_peer, reference, group)
        comparable = peers_total >= np.maximum(PEER_REQUESTS_MIN, PEER_PART_MIN * total)
        own = np.where(comparable, bad, 0.0)
        usual = np.where(comparable, total * peers_bad / np.maximum(peers_total, 1.0), 0.0)
        surplus = (own - usual).sum(axis=1) / requests
        tolerated = best_quarter(surplus, group_of_able)[group_of_able] + worse_by
        deviation = ROUTE_CHANCE_DEVIATIONS * np.sqrt(own.sum(axis=1) + 1.0) / requests
        reference, previous = able & (surplus <= tolerated + deviation), reference
        if (reference == previous).all():
            break
    weight = np.where(comparable, total, 0.0)
    comparable_total = weight.sum(axis=1)
    variance = (weight**2 / np.maximum(peers_total, _TINY_COUNT)).sum(axis=1)
    worth = comparable_total**2 / np.maximum(variance, _TINY_COUNT)
    rows = np.array([own.sum(axis=1), requests, worth * usual.sum(axis=1) / requests, worth])
    return ComparedCounts(*np.where(comparable_total > 0.0, rows, np.nan).reshape(-1, windows, nodes))


class BadRoute(NamedTuple):
    """A route, with the shares of bad requests that a node and its peers have on it."""

    name: str
    share: float
    peers_share: float


def worst_route(counts: RouteCounts, node: int) -> BadRoute | None:
    """The route with most of a node's unexpected bad requests; None if they are spread over several routes."""
    if len(counts.routes) == 1 or node not in counts.nodes:
        return None
    own = counts.nodes == node
    total, bad = counts.of[-1, own][0], counts.bad[-1, own][0]
    peers_total = np.maximum(counts.of[-1, ~own].sum(axis=0), 1.0)
    surplus = np.maximum(bad - total * counts.bad_of_peer[-1, ~own].sum(axis=0) / peers_total, 0.0)
    worst = int(np.argmax(surplus))
    if surplus[worst] <= MOST * surplus.sum():
        return None
    peers_share = counts.bad[-1, ~own, worst].sum() / peers_total[worst]
    return BadRoute(counts.routes[worst], float(bad[worst] / total[worst]), float(peers_share))


def may_fail_on_a_route(counts: RequestCounts, group: Indices, able: Bools, bad_min: PerNode) -> Bools:
    """bool[N], which nodes have more bad requests than chance explains, however few of all requests these are."""
    usable = able & has_requests(counts.bad[-1], counts.of[-1])
    total = np.where(usable, counts.of[-1], 0.0)
    bad = np.where(usable, np.fmax(counts.bad[-1], 0.0), 0.0)
    usual = total * sum_of_peers(bad, usable, group) / np.maximum(sum_of_peers(total, usable, group), 1.0)
    slow_window_s = counts.windows_s[-1] if counts.warms_up else None
    return np.asarray(bad - usual >= route_surplus_min(usual, total, counts.worse_by, bad_min, slow_window_s))


def route_surplus_min(
    usual: Floats, total: Floats, worse_by: PerNode, bad_min: PerNode, slow_window_s: float | None
) -> Floats:
    """By how many bad requests a node must exceed the `usual` number, for one of its routes to be at fault.

    `slow_window_s` is the length of the window if slow requests are counted, and None for errors.
    """
    deviation = np.sqrt(usual * (1.0 - usual / np.maximum(total, 1.0)).clip(min=0.0) + 1.0)
    least = np.maximum(ROUTE_BAD_MIN * np.asarray(bad_min), SURPLUS_DEVIATIONS * deviation)
    if slow_window_s is not None:  # healthy servers differ in their share of slow requests
        of_a_route = np.maximum(usual, SLOW_ROUTE_RATE * slow_window_s)
        least = np.maximum(least, np.minimum(FAR_SLOWER_PART / 2.0 * worse_by * total, of_a_route))
    return np.asarray(least)


class NarrowFault(NamedTuple):
    """The counts that show a fault of few requests, and the test that they belong to."""

    counts: RequestCounts
    test: Check
    route: str = ""


def narrow_faults(
    counts: RequestCounts, routes: RouteCounts, worse_by: Floats, bad_min: Floats
) -> Iterator[NarrowFault]:
    """The signals for faults that affect few requests of the nodes in `routes`: far slower ones, or a single route."""
    counts = replace(counts, by_route=())
    for far_slower in routes.far_slower:
        bad, total = far_slower.bad.sum(axis=2), far_slower.of.sum(axis=2)
        tail = replace(counts, bad=bad, of=total, worse_by=FAR_SLOWER_PART * worse_by, by_route=(far_slower,))
        yield NarrowFault(tail, Check.FAR_SLOWER)
    for own in routes.far_slower if counts.warms_up else (routes,):
        for route, bad, total in _failing_routes(own, bad_min):
            on_route = replace(counts, bad=bad, of=total, worse_by=np.maximum(worse_by, ROUTE_WORSE_BY))
            yield NarrowFault(on_route, Check.ONE_ROUTE, route)


def _failing_routes(counts: RouteCounts, bad_min: Floats) -> Iterator[tuple[str, Floats, Floats]]:
    """Every route on which some node clearly has more bad requests, with the bad and all ones, float64[W, M] each.

    The bad requests that are usual on a route do not count, or a node would look worse for getting less of that route.
    """
    surplus = np.maximum(counts.bad - usual_on_routes(counts.bad_of_peer, counts.of), 0.0)
    others = sum_of_others_along(counts.of, axis=1)
    own_part = counts.of.sum(axis=2, keepdims=True) / np.maximum(others.sum(axis=2, keepdims=True), 1.0)
    good = counts.of - surplus
    bad = np.clip(others * own_part - good, 0.0, surplus)
    total = good + bad
    is_failing = (bad[-1] >= bad_min[:, None]) & (bad[-1] > ROUTE_WORSE_BY / 2 * total[-1])
    for route in np.flatnonzero(is_failing.any(axis=0)).tolist():
        yield counts.routes[route], bad[..., route], total[..., route]


def usual_on_routes(bad: Floats, total: Floats) -> Floats:
    """How many requests of each node would be bad at the best quarter of the nodes; all are float64[W, M, R]."""
    shares = np.sort(bad / np.maximum(total, 1.0), axis=1)
    return np.asarray(total * shares[:, [int(BEST_QUARTER * (total.shape[1] - 1))]])


def _merged(counts: Floats, rare: Bools) -> Floats:
    """The counts with the rare routes together in the last column."""
    return np.concatenate([counts[..., ~rare], counts[..., rare].sum(axis=-1, keepdims=True)], axis=-1)
