"""Compares nodes that do the same work by one signal at a time, and computes by how much each is worse than its peers.

The result is the excess of a node over its peers relative to the tolerated difference, limited by the evidence: 1 is
critical. Of a node's n requests in a window b were bad, so its share is p = b/n; that of its peers is p₀:

    effect   = (p − p₀) / worse_by
    evidence = nats / (10 + ln N), the log-likelihood ratio of two shares against a common one; N comparisons
    excess   = min(effect, evidence, b / bad_min)

The peers that count are the other nodes of the group whose share does not clearly exceed that of the best quarter by
more than `worse_by`. So bad nodes do not affect the reference, even if they are the majority, because the bad direction
is known. The likelihood ratio includes the uncertainty of p₀, which prevents false positives in groups of two and
three.

Faults that are over do not count. So a longer window counts only up to twice the effect that the next shorter one
shows, and not at all if fewer of its bad requests are recent than chance explains. A node without requests in the
shortest window has no evidence. A node does not look bad only because it got most of its requests while all nodes were
failing.

Assumptions: `bad` and `of` of a node come from the same scrape; most of a gauge's peers are healthy. `peers.py`
chooses the nodes to compare. Every function takes a fixed number of passes and sorts.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import combinations
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from metrics.gravity.node_comparison import NORMAL_MAD
from metrics.observation import (
    FleetSignals,
    Floats,
    GaugeValues,
    PerNode,
    ProvenFaults,
    RequestCounts,
    RouteCounts,
    Topology,
)

# Compares nodes that serve the same routes in different proportions, by indirect standardisation.
#
# On route r the peers of a node had a share p_r of bad requests, and the node had n_r requests, so E = Σ n_r · p_r bad
# ones were to be expected of it. Its own share of bad requests is then compared with E / n instead of its peers' share.
#
# A route counts for a node if its peers had enough requests on it; a route that no other node serves cannot be
# compared. Rare routes are combined. Nodes that look bad are no reference: the comparison starts from the best quarter,
# and a few passes add the other healthy nodes.
#
# A fault on one route may be a small part of all requests. So each route on which a node fails far more often than its
# peers is compared on its own as well. A client that sends additional broken requests to one node proves no fault: only
# failures in place of the good requests that the peers have on that route count.


Bools = NDArray[np.bool_]

PEER_REQUESTS_MIN = 5.0  # on a route, for it to count
PEER_PART_MIN = 0.1  # the same, as a part of the node's own requests on it
RARE = 40.0  # requests of all nodes on a route in the longest window, below which it joins the rare ones
PASSES = 3
BEST_QUARTER = 0.25
MOST = 0.6  # of the unexpected bad requests must be on one route for it to be named
ROUTE_CHANCE_DEVIATIONS = 2.0
ROUTE_WORSE_BY = 0.2  # by how much a node's share of failures on a single route may exceed its peers', at least
ROUTE_BAD_MIN = 3.0  # fewest failures on a single route that can be critical, in multiples of `bad_min`
FAR_SLOWER_PART = 0.4  # of `worse_by` that is tolerated of requests that are far slower
SURPLUS_DEVIATIONS = 3.5  # by which a node's failures exceed the expected ones if one of its routes may fail
SLOW_ROUTE_RATE = 0.5  # additional slow requests a second from which one of a busy node's routes may be slow
_TINY_COUNT = 1e-12


def expected(counts: RouteCounts, group: NDArray[np.intp], able: Bools, worse_by: Floats) -> Floats:
    """Compute the expected requests of the nodes that are counted by route, float64[4, W, M].

    Its rows are those of `_Window`: the bad requests of a node on the routes that count, and all of its requests; then
    the bad ones among as many requests of its peers as their evidence is worth, and that number. NaN where no route can
    be compared.

    Args:
        counts: their requests.
        group: intp[M], nodes with equal numbers are peers.
        able: bool[W, M], which nodes serve as peers in each window.
        worse_by: float64[M], by how much a node may be worse than its peers.
    """
    rare = counts.of[-1].sum(axis=0) < RARE
    total, bad, bad_of_peer = (_merged(part, rare) for part in (counts.of, counts.bad, counts.bad_of_peer))
    result = np.full((4, *total.shape[:2]), np.nan)
    for window in range(len(total)):
        requests = np.maximum(total[window].sum(axis=1), 1.0)
        reference, group_of_able = able[window], np.where(able[window], group, group.max() + 1)
        for _ in range(PASSES):
            peers_total = _sum_of_peers(total[window], reference, group)
            peers_bad = _sum_of_peers(bad_of_peer[window], reference, group)
            comparable = peers_total >= np.maximum(PEER_REQUESTS_MIN, PEER_PART_MIN * total[window])
            own = np.where(comparable, bad[window], 0.0)
            usual = np.where(comparable, total[window] * peers_bad / np.maximum(peers_total, 1.0), 0.0)
            surplus = (own - usual).sum(axis=1) / requests
            tolerated = np.nan_to_num(best_quarter(surplus, group_of_able))[group] + worse_by
            deviation = ROUTE_CHANCE_DEVIATIONS * np.sqrt(own.sum(axis=1) + 1.0) / requests
            reference, previous = able[window] & (surplus <= tolerated + deviation), reference
            if (reference == previous).all():
                break
        weight = np.where(comparable, total[window], 0.0)
        comparable_total = weight.sum(axis=1)
        worth = comparable_total**2 / np.maximum(
            (weight**2 / np.maximum(peers_total, _TINY_COUNT)).sum(axis=1), _TINY_COUNT
        )
        rows = np.array([own.sum(axis=1), requests, worth * usual.sum(axis=1) / requests, worth])
        result[:, window] = np.where(comparable_total > 0.0, rows, np.nan)
    return result


class BadRoute(NamedTuple):
    """A route, with the shares of bad requests that a node and its peers have on it."""

    name: str
    share: float
    peers_share: float


def worst_route(counts: RouteCounts, node: int) -> BadRoute | None:
    """The route with most of a node's unexpected bad requests; None if they are spread over several routes."""
    if node not in counts.nodes or len(counts.routes) == 1:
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
    usual = total * _sum_of_peers(bad, usable, group) / np.maximum(_sum_of_peers(total, usable, group), 1.0)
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


