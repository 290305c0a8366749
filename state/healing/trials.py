"""Runs one parameter trial at a time: diagnose, apply, settle, measure, keep or roll back, and verify the rollback.

The last good values are journaled before a trial begins. A trial that is no better in the window after the change than
in the one before is rolled back, unless the environment has changed so much meanwhile that going back would be worse.
Several trials in a row that do not help lead to an alarm and a back-off; both survive a restart.

Source: docs/qecs/model.md section 6.
"""

import math
from collections import deque
from collections.abc import Mapping
from enum import StrEnum
from statistics import NormalDist
from typing import NamedTuple

import numpy as np

from metrics.assessment import Assessment
from metrics.haru.tuning import regretted
from metrics.observation import Parameters
from state.action import RESTART, ApplyParameters, Refusal, Reply
from state.governor_inputs import Assessed, Draft, known
from state.healing import DELTA_ENTROPY_MAX, SMOOTHING_TICKS, SUPPLY_KPI, Change, HealingPolicy, Trials, tuner
from state.healing.supply import SupplyBalance
from state.healing.usual_values import ReturnWatch, usual_values
from state.journal.records import ALPHA, IMPROVEMENT, MODELLED, OPTIONAL_TRIALS, RETURN, RollbackFault, Trial
from state.machine.event import EventKind, Phase
from state.nodes.guards import Guard
from state.nodes.verification import REPLY_EVENTS, Replies

SAMPLES_MIN = 2.0
ABORT_TICKS = 5
ABORT_RISE = 0.03  # rise of the violation that ends a trial early
BLIND_FACTOR = 2  # a window may span this many times its length, if KPIs are unknown in between
FIGURES = ("objective", "violation", "coherence", "gas", "action_cost", "delta_entropy")


class Window:
    """The last ticks of the KPIs for a trial's result; ticks with an unknown KPI are left out."""

    def __init__(self, ticks: int) -> None:
        self._samples: deque[tuple[float, ...]] = deque(maxlen=ticks)  # the number of the tick, and its `FIGURES`
        self._tick = 0

    def add(self, kpis: Mapping[str, float]) -> None:
        """Add one tick."""
        self._tick += 1
        values = [kpis.get(name, math.nan) for name in ("coherence", "gas", "action_cost", "delta_entropy")]
        if not all(map(math.isfinite, values)):
            return
        coherence, gas, action_cost, delta_entropy = values
        shortfall = max(0.0, tuner.COHERENCE_MIN - coherence) + max(0.0, tuner.GAS_MIN - gas)
        objective = action_cost + 5 * abs(delta_entropy) + shortfall
        violation = shortfall + max(0.0, action_cost - tuner.ACTION_COST_MAX)
        self._samples.append((self._tick, objective, violation, coherence, gas, action_cost, abs(delta_entropy)))

    def clear(self) -> None:
        """Drop all ticks, because they belong to another regime."""
        self._samples.clear()

    def keep_latest(self, ticks: int) -> None:
        """Drop all but so many of the latest ticks."""
        while len(self._samples) > ticks:
            self._samples.popleft()

    def __len__(self) -> int:
        return len(self._samples)

    def violations(self, ticks: int) -> list[float]:
        """How far the constraints were missed in each of the last ticks that are known."""
        return [sample[2] for sample in list(self._samples)[-ticks:]]

    def measure(self, ticks: int) -> dict[str, float] | None:
        """The means of the last `ticks` known ticks, and their standard errors with the suffix `_se`.

        None while there are too few ticks, or if they span too long a time.
        """
        if ticks < 1 or len(self._samples) < ticks or self._tick - self._samples[-ticks][0] >= BLIND_FACTOR * ticks:
            return None
        values = np.array(self._samples)[-ticks:, 1:]
        errors = values.std(axis=0, ddof=1 if ticks > 1 else 0) / math.sqrt(_samples(ticks))
        means = dict(zip(FIGURES, values.mean(axis=0).tolist(), strict=True))
        return {"ticks": ticks, **means, **{f"{name}_se": float(e) for name, e in zip(FIGURES, errors, strict=True)}}


class Effect(StrEnum):
    """The measured effect of a trial."""

    HEALED = "healed"  # the limits hold now, at an objective that is no worse than the noise allows
    IMPROVED = "improved"  # they are still missed, but by significantly less
    WORSE = "worse"
    INCONCLUSIVE = "inconclusive"


