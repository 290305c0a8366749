"""Searches for better values of the declared parameters by the KPIs alone, where there is no model of the system.

This module begins each trial. `rounds.py` chooses the further steps until the system has shown that it responds
promptly, and `walk.py` from then on. `trim.py` then takes back what has not helped. A slow parameter has
its trials to itself, so that it is never kept for what the others have done.

Source: docs/reference/model.md section 6.
"""

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from metrics.parameters import Parameters
from state.healing import Change, HealingPolicy
from state.healing.declarations import Role
from state.healing.delay import DELAY_MAX, STAY_SAMPLES
from state.healing.strategies.search.course import CLEAR_CHANCE, PAYBACK, Course, Reach
from state.healing.strategies.search.evidence import HOPE_CHANCE, SearchEvidence
from state.healing.strategies.search.experience import PROMPT_SAMPLES, Experience
from state.healing.strategies.search.rounds import LOOK_SAMPLES, Rounds
from state.healing.strategies.search.small_steps import (
    GRID_PARAMETERS_MAX,
    GUESS_DISTANCE_MIN,
    Lever,
    distances,
    first_guess,
)
from state.healing.strategies.search.trim import Trim
from state.healing.strategies.search.walk import COLLAPSE_VIOLATION, PROOF_SAMPLES, STAY_SAMPLES_MAX, Walk
from state.healing.strategy import Step
from state.journal.records import SEARCH

STEPS_MAX = 16  # of one trial, with its checks
LOOKING_STEPS = 10  # after which a trial tries no new settings
STEPS_A_PARAMETER = 3  # further ones of both kinds, for each parameter above two
# If a slow parameter must wait longer, the search has forgotten its look before it can check it.
SLOW_WAIT_MAX_S = 600.0
BOLD_STEPS = 2
LAST_RESORT_LOSS = 1.3  # of all KPIs together
NEW_FAULT_FACTOR = 2.0  # a violation that grows by this factor,
NEW_FAULT_RISE = 0.02  # and by this much more, has a new cause