def _parts(counts: RequestCounts, routes: RouteCounts, worse_by: Floats, bad_min: Floats) -> Iterator[RequestCounts]:
    """The signals for faults that affect few requests of the nodes in `routes`: far slower ones, or a single route."""
    counts = replace(counts, by_route=())
    for far_slower in routes.far_slower:
        bad, total = far_slower.bad.sum(axis=2), far_slower.of.sum(axis=2)
        yield replace(counts, bad=bad, of=total, worse_by=FAR_SLOWER_PART * worse_by, by_route=(far_slower,))
    for own in routes.far_slower if counts.warms_up else (routes,):
        for bad, total in _failing_routes(own, bad_min):
            yield replace(counts, bad=bad, of=total, worse_by=np.maximum(worse_by, ROUTE_WORSE_BY))


def _failing_routes(counts: RouteCounts, bad_min: Floats) -> Iterator[tuple[Floats, Floats]]:
    """The bad and all requests, float64[W, M] each, on every route on which some node clearly has more bad ones.

    The bad requests that are usual on a route do not count, or a node would look worse for getting less of that route.
    """
    surplus = np.maximum(counts.bad - usual_on_routes(counts.bad_of_peer, counts.of), 0.0)
    others = np.maximum(counts.of.sum(axis=1, keepdims=True) - counts.of, 0.0)
    own_part = counts.of.sum(axis=2, keepdims=True) / np.maximum(others.sum(axis=2, keepdims=True), 1.0)
    good = counts.of - surplus
    bad = np.clip(others * own_part - good, 0.0, surplus)
    total = good + bad
    is_failing = (bad[-1] >= bad_min[:, None]) & (bad[-1] > ROUTE_WORSE_BY / 2 * total[-1])
    for route in np.flatnonzero(is_failing.any(axis=0)).tolist():
        yield bad[..., route], total[..., route]


