"""Keeps a week of a service's response times and load in 15-minute periods, and looks up its baseline in them.

The lookup is a nearest-neighbour estimate: it takes the *calm* periods (neither slow nor failing) with the most similar
load on a log scale, and returns the lower quartile of their response times. Slowness that recurs daily, such as a
nightly job, is the median over earlier days at the same time of day.
"""

import math
from typing import NamedTuple

import numpy as np

from metrics.observation import Floats
from metrics.time_text import DAY_S

PERIOD_S = 900.0
KEPT_DAYS = 7
PERIODS_A_DAY = round(DAY_S / PERIOD_S)
CALM_MIN_S = 30.0  # a period with less calm time shows no response time
ANSWERS_MIN = 10.0  # nor does a period in which a typical server gave fewer answers
ALIKE_TIMES = 1.3  # a response time up to this multiple of the usual one shows no change
LATELY_S = 300.0  # time constant of the figures of the latest calm time
SIMILAR_LOAD = math.log(1.25)  # how much further than the nearest period a similar one may be, in log load
QUIETER_WEIGHT = 1.0 / 3.0  # scales the distance to quieter periods, so that a leak shows on a busy morning
USUAL_QUANTILE = 0.25  # of the periods with a similar load; a higher one would follow a leak
CARRIED_MIN_S = 300.0  # calm time that a period needs to show that servers can carry its load
CARRIED_DAYS = 2  # age up to which a period shows that


class Period(NamedTuple):
    """A quarter of an hour.

    Attributes:
        number: its start, in multiples of `PERIOD_S` of Unix time.
        calm_s: for how long the service was neither slow nor failing.
        time_ms, rate: the response time and the good answers a second of a typical server in that time.
        slow_ms: the longest response time while the service was slow; 0 if it never was.
    """

    number: float
    calm_s: float = 0.0
    time_ms: float = 0.0
    rate: float = 0.0
    slow_ms: float = 0.0


class UsualTimes(NamedTuple):
    """The usual response time at some load.

    Attributes:
        expected_ms: allows for a queue. Above the load of a period, it rises by as much as the load does.
        measured_ms: what that period really had.
    """

    expected_ms: float
    measured_ms: float


_NUMBER, _CALM_S, _TIME_MS, _RATE, _SLOW_MS = range(len(Period._fields))


class Periods:
    """The periods in which a service had requests, oldest first."""

    def __init__(self, periods: list[Period] | Floats | None = None) -> None:
        self._rows = np.array([] if periods is None else periods, np.float64).reshape(-1, len(Period._fields))

    def copy(self) -> Periods:
        """Return a copy that changes independently."""
        return Periods(self._rows)

    def since(self, at_s: float) -> list[Period]:
        """Return the periods that end after this time."""
        return [Period(*row) for row in self._rows[(self._rows[:, _NUMBER] + 1.0) * PERIOD_S > at_s].tolist()]

    def add_calm(self, at_s: float, length_s: float, time_ms: float, rate: float) -> None:
        """Add calm time. Response times are averaged by their logarithm, so that single long ones count little."""
        row = self._row_at(at_s)
        row[_CALM_S] += length_s
        part = length_s / row[_CALM_S]
        row[_TIME_MS] = row[_TIME_MS] ** (1.0 - part) * time_ms**part
        row[_RATE] += part * (rate - row[_RATE])

    def add_slow(self, at_s: float, time_ms: float) -> None:
        """Note the response time of a service that is slow."""
        row = self._row_at(at_s)
        row[_SLOW_MS] = max(row[_SLOW_MS], time_ms)

    def forget_calm(self) -> None:
        """Forget all calm time, and keep when the service was slow."""
        self._rows[:, _CALM_S : _RATE + 1] = 0.0

    def calm_s(self) -> float:
        """Return the length of all calm time."""
        return float(self._rows[:, _CALM_S].sum())

    def calm_answers(self) -> float:
        """Return how many good answers a typical server has given in all calm time."""
        return float(self._rows[:, _CALM_S] @ self._rows[:, _RATE])

    def usual_times(self, rate: float) -> UsualTimes:
        """Return the response time of the calm periods whose load was nearest to `rate`; NaN without any."""
        _, calm_s, time_ms, rates, _ = self._rows.T
        is_known = (calm_s >= CALM_MIN_S) & (calm_s * rates >= ANSWERS_MIN)
        if not is_known.any():
            return UsualTimes(math.nan, math.nan)
        busier = rate / rates[is_known]
        distance = np.maximum(QUIETER_WEIGHT * np.log(busier), -np.log(busier))
        is_similar = distance <= distance.min() + SIMILAR_LOAD
        measured_ms = time_ms[is_known][is_similar]
        load_ratios = busier[is_similar]
        load_ratios = np.maximum(load_ratios, 1.0)
        expected_ms = measured_ms * load_ratios
        chosen = expected_ms.argsort()[int(USUAL_QUANTILE * (len(expected_ms) - 1))]
        return UsualTimes(expected_ms.item(chosen), measured_ms.item(chosen))

    def recurring_ms(self, at_s: float) -> float:
        """Return how slow the service was around this time of day on most earlier days, and on at least two; else 0."""
        # The neighbouring periods count too, because a job does not take equally long every night.
        days, offset = np.divmod(at_s // PERIOD_S + 1.0 - self._rows[:, _NUMBER], PERIODS_A_DAY)
        is_around = (days >= 1.0) & (offset <= 2.0)  # noqa: PLR2004 - three periods
        slow_ms = self._rows[is_around, _SLOW_MS]
        if not slow_ms.any():
            return 0.0
        days = days[is_around]
        by_day = sorted((slow_ms[days == day].max() for day in np.unique(days)), reverse=True)
        return float(by_day[len(by_day) // 2]) if len(by_day) > 1 else 0.0

    def carried_rate(self, at_s: float, least_ms: float) -> float:
        """Return the most good answers a second that a typical server has lately given in calm time; else 0.

        The answers of a period that were quicker than `least_ms` were lighter work, and count only in part.
        """
        number, calm_s, time_ms, rates, _ = self._rows.T
        is_recent = number * PERIOD_S > at_s - CARRIED_DAYS * DAY_S
        rates = rates * np.minimum(time_ms / least_ms, 1.0)
        return float(rates[is_recent & (calm_s >= CARRIED_MIN_S)].max(initial=0.0))

    def _row_at(self, at_s: float) -> Floats:
        """Return the row of this time. A new one ends those that are too old, or later, if the clock was set back."""
        number = at_s // PERIOD_S
        if not len(self._rows) or self._rows[-1, _NUMBER] != number:
            age = number - self._rows[:, _NUMBER]
            recent_rows = self._rows[(age > 0.0) & (age <= KEPT_DAYS * PERIODS_A_DAY)]
            self._rows = np.vstack([recent_rows, Period(number)])
        row: Floats = self._rows[-1]
        return row
