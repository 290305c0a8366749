"""The model predicts over the whole range, and measurements overrule it."""

from dataclasses import replace

import pytest
from steered_stage import BRIEF, CALM, drift, predicted

from metrics.observation import Parameters
from state.healing import Limits
from state.healing.expectations import Expectations
from state.healing.steering import steer

USUAL = Parameters()


def shown(environment, parameters=USUAL, ticks=1, expectations=None, **measured):
    """The expectations after some ticks with the predicted KPIs, except for those that are given."""
    expectations = expectations or Expectations(BRIEF)
    for _ in range(ticks):
        expectations.count(
            environment, parameters, predicted(environment, parameters) | {"delta_entropy": 0.0} | measured
        )
    return expectations


@pytest.mark.parametrize(
    ("environment", "parameters"),
    [
        (drift(0.25), USUAL),
        (replace(CALM, drift=0.08), USUAL),
        (CALM, Parameters(0.02, 0.02)),
        (CALM, Parameters(action_cost_limit=0.001)),
        (replace(CALM, sensing_noise=0.25), Parameters(1.0, 1.0)),
    ],
)
def test_one_step_reaches_a_setting_that_holds_the_limits(environment, parameters):
    """The distance does not matter."""
    assert Limits().violation(predicted(environment, parameters)) > 0.0
    assert Limits().violation(predicted(environment, shown(environment, parameters).best())) == 0.0


def test_the_configured_limits_count():
    """A stricter limit of GAS asks for stronger couplings."""
    strict = Expectations(replace(BRIEF, limits=Limits(gas=0.975)))
    assert (
        predicted(drift(0.1), shown(drift(0.1), expectations=strict).best())["gas"]
        > predicted(drift(0.1), shown(drift(0.1)).best())["gas"]
    )


def test_a_setting_that_has_disappointed_is_left_and_not_chosen_again():
    """The model still prefers it, but it was measured to be worse than the usual values."""
    environment = drift(0.16)
    expectations = shown(environment, ticks=20)
    promised = expectations.best()
    shown(environment, promised, 20, expectations, gas=0.8, action_cost=0.3)
    assert expectations.kpis(promised)["gas"] == pytest.approx(0.8)
    assert expectations.best() == USUAL
    shown(environment, USUAL, 20, expectations)
    assert expectations.penalty(promised) > expectations.penalty(USUAL)
    assert expectations.best() != promised


def test_a_measurement_does_not_count_in_another_environment():
    """The healthy time before a fault says nothing about the usual values after it."""
    expectations = shown(CALM, ticks=20, gas=0.985)
    shown(drift(0.22), expectations=expectations, gas=0.985)
    assert expectations.kpis(USUAL) == pytest.approx(predicted(drift(0.22), USUAL))


def test_a_model_that_predicts_a_collapse_of_a_healthy_cluster_is_refuted():
    """That takes a whole measurement, because the averages lag behind a real fault."""
    healthy = predicted(CALM, USUAL)
    assert shown(drift(0.4), ticks=5, **healthy).has_model
    assert not shown(drift(0.4), ticks=20, **healthy).has_model


def test_a_small_gain_must_last():
    """One noisy estimate moves nothing."""
    expensive = replace(CALM, price=8.0)
    settled = shown(expensive).best()
    noisy = replace(expensive, frequency_spread=0.08**2)
    assert steer(shown(noisy, settled), settled, 0.002, "") is not None
    expectations = Expectations(BRIEF)
    for environment in [*(replace(expensive, load=20.0 + step / 100) for step in range(10)), noisy]:
        shown(environment, settled, expectations=expectations)
    assert steer(expectations, settled, 0.002, "") is None