def usual_on_routes(bad: Floats, total: Floats) -> Floats:
    """How many requests of each node would be bad at the best quarter of the nodes; all are float64[W, M, R]."""
    shares = np.sort(bad / np.maximum(total, 1.0), axis=1)
    return np.asarray(total * shares[:, [int(BEST_QUARTER * (total.shape[1] - 1))]])


def best_quarter(values: Floats, group: Indices) -> Floats:
    """float64[groups], the lower quartile of each group's values: bad nodes do not move it, even if they are most."""
    return group_quantile(values, group, BEST_QUARTER)


def group_quantile(values: Floats, group: NDArray[np.integer], share: float) -> Floats:
    """float64[groups], the value that this share of each group's known values does not exceed; NaN without any."""
    sizes = np.bincount(group)
    value_count = np.bincount(group[~np.isnan(values)], minlength=len(sizes))
    ordered = np.append(values[np.lexsort((values, group))], np.nan)  # unknown ones come last in each group
    at = np.cumsum(sizes) - sizes + (share * np.maximum(value_count - 1, 0)).astype(np.intp)
    return np.asarray(ordered[np.where(value_count > 0, at, -1)])


def _merged(counts: Floats, rare: Bools) -> Floats:
    """The counts with the rare routes together in the last column."""
    return np.concatenate([counts[..., ~rare], counts[..., rare].sum(axis=-1, keepdims=True)], axis=-1)


Indices = NDArray[np.intp]

NATS_MIN = 10.0  # evidence against chance that a single comparison needs: e⁻¹⁰ is 1 in 22,000
CHANCE_DEVIATIONS = 2.0  # standard deviations by which a reference node's bad requests may exceed the tolerated ones
LONGER_MAX = 2.0  # cap of a longer window's excess, in multiples of the effect in the next shorter one
NEGLIGIBLE = 0.1  # excess too small to check whether it lasts, or to keep when a longer window shows less
OVER_NATS = 2.0  # evidence in the latest requests from which a fault in a longer window counts as over
GAUGE_DEVIATIONS = 6.0  # tolerated in a gauge for a single comparison, in robust standard deviations of the peers
PRIOR_PEERS = 4.0  # shrinks the spread of few peers towards 0, so that the other limits apply
EXCESS_MAX = 1e6  # cap: gauges are unbounded, and an infinite excess would not count as evidence
RECENT_MIN = 3.0  # requests in the shortest window that a node gets on average, so that none of them is no chance
_TINY = 1e-300  # prevents division by 0 and the logarithm of 0


def has_requests(bad: Floats, total: Floats) -> Bools:
    """Where there were requests and both counts are valid. A missing count of bad requests (NaN) means none."""
    return np.asarray((total > 0.0) & (total < np.inf) & ~((bad < 0.0) | (bad == np.inf)))


def served(signals: FleetSignals, counts: RequestCounts, window: int | None = None) -> tuple[Floats, Floats]:
    """float64[N] each: bad and all requests of the nodes that serve, in the middle window or another one.

    Nodes without valid counts have 0.
    """
    window = counts.middle if window is None else window
    bad, total = counts.bad[window], counts.of[window]
    valid = signals.serving & has_requests(bad, total)
    return np.where(valid, np.fmin(np.fmax(bad, 0.0), total), 0.0), np.where(valid, total, 0.0)


def requested(signals: FleetSignals) -> Bools:
    """bool[K, N], which nodes had requests in the shortest window, for each signal that counts them."""
    has_data = [has_requests(counts.bad[0], counts.of[0]) for counts in signals.counts]
    return np.array(has_data, dtype=np.bool_).reshape(len(has_data), len(signals.serving))


