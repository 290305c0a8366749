"""Estimates frequency and noise on each level from the phase movement that the known coupling does not explain.

This *surplus* of a node is e = Δθ − u, rad/s. It is split into the system's mean, the clusters' means within it, and
the rest; the steady part of each level is frequency, its fluctuation noise. Noise is measured by differences of
successive ticks, so a step of the frequencies affects a single tick only. Stationarity is not required.

Source: docs/qecs/model.md sections 1 and 6 (steps 1 to 3), with innovations of the full law instead of its linear form.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from copy import copy
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from metrics.averages import median
from metrics.former.noise_split import NoiseSplit
from metrics.former_names import former_arguments, former_fields
from metrics.haru.plant_model import REPORT_NOISE, Gains
from metrics.observation import Floats, NodeSignals, Topology, in_both

TAU_MIN_TICKS, TAU_MAX_TICKS = 8.0, 30.0
NOISE_TICKS = 20.0  # smoothing of the noise of clusters and system
SPREAD_SHARPNESS = 67.0  # the time constant for m frequencies is this over √m: fewer are averaged longer
MAD_OF_NORMAL = 1.4826  # standard deviation of a normal distribution over its median absolute deviation
PHASE_MAX = 1e6  # rad; larger values are invalid, or too imprecise modulo 2π
DRIFT_ERROR = 0.005  # rad/s, target for the standard error of W0, within TAU_MAX_TICKS


@former_fields(known="usable")
@dataclass(frozen=True, slots=True, eq=False)
class PhaseReading:
    """Phases of one tick and their mean fields, without nodes that are isolated or report no usable phase."""

    phase: Floats  # float64[N], rad, 0 where unknown
    # cosine, sine: float64[N], of the phase
    cosine: Floats
    sine: Floats
    usable: NDArray[np.bool_]  # bool[N], active nodes with a usable phase
    counts: Floats  # float64[M], known nodes of each cluster
    of_cluster: NDArray[np.complex128]  # complex128[M], z_c
    system: complex  # z

    @classmethod
    def of(cls, topology: Topology, signals: NodeSignals) -> PhaseReading:
        """Read the phases from the signals; O(N)."""
        phase, weight = signals.phase, signals.participation
        usable = signals.active & (np.abs(phase) <= PHASE_MAX) & (weight >= 0.0) & (weight <= 1.0)
        if np.count_nonzero(usable) < len(usable):
            phase, weight = np.where(usable, phase, 0.0), np.where(usable, weight, 0.0)
        cosine, sine = np.cos(phase), np.sin(phase)
        size = len(topology.clusters)
        sums = np.empty(size, dtype=np.complex128)
        sums.real = np.bincount(topology.cluster_of, weight * cosine, size)
        sums.imag = np.bincount(topology.cluster_of, weight * sine, size)
        counts = np.bincount(topology.cluster_of, usable, size).astype(np.float64)
        system = complex(np.add.reduce(sums)) / max(float(np.add.reduce(counts)), 1.0)
        sums /= np.maximum(counts, 1.0)
        return cls(phase, cosine, sine, usable, counts, sums, system)

    def moved_to(self, before: Topology, now: Topology) -> PhaseReading:
        """Return the phases for the topology `now`; those of nodes that are new or changed cluster are unknown."""
        source, target = in_both(before.nodes, now.nodes)
        stayed = np.array([before.clusters[c] for c in before.cluster_of[source]], dtype=object) == np.array(
            [now.clusters[c] for c in now.cluster_of[target]], dtype=object
        )
        size = len(now.nodes)
        phase, cosine, sine = np.zeros(size), np.ones(size), np.zeros(size)
        usable = np.zeros(size, dtype=np.bool_)
        for array, old in ((phase, self.phase), (cosine, self.cosine), (sine, self.sine), (usable, self.usable)):
            array[target] = old[source]
        usable[target] &= stayed
        counts, of_cluster = np.zeros(len(now.clusters)), np.zeros(len(now.clusters), dtype=np.complex128)
        source, target = in_both(before.clusters, now.clusters)
        counts[target], of_cluster[target] = self.counts[source], self.of_cluster[source]
        return PhaseReading(phase, cosine, sine, usable, counts, of_cluster, self.system)

    @property
    def coherence(self) -> float:
        """C, corrected for the noise of the reported phases."""
        return abs(self.system) * _UNSMEARED

    @property
    def gas(self) -> float:
        """GAS, corrected likewise."""
        return (
            float(np.add.reduce(self.counts * np.abs(self.of_cluster)) / max(np.add.reduce(self.counts), 1.0))
            * _UNSMEARED
        )


_UNSMEARED = math.exp(REPORT_NOISE**2 / 2.0)


class Surplus:
    """Frequencies and noise of one plant's three levels.

    Attributes:
        ticks: pairs of successive ticks learned from.
        noise: σ² and σm².
        nodes, clusters: estimates for the two levels below the system.
        drift: W0, rad/s; 0 until the first pair.
        system_noise: total variance of the system's mean from tick to tick, rad²/s.
        counted: nodes with known phases in both ticks of the latest pair.
        groups: clusters that they belong to.
    """

    def __init__(self, topology: Topology) -> None:
        nodes, clusters = len(topology.nodes), len(topology.clusters)
        self._topology = topology
        self._cluster_of = topology.cluster_of.astype(np.intp)
        self._share_of = np.bincount(self._cluster_of, minlength=clusters) / nodes
        self.ticks = 0
        self.noise = NoiseSplit()
        self.nodes = Level(nodes)
        self.clusters = Level(clusters)
        self.drift = self.system_noise = 0.0
        self.counted, self.groups = nodes, clusters
        usual = self.noise.total(0.134) / nodes + 0.03**2 / clusters + 0.01**2
        self._drift_tau = min(TAU_MAX_TICKS, max(TAU_MIN_TICKS, usual / DRIFT_ERROR**2 / 2.0))
        self._last_mean = math.nan

    def moved_to(self, topology: Topology) -> Surplus:
        """Return the estimates for another topology; nodes and clusters that remain keep their frequencies."""
        moved = Surplus(topology)
        moved.ticks, moved.noise, moved.drift, moved.system_noise = (
            self.ticks,
            self.noise,
            self.drift,
            self.system_noise,
        )
        moved.counted, moved.groups, moved._last_mean = self.counted, self.groups, self._last_mean
        moved.nodes = self.nodes.moved_to(self._topology.nodes, topology.nodes)
        moved.clusters = self.clusters.moved_to(self._topology.clusters, topology.clusters)
        return moved

    def copied(self) -> Surplus:
        """Return an independent copy."""
        same = copy(self)
        same.noise, same.nodes, same.clusters = copy(self.noise), copy(self.nodes), copy(self.clusters)
        return same

    def learn(self, before: PhaseReading, after: PhaseReading, gains: Gains) -> None:
        """Learn from two successive ticks with the parameters `gains` between them."""
        usable = before.usable & after.usable
        pull = gains.k1 * before.of_cluster + gains.k2 * (0.5 * before.system + 0.5)
        # The pull on a node is Im(pull of its cluster · e^{−iθ}), θ the node's phase.
        surplus = after.phase - before.phase
        surplus -= pull.imag[self._cluster_of] * before.cosine - pull.real[self._cluster_of] * before.sine
        surplus -= 2.0 * math.pi * np.rint(surplus / (2.0 * math.pi))
        surplus[~usable] = 0.0
        counts = np.bincount(self._cluster_of, usable, len(before.counts))
        self.counted, self.groups = int(np.add.reduce(counts)), int(np.count_nonzero(counts))
        if self.counted <= self.groups:
            return
        self.ticks += 1
        mean = float(np.add.reduce(surplus)) / self.counted
        of_cluster = np.bincount(self._cluster_of, surplus, len(counts)) / np.maximum(counts, 1.0)
        self._learn_system(mean)
        self._learn_clusters(of_cluster - mean, counts > 0.0)
        self._learn_nodes(surplus - of_cluster[self._cluster_of], usable, float(np.abs(pull) @ self._share_of), gains)

    def _learn_system(self, mean: float) -> None:
        self.drift += (mean - self.drift) / min(self.ticks, self._drift_tau)
        if math.isfinite(self._last_mean):
            square = 0.5 * (mean - self._last_mean) ** 2
            self.system_noise += (square - self.system_noise) / min(self.ticks, NOISE_TICKS)
        self._last_mean = mean

    def _learn_clusters(self, rest: Floats, usable: NDArray[np.bool_]) -> None:
        if self.groups > 1:
            self.clusters.learn(rest, usable, freedom=self.groups - 1.0)

    def _learn_nodes(self, rest: Floats, usable: NDArray[np.bool_], contraction: float, gains: Gains) -> None:
        freedom = float(self.counted - self.groups)
        measured = self.nodes.learn(rest, usable, freedom=freedom)
        if measured is None:
            return
        remaining = 1.0 - contraction
        smear = 0.5 * REPORT_NOISE**2 * (1.0 + (1.0 + remaining) ** 2 + remaining**2)
        self.noise.learn(max(measured - smear, 0.0), float(gains.k1**2 + gains.k2**2), freedom)


class Level:
    """Frequencies and noise of one level's members, relative to the level above.

    Attributes:
        noise: smoothed variance of the fluctuation, rad²/s.
    """

    def __init__(self, size: int) -> None:
        self.noise = 0.0
        self._tau = min(TAU_MAX_TICKS, max(TAU_MIN_TICKS, SPREAD_SHARPNESS / math.sqrt(size)))
        self._ticks = 0
        self._joined_at = np.zeros(size)  # value of `_ticks` when a member joined
        self._mean = np.zeros(size)
        self._last = np.zeros(size)
        self._known = np.zeros(size, dtype=np.bool_)
        self._weight = 0.0
        self._freedom = 1.0
        self._settled: Floats | None = None  # what `_frequencies` has found in this tick

    def moved_to(self, before: Sequence[str], now: Sequence[str]) -> Level:
        """Return the estimates for the members `now`; new ones count towards the spread once they have settled."""
        moved = Level(len(now))
        moved.noise, moved._ticks, moved._weight, moved._freedom = self.noise, self._ticks, self._weight, self._freedom
        moved._joined_at[:] = self._ticks
        source, target = in_both(before, now)
        for name in ("_joined_at", "_mean", "_last", "_known"):
            getattr(moved, name)[target] = getattr(self, name)[source]
        return moved

    @former_arguments(known="usable")
    def learn(self, rest: Floats, usable: NDArray[np.bool_], *, freedom: float) -> float | None:
        """Learn from the members' surplus; return this tick's noise variance, None without an earlier tick."""
        self._ticks += 1
        self._settled = None
        step = 1.0 / min(self._ticks, self._tau)
        steps = np.maximum(step, 1.0 / (self._ticks - self._joined_at))
        members = np.count_nonzero(usable)
        moved = steps * (rest - self._mean)
        # No array changes in place: copies share them.
        self._mean = self._mean + (moved if members == len(rest) else np.where(usable, moved, 0.0))
        self._weight = (1.0 - step) ** 2 * self._weight + step**2
        self._freedom = freedom
        both = usable & self._known
        squares, pairs = (rest - self._last) ** 2, np.count_nonzero(both)
        square = float(np.add.reduce(squares if pairs == len(rest) else squares[both]))
        compared = pairs - (members - freedom)
        self._last, self._known = rest, usable
        if self._ticks == 1 or compared <= 0.0:
            return None
        variance = 0.5 * square / compared
        self.noise += (variance - self.noise) / min(self._ticks - 1, NOISE_TICKS)
        return variance

    def typical_spread(self, noise: float) -> float:
        """Like `spread`, but from the median absolute frequency, which is robust to a few outliers."""
        frequency_known = self._frequencies()
        if not frequency_known.size:
            return 0.0
        members = np.count_nonzero(self._known)
        square = (MAD_OF_NORMAL * median(np.abs(frequency_known))) ** 2 * members / self._freedom
        return max(square - self._weight * noise, 0.0)

    def spread(self, noise: float) -> float:
        """Variance of the frequencies, (rad/s)², less the part of `noise` that their averages still contain."""
        frequency_known = self._frequencies()
        if not frequency_known.size:
            return 0.0
        share = frequency_known.size / np.count_nonzero(self._known)
        square = float(np.add.reduce(frequency_known**2)) / (self._freedom * share)
        return max(square - self._weight * noise, 0.0)

    def _frequencies(self) -> Floats:
        """Those of known members that joined at least a time constant ago, or with the level itself."""
        if self._settled is None:
            long_there = self._ticks - self._joined_at >= min(self._ticks, self._tau)
            self._settled = self._mean[self._known & long_there]
        return self._settled
