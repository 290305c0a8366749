"""Runs one tick in order: observe, assess the nodes, decide about them, record, act; then everything else.

The caller drives the loop: a virtual clock at full speed, or the scheduler in real time. A node is isolated before
KPIs, anomalies and forecasts are computed, and before any output, so that none of these can delay it. No action is sent
to the plant before the decision is durable.
"""

import logging
import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass, field, replace
from statistics import median_low

from controller.fleet.balancers.kind import HeldByOthersError
from controller.loop.leadership.plant_lease import PlantHeldError, PlantLease
from controller.loop.plants.plant import Plant
from controller.system.clock import Clock
from controller.views.report.progress import RunConsole
from controller.views.report.run_record import Recorded, RunRecord
from controller.views.telemetry.counters import Meter
from controller.views.telemetry.sinks import Sinks
from metrics.assessment import Assessment, Assessor
from metrics.errors import PlantError, PlantRefusedError, PlantUnavailableError, UnsupportedError
from metrics.former_names import former_method
from metrics.observation import NodeId, Observation, Parameters, Topology
from state import invariants
from state.action import Action, ApplyParameters, IsolateNode, Refusal, Reply, RestoreNode
from state.governor import EVIDENCE_MAX_S, Governor, GovernorSettings
from state.governor_inputs import Assessed, Decision, NodesAssessed, Replied, Stimulus, view_nodes
from state.journal.journal import Entry, Journal
from state.journal.records import DurableState, IntentKind
from state.machine.event import Event, EventKind, Phase
from state.nodes.isolation import IsolationPolicy
from state.nodes.readmission import nodes_with_partial_load
from state.tuner import HealingPolicy

# Computes the time for decisions: the plant's own, continued over restarts of the plant and of the controller.
#
# A daemon continues where its journal ended, so that down time refills no rate limit and ends no back-off. A plant that
# restarts from zero, or whose clock steps back or far ahead, adds and removes no time either. No wall clock is
# involved, except for time limits set by operators, which end by the wall clock.


REMEMBERED = 31  # tick lengths; a lasting change of the tick applies after half as many
LEARNT_TICKS = 3  # fewer are not representative: the first may include a time in which the plant stood still
JUMP_FACTOR = 10.0  # ticks longer than the usual by this factor mean that the plant's clock was set
MISSED_FACTOR = 1.5  # the same for each further missed tick: many together take about the usual time
UNKNOWN_S_MAX = 3600.0  # maximum time that counts before the usual length is known, whatever ticks were missed

_log = logging.getLogger(f"iace.{__name__}")


class PlantTime:
    """Converts the plant's time to the governor's.

    Args:
        resumed_s: the governor's time of the first observation; None keeps the plant's own time, as in a run, which
        starts with its plant.
        live: the plant has a clock that may be set; False for a recording, which continues after gaps.
        clock: Unix time of the wall clock; None in virtual time.
    """

    def __init__(
        self, resumed_s: float | None = None, *, live: bool = True, clock: Callable[[], float] | None = None
    ) -> None:
        self._clock = clock
        self._now_s = resumed_s
        self._live = live
        self._offset_s = 0.0
        self._last: tuple[int, float] | None = None
        self._tick_s: deque[float] = deque(maxlen=REMEMBERED)

    @property
    def now_s(self) -> float:
        """The latest time returned by `at`, or the initial one."""
        return self._now_s or 0.0

    @property
    def clock_s(self) -> float | None:
        """Unix time of the wall clock; None in virtual time."""
        return None if self._clock is None else self._clock()

    def at(self, tick: int, plant_time_s: float) -> float:
        """The governor's time at the plant's tick `tick` and time `plant_time_s`; never goes back.

        A step far above the usual length of the ticks since the last one means that the clock was set: the ticks then
        count with their usual length.
        """
        if self._last is not None:
            self._offset_s -= self._not_passed_s(max(1, tick - self._last[0]), plant_time_s - self._last[1])
        elif self._now_s is not None:
            self._offset_s = self._now_s - plant_time_s
        self._last = tick, plant_time_s
        # Never less than before, not even by rounding.
        now_s = plant_time_s + self._offset_s
        self._now_s = now_s if self._now_s is None else max(self._now_s, now_s)
        return self._now_s

    def lags_s(self, ticks: Sequence[tuple[int, float]]) -> list[float]:
        """How much older than the last one each of these ticks is, given with the plant's time, oldest first.

        If the plant's clock was set back in between, so that it shows no later time, the age of earlier ticks is
        unknown: infinite. If it was set back by less than the time that has passed, ticks take at least the usual time.
        """
        lags_s = [0.0] * len(ticks)
        for i in range(len(ticks) - 2, -1, -1):
            (tick, at_s), (next_tick, next_s) = ticks[i : i + 2]
            step_s = max(next_s - at_s, (next_tick - tick) * self._usual_s) if next_s > at_s else math.inf
            lags_s[i] = lags_s[i + 1] + step_s
        return lags_s

    @property
    def _usual_s(self) -> float:
        """The usual length of a tick; 0 while it is unknown."""
        return median_low(self._tick_s) if len(self._tick_s) >= LEARNT_TICKS else 0.0

    def _not_passed_s(self, ticks: int, stepped_s: float) -> float:
        """The part of a step of the plant's clock over so many ticks that is not real time."""
        if stepped_s <= 0.0 or not self._live:
            return min(stepped_s, 0.0)
        usual_s = self._usual_s
        set_ahead = stepped_s > self._longest_s(ticks)
        if usual_s or stepped_s <= UNKNOWN_S_MAX:
            self._tick_s.append(stepped_s / ticks)
        if not set_ahead:
            return 0.0
        _log.warning("%.0f s without a measurement, or the clock was set ahead: this time does not count", stepped_s)
        return stepped_s - ticks * usual_s

    def _longest_s(self, ticks: int) -> float:
        """The maximum duration of so many ticks."""
        tick_s = self._usual_s or min(self._tick_s, default=math.inf)
        longest_s = (JUMP_FACTOR + MISSED_FACTOR * (ticks - 1)) * tick_s
        return longest_s if self._usual_s else min(UNKNOWN_S_MAX, longest_s)

    def forget_tick_length(self) -> None:
        """Expect ticks of another length from now on."""
        self._tick_s.clear()

    def rebase(self) -> None:
        """Expect another plant, or a restarted one: the next observation follows the latest immediately."""
        self._last = None


