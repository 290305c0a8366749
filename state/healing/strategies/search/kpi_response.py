"""Learns how one KPI responds to the parameters, from its own values alone.

The KPI is taken as the sum of a smooth function of the parameters, which it follows late and gradually, and of its own
noise and drift. That is a Gaussian process. The size of each part, the lag and the delay are those that explain the
measurements best. So a change counts as an effect only as far as the KPI does not move like that by itself.

Time is counted in samples. A *position* is a setting of the D parameters, in units of about one step.

Source: docs/reference/model.md section 6.
"""

import math
from collections.abc import Iterator
from functools import cache
from itertools import product
from typing import NamedTuple

import numpy as np

from metrics.observation import Bools, Floats

SAMPLES_MAX = 160
LAGS = (0.2, 0.7, 1.6, 3.2, 6.0, 11.0)  # the time constants that are considered
DELAYS = (0, 1, 2, 3, 4, 6)
SMOOTH_STEPS = 3.0  # settings within about this distance have a related effect
FLUCTUATION_SAMPLES = 1.5
DRIFT_SAMPLES = 15.0
ONSET_SAMPLES = (3.0, 7.0)  # time constants with which a new fault may grow
ONSET_SIZE = 0.7
LEVEL_SIZE = 3.0  # so large that the KPI may have any level
MOVE_ERROR = 0.2  # this share of each move is left unexplained, so that a collapse does not pass for usual drift
MOVE_MAX = 0.5  # a larger move gets no larger error, or a cliff in the response would be explained away
MOVE_SPREAD = (0.25, 0.5, 0.25)  # of that error over neighbouring samples, since no timing fits exactly
JOINT_SHARE = 1.0 / 3.0  # of the parameters' effect, that is no sum of the effects of single ones
# The usual standard deviation of each part: parameters, slow parameters, noise, fluctuation, random walk and drift.
USUAL_SIZES = np.array([0.7, 0.2, 0.005, 0.02, 0.008, 0.03])
SIZE_DOUBT = 2.0  # a part may well be 2 to this power times as large or as small as usual
SIZE_EXPONENT_MAX = 5
SWEEPS_MAX = 3


class Samples(NamedTuple):
    """The measurements of a KPI, oldest first."""

    positions: Floats  # float64[T, D], in force during each sample
    values: Floats  # float64[T], the logarithm of its loss
    plausible: Floats  # float64[D], the position that is expected to be best until measurements say otherwise
    hunch: Floats  # float64[D], as in `Tunable`
    is_slow: Bools  # bool[D]


class Belief(NamedTuple):
    """The values at which a KPI would settle now, at each of P positions."""

    mean: Floats  # float64[P]
    covariance: Floats  # float64[P, P]


class Shape(NamedTuple):
    """One explanation of a KPI's course."""

    exponents: tuple[int, ...] = (0,) * len(USUAL_SIZES)  # each part is 2 to this power times its usual size
    lag: float = LAGS[3]
    delay: int = 0  # samples before a change of parameters begins to show

    @property
    def sizes(self) -> Floats:
        """The standard deviation of each part."""
        return np.asarray(USUAL_SIZES * np.exp2(self.exponents))

    def implausibility(self, usual: Shape) -> float:
        """The negative logarithm of its probability before any measurement."""
        of_sizes = 0.5 * (math.dist(self.exponents, usual.exponents) / SIZE_DOUBT) ** 2
        return of_sizes + 0.7 * self.delay + 0.5 * abs(LAGS.index(self.lag) - LAGS.index(usual.lag))

    def neighbours(self) -> Iterator[Shape]:
        """This shape, and those that differ a little in one respect."""
        for part, exponent in enumerate(self.exponents):
            for changed in (exponent - 1, exponent + 1):
                if abs(changed) <= SIZE_EXPONENT_MAX:
                    yield self._replace(exponents=(*self.exponents[:part], changed, *self.exponents[part + 1 :]))
        for lag in _around(LAGS, self.lag):
            yield self._replace(lag=lag)
        for delay in _around(DELAYS, self.delay):
            yield self._replace(delay=int(delay))


