"""Compares the share of bad requests of each node with that of its peers, by one signal at a time.

The method is a one-sided likelihood-ratio test of two proportions (G-test) in each sliding window, with a Bonferroni
correction and a minimum effect size. The result is the node's *excess*, of which 1 is critical. If b of its n requests
were bad, its share is p = b/n. The share of its peers is p₀, and `worse_by` is the tolerated difference:

    effect   = (p − p₀) / worse_by
    evidence = nats / (10 + ln N), the log-likelihood ratio of two shares against a common one; N nodes in the group
    excess   = min(effect, evidence, b / bad_min)

The peers that count are the other nodes of the group whose share does not clearly exceed the lower quartile by
more than `worse_by`. So bad nodes do not affect the reference, even if they are the majority, because the bad direction
is known. The likelihood ratio includes the uncertainty of p₀, which prevents false positives in groups of two and
three.

A longer window counts only up to twice the effect that the next shorter one shows, so a fault that is over soon fades.
A node without requests in the shortest window has no evidence.

This test ignores routes and a server's history. So a source caps its result at `RequestCounts.excess_max`, and adds the
faults that the detector's sequential tests have proven. `bad` and `of` of a node must come from the same scrape.
"""

from collections.abc import Mapping

import numpy as np

from metrics.findings import Check, Measured
from metrics.fleet.comparison import Basis, SignalComparison
from metrics.fleet.coverage import valid_counts
from metrics.fleet.detector.proofs import limited_excess
from metrics.fleet.model import limit_nats, nats_between
from metrics.fleet.statistics import TINY, best_quarter, group_sizes, sum_of_others
from metrics.observation import Bools, ComparedCounts, Floats, Indices, PerNode, ProvenFaults, RequestCounts
from metrics.small_arrays import has_any

CHANCE_DEVIATIONS = 2.0  # standard deviations by which a reference node's bad requests may exceed the tolerated ones
LONGER_MAX = 2.0  # cap of a longer window's excess, in multiples of the effect in the next shorter one
EXCESS_MIN = 0.1  # excess too small to check whether it lasts, or to keep when a longer window shows less


def compare_counts(
    counts: RequestCounts,
    group: Indices,
    eligible: Bools,
    evidence_s: Floats,
    *,
    bad_min: PerNode,
) -> SignalComparison:
    """Compare each node's share of bad requests with its peers'. A proven fault counts if it is clearer.

    Args:
        counts: the signal.
        group: intp[N], nodes with equal numbers are peers.
        eligible: bool[N], nodes that can be judged, and serve as peers.
        evidence_s: float64[N], the longest window that is valid for the node.
        bad_min: fewest bad requests in a window that can be critical.
    """
    compare = _compare_windows if has_any(valid_counts(counts).bad) else _compare_without_bad
    result = compare(counts, group, eligible, evidence_s, bad_min)
    if counts.excess_max is not None:
        result = result._replace(excess=np.minimum(result.excess, counts.excess_max))
    if counts.proven is not None:
        proven = _by_sequential_tests(counts.proven, counts.routes, evidence_s, bad_min)
        # A quiet node may have too few requests for the windows, and one that holds on to them may get no new ones.
        stands_alone = counts.is_waiting or not counts.proven.needs_windows
        in_windows = np.where(eligible & stands_alone, np.nan_to_num(result.excess), result.excess)
        result = result.replaced(proven.excess > np.maximum(in_windows, 1.0), proven)
    return result


def _by_sequential_tests(
    proven: ProvenFaults, routes: Mapping[int, str], evidence_s: Floats, bad_min: PerNode
) -> SignalComparison:
    """Convert the faults that the detector has proven to a `SignalComparison`."""

    def basis(node: int) -> Basis:
        age_s = float(proven.age_s[node])
        if proven.counts is not None:
            count_basis = Basis.of_counts(Check.SEQUENTIAL, proven.counts, node, proven.counted, age_s)
            return count_basis._replace(route=routes.get(node, ""))
        measurement = Measured(float(proven.share[node]), bad=float(proven.bad[node]))
        return Basis(Check.SEQUENTIAL, measurement, Measured(float(proven.peers_share[node])), proven.counted, age_s)

    return SignalComparison(proven_excess(proven, evidence_s, bad_min), proven.share, proven.peers_share, basis)


def proven_excess(proven: ProvenFaults, evidence_s: Floats, bad_min: PerNode) -> Floats:
    """float64[N], the excess of the faults that began within the nodes' evidence, limited by their bad requests."""
    return np.asarray(limited_excess(proven.excess, proven.bad, bad_min) * (proven.age_s <= evidence_s))


