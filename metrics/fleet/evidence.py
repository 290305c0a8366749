"""Compares the share of bad requests of each node with that of its peers, by one signal at a time.

The result is the excess of a node over its peers relative to the tolerated difference, limited by the evidence: 1 is
critical. Of a node's n requests in a window b were bad, so its share is p = b/n; that of its peers is p₀:

    effect   = (p − p₀) / worse_by
    evidence = nats / (10 + ln N), the log-likelihood ratio of two shares against a common one; N nodes in the group
    excess   = min(effect, evidence, b / bad_min)

The peers that count are the other nodes of the group whose share does not clearly exceed that of the best quarter by
more than `worse_by`. So bad nodes do not affect the reference, even if they are the majority, because the bad direction
is known. The likelihood ratio includes the uncertainty of p₀, which prevents false positives in groups of two and
three.

Faults that are over do not count. So a longer window counts only up to twice the effect that the next shorter one
shows, and not at all if fewer of its bad requests are recent than chance explains. A node without requests in the
shortest window has no evidence. A node does not look bad only because it got most of its requests while all nodes were
failing.

`bad` and `of` of a node must come from the same scrape. `peers.py` chooses the nodes to compare, and `routes.py` has
the counts for nodes that serve routes in different proportions.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import combinations
from typing import NamedTuple

import numpy as np

from metrics.findings import Check, Measured
from metrics.fleet import routes
from metrics.fleet.comparison import Basis, SignalComparison
from metrics.fleet.model import limit_nats, nats_between, over_nats
from metrics.fleet.statistics import TINY, best_quarter, group_sizes, has_requests, renumbered, sum_of_peers
from metrics.observation import Bools, ComparedCounts, Floats, Indices, PerNode, ProvenFaults, RequestCounts

CHANCE_DEVIATIONS = 2.0  # standard deviations by which a reference node's bad requests may exceed the tolerated ones
LONGER_MAX = 2.0  # cap of a longer window's excess, in multiples of the effect in the next shorter one
NEGLIGIBLE = 0.1  # excess too small to check whether it lasts, or to keep when a longer window shows less
OVER_NATS = 2.0  # evidence in the latest requests from which a fault in a longer window counts as over


def compare_counts(
    counts: RequestCounts,
    group: Indices,
    able: Bools,
    evidence_s: Floats,
    *,
    bad_min: PerNode,
    warm_s: Floats | None = None,
) -> SignalComparison:
    """Compare each node's share of bad requests with its peers'. Of all tests, the clearest result counts.

    Args:
        counts: the signal.
        group: intp[N], nodes with equal numbers are peers.
        able: bool[N], nodes that can be judged, and serve as peers.
        evidence_s: float64[N], the longest window that is valid for the node.
        bad_min: fewest bad requests in a window that can be critical.
        warm_s: float64[N], the longest window after the node's warm-up, in which few slow requests can be a fault.
    """
    result = _compare_windows(counts, group, able, evidence_s, bad_min)
    if counts.excess_max is not None:
        result = result._replace(excess=np.minimum(result.excess, counts.excess_max))
    if counts.proven is not None:
        proven = _by_sequential_tests(counts.proven, counts.routes, evidence_s, bad_min)
        # A quiet node may have too few requests for the windows, and one that holds on to them may get no new ones.
        stands_alone = counts.is_waiting or not counts.proven.needs_windows
        in_windows = np.where(able & stands_alone, np.nan_to_num(result.excess), result.excess)
        result = result.replaced(proven.excess > np.maximum(in_windows, 1.0), proven)
    if not counts.by_route:
        return result
    narrow = _compare_narrow_faults(counts, group, able, evidence_s if warm_s is None else warm_s, bad_min)
    return _with_narrow_faults(result, narrow)


def _by_sequential_tests(
    proven: ProvenFaults, routes: Mapping[int, str], evidence_s: Floats, bad_min: PerNode
) -> SignalComparison:
    """The result of the sequential tests, in the form of the others."""

    def basis(node: int) -> Basis:
        age_s = float(proven.age_s[node])
        if proven.counts is not None:
            counted = Basis.of_counts(Check.SEQUENTIAL, proven.counts, node, proven.counted, age_s)
            return counted._replace(route=routes.get(node, ""))
        own = Measured(float(proven.share[node]), bad=float(proven.bad[node]))
        return Basis(Check.SEQUENTIAL, own, Measured(float(proven.peers_share[node])), proven.counted, age_s)

    return SignalComparison(proven_excess(proven, evidence_s, bad_min), proven.share, proven.peers_share, basis)


class _NarrowComparison(NamedTuple):
    """The nodes of one service, compared by a fault of few requests."""

    nodes: Indices
    fault: routes.NarrowFault
    result: SignalComparison  # of these nodes only


def _compare_narrow_faults(
    counts: RequestCounts, group: Indices, able: Bools, evidence_s: Floats, bad_min: PerNode
) -> Iterator[_NarrowComparison]:
    """Compare the nodes of each service that is counted by route, once for each fault that one of them may have."""
    from_s = counts.windows_s[-1] if counts.warms_up else 0.0  # pauses also delay a few requests by a lot
    for by_route in counts.by_route:
        nodes = by_route.nodes
        worse_by = np.broadcast_to(counts.worse_by, len(group))[nodes]
        route_bad_min = routes.ROUTE_BAD_MIN * np.broadcast_to(bad_min, len(group))[nodes]
        for fault in routes.narrow_faults(counts, by_route, worse_by, route_bad_min):
            own_group = renumbered(group[nodes])
            result = _compare_windows(fault.counts, own_group, able[nodes], evidence_s[nodes], route_bad_min, from_s)
            yield _NarrowComparison(nodes, fault, result)


def _with_narrow_faults(result: SignalComparison, comparisons: Iterable[_NarrowComparison]) -> SignalComparison:
    """The result of all nodes, raised where a fault of few requests is clearer."""
    excess, own, peers = result.excess.copy(), result.own.copy(), result.peers.copy()
    clearest: dict[int, _NarrowComparison] = {}  # by node
    for comparison in comparisons:
        nodes, fault, narrow = comparison
        if fault.counts.warms_up:  # by the usual threshold, such a node may have no more slow requests than its peers
            is_bad = narrow.excess > np.maximum(excess[nodes], 1.0)
            own[nodes[is_bad]], peers[nodes[is_bad]] = narrow.own[is_bad], narrow.peers[is_bad]
        is_clearer = narrow.excess > np.fmax(excess[nodes], -np.inf)
        excess[nodes[is_clearer]] = narrow.excess[is_clearer]
        clearest |= dict.fromkeys(nodes[is_clearer].tolist(), comparison)

    def basis(node: int) -> Basis:
        if node not in clearest:
            return result.basis(node)
        nodes, fault, narrow = clearest[node]
        return narrow.basis(int(np.argmax(nodes == node)))._replace(test=fault.test, route=fault.route)

    return SignalComparison(excess, own, peers, basis)


def proven_excess(proven: ProvenFaults, evidence_s: Floats, bad_min: PerNode) -> Floats:
    """float64[N], the excess of the faults that began within the nodes' evidence, limited by their bad requests."""
    return np.asarray(np.minimum(proven.excess, (proven.bad + 0.5) / bad_min) * (proven.age_s <= evidence_s))


