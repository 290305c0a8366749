"""Computes the evidence that a server is slower than its peers, as a Gaussian log-likelihood ratio in nats.

A server's *lag* is the mean logarithm of its durations minus that of its peers. The test is for a shift of the mean lag
by the logarithm of the hypothesis' factor. The server's *habit*, its exponentially weighted mean lag in the past, is
allowed for.

The variance is the median of the peers' variances. Each is measured from one interval to the next and over `WANDER_S`,
and the larger one counts. The second is far larger where queues build up and drain, which correlates the intervals.

Real lags have a heavier tail than a normal distribution. So outliers are clipped in the variance, and a heuristic caps
the evidence instead: the more often the peers have a slow interval, the less one counts.
"""

import numpy as np

from metrics.fleet.detector.interval import Interval
from metrics.fleet.detector.recent_lags import RecentLags
from metrics.fleet.detector.references import PRESENT_REQUESTS, WEIGHT_MIN, Comparison
from metrics.fleet.detector.scores import REQUEST_NATS_MAX, by_test
from metrics.fleet.detector.server_state import FadingMean, PerServerArrays, sums_of_peers
from metrics.fleet.statistics import TINY, middle_of_others, sum_of_others
from metrics.observation import Bools, Floats, Indices
from metrics.small_arrays import clipped, has_any

HABIT_MAX = np.log(1.5)  # the largest lag that older hardware explains
UNEVEN_LAG = 0.2  # the median lag that the peers may have by chance
PAST_BENEFIT = 0.12  # added to the lag behind a server's own past, so that a change shows from 1.25 times that past
WANDER_S = 20.0  # the time constant of the sum of deviations that measures slow drift
WANDER_MIN = 0.15  # the least variance of the lag in a second, however many requests it has
PRIOR_INTERVALS = 8.0  # the number of intervals that halves the prior term of the variance, which begins at 1
FAULTY_SHARE = 0.75  # the assumed share of a slow server's intervals that look slow
VARIANCE_MAX = 100.0  # prevents an overflow
NOISE_DEVIATIONS = 2.0  # standard deviations by which a duration, or a server's past mean, may differ by chance


