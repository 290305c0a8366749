"""Finds the servers whose answers are of another kind than usual, from counts of their statuses in any source.

A server that answers 404, 429 or a redirect in place of its usual answers is bad, and not fast. So a server is the
measure for its peers' durations only if its mix of statuses is about as close to the usual one as that of any other
server. A change of all servers, as by a scanner, accuses none and leaves them comparable.

The usual mix of a service is the median of its servers' own pasts. The past of a server stands still while it rejects
more than its peers. So it still says which side is broken when most servers have changed.

*Answers* are float64[4, N]: those with 3xx, with 4xx and with an error, and all of them.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from metrics.excuses import EXCUSED, Excuse
from metrics.fleet.detector.signals import REJECTED_WORSE_BY
from metrics.fleet.positions import rearranged
from metrics.fleet.statistics import group_quantile, sum_of_others
from metrics.observation import Bools, Count, Floats

MEMORY_S = 600.0  # time constant of a server's past
PAST_MIN = 20.0  # answers, from which on its past is known
ANSWERS_MIN = 5.0  # in a window, for a statement about their mix
OTHER_KIND = 0.15  # of its answers may differ from the usual mix, beyond those of the most usual server
DEVIATIONS = 3.0  # by which a share may differ by chance
MISSING_MIN = 10.0  # good answers, whose lack in a few seconds is no chance
QUICKER = 0.6  # of the usual duration; a quicker server may be the one that rejects, where that is not counted

ALWAYS_REJECTING = EXCUSED[Excuse.ALWAYS_REJECTING]

# The rows of answers.
REJECTIONS = slice(2)  # 3xx and 4xx
_NOT_GOOD = slice(3)  # these, and errors
ALL = 3


class _Rates(NamedTuple):
    """The usual answers a second of each server, float64[N] each."""

    as_suspect: Floats
    as_peer: Floats


class Statuses:
    """The statuses of some servers; every array has an entry for each server.

    Attributes:
        is_other_kind: its latest answers are no measure for the durations of its peers.
        looks_quicker: it has more rejections and errors than usual, which shorten its mean duration.
        is_rejecting: many of its latest answers are 3xx or 4xx where the service usually has others.
    """

    def __init__(self) -> None:
        self._past = np.zeros((4, 0))  # fading sums of answers
        self._past_s = np.zeros(0)  # the time that they cover
        self._usual = np.zeros((3, 0))  # the service's usual share of 3xx, 4xx and 5xx; NaN while it is unknown
        self._is_newcomer = np.zeros(0, np.bool_)  # it has joined a running service, and should be like its peers
        self._windows: Sequence[Floats] = ()  # the answers that were compared last
        self.is_other_kind = self.looks_quicker = self.is_rejecting = np.zeros(0, np.bool_)

    def rearrange(self, positions: NDArray[np.intp]) -> None:
        """Reorder the servers by their previous positions; -1 is a new server. `compare` or `add` must follow."""
        self._is_newcomer = rearranged(self._is_newcomer, positions, self._past.size > 0)
        self._past, self._past_s = rearranged(self._past, positions), rearranged(self._past_s, positions)

    def compare(self, windows: Sequence[Floats], service_of: NDArray[np.int32]) -> None:
        """Set the attributes by the latest answers, in windows of ascending length."""
        self._windows, longest = windows, windows[-1]
        self._usual = np.array([group_quantile(share, service_of, 0.5)[service_of] for share in self._own_past()])
        usual = np.nan_to_num(self._usual)
        self.is_other_kind = np.any([_differs(answers, usual, service_of) for answers in windows], axis=0)
        self.looks_quicker = longest[_NOT_GOOD].sum(axis=0) > usual.sum(axis=0) * longest[ALL]
        rejects = [_surplus(answers, self._usual) > REJECTED_WORSE_BY * answers[ALL] for answers in windows]
        self.is_rejecting = self.is_other_kind & np.all(rejects[:2], axis=0)

    def add(self, length_s: float, latest: Floats, windows: Sequence[Floats], service_of: NDArray[np.int32]) -> None:
        """`compare` the windows, and add the `latest` answers, of so many seconds, to the past."""
        self.compare(windows, service_of)
        has_past = self._is_newcomer | (self._past[ALL] >= PAST_MIN)
        learns = ~(self.is_other_kind & self.looks_quicker & has_past) & (windows[-1][ALL] > 0.0)
        fading = math.exp(-min(length_s / MEMORY_S, 0.25))  # a few periods count, however long they are
        earlier = np.nan_to_num(self.own_rates()) * learns
        self._past = np.where(learns, self._past * fading + latest, self._past)
        self._past_s = np.where(learns, self._past_s * fading + length_s, self._past_s)
        # A past that stands still keeps its part of the service's traffic, which may rise or fall meanwhile.
        later = np.where(earlier > 0.0, np.nan_to_num(self.own_rates()), 0.0)
        before, after = (np.bincount(service_of, rates)[service_of] for rates in (earlier, later))
        self._past_s *= np.divide(before, after, out=np.ones(len(after)), where=~learns & (after > 0.0))

    @property
    def has_past(self) -> bool:
        """Whether the usual answers of some server are known."""
        return bool(np.any(self._past[ALL] >= PAST_MIN))

    def note_unassigned(self, window: Floats, usual_ms: Floats, service_of: NDArray[np.int32]) -> None:
        """Where many rejections are counted only for the whole service, distrust servers that have become far quicker.

        `window` is float64[len(Count), N], and `usual_ms` the usual duration of each server's service.
        """
        rejected, answered = (np.bincount(service_of, window[row]) for row in (Count.SERVICE_REJECTED, Count.ANSWERED))
        is_quicker = window[Count.TOOK_MS] < QUICKER * usual_ms * window[Count.ANSWERED]
        self.is_other_kind = self.is_other_kind | (is_quicker & (rejected > OTHER_KIND * answered)[service_of])

    def rejected(self, windows: Sequence[Floats], service_of: NDArray[np.int32]) -> tuple[Floats, Floats]:
        """float64[W, N] each: the unusual 3xx and 4xx of rejecting servers in place of other answers, and in addition.

        A client that sends additional requests to one server, which rightly rejects them, proves no fault. A small
        share of missing answers shows only in the longest window, so that share holds in the shorter ones too.
        """
        rates, suspects = self._usual_rates(service_of), self.is_rejecting
        surplus = np.array([_surplus(answers, self._usual) * suspects for answers in windows])
        missing = [_missing(*pair, suspects, rates, service_of) for pair in zip(windows, surplus, strict=True)]
        good = np.array([answers[ALL] for answers in windows]) - surplus
        in_place = np.clip(np.maximum(missing, good * missing[-1] / np.maximum(good[-1], 1.0)), 0.0, surplus)
        return in_place, surplus - in_place

    def has_stopped_answering(self, suspects: Bools, answers: Floats, service_of: NDArray[np.int32]) -> Bools:
        """The suspects that used to answer like their peers, and clearly lack good answers among these latest ones."""
        surplus = _surplus(answers, self._usual) * suspects
        missing = _missing(answers, surplus, suspects, self._usual_rates(service_of), service_of)
        was_usual = (self._own_past() - self._usual)[REJECTIONS].clip(min=0.0).sum(axis=0) <= OTHER_KIND
        return np.asarray(was_usual & (np.minimum(missing, surplus) >= MISSING_MIN))

    def _usual_rates(self, service_of: NDArray[np.int32]) -> _Rates:
        # Servers get different parts of the requests. One that had more than most may have had a client of its own.
        rate = self.own_rates()
        usual_rate = np.nan_to_num(group_quantile(rate, service_of, 0.5)[service_of])
        return _Rates(np.fmin(rate, usual_rate), np.where(np.isnan(rate), usual_rate, rate))

    def has_always_rejected(self) -> Bools:
        """The rejecting servers that have answered like this from the start, perhaps by design."""
        always = self.is_rejecting & ~self._is_newcomer
        if not always.any():
            return always
        own = self._own_past()
        always &= np.nan_to_num(own - self._usual)[REJECTIONS].clip(min=0.0).sum(axis=0) > OTHER_KIND
        variance = (own * (1.0 - own))[REJECTIONS].sum(axis=0).clip(min=0.0)
        for answers in self._windows:
            total = np.maximum(answers[ALL], 1.0)
            chance = DEVIATIONS * np.sqrt(variance * (1.0 / total + 1.0 / np.maximum(self._past[ALL], 1.0)))
            always &= _surplus(answers, own) / total <= OTHER_KIND + REJECTED_WORSE_BY + chance
        return always

    def no_measure_for(self, server: int) -> Bools:
        """The servers whose durations say nothing about those of the one at this index."""
        if not self.is_other_kind[server]:
            return self.is_other_kind
        return np.asarray(~self.is_other_kind & ~self.looks_quicker[server])  # slow despite refusals is slow

    def own_rates(self) -> Floats:
        """float64[N], each server's answers a second in its past; NaN while that is unknown."""
        return np.where(self._past[ALL] >= PAST_MIN, self._past[ALL] / np.maximum(self._past_s, 1.0), np.nan)

    def _own_past(self) -> Floats:
        """float64[3, N], each server's share of 3xx, 4xx and 5xx in its past; NaN while that is unknown."""
        return np.asarray(self._past[_NOT_GOOD] / np.where(self._past[ALL] >= PAST_MIN, self._past[ALL], np.nan))


