"""Gives a node time to catch up after it has returned or joined, as a server gets after its start.

The rule is that of the servers. Slowness does not count in a warm-up, but errors do: work that the node has not
attempted is left out of the comparison, and failed or invalid attempts stay in. Its phase counts as usual.
"""

from dataclasses import replace

import numpy as np

from metrics.observation import Floats, NodeId, Observation, columns_of


class NodeWarmUps:
    """Follows for how long each node of one cluster has been in service."""

    def __init__(self, warm_up_s: float) -> None:
        self._warm_up_s = warm_up_s
        self._nodes: tuple[NodeId, ...] | None = None
        self._served_s: Floats = np.zeros(0)
        self._time_s = 0.0

    def without_slowness(self, observation: Observation) -> Observation:
        """Take in a tick, and return it with only as many arrivals as each node that warms up has attempted."""
        signals = observation.signals
        if observation.topology is None or signals is None:
            return observation
        self._follow(observation.topology.nodes)
        # A node that leaves during its warm-up gets no new one. It could otherwise flap, and never be judged.
        self._served_s[~signals.active & (self._served_s >= self._warm_up_s)] = 0.0
        is_warming_up = signals.active & (self._served_s < self._warm_up_s)
        elapsed_s = observation.plant_time_s - self._time_s
        self._time_s = observation.plant_time_s
        if not np.count_nonzero(is_warming_up):
            return observation
        self._served_s[is_warming_up] += elapsed_s if elapsed_s > 0.0 else 1.0  # the cluster's clock may stand still
        with np.errstate(over="ignore", invalid="ignore"):  # the field leaves out counts that are not finite
            attempts = signals.commits + np.fmax(signals.retries, 0.0) + np.fmax(signals.invalid, 0.0)
        arrivals = np.where(is_warming_up, np.minimum(signals.arrivals, attempts), signals.arrivals)
        return replace(observation, signals=replace(signals, arrivals=arrivals))

    def _follow(self, nodes: tuple[NodeId, ...]) -> None:
        """Nodes that join begin their warm-up. Those of the first tick have run for an unknown time, and get none."""
        if self._nodes is None:
            self._served_s = np.full(len(nodes), self._warm_up_s)
        elif nodes is not self._nodes and nodes != self._nodes:
            self._served_s = np.nan_to_num(columns_of(self._served_s[None], self._nodes, nodes)[0])
        self._nodes = nodes