def _has_few_requests(signals: FleetSignals) -> Bools:
    """bool[N], nodes that cannot look bad, even if all requests of the longest window fail; False without a count."""
    requests = [counts.of[-1] for counts in signals.counts if counts.above_ms is None]
    return np.asarray(np.fmax.reduce([np.full(len(signals.serving), np.nan), *requests]) < signals.bad_min)


def incomparable(signals: FleetSignals, topology: Topology) -> Bools:
    """bool[N], nodes of services with a single node, or with too few requests for any of them to look bad.

    No evidence is missing there. Where there is only one service, it is expected to be comparable.
    """
    service_of, services = topology.service_of, len(topology.services)
    is_busy = signals.serving & ~_has_few_requests(signals)
    has_peers = np.bincount(service_of, minlength=services) > 1
    return np.asarray(~(has_peers & (np.bincount(service_of, is_busy, services) > 0))[service_of] & (services > 1))


def idle_by_chance(signals: FleetSignals, topology: Topology) -> Bools:
    """bool[N], nodes that had requests in the longest window, but usually get too few for one in the shortest."""
    counts = next((counts for counts in signals.counts if counts.above_ms is None), None)
    if counts is None:
        return np.zeros(len(signals.serving), np.bool_)
    services = len(topology.services)
    requests = np.where(signals.serving, np.nan_to_num(counts.of[-1]), 0.0) * counts.windows_s[0] / counts.windows_s[-1]
    serving = np.bincount(topology.service_of[signals.serving], minlength=services)
    expected = np.bincount(topology.service_of, requests, services) / np.maximum(serving, 1)
    return np.asarray(np.isfinite(counts.of[0]) & (counts.of[-1] > 0.0) & (expected < RECENT_MIN)[topology.service_of])


def quiet(signals: FleetSignals) -> bool:
    """Whether no serving node gets `bad_min` requests in the longest window; False if their number is unknown."""
    serving = signals.admitted & signals.serving & ~signals.held
    return bool(serving.any() and _has_few_requests(signals)[serving].all())


def starved(signals: FleetSignals) -> Bools:
    """bool[N], nodes with a part of their requests only, and so few that they could not look bad if all were."""
    if signals.partly is None or not signals.counts:
        return np.zeros(len(signals.serving), np.bool_)
    most = np.zeros(len(signals.serving))
    for counts in signals.counts:
        for window_s, total in zip(counts.windows_s, counts.of, strict=True):
            most = np.fmax(most, np.where(signals.evidence_s >= window_s, total, 0.0))
    return np.asarray(signals.partly & (most <= signals.bad_min))


def evidence_min_s(signals: FleetSignals) -> float:
    """Seconds that a node must have run to be judged: the shortest window of every signal must lie within them.

    Signals that count periods of time do not matter, as a node can be judged without them.
    """
    return max((counts.windows_s[0] for counts in signals.counts if counts.above_ms is None), default=0.0)


