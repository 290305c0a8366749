"""Offers the search as a strategy: says what it may do, maps its steps to trials, and journals its findings."""

import math
from collections.abc import Mapping
from functools import partial

import numpy as np

from metrics.parameters import Parameters
from state.governor_inputs import Assessed
from state.healing import Activity, Change, HealingPolicy
from state.healing.declarations import Role, Target, Tunable
from state.healing.silence import Bounds
from state.healing.strategies.restore import usual_values
from state.healing.strategies.search.budget import Budget
from state.healing.strategies.search.looks import QUIET_S
from state.healing.strategies.search.moves import LIKELY, SURE, Permissions, Reason
from state.healing.strategies.search.objective import Objective
from state.healing.strategies.search.observations import observations
from state.healing.strategies.search.remedies import Remedies
from state.healing.strategies.search.search import Search
from state.healing.strategies.search.space import SearchSpace
from state.healing.strategy import Need, Outlook, Plan, Situation, Step, Strategy
from state.healing.trial import OpenTrial
from state.healing.verdict import Claim, Support
from state.healing.window import Figures, figures
from state.journal.records import APPROVED_SEARCH, RELAX, SEARCH, DurableState, RollbackFault
from state.machine import event_fields as ev
from state.machine.event import Event, EventKind
from state.machine.event_fields import is_a

STEPS_MAX = 60  # of one trial, after which it tries nothing new
NEW_PROBLEM_FACTOR = 2.0  # a violation that has grown by so much ends a pause


