"""Finds the servers whose answers have changed their size, as by an error page with status 200.

Counters only have the sum of the sizes, which one download outweighs. So the logarithm of the mean size of a few
answers is one sample, and a single sample has a limited effect. A server is unusual if its latest samples differ from
its own past and from its peers', while most of its peers have not changed. That is no proof of a fault: another release
may send other pages. So it is only reported.
"""

import math

import numpy as np
from numpy.typing import NDArray

from metrics.fleet.statistics import group_quantile, sum_of_others
from metrics.observation import Bools, Floats, columns_of

ANSWERS_MIN = 4.0  # in a sample
RECENT_SAMPLES, PAST_SAMPLES = 12.0, 600.0  # over which the means fade
PAST_MIN = 30.0  # samples, from which on the past of a server is known
TIMES = 2.0  # by which sizes may always differ
DEVIATIONS = 5.0  # by which they may differ by chance
SAMPLE_TIMES_MAX = 20.0  # by which a single sample counts as different from the past
DOWNLOAD_TIMES_MAX = 4.0  # by which it counts as larger, unless the server's answers are known to have grown
CHANGING_TIMES = 1.5  # by which the recent size differs from the past if a change may have begun
ANSWERS_TIMES_MAX = 2.5  # more answers in a sample include more of the rare large ones, so that it is not comparable


class AnswerSizes:
    """Follows the sizes of the answers of all servers."""

    def __init__(self) -> None:
        self._servers: tuple[str, ...] = ()
        self._pending = np.zeros((2, 0))  # bytes and answers that are too few for a sample
        self._recent = np.zeros((2, 0))  # means of the logarithms of the samples' size, and of their number of answers
        self._past = np.zeros((2, 0))  # the same for a longer time; it stands still while a server is unusual
        self._spread = np.zeros((2, 0))  # the number of samples in the past, and the variance of their logarithms
        self._is_unusual = np.zeros(0, np.bool_)

    def add(self, servers: tuple[str, ...], sent_bytes: Floats, answers: Floats) -> None:
        """Take in the answers since the last call, float64[N] each; NaN where they are unknown."""
        if servers != self._servers:
            self._pending, self._recent, self._past, self._spread = (
                np.nan_to_num(columns_of(own, self._servers, servers))
                for own in (self._pending, self._recent, self._past, self._spread)
            )
            self._servers, self._is_unusual = servers, np.zeros(len(servers), np.bool_)
        self._pending += np.where(np.isfinite(sent_bytes + answers), [sent_bytes, answers], 0.0)
        at = np.flatnonzero(self._pending[1] >= ANSWERS_MIN)
        (sent, count), past, (samples, variance) = self._pending[:, at], self._past[:, at], self._spread[:, at]
        self._pending[:, at] = 0.0
        learns = ~self._is_unusual[at]
        smaller_max = np.where(samples >= RECENT_SAMPLES, math.log(SAMPLE_TIMES_MAX), np.inf)
        has_grown = ~learns & (self._recent[0, at] > past[0])
        larger_max = np.where(has_grown | (samples < RECENT_SAMPLES), smaller_max, math.log(DOWNLOAD_TIMES_MAX))
        change = np.clip(np.log([np.maximum(sent / count, 1.0), count]) - past, -smaller_max, larger_max)
        self._recent[:, at] += (past + change - self._recent[:, at]) / np.minimum(samples + 1.0, RECENT_SAMPLES)
        # A short past would take up a change before that is certain.
        may_change = (samples >= PAST_MIN) & (np.abs(self._recent[0, at] - past[0]) > math.log(CHANGING_TIMES))
        weight = learns / np.where(may_change, PAST_SAMPLES, np.minimum(samples + 1.0, PAST_SAMPLES))
        self._past[:, at] += weight * change
        self._spread[:, at] = samples + learns, (1.0 - weight) * (variance + weight * change[0] ** 2)

    def unusual(self, service_of: NDArray[np.int32], is_compared: Bools) -> dict[str, tuple[float, float]]:
        """The unusual servers among the compared ones, each with its typical size and its peers', bytes."""
        (samples, variance), size = self._spread, self._recent[0]
        change, answers_change = np.abs(self._recent - self._past)
        is_known = is_compared & (samples >= PAST_MIN)
        was_unusual, self._is_unusual = self._is_unusual, is_known & (change > math.log(TIMES))
        if not self._is_unusual.any():
            return {}
        usual_change, usual_variance = (
            group_quantile(np.where(is_known, own, np.nan), service_of, 0.5)[service_of] for own in (change, variance)
        )
        chance = DEVIATIONS * np.sqrt(usual_variance / (2.0 * RECENT_SAMPLES - 1.0))
        limit = np.maximum(math.log(TIMES), np.where(was_unusual, 0.0, chance))  # so that a report does not flap
        is_peer = is_known & ~self._is_unusual
        peers = sum_of_others(is_peer.astype(np.float64), service_of)
        peers_size = sum_of_others(size * is_peer, service_of) / np.where(peers > 0.0, peers, np.nan)
        self._is_unusual &= (change - usual_change > limit) & (np.abs(size - peers_size) > limit)
        self._is_unusual &= np.abs(size - peers_size) > np.abs(self._past[0] - peers_size)  # or it recovers
        self._is_unusual &= was_unusual | (answers_change < math.log(ANSWERS_TIMES_MAX))
        at = np.flatnonzero(self._is_unusual).tolist()
        return {self._servers[server]: (math.exp(size[server]), math.exp(peers_size[server])) for server in at}
