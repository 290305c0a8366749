"""Decides which change of parameters is due, if any.

Undoing harmful values comes first, then broken limits, then a supply that runs away, then the return to the usual
values. Preventive healing also restores margins, saves cost, and brings the supply back to its start.
"""

import math
from dataclasses import replace
from typing import NamedTuple

from metrics.assessment import Assessment
from metrics.cluster_diagnosis import are_phases_unreliable
from metrics.parameters import PARAMETER_BOUNDS, Parameters
from state.action import Refusal
from state.governor_inputs import Assessed
from state.healing import TRIAL_APPROVAL, Change, HealingPolicy
from state.healing.before_healing import BeforeHealing, Tuning
from state.healing.declarations import SUPPLY_KPI, TUNABLE_KPIS, Role
from state.healing.expectations import Expectations
from state.healing.gate import Need, TrialGate, contradicted
from state.healing.search import Search
from state.healing.search_course import Allowance
from state.healing.steering import labels, steer
from state.healing.supply import SupplyBalance
from state.healing.usual_values import ReturnWatch, usual_values
from state.journal.records import ALPHA, GRAY_BOX, IMPROVEMENT, OPTIONAL_TRIALS, RETURN, SEARCH, UNDO, DurableState
from state.machine.event import Phase
from state.nodes.isolation import Mode

IMPROVEMENT_CHECK_TICKS = 10  # between two searches for a better setting while all limits hold
CALM_S = 600.0  # couplings that were needed within this time are not given up to save cost
WORSE = "the cluster has not done clearly better than before healing"


class Plan(NamedTuple):
    """A change, and why it is needed. The change is None if the KPIs need one, but no setting is better."""

    change: Change | None
    need: Need


