"""Takes one trial through its stages: journal a step, apply it, read it back, measure, and keep or roll back.

The values from before the trial are journaled first, and so is every further step. A trial ends once its latest step
has settled and has been measured. After a crash it cannot be judged, so it is rolled back. These rules are the same for
every strategy, and for the values of a person:

1. A trial has a deadline on the controller's clock, and its rollback needs neither a tick nor a KPI.
2. A step after which KPIs vanish is taken back; see `silence.py`.
3. What first shows after a step is IACE's own, and no other value is ever undone; see `writes.py`.
4. No values are kept that break a limit which held without them.
5. No values are kept while a KPI that was known before is unknown, and none are verified while any is.
6. Nothing is concluded while a command runs, and no rollback is verified while a failed step may still take effect.

Source: docs/reference/model.md section 6.
"""

from collections.abc import Mapping, Sequence

from metrics.parameters import Parameters
from state.action import RELOAD, RESTART, ApplyParameters, Reply
from state.governor_inputs import EVIDENCE_MAX_S, Assessed, Draft, Replied, WritesInDoubt
from state.healing import other_writers, silence
from state.healing.measurement import WINDOWS_MAX
from state.healing.silence import Bounds
from state.healing.strategy import Situation
from state.healing.system import Ending, HealedSystem
from state.healing.trial import IN_FORCE, UNDECIDED, OpenTrial, Stage
from state.healing.verdict import Claim, has_held, judge
from state.healing.window import BLIND_FACTOR, Comparison, Effect, Figures
from state.healing.writes import REPEATS_MAX, Moment, Writes
from state.journal.records import HealingRecord, RollbackFault
from state.machine import event_fields as ev

ABORT_TICKS = 5  # in a row with a clearly higher violation, which end a trial early
ABORT_RISE = 0.03  # rise of the violation that ends a trial early
FADING_FACTOR = 2  # wait for the effect of a trial to fade, as a multiple of the settling time
REPLACED_TICKS = 2  # consecutive ticks with other values than those on trial, which others must have set
DEADLINE_TICKS = 3600  # of at least a second; a search on a late system with many parameters needs half of that
RETURN_FACTOR = 4.0  # KPIs have so many times as long to return after a step back as they may be missing after a step
STEP_KEY = "apply-"  # begins the idempotency key of a step
REPLACED = "other parameters were set during the trial; they are kept"
PARTLY_REPLACED = "somebody else has set a parameter during the trial; that stays, and IACE takes its own values back"
OVERTAKEN = "somebody else has set parameters, which a pending write of IACE would replace; they are written again"
BLIND = "the KPIs were unknown for too long"