def compare_counts(
    counts: RequestCounts,
    group: Indices,
    able: Bools,
    evidence_s: Floats,
    *,
    bad_min: PerNode,
    warm_s: Floats | None = None,
) -> Floats:
    """Compare each node's share of bad requests with its peers', in every window.

    Returns float64[3, N], NaN without evidence: by how much a node is worse than its peers, 0 or more, where 1 is
    critical; its share of bad requests in the window that this is from; and its peers' share in the same window.

    Args:
        counts: the signal.
        group: intp[N], nodes with equal numbers are peers.
        able: bool[N], nodes that can be judged, and serve as peers.
        evidence_s: float64[N], the longest window that is valid for the node.
        bad_min: fewest bad requests in a window that can be critical.
        warm_s: float64[N], the longest window after the node's warm-up, in which few slow requests can be a fault.
    """
    result = _compare_windows(counts, group, able, evidence_s, bad_min)
    if (proven := counts.proven) is not None:
        excess = proven_excess(proven, evidence_s, bad_min)
        result = np.where(excess > np.maximum(result[0], 1.0), (excess, proven.share, proven.peers_share), result)
    from_s = counts.windows_s[-1] if counts.warms_up else 0.0  # pauses also delay a few requests by a lot
    evidence_s = evidence_s if warm_s is None else warm_s
    for routes in counts.by_route:
        nodes = routes.nodes
        worse_by, least = (np.broadcast_to(limit, len(group))[nodes] for limit in (counts.worse_by, bad_min))
        for part in _parts(counts, routes, worse_by, ROUTE_BAD_MIN * least):
            own = _compare_windows(part, group[nodes], able[nodes], evidence_s[nodes], ROUTE_BAD_MIN * least, from_s)
            if counts.warms_up:  # by the usual threshold it may have no more slow requests than its peers
                result[1:, nodes] = np.where(own[0] > np.maximum(result[0, nodes], 1.0), own[1:], result[1:, nodes])
            result[0, nodes] = np.fmax(result[0, nodes], own[0])
    return result


def proven_excess(proven: ProvenFaults, evidence_s: Floats, bad_min: PerNode) -> Floats:
    """float64[N], the excess of the faults that began within the nodes' evidence, limited by their bad requests."""
    return np.asarray(np.minimum(proven.excess, (proven.bad + 0.5) / bad_min) * (proven.age_s <= evidence_s))


def _compare_windows(
    counts: RequestCounts, group: Indices, able: Bools, evidence_s: Floats, bad_min: PerNode, from_s: float = 0.0
) -> Floats:
    """The result of `compare_counts` by all requests together, in the windows of at least `from_s`."""
    result = np.full((3, len(group)), np.nan)
    chance = NATS_MIN + math.log(max(len(group), 1))
    worse_by = np.broadcast_to(counts.worse_by, len(group))
    usable, shorter = able, list[_Window]()
    by_route = np.full((4, *counts.of.shape), np.nan)
    has_evidence = able & (evidence_s >= np.array(counts.windows_s)[:, None]) & has_requests(counts.bad, counts.of)
    for routes in counts.by_route:
        nodes = routes.nodes
        by_route[:, :, nodes] = expected(routes, group[nodes], has_evidence[:, nodes], worse_by[nodes])
    for number, (window_s, bad, total) in enumerate(zip(counts.windows_s, counts.bad, counts.of, strict=True)):
        usable = usable & has_evidence[number]
        has_peers, window = _with_peers(bad, total, group, usable, worse_by)
        if counts.by_route:
            requests = np.where(np.isnan(by_route[:, number]), window[:4], by_route[:, number])
            window = _Window._make([*requests, worse_by])
        usable &= has_peers
        excess = np.minimum(_excess(window, chance), window.bad / bad_min) * (window_s >= from_s)
        if shorter and (at := np.flatnonzero(usable & (excess > np.fmax(result[0], NEGLIGIBLE)))).size:
            excess[at] = _confirmed_excess(
                excess[at], window.of_nodes(at), [previous.of_nodes(at) for previous in shorter]
            )
        shorter.append(window)
        # For a healthy node the longest window is reported, because it has the most requests.
        updated = usable & ~((excess < result[0]) & (result[0] > NEGLIGIBLE))
        latest = excess, window.bad / window.total, window.peers_bad / window.peers_total
        result = np.where(updated, latest, result)
    return result


