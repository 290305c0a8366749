"""Keeps the search's account: what its looks have added to the violation, and what its settings have taken off.

Amounts are `harm`, summed over the seconds. A system may respond late, so a look is estimated anew at each block until
its response must have shown.
"""

from collections import deque
from typing import NamedTuple

import numpy as np

from metrics.observation import Floats
from metrics.parameters import Parameters
from state.healing import DELAY_MAX_S
from state.healing.strategies.search.moves import Evidence
from state.healing.strategies.search.objective import Comparison
from state.journal.records import Receipt

# Of the violation that the search has found, and of what it has gained. It may add a tenth; costs are estimates.
BUDGET_SHARE = 0.07
# A violation is taken to last so much longer, or no first look could be paid for.
ADVANCE_S, ADVANCE_BLOCKS = 120.0, 8.0
LOOK_FEE = 0.05  # of the violation; a change of parameters has costs that no KPI shows
LOW, MEAN, HIGH = range(3)  # an estimate has its 10 % and 90 % quantiles around its mean


def harm(levels: Floats) -> Floats:
    """The sum over the KPIs, which are the first axis. It grows faster than the level, as what users suffer does."""
    excess = levels.clip(0.0)
    return np.asarray((excess + excess**2 / 2.0).sum(axis=0))


class _Look(NamedTuple):
    """A block in which `setting` was in force instead of `base`."""

    end_s: float
    seconds: float
    setting: Parameters
    base: Parameters
    levels: Floats  # float64[K], what the base would have given then

    def added(self, comparison: Comparison) -> Floats:
        """The estimate of what it has added; 0 if the model has dropped one of its settings."""
        settings = comparison.settings
        if self.setting == self.base or self.setting not in settings or self.base not in settings:
            return np.zeros(3)
        effects = (
            comparison.levels[..., settings.index(self.setting)] - comparison.levels[..., settings.index(self.base)]
        )
        added = np.sort(harm(self.levels[:, None] + effects) - harm(self.levels)).clip(0.0)
        tenth = len(added) // 10
        return self.seconds * np.array(
            [min(added[tenth], added.mean()), added.mean(), max(added[-tenth], added.mean())]
        )


class Budget:
    """The account of one problem; `debt` is what an earlier controller has left of it."""

    def __init__(self, debt: float = 0.0) -> None:
        self.steps = 0
        self._debt = debt
        self._counted_s: float | None = None
        self._advance = 0.0
        self._found = 0.0  # what the bases have left
        self._looks: deque[_Look] = deque()
        self._open_cost = np.zeros(3)
        self._cost = np.zeros(3)
        self._gain = np.zeros(3)
        self._looks_gain = np.zeros(3)

    def count(self, evidence: Evidence, levels: Floats) -> None:
        """Add the latest block; `levels` has a row for each of the latest blocks of the problem."""
        block, tried = evidence.block, evidence.tried
        if block.end_s == self._counted_s:
            return
        self._counted_s = block.end_s
        look = _Look(
            block.end_s, block.end_s - block.start_s, evidence.blocks.present, evidence.base, tried.medians[:, 0]
        )
        # A fault may come and go, and just after a harmful look the model may take its effect for a new fault.
        violation = min(float(harm(look.levels)), float(harm(levels.T).mean())) if len(levels) else 0.0
        self._advance = violation * (ADVANCE_S + ADVANCE_BLOCKS * evidence.blocks.length_s)
        self._found += violation * look.seconds
        gain = look._replace(setting=evidence.objective.home).added(tried)
        self._gain += gain
        self._debt -= BUDGET_SHARE * (violation * look.seconds + gain[LOW])
        if look.setting != look.base:
            self._looks.append(look)
            if look.setting in tried.settings:  # it counts for the receipt, but earns no credit before it is proven
                levels_now = tried.medians[:, tried.settings.index(look.setting)]
                self._looks_gain += _Look(look.end_s, look.seconds, look.base, look.setting, levels_now).added(tried)
            self._debt += LOOK_FEE * violation * look.seconds
        while self._looks and self._looks[0].end_s < block.end_s - max(DELAY_MAX_S, evidence.delay_s):
            cost = self._looks.popleft().added(tried)
            self._cost += cost
            self._debt += cost[MEAN]
        self._open_cost = sum((look.added(tried) for look in self._looks), np.zeros(3))

    @property
    def debt(self) -> float:
        """What the looks have cost beyond the budget so far."""
        return max(0.0, float(self._debt + self._open_cost[MEAN]))

    @property
    def credit(self) -> float:
        """What further looks may add. Those whose response may still come count with more than their mean."""
        return float(BUDGET_SHARE * self._advance - self._debt - self._open_cost[[MEAN, HIGH]].mean())

    def receipt(self) -> Receipt:
        """The account, in shares of the violation that the owner's values would have had."""
        whole = self._found + self._gain[MEAN] or 1.0
        cost = ((self._cost + self._open_cost) / whole).round(3)
        gain = ((self._gain + self._looks_gain) / (self._found + self._gain).clip(1e-9)).clip(max=1.0).round(3)
        return {"steps": self.steps, "cost": cost[[LOW, HIGH]].tolist(), "gain": gain[[LOW, HIGH]].tolist()}
