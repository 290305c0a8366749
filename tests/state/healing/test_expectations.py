"""The model predicts over the whole range, and measurements overrule it."""

from dataclasses import replace

import pytest
from steered_stage import BRIEF, CALM, drift, predicted

from metrics.parameters import Parameters
from state.qecs.declarations import ClusterLimits
from state.qecs.expectations import Expectations
from state.qecs.strategies.steering import steer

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
    assert ClusterLimits().violation(predicted(environment, parameters)) > 0.0
    assert ClusterLimits().violation(predicted(environment, shown(environment, parameters).best())) == 0.0


def test_the_configured_limits_count():
    """A stricter limit of GAS asks for stronger couplings."""
    strict = Expectations(replace(BRIEF, limits=ClusterLimits(gas=0.975)))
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
    """One noisy estimate moves nothing, and the same environment does once it has lasted."""
    expensive = replace(CALM, price=8.0)
    settled = shown(expensive).best()
    noisy = replace(expensive, frequency_spread=0.08**2)
    expectations = shown(expensive, settled, 50)
    assert steer(shown(noisy, settled, 1, expectations), settled, 0.002, "") is None
    assert steer(shown(noisy, settled, 240, expectations), settled, 0.002, "") is not None


def test_the_smallest_gain_is_taken_if_it_ends_a_violation():
    """A KPI does not stay just outside its limit."""
    expectations = shown(drift(0.1), ticks=20, gas=0.9495)
    assert expectations.holds(steer(expectations, USUAL, 1.0, "").parameters)


def test_a_cluster_that_does_better_than_predicted_is_not_sold_dearer_couplings():
    """The model alone would raise I_lim, but what it wants to save is not wasted."""
    environment = replace(CALM, nodes=10, clusters=3, price=7.0, cluster_spread=0.04**2)
    assert shown(environment).best().action_cost_limit > USUAL.action_cost_limit
    for ticks in (1, 60):
        expectations = shown(environment, ticks=ticks, coherence=0.94, gas=0.97, action_cost=0.065)
        assert steer(expectations, USUAL, 0.0, "") is None


@pytest.mark.parametrize(("ticks", "is_calm"), [(10, True), (45, False)])
def test_a_brief_excursion_is_no_fault(ticks, is_calm):
    """One that lasts is, although the model does not explain it."""
    assert shown(CALM, USUAL, ticks, shown(CALM, ticks=60), action_cost=0.06).is_calm is is_calm


def test_estimates_are_averaged_until_the_environment_changes():
    """A real change counts in full at once."""
    expectations = shown(replace(CALM, drift=0.01), expectations=shown(CALM, ticks=45))
    assert expectations.environment.drift == pytest.approx(0.001, rel=0.2)
    assert shown(replace(CALM, drift=0.05), expectations=expectations).environment.drift == 0.05


def test_the_noise_of_the_couplings_is_remembered_while_they_are_weak():
    """Later estimates blame the nodes for it, which would make stronger couplings look harmless."""
    weak = Parameters(0.1, 0.25)
    expectations = shown(replace(CALM, sensing_noise=1.04), weak, 50)
    shown(replace(CALM, phase_noise=CALM.phase_noise + 0.1**2 + 0.15**2), weak, 240, expectations)
    assert expectations.environment.sensing_noise == pytest.approx(1.04)
