"""Averages the KPIs over the latest ticks, and says whether two such windows differ by more than their noise."""

import math
from collections import deque
from collections.abc import Iterable, Mapping
from enum import StrEnum
from statistics import NormalDist
from typing import NamedTuple

import numpy as np

from state.healing import HealingPolicy
from state.healing.declarations import Limits

SAMPLES_MIN = 2.0
CORRELATED_TICKS = 15  # KPIs may be averages over so many ticks, which are then worth one independent sample
BLIND_FACTOR = 2  # a window may span this many times its length, if KPIs are unknown in between

type Figures = Mapping[str, float]  # the means of a window, and their standard errors with the suffix `_se`


def figures(kpis: Mapping[str, float], limits: Limits) -> dict[str, float]:
    """The KPIs that a trial is judged on, with their violation, and the objective, which adds the costs."""
    objective = violation = float(limits.violation(kpis))
    if limits.cost is not None:
        objective += min(kpis.get(limits.cost.name, 0.0), limits.cost.limit)
    if limits.slow is not None:
        objective += limits.slow.weight * kpis.get(limits.slow.name, 0.0)
    return {"objective": objective, "violation": violation} | {
        name: kpis[name] for name in limits.judged if name in kpis
    }


def complete(kpis: Mapping[str, float], names: Iterable[str], limits: Limits) -> dict[str, float]:
    """The named KPIs, with the slow one as its size; empty if one of them is unknown."""
    values = {name: kpis.get(name, math.nan) for name in names}
    if limits.slow is not None and limits.slow.name in values:
        values[limits.slow.name] = abs(values[limits.slow.name])
    return values if all(map(math.isfinite, values.values())) else {}


class Window:
    """The latest `ticks` ticks in which all KPIs of a trial were known."""

    def __init__(self, ticks: int, limits: Limits) -> None:
        self._limits = limits
        self._samples: deque[dict[str, float]] = deque(maxlen=ticks)
        self._ticks: deque[int] = deque(maxlen=ticks)
        self._tick = 0

    def __len__(self) -> int:
        return len(self._samples)

    def add(self, kpis: Mapping[str, float], published: Iterable[str]) -> None:
        """Add one tick of a system that has the `published` KPIs."""
        self._tick += 1
        if values := complete(kpis, published, self._limits):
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

    def broken(self, ticks: int) -> list[str]:
        """The KPIs of the violation outside their limits in most of the latest ticks, or clearly on average."""
        means = self.measure(ticks) or {}
        names = []
        for name, target in self._limits.targets.items():
            if name in means:
                is_mostly_outside = 2 * np.count_nonzero(target.excess(np.array(self.latest(name, ticks)))) > ticks
                if is_mostly_outside or target.excess(means[name], -means[f"{name}_se"]):
                    names.append(name)
        return names

    def without_lag(self, ticks: int) -> dict[str, float] | None:
        """The result of `measure`, without what the system's moving averages carry over from earlier ticks."""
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


def compare(before: Figures, after: Figures, policy: HealingPolicy, figure: str = "violation") -> Comparison:
    """Compare the system without a trial, `before`, with the system in it, by a one-sided t-test on a figure's fall.

    The figure is the violation, the objective for a saving, or the slow KPI, whose fall must not harm the other KPIs.
    """
    saving = figure == "objective"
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
    if figure not in policy.limits.judged or effect is Effect.WORSE:
        return Comparison(effect, fall, beyond)
    fall, beyond = before[figure] - after[figure], noise(before, after, figure, policy.level)
    if after[figure] <= policy.limits.judged[figure].limit:
        return Comparison(Effect.HEALED, fall, beyond)
    return Comparison(Effect.IMPROVED if fall > beyond else Effect.INCONCLUSIVE, fall, beyond)


def noise(before: Figures, after: Figures, figure: str, level: float) -> float:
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
    return max(SAMPLES_MIN, ticks / CORRELATED_TICKS)
