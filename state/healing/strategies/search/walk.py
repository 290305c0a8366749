"""Chooses the steps of a search in a system that responds promptly, so that one step can follow the other.

The search takes the small step that promises most for its risk, until none is worth it. It then goes to the best
setting that it has measured, and *checks* it by a step back and forth.

Source: docs/reference/model.md section 6.
"""

from metrics.parameters import Parameters
from state.healing.delay import STAY_SAMPLES
from state.healing.strategies.search.course import (
    CHECK_STEPS,
    CHECKS_MAX,
    CLEAR_CHANCE,
    LOOK,
    NOTHING_BETTER,
    STEP_BACK,
    STEP_BACK_OVER,
    TOWARDS_BEST,
    Course,
)
from state.healing.strategy import Step

STAY_SAMPLES_MAX = 2 * STAY_SAMPLES  # at a setting with a result that is still open
PROOF_SAMPLES = 12  # at the best setting, before a check that has proven nothing is repeated
COLLAPSE_VIOLATION = 0.5


class Walk:
    """The steps of one trial."""

    def __init__(self, course: Course) -> None:
        self._course = course
        self._checked: Parameters | None = None  # the setting that a step back and forth is checking

    def next_step(self, present: Parameters, steps_left: int, *, may_look: bool, is_healthy: bool) -> Step | None:
        """The next step, or None to stay; `is_healthy` says that the limits hold in this tick."""
        course = self._course
        stayed = course.experience.samples_at(present)
        if may_look and course.heading is not None and course.heading != present and not is_healthy:
            return self._step(present, course.heading, "towards likely values") if stayed > 1 else None
        course.heading = None
        stayed -= course.experience.delay()
        best = course.take_stock(present, steps_left)
        may_check = steps_left >= CHECK_STEPS + course.reach.steps_between(present, self._checked or best)
        if present == best == course.earlier and stayed > STAY_SAMPLES:
            self._checked = None  # the check has refuted the gain
        if self._checked is not None:
            return self._go_on_checking(self._checked, present, stayed, may_go_further=may_check)
        is_open = course.is_opening or course.evidence.chance_of_gain(present, best) < CLEAR_CHANCE
        if stayed < STAY_SAMPLES and is_open:
            return None
        may_stay = stayed < STAY_SAMPLES_MAX
        target = self._target(present, best, may_stay=may_stay, is_healthy=is_healthy) if may_look else None
        if target is None:
            return self._conclude(present, best, may_check=may_check)
        if target == present:
            return None
        course.look = course.reach.step(present, target)
        course.fruitless_looks += 1
        return self._step(present, target, LOOK)

    def _conclude(self, present: Parameters, best: Parameters, *, may_check: bool) -> Step | None:
        """Go to the best setting, and check it unless it is proven."""
        course = self._course
        if best == course.earlier:
            return Step(None, NOTHING_BETTER)
        if best != present:
            return self._step(present, best, TOWARDS_BEST)
        if not course.evidence.is_proven(course.earlier, best):
            if course.checks and course.experience.samples_at(present) < PROOF_SAMPLES:
                return None
            if may_check and course.checks < CHECKS_MAX:
                course.checks += 1
                self._checked = present
                return self._step_back(present)
        course.is_finished = True
        return None

    def _step_back(self, present: Parameters) -> Step:
        step = self._step(present, self._course.earlier, STEP_BACK)
        self._course.intended = None
        return step

    def _go_on_checking(
        self, checked: Parameters, present: Parameters, stayed: int, *, may_go_further: bool
    ) -> Step | None:
        """Stay at each step of a check until the KPIs have followed it, or have had the time to."""
        course = self._course
        if present == checked:
            self._checked = None if stayed >= STAY_SAMPLES_MAX else checked
            return None
        if course.intended is None:  # still on the way back
            chance = course.evidence.chance_of_worsening() if stayed > 1 else 0.0
            may_go_further &= present != course.earlier
            # Where the KPIs hardly change near the best setting, a second check as small as the first proves no more.
            is_too_small = may_go_further and course.checks > 1
            if (chance < CLEAR_CHANCE or is_too_small) and stayed > STAY_SAMPLES and may_go_further:
                return self._step_back(present)
            if is_too_small:
                return None
            if chance < 1.0 and stayed < STAY_SAMPLES_MAX:
                return None
        return self._step(present, checked, STEP_BACK_OVER)

    def _target(self, present: Parameters, best: Parameters, *, may_stay: bool, is_healthy: bool) -> Parameters | None:
        """The setting that is most worth a look."""
        course, reach = self._course, self._course.reach
        is_wrong_way = course.review_guess(best)
        guess = course.lever.moved(present, course.guesses[0])
        # In a collapse, a cost may rise further before the system recovers, so the first steps show no gain.
        is_collapse = course.lever.has_guesses and course.worst_violation > COLLAPSE_VIOLATION
        course.is_opening &= is_collapse and not is_wrong_way and guess != present
        if course.is_opening and not is_healthy:
            return guess
        for target in course.worthwhile(best, [present, *course.candidates(best)]):
            step = reach.step(present, target)
            if reach.may_set(step) and (may_stay or step != present):
                return target
        return None

    def _step(self, present: Parameters, target: Parameters, reason: str) -> Step:
        self._course.intended = self._course.reach.step(present, target)
        return Step(self._course.intended, reason)
