"""Adds up the evidence for each hypothesis against each server, by Page's sequential test (CUSUM).

A score is the logarithm of the odds of a fault, apart from a constant. It never falls below 0, where a new *attempt*
begins. A healthy server reaches x nats in at most one of eˣ attempts, if its intervals are independent. Real ones are
not, so a fault must also last.
"""

import numpy as np

from metrics.fleet.detector.hypotheses import Hypotheses
from metrics.fleet.detector.server_state import ServerState
from metrics.fleet.model import accumulated
from metrics.observation import Bools, Floats

SCORE_MAX = 16.0  # so that a score falls soon after its fault
PROOF_NATS = 14.0  # one of 1.2 million attempts
SHOWING_NATS = 11.0  # above which a proven fault is acted on; a single good interval is not enough to doubt it
SUSPECT_NATS = 7.0  # from which a server may be reported, and counts half as a peer
SIGN_NATS = 6.0  # from which a fault is possible. A proven one is over when its score has fallen back to this
REQUEST_NATS_MAX = 3.1  # so that a proof takes five requests


class Scores(ServerState):
    """The current attempts; every array is [2, H, N].

    The first axis has two tests: whether a server is worse than its peers, and whether it is also worse than it was.

    Attributes:
        nats: the scores.
        age_s: the length of each attempt.
        shown_s: the part of that in which the intervals spoke for the fault.
        needed_s: what that must reach, besides the time that the hypothesis asks for.
        counts: four such arrays. The server's requests in the attempt, its bad ones, the bad ones that the peers' share
            explains, and the requests of the peers.
        is_proven: from the proof of a fault until it is over.
    """

    def __init__(self, hypotheses: Hypotheses) -> None:
        self._hypotheses, shape = hypotheses, (2, len(hypotheses.symptom), 0)
        self.nats, self.age_s, self.shown_s, self.needed_s, self._idle_s = np.zeros((5, *shape))
        self.counts = np.zeros((4, *shape))
        self.is_proven = np.zeros(shape, np.bool_)

    def add(
        self, seconds: float, evidence: Floats, counts: Floats, times_s: tuple[Floats, Floats], is_second: Bools
    ) -> Bools:
        """Take in an interval, and return the attempts that would prove their faults with it.

        The arguments other than `evidence` lack the first axis. `times_s` are needed of attempts that begin now, and of
        all. Where the evidence `is_second`, an attempt has at least two such intervals.
        """
        first_s, needed_s = times_s
        goes_on, rises = self.nats > 0.0, evidence > 0.0
        step_max = PROOF_NATS / (self._hypotheses.intervals - 0.5)  # so many suffice, and one fewer does not
        steps = np.clip(evidence, -step_max, step_max)
        self.nats = accumulated(self.nats, steps, SCORE_MAX)
        self.counts = self.counts * goes_on + counts[:, None]
        self.age_s = self.age_s * goes_on + seconds
        self._idle_s = self._idle_s * goes_on + seconds  # an interval without requests counts like the next one
        self.shown_s = self.shown_s * goes_on + self._idle_s * rises
        self._idle_s *= evidence == 0.0
        for total, each in ((self.nats, steps), (self.age_s, seconds), (self.shown_s, seconds)):
            np.maximum(total, 2.0 * each, out=total, where=is_second & rises)
        self.needed_s = np.maximum(np.where(goes_on, self.needed_s, first_s), needed_s)
        if (is_over := self.is_proven & (self.nats <= SIGN_NATS)).any():
            self._end(is_over, evidence)
        has_lasted = self.shown_s >= np.maximum(self._hypotheses.lasts_s, self.needed_s)
        return np.asarray(rises & has_lasted & (self.nats >= PROOF_NATS) & ~self.is_proven)

    def _end(self, is_over: Bools, evidence: Floats) -> None:
        """End these faults. Their evidence goes for smaller ones too, whose tests would be slow to see the end."""
        self.is_proven &= ~is_over
        is_same = self._hypotheses.symptom[:, None] == self._hypotheses.symptom
        np.minimum(self.nats, SUSPECT_NATS, out=self.nats, where=(is_same @ is_over) & (evidence < 0.0))
