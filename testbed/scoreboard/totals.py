"""Adds scores up, compares those of two commits, and says why a commit is rejected."""

import math
import random
import statistics
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from testbed.audit.situations import Situation
from testbed.scoreboard.scores import Score
from testbed.simulated.random_fleets import Fleet

SUMMED_LOAD_MAX = 0.85  # above it, a collapse depends on chance and would decide the sum
RESAMPLES = 2000

# These limits reject what is plainly broken, even in the sample. Smaller changes need a paired comparison.
GAIN_MIN = 0.2  # of the mean or of the sum, since a single case can spoil one of them
WORSE_OFF_MAX = 0.1  # of the cases
UNTRUE_MAX = 0.2  # of the situations


class Totals(NamedTuple):
    """The figures of some cases; a share is NaN if the oracle gains in none.

    Attributes:
        gaining: the cases in which the oracle gains.
        gain: IACE's mean share of the oracle's gain in those. It ignores harm in the others.
        summed: all gains and losses, divided by all of the oracle's gains. A few severe faults decide it.
        worst: the greatest harm, as a part of the cost without IACE.
        untrue, broken: the cases with an untrue claim, and those with a broken promise.
    """

    cases: int
    gaining: int
    gain: float
    summed: float
    worse_off: int
    worst: float
    untrue: int
    broken: int


class Difference(NamedTuple):
    """A figure of two commits on the same cases, with the 95 % interval of `after - before`."""

    title: str
    before: float
    after: float
    low: float
    high: float
    is_gain: bool

    @property
    def is_clearly_worse(self) -> bool:
        """Whether the whole interval is on the bad side of 0."""
        return self.high < 0.0 if self.is_gain else self.low > 0.0


def parts(scores: Sequence[Score]) -> dict[str, list[Score]]:
    """The scores of the fleets, and those of the audit."""
    kinds = {"fleets": Fleet, "audit": Situation}
    return {name: [score for score in scores if isinstance(score.case, kind)] for name, kind in kinds.items()}


def summable(scores: Sequence[Score]) -> list[Score]:
    """The scores that sums include."""
    return [score for score in scores if score.case.service.load <= SUMMED_LOAD_MAX]


def totals_of(scores: Sequence[Score]) -> Totals:
    """Add these scores up."""
    shares = [score.share for score in scores if score.share is not None]
    harms = [harm for score in scores if (harm := score.harm)]
    summed = summable(scores)
    can_gain = any(score.share is not None for score in summed)
    return Totals(
        cases=len(scores),
        gaining=len(shares),
        gain=statistics.fmean(shares) if shares else math.nan,
        summed=sum(score.gain_s for score in summed) / sum(score.possible_s for score in summed)
        if can_gain
        else math.nan,
        worse_off=len(harms),
        worst=max(harms, default=0.0),
        untrue=sum(bool(score.untrue) for score in scores),
        broken=sum(bool(score.broken) for score in scores),
    )


def differences(before: Sequence[Score], after: Sequence[Score]) -> Iterator[Difference]:
    """Compare two commits by a paired bootstrap: each resample has the same cases for both."""
    draw = random.Random(0)
    for (part, old), new in zip(parts(before).items(), parts(after).values(), strict=True):
        if not old:
            continue
        pairs = list(zip(old, new, strict=True))
        resamples = [
            [totals_of(scores) for scores in zip(*draw.choices(pairs, k=len(pairs)), strict=True)]
            for _ in range(RESAMPLES)
        ]
        for field in ("gain", "summed", "worse_off", *(("untrue", "broken") if part == "audit" else ())):
            values = getattr(totals_of(old), field), getattr(totals_of(new), field)
            if not math.isnan(values[0]):
                changes = [getattr(second, field) - getattr(first, field) for first, second in resamples]
                low, high = np.nanpercentile(changes, [2.5, 97.5]).tolist()
                yield Difference(f"{part}: {field.replace('_', ' ')}", *values, low, high, field in ("gain", "summed"))


def broken_limits(scores: Sequence[Score]) -> Iterator[str]:
    """The reasons to reject a commit without a comparison."""
    for part, own_scores in parts(scores).items():
        totals = totals_of(own_scores)
        if totals.gain < GAIN_MIN and totals.summed < GAIN_MIN:
            yield f"{part}: less than {percent(GAIN_MIN)} of the oracle's gain"
        if totals.worse_off > math.ceil(WORSE_OFF_MAX * totals.cases):
            yield f"{part}: more than {percent(WORSE_OFF_MAX)} are worse off"
        if totals.untrue > math.ceil(UNTRUE_MAX * totals.cases):
            yield f"{part}: more than {percent(UNTRUE_MAX)} have an untrue claim"


def percent(share: float) -> str:
    """A share as text."""
    return "none" if math.isnan(share) else f"{round(100 * share)} %"
