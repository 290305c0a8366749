"""Says what KPIs a cluster would have now with any parameters, and finds the best ones in their whole range.

The model predicts, and measurements correct it. Once a setting has been in force for a while in a steady environment,
its KPIs are compared with the prediction. The model's error at the present setting is expected everywhere. Near a
setting that did clearly worse than that, the larger error counts, so a setting that has disappointed is not chosen
again. A measurement is forgotten when the environment has changed.
"""

import math
from collections.abc import Mapping
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from metrics.haru.environment import AT_LIMIT_SHARE, EVERY_TICKS
from metrics.haru.plant_model import Environment, Gains, Prediction, limited_gains, predict
from metrics.haru.tuning import is_throttled
from metrics.observation import Floats
from metrics.parameters import PARAMETER_BOUNDS, Parameters
from state.healing.window import Window
from state.journal.records import Trial
from state.qecs.declarations import COUPLINGS, TUNABLE_KPIS, ClusterPolicy
from state.qecs.steady_environment import SteadyEnvironment

GRID = np.round(np.geomspace(0.05, 1.0, 21), 2)  # the values of each coupling that are compared
OPEN_LIMIT = PARAMETER_BOUNDS["action_cost_limit"][1]
LIMIT_HEADROOM = 2.0  # a raised I_lim is so many times the effort that the couplings need
COST_WEIGHT = 0.2  # in the penalty; it decides between settings that hold all margins
# Of about equally good settings, one near the defaults is chosen, because those suit most environments.
DISTANCE_WEIGHT = 0.001  # penalty for a coupling that differs from its default by the factor e
ERROR_NOISE_MIN = 0.1  # two errors of the model differ by chance by up to this share,
ERROR_NOISE_OF_NODE = 1.1  # plus this over the root of the number of nodes
USUAL_ERROR = 1.2  # a factor by which the model often misses a loss
MEMORY_TICKS = 7200  # after which a measurement is forgotten, because a cause that the model misses may be gone
CHANGED_FACTOR = 1.6  # a prediction that moves by this factor shows another environment
LOSS_RANGE = (1e-3, 2.5)  # phases that slip still commit in a part of each turn, which the model leaves out
MEASURED_TICKS_MIN = 15
CALM_WINDOWS = 3  # of `measure_ticks`, whose average tells a brief excursion from a fault
MEASUREMENTS_MAX = 20
CONTRADICTION_FACTOR = 3.0  # a model that predicts so many times the measured disorder is not used


class _Measurement(NamedTuple):
    """The losses of a setting: float64[3], 1 − coherence, 1 − GAS and I_eff."""

    predicted: Floats
    measured: Floats
    tick: int
    is_complete: bool  # a shorter one, which steering has cut off, may not show the full effect of a fault

    @property
    def error(self) -> Floats:
        return self.measured / self.predicted


