"""Estimates how many requests wait at each server and for how long, from a balancer's counts of starts and ends.

The backlog is the running sum of starts minus ends. That sum drifts, so it is pulled towards the number that Little's
law gives from the durations. Counts do not say which request has ended. So the oldest ones are assumed to end first
(FIFO), and all ages are lower bounds. A *stall* is a reading in which a server has several late requests and answers
none.
"""

import numpy as np

from metrics.fleet.detector.hypotheses import LATE_TIMES
from metrics.fleet.detector.references import PAST_S
from metrics.fleet.detector.server_state import PerServerArrays, sums_of_peers
from metrics.fleet.recent_readings import RecentReadings
from metrics.fleet.windows import USUAL_WINDOWS_S
from metrics.observation import ANSWER_S, Bools, Count, Floats, Indices
from metrics.small_arrays import clipped

PATIENCE_TIMES = 5.0  # multiple of the usual duration for which clients wait in any case
LATE_MIN_S = 0.1  # least age of a late request; a younger one is open at a reading by chance
RISE_S = 5.0  # time constant of the recent means, and of raising the backlog just after counting begins
FALL_S = 120.0  # time constant of all other corrections of the backlog
STALL_MIN = 2.0  # a server without answers stalls if it has more late requests than this
IDLE_TIMES = 3.0  # a standing backlog above this multiple of what Little's law gives is idle streams, not a queue
ANSWERED_SHARE_MIN = 0.7  # of its new requests; a server that answers fewer has a real queue
STANDING_LAG = 0.3  # added before rounding down: the smoothed backlog lacks this much of a request after 6 s
STALLS_UNSEEN = 0.25  # pseudo-count of stalls at the peers (additive smoothing)


class OpenRequests(PerServerArrays):
    """The open requests of N servers; every attribute has an entry for each.

    Attributes:
        backlog: those without an answer; downloads and WebSockets have one.
        idle: those of them that have been open for long, while the server answers later requests promptly. They are
            streams or are stuck, but no queue, and so no load.
        late, overdue: those that have waited for `LATE_TIMES` the usual duration, and for longer than clients like to.
        became_late, became_overdue: in the latest reading.
        given_up: by their clients in that reading.
        is_silent: whether the server had late requests in that reading, and answered none.
        stopped_s: the length of the stall that its answers in that reading have ended; 0 without one.
    """

    def __init__(self) -> None:
        self.backlog, self.late, self.overdue, self.became_late, self.became_overdue, self.given_up = np.zeros((6, 0))
        self.idle = np.zeros(0)
        self._standing = np.zeros(0)  # the backlog that has been there throughout the last seconds
        self._flow = np.zeros((3, 0))  # fading means a second: started requests, answers, and their durations in s
        self.is_silent = np.zeros(0, np.bool_)
        self.stopped_s = np.zeros(0)
        self._stalled_s = np.zeros(0)  # the readings in a row with a stall
        self._past = np.zeros((2, 0))  # fading counts of the readings with a stall, and of all with requests

    def add(self, recent: RecentReadings, length_s: float, usual_ms: Floats, evidence_s: Floats) -> None:
        """Take in the latest reading; `usual_ms` is NaN for a server whose peers have not answered yet."""
        counts = recent.latest
        started = counts[Count.STARTED]
        ended = counts[Count.ENDED]
        errors = counts[Count.ERRORS]
        # Closing a download or a WebSocket looks like giving up.
        self.given_up = clipped(self.backlog + started - ended, 0.0, counts[Count.GIVEN_UP])
        # Some were open before the first reading, and some end without being counted. So the sum is drawn towards the
        # number that the durations imply, and it never exceeds the requests in flight.
        error = counts[Count.TOOK_MS] / (1000.0 * length_s) - self.backlog
        memory_s = np.where((error > 0.0) & (evidence_s < USUAL_WINDOWS_S[1]), RISE_S, FALL_S)
        change = started - ended + error * np.minimum(length_s / memory_s, 1.0) * ~self.is_silent
        self.backlog = clipped(self.backlog + change, 0.0, counts[Count.WAITING])
        self._find_idle(counts, length_s)

        before = np.array([self.late, self.overdue])
        usual_s = usual_ms / 1000.0
        ages_s = np.fmax([LATE_TIMES * usual_s, PATIENCE_TIMES * usual_s], [[LATE_MIN_S], [ANSWER_S]])
        # The latest reading alone often has more requests than are open, and then none of these is old.
        (busy,) = (self.backlog > started * np.minimum(ages_s[0] / length_s, 1.0)).nonzero()
        old = np.zeros(before.shape)
        if busy.size:
            old[:, busy] = np.maximum(
                self.backlog[busy] - recent.within(ages_s[:, busy].astype(np.float64), Count.STARTED, busy), 0.0
            )
        # A single open request may be the newest one at every reading, if a load generator sends in step with them.
        old[(ages_s < length_s) & (self.backlog <= np.minimum(started, 1.0))] = 0.0
        self.late, self.overdue = old
        self.became_late, self.became_overdue = np.maximum(old - np.maximum(before - errors - self.given_up, 0.0), 0.0)
        has_answered = (ended > errors) | (counts[Count.ANSWERED] > 0.0)
        self.is_silent = ~has_answered & (np.maximum(self.late, before[0]).round() > 0.0)
        is_stalled = self.is_silent & (self.late > STALL_MIN)
        # The two readings around a stall each have half of their time in it, on average.
        self.stopped_s = (self._stalled_s + length_s) * (has_answered & (self._stalled_s > 0.0))
        self._stalled_s = (self._stalled_s + length_s) * is_stalled
        self._past = self._past * np.exp(-length_s / PAST_S) + [is_stalled, self.is_silent | has_answered]

    def _find_idle(self, counts: Floats, length_s: float) -> None:
        """Update `idle`. In a queue, answers would take long; if they stay quick, the standing backlog is idle."""
        weight = min(length_s / RISE_S, 1.0)
        flow = np.array([counts[Count.STARTED], counts[Count.ANSWERED], counts[Count.TOOK_MS] / 1000.0]) / length_s
        self._flow = self._flow + weight * (flow - self._flow)
        self._standing = np.minimum(self.backlog, self._standing + weight * (self.backlog - self._standing))
        started, answered, busy = self._flow
        is_answering = ~self.is_silent & (answered > ANSWERED_SHARE_MIN * started)
        self.idle = self._standing * (is_answering & (self._standing > IDLE_TIMES * (busy + 1.0)))

    def unexplained(self, usual_s: Floats) -> Floats:
        """Return the requests that have stayed open for seconds, if the new ones of `usual_s` cannot account for them.

        Unlike `overdue`, this finds a few old requests that later ones overtake. Idle streams do not count.
        """
        standing = np.floor(self._standing - self.idle + STANDING_LAG)
        return np.asarray(standing * (standing > self._flow[0] * usual_s))

    def surprise(self, group: Indices, is_peer: Bools) -> Floats:
        """The surprisal (-ln p) of a stall among each server's peers. With one worker, any long request stalls it."""
        stalled, readings = sums_of_peers(self._past * is_peer, group)
        return np.asarray(np.log((readings + STALLS_UNSEEN) / (stalled + STALLS_UNSEEN)))
