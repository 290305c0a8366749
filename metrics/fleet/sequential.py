"""Finds a fault as soon as enough requests speak for it, by Page's sequential test (CUSUM) on each reading.

The windows of `evidence.py` have fixed lengths, so a new fault is diluted by the healthy seconds before it. Here each
server has a score, the log-likelihood ratio of "it has the fault" against "it is as its peers have been for ten
minutes". A bad request raises the score and a good one lowers it; at 0 the test begins again. A fault is proven if

- the score exceeds what chance reaches once in `CHANCE_EVERY_S` of a healthy server, by Wald's inequality,
- the peers had clearly fewer bad requests in the same time, so that a fault of all servers proves nothing,
- it has lasted for longer than a pause does, and the latest reading still shows it.

The error rate assumes that readings are independent. Real ones are not, which is what the last condition is for.
"""

import math
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from metrics.fleet.evidence import nats_between, sum_of_others
from metrics.observation import Floats, ProvenFaults

CHANCE_EVERY_S = 1000 * 3600.0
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


class _State(NamedTuple):
    """What a test knows of each server, float64[N] each; the fields before `began_s` are reset when a test begins."""

    score: Floats
    bad: Floats
    total: Floats
    peers_bad: Floats
    peers_total: Floats
    requests: Floats  # bad ones, also where `bad` counts seconds
    readings: Floats  # with a bad request
    lasted_s: Floats
    began_s: Floats
    last_bad_s: Floats
    last_request_s: Floats
    usual_bad: Floats  # fading sums of the last ten minutes
    usual_total: Floats


_SINCE_BEGIN = slice(_State._fields.index("began_s"))


