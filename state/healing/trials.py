"""Runs each episode of healing as one trial: journal, apply, read back, steer on, and keep or roll back.

The values from before the trial are journaled first, and so is every further step. A trial ends once its latest step
has settled and has been measured. It is compared with what the cluster would do now without it, where that can be
estimated, and otherwise with the time before it. After a crash an open trial cannot be judged, so it is rolled back.
Steps and rollbacks name the values that they replace, so that a concurrent manual change stays. A cluster may show
its writes late, so nothing is concluded from its values while a write may still land; see `pending_writes.py`.

Source: docs/reference/model.md section 6.
"""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

from metrics.cluster_diagnosis import DISAGREEMENT_NAMED, are_phases_unreliable, likely_cause, remedy
from metrics.parameters import Parameters
from state.action import RELOAD, RESTART, ApplyParameters, Refusal, Reply
from state.governor_inputs import EVIDENCE_MAX_S, Assessed, Draft, known
from state.healing import Change, HealingPolicy, Trials, other_writers
from state.healing.diagnosis import diagnose
from state.healing.experience import response_ticks_max
from state.healing.first_response import FirstResponse
from state.healing.gate import DISTURBING_SHARE, OTHER_WRITER, Need
from state.healing.pending_writes import PendingWrites
from state.healing.planner import WORSE, Planner
from state.healing.service_record import ServiceRecord
from state.healing.steering import labels
from state.healing.verdict import Verdict, judge, judge_search, without_chance_claim
from state.healing.window import BLIND_FACTOR, Comparison, Effect, Window, complete, figures
from state.journal.records import (
    ALPHA,
    APPROVED_SEARCH,
    GRAY_BOX,
    IMPROVEMENT,
    OPTIONAL_TRIALS,
    RETURN,
    SEARCH,
    SUBMITTED,
    UNDO,
    RollbackFault,
    Trial,
)
from state.machine.event import EventKind
from state.nodes.actions.verification import REPLY_EVENTS, Replies
from state.nodes.guards.guards import Guard

STEER_TICKS = 5  # between two steps of a trial: the environment is estimated as often
STEPS_MAX = 8  # of one steered trial, so that an environment that keeps changing cannot keep it open
ABORT_TICKS = 5  # in a row with a clearly higher violation, which end a trial early
RETURN_ABORT_TICKS = 3  # outside a limit, that end a return without a model, so that it seldom raises an alert
ABORT_RISE = 0.03  # rise of the violation that ends a trial early
WINDOWS_MAX = 2  # windows over which an inconclusive trial is measured before it is given up
FADING_FACTOR = 2  # wait for the effect of a trial to fade, as a multiple of the settling time
REPLACED_TICKS = 2  # consecutive ticks with other values than those on trial, which others must have set
IDLE_FACTOR = 2  # windows without a promising change, after which that is reported
PROMPT_S = 1.0  # a cluster is late if its ticks show the old values for so long after it has accepted a step
ROUNDING_SHARE = 0.02  # of a value, by which the plant may round it
REPEATS_MAX = 10  # of a rollback that the plant has not carried out
REPLACED = "other parameters were set at the plant during the trial; they are kept"
OVERTAKEN = "somebody else has set parameters, which a pending write of IACE would replace; they are written again"
BLIND = "the KPIs were unknown for too long"
SUSPECT = "the evidence is suspect"
WORKS = "the sensors are in doubt, but commits and retries show that the new values work"


@dataclass(slots=True)
class _Progress:
    """What is known of the open trial besides the journal."""

    known_wells: frozenset[str] = frozenset()  # those at its start, which could not be isolated
    own_fall: float = 0.0  # the most by which the violation had lately fallen by itself
    steps: int = 1
    all_ticks: int = 0
    ticks: int = 0  # since the latest step was read back
    replaced_ticks: int = 0
    blind_ticks: int = 0  # without fresh KPIs; all of a search, and the latest ones in a row of another trial
    may_explore: bool = True
    last_shown: Parameters | None = None  # the latest step that was read back
    ending: str = ""  # why the trial ends as soon as its latest step is read back
    unanswered_step_back: str = ""  # the key of a return to the previous step, until the plant has confirmed it
    altered: tuple[Mapping[str, float], ...] = ()  # what the plant has made of the first step, as by rounding