def compare_gauge(gauge: GaugeValues, group: Indices, able: Bools, busy: Bools) -> Floats:
    """Compare each node's value with the median of the others that are busy; returns the same with both values.

    Args:
        gauge: the signal.
        group: intp[N], nodes with equal numbers are peers.
        able: bool[N], nodes that can be judged.
        busy: bool[N], those of them that serve as peers: the value of an idle node is no reference.
    """
    result = np.full((3, len(group)), np.nan)
    valid = able & np.isfinite(gauge.value)
    peers, compared = np.flatnonzero(valid & busy), np.flatnonzero(valid)
    sizes = np.bincount(group[peers], minlength=int(group.max(initial=-1)) + 1)
    peers = peers[np.lexsort((gauge.value[peers], group[peers]))]
    ordered, ordered_group = gauge.value[peers], group[peers]
    compared = compared[sizes[group[compared]] > busy[compared]]  # a node is not its own peer
    own, is_peer, own_group = gauge.value[compared], busy[compared], group[compared]
    count, start = sizes[own_group] - is_peer, (np.cumsum(sizes) - sizes)[own_group]
    low, high = start + (count - 1) // 2, start + count // 2
    # Without the node itself, every value above its own moves down by a place.
    median = (ordered[low + (is_peer & (own <= ordered[low]))] + ordered[high + (is_peer & (own <= ordered[high]))]) / 2
    deviation = _deviation(ordered, ordered_group, sizes)[own_group]
    tolerated = np.maximum(np.broadcast_to(gauge.worse_by, len(group))[compared], (gauge.times - 1.0) * median)
    chance = GAUGE_DEVIATIONS * (1.0 + math.log(max(len(group), 1)) / NATS_MIN)
    tolerated = np.maximum(np.maximum(tolerated, chance * deviation), _TINY)
    with np.errstate(over="ignore"):
        result[:, compared] = np.clip((own - median) / tolerated, 0.0, EXCESS_MAX), own, median
    return result


class _Window(NamedTuple):
    """Requests in one window, float64[N] each: bad ones and all, of the node and of its peers; the tolerated excess."""

    bad: Floats
    total: Floats
    peers_bad: Floats
    peers_total: Floats
    worse_by: Floats

    def of_nodes(self, at: Indices) -> _Window:
        """The requests of the nodes at these indices."""
        return _Window(*(values[at] for values in self))

    def effect(self) -> Floats:
        """Excess of the node's share of bad requests over its peers', relative to the tolerated difference."""
        return np.asarray((self.bad / self.total - self.peers_bad / self.peers_total) / self.worse_by)


def _with_peers(bad: Floats, total: Floats, group: Indices, usable: Bools, worse_by: Floats) -> tuple[Bools, _Window]:
    """Which nodes have usable peers, bool[N], and the requests of all nodes; unusable nodes get placeholders.

    A node none of whose peers qualifies as a reference is the best of its group, and is compared with all of them.
    """
    if not usable.all():  # the others form a group of their own, so that no node is compared with them
        group, total = np.where(usable, group, group.max() + 1), np.where(usable, total, 1.0)
    bad = np.minimum(np.fmax(bad, 0.0), total)  # where there are requests, a missing error series means no errors
    tolerated = (best_quarter(bad / total, group)[group] + worse_by) * total
    reference = (bad <= tolerated + CHANCE_DEVIATIONS * np.sqrt(tolerated) + 1.0).astype(np.float64)
    peers_bad, peers_total = _sum_of_peers(bad, reference, group), _sum_of_peers(total, reference, group)
    if not peers_total.all():
        without_reference, all_nodes = peers_total == 0.0, np.ones_like(reference)
        for peer_values, values in ((peers_bad, bad), (peers_total, total)):
            peer_values[without_reference] = _sum_of_peers(values, all_nodes, group)[without_reference]
    return peers_total > 0.0, _Window(bad, total, peers_bad, peers_total + _TINY, worse_by)


def sum_of_others(values: Floats, group: NDArray[np.integer]) -> Floats:
    """float64[N], the sum of the values of the other nodes in each one's group."""
    return np.asarray(np.maximum(np.bincount(group, values)[group] - values, 0.0))


