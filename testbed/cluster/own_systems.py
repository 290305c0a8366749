"""Draws systems that have only KPIs and parameters of their own. They share no code and no name with IACE.

Each useful parameter has a best position in its range, and worsens a KPI with its distance from there. A trouble moves
such positions, or worsens a KPI whatever the parameters are. Useless parameters affect nothing.
"""

import math
import random
from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum

TICKS = 1800
PROMPT_TICKS = 15
USELESS_SHARE = 0.4


class Trouble(StrEnum):
    """What happens to a system."""

    NONE = "none"
    JUMP = "the best values jump"
    DRIFT = "the best values drift"
    PASSING = "a fault passes by itself"
    LASTING = "no value helps"


@dataclass(frozen=True)
class Knob:
    """A parameter. Its positions go from 0 to 1 over its range.

    Attributes:
        kpi: the KPI that it affects; None if it is useless.
        best, later_best: the best position before the trouble and after it.
        reach: the distance from the best position that uses up the KPI's headroom.
        other_side: the share of the effect that it has beyond the later best position; 0 if more does no harm.
    """

    name: str
    low: float
    high: float
    is_logarithmic: bool
    is_whole: bool
    kpi: str | None
    best: float
    later_best: float
    reach: float
    power: float
    other_side: float

    @classmethod
    def drawn(cls, rng: random.Random, name: str, kpi: str | None, *, moves: bool) -> Knob:
        is_logarithmic = rng.random() < 0.6
        is_whole = rng.random() < 0.5
        unit = float(rng.choice((1, 2, 5, 10)) if is_whole else 10 ** rng.randint(-2, 3))
        low = unit if is_logarithmic else unit * rng.choice((0, 0, 10))
        high = unit * (rng.choice((30, 64, 100, 500)) if is_logarithmic else rng.choice((30, 50, 100)))
        best = rng.uniform(0.25, 0.75)
        reach = rng.uniform(0.08, 0.2)
        shift = reach * rng.uniform(1.5, 3.0) * rng.choice((-1, 1)) if moves else 0.0
        later_best = best + shift if 0.05 < best + shift < 0.95 else min(max(best - shift, 0.05), 0.95)
        shape = (rng.uniform(1.0, 2.0), rng.choice((0.0, 0.3, 1.0, 2.0)))
        return cls(name, low, high, is_logarithmic, is_whole, kpi, best, later_best, reach, *shape)

    def value(self, position: float) -> float:
        span = (self.high / self.low) ** position * self.low if self.is_logarithmic else None
        value = self.low + position * (self.high - self.low) if span is None else span
        return float(round(value)) if self.is_whole else float(f"{value:.3g}")

    def position(self, value: float) -> float:
        if self.is_logarithmic:
            return math.log(value / self.low) / math.log(self.high / self.low)
        return (value - self.low) / (self.high - self.low)

    def best_value(self, progress: float) -> float:
        """The best value when the trouble has come so far, from 0 to 1."""
        return self.value(self.best + progress * (self.later_best - self.best))

    def strain(self, value: float, progress: float) -> float:
        """The share of its KPI's headroom that a value uses up."""
        distance = self.position(value) - self.position(self.best_value(progress))
        is_beyond = (distance > 0.0) is (self.later_best >= self.best)
        return (self.other_side if is_beyond else 1.0) * (abs(distance) / self.reach) ** self.power


@dataclass(frozen=True)
class Gauge:
    """A KPI, such as a latency or a throughput. At its best, it is the factor `headroom` within its limit."""

    name: str
    limit: float
    is_minimum: bool
    headroom: float
    noise: float
    smoothing_ticks: float

    def value(self, strain: float) -> float:
        badness = (1.0 + (self.headroom - 1.0) * strain) / self.headroom
        return self.limit / badness if self.is_minimum else self.limit * badness

    def excess(self, value: float) -> float:
        """By how much a value misses the limit, as a share of it."""
        return max(0.0, (self.limit - value if self.is_minimum else value - self.limit) / self.limit)


