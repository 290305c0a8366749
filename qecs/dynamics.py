"""Simulates the nodes' phases as noisy Kuramoto oscillators on two levels, pulled towards a beacon at phase 0.

A node is coupled to the mean field of its cluster (K1) and to that of the system (K2), half of the latter coming from
the beacon. Coupling costs effort, and effort is limited to a share of the *offered* load (a limit in terms of commits
could spiral down: less coupling, less coherence, fewer commits, still less coupling).

Pure: the tick and the noise are arguments, nothing is read or written elsewhere.

Source: docs/reference/model.md section 1.
"""

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from qecs.environment import Environment
from qecs.noise import Noise, Stream

if TYPE_CHECKING:
    from qecs.faults import Effects
    from qecs.membership import Membership
    from qecs.parameters import Parameters


_PHASE_NOISE = 0.18  # σ, rad per √s
_CLUSTER_NOISE = 0.03
_SYSTEM_NOISE = 0.01
_REPORT_NOISE = 0.05
_GLOBAL_COUPLING = 0.6
_EFFORT_LAMBDA1 = 0.20
_EFFORT_LAMBDA2 = 0.50
_TURN = 2.0 * math.pi


@dataclass(frozen=True, slots=True)
class Gains:
    """Coupling of a tick (K1, K2) and the effort that it costs, in transactions per active node and second (Q)."""

    k1: float
    k2: float
    effort: float


def limited_gains(parameters: Parameters, environment: Environment, *, load_per_node: float) -> Gains:
    """Coupling gains, scaled down so that the effort stays within its limit.

    Args:
        parameters: λ1, λ2 and the limit.
        environment: for the price κ.
        load_per_node: transactions offered per active node and second.
    """
    price = _EFFORT_LAMBDA1 * parameters.lambda1 + _EFFORT_LAMBDA2 * parameters.lambda2
    effort = environment.kappa * price
    scale = min(1.0, parameters.action_cost_limit * load_per_node / effort)
    return Gains(k1=scale * parameters.lambda1, k2=scale * _GLOBAL_COUPLING * parameters.lambda2, effort=scale * effort)


@dataclass(frozen=True, slots=True)
class OrderParameters:
    """Mean fields of the nodes that take part."""

    of_cluster: NDArray[np.complex128]  # complex128, shape (M,): z_c
    system: complex  # z

    @property
    def coherence(self) -> float:
        """C, the Kuramoto order parameter."""
        return abs(self.system)


def order_parameters(
    cosine: NDArray[np.float64], sine: NDArray[np.float64], weight: NDArray[np.float64], membership: Membership
) -> OrderParameters:
    """Mean fields of phases given by cosine and sine, each node weighted by w·a (all shape (N,))."""
    total: NDArray[np.complex128] = membership.total(weight * cosine) + 1j * membership.total(weight * sine)
    system = complex(np.add.reduce(total)) / max(membership.active_nodes, 1)
    total /= np.maximum(membership.active_of_cluster, 1.0)
    return OrderParameters(of_cluster=total, system=system)


def wrap(phase: NDArray[np.float64]) -> NDArray[np.float64]:
    """Brings phases into [−π, π]."""
    turns: NDArray[np.float64] = np.rint(phase * (1.0 / _TURN))
    return phase - turns * _TURN


@dataclass(frozen=True, slots=True, eq=False)
class Reading:
    """The measured phases after a tick, from which KPIs are computed; the dynamics use the true ones."""

    # float64, shape (N,), rad within [−π, π]: what the nodes report, isolated ones included
    reported: NDArray[np.float64]
    fields: OrderParameters  # mean fields as the sensors see them


