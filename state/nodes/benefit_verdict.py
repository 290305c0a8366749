"""Judges which isolations have helped, by the fleet's share of bad requests before and after them.

If a node is the cause, the share falls to what it was without that node's requests. If the cause is shared, such as a
slow database, other nodes take over the bad requests, and the share does not change. An isolation has helped if the
share improved by at least half of the expected amount. It has not helped if all isolations together improved it by less
than half. Isolations overlap, so both the single and the common improvement are checked.

Bad requests also continue if other nodes are bad at the same time. So an isolation counts as ineffective only if the
healthy nodes have become worse: see `healthy_share`.

There is no verdict if chance explains the change, or if the isolated nodes contributed so little that normal variation
of the others hides it. A fault that ends on its own at the same time looks like an effective isolation, and a new fault
elsewhere like an ineffective one. The return of the node corrects that: if it is the cause, the share rises again.
"""

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from metrics.fleet.model import nats_between
from metrics.observation import Floats, NodeId
from state.governor_inputs import NodeView, ServicePart

ENOUGH = 0.5  # part of the expected improvement that counts as help
PART_MIN = 1 / 3  # part of the share that the isolated nodes must have had; the others vary by less within minutes
NATS_MIN = 10.0  # evidence against chance: e⁻¹⁰ is 1 in 22,000
CHANGE_NATS_MIN = 7.0  # the same if the earlier share is a sample too: 1 in 1,100
LIKELY_NATS_MIN = 3.0  # the same for evidence against a node, since a bad node in service does harm: 1 in 20
GROWTH_MIN = 1.2  # growth of a node's requests, relative to healthy nodes, that shows that it has taken over requests
DEVIATIONS_MIN = 4.0  # the same in standard deviations, so that a few requests prove nothing


class ExpectedEffect(NamedTuple):
    """The expected effect of isolating a node.

    Attributes:
        node: its name.
        before: the fleet's share of bad requests while it serves.
        without: the same without its requests, which is the share expected after its isolation.
    """

    node: str
    before: float
    without: float

    @property
    def expected(self) -> float:
        """The improvement if the node itself is the cause."""
        return max(0.0, self.before - self.without)


class Verdict(NamedTuple):
    """Whether an isolation has helped.

    Attributes:
        node: the isolated node.
        helped: whether the share has improved as expected; None if it has, but the account shows no gain.
        cause_gone_below: the share below which a shared cause counts as gone.
    """

    node: str
    helped: bool | None
    cause_gone_below: float


class Share(NamedTuple):
    """A share of bad requests.

    Attributes:
        share: of the requests; NaN without any.
        requests: number of requests.
        by_node: number of requests of each node, for those at healthy nodes.
    """

    share: float
    requests: float
    by_node: Mapping[NodeId, float]


def judge(
    effects: Sequence[ExpectedEffect], total: Share, healthy: Share | None = None, before: Share | None = None
) -> list[Verdict]:
    """Judge the isolations that can be judged.

    Args:
        effects: all that are not judged yet, the earliest first.
        total: the fleet's share of bad requests since then.
        healthy: the same at healthy nodes; None if all are healthy.
        before: the share at healthy nodes before the first isolation; None if unknown.
    """
    first = effects[0].before if effects else 0.0
    if not (first > 0 and total.requests > 0 and math.isfinite(total.share)):
        return []
    expected = min(first, sum(effect.expected for effect in effects))
    share, requests, _ = healthy or total
    if_effective = max(0.0, first - expected) if before is None else before.share
    ineffective = (
        expected >= PART_MIN * first
        and share - if_effective > ENOUGH * expected
        and beyond_chance(share, requests, expected=if_effective)
        and (before is None or _differ(before, healthy or total))
    )
    verdicts = []
    for effect in effects:
        helped = effect.before - total.share >= ENOUGH * effect.expected > 0
        significant = ineffective
        if helped:
            significant = beyond_chance(*total[:2], expected=effect.before, nats_min=LIKELY_NATS_MIN)
        if significant:
            verdicts.append(Verdict(effect.node, helped, total.share * (1 - ENOUGH * expected / first)))
    return verdicts


