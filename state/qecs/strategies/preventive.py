"""Changes the couplings of a healthy QECS cluster: for its margins, for a lower cost, or before a forecast breach."""

from state.healing import Change
from state.healing.strategy import Need, Plan, Situation, Strategy
from state.healing.trial import OpenTrial
from state.healing.verdict import Aim, Claim
from state.journal.records import FORECAST, IMPROVEMENT, DurableState
from state.qecs.declarations import COST_KPI
from state.qecs.gate import contradicted
from state.qecs.knowledge import CHECK_TICKS, ClusterKnowledge
from state.qecs.strategies.steering import Steering

CALM_S = 600.0  # couplings that were needed within this time are not given up to save cost


class Improvement(Strategy):
    """Saves cost while all margins hold, and leaves lost margins to `steering`."""

    directions = (IMPROVEMENT,)
    is_optional = True
    has_long_baseline = True

    def __init__(self, cluster: ClusterKnowledge, steering: Steering) -> None:
        self._cluster = cluster
        self._steering = steering

    def propose(self, situation: Situation) -> Plan | None:
        """Couplings that restore the margins of a healthy cluster, or lower its cost."""
        expectations, present = self._cluster.expectations, situation.present
        is_due = situation.assessment.tick % CHECK_TICKS == 0 and self._cluster.may_prevent(situation)
        if not (is_due and expectations.has_model and expectations.is_measured):
            return None
        if not expectations.holds(present) or contradicted(situation.assessment, present) is not None:
            return None
        has_margins = expectations.holds(present, margins=True)
        change = self._saving(situation) if has_margins else self._steering.best_step(situation, Need())
        return None if change is None else Plan(change, Need())

    def claim(self, trial: OpenTrial, state: DurableState) -> Claim:
        """The cost must fall."""
        del trial, state
        return Claim(Aim.SAVE)

    def _saving(self, situation: Situation) -> Change | None:
        policy, expectations = self._cluster.policy, self._cluster.expectations
        state, _, present, _ = situation
        # A trial that was rolled back halves the trust, so the next attempt to save cost waits twice as long.
        is_too_soon = situation.now_s - state.trial_tokens_at_s < policy.improve_every_s / state.trust
        if is_too_soon or situation.now_s - self._cluster.couplings_needed_at_s < CALM_S:
            return None
        best = expectations.best()
        # Stronger couplings would hide a node that is going bad, and what they save is mostly noise.
        is_weaker = best.lambda1 + best.lambda2 < present.lambda1 + present.lambda2
        environment = situation.assessment.environment
        model_error = 0.0 if environment is None else abs(environment.bias.action_cost)
        cost = expectations.kpis(present)[COST_KPI]
        saving = cost - expectations.kpis(best)[COST_KPI] - model_error
        if not is_weaker or saving <= max(policy.min_effect, policy.improve_gain * cost):
            return None
        return Change(IMPROVEMENT, best, "the limits can be held at a lower cost")


class Forecast(Strategy):
    """Tries approved couplings for the time when a drift would have broken a limit."""

    directions = (FORECAST,)
    is_optional = True

    def claim(self, trial: OpenTrial, state: DurableState) -> Claim:
        """Its gain lies ahead, so it cannot be measured yet."""
        del trial, state
        return Claim(Aim.PREVENT)
