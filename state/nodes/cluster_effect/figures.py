"""Averages a QECS cluster's work and KPIs over some ticks, and compares such averages by fixed thresholds.

A KPI's *excess* is how far it is outside its limit. `has_other_fault` tells a node that only commits too little from
one that also disturbs the cluster. It reads the node's *gravity*, the norm of the parts of its fault score, and its
*participation*, the amplitude of its oscillation.
"""

from collections.abc import Sequence
from statistics import fmean

import numpy as np

from metrics.cluster_work import ClusterWork, WorkTick, WorkWindow
from metrics.figures import SERVICE_COMPONENT
from metrics.observation import Floats
from state.governor_inputs import NodeView
from state.journal.cluster_records import ClusterFigures

RESPONSE_S = 180.0  # how long a cluster's KPIs may take to follow a change
PERIOD_TICKS = 20  # the length of a period that is averaged
PERIODS = 3  # the periods in a row in which a KPI must be worse, since a fault that has just ended may still show
EXCESS_MIN = 0.002  # a smaller change of a KPI beyond its limit is noise
EXCESS_FACTOR = 1.15  # the factor by which the total excess must grow to be clearly worse
SAME_DEMAND = 0.1  # a smaller relative change of the arrivals explains no change of the cluster
INVALID_SHARE_MAX = 0.1  # the tolerated share of invalid transactions in a node's work, beyond the median node's
INVALID_MIN = 5.0  # the fewest invalid transactions that show a fault
PARTICIPATION_MIN = 0.95  # the lowest healthy amplitude, as a share of the median node's


def figures_of(ticks: Sequence[WorkTick]) -> ClusterFigures:
    """The means of these ticks."""
    names = sorted({name for tick in ticks for name in tick.kpis})
    return ClusterFigures(
        arrivals=fmean(float(tick.arrivals.sum()) for tick in ticks),
        commits=fmean(float(tick.commits.sum()) for tick in ticks),
        kpis={name: fmean(tick.kpis[name] for tick in ticks if name in tick.kpis) for name in names},
        excess={name: fmean(tick.excess[name] for tick in ticks if name in tick.kpis) for name in names},
    )


def latest_periods(work: ClusterWork) -> list[ClusterFigures]:
    """The figures of the latest `PERIODS`, the oldest first; none while fewer ticks are known."""
    ticks = work.ticks[-PERIODS * PERIOD_TICKS :]
    if len(ticks) < PERIODS * PERIOD_TICKS:
        return []
    return [figures_of(ticks[start : start + PERIOD_TICKS]) for start in range(0, len(ticks), PERIOD_TICKS)]


def worse_kpi(figures: ClusterFigures, *, than: ClusterFigures) -> str | None:
    """The KPI whose excess has grown most, if the total excess is clearly higher than in `than`; else None."""
    names = sorted(figures.excess.keys() & than.excess.keys())
    excess = sum(figures.excess[name] for name in names)
    other_excess = sum(than.excess[name] for name in names)
    if excess <= EXCESS_FACTOR * other_excess + EXCESS_MIN:
        return None
    return max(names, key=lambda name: figures.excess[name] - than.excess[name])


def has_other_fault(view: NodeView, window: WorkWindow, index: int, gravity_max: float) -> bool:
    """Whether a node has another fault than too little work: it disturbs its peers, or sends invalid transactions."""
    if view.work is not None and _takes_part_less(view.work.participation, index):
        return True
    parts = view.findings.parts(index)
    if np.linalg.norm([part for name, part in parts.items() if name != SERVICE_COMPONENT]) > gravity_max:
        return True
    invalid = window.invalid.sum(axis=0)
    work = np.maximum(window.arrivals.sum(axis=0), window.commits.sum(axis=0) + invalid)
    shares = invalid / np.maximum(work, 1.0)
    return bool(invalid[index] >= INVALID_MIN and shares[index] > np.median(shares) + INVALID_SHARE_MAX)


def _takes_part_less(participation: Floats, index: int) -> bool:
    """Whether a node oscillates more weakly than the others. That lowers the coherence before its gravity shows it."""
    amplitudes = participation[np.isfinite(participation)]
    return bool(len(amplitudes) and participation[index] < PARTICIPATION_MIN * np.median(amplitudes))
