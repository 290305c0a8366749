"""Assembles the governor and its loop, connects them to a plant, and lets them tick.

The daemon, a run, the simulation, the backtests and the test bed all use this one controller. They differ in the plant,
the clocks and the outputs that they give it. A restart is a new controller with the state from the journal. Each
connection has a higher epoch than the previous one, and continues as after a crash.
"""

import logging
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import pairwise

from controller.loop.claim import EpochClaim
from controller.loop.executor import ActionExecutor, writes_in_doubt
from controller.loop.loop import Loop, ProcessedTick, write_events
from controller.loop.outputs import Audience, EventLog, Recorder
from controller.loop.plant_time import PlantTime
from controller.loop.programs import Programs
from controller.runtime.clock import Clock
from controller.runtime.leadership.plant_lease import PlantLease
from controller.runtime.plant import ParameterSetter, Plant, PlantInfo
from controller.views.report.run_record import Recorded
from metrics.assessment import PlantAssessor
from metrics.errors import PlantError, PlantUnavailableError
from metrics.observation import Capability
from state.action import RESTART, Reply
from state.exit_codes import CheckResult, CheckStatus, PhaseResult
from state.governor import Governor, GovernorSettings
from state.governor_inputs import (
    ConfigReloaded,
    Decision,
    PhaseEnded,
    PlantLost,
    Restarted,
    Started,
    Stimulus,
    Unmeasured,
)
from state.journal.records import DurableState
from state.machine import event_fields as ev
from state.machine.event import BEFORE_GOVERNING, Phase
from state.nodes.evidence.workload import HISTORY_TICKS
from state.nodes.isolation import Mode

HISTORY_VALUES_MAX = 50_000  # nodes times ticks, which a daemon reads before it begins to observe
LOST = "the plant was lost"
WAITS_S = (1.0, 2.0, 5.0, 10.0, 30.0)  # after each failed attempt to connect; the plant's first tick resets them

_log = logging.getLogger(f"iace.{__name__}")


@dataclass(frozen=True, slots=True, kw_only=True)
class Connection:
    """A plant that has answered, and how to govern it."""

    plant: Plant
    info: PlantInfo
    clock: Clock  # dates the plant's observations and replies
    assessor: PlantAssessor  # without history
    name: str  # the prefix of the idempotency keys
    epoch: int = 1  # above `Controller.latest_epoch`
    facts: ev.Start = field(default_factory=ev.Start)  # are journaled with the start
    deadline_s: float = math.inf  # for an observation
    patience_s: float = math.inf  # without a tick, until the plant counts as lost
    history_ticks: int = 0  # of the plant's past, which initialise the assessor; with 0 no past is read
    history_deadline_s: float = math.inf
    claims: bool = True  # whether the plant learns the epoch before the first action
    lease: PlantLease | None = None  # None if no other controller can act there
    # The remaining fields are those of `Loop`.
    programs: Programs | None = None
    recorder: Recorder | None = None
    decided: Callable[[DurableState, float], None] | None = None


