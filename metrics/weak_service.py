"""Finds nodes that lastingly serve worse than the others, but too little to be gravity wells.

They are named and not isolated: the KPIs hold with them, and an isolation costs capacity. A node's service is the share
of its work that it commits, which needs no phase sensor, and which no coupling can hide. It is compared with the median
of all nodes, so that a cluster whose nodes are all weak stands out too.
"""

import numpy as np

from metrics.anomaly.watch import WELLS, Anomaly
from metrics.averages import median
from metrics.gravity.node_comparison import RETRY_CREDIT
from metrics.observation import Bools, Floats, NodeId, Observation, Topology
from metrics.sensor_limits import COUNT_MAX

TAU_TICKS = 60.0  # of the averages
SHORTFALL_MAX = 0.18  # of its work, beyond the median node's; the worst nodes of healthy clusters average 0.14
# The shortfall beyond that limit is summed up, in ticks of a node's work. Healthy nodes reach half of this.
EXCESS_MAX = 12.0
NAMES_MAX = 5


class WeakServiceWatch:
    """Follows the service of one plant's nodes.

    Attributes:
        weak: the nodes that are weak now, the worst first; each stays so until its shortfall has halved.
        shedding: the node that has lately rejected more work than all others together, if there is one.
    """

    def __init__(self) -> None:
        self.weak: tuple[NodeId, ...] = ()
        self.shedding: NodeId | None = None
        self._topology: Topology | None = None
        self._shed: Floats = np.zeros(0)
        self._shortfall: Floats = np.zeros(0)
        self._excess: Floats = np.zeros(0)
        self._is_weak: Bools = np.zeros(0, dtype=np.bool_)

    def update(self, observation: Observation, is_explained: Bools) -> Anomaly | None:
        """Add one tick; returns an anomaly if nodes have become weak.

        `is_explained` is bool[N]: the nodes whose bad service has a known cause in this tick, which then start afresh.
        """
        topology, signals = observation.topology, observation.signals
        if topology is None or signals is None or not topology.nodes:
            return None
        if self._topology is None or not topology.same_as(self._topology):
            self._shortfall = np.zeros(len(topology.nodes))
            self._excess = np.zeros(len(topology.nodes))
            self._shed = np.zeros(len(topology.nodes))
            self._is_weak = np.zeros(len(topology.nodes), dtype=np.bool_)
        self._topology = topology
        with np.errstate(all="ignore"):  # what is not finite is no evidence
            work = np.maximum(signals.commits + signals.retries + signals.invalid, signals.arrivals)
            undone = 1.0 - (signals.commits + RETRY_CREDIT * signals.retries) / work
        is_counted = signals.active & (work <= COUNT_MAX) & (undone >= 0.0) & (undone <= 1.0)
        if is_counted.any():
            shortfall = undone[is_counted] - median(undone[is_counted])
            self._shortfall[is_counted] += (shortfall - self._shortfall[is_counted]) / TAU_TICKS
            self._excess[is_counted] = np.clip(self._excess[is_counted] + shortfall - SHORTFALL_MAX, 0.0, EXCESS_MAX)
        self._excess[is_explained | ~signals.active] = 0.0
        self._shortfall[is_explained | ~signals.active] = 0.0
        self._shed += (np.where(is_counted & (signals.shed <= COUNT_MAX), signals.shed, 0.0) - self._shed) / TAU_TICKS
        most = int(self._shed.argmax())
        self.shedding = (
            topology.nodes[most] if signals.active[most] and 2 * self._shed[most] > self._shed.sum() else None
        )
        was_weak = self._is_weak
        self._is_weak = np.where(was_weak, self._shortfall > SHORTFALL_MAX / 2.0, self._excess >= EXCESS_MAX)
        (indices,) = self._is_weak.nonzero()
        self.weak = tuple(topology.nodes[index] for index in indices[np.argsort(-self._shortfall[indices])])
        if not (self._is_weak & ~was_weak).any():
            return None
        worst = float(self._shortfall.max())
        also_weak = f"; and so do {', '.join(self.weak[1:NAMES_MAX])}" if len(self.weak) > 1 else ""
        reason = f"{self.weak[0]} leaves {worst:.0%} more of its work undone than the others, too little to isolate it"
        return Anomaly(WELLS, self.weak[0], worst, "warning", reason + also_weak, observation.plant_time_s)
