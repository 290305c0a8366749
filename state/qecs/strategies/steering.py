"""Chooses the next values of the couplings and of I_lim by the model of the cluster.

Steering goes straight to the best setting of the whole range, and does so again whenever a clearly better one appears.

Source: docs/reference/model.md section 6.
"""

import math
from collections.abc import Callable

from metrics.parameters import Parameters
from state.healing import Change
from state.healing.strategy import Need, Outlook, Plan, Situation, Step, Strategy
from state.healing.trial import OpenTrial
from state.healing.verdict import Claim, Support
from state.healing.window import Figures, figures
from state.journal.records import GRAY_BOX, DurableState
from state.qecs.declarations import TUNABLE_KPIS
from state.qecs.expectations import Expectations
from state.qecs.knowledge import ClusterKnowledge, modelled_environment
from state.qecs.strategies.supply import supply_need, with_relief

STEER_TICKS = 5  # between two steps of a trial: the environment is estimated as often
STEPS_MAX = 8  # of one trial, so that an environment that keeps changing cannot keep it open
# A step may seem to gain this share of the penalty by chance:
CHANCE_OF_NODE = 1.1  # over the root of the nodes in all averaged estimates,
CHANCE_MIN = 0.08  # but at least this
GAIN_ENOUGH = 0.025  # this gain is worth a step however much is lost
UNMEASURED_GAIN = 0.12  # a step that gains less, and leaves a limit broken, waits for a measurement


class ModelValues(Strategy):
    """Tries the model's values that a person has approved. The approval covers no further step."""

    directions = (GRAY_BOX,)
    rests_on_baseline = False

    def __init__(self, cluster: ClusterKnowledge) -> None:
        self._cluster = cluster
        self._expectations = cluster.expectations

    def suggest(self, outlook: Outlook) -> Change | None:
        """The best setting in the identified environment, also of the parameters that need an approval."""
        if (environment := modelled_environment(outlook)) is None:
            return None
        policy = self._cluster.policy.with_approval()
        expectations = Expectations(policy)
        expectations.count(environment, outlook.present, {})
        best = outlook.bounds.confined(outlook.present, expectations.best())
        gain = expectations.penalty(outlook.present) - expectations.penalty(best)
        return Change(GRAY_BOX, best, "the best setting of the model") if gain > policy.min_effect else None

    def may_breach(self, kpi: str) -> bool:
        """The model weighs its own KPIs against each other, but does not know the owner's."""
        return kpi in TUNABLE_KPIS

    def is_rollback_worse(self, trial: OpenTrial) -> bool:
        """Whether the model expects more of the latest step than of the earlier values."""
        penalty = self._expectations.penalty
        return self._expectations.environment is not None and penalty(trial.previous) > penalty(trial.proposed)

    def figures_without(self, trial: OpenTrial, measured: Figures) -> dict[str, float] | None:
        """The model's figures for the earlier values. It does not know the owner's KPIs, so their baseline counts."""
        if self._expectations.environment is None:
            return None
        limits, baseline = self._cluster.policy.limits, trial.journaled.baseline
        own_before = {target.name: baseline[target.name] for target in limits.own if target.name in baseline}
        expected = {**measured, **own_before, **self._expectations.without_trial(trial.journaled)}
        return expected | figures(expected, limits)

    def claim(self, trial: OpenTrial, state: DurableState) -> Claim:
        """The model supports values that it still prefers, or the best ones that it knows."""
        del state
        is_best = self.corrects_itself and trial.steps < STEPS_MAX
        return Claim(support=Support.EXPECTED if is_best or self.is_rollback_worse(trial) else Support.NONE)


class Steering(ModelValues):
    """Heals by the model, step after step; `allowed_part` confines a change to what IACE may do now."""

    takes_steps = True
    is_early = True

    def __init__(self, cluster: ClusterKnowledge, allowed_part: Callable[[Situation, Change], Change | None]) -> None:
        super().__init__(cluster)
        self._allowed_part = allowed_part

    def follows(self, direction: str, proposal: str | None) -> bool:
        """It does not steer an approved trial."""
        return direction == GRAY_BOX and proposal is None

    def propose(self, situation: Situation) -> Plan | None:
        """The best setting for the KPIs, or for a supply that α cannot hold, because emission follows coherence."""
        cluster, need = self._cluster, situation.need
        if need is not None:
            change = self.best_step(situation, need)
            return None if change is None else Plan(with_relief(cluster, situation, need, change), need)
        if not (cluster.supply.is_draining and self._expectations.has_model):
            return None
        reason = "low coherence drains the supply"
        change = steer(self._expectations, situation.present, cluster.policy.min_effect, reason)
        return None if change is None else Plan(change, supply_need(situation))

    def next_step(self, trial: OpenTrial, situation: Situation) -> Step | None:
        """A further step, whenever a clearly better setting appears."""
        is_due = (trial.ticks + 1) % STEER_TICKS == 0 and trial.steps < STEPS_MAX
        # Wrong sensors mislead the model, which could undo values that work.
        if not (is_due and self._expectations.has_model) or self._cluster.works_despite_doubt:
            return None
        need = situation.need or Need()
        change = with_relief(self._cluster, situation, need, self.best_step(situation, need))
        change = change and self._allowed_part(situation, change)
        if change is None:
            return None
        if change.parameters == trial.previous:
            return Step(None, "the earlier values are better")
        return Step(change.parameters, change.reason)

    @property
    def corrects_itself(self) -> bool:
        """Whether there is a model to steer by."""
        return self._expectations.has_model

    def best_step(self, situation: Situation, need: Need) -> Change | None:
        """The step that helps the KPIs most; None if no setting is clearly better than the present one."""
        policy, expectations, present = self._cluster.policy, self._expectations, situation.present
        # In a calm cluster a KPI is only briefly outside, as happens in small healthy ones.
        if not self._cluster.can_steer(situation, need) or expectations.is_calm:
            return None
        if need.breached:
            gain_min = policy.min_effect if expectations.holds(present) else 0.0
            return steer(expectations, present, gain_min, f"{policy.limits.labels(need.breached)} outside limits")
        reason = f"{policy.limits.labels(need.heading)} near the limit" if need.heading else "the margins are too small"
        return steer(expectations, present, policy.early_gain / situation.state.trust, reason)


def steer(expectations: Expectations, parameters: Parameters, gain_min: float, reason: str) -> Change | None:
    """The step to the best setting; None if it is not worth taking.

    A step must end a measured violation, or else gain more than `gain_min` and more than chance explains.
    """
    present_penalty = expectations.penalty(parameters)
    best = expectations.best()
    samples = sum(estimate.nodes for estimate in expectations.steady.estimates) or 1
    chance_share = max(CHANCE_OF_NODE / math.sqrt(samples), CHANCE_MIN)
    if not expectations.holds(best):
        # No setting holds all limits, as in an overload. The step may turn out worse, because the model errs by a
        # share of the whole cost.
        error = chance_share * max(present_penalty, expectations.kpis(parameters)["action_cost"])
        if expectations.is_measured:
            gain_min = max(gain_min, min(error, GAIN_ENOUGH))
        else:
            unmeasured_gain_min = max(error, UNMEASURED_GAIN)
            gain_min = max(gain_min, unmeasured_gain_min)
    elif expectations.is_measured and not expectations.holds(parameters):
        gain_min = 0.0  # the step ends a measured violation
    else:
        gain_min = max(gain_min, chance_share * present_penalty)
    gain = present_penalty - expectations.penalty(best)
    return Change(GRAY_BOX, best, reason) if gain > gain_min else None
