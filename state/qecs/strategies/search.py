"""Lets the search heal a QECS cluster where its model ends."""

from collections.abc import Mapping
from dataclasses import replace

from metrics.cluster_diagnosis import are_phases_unreliable
from metrics.parameters import PARAMETER_BOUNDS, Parameters
from state.governor_inputs import Assessed
from state.healing import Change, HealingPolicy
from state.healing.declarations import Role, Target, Tunable
from state.healing.strategies.search.moves import Permissions
from state.healing.strategies.search.space import SearchSpace
from state.healing.strategies.search.strategy import SearchStrategy
from state.healing.strategy import Outlook, Plan, Situation
from state.journal.records import ALPHA, DurableState
from state.qecs.declarations import SUPPLY_KPI, TUNABLE_KPIS
from state.qecs.knowledge import ClusterKnowledge, modelled_environment

SUPPLY_AIM_SHARE = 0.85
COLLAPSE_VIOLATIONS = (0.4, 0.7)  # before a search, and during one, whose looks add to it
LOCKING_COUPLINGS = {"lambda1": 0.5, "lambda2": 1.0}  # they hold the phases together in most environments
SLOW_WAIT_MAX_S = 600.0  # if α must wait longer, the search has forgotten its look before it can use it


class ClusterSearch(SearchStrategy):
    """The search for a cluster without a model, for the owner's KPIs and parameters, and for an unknown supply."""

    def __init__(self, cluster: ClusterKnowledge) -> None:
        super().__init__(cluster.policy)
        self._cluster = cluster
        self._is_for_supply = False  # ΔH has been outside its limit, and nothing calculates α
        self._is_rescuing = False
        self._may_rescue = True  # once for each problem

    def propose(self, situation: Situation) -> Plan | None:
        """The first step of a trial, unless the model knows all that could help."""
        cluster, need = self._cluster, situation.need
        if need is None:
            if cluster.returns_by_model or not cluster.is_idle(situation):
                return None
            # Bad sensors can hide a lasting drift.
            may_relax = self._may_take_back(situation) and not are_phases_unreliable(situation.assessment)
            return self._plan(situation, may_look=SUPPLY_KPI in situation.assessment.unhealthy(), may_relax=may_relax)
        has_own = cluster.policy.limits.own or not PARAMETER_BOUNDS.keys() >= situation.present.keys()
        if cluster.can_steer(situation, need) and not has_own:
            return None
        return self._plan(situation, may_look=bool(cluster.policy.limits.broken(situation.assessment)), may_relax=False)

    def suggest(self, outlook: Outlook) -> Change | None:
        """The first step of a new search, where the model knows nothing. Stronger couplings help most often."""
        change = super().suggest(outlook) if modelled_environment(outlook) is None else None
        if change is None or outlook.attempts:
            return change
        stronger = self._stronger_couplings(self._policy.with_approval(), outlook.present)
        is_allowed = stronger is not None and outlook.bounds.including(outlook.present).allow(stronger)
        return replace(change, parameters=stronger) if stronger and is_allowed else change

    def count(self, tick: Assessed, kpis: Mapping[str, float]) -> None:
        """Add one tick. Only between trials, ΔH becomes an aim of the search or stops being one."""
        if not self._is_on_trial:
            is_broken = self._is_for_supply or SUPPLY_KPI in tick.assessment.unhealthy()
            self._is_for_supply = is_broken and not self._cluster.supply.is_known
        violation = self._policy.limits.violation({name: kpis[name] for name in TUNABLE_KPIS if name in kpis})
        if kpis and not violation:
            self._is_rescuing, self._may_rescue = False, True
        elif violation > COLLAPSE_VIOLATIONS[self._is_on_trial] and self._may_rescue:
            self._is_rescuing, self._may_rescue = True, False
        super().count(tick, kpis)

    def _permissions(self, situation: Situation, *, may_look: bool, may_relax: bool) -> Permissions:
        """In a collapse the KPIs swing too much for looks, so the couplings rise step by step until the phases lock."""
        permissions = super()._permissions(situation, may_look=may_look, may_relax=may_relax)
        if not (self._is_rescuing and may_look):
            return permissions
        rescue = self._stronger_couplings(self._policy, situation.present)
        self._is_rescuing = rescue is not None
        return permissions._replace(rescue=rescue)

    @staticmethod
    def _stronger_couplings(policy: HealingPolicy, present: Parameters) -> Parameters | None:
        """A step up towards `LOCKING_COUPLINGS`; None if no coupling that may move is below its value there."""
        space, steps = SearchSpace(policy, present), {}
        for axis in policy.movable(present):
            value = present[axis.name]
            if (goal := axis.clamped(LOCKING_COUPLINGS.get(axis.name, value))) > value:
                [steps[axis.name]] = space.approach(axis, value, goal, [1.0])
        return present | steps if steps else None

    def _may_take_back(self, situation: Situation) -> bool:
        """Whether the values are the search's own, or else so old that their model will not return soon."""
        state = situation.state
        changed_s = None if state.healing is None else state.healing.changed_s
        is_old = changed_s is None or situation.now_s - changed_s >= self._policy.backoff_base_s
        return is_old or state.last_direction in self.directions

    def _aims(self) -> list[Target]:
        """ΔH counts once it has left its limit. It seldom gets far from there, so the search aims well inside."""
        slow = self._cluster.policy.limits.slow
        supply = [replace(slow, limit=SUPPLY_AIM_SHARE * slow.limit)] if self._is_for_supply else []
        return [*super()._aims(), *supply]

    def _searched(self, policy: HealingPolicy, present: Parameters) -> list[Tunable]:
        """α has lasting effects, so it needs a reason. ΔH alone is no reason to move the couplings."""
        broken = () if self._search is None else self._search.broken
        axes = [] if broken == (SUPPLY_KPI,) else super()._searched(policy, present)
        if (policy.searches_slow or SUPPLY_KPI in broken) and policy.slow_every_s <= SLOW_WAIT_MAX_S:
            axes += [axis for axis in policy.movable(present) if axis.role is Role.SLOW]
        return axes

    def _usual_values(self, state: DurableState, parameters: Parameters) -> dict[str, float]:
        """α follows the supply instead, where that is known."""
        usual = super()._usual_values(state, parameters)
        return {name: value for name, value in usual.items() if name != ALPHA or not self._cluster.supply.is_known}
