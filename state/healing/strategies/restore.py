"""Brings back the usual values of the parameters that healing has changed, after these have done harm.

The usual value of a parameter is the one that it had before IACE changed it. A value that somebody else sets, or that
an operator approves, is the usual one from then on.
"""

from collections.abc import Callable

from metrics.parameters import Parameters
from state.healing import Change, HealingPolicy
from state.healing.strategy import Need, Plan, Situation, Strategy
from state.healing.trial import OpenTrial
from state.journal.records import UNDO, DurableState

WORSE = "the system has not done clearly better than before healing"

type RestorableValues = Callable[[DurableState, Parameters], dict[str, float]]


def usual_values(state: DurableState, parameters: Parameters) -> dict[str, float]:
    """The usual value of each parameter that still has the value which healing gave it."""
    return {name: tuned.usual for name, tuned in state.tuned.items() if parameters.get(name) == tuned.healed}


class Undo(Strategy):
    """Restores all usual values at once, after `BeforeHealing` has found the system worse with those of healing."""

    directions = (UNDO,)
    is_optional = True
    rests_on_baseline = False
    is_final = True

    def __init__(self, policy: HealingPolicy, restorable_values: RestorableValues) -> None:
        self._policy = policy
        self._restorable_values = restorable_values

    def propose(self, situation: Situation) -> Plan | None:
        """The way back, while values of healing are suspected."""
        state, _, present, _ = situation
        if state.healing is None or state.healing.suspected is None:
            return None
        usual = self._restorable_values(state, present)
        need = Need(self._policy.limits.broken(situation.assessment))
        return Plan(Change(UNDO, present | usual, WORSE), need) if usual else None

    def is_rollback_worse(self, trial: OpenTrial) -> bool:
        """A rollback would bring the harmful values back."""
        del trial
        return True
