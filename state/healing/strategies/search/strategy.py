"""Offers the search as a strategy: says when it may begin, and keeps its budget up to date."""

from collections.abc import Mapping, Sequence

from metrics.parameters import Parameters
from state.healing import Change, HealingPolicy
from state.healing.before_healing import BeforeHealing
from state.healing.silence import Bounds
from state.healing.strategies.search.course import Allowance
from state.healing.strategies.search.search import Search
from state.healing.strategies.search.small_steps import Lever, first_guess, step_towards
from state.healing.strategy import Outlook, Plan, Situation, Step, Strategy
from state.healing.trial import OpenTrial
from state.healing.verdict import Claim, Support
from state.healing.window import Figures
from state.journal.records import APPROVED_SEARCH, SEARCH, DurableState
from state.machine.event import Event, EventKind


class SearchStrategy(Strategy):
    """Heals broken limits by small steps, and keeps only a setting that it has proven."""

    directions = (SEARCH, APPROVED_SEARCH)
    is_by_model = False
    rests_on_baseline = False
    takes_steps = True
    measures_delay = True

    def __init__(self, policy: HealingPolicy, search: Search, before: BeforeHealing) -> None:
        self._policy = policy
        self._search = search
        self._before = before

    def follows(self, direction: str, proposal: str | None) -> bool:
        """A proposal with the direction `SEARCH` covers only its own values."""
        return direction == APPROVED_SEARCH or (direction == SEARCH and proposal is None)

    def propose(self, situation: Situation) -> Plan | None:
        """The first step for the broken limits."""
        if situation.need is None:
            return None
        change = self._first_step(situation, self._policy.limits.broken(situation.assessment))
        return None if change is None else Plan(change, situation.need)

    def suggest(self, outlook: Outlook) -> Change | None:
        """The first step of a new search."""
        policy, present = self._policy.with_approval(), outlook.present
        lever = Lever.of(policy, present)
        # Healing repeats its own searches, so only parameters that need an approval are worth a further proposal.
        if outlook.attempts > 0 and len(lever) == len(Lever.of(self._policy, present)):
            return None
        for attempts in (outlook.attempts, outlook.attempts + 1):  # a bound may block one direction
            guess = outlook.bounds.confined(present, first_guess(policy, present, lever, attempts))
            if (step := step_towards(policy, present, guess)) != present:
                return Change(APPROVED_SEARCH, step, "a search")
        return None

    def prepare_approved(self, situation: Situation) -> None:
        """Let the search also move the parameters that need an approval."""
        self._allow(situation)
        self._search.prepare_approved(situation.present, self._policy.limits.broken(situation.assessment))

    def missing_ticks(self) -> int:
        """How much longer a new fault must be watched."""
        return self._search.missing_ticks()

    def next_step(self, trial: OpenTrial, situation: Situation) -> Step | None:
        """The search's next step."""
        self._allow(situation)
        return self._search.next_step(situation.present, trial.steps, may_explore=trial.may_explore)

    @property
    def is_finished(self) -> bool:
        """Whether the search has reached its last setting."""
        return self._search.is_finished

    def is_rollback_worse(self, trial: OpenTrial) -> bool:
        """Whether the latest step is proven."""
        return self._search.is_proven(trial.previous, trial.proposed)

    def figures_without(self, trial: OpenTrial, measured: Figures) -> dict[str, float] | None:
        """The figures that the fitted responses give for the earlier values."""
        estimate = self._search.evidence.figures_with(trial.previous)
        return {**measured, **estimate} if estimate else None

    def claim(self, trial: OpenTrial, state: DurableState) -> Claim:
        """Its own proof decides."""
        is_proven = self.is_rollback_worse(trial) and not self._before.is_worse(state)
        return Claim(support=Support.PROVEN if is_proven else Support.REFUTED, moves_slow=True)

    def findings(self, trial: OpenTrial) -> Mapping[str, object]:
        """The delay, and the debt with what this search has added to the violation."""
        if trial.last_shown is None:
            return {}
        debt = self._before.debt_at_start + self._search.added_violation
        return {"delay_ticks": self._search.delay_ticks, "debt": debt}

    def final_findings(self, state: DurableState, gain: Figures | None, *, replaced: bool) -> Mapping[str, object]:
        """What the values that stay may leave of the violation, and the debt after them."""
        if replaced:
            return self._before.after_replacement(state)
        return {} if gain is None else self._before.after_gain(state, gain["violation"])

    def note_refusal(self, setting: Parameters) -> None:
        """Avoid the setting."""
        self._search.note_refusal(setting)

    def note(self, event: Event, state: DurableState) -> None:
        """Follow the trials, and forget what an event has made outdated."""
        data = event.data
        if event.kind is EventKind.TRIAL_STARTED and state.trial is not None and state.trial.is_search:
            self._search.note_trial(Parameters.of(data["from"]), Parameters.of(data["to"]))
        elif event.kind is EventKind.TRIAL_APPLIED and "shown" in data and state.trial and state.trial.requested:
            self._search.note_alteration(Parameters.of(state.trial.requested), Parameters.of(data["shown"]))
        elif event.kind is EventKind.KPIS_VANISHED and state.trial is not None:
            self._search.note_retreat(Parameters.of(state.trial.proposed))
        elif event.kind is EventKind.HEALING_UNDONE:
            self._search.forget_healthy_values()
        elif event.kind is EventKind.HEALING_EXHAUSTED and not data.get("unseen"):
            self._search.forget_refusals()
        elif data.get("replaced") or data.get("restores_others"):
            self._search.restart()

    def _first_step(self, situation: Situation, broken: Sequence[str]) -> Change | None:
        """The first step for these broken limits, unless healing pauses after a search for the same problem."""
        state = situation.state
        is_paused = situation.now_s < state.exhausted_until_s and not self._search.is_new_problem
        if is_paused or not broken:
            return None
        self._allow(situation)
        return self._search.first_step(situation.present, broken, state.exhaustions)

    def _allow(self, situation: Situation) -> None:
        """Update the search's budget, the values that it must avoid, and whether it may change a slow parameter."""
        state, before = situation.state, self._before
        is_slow_due = state.slow_parameter_age_s(situation.now_s) >= self._policy.slow_every_s
        harmful = before.harmful_values(state, situation.now_s)
        start = situation.present if state.trial is None else Parameters.of(state.trial.previous)
        bounds = Bounds.in_force(state.healing, situation.now_s).including(start)
        self._search.reach.allowance = Allowance(before.level, before.credit(state), harmful, is_slow_due, bounds)
