"""Counters find a server that has become slower and stays so, as scrapes and tables do."""

import numpy as np
import pytest

from metrics.fleet.activity import ActivityEvidence
from metrics.fleet.detector.detector import Detector
from metrics.fleet.detector.interval import NO_ROUTE, ROWS, Interval, Sum, Symptom
from metrics.fleet.detector.scores import AGAINST_OWN_PAST, AGAINST_PEERS
from metrics.fleet.evidence import compare_counts
from metrics.fleet.excused_signals import excused_signals
from metrics.observation import Activity, Count

NAMES = ("s0", "s1", "s2", "s3")
GROUP = np.zeros(len(NAMES), np.int32)


def first_verdict_s(usual_ms, *periods):
    """The second from which the first server is bad; None if it never is.

    Each period has its seconds, and the multiples of the usual duration that this server and its peers take.
    """
    evidence, chance, at_s = ActivityEvidence(took_error_ms=0.0), np.random.default_rng(1), 0
    for seconds, own, peers in periods:
        for _ in range(seconds):
            at_s += 1
            counts = np.zeros((len(Count), len(NAMES)), np.float32)
            counts[[Count.STARTED, Count.ENDED, Count.ANSWERED]] = 20.0 * (own is not None), 20.0, 20.0, 20.0
            times = np.array([own or 0.0, peers, peers, peers])
            counts[Count.TOOK_MS] = 20.0 * usual_ms * times * chance.lognormal(0.0, 0.03, len(NAMES))
            evidence.add(Activity(at_s, 1.0, NAMES, counts), GROUP)
            evidence.note_starts(evidence.evidence_s, warm_up_s=180.0)
            if at_s % 5 == 0 and is_bad(evidence):
                return at_s
    return None


def is_bad(evidence):
    signals = evidence.signals()
    results = (
        compare_counts(own, GROUP.astype(np.intp), GROUP == 0, evidence.evidence_s, bad_min=5) for own in signals
    )
    return any(result.excess[0] > 1.0 for result in results) and "s0" not in excused_signals(evidence.differences())


@pytest.mark.parametrize(("times", "from_s", "until_s"), [(5.0, 0, 5), (1.9, 5, 40), (1.65, 185, 270)])
def test_a_smaller_difference_must_last_longer_at_every_scale(times, from_s, until_s):
    """A service of 30 ms and one of 300 ms get the same verdict at the same time."""
    quick_s, slow_s = (first_verdict_s(usual_ms, (90, 1, 1), (until_s, times, 1)) for usual_ms in (30.0, 300.0))
    assert quick_s == slow_s
    assert from_s < quick_s - 90 <= until_s


@pytest.mark.parametrize(
    "periods",
    [
        pytest.param([(90, 1, 1), (180, 1.55, 1), (30, 1, 1)], id="a short excursion"),
        pytest.param([(400, 1.65, 1)], id="it has always been slower"),
        pytest.param([(90, 1, 1), (400, 1, 0.6)], id="its peers have become quicker"),
        pytest.param([(90, 1, 1), (20, None, 1), (300, 1.65, 1)], id="it has been restarted"),
    ],
)
def test_slight_slowness_with_an_explanation_is_no_fault(periods):
    """The same difference is a fault in a server that has become slower, and stays so."""
    assert first_verdict_s(100.0, *periods) is None


def test_noisy_peers_do_not_hold_back_the_proof_of_a_gradual_change():
    """Once a server that used to be like its peers is proven slower, it is also proven to have changed."""
    services = 30
    group = np.arange(services, dtype=np.intp).repeat(4)
    servers = np.arange(len(group))
    detector = Detector([Symptom.SLOW])
    detector.resize(len(group))
    chance = np.random.default_rng(1)
    proven_s = np.full((2, services), np.inf)
    for second in range(-200, 300):
        sums = np.zeros((ROWS, len(group)))
        sums[Sum.REQUESTS] = 8.0
        sums[Sum.TIMED] = 4.0 * (chance.random(len(group)) < 0.3)
        levels = chance.normal(4.0, 0.8, len(group)) + (servers % 4 == 0) * max(second, 0) / 150.0
        sums[Sum.LOG_DURATION] = sums[Sum.TIMED] * levels
        detector.add(Interval(1.0, group, servers, np.full(len(group), NO_ROUTE), sums, sums))
        proven_s[detector.scores.is_proven.any(axis=1)[:, ::4] & np.isinf(proven_s)] = second
    assert np.mean(proven_s[AGAINST_OWN_PAST] - proven_s[AGAINST_PEERS]) < 5.0
