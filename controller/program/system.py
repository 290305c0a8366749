"""Declares an owner's program as a kind of system, and leads to everything that governing it does.

1. `make_plant` reads its KPIs, and reads and sets its parameters, over four HTTP routes.
2. `make_assessor` judges each KPI by its limit, and looks for anomalies and drifts.
3. `controller/loop/controller.py` gives these to `state/governor.py`, which tries other values of the parameters.
4. `phases` checks the connection, the parameters and the KPIs. `make_follower` prepares the rollback after a crash.
"""

# ruff: noqa: PLC0415 - each method imports what it needs, so that a command loads no more

from __future__ import annotations

from typing import TYPE_CHECKING

from controller.cluster.http_system import HttpSystem
from controller.runtime.plant import PlantInfo
from controller.runtime.system_names import PROGRAM
from metrics.assessment import PlantAssessor
from state.machine.event import Phase

if TYPE_CHECKING:
    from controller.loop.phases.checks import Checks
    from controller.loop.phases.follower import Follower, Surroundings


class ProgramSystem(HttpSystem):
    """A program at `plant.url`. The names of its KPIs and parameters mean nothing to IACE."""

    name = PROGRAM
    has_parameters = True
    has_services = False
    judges_benefit = False

    def make_assessor(self) -> PlantAssessor:
        """Create the assessor of the declared KPIs."""
        from controller.program.assessor import ProgramAssessor

        return ProgramAssessor(self.config.catalogue(), self.config.schedule.persistence_ticks)

    def phases(self, follower: Follower) -> Checks:
        """The checks of the connection, the parameters and the KPIs."""
        from controller.program.phases import check_connection, check_kpis, check_parameters

        del follower
        return {Phase.PHASE_I: check_connection, Phase.PHASE_II: check_parameters, Phase.PHASE_III: check_kpis}

    def make_follower(self, surroundings: Surroundings) -> Follower:
        """Create the follower, which prepares the rollback after a crash and names unusable parameters."""
        from controller.program.follower import ProgramFollower

        return ProgramFollower(self.config, surroundings)

    def connected_text(self, info: PlantInfo, epoch: int, phase: str) -> str:
        """Name only the address, because epochs and phases mean nothing to a program's owner."""
        del epoch, phase
        return f"connected to {info.name}"

    def check_plant(self) -> str:
        """Check that each declared KPI and parameter can be read."""
        from controller.program.doctor import check_program

        return check_program(self.config)