@dataclass(frozen=True)
class OwnDesign:
    """One system, and what happens to it."""

    seed: int
    knobs: tuple[Knob, ...]
    gauges: tuple[Gauge, ...]
    trouble: Trouble
    start_tick: int
    length_ticks: int  # of a drift, or of a passing fault
    fault_strain: float
    delay: int

    @classmethod
    def drawn(cls, seed: int) -> OwnDesign:
        rng = random.Random(f"own system {seed}")
        gauges = tuple(
            Gauge(
                name,
                limit=float(f"{10 ** rng.uniform(0, 4):.2g}"),
                is_minimum=rng.random() < 0.35,
                headroom=rng.uniform(1.3, 2.0),
                noise=rng.uniform(0.02, 0.1),
                smoothing_ticks=rng.choice((1, 1, 3, 8)),
            )
            for name in ("first", "second", "third")[: rng.choice((1, 1, 2, 3))]
        )
        trouble = rng.choices(list(Trouble), (1, 10, 4, 2, 3))[0]
        count = rng.randint(1, 6)
        culprit = rng.randrange(count)
        knobs = []
        for number in range(count):
            is_useful = number == culprit or rng.random() > USELESS_SHARE
            kpi = rng.choice(gauges).name if is_useful else None
            moves = is_useful and trouble in (Trouble.JUMP, Trouble.DRIFT) and (number == culprit or rng.random() < 0.3)
            knobs.append(Knob.drawn(rng, f"knob{number + 1}", kpi, moves=moves))
        times = (rng.randint(120, 300), rng.randint(100, 500))
        delay = rng.choice((0, 0, 1, 3, 8, PROMPT_TICKS)) if rng.random() < 0.75 else rng.randint(20, 120)
        return cls(seed, tuple(knobs), gauges, trouble, *times, rng.uniform(1.5, 4.0), delay)

    def progress(self, tick: int) -> float:
        """How far the best values have moved, from 0 to 1."""
        length_ticks = self.length_ticks if self.trouble is Trouble.DRIFT else 1
        return min(max((tick - self.start_tick) / length_ticks, 0.0), 1.0)

    def best_values(self, tick: int) -> dict[str, float]:
        return {knob.name: knob.best_value(self.progress(tick)) for knob in self.knobs}

    def true_kpis(self, values: Mapping[str, float], tick: int) -> dict[str, float]:
        """The KPIs without noise."""
        end_tick = {Trouble.PASSING: self.start_tick + self.length_ticks, Trouble.LASTING: TICKS}.get(self.trouble, 0)
        strains = dict.fromkeys((gauge.name for gauge in self.gauges), 0.0)
        strains[self.gauges[0].name] += self.fault_strain if self.start_tick <= tick <= end_tick else 0.0
        for knob in self.knobs:
            if knob.kpi is not None:
                strains[knob.kpi] += knob.strain(values[knob.name], self.progress(tick))
        return {gauge.name: gauge.value(strains[gauge.name]) for gauge in self.gauges}

    def violation(self, kpis: Mapping[str, float]) -> float:
        return sum(gauge.excess(kpis[gauge.name]) for gauge in self.gauges)

    def declarations(self) -> dict[str, dict[str, object]]:
        """What its owner would write into IACE's configuration."""
        sides = {True: "at_least", False: "at_most"}
        return {
            "kpi": {gauge.name: {"side": sides[gauge.is_minimum], "healthy": gauge.limit} for gauge in self.gauges},
            "parameters": {
                knob.name: {"min": knob.low, "max": knob.high, "whole": knob.is_whole} for knob in self.knobs
            },
        }


class OwnSystem:
    """A running system, which records its own violation in every tick."""

    def __init__(self, design: OwnDesign) -> None:
        self.design = design
        self.values = design.best_values(0)
        self.past_values: list[Mapping[str, float]] = []
        self.violations: list[float] = []
        self._rng = random.Random(f"noise {design.seed}")
        self._published = design.true_kpis(self.values, 0)

    @property
    def tick(self) -> int:
        return len(self.violations)

    def step(self) -> dict[str, float]:
        """Run one tick, and return the KPIs that it publishes."""
        design = self.design
        self.past_values.append(dict(self.values))
        kpis = design.true_kpis(self.past_values[max(0, self.tick - design.delay)], self.tick)
        self.violations.append(design.violation(kpis))
        for gauge in design.gauges:
            measured = kpis[gauge.name] * self._rng.lognormvariate(0.0, gauge.noise)
            self._published[gauge.name] += (measured - self._published[gauge.name]) / gauge.smoothing_ticks
        return dict(self._published)
