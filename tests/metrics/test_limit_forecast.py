"""A KPI that drifts towards its limit gets a forecast, and no other does."""

import math

import numpy as np
import pytest

from metrics.kpi import CATALOGUE, Persistence
from metrics.limit_forecast import LimitForecast, LimitForecaster
from metrics.observation import Observation, Parameters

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


@pytest.mark.parametrize(("in_s", "when"), [(250.0, "in about 4 minutes"), (20.0, "within a minute")])
def test_the_time_is_rounded(in_s, when):
    """The estimate is too rough for seconds."""
    assert str(LimitForecast("gas", 0.96, 0.95, 1, in_s)).startswith(f"GAS will break its limit {when}")
