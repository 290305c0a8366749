"""Forecasts KPIs for the next minute, with an interval, from their past and the tunable parameters.

The *change* of a series from tick to tick is regressed on its last changes, on how far it is from its fast and its slow
mean, and on how far the tunable parameters are from their usual values. One ridge regression on the latest
`WINDOW_TICKS` ticks gives the coefficients, so without data the forecast is "no change". A forecast several ticks ahead
applies them repeatedly. How well such forecasts would have done in the same ticks gives the share of the model against
"no change", and the width of the interval.

All values are relative to the last one and to the usual size of a change, so units and levels do not matter. After a
gap, and for up to three outliers, a series keeps its last value, from which nothing is learned.

Assumptions: one row per tick, in order; a jump in the tick number is a gap. Left out: relations between series, and the
plant's equations (`environment.py` uses those). A restarted plant needs a new instance.
"""

import copy
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from types import MappingProxyType
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from metrics.anomaly.detector import Persistent, StateMismatchError, state_version
from metrics.haru.environment import BACK_TICKS, SETTLED_TICKS
from metrics.kpi import Kpi, KpiStatus, Limit
from metrics.observation import Floats, Observation
from metrics.parameters import PARAMETER_BOUNDS
from metrics.small_arrays import clipped
from metrics.spectrum import strongest_periods

WINDOW_TICKS = 600
FAST_TICKS, SLOW_TICKS = 10.0, 200.0  # time constants of the means
RIDGE_ROWS = 10.0  # weight of the prior, in rows with features of usual size
OUTLIER = 10.0  # change from which a value is an outlier, in usual changes
PATIENCE_TICKS = 3  # after which outliers are a new level
WARM_UP_TICKS = 30  # before the first outlier, and the first interval from experience
HUBER = 2.0  # error from which a row weighs less, in usual errors
GAP_MAX_TICKS = 60  # a longer gap counts as one of this length
FEATURE_MAX = 1e3  # cap: after a long constant stretch a jump is a huge multiple of the usual change
INPUT_UNIT_MIN, INPUT_MAX = 0.01, 4.0  # inputs are relative to their mean, which may be near 0
VALUE_MAX = 1e100  # larger values are invalid, and their squares would overflow
SHARES = np.linspace(0.0, 1.0, 5)  # of the model in a forecast
PERIODS = 2  # reported for each series
MOVEMENT_TICKS = 100  # the coefficients are compared with those without so many of the latest ticks
STILL = 0.25  # movement below which the coefficients have converged
ROWS_PER_FEATURE = 10  # rows needed before they can have converged
_OWN = 6  # features of a series: a constant, the distances from two means, three changes


@dataclass(frozen=True, slots=True, eq=False)
class Forecast:
    """Forecast for one tick, float64[K] each; NaN for a series without a value yet."""

    mean: Floats  # expected value
    # low, high: bounds of the prediction interval
    low: Floats
    high: Floats


@dataclass(frozen=True, slots=True, eq=False)
class Convergence:
    """How much the regression has learned from the latest `WINDOW_TICKS` ticks, one entry for each series.

    Attributes:
        rows: float64[K], changes learned since the start.
        skill: float64[K], 1 − squared error / squared error of "no change", one tick ahead; NaN if nothing changed.
        movement: float64[K], relative change of the coefficients by the latest `MOVEMENT_TICKS` ticks.
        converged: bool[K], enough rows, and little movement.
        periods: float64[K, PERIODS], the strongest periods in ticks; NaN where none is known.
        coverage: float64[K, H], share of the values that today's intervals would have contained, for each horizon; NaN
            before the first.
    """

    rows: Floats
    skill: Floats
    movement: Floats
    converged: NDArray[np.bool_]
    periods: Floats
    coverage: Floats