class Expectations:
    """What the model and the measurements say about one cluster; volatile.

    Attributes:
        environment: the average since it last changed; None without a model, and then nothing can be expected.
    """

    def __init__(self, policy: ClusterPolicy) -> None:
        self.environment: Environment | None = None
        self._policy = policy
        self._ticks = 0
        self.steady = SteadyEnvironment()
        self._best: Parameters | None = None  # until there is a new estimate or measurement
        self._parameters = Parameters()
        self._measurements: dict[Parameters, _Measurement] = {}  # the latest comes last
        self._measure_ticks = max(policy.measure_ticks, MEASURED_TICKS_MIN)
        self._window = Window(CALM_WINDOWS * self._measure_ticks, policy.limits)
        self._predictions: list[Floats] = []  # for the ticks since the parameters or the environment have changed

    def count(self, environment: Environment | None, parameters: Parameters | None, kpis: Mapping[str, float]) -> None:
        """Add one tick."""
        if environment is None or parameters is None:
            self.environment = None
            self._predictions.clear()
            return
        environment = self.steady.update(environment, parameters)
        if (environment, parameters) != (self.environment, self._parameters):
            self._best = None
        if self.environment is not None and environment.nodes != self.environment.nodes:
            self._predictions.clear()  # the ticks so far may show a bad node that has been isolated
        self.environment = environment
        predicted = _predicted_losses(self.environment, parameters)
        if not self._predictions or parameters != self._parameters:
            self._predictions.clear()
        elif _has_changed(np.mean(self._predictions, axis=0), predicted):
            self._predictions.clear()
            self._measurements.pop(parameters, None)
        self._parameters = parameters
        self._predictions.append(predicted)
        if len(self._predictions) <= self._policy.settle_ticks:
            self._window.clear()
            return
        self._window.add(kpis, TUNABLE_KPIS)
        ticks = min(len(self._window), self._measure_ticks)
        del self._predictions[: -self._policy.settle_ticks - ticks]
        self._ticks += 1
        is_due = ticks >= MEASURED_TICKS_MIN and self._ticks % EVERY_TICKS == 0
        if is_due and (means := self._window.without_lag(ticks)):
            predicted = np.mean(self._predictions[-ticks:], axis=0)
            is_complete = ticks == self._measure_ticks
            self._measurements.pop(parameters, None)
            self._measurements[parameters] = _Measurement(predicted, _measured_losses(means), self._ticks, is_complete)
            self._best = None
            if len(self._measurements) > MEASUREMENTS_MAX:
                del self._measurements[next(iter(self._measurements))]

    @property
    def is_measured(self) -> bool:
        """Whether the present parameters have been measured in the present environment."""
        return self._parameters in self._measurements

    @property
    def has_model(self) -> bool:
        """Whether there is a model that the measurements do not refute."""
        latest = self._measurements.get(self._parameters)
        is_refuted = latest is not None and CONTRADICTION_FACTOR * latest.error[:2].min() < 1.0
        return self.environment is not None and not is_refuted

    def kpis(self, parameters: Parameters) -> dict[str, float]:
        """The KPIs at which the cluster would settle with these parameters."""
        predicted = _predicted_losses(self._known_environment, parameters)
        error = self._errors().get(parameters)
        gains = limited_gains(self._known_environment, parameters)
        losses = self._corrected(predicted, gains) if error is None else predicted * error
        return {name: float(value) for name, value in _kpis(losses).items()}

    def without_trial(self, trial: Trial) -> dict[str, float]:
        """The KPIs that the values from before a trial would give now; a cautious estimate, to judge the trial by.

        If these values were not measured for long, the model's present error may be the trial's own doing. So it counts
        only as far as it is small, or the baseline before the trial had it too.
        """
        previous = Parameters.of(trial.previous)
        predicted = _predicted_losses(self._known_environment, previous)
        if previous in self._errors() and (trial.proposal or self._measurements[previous].is_complete):
            losses = predicted * self._measurements[previous].error
        else:
            plausible = np.maximum(USUAL_ERROR * predicted, _measured_losses(trial.baseline))
            losses = np.minimum(_measured_losses(self.kpis(previous)), plausible)
        return {name: float(value) for name, value in _kpis(losses).items()}

    def predicted_violation(self, parameters: Parameters) -> float | None:
        """The violation by the model alone, which no error at other parameters distorts; None without a model."""
        if self.environment is None:
            return None
        return float(self._policy.limits.violation(_kpis(_predicted_losses(self.environment, parameters))))

    def penalty(self, parameters: Parameters) -> float:
        """What steering minimises: how far the limits and their margins would be missed, and a little of the cost."""
        return float(self._penalty(self.kpis(parameters)))

    def holds(self, parameters: Parameters, *, margins: bool = False) -> bool:
        """Whether these parameters would hold all limits on average, or also their `margins`."""
        limits = self._policy.limits.with_margins if margins else self._policy.limits
        return not limits.violation(self.kpis(parameters))

    @property
    def is_calm(self) -> bool:
        """Whether the model expects the present parameters to hold the limits, and the measured averages agree."""
        predicted = _kpis(_predicted_losses(self._known_environment, self._parameters))
        measured = self._window.measure(len(self._window)) or self.kpis(self._parameters)
        return not (self._policy.limits.violation(predicted) or self._policy.limits.with_margins.violation(measured))

    def best(self) -> Parameters:
        """The couplings with the least penalty, and an I_lim that allows them; α stays as it is."""
        self._best = self._best or self._search()
        return self._best

    def _search(self) -> Parameters:
        present = self._parameters
        movable = {parameter.name: parameter for parameter in self._policy.movable(present)}
        grids = (GRID.clip(movable[name].low, movable[name].high) if name in movable else () for name in COUPLINGS)
        axes = np.meshgrid(*(np.append(grid, present[name]) for name, grid in zip(COUPLINGS, grids, strict=True)))
        lambda1, lambda2 = (axis.ravel() for axis in axes)
        unlimited = self._policy.confined(present, present | {"action_cost_limit": OPEN_LIMIT})
        environment = self._known_environment
        predicted = _losses(predict(environment, unlimited, lambda1, lambda2))
        losses = self._corrected(predicted, limited_gains(environment, unlimited, lambda1, lambda2))
        penalties = self._penalty(_kpis(losses))
        defaults = Parameters()
        index = np.argmin(penalties + DISTANCE_WEIGHT * _distance(lambda1, lambda2, defaults.lambda1, defaults.lambda2))
        chosen = unlimited | {"lambda1": lambda1[index], "lambda2": lambda2[index]}
        if is_throttled(environment, present) and self.penalty(unlimited) - penalties[index] <= self._policy.early_gain:
            chosen = unlimited  # the couplings are good enough, and only I_lim withholds them
        effort = float(limited_gains(environment, chosen).effort) / max(environment.load, 1e-9)
        limit = present.action_cost_limit
        if effort > AT_LIMIT_SHARE * limit:
            limit = min(max(limit, round(LIMIT_HEADROOM * effort, 3)), unlimited.action_cost_limit)
        steered = (*COUPLINGS, "action_cost_limit")
        reachable = (setting for setting in self._errors() if present | setting.only(steered) == setting)
        measured = [setting for setting in reachable if self._policy.confined(present, setting) == setting]
        return min(present, *measured, chosen | {"action_cost_limit": limit}, key=self.penalty)

    @property
    def _known_environment(self) -> Environment:
        if self.environment is None:
            raise ValueError("expected an identified environment; ask `has_model` first")
        return self.environment

    def _errors(self) -> dict[Parameters, Floats]:
        """The model's error at each setting that was measured in an environment like this one; the latest is last.

        An error that differs from the latest one only by chance is replaced by it, so that steering chases no noise.
        """
        environment = self._known_environment
        errors = {
            setting: measurement.error
            for setting, measurement in self._measurements.items()
            if self._ticks - measurement.tick < MEMORY_TICKS
            and not _has_changed(measurement.predicted, _predicted_losses(environment, setting))
        }
        if not errors:
            return {}
        latest = next(reversed(errors.values()))
        noise = math.exp(ERROR_NOISE_MIN + ERROR_NOISE_OF_NODE / math.sqrt(environment.nodes))
        return {setting: np.clip(latest, error / noise, error * noise) for setting, error in errors.items()}

    def _corrected(self, predicted: Floats, gains: Gains) -> Floats:
        """float64[..., 3], the losses to expect at couplings that have not been measured."""
        environment, errors = self._known_environment, self._errors()
        if not errors:
            return predicted
        measured = (limited_gains(environment, setting) for setting in errors)
        nearest = np.argmin([_distance(gains.k1, gains.k2, other.k1, other.k2) for other in measured], axis=0)
        rows: Floats = np.array(list(errors.values()))
        nearest_error: Floats = rows[nearest]
        latest_error: Floats = rows[-1]
        error = np.maximum(nearest_error, latest_error)
        losses: Floats = predicted * error
        # A cluster that wastes less than predicted still pays the full price of its couplings.
        losses[..., 2] += np.maximum(1.0 - error[..., 2], 0.0) * gains.effort / max(environment.load, 1e-9)
        return losses

    def _penalty(self, kpis: Mapping[str, float | Floats]) -> Floats:
        limits = self._policy.limits
        missed = (limits.violation(kpis) + limits.with_margins.violation(kpis)) / 2.0
        return np.asarray(missed + COST_WEIGHT * np.minimum(kpis["action_cost"], limits.action_cost))


