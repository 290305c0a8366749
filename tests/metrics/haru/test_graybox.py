"""The gray-box model: its predictions, the identified environment, and the rating of a setting."""

from dataclasses import replace

import numpy as np
import pytest
from observed_plant import Plant

from metrics.haru.environment import EnvironmentIdentifier
from metrics.haru.plant_model import Environment, limited_gains, predict
from metrics.haru.tuning import balancing_alpha, outlook, trust_after
from metrics.parameters import Parameters
from qecs.dynamics import limited_gains as plant_gains
from qecs.environment import Environment as PlantEnvironment
from qecs.parameters import Parameters as PlantParameters

HEALTHY_1000 = Environment(nodes=1000, clusters=32, cluster_spread=0.0002 + 0.0023 / 31)
DETUNED = Environment(frequency_spread=0.0225)


def identified(plant, ticks, identifier=None):
    identifier = identifier or EnvironmentIdentifier()
    for _ in range(ticks):
        identifier.update(plant.observe())
    return identifier


@pytest.mark.parametrize(("lambda1", "lambda2", "kappa"), [(0.3, 0.35, 1.0), (1.0, 1.0, 2.5), (0.01, 0.01, 4.0)])
def test_gains_are_those_of_the_plant(lambda1, lambda2, kappa):
    """Couplings and effort, including the limiter, equal the plant's own."""
    parameters = PlantParameters(lambda1=lambda1, lambda2=lambda2)
    expected = plant_gains(parameters, PlantEnvironment(kappa=kappa), load_per_node=20.0)
    gains = limited_gains(Environment(price=kappa), Parameters(lambda1=lambda1, lambda2=lambda2))
    assert (float(gains.k1), float(gains.k2), float(gains.effort)) == pytest.approx(
        (expected.k1, expected.k2, expected.effort)
    )


def test_the_price_stays_known_when_the_limit_of_effort_is_raised():
    """The average effort still contains throttled ticks, which must not pass for a lower price."""
    plant = Plant(10, 0, action_cost_limit=0.006)
    identifier = identified(plant, 80)
    plant.cluster.apply(PlantParameters())
    prices = [identified(plant, 5, identifier).environment().price for _ in range(5)]
    assert prices == pytest.approx([1.0] * 5, rel=0.1)


def test_nodes_without_money_shed():
    """Load that nodes could carry with what they began with is shed where they hold too little, as in the plant."""
    busy = replace(Environment(), load=30.0, load_spread=0.0)
    costs = [
        float(predict(replace(busy, balance=balance), Parameters()).action_cost) for balance in (5e5, 4.5e5, 4e5, 3e5)
    ]
    assert costs == sorted(costs)
    assert costs[0] < 0.05
    assert costs[-1] > (30.0 - 21.0) / 21.0  # 300 thousand tokens allow 21 attempts a second


def test_healthy_values_are_those_of_the_specification():
    """At N = 1000 the model predicts the values of the reference cluster: GAS .970, C .963, I_eff .0215."""
    prediction = predict(HEALTHY_1000, Parameters())
    assert float(prediction.gas) == pytest.approx(0.9703, abs=0.001)
    assert float(prediction.coherence) == pytest.approx(0.963, abs=0.003)
    assert float(prediction.action_cost) == pytest.approx(0.0215, abs=0.0015)


def test_model_agrees_with_the_plant_at_other_couplings():
    """In a drifted environment and under stronger couplings, the model is within .003 of the plant's C and GAS."""
    plant = Plant(1000, 3, lambda1=0.45, lambda2=0.7)
    plant.drift(omega=0.15)
    for _ in range(100):
        plant.cluster.step()
    measured = plant.mean_kpis(150)
    spread = (0.05**2 + 0.15**2) * 0.92
    prediction = predict(replace(HEALTHY_1000, frequency_spread=spread), Parameters(lambda1=0.45, lambda2=0.7))
    assert float(prediction.gas) == pytest.approx(measured["gas"], abs=0.003)
    assert float(prediction.coherence) == pytest.approx(measured["coherence"], abs=0.003)
    assert float(prediction.action_cost) == pytest.approx(measured["action_cost"], abs=0.003)