class PhaseField:
    """The phases of all nodes, and their sensors.

    Attributes:
        phase: float64, shape (N,), rad, within [−π, π]: θ.
        cosine: float64, shape (N,): cos θ.
        sine: float64, shape (N,): sin θ.
    """

    def __init__(self, membership: Membership, noise: Noise) -> None:
        nodes, clusters = membership.nodes, membership.clusters
        self._membership = membership
        self._noise = noise
        self._frequency = 0.05 * noise.clipped_normal(Stream.NODE_FREQUENCY, nodes)
        self._drift = noise.clipped_normal(Stream.NODE_DRIFT, nodes)
        self._cluster_frequency = 0.015 * noise.clipped_normal(Stream.CLUSTER_FREQUENCY, clusters)
        self._cluster_drift = noise.clipped_normal(Stream.CLUSTER_DRIFT, clusters)
        self._set(0.25 * noise.normal(Stream.INITIAL_PHASE, 0, nodes))

    def measure(self, weight: NDArray[np.float64]) -> OrderParameters:
        """The true mean fields, each node weighted by w·a."""
        return order_parameters(self.cosine, self.sine, weight, self._membership)

    def advance(self, tick: int, fields: OrderParameters, gains: Gains, effects: Effects) -> None:
        """Moves every phase by one second.

        Args:
            tick: names the noise.
            fields: mean fields at the start of the tick. Isolated nodes listen to them as well, one way.
            gains: coupling of the tick.
            effects: the environment's drifts and sensing noise, and the faults of nodes.
        """
        environment, membership = effects.environment, self._membership
        pull = membership.spread(gains.k1 * fields.of_cluster + gains.k2 * (0.5 * fields.system + 0.5))
        noise = math.sqrt(_PHASE_NOISE**2 + (gains.k1**2 + gains.k2**2) * environment.sigma_m**2)
        phase = self.phase + (
            (pull.imag * self.cosine - pull.real * self.sine) * effects.coupling
            + self._frequency
            + environment.omega * self._drift
            + effects.shift
            + membership.spread(self._common_increment(tick, environment))
            + noise * self._noise.normal(Stream.NODE_PHASE, tick, membership.nodes)
        )
        is_held = ~np.isnan(effects.held)
        directions = membership.spread(np.angle(fields.of_cluster))
        self._set(wrap(np.where(is_held, directions + effects.held, phase)))

    def read(self, tick: int, fields: OrderParameters, weight: NDArray[np.float64], effects: Effects) -> Reading:
        """Reads the phase sensors, including their faults.

        A node's own report adds a little telemetry noise to its reading. A stealthy node falsifies only its report: the
        fields still contain its true phase.

        Args:
            tick: names the noise.
            fields: the true mean fields.
            weight: of each node in the fields.
            effects: errors of the sensors, and the nodes with falsified reports.
        """
        membership, noise = self._membership, self._noise
        error = effects.sensor_noise * noise.normal(Stream.SENSOR_NOISE, tick, membership.nodes) + effects.sensor_offset
        phase = error + self.phase
        aligned = membership.spread(np.angle(fields.of_cluster))
        report_noise = _REPORT_NOISE * noise.normal(Stream.REPORT, tick, membership.nodes)
        reported = wrap(np.where(effects.lying, aligned, phase) + report_noise)
        return Reading(reported, order_parameters(np.cos(phase), np.sin(phase), weight, membership))

    def _set(self, phase: NDArray[np.float64]) -> None:
        self.phase, self.cosine, self.sine = phase, np.cos(phase), np.sin(phase)

    def _common_increment(self, tick: int, environment: Environment) -> NDArray[np.float64]:
        """What all nodes of a cluster move by together, shape (M,)."""
        clusters = self._membership.clusters
        draws = self._noise.normal(Stream.COMMON_PHASE, tick, clusters + 1)
        system = environment.w0 + _SYSTEM_NOISE * float(draws[0])
        if clusters == 1:
            return np.full(1, system)
        increment = _CLUSTER_NOISE * draws[1:] + self._cluster_frequency + system
        increment += environment.omega_cluster * self._cluster_drift
        return increment