class HarmonicAutoregression(Persistent):
    """Forecasts `series` series together; `state()` and `restore()` preserve it exactly across a restart.

    Args:
        series: K.
        inputs: number of tunable parameters.
        horizons: ticks ahead for which `convergence` reports the coverage; `forecast` takes any horizon.
        coverage: share of values that the intervals should contain, 0 to 1.

    Attributes:
        clock: int64[1], the last tick; −1 before the first.
        history: float64[WINDOW_TICKS, 5, K], for each tick the last value, its fast and its slow mean, the usual size
            of a change, and the number of values so far; the latest tick is last.
        inputs: float64[WINDOW_TICKS, inputs], relative distance of the parameters from their slow means.
        input_mean: float64[inputs], these means.
        outliers: float64[K], outliers in a row.

    >>> haru = HarmonicAutoregression(series=1)
    >>> for tick in range(400):
    ...     haru.update(tick, [0.9 + 0.05 * (-0.8) ** tick])
    >>> bool(abs(haru.forecast(5).mean[0] - 0.9) < 0.001)
    True
    """

    def __init__(
        self, series: int, *, inputs: int = 0, horizons: tuple[int, ...] = (1, 5, 15, 60), coverage: float = 0.9
    ) -> None:
        self._horizons, self._coverage = horizons, coverage
        self.clock = np.full(1, -1, dtype=np.int64)
        self.history = np.full((WINDOW_TICKS, 5, series), math.nan)
        self.history[:, 3:] = 0.0
        self.inputs = np.zeros((WINDOW_TICKS, inputs))
        self.input_mean = np.zeros(inputs)
        self.outliers = np.zeros(series)

    def update(self, tick: int, values: ArrayLike, inputs: ArrayLike = ()) -> None:
        """Learn from one row; a tick that is not later than the last is ignored.

        Args:
            tick: number of the row.
            values: [K]; NaN, infinite or larger than `VALUE_MAX` if missing.
            inputs: the current tunable parameters, finite.

        Raises:
            ValueError: `values` or `inputs` has another shape than it should, or an input is not finite.
        """
        values, inputs = np.asarray(values, np.float64), np.asarray(inputs, np.float64)
        expected = self.outliers.shape, self.input_mean.shape
        if (values.shape, inputs.shape) != expected or not np.isfinite(inputs).all():
            raise ValueError(
                f"expected {self.outliers.size} values and {self.input_mean.size} finite inputs, "
                f"got shapes {values.shape} and {inputs.shape}"
            )
        last_tick = int(self.clock[0])
        if tick <= last_tick:
            return
        self.clock[0] = tick
        if last_tick < 0:
            self.input_mean[:] = inputs
        else:
            for _ in range(min(tick - last_tick - 1, GAP_MAX_TICKS)):
                self._advance(np.full(values.shape, math.nan), inputs)
        self._advance(np.where(np.abs(values) <= VALUE_MAX, values, math.nan), inputs)

    def _advance(self, values: Floats, inputs: Floats) -> None:
        """Append one tick to the history."""
        last, fast, slow, size, count = self.history[-1]
        change = np.abs(values - last)
        if np.count_nonzero(change <= OUTLIER * size) == len(values):  # the usual tick: no gap, no outlier
            self.outliers[:] = 0.0
            value, count, growth = values, count + 1.0, change - size
        else:
            is_outlier = (change > OUTLIER * size) & (count >= WARM_UP_TICKS)
            self.outliers[:] = np.where(is_outlier, self.outliers + 1.0, 0.0)
            is_new = np.isfinite(values) & ((self.outliers == 0.0) | (self.outliers > PATIENCE_TICKS))
            value, first = np.where(is_new, values, last), np.isnan(last)
            fast, slow = np.where(first, value, fast), np.where(first, value, slow)
            count, growth = count + is_new, np.where(is_new & ~first, change - size, 0.0)
        rate = 1.0 / clipped(count, 1.0, SLOW_TICKS)
        _drop_oldest(self.history)
        self.history[-1] = (
            value,
            fast + (value - fast) / FAST_TICKS,
            slow + (value - slow) * rate,
            size + growth * rate,
            count,
        )
        self.input_mean += (inputs - self.input_mean) / SLOW_TICKS
        away = (inputs - self.input_mean) / np.maximum(np.abs(self.input_mean), INPUT_UNIT_MIN)
        _drop_oldest(self.inputs)
        self.inputs[-1] = clipped(away, -INPUT_MAX, INPUT_MAX)

    def forget(self, ticks: int) -> None:
        """Forget the latest ticks, as if they had brought no values."""
        self.history[ticks:], self.inputs[ticks:] = self.history[:-ticks].copy(), self.inputs[:-ticks].copy()
        self.history[:ticks, :3], self.history[:ticks, 3:] = math.nan, 0.0

    def forecast(self, horizon: int) -> Forecast:
        """Forecast `horizon` ticks after the last row, for unchanged inputs.

        Raises:
            ValueError: the horizon is not positive.
        """
        if horizon < 1:
            raise ValueError(f"expected a horizon of at least 1 tick, got {horizon}")
        return self._forecast(horizon)[0]

    def reach(self, horizon: int) -> tuple[Floats, Floats]:
        """float64[K] each: bounds of the forecast's mean, found much faster than it; NaN for a series without a value.

        A forecast never expects a series to move further than it has within `horizon` ticks.
        """
        value, horizon = self.history[:, 0].T.copy(), min(horizon, WINDOW_TICKS - 1)
        moves = value[:, horizon:] - value[:, :-horizon]
        furthest = np.fmax.reduce(np.abs(moves), axis=1, initial=0.0)
        furthest *= 1.0 + 1e-9  # for rounding errors
        return value[:, -1] - furthest, value[:, -1] + furthest

    def copy(self) -> HarmonicAutoregression:
        """A forecaster in the present state, which later updates of this one do not change."""
        twin = copy.copy(self)
        vars(twin).update({name: array.copy() for name, array in self._arrays().items()})
        return twin

    def convergence(self) -> Convergence:
        """Return how far the regression has converged."""
        value, _, _, _, count = self.history.swapaxes(0, 1)
        unit = self._unit()
        features, is_new = self._features(unit), np.diff(count, axis=0) > 0.0
        theta = self._coefficients(features, unit, is_new)
        is_earlier = np.arange(len(is_new))[:, np.newaxis] < len(is_new) - MOVEMENT_TICKS
        earlier = self._coefficients(features, unit, is_new & is_earlier)
        movement = np.linalg.norm(theta - earlier, axis=1) / (0.1 + np.linalg.norm(earlier, axis=1))
        changes = np.where(is_new, np.diff(value, axis=0) / unit, math.nan)
        errors = changes - (features[:, :-1] @ theta[:, :, np.newaxis])[:, :, 0].T
        unchanged = np.nansum(changes**2, axis=0)
        periods = [strongest_periods(series[np.isfinite(series), np.newaxis], PERIODS)[0] for series in value.T]
        return Convergence(
            rows=np.maximum(count[-1] - 1.0, 0.0),
            skill=1.0 - np.nansum(errors**2, axis=0) / np.where(unchanged > 0.0, unchanged, math.nan),
            movement=movement,
            converged=(count[-1] >= MOVEMENT_TICKS + ROWS_PER_FEATURE * theta.shape[1]) & (movement < STILL),
            periods=np.reshape(periods, (-1, PERIODS)),
            coverage=np.transpose([self._forecast(horizon)[1] for horizon in self._horizons]),
        )

    def restore(self, state: Mapping[str, NDArray[Any]]) -> None:
        """Restore the learned state. From the state of an earlier forecaster, learn the values that it has kept.

        Raises:
            StateMismatchError: the state is of other series or inputs, or of a newer release; nothing is changed then.
        """
        if not state_version(state) and "periods.rings" in state:
            state = self._converted(state)
        super().restore(state)

    def _converted(self, state: Mapping[str, NDArray[Any]]) -> Mapping[str, NDArray[Any]]:
        """Today's state for that of a forecaster with harmonics, which has the latest values in a ring buffer."""
        series, inputs = self.outliers.size, self.input_mean.size
        shapes = {"clock": (1,), "raw": (series,), "input": (inputs,), "input_mean": (inputs,), "periods.counts": (3,)}
        for name, shape in (shapes | {"periods.rings": (3, 1024, series)}).items():
            if name not in state or np.shape(state[name]) != shape:
                raise StateMismatchError(name, str(shape), str(np.shape(state[name])) if name in state else "nothing")
        ring, count = state["periods.rings"][0], int(state["periods.counts"][0])
        rows = ring[np.arange(max(count - len(ring), 0), count) % len(ring)]
        # It stored zeros before the first value of a series.
        rows[~np.logical_or.accumulate(rows != 0.0, axis=0) & (state["raw"] != 0.0)] = math.nan
        converted = HarmonicAutoregression(series, inputs=inputs)
        for tick, row in enumerate(rows, 1):
            converted.update(tick, row, state["input" if tick == len(rows) else "input_mean"])
        converted.clock[:] = state["clock"]
        return converted.state()

    def _unit(self) -> Floats:
        """float64[K], the usual size of a change; never 0."""
        value, _, _, size, _ = self.history[-1]
        unit: Floats = size + 1e-9 * np.abs(np.nan_to_num(value)) + 1e-12
        return unit

    def _forecast(self, horizon: int) -> tuple[Forecast, Floats]:
        """The forecast, and float64[K], the share of earlier values that its interval would have contained."""
        value, _, _, _, count = self.history.swapaxes(0, 1)
        unit = self._unit()
        reach, horizon = horizon, min(horizon, WINDOW_TICKS - 1)  # the window shows nothing about a longer one
        features = self._features(unit)
        is_new = np.diff(count, axis=0) > 0.0
        ahead = features @ _summed(self._coefficients(features, unit, is_new), horizon)[:, :, np.newaxis]
        expected = ahead[:, :, 0].T
        # The same forecast for each earlier tick, and what came of it.
        comparable = is_new[horizon - 1 :] & (count[:-horizon] > 0.0)
        moves = np.where(comparable, value[horizon:] - value[:-horizon], 0.0) / unit
        earlier = np.where(comparable, expected[:-horizon], 0.0)
        losses = [np.abs(moves - share * earlier).sum(axis=0) for share in SHARES]
        share = SHARES[np.argmin(losses, axis=0)]
        errors = np.sort(np.where(comparable, np.abs(moves - share * earlier), math.inf), axis=0)
        number = np.count_nonzero(comparable, axis=0)
        wanted_rank = np.ceil(self._coverage * (number + 1))
        last_rank = np.maximum(number, 1)
        rank = np.minimum(wanted_rank, last_rank).astype(np.intp) - 1
        half = np.where(number >= WARM_UP_TICKS, errors[rank, np.arange(len(rank))], 1.6 * math.sqrt(horizon))
        covered = np.count_nonzero(errors <= half, axis=0) / np.where(number > 0, number, math.nan)
        half *= math.sqrt(reach / horizon)
        furthest = np.abs(moves).max(axis=0)  # a series has never moved further in that time
        mean = value[-1] + unit * np.clip(share * expected[-1], -furthest, furthest)
        return Forecast(mean, mean - unit * half, mean + unit * half), covered

    def _features(self, unit: Floats) -> Floats:
        """float64[K, WINDOW_TICKS, d], the regressors of the change that follows each tick; 0 where unknown."""
        value, fast, slow, _, _ = self.history.swapaxes(0, 1)
        changes = np.diff(value, axis=0, prepend=np.full((3, len(unit)), math.nan))
        history = np.stack([fast - value, slow - value, changes[2:], changes[1:-1], changes[:-2]]) / unit
        features = np.empty((len(unit), WINDOW_TICKS, _OWN + self.inputs.shape[1]))
        features[:, :, 0] = 1.0
        features[:, :, 1:_OWN] = np.clip(np.nan_to_num(history), -FEATURE_MAX, FEATURE_MAX).transpose(2, 1, 0)
        features[:, :, _OWN:] = self.inputs
        return features

    def _coefficients(self, features: Floats, unit: Floats, is_new: NDArray[np.bool_]) -> Floats:
        """float64[K, d], by ridge regression; rows with large errors count less the second time (Huber's weights)."""
        changes = np.diff(self.history[:, 0], axis=0)
        has_change = (is_new & np.isfinite(changes)).T
        target = np.where(has_change, changes.T / unit[:, np.newaxis], 0.0)
        rows, ridge = features[:, :-1], RIDGE_ROWS * np.eye(features.shape[2])
        number = np.maximum(has_change.sum(axis=1, keepdims=True), 1.0)
        weight = has_change.astype(np.float64)
        theta: Floats = np.zeros((len(unit), features.shape[2], 1))
        for _ in range(2):
            weighted = (rows * weight[:, :, np.newaxis]).swapaxes(1, 2)
            gram = weighted @ rows + ridge
            moments = weighted @ target[:, :, np.newaxis]
            theta[:] = np.linalg.solve(gram, moments)
            error = np.abs(target - (rows @ theta)[:, :, 0]) * has_change
            usual = 1.25 * error.sum(axis=1, keepdims=True) / number
            weight[:] = has_change / np.maximum(error / (HUBER * usual + 1e-12), 1.0)
        return theta[:, :, 0]


