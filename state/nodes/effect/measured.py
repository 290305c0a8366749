"""Measures a service during an isolation, as the plain figures that `verdict.py` compares with the baseline.

The figures are sums and shares of requests over sliding windows; the mean wait follows from Little's law. A *signal*
defines which requests are bad, such as errors or slow answers. An *account* counts the good and failed requests of a
service or server in a window. The *baseline* is the snapshot from before the isolation.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from metrics.figures import Account
from metrics.observation import Bools, Floats, NodeId
from state.governor_inputs import NodeView, ServicePart
from state.journal.baseline_records import Share, Symptom
from state.nodes.effect.losses import Losses

EFFECT_SHARE_MIN = 0.5  # fraction of an expected change that must be observed for it to count
UNCHANGED_SHARE_MIN = 0.7  # a server's requests or failures count as unchanged if this fraction of their rate remains
EFFECT_WINDOWS = 3  # number of windows after an action or a return in which a change is taken for its effect
GROWTH_MIN = 1.2  # growth of a node's requests, relative to healthy nodes, that shows that it has taken over requests
DEVIATIONS_MIN = 4.0  # Poisson standard deviations that this growth must reach, so that a few requests prove nothing


class NewBadPeer(NamedTuple):
    """A peer that has become bad by the same signal within a window of the isolation.

    Attributes:
        name: its name.
        bad_rate, good_rate: its requests a second in the shortest window.
        filled: the part of that window that lies after the isolation.
        present: the part of the time since the isolation in which it had these bad requests.
        counts_time: whether the signal counts slow seconds, all of which one client of this peer can spoil.
        growth: the factor by which its good answers should have changed since the baseline.
    """

    name: NodeId
    bad_rate: float
    good_rate: float
    filled: float = 1.0
    present: float = 1.0
    counts_time: bool = False
    growth: float = 1.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Measured:
    """An isolated server and its service now. Bad requests are counted by the signal of the baseline.

    Attributes:
        windows: the time since the first step, or since the sessions were moved, in windows.
        is_settled: whether the same servers have served for a whole window.
        is_first: whether the isolation has had no verdict yet.
        is_held: whether a repair keeps the server out, whatever the verdict.
        together: the symptoms of all isolations that the shares can judge now, the earliest first.
        total, at_healthy: the bad requests of the service, and those at healthy servers.
        account: that of the service; None if nothing counts failures.
        at_server: the tries at the server in the same window.
        remaining: the requests that have reached it in spite of the isolation; None without any.
        keeps_clients: whether the balancer sends each client to one server.
        is_own_fault: whether the fault is proven to be its own.
        explained: the failures at all servers that are bad or isolated.
        spread_rate: the bad requests a second that have been added to peers which still do their work.
        recovered_rate: the bad requests a second that have ended at peers which IACE has left alone.
        wait_s: the mean wait at the other servers; None if the source has no durations.
        new_bad_peers: the peers to which the bad requests may have moved.
        share_with_bad_peers: the latest share of bad requests if most peers became bad right after the step.
        losses: what users have lost in the shortest window, and in the middle one; empty unless a step is recent.
        at_failover: the latest account if most requests fail, although no user had met the server's errors; else None.
        counts_requests: whether the signal counts single requests, and not seconds.
    """

    windows: float
    is_settled: bool
    is_first: bool = True
    is_held: bool = False
    together: Sequence[Symptom]
    total: Share
    at_healthy: Share
    account: Account | None
    at_server: Account | None
    remaining: Account | None = None
    keeps_clients: bool = False
    is_own_fault: bool = False
    explained: float = 0.0
    spread_rate: float = 0.0
    recovered_rate: float = 0.0
    wait_s: float | None = None
    new_bad_peers: Sequence[NewBadPeer] = ()
    share_with_bad_peers: float | None = None
    losses: Sequence[Losses] = ()
    at_failover: Account | None = None
    counts_requests: bool = False


def bad_signals(view: NodeView, index: int, critical: float) -> list[str]:
    """The signals by which a node is far worse than its peers, the worst first, and gauges last."""
    parts = view.findings.parts(index)
    figures = [figure for figure in view.findings.figures(index) if parts.get(figure.signal, 0.0) > critical]
    return [figure.signal for figure in sorted(figures, key=lambda figure: (not figure.share, -parts[figure.signal]))]


def total_share(part: ServicePart, signal: str) -> Share:
    """The service's share of bad requests; without reduced nodes if the signal counts time, since theirs is as long."""
    findings = part.view.findings
    counts = findings.counts.named(signal)
    if counts is None or counts.counts_requests:
        total = findings.totals(part.index)[signal]
        return Share(total.share, total.requests)
    is_unreduced = part.of(~part.view.reduced)
    bad, periods = np.array([findings.requests(signal, window) for window in (counts.middle, -1)]).dot(is_unreduced).T
    # A few servers have too few seconds in the middle window to show that none is slow.
    return Share(float((bad / periods).max()), float(periods[1])) if periods[0] else Share(0.0, 0.0)