class SearchStrategy(Strategy):
    """Heals broken limits by small steps, keeps only what it has proven, and goes back once it can."""

    directions = (SEARCH, APPROVED_SEARCH, RELAX)
    is_by_model = False
    rests_on_baseline = False
    takes_steps = True
    measures_delay = True

    def __init__(self, policy: HealingPolicy) -> None:
        self._policy = policy
        self._search: Search | None = None
        self._remedies = Remedies()
        self._is_informed = False  # whether the search has what the journal remembers
        self._is_on_trial = False  # whether a trial of the search is open
        self._refused: set[Parameters] = set()
        self._paused_violation: float | None = None  # when healing began to pause
        self._now_s = math.nan
        self._tick_s = 1.0

    def count(self, tick: Assessed, kpis: Mapping[str, float]) -> None:
        """Add one tick, with no KPIs if one is unknown."""
        setting, now_s = tick.parameters, tick.assessment.plant_time_s
        self._tick_s = now_s - self._now_s if now_s > self._now_s else self._tick_s
        self._now_s = now_s
        if setting is None:
            return
        targets = [target for target in self._aims() if target.name in kpis]
        search = self._search
        if search is None or search.base.keys() != setting.keys() or (targets and targets != search.targets):
            self._search = search = Search(self._policy, targets, setting, self._remedies) if targets else None
            self._is_informed = False
        if search is None or not search.space.axes:
            return
        if not self._is_on_trial and search.blocks.stays and setting != search.blocks.present:
            self._remedies.rearm()  # a restart may have brought the owner's values back
            search.rest_at(setting)
        search.count(now_s, setting, kpis if targets else {}, tick.published.get(self._policy.load, math.nan))

    def restart(self) -> None:
        """Forget what was learned, because the situation has changed."""
        self._search = None
        self._refused.clear()

    @property
    def delay_ticks(self) -> int | None:
        """How late the system responds; None until that is sure."""
        delay_s = None if self._search is None else self._search.known_delay_s
        return None if delay_s is None else round(delay_s / self._tick_s)

    @property
    def is_waiting(self) -> bool:
        """Whether it is too early to say that the search has nothing to try."""
        return self._search is not None and self._search.is_waiting

    @property
    def activity(self) -> Activity:
        """What it is doing."""
        search = self._search
        if search is None or not search.blocks.history:
            return Activity.WAITING
        if self._is_on_trial:
            return Activity.MEASURING if search.blocks.present == search.base else Activity.TRYING
        if not search.broken:
            return Activity.WATCHING
        if not search.blocks.is_broken:
            return Activity.CONFIRMING
        return Activity.SAVING_UP if search.looks.is_saving_up else Activity.RESTING

    def summary(self) -> str:
        """What the search has tried and seen, and whether its budget is spent; "" if it has not begun."""
        search = self._search
        if search is None:
            return ""
        seen = observations(search)
        if search.looks.is_saving_up:
            return "; ".join(filter(None, (seen, "further experiments could cost more than they are likely to gain")))
        if seen or search.evidence is None:
            return seen
        reason = "no allowed step is likely to gain more than it risks"
        has_hints = all(axis.affects for axis in search.space.axes)
        return reason if has_hints else f"{reason}; with `affects` for each parameter, IACE knows where to begin"

    def follows(self, direction: str, proposal: str | None) -> bool:
        """A proposal with the direction `SEARCH` covers only its own values."""
        return direction in self.directions and (direction == APPROVED_SEARCH or proposal is None)

    def propose(self, situation: Situation) -> Plan | None:
        """The first step of a trial."""
        return self._plan(situation, may_look=True, may_relax=situation.state.is_governing)

    def suggest(self, outlook: Outlook) -> Change | None:
        """The first step of a new search: of the next parameter, as the owner expects, or else into its range."""
        policy, present = self._policy.with_approval(), outlook.present
        axes = self._searched(policy, present)
        # Healing repeats its own searches, so only parameters that need an approval are worth a further proposal.
        if outlook.attempts > 0 and len(axes) == len(self._searched(self._policy, present)):
            return None
        broken = [target for name, target in policy.limits.targets.items() if name in outlook.unhealthy]
        steps = SearchSpace(policy, present).first_steps(axes, present, broken)
        allowed = [step for step in steps if outlook.bounds.including(present).allow(step)]
        return Change(APPROVED_SEARCH, allowed[outlook.attempts % len(allowed)], "a search") if allowed else None

    def next_step(self, trial: OpenTrial, situation: Situation) -> Step | None:
        """The search's next step, or a rollback once it has settled at the earlier values."""
        search = self._informed(situation.state)
        if search is None:
            return None
        may_explore = trial.may_explore and trial.steps < STEPS_MAX
        may_relax = may_explore and trial.journaled.direction == RELAX
        move = search.next_move(self._permissions(situation, may_look=may_explore, may_relax=may_relax))
        if move is not None:
            return Step(move.setting, move.reason)
        if search.is_settled and search.base == trial.previous:
            return Step(None, "no setting that was tried did better than the earlier values")
        return None

    @property
    def is_finished(self) -> bool:
        """Whether the search has reached its last setting."""
        return self._search is not None and self._search.is_settled

    def is_rollback_worse(self, trial: OpenTrial) -> bool:
        """Whether the latest step clearly does better, or is a base that is proven or nearer to the owner's values."""
        search = self._search
        if search is None or not search.blocks.history or search.base == trial.previous:
            return False
        if search.incumbent.beats_home(search.blocks.history[-1].violation):
            return True
        is_proven = search.incumbent.is_confirmed(trial.previous) and self._chance_of_gain(trial) >= LIKELY
        return search.base == trial.proposed and (is_proven or self._is_retreat(trial))

    def figures_without(self, trial: OpenTrial, measured: Figures) -> dict[str, float] | None:
        """The figures that the model gives for the earlier values; a remedy is compared with the time before it."""
        search, limits = self._search, self._policy.limits
        if search is None or self._objective is None or self._is_remedy(trial):
            return None
        levels = self._objective.compare(trial.previous).levels[..., 0]
        outcomes = {target.name: target.value(draws) for target, draws in zip(search.targets, levels, strict=True)}
        errors = {f"{name}_se": float(values.std()) for name, values in outcomes.items()}
        errors |= dict.fromkeys(("violation_se", "objective_se"), float(limits.violation(outcomes).std()))
        medians = {name: float(np.median(values)) for name, values in outcomes.items()}
        return {**measured, **figures({**measured, **medians}, limits), **errors}

    def claim(self, trial: OpenTrial, state: DurableState) -> Claim:
        """Its own proof decides. Values without one stay only while they hold the limits, or if they are a retreat."""
        del state
        search = self._search
        if self._is_remedy(trial):
            return Claim(moves_slow=True)
        is_checked = search is not None and (search.incumbent.is_confirmed(trial.previous) or self._is_retreat(trial))
        if is_checked and self._chance_of_gain(trial) >= SURE:
            return Claim(support=Support.PROVEN, moves_slow=True)
        if self._is_retreat(trial):
            reason = "the limits hold"
            return Claim(support=Support.REFUTED, kept_for=Reason.NOT_HELPING if search and search.broken else reason)
        unproven = "the limits hold, but nothing proves that these values are the cause"
        return Claim(support=Support.REFUTED, kept_for="" if search is None or search.broken else unproven)

    def findings(self, trial: OpenTrial) -> Mapping[str, object]:
        """The delay, the remedies, the debt and the receipt."""
        search = self._search
        if search is None or trial.last_shown is None or not self._is_informed:
            return {}
        found = {"delay_ticks": self.delay_ticks, "remedies": self._remedies.by_kpi or None}
        if trial.journaled.direction == RELAX:
            return found
        return found | {"debt": round(search.budget.debt, 3), "receipt": search.budget.receipt()}

    def note_refusal(self, setting: Parameters) -> None:
        """Avoid the setting."""
        self._refused.add(setting)

    def note(self, event: Event, state: DurableState) -> None:
        """Follow the trials."""
        search = self._search
        trial = state.trial
        if is_a(event, ev.HealingExhausted) and not event.data.get("unseen"):
            self._refused.clear()  # the system may have refused everything for a while
        was_on_trial, self._is_on_trial = self._is_on_trial, trial is not None and trial.is_search
        if search is None or not search.blocks.stays:
            return
        if was_on_trial and is_a(event, ev.TrialKept) and event.data["replaced"]:
            # A person's values stay, and those of a look do not.
            search.rest_at(search.blocks.present | search.base.only(event.data.get("remaining") or {}))
        elif was_on_trial and trial is None:
            search.rest_at(search.blocks.present)
        if trial is None or not self._is_on_trial:
            return
        if is_a(event, ev.TrialStep):
            data = event.data
            if data.get("from") and Parameters.of(data["from"]) in self._refused:  # the runner has stepped back
                search.rest_at(Parameters.of(data["to"]))
            search.note_step(Parameters.of(data["to"]))
        elif is_a(event, ev.TrialApplied) and (shown := event.data.get("shown")) and trial.requested:
            self._refused.add(Parameters.of(trial.requested))
            search.note_alteration(Parameters.of(trial.requested), Parameters.of(shown))
        elif event.kind is EventKind.ROLLBACK_INTENDED:
            if trial.fault is RollbackFault.NEITHER:
                self._remedies.rearm()
            elif search.base != trial.previous:
                self._refused.add(search.base)

    @property
    def _objective(self) -> Objective | None:
        return self._search.evidence.objective if self._search and self._search.evidence else None

    def _plan(self, situation: Situation, *, may_look: bool, may_relax: bool) -> Plan | None:
        search = self._informed(situation.state)
        if search is None:
            return None
        may_look = may_look and not self._is_paused(search, situation)
        move = search.next_move(self._permissions(situation, may_look=may_look, may_relax=may_relax))
        if move is None:
            return None
        if not search.broken:
            why = Reason.ROOM if move.reason is Reason.LOOK else move.reason
            return Plan(Change(RELAX, move.setting, why), Need())
        reason = f"{self._policy.limits.labels(search.broken)} outside limits"
        if move.reason not in (Reason.LOOK, Reason.BASE):
            reason += f", and {move.reason}"
        return Plan(Change(SEARCH, move.setting, reason), situation.need or Need(search.broken))

    def _aims(self) -> list[Target]:
        """The KPIs that the search holds within their limits."""
        return list(self._policy.limits.targets.values())

    def _searched(self, policy: HealingPolicy, present: Parameters) -> list[Tunable]:
        """The parameters that the search may move."""
        return [axis for axis in policy.movable(present) if axis.role is Role.SEARCHED]

    def _informed(self, state: DurableState) -> Search | None:
        """The search, with what the journal remembers of earlier ones."""
        search, record = self._search, state.healing
        if search is not None and record is not None and not self._is_informed:
            self._remedies.by_kpi = record.remedies or {}
            search.budget = Budget(record.debt)
            search.known_delay_s = None if record.delay_ticks is None else record.delay_ticks * self._tick_s
        self._is_informed = True
        return search

    def _is_paused(self, search: Search, situation: Situation) -> bool:
        """Whether healing pauses after a fruitless search for the same problem."""
        violation = search.blocks.violation_since(situation.now_s - QUIET_S)
        if situation.now_s < situation.state.exhausted_until_s:
            if self._paused_violation is None and search.blocks.is_broken:
                # A search that waits for its budget rests already.
                self._paused_violation = 0.0 if search.looks.is_saving_up else violation
            return self._paused_violation is None or violation <= NEW_PROBLEM_FACTOR * self._paused_violation
        if self._paused_violation is not None:
            self._paused_violation = None
            search.resume()
        return False

    def _permissions(self, situation: Situation, *, may_look: bool, may_relax: bool) -> Permissions:
        state, present, trial = situation.state, situation.present, situation.state.trial
        policy = self._policy.with_approval() if trial and trial.direction == APPROVED_SEARCH else self._policy
        start = present if trial is None else present | trial.previous
        home = start | self._usual_values(state, start)
        axes = self._searched(policy, start)
        needs_budget = not policy.limits.is_only_slow(self._search.broken if self._search else ())
        may_set = partial(self._may_set, situation, start, home, axes)
        return Permissions(home, axes, may_set, may_look, may_relax, needs_budget)

    def _usual_values(self, state: DurableState, parameters: Parameters) -> dict[str, float]:
        """The owner's values, to which the search may return."""
        return usual_values(state, self._policy.unobserved(parameters))

    def _may_set(
        self, situation: Situation, start: Parameters, home: Parameters, axes: list[Tunable], setting: Parameters
    ) -> bool:
        """Whether the search may set these values. The way between the trial's and the owner's is always open."""
        state, present = situation.state, situation.present
        bounds = Bounds.in_force(state.healing, situation.now_s).including(start)
        if setting != start and (setting in self._refused or not bounds.allow(setting)):
            return False
        is_slow_due = state.slow_parameter_age_s(situation.now_s) >= self._policy.slow_every_s
        for axis in self._policy.parameters:
            value = setting.get(axis.name)
            if value is None or value in (present[axis.name], start[axis.name]):
                continue
            is_homeward = (value - start[axis.name]) * (value - home[axis.name]) <= 0.0
            if not is_homeward and (axis.name not in (allowed.name for allowed in axes) or axis.problem(value)):
                return False
            is_small = abs(value - present[axis.name]) <= self._policy.slow_step + 1e-9
            if axis.role is Role.SLOW and not (is_small and (is_slow_due or value == home[axis.name])):
                return False
        return True

    def _chance_of_gain(self, trial: OpenTrial) -> float:
        """The probability that the trial's latest values improve the KPIs that those before it leave outside limits."""
        objective = self._objective
        if objective is None or trial.previous == trial.proposed:
            return 0.0
        comparison = objective.compare(trial.previous, trial.proposed)
        before, after = comparison.levels[comparison.outside()].sum(axis=0).T
        return float((after < before).mean())

    def _is_remedy(self, trial: OpenTrial) -> bool:
        """Whether the trial has begun with a broken limit, and rests at values that have healed it before."""
        return self._search is not None and self._search.incumbent.is_remedy and trial.journaled.direction != RELAX

    def _is_retreat(self, trial: OpenTrial) -> bool:
        """Whether the trial has moved each parameter only towards the owner's value, or in its preferred direction."""
        objective = self._objective
        if objective is None:
            return False
        changes = (
            (axis, trial.previous.get(axis.name), trial.proposed.get(axis.name)) for axis in objective.space.axes
        )
        return all(
            (new - old) * (new - objective.home[axis.name]) <= 0.0 or (new - old) * axis.prefer > 0
            for axis, old, new in changes
            if old is not None and new is not None
        )