class KpiResponse:
    """The response of one KPI, by its samples; it has the shape of an `earlier` one until it is fitted."""

    def __init__(self, samples: Samples, earlier: KpiResponse | None = None) -> None:
        self._samples = samples
        self._positions, position_of = np.unique(samples.positions, axis=0, return_inverse=True)
        self._in_force = np.eye(len(self._positions))[position_of.ravel()]
        self._similarity = _similarity(self._positions, self._positions, samples.is_slow)
        self._own_movement = _own_movement()[:, : len(samples.values), : len(samples.values)]
        moves = np.diff(samples.values, prepend=samples.values[0]).clip(-MOVE_MAX, MOVE_MAX)
        unexplained = MOVE_ERROR**2 * np.cumsum(np.convolve(moves**2, MOVE_SPREAD)[1:-1])
        self._level = np.minimum.outer(unexplained, unexplained) + LEVEL_SIZE**2
        first_change = int(np.argmax(position_of.ravel() != position_of.flat[0]))
        self._delay_max = max(0, len(position_of) - first_change - 3)  # a longer one would excuse any lack of effect
        self._timings: dict[tuple[float, int], _Timing] = {}
        fluctuation = min(round(samples.values.max()), SIZE_EXPONENT_MAX)  # a large loss usually fluctuates more
        self._usual = Shape(exponents=(0, 0, 0, fluctuation, 0, 0))
        self.shape: Shape = self._usual if earlier is None else earlier.shape

    def fit(self) -> None:
        """Move to the sizes, the lag and the delay that explain the samples best."""
        misfit = cache(self._misfit)
        # Much noise can stand in for the right timing, and no single change leads out of that. So start afresh too.
        fresh = [Shape(lag=lag, delay=delay) for lag, delay in product(LAGS[::3], DELAYS)]
        fresh.append(Shape((-SIZE_EXPONENT_MAX, *self.shape.exponents[1:])))  # there may be no effect
        shapes = [self.shape, min(fresh, key=misfit)]
        for _ in range(SWEEPS_MAX):
            shapes = [min(shape.neighbours(), key=misfit) for shape in shapes]
        self.shape = min(shapes, key=misfit)

    def belief(self, positions: Floats) -> Belief:
        """What is known about these positions."""
        sizes = self.shape.sizes[:2]
        residuals, covariance = self._explained(self.shape)
        is_slow = self._samples.is_slow
        effects = np.tensordot(sizes**2, _similarity(positions, self._positions, is_slow), 1)
        similarity = _similarity(positions, positions, is_slow)
        prior = Belief(sizes @ self._hunch(positions), np.tensordot(sizes**2, similarity, 1))
        return self._updated(prior, effects @ self._timing(self.shape).weights.T, residuals, covariance)

    def belief_by_stay(self) -> Belief:
        """What each stay at a position has shown by itself, without any assumption about the parameters' effect."""
        shape = self.shape
        timing = self._timing(shape)
        has_moved = np.diff(self._in_force, axis=0).any(axis=1)
        stay_of = np.concatenate([[0], np.cumsum(has_moved)])
        stays = np.eye(stay_of[-1] + 1)
        weights = _weights(stays[stay_of], shape)
        noise_covariance = (shape.sizes[2:] ** 2 @ timing.parts[2:]).reshape(timing.fixed.shape) + timing.fixed
        prior = Belief(np.zeros(len(stays)), stays)
        return self._updated(prior, weights.T, self._samples.values, noise_covariance + weights @ weights.T)

    def _updated(self, effects: Belief, shared: Floats, residuals: Floats, covariance: Floats) -> Belief:
        """The KPI's present level plus these effects, given the samples; `shared` is their covariance with those."""
        level = self.shape.sizes[-2:] ** 2 @ self._own_movement[-2:, -1] + self._level[-1]
        gain = np.linalg.solve(covariance, (shared + level).T).T
        return Belief(effects.mean + gain @ residuals, effects.covariance + level[-1] - gain @ (shared + level).T)

    def _misfit(self, shape: Shape) -> float:
        """The negative logarithm of the shape's probability, given the samples."""
        if shape.delay > self._delay_max:
            return math.inf
        residuals, covariance = self._explained(shape)
        # With the residuals as a further row, one factorisation gives both the determinant and their weighted square.
        bordered = np.full((len(residuals) + 1,) * 2, 1e30)
        bordered[:-1, :-1] = covariance
        bordered[-1, :-1] = residuals
        factor = np.linalg.cholesky(bordered)
        whitened = factor[-1, :-1]
        return float(
            np.log(factor.diagonal()[:-1]).sum() + 0.5 * whitened @ whitened + shape.implausibility(self._usual)
        )

    def _explained(self, shape: Shape) -> tuple[Floats, Floats]:
        """How the samples differ from what this shape expects, and the covariance that it gives them."""
        timing = self._timing(shape)
        sizes = shape.sizes
        covariance = (sizes**2 @ timing.parts).reshape(timing.fixed.shape) + timing.fixed
        return self._samples.values - sizes[:2] @ timing.hunch, covariance

    def _timing(self, shape: Shape) -> _Timing:
        key = shape.lag, shape.delay
        if key not in self._timings:
            count = len(self._in_force)
            weights = _weights(self._in_force, shape)
            parts = np.concatenate([weights @ self._similarity @ weights.T, self._own_movement])
            onsets = ONSET_SIZE * np.exp(-np.arange(count)[:, np.newaxis] / [shape.lag, *ONSET_SAMPLES])
            hunch = self._hunch(self._positions) @ weights.T
            fixed = onsets @ onsets.T + self._level
            self._timings[key] = _Timing(weights, hunch, parts.reshape(len(parts), -1), fixed)
        return self._timings[key]

    def _hunch(self, positions: Floats) -> Floats:
        """float64[2, P], the expected effects of both kinds of parameters: a bowl around the most plausible setting."""
        samples = self._samples
        bowl = samples.hunch * np.hypot(1.0, positions - samples.plausible)
        return np.array([bowl[:, ~samples.is_slow].sum(axis=1), bowl[:, samples.is_slow].sum(axis=1)])