def _drop_oldest(rows: Floats) -> None:
    """Move all rows up by one, in place. As a flat array, they are moved without a temporary copy."""
    flat, width = rows.reshape(-1), rows.size // len(rows)
    flat[: rows.size - width] = flat[width:]


def _summed(theta: Floats, horizon: int) -> Floats:
    """float64[K, d], the coefficients of the change within `horizon` ticks, from those of the next tick's."""
    series, size = theta.shape
    # The features of the next tick are a linear function of the present ones: float64[K, d, d].
    following = np.repeat(np.eye(size)[np.newaxis], series, axis=0)
    following[:, 1] = (following[:, 1] - theta) * (1.0 - 1.0 / FAST_TICKS)
    following[:, 2] = (following[:, 2] - theta) * (1.0 - 1.0 / SLOW_TICKS)
    following[:, 5], following[:, 4] = following[:, 4].copy(), following[:, 3].copy()
    following[:, 3] = theta
    total, change = theta.copy(), theta[:, np.newaxis]
    for _ in range(horizon - 1):
        change = change @ following
        total += change[:, 0]
    return total


FORECAST_KPIS = ("coherence", "gas", "action_cost")  # those that depend on the couplings
HORIZON_TICKS = 15
EVERY_TICKS = 5  # a forecast costs far more than a tick of learning, and stays valid for that time


