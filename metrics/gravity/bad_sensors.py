"""Finds the single phase sensors that are noisy, biased or stuck, so that the others can still be used.

The share of a node's attempts that commit follows from its true phase. A sensor's *error* is the squared difference
between that share and the one that its reading implies, in units of what chance explains, averaged over 15 ticks. A
sensor is bad if its error is several times as large as chance, and as the error of the best third of all sensors. So a
fault of all sensors singles out none: `sensor_check.py` detects that.

Source: docs/reference/model.md section 5.
"""

import math
from dataclasses import replace

import numpy as np

from metrics.gravity.sensor_check import SUCCESS_MAX
from metrics.observation import Bools, Floats, NodeId, NodeSignals, Observation, Topology, columns_of
from metrics.sensor_limits import COUNT_MAX, GOOD_SENSORS_SHARE, REPORT_NOISE, SENSOR_TAU_TICKS

ERROR_MAX = 5.0  # good sensors have about 0.6; a bad one is trusted again at half of this
TICK_ERROR_MAX = 80.0  # so that one wild reading is left out at once, but is forgotten after some 15 ticks
SHARE_ERROR_MIN = 0.01  # the law of success is not expected to be more exact, however many attempts there are
WRONG_READINGS_NAMED = 10  # before a bad sensor is reported to operators
SYSTEM_WEIGHT = 1e-3  # in the direction of a node's peers; it decides only if their sensors are all bad


class BadSensors:
    """Follows the phase sensors of one cluster.

    Attributes:
        is_bad: bool[N], the sensors that are not trusted in the latest tick.
        names: the nodes in service whose sensors have been wrong repeatedly.
    """

    def __init__(self) -> None:
        self.is_bad: Bools = np.zeros(0, dtype=np.bool_)
        self.names: tuple[NodeId, ...] = ()
        self._nodes: tuple[NodeId, ...] = ()
        self._error: Floats = np.zeros(0)
        self._wrong_readings: Floats = np.zeros(0)
        self._queue: Floats = np.zeros(0)

    def update(self, observation: Observation) -> None:
        """Check the readings of one tick; the sensor of a node without attempts keeps its verdict."""
        topology, signals = observation.topology, observation.signals
        if topology is None or signals is None:
            return
        self._follow(topology.nodes)
        errors = _errors(signals)
        with np.errstate(over="ignore", invalid="ignore"):
            has_wash_trades = signals.commits > signals.arrivals + self._queue  # these commit at any phase
        self._queue = signals.queue
        is_checked = np.isfinite(errors) & ~has_wash_trades
        self._error += np.where(is_checked, errors - self._error, 0.0) / SENSOR_TAU_TICKS
        self._error[~signals.active & ~self.is_bad] = 0.0
        if is_checked.any():
            checked = self._error[is_checked]
            rank = int(GOOD_SENSORS_SHARE * len(checked))
            limit = ERROR_MAX * max(1.0, float(np.partition(checked, rank)[rank]))
            is_above = self._error > np.where(self.is_bad, limit / 2.0, limit)
            self.is_bad = np.where(is_checked, is_above, self.is_bad)
            self._wrong_readings += is_checked & (errors > limit)
        self._wrong_readings *= self.is_bad & signals.active
        self.names = tuple(self._nodes[node] for node in np.flatnonzero(self._wrong_readings >= WRONG_READINGS_NAMED))

    def with_plausible_phases(self, observation: Observation) -> Observation:
        """The observation in which a node with a bad sensor is out of phase only as far as its service confirms.

        Service shows the size of a phase, but not its sign. Of these two phases and the reported one, the nearest to
        the node's peers counts. A node without attempts gets the phase of its peers.
        """
        topology, signals = observation.topology, observation.signals
        if topology is None or signals is None or not self.is_bad.any():
            return observation
        served = _served_share(signals)
        direction = _direction_of_peers(topology, signals.phase, np.where(self.is_bad, math.nan, served))
        size = np.arccos(2.0 * np.cbrt(np.minimum(served / SUCCESS_MAX, 1.0)) - 1.0)
        implied = np.where(np.isnan(size), direction, np.copysign(size, direction))
        with np.errstate(invalid="ignore"):
            is_nearer = np.cos(implied - direction) > np.cos(signals.phase - direction)
        phase = np.where(self.is_bad & is_nearer, implied, signals.phase)
        return replace(observation, signals=replace(signals, phase=phase))

    def _follow(self, nodes: tuple[NodeId, ...]) -> None:
        """Keep what is known of the nodes that remain, and trust the sensors of new ones."""
        if nodes is not self._nodes and nodes != self._nodes:
            rows = np.array([self._error, self._wrong_readings, self.is_bad])
            self._error, self._wrong_readings, was_bad = np.nan_to_num(columns_of(rows, self._nodes, nodes))
            self.is_bad = was_bad > 0.0
            self._queue = np.full(len(nodes), math.nan)
        self._nodes = nodes


def _served_share(signals: NodeSignals) -> Floats:
    """float64[N], the share of its valid attempts that each node in service has committed; NaN if it is unknown."""
    with np.errstate(all="ignore"):
        attempts = signals.commits + signals.retries
        is_valid = signals.active & (signals.commits >= 0.0) & (signals.retries >= 0.0) & (attempts <= COUNT_MAX)
        return np.where(is_valid, signals.commits / attempts, math.nan)


def _errors(signals: NodeSignals) -> Floats:
    """float64[N], the error of each sensor in this tick; NaN without a reading or without attempts."""
    with np.errstate(all="ignore"):
        aligned = 0.5 + 0.5 * np.cos(signals.phase)
        success = aligned * aligned * aligned
        squared_slope = 9.0 * success * aligned * aligned * (1.0 - aligned)  # of the success against the phase
        rounding = 0.5 / (signals.commits + signals.retries)
        by_chance = rounding**2 + squared_slope * REPORT_NOISE**2 + SHARE_ERROR_MIN**2
        return np.asarray(np.minimum((_served_share(signals) - SUCCESS_MAX * success) ** 2 / by_chance, TICK_ERROR_MAX))


def _direction_of_peers(topology: Topology, phase: Floats, weight: Floats) -> Floats:
    """float64[N], the weighted mean phase of each node's cluster; unknown phases and weights are left out."""
    with np.errstate(invalid="ignore"):
        parts = np.nan_to_num(weight * np.array([np.sin(phase), np.cos(phase)]))
    sine, cosine = (np.bincount(topology.cluster_of, part) + SYSTEM_WEIGHT * part.mean() for part in parts)
    return np.asarray(np.arctan2(sine, cosine)[topology.cluster_of])
