"""Chooses the search's *looks*: the settings that it tries for a block or a few, before it goes back to its base.

Among small steps, it takes the one whose expected gain, times the time that it will last, most exceeds its expected
loss for one block.
"""

import math
from collections.abc import Sequence

import numpy as np

from metrics.parameters import Parameters
from state.healing import HealingPolicy
from state.healing.declarations import Target, Tunable
from state.healing.strategies.search.blocks import Blocks
from state.healing.strategies.search.budget import harm
from state.healing.strategies.search.incumbent import Incumbent
from state.healing.strategies.search.moves import DOUBTFUL, LIKELY, SURE, Evidence, Move, Permissions, Reason
from state.healing.strategies.search.objective import MARGIN, PRICE
from state.healing.strategies.search.response_model import HORIZON_S, SATURATED_LEVEL
from state.healing.strategies.search.space import STEP_SHARES, is_trade_off, is_wrong_way, towards

PAYBACK = 6.0  # a gain is taken to last so many times as long as the look for it,
SAVING_PAYBACK = 10.0  # and a saving so many, after a calm as long as a pause of healing
WORTH_SHARE = 0.05  # of the objective, or at least of 0.5, that a look must be worth
PATIENCE_LOOKS = 3.0  # fruitless ones for each parameter, which halve the payback and double that share
LOOK_BLOCKS_MAX = 3
REST_BLOCKS = (1, 2, 1, 3)  # between looks; uneven, so that no rhythm and no wrong delay fits their responses
QUIET_S = 60.0  # for which the limits must hold before a cheaper look


