"""Proposes couplings and an I_lim that suit the identified environment, and the α that keeps the supply constant.

Candidates are a logarithmic grid around the current couplings, within a trust region that grows while the limits are
broken and shrinks after a failed trial. The plant model predicts for each the cost, and how far it misses limits that
are a margin stricter than the real ones. The expected gain must justify a trial.

I_lim caps the effort of synchronisation: above it the plant scales both couplings down. It is tuned alone where that is
enough and effort is the problem: the cap withholds coupling that is needed, or synchronisation has become expensive.
Unlike weaker couplings, a cap follows the price, and gives the full coupling back when the price falls.

Pure functions of frozen values: they keep no state and apply nothing; every proposal needs a trial.
Source: docs/qecs/model.md section 6, steps 3, 5 and 6.
"""

import math
from dataclasses import dataclass, replace
from functools import lru_cache

import numpy as np

from metrics.haru.plant_model import Environment, Prediction, limited_gains, predict
from metrics.observation import PARAMETER_BOUNDS, Floats, Parameters

GOLDEN_RATIO = (1.0 + math.sqrt(5.0)) / 2.0
EMISSION_RATE = 0.0103  # share of the initial supply that a CAF of 1 mints in a second
SUPPLY_PULL = 2.0  # see `balancing_alpha`: a deviation of the supply is corrected within some 35 minutes
PRICE_HIGH = 1.5  # κ from which synchronisation counts as expensive
LIMIT_HEADROOM = 1.5  # a raised I_lim is at most so many times the effort of the full couplings
_TINY = 1e-9


@dataclass(frozen=True, slots=True)
class TuningPolicy:
    """Settings of the tuner."""

    # coherence_min, gas_min, action_cost_max: limits for the candidates, stricter than the real ones by a margin
    coherence_min: float = 0.912
    gas_min: float = 0.959
    action_cost_max: float = 0.045
    weight: float = 1.0  # weight of the shortfall against the cost in the objective
    reach: float = 0.35  # natural logarithm of the largest factor by which a coupling moves while the limits hold
    reach_violating: float = 0.70  # likewise while a limit is broken, or predicted to be
    points: int = 21  # candidates along each axis, odd so that the current couplings are included
    gain_min: float = 0.015  # smallest relative improvement that justifies a trial
    gain_floor: float = 0.002  # smallest absolute one; a trial could not distinguish less from noise
    trust_min: float = 0.125  # lower bound of the trust region after failed trials, as a share of the reach
    # the highest I_lim that is proposed: the healthy limit of I_eff, all spent on effort
    effort_budget: float = 0.05


@dataclass(frozen=True, slots=True)
class Outlook:
    """Predicted KPIs and objective for one set of couplings."""

    coherence: float
    gas: float
    action_cost: float
    objective: float
    shortfall: float


@dataclass(frozen=True, slots=True)
class Proposal:
    """Parameters worth a trial."""

    parameters: Parameters  # the current ones, with new couplings or a new I_lim
    present: Outlook  # prediction for the current couplings
    expected: Outlook  # prediction for the new ones
    reason: str  # explanation in words


DEFAULT_POLICY = TuningPolicy()


@lru_cache(maxsize=256)  # the same few environments are looked at again at each evaluation
def outlook(environment: Environment, parameters: Parameters, policy: TuningPolicy = DEFAULT_POLICY) -> Outlook:
    """Predict the KPIs and the objective for the current couplings."""
    return _outlook(predict(environment, parameters), policy, ())


def propose(
    environment: Environment,
    parameters: Parameters,
    *,
    violating: bool,
    trust: float = 1.0,
    policy: TuningPolicy = DEFAULT_POLICY,
) -> Proposal | None:
    """Return the best parameters within reach, or None if no improvement justifies a trial.

    Where effort is at its limit or expensive, I_lim alone changes if that holds the margins, or does about as well as
    other couplings. With other couplings it stays as it is, or is set to `policy.effort_budget` where that is better.

    Args:
        environment: the identified environment.
        parameters: the current ones.
        violating: a limit is broken now; a limit that the model predicts to be broken has the same effect.
        trust: share of the reach that is used, above 0 to 1; see `trust_after`.
        policy: settings of the tuner.
    """
    present = outlook(environment, parameters, policy)
    reach = trust * (policy.reach_violating if violating or present.shortfall > 0.0 else policy.reach)
    steps = np.linspace(-reach, reach, policy.points)
    lambda1 = _within("lambda1", parameters.lambda1 * np.exp(steps))[:, np.newaxis]
    lambda2 = _within("lambda2", parameters.lambda2 * np.exp(steps))[np.newaxis, :]
    best = _best(environment, parameters, lambda1, lambda2, policy)
    if parameters.action_cost_limit != policy.effort_budget:
        budgeted = replace(parameters, action_cost_limit=policy.effort_budget)
        other = _best(environment, budgeted, lambda1, lambda2, policy)
        best = other if other[1].objective < best[1].objective else best
    gain_min = max(policy.gain_floor, policy.gain_min * present.objective)
    if is_throttled(environment, parameters) or environment.price > PRICE_HIGH:
        limited, alone = _best_limit(environment, parameters, reach, trust, policy)
        is_enough = alone.shortfall == 0.0 or alone.objective <= best[1].objective + policy.gain_floor
        if is_enough and present.objective - alone.objective > gain_min:
            best = limited, alone
    changed, expected = best
    if present.objective - expected.objective <= gain_min:
        return None
    changes = ", ".join(
        f"{kpi} {getattr(present, kpi):.{digits}f} → {getattr(expected, kpi):.{digits}f}"
        for kpi, digits in (("coherence", 3), ("gas", 3), ("action_cost", 4))
    )
    reason = f"in the identified environment the model expects {changes}"
    return Proposal(changed, present, expected, reason)


