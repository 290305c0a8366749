"""Gives a balancer's counts to the detector, and adds its verdicts to the signals.

This is an adapter. It sorts the counts of each reading into *symptoms*, such as errors, refused connections and late
requests. The detector (`metrics/fleet/detector/`) runs sequential tests on them (CUSUM), and a fault is *proven* once
a test passes its threshold. Scores are log-likelihood ratios in nats.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from metrics.copies import changed
from metrics.fleet.counted.durations import Means
from metrics.fleet.counted.open_requests import OpenRequests
from metrics.fleet.detector.detector import Detector
from metrics.fleet.detector.interval import NO_ROUTE, ROWS, Interval, Sum, Symptom
from metrics.fleet.detector.proofs import Proof, proven_faults
from metrics.fleet.detector.scores import AGAINST_PEERS
from metrics.fleet.detector.signals import ERRORS, SLOW, UNPROVEN_MAX, signal_of
from metrics.fleet.difference import Difference
from metrics.fleet.statistics import sum_of_others, without_lone_servers
from metrics.observation import Bools, Count, Floats, Indices, PerNode, RequestCounts
from metrics.small_arrays import clipped, has_any, indices_of

USUAL_ANSWERS_SHARE_MIN = 0.5  # share of usual statuses that a peer needs for its durations to be a reference
# Late requests only count where the peers stall in fewer than one of 400 seconds, and so have workers to spare.
STALL_NATS = 6.0

_UNSEEN = (Symptom.NOT_FOUND, Symptom.DENIED, Symptom.LIMITED)  # counters have all 4xx together


class Timing(NamedTuple):
    """The durations of a reading.

    Attributes:
        means: the answers that it releases.
        usual: float64[N], the part of each server's answers whose status its best peer gives as often.
        tolerated_ms: by how much each server may take longer than its peers.
        are_most_slow: whether most servers of each one's service are slow, as with a slow database.
    """

    means: Means
    usual: Floats
    tolerated_ms: PerNode
    are_most_slow: Bools


class CounterJudge:
    """The evidence in the counts of N servers.

    Attributes:
        detector: runs the sequential tests.
        group: intp[N], equal for peers.
    """

    def __init__(self) -> None:
        self.detector = Detector(symptom for symptom in Symptom if symptom not in _UNSEEN)
        self.group: Indices = np.zeros(0, np.intp)
        self._symptoms = [Symptom(symptom) for symptom in self.detector.hypotheses.symptom]
        self._signals = np.array([signal_of(symptom) for symptom in self._symptoms])
        self._is_late = self.detector.hypotheses.symptom == Symptom.LATE

    def follow(self, positions: Indices, group_of: Indices, service_of: Indices) -> None:
        """Follow servers that came, went or moved. One that is alone in its group joins the largest of its service."""
        self.group = without_lone_servers(group_of, service_of)
        self.detector.regroup(positions, self.group, service_of)

    def add(self, length_s: float, counts: Floats, waiting: OpenRequests, timing: Timing, weights: Floats) -> None:
        """Take in a reading with the rows of `Count`. A server whose weight is 0 is out of service."""
        good = np.maximum(counts[Count.ENDED] - counts[Count.ERRORS], 0.0)
        answered_errors = clipped(counts[Count.ANSWERED] - good, 0.0, counts[Count.ERRORS])
        # The requests that time out at a silent server were counted when they became late.
        failed = (counts[Count.ERRORS] - answered_errors) * ~waiting.is_silent
        # Retries hide whether a request has failed or was refused. A server that restarts gives no answers.
        answers = (good + answered_errors > 0.0) & (counts[Count.NOT_CONNECTED] == 0.0)
        sums = np.zeros((ROWS, len(good)))
        sums[Symptom.ERRORS] = answered_errors + failed * answers
        sums[Symptom.REFUSED] = failed * ~answers
        sums[Symptom.REDIRECTS] = np.minimum(counts[Count.REDIRECTED], good)
        sums[Symptom.REJECTED] = np.minimum(counts[Count.REJECTED], good)
        sums[Symptom.GIVEN_UP] = (waiting.given_up + waiting.became_overdue) * ~waiting.is_silent
        serves = weights > 0.0
        surprise = waiting.surprise(self.group, serves & ~self.detector.is_proven.any(axis=0))
        sums[Symptom.LATE] = waiting.became_late * (surprise > STALL_NATS)
        sums[Symptom.SILENT] = waiting.became_late * waiting.is_silent
        sums[Sum.REQUESTS] = good + answered_errors + failed + np.maximum(sums[Symptom.GIVEN_UP], waiting.became_late)

        # The durations of errors and rejections are unknown. To favour the judged server, they count as instant at
        # its peers, and as average at the server itself.
        worth, level, as_peer, counts_twice = timing.means
        usual = timing.usual
        evidence = sums.copy()
        sums[Sum.TIMED] = worth * as_peer * usual
        sums[Sum.LOG_DURATION] = sums[Sum.TIMED] * (level - np.log(usual))
        has_peers = sum_of_others(np.where(usual > USUAL_ANSWERS_SHARE_MIN, serves, 0.0), self.group) > 0.0
        evidence[Sum.TIMED] = worth * usual * has_peers
        evidence[Sum.LOG_DURATION] = evidence[Sum.TIMED] * level
        # A new fault has begun within its first reading, after half of the good answers on average.
        if has_any(has_errors := sums[Symptom.ERRORS] > 0.0):
            had_errors = self.detector.scores.nats[AGAINST_PEERS, self._signals == ERRORS].any(axis=0)
            evidence[Sum.REQUESTS] -= (has_errors & ~had_errors) * good / 2.0
        stopped = indices_of((waiting.stopped_s > 0.0) & serves & (surprise > STALL_NATS))
        self.detector.add(
            Interval(
                seconds=length_s,
                group=self.group,
                server=np.arange(len(good)),
                route=np.full(len(good), NO_ROUTE),
                sums=sums * serves,
                blamable=evidence * serves,
                may_stall=False,
                learned_share=np.where(timing.are_most_slow, 0.0, 1.0),
                unit_s=0.001,
                tolerated=timing.tolerated_ms,
                weights=weights,
                is_overdue=waiting.is_silent,
                silence_max=surprise,
                counts_twice=counts_twice,
                stops=[(server, waiting.stopped_s[server]) for server in stopped.tolist()],
            )
        )

    def drop_before(self, valid_s: Floats) -> None:
        """Reset the scores of each server that has evidence older than its `valid_s` seconds."""
        scores = self.detector.scores
        if self.detector.has_attempts:
            self.detector.acquit((scores.age_s * (scores.nats > 0.0)).max(axis=(0, 1)) > valid_s)

    def faults(self, signal: str) -> dict[int, Symptom]:
        """The servers that show a fault by the signal with this name, each with the symptom that counts."""
        return {server: self._symptoms[row] for server, row in self._showing(signal).items()}

    def judged(self, counts: RequestCounts, has_requests: Bools, on_probation: Bools) -> RequestCounts:
        """Return the signal with its scores capped, so that only proven faults of servers with requests count.

        A server `on_probation` must show that it is healthy, which takes more than a lack of proof.
        """
        counts = changed(counts, excess_max=UNPROVEN_MAX * np.where(on_probation, 1.0, self.detector.suspicion()))
        if counts.name == SLOW:
            in_doubt = on_probation & self.detector.looks_slow_again() if has_any(on_probation) else on_probation
            counts = changed(counts, in_doubt=in_doubt)
        showing = self._showing(counts.name).items()
        proofs = {server: self._proof(row, server) for server, row in showing if has_requests[server]}
        return changed(counts, proven=proven_faults(counts, proofs))

    def differences(self, names: Sequence[str]) -> list[Difference]:
        """Return what the detector has proven of the servers with these names, with its excuses."""
        if not has_any(self.detector.is_proven):
            return []
        return [
            Difference.of(names[server], str(self._signals[row]), self.detector.excuse(server, self._symptoms[row]))
            for row, server in reversed(np.argwhere(self.detector.is_showing()).tolist())
        ]

    def _proof(self, row: int, server: int) -> Proof:
        """The proof of the hypothesis at this index, with estimates of what counters do not count."""
        scores = self.detector.scores
        proof = self.detector.proof(row, server)
        if self._symptoms[row] is Symptom.SLOW:  # the requests of its slow seconds count as slow
            return proof._replace(bad=proof.requests * scores.shown_s[AGAINST_PEERS, row, server] / proof.age_s)
        if self._symptoms[row] is Symptom.SILENT:  # with those that came just after its last answer
            waiting = max(proof.bad, scores.bad[AGAINST_PEERS, self._is_late, server][0])
            return proof._replace(requests=waiting, bad=waiting)
        return proof

    def _showing(self, signal: str) -> dict[int, int]:
        """The servers that show a fault by this signal, each with the hypothesis that describes it best."""
        if not has_any(self.detector.is_proven):
            return {}
        is_showing = self.detector.is_showing()
        is_showing[self._is_late] &= ~is_showing[self.detector.hypotheses.symptom == Symptom.SILENT]  # it hangs
        rows = np.argwhere(is_showing & (self._signals == signal)[:, None]).tolist()
        rows.sort(key=lambda cell: (self._symptoms[cell[0]] >= Symptom.SLOW, -cell[0]))
        return {server: row for row, server in rows}
