"""Finds a fault as soon as enough requests speak for it, by Page's sequential test (CUSUM) on each reading.

The windows of `evidence.py` have fixed lengths, so a new fault is diluted by the healthy seconds before it. Here each
server has a score, the log-likelihood ratio of "it has the fault" against "it is as its peers have been for ten
minutes". A bad request raises the score and a good one lowers it; at 0 the test begins again. A fault is proven if

- the score exceeds what chance reaches once in `CHANCE_EVERY_S` of a healthy server, by Wald's inequality,
- the peers had clearly fewer bad requests in the same time, so that a fault of all servers proves nothing,
- it has lasted for longer than a pause does, and the latest reading still shows it.

The error rate assumes that readings are independent. Real ones are not, which is what the last condition is for.

A score that chance reaches once in `SIGN_EVERY_S` is an early sign, however briefly it has lasted.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from metrics.fleet.model import accumulated, bad_nats, good_nats, limit_nats, nats_between
from metrics.fleet.positions import rearranged
from metrics.fleet.statistics import group_sizes, sum_of_others
from metrics.observation import Bools, ComparedCounts, Counted, Floats, Indices, PerNode, ProvenFaults

CHANCE_EVERY_S = 1000 * 3600.0
SIGN_EVERY_S = 10 * 3600.0
SIGN_BAD_MIN = 3.0  # bad requests of an early sign
SIGN_PEERS_MAX = 0.25  # part of the server's share of bad requests that its peers may have in the same time
SOON_S = 0.75  # until the next reading brings the proof anyway
MEMORY_S = 600.0  # time constant of the usual share of bad requests
SAME_TIME_NATS = 5.0  # evidence against the peers in the same time, in addition to the logarithm of their number
PAIR, PAIR_COUNTS = 2.0, 1.5  # two bad requests in one reading count as 1.5, because they may have one cause
PEERS_FAIL_NATS = 5.0  # further evidence if the peers fail too, as the tests of all servers then try again and again
PEERS_FAIL_SHARE, PEERS_BY_CHANCE = 0.005, 2.0  # peers fail if they exceed this share by so many bad requests
OWN_BY_CHANCE = 2.0  # earlier bad requests of a server that do not make them usual for it
STALE_S = 60.0  # without a bad request, after which a test begins again
SCORE_MAX = 30.0  # so that a test ends soon after its fault
GAP_MAX_S = 1.0  # without a request, for which a fault is taken to go on
USUAL_MAX = 0.5  # a share of bad requests that is usual proves nothing


class Hypothesis(NamedTuple):
    """The fault that a test looks for."""

    added_share: float  # of the requests that would otherwise be good, which it makes bad
    lasts_s: float  # for how long all requests must have been bad, in sum
    worse_by: float  # by how much the server's share of bad requests must exceed its peers'
    readings_min: int = 1  # with a bad request
    once_a_reading: bool = False  # whether a burst of bad requests counts as one, because they may have one cause
    by_seconds: bool = False  # whether whole readings are counted instead of requests


class SequentialTest:
    """Tests all servers for one kind of fault.

    Attributes:
        faults: the result of the latest reading; None if no fault is proven.
        may_be_proven_soon: bool[N], servers with a fault that will be proven if it lasts a little longer.
        has_sign: bool[N], servers with an early sign of the fault in the latest reading.
    """

    def __init__(self, hypothesis: Hypothesis) -> None:
        self._hypothesis = hypothesis
        self._attempt = _Attempt()
        self._usual = _UsualShare()
        self._last_bad_s = np.zeros(0)  # the end of each server's latest reading with a bad request
        self._last_request_s = np.zeros(0)  # and with any request
        self.faults: ProvenFaults | None = None
        self.may_be_proven_soon = self.has_sign = np.zeros(0, np.bool_)

    def rearrange(self, positions: Indices) -> None:
        """Reorder the servers by their previous positions; -1 is a new server."""
        self._attempt.rearrange(positions)
        self._usual.rearrange(positions)
        self._last_bad_s = rearranged(self._last_bad_s, positions)
        self._last_request_s = rearranged(self._last_request_s, positions)

    def forget(self, servers: Bools) -> None:
        """Leave the past of these servers out of the usual share, since they were found to be bad; bool[N]."""
        self._usual.forget(servers)

    def begin_again(self, servers: Bools) -> None:
        """Drop the evidence against these servers, since it has another explanation; bool[N]."""
        self._attempt.score[servers] = 0.0

    def drop_before(self, since_s: Floats) -> None:
        """Drop the evidence that began before each server's time, float64[N]; its bad requests do not become usual."""
        if (is_too_old := (self._attempt.began_s < since_s) & (self._attempt.score > 0.0)).any():
            self.begin_again(is_too_old)
            self.forget(is_too_old)

    def add(
        self,
        at_s: float,
        length_s: float,
        bad: Floats,
        total: Floats,
        group: NDArray[np.int32],
        *,
        still_bad: Bools | np.bool_ = np.False_,
        usual_min: PerNode = 0.0,
    ) -> None:
        """Take in a reading that ends at `at_s`: bad and all requests, float64[N] each. Equal groups are peers.

        The servers `still_bad` show their fault without a new request. That keeps their evidence, and adds none.
        `usual_min` is the share of bad requests that chance explains, even if there have been fewer so far.
        """
        hypothesis, attempt = self._hypothesis, self._attempt
        attempt.reset((attempt.score <= 0.0) | (at_s - self._last_bad_s > STALE_S))
        is_bad, is_first = bad > 0.0, attempt.readings == 0.0
        attempt.bad_requests += bad
        if hypothesis.by_seconds:
            bad, total = is_bad.astype(np.float64), (total > 0.0).astype(np.float64)
        reading = _Reading(at_s, length_s, bad, total, group, is_first)

        usual = np.clip(self._usual.share(attempt.counts, group), usual_min, USUAL_MAX)
        nats_of_bad = bad_nats(hypothesis.added_share, usual)
        attempt.score = accumulated(attempt.score, self._gain(reading, nats_of_bad), SCORE_MAX)
        attempt.began_s[is_first] = at_s - length_s
        attempt.lasted_s += self._bad_time_s(reading)
        attempt.readings += is_bad
        attempt.count(reading)
        self._usual.add(reading)
        self._last_bad_s[is_bad | still_bad], self._last_request_s[total > 0.0] = at_s, at_s

        required = self._required_score(at_s, usual, nats_of_bad)
        self.faults = self._proven(reading, (is_bad | still_bad) & (usual < USUAL_MAX), required)
        goes_on = (at_s - self._last_bad_s < GAP_MAX_S) & ((bad == total) | is_first)
        is_near = (attempt.lasted_s < hypothesis.lasts_s) & (attempt.lasted_s + SOON_S >= hypothesis.lasts_s)
        self.may_be_proven_soon = goes_on & (2.0 * attempt.score > required) & is_near
        self.has_sign = is_bad & (attempt.score > required - math.log(CHANCE_EVERY_S / SIGN_EVERY_S))
        if self.has_sign.any():
            own_bad, own_total, peers_bad, peers_total = attempt.counts
            is_alone = peers_bad * own_total < SIGN_PEERS_MAX * own_bad * peers_total
            self.has_sign &= is_alone & (attempt.bad_requests >= SIGN_BAD_MIN) & (usual < USUAL_MAX)

    def _gain(self, reading: _Reading, nats_of_bad: Floats) -> Floats:
        """float64[N], by how much a reading raises each score, if a bad request is worth `nats_of_bad`."""
        of_good = (reading.total - reading.bad) * good_nats(self._hypothesis.added_share)
        if not self._hypothesis.once_a_reading:
            return reading.bad * nats_of_bad + of_good
        of_bad = np.where(reading.bad > PAIR, 1.0, np.minimum(reading.bad, PAIR_COUNTS)) * nats_of_bad
        return np.where(reading.is_first, of_bad, of_bad + of_good)  # the fault begins with its first bad request

    def _bad_time_s(self, reading: _Reading) -> Floats:
        """float64[N], for how long all requests of each server were bad in a reading."""
        bad, total, group = reading.bad, reading.total, reading.group
        # A fault begins somewhere within its first reading, which few requests show only roughly.
        mean_total = np.bincount(group, total)[group] / group_sizes(group)
        first_s = reading.length_s * bad / (np.maximum(total, mean_total) + 1.0)
        further_s = np.minimum(reading.at_s - self._last_request_s, GAP_MAX_S) * bad / np.maximum(total, 1.0)
        return np.where(reading.is_first, first_s, further_s)

    def _required_score(self, at_s: float, usual: Floats, nats_of_bad: Floats) -> Floats:
        """float64[N], the score that a healthy server reaches once in `CHANCE_EVERY_S`."""
        # The first bad request only starts a test. That happens `usual` times as often as a request comes.
        rate = self._attempt.counts.total / np.maximum(at_s - self._attempt.began_s, GAP_MAX_S)
        required = limit_nats(1.0 + CHANCE_EVERY_S * usual * rate, nats_of_bad)
        if self._hypothesis.once_a_reading:  # rare, large steps overshoot the limit, which Wald's bound ignores
            required -= np.log1p(nats_of_bad)
        return required

    def _proven(self, reading: _Reading, bad_now: Bools, required: Floats) -> ProvenFaults | None:
        """The faults of the servers `bad_now` that have lasted, and have the `required` score; None without any."""
        hypothesis, attempt, group = self._hypothesis, self._attempt, reading.group
        has_lasted = (attempt.lasted_s >= hypothesis.lasts_s) & (attempt.readings >= hypothesis.readings_min)
        accused = bad_now & has_lasted & (attempt.score > required) & (attempt.counts.peers_total > 0.0)
        if not accused.any():
            return None
        counts = ComparedCounts(*(values[accused] for values in attempt.counts))
        share, peers_share = counts.bad / counts.total, counts.peers_bad / counts.peers_total
        peers_fail = counts.peers_bad > PEERS_FAIL_SHARE * counts.peers_total + PEERS_BY_CHANCE
        nats_min = SAME_TIME_NATS + PEERS_FAIL_NATS * (peers_fail & (not hypothesis.by_seconds))
        limits = (
            attempt.score[accused] / required[accused],
            nats_between(*counts) / limit_nats(group_sizes(group)[accused], nats_min),
            (share - peers_share) / hypothesis.worse_by,
        )

        def of_all_servers(of_accused: Floats) -> Floats:
            values = np.zeros(len(group))
            values[accused] = of_accused
            return values

        return ProvenFaults(
            excess=of_all_servers(np.minimum.reduce(limits)),
            bad=attempt.bad_requests * accused,
            share=of_all_servers(share),
            peers_share=of_all_servers(peers_share),
            age_s=(reading.at_s - attempt.began_s) * accused,
            counts=ComparedCounts(*map(of_all_servers, counts)),
            counted=Counted.TIME if hypothesis.by_seconds else Counted.REQUESTS,
        )