# Executes an action at the plant and reports the plant's reply.
#
# A refusal is an answer. No answer, or an unintelligible one, leaves the effect unknown until the plant is observed
# again. Nodes that an operator has drained are not changed, which is not a failure. The idempotency key at the plant is
# the intent's key prefixed with the run's name, because keys of different runs must not be mistaken for repetitions.
#
# While another controller may be acting at the plant, nothing is sent.


EPOCH_DEADLINE_S = 2.0


@dataclass(slots=True)
class ActionExecutor:
    """Executes actions at one plant."""

    plant: Plant
    clock: Clock
    _: KW_ONLY
    run_id: str  # prefix of the idempotency keys
    epoch: int  # fencing epoch of the actions
    lease: PlantLease | None = None  # the lease on the plant; None if no other controller can act there
    _trial_key: str = ""  # of the parameters that the plant has on trial

    def carry_out(self, action: Action, *, trial: bool = False) -> Replied:
        """Execute an action once and return the plant's reply.

        Args:
            action: what to do.
            trial: the parameters in it are on trial, until others are applied or `keep_trial` is called.

        Raises:
            PlantHeldError: another controller holds the plant, or has acted there under a higher epoch.
        """
        if self.lease is not None and (doubt := self.lease.in_doubt()):
            return self._reply(action, Reply.UNKNOWN, f"not sent: {doubt}")
        try:
            self._send(action, f"{self.run_id}/{action.key}", trial=trial)
        except HeldByOthersError as held:
            return self._reply(action, Reply.VOID, held.reason)  # no action and no failure
        except (PlantRefusedError, UnsupportedError) as refused:
            self._require_leadership()
            return self._reply(action, Reply.REFUSED, str(refused))
        except PlantUnavailableError as unknown:
            return self._reply(action, Reply.UNKNOWN, str(unknown))
        return self._reply(action, Reply.APPLIED, "")

    def keep_trial(self) -> None:
        """Make parameters on trial permanent; a plant that does not answer is asked again at the next call."""
        if not self._trial_key:
            return
        with suppress(PlantUnavailableError):
            with suppress(PlantRefusedError, UnsupportedError):
                self.plant.keep_trial(key=f"{self._trial_key}/keep", epoch=self.epoch)
            self._trial_key = ""

    def _send(self, action: Action, key: str, *, trial: bool) -> None:
        match action:
            case IsolateNode(weight_share=float(share)):
                self.plant.reduce(action.node, share, key=key, epoch=self.epoch, ttl_s=action.ttl_s)
            case IsolateNode():
                self.plant.isolate(action.node, key=key, epoch=self.epoch, ttl_s=action.ttl_s, reason=action.reason)
            case RestoreNode():
                self.plant.restore(action.node, key=key, epoch=self.epoch)
            case ApplyParameters():
                self._trial_key = key if trial else ""
                self.plant.apply(action.parameters, key=key, epoch=self.epoch, trial=trial)

    def _require_leadership(self) -> None:
        if self.lease is not None:
            self.lease.renew()  # raises the error with the holder's name
        try:
            epoch = self.plant.epoch_seen(EPOCH_DEADLINE_S)
        except PlantError:
            return  # there is no evidence of another controller
        if epoch > self.epoch:
            raise PlantHeldError("a newer controller has acted there")

    def _reply(self, action: Action, reply: Reply, reason: str) -> Replied:
        return Replied(action.key, reply, reason, self.clock.monotonic_s())


