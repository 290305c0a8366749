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

A longer window counts only up to twice the effect that the next shorter one shows, so a fault that is over soon fades.
A node without requests in the shortest window has no evidence.

Windows know no routes and no past. So a source limits their excess by `RequestCounts.excess_max`, and adds the faults
that the detector has proven. `bad` and `of` of a node must come from the same scrape.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from metrics.findings import Check, Measured
from metrics.fleet.comparison import Basis, SignalComparison
from metrics.fleet.model import limit_nats, nats_between
from metrics.fleet.statistics import TINY, best_quarter, group_sizes, has_requests, sum_of_others
from metrics.observation import Bools, ComparedCounts, Floats, Indices, PerNode, ProvenFaults, RequestCounts

CHANCE_DEVIATIONS = 2.0  # standard deviations by which a reference node's bad requests may exceed the tolerated ones
LONGER_MAX = 2.0  # cap of a longer window's excess, in multiples of the effect in the next shorter one
NEGLIGIBLE = 0.1  # excess too small to check whether it lasts, or to keep when a longer window shows less


def compare_counts(
    counts: RequestCounts,
    group: Indices,
    able: Bools,
    evidence_s: Floats,
    *,
    bad_min: PerNode,
) -> SignalComparison:
    """Compare each node's share of bad requests with its peers'. A proven fault counts if it is clearer.

    Args:
        counts: the signal.
        group: intp[N], nodes with equal numbers are peers.
        able: bool[N], nodes that can be judged, and serve as peers.
        evidence_s: float64[N], the longest window that is valid for the node.
        bad_min: fewest bad requests in a window that can be critical.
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
    return result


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


def proven_excess(proven: ProvenFaults, evidence_s: Floats, bad_min: PerNode) -> Floats:
    """float64[N], the excess of the faults that began within the nodes' evidence, limited by their bad requests."""
    return np.asarray(np.minimum(proven.excess, (proven.bad + 0.5) / bad_min) * (proven.age_s <= evidence_s))


def _compare_windows(
    counts: RequestCounts, group: Indices, able: Bools, evidence_s: Floats, bad_min: PerNode
) -> SignalComparison:
    """Compare the nodes by all of their requests, window by window."""
    chance = limit_nats(group_sizes(group))
    worse_by = np.broadcast_to(counts.worse_by, len(group))
    has_evidence = able & (evidence_s >= np.array(counts.windows_s)[:, None]) & has_requests(counts.bad, counts.of)

    excess, own, peers = np.full((3, len(group)), np.nan)
    decisive = np.zeros(len(group), np.intp)  # the index of the window that each node's result is from
    usable, windows = able, list[_Window]()
    for number in range(len(counts.windows_s)):
        usable = usable & has_evidence[number]
        has_peers, window = _with_peers(counts.bad[number], counts.of[number], group, usable, worse_by)
        usable &= has_peers
        in_window = np.minimum(_excess(window, chance), window.bad / bad_min)
        if windows:
            in_window = np.minimum(
                in_window, np.maximum(LONGER_MAX * windows[-1].effect(), np.fmax(excess, NEGLIGIBLE))
            )
        windows.append(window)
        # For a healthy node the longest window is reported, because it has the most requests.
        decides = usable & ~((in_window < excess) & (excess > NEGLIGIBLE))
        np.copyto(excess, in_window, where=decides)
        np.divide(window.bad, window.total, out=own, where=decides)
        np.divide(window.peers_bad, window.peers_total, out=peers, where=decides)
        decisive[decides] = number

    def basis(node: int) -> Basis:
        number = int(decisive[node])
        return Basis.of_counts(Check.WINDOW, windows[number].counts, node, counts.counted, counts.windows_s[number])

    return SignalComparison(excess, own, peers, basis)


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
    peers_bad, peers_total = sum_of_others(bad * reference, group), sum_of_others(total * reference, group)
    if not peers_total.all():
        without_reference = peers_total == 0.0
        for peer_values, values in ((peers_bad, bad), (peers_total, total)):
            peer_values[without_reference] = sum_of_others(values, group)[without_reference]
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
