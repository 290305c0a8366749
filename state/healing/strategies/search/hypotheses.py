"""Lists the hypotheses on how a KPI behaves, for each of which `response_model.py` runs a filter."""

import math
from collections.abc import Collection
from itertools import product
from typing import NamedTuple, Self

import numpy as np

from metrics.observation import Floats
from state.healing import DELAY_MAX_S
from state.healing.strategies.search.blocks import BLOCK_S

QUEUE = math.inf  # the lag of a KPI that sums up an imbalance, so that a setting decides its slope
PROMPT_S = 20.0
PROMPT_CHANCE = 0.7
PROMPT_LAGS_S = (1.0, 12.0, 45.0, QUEUE)
LATE_LAGS_S = (2.0, 15.0)
DISTURBANCES = (  # noise, drift and bend
    (0.012, 0.004, 0.0),
    (0.01, 0.008, 0.008),
    (0.04, 0.008, 0.001),
    (0.015, 0.015, 0.035),
    (0.03, 0.06, 0.01),
    (0.1, 0.015, 0.003),
    (0.06, 0.17, 0.0),
    (0.25, 0.03, 0.0),
)
EFFECTS = (0.07, 0.22, 0.7)
FINE_KPIS_MAX = 5  # more KPIs get a coarser grid, so that a step takes no longer


class Hypotheses(NamedTuple):
    """One value for each hypothesis. Sizes are standard deviations of a KPI's level.

    Attributes:
        delay_s: before a step begins to show.
        lag_s: the time constant with which it then shows.
        noise: of a block.
        drift, bend: by how much the level and its trend move by themselves in `BLOCK_S`.
        effect: of one usual step of a parameter.
    """

    delay_s: Floats
    lag_s: Floats
    noise: Floats
    drift: Floats
    bend: Floats
    effect: Floats
    log_prior: Floats

    @classmethod
    def of(cls, block_s: float, kpis: int, delay_max_s: float, expected_delays_s: Collection[float]) -> Self:
        """All combinations; `expected_delays_s` are those that the owner or an earlier search has given."""
        stride = 1 if kpis <= FINE_KPIS_MAX else 2
        longest_s = max([delay_max_s, *expected_delays_s])
        spacing_s = max(stride * BLOCK_S, min(block_s, DELAY_MAX_S) / 2.0) * longest_s / DELAY_MAX_S
        delays_s = np.unique([min(block_s, spacing_s) / 2.0, *np.arange(0.0, longest_s + 1.0, spacing_s)])
        is_prompt = delays_s <= PROMPT_S
        chances = np.where(is_prompt, PROMPT_CHANCE / is_prompt.sum(), (1.0 - PROMPT_CHANCE) / (~is_prompt).sum())
        chances[0] *= 2.0
        for expected_s in expected_delays_s:
            chances += 2.0 * (np.abs(delays_s - expected_s) <= spacing_s)
        sizes = list(product(DISTURBANCES, EFFECTS))[::stride]
        rows = []
        for delay_s, chance in zip(delays_s, chances, strict=True):
            lags_s = PROMPT_LAGS_S if delay_s <= max(PROMPT_S, block_s) else LATE_LAGS_S
            log_prior = math.log(chance / len(lags_s))
            rows += [(delay_s, lag_s, *noises, effect, log_prior) for lag_s in lags_s for noises, effect in sizes]
        return cls(*np.array(rows).T)
