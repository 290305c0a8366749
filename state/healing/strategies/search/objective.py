"""Compares settings by one objective: the violation of the limits and of their margins, plus a price on the values.

The price is on the distance from the owner's values, or on the value itself where the owner prefers a direction. So the
same objective heals, takes back what has not helped, returns once the trouble is over, and saves what can be saved.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np

from metrics.observation import Bools, Floats
from metrics.parameters import Parameters
from state.healing.strategies.search.response_model import Posterior
from state.healing.strategies.search.space import SearchSpace

MARGIN = 0.15  # the search aims so far inside a limit, as a level
PRICE = 0.015  # of a usual step away from the owner's value
PREFERRED_PRICE = 0.05


@dataclass(frozen=True)
class Comparison:
    """C settings in N draws. The first one is the reference for all others."""

    settings: Sequence[Parameters]
    levels: Floats  # float64[K, N, C]
    objective: Floats  # float64[N, C]

    @cached_property
    def medians(self) -> Floats:
        """float64[K, C], the likely level of each KPI."""
        return np.asarray(np.median(self.levels, axis=1))

    @cached_property
    def violations(self) -> Floats:
        """float64[N, C], the sum of the levels outside the limits."""
        return np.asarray(self.levels.clip(0.0).sum(axis=0))

    @cached_property
    def gains(self) -> Floats:
        """float64[N, C], by how much each setting is better than the first; not at all if it breaks a further limit."""
        gains = self.objective[:, :1] - self.objective
        breaks_limit = ((self.levels[..., :1] <= 0.0) & (self.levels > 0.0)).any(axis=0)
        return np.where(breaks_limit, gains.clip(max=0.0), gains)

    @cached_property
    def chances(self) -> Floats:
        """float64[C], the probability that each setting is better than the first; 0 if it breaks a further limit."""
        medians = self.medians
        breaks_limit = ((medians[:, :1] <= 0.0) & (medians > 0.0)).any(axis=0)
        return np.where(breaks_limit, 0.0, self.beats(self.settings[0]))

    def beats(self, setting: Parameters) -> Floats:
        """float64[C], the probability that each setting has a lower objective than this one."""
        return np.asarray((self.objective[:, [self.settings.index(setting)]] > self.objective).mean(axis=0))

    def outside(self, margin: float = 0.0) -> Bools:
        """bool[K], whether the first setting probably leaves a KPI outside its limit and a margin."""
        return np.asarray(self.medians[:, 0] > -margin)


class Objective(NamedTuple):
    """The objective at one time; `home` has the owner's values."""

    space: SearchSpace
    posterior: Posterior
    home: Parameters

    def compare(self, *settings: Parameters) -> Comparison:
        """Compare these settings, each once."""
        distinct = list(dict.fromkeys(settings))
        levels = self.posterior.levels(distinct)
        # A KPI also moves by itself, so a noisy one needs a wider margin.
        missed_margins = (levels + self.posterior.own_movement[..., None] + MARGIN).clip(0.0)
        violation = (missed_margins + levels.clip(0.0)).sum(axis=0)
        offsets = self.space.positions(distinct) - self.space.positions([self.home])
        prefer = np.array([axis.prefer for axis in self.space.axes])
        prices = np.where(prefer, -PREFERRED_PRICE * prefer * offsets, PRICE * np.abs(offsets)).sum(axis=1)
        return Comparison(distinct, levels, violation + prices)

    def worth(self, comparison: Comparison, payback: float) -> Floats:
        """float64[C], the expected gain of a look at each setting, `payback` times, less its expected loss.

        This is the expected improvement (Jones et al. 1998), but only of what the look would reveal: not of a
        difference that is lost in the noise, nor of one that the response to an earlier look is about to show.
        """
        kpi = int(comparison.medians[:, 0].argmax())
        levels, gains = comparison.levels[kpi], comparison.gains
        clarity = ((levels - levels[:, :1]).std(axis=0) / self.posterior.look_noise(kpi)[:, None]) ** 2
        revealed = np.sqrt(clarity / (1.0 + clarity))
        gains = revealed * gains + (1.0 - revealed) * gains.mean(axis=0)
        novelty = 1.0 / (1.0 + clarity * self.posterior.pending_blocks(kpi, comparison.settings))
        worth = payback * (novelty * gains.clip(0.0)).mean(axis=0) + gains.clip(max=0.0).mean(axis=0)
        worth[0] = -math.inf
        return np.asarray(worth)
