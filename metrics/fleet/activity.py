"""Turns what a balancer counts of each server, second by second, into the signals by which servers are compared.

| signal | bad | of |
|---|---|---|
| errors | failed requests | requests that ended |
| unanswered | requests that clients gave up, or that wait for over `ANSWER_S` | requests that began before that |
| slow | seconds whose mean duration was unusual for the service | seconds with `REQUESTS_MIN` requests |
| slightly slow | the same with periods of 5 s, and a mean that stays above the peers' | |
| rejected | unusual 3xx and 4xx, in place of a server's usual answers | requests that ended |

In a slow service, a request may wait for `PATIENCE_TIMES` the usual duration.

`slow_periods.py` has the two signals of slowness, and `activity_excuses.py` the reasons for which they prove no fault.
"""

from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from metrics.fleet.detector.signals import REJECTED, rejected_signal
from metrics.fleet.positions import previous_positions, rearranged
from metrics.fleet.recent_readings import RecentReadings
from metrics.fleet.sequential import SIGN_EVERY_S, Hypothesis, SequentialTest, clearest
from metrics.fleet.short_faults import ended_faults
from metrics.fleet.slow_periods import BAD_SECONDS, PATIENCE_TIMES, SLOW, SlowPeriods
from metrics.fleet.statistics import group_quantile, group_sizes, sum_of_others
from metrics.fleet.statuses import Statuses, answered_errors, by_status
from metrics.fleet.usual_durations import REQUESTS_MIN
from metrics.fleet.warm_up import SETTLE_S, YOUNGER
from metrics.fleet.windows import USUAL_WINDOWS_S
from metrics.kpi import ERROR_RATIO
from metrics.observation import (
    ANSWER_S,
    Activity,
    Count,
    Floats,
    Indices,
    PerNode,
    ProvenFaults,
    RequestCounts,
    ServiceRequests,
    Traffic,
)

UNANSWERED = "unanswered"  # name of a signal
WINDOWS_S = USUAL_WINDOWS_S
GAP_MAX_S = 15.0  # between two readings; counts of a longer time say nothing about the latest seconds
IDLE_S = 15.0  # without a request, after which a server is back in service and begins anew
MISSED_MIN = 5.0  # requests that it would have had in that time, by the last minute,
USUALLY_MISSED_MIN = 12.0  # and by its longer past, since a quiet server's requests come in bursts
QUIET_RATE = 0.7  # answers a second of each server, below which their statuses take the longest window
ERRORS_WORSE_BY = 0.02
RESTART_S = 2.5  # after the first reading with refused connections, in which they do not count yet
ANSWERING_S = 1.0  # after an error of a server's own, in which its retried requests are taken for the same errors
PILE_MIN, PILE_TIMES = 4.0, 3.0  # open requests of an early sign, and their multiple of the usual number

BACKLOG_RISE_S, BACKLOG_FALL_S = 5.0, 120.0  # time constants with which a backlog follows the durations

# A test of errors counts requests, and only those that the server has answered itself: refused connections may be a
# restart, which the health check is about to see. A balancer's retries hide which of the two a failure was, so they
# count while the server answers other requests. The tests of hangs and slowness count seconds.
ONLY_ERRORS = Hypothesis(added_share=0.9, lasts_s=1.5, worse_by=ERRORS_WORSE_BY)
SOME_ERRORS = Hypothesis(added_share=0.05, lasts_s=0.0, worse_by=ERRORS_WORSE_BY, readings_min=4, once_a_reading=True)


