"""Begins the trials of one system, passes the ticks to the open one, and pauses healing when it cannot help."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Unpack

from metrics.parameters import Parameters
from state.action import RESTART, Refusal, Reply
from state.governor_inputs import NO_DOUBT, Assessed, Draft, Replied, Unmeasured
from state.healing import TRIAL_APPROVAL, Activity, Change, Trials, other_writers, silence
from state.healing.failed_rollback import RollbackRepeater
from state.healing.runner import STEP_KEY, TrialRunner
from state.healing.strategies.restore import WORSE
from state.healing.strategy import Need
from state.healing.system import HealedSystem
from state.healing.trial import IN_FORCE, UNDECIDED, OpenTrial
from state.healing.writes import Moment
from state.journal.records import SUBMITTED, RollbackFault, Trial
from state.machine import event_fields as ev
from state.nodes.actions.verification import REPLY_EVENTS
from state.nodes.guards.guards import Guard

IDLE_FACTOR = 2  # windows without a promising change, after which that is reported


class TrialGovernance(Trials):
    """The trials of one system. A `dry_run` leaves a trial that is already open as it is."""

    def __init__(self, system: HealedSystem, *, dry_run: bool = False) -> None:
        self._system = system
        self._policy = system.policy
        self._dry_run = dry_run
        self._runner: TrialRunner | None = None  # of the latest trial
        self._present: Parameters | None = None  # the parameters that the system has last shown
        self._in_doubt = NO_DOUBT
        self._trial: Trial | None = None  # that has set them
        self._cadence = silence.Cadence(system.policy)
        self._repeater = RollbackRepeater(runs_commands=self._policy.sets_singly)
        self._idle_ticks = 0
        self._awaits_approval = False  # in the latest tick
        self._refusal = ""  # the system's reason, if it has refused the latest step
        self._observation_count = 0  # since the system was reached

    def count(self, tick: Assessed, *, doubted: bool = False) -> None:
        """Add the tick's KPIs; `doubted` ones are unknown."""
        self._observation_count += 1
        self._awaits_approval = False
        self._present = tick.parameters
        self._in_doubt = tick.in_doubt
        if self._runner is not None:
            self._runner.show(tick.parameters, tick.in_doubt)
        self._cadence.note_tick(tick.assessment.received_s)
        if self._trial is not None:  # the search would begin anew if a parameter were missing for a moment
            tick = replace(tick, parameters=self._trial.if_readable(tick.parameters))
        self._system.count(self._with_declared(tick), doubted=doubted, trial=self._trial)

    def note_refusals(self, refusals: Iterable[Refusal]) -> None:
        """Note which other actions were refused in this tick, because those that only wait come before healing."""
        self._system.note_refusals(refusals)

    def replied(self, draft: Draft, replied: Replied) -> None:
        """Handle the system's reply to a change of parameters."""
        trial = draft.state.trial or draft.state.failed_rollback
        is_latest = trial is not None and replied.key in (trial.key, trial.rollback_key)
        if replied.around_step is not None and not is_latest:
            return  # its command has outlasted a further decision
        draft.record(REPLY_EVENTS[replied.reply], key=replied.key, reason=replied.reason or None)
        with self._open_trial(draft) as runner:
            if runner is not None:
                runner.replied(draft, replied)
            is_rollback = runner is None or runner.trial.stage not in UNDECIDED
        if replied.key.startswith(STEP_KEY):
            self._refusal = replied.reason if replied.reply is Reply.REFUSED else ""
        if replied.reply is Reply.APPLIED and is_rollback:
            self._repeater.note_acceptance()

    def advance(self, draft: Draft, tick: Assessed) -> None:
        """Advance the open trial by one tick."""
        with self._open_trial(draft) as runner:
            self._trial = None if runner is None else runner.trial.journaled
            self._compare_with_before(draft, runner)
            if kpis := self._system.measurements.kpis:
                self._system.delay.count(float(self._policy.limits.violation(kpis)), on_trial=runner is not None)
            if not self._dry_run:
                silence.review(draft, tick, self._system.measurements.known, self._policy)
            if runner is None and not self._dry_run:
                other_writers.note_reset(draft, self._policy, self._present or {})
                self._repeat_rollback(draft, tick.assessment.received_s)
            # The first observation may be older than the controller's requests: a stalled system has nothing newer.
            if runner is not None and self._observation_count > 1:
                runner.advance(draft, tick, self._cadence.tick_s)
                self._report_failures(draft, tick, runner)

    def is_silent(self, received_s: float) -> bool:
        """Whether no tick has come for too long, at this time of the controller's monotonic clock."""
        return self._cadence.is_silent(received_s)

    def advance_unmeasured(self, draft: Draft, unmeasured: Unmeasured) -> None:
        """Take the open trial back, or repeat a failed rollback, although no tick comes."""
        self._present = unmeasured.parameters
        self._in_doubt = unmeasured.in_doubt
        with self._open_trial(draft) as runner:
            if runner is None:
                self._repeat_rollback(draft, unmeasured.received_s)
                return
            runner.show(unmeasured.parameters, unmeasured.in_doubt)
            if runner.writes.is_running and runner.writes.is_sent:  # the command may be restarting the program
                self._cadence.restart(unmeasured.received_s)
                return
            # The system's time stands still without ticks, so the controller's clock continues it.
            moment = Moment(draft.now_s + self._cadence.silent_s(unmeasured.received_s), unmeasured.received_s)
            runner.advance_unmeasured(draft, moment, is_connected=unmeasured.is_connected)

    def start(self, draft: Draft, tick: Assessed, forbidden_by: Guard | None) -> None:
        """Begin the trial that the first strategy proposes, if no guard forbids it."""
        state, system, tick = draft.state, self._system, self._with_declared(tick)
        plan = system.plan(state, tick) if self._policy.enabled and state.trial is None else None
        if plan is None:
            self._idle_ticks = 0
            if draft.now_s < state.exhausted_until_s and self._has_recovered():
                draft.record(ev.LimitsRecovered)
            return
        change, need = plan
        refusal = None
        if change is None and tick.parameters is not None:
            refusal = system.lacking_parameters(tick.parameters, need, draft.now_s)
        refusal = (
            refusal or system.forbid(state, tick, forbidden_by, need) or system.hold_back(state, plan, draft.now_s)
        )
        is_paused = draft.now_s < state.exhausted_until_s
        if refusal is None and is_paused and change is None:
            self._idle_ticks += 1  # so that a problem which lasts is reported again without a gap
            refusal = Refusal("heal", "exhausted", need.subject, draft.now_s, state.exhausted_until_s, draft.now_s)
        with self._open_trial(draft):
            if refusal is None and change is None:
                self._count_idle_tick(draft, tick, need)
            elif refusal is None and change is not None:
                self._begin_trial(draft, tick, change, need)
            elif refusal is not None and need.subject:
                if refusal.guard == other_writers.OTHER_WRITER and need.breached and not is_paused:
                    self._report_exhaustion(draft, tick, other_writers.REASON)
                self._awaits_approval = refusal.guard == TRIAL_APPROVAL
                draft.refuse(refusal)

    def carry_out(
        self, draft: Draft, tick: Assessed, forbidden_by: Guard | None, change: Change, proposal: str
    ) -> None:
        """Begin the trial of an approved proposal once no guard forbids it."""
        system = self._system
        strategy = system.strategy_of(change.direction, proposal)
        need = system.approved_need(tick, proposal, strategy)
        refusal = system.forbid(draft.state, tick, forbidden_by, need)
        if refusal is None and not strategy.is_by_model and system.delay.bound_ticks is None:
            refusal = system.before.awaited_response(draft.state, draft.now_s, proposal)
        if refusal is None and tick.parameters is not None and change.direction != SUBMITTED:
            # A person has approved these values, but IACE has chosen them.
            bounds = silence.Bounds.in_force(draft.state.healing, draft.now_s)
            if not bounds.including(tick.parameters).allow(change.parameters):
                refusal = Refusal("heal", "beyond_bound", proposal, 1.0, 0.0, draft.now_s)
        if refusal is not None:
            draft.refuse(refusal)
        elif tick.parameters is not None:
            with self._open_trial(draft):
                self._begin_trial(draft, tick, change, need)

    def roll_back(self, draft: Draft, reason: str) -> None:
        """Return to the last good values, if a trial is open."""
        with self._open_trial(draft) as runner:
            if runner is not None:
                runner.roll_back(draft, reason)

    def interrupt(self, draft: Draft, reason: str) -> None:
        """End the open trial early: keep its values if the earlier ones would be worse, and otherwise roll it back."""
        with self._open_trial(draft) as runner:
            if runner is not None:
                runner.interrupt(draft, reason)

    def wind_up(self) -> None:
        """Let the open trial try no further values, because its time will soon be over."""
        if self._runner is not None:
            self._runner.trial.may_explore = False

    def make_way(self, draft: Draft) -> None:
        """End the open trial for an operator's command, if its values can stay."""
        with self._open_trial(draft) as runner:
            is_in_force = runner is not None and runner.trial.stage in IN_FORCE
            if runner is not None and is_in_force and runner.strategy.takes_steps and runner.is_rollback_worse:
                runner.interrupt(draft, "an operator's command comes first")

    def reconcile(self, draft: Draft, now_received_s: float, cause: str = RESTART) -> None:
        """After a restart, or another `cause`, roll an open trial back to the last good values."""
        self._observation_count = 0
        self._cadence.restart(now_received_s)
        self._system.search.restart()
        with self._open_trial(draft) as runner:
            if runner is not None:
                runner.reconcile(draft, now_received_s, cause)

    def activities(self) -> Mapping[str, Activity]:
        """What the search is doing."""
        return {"": Activity.AWAITING_APPROVAL if self._awaits_approval else self._system.search.activity}

    @contextmanager
    def _open_trial(self, draft: Draft) -> Iterator[TrialRunner | None]:
        """Yield the runner of the open trial, and afterwards tell the strategies what was recorded meanwhile."""
        trial = None if self._dry_run else draft.state.trial
        if trial is not None and (self._runner is None or self._runner.trial.journaled is not trial):
            self._runner = TrialRunner(self._system, OpenTrial(trial), draft.state.healing)
            self._runner.show(self._present, self._in_doubt)
        recorded = len(draft.events)
        yield None if trial is None else self._runner
        for event in draft.events[recorded:]:
            self._system.note(event, draft.state)

    def _with_declared(self, tick: Assessed) -> Assessed:
        """The tick without the parameters that only the trial of an earlier configuration has."""
        declared = tick.parameters and tick.parameters.only(self._policy.known_names)
        return tick if declared is tick.parameters else replace(tick, parameters=declared or None)

    def _repeat_rollback(self, draft: Draft, received_s: float) -> None:
        failed = draft.state.failed_rollback
        if failed is not None and not self._in_doubt.concern(failed.changed_names()):
            self._repeater.advance(draft, failed.if_readable(self._present), received_s)

    def _compare_with_before(self, draft: Draft, runner: TrialRunner | None) -> None:
        """Undo healing if the system stays worse than it was before, and later say whether that was the cause."""
        state, before, kpis = draft.state, self._system.before, self._system.measurements.kpis
        before.count(state, None if self._present is None else self._system.tuning(state, self._present), kpis)
        may_heal = self._policy.enabled and not self._dry_run
        if not may_heal or not kpis or self._present is None:
            return
        # The search judges its own values. A queue may grow far beyond its earlier length although they help.
        if runner is None:
            before.review(draft)
            if state.last_direction not in self._system.search.directions:
                before.undo_if_worse(draft)
        elif runner.trial.stage in UNDECIDED and runner.strategy.takes_steps and not runner.trial.journaled.is_search:
            before.undo_if_worse(draft)
            if state.healing is not None and state.healing.suspected is not None:
                runner.roll_back(draft, WORSE, RollbackFault.VALUES)

    def _count_idle_tick(self, draft: Draft, tick: Assessed, need: Need) -> None:
        """Count a tick in which no setting is better than the present one, and report it if a limit stays broken."""
        system = self._system
        broken = [name for name in tick.assessment.unhealthy(trusted=True) if name in need.breached]
        self._idle_ticks = self._idle_ticks + max(1, round(self._cadence.tick_s)) if broken else 0
        if self._idle_ticks >= IDLE_FACTOR * self._policy.measure_ticks and not system.search.is_waiting:
            self._idle_ticks = 0
            reason = f"IACE holds its best setting, with {self._policy.limits.labels(broken)} outside limits"
            if summary := system.search.summary():
                reason += f": {summary}"
            if any(silence.Bounds.in_force(draft.state.healing, draft.now_s)):
                reason += "; it avoids the values after which KPIs have vanished"
            self._report_exhaustion(draft, tick, reason)

    def _has_recovered(self) -> bool:
        """Whether the limits have held in every tick of a whole window."""
        measured = self._system.measurements.recent.measure(self._policy.measure_ticks)
        return measured is not None and measured["violation"] == 0.0 and not self._system.measurements.unverified

    def _begin_trial(self, draft: Draft, tick: Assessed, change: Change, need: Need) -> None:
        """Journal the start of a trial and apply its first step, unless its baseline is still being measured."""
        state, policy, system = draft.state, self._policy, self._system
        measurements = system.measurements
        strategy = system.strategy_of(change.direction, need.proposal)
        ticks = policy.measure_ticks if strategy.has_long_baseline else policy.baseline_ticks
        baseline = measurements.recent.measure(ticks)
        # The KPIs may be averages, so after a rollback they still contain the effect of the failed trial.
        is_baseline_distorted = measurements.fading_ticks > 0 and strategy.rests_on_baseline
        if baseline is None or measurements.unknown or tick.parameters is None or is_baseline_distorted:
            if need.subject:
                measured_ticks = max(0, min(len(measurements.recent), ticks - measurements.fading_ticks))
                draft.refuse(Refusal("heal", "baseline", need.subject, measured_ticks, ticks, draft.now_s))
            return
        draft.record(
            ev.TrialStarted,
            trial=state.trials + 1,
            key=f"{STEP_KEY}{state.actions + 1}",
            **ev.origin(tick.parameters.as_dict()),
            to=change.parameters.as_dict(),
            direction=change.direction,
            reason=change.reason,
            diagnosis=system.diagnosis(tick, need),
            baseline=baseline,
            tokens=policy.tokens(state.trial_tokens, draft.now_s - state.trial_tokens_at_s) - 1.0,
            healing=system.before.at_start(state, draft.now_s),
            proposal=need.proposal,
            sent_clock_s=draft.clock_s,
            notations=policy.stored_notations,
        )
        trial = OpenTrial(state.open_trial(), system.before.own_fall())
        system.delay.note_trial(baseline["violation"])
        self._trial = trial.journaled
        self._repeater = RollbackRepeater(runs_commands=self._policy.sets_singly)
        self._idle_ticks = 0
        self._runner = TrialRunner(system, trial, state.healing)
        self._runner.begin(draft)

    def _report_failures(self, draft: Draft, tick: Assessed, runner: TrialRunner) -> None:
        """After a trial, pause healing if one of its steps has never shown, or if too many trials have failed."""
        if draft.state.trial is not None:
            return
        pending = runner.writes.pending
        is_unseen = pending.has_given_up and pending.has_lagged and not pending.has_been_prompt
        if is_unseen and self._policy.sets_singly:
            reason = f"a command has ended with 0, but its value has not shown within {pending.timeout_s:g} s"
            remedy = "if the program refuses such values, narrow the range; if it is only slow, set responds_in_s"
            self._pause(draft, reason=reason, remedy=remedy, unseen=True)
        elif is_unseen:
            # No trial may start from the values of a step that can still show. A prompt system has rounded it away.
            self._pause(
                draft,
                reason=f"the system has accepted parameters, but has not shown them within {pending.timeout_s:g} s; "
                "if it needs longer, raise healing.verify_s",
                remedy="check that setting a parameter takes effect, and that nothing else sets the values back; "
                "set healing.verify_s above its delay",
                unseen=True,
            )
        elif draft.state.failed_trials >= self._policy.trials_max:
            reason = f"{draft.state.failed_trials} trials in a row did not help"
            self._report_exhaustion(draft, tick, ": ".join(filter(None, (reason, self._system.search.summary()))))

    def _report_exhaustion(self, draft: Draft, tick: Assessed, reason: str) -> None:
        """Report that healing cannot restore the limits. The search pauses; a model may still find better values."""
        if other_writers.recent_resets(draft.state, self._policy, draft.now_s) >= other_writers.RESETS_MAX:
            self._pause(draft, reason=other_writers.REASON, remedy=other_writers.REMEDY)
        elif self._refusal:
            remedy = "mend what the refusal names, or narrow the range of that parameter"
            self._pause(draft, reason=f"{reason}; the latest step has failed: {self._refusal}", remedy=remedy)
        else:
            self._pause(draft, reason=reason, **self._system.explanation(tick))

    def _pause(self, draft: Draft, reason: str, *, unseen: bool = False, **advice: Unpack[ev.Advice]) -> None:
        state = draft.state
        exhaustions = state.exhaustions + 1
        until_s = draft.now_s + self._policy.backoff_s(exhaustions)
        draft.record(
            ev.HealingExhausted,
            failed=state.failed_trials,
            exhaustions=exhaustions,
            until_s=until_s,
            reason=reason,
            unseen=unseen or None,
            **advice,
        )
