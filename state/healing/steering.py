"""Chooses the next values of the couplings and of I_lim.

With a model, steering goes straight to the best setting of the whole range, and does so again whenever a clearly better
one appears. Without one, as for a cluster that reports no phases, it takes fixed steps.

Source: docs/qecs/model.md section 6.
"""

import math
from collections.abc import Iterable, Mapping
from dataclasses import replace

from metrics.kpi import KPI_LABELS
from metrics.observation import PARAMETER_BOUNDS, Parameters
from state.healing import COUPLINGS, TUNABLE_KPIS, Change, HealingPolicy
from state.healing.expectations import Expectations
from state.journal.records import GRAY_BOX

# A step may seem to gain this share of the penalty by chance:
CHANCE_OF_NODE = 1.1  # over the root of the nodes in all averaged estimates,
CHANCE_MIN = 0.08  # but at least this
GAIN_ENOUGH = 0.025  # this gain is worth a step however much is lost
UNMEASURED_GAIN = 0.12  # a step that gains less, and leaves a limit broken, waits for a measurement
DIGITS = 6  # of a coupling after a fixed step
# In the order in which they are tried; exponents of the step for λ1 and λ2.
FIXED_STEPS: Mapping[str, tuple[int, int]] = {
    "both_up": (1, 1),
    "global_up": (0, 1),
    "local_up": (1, 0),
    "both_down": (-1, -1),
}


def steer(expectations: Expectations, parameters: Parameters, gain_min: float, reason: str) -> Change | None:
    """The step to the best setting, if it gains more than `gain_min` and than chance, or ends a measured violation."""
    present = expectations.penalty(parameters)
    best = expectations.best()
    samples = sum(estimate.nodes for estimate in expectations.steady.estimates) or 1
    by_chance = max(CHANCE_OF_NODE / math.sqrt(samples), CHANCE_MIN)
    if not expectations.holds(best):  # it may turn out worse, and the model errs by a share of the whole cost
        error = by_chance * max(present, expectations.kpis(parameters)["action_cost"])
        gain_min = max(gain_min, min(error, GAIN_ENOUGH) if expectations.is_measured else max(error, UNMEASURED_GAIN))
    elif expectations.is_measured and not expectations.holds(parameters):
        gain_min = 0.0
    else:
        gain_min = max(gain_min, by_chance * present)
    return Change(GRAY_BOX, best, reason) if present - expectations.penalty(best) > gain_min else None


def labels(kpis: Iterable[str]) -> str:
    """The names of KPIs as operators know them."""
    return ", ".join(KPI_LABELS[name] for name in kpis)


def fixed_step(
    policy: HealingPolicy, parameters: Parameters, unhealthy: tuple[str, ...], *, last_direction: str, last_kept: bool
) -> Change | None:
    """The next fixed step, or None if no coupling can help or every bound is reached.

    Args:
        policy: the numbers.
        parameters: the current ones.
        unhealthy: KPIs persistently outside their limits.
        last_direction: direction of the latest closed trial, "" if there was none.
        last_kept: whether that trial was kept; the next step then goes the same way.
    """
    tunable = sorted(TUNABLE_KPIS.keys() & set(unhealthy))
    if not tunable:
        return None
    names = list(FIXED_STEPS)
    first = 0 if last_direction not in names else names.index(last_direction) + (0 if last_kept else 1)
    for offset in range(len(names)):
        direction = names[(first + offset) % len(names)]
        values = {}
        for name, exponent in zip(COUPLINGS, FIXED_STEPS[direction], strict=True):
            low, high = PARAMETER_BOUNDS[name]
            stepped = getattr(parameters, name) * policy.step**exponent
            values[name] = round(min(high, max(low, stepped)), DIGITS)
        changed = replace(parameters, **values)
        if changed != parameters:
            return Change(direction, changed, f"{labels(tunable)} outside limits; a fixed step")
    return None
