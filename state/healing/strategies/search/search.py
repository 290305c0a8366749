"""Searches for better values of the declared parameters by the KPIs alone.

The search rests at a base, and takes looks from there. So a wrong setting does harm only briefly, even if it shows
late. After each block it updates `response_model.py`, and decides by `objective.py`, in this order:

1. A broken limit gets the values that have healed it before; see `remedies.py`.
2. The base moves to a better setting, or towards the owner's values if it no longer helps; see `incumbent.py`.
3. It takes the look that is worth most, as far as `budget.py` allows; see `looks.py`.
4. It checks each changed parameter by a step back.

Source: docs/reference/model.md section 6.
"""

import math
from collections.abc import Mapping, Sequence

import numpy as np

from metrics.parameters import Parameters
from state.healing import HealingPolicy
from state.healing.declarations import Target
from state.healing.strategies.search.blocks import BLOCK_S, Blocks
from state.healing.strategies.search.budget import Budget
from state.healing.strategies.search.incumbent import Incumbent
from state.healing.strategies.search.looks import LOOK_BLOCKS_MAX, QUIET_S, Looks
from state.healing.strategies.search.moves import (
    KNOWN_WAYS,
    LIKELY,
    RETREATS,
    SURE,
    Evidence,
    Move,
    Permissions,
    Reason,
)
from state.healing.strategies.search.objective import MARGIN, Objective
from state.healing.strategies.search.remedies import Remedies
from state.healing.strategies.search.response_model import ResponseModel
from state.healing.strategies.search.space import SearchSpace

IDLE_S = 300.0  # without a problem, after which the model is dropped


