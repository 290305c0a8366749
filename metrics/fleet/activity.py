"""Turns what a balancer counts of each server, second by second, into the signals by which servers are compared.

| signal | bad | of |
|---|---|---|
| errors | failed requests | requests that ended |
| unanswered | requests that clients gave up, or that wait for over `ANSWER_S` | requests that began before that |
| slow | seconds whose mean duration was unusual for the service | seconds with `REQUESTS_MIN` requests |
| slightly slow | the same with periods of 5 s | |
| rejected | unusual 3xx and 4xx, where they are most of a server's answers | requests that ended |

One long request may rule the mean of a second, but it spoils only that one. So a server is judged by how often its mean
is unusual. `UsualDurations` learns what is usual.

The mean of a few requests is inaccurate. After a server has recovered, HAProxy's average stays high for 512 requests,
and in many seconds they look slow. So the mean of the whole window, which is accurate, must be unusual as well.

If all servers slow down to near the limit, a millisecond decides which of them exceed it. So servers whose means are
alike count as equally slow. A server that answers with other statuses is no measure for its peers: see `statuses.py`.
"""

from collections import deque
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from metrics.fleet.sequential import Hypothesis, SequentialTest, clearest
from metrics.fleet.short_faults import ended_faults
from metrics.fleet.single_clients import is_steadily_slow
from metrics.fleet.statistics import best_quarter, group_quantile, sum_of_others
from metrics.fleet.statuses import Statuses, answered_errors
from metrics.kpi import ERROR_RATIO, SLOW_RATIO
from metrics.observation import (
    Activity,
    Count,
    Counted,
    Floats,
    PerNode,
    ProvenFaults,
    RequestCounts,
    ResponseTimes,
    ServiceRequests,
    Traffic,
)

# Learns which mean durations are usual for the servers of a service, from the last ten minutes.
#
#     limit = max(median over the servers of the 90 % quantile of each server's means, M + max(20 ms, M / 4))
#
# A server whose own median has been above the limit since the first minute differs from the others, perhaps by design.
#
# M is the median of all means. Periods in which most servers were slow do not count, as the cause is not theirs. A
# usual server is above the limit in a tenth of its periods at most, and one bad server among several does not move it.
#
# The limit also falls if most servers become quicker, by a better release or by an error page with status 200. For a
# server that stays as it was, the former limit is kept beside the new one.


MEMORY_S = 600.0
LEARN_S = 60.0  # of counts before a duration can be unusual
SAMPLE_S = 3.0  # between two stored periods, because adjacent ones are nearly equal
LEARN_EVERY = 10  # ticks, in each of which a part of the services is due
SLOWER_MS = 20.0  # always tolerated,
SLOWER_SHARE = 0.25  # or this part of the median, if that is more
USUAL_SHARE = 0.9  # of a usual server's periods


