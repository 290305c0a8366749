"""Finds the servers whose answers are of another kind than usual, from the statuses that a balancer counts.

A server that answers 404, 429 or a redirect within a millisecond is not fast. So a server is the measure for its peers'
durations only if its mix of statuses is about as close to the usual one as that of any other server. A change of all
servers, as by a scanner, leaves them comparable.

The usual mix of a service is the median of its servers' own pasts. The past of a server stands still while it rejects
more than its peers. So it still says which side is broken when most servers have changed.
"""

import math
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from metrics.fleet.statistics import group_quantile, sum_of_others
from metrics.observation import Bools, Count, Floats

MEMORY_S = 600.0  # time constant of a server's past
PAST_MIN = 20.0  # answers, from which on its past is known
ANSWERS_MIN = 5.0  # in a window, for a statement about their mix
OTHER_KIND = 0.15  # of its answers may differ from the usual mix, beyond those of the most usual server
DEVIATIONS = 3.0  # by which a share may differ by chance
MOST = 0.5  # of its answers must be rejections beyond the usual ones, for a server to be bad
QUICKER = 0.6  # of the usual duration; a quicker server may be the one that rejects, where that is not counted

# The rows of `_by_status`.
_REJECTIONS = slice(2)  # 3xx and 4xx
_NOT_GOOD = slice(3)  # these, and errors
_ALL = 3


class Statuses:
    """The statuses of all servers of a fleet; every array has an entry for each server.

    Attributes:
        is_other_kind: its latest answers are no measure for the durations of its peers.
        looks_quicker: it has more rejections and errors than usual, which shorten its mean duration.
        is_rejecting: most of its latest answers are 3xx or 4xx where the service usually has others.
    """

    def __init__(self) -> None:
        self._past = np.zeros((4, 0))  # fading sums of `_by_status`
        self._past_s = np.zeros(0)  # the time that they cover
        self._usual = np.zeros((3, 0))  # the service's usual share of 3xx, 4xx and 5xx; NaN while it is unknown
        self._is_newcomer = np.zeros(0, np.bool_)  # it has joined a running service, and should be like its peers
        self.is_other_kind = self.looks_quicker = self.is_rejecting = np.zeros(0, np.bool_)

    def rearrange(self, positions: NDArray[np.intp]) -> None:
        """Reorder the servers by their previous positions; -1 is a new server. `add` must follow."""
        self._is_newcomer = np.append(self._is_newcomer, self._past.size > 0)[positions]
        self._past = np.pad(self._past, ((0, 0), (0, 1)))[:, positions]
        self._past_s = np.append(self._past_s, 0.0)[positions]

    def add(self, length_s: float, latest: Floats, windows: Sequence[Floats], service_of: NDArray[np.int32]) -> None:
        """Take in the `latest` counts. `windows` has their sums over a few seconds; all are float64[len(Count), N]."""
        by_window = [_by_status(window) for window in windows]
        longest = by_window[-1]
        self._usual = np.array([group_quantile(share, service_of, 0.5)[service_of] for share in self._own_past()])
        usual = np.nan_to_num(self._usual)
        self.is_other_kind = np.any([_differs(answers, usual, service_of) for answers in by_window], axis=0)
        self.looks_quicker = longest[_NOT_GOOD].sum(axis=0) > usual.sum(axis=0) * longest[_ALL]
        rejects = [self._surplus(answers) > MOST * answers[_ALL] for answers in by_window]
        self.is_rejecting = self.is_other_kind & np.all(rejects, axis=0)
        has_past = self._is_newcomer | (self._past[_ALL] >= PAST_MIN)
        learns = ~(self.is_other_kind & self.looks_quicker & has_past) & (longest[_ALL] > 0.0)
        fading = math.exp(-length_s / MEMORY_S)
        self._past = np.where(learns, self._past * fading + _by_status(latest), self._past)
        self._past_s = np.where(learns, self._past_s * fading + length_s, self._past_s)

    def note_unassigned(self, window: Floats, usual_ms: Floats, service_of: NDArray[np.int32]) -> None:
        """Where many rejections are counted only for the whole service, distrust servers that have become far quicker.

        `window` is float64[len(Count), N], and `usual_ms` the usual duration of each server's service.
        """
        rejected, answered = (np.bincount(service_of, window[row]) for row in (Count.SERVICE_REJECTED, Count.ANSWERED))
        is_quicker = window[Count.TOOK_MS] < QUICKER * usual_ms * window[Count.ANSWERED]
        self.is_other_kind = self.is_other_kind | (is_quicker & (rejected > OTHER_KIND * answered)[service_of])

    def unusual(self, window: Floats) -> Floats:
        """The unusual 3xx and 4xx in a window of the servers that are rejecting; 0 for the others."""
        return np.asarray(self._surplus(_by_status(window)) * self.is_rejecting)

    def rejected(self, window: Floats, service_of: NDArray[np.int32]) -> Floats:
        """The `unusual` answers, as far as they take the place of others.

        A client that sends additional requests to one server, which rightly rejects them, proves no fault.
        """
        answers, surplus = _by_status(window), self.unusual(window)
        good, is_peer = answers[_ALL] - surplus, (answers[_ALL] > 0.0) & ~self.is_rejecting
        # Servers get different parts of the requests. One without a past is taken to get as many as its peers.
        has_past = self._past[_ALL] >= PAST_MIN
        rate = np.where(has_past, self._past[_ALL] / np.maximum(self._past_s, 1.0), np.nan)
        rate = np.where(has_past, rate, np.nan_to_num(group_quantile(rate, service_of, 0.5)[service_of]))
        peers_good, peers_rate = (sum_of_others(values * is_peer, service_of) for values in (good, rate))
        expected = peers_good * rate / np.where(peers_rate > 0.0, peers_rate, np.inf)
        missing = expected - good - DEVIATIONS * np.sqrt(good.clip(min=0.0))
        return np.asarray(np.clip(missing, 0.0, surplus))

    def has_always_rejected(self) -> Bools:
        """The rejecting servers that have done so from the start, perhaps by design."""
        own = np.nan_to_num(self._own_past() - self._usual)[_REJECTIONS].clip(min=0.0).sum(axis=0)
        return np.asarray(self.is_rejecting & ~self._is_newcomer & (own > MOST))

    def _own_past(self) -> Floats:
        """float64[3, N], each server's share of 3xx, 4xx and 5xx in its past; NaN while that is unknown."""
        return np.asarray(self._past[_NOT_GOOD] / np.where(self._past[_ALL] >= PAST_MIN, self._past[_ALL], np.nan))

    def _surplus(self, answers: Floats) -> Floats:
        """The 3xx and 4xx among these answers beyond the usual ones; 0 while those are unknown."""
        return np.asarray(np.fmax(answers[_REJECTIONS] - self._usual[_REJECTIONS] * answers[_ALL], 0.0).sum(axis=0))


