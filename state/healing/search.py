"""Searches for better values of λ1, λ2 and α by the KPIs alone, where there is no model of the cluster.

This module begins each trial. `search_rounds.py` chooses the further steps until the cluster has shown that it responds
promptly, and `search_walk.py` from then on. A trial moves either the couplings or α, so that α is never kept for what
the couplings have done.

Source: docs/qecs/model.md section 6.
"""

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from metrics.observation import Parameters
from state.healing import SUPPLY_KPI, TUNABLE_KPIS, Change, HealingPolicy
from state.healing.experience import PROMPT_SAMPLES, STAY_SAMPLES, Experience
from state.healing.response_delay import DELAY_MAX
from state.healing.search_course import CLEAR_CHANCE, PAYBACK, Course, Reach, Step
from state.healing.search_evidence import SearchEvidence, supply_excess
from state.healing.search_rounds import LOOK_SAMPLES, Rounds
from state.healing.search_walk import COLLAPSE_VIOLATION, PROOF_SAMPLES, STAY_SAMPLES_MAX, Walk
from state.healing.small_steps import GUESS_DISTANCE_MIN, Lever, distances, first_guess, nearby
from state.healing.steering import labels
from state.journal.records import SEARCH

STEPS_MAX = 16  # of one trial, with its checks
LOOKING_STEPS = 10  # after which a trial tries no new settings
ALPHA_WAIT_MAX_S = 600.0  # if α must wait longer than this, the search has forgotten its look before it can check it
LAST_RESORT_LOSS = 1.3  # the sum of 1 − coherence, 1 − GAS and I_eff
NEW_FAULT_FACTOR = 2.0  # a violation that grows by this factor,
NEW_FAULT_RISE = 0.02  # and by this much more, has a new cause


