"""Declares what healing aims at and what it may change: the owner's KPIs and parameters, and by default the QECS' own.

The search reads only these declarations. Steering, which has a model of a QECS cluster, uses that cluster's names too.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import cached_property
from typing import Self

import numpy as np

from metrics.kpi import Limit, Side
from metrics.observation import Floats
from metrics.parameters import PARAMETER_BOUNDS
from state.nodes.isolation import Mode

SMOOTHING_TICKS = 15  # length of the averages of the QECS' KPIs
COUPLINGS = ("lambda1", "lambda2")
# The KPIs that the model predicts, with the parameters that affect them.
TUNABLE_KPIS: Mapping[str, tuple[str, ...]] = {
    "coherence": COUPLINGS,
    "gas": COUPLINGS,
    "action_cost": (*COUPLINGS, "action_cost_limit", "alpha"),
}
SUPPLY_KPI = "delta_entropy"  # it includes the change of the supply, which α alone controls
DELTA_ENTROPY_MAX = 0.002
ENTROPY_WEIGHT = 5.0  # in the objective J: docs/reference/model.md section 2
ALPHA_MIN = 0.1  # IACE sets no lower α by itself, so the emission never stops

LOSS_MAX = 100.0
# An owner's KPI that misses its limit by this share of it adds as much to the violation as GAS at its critical limit.
MISS_SHARE, MISS_VIOLATION = 0.25, 0.05
MARGIN_SHARE = 0.2  # of such a miss
STEP_FACTOR = 1.5
LOGARITHMIC_RATIO = 4.0  # between the ends of a range, from which a parameter moves by factors
RANGE_STEPS_MIN, RANGE_STEPS_MAX = 8.0, 12.0


@dataclass(frozen=True, slots=True)
class Target:
    """A KPI that healing holds within its limit. Its *loss* is its distance from its ideal.

    Attributes:
        sign: 1 if higher values are worse, and otherwise -1.
        ideal: no value counts as better than this one.
        loss_unit: losses above it are compared by their ratio.
        margin: healing aims so far inside the limit, so that noise does not break it.
        weight: of its excess in the *violation*, the sum over all KPIs.
        smoothing_ticks: the length of the moving average that is published.
    """

    name: str
    limit: float
    sign: float
    ideal: float
    loss_unit: float
    margin: float = 0.0
    weight: float = 1.0
    loss_max: float = LOSS_MAX
    smoothing_ticks: int = SMOOTHING_TICKS

    @classmethod
    def declared(cls, name: str, limit: Limit) -> Self:
        """An owner's KPI, of which only the limit is known."""
        sign = 1.0 if limit.side is Side.AT_MOST else -1.0
        unit = MISS_SHARE * abs(limit.healthy) or 1.0
        if limit.side is Side.AT_LEAST and 0.0 < limit.healthy < 1.0:  # probably a share, which cannot exceed 1
            unit = min(unit, 1.0 - limit.healthy)
        weight = MISS_VIOLATION / unit
        ideal = limit.healthy - sign * unit
        return cls(name, limit.healthy, sign, ideal, unit, MARGIN_SHARE * unit, weight, LOSS_MAX / weight, 1)

    def excess(self, values: float | Floats, margin: float = 0.0) -> Floats:
        """What values add to the violation; 0 within the limit, and within a further `margin`."""
        return np.asarray(self.weight * np.maximum(self.sign * (values - self.limit) + margin, 0.0))

    def loss(self, value: float) -> float:
        """The loss of a value."""
        return min(max(self.sign * (value - self.ideal), 0.0), self.loss_max)


@dataclass(frozen=True)
class Limits:
    """The healthy limits that healing holds: those of the model's KPIs, of ΔH, and the owner's own."""

    coherence: float = 0.90
    gas: float = 0.95
    action_cost: float = 0.05
    delta_entropy: float = DELTA_ENTROPY_MAX
    own: tuple[Target, ...] = ()
    has_margins: bool = False

    @cached_property
    def targets(self) -> Mapping[str, Target]:
        """The KPIs of the violation, by name."""
        targets = (
            Target("coherence", self.coherence, -1.0, ideal=1.0, loss_unit=0.1, margin=0.012, loss_max=1.0),
            Target("gas", self.gas, -1.0, ideal=1.0, loss_unit=0.05, margin=0.009, loss_max=1.0),
            Target("action_cost", self.action_cost, 1.0, ideal=0.0, loss_unit=0.05, margin=0.1 * self.action_cost),
            *self.own,
        )
        return {target.name: target for target in targets}

    @cached_property
    def supply(self) -> Target:
        """The KPI that only the slow parameters affect. It is no part of the violation."""
        return Target(SUPPLY_KPI, self.delta_entropy, 1.0, 0.0, DELTA_ENTROPY_MAX, weight=ENTROPY_WEIGHT)

    @cached_property
    def judged(self) -> Mapping[str, Target]:
        """All KPIs that a trial is judged on, by name."""
        return {**self.targets, self.supply.name: self.supply}

    @cached_property
    def with_margins(self) -> Self:
        """The stricter limits that healing aims at."""
        return replace(self, has_margins=True)

    def excess(self, kpi: str, values: float | Floats) -> Floats:
        """What values of a KPI add to the violation."""
        target = self.targets[kpi]
        return target.excess(values, target.margin if self.has_margins else 0.0)

    def violation(self, kpis: Mapping[str, float | Floats]) -> Floats:
        """The sum of the excesses, elementwise; a KPI that is absent has none."""
        return np.asarray(sum(self.excess(kpi, kpis[kpi]) for kpi in self.targets if kpi in kpis))


