"""Takes back the changes of a proven setting that have not helped, so that it stays as near the owner's as it can.

A search moves several parameters at once, and its proof covers them only together. So each parameter whose help is in
doubt gets its earlier value for a short time. It keeps that value unless the KPIs clearly get worse.

Source: docs/reference/model.md section 6.
"""

from metrics.parameters import Parameters
from state.healing.delay import STAY_SAMPLES
from state.healing.strategies.search.course import CLEAR_CHANCE, Course
from state.healing.strategy import Step

SURE_CHANCE = 0.98  # that a change helps, from which it needs no test, or no longer one
UNLIKELY_CHANCE = 0.6  # below which changes are first taken back together
TEST_SAMPLES = 8

TEST = "the earlier value may be as good"
HAS_HELPED = "the change has helped"
HAS_NOT_HELPED = "the change has not helped"
WAITING = "waiting for the response to the earlier value"
REASONS = (TEST, HAS_HELPED, HAS_NOT_HELPED, WAITING)


class Trim:
    """The last steps of one trial.

    Attributes:
        kept: the proven setting, without the changes that were found useless so far.
    """

    def __init__(self, course: Course, proven: Parameters) -> None:
        self.kept = proven
        self._course = course
        self._helpful: set[str] = set()
        self._tested: Parameters | None = None  # `kept` with some earlier values, until that is judged
        self._may_test_several = True

    def next_step(self, present: Parameters, *, may_test: bool) -> Step | None:
        """Go on with a test, or begin the next one; None to stay."""
        experience = self._course.experience
        tested = self._tested
        if tested is not None:
            if experience.late_samples and present == tested:
                # A late system waits for the result at the proven setting, so that a test does harm only briefly.
                is_over = experience.held_samples >= TEST_SAMPLES
                return self._step(self.kept, WAITING) if is_over else None
            if not self._is_decided(tested):
                return None
            has_helped = self._judge(tested)
            if present != self.kept:
                return self._step(self.kept, HAS_HELPED if has_helped else HAS_NOT_HELPED)
        if experience.held_samples < STAY_SAMPLES:
            return None
        self._tested = self._next_test() if may_test else None
        self._course.is_finished = self._tested is None
        return None if self._tested is None else self._step(self._tested, TEST)

    def _is_decided(self, tested: Parameters) -> bool:
        experience = self._course.experience
        if experience.late_samples:
            return experience.held_samples >= experience.samples_to_wait
        samples = experience.held_samples - experience.delay()
        is_clear = samples > 1 and self._chance_of_help(tested) >= SURE_CHANCE
        return is_clear or samples >= TEST_SAMPLES

    def _judge(self, tested: Parameters) -> bool:
        """Keep the earlier values of a test, unless the changes have helped; returns whether they have."""
        self._tested = None
        names = self._course.lever.changed(self.kept, tested)
        has_helped = self._chance_of_help(tested) >= CLEAR_CHANCE
        if not has_helped:
            self.kept = tested
        elif len(names) == 1:
            self._helpful.update(names)
        else:
            self._may_test_several = False
        return has_helped

    def _next_test(self) -> Parameters | None:
        """The setting without the most doubtful changes; None if all have helped."""
        changed = self._course.lever.changed(self._course.earlier, self.kept)
        if len(changed) <= 1:
            return None
        chances = {name: self._chance_of_help(self._without([name])) for name in changed if name not in self._helpful}
        doubtful = sorted((name for name in chances if chances[name] < SURE_CHANCE), key=chances.__getitem__)
        unlikely = [name for name in doubtful[: len(changed) - 1] if chances[name] < UNLIKELY_CHANCE]
        names = unlikely if unlikely and self._may_test_several else doubtful[:1]
        return self._without(names) if names else None

    def _without(self, names: list[str]) -> Parameters:
        return self.kept | {name: self._course.earlier[name] for name in names}

    def _chance_of_help(self, without: Parameters) -> float:
        return self._course.evidence.chance_of_help(self._course.earlier, without, self.kept)

    def _step(self, setting: Parameters, reason: str) -> Step:
        self._course.intended = setting if setting == self.kept else None
        return Step(setting, reason)