class Comparison(NamedTuple):
    """The verdict on two windows: the fall of the compared figure, and the largest change that may be noise."""

    effect: Effect
    fall: float
    beyond: float


def compare(
    before: Mapping[str, float], after: Mapping[str, float], policy: HealingPolicy, *, saving: bool = False
) -> Comparison:
    """Judge a trial by the windows before and after the change; `saving` if it should only reduce the objective.

    The windows before and after a change are compared with a one-sided t-test on the fall of the violation, or of the
    objective if the trial should only save cost. The KPIs are 15-tick averages, so a window is worth fewer independent
    samples than ticks, but at least two. The variances may differ, as in Welch's test, but the degrees of freedom are
    pooled, because Welch's would be fewer than two samples give. The objective is J without ΔΛ, because a trial itself
    moves λ_opt.

    Assumption: the environment does not change between the windows; if it did, see `metrics.haru.tuning.regretted`.
    """
    relief, saved = (before[name] - after[name] for name in ("violation", "objective"))
    cost_noise = noise(before, after, "objective", policy.level)
    if saving:
        fall, beyond, holds = saved, cost_noise, relief >= -policy.min_effect
        healed = holds and fall > beyond
    else:
        fall, beyond = relief, max(policy.min_effect, noise(before, after, "violation", policy.level))
        healed = after["violation"] <= policy.min_effect
        holds = not healed or fall > beyond or saved >= -max(policy.min_effect, cost_noise)
    if fall < -beyond or not holds:
        effect = Effect.WORSE
    elif healed:
        effect = Effect.HEALED
    else:
        effect = Effect.IMPROVED if fall > beyond and not saving else Effect.INCONCLUSIVE
    return Comparison(effect, fall, beyond)


def compare_supply(before: Mapping[str, float], after: Mapping[str, float], policy: HealingPolicy) -> Comparison:
    """Judge a trial of α that should bring ΔH back within its limit; it must not harm the other KPIs."""
    others = compare(before, after, policy)
    if others.effect is Effect.WORSE:
        return others
    fall = before[SUPPLY_KPI] - after[SUPPLY_KPI]
    beyond = noise(before, after, SUPPLY_KPI, policy.level)
    if after[SUPPLY_KPI] <= DELTA_ENTROPY_MAX:
        return Comparison(Effect.HEALED, fall, beyond)
    return Comparison(Effect.IMPROVED if fall > beyond else Effect.INCONCLUSIVE, fall, beyond)


def noise(before: Mapping[str, float], after: Mapping[str, float], figure: str, level: float) -> float:
    """The difference of a figure between two windows that chance exceeds with this probability."""
    quantile = t_quantile(level, _samples(before["ticks"]) + _samples(after["ticks"]) - 2.0)
    return quantile * math.hypot(before[f"{figure}_se"], after[f"{figure}_se"])


def t_quantile(level: float, freedom: float) -> float:
    """Value that Student's t with so many degrees of freedom, 2 or more, exceeds with probability `level`.

    Within 4 % for levels from 0.02 up, and within 1 % for more than 2 degrees of freedom. Source: Abramowitz and
    Stegun, Handbook of Mathematical Functions, 26.7.5.
    """
    z = NormalDist().inv_cdf(1.0 - level)
    first = (z**3 + z) / 4.0
    second = (5.0 * z**5 + 16.0 * z**3 + 3.0 * z) / 96.0
    third = (3.0 * z**7 + 19.0 * z**5 + 17.0 * z**3 - 15.0 * z) / 384.0
    return z + first / freedom + second / freedom**2 + third / freedom**3


def _samples(ticks: float) -> float:
    """Number of independent samples in a window of smoothed ticks."""
    return max(SAMPLES_MIN, ticks / SMOOTHING_TICKS)


EXTENSION = 2  # windows over which an inconclusive trial is measured before it is given up
FADING_FACTOR = 2  # wait for the effect of a trial to fade, as a multiple of the settling time
REPLACED_TICKS = 2  # consecutive ticks with other values than those on trial, which others must have set
IDLE_FACTOR = 2  # windows without a promising change, after which that is reported
REPEATS_MAX = 10  # of a rollback that the plant has not carried out
REPLACED = "other parameters were set at the plant during the trial; they are kept"
ROLLBACK_IS_WORSE = "a rollback would be worse in the present environment"