# Publishes every tick: values and events for the sinks, the counters, the record and the console.
#
# Phase III makes a node fail on purpose. Anomalies from then until governing starts are not reported as the plant's;
# the probe has its own events.


DISSONANCE = "dissonance"  # the probe of Phase III


@dataclass(slots=True)
class Publisher:
    """Feeds the sinks, the console, the record and the counters."""

    sinks: Sinks | None  # None before a plant was connected
    console: RunConsole
    record: RunRecord
    meter: Meter
    _probed: bool = False

    def tick(self, observation: Observation, assessment: Assessment, phase: Phase) -> None:
        """Publish one tick."""
        self._probed = self._probed and phase is not Phase.GOVERNING
        if self._probed and assessment.anomalies:
            assessment = replace(assessment, anomalies=())
        self.meter.tick(observation, assessment)
        if self.sinks is not None:
            self.sinks.tick(observation, assessment, phase, self.meter.avoidable.points())
        self.record.history.append(assessment, phase)
        self.record.anomalies.extend(assessment.anomalies)
        self.console.tick(self.record.history, _isolated(assessment))

    def event(self, recorded: Recorded) -> None:
        """Publish an event that has just been journaled."""
        if recorded.event.kind is EventKind.PROBE_INTENDED:
            self._probed = self._probed or recorded.event.data["probe"] == DISSONANCE
        if self.sinks is not None:
            self.sinks.event(recorded)
        self.record.add_event(recorded)
        self.meter.event(recorded.event)
        self.console.event(recorded.event, recorded.wall_time, self.record.calendar)

    def refuse(self, refusals: Sequence[Refusal]) -> None:
        """Count the refusals of a decision."""
        self.record.refuse(refusals)
        self.meter.avoidable.refuse(refusals)


def _isolated(assessment: Assessment) -> list[NodeId]:
    if assessment.topology is None or assessment.active is None:
        return []
    return [assessment.topology.nodes[index] for index in (~assessment.active).nonzero()[0]]


@dataclass(frozen=True, slots=True)
class ProcessedTick:
    """One processed tick of the plant."""

    observation: Observation
    assessment: Assessment


