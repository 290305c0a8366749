"""Simulates one run of the controller's process, from its start to its crash, like the daemon but without threads.

The controller, its recovery and the journal are the real ones. Parts without influence on decisions are left out:
stores, streams, the API's transport and the checks of the phases, whose verdicts the simulation supplies.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from controller.loop.controller import Connection, Controller
from controller.loop.outputs import Callbacks
from controller.loop.plant_time import PlantTime
from controller.loop.snapshots import Snapshots
from controller.runtime.clock import Clock
from controller.runtime.plant import Plant
from controller.simulation.checks import Oracle
from controller.simulation.evidence import TickView
from controller.simulation.faults import ActiveFaults, FaultKind
from controller.simulation.world import LightObservation
from metrics.assessment import Assessment
from metrics.cluster_assessor import Assessor
from metrics.errors import PlantUnavailableError, StoreFailedError
from metrics.observation import Observation
from state import action as cmd, governor_inputs as inputs
from state.exit_codes import CheckResult, CheckStatus, PhaseResult
from state.governor import GovernorSettings
from state.governor_inputs import Decision
from state.journal.journal import Journal, recover, resume
from state.machine.event import Phase
from state.nodes.isolation import IsolationPolicy
from state.qecs.declarations import ClusterPolicy

Row = tuple[Any, ...]
_INTENT = b'"key":'  # every event that intends or answers an action has a key


class SimulatedJournal(Journal):
    """A journal in memory, which outlives the processes: these may crash or hang before, during and after each write.

    SQLite keeps a write completely or not at all. Separate tests crash real processes to check this.

    Attributes:
        on_synced: called with the rows of each commit once they are durable.
    """

    def __init__(self, faults: ActiveFaults) -> None:
        super().__init__(Path(":memory:"))
        self.on_synced: Callable[[Sequence[Row]], None] = lambda _rows: None
        self._faults = faults

    def reopen(self) -> None:
        """Read what is durable, as a new process does."""
        self._tip, self._epoch = self._read_tip()

    def _write(self, rows: Sequence[Row]) -> None:
        points = ("append", "intent") if any(_INTENT in row[2] for row in rows) else ("append",)
        self._pass(points, "before")
        if self._faults.active(FaultKind.DISK_FULL):
            raise StoreFailedError("database or disk is full")
        self._pass(points, "torn")
        super()._write(rows)
        self.on_synced(rows)
        self._pass(points, "after")

    def _pass(self, points: Sequence[str], step: str) -> None:
        self._faults.point(*(f"{name}.{step}" for name in points))


RUN_NAME = "sim"
KEY_PREFIX = f"{RUN_NAME}/"
CONNECT_S = 2.0
DEADLINE_S = 2.0
UNAVAILABLE_S = 120.0
SNAPSHOT_EVENTS = 40
SNAPSHOTS_KEPT = 2
CHECKED = (Phase.PHASE_I, Phase.PHASE_II, Phase.PHASE_III)
VERDICTS = {"passed": CheckStatus.PASSED, "failed": CheckStatus.FAILED, "undecided": CheckStatus.INCONCLUSIVE}


@dataclass(frozen=True, slots=True)
class Site:
    """The environment that outlives a process."""

    clock: Clock  # true time
    faults: ActiveFaults  # the active faults
    journal: SimulatedJournal  # the journal on the disk
    oracle: Oracle  # the oracle that checks the run
    link: Callable[[], Plant]  # opens a connection to the plant
    assessor: Callable[[], Assessor]  # creates an assessor


class _ObservedAssessor(Assessor):
    """Assesses like `assessor`, and first gives the oracle the evidence for the next decision."""

    def __init__(self, assessor: Assessor, oracle: Oracle) -> None:
        self._assessor = assessor
        self._oracle = oracle

    def assess_nodes(self, observation: Observation) -> Assessment:
        """Assess the nodes of a tick, about which the governor will decide."""
        nodes = self._assessor.assess_nodes(observation)
        topology = observation.topology
        received_s = observation.received_s
        # The light world's own values are used, not the assessor's.
        nodes_shown = observation if isinstance(observation, LightObservation) else nodes
        findings = observation.reading if isinstance(observation, LightObservation) else nodes.findings
        if topology is not None and findings is not None and nodes_shown.active is not None:
            view = TickView(
                observation.tick,
                received_s,
                topology,
                findings,
                nodes_shown.active,
                nodes_shown.held,
                coherence=observation.kpis["coherence"],
                disagreement=nodes_shown.disagreement,
            )
            self._oracle.assessed(view)
        return nodes

    def assess(self, observation: Observation, nodes: Assessment | None = None) -> Assessment:
        """Assess the rest of a tick, after which the governor will decide on parameters."""
        assessment = self._assessor.assess(observation, nodes)
        self._oracle.modelled(assessment.environment)
        return assessment


class Process:
    """A controller that has just been started.

    Args:
        site: the environment of the process.
        policy: the isolation policy.
        last_recorded_s: time of the latest recorded telemetry, in the governor's time.

    Raises:
        StoreFailedError: the journal cannot be written.
        CrashedError: the process crashed during its start.
    """

    def __init__(self, site: Site, policy: IsolationPolicy, last_recorded_s: float | None) -> None:
        self._site = site
        site.journal.reopen()
        recover(site.journal, daemon=True)  # it checks each snapshot against the events before it
        recovered = resume(site.journal, daemon=True)
        site.oracle.started(recovered.state)
        last_times_s = [at_s for at_s in (recovered.at_s, last_recorded_s) if at_s is not None]
        self._controller = Controller(
            _settings(policy),
            journal=site.journal,
            publisher=Callbacks(),  # the oracle reads the disk instead
            clock=site.clock,
            time=PlantTime(max(last_times_s, default=None), clock=site.clock.monotonic_s),
            state=recovered.state,
        )
        self.governor = self._controller.governor
        self._snapshots = Snapshots(site.journal, recovered.snapshots)
        self._plant: Plant | None = None

    @property
    def now_s(self) -> float:
        """The governor's time."""
        return self._controller.time.now_s

    def turn(self) -> None:
        """Run one scheduled turn: observe, decide, act.

        Raises:
            StoreFailedError: the journal cannot be written, and the process ends.
            CrashedError: the process crashed.
            InvariantBreachError: the controller has a bug.
        """
        self._site.faults.point("turn")
        try:
            self._advance()
        except PlantUnavailableError as silence:
            self._controller.handle_silence(silence)
        self._snapshots.take_when_due(self._controller, after_events=SNAPSHOT_EVENTS, kept_max=SNAPSHOTS_KEPT)
        self._site.oracle.after_turn(self.governor)

    def command(self, command: cmd.Command, key: str | None) -> Decision:
        """Execute an operator's command."""
        return self._controller.submit(inputs.Commanded(command, "ada", "simulated", key))

    def reload(self, policy: IsolationPolicy) -> None:
        """Change the isolation policy."""
        self._site.oracle.reconfigured(policy)
        reloaded = inputs.ConfigReloaded("0" * 64, ("isolation",), "ada", self._site.clock.monotonic_s())
        self._controller.reload(_settings(policy), self._assessor(), reloaded)

    def stop(self) -> None:
        """Shut down cleanly."""
        self._controller.submit(inputs.Stopped(143, "SIGTERM"))

    def _assessor(self) -> Assessor:
        return _ObservedAssessor(self._site.assessor(), self._site.oracle)

    def _advance(self) -> None:
        if self._controller.loop is None and self._controller.is_connection_due:
            self._connect()
        for _ in self._controller.tick():
            self._check_phase()

    def _check_phase(self) -> None:
        """The checks of a phase take one tick, and end with the simulated verdict."""
        state = self.governor.state
        if state.pause is not None or state.phase not in CHECKED:
            return
        fault = self._site.faults.take(FaultKind.PHASE)
        status = VERDICTS["passed" if fault is None else fault.args["verdict"]]
        check = CheckResult("simulated", status, "as the world says")
        self._controller.submit(inputs.PhaseEnded(PhaseResult(state.phase, (check,), self.now_s, self.now_s)))

    def _connect(self) -> None:
        self._plant = self._plant or self._site.link()
        info = self._plant.connect(CONNECT_S)
        connection = Connection(
            plant=self._plant,
            info=info,
            clock=self._site.clock,
            assessor=self._assessor(),
            name=RUN_NAME,
            epoch=self._controller.latest_epoch(self._plant, DEADLINE_S) + 1,
            facts={"plant": info.name},
            deadline_s=DEADLINE_S,
            patience_s=UNAVAILABLE_S,
        )
        self._site.oracle.connected()
        self._controller.connect(connection)


def _settings(policy: IsolationPolicy) -> GovernorSettings:
    return GovernorSettings(policy, ClusterPolicy(), auto_apply=True, daemon=True)
