"""Turns a balancer's coarse sums of durations into mean durations, and counts the seconds in which a server was slow.

HAProxy's sum rises in steps of 512 ms. So a server's answers are held back until their sum exceeds that rounding error.
This takes seconds for a quick server, and one reading for a slow one. A single step may be rounding, so it is averaged
with the quick answers before it. If the next reading has a step too, the first one counts in full after all.

A second is slow if its mean exceeds a multiple of the service's baseline. Each server has an exponentially weighted
mean and variance of its *level*, the logarithm of its mean duration. Updates are clipped, so that a fault moves them
only slowly. The baseline is their median over the service.

Slow seconds prove no fault, but they show whether an action has helped. The long-term baseline of a whole service is in
`metrics/fleet/usual/`.
"""

from typing import NamedTuple

import numpy as np

from metrics.fleet.detector.references import PAST_S
from metrics.fleet.detector.server_state import FadingMean, PerServerArrays
from metrics.fleet.statistics import TINY, group_quantile
from metrics.fleet.usual.service import SLOWER_TIMES
from metrics.observation import Bools, Count, Floats, Indices, PerNode
from metrics.small_arrays import clipped, has_any

LEARN_S = 60.0  # how long a service must have been counted before a second can be slow
LATEST_S = 10.0  # time constant of a server's latest response time, in seconds with answers
RESOLUTION_MS = 5.0  # counters have whole milliseconds, and a difference of a few of them may be rounding
NOISE_DEVIATIONS = 1.5  # allowance for noise, in standard deviations of the level or in rounding errors
WORTH_MAX = 12.0  # cap of a mean's effective sample size, since one long request can dominate it
STEADY_S = 20.0  # balance of slow seconds from which a server is steadily slow; no single client causes so many
QUICK_SECOND_S = 10.0  # slow seconds that each quick second takes off that balance


def alike_up_to_ms(usual_ms: PerNode, times: PerNode = SLOWER_TIMES, tolerated_ms: PerNode = 0.0) -> Floats:
    """The longest duration that is not slow: `times` the usual one, or that plus the tolerance if this is more."""
    margin_ms = np.maximum(tolerated_ms, RESOLUTION_MS)
    by_ratio_ms = times * usual_ms
    by_margin_ms = usual_ms + margin_ms
    limit_ms = np.maximum(by_ratio_ms, by_margin_ms)
    return np.asarray(limit_ms)


class Means(NamedTuple):
    """The answers that are released by a reading, float64[N] each; 0 for a server whose answers are held back."""

    worth: Floats  # effective sample size: so many answers without rounding would give as accurate a mean
    level: Floats  # the logarithm of their mean duration in ms
    as_peer: Floats  # weight in the peers' mean; lower for a steadily slow server, which yields a mean more often
    counts_twice: Bools  # whether the previous reading was as slow, but was taken for rounding


class SlowSeconds(PerServerArrays):
    """Tells the slow readings from the quick ones, although each sum of durations may be too high by `error_ms`."""

    def __init__(self, error_ms: float) -> None:
        self._error_ms = error_ms
        self._surplus_ms = np.zeros(0)

    def add(self, answered: Floats, took_ms: Floats, limit_ms: Floats) -> Floats:
        """Return float64[2, N]: 1 if this reading was slow, and 1 if it was either slow or quick."""
        # A rounding error is made up for by the next readings, so a server gets credit for its quick seconds.
        surplus_ms = took_ms - limit_ms * answered
        balance_ms = self._surplus_ms + surplus_ms
        is_slow = (answered > 0.0) & (balance_ms > 0.0) & (surplus_ms > 0.0)
        is_quick = (answered > 0.0) & (balance_ms <= 0.0)
        self._surplus_ms = np.fmin(np.fmax(balance_ms, -self._error_ms), self._error_ms / 4.0)
        return np.array([is_slow, is_slow | is_quick], np.float64)

    def begin_again(self, servers: Bools) -> None:
        """Drop the credit of these servers."""
        self._surplus_ms[servers] = -self._error_ms / 2.0