def test_uneven_loads_shed_first():
    """A demand that all together can serve is shed where some are offered more than others; less so in better phase."""
    even = replace(Environment(), load=30.0, load_spread=0.0)
    uneven = replace(even, load_spread=0.15**2)
    assert float(predict(even, Parameters()).action_cost) < 0.025
    cost = float(predict(uneven, Parameters()).action_cost)
    assert cost == pytest.approx(0.04, abs=0.015)
    assert float(predict(uneven, Parameters(lambda1=0.3, lambda2=0.6)).action_cost) < cost


def test_the_spread_of_loads_is_identified():
    """Arrivals that differ between nodes by more than chance are detected, and chance alone is not."""
    plant = Plant(50, seed=3)
    environment = identified(plant, 200).environment()
    loads = np.mean([plant.observe().signals.arrivals for _ in range(100)], axis=0)
    truth = (loads.std() / loads.mean()) ** 2
    assert environment.load_spread == pytest.approx(truth, rel=0.5)


def test_lost_lock_is_a_number_not_an_error():
    """Couplings far too weak for the drift give a high cost, without warnings or NaN."""
    prediction = predict(Environment(drift=1.0, frequency_spread=1.0), Parameters(lambda1=0.01, lambda2=0.01))
    assert np.isfinite([prediction.coherence, prediction.gas, prediction.action_cost]).all()
    assert prediction.action_cost > 1.0


@pytest.fixture(scope="module")
def healthy_1000():
    return identified(Plant(1000, 5), 120)


def test_identifies_the_healthy_environment(healthy_1000):
    """Noise, spreads, load and price of a healthy plant of 1000 nodes come out as they were put in."""
    environment = healthy_1000.environment()
    assert (environment.nodes, environment.clusters) == (1000, 32)
    assert environment.phase_noise + 0.134 * environment.sensing_noise == pytest.approx(0.0324 + 0.134 * 0.04, rel=0.08)
    assert environment.frequency_spread == pytest.approx(0.0023, abs=0.0008)
    assert environment.cluster_noise == pytest.approx(0.0009, abs=0.0004)
    assert environment.drift == pytest.approx(0.0, abs=0.012)
    assert environment.load == pytest.approx(20.0, abs=0.3)
    assert environment.price == pytest.approx(1.0, abs=0.001)
    assert abs(environment.bias.gas) < 0.004


def test_prediction_from_what_was_identified_meets_the_kpis(healthy_1000):
    """Identified environment and model together say what the plant's KPIs are."""
    prediction = predict(healthy_1000.environment(), Parameters())
    assert float(prediction.gas) == pytest.approx(0.970, abs=0.003)
    assert float(prediction.action_cost) == pytest.approx(0.0215, abs=0.002)


@pytest.mark.parametrize(
    ("channel", "to", "field", "expected", "tolerance"),
    [
        ("omega", 0.15, "frequency_spread", 0.0225, 0.007),
        ("w0", 0.06, "drift", 0.06, 0.015),
        ("kappa", 2.0, "price", 2.0, 0.15),
        ("demand", 1.3, "load", 26.0, 0.8),
    ],
)
def test_identifies_a_step_within_40_ticks(channel, to, field, expected, tolerance):
    """Forty ticks after a step of one channel its value is known, and the others are not blamed."""
    plant = Plant(200, 11)
    identifier = identified(plant, 60)
    plant.drift(**{channel: to})
    environment = identified(plant, 40, identifier).environment()
    assert getattr(environment, field) == pytest.approx(expected, abs=tolerance)
    assert environment.phase_noise == pytest.approx(0.0324, abs=0.008)


