"""Runs one tick in order: observe, assess the nodes, decide about them, record, act; then everything else.

The caller drives the loop: a virtual clock at full speed, or the scheduler in real time. A node is isolated before
KPIs, anomalies and forecasts are computed, and before any output, so that none of these can delay it. No action is sent
to the plant before the decision is durable.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace

from controller.loop.executor import ActionExecutor, writes_in_doubt
from controller.loop.outputs import Audience, EventLog, Recorder
from controller.loop.plant_time import PlantTime
from controller.loop.programs import Programs
from controller.runtime.clock import Clock
from controller.runtime.plant import Plant
from controller.views.report.run_record import Recorded
from metrics.assessment import Assessment, PlantAssessor
from metrics.kpi import SETTLING_TICKS, OwnChange
from metrics.observation import NodeId, Observation, Topology
from metrics.parameters import Parameters
from state import invariants
from state.action import Action, ApplyParameters, Refusal, Reply, RunProgram
from state.governor import EVIDENCE_MAX_S, Governor, GovernorSettings
from state.governor_inputs import Assessed, Decision, NodesAssessed, ProgramEnded, Replied, Stimulus, view_nodes
from state.healing import HealingPolicy
from state.journal.journal import Entry
from state.journal.records import DurableState, IntentKind
from state.machine import event_fields as ev
from state.machine.event import Event, EventKind, Phase
from state.machine.event_fields import is_a
from state.nodes.actions.bad_hosts import placement
from state.nodes.isolation import IsolationPolicy
from state.nodes.returns.probation import earned_shares, nodes_with_partial_load
from state.nodes.slowness import accepted_at


@dataclass(frozen=True, slots=True)
class ProcessedTick:
    """One processed tick of the plant."""

    observation: Observation
    assessment: Assessment


@dataclass(slots=True, kw_only=True)
class Loop:
    """The loop over one connection to a plant; `Controller` creates it."""

    plant: Plant
    clock: Clock  # the controller's
    assessor: PlantAssessor
    governor: Governor
    journal: EventLog
    effector: ActionExecutor
    publisher: Audience  # publishes telemetry, without delaying the loop
    policy: IsolationPolicy  # for the evidence in the history
    deadline_s: float  # how long an observation may take
    time: PlantTime = field(default_factory=PlantTime)  # the governor's time, which a daemon continues after restarts
    # Called with the durable state and the governor's time after each decision, before it is executed.
    decided: Callable[[DurableState, float], None] | None = None
    recorder: Recorder | None = None  # keeps the measurements behind decisions
    programs: Programs | None = None  # runs the programs of repairs; None if nothing may be changed
    waits_for_programs: bool = False  # virtual time would otherwise run ahead of them
    # assessment, parameters, topology: of the latest tick
    assessment: Assessment | None = None
    parameters: Parameters | None = None
    topology: Topology | None = None
    now_s: float = field(init=False)
    backlog: int = 0  # ticks that were received and not processed yet; several after a delay
    _last_tick: int = -1
    _received_s: float | None = None  # arrival of the latest evidence, by the controller's monotonic clock
    _settled_at: dict[OwnChange, int] = field(default_factory=dict)  # the tick at which each has passed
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
        self.now_s = self.time.at(last.tick, last.plant_time_s)
        self.topology = last.topology
        ahead_s = self.now_s - last.plant_time_s
        judge: Governor | None = None  # judges the evidence, which the governor itself has not processed
        for past in observations:
            at_s = past.plant_time_s + ahead_s
            observation = replace(past, plant_time_s=at_s)
            nodes = self.assessor.assess_nodes(observation)
            if past.signals is not None:
                # A process that starts during a storm of false evidence must not learn from these ticks.
                if judge is None:
                    judge = Governor(GovernorSettings(self.policy, HealingPolicy(enabled=False), dry_run=True))
                judge.step(NodesAssessed(nodes), at_s)
                observation = _mark_if_doubted(observation, judge)
            self.assessment = self.assessor.assess(observation, nodes)

    def reassess(self, assessor: PlantAssessor, policy: IsolationPolicy) -> None:
        """Use another configuration from the next tick on."""
        self.assessor = assessor
        self.policy = policy

    def tick(self) -> Iterator[ProcessedTick]:
        """Process the plant's ticks since the last call, oldest first.

        Raises:
            PlantUnavailableError: it did not answer, or unintelligibly.
            StoreFailedError: a decision could not be made durable; nothing was done.
            InvariantBreachError: a bug; nothing was done.
        """
        if self.programs is not None:
            awaited = [repair.key for repair in self.governor.state.repairs.values() if repair.key]
            for report in self.programs.reports(awaited):
                self.submit(report)
        for replied in self.effector.late_replies():
            self.submit(replied)
        with self.plant.joining_changes():
            for observation, lag_s in self._new_ticks():
                yield self._process_tick(observation, lag_s)
        if self.programs is not None:
            self.programs.probe(self.governor.repair_probes())
        state = self.governor.state
        if any(map(state.is_needed, state.in_flight())):
            # A node returns because its peers are overloaded, so it must not wait on probation until the next tick.
            self.plant.share_work(self._nodes_with_partial_load(), self.deadline_s / 2)

    def replay(self, assessment: Assessment, parameters: Parameters | None, now_s: float) -> None:
        """Decide and act on a tick of a past, which the caller has assessed; errors as for `tick`."""
        self.now_s = now_s
        self.topology = assessment.topology
        self.submit(Assessed(assessment, parameters))

    def observe_only(self) -> None:
        """Assess and publish the plant's ticks since the last call, without decisions.

        Raises:
            PlantUnavailableError: as for `tick`.
        """
        for observation, _ in self._new_ticks():
            dated = self._with_governor_time(observation)
            self._assess_and_publish(_mark_if_doubted(dated, self.governor), self.governor.state.phase)

    def _new_ticks(self) -> Iterator[tuple[Observation, float]]:
        """The plant's new ticks, oldest first, each with its delay."""
        self._update_plant()
        interval_s = self.plant.info.interval_s
        observations = self.plant.observe(self.deadline_s)
        if self.plant.info.interval_s != interval_s:
            self.time.forget_tick_length()
        lags_s = self.time.lags_s([(observation.tick, observation.plant_time_s) for observation in observations])
        for processed, (observation, lag_s) in enumerate(zip(observations, lags_s, strict=True), start=1):
            self.backlog = len(observations) - processed
            if observation.tick <= self._last_tick:
                continue  # no decisions on stale evidence
            if self._last_tick < 0:  # after a start, actions precede the first tick
                self._settled_at = {change: observation.tick + SETTLING_TICKS[change] for change in self._settled_at}
            self._last_tick = observation.tick
            yield self._with_declared_parameters(observation), lag_s

    def _with_declared_parameters(self, observation: Observation) -> Observation:
        """The observation without parameters that healing does not know; a trial may outlast their declaration."""
        shown = observation.parameters
        if shown is None:
            return observation
        declared = shown.only(self.governor.healing.known_names | self.governor.state.names_on_trial())
        return observation if declared is shown else replace(observation, parameters=declared)

    def _update_plant(self) -> None:
        """Pass on what the plant must know of the governor's state, and set the shares of nodes on probation."""
        self.plant.remember(frozenset(self.governor.state.out_of_service()))
        self.plant.note_repairs(self.governor.repair_warm_ups_s())
        self.plant.note_placement(placement(self.governor.state, self.now_s, self.governor.needed_until_replaced()))
        if accepted := accepted_at(self.governor.state):
            self.plant.accept_slowness(accepted)
        on_probation = self._nodes_with_partial_load()
        self.plant.share_work(on_probation, self.deadline_s / 2)
        if shares := earned_shares(self.governor.state, on_probation):
            self.plant.raise_shares(shares, self.deadline_s / 2)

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
        replies = self.effector.carry_out_together(decision.actions, self._send)
        for action, replied in zip(decision.actions, replies, strict=True):
            if replied.reply in (Reply.APPLIED, Reply.UNKNOWN, Reply.STARTED):  # it may have arrived
                self._note_change(action)
        if answered := [replied for replied in replies if replied.reply is not Reply.STARTED]:
            reactions = [self.governor.step(replied, self.now_s, self.time.clock_s) for replied in answered]
            self._act_on(_join_decisions(reactions))
        for program in decision.programs:
            self._start_program(program)
        if not self.governor.state.open_trials:
            self.effector.keep_trial()  # or a plant with trials would undo the kept values when the lease ends
        return tuple(replies)

    def _send(self, action: Action) -> Replied:
        is_trial = any(action.key == trial.key for trial in self.governor.state.open_trials)
        return self._void_if_stale(action) or self.effector.carry_out(action, trial=is_trial)

    def _start_program(self, program: RunProgram) -> None:
        """Start a program of a repair, unless another controller may be acting."""
        doubt = None if self.effector.lease is None else self.effector.lease.in_doubt()
        if self.programs is not None and not doubt:
            self.programs.probe(self.governor.repair_probes())
            self.programs.start(program, wait=self.waits_for_programs)
            return
        problem = f"it was not started: {doubt or 'this controller runs no programs'}"
        withheld = ProgramEnded(program.key, problem=problem, has_run=False, is_withheld=True)
        self._act_on(self.governor.step(withheld, self.now_s, self.time.clock_s))

    def _note_change(self, action: Action) -> None:
        """Let the plant settle after an action; the renewal of an isolation changes nothing."""
        intent = self.governor.state.intents.get(action.key)
        if intent is None or intent.kind is not IntentKind.RENEW:
            change = OwnChange.PARAMETERS if isinstance(action, ApplyParameters) else OwnChange.NODES
            self._settled_at[change] = self._last_tick + self.backlog + SETTLING_TICKS[change]

    def _publish_decisions(self) -> None:
        """Publish the decisions, after the actions, which output must not delay."""
        decisions = self._unpublished
        self._unpublished = []
        for entries, refusals in decisions:
            for entry in entries:
                self.publisher.event(Recorded(entry.seq, entry.hash, entry.event, entry.wall_time))
            self.publisher.refuse(refusals)
            if entries and self.recorder is not None:
                self.recorder.decided(entries)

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
        observation = self._with_governor_time(observation)
        nodes = self.assessor.assess_nodes(observation)
        decision = self.governor.step(NodesAssessed(nodes, lag_s), self.now_s, self.time.clock_s)
        try:
            if decision.events or decision.refusals:
                self._act_on(decision)
        finally:  # telemetry continues if the journal fails
            assessment = self._assess_and_publish(_mark_if_doubted(observation, self.governor), phase, nodes)
        assessed = Assessed(assessment, observation.parameters, lag_s, nodes_governed=True, published=observation.kpis)
        self.submit(replace(assessed, in_doubt=writes_in_doubt(self.plant), blind=observation.blind))
        return ProcessedTick(observation, assessment)

    def _with_governor_time(self, observation: Observation) -> Observation:
        """The observation with the governor's time."""
        self.now_s = self.time.at(observation.tick, observation.plant_time_s)
        if self.recorder is not None:
            self.recorder.observed(observation, self.now_s, self.governor.state.phase)
        if self.now_s != observation.plant_time_s:
            observation = replace(observation, plant_time_s=self.now_s)
        self.topology = observation.topology
        self._received_s = observation.received_s
        return observation

    def _assess_and_publish(
        self, observation: Observation, phase: Phase, nodes: Assessment | None = None
    ) -> Assessment:
        """Assess a tick that started in `phase`, and publish it with the decisions about its nodes."""
        # IACE's own actions move the KPIs that measure change. That is no problem of the plant.
        settling = frozenset(change for change, tick in self._settled_at.items() if observation.tick <= tick)
        if settling:
            observation = replace(observation, own_changes=settling)
        try:
            assessment = self.assessor.assess(observation, nodes)
            self.publisher.tick(observation, assessment, phase)
        finally:
            self._publish_decisions()
        self.assessment = assessment
        self.parameters = observation.parameters
        return assessment


