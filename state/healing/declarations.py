"""Declares what healing aims at and what it may change: KPIs with their limits, and parameters with their ranges."""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import cached_property
from typing import NamedTuple, Self

import numpy as np

from metrics.assessment import Assessment
from metrics.kpi import Limit, Side
from metrics.notation import PLAIN, Notation
from metrics.observation import Floats
from state.nodes.isolation import Mode

# An owner's KPI that misses its limit by this share of it adds so much to the violation.
MISS_SHARE, MISS_VIOLATION = 0.25, 0.05
MARGIN_SHARE = 0.2  # of such a miss
ZERO_LIMIT_UNIT = 0.01  # a limit of 0 says nothing about the scale of its KPI
PERCENTAGES = (90.0, 100.0)  # a lower limit in this range is probably that of a percentage
RATIO_FLOOR = 0.2  # added to a KPI's ratio to its limit, so that values near 0 have a finite logarithm
RATIO_MAX = 1e5
LEVEL_MIN = math.log(RATIO_FLOOR / (1.0 + RATIO_FLOOR))
STEP_FACTOR = 1.5
LOGARITHMIC_RATIO = 4.0  # between the ends of a range, from which a parameter moves by factors
RANGE_STEPS_MIN, RANGE_STEPS_MAX = 8.0, 12.0