def _sum_of_peers(values: Floats, included: Floats | Bools, group: Indices) -> Floats:
    """The sum of the values of the other nodes in the group that are included; float64[N] or float64[N, routes]."""
    values = (values.T * included).T
    if values.ndim == 1:
        return sum_of_others(values, group)
    sums = np.zeros((int(group.max(initial=0)) + 1, *values.shape[1:]))
    np.add.at(sums, group, values)
    return np.asarray(np.maximum(sums[group] - values, 0.0))


def _excess(window: _Window, chance: float) -> Floats:
    """float64[N], the smaller of effect and evidence in a window, 0 for nodes that are no worse than their peers.

    One bad and one good request are added to the peers' (Laplace smoothing): few requests without errors do not prove
    that errors are impossible.
    """
    window = window._replace(peers_bad=window.peers_bad + 1.0, peers_total=window.peers_total + 2.0)
    effect = window.effect()
    at = np.flatnonzero(effect > 0.0)
    excess = np.zeros_like(effect)
    excess[at] = np.minimum(effect[at], nats_between(*window.of_nodes(at)[:4]) / chance)
    return excess


def nats_between(bad: Floats, total: Floats, peers_bad: Floats, peers_total: Floats) -> Floats:
    """The log-likelihood ratio of two different shares of bad requests against a common one."""
    common = np.clip((bad + peers_bad) / (total + peers_total), _TINY_SHARE, 1.0 - _TINY_SHARE)
    nats = _likelihood(bad, total, common) + _likelihood(peers_bad, peers_total, common)
    return np.asarray(np.abs(nats))  # rounding may make it negative


def _confirmed_excess(excess: Floats, window: _Window, shorter: Sequence[_Window]) -> Floats:
    """float64[n], a window's excess as far as the shorter windows confirm it; 0 if they show that the fault is over.

    While a fault lasts, a node's bad requests are spread over the window like all its requests. Chernoff's bound gives
    the probability of so few recent ones, in every pair of windows. A fault whose recent effect still exceeds the
    tolerated one is not over.
    """
    excess = np.minimum(excess, LONGER_MAX * np.maximum(shorter[-1].effect(), 0.0))
    excess = np.minimum(excess, np.maximum(_effect_at_same_times([*shorter, window]), 0.0))
    for recent, longer in combinations([*shorter, window], 2):
        excess = excess * (~_is_over(recent, longer) | (recent.effect() >= 1.0))
    return excess


def _is_over(recent: _Window, longer: _Window) -> Bools:
    """bool[n], where fewer of the bad requests in the longer window are recent than chance explains."""
    latest, bad = np.minimum(recent.bad, longer.bad), longer.bad + _TINY
    earlier = np.maximum(longer.total - recent.total, longer.bad - latest)
    part, even = latest / bad, recent.total / (recent.total + earlier)
    nats = latest * np.log(part / even + _TINY)
    nats += (longer.bad - latest) * np.log((1.0 - part) / (1.0 - even + _TINY) + _TINY)
    return np.asarray((part < even) & (nats > OVER_NATS))


def _effect_at_same_times(windows: Sequence[_Window]) -> Floats:
    """float64[n], the effect in the longest window if the peers' requests had come when the node's did.

    A node that has just begun to get more requests has most of them in the latest seconds. If all nodes begin to fail
    then, its share of bad requests rises first, although it is no worse than the others.
    """
    longest = windows[-1]
    usual = longest.peers_bad / longest.peers_total
    expected, previous = np.zeros_like(usual), np.zeros((4, len(usual)))
    for window in windows:
        counts = np.array(window[:4])
        _, total, peers_bad, peers_total = np.maximum(counts - previous, 0.0)
        share = np.where(peers_total >= 1.0, np.minimum(peers_bad / np.maximum(peers_total, 1.0), 1.0), usual)
        expected, previous = expected + total * share, counts
    return np.asarray((longest.bad - expected) / longest.total / longest.worse_by)


