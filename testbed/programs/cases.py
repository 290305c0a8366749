"""Draws an hour of a program under a load that varies by itself. Its trouble begins after five to ten minutes.

A case keeps its own record of the violation, which is the sum over its KPIs of how many times the limit is missed, on a
logarithmic scale.
"""

import math
import random
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import replace
from enum import StrEnum
from statistics import fmean

from testbed.programs.models import Program, Range

DURATION_S = 3600
REACTION_S = 30  # of the oracle
TROUBLES = ("more load", "slower work", "more load", "slower work", "a rush", "passes", "beyond help", "none")
SCRAPE_S, RATE_WINDOW_S = 15, 60
RETURN_S = 3600  # after the first trouble began
FIRST_TROUBLE_S = 1200
OUTSIDE_SHARE_MAX = 0.01  # of the time, for the cheapest value that the oracle may choose
GRID = 15  # values of a parameter that the oracle compares

type Kinds = Sequence[type[Program]]


class Twist(StrEnum):
    """What else happens in a case."""

    NONE = "none"
    UNKNOWN_KPIS = "a KPI is often unknown"
    RESTARTS = "the program and IACE restart"
    RETURNING = "the trouble returns"
    OVERSIZED = "twice the need, and no trouble"


class Case:
    """One run of a program. With `is_scraped`, its KPIs are means of a minute, read every 15 seconds."""

    def __init__(self, kinds: Kinds, seed: int, twist: Twist = Twist.NONE) -> None:
        dice = random.Random(f"program {seed}")
        self.twist = twist
        self.program = kinds[seed % len(kinds)](dice)
        self.trouble = TROUBLES[seed // len(kinds) % len(TROUBLES)]
        self.is_scraped = dice.random() < 0.4
        self.start_s = dice.randint(300, 600)
        self.factor = dice.uniform(1.9, 2.8)
        self.ramp_s = dice.choice((1, 1, 300))
        length_s = {"a rush": dice.randint(900, 1500), "passes": dice.randint(60, 240)}.get(self.trouble, DURATION_S)
        self.troubled = [range(self.start_s, self.start_s + length_s)]
        useless = {f"other_{number}": Range(1, 100, 10) for number in range(dice.choice((0, 0, 1, 2)))}
        self.ranges = self.program.ranges | useless
        self.limits = self.program.limits
        self.values = {name: float(limits.owners) for name, limits in self.ranges.items()}
        self.duration_s = DURATION_S
        self.tick_s = SCRAPE_S if self.is_scraped else 1
        self.window_s = RATE_WINDOW_S if self.is_scraped else 1
        self.violations: list[float] = []
        self.past_values: list[Mapping[str, float]] = []
        self._wave = (dice.uniform(0.0, 0.15), dice.uniform(1200, 5400), dice.uniform(0, math.tau))
        self._dice = dice
        self._twist_dice = random.Random(f"twist {seed}")
        self._wander = 0.0
        self._recent: deque[dict[str, float]] = deque(maxlen=self.window_s)
        self.restarts_s = [self._twist_dice.randint(900, 3000) for _ in range(2 * (twist is Twist.RESTARTS))]
        if twist is Twist.RETURNING:
            self.trouble = TROUBLES[seed // len(kinds) % 2]
            self.ramp_s = 1
            self.troubled = [range(at_s, at_s + FIRST_TROUBLE_S) for at_s in (self.start_s, self.start_s + RETURN_S)]
            self.duration_s = self.troubled[-1].stop
        elif twist is Twist.OVERSIZED:
            self.trouble = "none"

    @property
    def time_s(self) -> int:
        return len(self.violations)

    def give(self, name: str, value: float) -> None:
        """Let the owner have chosen another value, within a range that includes it."""
        limits = self.ranges[name]
        self.ranges = self.ranges | {name: replace(limits, owners=value, high=max(limits.high, value))}
        self.values = self.values | {name: value}

    def tick(self) -> dict[str, float]:
        """Run until the next reading, and return it. `load` is what an owner would see as requests a second."""
        for _ in range(self.tick_s):
            self._recent.append(self.second())
        reading = {name: fmean(second[name] for second in self._recent) for name in self._recent[-1]}
        if self.twist is Twist.UNKNOWN_KPIS and self._twist_dice.random() < 0.1:
            reading[self._twist_dice.choice(list(self.limits))] = math.nan
        return reading

    def second(self) -> dict[str, float]:
        """Run for a second, and return what is measured in it."""
        now_s = self.time_s
        if now_s in self.restarts_s[:1]:  # the second restart is IACE's
            self.values = {name: float(limits.owners) for name, limits in self.ranges.items()}
        height, period_s, phase = self._wave
        self._wander += -self._wander / 120 + self._dice.gauss(0, 0.06 * math.sqrt(2 / 120))
        load = math.exp(self._wander) * (1 + height * math.sin(math.tau * now_s / period_s + phase))
        progress = sum(min(1.0, (now_s - span.start) / self.ramp_s) for span in self.troubled if now_s in span)
        factor = self.factor**progress
        load *= factor if self.trouble in ("more load", "a rush") else 1.0
        kpis = self.program.step(self.values, load, factor if self.trouble in ("slower work", "passes") else 1.0)
        if self.trouble == "beyond help":
            first = next(iter(self.limits))
            kpis[first] += (factor - 1) * self.limits[first] * 1.3 * load
        self.violations.append(sum(max(0.0, math.log(kpis[name] / limit)) for name, limit in self.limits.items()))
        self.past_values.append(self.values)
        noise = self.program.noise
        measured = {name: value * self._dice.lognormvariate(-(noise**2) / 2, noise) for name, value in kpis.items()}
        return measured | {"load": 100 * load * self._dice.lognormvariate(0, 0.05)}

    def violation(self) -> float:
        return fmean(self.violations[: self.duration_s])

    def outside_share(self) -> float:
        """The share of the time in which a limit was broken."""
        return fmean(violation > 0.0 for violation in self.violations[: self.duration_s])

    def declarations(self, *, with_hints: bool = False) -> dict[str, dict[str, object]]:
        """What its owner would write into IACE's configuration."""
        window = {"window_s": self.window_s} if self.is_scraped else {}
        parameters: dict[str, dict[str, object]] = {
            name: {"min": limits.low, "max": limits.high, "whole": limits.is_whole}
            for name, limits in self.ranges.items()
        }
        for name, affects in (self.program.affects or {}).items() if with_hints else ():
            parameters[name] |= {"affects": affects, "responds_in_s": self.program.responds_in_s}
        if self.twist is Twist.OVERSIZED:
            parameters[self.program.costly]["prefer"] = "lower"
        return {
            "kpi": {name: {"side": "at_most", "healthy": limit, **window} for name, limit in self.limits.items()},
            "parameters": dict(parameters),
            "plant": {"kind": "http", "url": "http://program.invalid", "load": "load"},
        }


def with_fixed(case: Case, values: Mapping[str, float], from_s: int | None = None) -> Case:
    """Run a case with these values, which are set soon after the trouble has begun, or else at `from_s`."""
    from_s = case.start_s + REACTION_S if from_s is None else from_s
    while case.time_s < case.duration_s:
        if case.time_s == from_s:
            case.values = case.values | values
        case.second()
    return case


def _grid(limits: Range, count: int = GRID) -> list[float]:
    low = limits.low or limits.high / 20
    values = (low * (limits.high / low) ** (step / (count - 1)) for step in range(count))
    return [float(round(value)) if limits.is_whole else value for value in values]


def oracle(kinds: Kinds, seed: int) -> float:
    """The violation with the best fixed values."""
    best: dict[str, float] = {}
    lowest = with_fixed(Case(kinds, seed), {}).violation()
    ranges = Case(kinds, seed).program.ranges
    for name in [*ranges, *list(ranges)[:-1]]:
        for value in _grid(ranges[name]):
            values = best | {name: value}
            if lowest and (violation := with_fixed(Case(kinds, seed), values).violation()) < lowest:
                best, lowest = values, violation
    return lowest


def need(kinds: Kinds, seed: int) -> float:
    """The least fixed value of the costly parameter that holds the limits without a trouble."""
    case = Case(kinds, seed, Twist.OVERSIZED)
    name = case.program.costly
    owners = case.ranges[name].owners
    for value in sorted(set(_grid(replace(case.ranges[name], low=owners / 3, high=1.5 * owners), 40))):
        if with_fixed(Case(kinds, seed, Twist.OVERSIZED), {name: value}, 0).outside_share() < OUTSIDE_SHARE_MAX:
            return value
    return owners