@lru_cache(maxsize=2 * MEASUREMENTS_MAX)
def _predicted_losses(environment: Environment, parameters: Parameters) -> Floats:
    return _losses(predict(environment, parameters))


def _losses(prediction: Prediction) -> Floats:
    losses = np.stack([1.0 - prediction.coherence, 1.0 - prediction.gas, prediction.action_cost], axis=-1)
    return np.asarray(np.clip(losses, *LOSS_RANGE))


def _measured_losses(kpis: Mapping[str, float]) -> Floats:
    return np.asarray(np.clip([1.0 - kpis["coherence"], 1.0 - kpis["gas"], kpis["action_cost"]], *LOSS_RANGE))


def _kpis(losses: Floats) -> dict[str, Floats]:
    disorder, misalignment, cost = losses.T
    return {
        "coherence": np.maximum(1.0 - disorder, 0.0),
        "gas": np.maximum(1.0 - misalignment, 0.0),
        "action_cost": cost,
    }


def _has_changed(earlier: Floats, later: Floats) -> bool:
    return bool(np.abs(np.log(later / earlier)).max() > math.log(CHANGED_FACTOR))


def _distance(lambda1: Floats, lambda2: Floats, other1: float | Floats, other2: float | Floats) -> Floats:
    return np.asarray(np.abs(np.log(other1 / lambda1)) + np.abs(np.log(other2 / lambda2)))
