"""Turns a balancer's counts for each server and second into the signals that `peers.py` compares.

Each signal is a share: a number of bad cases, divided by a total.

| signal | bad cases | total |
|---|---|---|
| errors | failed requests | requests that ended |
| unanswered | requests that clients gave up, or that wait for over `ANSWER_S` | requests that began before that |
| slow | seconds whose mean duration was far above that of the last minutes at its peers | seconds with answers |
| rejected | unusual 3xx and 4xx, in place of a server's usual answers | requests that ended |

A high share alone does not make a server bad. The detector must also prove that the difference is not chance.
`counted/judge.py` passes each reading to the detector, and adds its verdicts to the signals.

The method is sums over sliding windows. Open requests and queue waits follow from Little's law, and fixed thresholds
decide which answers came too late for their clients. This file also computes the traffic of each server and the totals
of each service. A *reading* is the change in the counters since the last poll. Array shapes: W windows, N servers,
S services.
"""

import math
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from metrics.copies import changed
from metrics.figures import Usual
from metrics.fleet.counted.durations import RESOLUTION_MS, Durations, Means, SlowSeconds, alike_up_to_ms
from metrics.fleet.counted.judge import CounterJudge, Timing
from metrics.fleet.counted.open_requests import PATIENCE_TIMES, OpenRequests
from metrics.fleet.counted.queue_waits import QueueWaits, queue_waits
from metrics.fleet.detector.early_signs import early_signs
from metrics.fleet.detector.hypotheses import LATE_TIMES
from metrics.fleet.detector.interval import Symptom
from metrics.fleet.detector.references import PAST_S
from metrics.fleet.detector.server_state import sums_by
from metrics.fleet.detector.signals import (
    ERRORS,
    ERRORS_WORSE_BY,
    PROBATION_SHARE,
    REJECTED,
    SLOW,
    UNANSWERED,
    rejected_signal,
    response_times,
    signal_of,
    unusual_rejections,
)
from metrics.fleet.detector.starts import PAUSE_S, Starts
from metrics.fleet.difference import Difference
from metrics.fleet.positions import previous_positions, rearranged
from metrics.fleet.recent_readings import RecentReadings
from metrics.fleet.server_load import ROUNDING_MAX_MS, ROUNDINGS_MIN
from metrics.fleet.statistics import TINY, group_quantile, sum_of_others
from metrics.fleet.usual.memory import FAILING_SHARE, ServerTimes
from metrics.fleet.usual.service import SLOWER_TIMES
from metrics.fleet.warm_up import REQUESTS_MIN
from metrics.fleet.windows import USUAL_WINDOWS_S
from metrics.kpi import ERROR_RATIO, SLOW_RATIO
from metrics.number_text import percent
from metrics.observation import (
    ANSWER_S,
    Activity,
    Bools,
    Count,
    Counted,
    Floats,
    NodeId,
    PerNode,
    RequestCounts,
    ResponseTimes,
    ServiceRequests,
    Traffic,
)
from metrics.small_arrays import clipped, has_all, has_any

WINDOWS_S = USUAL_WINDOWS_S
SLOW_WORSE_BY = 0.25  # by how much a server's share of slow seconds must exceed its peers' share
SLOW_BY_CHANCE = 0.1  # share of a healthy service's seconds that may be slow
PATIENCE_MS = 10_000.0  # if the balancer cannot see clients leave, they are assumed to give up after this time
DOUBT_MS = 1000.0 * ANSWER_S  # mean duration above which some clients may have left
DOUBT_TIMES = 2.0  # multiple of the usual duration that the mean must exceed as well
# Indices of the last rows of `ActivityEvidence._slow`, which explains them.
_SLOW_BY_USUAL, _MEASURED_BY_USUAL, _DELAYED, _LONG_QUEUED, _TOO_LATE, _UNCERTAIN, _UNSEEN, _HIDDEN = range(-8, 0)


