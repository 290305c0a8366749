"""Defines the small steps in which the declared parameters move without a model of the system."""

import math
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import product
from typing import Self

import numpy as np

from metrics.observation import Floats
from metrics.parameters import Parameters
from state.healing import HealingPolicy
from state.healing.declarations import STEP_FACTOR, Role, Tunable

NEAR_BOUND_STEPS = 0.127  # the rest of the way to the upper bound would be too small a step to measure
NEARBY_STEPS = (-2.0, -1.0, -0.5, 0.0, 0.5, 1.0, 2.0)
GRID_PARAMETERS_MAX = 2  # of a lever whose combinations of steps can all be compared
GUESS_DISTANCE_MIN = 0.5  # a guess that is nearer to the present setting would show nothing


@dataclass(frozen=True, slots=True)
class Lever:
    """The parameters that one trial moves; all have the same role."""

    parameters: tuple[Tunable, ...]

    @classmethod
    def of(cls, policy: HealingPolicy, present: Parameters, role: Role = Role.SEARCHED) -> Self:
        """The parameters with this role that IACE may change now."""
        return cls(tuple(parameter for parameter in policy.movable(present) if parameter.role is role))

    @classmethod
    def of_step(cls, policy: HealingPolicy, old: Parameters, new: Parameters) -> Self:
        """The lever that a step moves."""
        slow = cls.of(policy, old, Role.SLOW)
        return slow if slow.changed(old, new) else cls.of(policy, old)

    def __len__(self) -> int:
        return len(self.parameters)

    @property
    def is_slow(self) -> bool:
        """Whether its parameters may seldom change."""
        return any(parameter.role is Role.SLOW for parameter in self.parameters)

    @property
    def has_guesses(self) -> bool:
        """Whether it is known which values tend to be good."""
        return bool(self.parameters) and all(parameter.guesses for parameter in self.parameters)

    def changed(self, old: Parameters, new: Parameters) -> list[str]:
        """The names of its parameters that differ between two settings."""
        return [parameter.name for parameter in self.parameters if old.get(parameter.name) != new.get(parameter.name)]

    def moved(self, start: Parameters, target: Parameters) -> Parameters:
        """`start` with this lever's values from `target`, as far as their ranges allow them."""
        shared = (parameter for parameter in self.parameters if parameter.name in target)
        return start | {parameter.name: parameter.clamped(target[parameter.name]) for parameter in shared}

    def among(self, start: Parameters, settings: Iterable[Parameters]) -> list[Parameters]:
        """The settings that this lever can reach from `start`."""
        return [setting for setting in settings if self.moved(start, setting) == setting]


def first_guess(policy: HealingPolicy, present: Parameters, lever: Lever, attempts: int = 0) -> Parameters:
    """The setting towards which a search begins, after so many other attempts.

    Without declared guesses all parameters move at once, so that the KPIs respond even if only one of them matters. The
    first attempt heads for the middle of each range, and each further one reverses other parameters.
    """
    if not lever.has_guesses:
        values = {}
        for number, parameter in enumerate(lever.parameters):
            value = present[parameter.name]
            middle = (parameter.position(parameter.low) + parameter.position(parameter.high)) / 2.0
            inwards = math.copysign(2.0, middle - parameter.position(value))
            steps = inwards * (-1) ** (attempts + (number & attempts).bit_count())
            is_at_end = value in (parameter.low, parameter.high)
            values[parameter.name] = _bounded(parameter, value, inwards if is_at_end else steps)
        return present | values
    guesses = []
    for row in zip(*(parameter.guesses for parameter in lever.parameters), strict=True):
        pairs = zip(lever.parameters, row, strict=True)
        guesses.append(present | {parameter.name: parameter.clamped(value) for parameter, value in pairs})
    distant = [guess for guess in guesses if distances(policy, [guess], present)[0] >= GUESS_DISTANCE_MIN] or guesses
    return distant[attempts % len(distant)]