class Search:
    """The search for one cluster; volatile.

    Attributes:
        evidence: what it has found out.
        reach: the steps that it may take.
        is_new_problem: the cluster has changed since the latest trial, so a pause after that one does not apply.
    """

    def __init__(self, policy: HealingPolicy) -> None:
        self._policy = policy
        self._experience = Experience(policy)
        self.evidence = SearchEvidence(policy, self._experience)
        self.reach = Reach(policy)
        self.is_new_problem = False
        self._course: Course | None = None
        self._method: Rounds | Walk | None = None  # that chooses the steps of the latest trial
        self._present: Parameters | None = None
        self._last_healthy: Parameters | None = None
        self._guesses = (Parameters(), Parameters())  # the most plausible setting, and the next one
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
        """How late the cluster responds; None until that is sure."""
        return self._experience.delay_ticks

    @property
    def added_violation(self) -> float:
        """What the latest trial has added to the violation so far, summed over its ticks."""
        return 0.0 if self._course is None else self._course.added_violation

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
        self.reach.refused.clear()

    def forget_healthy_values(self) -> None:
        """Do not head for the values that last held the limits, because IACE has had to take them back."""
        self._last_healthy = None

    def note_trial(self, earlier: Parameters, first: Parameters) -> None:
        """Note that a trial of the search begins with a step from `earlier` to `first`."""
        lever = Lever.of_step(earlier, first)
        heading = lever.moved(earlier, self._last_healthy or self._last_resort(earlier) or earlier)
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
            first_steps = self._first_steps(earlier, [lever]) if lever is Lever.COUPLINGS else ()
            self._method = Rounds(
                course, [first, *(look for look in first_steps if not self.reach.is_near(look, first))]
            )
        self.evidence.is_known_way = course.is_hurried and self._knows_the_way
        self.evidence.is_collapse = False
        self._trials[earlier, lever] += 1
        self._last_healthy = None
        self.is_new_problem = False

    def note_refusal(self, setting: Parameters) -> None:
        """Note a setting that the cluster does not accept."""
        self.reach.refused.add(setting)

    def forget_refusals(self) -> None:
        """Let the refused settings be tried again, because the cluster may have refused all for a while."""
        self.reach.refused.clear()

    def missing_ticks(self) -> int:
        """How much longer a new fault must be watched, so that its growth is not taken for the effect of a step."""
        is_full = len(self._experience) >= PROMPT_SAMPLES
        return 0 if self._knows_the_way or is_full else max(0, self._policy.measure_ticks - self._experience.ticks)

    def first_step(self, present: Parameters, broken: Sequence[str], pauses: int) -> Change | None:
        """The first step of a trial for these broken limits; None if no step is worth its risk now."""
        experience = self._experience
        self.evidence.broken = broken
        is_fresh = len(experience.settings) <= 1
        if not (is_fresh or experience.is_new):
            return None
        if experience.is_new and experience.held_samples <= 2 * DELAY_MAX:
            experience.review_delay(broken)
        if is_fresh:
            self._trials.clear()
        if is_fresh or experience.response is None:
            self._attempts = (
                pauses + len(self.reach.refused) + len(LOOK_SAMPLES) * self._trials[present, Lever.COUPLINGS]
            )
            self._guesses = (self._guess(present, self._attempts), first_guess(present, self._attempts + 1))
            experience.expect(self._guesses[0])
        self.reach.size_steps(math.inf if self._is_exempt else self.reach.allowance.violation)
        step = next(self._first_steps(present, self._levers()), None)
        return None if step is None else Change(SEARCH, step, f"{labels(broken)} outside limits")

    def next_step(self, present: Parameters, steps_taken: int, *, may_explore: bool) -> Step | None:
        """The next step of the open trial, or None to stay."""
        course, experience = self._course, self._experience
        if course is None or not experience.is_new:
            return None
        course.is_finished = False
        course.ticks += experience.sample_ticks
        is_first_stay = steps_taken == 1 and experience.held_samples <= STAY_SAMPLES
        if is_first_stay and course.worst_violation > COLLAPSE_VIOLATION:
            self.evidence.is_collapse = True
            course.is_hurried = True
        if self._is_delay_due():
            experience.review_delay(self.evidence.broken)
        may_look = may_explore and not course.checks and steps_taken < LOOKING_STEPS
        steps_left = STEPS_MAX - steps_taken
        if self._needs_rounds(course):
            self._method = rounds = self._method if isinstance(self._method, Rounds) else Rounds(course)
            return rounds.next_step(present, steps_left, may_look=may_look)
        self._method = walk = self._method if isinstance(self._method, Walk) else Walk(course)
        return walk.next_step(present, steps_left, may_look=may_look, is_healthy=self._healthy_ticks > 0)

    @property
    def _knows_the_way(self) -> bool:
        """Whether the limits held with other values, until somebody changed them."""
        return self._last_healthy not in (None, self._present)

    @property
    def _is_exempt(self) -> bool:
        """Whether the size of the violation says nothing about what the search may risk."""
        return self._knows_the_way or self.evidence.for_supply

    def _levers(self) -> list[Lever]:
        """What a trial may move now. α sets the emission of tokens, so it needs a reason."""
        policy = self._policy
        levers = [] if self.evidence.for_supply else [Lever.COUPLINGS]
        has_reason = policy.search_alpha or SUPPLY_KPI in self.evidence.broken
        can_be_checked = policy.alpha_every_s <= ALPHA_WAIT_MAX_S
        return [*levers, Lever.ALPHA] if has_reason and can_be_checked and self.reach.allowance.is_alpha_due else levers

    def _needs_rounds(self, course: Course) -> bool:
        """Whether the result of a step comes too late, or may come too late, to choose the next one by it."""
        is_doubtful = self.delay_ticks is None and not course.is_hurried
        return is_doubtful or self._experience.late_samples > 0 or course.lever is Lever.ALPHA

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

        Without credit, the gain must be clear, or the cluster must have little left to lose.
        """
        experience = self._experience
        if Lever.COUPLINGS in levers and (last_resort := self._last_resort(present)) is not None:
            experience.expect(last_resort)
            yield last_resort
        has_credit = self.reach.allowance.credit >= 0.0 or self._is_exempt
        if not has_credit and (len(experience.settings) <= 1 or experience.delay_ticks is None):
            return
        if len(experience.settings) <= 1 or experience.response is None:
            for lever in sorted(levers, key=lambda lever: self._trials[present, lever]):
                yield lever.moved(present, self._guesses[0])
                attempts = self._trials[present, lever] if lever is Lever.ALPHA else self._attempts + 1
                yield first_guess(present, attempts, lever)
            return
        worth: dict[Parameters, float] = {}
        for lever in levers:
            best = self.evidence.best(present, lever.among(present, experience.settings))
            if self.evidence.chance_of_gain(present, best) >= CLEAR_CHANCE:
                yield best
            payback = PAYBACK / 2 ** self._trials[present, lever]
            worth |= self.evidence.promising(present, nearby(self.reach.policy, present, lever), payback)
        for target in sorted(worth, key=worth.__getitem__, reverse=True):
            if has_credit or self.evidence.chance_of_gain(present, target) >= CLEAR_CHANCE:
                yield target

    def _last_resort(self, present: Parameters) -> Parameters | None:
        """The first guess, if a failed trial has not got that far, and the cluster has little left to lose."""
        experience = self._experience
        if not self._trials[present, Lever.COUPLINGS]:
            return None
        guess = Lever.COUPLINGS.moved(present, self._guesses[0])
        loss = sum(experience.losses(kpi)[-PROOF_SAMPLES:].mean() for kpi in TUNABLE_KPIS)
        is_untried = distances(experience.settings, guess).min() > GUESS_DISTANCE_MIN
        return guess if is_untried and loss > LAST_RESORT_LOSS else None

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
