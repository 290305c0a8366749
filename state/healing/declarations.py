"""Declares what healing aims at and what it may change: KPIs with their limits, and parameters with their ranges."""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import cached_property
from typing import Self

import numpy as np

from metrics.assessment import Assessment
from metrics.kpi import Limit, Side
from metrics.observation import Floats
from state.nodes.isolation import Mode

LOSS_MAX = 100.0
# An owner's KPI that misses its limit by this share of it adds so much to the violation.
MISS_SHARE, MISS_VIOLATION = 0.25, 0.05
MARGIN_SHARE = 0.2  # of such a miss
# A limit of 0 says nothing about the scale of its KPI. A share then misses it by 1 %, and a count may be in thousands.
ZERO_LIMIT_UNIT = 0.01
ZERO_LIMIT_LOSS_MAX = 2000.0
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
        label: its name for people, if that is another one.
    """

    name: str
    limit: float
    sign: float
    ideal: float
    loss_unit: float
    margin: float = 0.0
    weight: float = 1.0
    loss_max: float = LOSS_MAX
    smoothing_ticks: int = 1
    label: str = ""

    @classmethod
    def declared(cls, name: str, limit: Limit) -> Self:
        """An owner's KPI, of which only the limit is known."""
        sign = 1.0 if limit.side is Side.AT_MOST else -1.0
        unit = MISS_SHARE * abs(limit.healthy or limit.critical or 0.0) or ZERO_LIMIT_UNIT
        if limit.side is Side.AT_LEAST and 0.0 < limit.healthy < 1.0:  # probably a share, which cannot exceed 1
            unit = min(unit, 1.0 - limit.healthy)
        weight = MISS_VIOLATION / unit
        ideal = limit.healthy - sign * unit
        loss_max = LOSS_MAX / weight if limit.healthy else max(LOSS_MAX / weight, ZERO_LIMIT_LOSS_MAX)
        return cls(name, limit.healthy, sign, ideal, unit, MARGIN_SHARE * unit, weight, loss_max)

    def excess(self, values: float | Floats, margin: float = 0.0) -> Floats:
        """What values add to the violation; 0 within the limit, and within a further `margin`."""
        return np.asarray(self.weight * np.maximum(self.sign * (values - self.limit) + margin, 0.0))

    def loss(self, value: float) -> float:
        """The loss of a value."""
        return min(max(self.sign * (value - self.ideal), 0.0), self.loss_max)


@dataclass(frozen=True)
class Limits:
    """The healthy limits that healing holds. A kind of system may add its own to the owner's."""

    own: tuple[Target, ...] = ()
    has_margins: bool = False

    @cached_property
    def targets(self) -> Mapping[str, Target]:
        """The KPIs of the violation, by name."""
        return {target.name: target for target in self.own}

    @cached_property
    def slow(self) -> Target | None:
        """A rate of change that only the slow parameters affect. Its size counts, and is no part of the violation."""
        return None

    @property
    def cost(self) -> Target | None:
        """The KPI that is worth lowering even within its limit."""
        return None

    @cached_property
    def judged(self) -> Mapping[str, Target]:
        """All KPIs that a trial is judged on, by name."""
        return self.targets if self.slow is None else {**self.targets, self.slow.name: self.slow}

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

    def slow_excess(self, kpis: Mapping[str, float | Floats], margin_share: float = 0.0) -> float | Floats:
        """The excess of the slow KPI over its limit, less a share of that; 0 without one."""
        slow = self.slow
        return 0.0 if slow is None else slow.excess(kpis.get(slow.name, 0.0), margin_share * slow.limit)

    def is_only_slow(self, kpis: Sequence[str]) -> bool:
        """Whether these KPIs are the slow one alone."""
        return self.slow is not None and list(kpis) == [self.slow.name]

    def labels(self, kpis: Iterable[str]) -> str:
        """The names of judged KPIs as operators know them."""
        return ", ".join(self.judged[name].label or name for name in kpis)

    def broken(self, assessment: Assessment) -> tuple[str, ...]:
        """The KPIs of the violation that are persistently outside their limits."""
        return tuple(name for name in assessment.unhealthy(trusted=True) if name in self.targets)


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
