"""Estimates the effect of other parameters with the gray box; `expected_effects.py` has the other methods."""

import math
from dataclasses import asdict

import numpy as np

from controller.proposals.expected_effects import LEVELS, Z_90, Confidence, Effect, Estimate, within
from controller.proposals.model_error import Deviation, deviations
from controller.views.report.run_record import RunRecord
from metrics.haru.environment import BIAS_LIMIT
from metrics.haru.plant_model import Environment
from metrics.haru.tuning import outlook
from metrics.parameters import Parameters
from state.qecs.declarations import SMOOTHING_TICKS, ClusterLimits

LATE_TICKS = 30  # a KPI outside its limits for as long is considered persistently outside
MODEL_ERROR = 0.003  # error of a prediction in lock: docs/reference/model.md section 6
MOVEMENT_SHARE = 0.15  # of a KPI's loss; it moves so far by itself until a trial has been measured
GAIN_MIN = 0.0007  # of the objective, beyond the model's errors
PREDICTED = ("coherence", "gas", "action_cost")


def predicted(environment: Environment, old: Parameters, new: Parameters, record: RunRecord, trust: float) -> Estimate:
    """The gray box's prediction of the change from `old` to `new` in an environment."""
    present, expected = outlook(environment, old), outlook(environment, new)
    current_kpis, alternative_kpis, bias = asdict(present), asdict(expected), asdict(environment.bias)
    effects = {}
    for name in PREDICTED:
        recent, error = _of_late(record, name) or (current_kpis[name], 0.0)
        unbiased = alternative_kpis[name] - bias[name]
        model_error = recent - (current_kpis[name] - bias[name])
        if abs(model_error) > BIAS_LIMIT:  # the model corrects itself by at most that
            bias[name] = model_error
        half = abs(bias[name]) / 2.0 + MODEL_ERROR + Z_90 * math.sqrt(2.0) * error
        half += MOVEMENT_SHARE * abs(recent if name == "action_cost" else 1.0 - recent)
        effects[name] = within(unbiased + bias[name] / 2.0 - recent, half)
    gain, errors = present.objective - expected.objective, sum(map(abs, bias.values()))
    effects["objective"] = within(-gain, errors)
    # The recent error says little about a setting under which the cluster would be unhealthy.
    is_unhealthy = 0.0 < ClusterLimits().violation(alternative_kpis) < math.inf
    if is_unhealthy:
        further = deviations(alternative_kpis, ClusterLimits())
        outside = [name for name in PREDICTED if ClusterLimits().excess(name, alternative_kpis[name])]
        effects |= {name: _widened(effects[name], further[name]) for name in (*outside, "objective")}
        errors += further["objective"].above
    significant = gain > errors + GAIN_MIN
    comparison = (
        f"the gain of {gain:.4f} in the objective is {'larger' if significant else 'no larger'} than the "
        "model's recent errors"
    )
    level = LEVELS[int(significant) + int(significant and trust >= 1.0)]
    return Estimate(
        "gray_box",
        f"the model's prediction for the identified environment, minus the mean of the last {LATE_TICKS} ticks"
        f"; the interval covers the prediction with and without the model's recent error, plus {MODEL_ERROR:g} and "
        f"{Z_90} standard errors of a difference on each side, the KPIs' own movement"
        f"{', and the larger error of the model outside the healthy limits' if is_unhealthy else ''}",
        # If the model expects no commits at all, I_eff is infinite, and a change from it is not a number.
        {name: effect for name, effect in effects.items() if math.isfinite(effect.change)},
        Confidence(
            level, f"{comparison} ({errors:.4f} in all); trust in the model after earlier trials is {trust:g} of 1"
        ),
        bias,
    )


def _widened(effect: Effect, error: Deviation) -> Effect:
    """The effect with the error of the predicted side."""
    if effect.low is None or effect.high is None:
        return effect
    return Effect(effect.change, effect.low - error.below, effect.high + error.above)


def _of_late(record: RunRecord, name: str) -> tuple[float, float] | None:
    """Mean of a KPI over its last known ticks, with its standard error; None if there are fewer than two."""
    values = [value for value in record.history.values.get(name, ()) if math.isfinite(value)][-LATE_TICKS:]
    if len(values) < 2:  # noqa: PLR2004 - a single value has no spread
        return None
    return float(np.mean(values)), float(np.std(values, ddof=1)) / math.sqrt(max(2.0, len(values) / SMOOTHING_TICKS))
