"""Searches for better values of λ1, λ2 and α by the KPIs alone, where there is no model of the cluster.

The search takes the small step that promises most for its risk, until none is worth it. It then goes to the best
setting that it has measured, and *checks* it by a step back and forth. A trial moves either the couplings or α, so that
α is never kept for what the couplings have done.

Source: docs/qecs/model.md section 6.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from metrics.observation import Parameters
from state.healing import SEARCH, SUPPLY_KPI, TUNABLE_KPIS, Change, HealingPolicy
from state.healing.experience import STAY_SAMPLES, Experience
from state.healing.kpi_response import SAMPLES_MAX
from state.healing.search_evidence import SearchEvidence, supply_excess
from state.healing.small_steps import (
    GUESS_DISTANCE_MIN,
    Lever,
    distances,
    first_guess,
    nearby,
    step_towards,
    steps_between,
)
from state.healing.steering import labels

STEPS_MAX = 16  # of one trial, with its checks
LOOKING_STEPS = 7  # after which a trial tries no new settings
STAY_SAMPLES_MAX = 2 * STAY_SAMPLES  # at a setting with a result that is still open
PROOF_SAMPLES = 12  # at the best setting, before a check that has proven nothing is repeated
COLLAPSE_VIOLATION = 0.5
LAST_RESORT_LOSS = 1.3  # the sum of 1 − coherence, 1 − GAS and I_eff
CHECKS_MAX = 2  # in one trial
PAYBACK = 6.0  # a gain is taken to last so many times as long as the step that looks for it; less after failed trials
CHECK_STEPS = 2  # back and forth
CLEAR_CHANCE = 0.9  # of a difference, from which the search acts on it without waiting
WRONG_GUESS_CHANCE = 0.7
NEW_FAULT_FACTOR = 2.0  # a violation that grows by this factor,
NEW_FAULT_RISE = 0.02  # and by this much more, has a new cause


class Step(NamedTuple):
    """The next values of a trial; None if it should be rolled back."""

    parameters: Parameters | None
    reason: str


@dataclass(slots=True)
class _Course:
    """Where the latest trial began, and what it does."""

    earlier: Parameters
    lever: Lever
    intended: Parameters | None  # the latest step, unless that goes back
    heading: Parameters | None  # a setting that held the limits lately, or a last resort; it goes there first
    is_opening: bool  # nothing but the guess has led it so far, and the fault may still grow
    checks: int = 0
    checked: Parameters | None = None  # the setting that a step back and forth is checking
    worst_violation: float = 0.0


class Search:
    """The search for one cluster; volatile.

    Attributes:
        evidence: what it has found out.
        is_finished: the open trial has reached its last setting, and can be judged.
        is_new_problem: the cluster has changed since the latest trial, so a pause after that one does not apply.
    """

    def __init__(self, policy: HealingPolicy) -> None:
        self._policy = policy
        self._experience = Experience(policy)
        self.evidence = SearchEvidence(policy, self._experience)
        self.is_finished = False
        self.is_new_problem = False
        self._course: _Course | None = None
        self._present: Parameters | None = None
        self._last_healthy: Parameters | None = None
        self._guesses = (Parameters(), Parameters())  # the most plausible setting, and the next one
        self._healthy_ticks = 0  # in a row
        self._worse_ticks = 0  # in a row, with a violation well above that of the latest trial
        self._trials = Counter[tuple[Parameters, Lever]]()  # by where they began
        self._refused: set[Parameters] = set()

    def count(self, parameters: Parameters | None, kpis: Mapping[str, float], *, on_trial: bool) -> None:
        """Add one tick, with no KPIs if one is unknown; `on_trial` says that the search has set the parameters."""
        if parameters is not None and parameters != self._present:
            if self._present is not None and not on_trial:
                self.restart()
                self.is_new_problem = True
            self._present = parameters
            self._healthy_ticks = 0
        is_step_back = self._course is not None and parameters != self._course.intended
        self._experience.count(parameters, kpis, is_step_back=is_step_back)
        if kpis:
            violation = self._policy.limits.violation(kpis) + supply_excess(kpis, self._policy.delta_entropy_max)
            self._follow_problem(float(violation), on_trial=on_trial)

    def restart(self, ticks_kept: int = 0) -> None:
        """Forget what was learned before the latest ticks, because the situation has changed."""
        self._experience.forget(ticks_kept)
        self._trials.clear()
        self._refused.clear()

    def note_trial(self, earlier: Parameters, first: Parameters) -> None:
        """Note that a trial of the search begins with a step from `earlier` to `first`."""
        lever = Lever.of_step(earlier, first)
        heading = lever.moved(earlier, self._last_healthy or self._last_resort(earlier) or earlier)
        self._course = _Course(
            earlier, lever, first, None if heading == earlier else heading, len(self._experience.settings) <= 1
        )
        self._trials[earlier, lever] += 1
        self.is_finished = False
        self._last_healthy = None
        self.is_new_problem = False

    def note_refusal(self, setting: Parameters) -> None:
        """Note a setting that the cluster does not accept."""
        self._refused.add(setting)

    def forget_refusals(self) -> None:
        """Let the refused settings be tried again, because the cluster may have refused all for a while."""
        self._refused.clear()

    def missing_ticks(self) -> int:
        """How much longer a new fault must be watched, so that its growth is not taken for the effect of a step."""
        knows_the_way = self._last_healthy not in (None, self._present)
        is_full = len(self._experience) == SAMPLES_MAX
        return 0 if knows_the_way or is_full else max(0, self._policy.measure_ticks - self._experience.ticks)

    def first_step(self, present: Parameters, broken: Sequence[str], pauses: int) -> Change | None:
        """The first step of a trial for these broken limits; None if no step is worth its risk now."""
        experience = self._experience
        self.evidence.for_supply = list(broken) == [SUPPLY_KPI]
        if len(experience.settings) <= 1:
            self._trials.clear()
            attempts = pauses + len(self._refused)
            guess = self._guess(present, attempts)
            self._guesses = (guess, first_guess(present, attempts + 1))
            experience.expect(guess)
            targets: Iterable[Parameters] = [lever.moved(present, guess) for lever in Lever]
        elif experience.is_new:
            targets = self._first_targets(present)
        else:
            return None
        for target in targets:
            step = step_towards(self._policy, present, target)
            if step != present and step not in self._refused:
                return Change(SEARCH, step, f"{labels(broken)} outside limits")
        return None

    def next_step(self, present: Parameters, steps_taken: int, *, may_explore: bool) -> Step | None:
        """The next step of the open trial, or None to stay."""
        course = self._course
        if course is None or not self._experience.is_new:
            return None
        self.is_finished = False
        stayed = self._experience.samples_at(present)
        may_look = may_explore and not course.checks and steps_taken < LOOKING_STEPS
        if may_look and course.heading is not None and course.heading != present and not self._healthy_ticks:
            return self._step(course, present, course.heading, "towards likely values") if stayed > 1 else None
        course.heading = None
        stayed -= self._experience.delay()
        steps_left = STEPS_MAX - steps_taken
        measured = course.lever.among(course.earlier, self._experience.settings)
        reachable = [setting for setting in measured if steps_between(self._policy, present, setting) <= steps_left]
        best = self.evidence.best(course.earlier, reachable)
        may_check = steps_left >= CHECK_STEPS + steps_between(self._policy, present, course.checked or best)
        if present == best == course.earlier and stayed > STAY_SAMPLES:
            course.checked = None  # the check has refuted the gain
        if course.checked is not None:
            return self._go_on_checking(course, course.checked, present, stayed, may_go_further=may_check)
        if stayed < STAY_SAMPLES and (course.is_opening or self.evidence.chance_of_gain(present, best) < CLEAR_CHANCE):
            return None
        target = self._target(course, present, best, may_stay=stayed < STAY_SAMPLES_MAX) if may_look else None
        if target is None:
            return self._conclude(course, present, best, may_check=may_check)
        return None if target == present else self._step(course, present, target, "it may be better")

    def _conclude(self, course: _Course, present: Parameters, best: Parameters, *, may_check: bool) -> Step | None:
        """Go to the best setting, and check it unless it is proven."""
        if best == course.earlier:
            return Step(None, "no setting that was tried did better than the earlier values")
        if best != present:
            return self._step(course, present, best, "towards the best setting so far")
        if not self.evidence.is_proven(course.earlier, best):
            if course.checks and self._experience.samples_at(present) < PROOF_SAMPLES:
                return None
            if may_check and course.checks < CHECKS_MAX:
                course.checks += 1
                course.checked = present
                return self._step_back(course, present)
        self.is_finished = True
        return None

    def _step_back(self, course: _Course, present: Parameters) -> Step:
        step = self._step(course, present, course.earlier, "a step back shows whether the parameters are the cause")
        course.intended = None
        return step

    def _go_on_checking(
        self, course: _Course, checked: Parameters, present: Parameters, stayed: int, *, may_go_further: bool
    ) -> Step | None:
        """Stay at each step of a check until the KPIs have followed it, or have had the time to."""
        if present == checked:
            course.checked = None if stayed >= STAY_SAMPLES_MAX else checked
            return None
        if course.intended is None:  # still on the way back
            chance = self.evidence.chance_of_worsening() if stayed > 1 else 0.0
            if chance < CLEAR_CHANCE and stayed > STAY_SAMPLES and may_go_further and present != course.earlier:
                return self._step_back(course, present)
            if chance < 1.0 and stayed < STAY_SAMPLES_MAX:
                return None
        return self._step(course, present, checked, "the step back is over")

    def _first_targets(self, present: Parameters) -> Iterable[Parameters]:
        """Where a further trial could head, the best first."""
        if (last_resort := self._last_resort(present)) is not None:
            self._experience.expect(last_resort)
            yield last_resort
        worth: dict[Parameters, float] = {}
        for lever in [Lever.ALPHA] if self.evidence.for_supply else list(Lever):
            best = self.evidence.best(present, lever.among(present, self._experience.settings))
            if self.evidence.chance_of_gain(present, best) >= CLEAR_CHANCE:
                yield best
            payback = PAYBACK / 2 ** self._trials[present, lever]
            worth |= self.evidence.promising(present, nearby(self._policy, present, lever), payback)
        yield from sorted(worth, key=worth.__getitem__, reverse=True)

    def _last_resort(self, present: Parameters) -> Parameters | None:
        """The first guess, if a failed trial has not got that far, and the cluster has little left to lose."""
        experience = self._experience
        if not self._trials[present, Lever.COUPLINGS]:
            return None
        guess = Lever.COUPLINGS.moved(present, self._guesses[0])
        loss = sum(experience.losses(kpi)[-PROOF_SAMPLES:].mean() for kpi in TUNABLE_KPIS)
        is_untried = distances(experience.settings, guess).min() > GUESS_DISTANCE_MIN
        return guess if is_untried and loss > LAST_RESORT_LOSS else None

    def _target(self, course: _Course, present: Parameters, best: Parameters, *, may_stay: bool) -> Parameters | None:
        """The setting that is most worth a look."""
        is_wrong_way = self._review_guess(course, present, best)
        guess = course.lever.moved(present, self._guesses[0])
        # In a collapse, phases that almost lock cost even more than those that slip, so the first steps show no gain.
        course.is_opening &= course.worst_violation > COLLAPSE_VIOLATION and not is_wrong_way and guess != present
        if course.is_opening and not self._healthy_ticks:
            return guess
        payback = PAYBACK / 2 ** max(0, self._trials[course.earlier, course.lever] - 1)
        worth = self.evidence.promising(best, [present, *nearby(self._policy, best, course.lever)], payback)
        for target in sorted(worth, key=worth.__getitem__, reverse=True):
            step = step_towards(self._policy, present, target)
            if step not in self._refused and (may_stay or step != present):
                return target
        return None

    def _review_guess(self, course: _Course, present: Parameters, best: Parameters) -> bool:
        """Expect more of the other guess if the way towards one has done harm; returns whether it has."""
        if course.lever is Lever.ALPHA or best != course.earlier or present == best:
            return False
        if self.evidence.chance_of_disorder(course.earlier, present) < WRONG_GUESS_CHANCE:
            return False
        moved_away = distances(self._guesses, present) - distances(self._guesses, course.earlier)
        self._experience.expect(self._guesses[int(moved_away.argmax())])
        return True

    def _step(self, course: _Course, present: Parameters, target: Parameters, reason: str) -> Step:
        course.intended = step_towards(self._policy, present, target)
        return Step(course.intended, reason)

    def _guess(self, present: Parameters, attempts: int) -> Parameters:
        """The most plausible setting: the last one that held the limits, if somebody has changed it since."""
        healthy = replace(self._last_healthy or present, action_cost_limit=present.action_cost_limit)
        if healthy != present:
            return healthy
        return first_guess(present, attempts, Lever.ALPHA if self.evidence.for_supply else Lever.COUPLINGS)

    def _follow_problem(self, violation: float, *, on_trial: bool) -> None:
        """Begin anew if the problem is over, or if another one has come."""
        course = self._course
        self._healthy_ticks = 0 if violation else self._healthy_ticks + 1
        if on_trial and course is not None:
            course.worst_violation = max(violation, course.worst_violation)
            return
        has_grown = course is not None and violation > NEW_FAULT_FACTOR * course.worst_violation + NEW_FAULT_RISE
        self._worse_ticks = self._worse_ticks + 1 if has_grown else 0
        if self._healthy_ticks >= self._policy.measure_ticks:
            self._last_healthy = self._present
            self.restart()
        elif self._worse_ticks >= self._policy.trigger_ticks:
            self.restart(self._worse_ticks)
            self.is_new_problem = True
            self._course = None