def clearest(first: ProvenFaults | None, second: ProvenFaults | None) -> ProvenFaults | None:
    """For each server, the result with the larger excess, of two tests that count alike; None if neither has one."""
    if first is None or second is None:
        return first or second
    is_first = first.excess >= second.excess

    def chosen(of_first: Floats, of_second: Floats) -> Floats:
        return np.where(is_first, of_first, of_second)

    return ProvenFaults(
        excess=chosen(first.excess, second.excess),
        bad=chosen(first.bad, second.bad),
        share=chosen(first.share, second.share),
        peers_share=chosen(first.peers_share, second.peers_share),
        age_s=chosen(first.age_s, second.age_s),
        counts=first.counts and second.counts and ComparedCounts(*map(chosen, first.counts, second.counts)),
        counted=first.counted,
    )


class _Reading(NamedTuple):
    """One reading as a test counts it, in requests or in seconds."""

    at_s: float  # its end
    length_s: float
    bad: Floats
    total: Floats
    group: NDArray[np.int32]
    is_first: Bools  # the servers that have had no bad reading in their current attempt


class _Attempt:
    """The current attempt to prove a fault of each server, which ends when its score falls to 0; float64[N] each."""

    def __init__(self) -> None:
        self.score: Floats = np.zeros(0)
        self.counts = ComparedCounts(*np.zeros((len(ComparedCounts._fields), 0)))
        self.bad_requests: Floats = np.zeros(0)  # also where `counts` are of seconds
        self.readings: Floats = np.zeros(0)  # with a bad request
        self.lasted_s: Floats = np.zeros(0)  # for how long all requests were bad, in sum
        self.began_s: Floats = np.zeros(0)

    def reset(self, servers: Bools) -> None:
        """Begin a new attempt for these servers; its first reading sets `began_s`."""
        for values in (self.score, *self.counts, self.bad_requests, self.readings, self.lasted_s):
            values[servers] = 0.0

    def count(self, reading: _Reading) -> None:
        """Add the counts of a reading, of each server and of its peers."""
        bad, total, peers_bad, peers_total = self.counts
        bad += reading.bad
        total += reading.total
        peers_bad += sum_of_others(reading.bad, reading.group)
        peers_total += sum_of_others(reading.total, reading.group)

    def rearrange(self, positions: Indices) -> None:
        """Reorder the servers by their previous positions; -1 is a new server."""
        self.counts = ComparedCounts(*(rearranged(values, positions) for values in self.counts))
        self.score, self.bad_requests, self.readings, self.lasted_s, self.began_s = (
            rearranged(values, positions)
            for values in (self.score, self.bad_requests, self.readings, self.lasted_s, self.began_s)
        )