def _compare_windows(
    counts: RequestCounts, group: Indices, able: Bools, evidence_s: Floats, bad_min: PerNode, from_s: float = 0.0
) -> SignalComparison:
    """Compare the nodes by all of their requests, window by window; windows shorter than `from_s` show no fault."""
    chance = limit_nats(group_sizes(group))
    worse_by = np.broadcast_to(counts.worse_by, len(group))
    has_evidence = able & (evidence_s >= np.array(counts.windows_s)[:, None]) & has_requests(counts.bad, counts.of)
    by_route = _expected_by_route(counts, group, has_evidence, worse_by) if counts.by_route else None

    excess, own, peers = np.full((3, len(group)), np.nan)
    decisive = np.zeros(len(group), np.intp)  # the index of the window that each node's result is from
    usable, windows = able, list[_Window]()
    for number, window_s in enumerate(counts.windows_s):
        usable = usable & has_evidence[number]
        has_peers, window = _with_peers(counts.bad[number], counts.of[number], group, usable, worse_by)
        usable &= has_peers
        if by_route is not None:
            window = window.by_route(by_route, number)
        in_window = np.minimum(_excess(window, chance), window.bad / bad_min)
        if window_s < from_s:
            in_window *= 0.0  # which keeps NaN
        if windows and (worse := np.flatnonzero(usable & (in_window > np.fmax(excess, NEGLIGIBLE)))).size:
            shorter = [previous.of_nodes(worse) for previous in windows]
            in_window[worse] = _confirmed_excess(in_window[worse], window.of_nodes(worse), shorter)
        windows.append(window)
        # For a healthy node the longest window is reported, because it has the most requests.
        decides = usable & ~((in_window < excess) & (excess > NEGLIGIBLE))
        np.copyto(excess, in_window, where=decides)
        np.divide(window.bad, window.total, out=own, where=decides)
        np.divide(window.peers_bad, window.peers_total, out=peers, where=decides)
        decisive[decides] = number

    def basis(node: int) -> Basis:
        number = int(decisive[node])
        test = Check.WINDOW if by_route is None or np.isnan(by_route.bad[number, node]) else Check.ROUTES
        return Basis.of_counts(test, windows[number].counts, node, counts.counted, counts.windows_s[number])

    return SignalComparison(excess, own, peers, basis)