class Durations(PerServerArrays):
    """Tests the hypotheses that a server takes some multiple of its peers' time.

    Attributes:
        was_alike: bool[N], whether a server has ever been seen to be about as quick as its peers.
        by_chance: float64[N], how much longer than usual a request of a healthy server may take, in their unit.
        recent_lags: describes the latest intervals.
    """

    def __init__(self, hypotheses: int) -> None:
        self.was_alike = np.zeros(0, np.bool_)
        self.by_chance = np.zeros(0)
        self.recent_lags = RecentLags()
        self._habit = FadingMean()  # the lag in the server's past
        self._present = FadingMean()  # the lag of its latest requests
        self._scatter = FadingMean()  # the variance from one interval to the next
        self._drift = FadingMean()  # the sum of the deviations within `WANDER_S`
        self._wander = FadingMean()  # the variance of that sum
        self._tail = np.zeros(0)  # the part of these two variances' totals that comes from far outliers
        self._outliers = np.zeros((hypotheses, 0))  # the intervals among those of `_scatter` that spoke for each
        self._lag = np.zeros(0)  # of the latest interval
        self._waited_s = np.zeros(0)  # since the last interval with a duration

    def evidence(
        self, factor: Floats, compared: Comparison, interval: Interval, trust: Floats, is_new: Bools
    ) -> Floats:
        """float64[TESTS, H, N], in nats: against the peers alone, and against the server's own past.

        The caller keeps the second score below the first. `factor` is float64[H, 1]. This also updates the variances,
        so call it once, and then `learn`.
        """
        timed = compared.timed
        faulty_lag = np.log(factor)
        is_peer = trust > 0.0
        self._lag = self._corrected_lag(compared, interval.group, is_peer)
        # A lag behind the past may be that of all servers, and one behind the peers may come from a peer's fault.
        deviation = self._lag - self._habit.mean()
        deviation = np.where(np.abs(deviation) < np.abs(compared.past_lag), deviation, compared.past_lag)
        self._add_deviation(deviation, faulty_lag, timed, interval.seconds)
        variance, variance_with_tail = self._variances(interval.group, is_peer)

        peers_duration = np.exp(compared.peers_level)
        by_chance = peers_duration * np.expm1(NOISE_DEVIATIONS * np.sqrt(np.minimum(variance_with_tail, VARIANCE_MAX)))
        self.by_chance = np.where(timed > 0.0, by_chance, self.by_chance)

        self._waited_s += interval.seconds
        precision = timed / (variance + timed * WANDER_MIN / self._waited_s)
        self._waited_s *= timed == 0.0
        always_tolerated = np.log1p(interval.tolerated / peers_duration)
        self.recent_lags.add(interval, timed, self._lag, always_tolerated, precision)

        # This is the log-likelihood ratio of two normal distributions. It is 0 halfway between their means.
        tolerated = np.maximum(faulty_lag / 2.0, always_tolerated)
        nats = faulty_lag * self._unexplained(compared, variance, tolerated, is_new) * precision
        return self._limit_by_outliers(nats, timed, trust, interval.group)

    def learn(self, compared: Comparison, learning: Floats, retention: Floats) -> None:
        """Add the part `learning` of the latest interval to each server's past, of which the part `retention` stays."""
        for mean in (self._habit, self._scatter, self._wander):
            mean.fade(retention)
        self._tail *= retention
        self._outliers *= retention
        self._habit.add(self._lag * compared.timed * learning, compared.timed * learning)

    def forget_outliers(self, servers: Indices | Bools, had_fault: Bools) -> None:
        """Forget the slow intervals of these servers if they had a fault, so that these do not excuse a peer."""
        self._outliers[:, servers] *= ~had_fault

    def _corrected_lag(self, compared: Comparison, group: Indices, is_peer: Bools) -> Floats:
        """Return each server's lag, without the part that comes from a peer that is far quicker than all others.

        Such a peer lowers the peers' mean, so that all others lag behind it. Their median lag shows by how much.
        """
        self._present.fade(np.exp(-np.bincount(group, compared.timed)[group] / PRESENT_REQUESTS))
        self._present.add(compared.lag * compared.timed, compared.timed)
        if not has_any(self._present.mean() > UNEVEN_LAG):
            return compared.lag
        common_lag = _median_of_peers(self._present.total, self._present.weight * is_peer, group)
        return np.asarray(compared.lag - np.fmax(common_lag - UNEVEN_LAG, 0.0))

    def _add_deviation(self, deviation: Floats, faulty_lag: Floats, timed: Floats, seconds: float) -> None:
        """Count an interval's deviation from the usual lag towards the variances and the outliers."""
        per_request = deviation * np.sqrt(timed)
        intervals = (timed > 0.0).astype(np.float64)
        self._scatter.add(per_request**2, intervals)

        retention = np.exp(-seconds / WANDER_S)
        self._drift.total *= retention
        self._drift.weight *= retention**2  # the variance of a sum fades with the square
        self._drift.add(per_request, intervals)
        self._wander.add(intervals * self._drift.total**2 / (self._drift.weight + TINY), intervals)

        tail_from = faulty_lag.max() / 2.0
        self._tail += np.maximum(deviation**2 - tail_from**2, 0.0) * timed
        self._outliers += deviation > faulty_lag / 2.0

    def _variances(self, group: Indices, is_peer: Bools) -> tuple[Floats, Floats]:
        """Return the variance of one request's lag at each server's peers: without its tail, and with it."""
        squares = np.maximum(self._scatter.total, self._wander.total)
        intervals = self._scatter.weight * is_peer
        doubt = 1.0 / (1.0 + np.bincount(group, intervals)[group] / PRIOR_INTERVALS)
        without_tail = _median_of_peers(squares - self._tail, intervals, group)
        with_tail = _median_of_peers(squares, intervals, group) if has_any(self._tail) else without_tail
        return np.fmax(without_tail, 0.0) + doubt, np.fmax(with_tail, 0.0) + doubt

    def _unexplained(self, compared: Comparison, variance: Floats, tolerated: Floats, is_new: Bools) -> Floats:
        """float64[TESTS, H, N], the lag beyond the `tolerated` one that older hardware or the past does not explain."""
        habit = self._habit.mean()
        doubt = NOISE_DEVIATIONS * np.sqrt(variance / (self._habit.weight + WEIGHT_MIN))
        self.was_alike |= habit + doubt <= HABIT_MAX
        hardware_lag = clipped(habit, 0.0, HABIT_MAX) + tolerated
        usual_lag = np.maximum(habit + np.hypot(doubt, tolerated), hardware_lag)  # two margins for chance
        beyond_usual = np.where(self.was_alike | is_new, np.inf, self._lag - usual_lag)
        behind_own_past = compared.past_lag + PAST_BENEFIT - tolerated
        return by_test(
            against_peers=self._lag - hardware_lag, against_own_past=np.minimum(beyond_usual, behind_own_past)
        )

    def _limit_by_outliers(self, nats: Floats, timed: Floats, trust: Floats, group: Indices) -> Floats:
        """Limit the evidence of an interval by how rarely the peers have such a slow one."""
        intervals = sum_of_others(self._scatter.weight * trust, group)
        outliers = sums_of_peers(self._outliers * trust, group) if has_any(self._outliers) else 0.0
        likelihood_ratio = FAULTY_SHARE * (intervals + 1.0) / (outliers + WEIGHT_MIN)
        surprise = np.log(np.maximum(likelihood_ratio, 1.0))
        lowest = -np.maximum(surprise, REQUEST_NATS_MAX)
        highest = np.minimum(surprise, REQUEST_NATS_MAX * timed)
        return np.asarray(clipped(nats, lowest, highest))


def _median_of_peers(total: Floats, weight: Floats, group: Indices) -> Floats:
    """float64[N], the upper median of the peers' means; NaN without any."""
    _, upper = middle_of_others(total / (weight + TINY), weight > WEIGHT_MIN, group)
    return upper