class _Timing(NamedTuple):
    """What follows from a lag and a delay, for T samples at S different positions."""

    weights: Floats  # float64[T, S], the share of each position in each sample
    hunch: Floats  # float64[2, T]
    parts: Floats  # float64[6, T·T], the covariance of each part at size 1
    fixed: Floats  # float64[T, T], the covariance of the level and of the fault's onset


def _around(values: tuple[float, ...], value: float) -> tuple[float, ...]:
    """The value with its neighbours."""
    index = values.index(value)
    return values[max(0, index - 1) : index + 2]


def _weights(in_force: Floats, shape: Shape) -> Floats:
    """float64[T, S], how much each sample shows of each position; `in_force` has a 1 for the position that it had."""
    count = len(in_force)
    responses = _step_responses(shape.lag, shape.delay)[:count, 1:count]
    return np.asarray(in_force[0] + responses @ np.diff(in_force, axis=0))


def _similarity(first: Floats, second: Floats, is_slow: Bools) -> Floats:
    """float64[2, F, S], the correlation of the effects at two sets of positions, for both kinds of parameters."""
    distance = np.sqrt(5.0) / SMOOTH_STEPS * np.abs(first.T[:, :, np.newaxis] - second.T[:, np.newaxis, :])
    of_each = (1.0 + distance + distance**2 / 3.0) * np.exp(-distance)
    quick = of_each[~is_slow]
    additive = quick.sum(axis=0) / max(len(quick), 1)
    return np.array([(1.0 - JOINT_SHARE) * additive + JOINT_SHARE * quick.prod(axis=0), of_each[is_slow].prod(axis=0)])


@cache
def _own_movement() -> Floats:
    """float64[4, T, T], the covariances of noise, fluctuation, a random walk and a smooth drift, each of size 1."""
    times = np.arange(float(SAMPLES_MAX))
    apart = np.abs(times[:, np.newaxis] - times)
    fluctuation, drift = ((1.0 + apart / span) * np.exp(-apart / span) for span in (FLUCTUATION_SAMPLES, DRIFT_SAMPLES))
    return np.array([np.eye(SAMPLES_MAX), fluctuation, np.minimum.outer(times, times), drift])


@cache
def _step_responses(lag: float, delay: int) -> Floats:
    """float64[T, T], how much each sample (row) shows of a change at the start of each sample (column)."""
    times = np.arange(SAMPLES_MAX)
    age = times[:, np.newaxis] - times - delay
    missing = lag * (1.0 - np.exp(-1.0 / lag)) * np.exp(-np.maximum(age, 0) / lag)
    return np.where(age >= 0, 1.0 - missing, 0.0)