def _expected_by_route(counts: RequestCounts, group: Indices, has_evidence: Bools, worse_by: Floats) -> ComparedCounts:
    """The result of `routes.expected` for all nodes, float64[W, N] each; NaN for those without routes."""
    expected = np.full((len(ComparedCounts._fields), *counts.of.shape), np.nan)
    for by_route in counts.by_route:
        nodes = by_route.nodes
        expected[:, :, nodes] = routes.expected(by_route, group[nodes], has_evidence[:, nodes], worse_by[nodes])
    return ComparedCounts(*expected)


class _Window(NamedTuple):
    """Requests in one window, float64[N] each: bad ones and all, of the node and of its peers; the tolerated excess."""

    bad: Floats
    total: Floats
    peers_bad: Floats
    peers_total: Floats
    worse_by: Floats

    @property
    def counts(self) -> ComparedCounts:
        """The requests alone."""
        return ComparedCounts(self.bad, self.total, self.peers_bad, self.peers_total)

    def of_nodes(self, at: Indices) -> _Window:
        """The requests of the nodes at these indices."""
        return _Window(*(values[at] for values in self))

    def by_route(self, expected: ComparedCounts, number: int) -> _Window:
        """The same with the `expected` requests of the window at this index, for the nodes that have them."""
        pairs = zip(self.counts, expected, strict=True)
        return _Window._make(
            [*(np.where(np.isnan(new[number]), old, new[number]) for old, new in pairs), self.worse_by]
        )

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
    peers_bad, peers_total = sum_of_peers(bad, reference, group), sum_of_peers(total, reference, group)
    if not peers_total.all():
        without_reference, all_nodes = peers_total == 0.0, np.ones_like(reference)
        for peer_values, values in ((peers_bad, bad), (peers_total, total)):
            peer_values[without_reference] = sum_of_peers(values, all_nodes, group)[without_reference]
    return peers_total > 0.0, _Window(bad, total, peers_bad, peers_total + TINY, worse_by)


def _excess(window: _Window, chance: Floats) -> Floats:
    """float64[N], the smaller of effect and evidence in a window, 0 for nodes that are no worse than their peers.

    One bad and one good request are added to the peers' (Laplace smoothing): few requests without errors do not prove
    that errors are impossible.
    """
    window = window._replace(peers_bad=window.peers_bad + 1.0, peers_total=window.peers_total + 2.0)
    effect = window.effect()
    at = np.flatnonzero(effect > 0.0)
    excess = np.zeros_like(effect)
    excess[at] = np.minimum(effect[at], nats_between(*window.of_nodes(at).counts) / chance[at])
    return excess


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
    latest = np.minimum(recent.bad, longer.bad)
    earlier = np.maximum(longer.total - recent.total, longer.bad - latest)
    return over_nats(latest, longer.bad, recent.total / (recent.total + earlier)) > OVER_NATS


def _effect_at_same_times(windows: Sequence[_Window]) -> Floats:
    """float64[n], the effect in the longest window if the peers' requests had come when the node's did.

    A node that has just begun to get more requests has most of them in the latest seconds. If all nodes begin to fail
    then, its share of bad requests rises first, although it is no worse than the others.
    """
    longest = windows[-1]
    usual = longest.peers_bad / longest.peers_total
    expected, previous = np.zeros_like(usual), np.zeros((4, len(usual)))
    for window in windows:
        counts = np.array(window.counts)
        _, total, peers_bad, peers_total = np.maximum(counts - previous, 0.0)
        share = np.where(peers_total >= 1.0, np.minimum(peers_bad / np.maximum(peers_total, 1.0), 1.0), usual)
        expected, previous = expected + total * share, counts
    return np.asarray((longest.bad - expected) / longest.total / longest.worse_by)
