"""Joins the source of a program's KPIs with the commands and files of its parameters."""

import logging
from collections.abc import Sequence
from dataclasses import replace

from controller.program.parameters import DeclaredParameters
from controller.runtime.plant import KpiSource, Plant, PlantInfo
from controller.runtime.system_names import PROGRAM
from metrics.errors import PlantUnavailableError
from metrics.observation import Capability, Observation
from metrics.parameters import Parameters

_log = logging.getLogger(f"iace.{__name__}")


class ProgramPlant(Plant):
    """One or several programs. Their parameters can be read and set while no KPI can."""

    def __init__(self, kpis: KpiSource, declared: DeclaredParameters) -> None:
        self.kpis = kpis
        self.declared = declared
        self._logged: dict[str, str] = {}

    @property
    def info(self) -> PlantInfo:
        """That of the source, with the parameters."""
        capabilities = frozenset({Capability.PARAMETERS} if self.declared.in_use else ())
        problems = {name: problem.public_text for name, problem in self.declared.problems.items()}
        return replace(
            self.kpis.info,
            capabilities=capabilities,
            unannounced=frozenset(),
            no_healing="",
            parameter_problems=problems,
            has_epochs=False,
        )

    @property
    def writer(self) -> DeclaredParameters:
        """The owner's commands and files."""
        return self.declared

    def connect(self, deadline_s: float) -> PlantInfo:
        """Connect to the source of the KPIs."""
        if (info := self.kpis.connect(deadline_s)).system != PROGRAM:
            raise PlantUnavailableError(f"{info.name} is a QECS cluster, whose parameters need no `set`: remove that")
        return self.info

    def observe(self, deadline_s: float) -> Sequence[Observation]:
        """The new ticks, with the parameters that can be read."""
        observations = self.kpis.observe(deadline_s)
        if not observations:
            return observations
        parameters = self.declared.read() or None
        self._log_unreadable()
        return [replace(observation, parameters=parameters) for observation in observations]

    def next_tick_in_s(self) -> float:
        """The time until `observe` has a new tick."""
        return self.kpis.next_tick_in_s()

    def epoch_seen(self, deadline_s: float) -> int:
        """A program knows no epochs."""
        del deadline_s
        return 0

    def parameters(self) -> Parameters:
        """The parameters that can be read."""
        return self.declared.read()

    def close(self) -> None:
        """Close the connections; the programs are left as they are."""
        self.declared.close()
        self.kpis.close()

    def _log_unreadable(self) -> None:
        """Log once why a parameter cannot be read, with the output of its command."""
        problems = self.declared.unreadable
        for name, problem in problems.items():
            if self._logged.get(name) != str(problem):
                _log.warning("%s", problem.private_text)
        self._logged = {name: str(problem) for name, problem in problems.items()}
