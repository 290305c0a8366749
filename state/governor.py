"""Decides what the controller does; the governor is the only object that keeps governance state.

    decision = governor.step(stimulus, now_s)      # pure: no clock, no I/O, deterministic

A stimulus is one of the inputs in `governor_inputs.py`. The caller journals the decision's events before it carries out
its actions, and passes the plant's replies back as stimuli. All times are plant time, passed in by the caller.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import TYPE_CHECKING, Self

from metrics.assessment import Assessment
from metrics.observation import Capability, Observation, ServiceId
from state import governor_inputs as inputs
from state.action import RELOAD, ExemptionKind, Isolate, ProbeServer, Refusal, Restore
from state.exit_codes import PhaseVerdict
from state.governor_inputs import EVIDENCE_MAX_S, Decision, Draft
from state.healing import Activity, HealingPolicy, Trials
from state.journal.records import STATE_VERSION, DurableState
from state.journal.repair_records import AFTER_PROGRAM_BEGAN
from state.journal.replay import RETRIED, SELF_ENDING
from state.machine import event_fields as ev
from state.machine.event import BEFORE_GOVERNING, Event, EventKind, Phase
from state.machine.return_causes import ReturnCause
from state.machine.state_machine import EXCURSIONS, PhaseMachine
from state.nodes.actions.intents import restore
from state.nodes.changes.watch import HealthyShares, ServiceWatch
from state.nodes.evidence.start_watch import StartWatch
from state.nodes.evidence.workload import Workload
from state.nodes.guards.guards import SAFETY_GUARDS, AllowedActions, Conditions, Guard, stopping_guards
from state.nodes.isolation import IsolationPolicy, ServicePolicies
from state.nodes.node_governance import NodeGovernance
from state.nodes.repair.programs import program_ended
from state.nodes.statuses import with_service_name
from state.operator_commands import OperatorCommands, ProposalGovernance
from state.qecs.declarations import ClusterPolicy
from state.status import Status

if TYPE_CHECKING:
    from state.healing.system import HealedSystem

__all__ = ["EVIDENCE_MAX_S", "Governor", "GovernorSettings", "Refusal"]

RETRY_BASE_S = 30.0  # wait before a daemon repeats the checks of a failed phase, doubled with each failure
RETRY_MAX_S = 600.0
CHANGE_KPIS = frozenset({"delta_lambda", "delta_entropy"})  # every return of a node moves them, also of a healthy one
# These guards forbid even the renewal of an isolation's time limit.
RENEWAL_GUARDS = frozenset({Guard.STALE, Guard.CAPABILITY, Guard.DRY_RUN})
# The guard behind each cause of SAFE_MODE that only doubts the evidence.
DOUBTS: Mapping[EventKind | None, Guard] = {
    EventKind.STORM_DETECTED: Guard.STORM,
    EventKind.SENSORS_DOUBTED: Guard.SENSORS,
}
ACTING_PHASES = frozenset({Phase.PHASE_III, Phase.GOVERNING, Phase.ISOLATING})  # nodes may be isolated and restored
# In these phases, isolated nodes stay isolated.
STATIC_PHASES = frozenset({Phase.SAFE_MODE, Phase.PAUSED, Phase.PHASE_IV, Phase.HEALING})
_WITHOUT_ASSESSMENT = AllowedActions(armed=False, forbidden_by=Guard.STALE)  # there is no tick to decide on


@dataclass(frozen=True, slots=True)
class GovernorSettings:
    """Settings of the governor.

    Attributes:
        isolation, healing: the policies.
        own_isolation: returns the isolation policy of a service with so many nodes; None if all have the common one.
        auto_apply: whether Phase IV applies corrections automatically.
        dry_run: assess and explain, act on nothing.
        daemon: True under `iace govern`.
        has_parameters: False for a plant that has nothing to tune, such as a fleet; healing is not even loaded then.
        errors_max: the share of failed requests from which a service has an outage; only for its status.
        service_name: the name of a fleet's single service at its balancer; only for its status.
        healthy_shares: up to which the users of a service are fine; only for its status.
        follows_changes: whether the status says what others have changed in a fleet.
    """

    isolation: IsolationPolicy
    healing: HealingPolicy
    auto_apply: bool = True
    dry_run: bool = False
    daemon: bool = False
    own_isolation: Callable[[ServiceId, int], IsolationPolicy] | None = None
    errors_max: float = 1.0
    has_parameters: bool = True
    service_name: ServiceId = ""
    healthy_shares: HealthyShares = field(default_factory=HealthyShares)
    follows_changes: bool = True

    def with_isolation(self, **changes: object) -> Self:
        """Return a copy of the settings with these changes to every isolation policy."""
        policy_of = self.own_isolation
        changed = cache(partial(replace, **changes))
        own_isolation = None if policy_of is None else lambda *service: changed(policy_of(*service))
        return replace(self, isolation=changed(self.isolation), own_isolation=own_isolation)


class Governor:
    """Turns stimuli into decisions. Its `watch` has the changes of a fleet's services, which a daemon stores."""

    def __init__(self, settings: GovernorSettings, state: DurableState | None = None) -> None:
        self.state = state or DurableState(PhaseMachine(daemon=settings.daemon))
        self._starts = StartWatch()  # what has started or crashed does not depend on the settings
        self._workload = Workload()  # nor does the work that the servers had
        self.watch = ServiceWatch()
        self.configure(settings)
        self._assessment: Assessment | None = None
        self._lag_s = 0.0
        self._capabilities: frozenset[Capability] = frozenset()
        self.can_set_parameters = True  # False while the plant's route for that is known to be broken
        self._is_closing = False
        self._may_correct = False  # whether Phase IV may start trials
        self._now_s: float = 0.0
        self._clock_s: float | None = None

    def configure(self, settings: GovernorSettings) -> None:
        """Replace the settings; the caller must follow up with ConfigReloaded or Restarted, which resets the rest."""
        self._settings = settings
        self.policies = ServicePolicies(settings.isolation, settings.own_isolation)
        self.watch.limits = settings.healthy_shares
        watch = self.watch if settings.follows_changes else None
        self._nodes = NodeGovernance(self.policies, self._starts, self._workload, watch)
        self._trials = _make_trials(settings, self.state)
        self._proposals = ProposalGovernance(self._trials, settings.healing)
        self._operators = OperatorCommands(self._nodes, self._trials, self._proposals)
        self._note_failed_rollbacks()

    def _note_failed_rollbacks(self) -> None:
        """Remember the values that must be back before the SAFE_MODE of a failed rollback ends."""
        failed = [group.failed_rollback for group in self.state.all_groups if group.failed_rollback is not None]
        self._last_good_parameters = {name: value for trial in failed for name, value in trial.previous.items()}

    @property
    def policy(self) -> IsolationPolicy:
        """The common isolation policy."""
        return self._settings.isolation

    @property
    def healing(self) -> HealingPolicy:
        """The policy of healing, with its declarations."""
        return self._settings.healing

    @property
    def can_isolate(self) -> bool:
        """Whether nodes of the connected plant can be isolated; a fleet without a balancer is only watched."""
        return Capability.ISOLATE in self._capabilities

    @property
    def evidence_doubted(self) -> bool:
        """Whether the latest evidence is suspect as a whole; then it neither isolates nodes nor trains models."""
        return self._assessment is not None and self._suspected_by(self._assessment) is not None

    def step(self, stimulus: inputs.Stimulus, now_s: float, clock_s: float | None = None) -> Decision:
        """Decide what follows from `stimulus` at plant time `now_s`; `clock_s` is the Unix time, see `Draft`."""
        draft = Draft(self.state, now_s, clock_s=clock_s)
        self._now_s = now_s
        self._clock_s = clock_s
        self._react(draft, stimulus)
        if any(event.kind is EventKind.ROLLBACK_FAILED for event in draft.events):
            self._note_failed_rollbacks()
        self._update_repair_phase(draft)
        return draft.finish()

    @property
    def needs_past_work(self) -> bool:
        """Whether it acts on a fleet, and has not measured the work of its servers yet."""
        return self.policy.judges_benefit and not self._workload.has_history

    def is_trial_unmeasured(self, received_s: float) -> bool:
        """Whether values of a trial apply, and no tick has come for too long, so that `Unmeasured` is due."""
        has_values = bool(self.state.unverified_trials)
        return has_values and not self._settings.dry_run and self._trials.is_silent(received_s)

    @property
    def awaits_kpis(self) -> bool:
        """Whether a trial has taken a step back, and goes on if that brings its KPIs back."""
        return any(
            group.trial and group.trial.rollback_key is None and group.healing and group.healing.vanished
            for group in self.state.all_groups
        )

    @property
    def activities(self) -> Mapping[str, Activity]:
        """What the search is doing, by the name of each group of parameters."""
        return self._trials.activities()

    def recall_work(self, past: Sequence[Observation], tick_s: float) -> None:
        """Learn the work of a fleet's servers from the ticks before this process began, and decide nothing."""
        self._workload.recall(past, tick_s)

    def skip(self, ticks: int) -> None:
        """Count further ticks with the nodes' latest evidence, and decide nothing; for a replay of idle times."""
        self._nodes.evidence.detector.nodes.repeat(ticks)

    def status(self, assessment: Assessment | None = None) -> Status:
        """The status of the servers and services after the latest step; it changes no later decision.

        `assessment` is the caller's latest tick, in case the governor has not seen it, as during a journal's outage.
        """
        allowed = _WITHOUT_ASSESSMENT if self._assessment is None else self._allowed_actions(self._assessment)
        draft = Draft(self.state, self._now_s, clock_s=self._clock_s)
        view = None if assessment is None else inputs.view_nodes(assessment)
        status = self._nodes.status(draft, allowed, self._settings.errors_max, view)
        status = with_service_name(status, self._settings.service_name)
        return replace(status, stopped_by=self._forbidding_guards(self._assessment))

    def needed_until_replaced(self) -> frozenset[str]:
        """The nodes that must not leave before their replacements are ready."""
        return self._nodes.needed_until_replaced(self.state)

    def repair_warm_ups_s(self) -> dict[str, float]:
        """The nodes that are being repaired or are on probation after that, each with the length of its warm-up."""
        warm_ups_s = {}
        for node, record in self.state.repairs.items():
            if record.stage in AFTER_PROGRAM_BEGAN:
                for name in record.unit(node):
                    warm_ups_s[name] = record.warm_up_s
        return warm_ups_s

    def repair_probes(self) -> dict[str, ProbeServer]:
        """The servers that are to be probed, because they are being repaired or may be soon."""
        return self._nodes.repair_probes(self.state)

    def snapshot(self) -> bytes:
        """The durable state as canonical bytes."""
        return self.state.snapshot()

    def blocked(self) -> tuple[str, ...]:
        """The bad nodes that a safety guard keeps in service, as "subject (guard)"."""
        return tuple(f"{subject} ({guard})" for subject, guard in self.blocking_guards().items())

    def blocking_guards(self) -> dict[str, str]:
        """The safety guard that keeps each bad node or cluster in service, in the order of their names."""
        blocking = {}
        for subject, guard in sorted(self.state.blocked.items()):
            is_still_bad = subject in self.state.wells
            if is_still_bad and guard in SAFETY_GUARDS and not self._nodes.would_have_isolated(subject):
                blocking[subject] = guard
        return blocking

    def _react(self, draft: Draft, stimulus: inputs.Stimulus) -> None:  # noqa: C901, PLR0912 - a list of cases
        match stimulus:
            case inputs.NodesAssessed():
                self._govern_nodes(draft, stimulus)
            case inputs.Assessed():
                self._govern_parameters(draft, stimulus)
            case inputs.Replied(key, reply, reason, received_s) if self._is_action_on_node(key):
                self._nodes.replied(draft, key, reply, reason, received_s)
            case inputs.Replied():
                self._trials.replied(draft, stimulus)
            case inputs.Unmeasured():
                self._trials.advance_unmeasured(draft, stimulus)
            case inputs.ProgramEnded():
                program_ended(draft, stimulus)
            case inputs.ServerProbed(node, readiness):
                self._starts.probed(node, readiness)
            case inputs.Commanded():
                self._take_command(draft, stimulus)
            case inputs.Started(epoch, capabilities, facts):
                self._capabilities = capabilities
                draft.record(ev.RunStarted, epoch=epoch, **facts)
            case inputs.Restarted():
                self._resume_after_restart(draft, stimulus)
            case inputs.ConfigReloaded():
                self._resume_after_reload(draft, stimulus)
            case inputs.PlantLost(reason):
                self._assessment = None
                draft.record(ev.PlantLost, reason=reason)
            case inputs.ProbeUndone():
                self._restore_probed_node(draft, stimulus)
            case inputs.WindowClosing():
                self._is_closing = True
                self._trials.wind_up()
            case inputs.WindowEnded():
                self._end_window(draft)
            case inputs.CorrectionsOpened():
                self._may_correct = self._settings.auto_apply
            case inputs.CorrectionsClosed():
                self._may_correct = False
                self._trials.interrupt(draft, "Phase IV is over")
            case inputs.SettingsBrought():
                self._proposals.settle(draft, stimulus)
            case inputs.InvariantBroken(invariant, detail):
                self._last_good_parameters = {}
                draft.record(ev.InvariantBreached, invariant=invariant, detail=detail)
                self._trials.roll_back(draft, "an invariant was breached during the trial")
            case _:
                _record_fact(draft, stimulus)

    def _is_action_on_node(self, key: str) -> bool:
        """Whether the action with this key concerns a node, and not the plant's parameters."""
        if key in self.state.intents:
            return True
        return any(precaution.key == key for precaution in self.state.precautions.values())

    def _update_repair_phase(self, draft: Draft) -> None:
        """Be in HEALING while a node is out of service for a repair, unless something else is going on."""
        state = self.state
        is_governing = state.phase is Phase.GOVERNING and state.pause is None
        if is_governing and state.repairs and state.under_repair():
            draft.record(ev.RepairsBegan)
        elif state.is_repairing and (state.pause is not None or not state.under_repair()):
            draft.record(ev.RepairsEnded)

    def _govern_nodes(self, draft: Draft, assessed: inputs.NodesAssessed | inputs.Assessed) -> None:
        """Isolate and restore nodes: the urgent part of a tick, which needs no KPI."""
        if self.state.phase.final:
            return
        assessment = assessed.assessment
        self._assessment = assessment
        self._lag_s = assessed.lag_s
        self._nodes.count(assessment, self._nodes_under_maintenance(draft))
        self._nodes.note_changes(draft)
        if self._lag_s <= EVIDENCE_MAX_S:
            # The ticks of a backlog are older than our latest actions, so they cannot show their effect.
            self._nodes.settle(draft, assessment)
        if self.state.phase is Phase.ISOLATING and not self.state.intents:
            draft.record(ev.ActionsSettled)
        self._enter_safe_mode_if_suspect(draft, assessment)
        self._leave_safe_mode(draft)
        # A service without nodes in service needs its isolated ones, even if the evidence is in doubt or a run is about
        # to end. So only a guard that would stop an operator too can keep them out.
        guards = self._forbidding_guards(assessment)
        forbidden_by, _ = self._guard_for_operators(guards)
        if forbidden_by in (None, Guard.CLOSING):
            self._nodes.end_outages(draft)
        if draft.events:  # they have changed the state
            guards = self._forbidding_guards(assessment)
        self._nodes.govern(draft, assessment, self._allowed_under(guards, assessment))
        # A trial gives way if the cluster does worse without a node.
        if self.state.phase is Phase.HEALING and Guard.STALE not in guards and self._nodes.needs_isolated_node:
            self._trials.interrupt(draft, "the cluster needs an isolated node")
        self._trials.note_refusals(draft.refusals)
        self._nodes.statuses.keep(draft)

    def _govern_parameters(self, draft: Draft, assessed: inputs.Assessed) -> None:
        """Advance trials, pauses and proposals, after the nodes have been governed."""
        if not assessed.nodes_governed:
            self._govern_nodes(draft, assessed)
        if self.state.phase.final:
            return
        assessment = assessed.assessment
        self._nodes.evidence.unhealthy_kpis = len(set(assessment.unhealthy()) - CHANGE_KPIS)
        self._trials.count(assessed, doubted=self.evidence_doubted)
        self._trials.advance(draft, assessed)
        self._follow_rollback(draft, assessed)
        self._operators.advance(draft)
        self._proposals.advance(draft, assessed)
        # The trial of one group of parameters does not hold up those of the others.
        is_governing = self.state.is_governing if self.healing.groups else self.state.phase is Phase.GOVERNING
        is_correcting = self.state.phase is Phase.PHASE_IV and self._may_correct
        if is_governing or is_correcting:
            forbidden_by = self._guard_for_trials(assessment)
            if not (is_governing and self._proposals.start(draft, assessed, forbidden_by)):
                self._trials.start(draft, assessed, forbidden_by)  # unless a proposal's trial has begun

    def _enter_safe_mode_if_suspect(self, draft: Draft, assessment: Assessment) -> None:
        """Enter SAFE_MODE when the evidence as a whole is suspect; an open trial ends first."""
        state = self.state
        doubts = self._nodes.doubts
        storm = self._nodes.storm if doubts.storm_confirmed else None
        doubted = doubts.sensors_confirmed and assessment.sensors_doubted
        if state.is_repairing and (storm or doubted):
            draft.record(ev.RepairsEnded)
        if state.phase is Phase.HEALING and (storm or doubted):
            self._trials.interrupt(draft, "the evidence is suspect")
        elif storm and self._isolates_in(self.state.phase):
            bad, assessed = storm
            draft.record(ev.StormDetected, bad=bad, assessed=assessed, fraction=bad / assessed)
            doubts.restart_clear_time()
        elif doubted and self._isolates_in(self.state.phase):
            draft.record(
                ev.SensorsDoubted,
                disagreement=float(assessment.disagreement),
                ticks=self._settings.isolation.doubt_ticks,
            )
            doubts.restart_clear_time()

    def _leave_safe_mode(self, draft: Draft) -> None:
        """Leave SAFE_MODE once its cause has cleared, or to retry a failed phase, if no action is in flight."""
        policy = self._settings.isolation
        state = self.state
        if state.phase is not Phase.SAFE_MODE or self._is_closing:
            return
        if state.intents or state.open_trials:
            return
        may_clear = policy.safe_mode_auto_clear and state.safe_mode_cause in SELF_ENDING
        may_retry = self._settings.daemon and state.safe_mode_cause in RETRIED
        in_safe_mode_s = draft.now_s - state.safe_mode_since_s
        retry_after_s = min(RETRY_MAX_S, RETRY_BASE_S * 2.0 ** min(10, state.phase_failures - 1))
        if may_clear and self._nodes.doubts.has_cleared:
            draft.record(ev.SafeModeLeft, reason=f"quiet for {policy.storm_cooldown_s:g} s")
            self._nodes.restart()
        elif may_retry and in_safe_mode_s >= retry_after_s:
            draft.record(ev.SafeModeLeft, reason=f"{state.machine.came_from} is retried")
            self._nodes.restart()

    def _follow_rollback(self, draft: Draft, assessed: inputs.Assessed) -> None:
        """Leave the SAFE_MODE of a failed rollback once the plant shows the last good parameters after all."""
        state = self.state
        is_held = state.phase is Phase.SAFE_MODE and state.safe_mode_cause is EventKind.ROLLBACK_FAILED
        if not is_held or state.unverified_trials or not self._last_good_parameters:
            return
        last_good = self._last_good_parameters
        is_restored = assessed.parameters is not None and assessed.parameters.only(last_good) == last_good
        if is_restored and self._settings.daemon and self.policy.safe_mode_auto_clear:
            draft.record(ev.SafeModeLeft, reason="the last good parameters are back")
            self._nodes.restart()

    def _isolates_in(self, phase: Phase) -> bool:
        """Whether bad nodes are isolated: in the daemon's phases, and in Phase III during a probe of a node."""
        if phase in (Phase.GOVERNING, Phase.ISOLATING):
            return True
        if phase is Phase.HEALING:  # a repair lets isolations go on, but a trial of parameters does not
            return self.state.is_repairing
        return phase is Phase.PHASE_III and any(probe.get("node") for probe in self.state.probes.values())

    def _allowed_actions(self, assessment: Assessment) -> AllowedActions:
        return self._allowed_under(self._forbidding_guards(assessment), assessment)

    def _allowed_under(self, guards: tuple[Guard, ...], assessment: Assessment) -> AllowedActions:
        """What the policy may do while these guards forbid new actions."""
        is_static = self.state.phase in STATIC_PHASES and not self.state.is_repairing
        machine = self.state.machine
        main_phase = machine.came_from if machine.phase in EXCURSIONS else machine.phase
        # The proof of a search needs no baseline, so a node that returns does not spoil it.
        is_searching = machine.daemon and self.state.trial is not None and self.state.trial.is_search
        return AllowedActions(
            armed=is_static or self._isolates_in(self.state.phase),
            forbidden_by=next(iter(guards), None),
            static=is_static,
            suspected_by=self._suspected_by(assessment),
            renewals_forbidden_by=next((guard for guard in guards if guard in RENEWAL_GUARDS), None),
            may_repair=main_phase not in BEFORE_GOVERNING,
            is_dry_run=Guard.DRY_RUN in guards,
            allows_returns=is_searching and guards == (Guard.TRIAL_OPEN,),
        )

    def _allowed_to_operators(self, assessment: Assessment) -> AllowedActions:
        """What an operator may do: doubts about the evidence, and a SAFE_MODE due to these alone, do not apply."""
        guards = self._forbidding_guards(assessment)
        forbidden_by, doubts = self._guard_for_operators(guards)
        allowed = self._allowed_under(guards, assessment)
        return replace(allowed, forbidden_by=forbidden_by, overruled=tuple(sorted(doubts)))

    def _guard_for_operators(self, guards: tuple[Guard, ...]) -> tuple[Guard | None, set[Guard]]:
        """The first of `guards` that also stops operators, and the doubts that they overrule."""
        state = self.state
        doubts = {guard for guard in guards if guard in DOUBTS.values()}
        overruled = set(doubts)
        if state.phase is Phase.SAFE_MODE and state.safe_mode_cause in DOUBTS:
            doubts.add(DOUBTS[state.safe_mode_cause])
            # If only a doubt has interrupted governing, SAFE_MODE does not stop an operator either.
            if self._isolates_in(state.machine.came_from):
                overruled |= {*doubts, Guard.STATE}
        return next((guard for guard in guards if guard not in overruled), None), doubts

    def _nodes_under_maintenance(self, draft: Draft) -> frozenset[str]:
        nodes = set()
        for node, exemption in self.state.exemptions.items():
            if exemption.kind is ExemptionKind.MAINTENANCE and exemption.holds(draft.now_s, draft.clock_s):
                nodes.add(node)
        return frozenset(nodes)

    def _suspected_by(self, assessment: Assessment) -> Guard | None:
        """The guard that distrusts all evidence of this tick; None if the evidence can be trusted."""
        if self._nodes.storm is not None:
            return Guard.STORM
        return Guard.SENSORS if assessment.sensors_doubted else None

    def _forbidding_guards(self, assessment: Assessment | None) -> tuple[Guard, ...]:
        """Every guard that forbids the policy to start actions on nodes; the first is reported."""
        conditions = Conditions(
            self.state,
            assessment,
            is_governing=self._isolates_in(self.state.phase),
            in_storm=self._nodes.storm is not None,
            is_stale=assessment is None or self._lag_s > EVIDENCE_MAX_S,
            is_closing=self._is_closing,
            can_isolate=self.can_isolate,
            is_dry_run=self._settings.dry_run,
        )
        return stopping_guards(conditions)

    def _guard_for_trials(self, assessment: Assessment) -> Guard | None:
        """The first guard that forbids a new trial of parameters; None if one may start."""
        if Capability.PARAMETERS not in self._capabilities or not self.can_set_parameters:
            return Guard.CAPABILITY
        only_for_nodes = {Guard.STATE, Guard.TRIAL_OPEN, Guard.CAPABILITY}
        if self.state.phase is Phase.PHASE_IV:  # its corrections come after the governing window has closed
            only_for_nodes.add(Guard.CLOSING)
        return next((guard for guard in self._forbidding_guards(assessment) if guard not in only_for_nodes), None)

    def _restore_probed_node(self, draft: Draft, probe: inputs.ProbeUndone) -> None:
        """Restore the node that a probe has disturbed, if it is still out of service."""
        state = self.state
        node = state.probes[probe.probe].get("node")
        if node not in state.out_of_service():
            return
        # SAFE_MODE and PAUSED restore no node either, and a node can have only one action in flight.
        guard = Guard.IN_FLIGHT if state.phase in ACTING_PHASES else Guard.STATE
        if guard is Guard.STATE or node in state.in_flight():
            draft.refuse(Refusal("restore", guard, node, 1.0, 0.0, draft.now_s))
        else:
            cause = ReturnCause.PROBE_OVER
            restore(draft, node, cause.row.text.format(probe=probe.probe), cause=cause)

    def _end_window(self, draft: Draft) -> None:
        if self.state.is_repairing:
            draft.record(ev.RepairsEnded)
        if self.state.phase is Phase.HEALING:
            self._trials.interrupt(draft, "the governing window is over")
        elif self.state.phase is Phase.GOVERNING:
            draft.record(ev.WindowEnded)

    def _resume_after_restart(self, draft: Draft, restarted: inputs.Restarted) -> None:
        """Resume after a restart or a lost plant: reset counters, read back actions, roll back an open trial."""
        self._capabilities = restarted.capabilities
        self._assessment = None
        draft.record(ev.Restarted, epoch=restarted.epoch, **restarted.facts)
        self._reconcile(draft, restarted.received_s, restarted.cause)

    def _take_command(self, draft: Draft, commanded: inputs.Commanded) -> None:
        if isinstance(commanded.command, Isolate | Restore):  # an open trial would forbid these
            self._trials.make_way(draft)
        allowed = _WITHOUT_ASSESSMENT if self._assessment is None else self._allowed_to_operators(self._assessment)
        self._operators.take(draft, commanded, allowed)
        if draft.answer is not None and draft.answer.accepted:
            self._nodes.statuses.outdate()

    def _resume_after_reload(self, draft: Draft, reloaded: inputs.ConfigReloaded) -> None:
        """Resume with new settings, as after a restart, because `configure` has reset the counters."""
        draft.record(ev.ConfigReloaded, sha256=reloaded.sha256, changed=list(reloaded.changed), by=reloaded.by)
        self._reconcile(draft, reloaded.received_s, RELOAD)

    def _reconcile(self, draft: Draft, received_s: float, cause: str) -> None:
        self._nodes.reconcile(draft, received_s, cause)
        self._trials.reconcile(draft, received_s, cause)


