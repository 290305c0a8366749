"""Finds the servers that stay slower than their peers, from the mean duration of their requests in each interval.

A scrape of a histogram and a balancer's counters both give such a mean, so one test serves them. It has no unit of
time: a server's *lag* is the logarithm of its mean divided by the median of its peers' means in the same interval, so
what all servers share cancels out. Two sums follow each server, and neither falls below 0:

- The *loss* adds up the lag beyond `TOLERATED`, times its seconds. So a small difference must last longer than a large
  one.
- The *score* is Page's sequential test (CUSUM) on the rank of the lag among the peers' latest ones, as for single
  requests in `requests/batch.py`. It assumes no distribution, so a service with wildly varying means needs more
  intervals than a steady one.

A server is slower once both have passed their limits. The result depends only on its own group. The same test with
the lower limits `TO_REPORT` finds a difference that an operator should see, long before it is worth a drain.

A server that was drained for this is on *trial* when it returns. It keeps its loss and needs a lower score, until
enough intervals have shown that its fault is over.
"""

import math
from dataclasses import replace
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from metrics.fleet.model import INTERVAL_NATS, NATS_MIN, TRIAL_NATS, accumulated, independence, rank_nats
from metrics.fleet.positions import rearranged
from metrics.fleet.statistics import TINY, middle_of_others, sum_of_others
from metrics.observation import Bools, Counted, Floats, Indices, PerNode, ProvenFaults, RequestCounts, SlowerServers
from metrics.time_text import duration

INTERVAL_MIN_S = 10.0  # shorter readings are combined, so that quiet servers have peers in the same interval
TOLERATED = 1.4  # multiple of the peers' mean that is never a fault; older machines and nightly jobs reach it
RANKED_TIMES = 1.1  # a mean is divided by this before it is ranked, since healthy servers differ too
POWERS = (2.5, 8.0, 40.0)  # with a fault, a lag is like the largest of so many healthy ones
OVER = 0.75  # part of its limit below which a sum ends a proven fault; a new one then needs a whole proof
LAG_MAX = math.log(12.0)  # one very long request proves no more than this
INTERVALS = 32  # latest ones, in which the peers' lags are observed
WEIGHT_MIN = 0.5  # of an interval, however much it depends on the previous one
LATEST_PART = 0.25  # weight of an interval in the means that are reported


class Limits(NamedTuple):
    """What makes a server slower."""

    tolerated: float  # multiple of the peers' mean that adds no loss
    loss_s: float
    nats: float  # of the score
    surplus: float  # multiple of its limit at which a sum stops, so that a verdict ends soon after its fault


# This loss takes a minute at five times the peers' mean, 4 min at twice, and 20 min at 1.5 times.
TO_DRAIN = Limits(TOLERATED, loss_s=80.0, nats=INTERVAL_NATS, surplus=1.25)
TO_REPORT = Limits(1.25, loss_s=10.0, nats=NATS_MIN, surplus=2.0)


