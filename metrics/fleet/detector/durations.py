"""Weighs the lag of each server behind its peers, which is taken as normally distributed.

Its variance is measured at the peers: from one interval to the next, and over `WANDER_S`. The latter is far larger
where queues build up and drain, so requests count for less there.
"""

from typing import NamedTuple

import numpy as np

from metrics.fleet.detector.interval import Interval
from metrics.fleet.detector.references import PRESENT_REQUESTS, WEIGHT_MIN, Comparison
from metrics.fleet.detector.server_state import ServerState
from metrics.fleet.statistics import TINY, middle_of_others
from metrics.observation import Bools, Floats, Indices

HABIT_MAX = np.log(1.5)  # the lag that older hardware explains
UNEVEN_LAG = 0.2  # that the median of the peers has by chance
WANDER_S = 20.0
WANDER_MIN = 0.15  # the least variance of the lag in a second, however many requests it has
PRIOR_INTERVALS = 8.0  # on which a variance must rest, for half of the doubt in it to go
DEVIATIONS = 2.0  # by which a duration, or the mean of a server's past, may differ by chance


class Lags(NamedTuple):
    """What an interval shows of the durations of N servers."""

    lag: Floats  # float64[2, N]: behind the peers alone, and behind these and the server's own past
    precision: Floats  # of these
    by_chance: Floats  # how much longer than usual a request of a healthy server may take, in the unit of durations


class Durations(ServerState):
    """Follows the lags of all servers.

    Attributes:
        was_alike: bool[N], whether a server has ever been seen to be about as quick as its peers.
    """

    def __init__(self) -> None:
        self.was_alike = np.zeros(0, np.bool_)
        # Each of these has a fading sum, and its weight.
        self._habit, self._recent, self._drift, self._scatter, self._wander = np.zeros((5, 2, 0))
        self._lag = np.zeros(0)  # of the latest interval
        self._waited_s = np.zeros(0)  # since the interval before that had a duration

    def lags(self, compared: Comparison, interval: Interval, is_new: Bools) -> Lags:
        """Take in an interval; `learn` must follow."""
        timed, group = compared.timed, interval.group
        # A peer that is far quicker than all others lowers their mean. Their median lag shows by how much.
        kept = np.exp(-np.bincount(group, timed)[group] / PRESENT_REQUESTS)
        self._recent = self._recent * kept + [compared.lag * timed, timed]
        self._lag = compared.lag - np.fmax(_median_of_peers(self._recent, group) - UNEVEN_LAG, 0.0)
        variance = self._variance(compared, interval)
        habit = _mean(self._habit)
        habit_max = habit + DEVIATIONS * np.sqrt(variance / (self._habit[1] + WEIGHT_MIN))
        self.was_alike |= habit_max <= HABIT_MAX
        excused = np.clip(habit, 0.0, HABIT_MAX)
        changed = self._lag - np.where(self.was_alike | is_new, excused, np.maximum(habit_max, excused))
        self._waited_s += interval.seconds
        precision = timed / (variance + timed * WANDER_MIN / self._waited_s)
        self._waited_s *= timed == 0.0
        by_chance = np.exp(compared.peers_level) * np.expm1(DEVIATIONS * np.sqrt(np.minimum(variance, 100.0)))
        return Lags(np.array([self._lag - excused, np.minimum(changed, compared.past_lag)]), precision, by_chance)

    def learn(self, compared: Comparison, learning: Floats, kept: Floats) -> None:
        """Add the part `learning` of the latest interval to each server's past, of which the part `kept` stays."""
        self._habit = self._habit * kept + learning * [self._lag * compared.timed, compared.timed]
        self._scatter *= kept
        self._wander *= kept

    def _variance(self, compared: Comparison, interval: Interval) -> Floats:
        """float64[N], the variance of one request's lag at the peers."""
        # A lag behind the past may be that of all servers, and one behind the peers may come from a peer's fault.
        deviation = self._lag - _mean(self._habit)
        deviation = np.where(np.abs(deviation) < np.abs(compared.past_lag), deviation, compared.past_lag)
        deviation *= np.sqrt(compared.timed)
        is_timed, kept = compared.timed > 0.0, np.exp(-interval.seconds / WANDER_S)
        self._drift = self._drift * [[kept], [kept**2]] + [deviation, is_timed]
        self._scatter += np.array([deviation**2, is_timed])
        self._wander += [is_timed * self._drift[0] ** 2 / (self._drift[1] + TINY), is_timed]
        larger = np.maximum(self._scatter, self._wander)
        doubt = 1.0 / (1.0 + np.bincount(interval.group, larger[1])[interval.group] / PRIOR_INTERVALS)
        return np.asarray(np.fmax(_median_of_peers(larger, interval.group), 0.0) + doubt)


def slow_evidence(factor: Floats, lags: Lags, tolerated_lag: Floats) -> Floats:
    """float64[2, H, N], in nats, for the hypotheses that requests take `factor`, float64[H, 1], times as long."""
    faulty = np.log(factor)
    return np.asarray(faulty * (lags.lag[:, None] - np.maximum(faulty / 2.0, tolerated_lag)) * lags.precision)


def _mean(sums: Floats) -> Floats:
    return np.asarray(sums[0] / (sums[1] + TINY))


def _median_of_peers(sums: Floats, group: Indices) -> Floats:
    """float64[N], the upper median of the peers' means; NaN without any."""
    return middle_of_others(_mean(sums), sums[1] > WEIGHT_MIN, group)[1]
