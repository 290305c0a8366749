"""Checks the phase sensors by comparing the phases that nodes report with the service that they achieve.

A node's attempts succeed with a probability p that follows from its true phase. So the share that succeeded, minus p
of the *reported* phase, stays near 0 while the sensors work, whatever else is wrong: a node that is out of phase
fails as often as its report implies. If nodes serve clearly better than their reported phases allow, the sensors show
a disorder that does not exist, and isolating on such evidence would do harm.

D is the mean over the active nodes of that excess (EWMA_15 each, negative ones counted as 0, so that errors of
different nodes do not cancel). It is taken from the phases as reported and again relative to their mean direction,
and the smaller counts: a bias common to all sensors changes no relative phase, hence no |g|, and is no reason to hold
back.

Assumption: attempts succeed as docs/reference/model.md section 1 says. For a plant without nodes the published
C_svc − C is used. Left out: the response to doubtful sensors, which the governor decides.

Source: docs/reference/model.md sections 1 and 5. This D takes the place of C_svc − C, which static errors at N = 5
escape.
"""

import cmath
import math

import numpy as np

from metrics.averages import gap_weight, mean, median
from metrics.gravity.node_comparison import FieldReading
from metrics.observation import Bools, Floats, NodeSignals, Observation, Topology, in_both
from metrics.sensor_limits import COUNT_MAX, SENSOR_TAU_TICKS

KNOWN_AFTER_TICKS = 15
SUCCESS_MAX = 0.995  # share of attempts that succeed in perfect alignment


class SensorCrossCheck:
    """Computes D of one plant from successive observations.

    Attributes:
        retry_share: of the attempts of all nodes in the latest tick; NaN if it is unknown.
    """

    def __init__(self) -> None:
        self.retry_share = math.nan
        self._is_used: Bools = np.zeros(0, dtype=np.bool_)
        self._topology: Topology | None = None
        # By absolute and by relative phase; then the ticks with attempts since the node joined.
        self._excess: Floats = np.zeros((3, 0))
        self._tick: int | None = None

    def update(self, observation: Observation, reading: FieldReading | None, bad_sensors: Bools | None = None) -> float:
        """Update D with one observation, whose field is `reading`, and return it; NaN while unknown.

        D is unknown until an active node has been present for 15 ticks with attempts. For a plant without nodes it is
        unknown if C_svc or C is not published. `bad_sensors`, bool[N], are left out of D.
        """
        topology, signals = observation.topology, observation.signals
        if topology is None or signals is None or reading is None:
            return observation.kpis.get("coherence_service", math.nan) - observation.kpis.get("coherence", math.nan)
        if self._topology is not topology:  # nodes that remain keep their averages
            source, target = in_both(() if self._topology is None else self._topology.nodes, topology.nodes)
            self._topology, previous, self._excess = topology, self._excess, np.zeros((3, len(topology.nodes)))
            self._excess[:, target] = previous[:, source]
        gap_ticks = 1 if self._tick is None else max(0, observation.tick - self._tick)
        self._tick = observation.tick
        self._learn(signals, reading.mean_field, gap_weight(gap_ticks, SENSOR_TAU_TICKS))
        self._is_used = self._excess[2] >= KNOWN_AFTER_TICKS
        if bad_sensors is not None:
            self._is_used &= ~bad_sensors
        assessable = signals.active & self._is_used
        if not np.count_nonzero(assessable):
            return math.nan
        absolute, relative = np.maximum(self._excess[:2].compress(assessable, axis=1), 0.0)
        return min(mean(absolute), mean(relative))

    def common_error(self) -> float:
        """The share of attempts by which the median node serves better or worse than its absolute phase allows.

        A bias of all sensors shows only here. It hides no node, but misleads the model of the environment.
        """
        excesses = self._excess[0, self._is_used]
        return abs(median(excesses)) if excesses.size else math.nan

    def contradictions(self) -> Floats:
        """float64[N]: share of attempts by which each node serves better (negative: worse) than its phase allows.

        Of the absolute and the relative phase, the one with the smaller contradiction counts. A clearly negative value
        means that the node reports a false phase.
        """
        absolute, relative, _ = self._excess
        return np.asarray(np.where(np.abs(absolute) <= np.abs(relative), absolute, relative))

    def _learn(self, signals: NodeSignals, mean_field: complex, weight: float) -> None:
        with np.errstate(over="ignore", invalid="ignore"):  # what is not finite is left out in the next lines
            attempts = signals.commits + signals.retries
        has_attempts = signals.active & (attempts > 0.0) & (signals.commits >= 0.0) & (signals.retries >= 0.0)
        has_attempts &= attempts <= COUNT_MAX
        total = float(attempts[has_attempts].sum())
        self.retry_share = float(signals.retries[has_attempts].sum()) / total if total else math.nan
        has_attempts &= np.isfinite(signals.phase)
        phase = signals.phase[has_attempts]
        served = signals.commits[has_attempts] / attempts[has_attempts]
        direction = cmath.phase(mean_field) if abs(mean_field) > 0.0 else 0.0
        half = (1.0 + np.cos([phase, phase - direction])) / 2.0
        promised = SUCCESS_MAX * half * half * half  # a power takes ten times as long as products
        for excess, latest in zip(self._excess[:2], served - promised, strict=True):  # rows are quicker to index
            before = excess[has_attempts]
            excess[has_attempts] = before + weight * (latest - before)
        self._excess[2] += len(phase) > 0 and weight > 0.0
