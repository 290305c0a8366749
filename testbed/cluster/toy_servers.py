"""Simulates servers that publish only KPIs, with dynamics that have nothing in common with the reference cluster.

Each KPI gets worse with the distance of λ1, λ2 and α from an optimum, which a fault moves. A test sets the optimum,
the shape of its valley, the parameters that matter, the published KPIs, and their lag, delay, noise and drift.
"""

import math
import random
from collections import deque
from dataclasses import dataclass
from enum import StrEnum

from metrics.parameters import Parameters

HEALTHY = {"coherence": 0.96, "gas": 0.975, "action_cost": 0.025}
ROOM = {"coherence": -0.06, "gas": -0.025, "action_cost": 0.025}  # from there to the limit
FAULT_TICK = 80
DRIFT_TICKS = 150.0  # time constant of the KPIs' own wandering
SATURATION = 12.0  # of the badness, in units of `ROOM`


class Trouble(StrEnum):
    """What happens at `FAULT_TICK`."""

    MOVED = "the optimum moves"
    LASTING = "no parameter has an effect"


@dataclass(frozen=True, slots=True)
class Dynamics:
    """How a toy server behaves. Badness, noise and drift are in units of `ROOM`, so a badness of 1 reaches a limit."""

    optimum: Parameters
    trouble: Trouble = Trouble.MOVED
    badness: float = 3.0  # of the default parameters after the fault
    weights: tuple[float, float, float] = (1.0, 1.0, 0.0)  # of λ1, λ2 and α
    power: float = 2.0  # of the distance
    published: tuple[str, ...] = tuple(HEALTHY)
    lag_ticks: float = 8.0
    delay_ticks: int = 0
    noise: float = 0.05
    drift: float = 0.0
    fault_ticks: float = math.inf
    fading_ticks: float = 1.0  # in which the fault ends

    def badness_at(self, parameters: Parameters, tick: int) -> float:
        """The badness at which the KPIs would settle."""
        remaining = min(1.0, max(0.0, 1.0 - (tick - FAULT_TICK - self.fault_ticks) / self.fading_ticks))
        if tick < FAULT_TICK or self.trouble is not Trouble.MOVED:
            return 0.0 if tick < FAULT_TICK else remaining * self.badness
        badness = self.badness * (self._distance(parameters) / self._distance(Parameters())) ** self.power
        return remaining * SATURATION * math.tanh(badness / SATURATION)

    def _distance(self, parameters: Parameters) -> float:
        weight1, weight2, weight_alpha = self.weights
        return math.hypot(
            weight1 * math.log(parameters.lambda1 / self.optimum.lambda1),
            weight2 * math.log(parameters.lambda2 / self.optimum.lambda2),
            weight_alpha * (parameters.alpha - self.optimum.alpha),
        )


class ToyServer:
    """A server with these dynamics. Its noise does not depend on its `parameters`, which anyone may set."""

    def __init__(self, dynamics: Dynamics, seed: int = 0) -> None:
        self.dynamics = dynamics
        self.parameters = Parameters()
        self._random = random.Random(f"noise {seed}")
        self._pending = deque([self.parameters] * dynamics.delay_ticks)
        self._tick = 0
        self._badness = 0.0
        self._drift = 0.0

    def step(self) -> dict[str, float]:
        """Advance by one tick, and return the KPIs."""
        dynamics = self.dynamics
        self._pending.append(self.parameters)
        settled = dynamics.badness_at(self._pending.popleft(), self._tick)
        self._tick += 1
        self._badness += (settled - self._badness) / dynamics.lag_ticks
        self._drift += self._random.gauss(-self._drift / DRIFT_TICKS, dynamics.drift * math.sqrt(2.0 / DRIFT_TICKS))
        kpis = {}
        for name in dynamics.published:
            badness = self._random.gauss(self._badness + self._drift, dynamics.noise)
            kpis[name] = min(1.0, max(0.0, HEALTHY[name] + ROOM[name] * badness))
        return kpis
