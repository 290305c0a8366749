"""A KPI that drifts towards its limit gets a forecast, and no other does."""

import math

import numpy as np
import pytest

from metrics.kpi import CATALOGUE, Persistence
from metrics.limit_forecast import LimitForecast, LimitForecaster
from metrics.observation import Observation
from metrics.parameters import Parameters
from testbed.cluster import kpi_series
from testbed.cluster.forecast_scores import follow

CALM = [0.975] * 300


def forecasts(values, kpi="gas", noise=0.001, tick_s=1.0, fields=lambda _tick: {}):
    """The forecast at each tick, or None."""
    forecaster = LimitForecaster({kpi: CATALOGUE[kpi]})
    persistence = Persistence(CATALOGUE[kpi], 30)
    results = []
    for tick, value in enumerate(np.random.default_rng(1).normal(values, noise).tolist()):
        observation = Observation(tick, tick, tick * tick_s, {}, **fields(tick))
        results.append(next(iter(forecaster.update(observation, {kpi: persistence.update(value)})), None))
    return results


@pytest.mark.parametrize(("kpi", "usual"), [("gas", 0.975), ("coherence", 0.96), ("action_cost", 0.025), ("rsi", 0.9)])
@pytest.mark.parametrize("noise", [0.0, 0.001])
def test_a_steady_drift_gets_about_its_true_time(kpi, usual, noise):
    """The seconds follow the pace at which the ticks arrive."""
    values = [*[usual] * 300, *np.linspace(usual, CATALOGUE[kpi].limit.healthy, 600)]
    forecast = forecasts(values, kpi, noise, tick_s=2.0)[-240]
    assert forecast.in_ticks == pytest.approx(240, rel=0.3)
    assert forecast.in_s == pytest.approx(2.0 * forecast.in_ticks)


@pytest.mark.parametrize(
    "values",
    [
        CALM * 5,
        [*CALM, *np.linspace(0.975, 0.999, 300)],
        [0.975 + 0.005 * math.sin(tick / 15) for tick in range(900)],
        [*CALM, *[0.962] * 600],
        [*CALM, math.nan, math.inf, 1e308, *CALM],
    ],
    ids=["calm", "better", "wave", "step", "invalid"],
)
def test_what_is_no_drift_gets_no_forecast(values):
    """None of these would ever break the limit."""
    assert not any(forecasts(values))


@pytest.mark.parametrize(
    ("rest", "fields"),
    [
        ([0.96] * 300, {}),
        ([math.nan] * 80, {}),
        ([0.94] * 20, {}),
        ([0.96], {"doubted": True}),
        ([0.96], {"parameters": Parameters()}),
    ],
    ids=["stopped", "unknown", "broken", "doubted", "other parameters"],
)
def test_a_forecast_ends_with_its_evidence(rest, fields):
    """A broken limit has its own alert."""
    drift = [*CALM, *np.linspace(0.975, 0.96, 200)]
    results = forecasts(drift + rest, fields=lambda tick: fields if tick >= len(drift) else {})
    assert results[len(drift) - 1] is not None
    assert results[-1] is None


@pytest.mark.parametrize("noise", kpi_series.NOISES)
def test_a_smoothed_step_gets_no_forecast(noise):
    """A moving average makes a step look like a quick drift at first."""
    assert not any(follow(kpi_series.step(noise, seed)).forecasts for seed in range(5))


@pytest.mark.parametrize("kind", ["random steps of 0.005", "returns to its mean in 60 ticks"])
def test_a_wandering_kpi_gets_no_forecast(kind):
    """It often heads for its limit for minutes."""
    assert follow(kpi_series.wandering(kind, 3600, seed=1)).announcements == 0


@pytest.mark.parametrize("noise", kpi_series.NOISES)
def test_the_range_holds_the_tick_at_which_the_limit_breaks(noise):
    """It does so in four ticks of five."""
    runs = [follow(kpi_series.straight_drift(noise, 600, seed)) for seed in range(3)]
    ranges = [item for run in runs for item in run.ranges()]
    assert np.mean([item.holds for item in ranges]) >= 0.8
    assert np.median([item.width for item in ranges]) <= 4.0


def test_a_disturbance_that_leaves_the_level_keeps_the_history():
    """A drift that begins right after it is compared with the time before."""
    values = [*CALM, *np.linspace(0.975, 0.96, 170)]
    assert forecasts(values, fields=lambda tick: {"doubted": tick == 270})[-1] is not None


@pytest.mark.parametrize("field", ["in_s", "earliest_s", "latest_s"])
def test_the_time_counts_down(field):
    """Noise neither interrupts the forecast nor sets it back."""
    results = forecasts([*CALM, *np.linspace(0.975, 0.95, 600)])
    times = [getattr(forecast, field) for forecast in results[-350:]]
    assert times == sorted(times, reverse=True)
    assert times[-1] < times[0] / 5


@pytest.mark.parametrize(
    "earlier",
    [[0.99] * 600, [0.96] * 600, [*CALM, *np.linspace(0.965, 0.975, 150)]],
    ids=["better", "worse", "incident"],
)
def test_an_earlier_level_does_not_hide_a_drift(earlier):
    """A step or an incident is not taken for wandering."""
    assert forecasts([*earlier, *CALM, *CALM, *np.linspace(0.975, 0.95, 300)], noise=0.0003)[-30] is not None


@pytest.mark.parametrize(
    ("in_s", "when"),
    [(250.0, "2 to 8 minutes"), (80.0, "40 seconds to 3 minutes"), (20.0, "10 to 40 seconds"), (18e3, "3 to 10 hours")],
)
def test_the_range_is_rounded(in_s, when):
    """Each end has the unit that suits it."""
    assert LimitForecast("gas", 0.96, 0.95, 1, in_s).headline == f"GAS will break its limit in {when}"
