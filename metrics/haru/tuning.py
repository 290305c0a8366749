"""Rates a setting in an identified environment, and finds the α that keeps the supply constant.

These are pure functions of frozen values. Source: docs/reference/model.md section 6.
"""

import math
from dataclasses import dataclass, field
from functools import lru_cache

import numpy as np

from metrics.haru.plant_model import Environment, Prediction, limited_gains, predict
from metrics.observation import Floats
from metrics.parameters import PARAMETER_BOUNDS, Parameters

GOLDEN_RATIO = (1.0 + math.sqrt(5.0)) / 2.0
EMISSION_RATE = 0.0103  # share of the initial supply that a CAF of 1 mints in a second
SUPPLY_PULL = 2.0  # see `balancing_alpha`: a deviation of the supply is corrected within some 35 minutes


@dataclass(frozen=True, slots=True)
class TuningPolicy:
    """The limits by which a setting is rated, and the lowest trust after failed trials."""

    # coherence_min, gas_min, action_cost_max: limits for the candidates, stricter than the real ones by a margin
    coherence_min: float = 0.912
    gas_min: float = 0.959
    action_cost_max: float = 0.045
    weight: float = 1.0  # weight of the shortfall against the cost in the objective
    trust_min: float = field(default=0.125, kw_only=True)  # lower bound of `trust_after`


@dataclass(frozen=True, slots=True)
class Outlook:
    """Predicted KPIs and objective for one set of couplings."""

    coherence: float
    gas: float
    action_cost: float
    objective: float
    shortfall: float


DEFAULT_POLICY = TuningPolicy()


@lru_cache(maxsize=256)  # the same few environments are looked at again at each evaluation
def outlook(environment: Environment, parameters: Parameters, policy: TuningPolicy = DEFAULT_POLICY) -> Outlook:
    """Predict the KPIs and the objective for the current couplings."""
    return _outlook(predict(environment, parameters), policy, ())


def is_throttled(environment: Environment, parameters: Parameters) -> bool:
    """Whether effort is at I_lim, so that the plant couples its nodes more weakly than λ1 and λ2 ask for."""
    return bool(limited_gains(environment, parameters).k1 < parameters.lambda1)


def trust_after(trust: float, *, kept: bool, policy: TuningPolicy = DEFAULT_POLICY) -> float:
    """Trust after a trial: doubled up to 1 if it was kept, halved if it was rolled back."""
    return min(1.0, 2.0 * trust) if kept else max(policy.trust_min, trust / 2.0)


def balancing_alpha(
    *, burn: float, supply: float, supply_genesis: float, coherence: float, gas_target: float, pull: float = SUPPLY_PULL
) -> float:
    """Return the α at which emission replaces the burn and returns the supply to its initial value; within α's bounds.

    Args:
        burn: tokens burned in a tick, smoothed over some 30 ticks.
        supply: tokens in existence.
        supply_genesis: S0.
        coherence: C, smoothed likewise.
        gas_target: GAS_target; at or above `coherence` no α mints anything, and the upper bound is returned.
        pull: gain of the correction: relative change of emission per relative deviation of the supply from S0.
    """
    low, high = PARAMETER_BOUNDS["alpha"]
    reward = math.log(coherence / gas_target) if coherence > gas_target > 0.0 else 0.0
    minted = EMISSION_RATE * supply_genesis * reward / GOLDEN_RATIO
    target = burn * (1.0 + pull * (1.0 - supply / supply_genesis))
    return high if minted <= 0.0 else min(high, max(low, target / minted))


def _shortfall(predicted: Prediction, policy: TuningPolicy) -> Floats:
    """By how much the limits are missed."""
    return (
        np.maximum(policy.coherence_min - predicted.coherence, 0.0)
        + np.maximum(policy.gas_min - predicted.gas, 0.0)
        + np.maximum(predicted.action_cost - policy.action_cost_max, 0.0)
    )


def _outlook(predicted: Prediction, policy: TuningPolicy, at: tuple[np.intp, ...]) -> Outlook:
    """The prediction for the candidate at this index."""
    shortfall, cost = float(_shortfall(predicted, policy)[at]), float(predicted.action_cost[at])
    objective = cost + policy.weight * shortfall
    return Outlook(float(predicted.coherence[at]), float(predicted.gas[at]), cost, objective, shortfall)