class Search:
    """The search for one system; volatile.

    Attributes:
        evidence: what it has found out.
        reach: the steps that it may take.
        is_new_problem: the system has changed since the latest trial, so a pause after that one does not apply.
    """

    def __init__(self, policy: HealingPolicy) -> None:
        self._policy = policy
        self._experience = Experience(policy)
        self.evidence = SearchEvidence(policy, self._experience)
        self.reach = Reach(policy)
        self.is_new_problem = False
        self._course: Course | None = None
        self._method: Rounds | Walk | Trim | None = None  # that chooses the steps of the latest trial
        self._permissions = policy  # of that trial, which a person may have approved
        self._present: Parameters | None = None
        self._last_healthy: Parameters | None = None
        self._guesses = (Parameters.of({}), Parameters.of({}))  # the most plausible setting, and the next one
        self._attempts = 0  # the guesses that have had their turn
        self._healthy_ticks = 0  # in a row
        self._worse_ticks = 0  # in a row, with a violation well above that of the latest trial
        self._trials = Counter[tuple[Parameters, Lever]]()  # by where they began

    @property
    def is_finished(self) -> bool:
        """Whether the open trial has reached its last setting, and can be judged."""
        return self._course is not None and self._course.is_finished

    @property
    def delay_ticks(self) -> int | None:
        """How late the system responds; None until that is sure."""
        return self._experience.delay_ticks

    @property
    def added_violation(self) -> float:
        """What the latest trial has added to the violation so far, summed over its ticks."""
        return 0.0 if self._course is None else self._course.added_violation

    def count(self, parameters: Parameters | None, kpis: Mapping[str, float], *, on_trial: bool) -> None:
        """Add one tick, with no KPIs if one is unknown; `on_trial` says that the search has set the parameters."""
        if parameters is not None and parameters != self._present:
            if self._present is not None and parameters.keys() != self._present.keys():
                self._last_healthy = None
            if self._present is not None and not on_trial:
                self.restart()
                self.is_new_problem = True
            self._present = parameters
            self._healthy_ticks = 0
        is_step_back = self._course is not None and parameters != self._course.intended
        self._experience.count(parameters, kpis, is_step_back=is_step_back)
        if kpis:
            limits = self._policy.limits
            violation = limits.violation(kpis) + limits.slow_excess(kpis)
            self._follow_problem(float(violation), on_trial=on_trial)

    def restart(self, ticks_kept: int = 0) -> None:
        """Forget what was learned before the latest ticks, because the situation has changed."""
        self._experience.forget(ticks_kept)
        self._trials.clear()
        self.reach.refused.clear()

    def forget_healthy_values(self) -> None:
        """Do not head for the values that last held the limits, because IACE has had to take them back."""
        self._last_healthy = None

    def note_trial(self, earlier: Parameters, first: Parameters) -> None:
        """Note that a trial of the search begins with a step from `earlier` to `first`."""
        lever = Lever.of_step(self._permissions, earlier, first)
        heading = lever.moved(earlier, self._last_healthy or self._last_resort(earlier, lever) or earlier)
        self._course = course = Course(
            experience=self._experience,
            evidence=self.evidence,
            reach=self.reach,
            allowance=self.reach.allowance,
            earlier=earlier,
            lever=lever,
            guesses=self._guesses,
            failed_trials=self._trials[earlier, lever],
            intended=first,
            look=first,
            heading=None if heading == earlier else heading,
            is_opening=len(self._experience.settings) <= 1,
            is_hurried=heading != earlier,
        )
        self._method = Walk(course)
        if self._needs_rounds(course):
            first_steps = () if lever.is_slow else self._first_steps(earlier, [lever])
            self._method = Rounds(
                course, [first, *(look for look in first_steps if not self.reach.is_near(look, first))]
            )
        self.evidence.is_known_way = course.is_hurried and self._knows_the_way
        self.evidence.is_collapse = False
        self._trials[earlier, lever] += 1
        self._last_healthy = None
        self.is_new_problem = False

    def note_refusal(self, setting: Parameters) -> None:
        """Note a setting that the system does not accept."""
        self.reach.refused.add(setting)

    def note_alteration(self, requested: Parameters, shown: Parameters) -> None:
        """Note that the system has made other values of a step, as by rounding."""
        self.reach.refused.add(requested)
        if (course := self._course) is not None:
            course.intended = shown if course.intended == requested else course.intended
            course.look = shown if course.look == requested else course.look
            course.heading = None if course.heading == requested else course.heading

    def note_retreat(self, setting: Parameters) -> None:
        """Go on from this setting, to which the runner has returned against the search's plan."""
        if (course := self._course) is not None:
            course.intended = setting
            course.heading = None
            course.is_opening = False
            self._method = Walk(course)

    def forget_refusals(self) -> None:
        """Let the refused settings be tried again, because the system may have refused all for a while."""
        self.reach.refused.clear()

    def is_proven(self, earlier: Parameters, setting: Parameters) -> bool:
        """Whether `setting` is better than `earlier`, and the parameters are the cause."""
        if isinstance(self._method, Trim) and setting == self._method.kept:
            # Its check may have been at a setting with further changes, or long ago.
            return self.evidence.chance_of_gain(earlier, setting) >= HOPE_CHANCE
        return self.evidence.is_proven(earlier, setting)

    def missing_ticks(self) -> int:
        """How much longer a new fault must be watched, so that its growth is not taken for the effect of a step."""
        is_full = len(self._experience) >= PROMPT_SAMPLES
        return 0 if self._knows_the_way or is_full else max(0, self._policy.measure_ticks - self._experience.ticks)

    def first_step(self, present: Parameters, broken: Sequence[str], pauses: int) -> Change | None:
        """The first step of a trial for these broken limits; None if no step is worth its risk now."""
        self._permissions = self._policy
        self.evidence.broken = broken
        levers = self._levers(present)
        if not levers or not (len(self._experience.settings) <= 1 or self._experience.is_new):
            return None
        self._prepare(present, pauses)
        step = next(self._first_steps(present, levers), None)
        return None if step is None else Change(SEARCH, step, f"{self._policy.limits.labels(broken)} outside limits")

    def prepare_approved(self, present: Parameters, broken: Sequence[str]) -> None:
        """Prepare a trial that a person has approved, together with its first step."""
        self._permissions = self._policy.with_approval()
        self.evidence.broken = broken
        self._prepare(present, pauses=0)

    def _prepare(self, present: Parameters, pauses: int) -> None:
        """Review the delay, the guesses and the size of the steps before a trial."""
        experience = self._experience
        is_fresh = len(experience.settings) <= 1
        if experience.is_new and experience.held_samples <= 2 * DELAY_MAX:
            experience.review_delay(self.evidence.broken)
        if is_fresh:
            self._trials.clear()
        lever = Lever.of(self._permissions, present)
        # Steps that were lost in the noise are too small, and the range of an owner's parameter allows larger ones.
        is_too_timid = experience.response is None and not lever.has_guesses and self._trials[present, lever] > 0
        self.reach.boldness = BOLD_STEPS if is_too_timid else 1
        if is_fresh or experience.response is None:
            self._attempts = pauses + len(self.reach.refused) + len(LOOK_SAMPLES) * self._trials[present, lever]
            second_guess = first_guess(self._policy, present, lever, self._attempts + 1)
            self._guesses = (self._guess(present, self._attempts), second_guess)
            experience.expect(self._guesses[0])
        self.reach.size_steps(math.inf if self._is_exempt else self.reach.allowance.violation)

    def next_step(self, present: Parameters, steps_taken: int, *, may_explore: bool) -> Step | None:
        """The next step of the open trial, or None to stay."""
        course, experience = self._course, self._experience
        if course is None or not experience.is_new:
            return None
        course.is_finished = False
        course.ticks += experience.sample_ticks
        if isinstance(self._method, Trim):
            return self._method.next_step(present, may_test=may_explore)
        is_first_stay = steps_taken == 1 and experience.held_samples <= STAY_SAMPLES
        if is_first_stay and course.lever.has_guesses and course.worst_violation > COLLAPSE_VIOLATION:
            self.evidence.is_collapse = True
            course.is_hurried = True
        if self._is_delay_due():
            experience.review_delay(self.evidence.broken)
        steps_taken -= STEPS_A_PARAMETER * max(0, len(course.lever) - GRID_PARAMETERS_MAX)
        # No look lasts for a whole window, so a problem that stays away for so long has passed by itself.
        has_passed = present == course.earlier and self._healthy_ticks >= self._policy.measure_ticks
        may_look = may_explore and not (course.checks or has_passed) and steps_taken < LOOKING_STEPS
        steps_left = STEPS_MAX - steps_taken
        if self._needs_rounds(course):
            self._method = rounds = self._method if isinstance(self._method, Rounds) else Rounds(course)
            step = rounds.next_step(present, steps_left, may_look=may_look)
        else:
            self._method = walk = self._method if isinstance(self._method, Walk) else Walk(course)
            step = walk.next_step(present, steps_left, may_look=may_look, is_healthy=self._healthy_ticks > 0)
        has_changed_several = len(course.lever.changed(course.earlier, present)) > 1
        if (
            self.is_finished
            and may_explore
            and has_changed_several
            and self.evidence.is_proven(course.earlier, present)
        ):
            course.is_finished = False
            self._method = Trim(course, present)
        return step

    @property
    def _knows_the_way(self) -> bool:
        """Whether the limits held with other values, until somebody changed them."""
        return self._last_healthy not in (None, self._present)

    @property
    def _is_exempt(self) -> bool:
        """Whether the size of the violation says nothing about what the search may risk."""
        return self._knows_the_way or self.evidence.is_for_slow_kpi

    def _levers(self, present: Parameters) -> list[Lever]:
        """What a trial may move now. A slow parameter has lasting effects, so it needs a reason."""
        policy = self._policy
        roles = [] if self.evidence.is_for_slow_kpi else [Role.SEARCHED]
        has_reason = policy.searches_slow or any(name not in policy.limits.targets for name in self.evidence.broken)
        if has_reason and policy.slow_every_s <= SLOW_WAIT_MAX_S and self.reach.allowance.is_slow_due:
            roles.append(Role.SLOW)
        return [lever for role in roles if (lever := Lever.of(policy, present, role))]

    def _needs_rounds(self, course: Course) -> bool:
        """Whether the result of a step comes too late, or may come too late, to choose the next one by it."""
        is_doubtful = self.delay_ticks is None and not course.is_hurried
        return is_doubtful or self._experience.late_samples > 0 or course.lever.is_slow

    def _is_delay_due(self) -> bool:
        """Whether the delay is worth another look, which takes much computing."""
        held_samples, response = self._experience.held_samples, self._experience.response
        if response is None:
            return (
                held_samples <= STAY_SAMPLES_MAX
                or held_samples % STAY_SAMPLES == 0
                or held_samples >= self._experience.samples_to_wait
            )
        is_prompt = not self._experience.late_samples
        return held_samples == self._experience.samples_to_wait or (is_prompt and held_samples == STAY_SAMPLES)

    def _first_steps(self, present: Parameters, levers: Sequence[Lever]) -> Iterator[Parameters]:
        """The steps with which a trial could begin, the best first."""
        steps = (self.reach.step(present, target) for target in self._first_targets(present, levers))
        return (step for step in steps if step != present and self.reach.may_set(step))

    def _first_targets(self, present: Parameters, levers: Sequence[Lever]) -> Iterator[Parameters]:
        """Where a trial could head, the best first. As long as the KPIs have not responded, there are only guesses.

        Without credit, the gain must be clear, or the system must have little left to lose.
        """
        experience = self._experience
        if (last_resort := self._last_resort(present, levers[0])) is not None:
            experience.expect(last_resort)
            yield last_resort
        has_credit = self.reach.allowance.credit >= 0.0 or self._is_exempt
        if not has_credit and (len(experience.settings) <= 1 or experience.delay_ticks is None):
            return
        if len(experience.settings) <= 1 or experience.response is None:
            for lever in sorted(levers, key=lambda lever: self._trials[present, lever]):
                yield lever.moved(present, self._guesses[0])
                attempts = self._trials[present, lever] if lever.is_slow else self._attempts + 1
                yield first_guess(self._policy, present, lever, attempts)
            return
        worth: dict[Parameters, float] = {}
        for lever in levers:
            best = self.evidence.best(present, lever.among(present, experience.settings))
            if self.evidence.chance_of_gain(present, best) >= CLEAR_CHANCE:
                yield best
            payback = PAYBACK / 2 ** self._trials[present, lever]
            worth |= self.evidence.promising(
                present, self.evidence.candidates(self.reach.policy, present, lever), payback
            )
        for target in sorted(worth, key=worth.__getitem__, reverse=True):
            if has_credit or self.evidence.chance_of_gain(present, target) >= CLEAR_CHANCE:
                yield target

    def _last_resort(self, present: Parameters, lever: Lever) -> Parameters | None:
        """The first guess, if a failed trial has not got that far, and the system has little left to lose."""
        experience = self._experience
        if lever.is_slow or not lever.has_guesses or not self._trials[present, lever]:
            return None
        guess = lever.moved(present, self._guesses[0])
        loss = experience.summed_losses()[-PROOF_SAMPLES:].mean()
        is_untried = distances(self._policy, experience.settings, guess).min() > GUESS_DISTANCE_MIN
        return guess if is_untried and loss > LAST_RESORT_LOSS else None

    def _guess(self, present: Parameters, attempts: int) -> Parameters:
        """The most plausible setting: the last one that held the limits, if somebody has changed it since."""
        quick, slow = (Lever.of(self._permissions, present, role) for role in (Role.SEARCHED, Role.SLOW))
        healthy = slow.moved(quick.moved(present, self._last_healthy or present), self._last_healthy or present)
        if healthy != present:
            return healthy
        return first_guess(self._policy, present, slow if self.evidence.is_for_slow_kpi else quick, attempts)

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
