"""Adds the scores of days up, and says why a commit is rejected."""

import math
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from testbed.scoreboard.days.lives import DAY_S
from testbed.scoreboard.days.scores import SiteScore
from testbed.scoreboard.totals import WORSE_OFF_MAX, percent

# These limits reject what is plainly broken, even in the sample. They are no goals.
GAIN_MIN = 0.4
BLIND_MAX = 0.15
PER_EPISODE_MAX = {"stranded": 0.25, "needless_pages": 0.3, "missed": 0.25, "untrue": 2.0}


class Totals(NamedTuple):
    """The figures of some sites; a share is NaN if nothing was there to gain, or to watch."""

    gain: float
    stranded: int
    needless_pages: int
    missed: int
    blind: float
    untrue: int
    service_days: float
    services: int
    worse_off: int
    episodes: int

    def __str__(self) -> str:
        return (
            f"gain {percent(self.gain)}, stranded {self.stranded}, needless pages {self.needless_pages}, "
            f"missed {self.missed}, blind {100 * self.blind:.1f} %, untrue {self.untrue}, "
            f"in {round(self.service_days, 2):g} service-days"
        )


def totals_of(scores: Sequence[SiteScore]) -> Totals:
    """Add these scores up."""
    days = [day for score in scores for day in score.days]
    return Totals(
        gain=summed(day.gains_s() for day in days),
        stranded=sum(len(day.stranded) for day in days),
        needless_pages=sum(len(score.needless) for score in scores),
        missed=sum(len(day.missed) for day in days),
        blind=summed((day.blind.total(), day.watched.total()) for day in days),
        untrue=sum(len(day.untrue) for day in days),
        service_days=sum(day.life.service.length_s - day.life.from_s for day in days) / DAY_S,
        services=len(days),
        worse_off=sum(bool(day.harm) for day in days),
        episodes=sum(len(day.life.episodes) for day in days),
    )


def summed(fractions: Iterable[tuple[float, float]]) -> float:
    """The sum of the parts, divided by the sum of the wholes; NaN if that is 0."""
    pairs = list(fractions)
    total = sum(denominator for _, denominator in pairs)
    return sum(part for part, _ in pairs) / total if total > 0 else math.nan


def broken_limits(totals: Totals) -> Iterator[str]:
    """The reasons to reject a commit. A run that has measured nothing is rejected too."""
    if math.isnan(totals.gain) or math.isnan(totals.blind):
        yield "the oracle has gained nothing, or no server had traffic: run more days"
    if totals.gain < GAIN_MIN:
        yield f"less than {percent(GAIN_MIN)} of the oracle's gain"
    if totals.blind > BLIND_MAX:
        yield f"blind for more than {percent(BLIND_MAX)} of the time"
    if totals.worse_off > math.ceil(WORSE_OFF_MAX * totals.services):
        yield f"more than {percent(WORSE_OFF_MAX)} of the services are worse off"
    for field, per_episode in PER_EPISODE_MAX.items():
        limit = math.ceil(per_episode * totals.episodes)
        if getattr(totals, field) > limit:
            yield f"{field.replace('_', ' ')}: more than {limit} in {totals.episodes} episodes"
