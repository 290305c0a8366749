"""Which parameters stay: those of a trial by its verdict, and always those of an operator."""

import pytest

from metrics.parameters import Parameters
from state.healing.strategies.restore import usual_values
from state.healing.trial import OpenTrial
from state.healing.verdict import Claim, Support, judge
from state.healing.window import Effect
from state.journal.records import GRAY_BOX, DurableState, Trial, TunedParameter
from state.machine.state_machine import PhaseMachine
from state.qecs.declarations import ClusterPolicy


def window(violation, objective):
    """The figures of a window without noise."""
    return {"ticks": 30.0, "violation": violation, "objective": objective, "violation_se": 0.0, "objective_se": 0.0}


@pytest.mark.parametrize(
    ("violation", "model_agrees", "is_kept"),
    [(0.5, True, False), (0.5, False, False), (0.0, False, False), (0.0, True, True)],
)
def test_a_worse_trial_with_broken_limits_is_rolled_back_whatever_the_model_says(violation, model_agrees, is_kept):
    """The model may only excuse a higher cost."""
    trial = OpenTrial(Trial(1, "trial-1", {"lambda1": 1.0}, {"lambda1": 2.0}, GRAY_BOX, {}, 0.0))
    claim = Claim(support=Support.EXPECTED if model_agrees else Support.NONE)
    verdict = judge(ClusterPolicy(), trial, claim, window(0.0, 1.0), window(violation, 2.0))
    assert (verdict.comparison.effect, verdict.is_kept) == (Effect.WORSE, is_kept)


def test_a_parameter_that_an_operator_has_changed_has_no_usual_value_to_return_to():
    """The other healed parameter keeps its own."""
    usual = Parameters()
    healed = usual | {"lambda1": 1.5 * usual.lambda1, "lambda2": 1.5 * usual.lambda2}
    state = DurableState(PhaseMachine(daemon=True))
    for name in ("lambda1", "lambda2"):
        state.tuned[name] = TunedParameter(getattr(usual, name), getattr(healed, name))
    assert usual_values(state, healed | {"lambda1": 1.2 * usual.lambda1}) == {"lambda2": usual.lambda2}
