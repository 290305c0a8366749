"""Simulates one run of the controller's process, from its start to its crash, like the daemon but without threads.

Governor, policy, loop, effector, recovery and the journal are the real ones. Parts without influence on decisions are
left out: stores, streams, the API's transport and the checks of the phases, whose verdicts the simulation supplies.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from controller.loop.executor import ActionExecutor
from controller.loop.loop import Loop, write_events
from controller.loop.plant_time import PlantTime
from controller.loop.publisher import Publisher
from controller.plant import Plant
from controller.simulation.checks import Oracle
from controller.simulation.evidence import TickView
from controller.simulation.faults import ActiveFaults, FaultKind
from controller.simulation.world import LightObservation
from controller.system.clock import Clock
from metrics.assessment import Assessment
from metrics.cluster_assessor import Assessor
from metrics.errors import PlantRefusedError, PlantUnavailableError, StoreFailedError
from metrics.observation import Observation
from state import action as cmd, governor_inputs as inputs
from state.exit_codes import CheckResult, CheckStatus, PhaseResult
from state.governor import Governor, GovernorSettings
from state.governor_inputs import Decision
from state.healing import HealingPolicy
from state.journal.journal import Journal, recover
from state.machine.event import Phase
from state.nodes.isolation import IsolationPolicy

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
CONNECT_S, DEADLINE_S, UNAVAILABLE_S = 2.0, 2.0, 120.0
CONNECT_BACKOFF_S = (1.0, 2.0, 5.0, 10.0, 30.0)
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
        self._assessor, self._oracle = assessor, oracle

    def assess_nodes(self, observation: Observation) -> Assessment:
        """Assess the nodes of a tick, about which the governor will decide."""
        nodes = self._assessor.assess_nodes(observation)
        topology, received_s = observation.topology, observation.received_s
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


def _ignore(*_: object) -> None:
    """Publish and record nothing: the oracle reads the disk instead."""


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
        self._site, self._policy = site, policy
        self._journal = site.journal
        self._journal.reopen()
        recovered = recover(self._journal, daemon=True)
        site.oracle.started(recovered.state)
        last_times_s = [at_s for at_s in (recovered.at_s, last_recorded_s) if at_s is not None]
        self._time = PlantTime(max(last_times_s, default=None), clock=site.clock.monotonic_s)
        self._snapshots = list(recovered.snapshots)
        self.governor = Governor(self._settings(), recovered.state)
        self._loop: Loop | None = None
        self._plant: Plant | None = None
        self._tries, self._next_try_s, self._seen_s = 0, 0.0, site.clock.monotonic_s()

    @property
    def now_s(self) -> float:
        """The governor's time."""
        return self._time.now_s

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
            self._silent(silence)
        self._snapshot_when_due()
        self._site.oracle.after_turn(self.governor)

    def submit(self, stimulus: inputs.Stimulus) -> Decision:
        """Let the governor decide on a stimulus, with or without a connected plant."""
        if self._loop is not None:
            return self._loop.submit(stimulus)
        decision = self.governor.step(stimulus, self._time.now_s, self._time.clock_s)
        write_events(
            decision.events,
            journal=self._journal,
            governor=self.governor,
            topology=None,
            wall_time=self._site.clock.wall(),
        )
        return decision

    def command(self, command: cmd.Command, key: str | None) -> Decision:
        """Execute an operator's command."""
        return self.submit(inputs.Commanded(command, "ada", "simulated", key))

    def reload(self, policy: IsolationPolicy) -> None:
        """Change the isolation policy."""
        self._policy = policy
        self.governor.configure(self._settings())
        self._site.oracle.reconfigured(policy)
        self.submit(inputs.ConfigReloaded("0" * 64, ("isolation",), "ada", self._site.clock.monotonic_s()))
        if self._loop is not None:
            self._loop.reassess(self._assessor(), self._settings().isolation)

    def stop(self) -> None:
        """Shut down cleanly."""
        self.submit(inputs.Stopped(143, "SIGTERM"))

    def _settings(self) -> GovernorSettings:
        return GovernorSettings(self._policy, HealingPolicy(), auto_apply=True, daemon=True)

    def _assessor(self) -> Assessor:
        return _ObservedAssessor(self._site.assessor(), self._site.oracle)

    def _advance(self) -> None:
        if self._loop is None:
            self._connect()
        loop = self._loop
        if loop is None:
            return
        for _ in loop.tick():
            self._seen_s = self._site.clock.monotonic_s()
            self._check_phase(loop)
        if self._site.clock.monotonic_s() - self._seen_s > UNAVAILABLE_S:
            raise PlantUnavailableError("there were no new measurements for too long")

    def _check_phase(self, loop: Loop) -> None:
        """The checks of a phase take one tick, and end with the simulated verdict."""
        state = self.governor.state
        if state.pause is not None or state.phase not in CHECKED:
            return
        fault = self._site.faults.take(FaultKind.PHASE)
        status = VERDICTS["passed" if fault is None else fault.args["verdict"]]
        check = CheckResult("simulated", status, "as the world says")
        loop.submit(inputs.PhaseEnded(PhaseResult(state.phase, (check,), loop.now_s, loop.now_s)))

    def _connect(self) -> None:
        site, state = self._site, self.governor.state
        if site.clock.monotonic_s() < self._next_try_s:
            return
        plant = self._plant = self._plant or site.link()
        info = plant.connect(CONNECT_S)
        epoch = max(plant.epoch_seen(DEADLINE_S), state.epoch) + 1
        self._time.rebase()
        loop = Loop(
            plant=plant,
            clock=site.clock,
            assessor=self._assessor(),
            governor=self.governor,
            journal=self._journal,
            effector=ActionExecutor(plant, site.clock, run_id=RUN_NAME, epoch=epoch),
            publisher=cast("Publisher", SimpleNamespace(tick=_ignore, event=_ignore, refuse=_ignore)),
            policy=self._settings().isolation,
            deadline_s=DEADLINE_S,
            time=self._time,
        )
        site.oracle.connected()
        if state.phase is Phase.IDLE:
            loop.submit(inputs.Started(epoch, info.capabilities, {"plant": info.name}))
        else:
            loop.submit(inputs.Restarted(epoch, info.capabilities, site.clock.monotonic_s(), {"plant": info.name}))
        self._claim(plant, epoch)
        self._loop, self._tries, self._seen_s = loop, 0, site.clock.monotonic_s()

    def _claim(self, plant: Plant, epoch: int) -> None:
        """Send the plant the epoch, as the daemon does, so that it refuses late requests of earlier processes."""
        if self.governor.state.trial is not None:
            return  # its rollback has just carried the epoch
        with suppress(PlantRefusedError):
            plant.apply(plant.parameters(), key=f"{KEY_PREFIX}{epoch}/claim", epoch=epoch)

    def _silent(self, silence: PlantUnavailableError) -> None:
        now_s = self._site.clock.monotonic_s()
        if self._loop is None:
            self._next_try_s = now_s + CONNECT_BACKOFF_S[min(self._tries, len(CONNECT_BACKOFF_S) - 1)]
            self._tries += 1
        elif now_s - self._seen_s > UNAVAILABLE_S:
            self.submit(inputs.PlantLost(str(silence)))
            self._loop, self._tries, self._next_try_s = None, 1, now_s + CONNECT_BACKOFF_S[0]

    def _snapshot_when_due(self) -> None:
        last = self._snapshots[-1] if self._snapshots else 0
        if self._journal.tip.seq - last < SNAPSHOT_EVENTS or self.governor.state.phase is Phase.IDLE:
            return
        self.submit(inputs.SnapshotDue())
        self._snapshots.append(self._journal.tip.seq)
        if len(self._snapshots) > SNAPSHOTS_KEPT:
            self._journal.forget_before(self._snapshots[-SNAPSHOTS_KEPT])
            del self._snapshots[:-SNAPSHOTS_KEPT]
