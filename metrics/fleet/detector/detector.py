"""Finds the servers that are worse than their peers, by CUSUM tests (Page 1954) on intervals of their requests.

1. Reference. Each server is compared with its running peers, on the same routes (`references.py`).
2. Evidence. Each interval gives a log-likelihood ratio, in nats, for each fault in `hypotheses.py`. It is binomial or
   Poisson for counts (`answers.py`, `stops.py`), and Gaussian for the logarithms of durations (`durations.py`).
3. Proof. A CUSUM *score* adds up these ratios (`scores.py`). An *attempt* lasts while the score is above 0. A moderate
   score makes a server suspect, a high one *proves* its fault, and a falling one ends the fault.
4. Change. A second score counts only what is also worse than the server's own past. Without that proof, slowness and
   rejections have an *excuse*: a reason why they may be no fault. A start (`warm_ups.py`) or a sticky client may be
   an excuse too.
5. Trust. A logistic function of a server's highest score lowers its weight as a peer, and the learning of its past.

Two more conditions prevent false alarms. Slowness must last longer than a queue can by chance, which is a multiple of
the request duration. A share of bad requests must also exceed the peers' over the whole attempt, by a two-sample
binomial likelihood-ratio test (G-test). Otherwise a fault of all servers would be blamed on the first to show it.

The detector has no clock, and does not know the source of its data.
"""

from collections.abc import Iterable

import numpy as np

from metrics.excuses import Excuse
from metrics.fleet.detector.answers import BadAnswers, MissingAnswers
from metrics.fleet.detector.durations import Durations
from metrics.fleet.detector.hypotheses import LATE_TIMES, Hypotheses, HypothesisRows
from metrics.fleet.detector.interval import NO_ROUTE, Interval, Sum, Symptom
from metrics.fleet.detector.proofs import Proof
from metrics.fleet.detector.recent_lags import RecentLags
from metrics.fleet.detector.references import PAST_REQUESTS, PAST_S, PRESENT_REQUESTS, Comparison, References
from metrics.fleet.detector.running_servers import RunningServers
from metrics.fleet.detector.scores import (
    AGAINST_OWN_PAST,
    AGAINST_PEERS,
    PROOF_NATS,
    REQUEST_NATS_MAX,
    SHOWING_NATS,
    SIGN_NATS,
    SUSPECT_NATS,
    Evidence,
    Scores,
)
from metrics.fleet.detector.server_state import PerServerArrays, sums_by
from metrics.fleet.detector.stops import Stops
from metrics.fleet.detector.warm_ups import WarmUps
from metrics.fleet.model import nats_between
from metrics.fleet.statistics import sum_of_others
from metrics.observation import Bools, Floats, Indices, PerNode
from metrics.small_arrays import has_any

LEARNING_NATS = 2.0  # the score at which the past of a server learns half as fast
TRUST_MIN = 1e-3  # the lowest weight of a peer, so that there is a reference even if all peers are suspect
SAME_TIME_NATS = 8.0  # the threshold of the two-sample test between a server and its peers
BACKLOG_DURATIONS = 3.0  # how long a backlog may last, in multiples of its requests' duration
BUSY_PERIOD_DURATIONS = 20.0  # how long a queue may last by chance, in multiples of its requests' duration
BUSY_MAX_S = 300.0  # the upper limit of both of these times
LATE_MAX_S = 20.0  # the longest busy period for late requests, if long requests are known not to block a server
STOP_MAX_S = 8.0  # how long some long requests may keep all workers of a server busy