def healthy_share(part: ServicePart, signal: str, clean_below: float, before: Symptom | None = None) -> Share:
    """The share of bad requests of a service at nodes that are healthy by one signal.

    If several nodes are bad, some of them stay in service, because the budgets are used up or because they failed
    later. Their bad requests would hide the effect of an isolation, so they do not count. The exception is a node that
    has taken over bad requests from the isolated nodes: its share of all requests has grown since `before`.

    Nodes without evidence are left out, except the only node of a group that is still in service: it has no peers, and
    an isolation among two servers could never be judged otherwise.
    """
    view = part.view
    findings = view.findings
    bad, requests = findings.requests(signal)
    score = findings.signal_scores[:, findings.names.index(signal)]
    in_service = np.bincount(view.topology.cluster_of, view.active & ~view.reduced)[view.topology.cluster_of]
    has_data = part.of(np.isfinite(score) | (view.active & (in_service == 1))) & ~view.reduced
    is_healthy = has_data & ~(score > findings.limit(clean_below))
    if before is not None:
        earlier = _earlier_rates(view, before)[1] * window_s(view, signal)
        comparable = is_healthy & (earlier > 0.0)
        growth = requests[comparable].sum() / max(earlier[comparable].sum(), 1.0)
        expected = growth * earlier
        by_chance = DEVIATIONS_MIN * np.sqrt(requests + growth * expected)
        is_healthy |= (
            has_data & (expected > 0.0) & (requests >= np.maximum(GROWTH_MIN * expected, expected + by_chance))
        )
    return share_of(float(bad[is_healthy].sum()), float(requests[is_healthy].sum()))


def changes_at_peers(view: NodeView, peers: Bools, before: Symptom) -> tuple[float, float]:
    """Return `Measured.spread_rate` and `Measured.recovered_rate` of these peers.

    A peer that has lost half of its good answers has a fault of its own, so its bad requests have not spread to it.
    """
    if not peers.any():
        return 0.0, 0.0
    bad, requests = np.array(view.findings.requests(before.signal)) / window_s(view, before.signal)
    earlier_bad, _ = _earlier_rates(view, before)
    good = requests - bad
    is_working = peers & (good >= EFFECT_SHARE_MIN * good[peers].mean())
    added = bad - earlier_bad
    return float(np.maximum(added, 0.0)[is_working].sum()), -float(added[peers & (earlier_bad > 0.0)].sum())


def new_bad_peer(view: NodeView, index: int, before: Symptom, since_s: float) -> NewBadPeer | None:
    """Measure the peer at this index, `since_s` after an isolation; None if it has no bad requests now."""
    name = view.topology.nodes[index]
    signal = before.signal
    counts = view.findings.counts.named(signal)
    traits = view.findings.counts.traits
    bad, requests = (float(rates[index]) for rates in view.findings.latest_rates(signal))
    if counts is None or not bad:
        return None
    present_s = float(view.findings.requests(signal)[0][index]) / bad
    return NewBadPeer(
        name,
        bad_rate=bad,
        good_rate=requests - bad,
        filled=min(since_s / counts.windows_s[0], 1.0),
        present=present_s / since_s if since_s else 1.0,
        counts_time=bool(traits and name in traits.with_own_clients) and not counts.counts_requests,
        growth=_growth(view, index, before),
    )


def mean_wait_s(part: ServicePart, servers: Bools) -> float | None:
    """The mean wait of the latest requests at these servers and in the balancer, by Little's law; None if unknown."""
    counts = part.view.findings.counts
    traffic = counts.traffic
    if traffic is None:
        return None
    rates = (traffic.started + traffic.ended) / 2.0
    is_known = servers & np.isfinite(rates + traffic.open)
    rate = float(rates[is_known].sum())
    queued = 0.0 if counts.service_requests is None else np.nan_to_num(counts.service_requests.queued[part.index])
    return float(traffic.open[is_known].sum() + queued) / rate if rate else None


def unserved(account: Account) -> Share:
    """The share of new requests that fail or are overdue."""
    bad = account.ongoing + account.overdue
    return share_of(bad, account.good + bad)


def rejected(account: Account) -> Share:
    """The share of new requests that get an ordinary 4xx."""
    return share_of(account.rejected, unserved(account).requests)


def useful_answers(account: Account) -> float:
    """The answers that are neither failures nor rejections."""
    return account.good - account.rejected


def share_of(bad: float, requests: float) -> Share:
    """The share of so many bad requests."""
    return Share(bad / requests if requests else 0.0, requests)


def window_s(view: NodeView, signal: str) -> float:
    """The length of a signal's middle window; NaN for a gauge."""
    counts = view.findings.counts.named(signal)
    return math.nan if counts is None else counts.windows_s[counts.middle]


def _growth(view: NodeView, index: int, before: Symptom) -> float:
    """How the good answers of a peer's group have changed. A peer that keeps its clients need not share in a rise."""
    name = view.topology.nodes[index]
    is_peer = view.group_of(index) & view.active & ~view.reduced & ~view.among([name])
    typical = before.typical_peer
    if not is_peer.any() or typical is None or typical.latest_total <= typical.latest_bad:
        return 1.0
    bad, requests = view.findings.latest_rates(before.signal)
    growth = float(np.median((requests - bad)[is_peer])) / (typical.latest_total - typical.latest_bad)
    return min(growth, 1.0) if view.keeps_clients(name) else growth


def _earlier_rates(view: NodeView, before: Symptom) -> Floats:
    """float64[2, N], the bad and all requests a second of each peer in the baseline."""
    rates = np.zeros((2, len(view.active)))
    if typical := before.typical_peer:
        rates[:] = [[typical.bad], [typical.total]]
    for name, peer in before.peers.items():
        if name in view.topology.index:
            rates[:, view.topology.index[name]] = peer.bad, peer.total
    return rates
