"""Weighs the lag of each server behind its peers, which is taken as normally distributed.

Its variance is measured at the peers: from one interval to the next, and over `WANDER_S`. The latter is far larger
where queues build up and drain, so requests count for less there. Real lags have a heavier tail. That is left out of
the variance, and limits the evidence instead: the more often the peers have a slow interval, the less one counts.
"""

import numpy as np

from metrics.fleet.detector.interval import Interval
from metrics.fleet.detector.recent_lags import RecentLags
from metrics.fleet.detector.references import PRESENT_REQUESTS, WEIGHT_MIN, Comparison
from metrics.fleet.detector.scores import REQUEST_NATS_MAX
from metrics.fleet.detector.server_state import ServerState, sums_of_peers
from metrics.fleet.statistics import TINY, middle_of_others
from metrics.observation import Bools, Floats, Indices

HABIT_MAX = np.log(1.5)  # the lag that older hardware explains
UNEVEN_LAG = 0.2  # that the median of the peers has by chance
PAST_BENEFIT = 0.12  # so that a change shows from 1.25 times its past on: it must also be behind its peers
WANDER_S = 20.0
WANDER_MIN = 0.15  # the least variance of the lag in a second, however many requests it has
PRIOR_INTERVALS = 8.0  # on which a variance must rest, for half of the doubt in it to go
FAULTY_SHARE = 0.75  # of a slow server's intervals are taken to look slow
DEVIATIONS = 2.0  # by which a duration, or the mean of a server's past, may differ by chance


class Durations(ServerState):
    """Tests the hypotheses that a server takes some multiple of its peers' time.

    Attributes:
        was_alike: bool[N], whether a server has ever been seen to be about as quick as its peers.
        by_chance: float64[N], how much longer than usual a request of a healthy server may take, in their unit.
        recent_lags: describes the latest intervals.
    """

    def __init__(self, hypotheses: int) -> None:
        self.was_alike, self.by_chance = np.zeros(0, np.bool_), np.zeros(0)
        self.recent_lags = RecentLags()
        # Each of these has a fading sum, and its weight.
        self._habit, self._recent, self._drift, self._scatter, self._wander, self._tail = np.zeros((6, 2, 0))
        self._outliers = np.zeros((hypotheses, 0))  # the intervals among those of `_scatter` that spoke for each
        self._lag = np.zeros(0)  # of the latest interval
        self._waited_s = np.zeros(0)  # since the interval before that had a duration

    def evidence(
        self, factor: Floats, compared: Comparison, interval: Interval, trust: Floats, is_new: Bools
    ) -> Floats:
        """float64[2, H, N], in nats: against the peers alone, and against these and the server's own past.

        `factor` is float64[H, 1]. `learn` must follow.
        """
        timed, group, faulty = compared.timed, interval.group, np.log(factor)
        # A peer that is far quicker than all others lowers their mean. Their median lag shows by how much.
        kept = np.exp(-np.bincount(group, timed)[group] / PRESENT_REQUESTS)
        self._recent = self._recent * kept + [compared.lag * timed, timed]
        self._lag = compared.lag - np.fmax(_median_of_peers(self._recent, group) - UNEVEN_LAG, 0.0)
        # A lag behind the past may be that of all servers, and one behind the peers may come from a peer's fault.
        deviation = self._lag - _mean(self._habit)
        deviation = np.where(np.abs(deviation) < np.abs(compared.past_lag), deviation, compared.past_lag)
        with_tail, variance = self._variances(deviation, faulty.max() / 2.0, timed, interval)
        peers = np.exp(compared.peers_level)
        np.copyto(self.by_chance, peers * np.expm1(DEVIATIONS * np.sqrt(with_tail.clip(max=100.0))), where=timed > 0.0)
        self._waited_s += interval.seconds
        precision = timed / (variance + timed * WANDER_MIN / self._waited_s)
        self._waited_s *= timed == 0.0
        always_tolerated = np.log1p(interval.tolerated / peers)
        self.recent_lags.add(interval, timed, self._lag, always_tolerated, precision)
        tolerated = np.maximum(faulty / 2.0, always_tolerated)
        nats = faulty * self._unexplained(compared, variance, tolerated, is_new) * precision

        self._outliers += deviation > faulty / 2.0
        intervals, *outliers = sums_of_peers(np.vstack([self._scatter[1], self._outliers]) * trust, group)
        surprise = np.log(np.maximum(FAULTY_SHARE * (intervals + 1.0) / (np.array(outliers) + WEIGHT_MIN), 1.0))
        lowest, highest = -np.maximum(surprise, REQUEST_NATS_MAX), np.minimum(surprise, REQUEST_NATS_MAX * timed)
        return np.asarray(np.clip(nats, lowest, highest))

    def learn(self, compared: Comparison, learning: Floats, kept: Floats) -> None:
        """Add the part `learning` of the latest interval to each server's past, of which the part `kept` stays."""
        self._habit = self._habit * kept + learning * [self._lag * compared.timed, compared.timed]
        for sums in (self._scatter, self._wander, self._tail, self._outliers):
            sums *= kept  # noqa: PLW2901 - in place

    def forget_outliers(self, servers: Indices | Bools, had_fault: Bools) -> None:
        """Keep the slow intervals of those of these servers that `had_fault` from excusing their peers."""
        self._outliers[:, servers] *= ~had_fault

    def _unexplained(self, compared: Comparison, variance: Floats, tolerated: Floats, is_new: Bools) -> Floats:
        """float64[2, H, N], the lags beyond the `tolerated` ones: with older hardware, and with the server's past."""
        habit, doubt = _mean(self._habit), DEVIATIONS * np.sqrt(variance / (self._habit[1] + WEIGHT_MIN))
        self.was_alike |= habit + doubt <= HABIT_MAX
        of_hardware = np.clip(habit, 0.0, HABIT_MAX) + tolerated
        of_past = np.maximum(habit + np.hypot(doubt, tolerated), of_hardware)  # two margins for chance, not their sum
        changed = self._lag - np.where(self.was_alike | is_new, of_hardware, of_past)
        return np.array([self._lag - of_hardware, np.minimum(changed, compared.past_lag + PAST_BENEFIT - tolerated)])

    def _variances(self, deviation: Floats, tail_from: float, timed: Floats, interval: Interval) -> Floats:
        """float64[2, N], the variance of one request's lag at the peers: with its tail, and without."""
        scaled, is_timed, kept = deviation * np.sqrt(timed), timed > 0.0, np.exp(-interval.seconds / WANDER_S)
        self._drift = self._drift * [[kept], [kept**2]] + [scaled, is_timed]
        self._scatter += np.array([scaled**2, is_timed])
        self._wander += [is_timed * self._drift[0] ** 2 / (self._drift[1] + TINY), is_timed]
        self._tail[0] += np.maximum(deviation**2 - tail_from**2, 0.0) * timed
        larger = np.maximum(self._scatter, self._wander)
        doubt = 1.0 / (1.0 + np.bincount(interval.group, larger[1])[interval.group] / PRIOR_INTERVALS)
        medians = [_median_of_peers(sums, interval.group) for sums in (larger, larger - self._tail)]
        return np.asarray(np.fmax(medians, 0.0) + doubt)


def _mean(sums: Floats) -> Floats:
    return np.asarray(sums[0] / (sums[1] + TINY))


def _median_of_peers(sums: Floats, group: Indices) -> Floats:
    """float64[N], the upper median of the peers' means; NaN without any."""
    return middle_of_others(_mean(sums), sums[1] > WEIGHT_MIN, group)[1]
