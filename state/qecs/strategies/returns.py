"""Returns a QECS cluster to its usual values as soon as the model expects them to hold the margins."""

from metrics.cluster_diagnosis import are_phases_unreliable
from metrics.parameters import Parameters
from state.healing import Change
from state.healing.measurement import Measurements
from state.healing.strategies.restore import Return, usual_values
from state.healing.strategy import Plan, Situation, Step
from state.healing.trial import OpenTrial
from state.journal.records import RETURN
from state.qecs.knowledge import ClusterKnowledge

QUIET_S = 60.0  # for which the model must expect the usual values to hold the margins


class ClusterReturn(Return):
    """Goes the whole way at once. Without a model, and with the owner's KPIs, it takes small steps as any system."""

    def __init__(self, cluster: ClusterKnowledge, measurements: Measurements) -> None:
        super().__init__(cluster.policy, measurements)
        self._cluster = cluster
        self._expectations = cluster.expectations

    def propose(self, situation: Situation) -> Plan | None:
        """The way back, once it is due."""
        if not self._cluster.is_idle(situation):
            return None
        # Bad sensors can hide a drift that still lasts. And the KPIs can hold with values that starve the supply.
        if are_phases_unreliable(situation.assessment) or self._would_drain_supply(situation):
            self.interrupt()
        return super().propose(situation)

    def next_step(self, trial: OpenTrial, situation: Situation) -> Step | None:
        """A return that the model has chosen is not ended by a brief breach."""
        is_modelled = self._expectations.environment is not None and not self._policy.limits.own
        return None if is_modelled else super().next_step(trial, situation)

    def _next_change(self, situation: Situation, *, with_slow: bool = True) -> Change | None:
        """α has its own way back in `supply.py`, where the supply is known."""
        if not self._expectations.has_model or self._policy.limits.own:
            return super()._next_change(situation, with_slow=with_slow and not self._cluster.supply.is_known)
        present = situation.present
        target = present | self._without_slow(usual_values(situation.state, self._policy.unobserved(present)))
        if target == present or self._is_worse(target, present):
            self.interrupt()
            return None
        returns = self._recent_returns(situation.now_s)
        is_due = self._quiet_s(situation.now_s) >= (self._policy.backoff_s(returns) if returns else QUIET_S)
        return Change(RETURN, target, "the cause is gone") if is_due else None

    def _is_worse(self, usual: Parameters, present: Parameters) -> bool:
        """Whether the usual values would miss the margins by more than the present ones do."""
        missed = self._policy.limits.with_margins.violation
        kpis = self._expectations.kpis
        return bool(missed(kpis(usual)) - missed(kpis(present)) > self._policy.min_effect)

    def _would_drain_supply(self, situation: Situation) -> bool:
        """Whether the usual values would leave too little coherence for a level supply, unlike the present ones."""
        present = situation.present
        usual = usual_values(situation.state, present)
        if not usual or not self._expectations.has_model:
            return False
        return self._keeps_supply_level(present) and not self._keeps_supply_level(present | usual)

    def _keeps_supply_level(self, parameters: Parameters) -> bool:
        """Whether the model expects enough coherence for a level supply with these parameters."""
        return self._cluster.supply.can_stay_level(self._expectations.kpis(parameters)["coherence"])