def of_same_kind(answers: Floats, server: int) -> Bools:
    """bool[N], the servers whose mix of statuses does not clearly differ from that of the one at this index.

    `answers` is float64[4, N]: those with 3xx, with 4xx and with 5xx, and all.
    """
    total = np.maximum(answers[_ALL], 1.0)
    shares, pair = answers[_NOT_GOOD] / total, answers + answers[:, [server]]
    common = (pair[_NOT_GOOD].sum(axis=0) / np.maximum(pair[_ALL], 1.0)).clip(max=1.0)
    chance = DEVIATIONS * np.sqrt(common * (1.0 - common) * (1.0 / total + 1.0 / total[server]))
    return np.asarray(np.abs(shares - shares[:, [server]]).sum(axis=0) <= OTHER_KIND + chance)


def answered_errors(counts: Floats) -> tuple[Floats, Floats]:
    """float64[N] each: the answers with an error among these counts, and all answers."""
    good = np.maximum(counts[Count.ENDED] - counts[Count.ERRORS], 0.0)
    errors = np.clip(counts[Count.ANSWERED] - good, 0.0, counts[Count.ERRORS])
    return errors, errors + good


def _by_status(counts: Floats) -> Floats:
    """float64[4, N], the answers with 3xx, with 4xx and with an error, and all answers."""
    errors, total = answered_errors(counts)
    return np.minimum([counts[Count.REDIRECTED], counts[Count.REJECTED], errors, total], total)


def _differs(answers: Floats, usual: Floats, service_of: NDArray[np.int32]) -> Bools:
    """The servers whose answers are clearly further from the usual shares than those of some peer."""
    total = np.maximum(answers[_ALL], 1.0)
    distance = np.where(answers[_ALL] >= ANSWERS_MIN, np.abs(answers[_NOT_GOOD] / total - usual).sum(axis=0), np.nan)
    not_good = np.bincount(service_of, answers[_NOT_GOOD].sum(axis=0))
    common = (not_good / np.maximum(np.bincount(service_of, total), 1.0))[service_of].clip(max=1.0)
    chance = DEVIATIONS * np.sqrt(common * (1.0 - common) / total)
    return np.asarray(distance - group_quantile(distance, service_of, 0.0)[service_of] > OTHER_KIND + chance)
