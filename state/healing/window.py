"""Averages the KPIs over the latest ticks, and says whether two such windows differ by more than their noise."""

import math
from collections import deque
from collections.abc import Iterable, Mapping
from enum import StrEnum
from statistics import NormalDist
from typing import NamedTuple

import numpy as np

from state.healing import HealingPolicy
from state.healing.declarations import (
    DELTA_ENTROPY_MAX,
    ENTROPY_WEIGHT,
    SMOOTHING_TICKS,
    SUPPLY_KPI,
    TUNABLE_KPIS,
    Limits,
)

SAMPLES_MIN = 2.0
BLIND_FACTOR = 2  # a window may span this many times its length, if KPIs are unknown in between


def figures(kpis: Mapping[str, float], limits: Limits) -> dict[str, float]:
    """The KPIs that a trial is judged on, with their violation and the objective J without ΔΛ."""
    violation = float(limits.violation(kpis))
    cost = min(kpis.get("action_cost", 0.0), limits.action_cost)
    objective = violation + cost + ENTROPY_WEIGHT * kpis.get(SUPPLY_KPI, 0.0)
    return {"objective": objective, "violation": violation} | {
        name: kpis[name] for name in limits.judged if name in kpis
    }


def complete(kpis: Mapping[str, float], names: Iterable[str]) -> dict[str, float]:
    """The named KPIs, with ΔH as its size; empty if one of them is unknown."""
    values = {name: kpis.get(name, math.nan) for name in names}
    if SUPPLY_KPI in values:
        values[SUPPLY_KPI] = abs(values[SUPPLY_KPI])
    return values if all(map(math.isfinite, values.values())) else {}


class Window:
    """The latest `ticks` ticks in which all KPIs of a trial were known."""

    def __init__(self, ticks: int, limits: Limits | None = None) -> None:
        self._limits = limits or Limits()
        self._samples: deque[dict[str, float]] = deque(maxlen=ticks)
        self._ticks: deque[int] = deque(maxlen=ticks)
        self._tick = 0

    def __len__(self) -> int:
        return len(self._samples)

    def add(self, kpis: Mapping[str, float], published: Iterable[str] = (*TUNABLE_KPIS, SUPPLY_KPI)) -> None:
        """Add one tick of a cluster that has the `published` KPIs."""
        self._tick += 1
        if values := complete(kpis, published):
            self._samples.append(figures(values, self._limits))
            self._ticks.append(self._tick)

    def clear(self) -> None:
        """Drop all ticks, because they belong to other parameters or another environment."""
        self._samples.clear()
        self._ticks.clear()

    def latest(self, figure: str, ticks: int) -> list[float]:
        """The values of a figure in the latest known ticks."""
        return [sample[figure] for sample in list(self._samples)[-ticks:]]

    def measure(self, ticks: int) -> dict[str, float] | None:
        """The means of the last `ticks` known ticks, and their standard errors with the suffix `_se`.

        None while there are too few ticks, or if they span too long a time.
        """
        if not 1 <= ticks <= len(self) or self._tick - self._ticks[-ticks] >= BLIND_FACTOR * ticks:
            return None
        means: dict[str, float] = {"ticks": ticks}
        for figure in self._samples[-ticks]:  # later ticks may have a KPI that was not published yet
            values = np.array(self.latest(figure, ticks))
            means[figure] = float(values.mean())
            means[f"{figure}_se"] = float(values.std(ddof=min(1, ticks - 1))) / math.sqrt(_samples(ticks))
        return means

    def without_lag(self, ticks: int) -> dict[str, float] | None:
        """The result of `measure`, without what the cluster's moving averages carry over from earlier ticks."""
        means = self.measure(ticks)
        if means is None:
            return None
        for kpi in self._limits.targets.keys() & means.keys():
            values = self.latest(kpi, ticks)
            lag = (self._limits.targets[kpi].smoothing_ticks - 1) * (values[-1] - values[0]) / ticks
            means[kpi] = min(max(means[kpi] + lag, min(values)), max(values))
        return means | figures(means, self._limits)