def answered_errors(counts: Floats) -> tuple[Floats, Floats]:
    """float64[N] each: the answers with an error among these counts, and all answers."""
    good = np.maximum(counts[Count.ENDED] - counts[Count.ERRORS], 0.0)
    errors = np.clip(counts[Count.ANSWERED] - good, 0.0, counts[Count.ERRORS])
    return errors, errors + good


def by_status(counts: Floats) -> Floats:
    """The answers among a balancer's counts, float64[len(Count), N]."""
    errors, total = answered_errors(counts)
    return np.minimum([counts[Count.REDIRECTED], counts[Count.REJECTED], errors, total], total)


def _surplus(answers: Floats, usual: Floats) -> Floats:
    """The 3xx and 4xx among these answers beyond the usual shares; 0 while those are unknown."""
    return np.asarray(np.fmax(answers[REJECTIONS] - usual[REJECTIONS] * answers[ALL], 0.0).sum(axis=0))


def _missing(answers: Floats, surplus: Floats, suspects: Bools, rates: _Rates, service_of: NDArray[np.int32]) -> Floats:
    """The good answers that each server lacks beyond chance, judged by those of the peers that are no suspects."""
    good, is_peer = answers[ALL] - surplus, (answers[ALL] > 0.0) & ~suspects
    peers_good, peers_rate = (sum_of_others(values * is_peer, service_of) for values in (good, rates.as_peer))
    expected = peers_good * rates.as_suspect / np.where(peers_rate > 0.0, peers_rate, np.inf)
    return np.asarray(expected - good - DEVIATIONS * np.sqrt(good.clip(min=0.0)))


def _differs(answers: Floats, usual: Floats, service_of: NDArray[np.int32]) -> Bools:
    """The servers whose answers are clearly further from the usual shares than those of some peer."""
    total = np.maximum(answers[ALL], 1.0)
    distance = np.where(answers[ALL] >= ANSWERS_MIN, np.abs(answers[_NOT_GOOD] / total - usual).sum(axis=0), np.nan)
    not_good = np.bincount(service_of, answers[_NOT_GOOD].sum(axis=0))
    common = (not_good / np.maximum(np.bincount(service_of, total), 1.0))[service_of].clip(max=1.0)
    chance = DEVIATIONS * np.sqrt(common * (1.0 - common) / total)
    return np.asarray(distance - group_quantile(distance, service_of, 0.0)[service_of] > OTHER_KIND + chance)
