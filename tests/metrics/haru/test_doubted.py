"""Doubtful evidence: HARU learns nothing from it, undoes what it learned just before, and continues after it."""

from dataclasses import replace

import numpy as np
import pytest
from observed_plant import Plant

from metrics.haru.autoregression import KpiAhead
from metrics.haru.environment import EnvironmentIdentifier
from metrics.haru.plant_model import Bias, Environment, contradiction
from metrics.kpi import CATALOGUE
from metrics.parameters import Parameters

LATE_TICKS = 5  # by which a doubt follows the false evidence
SEEN = {"coherence": 0.96, "gas": 0.975, "action_cost": 0.023}


def false(observation, tick):
    """The same tick with phases that are noise, and KPIs as they follow from them."""
    phase = observation.signals.phase + np.random.default_rng(tick).normal(0.0, 1.5, observation.signals.phase.shape)
    kpis = {**observation.kpis, "coherence": 0.4, "gas": 0.5}
    return replace(observation, kpis=kpis, signals=replace(observation.signals, phase=phase))


def after_a_wave(learner, ticks, *, healthy_ticks=100):
    """The learner after a healthy plant's ticks and then false ones, detected with a delay; and the plant."""
    plant = Plant(50, 8)
    for _ in range(healthy_ticks):
        learner.update(plant.observe())
    for tick in range(ticks):
        learner.update(replace(false(plant.observe(), tick), doubted=tick >= LATE_TICKS))
    return plant


def test_a_wave_leaves_the_environment_as_it_was():
    """After 60 false ticks, the first of them not doubted yet, the model says of the present what is true."""
    identifier = EnvironmentIdentifier()
    plant = after_a_wave(identifier, 60)
    assert contradiction(identifier.environment(), Parameters(), SEEN) is None
    assert identifier.environment().phase_noise == pytest.approx(0.0324, abs=0.008)
    for _ in range(20):
        identifier.update(plant.observe())
        environment = identifier.environment()
        assert contradiction(environment, Parameters(), SEEN) is None
        assert (environment.price, environment.load) == (pytest.approx(1.0, abs=0.1), pytest.approx(20.0, abs=1.0))


def test_nothing_changes_while_evidence_is_doubted():
    """From the first doubtful tick to the last the environment does not change."""
    identifier = EnvironmentIdentifier()
    plant = after_a_wave(identifier, LATE_TICKS + 1)
    environment_before = identifier.environment()
    for tick in range(30):
        identifier.update(replace(false(plant.observe(), tick), doubted=True))
        assert identifier.environment() == environment_before


def test_waves_that_follow_each_other_teach_nothing_either():
    """A second wave ten ticks after the first begins from what was known before both."""
    identifier = EnvironmentIdentifier()
    plant = after_a_wave(identifier, 40)
    for _ in range(10):
        identifier.update(plant.observe())
    for tick in range(40):
        identifier.update(replace(false(plant.observe(), tick), doubted=tick >= LATE_TICKS))
    assert contradiction(identifier.environment(), Parameters(), SEEN) is None


def test_a_true_change_is_learned_after_a_doubt_and_in_spite_of_rare_ones():
    """A drift that begins within a doubt is known 60 ticks after it, though every fortieth tick is doubted."""
    identifier = EnvironmentIdentifier()
    plant = after_a_wave(identifier, 20)
    plant.drift(omega=0.15)
    for tick in range(1, 61):
        identifier.update(replace(plant.observe(), doubted=tick == 1))
    assert identifier.environment().frequency_spread == pytest.approx(0.0225, abs=0.01)
    for tick in range(200):
        identifier.update(replace(plant.observe(), doubted=tick % 40 == 0))
    assert identifier.environment().frequency_spread == pytest.approx(0.0225, abs=0.01)


def test_evidence_that_is_false_from_the_start_is_all_forgotten():
    """Where nothing older is known than the false ticks, nothing is known."""
    identifier = EnvironmentIdentifier()
    after_a_wave(identifier, 60, healthy_ticks=1)
    assert identifier.environment() is None


def test_forecasts_pause_and_go_on_from_the_level_before():
    """No forecast is made of doubted KPIs, nor of averages that still hold them; then it is that of a healthy plant."""
    ahead = KpiAhead(CATALOGUE)
    plant = after_a_wave(ahead, 60, healthy_ticks=200)
    forecasts = [ahead.update(plant.observe()) for _ in range(60)]
    assert forecasts[0] == {}
    assert forecasts[-1]["coherence"].mean == pytest.approx(0.96, abs=0.02)
    assert forecasts[-1]["coherence"].high - forecasts[-1]["coherence"].low < 0.1


@pytest.mark.parametrize(
    ("environment", "observed", "kpi"),
    [
        (Environment(), SEEN, None),
        (Environment(), {**SEEN, "coherence": 0.90}, None),  # a step of the environment shows late in the averages
        (Environment(), {**SEEN, "coherence": 0.80}, "coherence"),
        (Environment(), {**SEEN, "action_cost": 1.0}, None),  # a backlog is worked off
        (Environment(), {"coherence": float("nan")}, None),
        (Environment(phase_noise=1.0), SEEN, "coherence"),
        (Environment(price=4.0), SEEN, "action_cost"),
        (Environment(phase_noise=0.15), SEEN, "coherence"),
        (Environment(phase_noise=0.15, bias=Bias(coherence=0.03, gas=0.03)), SEEN, "coherence"),
    ],
)
def test_what_contradicts_the_model(environment, observed, kpi):
    """A plant better than predicted is a contradiction soon, a worse one later; the bias excuses nothing."""
    result = contradiction(environment, Parameters(), observed)
    assert (None if result is None else result.kpi) == kpi