class TrialGovernance(Trials):
    """The trials of one plant; its windows are volatile, so a restart rolls an open trial back.

    Args:
        policy: the numbers.
        gravity_critical: |g| from which a node is a gravity well.
        dry_run: leave a trial that is already open as it is.
    """

    def __init__(self, policy: HealingPolicy, gravity_critical: float, *, dry_run: bool = False) -> None:
        self._policy = policy
        self._dry_run = dry_run
        self._gate = tuner.TrialGate(policy, gravity_critical)
        self._window = Window(max(EXTENSION * policy.measure_ticks, policy.baseline_ticks))
        self._supply = SupplyBalance(policy)
        self._returns = ReturnWatch(policy)
        self._improvements = tuner.ImprovementWatch(policy)
        self._settled_ticks = self._idle_ticks = self._fading_ticks = self._replaced_ticks = 0
        self._replies = Replies()
        self._observation_count = 0  # since the plant was reached
        # How often a rollback is repeated, in case the change of an earlier controller arrives after it.
        self._repeats = 0
        self._doubted = False

    def count(self, assessment: Assessment, *, doubted: bool = False) -> None:
        """Add the tick's KPIs; `doubted` ones are unknown."""
        self._observation_count += 1
        self._doubted = doubted
        if doubted:
            self._window.add({})
            self._gate.doubt(assessment)
            self._improvements.forget()
            self._returns.interrupt()
            return
        if self._fading_ticks:  # the KPIs are averages, which still contain the effect of a rolled-back trial
            self._fading_ticks -= 1
        else:
            self._window.add({name: verdict.value for name, verdict in assessment.kpis.items()})
        self._gate.count(assessment)
        self._supply.count(assessment)
        self._improvements.count(assessment)

    def replied(self, draft: Draft, key: str, reply: Reply, reason: str, received_s: float) -> None:
        """Handle the plant's reply to a change of parameters."""
        self._replies.add(key, received_s)
        if reply is Reply.APPLIED:
            self._repeats = 0  # the plant has this controller's epoch, and refuses requests with an earlier one
        draft.record(REPLY_EVENTS[reply], key=key, **known(reason=reason or None))
        if reply is Reply.REFUSED:
            # A refused rollback is verified like any other, by the current values; a refused change had no effect.
            self.roll_back(draft, f"the plant refused the change: {reason}", RollbackFault.PLANT)

    def advance(self, draft: Draft, tick: Assessed) -> None:
        """Advance the open trial by one tick."""
        trial = self._open(draft)
        if trial is None or self._observation_count == 1:
            # The first observation may be older than the controller's requests: a stalled plant has nothing newer.
            return
        if trial.rollback_key is not None:
            self._verify_rollback(draft, trial, tick)
        elif self._doubted:
            self.roll_back(draft, "the evidence is suspect")
        elif not trial.applied:
            self._verify_change(draft, trial, tick)
        else:
            self._measure(draft, trial, tick)

    def start(self, draft: Draft, tick: Assessed, forbidden_by: Guard | None) -> None:
        """Begin a trial that the KPIs or the supply need, or one back to the usual values, if no guard forbids it."""
        if not self._policy.enabled or draft.state.trial is not None:
            return
        need = self._gate.need(tick)
        if need is None:
            self._idle_ticks = 0
            if self._stabilise_supply(draft, tick, forbidden_by) or draft.state.phase is not Phase.GOVERNING:
                return
            if not self._return(draft, tick, forbidden_by) and self._policy.preventive:
                self._optimise(draft, tick, forbidden_by)
            return
        self._returns.interrupt()
        if self._end_relief(draft, tick, forbidden_by):
            return
        refusal = self._gate.forbid(draft.state, tick, forbidden_by, need)
        change = self._change(draft, tick, need) if refusal is None else None
        if refusal is not None and refusal.guard == tuner.MODEL_CONTRADICTED and tick.parameters is not None:
            change = tuner.restore_coupling(tick.parameters, need)
        if change is not None:
            self._idle_ticks = 0
            refusal = None
            self._try(draft, tick, change, need)
        elif refusal is None or refusal.guard == tuner.MODEL_CONTRADICTED:
            self._idle(draft, tick)
        if refusal is not None:
            draft.refuse(refusal)

    def carry_out(
        self, draft: Draft, tick: Assessed, forbidden_by: Guard | None, change: Change, proposal: str
    ) -> None:
        """Begin the trial of an approved proposal once no guard forbids it."""
        modelled = tick.parameters is not None and tuner.explained(tick.assessment, tick.parameters)
        need = tuner.Need(modelled=modelled, proposal=proposal)
        refusal = self._gate.forbid(draft.state, tick, forbidden_by, need)
        if refusal is None:
            self._try(draft, tick, change, need)
        else:
            draft.refuse(refusal)

    def roll_back(
        self,
        draft: Draft,
        reason: str,
        fault: RollbackFault = RollbackFault.NEITHER,
        comparison: Comparison | None = None,
    ) -> None:
        """Return to the last good values, unless the open trial is being rolled back already."""
        trial = self._open(draft)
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
            **_judgement(self._measured() if trial.applied else None, comparison),
        )
        draft.act(ApplyParameters(key, Parameters.parse(trial.previous)))

    def yield_to_wells(self, draft: Draft, tick: Assessed) -> None:
        """End the open trial for a confirmed well, unless the well belongs to the drift under correction."""
        trial, topology = self._open(draft), tick.assessment.topology
        if trial is None or trial.rollback_key is not None or not self._gate.wells_matter(draft.state, tick.assessment):
            return
        reason = "a gravity well was confirmed during the trial"
        if topology is not None and not draft.state.wells.isdisjoint(topology.clusters):
            # A cluster that stands out is at fault as a whole; couplings tuned to it would hide that.
            self.roll_back(draft, reason)
        else:
            self._end(draft, trial, tick, reason)

    def reconcile(self, draft: Draft, now_received_s: float, cause: str = RESTART) -> None:
        """After a restart, or another `cause`, roll an open trial back to the last good values."""
        self._observation_count = 0
        trial = self._open(draft)
        if trial is None:
            return
        self._repeats = 0 if trial.applied else REPEATS_MAX
        if trial.rollback_key is None:
            self.roll_back(draft, f"{cause} during the trial")
        else:
            draft.act(ApplyParameters(trial.rollback_key, Parameters.parse(trial.previous)))
        self._replies.add(str(trial.rollback_key), now_received_s)

    def _open(self, draft: Draft) -> Trial | None:
        """The open trial; None in a dry run, which neither judges nor rolls back trials of earlier runs."""
        return None if self._dry_run else draft.state.trial

    def _change(self, draft: Draft, tick: Assessed, need: tuner.Need) -> Change | None:
        """The change that the KPIs need now, if any is promising."""
        if tick.parameters is None:
            return None
        change = tuner.next_change(self._policy, draft.state, tick.assessment, tick.parameters, need)
        if "action_cost" in need.kpis:
            return self._supply.relieve(tick.parameters, change, tick.assessment)
        return change

    def _end_relief(self, draft: Draft, tick: Assessed, forbidden_by: Guard | None) -> bool:
        """Lower an α that IACE has raised for bad KPIs, if it now only inflates; returns whether that is tried."""
        if tick.parameters is None:
            return False
        usual_alpha = usual_values(draft.state, tick.parameters).get(ALPHA)
        change = self._supply.end_relief(tick.parameters, usual_alpha, tick.assessment)
        need = tuner.Need(heading=(SUPPLY_KPI,), is_undo=True)
        if change is None or self._gate.forbid(draft.state, tick, forbidden_by, need) is not None:
            return False
        self._try(draft, tick, change, need)
        return True

    def _stabilise_supply(self, draft: Draft, tick: Assessed, forbidden_by: Guard | None) -> bool:
        """Try a step of α that keeps the supply level; returns whether one is needed."""
        if tick.parameters is None:
            return False
        change = self._supply.stabilise(tick.parameters, usual_values(draft.state, tick.parameters).get(ALPHA))
        if change is None:
            return False
        is_breached = SUPPLY_KPI in tick.assessment.unhealthy()
        need = tuner.Need(breached=(SUPPLY_KPI,)) if is_breached else tuner.Need(heading=(SUPPLY_KPI,))
        refusal = self._gate.forbid(draft.state, tick, forbidden_by, need)
        if refusal is None:
            self._try(draft, tick, change, need)
        else:
            draft.refuse(refusal)
        return True

    def _return(self, draft: Draft, tick: Assessed, forbidden_by: Guard | None) -> bool:
        """Try the usual couplings and I_lim once the cause of a healing is gone; returns whether that is due."""
        if tick.parameters is None or self._gate.nodes_await_return(tick.assessment):
            return False
        change = self._returns.next_change(draft.state, tick.assessment, tick.parameters)
        if change is not None and self._gate.forbid(draft.state, tick, forbidden_by, tuner.Need()) is None:
            self._try(draft, tick, change, tuner.Need())
        return change is not None

    def _optimise(self, draft: Draft, tick: Assessed, forbidden_by: Guard | None) -> None:
        """Try a change that restores margins, saves cost or keeps the supply level, while no KPI needs a trial."""
        state, policy, assessment, parameters = draft.state, self._policy, tick.assessment, tick.parameters
        if parameters is None:
            return
        change = None
        if self._improvements.due(assessment):
            baseline = self._window.measure(policy.measure_ticks) if self._gate.calm(state, assessment) else None
            detectable = math.inf if baseline is None else noise(baseline, baseline, "objective", policy.level)
            change = self._improvements.next_change(state, assessment, parameters, detectable)
        alpha_is_due = state.alpha_s is None or draft.now_s - state.alpha_s >= policy.alpha_every_s
        if change is None and alpha_is_due and not assessment.unhealthy():
            change = self._supply.next_alpha(parameters)
        if change is not None and self._gate.forbid(state, tick, forbidden_by, tuner.Need()) is None:
            self._try(draft, tick, change, tuner.Need())

    def _idle(self, draft: Draft, tick: Assessed) -> None:
        """Count ticks in which the KPIs need a trial but no change is promising; report after too many."""
        self._idle_ticks = self._idle_ticks + 1 if tick.assessment.unhealthy() else 0
        if self._idle_ticks >= IDLE_FACTOR * self._policy.measure_ticks:
            self._idle_ticks = 0
            self._give_up(draft, tick, "nothing within reach is expected to help")

    def _try(self, draft: Draft, tick: Assessed, change: Change, need: tuner.Need) -> None:
        state, policy, parameters = draft.state, self._policy, tick.parameters
        # To distinguish a mere improvement from noise, the window before must be as long as the one after.
        ticks = policy.measure_ticks if change.direction == IMPROVEMENT else policy.baseline_ticks
        baseline = self._window.measure(ticks)
        if baseline is None or parameters is None:
            if need.subject:
                draft.refuse(Refusal("heal", "baseline", need.subject, len(self._window), ticks, draft.now_s))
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
            diagnosis=tuner.diagnose(tick.assessment, need, parameters),
            baseline=baseline,
            tokens=policy.tokens(state.trial_tokens, draft.now_s - state.trial_tokens_at_s) - 1.0,
            **known(proposal=need.proposal),
        )
        self._replies = Replies()
        draft.act(ApplyParameters(key, change.parameters))

    def _verify_change(self, draft: Draft, trial: Trial, tick: Assessed) -> None:
        confirmed = self._shown(draft, trial.key, trial.proposed, tick)
        if confirmed:
            draft.record(EventKind.TRIAL_APPLIED, trial=trial.number)
            self._settled_ticks = self._replaced_ticks = 0
            self._window.clear()
            self._supply.note_change()
            self._returns.interrupt()
            if trial.direction == RETURN:
                self._returns.note_return(draft.now_s)
        elif confirmed is False:
            reason = f"the change was not seen within {self._policy.verify_s:g} s"
            self.roll_back(draft, reason, RollbackFault.PLANT)

    def _verify_rollback(self, draft: Draft, trial: Trial, tick: Assessed) -> None:
        key = str(trial.rollback_key)
        confirmed = self._shown(draft, key, trial.previous, tick)
        if confirmed and self._repeats:
            self._repeats -= 1
            draft.act(ApplyParameters(key, Parameters.parse(trial.previous)))
        elif confirmed:
            draft.record(EventKind.TRIAL_ROLLED_BACK, trial=trial.number)
            self._window.clear()
            self._fading_ticks = FADING_FACTOR * self._policy.settle_ticks if trial.applied else 0
            self._give_up_if_exhausted(draft, tick)
        elif confirmed is False:
            reason = f"the last good value was not seen within {self._policy.verify_s:g} s"
            draft.record(EventKind.ROLLBACK_FAILED, trial=trial.number, reason=reason)

    def _shown(self, draft: Draft, key: str, expected: object, tick: Assessed) -> bool | None:
        """True once the plant shows `expected`, False once the time for it is over, None until then."""
        waited_s = self._replies.observed_for_s(key, draft.now_s, tick.assessment.received_s)
        if waited_s is None:
            return None
        if tick.parameters is not None and tick.parameters.as_dict() == expected:
            return True
        return False if waited_s >= self._policy.verify_s else None

    def _measure(self, draft: Draft, trial: Trial, tick: Assessed) -> None:
        policy = self._policy
        other = tick.parameters is not None and tick.parameters.as_dict() != trial.proposed
        self._replaced_ticks = self._replaced_ticks + 1 if other else 0
        if self._replaced_ticks >= REPLACED_TICKS:  # so the trial cannot be judged
            self._keep(draft, tick, REPLACED, interrupted=True, replaced=True)
            return
        self._settled_ticks += 1
        if self._settled_ticks == policy.settle_ticks:
            # The transient belongs neither to the old parameters nor to the new ones.
            self._window.clear()
        if self._is_superseded(draft, trial, tick):
            self._end(draft, trial, tick, "the KPIs need another change already")
            return
        if self._settled_ticks <= policy.settle_ticks:
            return
        ticks, recent = len(self._window), self._window.violations(ABORT_TICKS)
        windows = EXTENSION if ticks >= policy.measure_ticks else 1
        if len(recent) == ABORT_TICKS and min(recent) > trial.baseline["violation"] + ABORT_RISE:
            reason = f"it was stopped early: limits violated by more than {min(recent):.3f} for {ABORT_TICKS} ticks"
            self._end(draft, trial, tick, reason, RollbackFault.VALUES)
        elif self._settled_ticks >= policy.settle_ticks + BLIND_FACTOR * windows * policy.measure_ticks:
            # Checked before the windows: a window that has just filled stays full while the KPIs are unknown.
            self.roll_back(draft, "the KPIs were unknown for too long", RollbackFault.PLANT)
        elif ticks in (policy.measure_ticks, EXTENSION * policy.measure_ticks):
            self._judge(draft, trial, tick, last=ticks > policy.measure_ticks)

    def _is_superseded(self, draft: Draft, trial: Trial, tick: Assessed) -> bool:
        """Whether the KPIs need another change already: always for a trial that they did not need.

        Any other trial continues, unless the model would keep it whatever is measured.
        """
        need, parameters = self._gate.need(tick), tick.parameters
        if need is None or parameters is None or trial.proposal is not None:
            return False
        was_violated = trial.baseline["violation"] > self._policy.min_effect
        if trial.direction == ALPHA and was_violated and trial.proposed[ALPHA] < trial.previous[ALPHA]:
            return False  # it ends a relief, and began although the KPIs were bad
        if trial.direction not in OPTIONAL_TRIALS:
            averaged = self._settled_ticks > self._policy.settle_ticks and len(self._window) >= SMOOTHING_TICKS
            if not (averaged and need.modelled and _is_rollback_worse(trial, tick.assessment)):
                return False
        return tuner.next_change(self._policy, draft.state, tick.assessment, parameters, need) is not None

    def _judge(self, draft: Draft, trial: Trial, tick: Assessed, *, last: bool) -> None:
        policy = self._policy
        latest = self._window.measure(policy.measure_ticks)
        was_violated = trial.baseline["violation"] > policy.min_effect
        if last and was_violated and latest is not None and latest["violation"] <= policy.min_effect:
            self._window.keep_latest(policy.measure_ticks)  # the backlog from before the trial took the first window
        measured = self._measured()
        if measured is None:
            return
        if trial.direction == RETURN:  # the usual values may cost more than tuned ones, as long as the limits hold
            if measured["violation"] <= policy.min_effect:
                self._keep(draft, tick, "the limits hold without healing")
            else:
                self.roll_back(draft, "the limits do not hold without healing", RollbackFault.VALUES)
            return
        saving = trial.direction == IMPROVEMENT
        for_supply = trial.direction == ALPHA and trial.baseline.get(SUPPLY_KPI, 0.0) > DELTA_ENTROPY_MAX
        if for_supply and not was_violated:
            comparison = compare_supply(trial.baseline, measured, policy)
        else:
            comparison = compare(trial.baseline, measured, policy, saving=saving)
        if comparison.effect in (Effect.HEALED, Effect.IMPROVED):
            reason = "less cost, and the limits hold" if saving else "the limits still hold"
            if for_supply or was_violated:
                reason = str(comparison.effect)
            self._keep(draft, tick, reason, comparison)
        elif trial.direction == ALPHA and comparison.effect is Effect.INCONCLUSIVE:
            reason = "no harm measured; the effect of α takes hundreds of ticks to show"
            self._keep(draft, tick, reason, comparison)
        elif comparison.effect is Effect.WORSE or last:
            worse = comparison.effect is Effect.WORSE
            reason = "the trial made things worse" if worse else "no improvement beyond the noise"
            if worse and measured["violation"] <= policy.min_effect and _is_rollback_worse(trial, tick.assessment):
                reason = "the limits hold at a higher cost than before"  # that comes from the environment
            self._end(draft, trial, tick, reason, RollbackFault.VALUES, comparison)

    def _end(
        self,
        draft: Draft,
        trial: Trial,
        tick: Assessed,
        reason: str,
        fault: RollbackFault = RollbackFault.NEITHER,
        comparison: Comparison | None = None,
    ) -> None:
        """Roll back, unless the environment has changed so that the last good values would be worse now."""
        if trial.applied and self._measured() is not None and _is_rollback_worse(trial, tick.assessment):
            reason, interrupted = f"{reason}, but {ROLLBACK_IS_WORSE}", fault is RollbackFault.NEITHER
            self._keep(draft, tick, reason, comparison, interrupted=interrupted)
        else:
            self.roll_back(draft, reason, fault, comparison)

    def _keep(
        self,
        draft: Draft,
        tick: Assessed,
        reason: str,
        comparison: Comparison | None = None,
        *,
        interrupted: bool = False,
        replaced: bool = False,
    ) -> None:
        measured, effect = self._measured(), None if comparison is None else comparison.effect
        draft.record(
            EventKind.TRIAL_KEPT,
            trial=draft.state.trials,
            reason=reason,
            healed=effect is Effect.HEALED,
            improved=effect is Effect.IMPROVED,
            well=measured is not None and measured["violation"] <= self._policy.min_effect,
            interrupted=interrupted,
            replaced=replaced,
            **_judgement(measured, comparison),
        )
        self._give_up_if_exhausted(draft, tick)

    def _give_up_if_exhausted(self, draft: Draft, tick: Assessed) -> None:
        """Stop healing after too many trials in a row that did not help."""
        failed = draft.state.failed_trials
        if failed >= self._policy.trials_max:
            self._give_up(draft, tick, f"{failed} trials in a row did not help")

    def _give_up(self, draft: Draft, tick: Assessed, reason: str) -> None:
        """Report that healing is exhausted, with the explanation of the model, and stop it for the back-off."""
        exhaustions = draft.state.exhaustions + 1
        backoff_s = self._policy.backoff_s(exhaustions)
        explanation = tuner.contradicted(tick.assessment, tick.parameters) or tuner.out_of_reach(tick.assessment)
        draft.record(
            EventKind.HEALING_EXHAUSTED,
            failed=draft.state.failed_trials,
            exhaustions=exhaustions,
            until_s=draft.now_s + backoff_s,
            reason=f"{reason}; {explanation}{'; ' if explanation else ''}no new trial for {backoff_s:g} s",
        )

    def _measured(self) -> dict[str, float] | None:
        """Means since the transient, or over the window before the trial if nothing has been applied."""
        return self._window.measure(len(self._window))


def _is_rollback_worse(trial: Trial, assessment: Assessment) -> bool:
    """Whether, according to a model that explains the present, the last good values would be worse in it."""
    if trial.direction not in MODELLED or assessment.environment is None:
        return False
    previous, proposed = Parameters.parse(trial.previous), Parameters.parse(trial.proposed)
    return regretted(assessment.environment, previous, proposed) and tuner.contradicted(assessment, proposed) is None


def _judgement(measured: Mapping[str, float] | None, comparison: Comparison | None) -> dict[str, object]:
    """What was measured, as far as it is known, for the journal."""
    return known(measured=measured, comparison=None if comparison is None else comparison._asdict())
