"""Governs a server that has only KPIs and parameters with the daemon's controller, in virtual time."""

from functools import partial
from typing import Protocol

from controller.config.policies import assessor
from controller.config.settings import Config
from controller.runtime.plant import Plant, PlantInfo
from metrics.observation import Capability, Observation
from metrics.parameters import Parameters
from state.governor import GovernorSettings
from state.nodes.isolation import IsolationPolicy
from state.qecs.declarations import ClusterPolicy
from testbed.simulated.loop_stage import LoopStage


class Server(Protocol):
    """A server without nodes."""

    parameters: Parameters

    def step(self) -> dict[str, float]:
        """Advance by one tick, and return the KPIs."""


class GovernedKpis(LoopStage):
    """A server under a daemon that has passed the first three phases.

    Attributes:
        kpis, parameters: what the server has published in each tick, and its parameters then.
    """

    def __init__(self, server: Server, healing: ClusterPolicy | None = None) -> None:
        plant = _KpiPlant(server)
        self.server = server
        self.kpis = plant.kpis
        self.parameters = plant.past_parameters
        settings = GovernorSettings(IsolationPolicy(), healing or ClusterPolicy(preventive=False), daemon=True)
        super().__init__(plant, settings, partial(assessor, Config()), lambda: float(len(self.kpis)))


class _KpiPlant(Plant):
    """Each observation advances the server by one tick."""

    info = PlantInfo("toy", "qecs", frozenset({Capability.PARAMETERS}), seed=None, real_time=False, interval_s=0.0)

    def __init__(self, server: Server) -> None:
        self._server = server
        self.kpis: list[dict[str, float]] = []
        self.past_parameters: list[Parameters] = []

    def epoch_seen(self, *_) -> int:
        return 0

    def observe(self, *_) -> list[Observation]:
        self.kpis.append(self._server.step())
        self.past_parameters.append(self._server.parameters)
        tick = len(self.kpis)
        return [Observation(tick, float(tick), float(tick), self.kpis[-1], parameters=self._server.parameters)]

    def parameters(self) -> Parameters:
        return self._server.parameters

    def apply(self, parameters: Parameters, **_) -> None:
        self._server.parameters |= parameters