class Looks:
    """The looks of one search.

    Attributes:
        fruitless: those for a broken limit since the base last moved.
        failed_savings: the cheaper ones that have not become the base, and the broken limits after them.
        is_saving_up: whether the latest look that was worthwhile had to wait for the budget.
    """

    def __init__(self, policy: HealingPolicy, targets: Sequence[Target]) -> None:
        self.fruitless = 0
        self.failed_savings = 0
        self.is_saving_up = False
        self._policy = policy
        self._targets = targets
        self._cheaper_look_s = -math.inf
        self._too_cheap: dict[str, tuple[float, float]] = {}  # by parameter: the cheapest safe value, and until when

    def note_step(self, reason: Reason, now_s: float) -> None:
        """Note a step of the search."""
        self.fruitless += reason is Reason.LOOK
        self.failed_savings += reason in (Reason.CHEAPER, Reason.REMEDY)
        if reason is Reason.CHEAPER:
            self._cheaper_look_s = now_s

    def note_breach(self, axes: Sequence[Tunable], blocks: Blocks, home: Parameters) -> None:
        """Keep away from a preferred value with which a limit has broken. A queue gives no warning before that."""
        for axis in axes:
            value, usual = blocks.present[axis.name], home[axis.name]
            if (value - usual) * axis.prefer > 0:
                until_s = blocks.history[-1].end_s + self._policy.backoff_max_s
                self._too_cheap[axis.name] = (towards(axis, value, usual, 0.5), until_s)

    def is_improving(self, evidence: Evidence, incumbent: Incumbent) -> bool:
        """Whether the present look should go on, because it still gains: a cache fills, or a queue drains."""
        tried, violation = evidence.tried, evidence.block.violation
        before = evidence.blocks.history[-min(2, len(evidence.blocks.history))].violation
        is_falling = violation < min(before, incumbent.violation) - MARGIN / 5.0
        chance = dict(zip(tried.settings, tried.chances, strict=True)).get(evidence.blocks.present, 0.0)
        is_slow = evidence.is_slow_look and evidence.blocks.stayed_s < HORIZON_S
        is_harmless = violation < incumbent.violation + MARGIN
        return bool(is_falling and chance >= LIKELY) or incumbent.is_clear_gain(violation) or (is_slow and is_harmless)

    def healing(self, evidence: Evidence, permissions: Permissions, incumbent: Incumbent, credit: float) -> Move | None:
        """The look that is worth most for the broken limits and risks at most `credit`; it may be the present one."""
        blocks, objective, base = evidence.blocks, evidence.objective, evidence.base
        is_short = not blocks.is_long  # a rest between longer blocks would cost more time than it is worth
        rest_blocks = REST_BLOCKS[self.fruitless % len(REST_BLOCKS)] if is_short and self.fruitless else 0
        if blocks.present == base and blocks.stayed_s < rest_blocks * blocks.length_s:
            return None
        candidates = [blocks.present] if blocks.stayed_s < LOOK_BLOCKS_MAX * blocks.length_s else []
        broken = [kpi for kpi, is_near in zip(self._targets, evidence.tried.outside(MARGIN), strict=True) if is_near]
        is_saturated = bool(evidence.tried.medians[:, 0].max() > SATURATED_LEVEL)
        frontier = self._frontier(evidence, incumbent, is_saturated=is_saturated)
        unlikely: set[Parameters] = set()
        for axis in permissions.axes if blocks.present == base or not is_short else ():
            # A long step can leave a plateau. In a trade-off it would also make one of the broken KPIs far worse.
            is_bold = (is_saturated and not is_trade_off(axis, broken)) or base != permissions.home
            steps = objective.space.steps(axis, base, frontier, is_bold=is_bold)
            candidates += [*steps, base | {axis.name: permissions.home[axis.name]}, permissions.home]
            unlikely.update(step for step in steps if is_wrong_way(axis, base, step, broken))
        comparison = objective.compare(base, *filter(permissions.may_set, candidates))
        impatience = self.fruitless / (PATIENCE_LOOKS * len(objective.space.axes))
        payback = PAYBACK if permissions.needs_budget else PAYBACK**2  # a slow KPI's problem lasts
        worth = objective.worth(comparison, 1.0 + (payback - 1.0) * 0.5**impatience)
        is_worthwhile = worth > WORTH_SHARE * (1.0 + impatience) * max(comparison.objective[:, 0].mean(), 0.5)
        is_worthwhile &= (comparison.chances >= LIKELY) | [setting not in unlikely for setting in comparison.settings]
        worth = np.where(is_worthwhile, worth, 0.0)
        harms = harm(comparison.levels)
        added = harms - harms[:, :1]
        is_affordable = np.quantile(added, SURE, axis=0) * blocks.length_s <= credit
        if not is_short:
            # One long look in the wrong direction uses up the budget, just when it has shown the right one.
            is_affordable |= (added.mean(axis=0) < 0.0) & (comparison.chances >= DOUBTFUL)
        # Much smaller looks would use up the budget that the best one needs.
        allowed = np.where(is_affordable & (worth >= (1.0 - DOUBTFUL) * worth.max()), worth, 0.0)
        self.is_saving_up = bool(worth.any() and not allowed.any())
        return Move(comparison.settings[int(allowed.argmax())], Reason.LOOK) if allowed.any() else None

    def cheaper(self, evidence: Evidence, permissions: Permissions) -> Move | None:
        """A step towards the owner's values, or in a preferred direction. The longer the calm, the longer it pays."""
        objective, base, now_s = evidence.objective, evidence.base, evidence.block.end_s
        quiet_s = now_s - max(evidence.blocks.broken_s, self._cheaper_look_s)
        if quiet_s < QUIET_S:
            return None
        candidates = [] if any(axis.prefer for axis in permissions.axes) else [permissions.home]
        for axis in objective.space.axes:
            value, goal, shares = base[axis.name], permissions.home[axis.name], STEP_SHARES
            if axis.prefer and axis in permissions.axes:
                goal, shares = self._cheapest(axis, value, now_s), STEP_SHARES[:2]
            candidates += [base | {axis.name: step} for step in objective.space.approach(axis, value, goal, shares)]
        comparison = objective.compare(base, *filter(permissions.may_set, candidates))
        payback = SAVING_PAYBACK * quiet_s / self._policy.backoff_s(self.failed_savings + 1)
        gains = comparison.gains
        worth = payback * gains.clip(0.0).mean(axis=0) + gains.clip(max=0.0).mean(axis=0)
        return Move(comparison.settings[int(worth.argmax())], Reason.CHEAPER) if worth.max() > PRICE / 2.5 else None

    @staticmethod
    def more_room(evidence: Evidence) -> Move | None:
        """A step that gives back some of what was saved, if a wider margin is now worth its price. It needs no look."""
        objective, base, home = evidence.objective, evidence.base, evidence.objective.home
        saved = [axis for axis in objective.space.axes if (base[axis.name] - home[axis.name]) * axis.prefer > 0]
        steps = [base | {axis.name: towards(axis, base[axis.name], home[axis.name], 0.5)} for axis in saved]
        if not steps or evidence.blocks.stayed_s < evidence.delay_s + evidence.blocks.length_s:
            return None
        comparison = objective.compare(base, *steps)
        gains = comparison.gains.mean(axis=0)
        return Move(comparison.settings[int(gains.argmax())], Reason.ROOM) if gains.max() > PRICE else None

    def _cheapest(self, axis: Tunable, value: float, now_s: float) -> float:
        """How far a parameter may go from `value` in its preferred direction."""
        bound, until_s = self._too_cheap.get(axis.name, (value, -math.inf))
        if now_s >= until_s:
            return axis.high if axis.prefer > 0 else axis.low
        return bound if (bound - value) * axis.prefer > 0 else value

    @staticmethod
    def _frontier(evidence: Evidence, incumbent: Incumbent, *, is_saturated: bool) -> list[Parameters]:
        """The settings beyond which a look may go: their response has come, and they have helped or hit a plateau."""
        tried, until_s = evidence.tried, evidence.block.end_s - evidence.delay_s
        return [
            setting
            for setting, chance in zip(tried.settings, tried.beats(evidence.base), strict=True)
            if incumbent.first_set_s.get(setting, math.inf) < until_s and (is_saturated or chance >= DOUBTFUL)
        ]
