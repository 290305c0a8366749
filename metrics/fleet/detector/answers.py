"""Computes the evidence that a server gives too many bad answers, or too few answers at all.

`BadAnswers` uses a binomial log-likelihood ratio: the share of bad requests that a healthy server may have, against a
fault that also spoils the part `size` of the other requests. `MissingAnswers` uses a Poisson log-likelihood ratio: the
expected rate of answers, against a rate that is lower by the part `size`.

The ratios are in nats (natural logarithms), for H hypotheses and N servers. `scores.py` adds them up over time. A
server's *past* is an exponentially weighted sum of its earlier intervals.
"""

import numpy as np

from metrics.fleet.detector.hypotheses import Hypotheses
from metrics.fleet.detector.interval import BY_SYMPTOM, Interval, Sum, Symptom
from metrics.fleet.detector.references import PRESENT_REQUESTS, Comparison
from metrics.fleet.detector.scores import REQUEST_NATS_MAX, TESTS, by_test
from metrics.fleet.detector.server_state import PerServerArrays, sums_of_peers
from metrics.fleet.statistics import TINY, sum_of_others
from metrics.observation import Bools, Floats, Indices
from metrics.small_arrays import has_all, has_any

INDEPENDENT_PER_S = 16.0  # the most requests a second that count as evidence, since a burst may have one cause
ALIKE_SHARE = 0.05  # the most that a server's share of bad requests may exceed its peers' and count as alike
ANSWERS_SHARE_MIN = 0.9  # the part of its usual answers that a server may get without a fault

_IS_REJECTION = np.array([symptom.is_rejection for symptom in Symptom])
_MAY_BE_USUAL = np.array([[symptom.is_rejection or symptom.is_slowness] for symptom in Symptom])


class BadAnswers(PerServerArrays):
    """Tests the share of requests with a symptom.

    Attributes:
        was_alike: bool[len(Symptom), N], whether a server's share with each symptom has ever been close to its peers'.
    """

    def __init__(self) -> None:
        self.was_alike = np.zeros((len(Symptom), 0), np.bool_)
        self._surplus = np.zeros((len(Symptom), 0))  # the bad requests of its past beyond the peers' share
        self._requests = np.zeros(0)

    def evidence(self, hypotheses: Hypotheses, compared: Comparison, seconds: float, is_new: Bools) -> Floats:
        """float64[TESTS, H, N], in nats: against the peers alone, and against these and the server's own past."""
        surplus = np.maximum(self._surplus, 0.0)
        # Its usual share of bad requests above the peers', plus one Poisson standard deviation. Without a past it is 1.
        habit = (surplus + np.sqrt(surplus) + 0.5) / (self._requests + 0.5)
        self.was_alike |= (habit <= ALIKE_SHARE) & (self._requests >= PRESENT_REQUESTS)
        requests_per_cause = np.maximum(compared.requests / (INDEPENDENT_PER_S * seconds), 1.0)
        bad = compared.bad.take(hypotheses.symptom, axis=0)
        nats_of_good = (compared.requests - bad) * np.log1p(-hypotheses.size)
        nats = by_test(against_peers=nats_of_good, against_own_past=nats_of_good)
        if not has_any(bad):
            return nats / requests_per_cause

        peers_share = compared.peers_share + compared.share_doubt
        has_habit = _MAY_BE_USUAL & ~self.was_alike & ~is_new
        usual_share = by_test(against_peers=peers_share, against_own_past=peers_share + habit * has_habit)
        rows, servers = (bad != 0.0).nonzero()  # usually only a few
        usual_share = usual_share[:, hypotheses.symptom[rows], servers]
        healthy_share = np.minimum(hypotheses.times.take(rows) * usual_share + hypotheses.more.take(rows), 1.0)
        nats_per_bad = np.minimum(np.log1p(hypotheses.size.take(rows) * (1.0 / healthy_share - 1.0)), REQUEST_NATS_MAX)
        nats[:, rows, servers] += bad[rows, servers] * nats_per_bad
        nats /= requests_per_cause
        return nats

    def learn(self, compared: Comparison, learning: Floats, retention: Floats) -> None:
        """Add the part `learning` of an interval to each server's past, of which the part `retention` stays."""
        self._surplus = self._surplus * retention + (compared.bad - compared.peers_share * compared.requests) * learning
        self._requests = self._requests * retention + compared.requests * learning