class Durations(PerServerArrays):
    """The durations of N servers; every attribute has an entry for each.

    Args:
        took_error_ms: by how much the source's sums of durations may be too high, over any time.

    Attributes:
        peers_ms: the duration of a typical server of the service in its last minutes; NaN while that is unknown.
        limit_ms: the mean above which a second is slow; NaN likewise.
        allowed_ms: a duration that is no problem in the service now, whatever those minutes were; else 0.
        seconds: float64[2, N], as `SlowSeconds.add` returns them for the latest reading.
    """

    def __init__(self, took_error_ms: float) -> None:
        self._error_ms = took_error_ms
        self.peers_ms, self.limit_ms, self.allowed_ms = np.zeros((3, 0))
        self._steady_s, self._counted_s = np.zeros((2, 0))
        self._slow_seconds = SlowSeconds(took_error_ms)
        self._steps = np.zeros(0)  # the latest readings in a row whose sum was mostly a step of rounding
        self.seconds = np.zeros((2, 0))
        self._had_step = np.zeros(0, np.bool_)
        self._held = np.zeros((3, 0))  # answers, the sum of their durations, and the seconds with answers
        self._latest = np.zeros((3, 0))  # the same in the latest reading
        self._levels = FadingMean()  # of the latest seconds
        self._past = np.zeros((3, 0))  # the mean of a server's levels, their variance, and the seconds behind both

    @property
    def latest_ms(self) -> Floats:
        """The geometric mean of each server's latest means, in which a long request counts little; NaN without any."""
        return np.where(self._levels.weight > 0.0, np.exp(self._levels.mean()), np.nan)

    @property
    def is_steadily_slow(self) -> Bools:
        """Whether nearly all of a server's latest seconds were slow; a long request spoils only one."""
        return self._steady_s >= STEADY_S

    def add(
        self,
        counts: Floats,
        length_s: float,
        service_of: Indices,
        tolerated_ms: PerNode,
        usual: Floats,
        error_free: Floats,
    ) -> Means:
        """Take in a reading with the rows of `Count`.

        `usual` is the part of the answers that have a usual status, and `error_free` the part without an error.
        Quick errors must not become the usual duration, even if all servers give them.
        """
        answered = counts[Count.ANSWERED]
        took_ms = counts[Count.TOOK_MS]
        self._counted_s += length_s
        answers, sum_ms, seconds = self._release(np.array([answered, took_ms, length_s * (answered > 0.0)]))
        is_due = answers > 0.0
        level = np.log(np.where(is_due, sum_ms / np.maximum(answers, TINY), 1.0))
        learned = np.minimum(usual, error_free)
        self._learn(level - np.log(learned), seconds * learned, service_of, tolerated_ms)
        self._levels.fade(np.exp(seconds / -LATEST_S))
        self._levels.add(level * seconds, seconds)
        self.seconds = self._slow_seconds.add(answered, took_ms, self.limit_ms)
        slow, measured = self.seconds
        change_s = length_s * (slow - QUICK_SECOND_S * (measured - slow))
        self._steady_s = clipped(self._steady_s + change_s, 0.0, 2 * STEADY_S)
        as_peer = 1.0 / clipped(self._steady_s, 1.0, 5.0)
        noise = (self._error_ms / 2.0 / (sum_ms + 1.0)) ** 2 + 1.0 / WORTH_MAX
        return Means(answers / (1.0 + answers * noise), level, as_peer, self._steps > 1.0)

    def hurry(self, servers: Bools) -> None:
        """Let a single step of rounding release the next answers of these servers."""
        self._had_step = self._had_step | servers

    def begin_again(self, servers: Bools) -> None:
        """Drop the latest durations of these servers, and keep their past."""
        if not has_any(servers):
            return
        self._held[:, servers] = self._steady_s[servers] = self._steps[servers] = 0.0
        self._slow_seconds.begin_again(servers)
        self._levels.forget(servers)

    def _release(self, reading: Floats) -> Floats:
        """Hold back a reading, which has the rows of `_held`, and return the answers that are due."""
        answered, took_ms, _ = reading
        has_step = (took_ms > self._error_ms) & (self._error_ms > 2.0 * self.peers_ms * answered)
        # Rounding may explain one step, but not the next one as well. The quick answers before these say nothing now.
        is_confirmed = has_step & (self._steps > 0.0) & (self._held[0] > 0.0)
        self._held = np.where(is_confirmed, self._latest, self._held) + reading
        self._steps = (self._steps + 1.0) * has_step
        self._latest = reading
        errors = np.where(self._had_step | is_confirmed, 1.0, np.where(has_step, 2.0, NOISE_DEVIATIONS))
        is_due = (self._held[0] > 0.0) & (self._held[1] > errors * self._error_ms)
        self._had_step = np.where(is_due, took_ms > self._error_ms, self._had_step)
        released = self._held * is_due
        self._held = np.where(is_due, 0.0, self._held)
        return np.asarray(released)

    def _learn(self, level: Floats, seconds: Floats, service_of: Indices, tolerated_ms: PerNode) -> None:
        """Update each server's mean and variance of the level with a clipped step, then `peers_ms` and `limit_ms`."""
        mean, variance, known_s = self._past
        step_max = np.where(known_s > 0.0, np.log(SLOWER_TIMES) + NOISE_DEVIATIONS * np.sqrt(variance), np.inf)
        step = clipped(level - mean, -step_max, step_max)
        part = seconds / (known_s + seconds + TINY)
        # Once the usual level is known, only the quicker means show the spread, as the slower ones may be a fault.
        spread = np.where(known_s > 0.0, 2.0 * np.minimum(step, 0.0) ** 2, 0.0)
        rise_max = np.where(known_s > LEARN_S, np.log(SLOWER_TIMES), np.inf)
        step = np.minimum(step, rise_max)
        self._past += [
            part * step,
            part * (spread - variance),
            seconds,
        ]
        self._past[2] = np.minimum(self._past[2], PAST_S)
        past = np.where(known_s > 0.0, self._past[:2], np.nan)
        mean, variance = (group_quantile(moment, service_of, 0.5)[service_of] for moment in past)
        self.peers_ms = np.exp(mean)
        times = np.maximum(np.exp(NOISE_DEVIATIONS * np.sqrt(variance)), SLOWER_TIMES)
        has_learned = np.bincount(service_of, self._counted_s >= LEARN_S)[service_of] > 0.0
        limit_ms = alike_up_to_ms(np.maximum(self.peers_ms, self.allowed_ms), times, tolerated_ms)
        self.limit_ms = np.where(has_learned, limit_ms, np.nan)
