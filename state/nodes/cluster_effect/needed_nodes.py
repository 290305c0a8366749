"""Decides when a QECS node may be isolated again, after its cluster has done worse without it.

Such a node is *spared*: protected from isolation. Fixed rules end that after a day, or if the node is still bad and:

- it has another fault than doing less work;
- it does far less work than before;
- the demand has stayed clearly below what the peers committed without it; or
- its return has not improved the KPI that was harmed.

The end of a demand peak alone is no reason, because the next one would repeat the harm.
"""

from collections.abc import Iterator

from metrics.cluster_work import ClusterWork
from metrics.observation import NodeId
from state.governor_inputs import Draft, NodeView
from state.journal.cluster_records import ClusterHarm
from state.nodes.cluster_effect.figures import (
    PERIOD_TICKS,
    PERIODS,
    RESPONSE_S,
    SAME_DEMAND,
    has_other_fault,
    latest_periods,
    worse_kpi,
)
from state.nodes.evidence.evidence import Evidence
from state.nodes.isolation import IsolationPolicy

NEEDED_S = 86_400.0  # the longest protection; by then the cluster may have other nodes
PEERS_LOAD_MAX = 0.85  # the peers have room if the demand is below this share of their commits without the node
FAR_LESS = 0.5  # a node does far less below this part of both its earlier commits and its earlier committed share


def no_longer_needed(
    draft: Draft, view: NodeView, evidence: Evidence, policy: IsolationPolicy
) -> Iterator[tuple[NodeId, str]]:
    """The spared nodes that may be isolated again, each with the reason."""
    for node, spared in sorted(draft.state.spared.items()):
        harm = spared.cluster_harm
        index = view.topology.index.get(node)
        if draft.now_s >= spared.until_s:
            yield node, "its cluster did worse without it a day ago"
            continue
        if harm is None or index is None or view.work is None:
            continue
        if not evidence.detector.confirmed()[index] or not view.active[index]:
            continue
        periods_s = PERIODS * PERIOD_TICKS * evidence.tick_s
        back_for_s = draft.now_s - (spared.back_s or spared.since_s)
        is_lasting = evidence.detector.nodes.bad[index] >= PERIODS * PERIOD_TICKS
        # A node is within this limit when it is isolated, and must not be isolated again as soon as it varies.
        if has_other_fault(view, view.work.window(PERIOD_TICKS), index, policy.gravity_critical):
            yield node, "it has another fault now than doing less work"
        elif back_for_s >= PERIOD_TICKS * evidence.tick_s and _does_far_less(view.work, index, harm):
            yield node, "it does far less work now"
        elif is_lasting and _has_room(view.work, harm):
            yield node, "the demand has fallen, so that the other nodes can do its work"
        elif back_for_s >= RESPONSE_S + periods_s and _is_no_better(view.work, harm):
            yield node, "its return has not helped the cluster"


def _does_far_less(work: ClusterWork, index: int, harm: ClusterHarm) -> bool:
    window = work.window(PERIOD_TICKS)
    has_fewer_commits = window.commits[:, index].mean() < FAR_LESS * harm.node_commits
    return bool(has_fewer_commits and 1.0 - window.lost_shares()[index] < FAR_LESS * (1.0 - harm.node_lost_share))


def _has_room(work: ClusterWork, harm: ClusterHarm) -> bool:
    periods = latest_periods(work)
    return bool(periods) and all(period.arrivals < PEERS_LOAD_MAX * harm.without_node.commits for period in periods)


def _is_no_better(work: ClusterWork, harm: ClusterHarm) -> bool:
    """Whether the harmed KPI is no better since the node's return, so that the isolation was not the cause.

    An overload needs no such proof, and has ended too soon for late KPIs to show how the cluster fared in it.
    """
    without_node = harm.without_node
    periods = latest_periods(work)
    has_more_demand = any(period.arrivals > (1.0 + SAME_DEMAND) * without_node.arrivals for period in periods)
    if harm.kpi is None or not periods or has_more_demand:
        return False
    return all(harm.kpi in period.kpis and not worse_kpi(without_node, than=period) for period in periods)