def step_towards(policy: HealingPolicy, start: Parameters, target: Parameters) -> Parameters:
    """The setting nearest to `target` that one step can reach; parameters that only the model changes stay."""
    values = {}
    for parameter in axes(policy, start):
        present = start[parameter.name]
        value = target[parameter.name]
        furthest = parameter.moved(present, math.copysign(_step_size(policy, parameter), value - present))
        is_in_reach = abs(value - present) <= abs(furthest - present) + 1e-9
        values[parameter.name] = value if is_in_reach else _rounded(parameter, furthest, towards=present)
    return start | values


def steps_between(policy: HealingPolicy, start: Parameters, target: Parameters) -> float:
    """The number of steps from one setting to another; infinite if the steps are too small to change a value."""
    steps = 0
    while start != target:
        following = step_towards(policy, start, target)
        if following == start:
            return math.inf
        start = following
        steps += 1
    return steps


def nearby(policy: HealingPolicy, centre: Parameters, lever: Lever) -> list[Parameters]:
    """The settings within two steps of a lever, and within the ranges. Of many parameters, each moves alone."""
    fractions = (*NEARBY_STEPS, -0.25, 0.25) if lever.is_slow else NEARBY_STEPS
    options = []
    for parameter in lever.parameters:
        size = _step_size(policy, parameter)
        values = (_bounded(parameter, centre[parameter.name], steps * size) for steps in fractions)
        options.append([(parameter.name, value) for value in values])
    if len(lever) <= GRID_PARAMETERS_MAX:
        return [centre | dict(values) for values in product(*options)]
    return [centre | {name: value} for values in options for name, value in values]


def further_parameters(policy: HealingPolicy) -> int:
    """How many searched parameters there are beyond those whose combinations can all be compared."""
    return max(0, sum(parameter.role is Role.SEARCHED for parameter in policy.parameters) - GRID_PARAMETERS_MAX)


def axes(policy: HealingPolicy, setting: Parameters) -> list[Tunable]:
    """The parameters of a setting that the search knows."""
    return [
        parameter for parameter in policy.parameters if parameter.role is not Role.STEERED and parameter.name in setting
    ]


def positions(policy: HealingPolicy, settings: Iterable[Parameters]) -> Floats:
    """float64[S, D], the searched parameters of each setting, in usual steps."""
    return np.array(
        [[parameter.position(setting[parameter.name]) for parameter in axes(policy, setting)] for setting in settings]
    )


def distances(policy: HealingPolicy, settings: Iterable[Parameters], other: Parameters) -> Floats:
    """float64[S], the usual steps between each setting and the other, summed over the parameters."""
    return np.asarray(np.abs(positions(policy, settings) - positions(policy, [other])).sum(axis=1))


def _step_size(policy: HealingPolicy, parameter: Tunable) -> float:
    """The largest step of a parameter, in usual steps."""
    if parameter.role is Role.SLOW:
        return policy.slow_step / parameter.step
    return math.log(policy.step) / math.log(STEP_FACTOR)


def _bounded(parameter: Tunable, present: float, steps: float) -> float:
    """The value after so many usual steps, within its range."""
    if not steps:
        return present
    value = parameter.moved(present, steps)
    if steps > 0.0 and parameter.position(parameter.high) - parameter.position(value) < NEAR_BOUND_STEPS:
        return parameter.high
    return parameter.clamped(max(min(present, parameter.floor), _rounded(parameter, value, towards=present)))


def _rounded(parameter: Tunable, value: float, *, towards: float) -> float:
    """A new value without needless digits, rounded towards the old one. A whole number moves by at least 1."""
    scale = 10.0**parameter.decimals
    least = float(parameter.is_whole)
    if value > towards:
        return max(towards + least, math.floor(value * scale + 1e-6) / scale)
    return min(towards - least, math.ceil(value * scale - 1e-6) / scale)
