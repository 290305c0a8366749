"""Decides how much slowness the start of a server explains, in the same way for every source.

The rules are heuristics on the server's *age*, the time since its start:

1. During its warm-up, any slowness is excused.
2. For `TREND_S` more, it may be as slow as a cold cache makes it. That time shows whether it is getting quicker.
3. Until `SETTLE_S`, it may be slow while it is getting quicker, or as far as a peer was slow at the same age.

A server that is started again before it has become any quicker gets no new warm-up: its age goes on. A start explains
nothing if the peers were started at the same time. A *lag* is the logarithm of a ratio of durations. "Getting quicker"
compares the mean lags of two consecutive periods.
"""

import math

import numpy as np

from metrics.fleet.detector.hypotheses import SLOW_TIMES
from metrics.fleet.detector.server_state import FadingMean, PerServerArrays
from metrics.fleet.statistics import TINY, group_quantile
from metrics.observation import Bools, Floats, Indices, PerNode
from metrics.small_arrays import has_all, has_any, indices_of

WARM_UP_S = 180.0  # the length of a warm-up that is neither configured nor known from earlier starts
TREND_S = 180.0  # the length of the two periods that are compared
SETTLE_S = 900.0  # the age from which a start explains no slowness
IMPROVING_LAG_SHARE = 0.8  # a server is getting quicker if at most this part of its extra time remains
WARM_LAG_SHARE = 0.5  # it has warmed up if at most this part remains
YOUNGER_UPTIME_SHARE = 0.75  # a server is younger than the oldest with less than this share of its uptime
LATER_S = 60.0  # it is also younger if it was started more than this time later
AGE_STEP_S = 30.0  # the width of the age bins, and the time constant of the present lag
JITTER_S = 2.0  # how much a reported uptime may vary without a start

_STEPS = round(SETTLE_S / AGE_STEP_S)
_SLOW_LAG = math.log(SLOW_TIMES)


def is_younger(up_s: Floats, group: Indices, is_active: Bools) -> Bools:
    """bool[N], the servers that were started clearly later than the oldest active one of their group."""
    oldest_s = group_quantile(np.where(is_active, up_s, np.nan), group, 1.0)[group]
    return up_s < np.maximum(YOUNGER_UPTIME_SHARE * oldest_s, oldest_s - LATER_S)


class WarmUps(PerServerArrays):
    """Follows the slowness of N servers since their starts.

    Attributes:
        is_warming_up: bool[N], the servers for which any slowness is excused.
        may_be_cold: bool[N], the servers that are young enough for their start to explain any slowness.
        spent_s: float64[N], the time for which each server had already been slow before its latest start.
    """

    def __init__(self) -> None:
        self.is_warming_up = np.zeros(0, np.bool_)
        self.may_be_cold = np.zeros(0, np.bool_)
        self.spent_s = np.zeros(0)
        self._up_s = np.zeros(0)
        self._warm_up_s = np.zeros(0)
        self._is_younger = np.zeros(0, np.bool_)
        self._elapsed_s = np.zeros(0)  # since `note_uptimes`
        self._behind_peers = _LagsByAge()
        self._behind_past = _LagsByAge()  # this one also falls while the peers warm up at the same pace

    def add(self, seconds: float, timed: Floats, lag: Floats, past_lag: Floats) -> None:
        """Take in the mean lags of so many requests: behind the peers, and behind the past."""
        self._elapsed_s += seconds
        self._behind_peers.add(seconds, timed, lag)
        self._behind_past.add(seconds, timed, past_lag)

    def note_uptimes(self, up_s: Floats, warm_up_s: PerNode, is_active: Bools, group: Indices) -> None:
        """Note the time since each server's start; it is negative before a start that is still to come."""
        up_s = np.where(up_s >= 0.0, up_s, np.inf)
        for server in indices_of(up_s < self._up_s + self._elapsed_s - JITTER_S).tolist():
            self._note_start(server, lived_s=self._up_s[server] + self._elapsed_s[server] - up_s[server])
        self._up_s = up_s
        self._elapsed_s[:] = 0.0
        self._warm_up_s[:] = warm_up_s

        settle_s = np.maximum(self._warm_up_s, SETTLE_S)
        self._is_younger = up_s < settle_s
        if has_any(self._is_younger):
            self._is_younger &= is_younger(up_s, group, is_active)
        age_s = up_s + self.spent_s
        self.may_be_cold = is_active & self._is_younger & (up_s > 0.0) & (age_s < settle_s) & (self._warm_up_s > 0.0)
        self.is_warming_up = self.may_be_cold & (age_s < self._warm_up_s)
        self._behind_peers.file_by_age(self.may_be_cold, age_s)
        self._behind_past.file_by_age(self.may_be_cold, age_s)
        # A server that was taken out after its warm-up may be repaired, so its next start is a new one.
        if not has_all(is_active):
            self._behind_peers.present.forget(~is_active & (age_s >= self._warm_up_s))

    def remaining_s(self, warm_up_s: PerNode) -> PerNode:
        """Return the warm-up that each server gets after its latest start."""
        return np.maximum(warm_up_s - self.spent_s, 0.0) if has_any(self.spent_s) else warm_up_s

    def explains_slowness(self, server: int, group: Indices, *, is_like_cold_cache: bool) -> bool:
        """Whether the start of a server that `may_be_cold` explains its slowness, apart from its warm-up."""
        age_s = float(self._up_s[server] + self.spent_s[server])
        if is_like_cold_cache and age_s < self._warm_up_s[server] + TREND_S:
            return True
        step = min(int(age_s / AGE_STEP_S), _STEPS - 1)
        return (
            self._behind_peers.is_falling(server, step, in_doubt=is_like_cold_cache)
            or self._behind_past.is_falling(server, step, in_doubt=is_like_cold_cache)
            or self._behind_peers.had_same_lag(server, step, peers=group == group[server])
        )

    def _note_start(self, server: int, lived_s: float) -> None:
        """Begin a new warm-up, unless the server's previous one was cut short and had not made it quicker."""
        was_cut_short = self._is_younger[server] and lived_s < self._warm_up_s[server] + TREND_S
        if was_cut_short and self._behind_peers.has_stayed_slow(server):
            self.spent_s[server] += lived_s
        else:
            self.spent_s[server] = 0.0
            self._behind_peers.begin_again(server)
            self._behind_past.begin_again(server)


