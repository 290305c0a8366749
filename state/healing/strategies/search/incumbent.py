"""Holds the search's *base*, the best setting that it has proven, and decides when that moves.

A fault may end just when a step is taken. So a changed parameter is *confirmed* only once a KPI has also become worse
on a step back. That step is small, and if it shows no harm, the base follows it towards the owner's value.
"""

import math
from collections import Counter

import numpy as np

from metrics.observation import Bools, Floats
from metrics.parameters import Parameters
from state.healing.declarations import Role
from state.healing.strategies.search.blocks import ALARM_LEVEL, ALARM_RISE, BLOCK_S, Blocks
from state.healing.strategies.search.moves import (
    DOUBTFUL,
    KNOWN_WAYS,
    LIKELY,
    SURE,
    Evidence,
    Move,
    Permissions,
    Reason,
)
from state.healing.strategies.search.objective import MARGIN, PRICE
from state.healing.strategies.search.response_model import LOAD_MOVEMENT
from state.healing.strategies.search.space import is_between, towards

CLEAR_SHARE = 0.5  # of a violation, that a clear gain leaves at most
WORSE_FACTOR = 1.2
CHECKS_MAX = 4  # of a parameter; each goes twice as far as the one before


class Incumbent:
    """The base of one search.

    Attributes:
        violation: that of the latest block at the base.
        is_remedy: whether the base was set because it has healed before.
        first_set_s: when the search first set each of its settings.
        recovers_until_s: until then a broken limit is the result of a check, and no reason for a look.
    """

    def __init__(self, setting: Parameters) -> None:
        self.setting = setting
        self.violation = 0.0
        self.is_remedy = False
        self.first_set_s: dict[Parameters, float] = {}
        self.recovers_until_s = -math.inf
        self._holding: Bools = np.zeros(1, bool)  # the KPIs within their limits in that block
        self._since_s = -math.inf
        self._latest_look: Parameters | None = None
        self._home_violation = 0.0  # as last measured with the owner's values,
        self._home_load = math.nan  # under this load
        self._checks = Counter[str]()
        self._confirmed: set[str] = set()
        self._check: list[str] | None = None  # what the latest check has moved, until a block after its end
        self._base_levels: Floats = np.zeros(1)  # before that check

    def count(self, blocks: Blocks, home: Parameters) -> None:
        """Note the latest block."""
        block = blocks.history[-1]
        self._follow_check(blocks)
        if blocks.present == self.setting:
            self.violation = block.violation
            self._holding = block.levels <= 0.0
        elif (self._holding & (block.levels > ALARM_LEVEL)).any():
            self.first_set_s.pop(blocks.present, None)  # whatever the model makes of it, it cannot become the base
        if blocks.present == self.setting == home:
            since_s = max(blocks.held_s, block.end_s - 3.0 * BLOCK_S)
            self._home_violation = max(block.violation, blocks.violation_since(since_s))
            self._home_load = block.load

    def _follow_check(self, blocks: Blocks) -> None:
        """Confirm what a check has moved if a KPI then plainly suffers; a long block shows that only after the return.

        The model may still doubt the cause, but each further check would be a longer outage.
        """
        block = blocks.history[-1]
        if self._check is None:
            self._base_levels = block.levels
            return
        has_suffered = (block.levels - self._base_levels > ALARM_RISE) | ((block.levels > 0) & (self._base_levels <= 0))
        if blocks.is_long and has_suffered.any():
            self._confirmed.update(self._check)
            self.recovers_until_s = block.end_s + blocks.lasting_s
        if blocks.present == self.setting:
            self._check = None

    def note_step(self, setting: Parameters, now_s: float, reason: Reason | None = None) -> None:
        """Note a step of the search."""
        self.first_set_s.setdefault(setting, now_s)
        if setting != self.setting:
            self._latest_look = setting
        if reason is Reason.CHECK:
            self._check = [name for name in setting if setting[name] != self.setting[name]]
            self._checks.update(self._check)
        elif reason in KNOWN_WAYS:
            self._confirmed.update(setting)

    def move_to(self, setting: Parameters, now_s: float) -> None:
        """Move the base."""
        self.setting = setting
        self.violation = 0.0
        self.is_remedy = False
        self._since_s = now_s
        self._latest_look = None

    def adopt(self, setting: Parameters, now_s: float, home: Parameters) -> None:
        """Move the base to a better setting. A parameter that gets further from `home` needs a new check."""
        for name, value in setting.items():
            if abs(value - home[name]) > abs(self.setting[name] - home[name]):
                self._confirmed.discard(name)
                del self._checks[name]
        self.move_to(setting, now_s)

    def is_confirmed(self, earlier: Parameters) -> bool:
        """Whether each parameter is confirmed that differs between the base and `earlier`."""
        return all(name in self._confirmed for name in earlier if earlier[name] != self.setting[name])

    def is_clear_gain(self, violation: float) -> bool:
        """Whether a violation is so far below that of the base that no model is needed to see it."""
        return violation < CLEAR_SHARE * self.violation - MARGIN

    def beats_home(self, violation: float) -> bool:
        """Whether a violation is clearly below that with the owner's values."""
        return violation < CLEAR_SHARE * self._home_violation - MARGIN

    def better(self, evidence: Evidence, permissions: Permissions) -> Parameters | None:
        """The best setting that is proven to be better than the base."""
        tried, blocks, home = evidence.tried, evidence.blocks, permissions.home
        settings, chances = tried.settings, tried.chances
        is_present = np.array([setting == blocks.present for setting in settings])
        if tried.outside(MARGIN / 2.0).any():
            violations = np.median(tried.violations, axis=0)
            # One change of the KPIs may be a coincidence, so a small gain must also have ended with its look.
            is_shown = ~is_present | (violations < CLEAR_SHARE * violations[0])
            is_shown &= [self._has_shown(setting, evidence) for setting in settings]
            is_nearer = np.array([is_between(setting, self.setting, home) for setting in settings])
            is_proven = is_shown & (np.minimum(chances, tried.beats(home)) >= SURE)
            is_proven |= is_nearer & (chances >= np.where(is_present, LIKELY, SURE))
        else:
            # What an older look has shown may no longer be true, and the limits hold as it is.
            is_proven = (chances >= LIKELY) & [setting == self._latest_look for setting in settings]
        is_proven &= tried.gains.mean(axis=0) > 0.0
        # Going back from values that have just ended an outage would only repeat it. A check follows.
        latest = blocks.since(blocks.stays[-1].start_s)[-2:]
        has_ended = len(latest) > 1 and all(self.is_clear_gain(block.violation) for block in latest)
        has_held = blocks.now_s - max(blocks.broken_s, blocks.stays[-1].start_s) > blocks.lasting_s
        if blocks.is_long and self.violation and latest:  # a return would also empty a cache that has just filled
            has_ended |= not latest[-1].violation
        if has_ended or (evidence.is_slow_look and self.violation and has_held):
            is_proven |= is_present
        ranked = (settings[index] for index in np.argsort(tried.objective.mean(axis=0)) if index and is_proven[index])
        own = (setting for setting in ranked if setting in self.first_set_s or setting == home)
        return next(filter(permissions.may_set, own), None)

    def worse_than_home(self, evidence: Evidence, permissions: Permissions) -> Move | None:
        """The way back to the owner's values if the system does worse than with them, whatever the model says."""
        has_more_load = evidence.block.load > self._home_load + LOAD_MOVEMENT
        tolerated = WORSE_FACTOR * self._home_violation + MARGIN / 3.0
        is_worse = self._home_violation and not has_more_load and self._violation_left(evidence) > tolerated
        return Move(permissions.home, Reason.WORSE) if is_worse and permissions.may_set(permissions.home) else None

    def without_doubtful(self, evidence: Evidence, permissions: Permissions) -> Move | None:
        """The way back for changes that may not help. A KPI at its worst hides harm, so these do not stay."""
        home = permissions.home
        if self._violation_left(evidence) <= CLEAR_SHARE * self._home_violation:
            return None
        nearer = filter(permissions.may_set, (home, *(self.setting | {name: home[name]} for name in home)))
        comparison = evidence.objective.compare(self.setting, *nearer)
        helps = 1.0 - comparison.beats(self.setting)
        index = int(helps.argmin())
        return Move(comparison.settings[index], Reason.NOT_HELPING) if helps[index] < DOUBTFUL else None

    def check(self, evidence: Evidence, permissions: Permissions) -> Move | None:
        """A step back of a parameter that is not confirmed yet."""
        base, objective = self.setting, evidence.objective
        for axis in objective.space.axes:
            name, value, usual = axis.name, base[axis.name], permissions.home[axis.name]
            if name in self._confirmed or value == usual or (value - usual) * axis.prefer > 0:
                continue
            values = [stay.setting[name] for stay in evidence.blocks.stays]
            later = values[values.index(value) :]
            steps_back = (base | {name: other} for other in later if (other - value) * (usual - value) > 0)
            levels = objective.compare(base, *steps_back).levels
            has_followed = ((levels[..., 1:] - levels[..., :1] > PRICE).mean(axis=1) >= SURE).any()
            check = base | {name: towards(axis, value, usual, 2.0 ** (self._checks[name] - 1))}
            if has_followed or axis.role is Role.SLOW:  # that may not change often enough for a check
                self._confirmed.add(name)
            elif self._checks[name] < CHECKS_MAX and base in self.first_set_s and permissions.may_set(check):
                return Move(check, Reason.CHECK)
        return None

    def _has_shown(self, setting: Parameters, evidence: Evidence) -> bool:
        """Whether the response to a look at a setting has arrived."""
        shown_s = self.first_set_s.get(setting, math.inf) + evidence.delay_s + evidence.blocks.length_s / 2.0
        return evidence.block.end_s >= shown_s

    def _violation_left(self, evidence: Evidence) -> float:
        """The least violation of the latest blocks, if the base has acted in all of them; otherwise 0."""
        blocks = evidence.blocks
        since_s = evidence.block.end_s - blocks.lasting_s
        has_acted = blocks.present == self.setting and since_s >= self._since_s + evidence.delay_s
        return min((block.violation for block in blocks.since(since_s)), default=0.0) if has_acted else 0.0
