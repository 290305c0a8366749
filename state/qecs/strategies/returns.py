"""Returns a QECS cluster to its usual values as soon as the model expects them to hold the margins."""

import math

from metrics.cluster_diagnosis import are_phases_unreliable
from metrics.parameters import Parameters
from state.healing import Change
from state.healing.strategies.restore import usual_values
from state.healing.strategy import Need, Plan, Situation, Strategy
from state.healing.trial import OpenTrial
from state.healing.verdict import Aim, Claim
from state.journal.records import ALPHA, RETURN, DurableState
from state.machine.event import Event, EventKind
from state.qecs.knowledge import ClusterKnowledge

QUIET_S = 60.0  # for which the model must expect the usual values to hold the margins


class ClusterReturn(Strategy):
    """Goes the whole way at once; volatile. Without a model, and with the owner's KPIs, the search goes back instead.

    Each further return waits as long as healing does after it has given up, so that a cause that comes and goes does
    not break the limits every time.
    """

    directions = (RETURN,)
    is_optional = True

    def __init__(self, cluster: ClusterKnowledge) -> None:
        self._cluster = cluster
        self._policy = cluster.policy
        self._expectations = cluster.expectations
        self._quiet_since_s: float | None = None
        self._returns = 0  # in a row, each soon after the one before
        self._returned_at_s = -math.inf

    def interrupt(self) -> None:
        """Start the wait again, because the parameters are needed or the evidence is doubted."""
        self._quiet_since_s = None

    def propose(self, situation: Situation) -> Plan | None:
        """The way back, once it is due. α has its own in `supply.py`."""
        if not (self._cluster.is_idle(situation) and self._cluster.returns_by_model):
            return None
        present, now_s = situation.present, situation.now_s
        usual = usual_values(situation.state, self._policy.unobserved(present))
        target = present | {name: value for name, value in usual.items() if name != ALPHA}
        # Bad sensors can hide a drift that still lasts. And the KPIs can hold with values that starve the supply.
        is_doubtful = are_phases_unreliable(situation.assessment) or self._would_drain_supply(situation)
        if target == present or is_doubtful or self._is_worse(target, present):
            self.interrupt()
            return None
        if self._quiet_since_s is None:
            self._quiet_since_s = now_s
        returns = self._recent_returns(now_s)
        is_due = now_s - self._quiet_since_s >= (self._policy.backoff_s(returns) if returns else QUIET_S)
        return Plan(Change(RETURN, target, "the cause is gone"), Need()) if is_due else None

    def claim(self, trial: OpenTrial, state: DurableState) -> Claim:
        """The usual values may cost more than tuned ones, as long as the limits hold."""
        del trial, state
        return Claim(Aim.RETURN)

    def note(self, event: Event, state: DurableState) -> None:
        """Start the wait again after each step, and count the returns."""
        if event.kind is not EventKind.TRIAL_APPLIED:
            return
        self.interrupt()
        if state.trial is not None and state.trial.direction == RETURN:
            self._returns = self._recent_returns(event.at_s) + 1
            self._returned_at_s = event.at_s

    def _recent_returns(self, now_s: float) -> int:
        return self._returns if now_s - self._returned_at_s < 2.0 * self._policy.backoff_max_s else 0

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