def _compare_without_bad(
    counts: RequestCounts, group: Indices, eligible: Bools, evidence_s: Floats, bad_min: PerNode
) -> SignalComparison:
    """Return the result of `_compare_windows` for a signal without a bad request: 0 for each node with evidence."""
    has_evidence = eligible & (evidence_s >= counts.windows_s[0]) & valid_counts(counts).has_requests[0]
    has_peer = np.bincount(group, has_evidence)[group] > 1.0
    zeros = np.where(has_evidence & has_peer, 0.0, np.nan)
    in_full: SignalComparison | None = None

    def basis(node: int) -> Basis:
        nonlocal in_full
        in_full = in_full or _compare_windows(counts, group, eligible, evidence_s, bad_min)
        return in_full.basis(node)

    return SignalComparison(zeros, zeros, zeros, basis)


def _compare_windows(
    counts: RequestCounts, group: Indices, eligible: Bools, evidence_s: Floats, bad_min: PerNode
) -> SignalComparison:
    """Compare the nodes by all of their requests, in each window."""
    has_evidence = eligible & (evidence_s >= np.array(counts.windows_s)[:, None]) & valid_counts(counts).has_requests
    usable, windows = _with_peers(counts, group, np.logical_and.accumulate(has_evidence))
    by_window = np.minimum(_excess(windows, group, counts.worse_by), windows.bad / bad_min)
    shares = windows.bad / windows.total
    peers_shares = windows.peers_bad / windows.peers_total
    longer_max = LONGER_MAX * ((shares - peers_shares) / counts.worse_by)

    excess = np.where(usable[0], by_window[0], np.nan)
    decisive = np.zeros(len(group), np.intp)  # the index of the window that each node's result is from
    for number in range(1, len(counts.windows_s)):
        so_far = np.fmax(excess, EXCESS_MIN)
        limit = np.maximum(longer_max[number - 1], so_far)
        in_window = np.minimum(by_window[number], limit)
        # For a healthy node the longest window is reported, because it has the most requests.
        decides = usable[number] & ~((in_window < excess) & (excess > EXCESS_MIN))
        np.copyto(excess, in_window, where=decides)
        decisive[decides] = number
    nodes = np.arange(len(group))
    node_shares, peers = (np.where(usable[0], values[decisive, nodes], np.nan) for values in (shares, peers_shares))

    def basis(node: int) -> Basis:
        number = int(decisive[node])
        window = ComparedCounts(*(values[number] for values in windows))
        return Basis.of_counts(Check.WINDOW, window, node, counts.counted, counts.windows_s[number])

    return SignalComparison(excess, node_shares, peers, basis)


def _with_peers(counts: RequestCounts, group: Indices, usable: Bools) -> tuple[Bools, ComparedCounts]:
    """Which usable nodes have usable peers, bool[W, N], and the requests in all W windows, float64[W, N] each.

    A node none of whose peers qualifies as a reference is the best of its group, and is compared with all of them.
    Unusable nodes get placeholders.
    """
    total = np.where(usable, counts.of, 1.0)
    bad = np.minimum(np.fmax(counts.bad, 0.0), total) * usable  # a missing error series means no errors
    # Each window has its own groups. Unusable nodes form group 0, so that no node is compared with them.
    cell = (group * len(usable) + np.arange(1, len(usable) + 1)[:, None]) * usable
    is_reference = bad <= counts.worse_by * total + 1.0  # whatever the best quarter shows
    for number in np.flatnonzero(~is_reference.all(axis=1)):
        best = best_quarter(np.where(usable[number], bad[number] / total[number], np.nan), group)[group]
        tolerated = (best + counts.worse_by) * total[number]
        is_reference[number] = bad[number] <= tolerated + CHANCE_DEVIATIONS * np.sqrt(tolerated) + 1.0
    peers_bad = sum_of_others(bad * is_reference, cell)
    peers_total = sum_of_others(total * is_reference, cell)
    if has_any(without_reference := usable & (peers_total == 0.0)):
        for peer_values, values in ((peers_bad, bad), (peers_total, total)):
            peer_values[without_reference] = sum_of_others(values, cell)[without_reference]
    return usable & (peers_total > 0.0), ComparedCounts(bad, total, peers_bad, peers_total + TINY)


def _excess(windows: ComparedCounts, group: Indices, worse_by: PerNode) -> Floats:
    """float64[W, N], the smaller of effect and evidence in each window, 0 for nodes that are no worse than their peers.

    One bad and one good request are added to the peers' (Laplace smoothing): few requests without errors do not prove
    that errors are impossible.
    """
    excess = np.zeros(windows.bad.shape)
    if has_any(windows.bad):
        bad, total, peers_bad, peers_total = windows
        peers_bad = peers_bad + 1.0
        peers_total = peers_total + 2.0
        effect = (bad / total - peers_bad / peers_total) / worse_by
        at = np.flatnonzero(effect > 0.0)
        nats = nats_between(bad.take(at), total.take(at), peers_bad.take(at), peers_total.take(at))
        excess.put(at, np.minimum(effect.take(at), nats / limit_nats(group_sizes(group))[at % len(group)]))
    return excess