@dataclass(frozen=True, slots=True)
class KpiForecast:
    """Forecast of one KPI, `HORIZON_TICKS` ahead."""

    # mean, low, high: expected value and 90 % prediction interval
    mean: float
    low: float
    high: float
    limit: Limit | None  # the KPI's limit, None if it has none


class KpiForecasts(Mapping[str, KpiForecast]):
    """The forecasts of one tick by KPI. They are computed when first read, which in a healthy plant is seldom."""

    def __init__(self, kpis: Sequence[Kpi], model: HarmonicAutoregression) -> None:
        self._kpis, self._model = kpis, model.copy()

    @property
    def are_surely_healthy(self) -> bool:
        """Whether no expected value can be outside its limits, by a quick bound that computes no forecast."""
        return self._is_reach_healthy

    @cached_property
    def _is_reach_healthy(self) -> bool:
        low, high = (bound.tolist() for bound in self._model.reach(HORIZON_TICKS))
        return all(
            kpi.limit is None or kpi.limit.status(value) is KpiStatus.HEALTHY
            for kpi, *bounds in zip(self._kpis, low, high, strict=True)
            for value in bounds
        )

    def __getitem__(self, name: str) -> KpiForecast:
        """The forecast of one KPI."""
        return self._by_name[name]

    def __iter__(self) -> Iterator[str]:
        """The KPIs that have a forecast."""
        return iter(self._by_name)

    def __len__(self) -> int:
        """Their number."""
        return len(self._by_name)

    @cached_property
    def _by_name(self) -> dict[str, KpiForecast]:
        forecast = self._model.forecast(HORIZON_TICKS)
        bounds = zip(self._kpis, forecast.mean.tolist(), forecast.low.tolist(), forecast.high.tolist(), strict=True)
        return {
            kpi.name: KpiForecast(mean, low, high, kpi.limit)
            for kpi, mean, low, high in bounds
            if math.isfinite(low) and math.isfinite(high)
        }


