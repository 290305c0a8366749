"""Adds up the evidence for each hypothesis against each server, by the CUSUM test (Page 1954).

The evidence of an interval is a log-likelihood ratio in *nats* (natural logarithms). A *score* is the running sum of
these ratios, kept between 0 and `SCORE_MAX`. An *attempt* is a run of the score above 0. A healthy server reaches x
nats in at most one of eˣ attempts, if its intervals are independent. Real ones are not, so a fault is only *proven* if
it also lasts for a minimum time.
"""

from typing import NamedTuple

import numpy as np

from metrics.fleet.detector.hypotheses import Hypotheses
from metrics.fleet.detector.server_state import PerServerArrays
from metrics.fleet.model import accumulated
from metrics.observation import Bools, Floats
from metrics.small_arrays import clipped, has_any

# Each hypothesis has two tests. These are their indices on the first axis of the scores and of the evidence.
AGAINST_PEERS = 0  # the server is worse than its peers
AGAINST_OWN_PAST = 1  # it is worse than its peers, and also worse than it used to be
TESTS = 2

SCORE_MAX = 16.0  # caps a score, so that it falls soon after its fault has ended
PROOF_NATS = 14.0  # the score that proves a fault: at most one false alarm in 1.2 million attempts
SHOWING_NATS = 11.0  # the score above which a proven fault is acted on; one good interval does not end that
SUSPECT_NATS = 7.0  # the score from which a server may be reported, and counts half as a peer
SIGN_NATS = 6.0  # the score from which a fault is possible; a proven fault ends when its score falls to it
REQUEST_NATS_MAX = 3.1  # the most evidence from one request, so that a proof takes five


def by_test(*, against_peers: Floats, against_own_past: Floats) -> Floats:
    """Stack the values of the two tests on a new first axis."""
    return np.array([against_peers, against_own_past])


class Evidence(NamedTuple):
    """What one interval says about H hypotheses and N servers. The arrays are [H, N], unless they say otherwise.

    Attributes:
        seconds: the length of the interval.
        nats: float64[TESTS, H, N], positive where the interval speaks for a fault.
        requests, peers_requests: float64[N], the requests of each server and of its peers.
        bad: the server's requests with the symptom.
        explained: the bad requests that it would have had with its peers' share.
        backlog_s: how long an attempt that begins now must last, since the server may be working off a backlog.
        busy_period_s: how long any attempt must last, since a queue may have built up by chance.
        counts_twice: whether the interval before is now known to have had the same evidence.
    """

    seconds: float
    nats: Floats
    requests: Floats
    peers_requests: Floats
    bad: Floats
    explained: Floats
    backlog_s: Floats
    busy_period_s: Floats
    counts_twice: Bools


class Scores(PerServerArrays):
    """The current attempts; every array is [TESTS, H, N]. Where a score is 0, the sums have no meaning.

    Attributes:
        nats: the scores.
        age_s: the length of each attempt.
        shown_s: the part of that time in which the intervals spoke for the fault.
        needed_s: what `shown_s` must reach, besides the time that the hypothesis asks for.
        requests, bad, explained, peers_requests: the sums of these fields of `Evidence` over each attempt.
        is_proven: True from the proof of a fault until it is over.
    """

    def __init__(self, hypotheses: Hypotheses) -> None:
        self._hypotheses = hypotheses
        shape = (TESTS, len(hypotheses.symptom), 0)
        self.nats = np.zeros(shape)
        self.age_s = np.zeros(shape)
        self.shown_s = np.zeros(shape)
        self.needed_s = np.zeros(shape)
        self.requests = np.zeros(shape)
        self.bad = np.zeros(shape)
        self.explained = np.zeros(shape)
        self.peers_requests = np.zeros(shape)
        self.is_proven = np.zeros(shape, np.bool_)
        self._idle_s = np.zeros(shape)  # the time without evidence, which counts like the next interval with some

    def add(self, evidence: Evidence) -> Bools:
        """Take in an interval, and return the attempts that are now strong and long enough for a proof."""
        goes_on = self.nats > 0.0
        rises = evidence.nats > 0.0
        step_max = PROOF_NATS / (self._hypotheses.intervals_min - 0.5)  # a proof takes `intervals_min` steps
        steps = clipped(evidence.nats, -step_max, step_max)
        self.nats = accumulated(self.nats, steps, SCORE_MAX)

        retention = goes_on.astype(np.float64)
        _carry_on(self.requests, retention, evidence.requests)
        _carry_on(self.bad, retention, evidence.bad)
        _carry_on(self.explained, retention, evidence.explained)
        _carry_on(self.peers_requests, retention, evidence.peers_requests)
        _carry_on(self.age_s, retention, evidence.seconds)
        _carry_on(self._idle_s, retention, evidence.seconds)
        _carry_on(self.shown_s, retention, self._idle_s * rises)
        self._idle_s *= evidence.nats == 0.0
        np.copyto(self.needed_s, evidence.backlog_s, where=~goes_on)
        np.maximum(self.needed_s, evidence.busy_period_s, out=self.needed_s)

        if has_any(evidence.counts_twice):
            self._count_twice(evidence.counts_twice & rises, steps, evidence.seconds)
        if has_any(is_over := self.is_proven & (self.nats <= SIGN_NATS)):
            self._end(is_over, evidence.nats)
        is_due: Bools = rises & (self.nats >= PROOF_NATS) & ~self.is_proven
        if has_any(is_due):
            is_due &= self.shown_s >= np.maximum(self._hypotheses.lasts_s, self.needed_s)
        return is_due

    def _count_twice(self, attempts: Bools, steps: Floats, seconds: float) -> None:
        """Give these attempts at least two intervals like the latest one."""
        np.maximum(self.nats, 2.0 * steps, out=self.nats, where=attempts)
        np.maximum(self.age_s, 2.0 * seconds, out=self.age_s, where=attempts)
        np.maximum(self.shown_s, 2.0 * seconds, out=self.shown_s, where=attempts)

    def _end(self, is_over: Bools, evidence: Floats) -> None:
        """End these faults, and lower the scores of smaller ones, since those tests are slow to see the end."""
        self.is_proven &= ~is_over
        is_same = self._hypotheses.symptom[:, None] == self._hypotheses.symptom
        np.minimum(self.nats, SUSPECT_NATS, out=self.nats, where=(is_same @ is_over) & (evidence < 0.0))


def _carry_on(sums: Floats, retention: Floats, added: Floats | float) -> None:
    """Add to the sums with `retention` 1, and restart the others. New arrays would be slow for thousands of servers."""
    sums *= retention
    sums += added