class Effect(StrEnum):
    """The measured effect of a trial."""

    HEALED = "healed"  # the limits hold now, at an objective that is no worse than the noise allows
    IMPROVED = "improved"  # they are still missed, but by significantly less
    WORSE = "worse"
    INCONCLUSIVE = "inconclusive"


class Comparison(NamedTuple):
    """The verdict on two windows: the fall of the compared figure, and the largest change that may be noise."""

    effect: Effect
    fall: float
    beyond: float


def compare(
    before: Mapping[str, float], after: Mapping[str, float], policy: HealingPolicy, *, saving: bool = False
) -> Comparison:
    """Compare the cluster without a trial, `before`, with the cluster in it; `saving` if it should only save cost.

    This is a one-sided t-test on the fall of the violation, or of the objective for a saving. The KPIs are 15-tick
    averages, so a window is worth fewer independent samples than ticks, but at least two.
    """
    relief, saved = (before[name] - after[name] for name in ("violation", "objective"))
    cost_noise = noise(before, after, "objective", policy.level)
    if saving:
        fall, beyond, holds = saved, cost_noise, relief >= -policy.min_effect
        healed = holds and fall > beyond
    else:
        fall, beyond = relief, max(policy.min_effect, noise(before, after, "violation", policy.level))
        healed = after["violation"] == 0.0
        holds = not healed or fall > beyond or saved >= -max(policy.min_effect, cost_noise)
    if fall < -beyond or not holds:
        effect = Effect.WORSE
    elif healed:
        effect = Effect.HEALED
    else:
        effect = Effect.IMPROVED if fall > beyond and not saving else Effect.INCONCLUSIVE
    return Comparison(effect, fall, beyond)


def compare_supply(before: Mapping[str, float], after: Mapping[str, float], policy: HealingPolicy) -> Comparison:
    """Judge a trial of α that should bring ΔH back within its limit; it must not harm the other KPIs."""
    comparison = compare(before, after, policy)
    if comparison.effect is Effect.WORSE:
        return comparison
    fall = before[SUPPLY_KPI] - after[SUPPLY_KPI]
    beyond = noise(before, after, SUPPLY_KPI, policy.level)
    if after[SUPPLY_KPI] <= DELTA_ENTROPY_MAX:
        return Comparison(Effect.HEALED, fall, beyond)
    return Comparison(Effect.IMPROVED if fall > beyond else Effect.INCONCLUSIVE, fall, beyond)


def noise(before: Mapping[str, float], after: Mapping[str, float], figure: str, level: float) -> float:
    """The difference of a figure between two windows that chance exceeds with this probability."""
    quantile = t_quantile(level, _samples(before["ticks"]) + _samples(after["ticks"]) - 2.0)
    return quantile * math.hypot(before[f"{figure}_se"], after[f"{figure}_se"])


def t_quantile(level: float, freedom: float) -> float:
    """Value that Student's t with so many degrees of freedom, 2 or more, exceeds with probability `level`.

    Within 4 % for levels from 0.02 up, and within 1 % for more than 2 degrees of freedom. Source: Abramowitz and
    Stegun, Handbook of Mathematical Functions, 26.7.5.
    """
    z = NormalDist().inv_cdf(1.0 - level)
    first = (z**3 + z) / 4.0
    second = (5.0 * z**5 + 16.0 * z**3 + 3.0 * z) / 96.0
    third = (3.0 * z**7 + 19.0 * z**5 + 17.0 * z**3 - 15.0 * z) / 384.0
    return z + first / freedom + second / freedom**2 + third / freedom**3


def _samples(ticks: float) -> float:
    """Number of independent samples in a window of smoothed ticks."""
    return max(SAMPLES_MIN, ticks / SMOOTHING_TICKS)
