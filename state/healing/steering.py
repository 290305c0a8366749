"""Chooses the next values of the couplings and of I_lim.

With a model, steering goes straight to the best setting of the whole range, and does so again whenever a clearly better
one appears. Without one, as for a cluster that reports no phases, it takes fixed steps.

Source: docs/qecs/model.md section 6.
"""

from collections.abc import Iterable, Mapping
from dataclasses import replace

from metrics.observation import PARAMETER_BOUNDS, Parameters
from state.healing import COUPLINGS, KPI_LABELS, TUNABLE_KPIS, Change, HealingPolicy
from state.healing.expectations import Expectations
from state.journal.records import GRAY_BOX

GAIN_SHARE = 0.1  # of the present penalty, that a step must be expected to gain; less may be the estimate's noise
GAIN_ENOUGH = 0.02  # this gain is worth a step however large the penalty is
URGENT_SHARE = 0.5  # a smaller gain must also hold in the average environment, so that steering comes to rest
DIGITS = 6  # of a coupling after a fixed step
# In the order in which they are tried; exponents of the step for λ1 and λ2.
FIXED_STEPS: Mapping[str, tuple[int, int]] = {
    "both_up": (1, 1),
    "global_up": (0, 1),
    "local_up": (1, 0),
    "both_down": (-1, -1),
}


def steer(expectations: Expectations, parameters: Parameters, gain_min: float, reason: str) -> Change | None:
    """The step to the best setting; None unless it lowers the penalty clearly, and by more than `gain_min`."""
    present = expectations.penalty(parameters)
    best = expectations.best()
    gain = present - expectations.penalty(best)
    gain_min = max(gain_min, min(GAIN_SHARE * present, GAIN_ENOUGH))
    if gain_min < gain < URGENT_SHARE * present:
        average = expectations.average_environment()
        gain = expectations.penalty(parameters, average) - expectations.penalty(best, average)
    return Change(GRAY_BOX, best, reason) if gain > gain_min else None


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
