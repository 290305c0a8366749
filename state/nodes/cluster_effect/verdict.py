"""Judges whether the isolation of a QECS node has helped or harmed its cluster. The functions keep no state.

The method is a before/after comparison with fixed thresholds, and no statistical test. It compares the *lost work*
(arrivals that are not committed) and each KPI's *excess* (how far it is outside its limit).

- Harmed: the peers are overloaded without the node, or a KPI gets worse in a *rush* (a demand peak), or stays worse.
- Helped: without a fall in demand, the cluster loses clearly less work, or its KPIs recover.

Source: docs/qecs/governing.md.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import permutations
from typing import NamedTuple

from state.journal.baseline_records import Load
from state.journal.cluster_records import ClusterBaseline, ClusterFigures
from state.nodes.cluster_effect.figures import SAME_DEMAND, worse_kpi
from state.nodes.effect.verdict import Effect

RECOVERING_EXCESS_SHARE = 0.75  # a KPI is recovering once its excess is below this share of the earlier one
GAINED_SHARE_MIN = 0.5  # the share of the node's lost work that the cluster must have regained


@dataclass(frozen=True, slots=True, kw_only=True)
class WithoutNode:
    """The cluster while a node is out.

    Attributes:
        figures: since the node left, or another one returned; of the latest ticks if that is long ago.
        latest: of the last few ticks, since KPIs are moving averages.
        periods: the latest periods; none unless the node was out in all of them, or in the last if `is_repeated`.
        is_relieved_by_node: whether the node would save its peers more work than it would lose itself.
        is_settled: whether the node has been out for long enough to show a gain.
        is_responding: whether the KPIs may still be following the isolation.
        is_repeated: whether it has been isolated before, and has served for a while since.
        is_only_late: whether the node has finished its backlog since, so that this work was not lost.
        had_trial: whether parameters were tried since the isolation, which may have improved the KPIs instead.
    """

    figures: ClusterFigures
    latest: ClusterFigures
    periods: Sequence[ClusterFigures]
    is_relieved_by_node: bool
    is_settled: bool
    is_responding: bool
    is_repeated: bool
    is_only_late: bool
    had_trial: bool


class ClusterVerdict(NamedTuple):
    """An effect, the figures that show it, and the KPI that does; that is None if the lost work shows it.

    `is_tentative` if only the node's return can show whether its absence has caused the harm.
    """

    effect: Effect
    before: ClusterFigures
    after: ClusterFigures
    kpi: str | None = None
    is_tentative: bool = False


def harm(baseline: ClusterBaseline, now: WithoutNode) -> ClusterVerdict | None:
    """HARMED if the cluster does clearly worse than before this isolation, or before the first one; else None."""
    # A node whose absence lets the KPIs recover has another fault than doing less work.
    has_spoiled_kpis = not now.had_trial and _is_recovering(now.latest, since=baseline.latest)
    for before in (baseline.first, baseline.latest):
        if _is_overloaded(before, now) and not has_spoiled_kpis:
            return ClusterVerdict(Effect.HARMED, before, now.figures)
        if kpi := _kpi_broken_in_rush(before, now):
            return ClusterVerdict(Effect.HARMED, before, now.latest, kpi)
        if kpi := _lastingly_worse_kpi(before, now):
            return ClusterVerdict(Effect.HARMED, before, now.periods[-1], kpi, is_tentative=True)
    return None


def gain(baseline: ClusterBaseline, node: Load, now: WithoutNode) -> ClusterVerdict | None:
    """HELPED if the cluster loses less work or is nearer to its limits, and no lower demand explains that."""
    before = baseline.latest
    after = now.figures
    has_demand = after.arrivals >= (1.0 - SAME_DEMAND) * before.arrivals > 0.0
    if not now.is_settled or not has_demand or worse_kpi(now.latest, than=before):
        return None
    node_part = 0.0 if now.is_only_late else node.rate * node.failure_share / before.arrivals
    if before.lost_share - after.lost_share >= GAINED_SHARE_MIN * node_part > 0.0 and not now.is_relieved_by_node:
        return ClusterVerdict(Effect.HELPED, before, after)
    if not now.had_trial and _is_recovering(after, since=before):
        return ClusterVerdict(Effect.HELPED, before, after, worse_kpi(before, than=after))
    return None


def _is_overloaded(before: ClusterFigures, now: WithoutNode) -> bool:
    """Whether the peers need the node, and the cluster loses more work; or commits less, if the demand has fallen."""
    after = now.figures
    return now.is_relieved_by_node and (after.lost_share > before.lost_share or after.commits < before.commits)


def _is_recovering(figures: ClusterFigures, *, since: ClusterFigures) -> bool:
    """Whether KPIs that were outside their limits have clearly improved."""
    kpi = worse_kpi(since, than=figures)
    return kpi is not None and figures.excess[kpi] < RECOVERING_EXCESS_SHARE * since.excess[kpi]


def _kpi_broken_in_rush(before: ClusterFigures, now: WithoutNode) -> str | None:
    """The KPI that gets worse while the demand is higher than before. A rush may be over before that is lasting."""
    has_more_demand = now.figures.arrivals > (1.0 + SAME_DEMAND) * before.arrivals
    if not has_more_demand or not worse_kpi(now.figures, than=before) or _is_recovering(now.latest, since=now.figures):
        return None
    return worse_kpi(now.latest, than=before)


def _lastingly_worse_kpi(before: ClusterFigures, now: WithoutNode) -> str | None:
    """The KPI that stays clearly worse, while it may still be following the isolation."""
    if not now.periods or not now.is_responding or _is_recovering(now.periods[-1], since=now.periods[0]):
        return None
    # A node that spoils late KPIs has done so in its warm-up too. That shows now, but as a peak that does not last.
    if now.is_repeated and any(_is_recovering(low, since=high) for low, high in permutations(now.periods, 2)):
        return None
    kpis = [worse_kpi(period, than=before) for period in now.periods]
    return kpis[-1] if all(kpis) else None