class KpiAhead:
    """Forecasts of one plant's KPIs, for each assessment.

    Parameters that a plant does not report count as constant. While the evidence is doubted nothing is learned or
    forecast, nor until the KPIs, which are averages, are rid of it.

    Args:
        catalogue: the KPIs and their limits.
    """

    def __init__(self, catalogue: Mapping[str, Kpi]) -> None:
        self._kpis = [catalogue[name] for name in FORECAST_KPIS]
        self._model = HarmonicAutoregression(series=len(FORECAST_KPIS), inputs=len(PARAMETER_BOUNDS))
        self._settling_ticks = 0
        self._forecasts: Mapping[str, KpiForecast] = MappingProxyType({})

    def update(self, observation: Observation) -> Mapping[str, KpiForecast]:
        """Learn from one observation; return the latest forecast of each KPI that has one."""
        if observation.doubted:
            if not self._settling_ticks:  # it has learned since the last doubt
                self._model.forget(BACK_TICKS)
            self._settling_ticks, self._forecasts = SETTLED_TICKS, MappingProxyType({})
        elif self._settling_ticks:
            self._settling_ticks -= 1
        else:
            parameters = observation.parameters
            inputs = [0.0 if parameters is None else parameters[name] for name in PARAMETER_BOUNDS]
            values = [float(observation.kpis.get(kpi.name, math.nan)) for kpi in self._kpis]
            self._model.update(observation.tick, values, inputs)
            if observation.tick % EVERY_TICKS == 0:
                self._forecasts = KpiForecasts(self._kpis, self._model)
        return self._forecasts