class _LagsByAge(PerServerArrays):
    """One kind of lag of each server: at present, and at each step of its age."""

    def __init__(self) -> None:
        self.present = FadingMean()
        self._unfiled = FadingMean()  # the requests of which the age is not known yet
        self._timed = np.zeros((_STEPS, 0))
        self._total = np.zeros((_STEPS, 0))

    def add(self, seconds: float, timed: Floats, lag: Floats) -> None:
        self.present.fade(math.exp(-seconds / AGE_STEP_S))
        self.present.add(lag * timed, timed)
        self._unfiled.add(lag * timed, timed)

    def file_by_age(self, is_young: Bools, age_s: Floats) -> None:
        """Move the lags since the last call into each young server's current age bin."""
        if has_any(is_young):
            servers = indices_of(is_young & (age_s < SETTLE_S))
            steps = (age_s[servers] / AGE_STEP_S).astype(np.intp)
            self._timed[steps, servers] += self._unfiled.weight[servers]
            self._total[steps, servers] += self._unfiled.total[servers]
        self._unfiled.total.fill(0.0)
        self._unfiled.weight.fill(0.0)

    def begin_again(self, server: int) -> None:
        for part in (self, self.present, self._unfiled):
            part.forget(np.array([server]))

    def has_stayed_slow(self, server: int) -> bool:
        """Whether a server is slow, and not much quicker than in the first minute after its start."""
        first_lag, _ = self._mean(server, 0, 2)
        lag = self.present.mean()[server]
        return bool(self.present.weight[server] >= 1.0 and lag > max(_SLOW_LAG, _reduced(first_lag, WARM_LAG_SHARE)))

    def is_falling(self, server: int, step: int, *, in_doubt: bool) -> bool:
        """Whether a server is getting quicker; the answer is `in_doubt` if it has too few requests to tell."""
        end = step + 1
        length = min(round(TREND_S / AGE_STEP_S), end // 2)
        earlier, earlier_timed = self._mean(server, end - 2 * length, end - length)
        later, later_timed = self._mean(server, end - length, end)
        if min(earlier_timed, later_timed) < 1.0:
            return in_doubt
        later = max(later, self.present.mean()[server] - _SLOW_LAG)  # a fault may have just begun
        gain = _reduced(earlier, IMPROVING_LAG_SHARE) - later
        by_chance = math.sqrt(1.0 / earlier_timed + 1.0 / later_timed)  # two deviations with a typical spread
        if length * AGE_STEP_S < TREND_S and earlier - later > by_chance:
            return True  # shorter periods cannot show the whole gain yet
        return in_doubt if abs(gain) < by_chance else bool(gain > 0.0)

    def had_same_lag(self, server: int, step: int, peers: Bools) -> bool:
        """Whether one of the peers was about as slow at this age as the server is now, and has warmed up since."""
        steps = slice(max(step - 2, 0), step + 1)  # the present lag is of about the same time
        lags = self._total[steps].sum(axis=0) / (self._timed[steps].sum(axis=0) + TINY)
        present = self.present.mean()
        has_warmed_up = (lags > _SLOW_LAG) & (self.present.weight >= 1.0) & (present < _reduced(lags, WARM_LAG_SHARE))
        return bool((peers & has_warmed_up & (present[server] <= lags + _SLOW_LAG)).any())

    def _mean(self, server: int, first: int, end: int) -> tuple[float, float]:
        """Return a server's mean lag in these steps of its age, and the number of its requests."""
        timed = float(self._timed[first:end, server].sum())
        return float(self._total[first:end, server].sum()) / (timed + TINY), timed


def _reduced(lag: PerNode, part: float) -> Floats:
    """Return the lag at which only this part of the extra time remains."""
    return np.asarray(np.log1p(part * np.expm1(lag)))