class MeanDurations:
    """Tests a number of servers, interval by interval.

    Attributes:
        age_s: float64[N], for how long each server's loss has been above 0.
        on_trial: bool[N], the servers that were drained as slower, and have not been seen to recover.
    """

    def __init__(self, servers: int = 0, limits: Limits = TO_DRAIN) -> None:
        self._limits = limits
        self._lags = np.full((INTERVALS, servers), np.nan, np.float32)  # the newest last
        self._scores = np.zeros((len(POWERS), servers))
        self._loss_s, self.age_s, self._own, self._peers = np.zeros((4, servers))
        self._lag_now, self._lag_before = np.zeros((2, servers))  # the last two that are known
        self._is_proven, self.on_trial = np.zeros((2, servers), np.bool_)

    def rearrange(self, positions: Indices) -> None:
        """Reorder the servers by their previous positions; -1 is a new server."""
        self._lags = rearranged(self._lags, positions, np.nan)
        self._scores = rearranged(self._scores, positions)
        self._is_proven, self.on_trial = rearranged(self._is_proven, positions), rearranged(self.on_trial, positions)
        self._loss_s, self.age_s, self._own, self._peers, self._lag_now, self._lag_before = (
            rearranged(values, positions)
            for values in (self._loss_s, self.age_s, self._own, self._peers, self._lag_now, self._lag_before)
        )

    def begin_again(self, servers: Bools | Indices) -> None:
        """Drop the evidence against these servers."""
        self._scores[:, servers] = self._loss_s[servers] = self.age_s[servers] = 0.0
        self._is_proven[servers] = self.on_trial[servers] = False

    def pause(self, servers: Bools) -> None:
        """Note that these servers are drained, bool[N]. Those that were slower get a trial, and the others no past."""
        gets_trial = servers & self._is_proven
        self.begin_again(servers)
        self._loss_s[gets_trial] = self._limits.loss_s
        self._is_proven[gets_trial] = self.on_trial[gets_trial] = True

    def add(self, length_s: float, means: Floats, group: Indices, rounding: PerNode = 0.0) -> None:
        """Take in an interval.

        Args:
            length_s: its length.
            means: float64[N] in any unit; NaN for a server without requests, or one that is no peer at present.
            group: intp[N], servers with equal numbers are peers.
            rounding: by how much two equal means may differ, in their unit.
        """
        limits = self._limits
        own = np.log(np.where(np.isfinite(means) & (means > 0.0), means, np.nan))
        # Of two in the middle the larger one counts, so that a peer that fails quickly makes no server look slow.
        _, peers = middle_of_others(own, ~np.isnan(own), group)
        lag = np.clip(own - peers, -LAG_MAX, LAG_MAX)
        is_known, is_first = ~np.isnan(lag), self.age_s == 0.0
        # Servers that are already slow are no measure for a second one.
        measure = np.where(self._loss_s < limits.loss_s, lag, np.nan)
        self._lags = np.vstack([self._lags[1:], measure], dtype=np.float32)

        least = np.clip(np.log(np.maximum(means - rounding, TINY)) - peers, -LAG_MAX, LAG_MAX)
        # A long request now and then must not keep a proof alive, so after a proof the smaller of two lags counts.
        counted_lag = np.where(self._is_proven & ~self.on_trial, np.minimum(least, self._lag_now), least)
        lost_s = np.where(is_known, counted_lag - math.log(limits.tolerated), 0.0) * length_s
        self._loss_s = accumulated(self._loss_s, lost_s, limits.surplus * limits.loss_s)
        self.age_s += length_s
        self.begin_again(self._loss_s == 0.0)
        np.copyto(self._lag_before, self._lag_now, where=is_known)
        np.copyto(self._lag_now, least, where=is_known)

        if (tested := np.flatnonzero(is_known & (self._loss_s > 0.0))).size:
            part = np.where(is_first[tested], 1.0, LATEST_PART)
            self._own[tested] += part * (own[tested] - self._own[tested])
            self._peers[tested] += part * (peers[tested] - self._peers[tested])
            gains = _gains(self._lags, group, tested, least[tested])
            self._scores[:, tested] = accumulated(self._scores[:, tested], gains, limits.surplus * limits.nats)
        progress = self._progress()
        self._is_proven |= progress > 1.0
        remaining = np.where(self.on_trial, self._loss_s / limits.loss_s, progress)
        self.begin_again(self._is_proven & (remaining < OVER))

    def result(self) -> SlowerServers:
        """The verdicts after the latest interval; one of a server's last two intervals must still show its fault."""
        excess = self._progress()
        is_slower = (excess > 1.0) & (np.maximum(self._lag_now, self._lag_before) > math.log(self._limits.tolerated))
        return SlowerServers(excess * is_slower, self.age_s.copy(), np.exp(self._own), np.exp(self._peers))

    def descriptions(self, unit_ms: float = 1.0, tolerated_ms: PerNode = 0.0) -> dict[int, str]:
        """The figures of each server from its proof until its recovery, by index; without tolerated differences."""
        own_ms, peers_ms = np.exp(self._own) * unit_ms, np.exp(self._peers) * unit_ms
        result = SlowerServers(self._progress(), self.age_s, own_ms, peers_ms)
        is_slower = self._is_proven & (own_ms > np.maximum(RANKED_TIMES * peers_ms, peers_ms + tolerated_ms))
        return {server: _description(result, server) for server in np.flatnonzero(is_slower).tolist()}

    def _progress(self) -> Floats:
        """float64[N], the smaller of each server's two sums, as a part of its limit."""
        limit = np.where(self.on_trial, TRIAL_NATS, self._limits.nats)
        return np.asarray(np.minimum(self._scores.max(axis=0) / limit, self._loss_s / self._limits.loss_s))