def _likelihood(bad: Floats, total: Floats, common: Floats) -> Floats:
    """Log-likelihood ratio, in nats, of `bad` among `of` requests: under their own share against the common one."""
    good = np.maximum(total - bad, 0.0)
    worse = bad * np.log(bad / (total * common) + _TINY)
    return np.asarray(worse + good * np.log(good / (total * (1.0 - common)) + _TINY))


def _deviation(ordered: Floats, group: Indices, sizes: Indices) -> Floats:
    """float64[groups], the robust standard deviation of values that are ordered by group, then by size."""
    if not ordered.size:
        return np.zeros(len(sizes))
    start = np.cumsum(sizes) - sizes
    low, high = start + np.maximum(sizes - 1, 0) // 2, start + sizes // 2
    last = len(ordered) - 1  # an empty last group would point past the end
    low, high = np.minimum(low, last), np.minimum(high, last)
    distance = np.abs(ordered - ((ordered[low] + ordered[high]) / 2)[group])
    distance = distance[np.lexsort((distance, group))]
    return np.asarray(NORMAL_MAD * (distance[low] + distance[high]) / 2 * np.sqrt(sizes / (sizes + PRIOR_PEERS)))


# Finds failures that belong to a short fault that is over, such as a restart that no health check noticed.
#
# A server with such a fault is healthy again. Several faults within the longest window, or a lasting one, are a reason
# to isolate it.


FAULT_S = 5.0  # the longest short fault
SHORT_FAULT_OVER_NATS = 3.0  # evidence that it is over: e⁻³ is 1 in 20
_TINY_SHARE = 1e-9  # prevents division by 0 and the logarithm of 0


def ended_faults(at_s: Floats, failed: Floats, ended: Floats, tolerated: float) -> Floats:
    """float64[T, n], the failures of each server that were part of its only fault, where that was short and is over.

    Args:
        at_s: float64[T], the time at which each reading ends.
        failed: float64[T, n], the failed requests of each server between two readings.
        ended: float64[T, n], all requests that ended then.
        tolerated: the share of failures at other times that is no further fault.
    """
    rows, ended = np.arange(len(at_s))[:, None], np.maximum(ended, failed)
    sums = np.vstack([np.zeros(failed.shape[1]), np.cumsum(failed, axis=0)])
    within = sums[1:] - sums[np.searchsorted(at_s, at_s - FAULT_S, side="right")]
    last = np.argmax(within, axis=0)  # the reading with which the worst time of this length ends
    in_fault = (rows <= last) & (at_s[:, None] > at_s[last] - FAULT_S)
    in_fault &= rows >= np.argmax(in_fault & (failed > 0.0), axis=0)
    failures, requests = (np.sum(values, axis=0, where=in_fault) for values in (failed, ended))
    other_failures, other_requests = failed.sum(axis=0) - failures, ended.sum(axis=0) - requests
    # The fault may have ended during its last reading, which then has a smaller share of failures than those before.
    at_end = failed[last, np.arange(len(last))], ended[last, np.arange(len(last))]
    share = (failures - at_end[0]) / (requests - at_end[1] + 1.0)
    good = np.sum(ended - failed, axis=0, where=rows > last)
    nats = _fewer(*at_end, share) - good * np.log1p(-failures / (requests + 1.0))
    is_over = (nats > SHORT_FAULT_OVER_NATS) & (other_failures <= 1.0 + tolerated * other_requests)
    return np.where(in_fault & is_over, failed, 0.0)


def _fewer(failed: Floats, ended: Floats, share: Floats) -> Floats:
    """Evidence in nats that fewer requests failed than by this share; 0 where as many did."""
    own = failed / np.maximum(ended, 1.0)
    nats = failed * np.log((own + _TINY_SHARE) / (share + _TINY_SHARE)) + (ended - failed) * np.log(
        (1.0 - own + _TINY_SHARE) / (1.0 - share)
    )
    return np.where(own < share, nats, 0.0)