class Role(Enum):
    """How the search treats a parameter."""

    SEARCHED = auto()
    SLOW = auto()  # it may seldom change, needs a reason, and has its trials to itself
    STEERED = auto()  # only the model changes it


@dataclass(frozen=True, slots=True)
class Tunable:
    """A parameter that healing may change within its range.

    Attributes:
        step: a usual step; of the value's logarithm if `is_logarithmic`.
        guesses: the values towards which a search begins. After each pause of healing, the next one has its turn.
        hunch: the expected loss for each step away from the guess, in sizes of the parameters' effect.
        floor: the search goes no lower.
    """

    name: str
    low: float
    high: float
    step: float
    is_logarithmic: bool = False
    is_whole: bool = False
    mode: Mode = Mode.ACT
    role: Role = Role.SEARCHED
    guesses: tuple[float, ...] = ()
    hunch: float = 0.0
    floor: float = -math.inf

    @classmethod
    def declared(cls, name: str, low: float, high: float, *, is_whole: bool = False) -> Self:
        """An owner's parameter, of which only the range is known."""
        if low > 0.0 and high >= LOGARITHMIC_RATIO * low:
            span = math.log(high / low)
            step = min(max(math.log(STEP_FACTOR), span / RANGE_STEPS_MAX), span / RANGE_STEPS_MIN)
            return cls(name, low, high, step, is_logarithmic=True, is_whole=is_whole)
        return cls(name, low, high, max((high - low) / RANGE_STEPS_MIN, float(is_whole)), is_whole=is_whole)

    @property
    def decimals(self) -> int:
        """To how many decimals IACE rounds a value."""
        resolution = self.low / 10.0 if self.is_logarithmic else self.step / 100.0
        return 0 if self.is_whole else max(0, math.ceil(round(-math.log10(resolution), 6)))

    def position(self, value: float) -> float:
        """A value in usual steps."""
        return (math.log(value if value > 0.0 else self.low) if self.is_logarithmic else value) / self.step

    def moved(self, value: float, steps: float) -> float:
        """The value after so many usual steps, whatever the range."""
        return value * math.exp(steps * self.step) if self.is_logarithmic else value + steps * self.step

    def clamped(self, value: float) -> float:
        """The nearest value that the parameter may have."""
        return float(min(max(round(value) if self.is_whole else value, self.low), self.high))

    def problem(self, value: float | None) -> str:
        """Why the parameter must not have this value, which is None if the system shows none; "" if it may."""
        if value is None:
            return f"{self.name} is missing among the system's parameters"
        if not self.low <= value <= self.high:
            return f"{self.name} = {value:g} is outside its range of {self.low:g} to {self.high:g}"
        return f"{self.name} = {value:g} is no whole number" if self.is_whole and value != round(value) else ""


def _coupling(name: str, guesses: tuple[float, ...], hunch: float) -> Tunable:
    step = math.log(STEP_FACTOR)
    return Tunable(name, *PARAMETER_BOUNDS[name], step, is_logarithmic=True, guesses=guesses, hunch=hunch)


QECS_PARAMETERS = (
    _coupling("lambda1", guesses=(0.5, 0.12, 0.13, 0.7), hunch=0.1),
    _coupling("lambda2", guesses=(1.0, 0.35, 0.12, 0.15), hunch=0.22),
    Tunable(
        "alpha",
        *PARAMETER_BOUNDS["alpha"],
        0.5,
        role=Role.SLOW,
        guesses=(1.0, ALPHA_MIN, 2.0),
        hunch=0.2,
        floor=ALPHA_MIN,
    ),
    Tunable("action_cost_limit", *PARAMETER_BOUNDS["action_cost_limit"], 0.1, role=Role.STEERED),
)
