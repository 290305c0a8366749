"""Holds what healing knows of a system that has only KPIs and parameters: its strategies, and its guards.

A kind of system that knows more derives from `HealedSystem`, and adds its own.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from enum import Enum, auto
from functools import cached_property
from typing import NamedTuple

from metrics.parameters import Parameters
from state.action import Refusal
from state.governor_inputs import Assessed
from state.healing import TRIAL_APPROVAL, Change, HealingPolicy
from state.healing.before_healing import BeforeHealing, Tuning
from state.healing.declarations import Role
from state.healing.delay import Delay
from state.healing.measurement import Measurements
from state.healing.other_writers import OTHER_WRITER, RESETS_MAX, recent_resets
from state.healing.silence import KPIS_VANISHED, Bounds
from state.healing.strategies.restore import Undo, usual_values
from state.healing.strategies.search.strategy import SearchStrategy
from state.healing.strategies.submitted import Submitted
from state.healing.strategy import Need, Outlook, Plan, Situation, Strategy
from state.journal.records import RELAX, RETURN, SEARCH, UNDO, DurableState, Trial
from state.machine import event_fields as ev
from state.machine.event import Event
from state.nodes.guards.guards import Guard
from state.nodes.isolation import Mode

FIXED_VALUES = Strategy()  # for an approved trial that no strategy follows


class Check(NamedTuple):
    """One guard of a trial, with what it has observed."""

    forbids: bool
    guard: str
    observed: float
    limit: float


class Ending(Enum):
    """What the open trial does about a disturbance."""

    WAIT = auto()
    KEEP = auto()
    ROLL_BACK = auto()
    INTERRUPT = auto()  # it keeps its values if the earlier ones would be worse


class Disturbance(NamedTuple):
    """Something besides the KPIs that keeps the open trial from being measured."""

    ending: Ending
    reason: str = ""


class HealedSystem:
    """One system, as its trials see it. What it learns is not stored, so a restart loses it."""

    def __init__(self, policy: HealingPolicy) -> None:
        self.policy = policy
        self.measurements = Measurements(policy)
        self.delay = Delay(policy, lambda: self.search.delay_ticks)
        self.before = BeforeHealing(policy, self.delay)

    @cached_property
    def search(self) -> SearchStrategy:
        """The strategy that needs only the KPIs."""
        return SearchStrategy(self.policy)

    @cached_property
    def strategies(self) -> Sequence[Strategy]:
        """All strategies, the most urgent first."""
        return Undo(self.policy, self.restorable_values), self.search, Submitted()

    def strategy_of(self, direction: str, proposal: str | None) -> Strategy:
        """The strategy that follows a trial."""
        return next((strategy for strategy in self.strategies if strategy.follows(direction, proposal)), FIXED_VALUES)

    def count(self, tick: Assessed, *, doubted: bool, trial: Trial | None) -> None:
        """Add one tick, in which `trial` has set the parameters; the KPIs of a `doubted` one are unknown."""
        kpis = None if doubted else {name: verdict.value for name, verdict in tick.assessment.trusted_kpis.items()}
        self.measurements.count(kpis, tick.assessment.plant_time_s, on_trial=trial is not None)
        if doubted:
            self.search.restart()
        self.search.count(tick, self.measurements.kpis)

    def note(self, event: Event, state: DurableState) -> None:
        """Pass an event of a trial on to all strategies."""
        for strategy in self.strategies:
            strategy.note(event, state)

    def note_refusals(self, refusals: Iterable[Refusal]) -> None:
        """Note the other actions that were refused in this tick, since some may come before healing."""
        del refusals

    def need(self, tick: Assessed) -> Need | None:
        """Why the KPIs of the violation need a trial, or None."""
        broken = self.policy.limits.broken(tick.assessment)
        return Need(broken) if broken else None

    def approved_need(self, tick: Assessed, proposal: str, strategy: Strategy) -> Need:
        """Why an approved trial is needed."""
        del tick
        return Need(proposal=proposal, is_by_model=strategy.is_by_model)

    def plan(self, state: DurableState, tick: Assessed) -> Plan | None:
        """What the next trial should do, by the first strategy that proposes one; None if nothing needs one."""
        need = self.need(tick)
        fallback = None if need is None else Plan(None, need)
        if tick.parameters is None:
            return fallback
        situation = Situation(state, tick, tick.parameters, need)
        plan = next(filter(None, (strategy.propose(situation) for strategy in self.strategies)), fallback)
        if plan is None or plan.change is None or plan.change.direction in (UNDO, SEARCH):
            return plan
        if plan.change.direction == RELAX:
            return None if self.measurements.unverified else plan
        change = self.allowed_part(situation, plan.change)
        return None if change is None and not plan.need.breached else Plan(change, plan.need)

    def suggest(self, outlook: Outlook) -> Change | None:
        """The trial that a person could approve, by the first strategy that has one."""
        return next(filter(None, (strategy.suggest(outlook) for strategy in self.strategies)), None)

    def has_remedy(self, situation: Situation) -> bool:
        """Whether a strategy has values for a limit that needs them."""
        urgent = (strategy for strategy in self.strategies if not strategy.is_optional)
        return situation.need is not None and any(strategy.propose(situation) for strategy in urgent)

    def allowed_part(self, situation: Situation, change: Change) -> Change | None:
        """The change within the declarations and the bounds, and without an early step of a slow parameter.

        Usual values may always return.
        """
        policy = self.policy
        state, _, present, _ = situation
        allowed = change.parameters
        if change.direction != RETURN:
            allowed = Bounds.in_force(state.healing, situation.now_s).confined(
                present, policy.confined(present, allowed)
            )
        usual = usual_values(state, policy.unobserved(present))
        allowed |= {name: value for name, value in usual.items() if change.parameters[name] == value}
        if state.slow_parameter_age_s(situation.now_s) < self._slow_every_s():
            allowed |= present.only([name for name in policy.names(Role.SLOW) if allowed.get(name) != usual.get(name)])
        return None if allowed == present else replace(change, parameters=allowed)

    def lacking_parameters(self, present: Parameters, need: Need, now_s: float) -> Refusal | None:
        """The refusal of a trial if IACE may change no parameter unasked."""
        policy = self.policy
        role = Role.SLOW if policy.limits.is_only_slow(need.kpis) else Role.SEARCHED
        if any(parameter.role is role for parameter in policy.movable(present)):
            return None
        guard = "no_parameter"
        if any(parameter.role is role for parameter in policy.with_approval().movable(present)):
            guard = TRIAL_APPROVAL
        elif any(parameter.mode is Mode.OBSERVE for parameter in policy.parameters):
            guard = "parameters_observed"
        return Refusal("heal", guard, need.subject, 0.0, 1.0, now_s)

    def forbid(self, state: DurableState, tick: Assessed, forbidden_by: Guard | None, need: Need) -> Refusal | None:
        """The first guard that forbids a trial now, or None if it may be made."""
        policy = self.policy
        now_s = tick.assessment.plant_time_s
        tokens = policy.tokens(state.trial_tokens, now_s - state.trial_tokens_at_s)
        # Values of an earlier trial that show now would be taken for the owner's.
        unseen_until_s = 0.0 if state.healing is None else state.healing.unseen_until_s
        resets = 0 if need.proposal else recent_resets(state, policy, now_s)
        checks = (
            Check(tick.parameters is None, "no_parameter" if policy.sets_singly else Guard.CAPABILITY, 0.0, 1.0),
            Check(forbidden_by is not None, forbidden_by or "", 0.0, 1.0),
            Check(now_s < unseen_until_s, "unseen_change", now_s, unseen_until_s),
            Check(tick.in_doubt.concern(tick.parameters or ()), "write_in_doubt", 1.0, 0.0),
            Check(state.healing is not None and state.healing.vanished is not None, KPIS_VANISHED, 1.0, 0.0),
            Check(resets >= RESETS_MAX, OTHER_WRITER, resets, RESETS_MAX),
            *self._disturbances(state, tick, need),
            Check(tokens < 1.0, Guard.RATE, tokens, 1.0),
        )
        for check in checks:
            if check.forbids:
                return Refusal("heal", check.guard, need.subject, check.observed, check.limit, now_s)
        return None

    def hold_back(self, state: DurableState, plan: Plan, now_s: float) -> Refusal | None:
        """The refusal of a trial that would hide whether undone values were the cause of harm."""
        direction = None if plan.change is None else plan.change.direction
        if state.healing is None or state.healing.suspected is None or direction == UNDO:
            return None
        return self.before.awaited_response(state, now_s, plan.need.subject)

    def tuning(self, state: DurableState, present: Parameters) -> Tuning:
        """The present parameters beside those that the system would have without healing."""
        earlier = present if state.trial is None else Parameters.of(state.trial.previous)
        return Tuning(present, earlier | self.restorable_values(state, earlier))

    def restorable_values(self, state: DurableState, parameters: Parameters) -> dict[str, float]:
        """The usual value of each parameter that IACE has changed for the KPIs."""
        return usual_values(state, self.policy.unobserved(parameters))

    @property
    def has_model(self) -> bool:
        """Whether a model predicts what the parameters do."""
        return False

    @property
    def works_despite_doubt(self) -> bool:
        """Whether the KPIs are in doubt, and other evidence shows that the latest trial works."""
        return False

    @property
    def has_members(self) -> bool:
        """Whether it has members, which could be blamed for the late effect of a trial."""
        return False

    def disturbance(self, tick: Assessed) -> Disturbance | None:
        """What keeps the open trial from being measured in this tick, or None."""
        del tick
        return None

    def diagnosis(self, tick: Assessed, need: Need) -> Mapping[str, object]:
        """Why a trial begins, as JSON values for the journal."""
        values = {name: tick.assessment.trusted_kpis[name].value for name in need.kpis}
        return {
            "breached": list(need.breached),
            "heading": list(need.heading),
            "evidence": {name: value for name, value in values.items() if math.isfinite(value)},
        }

    def explanation(self, tick: Assessed) -> ev.Advice:
        """The likely `cause` of limits that healing cannot restore, and a `remedy`, as far as they are known."""
        del tick
        return {"remedy": "look for a cause outside these parameters, or declare further ones or wider ranges"}

    def _slow_every_s(self) -> float:
        """The least time between two steps of a slow parameter."""
        return self.policy.slow_every_s

    def _disturbances(self, state: DurableState, tick: Assessed, need: Need) -> Iterator[Check]:
        """The guards against a trial whose KPIs something else has disturbed."""
        del need
        quiet_s = tick.assessment.plant_time_s - state.last_disturbance_s
        yield Check(quiet_s < self.policy.holdoff_s, "holdoff", quiet_s, self.policy.holdoff_s)