def test_noise_of_the_coupling_is_told_apart_by_changing_the_coupling():
    """After σm rises, a change of λ shows how much of the noise comes with the coupling."""
    plant = Plant(200, 4, lambda1=0.6, lambda2=0.6)
    identifier = identified(plant, 60)
    plant.drift(sigma_m=0.5)
    identified(plant, 30, identifier)
    plant.cluster.apply(PlantParameters(lambda1=0.2, lambda2=0.3))
    environment = identified(plant, 30, identifier).environment()
    assert environment.sensing_noise == pytest.approx(0.25, abs=0.06)
    assert environment.phase_noise == pytest.approx(0.0324, abs=0.01)


def test_missing_phases_and_isolated_nodes_teach_nothing():
    """Nodes without a phase, and isolated ones with absurd phases, do not affect the identification."""
    plant, identifier = Plant(200, 6), EnvironmentIdentifier()
    for node in plant.cluster.node_ids[:3]:
        plant.cluster.isolate(node)
    for _ in range(80):
        observation = plant.observe()
        phase = observation.signals.phase.copy()
        phase[:3] = 2.5
        phase[10:15] = np.nan
        identifier.update(replace(observation, signals=replace(observation.signals, phase=phase)))
    environment = identifier.environment()
    assert environment.nodes == 192
    assert environment.frequency_spread < 0.006
    assert environment.phase_noise == pytest.approx(0.0324, abs=0.008)


def test_nothing_is_told_without_evidence():
    """Before enough ticks, without nodes, after a gap or a topology of other nodes, there is no environment."""
    plant = Plant(50, 1)
    identifier = identified(plant, 15)
    assert identifier.environment() is None
    identifier.update(plant.observe())
    assert identifier.environment() is not None
    identifier.update(Plant(40, 1).observe())
    assert identifier.environment() is None


def test_ticks_after_a_gap_and_repeated_ticks_are_no_evidence():
    """Only two successive ticks show how phases moved."""
    plant, identifier = Plant(50, 2), EnvironmentIdentifier()
    for _ in range(30):
        observation = plant.observe()
        identifier.update(observation)
        identifier.update(observation)
        plant.observe()
    assert identifier.environment() is None


def test_a_setting_is_rated_by_its_cost_and_the_missed_limits():
    """The default couplings meet the limits of a healthy plant; a detuned one needs stronger couplings."""
    healthy = outlook(HEALTHY_1000, Parameters())
    assert (healthy.shortfall, healthy.objective) == (0.0, healthy.action_cost)
    detuned = outlook(DETUNED, Parameters())
    assert detuned.shortfall > 0.0
    assert outlook(DETUNED, Parameters(lambda1=0.5, lambda2=0.6)).objective < detuned.objective


def test_trust_halves_and_recovers():
    """Failed trials halve the trust down to a floor, kept ones restore it."""
    assert trust_after(1.0, kept=False) == 0.5
    assert trust_after(0.125, kept=False) == 0.125
    assert trust_after(0.5, kept=True) == 1.0
    assert trust_after(1.0, kept=True) == 1.0


@pytest.mark.parametrize(
    ("supply", "coherence", "expected"),
    [
        # 5000 tokens against .0103 · 25e6 · ln(.962/.932)/φ = 5044 tokens for each unit of α.
        (25e6, 0.962, 0.991),
        (24e6, 0.962, 1.070),
        (25e6, 0.93, 2.0),
        (25e6, 0.9321, 2.0),
    ],
)
def test_alpha_balances_the_burn(supply, coherence, expected):
    """α mints what is burned, a little more where supply is short, and no coherence above target means all it can."""
    alpha = balancing_alpha(burn=5000.0, supply=supply, supply_genesis=25e6, coherence=coherence, gas_target=0.932)
    assert alpha == pytest.approx(expected, abs=0.002)


def test_identifies_the_price_while_effort_is_at_its_limit():
    """The coupling that the plant's limiter withholds is taken neither for a low price nor for spread frequencies."""
    plant = Plant(50, 3, action_cost_limit=0.012)
    plant.drift(kappa=2.0)
    environment = identified(plant, 100).environment()
    assert environment.price == pytest.approx(2.0, abs=0.1)
    assert environment.frequency_spread < 0.005
