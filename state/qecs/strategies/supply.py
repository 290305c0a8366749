"""Offers the steps of α that `state/qecs/supply.py` calculates as strategies."""

from state.healing import Change
from state.healing.strategies.restore import usual_values
from state.healing.strategy import Need, Plan, Situation, Strategy
from state.healing.trial import OpenTrial
from state.healing.verdict import Claim, Support
from state.journal.records import ALPHA, DurableState
from state.qecs.declarations import COST_KPI, SUPPLY_KPI, TUNABLE_KPIS
from state.qecs.knowledge import ClusterKnowledge


def supply_need(situation: Situation) -> Need:
    """Why a trial for the supply is needed."""
    is_breached = SUPPLY_KPI in situation.assessment.unhealthy()
    return Need(breached=(SUPPLY_KPI,)) if is_breached else Need(heading=(SUPPLY_KPI,))


def with_relief(cluster: ClusterKnowledge, situation: Situation, need: Need, change: Change | None) -> Change | None:
    """`change`, with a higher α if the cost is too high because the nodes lack money."""
    # Nodes also shed the backlog of a fault that has just been healed, and need no money for that.
    has_settled = cluster.expectations.is_measured or cluster.expectations.environment is None
    if has_settled and COST_KPI in need.breached and situation.present.fit_model:
        return cluster.supply.relieve(situation.present, change, situation.assessment)
    return change


class SupplySteering(Strategy):
    """Gives money to nodes that lack it, and stops a supply that runs away."""

    directions = (ALPHA,)
    is_optional = True

    def __init__(self, cluster: ClusterKnowledge) -> None:
        self._cluster = cluster

    def propose(self, situation: Situation) -> Plan | None:
        """The next step of α."""
        state, _, present, need = situation
        supply = self._cluster.supply
        usual_alpha = usual_values(state, present).get(ALPHA)
        if need is None:
            change = supply.stabilise(present, usual_alpha)
            return None if change is None else Plan(change, supply_need(situation))
        if (change := with_relief(self._cluster, situation, need, None)) is not None:
            return Plan(change, need)
        # In a lasting overload the KPIs stay bad, and an α that was raised for them would inflate the supply.
        change = supply.end_relief(present, usual_alpha, situation.assessment) if present.fit_model else None
        return None if change is None else Plan(change, Need(heading=(SUPPLY_KPI,)))

    def may_breach(self, kpi: str) -> bool:
        """The model weighs its own KPIs against each other, but does not know the owner's."""
        return kpi in TUNABLE_KPIS

    def is_rollback_worse(self, trial: OpenTrial) -> bool:
        """α follows from the burn, whatever the other KPIs do."""
        return trial.journaled.applied

    def claim(self, trial: OpenTrial, state: DurableState) -> Claim:
        """A calculated step stays."""
        del trial, state
        return Claim(support=Support.EXPECTED, moves_slow=True, kept_for="the effect of α takes minutes to show")


class SupplyRestoring(SupplySteering):
    """Brings the supply of a healthy cluster back to its start."""

    def propose(self, situation: Situation) -> Plan | None:
        """The next step of α, once it is due."""
        cluster = self._cluster
        is_due = situation.state.slow_parameter_age_s(situation.now_s) >= cluster.policy.slow_every_s
        change = cluster.supply.next_alpha(situation.present) if is_due and cluster.may_prevent(situation) else None
        return None if change is None else Plan(change, Need())