class SequentialTest:
    """Tests all servers for one kind of fault.

    Attributes:
        faults: the result of the latest reading; None if no fault is proven.
        may_be_proven_soon: bool[N], servers with a fault that will be proven if it lasts a little longer.
    """

    def __init__(self, hypothesis: Hypothesis) -> None:
        self._hypothesis = hypothesis
        self._values = np.zeros((len(_State._fields), 0))
        self.faults: ProvenFaults | None = None
        self.may_be_proven_soon = np.zeros(0, np.bool_)

    def rearrange(self, positions: NDArray[np.intp]) -> None:
        """Reorder the servers by their previous positions; -1 is a new server."""
        self._values = np.pad(self._values, ((0, 0), (0, 1)))[:, positions]

    def forget(self, servers: NDArray[np.bool_]) -> None:
        """Leave the past of these servers out of the usual share, since they were found to be bad; bool[N]."""
        state = _State(*self._values)
        state.usual_bad[servers] = state.usual_total[servers] = 0.0

    def begin_again(self, servers: NDArray[np.bool_]) -> None:
        """Drop the evidence against these servers, since it has another explanation; bool[N]."""
        _State(*self._values).score[servers] = 0.0

    def add(self, at_s: float, length_s: float, bad: Floats, total: Floats, group: NDArray[np.int32]) -> None:
        """Take in a reading that ends at `at_s`: bad and all requests, float64[N] each. Equal groups are peers."""
        hypothesis, state = self._hypothesis, _State(*self._values)
        self._values[_SINCE_BEGIN, (state.score <= 0.0) | (at_s - state.last_bad_s > STALE_S)] = 0.0
        is_bad, is_first = bad > 0.0, state.readings == 0.0
        state.requests[:] += bad
        if hypothesis.by_seconds:
            bad, total = is_bad.astype(np.float64), (total > 0.0).astype(np.float64)
        bad_count = np.where(bad > PAIR, 1.0, np.minimum(bad, PAIR_COUNTS)) if hypothesis.once_a_reading else bad
        usual = self._usual_share(state, group)
        nats_of_bad = np.log1p(hypothesis.added_share * (1.0 - usual) / usual)
        gain = bad_count * nats_of_bad + (total - bad) * math.log1p(-hypothesis.added_share)
        if hypothesis.once_a_reading:  # the fault begins with its first bad request
            gain = np.where(is_first, bad_count * nats_of_bad, gain)
        state.score[:] = np.minimum(state.score + gain, SCORE_MAX)
        state.began_s[is_first] = at_s - length_s
        # A fault begins somewhere within its first reading, which few requests show only roughly.
        mean_total = np.bincount(group, total)[group] / np.bincount(group)[group]
        first_s = length_s * bad / (np.maximum(total, mean_total) + 1.0)
        further_s = np.minimum(at_s - state.last_request_s, GAP_MAX_S) * bad / np.maximum(total, 1.0)
        state.lasted_s[:] += np.where(is_first, first_s, further_s)
        state.last_bad_s[is_bad], state.last_request_s[total > 0.0] = at_s, at_s
        state.readings[:] += is_bad
        for own, peers, usual_sum, values in (
            (state.bad, state.peers_bad, state.usual_bad, bad),
            (state.total, state.peers_total, state.usual_total, total),
        ):
            own[:] += values
            peers[:] += sum_of_others(values, group)
            usual_sum[:] = usual_sum * math.exp(-length_s / MEMORY_S) + values

        # The first bad request only starts a test. That happens `usual` times as often as a request comes.
        rate = state.total / np.maximum(at_s - state.began_s, GAP_MAX_S)
        required = np.log1p(CHANCE_EVERY_S * usual * rate) + nats_of_bad
        if hypothesis.once_a_reading:  # rare, large steps of the score overshoot the limit, which Wald's bound ignores
            required -= np.log1p(nats_of_bad)
        self._conclude(state, at_s, np.flatnonzero(is_bad & (usual < USUAL_MAX)), required, group)
        goes_on = (at_s - state.last_bad_s < GAP_MAX_S) & ((bad == total) | is_first)
        self.may_be_proven_soon = goes_on & (2.0 * state.score > required) & (state.lasted_s < hypothesis.lasts_s)

    @staticmethod
    def _usual_share(state: _State, group: NDArray[np.int32]) -> Floats:
        """float64[N], the peers' usual share of bad requests, or the server's own before this test if that is more."""
        of_peers = (sum_of_others(state.usual_bad, group) + 1.0) / (sum_of_others(state.usual_total, group) + 2.0)
        own = (state.usual_bad - state.bad - OWN_BY_CHANCE) / np.maximum(state.usual_total - state.total, 1.0)
        return np.asarray(np.clip(own, of_peers, None).clip(max=USUAL_MAX))

    def _conclude(
        self, state: _State, at_s: float, bad_now: NDArray[np.intp], required: Floats, group: NDArray[np.int32]
    ) -> None:
        """Find out which of the servers `bad_now` have a proven fault; `required` is the score that each needs."""
        hypothesis, self.faults = self._hypothesis, None
        has_lasted = (state.lasted_s >= hypothesis.lasts_s) & (state.readings >= hypothesis.readings_min)
        at = bad_now[(has_lasted & (state.score > required) & (state.peers_total > 0.0))[bad_now]]
        if not at.size:
            return
        own = _State(*self._values[:, at])
        share, peers_share = own.bad / own.total, own.peers_bad / own.peers_total
        nats = nats_between(own.bad, own.total, own.peers_bad, own.peers_total)
        peers_fail = own.peers_bad > PEERS_FAIL_SHARE * own.peers_total + PEERS_BY_CHANCE
        nats_min = SAME_TIME_NATS + PEERS_FAIL_NATS * (peers_fail & (not hypothesis.by_seconds))
        limits = (
            own.score / required[at],
            nats / (nats_min + np.log(np.bincount(group)[group[at]])),
            (share - peers_share) / hypothesis.worse_by,
        )
        rows = np.zeros((len(ProvenFaults._fields), len(group)))
        rows[:, at] = np.minimum.reduce(limits), own.requests, share, peers_share, at_s - own.began_s
        self.faults = ProvenFaults(*rows)


def clearest(*results: ProvenFaults | None) -> ProvenFaults | None:
    """For each server, the result with the largest excess; None if no test has one."""
    rows = np.array([faults for faults in results if faults is not None])
    if not rows.size:
        return None
    return ProvenFaults(*np.take_along_axis(rows, rows[:, :1].argmax(axis=0)[None], axis=0)[0])
