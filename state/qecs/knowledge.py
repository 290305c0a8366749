"""Gathers what the strategies of a QECS cluster share: its model, its supply, and the state of its nodes."""

import math
from dataclasses import replace

from metrics.haru.plant_model import Environment
from metrics.parameters import Parameters
from state.governor_inputs import Assessed
from state.healing.before_healing import BeforeHealing
from state.healing.strategy import Need, Outlook, Situation
from state.journal.records import GRAY_BOX
from state.machine.event import Phase
from state.qecs.declarations import TUNABLE_KPIS, ClusterPolicy
from state.qecs.expectations import Expectations
from state.qecs.gate import TrialGate
from state.qecs.supply import SupplyBalance

CHECK_TICKS = 10  # between two searches for a better setting while all limits hold


class ClusterKnowledge:
    """What is known of one cluster; volatile.

    Attributes:
        works_despite_doubt: the model may be misled, but commits and retries support the latest trial.
        couplings_needed_at_s: when the default couplings would last have broken a limit.
    """

    def __init__(self, policy: ClusterPolicy, gravity_critical: float, before: BeforeHealing) -> None:
        self.policy = policy
        self.before = before
        self.gate = TrialGate(policy, gravity_critical)
        self.expectations = Expectations(policy)
        self.supply = SupplyBalance(policy)
        self.works_despite_doubt = False
        self.couplings_needed_at_s = -math.inf

    def count(self, tick: Assessed, *, doubted: bool) -> None:
        """Add one tick; nothing is learned from a `doubted` one."""
        assessment = tick.assessment
        if doubted:
            self.gate.doubt(assessment)
            self.expectations.steady.estimates.clear()
            return
        self.gate.count(assessment)
        self.supply.count(assessment, has_alpha=tick.parameters is None or tick.parameters.fit_model)
        kpis = {name: verdict.value for name, verdict in assessment.trusted_kpis.items()}
        self.expectations.count(assessment.environment, tick.parameters, kpis)
        self.gate.is_model_checked |= self.expectations.is_measured
        if assessment.tick % CHECK_TICKS == 0 and self.gate.predicted_violation(replace(tick, parameters=Parameters())):
            self.couplings_needed_at_s = assessment.plant_time_s

    def can_steer(self, situation: Situation, need: Need) -> bool:
        """Whether the model chooses the values for a need."""
        state = situation.state
        # At the edge of a collapse the model is far too pessimistic, but blind steps would undo what it has healed.
        has_steered = self.expectations.environment is not None and state.tuned and state.last_direction == GRAY_BOX
        # Steering does not learn how late a cluster responds. So after harmful values the search takes over.
        has_done_harm = self.before.harmful_values(state, situation.now_s) is not None
        is_only_own = bool(need.kpis) and TUNABLE_KPIS.keys().isdisjoint(need.kpis)
        return bool(self.expectations.has_model or has_steered) and not (has_done_harm or is_only_own)

    @property
    def returns_by_model(self) -> bool:
        """Whether the model says when the usual values suffice; it does not know the owner's KPIs."""
        return self.expectations.has_model and not self.policy.limits.own

    def is_idle(self, situation: Situation) -> bool:
        """Whether a trial that can wait may begin."""
        is_governing = situation.state.phase is Phase.GOVERNING
        return situation.need is None and is_governing and not self.gate.nodes_await_return(situation.assessment)

    def may_prevent(self, situation: Situation) -> bool:
        """Whether a preventive trial may begin."""
        is_healthy = not situation.assessment.unhealthy(trusted=True)
        return self.policy.preventive and is_healthy and self.is_idle(situation)


def modelled_environment(outlook: Outlook) -> Environment | None:
    """The identified environment, if the model predicts one of the unhealthy KPIs."""
    is_modelled = not TUNABLE_KPIS.keys().isdisjoint(outlook.unhealthy)
    return outlook.model if is_modelled and isinstance(outlook.model, Environment) else None