class TrialRunner:
    """Runs one trial of a system; `record` is the journal's record of all earlier ones."""

    def __init__(self, system: HealedSystem, trial: OpenTrial, record: HealingRecord | None) -> None:
        self.trial = trial
        self.writes = Writes(system.policy, trial, record)
        self.strategy = system.strategy_of(trial.journaled.direction, trial.journaled.proposal)
        self._system = system
        self._policy = system.policy
        self._measurements = system.measurements
        self._refusal = ""  # why the system has refused the latest write

    def begin(self, draft: Draft) -> None:
        """Apply the first step, which is journaled already."""
        self.writes.shown = self.trial.journaled.previous
        self.writes.pending.observe(self.writes.shown, draft.now_s)
        self._note_step(draft, self.trial.previous, self.trial.proposed)
        self.writes.send_step(draft)

    def show(self, parameters: Parameters | None, in_doubt: WritesInDoubt) -> None:
        """Take in the system's parameters; the declared ones may be others than when the trial began."""
        parameters = self.trial.journaled.if_readable(parameters)
        self.writes.note_doubt(in_doubt)
        self.writes.shown = {} if parameters is None else parameters.only(self.trial.journaled.previous).as_dict()

    def replied(self, draft: Draft, replied: Replied) -> None:
        """Handle the system's reply to a write. A refused rollback is verified like any other, by the values."""
        self.writes.note_reply(replied)
        self._refusal = replied.reason if replied.reply is Reply.REFUSED else ""
        if replied.reply is Reply.REFUSED and self.trial.stage in UNDECIDED:
            self._handle_failed_step(draft, f"the system refused the change: {replied.reason}")

    def advance(self, draft: Draft, tick: Assessed, tick_s: float) -> None:
        """Verify the latest write, end the trial for something more urgent, or measure it; ticks last `tick_s`."""
        trial = self.trial
        moment = Moment(draft.now_s, tick.assessment.received_s)
        trial.all_ticks += 1
        trial.deadline_s = trial.deadline_s or moment.received_s + DEADLINE_TICKS * max(tick_s, 1.0)
        if self.writes.is_running:
            self._measurements.excuse_silence()  # the command may be restarting the program
            return
        is_steady = self._follow_writes(draft, moment)
        if (vanished := self._measurements.vanished) and tick.blind.issuperset(vanished):
            self._leave_blindness(draft)
        elif vanished:
            self._leave_silence(draft, moment, vanished)
        elif draft.state.healing is None or draft.state.healing.vanished is None:
            trial.stepped_back_s = None
            self.writes.is_urgent = False
        if moment.received_s >= trial.deadline_s:
            self.interrupt(draft, "its time limit has passed")
        if not is_steady or trial.stage not in IN_FORCE or self.writes.is_urgent:
            return
        if (disturbance := self._system.disturbance(tick)) is None:
            self._measure(draft, tick)
        elif disturbance.ending is Ending.KEEP:
            self._keep(draft, disturbance.reason, interrupted=True)
        elif disturbance.ending is Ending.ROLL_BACK:
            self.roll_back(draft, disturbance.reason)
        elif disturbance.ending is Ending.INTERRUPT:
            self.interrupt(draft, disturbance.reason)

    def advance_unmeasured(self, draft: Draft, moment: Moment, *, is_connected: bool) -> None:
        """Go on although no tick comes, so that all KPIs have vanished."""
        is_blind = self._policy.is_scraped
        if self.writes.is_sent:
            self._follow_writes(draft, moment)
            if is_blind:
                self._leave_blindness(draft)
            else:
                self._leave_silence(draft, moment, self._measurements.judged)
        else:  # a new process has not reached the system's KPIs yet
            trial = self.trial
            is_unjudged = trial.stage is Stage.APPLYING and trial.proposed == self.writes.shown
            if is_unjudged and not self.strategy.is_final and not is_blind:
                # No tick has come since this step, so it may be what has silenced them.
                before, _ = trial.journaled.latest_step()
                self._note_vanished(draft, self._measurements.judged, Parameters.of(before), trial.proposed)
            self.reconcile(draft, moment.received_s, RESTART)
        if not is_connected:
            self.roll_back(draft, BLIND, RollbackFault.NEITHER if is_blind else RollbackFault.PLANT)

    def _leave_blindness(self, draft: Draft) -> None:
        """Take back a trial that cannot be watched. That says nothing of its values, so they are tried again."""
        if not self.strategy.is_final:
            self.roll_back(draft, "Prometheus gives no usable KPIs; IACE tries again once it does")

    def _follow_writes(self, draft: Draft, moment: Moment) -> bool:
        """Verify the latest write, and look for values of others; returns whether the latest step simply applies."""
        trial, writes = self.trial, self.writes
        writes.observe(moment)
        if trial.stage in IN_FORCE and trial.proposed != writes.shown and writes.nears_request:
            self._follow_altered_step(draft)
        elif overtaken := writes.overtaken_values():
            self._restore_overtaken(draft, overtaken)
        elif trial.stage is Stage.ROLLING_BACK:
            self._verify_rollback(draft, moment)
        elif trial.stage is Stage.APPLYING:
            self._verify_step(draft, moment)
        elif writes.is_changed_by_others:
            self._count_replaced_tick(draft)
        else:
            # On a late system an altered step may really be somebody else's, which only the end of the write shows.
            return trial.journaled.requested is None or not writes.pending.may_land
        return False

    def _count_replaced_tick(self, draft: Draft) -> None:
        """End a trial whose values an operator has replaced: it cannot be judged, and they must not be overwritten."""
        self.trial.replaced_ticks += 1
        if self.trial.replaced_ticks >= REPLACED_TICKS:
            self._keep(draft, REPLACED, interrupted=True, replaced=True)

    def _follow_altered_step(self, draft: Draft) -> None:
        """Handle values that have moved on from an altered step towards those that IACE has written."""
        trial, shown = self.trial, self.writes.shown
        has_arrived = shown == trial.journaled.requested
        if has_arrived and self.writes.pending.is_late and trial.readings == 1:
            # The write has only landed now, so the values before it were somebody else's.
            values = {name: value for name, value in trial.proposed.items() if value != shown[name]}
            self._restore_overtaken(draft, values)
        elif has_arrived or trial.ticks <= self._policy.settle_ticks:
            self._note_applied(draft)
        else:
            self._count_replaced_tick(draft)

    def _leave_silence(self, draft: Draft, moment: Moment, kpis: Sequence[str]) -> None:
        """Take back the step after which these KPIs have vanished, and the whole trial if they do not return."""
        trial, record = self.trial, draft.state.healing
        if trial.stage not in UNDECIDED or self.strategy.is_final or self.writes.is_changed_by_others:
            return
        self.writes.is_urgent = True
        reason = f"{self._policy.limits.labels(kpis) or 'the KPIs'} vanished"
        delay_ticks = self._system.delay.ticks(record)
        is_prompt = delay_ticks <= self._policy.settle_ticks
        if trial.stepped_back_s is not None:
            if moment.now_s - trial.stepped_back_s >= RETURN_FACTOR * silence.tolerated_s(self._policy):
                self.roll_back(draft, f"{reason}, and did not return after a step back", RollbackFault.PLANT)
            return
        # On a late system the cause is probably the latest step away from the owner's values, whatever has followed.
        latest = (trial.left, trial.proposed)
        safe, fatal = latest if is_prompt or trial.outward_step is None else trial.outward_step
        self._note_vanished(draft, kpis, safe, fatal)
        is_latest = (safe, fatal) == trial.outward_step == latest or (is_prompt and safe != fatal)
        if is_latest and safe != trial.previous and safe not in trial.silencing and not trial.ending:
            trial.stepped_back_s = moment.now_s
            self._take_step(draft, safe, reason)
        else:
            self.roll_back(draft, reason, RollbackFault.VALUES)

    def _note_vanished(self, draft: Draft, kpis: Sequence[str], safe: Parameters, fatal: Parameters) -> None:
        """Record that these KPIs have vanished after a step from `safe` to `fatal`, so that it is not repeated."""
        if draft.state.healing is not None:
            usual = self._system.tuning(draft.state, self.trial.proposed).usual
            silence.note_vanished(draft, self.trial.journaled.number, kpis, Bounds.of_step(usual, safe, fatal))
        for strategy in self._system.strategies:
            strategy.note_refusal(fatal)
        self.trial.silencing.add(fatal)

    def _note_step(self, draft: Draft, old: Parameters, new: Parameters) -> None:
        """Remember where a step has come from, in case the KPIs vanish."""
        usual = self._system.tuning(draft.state, new).usual
        self.trial.left = old
        self.trial.readings = 0
        if any(Bounds.of_step(usual, old, new)):
            self.trial.outward_step = (old, new)

    def roll_back(
        self,
        draft: Draft,
        reason: str,
        fault: RollbackFault = RollbackFault.NEITHER,
        comparison: Comparison | None = None,
    ) -> None:
        """Return to the last good values, unless that is under way."""
        if self.trial.stage not in UNDECIDED:
            return
        self.trial.record(
            draft,
            ev.RollbackIntended,
            trial=self.trial.number,
            key=f"rollback-{draft.state.actions + 1}",
            to=self.trial.previous.as_dict(),
            reason=reason,
            fault=fault.value,
            **self._judgement_fields(comparison),
            healing={**self.strategy.findings(self.trial), **self._late_effect(draft)} or None,
        )
        self.writes.send_rollback(draft)

    def interrupt(self, draft: Draft, reason: str) -> None:
        """End the trial early: keep its values if the earlier ones would be worse, and otherwise roll it back."""
        stage = self.trial.stage
        if stage not in UNDECIDED:
            return
        if stage in IN_FORCE and self.writes.is_changed_by_others:
            self._keep(draft, REPLACED, interrupted=True, replaced=True)
        elif not self.is_rollback_worse:
            self.roll_back(draft, reason)
        elif stage in IN_FORCE:
            self._keep(draft, reason, interrupted=True)
        else:
            self.trial.ending = reason  # values can be kept only once the system has shown them

    def reconcile(self, draft: Draft, now_received_s: float, cause: str) -> None:
        """After a restart, or another `cause`, roll the trial back."""
        trial, journaled = self.trial, self.trial.journaled
        shown = self.writes.shown
        self.writes = writes = Writes(self._policy, trial, draft.state.healing)
        writes.shown = shown
        writes.is_urgent = draft.state.healing is not None and draft.state.healing.vanished is not None
        writes.note_restart()
        is_undecided = trial.stage in UNDECIDED
        if is_undecided and cause == RELOAD and self._policy.enabled and self.strategy.is_early:
            writes.expect(journaled.key, now_received_s)
            return
        if is_undecided and self.strategy.is_final:
            draft.act(ApplyParameters(journaled.key, trial.proposed, (journaled.previous,)))
            writes.expect(journaled.key, now_received_s)
            return
        # If the controller died right after it sent a step, that request may still arrive after the rollback.
        writes.repeats_left = 0 if journaled.applied else REPEATS_MAX
        if is_undecided:
            self.roll_back(draft, f"{cause} during the trial")
        else:
            writes.send_rollback(draft)
        writes.expect(str(journaled.rollback_key), now_received_s)

    @property
    def is_rollback_worse(self) -> bool:
        """Whether the system would now do worse with the values from before the trial."""
        return self._system.works_despite_doubt or self.strategy.is_rollback_worse(self.trial)

    def _take_step(self, draft: Draft, parameters: Parameters, reason: str) -> None:
        """Journal and apply further values."""
        trial = self.trial
        origin = ev.origin(trial.proposed.as_dict())
        learned = self.strategy.findings(trial) or None
        key = f"{STEP_KEY}{draft.state.actions + 1}"
        self._note_step(draft, trial.proposed, parameters)
        trial.record(
            draft,
            ev.TrialSteered,
            trial=trial.number,
            key=key,
            reason=reason,
            **origin,
            to=parameters.as_dict(),
            notations=self._policy.stored_notations,
            healing=learned,
            sent_clock_s=draft.clock_s,
        )
        trial.steps += 1
        self.writes.send_step(draft)

    def _verify_step(self, draft: Draft, moment: Moment) -> None:
        """Start measuring once the system shows the latest step, or handle a step that does not show in time."""
        trial, writes = self.trial, self.writes
        confirmed = writes.read_back(trial.journaled.key, trial.journaled.proposed, moment)
        is_rounded_away = confirmed is False and writes.alters and trial.last_shown == writes.shown
        if (confirmed and not writes.pending.may_land) or writes.shows_altered_step or is_rounded_away:
            self._note_applied(draft)
        elif confirmed is False and writes.is_changed_by_others:
            self._keep(draft, REPLACED, interrupted=True, replaced=True)
        elif confirmed is False:
            self._handle_failed_step(draft, f"the change was not seen within {writes.pending.waited_s:g} s")

    def _note_applied(self, draft: Draft) -> None:
        """Journal that the system shows the latest step, and what it has made of it."""
        trial, writes = self.trial, self.writes
        written = trial.proposed
        altered = {name: value for name, value in writes.shown.items() if value != written[name]}
        trial.record(
            draft,
            ev.TrialApplied,
            trial=trial.number,
            shown=dict(writes.shown) if altered else None,
            late=writes.pending.has_lagged or None,
            notations=self._policy.stored_notations if altered else None,
        )
        writes.note_read_back(is_altered=bool(altered))
        trial.readings += 1
        trial.ticks = 0
        self._measurements.settled.clear()
        if trial.outward_step == (trial.left, written):
            trial.outward_step = (trial.left, trial.proposed)
        if objection := self._policy.objection(written, self._moved_from_usual(draft, altered)):
            self._handle_failed_step(draft, f"the system has altered the step: {objection}")
            return
        trial.last_shown = trial.proposed
        if self.strategy.is_final:  # `BeforeHealing` watches what follows
            self._keep(draft, "the usual values are back", interrupted=True)
        elif trial.ending:
            self.interrupt(draft, trial.ending)

    def _moved_from_usual(self, draft: Draft, values: Mapping[str, float]) -> dict[str, float]:
        """Those of the values that are not the owner's."""
        usual = self._system.tuning(draft.state, self.trial.proposed).usual
        return {name: value for name, value in values.items() if value != usual[name]}

    def _handle_failed_step(self, draft: Draft, reason: str) -> None:
        """End the trial at its previous step, which is better than the values before it; without one, roll it back."""
        trial = self.trial
        for strategy in self._system.strategies:
            strategy.note_refusal(trial.proposed)
        # A failed command stays in doubt for minutes, which is too long for a previous step that may do harm.
        if trial.last_shown is None or (self._policy.sets_singly and not self.is_rollback_worse):
            self.roll_back(draft, reason, RollbackFault.PLANT)
            return
        self._take_step(draft, trial.last_shown, "the latest step has failed")
        self.writes.unanswered_step_back = trial.journaled.key
        trial.last_shown = None
        trial.ending = reason

    def _restore_overtaken(self, draft: Draft, values: Mapping[str, float]) -> None:
        """Roll the trial back to values that include these, so that they are the last to land."""
        trial = self.trial
        last_good = trial.proposed if self.strategy.is_final else trial.previous
        trial.record(
            draft,
            ev.RollbackIntended,
            trial=trial.number,
            key=f"rollback-{draft.state.actions + 1}",
            to={**last_good, **values},
            reason=OVERTAKEN,
            fault=(trial.journaled.fault or RollbackFault.NEITHER).value,
            restores_others=True,
        )
        self.writes.send_rollback(draft)

    def _verify_rollback(self, draft: Draft, moment: Moment) -> None:
        """Close the trial once the system shows the last good values, or report that the rollback has failed."""
        writes, pending = self.writes, self.writes.pending
        rollback = writes.rollback(draft)
        expected = rollback.applied_to(Parameters.of(writes.shown or rollback.parameters))
        confirmed = writes.read_back(rollback.key, expected.as_dict(), moment)
        is_undone = writes.may_have_landed and bool(writes.shown) and expected != writes.shown
        writes.may_have_landed = False
        if is_undone:
            writes.send_rollback(draft)
        elif confirmed and writes.repeats_left:
            # The right values prove nothing yet: only an accepted request makes the system refuse the old epoch.
            writes.repeats_left -= 1
            draft.act(rollback)
        elif confirmed and not pending.may_land:
            unseen_for_s = pending.timeout_s if pending.has_given_up else None
            self.trial.record(draft, ev.TrialRolledBack, trial=self.trial.number, unseen_for_s=unseen_for_s)
            self._measurements.recent.clear()
            if self.trial.journaled.applied:
                settle_ticks = max(FADING_FACTOR * self._policy.settle_ticks, self._system.delay.bound_ticks or 0)
                self._measurements.fading_ticks = settle_ticks + self._policy.baseline_ticks
        elif confirmed is False:
            reason = f"the last good value was not seen within {pending.waited_s:g} s"
            self.trial.record(
                draft,
                ev.RollbackFailed,
                trial=self.trial.number,
                reason="; ".join(filter(None, (reason, self._refusal))),
            )

    def _measure(self, draft: Draft, tick: Assessed) -> None:
        """Count a tick with the values of the latest step, and step on or judge the trial when that is due."""
        trial = self.trial
        trial.replaced_ticks = 0
        settle_ticks = self._settle_ticks(draft)
        trial.count_tick(settle_ticks)
        if trial.stage is Stage.SETTLING:
            # The transient belongs neither to the old parameters nor to the new ones.
            self._measurements.settled.clear()
        has_kpis = bool(self._measurements.kpis)
        is_fresh = (
            bool(self.writes.shown) and tick.lag_s <= EVIDENCE_MAX_S
        )  # a backlog is no evidence about the present
        if appeared := self._measurements.appeared_broken:
            self.roll_back(
                draft, f"{self._policy.limits.labels(appeared)} has appeared outside its limit", RollbackFault.VALUES
            )
            return
        trial.unread_ticks = 0 if self.writes.shown else trial.unread_ticks + 1
        if self._policy.sets_singly and trial.unread_ticks >= self._policy.measure_ticks:
            self.roll_back(draft, "its values cannot be read any more", RollbackFault.PLANT)
            return
        if self.strategy.measures_delay and not (is_fresh and has_kpis):
            # A system that stops showing its parameters or KPIs must not keep a trial open.
            trial.blind_ticks += 1
            if trial.blind_ticks >= BLIND_FACTOR * self._policy.measure_ticks:
                self.roll_back(draft, BLIND, RollbackFault.PLANT)
            return
        trial.blind_ticks = 0 if has_kpis else trial.blind_ticks + 1
        if is_fresh and has_kpis and self._step_on(draft, tick):
            return
        if not self.strategy.measures_delay:
            self._judge_by_windows(draft, settle_ticks)
        elif self.strategy.is_finished and len(self._measurements.settled) >= silence.READINGS_MIN:
            self._judge(draft)

    def _step_on(self, draft: Draft, tick: Assessed) -> bool:
        """Take the strategy's next step, or end a trial that is in the way; returns whether either was done."""
        trial = self.trial
        situation = Situation(draft.state, tick, trial.proposed, self._system.need(tick))
        step = self.strategy.next_step(trial, situation)
        if step is not None and step.parameters is None:
            self.roll_back(draft, step.reason, RollbackFault.VALUES)
        elif step is not None and step.parameters is not None and self._may_set(draft, step.parameters):
            self._take_step(draft, step.parameters, step.reason)
        elif self._gives_way and self._system.has_remedy(situation):
            self.interrupt(draft, "a broken limit comes first")
        else:
            trial.may_explore &= step is None
            return False
        return True

    def _may_set(self, draft: Draft, setting: Parameters) -> bool:
        """Whether a step avoids the values after which KPIs have vanished."""
        bounds = Bounds.in_force(draft.state.healing, draft.now_s).including(self.trial.previous)
        return bounds.allow(setting) and setting not in self.trial.silencing

    @property
    def _gives_way(self) -> bool:
        """Whether the trial can wait, and nobody has asked for it."""
        return self.strategy.is_optional and self.trial.journaled.proposal is None

    def _settle_ticks(self, draft: Draft) -> int:
        """How long the latest step needs to act: by the delay that a search has found, or by the first response."""
        settle_ticks, record = self._policy.settle_ticks, draft.state.healing
        if record is not None and record.delay_ticks is not None:
            return settle_ticks + record.delay_ticks
        if self.strategy.measures_delay or self._gives_way:
            return settle_ticks
        return max(settle_ticks, self._system.delay.settle_ticks(is_early=self.strategy.is_early))

    def _judge_by_windows(self, draft: Draft, settle_ticks: int) -> None:
        """Stop a harmful trial early, and judge any other one whenever a window is full."""
        policy, trial = self._policy, self.trial
        ticks = len(self._measurements.settled)
        may_abort = trial.ticks >= policy.settle_ticks + ABORT_TICKS
        violations = self._measurements.recent.latest("violation", ABORT_TICKS) if may_abort else []
        least_violation = min(violations, default=0.0)
        windows = WINDOWS_MAX if ticks >= policy.measure_ticks else 1
        is_overdue = trial.ticks >= settle_ticks + BLIND_FACTOR * windows * policy.measure_ticks
        # A late response is only worth waiting for while it could be seen.
        is_blind = min(trial.ticks - policy.settle_ticks, trial.blind_ticks) >= BLIND_FACTOR * policy.measure_ticks
        if least_violation > ABORT_RISE and self._is_harmful(least_violation):
            reason = f"it was stopped early: limits violated by more than {least_violation:.3f} for {ABORT_TICKS} ticks"
            self.roll_back(draft, reason, RollbackFault.VALUES)
        elif least_violation > ABORT_RISE and (breach := self._new_breach(ABORT_TICKS, ABORT_RISE)):
            self.roll_back(draft, f"it was stopped early: {breach}", RollbackFault.VALUES)
        elif is_overdue or is_blind:
            # Checked before the windows: a window that has just filled stays full while the KPIs are unknown.
            self.roll_back(draft, BLIND, RollbackFault.PLANT)
        elif ticks in (policy.measure_ticks, WINDOWS_MAX * policy.measure_ticks):
            self._judge(draft)

    def _is_harmful(self, violation: float) -> bool:
        """Whether a measured violation is far larger than it would be without the trial."""
        if self.is_rollback_worse or self.strategy.corrects_itself:
            return False  # the KPIs may lag
        without = self._figures_without() or self.trial.journaled.baseline
        return violation > without["violation"] + ABORT_RISE

    def _judge(self, draft: Draft) -> None:
        """Keep the trial or roll it back; an unclear one is measured for a second window first."""
        measured = self._measurements.settled_figures()
        if measured is None or self._measurements.unknown:
            return
        claim = self.strategy.claim(self.trial, draft.state)
        if self._system.works_despite_doubt:
            claim = claim.with_other_support()
        verdict = judge(self._policy, self.trial, claim, self._figures_without(), measured)
        if verdict is None:
            return
        if not self.strategy.measures_delay:
            self._system.delay.note_verdict(is_early=self.strategy.is_early)
        unverified = self._policy.limits.labels(self._measurements.unverified)
        is_blind_faith = claim == Claim() and not verdict.claims_gain
        if verdict.is_kept and unverified and is_blind_faith:
            self.roll_back(
                draft, f"it shows no gain, and nothing shows that {unverified} is healthy", RollbackFault.PLANT
            )
        elif verdict.is_kept:
            self._keep(draft, verdict.reason, verdict.comparison)
        else:
            self.roll_back(draft, verdict.reason, RollbackFault.VALUES, verdict.comparison)

    def _new_breach(self, ticks: int, excess_min: float = 0.0) -> str:
        """Name the limits that are broken in the latest ticks, and held without the trial; "" if there are none."""
        limits, recent = self._policy.limits, self._measurements.recent
        broken = [name for name in recent.broken(ticks) if not self.strategy.may_breach(name)]
        measured = recent.measure(ticks)
        if not broken or measured is None:
            return ""
        estimate = self._figures_without()
        names = [
            name
            for name in broken
            if min(limits.excess(name, value) for value in recent.latest(name, ticks)) >= excess_min
            and has_held(limits.targets[name], self.trial.journaled.baseline, estimate, measured)
        ]
        return f"it has put {limits.labels(names)} outside a limit that held without it" if names else ""

    def _figures_without(self) -> Figures | None:
        """The figures that the system would have now without the trial; None if they cannot be estimated."""
        measured = self._measurements.settled_figures()
        return None if measured is None else self.strategy.figures_without(self.trial, measured)

    def _keep(
        self,
        draft: Draft,
        reason: str,
        comparison: Comparison | None = None,
        *,
        interrupted: bool = False,
        replaced: bool = False,
    ) -> None:
        """End the trial with its values, if the rules allow that; `replaced` says that others have set values."""
        measurements = self._measurements
        # Who writes all parameters at once has adopted the trial's other values. Who sets a single one has not.
        if replaced and self._policy.sets_singly and not self.strategy.is_final:
            other_writers.note_reset(draft, self._policy, self.writes.shown, self.trial.journaled)
            self.roll_back(draft, PARTLY_REPLACED)
            return
        if not (replaced or self.strategy.is_final or self._system.works_despite_doubt):
            if measurements.unknown:
                self.roll_back(draft, f"{reason}, but {self._policy.limits.labels(measurements.unknown)} is unknown")
                return
            ticks = len(measurements.settled) or self.trial.ticks or 1  # an interrupted trial may not have settled
            if breach := self._new_breach(min(ticks, len(measurements.recent))):
                self.roll_back(draft, breach, RollbackFault.VALUES)
                return
        measured = measurements.settled_figures()
        effect = None if comparison is None else comparison.effect
        unverified = () if replaced else measurements.unverified
        if unverified:
            effect = Effect.IMPROVED if reason in (Effect.HEALED, Effect.IMPROVED) else None
            reason = f"{effect or reason}, but nothing shows that {self._policy.limits.labels(unverified)} is healthy"
        self.trial.record(
            draft,
            ev.TrialKept,
            trial=self.trial.number,
            reason=reason,
            healed=effect is Effect.HEALED,
            improved=effect is Effect.IMPROVED,
            well=not unverified and measured is not None and measured["violation"] <= self._policy.min_effect,
            interrupted=interrupted,
            replaced=replaced,
            unverified=list(unverified) or None,
            remaining=self.writes.remaining_values() if replaced else None,
            **self._judgement_fields(comparison),
            healing=self.strategy.findings(self.trial) or None,
        )
        if replaced:
            other_writers.note_reset(draft, self._policy, self.writes.shown, self.trial.journaled)

    def _late_effect(self, draft: Draft) -> dict[str, object]:
        """The field of the healing record that says how long the trial's values may act after its rollback."""
        if not self._system.has_members or self.trial.last_shown is None:
            return {}
        ticks = self._system.delay.ticks() if self.strategy.measures_delay else self._settle_ticks(draft)
        if ticks <= self._policy.settle_ticks:
            return {}
        tick_s = (draft.now_s - self.trial.journaled.started_s) / max(self.trial.all_ticks, 1)
        return {"acts_until_s": draft.now_s + (ticks + self._policy.settle_ticks) * tick_s}

    def _judgement_fields(self, comparison: Comparison | None) -> ev.Judgement:
        """What was measured and what it was compared with, as far as that is known, for the journal."""
        if self.trial.stage not in IN_FORCE:
            return {}
        return ev.Judgement(
            measured=self._measurements.settled_figures(),
            without=self._figures_without(),
            comparison=None if comparison is None else comparison._asdict(),
        )
