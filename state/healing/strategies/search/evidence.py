"""Ranks the settings of a search by its experience, and says whether one is proven.

A setting is *proven* if it beats the values from before the trial, and the KPIs have followed the parameters both ways:
they got worse after a step back, and better again after the return. A fault that ends by itself does not do that.
A rhythm of the load might, so their course must also have bent just one delay after each of these steps.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from metrics.observation import Bools, Floats
from metrics.parameters import Parameters
from state.healing import HealingPolicy
from state.healing.delay import STAY_SAMPLES
from state.healing.strategies.search.experience import Experience
from state.healing.strategies.search.small_steps import GRID_PARAMETERS_MAX, Lever, distances, nearby, step_towards
from state.healing.window import figures

WORTH_SHARE = 0.04  # of the remaining penalty, that a step must promise
TRIFLE_SHARE = 0.03  # of the penalty; a smaller gain is not worth a check
DISTANCE_SHARE = 0.25  # of `min_effect`, that each step away from the earlier values must gain
HOPE_CHANCE = 0.75  # of a gain, from which a setting is preferred to the earlier values
REPEATED_TESTS = 4.0  # a search tests more than once, so `level` is divided by this
SLOW_MARGIN = 0.7  # of the limit of the slow KPI; so far inside it, that rate of change is about 0
ESTIMATE_SHARE = 0.25  # of its margin, by which the estimate of a KPI that rests on its limit may miss that
HELP_SHARE = 0.05  # of a trial's gain, that a change of a parameter must make up
OBVIOUS_SWING_MIN = 0.05  # of the summed losses
CALM_SAMPLES = 7  # the latest ones, which show how much the KPIs move by themselves
BEND_MIN = 2.5  # in standard errors
OBVIOUS_FACTOR = 4.0  # times that movement, from which a swing needs no fitted response


class _Check(NamedTuple):
    """The numbers of the stays before a step back, at its turning point, and after the return."""

    before: int
    turn: int
    after: int


class SearchEvidence:
    """Compares settings by their *penalty*: how far they would miss the limits and their margins.

    Attributes:
        broken: the KPIs that the search is about.
        is_known_way: whether the trial heads for values that held the limits until somebody changed them.
        is_collapse: whether the system had collapsed when the trial began.
    """

    def __init__(self, policy: HealingPolicy, experience: Experience) -> None:
        self.broken: Sequence[str] = ()
        self.is_known_way = False
        self.is_collapse = False
        self._policy = policy
        self._experience = experience
        self._certainty = 1.0 - policy.level / REPEATED_TESTS

    @property
    def is_for_slow_kpi(self) -> bool:
        """Whether the search is about the slow KPI alone, which then has a margin too."""
        return self._policy.limits.is_only_slow(self.broken)

    def added_violation(self, earlier: Parameters, ticks: int) -> float:
        """What the settings of the latest ticks have added to the earlier one's penalty, summed over these ticks."""
        experience = self._experience
        settings = list(dict.fromkeys([earlier, *experience.settings]))
        means = self._penalties(experience.outcomes(settings)).mean(axis=0)
        added = dict(zip(settings, means - means[0], strict=True))
        by_sample = [added[stay.setting] for stay in experience.stays for _ in stay.samples]
        return float(
            sum(by_sample[max(0, len(by_sample) - ticks // experience.sample_ticks) :]) * experience.sample_ticks
        )

    def best(self, earlier: Parameters, settings: Sequence[Parameters]) -> Parameters:
        """The best setting that probably beats the earlier one, or else that; of about equal ones, the nearest."""
        settings = list(dict.fromkeys([earlier, *settings]))
        outcomes = self._experience.outcomes(settings)
        penalties = self._penalties(outcomes)
        handicaps = DISTANCE_SHARE * self._policy.min_effect * distances(self._policy, settings, earlier)
        is_hopeful = self._chance_of_fall((1.0 - TRIFLE_SHARE) * penalties[:, :1], penalties) >= HOPE_CHANCE
        is_hopeful &= self._keep_held_limits(outcomes)
        return settings[int(np.argmin(np.where(is_hopeful, penalties.mean(axis=0) + handicaps, np.inf)))]

    def candidates(self, policy: HealingPolicy, centre: Parameters, lever: Lever) -> list[Parameters]:
        """The settings around `centre` to choose from, with the steps of this policy.

        Many parameters have too many combinations. So they move alone, or together in their most promising directions.
        """
        settings = list(dict.fromkeys([centre, *nearby(policy, centre, lever)]))
        if len(lever) <= GRID_PARAMETERS_MAX:
            return settings
        steps = list(dict.fromkeys(step_towards(policy, centre, setting) for setting in settings))
        expected = np.median(self._penalties(self._experience.outcomes(steps)), axis=0)
        values: dict[str, float] = {}
        for index in np.argsort(expected[1:], kind="stable") + 1:
            (name,) = lever.changed(centre, steps[index])
            if name not in values:
                values[name] = steps[index][name]
                settings.append(centre | values)
        return settings

    def promising(self, best: Parameters, settings: Sequence[Parameters], payback: float) -> dict[Parameters, float]:
        """What a look at each setting is worth, where that is enough; a gain counts `payback` times, a loss once."""
        settings = list(dict.fromkeys([best, *settings]))
        outcomes = self._experience.outcomes(settings)
        penalties = self._penalties(outcomes)
        gains = penalties[:, :1] - penalties
        # A look reveals only a part of what is unknown, and nothing of a difference that is lost in the noise.
        noise = np.diff(self._penalties(self._experience.outcomes_by_stay())).std(axis=0).min(initial=1.0)
        revealed = gains.std(axis=0) / np.hypot(gains.std(axis=0), noise + 1e-9)
        gains = revealed * gains + (1.0 - revealed) * gains.mean(axis=0)
        worth = np.where(gains > 0.0, payback * gains, gains).mean(axis=0)
        worth_min = max(self._policy.min_effect, WORTH_SHARE * penalties[:, 0].mean())
        is_worthwhile = (worth > worth_min) & self._keep_held_limits(outcomes)
        return {settings[index]: float(worth[index]) for index in np.flatnonzero(is_worthwhile)}

    def chance_of_gain(self, old: Parameters, new: Parameters) -> float:
        """The probability that the new setting is better than the old one."""
        if old == new:
            return 0.0
        return float(self._chance_of_fall(*self._penalties(self._experience.outcomes([old, new])).T))

    def chance_of_help(self, earlier: Parameters, without: Parameters, setting: Parameters) -> float:
        """The probability that `setting` would lose more than a trifle of its gain `without` some of its changes."""
        at_first, reduced, at_last = self._penalties(self._experience.outcomes([earlier, without, setting])).T
        trifle = HELP_SHARE * max(float(np.median(at_first - at_last)), 0.0)
        return float(self._chance_of_fall(reduced - trifle, at_last))

    def chance_of_disorder(self, old: Parameters, new: Parameters) -> float:
        """The probability that all KPIs with a lower limit fall with the new setting.

        In a collapse a cost swings too much to show the direction.
        """
        outcomes = self._experience.outcomes([old, new])
        targets = self._policy.limits.judged
        chances = [np.mean(np.diff(values) < 0.0) for name, values in outcomes.items() if targets[name].sign < 0.0]
        return float(min(chances, default=0.0))

    def chance_of_worsening(self) -> float:
        """The probability that the KPIs have become worse since the present steps back began."""
        before = max((number for number, stay in enumerate(self._experience.stays) if not stay.is_step_back), default=0)
        penalties = self._penalties(self._experience.outcomes_by_stay())
        return float(self._chance_of_fall(penalties[:, -1], penalties[:, before]))

    def is_proven(self, earlier: Parameters, setting: Parameters) -> bool:
        """Whether `setting` is better than `earlier`, and the parameters are the cause."""
        checks = list(self._checks(earlier, setting)) if setting in self._experience.settings else []
        chance = self.chance_of_gain(earlier, setting) if checks else 0.0
        if chance < HOPE_CHANCE:
            return False
        is_obvious = self._experience.samples_at(setting) >= CALM_SAMPLES and any(map(self._is_obvious, checks))
        # Next to the large swing of such a fault, the bends of a check are too small to be found.
        needs_bends = not (self.is_known_way or (is_obvious and self.is_collapse))
        if needs_bends and not self._has_bent(checks):
            return False
        if is_obvious:
            return True
        penalties = self._penalties(self._experience.outcomes_by_stay())
        before, turn, after = penalties[:, np.array(checks)].mean(axis=1).T
        chances = (chance, self._chance_of_fall(turn, before), self._chance_of_fall(turn, after))
        return all(probability >= self._certainty for probability in chances)

    def has_look_helped(self, setting: Parameters) -> bool:
        """Whether the KPIs turned for the better just when the setting took effect, and for the worse at its end."""
        bends = self._experience.bends(self.broken)
        return any(
            stay.setting == setting and min(-arrival, departure) >= BEND_MIN
            for stay, (arrival, departure) in zip(self._experience.stays, pairwise(bends), strict=False)
        )

    def figures_with(self, setting: Parameters) -> dict[str, float]:
        """The figures that a setting would give now, with their standard errors; empty without any measurement."""
        if not self._experience.settings:
            return {}
        limits = self._policy.limits
        outcomes = self._experience.outcomes([setting])
        medians = {name: float(np.median(values)) for name, values in outcomes.items()}
        errors = {f"{name}_se": float(values.std()) for name, values in outcomes.items()}
        errors |= dict.fromkeys(("violation_se", "objective_se"), float(limits.violation(outcomes).std()))
        return figures(medians, limits) | errors

    def _checks(self, earlier: Parameters, setting: Parameters) -> Iterator[_Check]:
        """The completed steps back and forth that lie on the way from `earlier` to `setting`."""
        stays = self._experience.stays
        settings = [stay.setting for stay in stays]
        progress = np.round(distances(self._policy, settings, earlier) - distances(self._policy, settings, setting), 6)
        before = 0
        for turn, stay in enumerate(stays[:-1]):
            if not stay.is_step_back:
                before = turn
            elif not stays[turn + 1].is_step_back and progress[turn] < progress[before]:
                returns = (later for later in range(turn + 1, len(stays)) if progress[later] >= progress[before])
                if (after := next(returns, None)) is not None:
                    yield _Check(before, turn, after)

    def _has_bent(self, checks: Sequence[_Check]) -> bool:
        """Whether the KPIs turned for the worse just when a step back took effect, and for the better after it."""
        bends = self._experience.bends(self.broken)
        return any(
            max(bends[check.before + 1 : check.turn + 1]) >= BEND_MIN
            and min(bends[check.turn + 1 : check.after + 1]) <= -BEND_MIN
            for check in checks
        )

    def _is_obvious(self, check: _Check) -> bool:
        """Whether a check has swung the KPIs by much more than they now move by themselves.

        A system that collapses and recovers follows no simple lag, so its fitted response leaves too much in doubt.
        """
        stays = self._experience.stays
        losses = self._experience.summed_losses()
        start = stays[check.before].samples[-1]
        turn = stays[check.turn].samples
        peak = turn.start + int(np.argmax(losses[turn.start : turn.stop + STAY_SAMPLES]))
        swing = losses[peak] - max(losses[start:peak].min(), losses[-STAY_SAMPLES:].mean())
        own_movement = np.sqrt(np.mean(np.diff(losses[-CALM_SAMPLES:]) ** 2) * (peak - start))
        return bool(swing > max(OBVIOUS_FACTOR * own_movement, OBVIOUS_SWING_MIN))

    def _keep_held_limits(self, outcomes: Mapping[str, Floats]) -> Bools:
        """bool[S], whether each setting probably holds all the limits that the first one holds."""
        breaks = []
        for target in self._policy.limits.targets.values():
            if target.name in outcomes:
                beyond = target.sign * (np.median(outcomes[target.name], axis=0) - target.limit)
                tolerance = ESTIMATE_SHARE * target.margin
                breaks.append((beyond[0] <= tolerance) & (beyond > max(0.0, beyond[0] + tolerance)))
        return np.asarray(~np.any(breaks, axis=0))

    def _chance_of_fall(self, old: Floats, new: Floats) -> Floats:
        """The share of the outcomes in which the penalty falls; half of it is the violation, as in `min_effect`."""
        return np.asarray(np.mean(old - new > self._policy.min_effect / 2.0, axis=0))

    def _penalties(self, outcomes: Mapping[str, Floats]) -> Floats:
        limits = self._policy.limits
        missed = (limits.violation(outcomes) + limits.with_margins.violation(outcomes)) / 2.0
        return np.asarray(missed + limits.slow_excess(outcomes, SLOW_MARGIN if self.is_for_slow_kpi else 0.0))
