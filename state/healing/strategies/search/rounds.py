"""Chooses the steps of a search whose results come late, or may come late.

In each *round* the search looks at up to two settings for a short time, goes back to the best one, and waits there for
the response. So a wrong setting does harm for as long as its look has lasted, and not for the whole delay.

Source: docs/reference/model.md section 6.
"""

from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from metrics.parameters import Parameters
from state.healing.strategies.search.course import (
    CHECK_STEPS,
    CHECKS_MAX,
    LOOK,
    NOTHING_BETTER,
    STEP_BACK,
    STEP_BACK_OVER,
    TOWARDS_BEST,
    Course,
)
from state.healing.strategy import Step

# The samples of each stay. They and their sums differ by two or more, so that no rhythm and no wrong delay fits them.
LOOK_SAMPLES = (4, 6)
REST_SAMPLES = 8
PASSING_SAMPLES = 5  # of a step back, or of a step on the way to the best setting


class _Visit(NamedTuple):
    """A planned stay."""

    setting: Parameters
    samples: int
    reason: str
    is_look: bool = False
    is_step_back: bool = False


class Rounds:
    """The rounds of one trial; the first has the looks with which it begins, and is already at the first of them."""

    def __init__(self, course: Course, first_looks: Sequence[Parameters] = ()) -> None:
        self._course = course
        self._visits = deque(self._looking(course.earlier, first_looks))
        self._stay_samples = self._visits.popleft().samples if first_looks else 0

    def next_step(self, present: Parameters, steps_left: int, *, may_look: bool) -> Step | None:
        """Go on with the round, wait for its result, or plan the next one; None to stay."""
        course, experience = self._course, self._course.experience
        if not self._visits:
            is_at_rest = experience.response is not None or present == course.earlier
            if is_at_rest and experience.held_samples < experience.samples_to_wait:
                return None
            if experience.response is None:
                return Step(None, "IACE could not tell an effect of the parameters from noise")
            best = self._resting_place(present, steps_left)
            self._visits.extend(self._next_round(present, best, steps_left, may_look=may_look))
            self._stay_samples = 0
            if not self._visits:
                course.is_finished = best != course.earlier
                return None if course.is_finished else Step(None, NOTHING_BETTER)
        visit = self._visits[0]
        is_early = course.lever.is_slow and visit.setting != course.earlier and not course.reach.allowance.is_slow_due
        if experience.held_samples < self._stay_samples or is_early:
            return None
        self._visits.popleft()
        self._stay_samples = visit.samples
        course.fruitless_looks += visit.is_look
        course.intended = None if visit.is_step_back else visit.setting
        return Step(visit.setting, visit.reason)

    def _resting_place(self, present: Parameters, steps_left: int) -> Parameters:
        """The setting at which the next round waits. A move needs a clear gain, as it lasts for the whole delay."""
        course = self._course
        best = course.take_stock(present, steps_left)
        if best != present and course.is_clear_gain(present, best) and course.evidence.has_look_helped(best):
            return best if course.is_clear_gain(course.earlier, best) else course.earlier
        return present if course.is_clear_gain(course.earlier, present) else course.earlier

    def _next_round(self, present: Parameters, best: Parameters, steps_left: int, *, may_look: bool) -> list[_Visit]:
        """The way to the best setting, and the looks or the check from there; empty if the trial can end."""
        course, reach = self._course, self._course.reach
        way: list[_Visit] = []
        reached = present
        while reached != best and len(way) < steps_left:
            reached = reach.step(reached, best)
            way.append(_Visit(reached, PASSING_SAMPLES, TOWARDS_BEST))
        is_quick = not course.lever.is_slow  # a slow parameter may not change often enough for more than one look
        looks_max = max(0, steps_left - len(way) - 1) // CHECK_STEPS if may_look and is_quick else 0
        if looks_max and (looks := self._looks(best)[:looks_max]):
            course.look = looks[0]
            return way + self._looking(best, looks)
        if best == course.earlier:
            return []
        may_check = is_quick and course.checks < CHECKS_MAX and steps_left >= CHECK_STEPS
        if way or not may_check or course.evidence.is_proven(course.earlier, best):
            return way
        course.checks += 1
        back = _Visit(reach.step(best, course.earlier), PASSING_SAMPLES, STEP_BACK, is_step_back=True)
        return [back, _Visit(best, 0, STEP_BACK_OVER)]

    def _looks(self, best: Parameters) -> list[Parameters]:
        """The settings one step away that are worth a look, and differ from each other; the most promising first."""
        course, reach = self._course, self._course.reach
        course.review_guess(best)
        neighbours = [
            setting
            for setting in course.candidates(best)
            if reach.steps_between(best, setting) == reach.steps_between(setting, best) == 1
        ]
        looks: list[Parameters] = []
        for setting in course.worthwhile(best, neighbours):
            if not any(reach.is_near(setting, other) for other in (best, *looks)):
                looks.append(setting)
        return looks

    def _looking(self, best: Parameters, looks: Sequence[Parameters]) -> list[_Visit]:
        """The visits that look at the first of these settings, each followed by the best one."""
        visits = []
        for look, samples in zip(looks, LOOK_SAMPLES, strict=False):
            visits.append(_Visit(look, samples, LOOK, is_look=True))
            visits.append(_Visit(best, REST_SAMPLES, "waiting for the system's response", is_step_back=True))
        return visits
