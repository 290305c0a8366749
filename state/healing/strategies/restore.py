"""Brings back the usual values of the parameters that healing has changed: once they suffice, or after harm.

The usual value of a parameter is the one that it had before IACE changed it. A value that somebody else sets, or that
an operator approves, is the usual one from then on.
"""

import math
from collections.abc import Callable

from metrics.parameters import Parameters
from state.healing import Change, HealingPolicy
from state.healing.declarations import Role
from state.healing.measurement import Measurements
from state.healing.strategies.search.small_steps import axes, step_towards
from state.healing.strategy import Need, Plan, Situation, Step, Strategy
from state.healing.trial import OpenTrial
from state.healing.verdict import STILL_NEEDED, Aim, Claim
from state.journal.records import RETURN, UNDO, DurableState
from state.machine.event import Event, EventKind, Phase

ABORT_TICKS = 3  # outside a limit, that end a return without a model, so that it seldom raises an alert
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


class Return(Strategy):
    """Tests whether the cause of a healing is gone; volatile.

    Only a trial can tell that, so it waits for long, and takes a single small step. Each further return waits as long
    as healing does after it has given up, so that a cause that comes and goes does not break the limits every time.
    """

    directions = (RETURN,)
    is_optional = True

    def __init__(self, policy: HealingPolicy, measurements: Measurements) -> None:
        self._policy = policy
        self._measurements = measurements
        self._quiet_since_s: float | None = None
        self._returns = 0  # in a row, each soon after the one before
        self._returned_at_s = -math.inf

    def interrupt(self) -> None:
        """Start the wait again, because the parameters are needed or the evidence is doubted."""
        self._quiet_since_s = None

    def propose(self, situation: Situation) -> Plan | None:
        """Count a tick in which no KPI needs a trial; returns the way back once it is due."""
        if situation.need is not None or situation.state.phase is not Phase.GOVERNING:
            return None
        change = self._next_change(situation)
        return None if change is None else Plan(change, Need())

    def next_step(self, trial: OpenTrial, situation: Situation) -> Step | None:
        """A rollback as soon as a limit breaks."""
        del trial, situation
        violations = self._measurements.recent.latest("violation", ABORT_TICKS)
        return Step(None, STILL_NEEDED) if min(violations, default=0.0) > 0.0 else None

    def claim(self, trial: OpenTrial, state: DurableState) -> Claim:
        """The usual values may cost more than tuned ones, as long as the limits hold."""
        del state
        slow = self._policy.names(Role.SLOW)
        return Claim(Aim.RETURN, moves_slow=trial.previous.only(slow) != trial.proposed.only(slow))

    def note(self, event: Event, state: DurableState) -> None:
        """Start the wait again after each step, and count the returns."""
        if event.kind is not EventKind.TRIAL_APPLIED:
            return
        self.interrupt()
        if state.trial is not None and state.trial.direction == RETURN:
            self._returns = self._recent_returns(event.at_s) + 1
            self._returned_at_s = event.at_s

    def _next_change(self, situation: Situation, *, with_slow: bool = True) -> Change | None:
        """One step towards the usual values. The slow parameters return last, or never without `with_slow`."""
        present = situation.present
        restorable = usual_values(situation.state, self._policy.unobserved(present))
        usual = self._without_slow(restorable) or (restorable if with_slow else {})
        if not usual:
            self.interrupt()
            return None
        if self._quiet_s(situation.now_s) < self._policy.backoff_s(self._recent_returns(situation.now_s) + 1):
            return None
        target = present | usual
        searched = [parameter.name for parameter in axes(self._policy, present)]
        step = target | step_towards(self._policy, present, target).only(searched)
        return Change(RETURN, step, "a step towards the usual values")

    def _without_slow(self, values: dict[str, float]) -> dict[str, float]:
        slow = self._policy.names(Role.SLOW)
        return {name: value for name, value in values.items() if name not in slow}

    def _quiet_s(self, now_s: float) -> float:
        """Count a quiet tick, and return for how long they have lasted."""
        if self._quiet_since_s is None:
            self._quiet_since_s = now_s
        return now_s - self._quiet_since_s

    def _recent_returns(self, now_s: float) -> int:
        return self._returns if now_s - self._returned_at_s < 2.0 * self._policy.backoff_max_s else 0
