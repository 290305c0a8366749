"""HARU's forecasts: what they learn and ignore, and their intervals."""

import numpy as np
import pytest

from metrics.anomaly.detector import StateMismatchError
from metrics.haru.autoregression import HarmonicAutoregression, KpiForecasts
from metrics.kpi import CATALOGUE


def noise(ticks, seed=1):
    return np.random.default_rng(seed).normal(0.0, 1.0, ticks)


def autoregressive(ticks, seed=1, coefficient=0.8):
    series = np.zeros(ticks)
    shocks = noise(ticks, seed)
    for t in range(1, ticks):
        series[t] = coefficient * series[t - 1] + shocks[t]
    return series


def fed(table, inputs=None):
    """A model of the columns of `table` after its last row."""
    table = np.asarray(table, np.float64).reshape(len(table), -1)
    haru = HarmonicAutoregression(table.shape[1], inputs=0 if inputs is None else inputs.shape[1])
    for tick, row in enumerate(table):
        haru.update(tick, row, () if inputs is None else inputs[tick])
    return haru


COLUMNS = ("ar", "white", "walk", "wave", "red")
HORIZONS = (1, 15)


@pytest.fixture(scope="module")
def forecasts():
    """Forecasts of five kinds of series at every third tick from tick 1000 on, the truth, and the last value."""
    ticks = 2200
    wave = 10.0 + np.sin(2.0 * np.pi * np.arange(ticks) / 60.0) + 0.2 * noise(ticks, 4)
    ar, red = autoregressive(ticks, 1, 0.5), autoregressive(ticks, 6, 0.95)
    table = np.column_stack([ar, 5.0 + noise(ticks, 2), np.cumsum(noise(ticks, 3)), wave, red])
    haru = HarmonicAutoregression(len(COLUMNS))
    rows = {horizon: [] for horizon in HORIZONS}
    for tick, row in enumerate(table[: -max(HORIZONS)]):
        haru.update(tick, row)
        if tick >= 1000 and tick % 3 == 0:
            for horizon in HORIZONS:
                ahead = haru.forecast(horizon)
                rows[horizon].append([ahead.mean, ahead.low, ahead.high, table[tick + horizon], row])
    return {horizon: np.array(values).swapaxes(0, 1) for horizon, values in rows.items()}


@pytest.mark.proof
@pytest.mark.parametrize(
    ("series", "horizon", "error_max"),
    [("ar", 1, 0.85), ("white", 1, 0.65), ("white", 15, 0.65), ("walk", 1, 1.04), ("wave", 15, 0.4), ("red", 15, 0.95)],
)
def test_forecasts_are_better_than_no_change(forecasts, series, horizon, error_max):
    """The squared error relative to that of the last value is near the best possible, and 1 on a random walk."""
    mean, _, _, truth, last = forecasts[horizon][:, :, COLUMNS.index(series)]
    assert ((mean - truth) ** 2).mean() < error_max * ((last - truth) ** 2).mean()


@pytest.mark.parametrize("horizon", HORIZONS)
def test_intervals_contain_nine_tenths(forecasts, horizon):
    """90 % intervals contain 80 to 97 % of the values of each series, and on average 85 to 95 %."""
    _, low, high, truth, _ = forecasts[horizon]
    coverage = ((low <= truth) & (truth <= high)).mean(axis=0)
    assert 0.80 < coverage.min() <= coverage.max() < 0.97
    assert 0.85 < coverage.mean() < 0.95


def test_the_first_forecast_is_persistence():
    """Before its first value a series has no forecast; then no change is expected, with an interval that grows."""
    haru = HarmonicAutoregression(1)
    assert np.isnan(haru.forecast(1).mean).all()
    haru.update(0, [3.5])
    assert haru.forecast(10).mean[0] == 3.5
    walk = fed(np.cumsum(noise(600)))
    widths = [float((walk.forecast(h).high - walk.forecast(h).low)[0]) for h in (1, 10, 60)]
    assert widths == sorted(widths)
    assert widths[-1] > 3.0 * widths[0]


def test_learns_what_a_parameter_does():
    """After changes of a parameter, the level after the next change is predicted immediately."""
    inputs = np.repeat(np.random.default_rng(3).uniform(0.7, 1.3, 20), 100)[:, np.newaxis]
    level, series = 0.0, []
    for (value,), disturbance in zip(inputs, noise(2000), strict=True):
        level += 0.2 * (10.0 * value - level)
        series.append(level + 0.05 * disturbance)
    haru = fed(np.array(series), inputs)
    assert haru.forecast(30).mean[0] == pytest.approx(10.0 * inputs[-1, 0], abs=0.5)