class MissingAnswers(PerServerArrays):
    """Tests whether a server gives fewer answers without a symptom than expected. A hung server gives none."""

    def __init__(self) -> None:
        self._answers = np.zeros((len(Symptom), 0))  # of its past, without those with each symptom
        self._offered_s = np.zeros(0)  # the time of that past, times the server's weight
        self._missing = np.zeros((TESTS, len(Symptom), 0))  # the answers that were expected since its latest request

    def evidence_max(
        self, hypotheses: Hypotheses, interval: Interval, totals: Floats, trust: Floats, is_new: Bools
    ) -> Floats:
        """float64[TESTS, H, N], the most nats that these counts allow; for a silence, all of its evidence.

        A server rightly rejects what a client sends in addition. So where clients are unknown, a rejection only counts
        in place of another answer.
        """
        is_silence = hypotheses.symptom == Symptom.SILENT
        is_tested = is_silence | (_IS_REJECTION[hypotheses.symptom] & (not interval.knows_clients))
        limits = np.full((TESTS, len(is_tested), len(trust)), np.inf)
        if not is_tested.any():
            return limits
        symptom = hypotheses.symptom[is_tested]
        size = hypotheses.size[is_tested]
        answers = totals[Sum.REQUESTS] - totals[symptom]
        expected = self._expected_answers(symptom, answers, interval, trust, is_new) + self._missing[:, symptom]
        self._missing[:, symptom] = expected * (_IS_REJECTION[symptom, None] & (totals[Sum.REQUESTS] == 0.0))

        silences = is_silence[is_tested]
        waiting = expected[:, silences] + REQUEST_NATS_MAX * totals[Symptom.SILENT]
        expected[:, silences] = np.minimum(waiting, interval.silence_max) * interval.is_overdue
        limits[:, is_tested] = size * expected + answers * np.log1p(-size)
        return limits

    def skip(self, interval: Interval, totals: Floats) -> bool:
        """Pass over an interval if no server lacks answers in it, and return whether that is so."""
        if has_any(interval.is_overdue):
            return False
        if interval.knows_clients:
            return True
        if not has_all(totals[Sum.REQUESTS]):
            return False
        self._missing.fill(0.0)
        return True

    def _expected_answers(
        self, symptom: Indices, answers: Floats, interval: Interval, trust: Floats, is_new: Bools
    ) -> Floats:
        """float64[TESTS, len(symptom), N], the answers without each symptom that a healthy server would have given."""
        group = interval.group
        past = self._answers[symptom]
        peers_offered_s = sum_of_others(self._offered_s * trust, group)
        peers_rate = sums_of_peers(past * trust, group) / (peers_offered_s + TINY)
        # A server that had more requests than its peers may have had a client of its own.
        rate = np.minimum(past / (self._offered_s + TINY), peers_rate)

        # If the peers answer less than usual, the whole service has less traffic.
        offered_s = interval.weights * interval.seconds
        peers_now = sums_of_peers(answers * trust, group)
        peers_usual = sums_of_peers(rate * offered_s * trust, group)
        traffic_s = ANSWERS_SHARE_MIN * offered_s * np.minimum(peers_now, peers_usual) / (peers_usual + TINY)

        # A server that has hardly ever given other answers differs from its peers, although it has not changed.
        lacks_past = _IS_REJECTION[symptom, None] & (past < ALIKE_SHARE * self._answers[Symptom.SILENT] + 1.0)
        rates = by_test(
            against_peers=np.where(lacks_past, peers_rate, rate),
            against_own_past=np.where(lacks_past & is_new, peers_rate, rate),
        )
        return np.asarray(traffic_s * rates)

    def learn(self, interval: Interval, totals: Floats, learning: Floats, retention: Floats) -> None:
        """Add the part `learning` of an interval to each server's past, of which the part `retention` stays."""
        self._answers = self._answers * retention + (totals[Sum.REQUESTS] - totals[BY_SYMPTOM]) * learning
        self._offered_s = self._offered_s * retention + interval.weights * interval.seconds * learning
