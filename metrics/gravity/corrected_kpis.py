"""Computes coherence and GAS from the good phase sensors alone, while the published figures include bad or silent ones.

Source: docs/reference/model.md sections 2 and 5.
"""

import math
from collections.abc import Mapping

import numpy as np

from metrics.averages import Ewma
from metrics.kpi import Kpi, KpiVerdict, Persistence
from metrics.observation import Bools, NodeSignals, Observation, Topology
from metrics.sensor_limits import GOOD_SENSORS_SHARE, REPORT_NOISE, SENSOR_TAU_TICKS

PHASE_KPIS = ("coherence", "gas")
SETTLED_TICKS = 3 * SENSOR_TAU_TICKS  # by then an average holds less than 5 % of what was before


class CorrectedKpis:
    """Follows coherence and GAS of one cluster.

    Args:
        catalogue: the KPIs and their limits.
        persistence_ticks: number of values that determine the persistent status.
    """

    def __init__(self, catalogue: Mapping[str, Kpi], persistence_ticks: int) -> None:
        names = [name for name in PHASE_KPIS if name in catalogue]
        self._persistence = {name: Persistence(catalogue[name], persistence_ticks) for name in names}
        self._averages = {name: Ewma(SENSOR_TAU_TICKS) for name in names}
        self._until_tick = -math.inf  # the published averages contain bad readings until then

    def update(self, observation: Observation, is_bad: Bools, gap_ticks: int) -> dict[str, KpiVerdict]:
        """The corrected verdicts; none if all sensors work, or too few. `is_bad` is bool[N], the bad sensors."""
        latest = self._by_good_sensors(observation, is_bad)
        verdicts = {}
        for name, persistence in self._persistence.items():
            if not latest:  # a correction starts from the last published average
                self._averages[name] = Ewma(SENSOR_TAU_TICKS)
            value = (latest or observation.kpis).get(name, math.nan)
            verdicts[name] = persistence.update(self._averages[name].update(value, gap_ticks))
        return verdicts if latest else {}

    def _by_good_sensors(self, observation: Observation, is_bad: Bools) -> dict[str, float]:
        """The KPIs of this tick alone, if they need a correction and enough sensors are left for one."""
        topology, signals = observation.topology, observation.signals
        if topology is None or signals is None:
            return {}
        is_good = signals.active & ~is_bad & np.isfinite(signals.phase) & np.isfinite(signals.participation)
        good_count, active_count = np.count_nonzero(is_good), np.count_nonzero(signals.active)
        if good_count < active_count:
            self._until_tick = observation.tick + SETTLED_TICKS
        if observation.tick > self._until_tick or good_count < GOOD_SENSORS_SHARE * active_count:
            return {}
        return _order_parameters(topology, signals, is_good)


def _order_parameters(topology: Topology, signals: NodeSignals, is_good: Bools) -> dict[str, float]:
    """Coherence and GAS of all nodes in service, estimated from some; nothing if no cluster has two of these."""
    vectors = np.clip(signals.participation[is_good], 0.0, 1.0) * np.exp(1j * signals.phase[is_good])
    orders = {}
    for name, group_of in (("coherence", np.zeros_like(topology.cluster_of)), ("gas", topology.cluster_of)):
        sample, members = group_of[is_good], group_of[signals.active]
        sample_groups, groups = (np.count_nonzero(np.bincount(node_groups)) for node_groups in (sample, members))
        if len(sample) == sample_groups:
            return {}
        lengths = np.hypot(np.bincount(sample, vectors.real), np.bincount(sample, vectors.imag))
        # Fewer nodes are closer to their own mean, and the noise of the reports adds disorder.
        disorder = (1.0 - lengths.sum() / len(sample)) / (1.0 - sample_groups / len(sample)) - REPORT_NOISE**2 / 2.0
        orders[name] = float(np.clip(1.0 - disorder * (1.0 - groups / len(members)), 0.0, 1.0))
    return orders
