"""Averages the estimates of the environment since it last changed, so that steering does not follow their noise."""

import math
from collections import deque
from dataclasses import replace
from statistics import fmean
from typing import Any

from metrics.haru.environment import EVERY_TICKS
from metrics.haru.plant_model import Bias, Environment, limited_gains
from metrics.parameters import Parameters

HEALTHY = Environment()
# These come from the phases. Demand, balances and price are counted, so their latest values are good enough.
AVERAGED = ("phase_noise", "sensing_noise", "cluster_noise", "frequency_spread", "cluster_spread", "drift")
ESTIMATES_MAX = 48  # those of four minutes
# An estimate can tell the couplings' noise from the nodes' own only soon after a large change of the couplings.
SPLIT_ESTIMATES = 8
SPLIT_FACTOR = 1.8  # of K1² + K2²
NOISE_IN_SPREAD = 0.05  # about the share of the noise that remains in an estimated frequency
# By chance, an estimate differs from the average by up to:
NOISE_FACTOR = 1.6  # in the variance of the noise
FREQUENCY_SHARE = 0.15  # of a frequency,
FREQUENCY_NOISE = 0.3  # plus this share of a node's noise, over the fourth root of the number of nodes


class SteadyEnvironment:
    """The average environment of one cluster; volatile.

    Attributes:
        estimates: those in the average; clear them to begin anew.
    """

    def __init__(self) -> None:
        self.estimates: deque[Environment] = deque(maxlen=ESTIMATES_MAX)
        self._latest = self._average = HEALTHY
        self._repeats = 0
        self._gains: deque[float] = deque(maxlen=SPLIT_ESTIMATES)

    def update(self, estimate: Environment, parameters: Parameters) -> Environment:
        """Add one tick, and return the average."""
        self._repeats = self._repeats + 1 if estimate == self._latest else 0
        if self.estimates and self._repeats % EVERY_TICKS:
            return self._average
        self._latest = estimate
        gains = limited_gains(estimate, parameters)
        gain = max(float(gains.k1**2 + gains.k2**2), 1e-9)
        self._gains.append(gain)
        is_split_known = len(self._gains) < SPLIT_ESTIMATES or max(self._gains) > SPLIT_FACTOR * min(self._gains)
        own_noise_max = math.inf if is_split_known else max(self._average.phase_noise, HEALTHY.phase_noise)
        estimate = _cautious(estimate, own_noise_max, gain)
        if _differs(estimate, self._average, gain):
            self.estimates.clear()
        self.estimates.append(estimate)
        means: dict[str, Any] = {name: fmean(getattr(sample, name) for sample in self.estimates) for name in AVERAGED}
        self._average = replace(estimate, bias=Bias(), **means)
        return self._average


def _cautious(estimate: Environment, own_noise_max: float, gain: float) -> Environment:
    """The estimate with at least the usual spread of frequencies, and as far as possible the usual noise of couplings.

    Otherwise the weakest or the strongest couplings would seem to do no harm.
    """
    noise = _noise(estimate, gain)
    phase_noise = max(min(estimate.phase_noise, own_noise_max, noise - gain * HEALTHY.sensing_noise), 0.0)
    spread = max(estimate.frequency_spread, HEALTHY.frequency_spread)
    return replace(
        estimate, phase_noise=phase_noise, sensing_noise=(noise - phase_noise) / gain, frequency_spread=spread
    )


def _differs(estimate: Environment, average: Environment, gain: float) -> bool:
    """Whether the noise or a frequency has changed by more than chance explains."""
    low, high = sorted((_noise(estimate, gain), _noise(average, gain)))
    by_chance = FREQUENCY_NOISE * math.sqrt(high) / estimate.nodes**0.25
    pairs = zip(_frequencies(estimate, high), _frequencies(average, high), strict=True)
    return high > NOISE_FACTOR * low or any(
        abs(new - old) > by_chance + FREQUENCY_SHARE * abs(old) for new, old in pairs
    )


def _noise(environment: Environment, gain: float) -> float:
    return environment.phase_noise + gain * environment.sensing_noise


def _frequencies(environment: Environment, noise: float) -> tuple[float, ...]:
    """The common frequency and both spreads, with some noise added, because the root of a small variance is erratic."""
    of_nodes = environment.frequency_spread + NOISE_IN_SPREAD * noise
    of_clusters = environment.cluster_spread + NOISE_IN_SPREAD * noise * environment.clusters / environment.nodes
    return environment.drift, math.sqrt(of_nodes), math.sqrt(of_clusters)