@dataclass(slots=True, kw_only=True)
class Loop:
    """The loop over one plant."""

    plant: Plant
    clock: Clock  # the controller's
    assessor: Assessor
    governor: Governor
    journal: Journal
    effector: ActionExecutor
    publisher: Publisher  # publishes telemetry, without delaying the loop
    policy: IsolationPolicy  # for the evidence in the history
    deadline_s: float  # how long an observation may take
    time: PlantTime = field(default_factory=PlantTime)  # the governor's time, which a daemon continues after restarts
    # Called with the durable state and the governor's time after each decision, before it is executed.
    decided: Callable[[DurableState, float], None] | None = None
    # assessment, parameters, topology: of the latest tick
    assessment: Assessment | None = None
    parameters: Parameters | None = None
    topology: Topology | None = None
    now_s: float = field(init=False)
    backlog: int = 0  # ticks that were received and not processed yet; several after a delay
    _last_tick: int = -1
    _received_s: float | None = None  # arrival of the latest evidence, by the controller's monotonic clock
    # Entries and refusals of each decision.
    _unpublished: list[tuple[Sequence[Entry], Sequence[Refusal]]] = field(default_factory=list)

    def __post_init__(self) -> None:
        """Continue at the governor's time."""
        self.now_s = self.time.now_s

    @property
    def journal_tip(self) -> tuple[int, str]:
        """Sequence number and hash of the last durable event."""
        return self.journal.tip.seq, self.journal.tip.hash

    def unhealthy(self) -> tuple[str, ...]:
        """The KPIs that are persistently outside their limits at the latest tick."""
        return self.assessment.unhealthy() if self.assessment is not None else ()

    def load_history(self, observations: Sequence[Observation]) -> None:
        """Initialise the assessor from the plant's history, without publishing it or acting on it.

        The governor's time does not advance, so that a restart ends no back-off.
        """
        if not observations:
            return
        last = observations[-1]
        self.now_s, self.topology = self.time.at(last.tick, last.plant_time_s), last.topology
        ahead_s = self.now_s - last.plant_time_s
        judge: Governor | None = None  # judges the evidence, which the governor itself has not processed
        for past in observations:
            at_s = past.plant_time_s + ahead_s
            observation = replace(past, plant_time_s=at_s)
            nodes = self.assessor.assess_nodes(observation)
            if past.signals is not None:
                judge = judge or Governor(GovernorSettings(self.policy, HealingPolicy(enabled=False), dry_run=True))
                judge.step(NodesAssessed(nodes), at_s)
                observation = _doubted(observation, judge)
            self.assessment = self.assessor.assess(observation, nodes)

    def reassess(self, assessor: Assessor, policy: IsolationPolicy) -> None:
        """Use another configuration from the next tick on."""
        self.assessor, self.policy = assessor, policy

    def tick(self) -> Iterator[ProcessedTick]:
        """Process the plant's ticks since the last call, oldest first.

        Raises:
            PlantUnavailableError: it did not answer, or unintelligibly.
            StoreFailedError: a decision could not be made durable; nothing was done.
            InvariantBreachError: a bug; nothing was done.
        """
        for observation, lag_s in self._new_ticks():
            yield self._process_tick(observation, lag_s)

    def observe_only(self) -> None:
        """Assess and publish the plant's ticks since the last call, without decisions.

        Raises:
            PlantUnavailableError: as for `tick`.
        """
        for observation, _ in self._new_ticks():
            self._assess(_doubted(self._dated(observation), self.governor), self.governor.state.phase)

    def _new_ticks(self) -> Iterator[tuple[Observation, float]]:
        """The plant's new ticks, oldest first, each with its delay."""
        self.plant.remember(frozenset(self.governor.state.out_of_service()))
        self.plant.share_work(self._nodes_with_partial_load(), self.deadline_s / 2)
        interval_s = self.plant.info.interval_s
        observations = self.plant.observe(self.deadline_s)
        if self.plant.info.interval_s != interval_s:
            self.time.forget_tick_length()
        lags_s = self.time.lags_s([(observation.tick, observation.plant_time_s) for observation in observations])
        for processed, (observation, lag_s) in enumerate(zip(observations, lags_s, strict=True), start=1):
            self.backlog = len(observations) - processed
            if observation.tick <= self._last_tick:
                continue  # no decisions on stale evidence
            self._last_tick = observation.tick
            yield observation, lag_s

    def _nodes_with_partial_load(self) -> frozenset[NodeId]:
        """The nodes that should get only a part of their usual requests."""
        node_view = None if self.assessment is None else view_nodes(self.assessment)
        return nodes_with_partial_load(
            self.governor.state, self.governor.policies, node_view, self.now_s, self.plant.info.interval_s
        )

    def submit(self, stimulus: Stimulus) -> Decision:
        """Pass a stimulus to the governor, journal its decision, and execute it."""
        return self.decide_and_act(stimulus)[0]

    def decide_and_act(self, stimulus: Stimulus) -> tuple[Decision, tuple[Replied, ...]]:
        """Decide on a stimulus and execute the decision; returns it with the result of each action."""
        decision = self.governor.step(stimulus, self.now_s, self.time.clock_s)
        return decision, self.carry_out(decision)

    obey = former_method("decide_and_act")

    def carry_out(self, decision: Decision) -> tuple[Replied, ...]:
        """Journal a decision, then execute its actions; returns the plant's reply to each."""
        try:
            return self._act_on(decision)
        finally:
            self._publish_decisions()

    def _act_on(self, decision: Decision) -> tuple[Replied, ...]:
        """Journal a decision and execute its actions, and those that follow from the plant's replies."""
        entries = write_events(
            decision.events,
            journal=self.journal,
            governor=self.governor,
            topology=self.topology,
            wall_time=self.clock.wall(),
        )
        self._unpublished.append((entries, decision.refusals))
        if entries and self.decided is not None:
            self.decided(self.governor.state, self.now_s)
        replies = []
        for action in decision.actions:
            trial = self.governor.state.trial
            replied = (
                self._void_after_refusal(action)
                or self._void_if_stale(action)
                or self.effector.carry_out(action, trial=trial is not None and action.key == trial.key)
            )
            self._act_on(self.governor.step(replied, self.now_s, self.time.clock_s))
            replies.append(replied)
        if self.governor.state.trial is None:
            self.effector.keep_trial()
        return tuple(replies)

    def _publish_decisions(self) -> None:
        """Publish the decisions, after the actions, which output must not delay."""
        decisions, self._unpublished = self._unpublished, []
        for entries, refusals in decisions:
            for entry in entries:
                self.publisher.event(Recorded(entry.seq, entry.hash, entry.event, entry.wall_time))
            self.publisher.refuse(refusals)

    def _void_after_refusal(self, action: Action) -> Replied | None:
        """Abandon an action on a node if the plant has refused another one in the meantime.

        The consequences of a refusal are known after the next observation, and may be SAFE_MODE, in which no node is
        isolated or readmitted. Renewals and parameters are exempt: they keep, or restore, an earlier state.
        """
        intents = self.governor.state.intents
        if action.key not in intents or intents[action.key].kind is IntentKind.RENEW:
            return None
        refused = [i for i in intents.values() if i.reply is Reply.REFUSED and i.kind is not IntentKind.RENEW]
        if not refused:
            return None
        reason = f"not sent: the request to {refused[0].kind} {refused[0].node} was refused"
        return Replied(action.key, Reply.VOID, reason, self.clock.monotonic_s())

    def _void_if_stale(self, action: Action) -> Replied | None:
        """Abandon an action on a node if its evidence has become too old.

        Renewals and parameters are exempt: they keep, or restore, an earlier state.
        """
        intent = self.governor.state.intents.get(action.key)
        if self._received_s is None or intent is None or intent.kind is IntentKind.RENEW:
            return None
        received_s = self.clock.monotonic_s()
        age_s = received_s - self._received_s
        if age_s <= EVIDENCE_MAX_S:
            return None
        return Replied(action.key, Reply.VOID, f"not sent: the evidence was {age_s:.0f} s old", received_s)

    def _process_tick(self, observation: Observation, lag_s: float) -> ProcessedTick:
        """Govern the nodes first; then assess, publish and tune the rest."""
        phase = self.governor.state.phase
        observation = self._dated(observation)
        nodes = self.assessor.assess_nodes(observation)
        decision = self.governor.step(NodesAssessed(nodes, lag_s), self.now_s, self.time.clock_s)
        try:
            if decision.events or decision.refusals:
                self._act_on(decision)
        finally:  # telemetry continues if the journal fails
            assessment = self._assess(_doubted(observation, self.governor), phase, nodes)
        self.submit(Assessed(assessment, observation.parameters, lag_s, nodes_governed=True))
        return ProcessedTick(observation, assessment)

    def _dated(self, observation: Observation) -> Observation:
        """The observation with the governor's time."""
        self.now_s = self.time.at(observation.tick, observation.plant_time_s)
        if self.now_s != observation.plant_time_s:
            observation = replace(observation, plant_time_s=self.now_s)
        self.topology, self._received_s = observation.topology, observation.received_s
        return observation

    def _assess(self, observation: Observation, phase: Phase, nodes: Assessment | None = None) -> Assessment:
        """Assess a tick that started in `phase`, and publish it with the decisions about its nodes."""
        try:
            assessment = self.assessor.assess(observation, nodes)
            self.publisher.tick(observation, assessment, phase)
        finally:
            self._publish_decisions()
        self.assessment, self.parameters = assessment, observation.parameters
        return assessment


