"""Declares an owner's program as a kind of system, and leads to everything that governing it does.

1. `make_plant` reads its KPIs from Prometheus, and sets its parameters by commands or files; or else an adapter does.
2. `make_assessor` judges each KPI by its limit, and looks for anomalies and drifts.
3. `controller/loop/controller.py` gives these to `state/governor.py`, which tries other values of the parameters.
4. `phases` checks the connection, the parameters and the KPIs. `make_follower` prepares the rollback after a crash.
"""

# ruff: noqa: PLC0415 - each method imports what it needs, so that a command loads no more

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from controller.cluster.http_system import HttpSystem
from controller.loop.system_kind import PlantOptions
from controller.runtime.clock import VirtualClock
from controller.runtime.data_dir import WRITES
from controller.runtime.plant import Plant, PlantInfo
from controller.runtime.system_names import PROGRAM
from metrics.assessment import PlantAssessor
from state.machine.event import Phase

if TYPE_CHECKING:
    from controller.loop.phases.checks import Checks
    from controller.loop.phases.follower import Follower, Surroundings
    from controller.program.parameter import Parameter
    from controller.program.queries import Queries
    from controller.runtime.leadership.plant_lease import LeaseKeeper


class ProgramSystem(HttpSystem):
    """One or several programs. The names of their KPIs and parameters mean nothing to IACE."""

    name = PROGRAM
    has_parameters = True
    has_services = False
    judges_benefit = False

    @property
    def lock_names(self) -> Sequence[str]:
        """What each setter changes, since one Prometheus has many programs; or else the adapter's address."""
        if self.config.may_be_program:
            return super().lock_names
        return [parameter.setter.identity for parameter in self._declared(None, None)]

    def make_plant(self, options: PlantOptions) -> Plant:
        """Create the adapter; `ConfigInvalidError` if the address or the token file is invalid."""
        from controller.cluster.left_trial import stored_setters
        from controller.program.parameters import DeclaredParameters
        from controller.program.plant import ProgramPlant
        from controller.program.prometheus_kpis import PrometheusKpis
        from controller.program.queries import Queries
        from controller.program.stored_setters import from_stored

        config, data_dir = self.config, options.data_dir
        records = data_dir and data_dir / WRITES
        queries = Queries(config.plant) if config.plant.kind == "program" else None
        left = [] if data_dir is None else stored_setters(data_dir)
        former = [parameter for stored in left for parameter in from_stored(stored, queries, records)]
        has_left_trial = any(parameter.name in options.on_trial() for parameter in former)
        if config.may_be_program and (config.parameters or not has_left_trial):
            return super().make_plant(options)
        kpis = super().make_plant(options) if queries is None else PrometheusKpis(config, queries)
        return ProgramPlant(kpis, DeclaredParameters(self._declared(queries, records), former, options.on_trial))

    def _declared(self, queries: Queries | None, records: Path | None) -> list[Parameter]:
        from controller.program.commands import Commands
        from controller.program.parameter import Parameter

        commands = Commands(str(Path.cwd()), has_shared_journal=bool(self.config.journal.url))
        return [Parameter(name, table, commands, queries, records) for name, table in self.config.parameters.items()]

    def make_lease_keeper(self, host: object | None) -> LeaseKeeper | None:
        """Only an adapter that sets the parameters may grant a lease."""
        return super().make_lease_keeper(host) if self.config.may_be_program else None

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

    def check_plant(self, data_dir: Path | None = None) -> str:
        """Check that each declared KPI and parameter can be read."""
        from controller.program.doctor import check_program

        return check_program(self.config, self.make_plant(PlantOptions(VirtualClock(), data_dir=data_dir)))