class TrialGovernance(Trials):
    """The trials of one plant.

    Args:
        policy: the settings.
        gravity_critical: |g| from which a node is a gravity well.
        dry_run: leave a trial that is already open as it is.
    """

    def __init__(self, policy: HealingPolicy, gravity_critical: float, *, dry_run: bool = False) -> None:
        self._policy = policy
        self._gravity_critical = gravity_critical
        self._dry_run = dry_run
        self._planner = Planner(policy, gravity_critical)
        self._gate = self._planner.gate
        self._expectations = self._planner.expectations
        self._search = self._planner.search
        self._before_healing = self._planner.before
        self._kpis: Mapping[str, float] = {}  # of the latest tick; empty if one is unknown
        self._is_searching = False  # the open trial is one of the search
        self._nodes_in_service = 0
        self._published_kpis: tuple[str, ...] = ()  # the KPIs that have had a value; trials are judged on these
        self._recent_window = Window(max(policy.measure_ticks, policy.baseline_ticks), policy.limits)
        # The ticks since the latest step has settled.
        self._settled_window = Window(WINDOWS_MAX * policy.measure_ticks, policy.limits)
        self._progress = _Progress()
        self._idle_ticks = 0
        self._fading_ticks = 0  # in which the KPIs still contain the effect of a rolled-back trial
        self._replies = Replies()
        self._writes = PendingWrites(policy.verify_s)
        self._observation_count = 0  # since the plant was reached
        # How often a rollback is repeated, in case the change of an earlier controller arrives after it.
        self._rollback_repeats_left = 0
        self._is_doubted = False
        self._present_parameters: Mapping[str, float] = {}  # the parameters that the plant has last shown
        self._works_despite_doubt = False  # the model may be misled, but commits and retries support the latest trial
        self._service = ServiceRecord(policy.limits)
        self._response = FirstResponse(policy)

    def count(self, tick: Assessed, *, doubted: bool = False) -> None:
        """Add the tick's KPIs; `doubted` ones are unknown."""
        self._observation_count += 1
        self._is_doubted = doubted
        self._present_parameters = {} if tick.parameters is None else tick.parameters.as_dict()
        self._fading_ticks = max(0, self._fading_ticks - 1)
        kpis = {} if doubted else {name: verdict.value for name, verdict in tick.assessment.trusted_kpis.items()}
        self._published_kpis = tuple(
            name
            for name in self._policy.limits.judged
            if name in self._published_kpis or math.isfinite(kpis.get(name, math.nan))
        )
        self._recent_window.add(kpis, self._published_kpis)
        self._settled_window.add(kpis, self._published_kpis)
        in_service = 0 if tick.assessment.active is None else int(tick.assessment.active.sum())
        have_nodes_changed = abs(in_service - self._nodes_in_service) > DISTURBING_SHARE * in_service
        if have_nodes_changed and not self._is_searching:
            self._search.restart()  # the KPIs change with the nodes
        self._nodes_in_service = in_service
        self._kpis = complete(kpis, self._published_kpis)
        self._search.count(tick.parameters, self._kpis, on_trial=self._is_searching)
        self._service.count(tick.assessment)
        are_sensors_in_doubt = doubted or are_phases_unreliable(tick.assessment)
        self._works_despite_doubt = are_sensors_in_doubt and self._service.has_improved
        self._planner.count(tick, doubted=doubted)

    def note_refusals(self, refusals: Iterable[Refusal]) -> None:
        """Note which isolations were refused in this tick, because those that only wait come before healing."""
        self._gate.note_refusals(refusals)

    def replied(self, draft: Draft, key: str, reply: Reply, reason: str, received_s: float) -> None:
        """Handle the plant's reply to a change of parameters."""
        self._replies.add(key, received_s)
        if reply is Reply.APPLIED:
            # The plant now has this controller's epoch, and refuses requests with an earlier one.
            self._rollback_repeats_left = 0
            self._progress.unanswered_step_back = ""
            self._writes.note_acceptance(key)
        draft.record(REPLY_EVENTS[reply], key=key, **known(reason=reason or None))
        if reply is not Reply.REFUSED:
            return
        self._writes.note_refusal(key)
        trial = self._open_trial(draft)
        # A refused rollback is verified like any other, by the current values.
        if trial is not None and trial.rollback_key is None:
            self._handle_failed_step(draft, trial, f"the plant refused the change: {reason}")

    def advance(self, draft: Draft, tick: Assessed) -> None:
        """Advance the open trial by one tick."""
        trial = self._open_trial(draft)
        self._is_searching = trial is not None and trial.is_search
        self._compare_with_before(draft, tick.parameters)
        if self._kpis:
            self._response.count(float(self._policy.limits.violation(self._kpis)), on_trial=trial is not None)
        if trial is None and not self._dry_run:
            other_writers.note_reset(draft, self._policy, self._present_parameters)
        if trial is None or self._observation_count == 1:
            # The first observation may be older than the controller's requests: a stalled plant has nothing newer.
            return
        if tick.parameters is not None:  # further ones may have been declared since the trial began
            self._present_parameters = tick.parameters.only(trial.previous)
            tick = replace(tick, parameters=self._present_parameters)
        self._progress.all_ticks += 1
        self._follow_writes(draft, trial, tick)
        self._advance_trial(draft, trial, tick)
        self._report_failures(draft, tick)

    def _advance_trial(self, draft: Draft, trial: Trial, tick: Assessed) -> None:
        """Verify the trial's latest write, end the trial for something more urgent, or measure it."""
        waiting = {node for node, guard in self._gate.awaiting_isolation.items() if guard == Guard.TRIAL_OPEN}
        if overtaken := self._overtaken_values(trial):
            self._restore_overtaken(draft, trial, overtaken)
        elif trial.rollback_key is not None:
            self._verify_rollback(draft, trial, tick)
        elif not trial.applied:
            self._verify_step(draft, trial, tick)
        elif tick.parameters is not None and tick.parameters.as_dict() != trial.proposed:
            # An operator has set other values. The trial cannot be judged, and a rollback must not overwrite them.
            self._progress.replaced_ticks += 1
            if self._progress.replaced_ticks >= REPLACED_TICKS:
                self._keep_trial(draft, trial, REPLACED, interrupted=True, replaced=True)
        elif self._is_service_decisive(tick):
            # Commits and retries need no sensors, so they can show that the values work while the KPIs are wrong.
            if not self._service.is_pending:
                self._keep_trial(draft, trial, WORKS, interrupted=True)
        elif tick.assessment.sensors_doubted and not self._expectations.is_measured:
            self.roll_back(draft, SUSPECT)  # the same sensors may have caused the trial
        elif self._is_doubted:
            self.interrupt(draft, SUSPECT)
        elif waiting - self._progress.known_wells:
            # Isolation comes first, but a well that was there before the trial does not end it.
            self.interrupt(draft, "a gravity well is to be isolated")
        else:
            self._measure(draft, trial, tick)

    def start(self, draft: Draft, tick: Assessed, forbidden_by: Guard | None) -> None:
        """Begin a trial that the KPIs or the supply need, or one back to the usual values, if no guard forbids it."""
        state = draft.state
        plan = self._planner.plan(state, tick) if self._policy.enabled and state.trial is None else None
        if plan is None:
            self._idle_ticks = 0
            if draft.now_s < state.exhausted_until_s and self._has_recovered():
                draft.record(EventKind.LIMITS_RECOVERED)
            return
        change, need = plan
        refusal = None
        if change is None and tick.parameters is not None:
            refusal = self._planner.lacking_parameters(tick.parameters, need, draft.now_s)
        refusal = refusal or self._gate.forbid(state, tick, forbidden_by, need)
        refusal = refusal or self._planner.hold_back(state, plan, draft.now_s)
        is_paused = draft.now_s < state.exhausted_until_s
        if refusal is not None and refusal.guard == OTHER_WRITER and need.breached and not is_paused:
            self._report_exhaustion(draft, tick, other_writers.REASON)
        if refusal is None and is_paused and change is None:
            self._idle_ticks += 1  # so that a problem which lasts is reported again without a gap
            refusal = Refusal("heal", "exhausted", need.subject, draft.now_s, state.exhausted_until_s, draft.now_s)
        if refusal is not None:
            if need.subject:
                draft.refuse(refusal)
        elif change is None:
            self._count_idle_tick(draft, tick, need)
        else:
            self._begin_trial(draft, tick, change, need)

    def carry_out(
        self, draft: Draft, tick: Assessed, forbidden_by: Guard | None, change: Change, proposal: str
    ) -> None:
        """Begin the trial of an approved proposal once no guard forbids it."""
        is_by_model = change.direction not in (APPROVED_SEARCH, SUBMITTED)
        need = Need(modelled=self._gate.predicted_violation(tick) > 0.0, proposal=proposal, is_by_model=is_by_model)
        refusal = self._gate.forbid(draft.state, tick, forbidden_by, need)
        if refusal is None and not is_by_model and self._response.late_ticks is None:
            refusal = self._before_healing.awaited_response(draft.state, draft.now_s, proposal)
        if refusal is not None:
            draft.refuse(refusal)
            return
        if change.direction == APPROVED_SEARCH and tick.parameters is not None:
            self._planner.allow_search(draft.state, draft.now_s)
            self._search.prepare_approved(tick.parameters, self._planner.broken_kpis(tick.assessment))
        self._begin_trial(draft, tick, change, need)

    def roll_back(
        self,
        draft: Draft,
        reason: str,
        fault: RollbackFault = RollbackFault.NEITHER,
        comparison: Comparison | None = None,
    ) -> None:
        """Return to the last good values, unless the open trial is being rolled back already."""
        trial = self._open_trial(draft)
        if trial is None or trial.rollback_key is not None:
            return
        key = f"rollback-{draft.state.actions + 1}"
        draft.record(
            EventKind.ROLLBACK_INTENDED,
            trial=trial.number,
            key=key,
            to=dict(trial.previous),
            reason=reason,
            fault=fault.value,
            **self._judgement_fields(trial, comparison),
            **known(healing=self._search_findings(trial) | self._late_effect(draft, trial) or None),
        )
        self._write(draft, self._rollback_action(trial))

    def interrupt(self, draft: Draft, reason: str) -> None:
        """End the open trial early: keep its values if the earlier ones would be worse, and otherwise roll it back."""
        trial = self._open_trial(draft)
        if trial is None or trial.rollback_key is not None:
            return
        if self._is_changed_by_others(trial) and trial.applied:
            self._keep_trial(draft, trial, REPLACED, interrupted=True, replaced=True)
        elif not self._is_rollback_worse(trial):
            self.roll_back(draft, reason)
        elif trial.applied:
            self._keep_trial(draft, trial, reason, interrupted=True)
        else:
            self._progress.ending = reason  # values can be kept only once the plant has shown them

    def wind_up(self) -> None:
        """Let the open trial try no further values, because its time will soon be over."""
        self._progress.may_explore = False

    def make_way(self, draft: Draft) -> None:
        """End the open trial for an operator's command on a node, if its values can stay."""
        trial = self._open_trial(draft)
        if trial is None or not trial.applied:
            return
        if _takes_steps(trial) and self._is_rollback_worse(trial):
            self.interrupt(draft, "an operator's command comes first")

    def reconcile(self, draft: Draft, now_received_s: float, cause: str = RESTART) -> None:
        """After a restart, or another `cause`, roll an open trial back to the last good values."""
        self._observation_count = 0
        self._search.restart()
        trial = self._open_trial(draft)
        if trial is None:
            return
        self._writes = self._new_writes(draft)
        if self._writes.is_late or not trial.applied:
            self._writes.note_restart()
        if not trial.applied:
            self._writes.add(trial.key, trial.proposed)
        is_rolling_back = trial.rollback_key is not None
        survives_reload = self._policy.enabled and _is_steered(trial)  # steering needs no earlier ticks
        if cause == RELOAD and survives_reload and not is_rolling_back:
            self._replies.add(trial.key, now_received_s)
            return
        if trial.direction == UNDO and not is_rolling_back:
            # A rollback would bring the harmful values back, so the request is repeated instead.
            draft.act(ApplyParameters(trial.key, Parameters.of(trial.proposed), (trial.previous,)))
            self._replies.add(trial.key, now_received_s)
            return
        # If the controller died right after it sent a step, that request may still arrive after the rollback.
        self._rollback_repeats_left = 0 if trial.applied else REPEATS_MAX
        if is_rolling_back:
            self._write(draft, self._rollback_action(trial))
        else:
            self.roll_back(draft, f"{cause} during the trial")
        self._replies.add(str(trial.rollback_key), now_received_s)

    def _open_trial(self, draft: Draft) -> Trial | None:
        """The open trial; None in a dry run, which neither judges nor rolls back trials of earlier runs."""
        return None if self._dry_run else draft.state.trial

    def _rollback_action(self, trial: Trial) -> ApplyParameters:
        """The action that takes the trial's own values back."""
        replaces = (*trial.own_settings(), *self._progress.altered)
        return ApplyParameters(str(trial.rollback_key), Parameters.of(trial.previous), replaces)

    def _new_writes(self, draft: Draft) -> PendingWrites:
        """An empty record of writes that knows whether the cluster has been late before."""
        record = draft.state.healing
        return PendingWrites(self._policy.verify_s, was_late=None if record is None else record.shows_late)

    def _write(self, draft: Draft, action: ApplyParameters) -> None:
        """Send parameters, and expect the cluster to show them."""
        present = Parameters.of(self._present_parameters) if self._present_parameters else None
        written = action.parameters if present is None else action.applied_to(present)
        self._writes.add(action.key, written.as_dict())
        draft.act(action)

    def _follow_writes(self, draft: Draft, trial: Trial, tick: Assessed) -> None:
        """Note which writes the tick shows, and whether the cluster is late with the latest step."""
        self._writes.observe(self._present_parameters, draft.now_s)
        waited_s = self._replies.observed_for_s(trial.key, draft.now_s, tick.assessment.received_s)
        if tick.parameters is not None and waited_s is not None and waited_s >= PROMPT_S:
            self._writes.note_wait(trial.key)

    def _overtaken_values(self, trial: Trial) -> dict[str, float]:
        """The values that somebody else has set, and that a write which is still on its way would replace."""
        if not (self._writes.may_land and self._writes.is_steady):
            return {}
        has_shown_step = trial.applied or trial.superseded is not None
        if not has_shown_step:
            return self._values_far_from_step(trial)
        settings = trial.own_settings() if trial.rollback_key is None else (*trial.own_settings(), trial.previous)
        return {
            name: value
            for name, value in self._present_parameters.items()
            if all(value != setting[name] for setting in settings)
        }

    def _restore_overtaken(self, draft: Draft, trial: Trial, values: Mapping[str, float]) -> None:
        """Roll the trial back to values that include these, so that they are the last to land."""
        last_good = trial.proposed if trial.direction == UNDO else trial.previous
        draft.record(
            EventKind.ROLLBACK_INTENDED,
            trial=trial.number,
            key=f"rollback-{draft.state.actions + 1}",
            to={**last_good, **values},
            reason=OVERTAKEN,
            fault=(trial.fault or RollbackFault.NEITHER).value,
            restores_others=True,
        )
        self._search.restart()
        self._write(draft, self._rollback_action(trial))

    def _compare_with_before(self, draft: Draft, present: Parameters | None) -> None:
        """Undo healing if the cluster stays worse than it was before, and later say whether that was the cause."""
        state = draft.state
        trial = state.trial
        tuning = None if present is None else self._planner.tuning(state, present)
        self._before_healing.count(state, tuning, self._kpis)
        may_heal = self._policy.enabled and not self._dry_run
        if not may_heal or not self._kpis or present is None:
            return
        if trial is None:
            self._before_healing.review(draft)
        if trial is None or (trial.rollback_key is None and _takes_steps(trial)):
            self._before_healing.undo_if_worse(draft)
            if state.healing is not None and state.healing.suspected is not None:
                self.roll_back(draft, WORSE, RollbackFault.VALUES)

    def _search_findings(self, trial: Trial) -> dict[str, object]:
        """The fields of the healing record that a search has found out so far."""
        if not trial.is_search or self._progress.last_shown is None:
            return {}
        return {"delay_ticks": self._search.delay_ticks, "debt": self._before_healing.search_debt}

    def _late_effect(self, draft: Draft, trial: Trial) -> dict[str, object]:
        """The field of the healing record that says how long the trial's values may act after its rollback."""
        if not self._nodes_in_service or self._progress.last_shown is None:
            return {}
        delay_ticks = self._search.delay_ticks if trial.is_search else self._settle_ticks(draft, trial)
        ticks = response_ticks_max(self._policy) if delay_ticks is None else delay_ticks
        if ticks <= self._policy.settle_ticks:
            return {}
        tick_s = (draft.now_s - trial.started_s) / max(self._progress.all_ticks, 1)
        return {"acts_until_s": draft.now_s + (ticks + self._policy.settle_ticks) * tick_s}

    def _is_service_decisive(self, tick: Assessed) -> bool:
        """Whether the sensors cannot judge the open trial, while commits and retries support it or soon may."""
        are_kpis_wrong = tick.assessment.disagreement > DISAGREEMENT_NAMED
        return are_kpis_wrong and (self._service.is_pending or self._service.has_improved)

    def _count_idle_tick(self, draft: Draft, tick: Assessed, need: Need) -> None:
        """Count a tick in which no setting is better than the present one, and report it if a limit stays broken."""
        broken = [name for name in tick.assessment.unhealthy(trusted=True) if name in need.breached]
        self._idle_ticks = self._idle_ticks + 1 if broken else 0
        if self._idle_ticks >= IDLE_FACTOR * self._policy.measure_ticks:
            self._idle_ticks = 0
            reason = f"IACE holds its best setting, with {labels(broken)} outside limits"
            is_budgeted = not (self._expectations.has_model or self._search.evidence.for_supply)
            if is_budgeted and self._before_healing.credit(draft.state) < 0.0:
                reason += ", because further experiments could cost more than they are likely to gain"
            self._report_exhaustion(draft, tick, reason)

    def _has_recovered(self) -> bool:
        """Whether the limits have held in every tick of a whole window."""
        measured = self._recent_window.measure(self._policy.measure_ticks)
        return measured is not None and measured["violation"] == 0.0

    def _begin_trial(self, draft: Draft, tick: Assessed, change: Change, need: Need) -> None:
        """Journal the start of a trial and apply its first step, unless its baseline is still being measured."""
        state = draft.state
        policy = self._policy
        parameters = tick.parameters
        # To distinguish a mere improvement from noise, the window before must be as long as the one after.
        ticks = policy.measure_ticks if change.direction in (IMPROVEMENT, SUBMITTED) else policy.baseline_ticks
        baseline = self._recent_window.measure(ticks)
        is_search = change.direction == APPROVED_SEARCH or (change.direction == SEARCH and need.proposal is None)
        rests_on_baseline = change.direction not in (GRAY_BOX, UNDO) and not is_search
        # The KPIs are averages, so after a rollback they still contain the effect of the failed trial.
        is_baseline_distorted = self._fading_ticks > 0 and rests_on_baseline
        if baseline is None or parameters is None or is_baseline_distorted:
            if need.subject:
                measured_ticks = max(0, min(len(self._recent_window), ticks - self._fading_ticks))
                draft.refuse(Refusal("heal", "baseline", need.subject, measured_ticks, ticks, draft.now_s))
            return
        missing_ticks = self._search.missing_ticks() if is_search else 0
        if missing_ticks:
            ticks = policy.measure_ticks
            draft.refuse(Refusal("heal", "baseline", need.subject, ticks - missing_ticks, ticks, draft.now_s))
            return
        key = f"apply-{state.actions + 1}"
        draft.record(
            EventKind.TRIAL_STARTED,
            trial=state.trials + 1,
            key=key,
            **{"from": parameters.as_dict()},
            to=change.parameters.as_dict(),
            direction=change.direction,
            reason=change.reason,
            diagnosis=diagnose(tick.assessment, need, parameters),
            baseline=baseline,
            tokens=policy.tokens(state.trial_tokens, draft.now_s - state.trial_tokens_at_s) - 1.0,
            healing=self._before_healing.at_start(state, draft.now_s),
            **known(proposal=need.proposal),
        )
        self._service.note_trial()
        self._response.note_trial(baseline["violation"])
        self._is_searching = is_search
        if is_search:
            self._search.note_trial(parameters, change.parameters)
        self._replies = Replies()
        self._progress = _Progress(frozenset(state.wells), self._before_healing.own_fall())
        self._idle_ticks = 0
        self._writes = self._new_writes(draft)
        self._writes.observe(parameters.as_dict(), draft.now_s)
        self._write(draft, ApplyParameters(key, change.parameters, (parameters.as_dict(),)))

    def _take_step(self, draft: Draft, trial: Trial, parameters: Parameters, reason: str) -> None:
        """Journal and apply further values within the open trial."""
        key = f"apply-{draft.state.actions + 1}"
        values = {"from": dict(trial.proposed), "to": parameters.as_dict()}
        learned = known(healing=self._search_findings(trial) or None)
        draft.record(EventKind.TRIAL_STEERED, trial=trial.number, key=key, reason=reason, **values, **learned)
        self._progress.steps += 1
        self._write(draft, ApplyParameters(key, parameters, trial.own_settings()))

    def _verify_step(self, draft: Draft, trial: Trial, tick: Assessed) -> None:
        """Start measuring once the plant shows the latest step, or handle a step that does not show in time."""
        progress = self._progress
        confirmed = self._read_back(draft, trial.key, trial.proposed, tick)
        if confirmed and self._writes.may_land:
            return
        if confirmed:
            draft.record(EventKind.TRIAL_APPLIED, trial=trial.number, **known(late=self._writes.has_lagged or None))
            self._writes.note_read_back()
            progress.ticks = 0
            progress.last_shown = tick.parameters
            self._settled_window.clear()
            self._planner.supply.note_change()
            self._planner.returns.interrupt()
            if trial.direction == RETURN:
                self._planner.returns.note_return(draft.now_s)
            if trial.direction == UNDO:  # `BeforeHealing` watches what follows
                self._keep_trial(draft, trial, "the usual values are back", interrupted=True)
            elif progress.ending:
                self.interrupt(draft, progress.ending)
        elif confirmed is False and self._is_changed_by_others(trial):
            self._keep_trial(draft, trial, REPLACED, interrupted=True, replaced=True)
        elif confirmed is False:
            if progress.steps == 1 and self._present_parameters:
                # The plant may have rounded the step. The rollback must replace those values too.
                progress.altered = (self._present_parameters,)
            self._handle_failed_step(draft, trial, f"the change was not seen within {self._writes.waited_s:g} s")

    def _is_changed_by_others(self, trial: Trial) -> bool:
        """Whether the plant shows a value that does not come from the trial."""
        if (last_shown := self._progress.last_shown) is not None:
            return bool(self._present_parameters) and self._present_parameters != last_shown.as_dict()
        return bool(self._values_far_from_step(trial))

    def _values_far_from_step(self, trial: Trial) -> dict[str, float]:
        """The values that somebody else must have set, as long as no step has been read back.

        A value that is very near the step does not count, because the plant itself may have rounded it.
        """
        before = trial.former_targets[0] if trial.former_targets else trial.previous
        settings = (*trial.own_settings(), trial.previous)
        values = {}
        for name, value in self._present_parameters.items():
            step_size = abs(before[name] - trial.proposed[name])
            is_far_from_step = abs(value - trial.proposed[name]) > min(step_size, ROUNDING_SHARE * abs(value))
            if is_far_from_step and all(value != setting[name] for setting in settings):
                values[name] = value
        return values

    def _remaining_values(self, trial: Trial) -> dict[str, float]:
        """The parameters that still have the value of the trial's latest step, or of the step before it."""
        last_shown = trial.proposed if self._progress.last_shown is None else self._progress.last_shown.as_dict()
        return {
            name: value
            for name, value in self._present_parameters.items()
            if value in (trial.proposed[name], last_shown[name])
        }

    def _handle_failed_step(self, draft: Draft, trial: Trial, reason: str) -> None:
        """End the trial at its previous step, which is better than the values before it; without one, roll it back."""
        progress = self._progress
        self._search.note_refusal(Parameters.of(trial.proposed))
        if progress.last_shown is None:
            self.roll_back(draft, reason, RollbackFault.PLANT)
        else:
            self._take_step(draft, trial, progress.last_shown, "the latest step has failed")
            progress.unanswered_step_back = trial.key
            progress.last_shown = None
            progress.ending = reason

    def _verify_rollback(self, draft: Draft, trial: Trial, tick: Assessed) -> None:
        """Close the trial once the plant shows the last good values, or report that the rollback has failed."""
        rollback = self._rollback_action(trial)
        expected = rollback.applied_to(tick.parameters or rollback.parameters)
        confirmed = self._read_back(draft, rollback.key, expected.as_dict(), tick)
        if confirmed and self._rollback_repeats_left:
            # The right values prove nothing yet: only an accepted request makes the plant refuse the old epoch.
            self._rollback_repeats_left -= 1
            draft.act(rollback)
        elif confirmed and not self._writes.may_land:
            unseen_for_s = self._writes.timeout_s if self._writes.has_given_up else None
            draft.record(EventKind.TRIAL_ROLLED_BACK, trial=trial.number, **known(unseen_for_s=unseen_for_s))
            self._recent_window.clear()
            if trial.applied:
                settle_ticks = max(FADING_FACTOR * self._policy.settle_ticks, self._response.late_ticks or 0)
                self._fading_ticks = settle_ticks + self._policy.baseline_ticks
        elif confirmed is False:
            reason = f"the last good value was not seen within {self._writes.waited_s:g} s"
            draft.record(EventKind.ROLLBACK_FAILED, trial=trial.number, reason=reason)

    def _read_back(self, draft: Draft, key: str, expected: object, tick: Assessed) -> bool | None:
        """True once the plant shows `expected`, False once the time for it is over, None until then."""
        waited_s = self._replies.observed_for_s(key, draft.now_s, tick.assessment.received_s)
        if waited_s is None:
            return None
        if key == self._progress.unanswered_step_back and waited_s < self._policy.verify_s:
            return None  # the plant had these values before, so the request may still arrive and undo a later one
        if tick.parameters is not None and tick.parameters.as_dict() == expected:
            return True
        if self._writes.may_land and (tick.parameters is not None or self._writes.is_late):
            return None
        return False if waited_s >= self._policy.verify_s else None

    def _measure(self, draft: Draft, trial: Trial, tick: Assessed) -> None:
        """Count a tick with the values of the latest step, and steer on or judge the trial when that is due."""
        policy = self._policy
        progress = self._progress
        progress.replaced_ticks = 0
        progress.ticks += 1
        settle_ticks = self._settle_ticks(draft, trial)
        if progress.ticks <= settle_ticks:
            self._settled_window.clear()  # the transient belongs neither to the old parameters nor to the new ones
        if trial.is_search:
            self._continue_search(draft, trial, tick)
            return
        is_blind_return = trial.direction == RETURN and (self._expectations.environment is None or policy.limits.own)
        if is_blind_return and min(self._recent_window.latest("violation", RETURN_ABORT_TICKS), default=0.0) > 0.0:
            self.roll_back(draft, "the limits do not hold without healing", RollbackFault.VALUES)
            return
        if self._steer(draft, trial, tick):
            return
        ticks = len(self._settled_window)
        may_abort = progress.ticks >= policy.settle_ticks + ABORT_TICKS
        least_violation = min(self._recent_window.latest("violation", ABORT_TICKS), default=0.0) if may_abort else 0.0
        windows = WINDOWS_MAX if ticks >= policy.measure_ticks else 1
        is_overdue = progress.ticks >= settle_ticks + BLIND_FACTOR * windows * policy.measure_ticks
        # A late response is only worth waiting for while it could be seen.
        progress.blind_ticks = progress.blind_ticks + 1 if self._recent_window.measure(1) is None else 0
        blind_ticks_max = BLIND_FACTOR * policy.measure_ticks
        is_blind = min(progress.ticks - policy.settle_ticks, progress.blind_ticks) >= blind_ticks_max
        is_window_full = ticks in (policy.measure_ticks, WINDOWS_MAX * policy.measure_ticks)
        if least_violation > ABORT_RISE and self._is_harmful(trial, least_violation):
            reason = f"it was stopped early: limits violated by more than {least_violation:.3f} for {ABORT_TICKS} ticks"
            self.roll_back(draft, reason, RollbackFault.VALUES)
        elif is_overdue or is_blind:
            # Checked before the windows: a window that has just filled stays full while the KPIs are unknown.
            self.roll_back(draft, BLIND, RollbackFault.PLANT)
        elif is_window_full and (measured := self._settled_figures()):
            self._judge(draft, trial, measured)

    def _settle_ticks(self, draft: Draft, trial: Trial) -> int:
        """How long the latest step needs to act: by the delay that a search has found, or by the first response."""
        record = draft.state.healing
        if record is not None and record.delay_ticks is not None:
            return self._policy.settle_ticks + record.delay_ticks
        if trial.is_search or (trial.direction in OPTIONAL_TRIALS and trial.proposal is None):
            return self._policy.settle_ticks
        return max(self._policy.settle_ticks, self._response.settle_ticks(is_steered=_is_steered(trial)))

    def _steer(self, draft: Draft, trial: Trial, tick: Assessed) -> bool:
        """Take a further step, or end a trial that is in the way of healing; returns whether either was done."""
        progress = self._progress
        need = self._gate.need(tick)
        is_stale = tick.lag_s > EVIDENCE_MAX_S  # a backlog is no evidence about the present
        if tick.parameters is None or is_stale or trial.proposal is not None:
            return False
        if trial.direction in OPTIONAL_TRIALS:
            # A trial that can wait must not block the couplings, if the KPIs need others now.
            change = self._planner.step(draft.state, tick.assessment, tick.parameters, need) if need else None
            is_in_the_way = change is not None and change.direction != ALPHA
            if is_in_the_way:
                self.interrupt(draft, "the couplings need healing")
            return is_in_the_way
        is_due = (progress.ticks + 1) % STEER_TICKS == 0 and progress.steps < STEPS_MAX
        if self._works_despite_doubt:
            return False  # wrong sensors mislead the model, which could undo values that work
        if not (is_due and _is_steered(trial) and self._expectations.has_model):
            return False
        change = self._planner.step(draft.state, tick.assessment, tick.parameters, need or Need())
        if change is None:
            return False
        if change.parameters.as_dict() == trial.previous:
            self.roll_back(draft, "the earlier values are better", RollbackFault.VALUES)
        else:
            self._take_step(draft, trial, change.parameters, change.reason)
        return True

    def _continue_search(self, draft: Draft, trial: Trial, tick: Assessed) -> None:
        """Take the search's next step, or judge its last one."""
        progress = self._progress
        is_stale = tick.lag_s > EVIDENCE_MAX_S
        if tick.parameters is None or is_stale or self._recent_window.measure(1) is None:
            # A plant that stops showing its parameters or KPIs must not keep a trial open.
            progress.blind_ticks += 1
            if progress.blind_ticks >= BLIND_FACTOR * self._policy.measure_ticks:
                self.roll_back(draft, BLIND, RollbackFault.PLANT)
            return
        self._planner.allow_search(draft.state, draft.now_s)
        step = self._search.next_step(tick.parameters, progress.steps, may_explore=progress.may_explore)
        is_due = self._search.is_finished and len(self._settled_window) >= self._policy.measure_ticks
        if step is not None and step.parameters is not None:
            self._take_step(draft, trial, step.parameters, step.reason)
        elif step is not None:
            self.roll_back(draft, step.reason, RollbackFault.VALUES)
        elif is_due and (measured := self._settled_figures()):
            self._judge(draft, trial, measured)

    def _judge(self, draft: Draft, trial: Trial, measured: Mapping[str, float]) -> None:
        """Keep the trial or roll it back; an unclear one is measured for a second window first."""
        is_best = _is_steered(trial) and self._expectations.has_model and self._progress.steps < STEPS_MAX
        without = self._figures_without_trial(trial) or trial.baseline
        is_better = self._is_rollback_worse(trial)
        verdict: Verdict | None
        if trial.is_search:
            is_proven = is_better and not self._before_healing.is_worse(draft.state)
            verdict = judge_search(self._policy, without, measured, is_proven=is_proven)
        else:
            verdict = judge(self._policy, trial, without, measured, model_agrees=is_best or is_better)
            if verdict is not None and self._figures_without_trial(trial) is None:
                # Only the time before the trial is there to compare with, so a fault that fades would look like a gain.
                verdict = without_chance_claim(verdict, self._progress.own_fall)
        if verdict is None:
            return
        if not trial.is_search:
            self._response.note_verdict(is_steered=_is_steered(trial))
        if verdict.is_kept:
            self._keep_trial(draft, trial, verdict.reason, verdict.comparison)
        else:
            self.roll_back(draft, verdict.reason, RollbackFault.VALUES, verdict.comparison)

    def _figures_without_trial(self, trial: Trial) -> dict[str, float] | None:
        """The figures that the cluster would have now without the trial; None if they cannot be estimated."""
        measured = self._settled_figures()
        if measured is not None and trial.is_search:
            estimate = self._search.evidence.figures_with(Parameters.of(trial.previous))
            return measured | estimate if estimate else None
        if measured is None or trial.direction != GRAY_BOX or self._expectations.environment is None:
            return None
        own_before = {
            target.name: trial.baseline[target.name]
            for target in self._policy.limits.own
            if target.name in trial.baseline
        }
        expected = measured | own_before | self._expectations.without_trial(trial)
        return expected | figures(expected, self._policy.limits)

    def _is_harmful(self, trial: Trial, violation: float) -> bool:
        """Whether a measured violation is far larger than it would be without the trial."""
        if self._is_rollback_worse(trial) or (_is_steered(trial) and self._expectations.has_model):
            return False  # the KPIs may lag, and steering corrects its own steps
        without = self._figures_without_trial(trial) or trial.baseline
        return violation > without["violation"] + ABORT_RISE

    def _is_rollback_worse(self, trial: Trial) -> bool:
        """Whether the cluster would now do worse with the values from before the trial."""
        if trial.direction == ALPHA:  # it follows from the burn, whatever the other KPIs do
            return trial.applied
        if self._works_despite_doubt or trial.direction == UNDO:
            return True
        if trial.is_search:
            return self._search.is_proven(Parameters.of(trial.previous), Parameters.of(trial.proposed))
        if trial.direction != GRAY_BOX or self._expectations.environment is None:
            return False
        penalty = self._expectations.penalty
        return penalty(Parameters.of(trial.previous)) > penalty(Parameters.of(trial.proposed))

    def _keep_trial(
        self,
        draft: Draft,
        trial: Trial,
        reason: str,
        comparison: Comparison | None = None,
        *,
        interrupted: bool = False,
        replaced: bool = False,
    ) -> None:
        """End the trial without a rollback; `replaced` says that an operator has set other values meanwhile."""
        measured = self._settled_figures()
        effect = None if comparison is None else comparison.effect
        healing = self._search_findings(trial)
        if trial.is_search and replaced:
            healing |= self._before_healing.after_replacement(draft.state)
        elif trial.is_search and measured is not None and comparison is not None:
            healing |= self._before_healing.after_gain(draft.state, measured["violation"])
        draft.record(
            EventKind.TRIAL_KEPT,
            trial=trial.number,
            reason=reason,
            healed=effect is Effect.HEALED,
            improved=effect is Effect.IMPROVED,
            well=measured is not None and measured["violation"] <= self._policy.min_effect,
            interrupted=interrupted,
            replaced=replaced,
            **known(remaining=self._remaining_values(trial) if replaced else None),
            **self._judgement_fields(trial, comparison),
            **known(healing=healing or None),
        )
        if replaced:
            self._search.restart()
            other_writers.note_reset(draft, self._policy, self._present_parameters, trial)

    def _report_failures(self, draft: Draft, tick: Assessed) -> None:
        """After a trial, pause healing if one of its steps has never shown, or if too many trials have failed."""
        if draft.state.trial is not None:
            return
        if self._writes.has_given_up and self._writes.has_lagged:
            self._report_unseen_step(draft)
        elif draft.state.failed_trials >= self._policy.trials_max:
            self._report_exhaustion(draft, tick, f"{draft.state.failed_trials} trials in a row did not help")

    def _report_exhaustion(self, draft: Draft, tick: Assessed, reason: str) -> None:
        """Report that healing cannot restore the limits. The search pauses; steering may still find better values."""
        self._search.forget_refusals()
        if other_writers.recent_resets(draft.state, self._policy, draft.now_s) >= other_writers.RESETS_MAX:
            self._pause(draft, reason=other_writers.REASON, remedy=other_writers.REMEDY)
            return
        facts = (tick.assessment, tick.parameters, self._gravity_critical)
        self._pause(draft, reason=reason, cause=likely_cause(*facts), remedy=remedy(*facts))

    def _report_unseen_step(self, draft: Draft) -> None:
        """Pause all trials after an accepted step that has not shown, so that none starts from its values."""
        self._pause(
            draft,
            reason=f"the cluster has accepted parameters, but has not shown them within {self._writes.timeout_s:g} s; "
            "if it needs longer, raise healing.verify_s",
            remedy="check that PUT /parameters takes effect, and that nothing else sets the values back; set "
            "healing.verify_s above its delay",
            unseen=True,
        )

    def _pause(self, draft: Draft, **facts: object) -> None:
        state = draft.state
        exhaustions = state.exhaustions + 1
        until_s = draft.now_s + self._policy.backoff_s(exhaustions)
        draft.record(
            EventKind.HEALING_EXHAUSTED, failed=state.failed_trials, exhaustions=exhaustions, until_s=until_s, **facts
        )

    def _settled_figures(self) -> dict[str, float] | None:
        """The figures since the latest step has settled."""
        return self._settled_window.without_lag(len(self._settled_window))

    def _judgement_fields(self, trial: Trial, comparison: Comparison | None) -> dict[str, object]:
        """What was measured and what it was compared with, as far as that is known, for the journal."""
        if not trial.applied:
            return {}
        return known(
            measured=self._settled_figures(),
            without=self._figures_without_trial(trial),
            comparison=comparison and comparison._asdict(),
        )


def _takes_steps(trial: Trial) -> bool:
    """Whether the trial may take further steps after its first."""
    return _is_steered(trial) or trial.is_search


def _is_steered(trial: Trial) -> bool:
    """Whether the model chooses the trial's further steps; an approval covers only the values of its proposal."""
    return trial.direction == GRAY_BOX and trial.proposal is None