class _UsualShare:
    """Fading sums of each server's bad and total counts, over the last `MEMORY_S`."""

    def __init__(self) -> None:
        self._bad: Floats = np.zeros(0)
        self._total: Floats = np.zeros(0)

    def add(self, reading: _Reading) -> None:
        """Take in a reading."""
        fading = math.exp(-reading.length_s / MEMORY_S)
        self._bad, self._total = self._bad * fading + reading.bad, self._total * fading + reading.total

    def share(self, attempt: ComparedCounts, group: NDArray[np.int32]) -> Floats:
        """float64[N], the peers' usual share of bad requests, or the server's own before the attempt if higher."""
        of_peers = (sum_of_others(self._bad, group) + 1.0) / (sum_of_others(self._total, group) + 2.0)
        own = (self._bad - attempt.bad - OWN_BY_CHANCE) / np.maximum(self._total - attempt.total, 1.0)
        return np.maximum(own, of_peers)

    def forget(self, servers: Bools) -> None:
        """Drop the past of these servers."""
        self._bad[servers] = self._total[servers] = 0.0

    def rearrange(self, positions: Indices) -> None:
        """Reorder the servers by their previous positions; -1 is a new server."""
        self._bad, self._total = rearranged(self._bad, positions), rearranged(self._total, positions)
