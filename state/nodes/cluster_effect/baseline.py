"""Measures a QECS cluster and one of its nodes just before that node is isolated, for a later before/after comparison.

The figures are means over the ticks since the node's fault began. That change point is estimated by maximum likelihood
for a shift of a normal mean: it maximises the node's lost work in the last n ticks, divided by √n. *Lost work* is the
transactions that arrive and are not committed.
"""

from dataclasses import asdict

import numpy as np

from metrics.cluster_work import ClusterWork, WorkWindow
from state.governor_inputs import Draft, NodeView
from state.journal.baseline_records import Baseline, Load
from state.journal.cluster_records import ClusterBaseline, ClusterFigures
from state.journal.records import POLICY
from state.machine import event_fields as ev
from state.nodes.cluster_effect.figures import PERIOD_TICKS, figures_of, has_other_fault
from state.nodes.isolation import IsolationPolicy

WORK = "work"  # the signal of a cluster's verdicts in the journal
FAULT_TICKS_MIN = 3  # the fewest ticks that are averaged
USEFUL_SHARE = 0.05  # a node that commits less than this share of its arrivals counts as doing no work


def figures_to_judge(draft: Draft, view: NodeView, index: int, policy: IsolationPolicy) -> ev.FiguresBefore:
    """The fields to journal with the isolation of the node at this index; empty unless it is one of a QECS cluster."""
    if view.work is None or not policy.judges_cluster:
        return {}
    window = _since_fault(view.work, index)
    arrivals = window.arrivals.mean(axis=0)
    lost_shares = window.lost_shares()
    peers = view.active & ~view.among([view.topology.nodes[index]])
    latest = figures_of(window.ticks)
    does_work = arrivals[index] > 0.0 and lost_shares[index] <= 1.0 - USEFUL_SHARE
    baseline = Baseline(
        at_s=draft.now_s,
        server=Load(float(arrivals[index]), float(lost_shares[index])),
        usual_rate=float(arrivals[index]),
        peers=Load(float(arrivals[peers].mean()), float(lost_shares[peers].mean())) if peers.any() else None,
        peer_count=int(np.count_nonzero(peers)),
        of_cluster=ClusterBaseline(
            latest=latest,
            first=_before_first_isolation(draft) or latest,
            usual_lost_share=view.work.usual_lost_share,
            only_does_less=bool(does_work) and not has_other_fault(view, window, index, policy.readmit_gravity),
            trials=draft.state.trials,
        ),
    )
    return {"baseline": asdict(baseline), "signals": [WORK]}


def _since_fault(work: ClusterWork, index: int) -> WorkWindow:
    """The ticks since the estimated start of the node's fault. Earlier ones would understate a new fault."""
    window = work.window(PERIOD_TICKS)
    losses = np.cumsum((window.arrivals[:, index] - window.commits[:, index])[::-1])
    clearest = int(np.argmax(losses / np.sqrt(np.arange(1, len(losses) + 1)))) + 1
    return work.window(max(clearest, FAULT_TICKS_MIN))


def _before_first_isolation(draft: Draft) -> ClusterFigures | None:
    """The cluster before the earliest isolation that IACE could still undo; None without one.

    Each of several isolations may do a little harm, and the harm of one may show only during the next. A node that
    stays out in any case does not count, or the cluster would be compared with the day on which that node failed.
    """
    baselines = [
        record.baseline
        for record in draft.state.nodes.values()
        if record.by == POLICY and record.baseline and record.baseline.of_cluster
        if record.baseline.of_cluster.only_does_less
    ]
    earliest = min(baselines, key=lambda baseline: baseline.at_s, default=None)
    return earliest.of_cluster.first if earliest and earliest.of_cluster else None