class Detector(PerServerArrays):
    """The evidence against N servers, which have the caller's numbers from 0 on.

    Args:
        symptoms: those that the source can show.

    Attributes:
        hypotheses: the H that are tested.
        scores: their attempts.
        latest_nats: float64[H, N], the evidence of the latest interval in the test against the peers.
        is_proven: bool[H, N], from the proof that a server is worse than its peers until that is over. Unlike
            `scores.is_proven`, it waits until the excuse is clear. Only `is_showing` leads to an action.
        is_suspect: bool[H, N], from when it has probably become worse than them until the end of that attempt.
        stands_out: bool[len(Symptom), N], far more requests with a symptom than the peers in the latest interval.
        peers_duration: float64[N], on each server's routes in its latest interval with durations.
        has_own_clients: bool[N], the servers with sticky clients. A source sets it if it does not know the clients.
        is_mostly_slow: bool[N], those of them that are slow for more requests than one client sends.
        is_absent: bool[N], set for a recording: the servers that have not joined yet, or have been replaced.
        warm_ups: knows how much slowness the start of each server explains.
        stops: knows how often each server has stopped.
    """

    def __init__(self, symptoms: Iterable[Symptom] = Symptom) -> None:
        self.hypotheses = Hypotheses.of(symptoms)
        self._rows = HypothesisRows.of(self.hypotheses)
        self._share_hypotheses = self.hypotheses.take(self._rows.by_share)
        self.scores = Scores(self.hypotheses)
        self.latest_nats = np.zeros((len(self.hypotheses.symptom), 0))
        self.is_proven = np.zeros(self.latest_nats.shape, np.bool_)
        self.is_suspect = np.zeros(self.latest_nats.shape, np.bool_)
        self.stands_out = np.zeros((len(Symptom), 0), np.bool_)
        self._group = np.zeros(0, np.intp)
        self.peers_duration = np.zeros(0)
        self._is_new = np.zeros(0, np.bool_)  # it has joined a running service, and should be like its peers
        self.is_absent = np.zeros(0, np.bool_)
        self.warm_ups = WarmUps()
        self.stops = Stops()
        self.has_own_clients = np.zeros(0, np.bool_)
        self.is_mostly_slow = np.zeros(0, np.bool_)
        self._running = RunningServers()
        self._references = References()
        self._bad_answers = BadAnswers()
        self._missing_answers = MissingAnswers()
        self._durations = Durations(len(self._rows.by_duration))

    @property
    def recent_lags(self) -> RecentLags:
        """How much slower each server has lately been than its peers."""
        return self._durations.recent_lags

    @property
    def has_attempts(self) -> bool:
        """Whether any score is above 0."""
        return has_any(self.scores.nats > 0.0)

    def regroup(self, positions: Indices, group: Indices, service_of: Indices) -> None:
        """Reorder the servers by their previous positions, and give them these groups.

        -1 is a new server. If it joins a running service, it is expected to be like its peers.
        """
        self.rearrange(positions)
        self._group = group.copy()
        self._references.rearrange(positions, group)
        has_joined = positions < 0
        is_service_running = np.bincount(service_of, positions >= 0)[service_of] > 0.0
        self.expect_alike(has_joined & is_service_running)

    def expect_alike(self, servers: Indices | Bools) -> None:
        """Expect these servers to be like their peers, so that no difference is excused as their usual behaviour."""
        self._is_new[servers] = True

    def note_starts(self, up_s: Floats | None, warm_up_s: PerNode, is_active: Bools) -> PerNode:
        """Note each server's uptime, once in each tick; returns the warm-up that its latest start gives it."""
        if up_s is None:
            return warm_up_s
        warm_ups = self.warm_ups
        warm_ups.note_uptimes(up_s, warm_up_s, is_active, self._group)
        if has_any(warm_ups.may_be_cold):
            # Neither a warm-up nor a healthy time says how slow a server is now.
            looks_slow = self.scores.nats[AGAINST_PEERS, self.hypotheses.symptom >= Symptom.LATE].any(axis=0)
            self.recent_lags.forget(warm_ups.is_warming_up | (warm_ups.may_be_cold & ~looks_slow))
        return warm_ups.remaining_s(warm_up_s)

    def acquit(self, servers: Indices | Bools) -> None:
        """Drop the evidence against these servers, and keep their past."""
        if not self._is_new[servers].size:  # no server is selected, by indices or by a mask
            return
        self._durations.forget_outliers(servers, np.asarray(self.is_proven[:, servers].any(axis=0)))
        self.scores.forget(servers)
        self.recent_lags.forget(servers)
        self.is_proven[:, servers] = False
        self.is_suspect[:, servers] = False

    def usual_durations(self, group: Indices, server: Indices, route: Indices | None = None) -> Floats:
        """Return the usual durations of these pairs of a server and a route, float64[2, n]; NaN if unknown.

        The first row has the peers' duration. The second has the server's own past duration where that is longer.
        """
        route = np.full(len(server), NO_ROUTE) if route is None else route
        return np.asarray(np.exp(self._references.usual_levels(group, server, route, self._trust_as_peer(group))))

    def add(self, interval: Interval) -> None:
        """Take in the next interval; `resize` or `regroup` must have made room for its servers."""
        self._group = interval.group.copy()
        (requests,) = sums_by(interval.server, interval.sums[None, Sum.REQUESTS], len(interval.group))
        self._running.add(interval.seconds, requests, interval.group)
        trust = self._trust_as_peer(interval.group)
        has_past = self._durations.was_alike | ~self._is_new  # a new server's past counts once it was like its peers
        compared = self._references.compare(interval, trust, has_past=has_past)
        is_alone = self._running.alone(interval.group)
        is_any_alone = has_any(is_alone)
        if is_any_alone:
            compared = compared._replace(timed=compared.timed * ~is_alone)
        nats = self._test_hypotheses(interval, compared, trust)
        has_attempts = self.has_attempts
        if is_any_alone:  # a server cannot be slower than peers that answer nothing, or that have left
            slowness = self._rows.slowness[:, None]
            nats[:, slowness, is_alone] = 0.0
            self.scores.nats[:, slowness, is_alone & self._running.without_peers(interval.group)] = 0.0
        if has_attempts or has_any(nats > 0.0):
            evidence = self._gather_evidence(interval, compared, nats)
            self._update_verdicts(is_due=self.scores.add(evidence))
        self.latest_nats = nats[AGAINST_PEERS]
        requests_for_proof = PROOF_NATS / REQUEST_NATS_MAX  # the fewest bad requests that can prove a fault
        self.stands_out = compared.bad > 2.0 * compared.peers_share * compared.requests + requests_for_proof
        self.warm_ups.add(interval.seconds, compared.timed, compared.lag, compared.past_lag)
        self._learn(interval, compared, is_peer=trust > 0.0)

    def is_showing(self) -> Bools:
        """bool[H, N], the proven faults that the latest intervals have not clearly spoken against."""
        return np.asarray(self.is_proven & (self.scores.nats[AGAINST_PEERS] > SHOWING_NATS))

    def has_left(self) -> Bools:
        """bool[N], the servers of a recording that were replaced, and need no further proof of their silence."""
        if not has_any(self.is_absent):
            return self.is_absent
        is_proven_silent = self.is_proven.take(self._rows.by_silence, axis=0).any(axis=0)
        return np.asarray(self.is_absent & is_proven_silent)

    def looks_slow_again(self) -> Bools:
        """bool[N], the servers with a sign of slowness that the latest interval has added to. That fails probation."""
        has_sign = (self.scores.nats[AGAINST_OWN_PAST] >= SIGN_NATS) & (self.latest_nats > 0.0)
        return np.asarray(has_sign.take(self._rows.slowness, axis=0).any(axis=0))

    def proof(self, hypothesis: int, server: int) -> Proof:
        """The requests in the current attempt of the hypothesis at this index."""
        scores = self.scores
        attempt = (AGAINST_PEERS, hypothesis, server)
        return Proof(
            requests=scores.requests.item(attempt),
            bad=scores.bad.item(attempt),
            explained=scores.explained.item(attempt),
            peers_requests=scores.peers_requests.item(attempt),
            age_s=scores.age_s.item(attempt),
        )

    def suspicion(self) -> Floats:
        """float64[N], how far the evidence against each server is on the way to a proof, from 0 to 1."""
        if not self.has_attempts:
            return np.zeros(len(self._is_new))
        return np.asarray(np.minimum(self.scores.nats[AGAINST_PEERS].max(axis=0) / PROOF_NATS, 1.0))

    def excuse(self, server: int, symptom: Symptom) -> Excuse | None:
        """Why a proven difference may be no fault of the server; None if it is one.

        This is never `WARMING_UP`: `peers.py` leaves out the slowness of a warm-up, by the result of `note_starts`.
        """
        if symptom <= Symptom.REFUSED:  # errors have no excuse
            return None
        hypotheses = self.hypotheses.symptom == symptom
        # If most servers reject requests, the rest might not take their load.
        if symptom.is_rejection and self._is_shared(server, hypotheses):
            return Excuse.SHARED
        has_become_worse = self.scores.is_proven[AGAINST_OWN_PAST, hypotheses, server].any()
        if has_become_worse:
            return self._excuse_of_change(server, symptom)
        if not symptom.is_slowness:
            return Excuse.ALWAYS_REJECTING if symptom.is_rejection else None
        # It is as fast as before. So either its peers have become faster, or it has always been slower, as with older
        # hardware.
        was_alike = symptom is Symptom.SLOW and (self._durations.was_alike[server] or self._is_new[server])
        return Excuse.OVERTAKEN if was_alike else Excuse.ALWAYS_SLOWER

    def _is_shared(self, server: int, hypotheses: Bools) -> bool:
        """Whether most servers of this server's group have a sign of one of these faults."""
        in_group = (self._group == self._group[server]) & ~self.is_absent & self._running.peers(self._group)
        has_sign = (self.scores.nats[AGAINST_OWN_PAST, hypotheses][:, in_group] >= SIGN_NATS).any(axis=0)
        return bool(2 * np.count_nonzero(has_sign) > len(has_sign))

    def _excuse_of_change(self, server: int, symptom: Symptom) -> Excuse | None:
        """Why a server that has become worse may have no fault."""
        if symptom.is_slowness and self._is_cold(server):
            return Excuse.COLD_CACHE
        if not self.has_own_clients[server]:
            return None
        # With cookies or a hash, one client can make its server look bad, but it cannot spoil most of its requests.
        if symptom.is_slowness:
            hits_all = self.is_mostly_slow[server]
        else:
            largest = self.hypotheses.is_largest & (self.hypotheses.symptom == symptom)
            hits_all = self.is_showing()[largest, server].any()
        return None if hits_all else Excuse.ONE_CLIENT

    def _is_cold(self, server: int) -> bool:
        """Whether the start of a server explains its slowness."""
        if not self.warm_ups.may_be_cold[server]:
            return False
        is_like_cold_cache = bool(self.recent_lags.is_like_cold_cache()[server])
        return self.warm_ups.explains_slowness(server, self._group, is_like_cold_cache=is_like_cold_cache)

    def _trust_as_peer(self, group: Indices) -> Floats:
        """float64[N], how much each server counts as a peer, up to 1. It is 0 only for a server that has left."""
        is_peer = self._running.peers(group)
        if not self.has_attempts:
            return _FULL_TRUST * is_peer
        return np.maximum(_weight_if_below(SUSPECT_NATS, self.scores.nats[AGAINST_PEERS]), TRUST_MIN) * is_peer

    def _gather_evidence(self, interval: Interval, compared: Comparison, nats: Floats) -> Evidence:
        """Return what an interval says about each hypothesis."""
        symptom = self.hypotheses.symptom
        backlog_s, busy_period_s = self._queueing_times_s(interval, compared)
        requests = compared.totals[Sum.REQUESTS]
        return Evidence(
            seconds=interval.seconds,
            nats=nats,
            requests=requests,
            peers_requests=sum_of_others(requests, interval.group),
            bad=compared.totals[symptom],
            explained=requests * compared.peers_share[symptom],
            backlog_s=backlog_s,
            busy_period_s=busy_period_s,
            counts_twice=(symptom == Symptom.SLOW)[:, None] & interval.counts_twice,
        )

    def _test_hypotheses(self, interval: Interval, compared: Comparison, trust: Floats) -> Floats:
        """float64[TESTS, H, N], the evidence in an interval, by the statistical test that fits each hypothesis."""
        hypotheses = self.hypotheses
        rows = self._rows
        nats = np.full(self.scores.nats.shape, np.inf)  # a silence has no other evidence than the missing answers
        if rows.by_share.size:
            nats[:, rows.by_share] = self._bad_answers.evidence(
                self._share_hypotheses, compared, interval.seconds, self._is_new
            )
            self._limit_by_missing_answers(nats, interval, compared.totals, trust)
        if rows.by_stops.size:
            # Stops are remembered for a while, so those of a warm-up would count after it.
            of_stops = self.stops.evidence(interval, is_peer=trust > 0.0)
            nats[:, rows.by_stops] = np.where(self.warm_ups.is_warming_up, -np.inf, of_stops)
        if rows.by_duration.size:
            factor = hypotheses.size.take(rows.by_duration, axis=0)
            of_durations = self._durations.evidence(factor, compared, interval, trust, self._is_new)
            nats[:, rows.by_duration] = _within_score_against_peers(of_durations, self.scores.nats[:, rows.by_duration])
            self.peers_duration = np.where(compared.timed > 0.0, np.exp(compared.peers_level), self.peers_duration)
        return nats

    def _limit_by_missing_answers(self, nats: Floats, interval: Interval, totals: Floats, trust: Floats) -> None:
        """Cap the evidence for rejections and silences, in place, by how many of a server's usual answers are missing.

        Usually there is no sign of either fault, and the expected answers are then not computed.
        """
        may_reject = has_any(np.maximum(nats, self.scores.nats).take(self._rows.rejections, axis=1) > 0.0)
        if may_reject or not self._missing_answers.skip(interval, totals):
            limits = self._missing_answers.evidence_max(self.hypotheses, interval, totals, trust, self._is_new)
            np.minimum(nats, limits, out=nats)
            return
        answers = totals[Sum.REQUESTS] - totals[Symptom.SILENT]
        for row in self._rows.by_silence.tolist():
            nats[:, row] = answers * np.log1p(-self.hypotheses.size[row])

    def _queueing_times_s(self, interval: Interval, compared: Comparison) -> tuple[Floats, Floats]:
        """Return `backlog_s` and `busy_period_s` of `Evidence`: how long a healthy server's queue may look bad."""
        rows = self._rows
        backlog_s = np.zeros(self.is_proven.shape)
        busy_period_s = np.zeros(self.is_proven.shape)
        if not rows.by_duration.size:
            return backlog_s, busy_period_s

        late_s = LATE_TIMES * interval.unit_s * self.peers_duration
        busy_period_s[rows.late] = np.minimum(BUSY_PERIOD_DURATIONS * late_s, LATE_MAX_S)

        # Under load, a healthy server has long queues by chance. The longer its requests take, the longer these last.
        timed = compared.totals[Sum.TIMED]
        level = compared.totals[Sum.LOG_DURATION] / np.maximum(timed, 1.0)
        duration_s = interval.unit_s * np.exp(level) * (timed > 0.0)
        by_chance_s = interval.unit_s * self._durations.by_chance
        may_queue = np.concatenate([rows.by_duration, rows.late]) if interval.may_stall else rows.by_duration
        backlog_s[may_queue] = np.minimum(BACKLOG_DURATIONS * duration_s, BUSY_MAX_S)
        busy_period_s[may_queue] = np.minimum(BUSY_PERIOD_DURATIONS * np.minimum(duration_s, by_chance_s), BUSY_MAX_S)

        # A few long requests can occupy all workers of a healthy server, which then answers nothing.
        stop_s = np.where(by_chance_s > 0.0, np.minimum(BUSY_PERIOD_DURATIONS * by_chance_s, STOP_MAX_S), STOP_MAX_S)
        busy_period_s[rows.by_silence] = stop_s * (compared.totals[Symptom.SILENT] > 0.0)
        return backlog_s, busy_period_s

    def _update_verdicts(self, is_due: Bools) -> None:
        """Update `is_proven` and `is_suspect`. `is_due` has the attempts that are strong and long enough."""
        scores = self.scores
        scores.is_proven |= self._keep_if_above_peers(is_due)
        # A proof waits until it is clear whether the server has changed, since that decides about its excuse.
        has_changed = scores.is_proven[AGAINST_OWN_PAST]
        is_unchanged = scores.nats[AGAINST_OWN_PAST] < SIGN_NATS
        self.is_proven = scores.is_proven[AGAINST_PEERS] & (self.is_proven | has_changed | is_unchanged)

        self.is_suspect &= scores.nats[AGAINST_OWN_PAST] > 0.0
        may_be_suspect = (scores.nats >= SUSPECT_NATS) & ~self.is_suspect
        self.is_suspect |= self._keep_if_above_peers(may_be_suspect)[AGAINST_OWN_PAST]

    def _keep_if_above_peers(self, attempts: Bools) -> Bools:
        """Keep only the attempts with a clearly higher share of bad requests than the peers had in the same time.

        `attempts` is bool[TESTS, H, N], and is changed in place. Attempts that test no share always stay.
        """
        if not has_any(attempts):
            return attempts
        scores = self.scores
        has_share = self.hypotheses.symptom < Symptom.SLOW
        tested = attempts & has_share[:, None]
        if has_any(tested):
            requests = scores.requests[tested]
            bad = scores.bad[tested]
            explained = scores.explained[tested]
            # The peers may get no requests while a server attracts all of them with quick errors.
            peers_requests = scores.peers_requests[tested] + PRESENT_REQUESTS
            nats = nats_between(bad, requests, peers_requests * explained / requests, peers_requests)
            attempts[tested] = (bad > explained) & (nats >= SAME_TIME_NATS)
        return attempts

    def _learn(self, interval: Interval, compared: Comparison, is_peer: Bools) -> None:
        """Add the interval to each server's past, but hardly for a suspect one, whose fault must not become usual."""
        learning = self._learning_speed() * interval.learned_share
        group = interval.group
        usual_requests = np.bincount(group, compared.totals[Sum.REQUESTS])[group] / np.bincount(group, is_peer)[group]
        # The past fades with time, but more slowly while there are few requests to replace it.
        passed = np.minimum(interval.seconds / PAST_S, usual_requests / PAST_REQUESTS)
        retention = np.exp(-passed * learning)
        self._references.learn(learning, retention)
        self._bad_answers.learn(compared, learning, retention)
        self._missing_answers.learn(interval, compared.totals, learning, retention)
        self._durations.learn(compared, learning, retention)

    def _learning_speed(self) -> Floats:
        """float64[N], how fast each server's past may learn, from 0 to nearly 1."""
        nats = self.scores.nats
        if not self.has_attempts:
            return _FULL_LEARNING.repeat(len(self._is_new))
        was_alike = self._bad_answers.was_alike.copy()
        was_alike[Symptom.SLOW] = self._durations.was_alike
        # A server that has never been like its peers must learn its difference, so only a change stops it.
        suspicion_nats = np.where(was_alike[self.hypotheses.symptom], nats[AGAINST_PEERS], nats[AGAINST_OWN_PAST])
        return _weight_if_below(LEARNING_NATS, suspicion_nats[~self.hypotheses.by_stops])


def _within_score_against_peers(nats: Floats, scores: Floats) -> Floats:
    """Limit in place the evidence of a change, so that its score does not pass the one against the peers.

    Both arrays are float64[TESTS, H, N]. Durations are noisy, so taking the weaker evidence of each single interval
    would hold back the proof of a gradual change.
    """
    lead = np.maximum(scores[AGAINST_PEERS] - scores[AGAINST_OWN_PAST], 0.0)
    np.minimum(nats[AGAINST_OWN_PAST], nats[AGAINST_PEERS] + lead, out=nats[AGAINST_OWN_PAST])
    return nats


def _weight_if_below(limit: float, nats: Floats) -> Floats:
    """float64[N], a logistic weight: near 1 if all of a server's scores, float64[H, N], are below the limit."""
    return np.asarray(1.0 / (1.0 + np.exp(nats.max(axis=0) - limit)))


# The weights of a server whose scores are all 0.
_FULL_TRUST = _weight_if_below(SUSPECT_NATS, np.zeros((1, 1)))
_FULL_LEARNING = _weight_if_below(LEARNING_NATS, np.zeros((1, 1)))
