"""Says how far the truth may be from what the gray box estimates for a setting that is not in force.

The model errs by a factor of the *loss*, which is 1 − coherence, 1 − GAS, or I_eff. The factor grows with I_eff,
because the model leaves out slipping phases and backlogs.
"""

from collections.abc import Mapping
from typing import NamedTuple

from state.qecs.declarations import ClusterLimits

FACTOR_MIN = 1.4
FACTOR_MAX = 3.5
FACTOR_PER_COST: Mapping[str, float] = {"coherence": 2.0, "gas": 1.0, "action_cost": 5.0}


class Deviation(NamedTuple):
    """By how much the truth may be below an estimate, and above it."""

    below: float = 0.0
    above: float = 0.0


def deviation(kpi: str, estimates: Mapping[str, float]) -> Deviation:
    """The possible error of the estimate of one KPI."""
    estimate = estimates[kpi]
    loss = estimate if kpi == "action_cost" else 1.0 - estimate
    factor = min(FACTOR_MAX, FACTOR_MIN + FACTOR_PER_COST[kpi] * estimates["action_cost"])
    better, worse = loss - loss / factor, loss * factor - loss
    return Deviation(better, worse) if kpi == "action_cost" else Deviation(min(worse, estimate), better)


def deviations(estimates: Mapping[str, float], limits: ClusterLimits) -> dict[str, Deviation]:
    """The possible errors of the three KPIs, and of the violation and the objective that follow from them."""
    errors = {kpi: deviation(kpi, estimates) for kpi in FACTOR_PER_COST}
    lowest = {kpi: estimates[kpi] - error.below for kpi, error in errors.items()}
    highest = {kpi: estimates[kpi] + error.above for kpi, error in errors.items()}
    best = highest | {"action_cost": lowest["action_cost"]}
    worst = lowest | {"action_cost": highest["action_cost"]}
    for name, cost_max in (("violation", 0.0), ("objective", limits.action_cost)):
        low, estimate, high = (
            float(limits.violation(kpis)) + min(kpis["action_cost"], cost_max) for kpis in (best, estimates, worst)
        )
        errors[name] = Deviation(estimate - low, high - estimate)
    return errors
