"""Declares QECS clusters as a kind of system, and leads to everything that a run on one does.

1. `make_plant` observes the cluster and acts on it: in this process, over HTTP, or in a recording.
2. `make_assessor` turns each observation into the gravity of nodes, KPIs and forecasts.
3. `controller/loop/controller.py` gives these to `state/governor.py`, which isolates nodes and tries other parameters.
4. `phases` has the checks of phases I to III, and `make_follower` repeats them while the cluster is governed.
5. Phase IV and its proposals are in `controller/proposals/improvement.py`.
"""

# ruff: noqa: PLC0415 - each method imports what it needs, so that a command loads no more

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from controller.cluster.http_system import ESSENTIAL_CHECKS, HttpSystem
from controller.loop.scenario import PlannedFaults, Scenario
from controller.loop.system_kind import PlantOptions, ServedPlant, SystemKind
from controller.runtime.plant import Plant
from metrics.assessment import PlantAssessor
from state.machine.event import Phase

if TYPE_CHECKING:
    from controller.loop.phases.checks import Checks
    from controller.loop.phases.follower import Follower, Surroundings
    from controller.loop.phases.session import Session, Ticking
    from controller.runtime.leadership.plant_lease import LeaseKeeper
    from state.exit_codes import PhaseResult


class ClusterSystem(SystemKind):
    """A QECS cluster, however it is reached."""

    has_parameters = True
    has_services = False
    judges_benefit = False
    essential_checks = ESSENTIAL_CHECKS

    def make_assessor(self) -> PlantAssessor:
        """Create the assessor, which computes the gravity field, the KPIs and the model of the cluster."""
        from metrics.cluster_assessor import Assessor

        return Assessor(
            self.config.catalogue(),
            gravity_critical=self.config.gravity.critical,
            g0=self.config.gravity.unit,
            evidence_ticks=self.config.gravity.evidence_ticks,
            warm_up_s=self.config.gravity.warm_up_s,
            persistence_ticks=self.config.schedule.persistence_ticks,
        )

    def phases(self, follower: Follower) -> Checks:
        """The checks of the connection, the ledger and the field. The monitor continues the audit of Phase II."""
        from controller.cluster.phases.field_security import field
        from controller.cluster.phases.initialization import initialization
        from controller.cluster.phases.monitoring import ClusterMonitor
        from controller.cluster.phases.transaction_security import transactions

        auditor = follower.auditor if isinstance(follower, ClusterMonitor) else None
        findings = follower.findings if isinstance(follower, ClusterMonitor) else None
        return {
            Phase.PHASE_I: initialization,
            Phase.PHASE_II: partial(transactions, auditor=auditor, findings=findings),
            Phase.PHASE_III: field,
        }

    def ledger_phase(self, follower: Follower) -> Callable[[Session], Ticking[PhaseResult]] | None:
        """Phase II with the ledger's checks alone."""
        from controller.cluster.phases.monitoring import ClusterMonitor
        from controller.cluster.phases.transaction_security import ledger_alone

        return partial(ledger_alone, auditor=follower.auditor) if isinstance(follower, ClusterMonitor) else None

    def make_follower(self, surroundings: Surroundings) -> Follower:
        """Create the monitor that repeats the checks. It continues the audit, and a daemon's also its findings."""
        from controller.cluster.ledger.audit_store import AuditStore
        from controller.cluster.ledger.kept_audit import KeptAudit
        from controller.cluster.phases.findings import StandingFindings
        from controller.loop.lifecycle.plant_identity import PLANT_NOTE

        is_daemon = surroundings.is_daemon
        journal = surroundings.journal if is_daemon else None
        store = None
        if is_daemon or not self.is_virtual:  # a run has a simulated cluster of its own
            store = AuditStore(surroundings.data_dir, self.plant_name, journal)
        audit = KeptAudit(store, self.config.ledger, is_daemon=is_daemon, is_simulated=self.is_virtual)
        findings = None
        if journal is not None:
            findings = StandingFindings(journal)
            findings.refute_by_runs(surroundings.data_dir, journal.noted(PLANT_NOTE))
        make_monitor = self._monitor_maker(surroundings)
        return make_monitor(surroundings.plant, surroundings.record, surroundings.console, audit, findings)

    def planned_faults(self, session: Session, scenario: Scenario | None, plant: Plant) -> PlannedFaults:
        """Create the schedule that injects the faults of `--scenario`."""
        from controller.cluster.scenario_faults import ScenarioFaults

        return ScenarioFaults(session, scenario, plant)

    def _monitor_maker(self, surroundings: Surroundings) -> Callable[..., Follower]:
        from controller.cluster.phases.monitoring import ClusterMonitor

        del surroundings
        return ClusterMonitor


class EmbeddedCluster(ClusterSystem):
    """The reference cluster of `qecs/`, in this process."""

    is_virtual = True

    def make_plant(self, options: PlantOptions) -> Plant:
        """Create the cluster; `ConfigInvalidError` if its size is invalid."""
        from controller.cluster.plants.embedded import EmbeddedPlant

        plant = self.config.plant
        return EmbeddedPlant(
            plant.nodes, plant.clusters, plant.seed, clock=options.virtual, bodies_max=options.bodies_max
        )

    def served_plant(self, adapter: Plant) -> ServedPlant | None:
        """The adapter, because the daemon's API also serves the routes of its cluster."""
        from controller.cluster.plants.embedded import EmbeddedPlant

        return adapter if isinstance(adapter, EmbeddedPlant) else None

    def make_lease_keeper(self, host: object | None) -> LeaseKeeper | None:
        """Keep the lease in the cluster, if other controllers can reach that."""
        from controller.cluster.plants.embedded import EmbeddedLeaseKeeper

        return None if host is None else EmbeddedLeaseKeeper(host)


class HttpCluster(HttpSystem, ClusterSystem):
    """A cluster at `plant.url`."""

    def check_plant(self, data_dir: Path | None = None) -> str:
        """Check that the cluster answers, and list what IACE can do with it."""
        del data_dir
        from controller.cluster.doctor import check_plant

        return check_plant(self.config)

    def _monitor_maker(self, surroundings: Surroundings) -> Callable[..., Follower]:
        from controller.cluster.follower import HttpClusterFollower

        return partial(HttpClusterFollower, self.config, surroundings)


class RecordedCluster(ClusterSystem):
    """The recorded telemetry of a cluster."""

    is_virtual = True
    no_daemon = "a recording cannot be governed by the daemon; use iace run or iace backtest"
    no_verdict = "a recording shows no ledger: its required checks were skipped"

    def make_plant(self, options: PlantOptions) -> Plant:
        """Read the recording."""
        from controller.recordings.plant import replay

        return replay(self.config, options.virtual)

    def make_follower(self, surroundings: Surroundings) -> Follower:
        """Repeat no checks, because a recording has neither modules nor a ledger."""
        from controller.loop.phases.follower import Follower

        del surroundings
        return Follower()
