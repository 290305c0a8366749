"""Lets the search heal a QECS cluster where its model ends."""

from metrics.parameters import PARAMETER_BOUNDS
from state.healing import Change
from state.healing.strategies.search.search import Search
from state.healing.strategies.search.strategy import SearchStrategy
from state.healing.strategy import Need, Outlook, Plan, Situation
from state.qecs.declarations import SUPPLY_KPI
from state.qecs.knowledge import ClusterKnowledge, modelled_environment


class ClusterSearch(SearchStrategy):
    """The search for a cluster without a model, for the owner's KPIs and parameters, and for an unknown supply."""

    def __init__(self, cluster: ClusterKnowledge, search: Search) -> None:
        super().__init__(cluster.policy, search, cluster.before)
        self._cluster = cluster

    def propose(self, situation: Situation) -> Plan | None:
        """The first step for the broken limits, unless the model knows all that could help."""
        cluster, need = self._cluster, situation.need
        is_for_supply = SUPPLY_KPI in situation.assessment.unhealthy() and not cluster.supply.is_known
        if need is None:
            if not is_for_supply or cluster.expectations.has_model:
                return None
            return Plan(self._first_step(situation, [SUPPLY_KPI]), Need((SUPPLY_KPI,)))
        has_own = cluster.policy.limits.own or not PARAMETER_BOUNDS.keys() >= situation.present.keys()
        if cluster.can_steer(situation, need) and not has_own:
            return None
        broken = cluster.policy.limits.broken(situation.assessment)
        change = self._first_step(situation, (*broken, SUPPLY_KPI) if broken and is_for_supply else broken)
        return None if change is None else Plan(change, need)

    def suggest(self, outlook: Outlook) -> Change | None:
        """The first step of a new search, where the model knows nothing."""
        return super().suggest(outlook) if modelled_environment(outlook) is None else None