def best_within_bounds(environment: Environment, policy: TuningPolicy = DEFAULT_POLICY) -> Outlook:
    """Predict the KPIs and the objective for the best couplings within their bounds, regardless of the current ones.

    The shortfall is measured against the limits in `policy`, which by default include margins.
    """
    lambda1, lambda2 = (np.geomspace(*PARAMETER_BOUNDS[name], policy.points) for name in ("lambda1", "lambda2"))
    budgeted = Parameters(action_cost_limit=policy.effort_budget)
    return _best(environment, budgeted, lambda1[:, np.newaxis], lambda2[np.newaxis, :], policy)[1]


def regretted(
    environment: Environment, previous: Parameters, present: Parameters, policy: TuningPolicy = DEFAULT_POLICY
) -> bool:
    """Whether going back from `present` to `previous` would make things worse, in the environment as it is *now*.

    A trial is compared with the window before it, which is not comparable once the environment has changed. The model
    is used instead, and the gain it predicts must exceed the sum of its recent errors.
    """
    gain = outlook(environment, previous, policy).objective - outlook(environment, present, policy).objective
    bias = environment.bias
    return gain > abs(bias.coherence) + abs(bias.gas) + abs(bias.action_cost) + policy.gain_min * policy.action_cost_max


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


def _best(
    environment: Environment, parameters: Parameters, lambda1: Floats, lambda2: Floats, policy: TuningPolicy
) -> tuple[Parameters, Outlook]:
    """Return the candidate with the smallest objective, all else as in `parameters`."""
    predicted = predict(environment, parameters, lambda1, lambda2)
    objective = predicted.action_cost + policy.weight * _shortfall(predicted, policy)
    at = np.unravel_index(int(np.argmin(objective)), objective.shape)
    chosen = replace(parameters, lambda1=float(lambda1[at[0], 0]), lambda2=float(lambda2[0, at[1]]))
    return chosen, _outlook(predicted, policy, at)


def _best_limit(
    environment: Environment, parameters: Parameters, reach: float, trust: float, policy: TuningPolicy
) -> tuple[Parameters, Outlook]:
    """Return the best I_lim for the current couplings: up to `reach` below the present effort, or above it.

    A higher limit gives back at most the couplings that are set, so it may rise until it leaves them some headroom. Of
    limits that do about equally well the highest is taken, which a further rise of the price reaches last.
    """
    unlimited = replace(parameters, action_cost_limit=PARAMETER_BOUNDS["action_cost_limit"][1])
    spent, wanted = (
        max(float(limited_gains(environment, each).effort), _TINY) / max(environment.load, _TINY)
        for each in (parameters, unlimited)
    )
    highest = spent * (LIMIT_HEADROOM * wanted / spent) ** trust
    limits = np.minimum(np.geomspace(spent * math.exp(-reach), highest, policy.points), policy.effort_budget)
    limits = _within("action_cost_limit", limits)
    scale = np.minimum(limits / wanted, 1.0)  # a limit acts as a common factor of both couplings
    predicted = predict(environment, unlimited, scale * parameters.lambda1, scale * parameters.lambda2)
    objective = predicted.action_cost + policy.weight * _shortfall(predicted, policy)
    at = np.argmin(objective)
    if limits[at] > spent:
        at = np.flatnonzero(objective <= objective[at] + policy.gain_floor).max(initial=at)
    return replace(parameters, action_cost_limit=float(limits[at])), _outlook(predicted, policy, (at,))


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


def _within(name: str, values: Floats) -> Floats:
    low, high = PARAMETER_BOUNDS[name]
    return np.clip(values, low, high)