def _make_trials(settings: GovernorSettings, state: DurableState) -> Trials:
    """Return what governs the trials of parameters; it does nothing for a plant without parameters."""
    if not settings.has_parameters:
        return Trials()
    from state.healing.governance import TrialGovernance  # noqa: PLC0415 - see `has_parameters`
    from state.healing.groups import GroupedTrials  # noqa: PLC0415 - the same

    if settings.healing.groups or (state.groups and not isinstance(settings.healing, ClusterPolicy)):
        return GroupedTrials(settings.healing, state, dry_run=settings.dry_run)
    system = healed_system(settings.healing, settings.isolation.gravity_critical)
    return TrialGovernance(system, dry_run=settings.dry_run)


def healed_system(policy: HealingPolicy, gravity_critical: float) -> HealedSystem:
    """Return the strategies and guards of healing for the kind of system that has this policy."""
    if isinstance(policy, ClusterPolicy):
        from state.qecs.system import ClusterHealing  # noqa: PLC0415 - only a QECS cluster loads its model

        return ClusterHealing(policy, gravity_critical)
    from state.healing import system  # noqa: PLC0415 - a fleet does not load healing

    return system.HealedSystem(policy)


_PHASE_ENDS: Mapping[PhaseVerdict, type[ev.PhaseEnd]] = {
    PhaseVerdict.PASSED: ev.PhasePassed,
    PhaseVerdict.FAILED: ev.PhaseFailed,
    PhaseVerdict.UNDECIDED: ev.PhaseUndecided,
}