class ActivityEvidence:
    """Collects what the servers did, and compares them by the signals of the module's table.

    Args:
        took_error_ms: by how much the source's sums of durations may be too high.

    Attributes:
        servers: their names, in the order of all arrays.
        statuses: the kinds of their answers.
        slowness: their durations.
    """

    def __init__(self, took_error_ms: float) -> None:
        self.servers: tuple[str, ...] = ()
        self.statuses = Statuses()
        self.slowness = SlowPeriods(self.statuses, took_error_ms)
        self._service_of = np.zeros(0, np.int32)
        self._since_s = np.zeros(0)  # time of day from which there are counts of each server
        self._busy_s = np.zeros(0)  # time of day of its latest request
        self._counts = RecentReadings(WINDOWS_S[-1] + ANSWER_S + GAP_MAX_S)
        self._late = RecentReadings(WINDOWS_S[-1])  # answers for which clients have hardly waited
        self._only_errors, self._some_errors = SequentialTest(ONLY_ERRORS), SequentialTest(SOME_ERRORS)
        self._hanging = SequentialTest(BAD_SECONDS)
        self._only_rejections = SequentialTest(ONLY_ERRORS)
        self._tests = self._only_errors, self._some_errors, self._hanging, self._only_rejections
        self._error_s = np.zeros(0)  # time of day of the latest reading in which it answered with an error
        self._backlog = np.zeros(0)  # open requests without an answer; downloads and WebSockets have one
        self._is_stuck = np.zeros(0, np.bool_)  # whether it holds requests, and has answered none since it got them
        self._proven_rejections: ProvenFaults | None = None  # by the latest counts
        self._has_rejected = False  # whether any server has ever been found to reject requests
        self._refusing_s = np.zeros(0)  # time of day from which it has refused connections, with pauses below a minute
        self._refused_s = np.zeros(0)  # and at which it last did; -inf if it never has
        self._down_s = np.zeros(0)  # the same for a reading in which it refused all of them
        self._at_s = self._looked_s = 0.0

    @property
    def evidence_s(self) -> Floats:
        """float64[N], for how long there have been counts of each server, s."""
        return self._at_s - self._since_s

    @property
    def up_s(self) -> Floats:
        """float64[N], the time since each server last refused all connections, as during a restart, s; or infinite."""
        return self._at_s - self._down_s

    @property
    def needs_closer_look(self) -> bool:
        """Whether a server has just begun to fail all requests, so that the rest of this second may prove its fault.

        A server on trial needs no such proof, and the wait would only delay its drain.
        """
        return bool((self._only_errors.may_be_proven_soon & ~self.slowness.on_trial).any())

    def look_closer(self, activity: Activity, group_of: NDArray[np.int32]) -> None:
        """Take in a part of a second, of the same servers. After its last part, `add` needs the whole second."""
        counts = np.nan_to_num(activity.counts).astype(np.float64)
        self._test_only_errors(activity.at_s, activity.length_s, counts, group_of)
        self._looked_s = activity.at_s

    def add(
        self,
        activity: Activity,
        service_of: NDArray[np.int32],
        group_of: NDArray[np.int32] | None = None,
        reach_ms: PerNode = 0.0,
    ) -> None:
        """Take the latest counts in.

        Both arrays are int32[N]: servers of one service do the same work, and those of one group are peers. By default
        each service is one group. `reach_ms` has the latest delays of health checks or new connections.
        """
        self._arrange(activity)
        self._at_s, self._service_of = activity.at_s, service_of
        is_new = np.isnan(activity.counts).any(axis=0) | np.bool_(activity.length_s > GAP_MAX_S)
        is_busy = activity.counts[Count.STARTED] > 0.0
        is_back = is_busy & (activity.at_s - self._busy_s > IDLE_S)
        if is_back.any():
            is_back &= self._was_out(activity.at_s)
        self._since_s[is_back] = activity.at_s - activity.length_s
        self._since_s[is_new] = activity.at_s
        self._busy_s[is_busy | is_new | self._is_stuck] = activity.at_s
        counts = np.where(is_new, np.float32(0.0), activity.counts)
        self._counts.add(activity.at_s, counts)
        self._follow_backlog(counts, activity.length_s)
        precise, group_of = counts.astype(np.float64), service_of if group_of is None else group_of
        self._note_statuses(activity.length_s, precise)
        self.slowness.add(activity.at_s, activity.length_s, counts, self.evidence_s, service_of)
        self._late.add(activity.at_s, self.slowness.late_answers(counts)[None])
        self._test(activity.length_s, precise, group_of)
        self.slowness.test(activity.length_s, precise, group_of, reach_ms, self._backlog)
        self._test_means(precise, group_of.astype(np.intp))

    def _test_means(self, counts: Floats, group_of: Indices) -> None:
        """Add the latest counts to the test of mean durations. After a start, a server may long be a little slower."""
        running_s = np.minimum(self.evidence_s, self.up_s)
        is_starting = running_s < min(SETTLE_S, YOUNGER * self.evidence_s.max(initial=0.0))
        takes_part = ~self.slowness.on_trial & ~self.statuses.is_other_kind
        self.slowness.slowed.add(self._at_s, counts, group_of, takes_part=takes_part, is_starting=is_starting)

    def _note_statuses(self, length_s: float, counts: Floats) -> None:
        """Follow the kinds of answers in the latest counts, and the refused connections."""
        totals = self._counts.totals(self._at_s, WINDOWS_S)
        rate = totals[-1, Count.ENDED] / np.clip(self.evidence_s, 1.0, WINDOWS_S[-1])
        is_quiet = np.bincount(self._service_of, rate)[self._service_of] < QUIET_RATE * group_sizes(self._service_of)
        windows = [*np.where(is_quiet, totals[1:], totals[:2])]
        self.statuses.add(length_s, by_status(counts), [*map(by_status, windows)], self._service_of)
        if (usual_ms := self.slowness.usual_ms).size:
            self.statuses.note_unassigned(windows[-1], usual_ms, self._service_of)
        self._has_rejected |= bool(self.statuses.is_rejecting.any())
        refused = counts[Count.NOT_CONNECTED]
        self._refusing_s[(refused > 0.0) & (self._at_s - self._refused_s > WINDOWS_S[-1])] = self._at_s
        self._refused_s[refused > 0.0] = self._at_s
        self._down_s[(refused >= REQUESTS_MIN) & (counts[Count.ENDED] <= counts[Count.ERRORS])] = self._at_s

    def _follow_backlog(self, counts: NDArray[np.float32], length_s: float) -> None:
        """Add the requests that began, and subtract those that ended.

        Some were open before the first reading, and some end without being counted. So the sum is drawn towards the
        number that the durations imply, and it never exceeds the requests in flight.
        """
        error = counts[Count.TOOK_MS] / (1000.0 * max(length_s, 1e-3)) - self._backlog
        memory_s = np.where((error > 0.0) & (self.evidence_s < WINDOWS_S[1]), BACKLOG_RISE_S, BACKLOG_FALL_S)
        change = counts[Count.STARTED] - counts[Count.ENDED] + error * np.minimum(length_s / memory_s, 1.0)
        self._backlog = np.clip(self._backlog + change, 0.0, counts[Count.WAITING])

    def _test(self, length_s: float, counts: Floats, group_of: NDArray[np.int32]) -> None:
        """Add the latest counts to the sequential tests."""
        at_s = self._at_s
        if self._looked_s != at_s:
            self._test_only_errors(at_s, length_s, counts, group_of)
        self._some_errors.add(at_s, length_s, *_with_retried(counts, counts[Count.ANSWERED] > 0.0), group_of)
        self._test_only_rejections(length_s, counts, group_of)

        started = counts[Count.STARTED]
        is_stuck = (counts[Count.ENDED] <= counts[Count.ERRORS]) & (counts[Count.WAITING] >= started)
        # With few requests, the only one is often open at a reading. Its answer shows that this was no hang.
        self._hanging.begin_again((counts[Count.ENDED] > counts[Count.ERRORS]) & (self._backlog < started + 0.5))
        # `leastconn` soon sends no more requests to a server that hangs.
        self._is_stuck = is_stuck & ((started > 0.0) | (self._is_stuck & (counts[Count.WAITING] > 0.0)))
        self._hanging.add(at_s, length_s, started * is_stuck, started, group_of, still_bad=self._is_stuck)

    def _test_only_errors(self, at_s: float, length_s: float, counts: Floats, group_of: NDArray[np.int32]) -> None:
        """Add the counts of a second, or of a part of it, to the test for servers that fail all requests."""
        self._error_s[answered_errors(counts)[0] > 0.0] = at_s
        self._only_errors.add(at_s, length_s, *_with_retried(counts, at_s - self._error_s < ANSWERING_S), group_of)

    def _test_only_rejections(self, length_s: float, counts: Floats, group_of: NDArray[np.int32]) -> None:
        """Add the latest counts to the test for servers that reject all requests, in place of their usual answers."""
        at_s, rejections = self._at_s, counts[Count.REDIRECTED] + counts[Count.REJECTED]
        self._only_rejections.add(at_s, length_s, rejections, np.maximum(counts[Count.ANSWERED], rejections), group_of)
        self._proven_rejections, faults = None, self._only_rejections.faults
        if faults is not None and (suspects := (faults.excess > 1.0) & self._only_rejections.has_sign).any():
            age_s = min(float(faults.age_s[suspects].min()), WINDOWS_S[0])
            answers = by_status(self._counts.totals(at_s, [age_s])[0])
            if (is_proven := self.statuses.has_stopped_answering(suspects, answers, self._service_of)).any():
                self._proven_rejections, self._has_rejected = faults._replace(excess=faults.excess * is_proven), True

    def early_signs(self) -> dict[str, str]:
        """The servers with a clear sign of a fault in the latest counts, each with the name of the signal."""
        signs = {
            SLOW: self.slowness.far_slower.has_sign,
            UNANSWERED: self._hanging.has_sign | self._piles_up(),
            REJECTED: self._only_rejections.has_sign,
            "errors": self._only_errors.has_sign,
        }
        return {self.servers[index]: signal for signal, own in signs.items() for index in np.flatnonzero(own).tolist()}

    def slower_servers(self) -> dict[str, str]:
        """The figures of the servers that are slower than their peers beyond chance, even if that is no fault."""
        reported = self.slowness.slowed.reported(self.slowness.slower_by_ms)
        return {self.servers[index]: text for index, text in reported.items()}

    def _piles_up(self) -> NDArray[np.bool_]:
        """bool[N], the servers with more open requests than a Poisson distribution explains once in `SIGN_EVERY_S`.

        Its mean is the server's usual number, or that of its peers now if that is higher.
        """
        backlog, window_s = self._backlog, WINDOWS_S[-1]
        piles_up = (backlog >= PILE_MIN) & (self.evidence_s >= window_s)
        if not piles_up.any():
            return piles_up
        counts = self._counts.total(self._at_s - window_s, self._at_s)
        peers = sum_of_others((counts[Count.STARTED] > 0.0).astype(np.float64), self._service_of)
        of_peers = (sum_of_others(backlog, self._service_of) + 1.0) / np.maximum(peers, 1.0)
        mean = np.maximum(counts[Count.TOOK_MS] / (1000.0 * window_s), of_peers)
        nats = backlog * np.log(np.maximum(backlog / mean, 1.0)) - backlog + mean
        return np.asarray(piles_up & (backlog >= PILE_TIMES * mean) & (nats > np.log(SIGN_EVERY_S)))

    def note_trials(self, *, drained: NDArray[np.bool_], partly: NDArray[np.bool_]) -> None:
        """Note which servers the controller has drained, and which ones get only a part of their requests.

        The pause of a drained server is no restart, so its slowness counts as soon as it is back. Both are bool[N].
        """
        self._busy_s[drained] = self._at_s
        self.slowness.note_trials(drained=drained, partly=partly)
        for test in self._tests:
            test.forget(drained | partly)

    def note_ejections(self, ejected: NDArray[np.bool_]) -> None:
        """Note which servers the balancer has ejected, bool[N]. Only after refused connections is that a restart."""
        self._busy_s[ejected] = self._at_s
        self._down_s[ejected & (self._at_s - np.maximum(self._refused_s, self._down_s) < WINDOWS_S[1])] = self._at_s

    def note_admissions(self, since_s: Floats) -> None:
        """Note since when each server has been in service, float64[N]. A test that began earlier can prove nothing."""
        for test in (*self._tests, *self.slowness.tests):
            test.drop_before(since_s)
        self.slowness.slowed.drop_before(since_s)

    def signals(self) -> tuple[RequestCounts, ...]:
        """The signals at the time of the latest counts; "rejected" only once a server has been found to reject."""
        rejected = [replace(self._rejected(), proven=self._proven_rejections)] if self._has_rejected else []
        return (self._errors(), self._unanswered(), *self.slowness.signals(), *rejected)

    def traffic(self) -> Traffic:
        """The work of each server in the shortest window.

        By Little's law, the durations of a second add up to the mean number of open requests. They lack the requests
        that have not ended, so the backlog counts where it is larger.
        """
        window_s = WINDOWS_S[0]
        rates = self._counts.totals(self._at_s, [window_s])[0] / window_s
        rates[:, self.evidence_s < 1.0] = np.nan
        is_open = np.maximum(rates[Count.TOOK_MS] / 1000.0, self._backlog - 1.0)  # a single one is there by chance
        started, ended, errors = rates[[Count.STARTED, Count.ENDED, Count.ERRORS]]
        return Traffic(window_s, started, ended, errors, np.maximum(is_open, 0.0), self._backlog)

    def service_requests(self, services: int, *, sees_clients_leave: bool) -> ServiceRequests:
        """What the clients of so many services got; by the counts of its servers where a service has none itself.

        A balancer may not notice that a client has left, and count the answer as good. Then late answers are failures.
        """
        windows = np.concatenate(
            [self._counts.totals(self._at_s, WINDOWS_S), self._late.totals(self._at_s, WINDOWS_S)], axis=1
        )
        rows = (Count.SERVICE_REQUESTS, Count.SERVICE_FAILED, Count.STARTED, Count.ENDED, Count.ERRORS, Count.GIVEN_UP)
        requests, failed, started, ended, errors, given_up, late = np.array(
            [[np.bincount(self._service_of, window[row], services) for window in windows] for row in (*rows, -1)]
        )
        given_up = np.minimum(given_up, np.maximum(started - ended, 0.0))  # the others were closed after their answer
        is_counted = requests[-1] > 0.0
        requests = np.where(is_counted, requests, ended + given_up)
        failed = np.where(is_counted, failed, errors + given_up) + (0.0 if sees_clients_leave else late)
        queued = np.bincount(self._service_of, self._counts.at(self._at_s)[Count.SERVICE_QUEUED], services)
        of_nodes = windows[:, Count.ERRORS] + windows[:, Count.GIVEN_UP] + windows[:, -1]
        failed = np.minimum(failed, requests)
        return ServiceRequests(WINDOWS_S, requests, failed, queued.astype(np.float64), errors + given_up, of_nodes)

    def _was_out(self, at_s: float) -> NDArray[np.bool_]:
        """bool[N], whose requests before the latest pause were too many for it to be chance."""
        pause_s, window_s = at_s - self._busy_s, WINDOWS_S[-1]
        before = self._counts.total(at_s - window_s, at_s)[Count.STARTED]
        is_long = (pause_s >= window_s) | (before * pause_s >= MISSED_MIN * (window_s - pause_s))
        return np.asarray(is_long & ~(self.statuses.own_rates() * pause_s < USUALLY_MISSED_MIN))

    def _arrange(self, activity: Activity) -> None:
        """Follow servers that came, went or changed positions."""
        if activity.servers == self.servers:
            return
        positions = previous_positions(self.servers, activity.servers)
        if self.servers:
            self._counts.rearrange(positions)
            self._late.rearrange(positions)
        self._since_s, self._busy_s = (
            rearranged(times_s, positions, activity.at_s) for times_s in (self._since_s, self._busy_s)
        )
        self._refusing_s, self._refused_s, self._down_s, self._error_s = (
            rearranged(times_s, positions, -np.inf)
            for times_s in (self._refusing_s, self._refused_s, self._down_s, self._error_s)
        )
        self.statuses.rearrange(positions)
        self.slowness.rearrange(positions)
        self._backlog, self._is_stuck = rearranged(self._backlog, positions), rearranged(self._is_stuck, positions)
        for test in self._tests:
            test.rearrange(positions)
        self.servers = activity.servers

    def _errors(self) -> RequestCounts:
        """Failed requests, without a short fault that is over, or that may still turn out to be a restart."""
        totals = self._counts.totals(self._at_s, WINDOWS_S)
        bad, ended = totals[:, Count.ERRORS] - self._ended_faults(Count.ERRORS), totals[:, Count.ENDED]
        may_restart = (self._at_s - self._refusing_s < RESTART_S) & ~self.slowness.on_trial
        bad = np.maximum(bad - totals[:, Count.NOT_CONNECTED] * may_restart, 0.0)
        meaning, proven = "answered with an error", clearest(self._only_errors.faults, self._some_errors.faults)
        return RequestCounts("errors", meaning, ERROR_RATIO, WINDOWS_S, bad, ended, ERRORS_WORSE_BY, proven=proven)

    def _rejected(self) -> RequestCounts:
        """Unusual redirects and 4xx in place of other answers."""
        totals = self._counts.totals(self._at_s, WINDOWS_S)
        rejected = self.statuses.rejected([*map(by_status, totals)], self._service_of)
        return rejected_signal(WINDOWS_S, *rejected, totals[:, Count.ENDED])

    def _unanswered(self) -> RequestCounts:
        """Requests that have waited for over `ANSWER_S`.

        Of the requests in flight at most those that were started since then are younger, and those that were in flight
        when the window began do not count. Downloads and WebSockets stay in flight after their answer, and closing them
        looks like giving up. So no more requests can be unanswered than were started and have not ended.
        """
        until_s = self._at_s - ANSWER_S
        waiting = self._counts.at(self._at_s)[Count.WAITING]
        old = waiting - self._counts.total(until_s, self._at_s)[Count.STARTED]
        latest = self._counts.totals(self._at_s, WINDOWS_S)
        given_up = latest[:, Count.GIVEN_UP] - self._ended_faults(Count.GIVEN_UP)
        began = np.array(
            [self._counts.total(until_s - window_s, until_s)[Count.STARTED] for window_s in WINDOWS_S], np.float64
        )
        in_flight_before = np.array([self._counts.at(until_s - window_s)[Count.WAITING] for window_s in WINDOWS_S])
        stuck = np.clip(old - in_flight_before, 0.0, self._overdue(waiting))
        bad = np.minimum(stuck + given_up, np.clip(began - latest[:, Count.ENDED], 0.0, None))
        meaning, proven = f"without an answer for over {ANSWER_S:g} s", self._hanging.faults
        return RequestCounts(
            UNANSWERED, meaning, ERROR_RATIO, WINDOWS_S, bad, began, ERRORS_WORSE_BY, proven=proven, is_waiting=True
        )

    def _overdue(self, waiting: NDArray[np.float32]) -> Floats:
        """float64[N], the most of the `waiting` requests that are late, in services whose answers take long anyway."""
        usual_ms, window_s, overdue = self.slowness.usual_ms, WINDOWS_S[-1], np.full(len(waiting), np.inf)
        if not usual_ms.all():
            answered, took_ms = self._counts.total(self._at_s - window_s, self._at_s)[[Count.ANSWERED, Count.TOOK_MS]]
            mean_ms = took_ms / np.where(answered > 0.0, answered, np.nan)
            usual_ms = np.where(usual_ms, usual_ms, group_quantile(mean_ms, self._service_of, 0.5)[self._service_of])
        patience_s = PATIENCE_TIMES * usual_ms / 1000.0
        if (slow := np.flatnonzero(patience_s > ANSWER_S)).size:
            at_s, started = self._counts.since(self._at_s - window_s, Count.STARTED, slow)
            known_s = np.minimum(patience_s, self.evidence_s)[slow].clip(1.0, window_s)
            young = started.sum(axis=0, where=at_s[:, None] > self._at_s - known_s) * patience_s[slow] / known_s
            overdue[slow] = np.maximum(waiting[slow] - young, 0.0)
        return overdue

    def _ended_faults(self, row: Count) -> Floats:
        """float64[windows, N], the failures in each window that no longer count; `row` has all failures."""
        from_s = self._at_s - WINDOWS_S[-1]
        over = np.zeros((len(WINDOWS_S), len(self.servers)))
        nodes = np.flatnonzero(self._counts.total(from_s, self._at_s)[row] > 1.0)
        if nodes.size:
            at_s, failed = self._counts.since(from_s, row, nodes)
            _, ended = self._counts.since(from_s, Count.ENDED, nodes)
            failures = ended_faults(at_s, failed, ended, ERRORS_WORSE_BY / 2.0)
            over[:, nodes] = [failures[at_s > self._at_s - window_s].sum(axis=0) for window_s in WINDOWS_S]
        return over


def _with_retried(counts: Floats, answers: NDArray[np.bool_]) -> tuple[Floats, Floats]:
    """As `answered_errors`, with the other failures of the servers that give `answers` and refuse no connection."""
    errors, total = answered_errors(counts)
    retried = (counts[Count.ERRORS] - errors) * (answers & (counts[Count.NOT_CONNECTED] == 0.0))
    return errors + retried, total + retried