class UsualDurations:
    """The limits for periods of one length, in seconds."""

    def __init__(self, length_s: float) -> None:
        self._every_s = max(length_s, SAMPLE_S)
        self._means: deque[tuple[float, NDArray[np.float32]]] = deque()
        self._ticks = 0
        self.limit_ms = np.zeros(0)  # float64[N], infinite until there are enough samples
        self.median_ms = np.zeros(0)  # float64[N], M of each one's service; 0 until then
        self.has_been_usual = np.zeros(0, np.bool_)  # bool[N], False for servers that differ
        # float64[N], the limit if it only fell as far as the server's own durations have ever done; 0 until it is known
        self.former_limit_ms = np.zeros(0)
        self._own_limit_ms = np.zeros(0)  # the lowest limit that the server's own means have given

    def update(self, at_s: float, mean_ms: Floats, service_of: NDArray[np.int32], tolerated_ms: PerNode) -> Floats:
        """Learn from a period that has just ended, and return the limit of each server, float64[N], ms.

        `mean_ms` is float64[N], NaN where unknown. `service_of` is int32[N], servers of one number do the same work.
        The limit is at least `tolerated_ms` above the median.
        """
        if len(self.limit_ms) != len(mean_ms):
            self.limit_ms, self.has_been_usual = np.full(len(mean_ms), np.inf), np.zeros(len(mean_ms), np.bool_)
            self.median_ms, self.former_limit_ms = np.zeros((2, len(mean_ms)))
            self._own_limit_ms = np.full(len(mean_ms), np.inf)
        if not self._means or at_s - self._means[-1][0] >= self._every_s:
            self._means.append((at_s, mean_ms.astype(np.float32)))
        while self._means[0][0] <= at_s - MEMORY_S:
            self._means.popleft()
        self._ticks += 1
        if at_s - self._means[0][0] >= LEARN_S:
            self._learn(service_of)
        self.limit_ms = np.maximum(self.limit_ms, self.median_ms + tolerated_ms)
        self.has_been_usual |= np.greater(tolerated_ms, 0.0) & (mean_ms <= self.limit_ms) & np.isfinite(self.limit_ms)
        return self.limit_ms

    def rearrange(self, positions: NDArray[np.intp]) -> None:
        """Reorder the servers by their previous positions; -1 is a new server."""
        is_new = positions < 0
        self._means = deque((at_s, np.where(is_new, np.float32(np.nan), row[positions])) for at_s, row in self._means)
        self.limit_ms = np.where(is_new, np.inf, self.limit_ms[positions])
        self.median_ms = np.where(is_new, 0.0, self.median_ms[positions])
        self.former_limit_ms = np.where(is_new, 0.0, self.former_limit_ms[positions])
        self._own_limit_ms = np.where(is_new, np.inf, self._own_limit_ms[positions])
        self.has_been_usual = is_new | self.has_been_usual[positions]  # a new server is expected to be like the others

    def _learn(self, service_of: NDArray[np.int32]) -> None:
        """Renew the limits of the services that are due."""
        due = np.flatnonzero(service_of % LEARN_EVERY == self._ticks % LEARN_EVERY)
        if not due.size:
            return
        means = np.array([row[due] for _, row in self._means])
        for service in np.unique(service_of[due]):
            own = service_of[due] == service
            means[np.ix_(_slow_for_all(means[:, own]), own)] = np.nan
        means = np.sort(means, axis=0)  # unknown ones come last
        samples = np.isfinite(means).sum(axis=0)
        rank = (USUAL_SHARE * np.maximum(samples - 1, 0)).astype(np.intp)
        servers = np.arange(len(due))
        highest = means[rank, servers]  # float32[n], what each server exceeds in a tenth of its periods
        median = means[np.maximum(samples - 1, 0) // 2, servers]
        own_limit_ms = np.maximum(highest, median + np.maximum(SLOWER_MS, SLOWER_SHARE * median))
        self._own_limit_ms[due] = np.fmin(self._own_limit_ms[due], own_limit_ms)
        for service in np.unique(service_of[due]):
            own = (service_of[due] == service) & (samples > 0)
            if own.any():
                self.median_ms[due[own]] = middle = float(_row_medians(means[:, own].reshape(1, -1))[0])
                usual = float(np.median(highest[own]))
                self.limit_ms[due[own]] = limit = max(usual, middle + max(SLOWER_MS, SLOWER_SHARE * middle))
                self.has_been_usual[due[own]] |= median[own] <= limit
                kept_ms = np.minimum(self.former_limit_ms[due[own]], self._own_limit_ms[due[own]])
                self.former_limit_ms[due[own]] = np.maximum(kept_ms, limit)
        self.has_been_usual[due[samples == 0]] = True


def _slow_for_all(means: NDArray[np.float32]) -> NDArray[np.bool_]:
    """bool[T], the periods in which most servers of a service were slow, as they are while their database is.

    That is not usual for them, unless it lasts for half of the time. `means` is float32[T, n].
    """
    medians = _row_medians(means)
    middle = float(_row_medians(medians.reshape(1, -1))[0])
    return np.asarray(medians > middle + max(SLOWER_MS, SLOWER_SHARE * middle))


def _row_medians(values: NDArray[np.float32]) -> NDArray[np.float32]:
    """The median of each row without its NaNs, NaN if it has nothing else; far faster than `np.nanmedian`."""
    ordered, count, rows = np.sort(values, axis=1), np.isfinite(values).sum(axis=1), np.arange(len(values))
    low, high = np.maximum(count - 1, 0) // 2, np.minimum(count // 2, values.shape[1] - 1)
    return np.asarray((ordered[rows, low] + ordered[rows, high]) / 2)


UNANSWERED, REJECTED = "unanswered", "rejected"  # names of signals
WINDOWS_S = (5.0, 15.0, 60.0)
ANSWER_S = 2.0  # a request that waits for longer counts as unanswered
REQUESTS_MIN = 3  # in a period, or its mean is too uncertain
GAP_MAX_S = 15.0  # between two readings; counts of a longer time say nothing about the latest seconds
IDLE_S = 15.0  # without a request, after which a server is back in service and begins anew
MISSED_MIN = 5.0  # requests that it would usually have had in that time
ERRORS_WORSE_BY = 0.02
FAILURES_MIN = 5.0  # in a window, from which a server counts as failing
SLOW_WORSE_BY = 0.25  # of the seconds
REJECTED_WORSE_BY = 0.25
RESTART_S = 2.5  # after the first reading with refused connections, in which they do not count yet
MOST_UNANSWERED, NEARLY_ALL = 0.5, 0.9  # shares of unanswered and of rejected requests that no single client explains
PATIENCE_MS = 10_000.0  # after which clients are taken to have left, where the balancer does not see that
PATIENCE_TIMES = 5.0  # the usual duration of a service, for which they wait in any case

BACKLOG_RISE_S, BACKLOG_FALL_S = 5.0, 120.0  # time constants with which a backlog follows the durations
LONG_PART = 0.2  # of the readings, which single long requests may rule

# A test of errors counts requests, and only those that the server has answered itself: refused connections may be a
# restart, which the health check is about to see. The other tests count seconds.
ONLY_ERRORS = Hypothesis(added_share=0.9, lasts_s=1.5, worse_by=ERRORS_WORSE_BY)
SOME_ERRORS = Hypothesis(added_share=0.05, lasts_s=0.0, worse_by=ERRORS_WORSE_BY, readings_min=4, once_a_reading=True)
BAD_SECONDS = Hypothesis(added_share=0.9, lasts_s=2.5, worse_by=SLOW_WORSE_BY, by_seconds=True)

_ALL = slice(None)


class _Periods(NamedTuple):
    """How the periods of one length are judged."""

    name: str
    length_s: float
    windows_s: tuple[float, ...]


_PERIODS = (
    _Periods("slow", 1.0, (5.0, 15.0, 60.0)),
    _Periods("slightly slow", 5.0, (30.0, 60.0, 180.0)),
)


class _Rows:
    """The latest values of all servers, with the time of each."""

    def __init__(self, span_s: float) -> None:
        self._span_s = span_s
        self._rows: deque[tuple[float, NDArray[np.float32]]] = deque()
        self._sums: dict[tuple[float, float], NDArray[np.float32]] = {}  # of all servers, until the rows change

    def add(self, at_s: float, row: NDArray[np.float32]) -> None:
        self._sums.clear()
        self._rows.append((at_s, row))
        while self._rows[0][0] <= at_s - self._span_s:
            self._rows.popleft()

    def total(self, from_s: float, to_s: float, servers: NDArray[np.intp] | slice = _ALL) -> NDArray[np.float32]:
        """The sum of the rows after `from_s` until `to_s`, 0 without any; of the servers with these indices."""
        if (from_s, to_s) not in self._sums:
            total = self._sums[from_s, to_s] = np.zeros_like(self._rows[-1][1])
            for at_s, row in self._rows:
                if from_s < at_s <= to_s:
                    total += row
        return self._sums[from_s, to_s][:, servers].copy()

    def since(self, from_s: float, row: int, nodes: NDArray[np.intp]) -> tuple[Floats, Floats]:
        """float64[T], the times after `from_s`, and float64[T, n], what a row has of these servers then."""
        rows = [(at_s, values[row, nodes]) for at_s, values in self._rows if at_s > from_s]
        times_s, values = zip(*rows, strict=True)
        return np.array(times_s), np.array(values, np.float64)

    def at(self, at_s: float) -> NDArray[np.float32]:
        """The latest row that is not later than `at_s`; zeros without one."""
        rows = (row for row_s, row in reversed(self._rows) if row_s <= at_s)
        return next(rows, np.zeros_like(self._rows[-1][1]))

    def rearrange(self, positions: NDArray[np.intp]) -> None:
        """Reorder the servers by their previous positions; -1 is a new server, which gets zeros."""
        rearranged = [
            (at_s, np.where(positions < 0, 0.0, row[..., positions]).astype(row.dtype)) for at_s, row in self._rows
        ]
        self._rows = deque(rearranged)
        self._sums.clear()


class ActivityEvidence:
    """Collects what the servers did, and compares them by the signals of the module's table.

    Args:
        took_error_ms: by how much the source's sums of durations may be too high.
    """

    def __init__(self, took_error_ms: float) -> None:
        self._took_error_ms = took_error_ms
        self.slower_by_ms: PerNode = 0.0  # that is tolerated above the median in any case; set before `add`
        self._servers: tuple[str, ...] = ()
        self._service_of = np.zeros(0, np.int32)
        self._since_s = np.zeros(0)  # time of day from which there are counts of each server
        self._busy_s = np.zeros(0)  # time of day of its latest request
        self._drained_s = np.zeros(0)  # time of day at which the controller still had drained it; -inf before that
        self._on_trial = np.zeros(0, np.bool_)  # it gets a part of its requests: on probation, or for a fault
        self._counts = _Rows(WINDOWS_S[-1] + ANSWER_S + GAP_MAX_S)
        self._durations = _Rows(_PERIODS[-1].windows_s[-1])  # number of answers, and the sum of their durations
        self._late = _Rows(WINDOWS_S[-1])  # answers for which clients have hardly waited
        self._slow = {periods: _Rows(periods.windows_s[-1]) for periods in _PERIODS}
        self._usual = {periods: UsualDurations(periods.length_s) for periods in _PERIODS}
        self._only_errors, self._some_errors = SequentialTest(ONLY_ERRORS), SequentialTest(SOME_ERRORS)
        self._hanging, self._far_slower = SequentialTest(BAD_SECONDS), SequentialTest(BAD_SECONDS)
        self._tests = self._only_errors, self._some_errors, self._hanging, self._far_slower
        self._tolerated_ms = np.zeros(0)  # the mean duration from which it is far slower than its peers are now
        self._surplus_ms = np.zeros(0)  # by which its latest requests took longer than that
        self._backlog = np.zeros(0)  # open requests without an answer; downloads and WebSockets have one
        self._statuses = Statuses()
        self._has_rejected = False  # whether any server has ever been found to reject most requests
        self._refusing_s = np.zeros(0)  # time of day from which it has refused connections, with pauses below a minute
        self._refused_s = np.zeros(0)  # and at which it last did; -inf if it never has
        self._down_s = np.zeros(0)  # the same for a reading in which it refused all of them
        self._overtaken_s = np.zeros(0)  # the same for a limit of slowness that has fallen clearly below its former one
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
        """Whether a server has just begun to fail all requests, so that the rest of this second may prove its fault."""
        return bool(self._only_errors.may_be_proven_soon.any())

    def look_closer(self, activity: Activity, group_of: NDArray[np.int32]) -> None:
        """Take in a part of a second, of the same servers. After its last part, `add` needs the whole second."""
        counts = np.nan_to_num(activity.counts).astype(np.float64)
        self._only_errors.add(activity.at_s, activity.length_s, *answered_errors(counts), group_of)
        self._looked_s = activity.at_s

    def add(self, activity: Activity, service_of: NDArray[np.int32], group_of: NDArray[np.int32] | None = None) -> None:
        """Take the latest counts in.

        Both arrays are int32[N]: servers of one service do the same work, and those of one group are peers. By default
        each service is one group.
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
        self._busy_s[is_busy | is_new] = activity.at_s
        counts = np.where(is_new, np.float32(0.0), activity.counts)
        self._counts.add(activity.at_s, counts)
        self._follow_backlog(counts, activity.length_s)
        self._durations.add(activity.at_s, counts[[Count.ANSWERED, Count.TOOK_MS]])
        self._note_statuses(activity.length_s, counts.astype(np.float64))
        is_measure = ~self._on_trial & ~self._statuses.is_other_kind  # or a bad one of two servers would become usual
        for periods in _PERIODS:
            latest = self._counts.total(activity.at_s - max(periods.length_s, activity.length_s), activity.at_s)
            answered, took_ms = latest[Count.ANSWERED], latest[Count.TOOK_MS]
            is_known = (answered >= REQUESTS_MIN) & (activity.at_s - self._since_s >= periods.length_s)
            mean_ms = np.where(is_known, took_ms / np.maximum(answered, 1.0), np.nan)
            usual_ms = np.where(is_measure, mean_ms, np.nan)
            limit_ms = self._usual[periods].update(activity.at_s, usual_ms, service_of, self.slower_by_ms)
            is_known &= np.isfinite(limit_ms)
            self._overtaken_s[self._usual[periods].former_limit_ms > limit_ms + SLOWER_MS / 2.0] = activity.at_s
            # Periods that are longer than the time between two readings overlap, so each counts in part.
            part = min(1.0, activity.length_s / periods.length_s)
            flags = np.array([is_known & (mean_ms > limit_ms), is_known], dtype=np.float32)
            self._slow[periods].add(activity.at_s, flags * np.float32(part))
        self._late.add(activity.at_s, self._late_answers(counts)[None])
        self._test(activity.length_s, counts.astype(np.float64), service_of if group_of is None else group_of)

    def _note_statuses(self, length_s: float, counts: Floats) -> None:
        """Follow the kinds of answers in the latest counts, and the refused connections."""
        windows = [*self._totals(self._counts, WINDOWS_S[:2])]
        self._statuses.add(length_s, counts, windows, self._service_of)
        if (usual_ms := self._usual[_PERIODS[-1]].median_ms).size:
            self._statuses.note_unassigned(windows[-1], usual_ms, self._service_of)
        self._has_rejected |= bool(self._statuses.is_rejecting.any())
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

    def _late_answers(self, counts: NDArray[np.float32]) -> NDArray[np.float32]:
        """float32[N], the latest good answers of servers that have taken longer on average than clients wait."""
        answered, took_ms = self._durations.total(self._at_s - WINDOWS_S[0], self._at_s)
        usual_ms = self._usual[_PERIODS[-1]].median_ms
        is_late = (answered >= REQUESTS_MIN) & (took_ms > answered * np.maximum(PATIENCE_MS, PATIENCE_TIMES * usual_ms))
        good = np.maximum(counts[Count.ENDED] - counts[Count.ERRORS], 0.0)
        return np.asarray(good * (is_late & (usual_ms > 0.0)), np.float32)

    def _test(self, length_s: float, counts: Floats, group_of: NDArray[np.int32]) -> None:
        """Add the latest counts to the sequential tests."""
        at_s, answered = self._at_s, counts[Count.ANSWERED]
        errors = answered_errors(counts)
        if self._looked_s != at_s:
            self._only_errors.add(at_s, length_s, *errors, group_of)
        self._some_errors.add(at_s, length_s, *errors, group_of)

        started = counts[Count.STARTED]
        is_stuck = (counts[Count.ENDED] <= counts[Count.ERRORS]) & (counts[Count.WAITING] >= started)
        # With few requests, the only one is often open at a reading. Its answer shows that this was no hang.
        self._hanging.begin_again((counts[Count.ENDED] > counts[Count.ERRORS]) & (self._backlog < started + 0.5))
        self._hanging.add(at_s, length_s, started * is_stuck, started, group_of)

        # A second is slow if its requests exceeded the tolerated time by more than a rounding error.
        recent, recent_ms = self._durations.total(at_s - WINDOWS_S[0], at_s).astype(np.float64)
        mean_ms = np.where((recent > 0.0) & ~self._statuses.is_other_kind, recent_ms / np.maximum(recent, 1.0), np.nan)
        usual_ms = np.fmax(group_quantile(mean_ms, group_of, 0.5)[group_of], self._usual[_PERIODS[-1]].median_ms)
        self._tolerated_ms = usual_ms + np.maximum(np.maximum(SLOWER_MS, self.slower_by_ms), usual_ms)
        surplus_ms = counts[Count.TOOK_MS] - answered * self._tolerated_ms
        self._surplus_ms = np.clip(self._surplus_ms, 0.0, self._took_error_ms) + surplus_ms
        is_slow = (surplus_ms > self._took_error_ms / 4.0) & (self._surplus_ms > self._took_error_ms)
        is_counted = ~self._statuses.is_other_kind | (is_slow & self._statuses.looks_quicker)
        self._far_slower.add(at_s, length_s, answered * is_slow * is_counted, answered * is_counted, group_of)

    def note_trials(self, *, drained: NDArray[np.bool_], partly: NDArray[np.bool_]) -> None:
        """Note which servers the controller has drained, and which ones get only a part of their requests.

        The pause of a drained server is no restart, so its slowness counts as soon as it is back. Both are bool[N].
        """
        self._busy_s[drained] = self._drained_s[drained] = self._at_s
        self._on_trial = partly & ~drained
        for test in self._tests:
            test.forget(drained | partly)

    def signals(self) -> tuple[RequestCounts, ...]:
        """The signals at the time of the latest counts; "rejected" only once a server has been found to reject."""
        rejected = [self._rejected()] if self._has_rejected else []
        return (self._errors(), self._unanswered(), *(self._unusual(periods) for periods in _PERIODS), *rejected)

    def traffic(self) -> Traffic:
        """The work of each server in the shortest window.

        By Little's law, the durations of a second add up to the mean number of open requests. They lack the requests
        that have not ended, so the backlog counts where it is larger.
        """
        window_s = WINDOWS_S[0]
        rates = self._totals(self._counts, [window_s])[0] / window_s
        rates[:, self.evidence_s < 1.0] = np.nan
        is_open = np.maximum(rates[Count.TOOK_MS] / 1000.0, self._backlog - 1.0)  # a single one is there by chance
        started, ended, errors = rates[[Count.STARTED, Count.ENDED, Count.ERRORS]]
        return Traffic(window_s, started, ended, errors, np.maximum(is_open, 0.0), self._backlog)

    def service_requests(self, services: int, *, sees_clients_leave: bool) -> ServiceRequests:
        """What the clients of so many services got; by the counts of its servers where a service has none itself.

        A balancer may not notice that a client has left, and count the answer as good. Then late answers are failures.
        """
        windows = np.concatenate([self._totals(self._counts, WINDOWS_S), self._totals(self._late, WINDOWS_S)], axis=1)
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

    def different(self, signals: Sequence[RequestCounts]) -> list[str]:
        """The servers that have been slower than the others since the first minute, and do not fail by `signals`."""
        is_different = ~np.all([usual.has_been_usual for usual in self._usual.values()], axis=0)
        is_different &= np.isfinite([usual.limit_ms for usual in self._usual.values()]).any(axis=0)
        return self._names(is_different & ~self._fails(signals))

    def overtaken(self, signals: Sequence[RequestCounts]) -> list[str]:
        """The servers that look slow by `signals` only because the others have become quicker, and do not fail."""
        is_overtaken = self._at_s - self._overtaken_s < _PERIODS[-1].windows_s[-1]
        if not is_overtaken.any():
            return []
        answered, took_ms = self._durations.total(self._at_s - WINDOWS_S[-1], self._at_s)
        is_overtaken &= took_ms <= answered * np.max([own.former_limit_ms for own in self._usual.values()], axis=0)
        return self._names(is_overtaken & self._is_suspect(signals) & ~self._fails(signals))

    def always_rejecting(self, signals: Sequence[RequestCounts]) -> list[str]:
        """The servers that have rejected most requests from the start, and do not fail otherwise by `signals`."""
        other_signals = [counts for counts in signals if counts.name != REJECTED]
        return self._names(self._statuses.has_always_rejected() & ~self._fails(other_signals))

    def bad_for_few(self, signals: Sequence[RequestCounts], among: Collection[str]) -> list[str]:
        """The servers `among` these that look bad by `signals`, although one client's requests may be the cause."""
        if not among:
            return []
        (unanswered,) = (counts for counts in signals if counts.name == UNANSWERED)
        hangs = (unanswered.bad > MOST_UNANSWERED * unanswered.of).any(axis=0)
        hangs |= unanswered.proven is not None and unanswered.proven.excess > 1.0
        fails = self._fails([counts for counts in signals if counts.name not in {UNANSWERED, REJECTED}])
        for rejected in (counts for counts in signals if counts.name == REJECTED):
            fails |= rejected.bad[0] > NEARLY_ALL * rejected.of[0]
        suspects = np.flatnonzero(self._is_suspect(signals) & ~hangs & ~fails & ~self._on_trial)
        (_, answered), (_, took_ms) = (
            self._durations.since(self._at_s - WINDOWS_S[-1], row, suspects) for row in (0, 1)
        )
        usual_ms = self._usual[_PERIODS[-1]].median_ms
        return [
            self._servers[server]
            for number, server in enumerate(suspects.tolist())
            if self._servers[server] in among
            and not is_steadily_slow(answered[:, number], took_ms[:, number], usual_ms[server])
        ]

    def _names(self, servers: NDArray[np.bool_]) -> list[str]:
        return [self._servers[server] for server in np.flatnonzero(servers)]

    def _fails(self, signals: Sequence[RequestCounts]) -> NDArray[np.bool_]:
        """bool[N], the servers with more failed requests than are tolerated by one of these signals."""
        fails = np.zeros(len(self._servers), np.bool_)
        for counts in signals:
            if counts.kpi == ERROR_RATIO:
                fails |= ((counts.bad >= FAILURES_MIN) & (counts.bad > counts.worse_by * counts.of)).any(axis=0)
        return fails

    def _is_suspect(self, signals: Sequence[RequestCounts]) -> NDArray[np.bool_]:
        """bool[N], the servers that would look bad by one of these signals beside perfect peers."""
        is_suspect = np.zeros(len(self._servers), np.bool_)
        for counts in signals:
            is_suspect |= (counts.bad > np.maximum(counts.worse_by * counts.of, 1.0)).any(axis=0)
            is_suspect |= counts.proven is not None and counts.proven.excess > 1.0
        return is_suspect

    def _was_out(self, at_s: float) -> NDArray[np.bool_]:
        """bool[N], whose requests before the latest pause were too many for it to be chance."""
        pause_s, window_s = at_s - self._busy_s, WINDOWS_S[-1]
        before = self._counts.total(at_s - window_s, at_s)[Count.STARTED]
        return np.asarray((pause_s >= window_s) | (before * pause_s >= MISSED_MIN * (window_s - pause_s)))

    def _arrange(self, activity: Activity) -> None:
        """Follow servers that came, went or changed positions."""
        if activity.servers == self._servers:
            return
        previous = {name: position for position, name in enumerate(self._servers)}
        positions = np.array([previous.get(name, -1) for name in activity.servers], dtype=np.intp)
        if self._servers:
            for rows in (self._counts, self._durations, self._late, *self._slow.values()):
                rows.rearrange(positions)
            for usual in self._usual.values():
                usual.rearrange(positions)
        # The place -1 is that of a new server.
        self._since_s, self._busy_s = (
            np.append(times_s, activity.at_s)[positions] for times_s in (self._since_s, self._busy_s)
        )
        self._drained_s, self._refusing_s, self._refused_s, self._down_s, self._overtaken_s = (
            np.append(times_s, -np.inf)[positions]
            for times_s in (self._drained_s, self._refusing_s, self._refused_s, self._down_s, self._overtaken_s)
        )
        self._statuses.rearrange(positions)
        self._on_trial = np.append(self._on_trial, np.False_)[positions]
        self._surplus_ms = np.append(self._surplus_ms, 0.0)[positions]
        self._backlog = np.append(self._backlog, 0.0)[positions]
        for test in self._tests:
            test.rearrange(positions)
        self._servers = activity.servers

    def _errors(self) -> RequestCounts:
        """Failed requests, without a short fault that is over, or that may still turn out to be a restart."""
        totals = self._totals(self._counts, WINDOWS_S)
        bad, ended = totals[:, Count.ERRORS] - self._ended_faults(Count.ERRORS), totals[:, Count.ENDED]
        may_restart = (self._at_s - self._refusing_s < RESTART_S) & ~self._on_trial
        bad = np.maximum(bad - totals[:, Count.NOT_CONNECTED] * may_restart, 0.0)
        meaning, proven = "answered with an error", clearest(self._only_errors.faults, self._some_errors.faults)
        return RequestCounts("errors", meaning, ERROR_RATIO, WINDOWS_S, bad, ended, ERRORS_WORSE_BY, proven=proven)

    def _rejected(self) -> RequestCounts:
        """Unusual redirects and 4xx in place of other answers."""
        totals, meaning = self._totals(self._counts, WINDOWS_S), "answered with an unusual 3xx or 4xx"
        bad = np.array([self._statuses.rejected(window, self._service_of) for window in totals])
        ended = totals[:, Count.ENDED] - [self._statuses.unusual(window) for window in totals] + bad
        ended = np.where(ended > 0.0, ended, totals[:, Count.ENDED])
        return RequestCounts(REJECTED, meaning, ERROR_RATIO, WINDOWS_S, bad, ended, REJECTED_WORSE_BY)

    def _unanswered(self) -> RequestCounts:
        """Requests that have waited for over `ANSWER_S`.

        Of the requests in flight at most those that were started since then are younger, and those that were in flight
        when the window began do not count. Downloads and WebSockets stay in flight after their answer, and closing them
        looks like giving up. So no more requests can be unanswered than were started and have not ended.
        """
        until_s = self._at_s - ANSWER_S
        waiting = self._counts.at(self._at_s)[Count.WAITING]
        old = waiting - self._counts.total(until_s, self._at_s)[Count.STARTED]
        latest = self._totals(self._counts, WINDOWS_S)
        given_up = latest[:, Count.GIVEN_UP] - self._ended_faults(Count.GIVEN_UP)
        began = np.array(
            [self._counts.total(until_s - window_s, until_s)[Count.STARTED] for window_s in WINDOWS_S], np.float64
        )
        in_flight_before = np.array([self._counts.at(until_s - window_s)[Count.WAITING] for window_s in WINDOWS_S])
        stuck = np.clip(old - in_flight_before, 0.0, None)
        bad = np.minimum(stuck + given_up, np.clip(began - latest[:, Count.ENDED], 0.0, None))
        meaning, proven = f"without an answer for over {ANSWER_S:g} s", self._hanging.faults
        return RequestCounts(
            UNANSWERED, meaning, ERROR_RATIO, WINDOWS_S, bad, began, ERRORS_WORSE_BY, proven=proven, is_waiting=True
        )

    def _totals(self, rows: _Rows, windows_s: Sequence[float]) -> Floats:
        """float64[windows, rows, N], the sums in these windows."""
        return np.array([rows.total(self._at_s - window_s, self._at_s) for window_s in windows_s], np.float64)

    def _ended_faults(self, row: Count) -> Floats:
        """float64[windows, N], the failures in each window that no longer count; `row` has all failures."""
        from_s = self._at_s - WINDOWS_S[-1]
        over = np.zeros((len(WINDOWS_S), len(self._servers)))
        nodes = np.flatnonzero(self._counts.total(from_s, self._at_s)[row] > 1.0)
        if nodes.size:
            at_s, failed = self._counts.since(from_s, row, nodes)
            _, ended = self._counts.since(from_s, Count.ENDED, nodes)
            failures = ended_faults(at_s, failed, ended, ERRORS_WORSE_BY / 2.0)
            over[:, nodes] = [failures[at_s > self._at_s - window_s].sum(axis=0) for window_s in WINDOWS_S]
        return over

    def _unusual(self, periods: _Periods) -> RequestCounts:
        """Seconds, or longer periods, in which the mean duration was unusual."""
        slow, measured = np.moveaxis(self._totals(self._slow[periods], periods.windows_s), 1, 0)
        limit_ms = self._usual[periods].limit_ms.copy()
        # A server that is slow in spite of quick refusals is no measure anyway, and is judged.
        is_judged = ~self._statuses.is_other_kind | (self._statuses.looks_quicker & (slow > SLOW_WORSE_BY * measured))
        slow, measured = slow * is_judged, measured * is_judged
        suspects = np.flatnonzero((slow > SLOW_WORSE_BY * measured).any(axis=0))
        if suspects.size:
            for number, window_s in enumerate(periods.windows_s):
                slow[number, suspects] *= self._is_slower(suspects, self._at_s - window_s, limit_ms[suspects])
                self._level_alike(slow[number], measured[number], window_s)
        proven = None
        if periods is _PERIODS[0]:
            if (proven := self._far_slower.faults) is not None:
                servers = np.flatnonzero(proven.excess)
                # Until its limit is known, a server may be slow by design.
                tolerated_ms = np.where(np.isfinite(limit_ms), self._tolerated_ms, np.inf)[servers]
                proven.excess[servers] *= self._is_slower(servers, self._at_s - proven.age_s[servers], tolerated_ms)
            for server in np.flatnonzero(self._on_trial & ~self._statuses.is_other_kind).tolist():
                slow[:, server], measured[:, server] = self._judge_trial(server, float(limit_ms[server]))
        return RequestCounts(
            periods.name,
            "slower than usual",
            SLOW_RATIO,
            periods.windows_s,
            slow,
            measured,
            SLOW_WORSE_BY,
            warms_up=True,
            counted=Counted.TIME,
            response_times=ResponseTimes(limit_ms, *self._response_ms(periods.windows_s[0], limit_ms, proven)),
            proven=proven,
        )

    def _response_ms(self, window_s: float, limit_ms: Floats, proven: ProvenFaults | None) -> Floats:
        """float64[2, N], each server's mean duration in this window or during its fault, and that of its peers.

        The peers that count are the healthy ones, if there are any. A mean that is lost in rounding errors is unknown.
        """
        own = self._durations.total(self._at_s - window_s, self._at_s).astype(np.float64)
        alike = own * ~self._statuses.is_other_kind
        healthy = alike * (own[1] / np.maximum(own[0], 1.0) <= limit_ms)
        of_healthy, of_all = (np.array([sum_of_others(row, self._service_of) for row in by]) for by in (healthy, alike))
        peers = np.where(of_healthy[0] >= REQUESTS_MIN, of_healthy, of_all)
        if proven is not None:
            for server in np.flatnonzero(proven.excess)[:, None]:
                own[:, server] = self._durations.total(self._at_s - proven.age_s[server[0]], self._at_s, server)
        answered, took_ms = np.stack([own, peers], axis=1)
        return np.asarray(
            np.where((answered >= REQUESTS_MIN) & (took_ms > 0.0), took_ms / np.maximum(answered, 1.0), np.nan)
        )

    def _level_alike(self, slow: Floats, measured: Floats, window_s: float) -> None:
        """Give the same share of slow periods to all servers that are hardly slower than the best of their service.

        Both arrays are float64[N], of one window; `slow` is changed.
        """
        services = self._service_of[slow > SLOW_WORSE_BY * measured]
        servers = np.flatnonzero(np.isin(self._service_of, services) & (measured > 0.0))
        if not servers.size:
            return
        answered, took_ms = self._durations.total(self._at_s - window_s, self._at_s, servers).astype(np.float64)
        mean_ms, group = took_ms / np.maximum(answered, 1.0), self._service_of[servers].astype(np.intp)
        best_ms = best_quarter(mean_ms, group)[group]
        is_alike = mean_ms <= best_ms + np.maximum(SLOWER_MS, SLOWER_SHARE * best_ms)
        alike, group = servers[is_alike], group[is_alike]
        all_slow, all_measured = (np.bincount(group, periods[alike])[group] for periods in (slow, measured))
        slow[alike] = measured[alike] * all_slow / all_measured

    def _judge_trial(self, server: int, limit_ms: float) -> tuple[float, float]:
        """Seconds with answers since the return of a server, slow ones and all.

        It gets too few requests for a mean of each second. So all of them are slow if the mean of the whole trial is.
        The limit rises as much as its peers were slower than usual in that time.
        """
        from_s, servers = max(self._drained_s[server], self._at_s - WINDOWS_S[-1]), np.array([server])
        requests, took_ms = self._durations.total(from_s, self._at_s, servers)[:, 0].tolist()
        peers = np.flatnonzero((self._service_of == self._service_of[server]) & ~self._on_trial)
        answered, peers_ms = self._durations.total(from_s, self._at_s, peers)
        if (usual_ms := self._usual[_PERIODS[-1]].median_ms[server]) > 0.0 and answered.any():
            limit_ms *= max(1.0, float(np.median(peers_ms[answered > 0.0] / answered[answered > 0.0]) / usual_ms))
        seconds = min(requests, self._at_s - from_s) if requests >= REQUESTS_MIN else 0.0
        if seconds == 0.0 or took_ms <= limit_ms * requests:
            return 0.0, seconds
        return (seconds, seconds) if self._is_slower(servers, from_s, np.array([limit_ms]))[0] else (0.0, 0.0)

    def _is_slower(self, servers: NDArray[np.intp], from_s: float | Floats, limit_ms: Floats) -> NDArray[np.bool_]:
        """bool[n], the servers whose mean duration after `from_s` clearly exceeds the limit, without long requests.

        These may have ruled the worst reading, and a few more in which far more time than usual was counted.
        """
        earliest_s = float(np.min(from_s, initial=self._at_s - 0.001))
        (times_s, answered), (_, took_ms) = (self._durations.since(earliest_s, row, servers) for row in (0, 1))
        is_known, is_recent = np.isfinite(limit_ms), times_s[:, None] > from_s
        surplus_ms = (took_ms - np.where(is_known, limit_ms, 0.0) * answered) * is_recent
        surplus_ms = np.sort(surplus_ms, axis=0)[::-1]
        rank = np.arange(len(times_s))[:, None]
        readings = (is_recent & (answered > 0.0)).sum(axis=0)  # a server on trial has no answer in most seconds
        is_long = (rank == 0) | ((rank < LONG_PART * readings) & (surplus_ms > 2.0 * self._took_error_ms))
        return np.asarray(is_known & (surplus_ms.sum(axis=0, where=~is_long) > self._took_error_ms))


# Measures how long servers are slow after a start, from what their balancer counted.
#
# Caches and connection pools are empty then, and code is compiled. A server has started when it gets requests again
# after a while without any. It has warmed up once its mean duration is no longer unusual beside that of its peers.


STEP_S = 30.0
LONGEST_S = 900.0  # a server that is slow for longer has another fault
STARTS_MAX = 6  # the latest ones


def learned_warm_up_s(totals: Iterable[Activity], service_of: NDArray[np.int32]) -> float | None:
    """How long slowness is normal after a start, s; None if no start shows it.

    `totals` has counts of the same servers in steps of `STEP_S`; `service_of` is int32[N], equal for peers.
    """
    steps: dict[float, NDArray[np.float32]] = {}
    for activity in totals:
        steps[activity.at_s] = steps.get(activity.at_s, np.float32(0.0)) + activity.counts
    if not steps:
        return None
    first, last = min(steps), max(steps)
    counts = np.full((round((last - first) / STEP_S) + 1, len(Count), len(service_of)), np.nan, np.float32)
    for at_s, values in steps.items():
        counts[round((at_s - first) / STEP_S)] = values
    started, answered = counts[:, Count.STARTED], counts[:, Count.ANSWERED]
    mean_ms = np.where(answered >= REQUESTS_MIN, counts[:, Count.TOOK_MS] / np.maximum(answered, 1.0), np.nan)
    starts: list[NDArray[np.bool_]] = []
    for step, server in np.argwhere((started[1:] > 0.0) & (started[:-1] == 0.0))[::-1].tolist():
        peers = (service_of == service_of[server]) & (np.arange(len(service_of)) != server)
        after = mean_ms[step + 1 : step + 1 + round(LONGEST_S / STEP_S)]
        if len(starts) < STARTS_MAX and started[step, peers].any() and len(after) == LONGEST_S / STEP_S:
            own_ms, peers_ms = after[:, server], after[:, peers]
            is_measured = np.isfinite(own_ms) & np.isfinite(peers_ms).any(axis=1)
            is_slow = np.full(len(after), not is_measured.any())  # without requests, a start shows nothing
            usual_ms = np.nanmedian(peers_ms[is_measured], axis=1)
            is_slow[is_measured] = own_ms[is_measured] > usual_ms + np.maximum(SLOWER_MS, SLOWER_SHARE * usual_ms)
            starts.append(is_slow)
    return longest_warm_up_s(starts, STEP_S)


def longest_warm_up_s(starts: Iterable[NDArray[np.bool_]], margin_s: float) -> float | None:
    """The longest time after a start in which a server was slow, with a margin, s; None if no start shows it.

    Each start has bool[T], whether the server was slower than its peers in each `STEP_S` after it. A server that was
    still slow at the end has another fault, and does not count.
    """
    steps = [int(np.flatnonzero([True, *is_slow])[-1]) for is_slow in starts if not is_slow[-1]]
    return max(steps) * STEP_S + margin_s if steps else None