def _record_phase(draft: Draft, ended: inputs.PhaseEnded) -> None:
    """Journal the end of a phase. PHASE_PASSED leads to the next phase, so a skipped or unchecked one gets it too."""
    result = ended.result
    checks = {check.name: check.ending for check in result.checks}
    if ended.goes_on_unchecked or result.verdict is PhaseVerdict.SKIPPED:
        draft.record(ev.PhasePassed, phase=result.phase, checks=checks, verdict=result.verdict.value)
    elif result.needs_operator:
        draft.record(ev.PhaseFailed, phase=result.phase, checks=checks, needs_operator=True)
    else:
        draft.record(_PHASE_ENDS[result.verdict], phase=result.phase, checks=checks)


def _record_fact(draft: Draft, stimulus: inputs.Stimulus) -> None:
    """Journal a stimulus that needs no decision."""
    match stimulus:
        case inputs.PhaseEnded():
            _record_phase(draft, stimulus)
        case inputs.ProbeIntended(probe, undo, node):
            draft.record(ev.ProbeIntended, probe=probe, undo=dict(undo), node=node)
        case inputs.ProbeEnded(probe, figures):
            draft.record(ev.ProbeEnded, probe=probe, result=dict(figures))
        case inputs.ProposalWritten() as written:
            previous: ev.KnownOrigin = {"from": written.previous}
            direction = None if written.parameters is None else written.direction
            draft.record(
                ev.ProposalWritten,
                id=written.proposal,
                sha256=written.sha256,
                expires_s=written.expires_s,
                parameters=written.parameters,
                settings=written.settings,
                **previous,
                direction=direction,
            )
        case inputs.LedgerReplaced(audited, height, nodes, before):
            draft.record(ev.LedgerReplaced, audited_height=audited, height=height, nodes=nodes, nodes_before=before)
        case inputs.ProblemsChanged(events):
            for kind, data in events:
                draft.add(Event(kind, draft.now_s, data))
        case inputs.RequestsRefused(counts):
            draft.record(ev.RequestsRefused, counts=dict(counts))
        case inputs.SnapshotDue():
            draft.record(ev.Snapshot, state=draft.state.as_plain(), version=STATE_VERSION)
        case inputs.Ended(outcome):
            code = outcome.code
            draft.record(ev.RunEnded, exit_code=int(code), name=code.name, causes=list(outcome.causes))
        case inputs.Stopped(exit_code, reason):
            draft.record(ev.Stopped, exit_code=exit_code, reason=reason)
        case _:
            raise TypeError(f"expected a stimulus that the governor knows, got {stimulus!r}")
