"""Proposes couplings and an I_lim on a grid near the present ones, within a trust region."""

import math
from dataclasses import dataclass, replace

import numpy as np

from metrics.haru.plant_model import Environment, limited_gains, predict
from metrics.haru.tuning import DEFAULT_POLICY, Outlook, TuningPolicy, _outlook, _shortfall, is_throttled, outlook
from metrics.observation import PARAMETER_BOUNDS, Floats, Parameters

PRICE_HIGH = 1.5  # κ from which synchronisation counts as expensive
LIMIT_HEADROOM = 1.5  # a raised I_lim is at most so many times the effort of the full couplings
_TINY = 1e-9


@dataclass(frozen=True, slots=True)
class Proposal:
    """Parameters worth a trial."""

    parameters: Parameters  # the current ones, with new couplings or a new I_lim
    present: Outlook  # prediction for the current couplings
    expected: Outlook  # prediction for the new ones
    reason: str  # explanation in words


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
    spent, unlimited_effort = (
        max(float(limited_gains(environment, setting).effort), _TINY) / max(environment.load, _TINY)
        for setting in (parameters, unlimited)
    )
    highest = spent * (LIMIT_HEADROOM * unlimited_effort / spent) ** trust
    limits = np.minimum(np.geomspace(spent * math.exp(-reach), highest, policy.points), policy.effort_budget)
    limits = _within("action_cost_limit", limits)
    scale = np.minimum(limits / unlimited_effort, 1.0)  # a limit acts as a common factor of both couplings
    predicted = predict(environment, unlimited, scale * parameters.lambda1, scale * parameters.lambda2)
    objective = predicted.action_cost + policy.weight * _shortfall(predicted, policy)
    at = np.argmin(objective)
    if limits[at] > spent:
        at = np.flatnonzero(objective <= objective[at] + policy.gain_floor).max(initial=at)
    return replace(parameters, action_cost_limit=float(limits[at])), _outlook(predicted, policy, (at,))


def _within(name: str, values: Floats) -> Floats:
    low, high = PARAMETER_BOUNDS[name]
    return np.clip(values, low, high)