class Search:
    """The search for one set of KPIs and parameters; volatile.

    Attributes:
        evidence: as of the latest decision; None while the search has no model.
        known_delay_s: how late the system responds, once that is sure.
        is_settled: whether it has rested at the base for long enough to end a trial.
    """

    def __init__(
        self, policy: HealingPolicy, targets: Sequence[Target], setting: Parameters, remedies: Remedies
    ) -> None:
        self.targets = targets
        self.space = SearchSpace(policy, setting)
        self.blocks = Blocks(targets)
        self.incumbent = Incumbent(setting)
        self.looks = Looks(policy, targets)
        self.remedies = remedies
        self.budget = Budget()
        self.evidence: Evidence | None = None
        self.known_delay_s: float | None = None
        self.is_settled = False
        self._model: ResponseModel | None = None
        self._is_due = False  # a block has ended, and no decision has followed yet
        self._move: Move | None = None  # the latest decision
        self._decided_s = -math.inf
        self._needed_s = -math.inf  # when the model was last needed
        self._problem_s = -math.inf  # when the limits last held before it was made

    @property
    def base(self) -> Parameters:
        """The setting at which the search rests."""
        return self.incumbent.setting

    @property
    def broken(self) -> tuple[str, ...]:
        """The KPIs that are outside their limits in the latest block."""
        levels = self.blocks.history[-1].levels if self.blocks.history else ()
        return tuple(target.name for target, level in zip(self.targets, levels, strict=False) if level > 0.0)

    @property
    def is_waiting(self) -> bool:
        """Whether it has yet to see that a fault lasts, or how the system responds to the present values."""
        is_asked = self.blocks.now_s - self._decided_s <= self.blocks.length_s
        return bool(self.broken) and (not self.blocks.is_broken or (is_asked and not self.is_settled))

    def count(self, now_s: float, setting: Parameters, kpis: Mapping[str, float], load: float) -> None:
        """Add a reading, with no KPIs if one is unknown."""
        block = self.blocks.add(now_s, setting, kpis, load)
        if block is None:
            self._is_due = self._is_due and self.blocks.history[-1].end_s > self.blocks.stays[-1].start_s
            return
        self._is_due = True
        if not block.violation:
            self.remedies.rearm()
        if setting == self.base and min(now_s - self.blocks.broken_s, self.blocks.stayed_s) > self.blocks.lasting_s:
            self.remedies.last_healthy = setting
        if self._model is not None and now_s - self._needed_s > IDLE_S + self.blocks.length_s:
            self._model = self.evidence = None
            self.budget = Budget()
            self.incumbent.first_set_s.clear()
            self.looks.fruitless = self.looks.failed_savings = 0
        if self._model is not None:
            self._model.update(block, self.base)

    def next_move(self, permissions: Permissions) -> Move | None:
        """The step that is due, or None to stay; the same until the next block."""
        if self._is_due:
            self._is_due = self.is_settled = False
            self._decided_s = self.blocks.now_s
            move = self._decide(permissions)
            self._move = move if move and move.setting != self.blocks.present else None
        return self._move if self._move and permissions.may_set(self._move.setting) else None

    def note_step(self, setting: Parameters) -> None:
        """Note that a trial of the search has sent these values, which a person or the runner may have chosen."""
        reason = self._move.reason if self._move and self._move.setting == setting else Reason.BASE
        now_s = self.blocks.now_s
        self._move = None
        self.is_settled = False
        self.budget.steps += 1
        self.incumbent.note_step(setting, now_s, reason)
        self.looks.note_step(reason, now_s)
        if reason in KNOWN_WAYS:
            self.remedies.note_use()
        elif reason in (Reason.WORSE, Reason.NOT_HELPING):
            self.remedies.forget(self.broken)
        if reason is Reason.WORSE and self._model:
            self._model.doubt_effects(self.base)
            self.incumbent.first_set_s.clear()  # so each setting needs a new look before it can be the base again
        if reason in (*KNOWN_WAYS, *RETREATS):
            self.incumbent.move_to(setting, now_s)
            self.incumbent.is_remedy = reason in KNOWN_WAYS
            self.looks.fruitless = 0

    def note_alteration(self, requested: Parameters, shown: Parameters) -> None:
        """Note that the system has made other values of a step, as by rounding."""
        if self.base == requested:
            self.incumbent.setting = shown
        self.incumbent.note_step(shown, self.blocks.now_s)

    def rest_at(self, setting: Parameters) -> None:
        """Go on from a setting that the search has not chosen, as after a rollback or a person's change."""
        if setting != self.base:
            self.incumbent.move_to(setting, self.blocks.now_s)
            self._move = None

    def resume(self) -> None:
        """Let the search look as it did at first, and decide anew, because a pause has ended."""
        self.looks.fruitless = 0
        self._is_due = bool(self.blocks.history)

    def _decide(self, permissions: Permissions) -> Move | None:
        blocks, home = self.blocks, permissions.home
        is_at_base = blocks.present == self.base
        self.incumbent.count(blocks, home)
        if self.broken:
            self.looks.note_breach(self.space.axes, blocks, home)
        if move := self._known_way(permissions):
            return move
        may_save = permissions.may_relax and any(axis.prefer for axis in permissions.axes)
        if blocks.is_broken or may_save or not (is_at_base and self.base == home):
            self._needed_s = blocks.now_s
        elif self._model is None:
            self.is_settled = True
            return None
        evidence = self._take_stock(home)
        is_doubtful = blocks.is_broken and self.base != home
        if is_doubtful and (move := self.incumbent.worse_than_home(evidence, permissions)):
            return move
        if (better := self.incumbent.better(evidence, permissions)) is not None:
            self.evidence = evidence = self._adopt(better, evidence)
        elif is_doubtful and (move := self.incumbent.without_doubtful(evidence, permissions)):
            return move
        return self._step_from_base(evidence, permissions)

    def _known_way(self, permissions: Permissions) -> Move | None:
        """Values that have healed the broken limits before, or held them lately, or that the kind of system knows."""
        blocks, moves = self.blocks, []
        if blocks.present == self.base:
            moves.append(
                (self.remedies.recall(self.broken, self.base, permissions.home, self.space.axes), Reason.REMEDY)
            )
            if blocks.is_broken and permissions.may_look:
                moves.append((self.remedies.way_back(self.base, permissions.axes), Reason.REMEDY))
        moves.append((permissions.rescue, Reason.RESCUE))
        return next((Move(setting, why) for setting, why in moves if setting and permissions.may_set(setting)), None)

    def _take_stock(self, home: Parameters) -> Evidence:
        """Draw from the model, and update the delay and the budget."""
        blocks = self.blocks
        if self._model is None:
            self._model = ResponseModel.of(self.space, blocks, self.targets, self.base, self.known_delay_s)
            self._problem_s = blocks.held_s
        objective = Objective(self.space, self._model.posterior(), home)
        tried = objective.compare(self.base, home, *self._model.settings)
        kpi = int(tried.medians[:, tried.settings.index(home)].argmax())
        earliest_s, usual_s, delay_s, latest_s = objective.posterior.delays_s(kpi, (1.0 - SURE, 0.5, LIKELY, SURE))
        if latest_s - earliest_s <= blocks.length_s:
            self.known_delay_s = usual_s
        self.evidence = Evidence(blocks, objective, tried, delay_s)
        self.budget.count(self.evidence, np.array([block.levels for block in blocks.since(self._problem_s)]))
        return self.evidence

    def _adopt(self, setting: Parameters, evidence: Evidence) -> Evidence:
        """Make a proven setting the base, and remember it for the limits that it helps."""
        tried, home = evidence.tried, evidence.objective.home
        medians = tried.medians[:, [0, tried.settings.index(home), tried.settings.index(setting)]]
        helped = [
            target.name
            for target, (at_base, at_home, level) in zip(self.targets, medians, strict=True)
            if level < min(at_base, at_home) and max(at_base, at_home) > 0.0
        ]
        if not self.incumbent.is_confirmed(home):  # a check has shown that less is enough
            helped += self.remedies.healed_by(self.base)
        self.remedies.forget(self.broken)
        self.remedies.learn(helped, setting, home)
        if not tried.outside(MARGIN / 2.0).any():
            self.looks.failed_savings = max(0, self.looks.failed_savings - 1)
        self.looks.fruitless = 0
        self.incumbent.adopt(setting, self.blocks.now_s, home)
        return evidence._replace(tried=evidence.objective.compare(setting, *tried.settings))

    def _step_from_base(self, evidence: Evidence, permissions: Permissions) -> Move | None:
        """A look, the way back to the base, or a check."""
        blocks, tried = self.blocks, evidence.tried
        is_looking = blocks.present != self.base
        if is_looking and self.looks.is_improving(evidence, self.incumbent):
            return None
        # Values of the search get a margin. The owner's are left alone while they hold the limits.
        is_home = self.base == permissions.home
        is_troubled = (blocks.is_broken and tried.outside().any()) if is_home else tried.outside(MARGIN / 2.0).any()
        if not is_looking and (room := self.looks.more_room(evidence)):
            return room
        may_look = is_troubled and permissions.may_look and blocks.now_s >= self.incumbent.recovers_until_s
        credit = self.budget.credit if permissions.needs_budget else math.inf
        if may_look and (look := self.looks.healing(evidence, permissions, self.incumbent, credit)):
            return look
        if is_looking:
            may_stay = not (is_troubled or self.broken) and blocks.stayed_s < LOOK_BLOCKS_MAX * BLOCK_S
            return None if may_stay else Move(self.base, Reason.BASE)
        if blocks.stayed_s < evidence.delay_s + 2.0 * blocks.length_s:
            return None
        move = self.incumbent.check(evidence, permissions)
        if move is None and permissions.may_relax and not is_troubled:
            move = self.looks.cheaper(evidence, permissions)
        self.is_settled = move is None and (not is_troubled or blocks.stayed_s >= evidence.delay_s + QUIET_S)
        return move