def with_slower_servers(counts: RequestCounts, result: SlowerServers, is_at_fault: Bools) -> RequestCounts:
    """A signal of slowness with the faults of some servers; `result` has means in ms.

    They get the form of other sequential tests: all requests since the start of a fault count as slow. A signal that
    counts periods lacks those of a quiet server, so there each interval counts in any case.
    """
    counts_time = counts.counted is Counted.TIME
    rate = np.fmax(counts.of[-1] / counts.windows_s[-1], counts_time / INTERVAL_MIN_S)
    requests = rate * result.age_s * is_at_fault
    share = np.nan_to_num(counts.bad[-1]) / np.fmax(counts.of[-1], 1.0)
    peers_share = np.full_like(share, np.nan)
    proven = ProvenFaults(result.excess * is_at_fault, requests, share, peers_share, result.age_s * is_at_fault)
    descriptions = {server: _description(result, server) for server in np.flatnonzero(is_at_fault).tolist()}
    proven = proven._replace(counted=counts.counted, needs_windows=not counts_time)
    return replace(counts, proven=proven, descriptions=descriptions)


def _description(result: SlowerServers, server: int) -> str:
    own, peers = (f"{ms:,.0f}" if ms >= 10.0 else f"{ms:.2g}" for ms in (result.own[server], result.peers[server]))  # noqa: PLR2004
    return f"response time {own} ms, peers {peers} ms, for {duration(float(result.age_s[server]))}"


def _gains(recent: NDArray[np.float32], group: Indices, tested: Indices, lag: Floats) -> Floats:
    """float64[len(POWERS), n], the log-likelihood ratios of the `lag` of the `tested` servers, among their peers'."""
    involved = np.flatnonzero(np.isin(group, group[tested]))
    lags, group, tested = recent[:, involved].astype(np.float64), group[involved], involved.searchsorted(tested)
    ranked, span = lag - math.log(RANKED_TIMES), 4.0 * LAG_MAX
    ordered, middle = np.sort(lags + span * group, axis=None), span * group[tested]  # group after group
    shorter = ordered.searchsorted(middle + ranked) - ordered.searchsorted(middle - span / 2.0)
    shorter -= np.count_nonzero(lags[:, tested] + middle < middle + ranked, axis=0)
    count = sum_of_others(np.count_nonzero(~np.isnan(lags), axis=0).astype(np.float64), group)[tested]
    nats = rank_nats(shorter / (count + 1.0), (shorter + 1.0) / (count + 1.0), np.array(POWERS)[:, None])
    return np.asarray(nats * _independence(lags, group)[tested])


def _independence(lags: Floats, group: Indices) -> Floats:
    """float64[N], how much an interval is worth as evidence, by the peers' lags."""
    count = np.count_nonzero(~np.isnan(lags), axis=0)
    deviations = lags - np.nansum(lags, axis=0) / np.maximum(count, 1)
    steps = np.diff(deviations, axis=0) ** 2
    spread = deviations[1:] ** 2 + deviations[:-1] ** 2  # what `steps` is on average without dependence
    near, far = (sum_of_others(np.nansum(values, axis=0), group) + TINY for values in (steps, spread))
    return independence(near, far, WEIGHT_MIN)
