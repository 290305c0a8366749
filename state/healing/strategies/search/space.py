"""Defines the search space: where each setting lies, and which settings are a small step away from another."""

import math
from collections.abc import Iterable, Sequence

import numpy as np

from metrics.observation import Floats
from metrics.parameters import Parameters
from state.healing import DELAY_MAX_S, HealingPolicy
from state.healing.declarations import RANGE_STEPS_MIN, STEP_FACTOR, Role, Target, Tunable

STEP_SHARES: tuple[float, ...] = (0.125, 0.25, 0.5, 1.0)  # of a parameter's largest step


class SearchSpace:
    """The parameters of a system that the search knows. A *position* is a setting in units of their usual steps."""

    def __init__(self, policy: HealingPolicy, setting: Parameters) -> None:
        self._policy = policy
        self.delay_max_s = DELAY_MAX_S * policy.delay_factor
        self.axes = [axis for axis in policy.parameters if axis.role is not Role.STEERED and axis.name in setting]
        # A value far outside its range is a person's, and would only spoil the model's numbers.
        ends = np.array([[axis.position(axis.low), axis.position(axis.high)] for axis in self.axes]).reshape(-1, 2)
        self._bounds = ends[:, 0] - RANGE_STEPS_MIN, ends[:, 1] + RANGE_STEPS_MIN

    def positions(self, settings: Iterable[Parameters]) -> Floats:
        """float64[S, D], the position of each setting."""
        positions = np.array([[axis.position(setting[axis.name]) for axis in self.axes] for setting in settings])
        return np.asarray(positions.clip(*self._bounds))

    def steps(
        self, axis: Tunable, base: Parameters, frontier: Iterable[Parameters], *, is_bold: bool
    ) -> list[Parameters]:
        """The settings a step of one parameter away from the base, or beyond the `frontier` in its direction.

        Unless the search `is_bold`, a step is at most a usual one.
        """
        largest, value = self._largest_step(axis), base[axis.name]
        line = [value, *(setting[axis.name] for setting in frontier if setting | {axis.name: value} == base)]
        reach = largest if is_bold else largest / axis.steps_max
        shares = STEP_SHARES[-1:] if axis.role is Role.SLOW else STEP_SHARES  # it has few looks
        sizes = [share * largest for share in shares if share * largest <= reach]
        values = [moved(axis, value, sign * size) for sign in (1, -1) for size in sizes]
        values += [moved(axis, max(line), reach), moved(axis, min(line), -reach)]
        return [base | {axis.name: other} for other in dict.fromkeys(values) if other != value]

    def approach(self, axis: Tunable, value: float, goal: float, shares: Iterable[float]) -> list[float]:
        """The values that these shares of a step towards `goal` reach."""
        return [towards(axis, value, goal, share * self._largest_step(axis)) for share in shares if goal != value]

    def first_steps(self, axes: Sequence[Tunable], present: Parameters, broken: Sequence[Target]) -> list[Parameters]:
        """A usual step of each parameter, first into its range; only as its owner expects, if there is such a step."""
        ranks = {}
        for axis in axes:
            offset = 2.0 * axis.position(present[axis.name]) - axis.position(axis.low) - axis.position(axis.high)
            for sign in (1, -1):
                value = moved(axis, present[axis.name], sign * self._largest_step(axis) / axis.steps_max)
                step = present | {axis.name: value}
                ranks[step] = (is_wrong_way(axis, present, step, broken), sign * offset > 0.0)
        steps = sorted((step for step in ranks if step != present), key=ranks.__getitem__)
        return [step for step in steps if not ranks[step][0]] or steps

    def _largest_step(self, axis: Tunable) -> float:
        if axis.role is Role.SLOW:
            return self._policy.slow_step / axis.step
        return axis.steps_max * math.log(self._policy.step) / math.log(STEP_FACTOR)


def is_wrong_way(axis: Tunable, old: Parameters, new: Parameters, broken: Sequence[Target]) -> bool:
    """Whether the owner knows what a parameter affects, and expects its change to help none of these KPIs."""
    change = new[axis.name] - old[axis.name]
    return bool(axis.affects) and all(axis.affects.get(kpi.name, 0) * kpi.sign * change >= 0 for kpi in broken)


def is_trade_off(axis: Tunable, broken: Sequence[Target]) -> bool:
    """Whether the owner expects any change of a parameter to help one of these KPIs, and to hurt another."""
    return {axis.affects.get(kpi.name, 0) * kpi.sign for kpi in broken} >= {-1, 1}


def is_between(setting: Parameters, one_end: Parameters, other_end: Parameters) -> bool:
    """Whether each value of a setting lies between those of two others."""
    return all((value - one_end[name]) * (value - other_end[name]) <= 0.0 for name, value in setting.items())


def towards(axis: Tunable, value: float, target: float, steps: float) -> float:
    """The value after so many usual steps towards `target`, or that if it is nearer."""
    distance = axis.position(target) - axis.position(value)
    other = moved(axis, value, math.copysign(steps, distance))
    return target if abs(other - value) >= abs(target - value) else other


def moved(axis: Tunable, value: float, steps: float) -> float:
    """The value after so many usual steps: within its range, and without needless digits."""
    exact = axis.moved(value, steps)
    if axis.low >= 0.0 and axis.role is Role.SEARCHED and value > axis.step / 4.0:
        exact = max(exact, value / STEP_FACTOR**2)  # near 0, a small step is a large factor
    return axis.clamped(max(axis.rounded(exact, value, is_upward=steps > 0.0), min(value, axis.floor)))