@dataclass(frozen=True, slots=True)
class Target:
    """A KPI that healing holds within its limit.

    Attributes:
        sign: 1 if higher values are worse, and otherwise -1.
        margin: steering by a model aims so far inside the limit, so that noise does not break it.
        weight: of its excess in the *violation*, the sum over all KPIs.
        smoothing_ticks: the length of the moving average that is published.
        window_s: the time over which each reading is a mean, if its owner has declared that.
        label: its name for people, if that is another one.
    """

    name: str
    limit: float
    sign: float
    margin: float = 0.0
    weight: float = 1.0
    smoothing_ticks: int = 1
    window_s: float = 0.0
    label: str = ""

    @classmethod
    def declared(cls, name: str, limit: Limit, window_s: float = 0.0) -> Self:
        """An owner's KPI."""
        sign = 1.0 if limit.side is Side.AT_MOST else -1.0
        unit = MISS_SHARE * abs(limit.healthy or limit.critical or 0.0) or ZERO_LIMIT_UNIT
        if limit.side is Side.AT_LEAST and 0.0 < limit.healthy < 1.0:  # probably a share, which cannot exceed 1
            unit = min(unit, 1.0 - limit.healthy)
        return cls(name, limit.healthy, sign, MARGIN_SHARE * unit, MISS_VIOLATION / unit, window_s=window_s)

    def excess(self, values: float | Floats, margin: float = 0.0) -> Floats:
        """What values add to the violation; 0 within the limit, and within a further `margin`."""
        return np.asarray(self.weight * np.maximum(self.sign * (values - self.limit) + margin, 0.0))

    def level(self, value: float) -> float:
        """The logarithm of how many times a value misses the limit: above 0 outside it, whatever its side."""
        if (ideal := self._ideal) is not None:
            ratio = (value - ideal) / (self.limit - ideal)
        elif self.limit > 0.0:
            ratio = self.limit / value if value > 0.0 else RATIO_MAX
        else:
            excess = self.sign * (value - self.limit)
            ratio = 1.0 + excess / (abs(self.limit) or ZERO_LIMIT_UNIT) if excess or self.limit else 0.0
        return math.log((min(max(ratio, 0.0), RATIO_MAX) + RATIO_FLOOR) / (1.0 + RATIO_FLOOR))

    def value(self, levels: Floats) -> Floats:
        """The values that have these levels."""
        ratios = np.clip((1.0 + RATIO_FLOOR) * np.exp(levels) - RATIO_FLOOR, 1.0 / RATIO_MAX, RATIO_MAX)
        if (ideal := self._ideal) is not None:
            return np.asarray(ideal + ratios * (self.limit - ideal))
        if self.limit > 0.0:
            return np.asarray(self.limit / ratios)
        excess = (ratios - 1.0) * abs(self.limit) if self.limit else np.maximum(ratios - 1.0, 0.0) * ZERO_LIMIT_UNIT
        return np.asarray(self.limit + self.sign * excess)

    @property
    def _ideal(self) -> float | None:
        """The best value that the KPI can have, if its limit shows that."""
        if self.limit <= 0.0:
            return None
        if self.sign > 0.0:
            return 0.0
        if self.limit < 1.0:
            return 1.0
        return PERCENTAGES[1] if PERCENTAGES[0] <= self.limit < PERCENTAGES[1] else None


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
        steps_max: the usual steps that the search may take at a time.
        affects: for each KPI that its owner knows it to move, 1 if a higher value raises it, and otherwise -1.
        responds_in_s: how long a change takes to show, if its owner knows that.
        prefer: 1 if a higher value is cheaper, -1 if a lower one is, and otherwise 0.
        floor: the search goes no lower.
        granularity: the search sets only multiples of it; 0 for any value.
        choices: its only values, ascending; then `step` counts them.
        notation: how its values are written.
    """

    name: str
    low: float
    high: float
    step: float
    is_logarithmic: bool = False
    is_whole: bool = False
    mode: Mode = Mode.ACT
    role: Role = Role.SEARCHED
    steps_max: float = 2.0
    affects: Mapping[str, int] = field(default_factory=dict, hash=False)
    responds_in_s: float | None = None
    prefer: int = 0
    floor: float = -math.inf
    granularity: float = 0.0
    choices: tuple[float, ...] = ()
    notation: Notation = PLAIN

    @classmethod
    def of_choices(cls, name: str, choices: Sequence[float]) -> Self:
        """An owner's parameter that has only these values, which are ascending."""
        return cls(name, choices[0], choices[-1], max(1.0, len(choices) / RANGE_STEPS_MIN), choices=tuple(choices))

    @classmethod
    def declared(cls, name: str, low: float, high: float, *, is_whole: bool = False, granularity: float = 0.0) -> Self:
        """An owner's parameter, of which only the range is known."""
        if low > 0.0 and high >= LOGARITHMIC_RATIO * low:
            span = math.log(high / low)
            step = min(max(math.log(STEP_FACTOR), span / RANGE_STEPS_MAX), span / RANGE_STEPS_MIN)
            return cls(name, low, high, step, is_logarithmic=True, is_whole=is_whole, granularity=granularity)
        step = max((high - low) / RANGE_STEPS_MIN, float(is_whole), granularity)
        return cls(name, low, high, step, is_whole=is_whole, granularity=granularity)

    @property
    def decimals(self) -> int:
        """To how many decimals IACE rounds a value."""
        resolution = self.low / 10.0 if self.is_logarithmic else self.step / 100.0
        return 0 if self.is_whole else max(0, math.ceil(round(-math.log10(resolution), 6)))

    def position(self, value: float) -> float:
        """A value in usual steps."""
        if self.choices:
            return float(np.interp(value, self.choices, range(len(self.choices)))) / self.step
        return (math.log(value if value > 0.0 else self.low) if self.is_logarithmic else value) / self.step

    def moved(self, value: float, steps: float) -> float:
        """The value after so many usual steps, whatever the range."""
        if self.choices:
            return float(np.interp((self.position(value) + steps) * self.step, range(len(self.choices)), self.choices))
        return value * math.exp(steps * self.step) if self.is_logarithmic else value + steps * self.step

    def rounded(self, exact: float, start: float, *, is_upward: bool) -> float:
        """The end of a step from `start`: no further than `exact`, but at least the next value that it may have."""
        sign = 1.0 if is_upward else -1.0
        if self.choices:
            ahead = [choice for choice in self.choices[:: int(sign)] if sign * choice > sign * start] or [start]
            return next((choice for choice in reversed(ahead) if round(sign * (exact - choice), 9) >= 0), ahead[0])
        if unit := self.granularity or float(self.is_whole):
            count = max(math.floor(sign * exact / unit + 1e-6), math.floor(sign * start / unit + 1e-6) + 1)
            return round(sign * count * unit, 12) or 0.0
        scale = 10.0**self.decimals
        return sign * max(sign * start, math.floor(sign * exact * scale + 1e-6) / scale) or 0.0

    def clamped(self, value: float) -> float:
        """The nearest value that the parameter may have."""
        return float(min(max(round(value) if self.is_whole else value, self.low), self.high))

    def problem(self, value: float | None) -> str:
        """Why the parameter must not have this value, which is None if the system shows none; "" if it may."""
        if value is None:
            return f"{self.name} is missing among the system's parameters"
        text = self.notation.text
        if self.choices and value not in self.choices:
            return f"{self.name} = {text(value)} is none of its choices, {', '.join(map(text, self.choices))}"
        if not self.low <= value <= self.high:
            return f"{self.name} = {text(value)} is outside its range of {text(self.low)} to {text(self.high)}"
        return f"{self.name} = {text(value)} is no whole number" if self.is_whole and value != round(value) else ""


class Group(NamedTuple):
    """Parameters with the KPIs that they affect, and that no other parameter does; usually those of one program."""

    parameters: frozenset[str]
    kpis: frozenset[str]

    @property
    def name(self) -> str:
        """Its name in the journal."""
        return min(self.parameters)


def groups_of(parameters: Sequence[Tunable]) -> tuple[Group, ...]:
    """The groups by `affects`, if there are several. A parameter without it may affect any KPI, and joins them all."""
    groups: list[Group] = []
    for parameter in parameters:
        if not parameter.affects:
            return ()
        joined = [group for group in groups if not group.kpis.isdisjoint(parameter.affects)]
        names = frozenset([parameter.name]).union(*(group.parameters for group in joined))
        kpis = frozenset(parameter.affects).union(*(group.kpis for group in joined))
        groups = [*(group for group in groups if group not in joined), Group(names, kpis)]
    return tuple(groups) if len(groups) > 1 else ()
