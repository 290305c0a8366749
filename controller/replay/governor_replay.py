"""Runs the real governor over a past, for backtests and saved incidents.

Every action succeeds at once, and the past does not react: a replay shows what a policy would have decided.
"""

from collections.abc import Callable

from state.action import Action, Reply
from state.exit_codes import CheckResult, CheckStatus, PhaseResult
from state.governor import Governor
from state.governor_inputs import Decision, PhaseEnded, Replied, Stimulus
from state.machine.event import BEFORE_GOVERNING

_PASSED = (CheckResult("past", CheckStatus.PASSED, "a replay needs no checks"),)


def applied(action: Action, now_s: float) -> Replied:
    """The reply that an action has succeeded."""
    return Replied(action.key, Reply.APPLIED, "", now_s)


class GovernorReplay:
    """Passes the stimuli of a past to a governor, and confirms its actions.

    Args:
        governor: decides; the first stimulus must start it.
        on_decision: gets every decision, including those that follow the confirmation of an action.
        carry_out: simulates an action at a plant time, and returns the reply.
    """

    def __init__(
        self,
        governor: Governor,
        on_decision: Callable[[Decision], None],
        carry_out: Callable[[Action, float], Replied] = applied,
    ) -> None:
        self._governor = governor
        self._on_decision = on_decision
        self._carry_out = carry_out

    def step(self, stimulus: Stimulus, now_s: float, unix_time_s: float | None) -> None:
        """Decide at plant time `now_s`; guards see `unix_time_s`, which is None if the past has no dates."""
        decision = self._governor.step(stimulus, now_s, unix_time_s)
        self._on_decision(decision)
        for action in decision.actions:
            self.step(self._carry_out(action, now_s), now_s, unix_time_s)

    def pass_checks(self, now_s: float, unix_time_s: float | None) -> None:
        """Let the phases before GOVERNING pass, unless they have passed."""
        while (phase := self._governor.state.phase) in BEFORE_GOVERNING:
            self.step(PhaseEnded(PhaseResult(phase, _PASSED)), now_s, unix_time_s)