def _doubted(observation: Observation, governor: Governor) -> Observation:
    """The observation, marked as unreliable if `governor` doubts it, so that no model learns from it."""
    return replace(observation, doubted=True) if governor.evidence_doubted else observation


def write_events(
    events: Sequence[Event],
    *,
    journal: Journal,
    governor: Governor,
    topology: Topology | None,
    wall_time: str,
) -> tuple[Entry, ...]:
    """Check the invariants for the state after `events`, then make these durable.

    All decisions pass through here, including those made without a connection to the plant. A breach itself is written
    without the checks, because it leads to SAFE_MODE.

    Args:
        events: the governor's latest decisions.
        journal: stores them.
        governor: has decided on them, and has their state and the budgets for isolations.
        topology: of the latest observation; None before the first.
        wall_time: ISO 8601.

    Raises:
        InvariantBreachError: a bug; nothing is written.
        StoreFailedError: the journal cannot be written.
    """
    # If the plant has lost nodes, isolations may exceed a budget without any new action.
    isolated = [str(event.data["node"]) for event in events if event.kind is EventKind.ISOLATION_INTENDED]
    if not any(event.kind is EventKind.INVARIANT_BREACHED for event in events):
        invariants.check(governor.state, governor.policies, topology, isolated=isolated)
    return tuple(journal.append(events, epoch=governor.state.epoch, wall_time=wall_time))