class ActivityEvidence:
    """Keeps the recent counts of each server, and computes the signals from them.

    Args:
        took_error_ms: by how much the source's sums of durations may be too high.
        judges: False to skip the detector, because it already judges an access log of the same requests.

    Attributes:
        servers: their names, in the order of all arrays.
        slower_by_ms: by how much each server may always be slower than its peers; set it before `add`.
    """

    def __init__(self, took_error_ms: float, *, judges: bool = True) -> None:
        self._uses_detector = judges
        self.servers: tuple[str, ...] = ()
        self.slower_by_ms: PerNode = 0.0
        self._usual_shares: Floats = np.zeros(0)  # the share of each server's answers that are real work
        self._took_error_ms = took_error_ms
        self._judge = CounterJudge()
        self._open_requests = OpenRequests()
        self._durations = Durations(took_error_ms)
        self._counts = RecentReadings(WINDOWS_S[-1] + ANSWER_S, divides=not judges)
        # The rows of `_slow`:
        # - 0, 1: slow seconds and all seconds with answers, compared with the peers
        # - _SLOW_BY_USUAL, _MEASURED_BY_USUAL: the same two, compared with the service's usual response time
        # - _DELAYED: answers that were slow although the server's durations look usual
        # - _LONG_QUEUED: requests with a long wait in the balancer's queue
        # - _TOO_LATE, _UNCERTAIN: answers that probably, and possibly, came after their clients had left
        # - _UNSEEN, _HIDDEN: requests whose results a reload has hidden; the known number, and an upper bound
        self._slow = RecentReadings(WINDOWS_S[-1], divides=not judges)
        self._service_of = np.zeros(0, np.intp)
        self._group_of = np.zeros(0, np.intp)
        self._counted_since_s = np.zeros(0)  # when the counts of each server begin, in wall-clock time
        self._slow_by_usual = SlowSeconds(took_error_ms)
        # The usual duration of each server's service if that has a slowdown; else NaN.
        self._before_slowdown_ms = np.zeros(0)
        self._before_acceptance_ms = np.zeros(0)  # its former duration, if slowness was lately accepted as normal
        self._has_slowdown = False
        self._slowdown_at_s = np.zeros(0)  # when its service last had a slowdown; -inf if it never has
        self._long_queued = np.zeros(0)  # the requests in the balancer's queue that are known to have waited for long
        self._knows_usual = np.zeros(0, np.bool_)
        self._starts = Starts()
        self._refused_s = np.zeros(0)  # when each server last refused a connection; -inf if it never has
        self._rejected_s = np.zeros(0)  # when it was last proven to reject requests, or was out or on probation for it
        self._is_drained = np.zeros(0, np.bool_)
        self._on_probation = np.zeros(0, np.bool_)
        self._peer_left_s = np.zeros(0)  # when a peer last left with its recent counts; -inf if none has
        self._coarse_at_s: dict[str, float] = {}  # when each server's durations last lacked long polls
        self._at_s = 0.0

    @property
    def evidence_s(self) -> Floats:
        """float64[N], for how long there have been counts of each server, s."""
        return self._at_s - self._counted_since_s

    @property
    def up_s(self) -> Floats:
        """float64[N], the time since the latest start of each server that the counts show, s; or infinite."""
        return self._starts.up_s

    def add(
        self,
        activity: Activity,
        service_of: NDArray[np.int32],
        group_of: NDArray[np.int32] | None = None,
        weights: PerNode = 1.0,
    ) -> None:
        """Add the latest reading of the counters.

        Both arrays are int32[N]: servers of one service do the same work, and those of one group are peers. By default
        each service is one group. `weights` are the servers' weights at the balancer.
        """
        self._follow_servers(activity, service_of, service_of if group_of is None else group_of)
        self._at_s = activity.at_s
        length_s = max(activity.length_s, 1e-3)
        # After a long pause between readings, counting begins again. A log has its own way to notice missing lines.
        is_gap = self._uses_detector and length_s > PAUSE_S
        is_new = np.asarray(np.isnan(activity.counts).any(axis=0) | is_gap)
        self._counts.add(activity.at_s, length_s, np.where(is_new, np.float32(0.0), activity.counts))
        counts = self._counts.latest
        durations = self._durations
        self._note_pauses(counts, length_s, is_new)
        self._note_coarse_times(activity.coarsely_timed)
        self._judge.drop_before(self.evidence_s - length_s + 0.5)
        durations.begin_again(self._is_drained | (self.evidence_s <= length_s))

        durations.hurry(self._on_probation | self._is_drained)
        self._usual_shares = self._usual_answer_shares()
        error_free = self._error_free_shares()
        means = durations.add(counts, length_s, self._service_of, self.slower_by_ms, self._usual_shares, error_free)
        if self._uses_detector:
            self._judge_reading(length_s, means, np.where(is_new, 0.0, weights))
        late = self._late_answers(counts)
        long_queued = self._count_long_queued(counts)
        unseen = np.zeros(len(self.servers)) if activity.unseen is None else activity.unseen
        rows = [*durations.seconds, *self._seconds_by_usual(), self._delayed_answers(), long_queued, late]
        rows += [self._uncertain_answers(), unseen, self._hidden_at_most(activity)]
        self._slow.add(activity.at_s, length_s, np.array(rows, np.float32))

    def note_usual(self, usual: Sequence[Usual]) -> None:
        """Note what is usual for each service, in the order of their numbers. It holds until the next call."""
        self._durations.allowed_ms = np.array([baseline.allowed_ms for baseline in usual])[self._service_of]
        is_slow = np.array([baseline.slowdown is not None for baseline in usual], np.bool_)[self._service_of]
        self._slowdown_at_s[is_slow] = self._at_s
        if self._has_slowdown:
            is_slow |= self._is_still_partly_slow()
        usual_ms = np.array([baseline.time_ms for baseline in usual])[self._service_of]
        self._before_slowdown_ms = np.where(is_slow, usual_ms, np.nan)
        self._before_acceptance_ms = np.array([baseline.former_ms for baseline in usual])[self._service_of]
        self._has_slowdown = has_any(is_slow)
        self._knows_usual = np.isfinite([baseline.time_ms for baseline in usual])[self._service_of]

    def server_times(self, serving: Bools) -> ServerTimes:
        """Return what each server has lately done; only those that are `serving`, bool[N], have a response time."""
        totals = self._counts.totals(WINDOWS_S)
        ended, errors, given_up = totals[1].take([Count.ENDED, Count.ERRORS, Count.GIVEN_UP], axis=0)
        has_answers = serving & (totals[-1, Count.ANSWERED] > 0.0)
        delayed, unseen = self._slow.totals(WINDOWS_S)[1].take([_DELAYED, _UNSEEN], axis=0)
        counted_s = clipped(self.evidence_s, 1.0, WINDOWS_S[1])
        time_ms = np.where(has_answers, self._durations.latest_ms, np.nan)
        return ServerTimes(
            time_ms,
            rate=(ended + given_up) / counted_s,
            bad_rate=(errors + given_up + delayed) / counted_s,
            queued_rate=delayed / counted_s,
            unseen_rate=unseen / counted_s,
            waiting=self._open_requests.backlog + self._counts.latest[Count.SERVICE_QUEUED],
        )

    def slow_by_usual(self) -> RequestCounts | None:
        """Return the seconds that are slower than the baseline, in services with a slowdown; None without any."""
        if not self._has_slowdown:
            return None
        slow, measured = self._slow.totals(WINDOWS_S).take([_SLOW_BY_USUAL, _MEASURED_BY_USUAL], axis=1).swapaxes(0, 1)
        return _slow_signal(slow, measured)

    def note_probations(self, *, drained: Bools, partly: Bools) -> None:
        """Note which servers the controller has drained, and which ones get only a part of their requests.

        A gap in a server's requests usually means a restart, and earns it time to warm up. A drain must not have that
        effect, so the server's slowness counts as soon as it is back. Both arguments are bool[N].
        """
        self._is_drained = drained
        self._on_probation = partly & ~drained
        if not has_any(drained | partly):
            return
        self._starts.explain_pause(drained)
        self._judge.detector.acquit(drained)
        self._judge.detector.expect_alike(drained | partly)  # a known fault must not become the server's baseline

    def note_ejections(self, ejected: Bools) -> None:
        """Note which servers the balancer has ejected, as bool[N].

        An ejection counts as a restart only if the server has just refused connections.
        """
        if not has_any(ejected):
            return
        self._starts.explain_pause(ejected)
        is_down = ejected & (self._at_s - self._refused_s < WINDOWS_S[1])
        self._refused_s[is_down] = self._at_s
        self._starts.note_start(is_down)

    def note_admissions(self, since_s: Floats, still_running: frozenset[NodeId]) -> None:
        """Note since when each server has been in service, float64[N]. Older evidence can prove nothing.

        The pause of the servers that are out of service but `still_running` shows no start.
        """
        if still_running:
            self._starts.explain_pause(np.array([server in still_running for server in self.servers], np.bool_))
        self._judge.drop_before(self._at_s - since_s + ANSWER_S)  # a return is seen only after its first reading

    def signals(self) -> tuple[RequestCounts, ...]:
        """Return the current signals. "rejected" is included only after some server was proven to reject requests."""
        totals = self._counts.totals(WINDOWS_S).swapaxes(0, 1)
        ended = totals[Count.ENDED]
        meaning = "answered with an error"
        errors = RequestCounts(ERRORS, meaning, ERROR_RATIO, WINDOWS_S, totals[Count.ERRORS], ended, ERRORS_WORSE_BY)
        signals = [errors, self._unanswered_signal(), self._slow_seconds_signal()]
        if has_any(self._rejected_s > -np.inf):
            bad = unusual_rejections(totals[Count.REDIRECTED] + totals[Count.REJECTED], ended, self._judge.group)
            signals.append(rejected_signal(WINDOWS_S, bad * self._has_rejected(), ended))
        has_requests = (ended[1] > 0.0) | (self._open_requests.late > 0.0)
        return tuple(
            self._with_descriptions(self._judge.judged(signal, has_requests, self._on_probation)) for signal in signals
        )

    def note_starts(self, up_s: Floats | None, warm_up_s: PerNode) -> PerNode:
        """Note each server's uptime, as in `Counts`; returns the warm-up that its latest start gives it."""
        return self._judge.detector.note_starts(up_s, warm_up_s, ~self._is_drained)

    def differences(self, with_own_clients: frozenset[NodeId] = frozenset()) -> list[Difference]:
        """Return the proven differences between servers and their peers, with any reasons to tolerate them.

        `with_own_clients` names the servers with sticky clients, where a single client could cause a difference.
        """
        detector = self._judge.detector
        has_own_clients = np.array([server in with_own_clients for server in self.servers], bool)
        detector.has_own_clients = has_own_clients & ~self._on_probation
        detector.is_mostly_slow = self._durations.is_steadily_slow
        return self._judge.differences(self.servers)

    def early_signs(self) -> dict[str, str]:
        """Return the servers that show a clear sign of a fault in the latest counts, mapped to the signal's name."""
        signals = {}
        for server, symptom in early_signs(self._judge.detector, may_stall=False).items():
            signals[self.servers[server]] = UNANSWERED if symptom is Symptom.LATE else signal_of(symptom)
        return signals

    def slower_servers(self) -> dict[str, str]:
        """Describe the response times of each server that is measurably slower than its peers, even if not faulty."""
        if not self._judge.detector.recent_lags.may_have_slower:
            return {}
        means_ms = self._stated_ms(WINDOWS_S[-1])
        slower = self._judge.detector.recent_lags.slower(*means_ms)
        return {self.servers[server]: response_times(*means_ms[:, server]) for server in slower}

    def traffic(self) -> Traffic:
        """Return the request rates and open requests of each server in the shortest window.

        By Little's law, the durations of a second add up to the mean number of open requests. They lack the requests
        that have not ended, so the backlog counts where it is larger. Idle streams are no part of it.
        """
        window_s = WINDOWS_S[0]
        backlog = self._open_requests.backlog - self._open_requests.idle
        rates = self._counts.totals(WINDOWS_S)[0] / window_s
        rates[:, self.evidence_s < 1.0] = np.nan
        open_requests = np.maximum(rates[Count.TOOK_MS] / 1000.0, backlog - 1.0)  # a single one is there by chance
        started, ended, errors = rates.take([Count.STARTED, Count.ENDED, Count.ERRORS], axis=0)
        durations = self._counts.totals(WINDOWS_S).take([Count.ANSWERED, Count.TOOK_MS], axis=1)
        open_requests = np.maximum(open_requests, 0.0)
        waits = self._queue_waits()
        return Traffic(
            window_s,
            started,
            ended,
            errors,
            open_requests,
            backlog,
            durations=durations,
            queue=None if waits is None else np.stack([waits.least_ms, waits.most_ms], axis=1)[..., self._service_of],
            untimed=self._untimed(waits),
        )

    def service_requests(self, services: int, *, sees_clients_leave: bool) -> ServiceRequests:
        """Return what the clients of each service got. `services` is the number of services.

        If the balancer has no totals for a service, the counts of its servers are added up. Some balancers do not
        notice that a client has left, and count the answer as good. For those, `failed` includes late answers.
        """
        windows = np.concatenate([self._counts.totals(WINDOWS_S), self._slow.totals(WINDOWS_S)], axis=1)
        rows = (Count.SERVICE_REQUESTS, Count.SERVICE_FAILED, Count.STARTED, Count.ENDED, Count.ERRORS, Count.GIVEN_UP)
        by_row = windows.swapaxes(0, 1).take((*rows, _TOO_LATE), axis=0)
        requests, failed, started, ended, errors, given_up, late = self._by_service(by_row, services)
        unanswered = np.maximum(started - ended, 0.0)
        given_up = np.minimum(given_up, unanswered)  # the others were closed after their answer
        has_totals = requests[-1] > 0.0  # the balancer counts for the service as a whole
        requests = np.where(has_totals, requests, ended + given_up)
        failed = np.minimum(np.where(has_totals, failed, errors + given_up), requests)
        too_late = np.minimum(0.0 if sees_clients_leave else late, requests - failed)
        queued = np.bincount(self._service_of, self._counts.latest[Count.SERVICE_QUEUED], services)
        of_nodes = windows[:, Count.ERRORS] + windows[:, Count.GIVEN_UP] + windows[:, _TOO_LATE]
        answered = windows[:, Count.ANSWERED]
        # An overload may be all that IACE has seen. So while many requests fail, every long wait is doubtful.
        is_troubled = (failed > FAILING_SHARE * requests)[:, self._service_of]
        doubt_ms = np.where(is_troubled, np.minimum(self._doubt_ms, PATIENCE_MS), self._doubt_ms)
        may_be_late = windows[:, Count.TOOK_MS] > answered * doubt_ms
        doubtful_at_servers = answered * may_be_late + windows[:, _LONG_QUEUED]
        rejections = windows[:, Count.REJECTED] + windows[:, Count.SERVICE_REJECTED]
        # Some requests are open at every reload. They matter only if fewer of a server's requests are seen to end.
        unseen = windows[:, _UNSEEN] * (windows[:, _UNSEEN] > windows[:, Count.ENDED])
        uncertain = windows[:, _UNCERTAIN] + self._open_requests.unexplained(doubt_ms[1] / 1000.0)
        answers = [rejections, doubtful_at_servers, windows[:, _DELAYED], unseen, uncertain, windows[:, _HIDDEN]]
        rejected, doubtful, delayed, unseen, uncertain, hidden = self._by_service(np.array(answers), services)
        return ServiceRequests(
            WINDOWS_S,
            requests,
            failed + too_late,
            queued.astype(np.float64),
            errors + given_up,
            of_nodes,
            rejected=rejected,
            late=None if sees_clients_leave else np.maximum(doubtful, too_late),
            by_servers=~has_totals & (requests[-1] > 0.0),
            too_late=too_late,
            delayed=delayed,
            unseen=unseen if has_any(unseen) else None,
            uncertain=None if sees_clients_leave else uncertain[1],
            hidden=hidden[1] if has_any(hidden[1]) else None,
        )

    def _service_total(self, values: Floats) -> Floats:
        """Return float64[N], for each server the sum of these values over its service."""
        return np.asarray(np.bincount(self._service_of, values)[self._service_of])

    def _count_long_queued(self, counts: Floats) -> Floats:
        """Return float64[N], the requests of the latest reading that have waited for long in the balancer's queue.

        The durations of answers lack that wait, which follows from the queue's length. When an overload ends, the queue
        empties in seconds. Its requests have waited as long as before, so they count until they have ended.
        """
        service_rate = self._counts.totals(WINDOWS_S)[0, Count.SERVICE_REQUESTS] / WINDOWS_S[0]
        queued = counts[Count.SERVICE_QUEUED]
        by_length = np.maximum(queued - ANSWER_S * service_rate, 0.0)
        earlier = self._long_queued
        not_served = earlier - counts[Count.SERVICE_REQUESTS]
        still_queued = np.minimum(not_served, queued)
        self._long_queued = np.maximum(by_length, still_queued)
        return np.asarray(np.maximum(by_length, earlier))

    def _is_still_partly_slow(self) -> Bools:
        """Return bool[N], whether the slowdown of a server's service has just ended, and some servers are still slow.

        A slowdown ends once the typical server is quick, which is halfway through a rolling restart. The others look
        like their own last minutes, so only what is usual still shows that they are slow.
        """
        seconds = self._slow.totals(WINDOWS_S)[1]
        slow = self._service_total(seconds[_SLOW_BY_USUAL])
        measured = self._service_total(seconds[_MEASURED_BY_USUAL])
        has_just_ended = self._at_s - self._slowdown_at_s < PAST_S
        is_allowed = self._durations.allowed_ms > 0.0
        return np.asarray(has_just_ended & ~is_allowed & (slow > SLOW_BY_CHANCE * measured))

    def _queue_waits(self) -> QueueWaits | None:
        """Return the waits in the balancer's queue of each service; None without a queue."""
        if not has_any(self._counts.totals(WINDOWS_S)[-1, Count.SERVICE_QUEUED]):
            return None
        history, ages_s, lengths_s = self._counts.history([Count.SERVICE_QUEUED, Count.WAITING, Count.SERVICE_REQUESTS])
        return queue_waits(self._by_service(history, int(self._service_of.max()) + 1), ages_s, lengths_s, WINDOWS_S)

    def _untimed(self, waits: QueueWaits | None) -> Floats:
        """Return float64[W, N], the requests of unknown duration; infinite where a mean would be misleading."""
        hidden = self._slow.totals(WINDOWS_S)[:, _UNSEEN]
        if waits is not None:
            answered = self._counts.totals(WINDOWS_S)[:, Count.ANSWERED]
            of_service = np.array([self._service_total(window) for window in answered])
            hidden = hidden + waits.untimed[:, self._service_of] * answered / np.maximum(of_service, 1.0)
        hidden = np.where(self._at_s - self._peer_left_s < np.array(WINDOWS_S)[:, None], np.inf, hidden)
        if not self._coarse_at_s:
            return hidden
        ages_s = self._at_s - np.array([self._coarse_at_s.get(server, -math.inf) for server in self.servers])
        return np.where(ages_s < np.array(WINDOWS_S)[:, None], np.inf, hidden)

    def _note_coarse_times(self, servers: frozenset[str]) -> None:
        """Remember the servers with rounded durations, for as long as a window has these."""
        recent = {server: at_s for server, at_s in self._coarse_at_s.items() if self._at_s - at_s < WINDOWS_S[-1]}
        self._coarse_at_s = recent | dict.fromkeys(servers, self._at_s)

    def _by_service(self, counts: Floats, services: int) -> Floats:
        """Return float64[rows, W, S], the sums of float64[rows, W, N]."""
        rows, windows, servers = counts.shape
        sums = sums_by(self._service_of, counts.reshape(rows * windows, servers), services)
        return sums.reshape(rows, windows, services)

    @property
    def _calm_ms(self) -> Floats:
        """float64[N], the duration in each server's service while nothing is wrong; NaN if that is unknown."""
        return np.fmin(self._durations.peers_ms, self._before_slowdown_ms)

    @property
    def _doubt_ms(self) -> Floats:
        """float64[N], the duration from which clients may have left. An accepted slowdown does not raise it."""
        return np.fmax(DOUBT_MS, DOUBT_TIMES * np.fmin(self._calm_ms, self._before_acceptance_ms))

    def _late_answers(self, counts: Floats) -> Floats:
        """Return the good answers in the latest `counts` that came so late that their clients have probably left."""
        answered, took_ms = self._counts.totals(WINDOWS_S)[0].take([Count.ANSWERED, Count.TOOK_MS], axis=0)
        # The clients of a service that is always slow wait for longer.
        patience_ms = np.maximum(PATIENCE_MS, PATIENCE_TIMES * self._calm_ms)
        is_late = (answered >= REQUESTS_MIN) & (took_ms > answered * patience_ms)
        return np.asarray(np.maximum(counts[Count.ENDED] - counts[Count.ERRORS], 0.0) * is_late)

    def _uncertain_answers(self) -> Floats:
        """Return how many answers of the latest reading may have come too late; the mean of a window hides a few."""
        answered, took_ms = self._counts.latest.take([Count.ANSWERED, Count.TOOK_MS], axis=0)
        return np.asarray(np.minimum(took_ms // PATIENCE_MS, answered) * (took_ms > self._doubt_ms * answered))

    def _hidden_at_most(self, activity: Activity) -> Floats:
        """Return the requests that were open at a reload, and those that may have come since the reading before it."""
        if activity.unseen is None:
            return np.zeros(len(self.servers))
        rate = self._counts.totals(WINDOWS_S)[0, Count.STARTED] / WINDOWS_S[0]
        return np.asarray(activity.unseen + rate * activity.length_s)

    def _seconds_by_usual(self) -> Floats:
        """Return float64[2, N], the `SlowSeconds` result of the latest reading against the pre-slowdown baseline."""
        if not self._has_slowdown:
            return np.zeros((2, len(self.servers)))
        answered, took_ms = self._counts.latest.take([Count.ANSWERED, Count.TOOK_MS], axis=0)
        limit_ms = alike_up_to_ms(self._before_slowdown_ms, SLOWER_TIMES, self.slower_by_ms)
        return self._slow_by_usual.add(answered, took_ms, limit_ms)

    def _delayed_answers(self) -> Floats:
        """Return the answers of the latest reading that were slow, although their server's durations look usual.

        They have waited in the balancer's queue. Or they took over `DOUBT_MS` in a service that fails, and has never
        been seen calm, so that its last minutes may be those of an overload.
        """
        answered, took_ms = self._counts.latest.take([Count.ANSWERED, Count.TOOK_MS], axis=0)
        totals = self._counts.totals(WINDOWS_S)
        queued = self._service_total(totals[0, Count.SERVICE_QUEUED])
        ended = self._service_total(totals[0, Count.ENDED])
        limit_ms = self._durations.limit_ms
        has_queued = 1000.0 * queued > limit_ms * ended  # by Little's law, with a reading each second

        may_never_have_been_calm = ~self._knows_usual & ~(limit_ms < DOUBT_MS)
        is_long = (took_ms > DOUBT_MS * answered) & may_never_have_been_calm
        if not has_any(is_long):
            return np.asarray(answered * has_queued)
        failed = self._service_total(totals[-1, Count.ERRORS] + totals[-1, Count.GIVEN_UP])
        is_failing = failed > FAILING_SHARE * self._service_total(totals[-1, Count.ENDED])
        return np.asarray(answered * (has_queued | (is_long & is_failing)))

    def _judge_reading(self, length_s: float, means: Means, weights: Floats) -> None:
        """Give the latest reading to the detector."""
        counts = self._counts.latest
        judge = self._judge
        durations = self._durations
        servers = np.arange(len(self.servers))
        usual_ms = judge.detector.usual_durations(judge.group, servers)[1]
        self._open_requests.add(self._counts, length_s, usual_ms, self.evidence_s)
        is_unknown = np.isnan(durations.limit_ms)  # the usual duration has not been learned yet
        tolerated_ms = np.where(is_unknown, 1000.0 * WINDOWS_S[-1], np.maximum(self.slower_by_ms, RESOLUTION_MS))
        # If a drained server gets requests after a pause, it has just been readmitted. If its requests never stopped,
        # they come from sticky clients, and are not used as evidence.
        is_withheld = self._on_probation | self._is_drained
        shares = weights
        if has_any(is_withheld):
            started = self._counts.totals(WINDOWS_S)[1, Count.STARTED]
            is_out = self._is_drained & ((started == 0.0) | (started > counts[Count.STARTED]))
            shares = weights * np.where(is_withheld, PROBATION_SHARE, 1.0) * ~is_out
        slow, measured = map(self._service_total, durations.seconds)
        are_most_slow = 2.0 * slow > measured
        timing = Timing(means, self._usual_shares, tolerated_ms, are_most_slow)
        judge.add(length_s, counts, self._open_requests, timing, shares)
        for server in judge.faults(REJECTED):
            self._rejected_s[server] = self._at_s
        self._rejected_s[is_withheld & self._has_rejected()] = self._at_s

    def _follow_servers(self, activity: Activity, service_of: NDArray[np.int32], group_of: NDArray[np.int32]) -> None:
        """Rearrange all arrays after servers were added, removed, reordered or moved to another group."""
        if self.servers and activity.servers != self.servers:
            has_left = ~np.isin(self.servers, activity.servers)
            lost_answers = self._service_total(self._counts.totals(WINDOWS_S)[-1, Count.ANSWERED] * has_left)
            self._peer_left_s[lost_answers > 0.0] = self._at_s
        self._service_of = service_of.astype(np.intp)
        if activity.servers == self.servers and np.array_equal(group_of, self._group_of):
            return
        positions = previous_positions(self.servers, activity.servers)
        self._group_of = group_of.astype(np.intp)
        self._judge.follow(positions, self._group_of, self._service_of)
        for part in (self._counts, self._slow, self._open_requests, self._durations, self._slow_by_usual, self._starts):
            part.rearrange(positions)
        self._counted_since_s = rearranged(self._counted_since_s, positions, activity.at_s)
        self._before_slowdown_ms = rearranged(self._before_slowdown_ms, positions, np.nan)
        self._before_acceptance_ms = rearranged(self._before_acceptance_ms, positions, np.nan)
        self._slowdown_at_s = rearranged(self._slowdown_at_s, positions, -np.inf)
        self._long_queued = rearranged(self._long_queued, positions, 0.0)
        self._knows_usual = rearranged(self._knows_usual, positions, new=False)
        times_s = np.array([self._refused_s, self._rejected_s, self._peer_left_s])
        self._refused_s, self._rejected_s, self._peer_left_s = rearranged(times_s, positions, -np.inf)
        self._is_drained, self._on_probation = rearranged(np.array([self._is_drained, self._on_probation]), positions)
        self.servers = activity.servers

    def _note_pauses(self, counts: Floats, length_s: float, is_new: Bools) -> None:
        """Note the servers that begin anew or are back in service, and those that refuse connections."""
        is_back = self._starts.add(length_s, counts[Count.STARTED], self._service_of)
        self._starts.explain_pause(is_new | self._open_requests.is_silent)
        self._counted_since_s[is_back] = self._at_s - length_s
        self._counted_since_s[is_new] = self._at_s
        refused = counts[Count.NOT_CONNECTED]
        if has_any(refused):
            self._refused_s[refused > 0.0] = self._at_s
            # A server that refuses connections and gives no good answer may be restarting.
            has_no_good_answer = counts[Count.ENDED] <= counts[Count.ERRORS]
            self._starts.note_refusals(refused * has_no_good_answer)

    def _usual_answer_shares(self) -> Floats:
        """Estimate the share of each server's answers that are real work, relative to the best server of its service.

        Errors, redirects and rejections are quick, and would distort the mean duration. If the balancer does not say
        which server has rejected requests, any server that has become quicker may have done so.
        """
        totals = self._counts.totals(WINDOWS_S)[:2].swapaxes(0, 1)
        service_of = self._service_of
        good = totals[Count.ENDED] - (totals[Count.ERRORS] + totals[Count.REDIRECTED] + totals[Count.REJECTED])
        if has_all(good >= totals[Count.ANSWERED]) and not has_any(totals[Count.SERVICE_REJECTED]):
            return np.ones(len(service_of))
        good /= np.where(totals[Count.ANSWERED] > 0.0, totals[Count.ANSWERED], np.nan)
        good_shares = good.clip(0.0, 1.0) + 0.01  # in each of the two shortest windows
        shares = [share / group_quantile(share, service_of, 1.0)[service_of] for share in good_shares]
        counts = totals[:, 1]
        answered = totals[Count.ANSWERED, 1]
        unassigned = self._service_total(counts[Count.SERVICE_REJECTED])
        quicker = (counts[Count.TOOK_MS] + self._took_error_ms) / (self._durations.peers_ms * answered + TINY)
        shares.append(np.maximum(quicker, 1.0 - unassigned / (answered + 1.0)).clip(min=0.01))
        return np.asarray(np.fmin.reduce(shares, initial=1.0))

    def _error_free_shares(self) -> Floats:
        """Return the share of each server's answers in the shortest window that were not errors. It is never 0."""
        totals = self._counts.totals(WINDOWS_S)[0]
        ended, errors, answered = totals.take([Count.ENDED, Count.ERRORS, Count.ANSWERED], axis=0)
        return np.asarray(np.minimum((np.maximum(ended - errors, 0.0) + 1.0) / (answered + 1.0), 1.0))

    def _has_rejected(self) -> Bools:
        """Return bool[N], the servers that were proven to reject requests within the longest window."""
        return self._rejected_s > self._at_s - WINDOWS_S[-1]

    def _unanswered_signal(self) -> RequestCounts:
        """Return the signal of requests that are overdue, or that clients gave up.

        Their number is capped at the requests that began over `ANSWER_S` ago and have not ended.
        """
        began = self._counts.totals(WINDOWS_S, ANSWER_S)[:, Count.STARTED]
        latest = self._counts.totals(WINDOWS_S)
        bad = clipped(began - latest[:, Count.ENDED], 0.0, self._open_requests.overdue + latest[:, Count.GIVEN_UP])
        meaning = f"without an answer for over {ANSWER_S:g} s"
        return RequestCounts(UNANSWERED, meaning, ERROR_RATIO, WINDOWS_S, bad, began, ERRORS_WORSE_BY, is_waiting=True)

    def _slow_seconds_signal(self) -> RequestCounts:
        """Return the signal of seconds with an unusually long mean duration."""
        slow, measured, *_ = self._slow.totals(WINDOWS_S).swapaxes(0, 1)
        limit_ms = self._durations.limit_ms
        times = ResponseTimes(np.where(np.isnan(limit_ms), np.inf, limit_ms), *self._means_ms(WINDOWS_S[0]))
        return changed(_slow_signal(slow, measured), response_times=times)

    def _stated_ms(self, window_s: float) -> Floats:
        """Return `_means_ms` for a message, over the longest window where rounding would distort this one."""
        means_ms = self._means_ms(window_s, self._took_error_ms)
        return np.where(np.isnan(means_ms), self._means_ms(WINDOWS_S[-1], self._took_error_ms), means_ms)

    def _means_ms(self, window_s: float, error_ms: float = 0.0) -> Floats:
        """Return float64[2, N], the mean duration of each server and of its healthy peers.

        NaN means unknown, or too imprecise if each sum may be off by `error_ms`.
        """
        totals = self._counts.totals([window_s])[0].take([Count.ANSWERED, Count.TOOK_MS], axis=0)
        # A server that mostly gives errors or rejections is quick without being healthy, so it is no peer either.
        is_peer = ~self._judge.detector.is_proven.any(axis=0) * self._usual_shares.round()
        answered, took_ms = (np.array([row, sum_of_others(row * is_peer, self._judge.group)]) for row in totals)
        is_known = (answered >= REQUESTS_MIN) & (took_ms > 0.0)
        is_known &= (took_ms >= ROUNDINGS_MIN * error_ms) | (error_ms <= ROUNDING_MAX_MS * answered)
        means_ms = took_ms / np.maximum(answered, 1.0)
        return np.asarray(np.where(is_known, means_ms, np.nan))

    def _with_descriptions(self, counts: RequestCounts) -> RequestCounts:
        """Add a description of each slow server to the signal "slow". Other signals are returned unchanged."""
        proven = counts.proven
        if counts.name != SLOW or proven is None:
            return counts
        texts = {}
        for server, symptom in self._judge.faults(SLOW).items():
            if not proven.excess[server]:
                continue
            own_ms, peers_ms = self._stated_ms(min(round(proven.age_s[server]), WINDOWS_S[-1]))[:, server]
            if symptom is Symptom.LATE:
                share = percent(proven.share[server])
                peers_share = percent(proven.peers_share[server])
                waited = f"waited for over {LATE_TIMES:g} times the usual time"
                texts[server] = f"requests piled up: {share} {waited}, peers {peers_share}"
                if own_ms > peers_ms:
                    texts[server] += f" ({response_times(own_ms, peers_ms)})"
            elif own_ms > peers_ms:
                texts[server] = response_times(own_ms, peers_ms)
        return changed(counts, descriptions=texts)


def _slow_signal(slow: Floats, measured: Floats) -> RequestCounts:
    meaning = "slower than usual"
    return RequestCounts(
        SLOW, meaning, SLOW_RATIO, WINDOWS_S, slow, measured, SLOW_WORSE_BY, warms_up=True, counted=Counted.TIME
    )
