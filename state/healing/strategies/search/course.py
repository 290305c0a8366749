"""Follows one trial of the search: which settings it may try, which is the best so far, and what it has cost."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from metrics.parameters import Parameters
from state.healing import HealingPolicy
from state.healing.declarations import STEP_FACTOR
from state.healing.silence import Bounds
from state.healing.strategies.search.evidence import SearchEvidence
from state.healing.strategies.search.experience import Experience
from state.healing.strategies.search.small_steps import (
    GUESS_DISTANCE_MIN,
    Lever,
    distances,
    further_parameters,
    step_towards,
    steps_between,
)

PAYBACK = 6.0  # a gain is taken to last so many times as long as the step that looks for it; less after failed trials
CHECKS_MAX = 2  # in one trial
CHECK_STEPS = 2  # back and forth
CLEAR_CHANCE = 0.9  # of a difference, from which the search acts on it without waiting
WRONG_GUESS_CHANCE = 0.7
FULL_STEP_VIOLATION = 0.08  # a smaller one gets smaller steps, because a wrong step would do more harm than the problem
RISK_A_PARAMETER = 0.6
STEP_SHARE_MIN = 0.2  # of a full step
GAINING_FACTOR = 2.0  # by which small steps grow once a trial has gained
LOOK_HARM_TICKS = 18.0  # of the violation; the least harm of a fruitless look, since much of it may go unmeasured

LOOK = "it may be better"
NOTHING_BETTER = "no setting that was tried did better than the earlier values"
TOWARDS_BEST = "towards the best setting so far"
STEP_BACK = "a step back shows whether the parameters are the cause"
STEP_BACK_OVER = "the step back is over"


class Allowance(NamedTuple):
    """What the search may do now, by all that healing has done before."""

    violation: float = FULL_STEP_VIOLATION  # the mean one of the problem
    credit: float = math.inf  # what a trial's looks may add to the violation, summed over their ticks
    harmful: Parameters | None = None  # values that have made the problem worse
    is_slow_due: bool = True  # whether the slow parameters may change
    bounds: Bounds = Bounds({}, {})


class Reach:
    """The steps that the search may take.

    Attributes:
        allowance: the planner keeps it up to date.
        refused: the settings that the system does not accept.
        boldness: how many usual steps a full step is.
        policy: the settings, with the size of step that suits the problem.
    """

    def __init__(self, policy: HealingPolicy) -> None:
        self.allowance = Allowance()
        self.refused: set[Parameters] = set()
        self.policy = policy
        self._full_step = policy.step
        # A step of many parameters can spoil each that was right, so it needs a larger problem.
        self._full_step_violation = FULL_STEP_VIOLATION * (1.0 + RISK_A_PARAMETER * further_parameters(policy))
        self.boldness = 1

    def size_steps(self, violation: float) -> None:
        """Give the steps the size that suits this violation."""
        share = min(1.0, max(STEP_SHARE_MIN, violation / self._full_step_violation))
        self.policy = replace(self.policy, step=self._full_step ** (share * self.boldness))

    def step(self, start: Parameters, target: Parameters) -> Parameters:
        """The setting nearest to `target` that one step can reach."""
        return step_towards(self.policy, start, self.allowance.bounds.confined(start, target))

    def steps_between(self, start: Parameters, target: Parameters) -> float:
        """The number of steps from one setting to another."""
        return steps_between(self.policy, start, target)

    def is_near(self, setting: Parameters, other: Parameters) -> bool:
        """Whether two settings show about the same."""
        step_share = math.log(self.policy.step) / math.log(STEP_FACTOR)
        return bool(distances(self.policy, [other], setting)[0] <= GUESS_DISTANCE_MIN * step_share)

    def may_set(self, setting: Parameters) -> bool:
        """Whether the system has not refused the setting, and nothing like it has done harm."""
        harmful = self.allowance.harmful
        is_harmful = harmful is not None and self.is_near(setting, harmful)
        return setting not in self.refused and self.allowance.bounds.allow(setting) and not is_harmful


@dataclass(slots=True, kw_only=True)
class Course:
    """Where a trial began, and what it does."""

    experience: Experience
    evidence: SearchEvidence
    reach: Reach
    allowance: Allowance  # at its start
    earlier: Parameters
    lever: Lever
    guesses: tuple[Parameters, Parameters]  # the most plausible setting, and the next one
    failed_trials: int  # that began with the same values and the same lever
    intended: Parameters | None  # the latest step, unless that goes back
    look: Parameters  # the latest setting that was chosen for its promise
    heading: Parameters | None  # a setting that held the limits lately, or a last resort; it goes there first
    is_opening: bool  # nothing but the guess has led it so far, and the fault may still grow
    is_hurried: bool  # it knows the way, or the system has collapsed, so it does not wait to learn the delay
    is_finished: bool = False  # it has reached its last setting, and can be judged
    ticks: int = 0
    fruitless_looks: int = 1  # since a setting last did better than the earlier one
    measured_harm: float = 0.0  # what its settings have added to the violation, summed over their ticks
    checks: int = 0
    worst_violation: float = 0.0

    @property
    def added_violation(self) -> float:
        """What the trial has added to the violation so far, summed over its ticks."""
        return max(self.measured_harm, LOOK_HARM_TICKS * self.fruitless_looks * self.allowance.violation)

    def take_stock(self, present: Parameters, steps_left: int) -> Parameters:
        """Update the trial's cost, and return the best setting that was measured and that it can still reach."""
        reach = self.reach
        measured = filter(reach.may_set, self.lever.among(self.earlier, self.experience.settings))
        reachable = [setting for setting in measured if reach.steps_between(present, setting) <= steps_left]
        best = self.evidence.best(self.earlier, reachable)
        self.measured_harm = self.evidence.added_violation(self.earlier, self.ticks)
        if self.is_clear_gain(self.earlier, best):
            self.fruitless_looks = 0
            if not self.is_hurried:
                reach.size_steps(GAINING_FACTOR * self.allowance.violation)
        return best

    def is_clear_gain(self, old: Parameters, new: Parameters) -> bool:
        """Whether the new setting is clearly better; until the delay is sure, the KPIs may show another one."""
        is_sure = self.experience.delay_ticks is not None or self.lever.is_slow
        return is_sure and self.evidence.chance_of_gain(old, new) >= CLEAR_CHANCE

    def candidates(self, best: Parameters) -> list[Parameters]:
        """The settings around the best one."""
        return self.evidence.candidates(self.reach.policy, best, self.lever)

    def worthwhile(self, best: Parameters, settings: Sequence[Parameters]) -> list[Parameters]:
        """The settings that are worth a look, the most promising first. Without credit, the gain must be clear."""
        worth = self.evidence.promising(best, settings, PAYBACK / 2**self.failed_trials)
        ranked = list(filter(self.reach.may_set, sorted(worth, key=worth.__getitem__, reverse=True)))
        if self.added_violation <= self.allowance.credit or self.is_hurried:
            return ranked
        return [setting for setting in ranked if self.is_clear_gain(best, setting)]

    def review_guess(self, best: Parameters) -> bool:
        """Expect more of the other guess if the way towards one has done harm; returns whether it has."""
        if self.lever.is_slow or not self.lever.has_guesses or best != self.earlier or self.look == best:
            return False
        if self.evidence.chance_of_disorder(self.earlier, self.look) < WRONG_GUESS_CHANCE:
            return False
        moved_away = distances(self.reach.policy, self.guesses, self.look) - distances(
            self.reach.policy, self.guesses, self.earlier
        )
        self.experience.expect(self.guesses[int(moved_away.argmax())])
        return True
