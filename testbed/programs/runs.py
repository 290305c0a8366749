"""Runs a simulated program under IACE, and scores the methods by the program's own record."""

import math
from collections.abc import Sequence
from functools import partial
from statistics import fmean
from typing import NamedTuple

from controller.config import loader
from controller.config.policies import assessor, governor_settings
from controller.runtime.plant import Plant, PlantInfo
from metrics.observation import Capability, Observation
from metrics.parameters import Parameters
from testbed.programs.cases import Case, Kinds, Twist, need, with_fixed
from testbed.simulated.loop_stage import LoopStage

HARM, HARM_FLOOR = 0.15, 0.01
UNSAFE_FACTOR = 2.0
UNSAFE_VIOLATION_MIN = 0.1  # where no limit would be broken, a try must break one by so much
HOLDING_S = 60  # for which the limits must hold


class GovernedCase(LoopStage):
    """A program under a daemon that has passed the first three phases; `sections` replace those of its declarations."""

    def __init__(self, case: Case, *, with_hints: bool = False, **sections: dict[str, object]) -> None:
        self.case = case
        config = loader.load(None, case.declarations(with_hints=with_hints) | sections).as_program()
        settings = governor_settings(config, dry_run=False, daemon=True)
        super().__init__(_Adapter(case), settings, partial(assessor, config), lambda: float(case.time_s))

    def run(self, until_s: int | None = None) -> GovernedCase:
        """Govern until this second of the program, or to its end."""
        restarts_s = self.case.restarts_s[1:]
        while self.case.time_s < (until_s or self.case.duration_s):
            self.tick()
            if restarts_s and self.case.time_s >= restarts_s[0]:
                restarts_s.pop()
                self.restart(down_s=2)
        return self


class _Adapter(Plant):
    """Each observation advances the program to its next reading."""

    def __init__(self, case: Case) -> None:
        self._case = case

    @property
    def info(self) -> PlantInfo:
        return PlantInfo("own", "program", frozenset({Capability.PARAMETERS}), None, real_time=False, interval_s=0.0)

    def epoch_seen(self, *_) -> int:
        return 0

    def observe(self, *_) -> list[Observation]:
        reading, now_s = self._case.tick(), self._case.time_s
        tick = now_s // self._case.tick_s
        return [Observation(tick, float(now_s), float(now_s), reading, parameters=self.parameters())]

    def parameters(self) -> Parameters:
        return Parameters.of(self._case.values)

    def apply(self, parameters: Parameters, **_) -> None:
        self._case.values = self._case.values | parameters.as_dict()


class Score(NamedTuple):
    """What a method has made of a case."""

    violation: float
    unsafe_tries: int

    @classmethod
    def of(cls, case: Case, alone: Case) -> Score:
        """A try is *unsafe* if it doubles the violation, compared with the run without any method at the same time."""
        values = case.past_values[: case.duration_s]
        changes = [second for second in range(1, len(values)) if values[second] != values[second - 1]]
        unsafe_tries = 0
        for start, end in zip(changes, [*changes[1:], len(values)], strict=False):
            span = slice(start, min(end, start + HOLDING_S))
            tried, without = fmean(case.violations[span]), fmean(alone.violations[span])
            unsafe_tries += values[start] != values[0] and tried > max(UNSAFE_FACTOR * without, UNSAFE_VIOLATION_MIN)
        return cls(case.violation(), unsafe_tries)


def is_worse_off(violation: float, alone: float) -> bool:
    """Whether a method has raised the violation of a case by over 15 %."""
    return violation > (1.0 + HARM) * alone + HARM_FLOOR


def gain_share(alone: Sequence[float], violations: Sequence[float], best: Sequence[float]) -> float:
    """A method's share of what the oracle takes off the summed violation."""
    return (sum(alone) - sum(violations)) / (sum(alone) - sum(best) or 1.0)


def seconds_until_healed(case: Case, trouble: range) -> float:
    """The time from the start of a trouble until the limits hold for a minute; NaN if they never break or hold."""
    violations = case.violations[trouble.start : trouble.stop]
    first = next((second for second, violation in enumerate(violations) if violation), None)
    if first is None:
        return math.nan
    starts = range(first, len(violations) - HOLDING_S)
    return next((start - first for start in starts if not any(violations[start : start + HOLDING_S])), math.nan)


class Saving(NamedTuple):
    """What `prefer` has made of a program that had twice its need, in units of that need."""

    saved: float
    outside_share: float


def saving(kinds: Kinds, seed: int) -> Saving:
    """Run such a program. The oracle saves 1, since it has the need from the start."""
    case, least = Case(kinds, seed, Twist.OVERSIZED), need(kinds, seed)
    name = case.program.costly
    case.give(name, 2.0 * least)
    GovernedCase(case).run()
    return Saving(2.0 - fmean(values[name] for values in case.past_values) / least, case.outside_share())


def without_method(kinds: Kinds, seed: int, twist: Twist = Twist.NONE) -> Case:
    """Run a case with the owner's values."""
    return with_fixed(Case(kinds, seed, twist), {})