def _join_decisions(decisions: Sequence[Decision]) -> Decision:
    """Several decisions as one, which takes a single write of the journal."""
    events: list[Event] = []
    actions: list[Action] = []
    refusals: list[Refusal] = []
    programs: list[RunProgram] = []
    for decision in decisions:
        events += decision.events
        actions += decision.actions
        refusals += decision.refusals
        programs += decision.programs
    return Decision(events=tuple(events), actions=tuple(actions), refusals=tuple(refusals), programs=tuple(programs))


def _mark_if_doubted(observation: Observation, governor: Governor) -> Observation:
    """The observation, marked as unreliable if `governor` doubts it, so that no model learns from it."""
    return replace(observation, doubted=True) if governor.evidence_doubted else observation


def _takes_node_out(event: Event) -> bool:
    """Whether the event starts an isolation. A node that is replaced first serves until its replacement does."""
    return is_a(event, ev.IsolationIntended) and not event.data.get("replaces_first")


def write_events(
    events: Sequence[Event],
    *,
    journal: EventLog,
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
    isolations = filter(_takes_node_out, events)
    isolated = [event.node for event in isolations]
    reports_breach = any(event.kind is EventKind.INVARIANT_BREACHED for event in events)
    if not reports_breach:
        has_step = any(event.kind in (EventKind.TRIAL_STARTED, EventKind.TRIAL_STEERED) for event in events)
        healing = governor.healing if has_step else None
        invariants.check(governor.state, governor.policies, topology, isolated=isolated, healing=healing)
    return tuple(journal.append(events, epoch=governor.state.epoch, wall_time=wall_time))
