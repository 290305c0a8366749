"""Declares servers behind a load balancer as a kind of system, and leads to everything that governing them does.

1. `make_plant` joins a source of evidence and a balancer, both from `controller/sources/`.
2. `make_assessor` compares each server with its peers.
3. `controller/loop/controller.py` gives the findings to `state/governor.py`, which drains, repairs and readmits.
4. `phases` checks the measurements. `make_follower` records incidents, and lets servers return after IACE has ended.
5. `../repair/` runs the programs of repairs, and `doctor/` has the checks of `iace doctor`.
"""

# ruff: noqa: PLC0415 - each method imports what it needs, so that a command loads no more

from pathlib import Path
from typing import TYPE_CHECKING

from controller.loop.system_kind import PlantOptions, SystemKind
from controller.runtime.doctor_findings import NotApplicableError
from controller.runtime.plant import Plant, PlantInfo
from metrics.assessment import PlantAssessor
from state.machine.event import Phase

if TYPE_CHECKING:
    from controller.loop.phases.checks import Checks
    from controller.loop.phases.follower import Follower, Surroundings
    from controller.runtime.leadership.plant_lease import LeaseKeeper
    from metrics.fleet.spared.estimate import SparedRequests
    from state.journal.journal import Journal


class FleetSystem(SystemKind):
    """Servers that do the same work.

    No check of the phases is essential, because every tick checks its evidence again. Doubtful evidence then stops only
    the decisions that depend on it.
    """

    name = "fleet"
    has_parameters = False
    has_services = True
    judges_benefit = True

    def make_plant(self, options: PlantOptions) -> Plant:
        """Create the adapter for the configured sources and balancer."""
        from controller.fleet.factory import make_fleet

        return make_fleet(self.config, options)

    def make_assessor(self) -> PlantAssessor:
        """Create the assessor, which compares each server with its peers."""
        from metrics.fleet.assessor import FleetAssessor

        return FleetAssessor(
            self.config.catalogue(),
            gravity_critical=self.config.gravity.critical,
            persistence_ticks=self.config.schedule.persistence_ticks,
        )

    def phases(self, follower: Follower) -> Checks:
        """The checks of the measurements, and of whether the servers are comparable."""
        from controller.fleet.phases import field, initialization, transactions

        del follower
        return {Phase.PHASE_I: initialization, Phase.PHASE_II: transactions, Phase.PHASE_III: field}

    def make_spared_estimate(self) -> SparedRequests:
        """Create the estimate of the failed and slow requests that drains spare users."""
        from metrics.fleet.spared.estimate import SparedRequests
        from state.journal.incidents import RELAPSE_S

        return SparedRequests(RELAPSE_S)

    def make_follower(self, surroundings: Surroundings) -> Follower:
        """Create the follower, which records incidents and lets servers return after this process has ended."""
        from controller.fleet.follower import FleetFollower

        return FleetFollower(self.config, surroundings)

    def make_lease_keeper(self, host: object | None) -> LeaseKeeper | None:
        """Keep the lease at the balancer, if there is one."""
        del host
        balancer = self.config.fleet.actuator.balancer
        return None if balancer is None else balancer.make_lease_keeper()

    def note_identity(self, journal: Journal) -> None:
        """Store which balancer the journal belongs to."""
        from controller.fleet.identity import note_balancer

        note_balancer(journal, self.config.fleet.actuator.balancer)

    def has_moved_from(self, former_name: str, journal: Journal) -> bool:
        """Whether only the source of evidence has changed."""
        from controller.fleet.identity import is_same_fleet

        return is_same_fleet(journal, former_name, self.config.fleet.actuator.balancer)

    def connected_text(self, info: PlantInfo, epoch: int, phase: str) -> str:
        """Name only the source, because epochs and phases mean nothing to a fleet's operator."""
        del epoch, phase
        return f"connected to {info.name}"

    def check_plant(self, data_dir: Path | None = None) -> str:
        """Skip this check, because `doctor/` has one for each source and for the balancer."""
        del data_dir
        raise NotApplicableError("covered by the fleet checks below")
