"""The reference cluster, as the models of `metrics` observe it."""

import numpy as np

from metrics.observation import SIGNAL_NAMES, NodeSignals, Observation, Topology
from metrics.parameters import Parameters
from qecs.cluster import Cluster
from qecs.faults import Fault
from qecs.parameters import Parameters as PlantParameters


class Plant:
    """The reference cluster, observed."""

    def __init__(self, nodes, seed, **parameters):
        self.cluster = Cluster(nodes, seed=seed, parameters=PlantParameters(**parameters))
        self.topology = Topology(self.cluster.node_ids, self.cluster.cluster_ids, self.cluster.cluster_of)

    def observe(self, **changes):
        snapshot = self.cluster.step()
        signals = {name: np.asarray(snapshot.signals[name], np.float64) for name in SIGNAL_NAMES}
        signals |= {"active": snapshot.signals["active"]} | changes
        parameters = Parameters(**self.cluster.parameters.to_dict())
        return Observation(
            snapshot.tick,
            snapshot.time_s,
            0.0,
            snapshot.kpis,
            self.topology,
            NodeSignals(**signals),
            parameters,
            snapshot.safe_mode,
        )

    def drift(self, **channels):
        self.cluster.inject(Fault(id="drift", kind="drift", channels=channels))

    def mean_kpis(self, ticks):
        rows = [self.cluster.step().kpis for _ in range(ticks)]
        return {name: float(np.mean([row[name] for row in rows])) for name in ("coherence", "gas", "action_cost")}
