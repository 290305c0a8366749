"""Tells when a disturbance that most nodes of a group shared is over, such as a slow database.

For minutes afterwards, their usual work and its variation look like those of a full service. But nodes that have become
far better while they get as many requests were not short of capacity. A busy service has quiet moments too, so the calm
must last for many response times.

The rule is a heuristic that counts a run of ticks. A tick is *calm* if most serving nodes of the group are far better
than their moving average; `workload.py` decides that, and restarts the average after a long enough run.

Source: docs/capacity.md.
"""

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view
from numpy.typing import NDArray

from metrics.fleet.positions import previous_positions, rearranged
from metrics.fleet.statistics import group_median
from metrics.observation import Bools, Floats, NodeId
from state.nodes.evidence.queueing import are_more
from state.nodes.isolation import TICKS_MIN

CALM_S = 15.0  # shortest calm period
CALM_DURATIONS = 100.0  # shortest calm period, as a multiple of the group's median response time


class CalmPeriods:
    """The ticks in a row in which most nodes of a group have been far better than usual.

    Attributes:
        ticks: int64[N], their number for each node's group.
        work: float64[fields, N], each node's mean work in them; NaN if some of it is unknown.
    """

    def __init__(self, fields: int) -> None:
        self.ticks = np.zeros(0, np.int64)
        self.work: Floats = np.zeros((fields, 0))

    def rearrange(self, before: tuple[NodeId, ...], nodes: tuple[NodeId, ...]) -> None:
        """Follow nodes that came, went or changed positions."""
        positions = previous_positions(before, nodes)
        self.ticks = rearranged(self.ticks, positions)
        self.work = rearranged(self.work, positions)

    def add(self, work: Floats, is_better: Bools, is_serving: Bools, group_of: NDArray[np.int32]) -> None:
        """Take in the work of a tick; only the nodes that are serving count."""
        better = np.bincount(group_of, is_better & is_serving)[group_of]
        serving = np.bincount(group_of, is_serving)[group_of]
        self.work = np.where(self.ticks > 0, self.work + (work - self.work) / (self.ticks + 1), work)
        self.ticks = (self.ticks + 1) * (2.0 * better > serving)

    def have_lasted(self, duration_s: Floats, group_of: NDArray[np.int32], tick_s: float) -> list[int]:
        """The groups that have been calm for longer than chance explains, if their nodes take `duration_s`."""
        has_lasted = (self.ticks >= TICKS_MIN) & (self.ticks * tick_s >= CALM_S)
        if not has_lasted.any():
            return []
        typical_s = group_median(np.where(duration_s > 0.0, duration_s, np.nan), group_of)[group_of]
        return sorted(set(group_of[has_lasted & (self.ticks * tick_s >= CALM_DURATIONS * typical_s)].tolist()))


def has_fewer_requests(rates: NDArray[np.float32], ticks: int, tick_s: float) -> bool:
    """Whether a typical node got fewer requests in the last `ticks` than in an earlier time of that length.

    `rates` is float32[T, n], requests a second; NaN where unknown.
    """
    rates = np.nan_to_num(rates[:, rates[-1] > 0.0])
    means = sliding_window_view(rates, ticks, axis=0).mean(axis=2)
    requests = np.median(means, axis=1) * rates.shape[1] * ticks * tick_s
    return are_more(requests.max(), than=requests[-1])
