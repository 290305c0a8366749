"""Gives a suspect QECS node a grace period if it may only be late with its work.

Without phase measurements, a node that commits late or in batches looks at first like one that has stalled. Only time
tells them apart, since the late one catches up. The rule is a heuristic: a node with gaps or batches in its commits,
and no other fault, gets `LATE_MAX_S`. One with gaps alone gets no time if the cluster's KPIs already show harm. One
that keeps up with its peers again is not confirmed at all.
"""

import numpy as np

from metrics.cluster_work import WorkWindow
from metrics.observation import Bools, Floats
from state.governor_inputs import NodeView
from state.nodes.cluster_effect.figures import PERIOD_TICKS, figures_of, has_other_fault, worse_kpi

LATE_MAX_S = 30.0  # how long a node may look bad before its work counts as lost
LATEST_TICKS = 5  # the ticks that show the present state
KEEPS_UP_SHARE = 0.8  # a node keeps up if its committed share of arrivals is at least this part of the median one
BATCH_TICKS = 2.0  # a node commits in batches if it has done the work of more ticks at once


def late_for_s(view: NodeView, suspects: Bools, gravity_max: float) -> Floats:
    """Return float64[N], for how long each of the suspects must look bad to be confirmed."""
    waits_s = np.zeros(len(suspects))
    work = view.work
    if work is None or np.isfinite(work.participation).any():
        return waits_s
    window = WorkWindow(work.ticks)
    latest = work.window(LATEST_TICKS)
    has_gap = ((window.commits == 0.0) & (window.arrivals > 0.0)).any(axis=0)
    has_batches = window.commits.max(axis=0) > BATCH_TICKS * window.arrivals.max(axis=0)
    shows_harm = worse_kpi(figures_of(latest.ticks), than=figures_of(work.ticks[:PERIOD_TICKS])) is not None
    committed_shares = 1.0 - latest.lost_shares()
    peers_share = np.median(committed_shares[view.active])
    may_be_late = suspects & (has_gap | has_batches) & window.commits.any(axis=0)
    for index in np.flatnonzero(may_be_late).tolist():
        if has_other_fault(view, window, index, gravity_max):
            continue
        if latest.commits[:, index].any() and committed_shares[index] >= KEEPS_UP_SHARE * peers_share:
            # Its commits flow again, and only its averages still remember the gap before them.
            waits_s[index] = np.inf
        elif has_batches[index] or not shows_harm:
            waits_s[index] = LATE_MAX_S
    return waits_s


def has_finished_late(window: WorkWindow, index: int) -> bool:
    """Whether a node has done the work of several ticks while it was out, so that its backlog was not lost."""
    is_out = np.array([not tick.active[index] for tick in window.ticks])
    late_commits = (window.commits[is_out, index] - window.arrivals[is_out, index]).sum()
    return bool(late_commits > BATCH_TICKS * window.arrivals[:, index].max())