def test_a_single_outlier_is_ignored():
    """One absurd value hardly changes the forecast of the next ticks."""
    series = 5.0 + 0.1 * noise(1000)
    clean, hit = fed(series[:900]), fed(series[:900])
    for tick in range(900, 910):
        clean.update(tick, [series[tick]])
        hit.update(tick, [1000.0 if tick == 900 else series[tick]])
    assert hit.forecast(5).mean[0] == pytest.approx(clean.forecast(5).mean[0], abs=0.05)


@pytest.mark.parametrize(("before", "after", "spread"), [(5.0, 50.0, 0.1), (0.0, 0.2, 0.0), (1.0, 1.2, 0.0)])
def test_a_new_level_is_accepted(before, after, spread):
    """After a few ticks at a new level, forecasts start from there, also after a standstill."""
    haru = fed(np.concatenate([before + spread * noise(1000), after + spread * noise(100, 2)]))
    assert haru.forecast(15).mean[0] == pytest.approx(after, abs=0.05 + 3.0 * spread)


@pytest.mark.parametrize("garbage", [np.inf, -np.inf, 1e300, np.nan])
def test_missing_and_invalid_values_keep_the_last(garbage):
    """Infinite and absurdly large values are no values; after them and a gap the forecasts continue."""
    haru = fed(5.0 + 0.1 * noise(500))
    for tick in range(500, 505):
        haru.update(tick, [garbage])
    assert haru.forecast(5).mean[0] == pytest.approx(5.0, abs=0.2)
    haru.update(520, [5.1])
    haru.update(10_000, [5.0])
    assert haru.forecast(5).mean[0] == pytest.approx(5.0, abs=0.2)


def test_state_survives_a_restart():
    """A model restored from saved arrays forecasts exactly like the original; a repeated tick changes nothing."""
    table = np.column_stack([noise(300, 1), np.sin(np.arange(300) / 5.0)])
    original, copy = fed(table[:250]), HarmonicAutoregression(2)
    copy.restore(original.state())
    for tick in range(250, 300):
        original.update(tick, table[tick])
        copy.update(tick, table[tick])
    copy.update(299, [77.0, 77.0])
    assert copy.forecast(15).high.tolist() == original.forecast(15).high.tolist()


def test_the_state_of_another_model_is_refused():
    """The model needs the same number of series."""
    with pytest.raises(StateMismatchError):
        HarmonicAutoregression(3).restore(fed(noise(50)).state())


@pytest.mark.parametrize(("values", "inputs"), [([1.0, 2.0], [1.0]), ([1.0], []), ([1.0], [np.nan])])
def test_invalid_arguments_are_refused(values, inputs):
    """Rows must have the promised shape, inputs must be numbers, and there is no forecast of the present."""
    haru = HarmonicAutoregression(1, inputs=1)
    with pytest.raises(ValueError, match="expected 1 values and 1 finite inputs"):
        haru.update(0, values, inputs)
    with pytest.raises(ValueError, match="expected a horizon of at least 1 tick, got 0"):
        haru.forecast(0)


def test_the_quick_bound_contains_every_forecast():
    """Also in a drift, and with gaps; the tuner relies on it to skip forecasts."""
    series = autoregressive(200) + np.maximum(np.arange(200) - 100.0, 0.0) ** 1.5
    series[60:75] = np.nan
    haru = HarmonicAutoregression(series=1)
    for tick, value in enumerate(series):
        haru.update(tick, [value])
        low, high = haru.reach(15)
        assert low[0] <= haru.forecast(15).mean[0] <= high[0]


@pytest.mark.parametrize(("fall", "is_healthy"), [(0.0, True), (0.0005, False)])
def test_forecasts_that_are_read_later_are_those_of_their_tick(fall, is_healthy):
    """Only a KPI that cannot reach its limit is surely healthy."""
    haru = HarmonicAutoregression(series=1)
    for tick, value in enumerate(0.001 * noise(110)):
        haru.update(tick, [0.96 + value - fall * tick])
    forecasts, expected = KpiForecasts([CATALOGUE["coherence"]], haru), haru.forecast(15).mean[0]
    haru.update(110, [0.955])
    assert (forecasts["coherence"].mean, forecasts.are_surely_healthy) == (expected, is_healthy)
