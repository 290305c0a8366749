"""Lists the faults that the detector looks for. The smaller a fault, the longer it must last.

Each is the alternative hypothesis of one CUSUM test (`scores.py`). Such a test is tuned to one size of fault, so a
symptom has a test for each of several sizes.
"""

import math
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np

from metrics.fleet.detector.interval import Symptom
from metrics.observation import Bools, Floats, Indices

SLOW_TIMES = 1.25  # the multiple of the usual duration from which a request or a server is reported as slow
LATE_TIMES = 4.0  # the multiple from which a request has `Symptom.LATE`
STUCK_TIMES = 12.0  # the multiple from which a request is stuck: too slow for a cache miss


class Hypothesis(NamedTuple):
    """A fault that a server may have.

    Attributes:
        symptom: how it shows.
        size: the share of the other answers that it replaces. For `Symptom.SLOW` it is a factor, and durations speak
            for it from the square root of that factor on. That is on top of a small lag that the server's past has
            learned, so a slowdown just above the root may never be proven.
        lasts_s: for how long intervals must speak for it. If that is infinite, it is only ever a suspicion.
        intervals_min: the fewest intervals that can prove it. A pause or a burst spoils two at most.
        times, more: a healthy server has at most `times` its peers' share of such requests, plus `more`.
        counts_stops: whether its evidence is the number of a server's stops, and not that of its requests.
    """

    symptom: Symptom
    size: float
    lasts_s: float
    intervals_min: int = 4
    times: float = 1.25
    more: float = 0.006
    counts_stops: bool = False


# Within a symptom, the largest comes first.
HYPOTHESES = (
    Hypothesis(Symptom.ERRORS, 0.99, lasts_s=1.5, intervals_min=1),
    Hypothesis(Symptom.ERRORS, 0.3, lasts_s=2.5, intervals_min=3),
    Hypothesis(Symptom.ERRORS, 0.05, lasts_s=2.5),
    Hypothesis(Symptom.ERRORS, 0.012, lasts_s=math.inf, more=0.0),  # retries may leave no more
    # A restart of up to three seconds is no fault.
    Hypothesis(Symptom.REFUSED, 0.5, lasts_s=4.5, intervals_min=3),
    Hypothesis(Symptom.REFUSED, 0.05, lasts_s=4.5),
    *(
        hypothesis
        for symptom in Symptom
        if symptom.is_rejection or symptom is Symptom.GIVEN_UP
        for hypothesis in (
            Hypothesis(symptom, 0.99, lasts_s=2.5, intervals_min=1, more=0.03),
            Hypothesis(symptom, 0.25, lasts_s=4.5, times=1.5, more=0.06),
        )
    ),
    Hypothesis(Symptom.LATE, 0.5, lasts_s=15.0, times=2.0, more=0.01),  # a balancer may leave it few requests
    Hypothesis(Symptom.LATE, 0.06, lasts_s=12.0, times=2.0, more=0.01),
    Hypothesis(Symptom.LATE, 0.04, lasts_s=0.0, intervals_min=2, counts_stops=True),
    Hypothesis(Symptom.SLOW, 6.0, lasts_s=2.5, intervals_min=3),
    Hypothesis(Symptom.SLOW, 3.0, lasts_s=30.0),
    Hypothesis(Symptom.SLOW, 2.0, lasts_s=190.0),  # a nightly job or a busy neighbour does as much for minutes
    Hypothesis(Symptom.SILENT, 1.0 - 1e-9, lasts_s=2.5, intervals_min=1),  # a single answer ends it
)


class Hypotheses(NamedTuple):
    """H hypotheses as arrays: `symptom` is intp[H], and the other fields of `Hypothesis` are float64[H, 1]."""

    symptom: Indices
    size: Floats
    lasts_s: Floats
    intervals_min: Floats
    times: Floats
    more: Floats
    counts_stops: Floats

    @property
    def by_stops(self) -> Bools:
        """bool[H], the hypotheses that count stops."""
        return self.counts_stops[:, 0] > 0.0

    @property
    def is_largest(self) -> Bools:
        """bool[H], the largest fault of each symptom."""
        return np.concatenate([[True], self.symptom[1:] != self.symptom[:-1]])

    def take(self, rows: Bools | Indices) -> Hypotheses:
        """Return some of the hypotheses."""
        return Hypotheses(self.symptom[rows], *(column[rows] for column in self[1:]))

    @classmethod
    def of(cls, symptoms: Iterable[Symptom]) -> Hypotheses:
        """Return the hypotheses with these symptoms, in the order of `HYPOTHESES`."""
        chosen = set(symptoms)
        table = np.array([row for row in HYPOTHESES if row.symptom in chosen]).reshape(-1, len(cls._fields))
        return cls(table[:, 0].astype(np.intp), *table.T[1:, :, None])


class HypothesisRows(NamedTuple):
    """The indices of the hypotheses that need the same treatment.

    Attributes:
        by_share, by_stops, by_duration, by_silence: those of each statistical test.
        late: those that test a share of late requests.
        rejections: those that test a share of 3xx or 4xx.
        slowness: those with late or slow requests.
    """

    by_share: Indices
    by_stops: Indices
    by_duration: Indices
    by_silence: Indices
    late: Indices
    rejections: Indices
    slowness: Indices

    @classmethod
    def of(cls, hypotheses: Hypotheses) -> HypothesisRows:
        """Classify these hypotheses."""
        symptom = hypotheses.symptom
        return cls(
            by_share=np.flatnonzero((symptom < Symptom.SLOW) & ~hypotheses.by_stops),
            by_stops=np.flatnonzero(hypotheses.by_stops),
            by_duration=np.flatnonzero(symptom == Symptom.SLOW),
            by_silence=np.flatnonzero(symptom == Symptom.SILENT),
            late=np.flatnonzero((symptom == Symptom.LATE) & ~hypotheses.by_stops),
            rejections=np.flatnonzero([Symptom(number).is_rejection for number in symptom]),
            slowness=np.flatnonzero([Symptom(number).is_slowness for number in symptom]),
        )
