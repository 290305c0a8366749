"""Finds the nodes whose gravity may come from a drift of the whole cluster, and not from a fault of their own.

When natural frequencies spread, or the coupling weakens, all phases move apart, and the nodes at the tail look like
gravity wells. The unit of the gravity field follows that only over 20 ticks, and only in part. The mean distance of the
nodes from their peers shows it within a few ticks. While this dispersion is larger than in a healthy cluster, or has
been above its usual value for a while, a node is *drifting* if it attempts its work and that work is valid: being out
of phase is then all that is wrong with it. The same holds while the cluster is *out of lock*: the median node has to
retry much of its work, so the phases slip, and it is chance which node is the worst.

Left out: what is done about it, which the governor decides. O(N) per tick. Source: docs/reference/model.md section 3.
"""

import math

import numpy as np

from metrics.averages import mean, median
from metrics.gravity.node_comparison import FieldReading
from metrics.observation import Bools, Floats, NodeSignals, Observation, Topology

TAU_TICKS = np.array([5.0, 20.0, 300.0])  # of the present, the recent and the usual dispersion
DISTANCE_MAX = 0.6  # of one node in the mean, so that a few bad nodes do not look like a drift
DISPERSION_MAX = 0.24  # healthy clusters of 50 nodes have .20, and .22 in one tick of 100; with a tenth detuned .22
SAMPLE_BASE, SAMPLE_NOISE = 0.185, 0.3  # the mean of n < 30 nodes is noisy: its limit is base + noise / √n
RISE_MIN, RISE_NOISE = 0.05, 0.5  # a rise above the usual value counts from the larger of this share and noise / √n
UNSERVED_MAX = 0.3  # share of its work that a node may leave invalid or unattempted in a tick
RETRIES_MAX = 0.3  # share of the median node's valid attempts; a healthy cluster has 0.06
RETRIES_TAU_TICKS = 60.0  # phases that slip come back into step for some ticks in every turn


class CommonDrift:
    """Follows the dispersion of one plant's phases.

    Args:
        gravity_critical: |g| from which a node is a gravity well, and is left out of the dispersion.
    """

    def __init__(self, gravity_critical: float) -> None:
        self._gravity_critical = gravity_critical
        self._dispersion: Floats = np.zeros(len(TAU_TICKS))
        self._ticks = 0
        self._retries = 0.0

    @property
    def is_out_of_lock(self) -> bool:
        """Whether the phases of most nodes have lately been far from the beacon."""
        return self._retries > RETRIES_MAX

    def update(
        self, observation: Observation, reading: FieldReading | None, bad_sensors: Bools | None = None
    ) -> Bools | None:
        """bool[N], the drifting nodes of an observation whose field is `reading`; None if there is no drift.

        The phases of `bad_sensors`, bool[N], are left out.
        """
        topology, signals = observation.topology, observation.signals
        if topology is None or signals is None or reading is None:
            return None
        self._count_retries(signals)
        is_counted = signals.active & reading.trusted & (reading.gravity <= self._gravity_critical)
        is_counted &= np.isfinite(signals.phase)
        if bad_sensors is not None:
            is_counted &= ~bad_sensors
        count = int(np.count_nonzero(is_counted))
        if not count:
            return _attempts_its_work(signals) if self.is_out_of_lock else None
        self._ticks += 1
        latest = mean(_distances(topology, signals.phase, is_counted))
        self._dispersion += (latest - self._dispersion) / np.minimum(TAU_TICKS, self._ticks)
        present, recent, usual = self._dispersion.tolist()
        is_wide = present > max(DISPERSION_MAX, SAMPLE_BASE + SAMPLE_NOISE / math.sqrt(count)) or reading.spread > 1.0
        is_rising = recent > usual * (1.0 + max(RISE_MIN, RISE_NOISE / math.sqrt(count)))
        return _attempts_its_work(signals) if is_wide or is_rising or self.is_out_of_lock else None

    def _count_retries(self, signals: NodeSignals) -> None:
        with np.errstate(all="ignore"):  # what is not a share is no evidence
            shares = signals.retries / (signals.commits + signals.retries)
        shares = shares[signals.active & (shares >= 0.0) & (shares <= 1.0)]
        if len(shares):
            self._retries += (median(shares) - self._retries) / RETRIES_TAU_TICKS


def _distances(topology: Topology, phase: Floats, is_counted: Bools) -> Floats:
    """The sine of each counted node's angle to the mean direction of the counted nodes of its cluster, capped."""
    cluster_of, phase = topology.cluster_of[is_counted], phase[is_counted]
    direction = np.arctan2(np.bincount(cluster_of, np.sin(phase)), np.bincount(cluster_of, np.cos(phase)))
    sizes = np.bincount(cluster_of)[cluster_of]
    # The mean includes the node itself, and so is closer to it in a small cluster.
    distances = np.abs(np.sin(phase - direction[cluster_of])) * np.sqrt(sizes / np.maximum(sizes - 1, 1))
    return np.asarray(np.minimum(distances, DISTANCE_MAX))


def _attempts_its_work(signals: NodeSignals) -> Bools:
    """bool[N], nodes that are neither slow nor silent, and whose transactions are valid; False for unknown counts."""
    with np.errstate(over="ignore", invalid="ignore"):
        valid = signals.commits + signals.retries
        return valid >= (1.0 - UNSERVED_MAX) * np.maximum(valid + signals.invalid, signals.arrivals)
