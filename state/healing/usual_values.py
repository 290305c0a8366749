"""Decides when parameters that healing has changed go back to their usual values.

The usual value of a parameter is the one that it had before IACE changed it. A value that somebody else sets, or that
an operator approves, is the usual one from then on. The way back is a trial like any other.
"""

import math

from metrics.parameters import Parameters
from state.healing import Change, HealingPolicy
from state.healing.expectations import Expectations
from state.healing.small_steps import axes, step_towards
from state.journal.records import ALPHA, RETURN, DurableState

QUIET_S = 60.0  # for which the model must expect the usual values to hold the margins


def usual_values(state: DurableState, parameters: Parameters) -> dict[str, float]:
    """The usual value of each parameter that still has the value which healing gave it."""
    return {name: tuned.usual for name, tuned in state.tuned.items() if parameters.get(name) == tuned.healed}


class ReturnWatch:
    """Follows whether the cause of a healing is gone; volatile.

    With a model, the cause is gone once the usual values would hold the margins. Without one only a trial can tell, so
    it waits for longer, and takes a single small step. Each further return waits as long as healing does after it has
    given up, so that a cause that comes and goes does not break the limits every time.
    """

    def __init__(self, policy: HealingPolicy) -> None:
        self._policy = policy
        self._quiet_since_s: float | None = None
        self._returns = 0  # in a row, each soon after the one before
        self._returned_at_s = -math.inf

    def interrupt(self) -> None:
        """Start the wait again, because the parameters are needed or the evidence is doubted."""
        self._quiet_since_s = None

    def note_return(self, now_s: float) -> None:
        """Note that a return has begun."""
        self._returns = self._recent_returns(now_s) + 1
        self._returned_at_s = now_s

    def next_change(
        self,
        state: DurableState,
        expectations: Expectations,
        parameters: Parameters,
        now_s: float,
        *,
        with_alpha: bool = False,
    ) -> Change | None:
        """Count a tick in which no KPI needs a trial; returns the way back once it is due.

        α has its own way back in `supply.py`. Where that cannot work, `with_alpha` returns it after the others.
        """
        restorable = usual_values(state, self._policy.unobserved(parameters))
        usual = {name: value for name, value in restorable.items() if name != ALPHA}
        has_model = expectations.has_model and not self._policy.limits.own  # the model does not know the owner's KPIs
        if with_alpha and not (usual or has_model):
            usual = restorable
        target = parameters | usual
        if not usual or (has_model and self._is_worse(expectations, target, parameters)):
            self.interrupt()
            return None
        if self._quiet_since_s is None:
            self._quiet_since_s = now_s
        backoffs = self._recent_returns(now_s) + (not has_model)
        if now_s - self._quiet_since_s < (self._policy.backoff_s(backoffs) if backoffs else QUIET_S):
            return None
        if has_model:
            return Change(RETURN, target, "the cause is gone")
        searched = [parameter.name for parameter in axes(self._policy, parameters)]
        step = target | step_towards(self._policy, parameters, target).only(searched)
        return Change(RETURN, step, "a step towards the usual values")

    def _is_worse(self, expectations: Expectations, usual: Parameters, present: Parameters) -> bool:
        """Whether the usual values would miss the margins by more than the present ones do."""
        missed = self._policy.limits.with_margins.violation
        return bool(missed(expectations.kpis(usual)) - missed(expectations.kpis(present)) > self._policy.min_effect)

    def _recent_returns(self, now_s: float) -> int:
        return self._returns if now_s - self._returned_at_s < 2.0 * self._policy.backoff_max_s else 0
