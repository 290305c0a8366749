"""Sets the values that had healed a system again, when a limit breaks after a restart has brought the owner's back."""

from state.healing import Change, HealingPolicy
from state.healing.strategy import Plan, Situation, Strategy
from state.journal.records import REAPPLY


class Reapply(Strategy):
    """One step, the whole way. The journal forgets the values once they have been kept, or have not helped."""

    directions = (REAPPLY,)

    def __init__(self, policy: HealingPolicy) -> None:
        self._policy = policy

    def propose(self, situation: Situation) -> Plan | None:
        """The proven values of those parameters that still have the owner's, and that IACE may change unasked."""
        state, _, present, need = situation
        broken = self._policy.limits.broken(situation.assessment)
        if need is None or not broken or state.healing is None or not state.healing.proven:
            return None
        values = {
            name: tuned.healed for name, tuned in state.healing.proven.items() if present.get(name) == tuned.usual
        }
        target = self._policy.confined(present, present | values)
        reason = f"{self._policy.limits.labels(broken)} outside limits, and these values have helped before"
        return None if target == present else Plan(Change(REAPPLY, target, reason), need)