class Planner:
    """Plans the trials of one cluster. What it learns is not stored, so a restart loses it.

    Args:
        policy: the settings.
        gravity_critical: |g| from which a node is a gravity well.
    """

    def __init__(self, policy: HealingPolicy, gravity_critical: float) -> None:
        self._policy = policy
        self.gate = TrialGate(policy, gravity_critical)
        self.expectations = Expectations(policy)
        self.search = Search(policy)
        self.supply = SupplyBalance(policy)
        self.returns = ReturnWatch(policy)
        self.before = BeforeHealing(policy, self.search)
        self._couplings_needed_at_s = -math.inf  # when the default couplings would last have broken a limit

    def count(self, tick: Assessed, *, doubted: bool) -> None:
        """Add one tick; nothing is learned from a `doubted` one."""
        assessment = tick.assessment
        if doubted:
            self.gate.doubt(assessment)
            self.expectations.steady.estimates.clear()
            self.search.restart()
            self.returns.interrupt()
            return
        self.gate.count(assessment)
        self.supply.count(assessment, has_alpha=tick.parameters is None or tick.parameters.fit_model)
        kpis = {name: verdict.value for name, verdict in assessment.trusted_kpis.items()}
        self.expectations.count(assessment.environment, tick.parameters, kpis)
        self.gate.is_model_checked |= self.expectations.is_measured
        if assessment.tick % IMPROVEMENT_CHECK_TICKS == 0:
            with_defaults = replace(tick, parameters=Parameters())
            if self.gate.predicted_violation(with_defaults):
                self._couplings_needed_at_s = assessment.plant_time_s

    def plan(self, state: DurableState, tick: Assessed) -> Plan | None:
        """What the next trial should do; None if nothing needs one."""
        is_undoing = state.healing is not None and state.healing.suspected is not None
        if is_undoing and tick.parameters is not None:
            usual = self._restorable_values(state, tick.parameters)
            if usual:
                undo = Change(UNDO, tick.parameters | usual, WORSE)
                return Plan(undo, Need(self.broken_kpis(tick.assessment)))
        plan = self._plan(state, tick)
        if plan is None or plan.change is None or tick.parameters is None:
            return plan
        change = self._allowed_part(state, tick.assessment, tick.parameters, plan.change)
        if change is None and not plan.need.breached:
            return None
        return Plan(change, plan.need)

    def hold_back(self, state: DurableState, plan: Plan, now_s: float) -> Refusal | None:
        """The refusal of a trial that would hide what the previous values do to the cluster."""
        direction = None if plan.change is None else plan.change.direction
        if state.healing is None or direction == UNDO:
            return None
        is_search = direction == SEARCH or (direction is None and not self.expectations.has_model)
        if not is_search and state.healing.suspected is None:
            return None
        refusal = self.before.awaited_response(state, now_s, plan.need.subject)
        if refusal is None and is_search and self.before.is_worse(state):
            return Refusal("heal", "worse_than_before", plan.need.subject, 1.0, 0.0, now_s)
        return refusal

    def lacking_parameters(self, present: Parameters, need: Need, now_s: float) -> Refusal | None:
        """The refusal of a trial if IACE may change no parameter unasked."""
        policy = self._policy
        role = Role.SLOW if need.kpis == (SUPPLY_KPI,) else Role.SEARCHED
        if any(parameter.role is role for parameter in policy.movable(present)):
            return None
        guard = "no_parameter"
        if any(parameter.role is role for parameter in policy.with_approval().movable(present)):
            guard = TRIAL_APPROVAL
        elif any(parameter.mode is Mode.OBSERVE for parameter in policy.parameters):
            guard = "parameters_observed"
        return Refusal("heal", guard, need.subject, 0.0, 1.0, now_s)

    def broken_kpis(self, assessment: Assessment) -> tuple[str, ...]:
        """The KPIs of the violation that are persistently outside their limits."""
        return tuple(sorted(self._policy.limits.targets.keys() & set(assessment.unhealthy(trusted=True))))

    def tuning(self, state: DurableState, present: Parameters) -> Tuning:
        """The present parameters beside those that the cluster would have without healing."""
        trial = state.trial
        earlier = present if trial is None else Parameters.of(trial.previous)
        usual = earlier | self._restorable_values(state, earlier)
        is_steered = state.last_direction == GRAY_BOX or (trial is not None and trial.direction == GRAY_BOX)
        may_predict = usual != present and (is_steered or self.expectations.has_model)
        usual_violation = self.expectations.predicted_violation(usual) if may_predict else None
        return Tuning(present, usual, usual_violation)

    def allow_search(self, state: DurableState, now_s: float) -> None:
        """Update the search's budget, the values that it must avoid, and whether it may change α."""
        before = self.before
        is_alpha_due = _is_alpha_due(state, now_s, self._policy.alpha_every_s)
        harmful = before.harmful_values(state, now_s)
        self.search.reach.allowance = Allowance(before.level, before.credit(state), harmful, is_alpha_due)

    def _restorable_values(self, state: DurableState, parameters: Parameters) -> dict[str, float]:
        """The usual value of each parameter that IACE has changed for the KPIs; α may follow the supply instead."""
        usual = usual_values(state, self._policy.unobserved(parameters))
        return {name: value for name, value in usual.items() if name != ALPHA or not self.supply.is_known}

    def _allowed_part(
        self, state: DurableState, assessment: Assessment, parameters: Parameters, change: Change
    ) -> Change | None:
        """The change within the declarations, and without an early step of α. Usual values may always return."""
        allowed = (
            change.parameters if change.direction == RETURN else self._policy.confined(parameters, change.parameters)
        )
        usual = usual_values(state, self._policy.unobserved(parameters))
        allowed |= {name: value for name, value in usual.items() if change.parameters[name] == value}
        every_s = self._policy.urgent_alpha_every_s if self.supply.is_known else self._policy.alpha_every_s
        if allowed.get(ALPHA) != usual.get(ALPHA) and not _is_alpha_due(state, assessment.plant_time_s, every_s):
            allowed |= parameters.only([ALPHA])
        return None if allowed == parameters else replace(change, parameters=allowed)

    def _plan(self, state: DurableState, tick: Assessed) -> Plan | None:
        """The most urgent change: for the KPIs, then for the supply, then an optional one."""
        assessment = tick.assessment
        parameters = tick.parameters
        need = self.gate.need(tick)
        if parameters is None:
            return None if need is None else Plan(None, need)
        usual_alpha = usual_values(state, parameters).get(ALPHA)
        if need is not None:
            self.returns.interrupt()
            change = self.step(state, assessment, parameters, need)
            if change is None and parameters.fit_model:
                # In a lasting overload the KPIs stay bad, and an α that was raised for them would inflate the supply.
                lower_alpha = self.supply.end_relief(parameters, usual_alpha, assessment)
                if lower_alpha is not None:
                    return Plan(lower_alpha, Need(heading=(SUPPLY_KPI,)))
            return Plan(change, need)
        change = self._raise_emission(parameters) or self.supply.stabilise(parameters, usual_alpha)
        is_supply_breached = SUPPLY_KPI in assessment.unhealthy()
        if change is not None:
            return Plan(change, Need(breached=(SUPPLY_KPI,)) if is_supply_breached else Need(heading=(SUPPLY_KPI,)))
        if is_supply_breached and not (self.supply.is_known or self.expectations.has_model):
            self.returns.interrupt()
            return Plan(self._start_search(state, assessment, parameters, [SUPPLY_KPI]), Need((SUPPLY_KPI,)))
        return self._optional_plan(state, assessment, parameters)

    def _optional_plan(self, state: DurableState, assessment: Assessment, parameters: Parameters) -> Plan | None:
        """A return to the usual values, or a preventive trial."""
        if state.phase is not Phase.GOVERNING or self.gate.nodes_await_return(assessment):
            return None
        # Bad sensors can hide a drift that still lasts. And the KPIs can hold with values that starve the supply.
        if are_phases_unreliable(assessment) or self._would_drain_supply(state, parameters):
            self.returns.interrupt()
        change = self.returns.next_change(
            state, self.expectations, parameters, assessment.plant_time_s, with_alpha=not self.supply.is_known
        )
        if change is None and self._policy.preventive and not assessment.unhealthy(trusted=True):
            change = self._improvement(state, assessment, parameters)
            if change is None and _is_alpha_due(state, assessment.plant_time_s, self._policy.alpha_every_s):
                change = self.supply.next_alpha(parameters)
        return None if change is None else Plan(change, Need())

    def step(self, state: DurableState, assessment: Assessment, parameters: Parameters, need: Need) -> Change | None:
        """The step that helps the KPIs most; None if no setting is clearly better than the present one."""
        policy = self._policy
        # At the edge of a collapse the model is far too pessimistic, but blind steps would undo what it has healed.
        has_steered = self.expectations.environment is not None and state.tuned and state.last_direction == GRAY_BOX
        # Steering does not learn how late a cluster responds. So after harmful values the search takes over.
        has_done_harm = self.before.harmful_values(state, assessment.plant_time_s) is not None
        broken = list(self.broken_kpis(assessment))
        if broken and SUPPLY_KPI in assessment.unhealthy() and not self.supply.is_known:
            broken.append(SUPPLY_KPI)
        # The model knows neither the owner's KPIs nor the owner's parameters, so the search goes on where it ends.
        is_only_own = bool(need.kpis) and TUNABLE_KPIS.keys().isdisjoint(need.kpis)
        can_steer = (self.expectations.has_model or has_steered) and not (has_done_harm or is_only_own)
        if not can_steer:
            change = self._start_search(state, assessment, parameters, broken)
        elif self.expectations.is_calm:
            change = None  # a KPI is only briefly outside, as happens in small healthy clusters
        elif need.breached:
            gain_min = policy.min_effect if self.expectations.holds(parameters) else 0.0
            change = steer(self.expectations, parameters, gain_min, f"{labels(need.breached)} outside limits")
        else:
            reason = f"{labels(need.heading)} near the limit" if need.heading else "the margins are too small"
            change = steer(self.expectations, parameters, policy.early_gain / state.trust, reason)
        has_own = policy.limits.own or not PARAMETER_BOUNDS.keys() >= parameters.keys()
        if can_steer and change is None and has_own:
            change = self._start_search(state, assessment, parameters, broken)
        # Nodes also shed the backlog of a fault that has just been healed, and need no money for that.
        has_settled = self.expectations.is_measured or self.expectations.environment is None
        if has_settled and "action_cost" in need.breached and parameters.fit_model:
            change = self.supply.relieve(parameters, change, assessment)
            if change is not None:
                return self._allowed_part(state, assessment, parameters, change)
        return change

    def _start_search(
        self, state: DurableState, assessment: Assessment, parameters: Parameters, broken: list[str]
    ) -> Change | None:
        """The first step of a search for these broken limits, unless healing pauses after one for the same problem."""
        is_paused = assessment.plant_time_s < state.exhausted_until_s and not self.search.is_new_problem
        is_steering = state.trial is not None and state.trial.direction not in OPTIONAL_TRIALS
        if is_paused or is_steering or not broken:
            return None
        self.allow_search(state, assessment.plant_time_s)
        return self.search.first_step(parameters, broken, state.exhaustions)

    def _would_drain_supply(self, state: DurableState, parameters: Parameters) -> bool:
        """Whether the usual values would leave too little coherence for a level supply, unlike the present ones."""
        usual = usual_values(state, parameters)
        if not usual or not self.expectations.has_model:
            return False
        is_level = self._keeps_supply_level(parameters)
        stays_level = self._keeps_supply_level(parameters | usual)
        return is_level and not stays_level

    def _keeps_supply_level(self, parameters: Parameters) -> bool:
        """Whether the model expects enough coherence for a level supply with these parameters."""
        return self.supply.can_stay_level(self.expectations.kpis(parameters)["coherence"])

    def _raise_emission(self, parameters: Parameters) -> Change | None:
        """Better couplings for a supply that α cannot hold, because emission follows coherence."""
        if not (self.supply.is_draining and self.expectations.has_model):
            return None
        return steer(self.expectations, parameters, self._policy.min_effect, "low coherence drains the supply")

    def _improvement(self, state: DurableState, assessment: Assessment, parameters: Parameters) -> Change | None:
        """Couplings that restore the margins of a healthy cluster, or lower its cost."""
        policy = self._policy
        expectations = self.expectations
        now_s = assessment.plant_time_s
        is_check_due = assessment.tick % IMPROVEMENT_CHECK_TICKS == 0
        if not (is_check_due and expectations.has_model and expectations.is_measured):
            return None
        present = expectations.kpis(parameters)
        if not expectations.holds(parameters) or contradicted(assessment, parameters) is not None:
            return None
        if not expectations.holds(parameters, margins=True):
            return self.step(state, assessment, parameters, Need())
        # A trial that was rolled back halves the trust, so the next attempt to save cost waits twice as long.
        is_too_soon = now_s - state.trial_tokens_at_s < policy.improve_every_s / state.trust
        were_couplings_needed = now_s - self._couplings_needed_at_s < CALM_S
        if is_too_soon or were_couplings_needed:
            return None
        best = expectations.best()
        # Stronger couplings would hide a node that is going bad, and what they save is mostly noise.
        is_weaker = best.lambda1 + best.lambda2 < parameters.lambda1 + parameters.lambda2
        model_error = 0.0 if assessment.environment is None else abs(assessment.environment.bias.action_cost)
        saving = present["action_cost"] - expectations.kpis(best)["action_cost"] - model_error
        saving_min = max(policy.min_effect, policy.improve_gain * present["action_cost"])
        if not is_weaker or saving <= saving_min:
            return None
        return Change(IMPROVEMENT, best, "the limits can be held at a lower cost")


def _is_alpha_due(state: DurableState, now_s: float, every_s: float) -> bool:
    """Whether the latest change of α is long enough ago."""
    return state.alpha_s is None or now_s - state.alpha_s >= every_s