def _differ(first: Share, second: Share) -> bool:
    """Whether two shares differ by more than chance, of which either may be high or low by chance."""
    counts = (first.share * first.requests, first.requests, second.share * second.requests, second.requests)
    return bool(nats_between(*counts) >= CHANGE_NATS_MIN)


def is_cause(share_out: float, returned: ExpectedEffect, requests: float) -> bool:
    """Whether the share of bad requests after a node's return shows that it is the cause.

    Args:
        share_out: the fleet's share of bad requests while the node was isolated.
        returned: the shares since its return, with and without its requests.
        requests: number of requests since its return.
    """
    brought = returned.before - share_out
    if not brought >= ENOUGH * returned.expected > 0:
        return False
    return beyond_chance(returned.before, requests, expected=share_out, nats_min=LIKELY_NATS_MIN)


def beyond_chance(share: float, requests: float, *, expected: float, nats_min: float = NATS_MIN) -> bool:
    """Whether this share of bad requests is improbable if `expected` is the true one (Chernoff's bound)."""
    likely = (expected * requests + 1) / (requests + 2)  # a share of 0 in a sample does not prove that it is 0
    nats = sum(p * math.log(p / q) for p, q in ((share, likely), (1 - share, 1 - likely)) if p > 0)
    return requests * nats >= nats_min


def healthy_share(part: ServicePart, signal: str, clean_below: float, before: Share | None = None) -> Share:
    """The share of bad requests of a service at nodes that are healthy by one signal.

    If several nodes are bad, some of them stay in service, because the budgets are used up or because they failed
    later. Their bad requests would hide the effect of an isolation, so they do not count. The exception is a node that
    has taken over bad requests from the isolated nodes: its share of all requests has grown.

    Nodes without evidence are left out, except the only node of a group that is still in service: it has no peers, and
    an isolation among two servers could never be judged otherwise.

    Args:
        part: the service in this tick.
        signal: its name.
        clean_below: value up to which a node counts as healthy.
        before: the same at an earlier time, to detect nodes that have taken over requests since; None if unknown.
    """
    findings, nodes = part.view.findings, part.view.topology.nodes
    bad, requests = findings.requests(signal)
    if part.members is not None:
        bad, requests = bad * part.members, requests * part.members
    score, cluster_of = findings.signal_scores[:, findings.names.index(signal)], part.view.topology.cluster_of
    in_service = np.bincount(cluster_of, part.view.active & ~part.view.reduced)[cluster_of]
    has_data = np.isfinite(score) | (part.view.active & (in_service == 1))
    unhealthy = ~has_data | (score > findings.limit(clean_below))
    if before is not None:
        earlier = np.array([before.by_node.get(node, 0.0) for node in nodes])
        comparable = ~unhealthy & (earlier > 0.0)
        growth = requests[comparable].sum() / max(earlier[comparable].sum(), 1.0)
        expected_requests = growth * earlier
        deviation = np.sqrt(requests + growth * expected_requests)
        unhealthy &= (
            ~has_data
            | (requests < GROWTH_MIN * expected_requests)
            | (requests - expected_requests < DEVIATIONS_MIN * deviation)
            | (expected_requests == 0.0)
        )
    unhealthy |= part.view.reduced
    total = float(requests[~unhealthy].sum())
    share = float(bad[~unhealthy].sum()) / total if total else math.nan
    return Share(share, total, by_node(part.view, requests))


def by_node(view: NodeView, values: Floats) -> dict[NodeId, float]:
    """The values other than 0, by the names of the nodes."""
    return {view.topology.nodes[index]: float(values[index]) for index in np.flatnonzero(values)}