class Controller:
    """One governor, from the start of a process to its end, across connections.

    Args:
        settings: of the governor.
        journal: gets each decision before its actions are sent.
        publisher: gets ticks and decisions afterwards.
        clock: measures the plant's silence, and the waits between attempts to connect.
        time: the governor's time.
        state: what the journal has of earlier processes; None at the first start.

    Attributes:
        loop: the loop over the connected plant; None without a connection.
        interrupted: why governing was interrupted; the next connection journals that.
    """

    def __init__(
        self,
        settings: GovernorSettings,
        *,
        journal: EventLog,
        publisher: Audience,
        clock: Clock,
        time: PlantTime,
        state: DurableState | None = None,
    ) -> None:
        self.governor = Governor(settings, state)
        self.time = time
        self.loop: Loop | None = None
        self.interrupted = RESTART
        self._settings = settings
        self._journal = journal
        self._publisher = publisher
        self._clock = clock
        self._patience_s = math.inf
        self._last_tick_time = clock.monotonic_s()  # or that of the connection
        self._failed_attempts = 0
        self._empty_observations = 0  # in a row
        self._next_attempt_time = -math.inf
        self._connection: Connection | None = None
        self._epoch_claim = EpochClaim(clock)

    @property
    def no_healing(self) -> str:
        """Why the connected plant's parameters cannot be used; "" if they can, or if healing is switched off."""
        if self.loop is None or self._connection is None or not self._settings.healing.enabled:
            return ""
        return self._connection.plant.info.no_healing or self._epoch_claim.problem

    @property
    def has_started(self) -> bool:
        """Whether this process or an earlier one has been connected."""
        return self.governor.state.phase is not Phase.IDLE

    @property
    def is_connection_due(self) -> bool:
        """Whether it has waited long enough since the last attempt to connect."""
        return self._clock.monotonic_s() >= self._next_attempt_time

    def latest_epoch(self, plant: Plant, deadline_s: float) -> int:
        """The highest fencing epoch that the plant or the journal has seen; `PlantError` without an answer."""
        return max(plant.epoch_seen(deadline_s), self.governor.state.epoch)

    def connect(self, connection: Connection) -> Loop:
        """Read the plant's history, start or resume governing, and claim the plant; errors as for `Loop.tick`."""
        self.loop = None
        self.time.rebase()
        loop = self._new_loop(connection)
        self._recall_work(connection)  # first, as a plant may take the shorter history from this one
        self._load_history(loop, connection)
        cause = self.interrupted
        self.interrupted = RESTART
        capabilities = connection.info.capabilities
        if self.has_started:
            # Actions that were in flight may or may not have arrived, so the governor must read their results back.
            received_s = connection.clock.monotonic_s()
            loop.submit(Restarted(connection.epoch, capabilities, received_s, connection.facts, cause))
        else:
            loop.submit(Started(connection.epoch, capabilities, connection.facts))
        self._epoch_claim.forget_problem()
        self._claim_plant(connection)
        self._connection = connection
        self.loop = loop
        self._patience_s = connection.patience_s
        self._last_tick_time = self._clock.monotonic_s()
        return loop

    def tick(self) -> Iterator[ProcessedTick]:
        """Govern the plant's ticks since the last call, and yield each; there are none without a connection.

        It raises the errors of `Loop.tick`, and `PlantUnavailableError` if the plant has made no tick for too long.
        """
        if self.loop is None:
            return
        if self._connection is not None and self._epoch_claim.is_retry_due:
            self._claim_plant(self._connection)
        loop = self.loop
        try:
            for tick in loop.tick():
                # Only a tick resets the waits, so that a plant which answers without ticks is retried less and less.
                self._failed_attempts = 0
                self._empty_observations = -1
                self._last_tick_time = self._clock.monotonic_s()
                yield tick
                self._last_tick_time = self._clock.monotonic_s()  # the caller's work is no silence of the plant
        except PlantError:
            self._note_empty_observation(loop)
            raise
        self._note_empty_observation(loop)
        if self.is_plant_silent:
            raise PlantUnavailableError(f"there were no new measurements for {self._patience_s:g} s")

    def watch_trial(
        self, plant: Plant, clock: Clock, run_id: str, decided: Callable[[DurableState, float], None]
    ) -> None:
        """Take a trial back without a connection, through the plant's parameters alone; errors as for `submit`."""
        epoch = self.governor.state.epoch
        executor = ActionExecutor(plant, clock, run_id=f"{run_id}/{epoch}/unconnected", epoch=epoch)
        stimuli: list[Stimulus] = [*executor.late_replies()]
        stimuli += filter(None, [self._unmeasured(plant, clock)])
        while stimuli:
            decision = self.submit(stimuli.pop(0))
            decided(self.governor.state, self.time.now_s)
            replies = map(executor.carry_out, decision.actions)
            stimuli += (replied for replied in replies if replied.reply is not Reply.STARTED)

    def _note_empty_observation(self, loop: Loop) -> None:
        """Let a trial go on without a tick. A single failed request after a pause of this process proves no silence."""
        self._empty_observations += 1
        if not writes_in_doubt(loop.plant).running.isdisjoint(self.governor.state.names_on_trial()):
            self._last_tick_time = self._clock.monotonic_s()  # the command may be restarting the program
        if self._empty_observations > 1 and (unmeasured := self._unmeasured(loop.plant, loop.clock)) is not None:
            loop.submit(unmeasured)

    def _unmeasured(self, setter: ParameterSetter, clock: Clock) -> Unmeasured | None:
        """The plant's parameters, if values of a trial apply and no tick has come for too long."""
        if not self.governor.is_trial_unmeasured(clock.monotonic_s()):
            return None
        try:
            parameters = setter.parameters()
        except PlantError:
            parameters = None
        return Unmeasured(parameters, clock.monotonic_s(), self.loop is not None, writes_in_doubt(setter))

    def submit(self, stimulus: Stimulus) -> Decision:
        """Let the governor decide, check the invariants, journal the decision, and carry it out.

        Without a plant no action is sent, and the next connection reads its result back.

        Raises:
            StoreFailedError: the journal cannot be written.
            InvariantBreachError: a bug; nothing was written.
        """
        if self.loop is not None:
            return self.loop.submit(stimulus)
        decision = self.governor.step(stimulus, self.time.now_s, self.time.clock_s)
        entries = write_events(
            decision.events, journal=self._journal, governor=self.governor, topology=None, wall_time=self._clock.wall()
        )
        for entry in entries:
            self._publisher.event(Recorded(entry.seq, entry.hash, entry.event, entry.wall_time))
        self._publisher.refuse(decision.refusals)
        return decision

    def skip_checks(self) -> None:
        """Let the remaining phases before GOVERNING pass, because a past gives them nothing to check."""
        passed = CheckResult("past", CheckStatus.PASSED, "a replay needs no checks")
        while (phase := self.governor.state.phase) in BEFORE_GOVERNING:
            self.submit(PhaseEnded(PhaseResult(phase, (passed,))))

    def configure(self, settings: GovernorSettings) -> None:
        """Replace the settings before the next connection."""
        self._settings = settings
        self.governor.configure(settings)

    def reload(self, settings: GovernorSettings, assessor: PlantAssessor, reloaded: ConfigReloaded) -> None:
        """Journal a new configuration, and use it from the next tick on."""
        self.configure(settings)
        self.submit(reloaded)
        if self.loop is not None:
            self.loop.reassess(assessor, self.governor.policy)

    @property
    def is_plant_silent(self) -> bool:
        """Whether the connected plant has made no tick for too long."""
        is_overdue = self._clock.monotonic_s() - self._last_tick_time > self._patience_s
        return self.loop is not None and is_overdue and not self.governor.awaits_kpis

    def handle_silence(self, silence: PlantError) -> None:
        """Handle a missing answer: give up a plant that has been silent for too long, and plan the next attempt."""
        if self.is_plant_silent:
            try:
                self.submit(PlantLost(str(silence)))
            finally:
                self.disconnect(LOST)
        if self.loop is None:
            wait_s = WAITS_S[min(self._failed_attempts, len(WAITS_S) - 1)]
            self._next_attempt_time = self._clock.monotonic_s() + wait_s
            self._failed_attempts += 1

    def postpone_connection(self, wait_s: float) -> None:
        """Wait before the next attempt to connect, although the plant answers."""
        self._next_attempt_time = self._clock.monotonic_s() + wait_s
        self._failed_attempts = 0

    def disconnect(self, cause: str) -> None:
        """Stop governing the plant until the next connection."""
        self.loop = None
        self.interrupted = cause

    def _new_loop(self, connection: Connection) -> Loop:
        executor = ActionExecutor(
            connection.plant, connection.clock, run_id=connection.name, epoch=connection.epoch, lease=connection.lease
        )
        return Loop(
            plant=connection.plant,
            clock=connection.clock,
            assessor=connection.assessor,
            governor=self.governor,
            journal=self._journal,
            effector=executor,
            publisher=self._publisher,
            policy=self.governor.policy,
            deadline_s=connection.deadline_s,
            time=self.time,
            decided=connection.decided,
            recorder=connection.recorder,
            programs=connection.programs,
            waits_for_programs=not (self._settings.daemon or connection.info.real_time),
        )

    def _load_history(self, loop: Loop, connection: Connection) -> None:
        """Initialise averages and persistent verdicts. A daemon can govern without them, and reads no long history."""
        is_long = connection.info.nodes * connection.history_ticks > HISTORY_VALUES_MAX
        if not connection.history_ticks or (self._settings.daemon and is_long):
            return
        span_s = connection.history_ticks * connection.info.interval_s
        try:
            loop.load_history(connection.plant.past(span_s, connection.history_deadline_s))
        except PlantUnavailableError as error:
            _log.warning("averages start empty, because the history could not be read: %s", error)

    def _recall_work(self, connection: Connection) -> None:
        """Give the governor of a fleet the servers' recent work, which it needs to forecast their capacity."""
        info = connection.info
        is_short = 0 < info.nodes * HISTORY_TICKS <= HISTORY_VALUES_MAX  # a longer one would delay the first tick
        if not connection.history_ticks or not is_short or not self.governor.needs_past_work:
            return
        try:
            past = connection.plant.past(HISTORY_TICKS * info.interval_s, connection.history_deadline_s)
        except PlantUnavailableError as error:
            _log.warning("the servers' capacity is learned anew, because the history could not be read: %s", error)
            return
        # Where the past has other ticks than the present, it comes from another source, which measures differently.
        has_successive_ticks = any(later.tick == earlier.tick + 1 for earlier, later in pairwise(past))
        if has_successive_ticks:
            self.governor.recall_work(past, info.interval_s)

    def _claim_plant(self, connection: Connection) -> None:
        """Send the epoch to the plant, and let trials start only if its parameters can be set.

        It is not done during a trial: its rollback has already sent the epoch, and setting the parameters again could
        undo it. A plant that has not announced its parameters gets no request that only healing would need.
        """
        info = connection.info
        is_wanted = self._settings.healing.enabled or Capability.PARAMETERS not in info.unannounced
        is_wanted &= any(parameter.mode is not Mode.OBSERVE for parameter in self._settings.healing.parameters)
        may_set_parameters = Capability.PARAMETERS in info.capabilities and is_wanted and not self._settings.dry_run
        if connection.claims and may_set_parameters and not self.governor.state.open_trials:
            self._epoch_claim.send(connection.plant, f"{connection.name}/{connection.epoch}/claim", connection.epoch)
        self.governor.can_set_parameters = not self._epoch_claim.problem
