"""Chooses the next values of the couplings and of I_lim by the model of the cluster.

Steering goes straight to the best setting of the whole range, and does so again whenever a clearly better one appears.

Source: docs/reference/model.md section 6.
"""

import math
from collections.abc import Iterable

from metrics.kpi import KPI_LABELS
from metrics.parameters import Parameters
from state.healing import Change
from state.healing.expectations import Expectations
from state.journal.records import GRAY_BOX

# A step may seem to gain this share of the penalty by chance:
CHANCE_OF_NODE = 1.1  # over the root of the nodes in all averaged estimates,
CHANCE_MIN = 0.08  # but at least this
GAIN_ENOUGH = 0.025  # this gain is worth a step however much is lost
UNMEASURED_GAIN = 0.12  # a step that gains less, and leaves a limit broken, waits for a measurement


def steer(expectations: Expectations, parameters: Parameters, gain_min: float, reason: str) -> Change | None:
    """The step to the best setting; None if it is not worth taking.

    A step must end a measured violation, or else gain more than `gain_min` and more than chance explains.
    """
    present_penalty = expectations.penalty(parameters)
    best = expectations.best()
    samples = sum(estimate.nodes for estimate in expectations.steady.estimates) or 1
    chance_share = max(CHANCE_OF_NODE / math.sqrt(samples), CHANCE_MIN)
    if not expectations.holds(best):
        # No setting holds all limits, as in an overload. The step may turn out worse, because the model errs by a
        # share of the whole cost.
        error = chance_share * max(present_penalty, expectations.kpis(parameters)["action_cost"])
        if expectations.is_measured:
            gain_min = max(gain_min, min(error, GAIN_ENOUGH))
        else:
            unmeasured_gain_min = max(error, UNMEASURED_GAIN)
            gain_min = max(gain_min, unmeasured_gain_min)
    elif expectations.is_measured and not expectations.holds(parameters):
        gain_min = 0.0  # the step ends a measured violation
    else:
        gain_min = max(gain_min, chance_share * present_penalty)
    gain = present_penalty - expectations.penalty(best)
    return Change(GRAY_BOX, best, reason) if gain > gain_min else None


def labels(kpis: Iterable[str]) -> str:
    """The names of KPIs as operators know them."""
    return ", ".join(KPI_LABELS.get(name, name) for name in kpis)
