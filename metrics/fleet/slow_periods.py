"""Finds the periods in which a server was slow, from the sums of durations that a source counts second by second.

One long request may rule the mean of a second, but it spoils only that one. So a server is judged by how often its mean
is unusual. `usual_durations.py` learns what is usual.

The mean of a few requests is inaccurate. After a server has recovered, HAProxy's average stays high for 512 requests,
and in many seconds they look slow. So the mean of the whole window, which is accurate, must be unusual as well.

If all servers slow down to near the limit, a millisecond decides which of them exceed it. So servers whose means are
alike count as equally slow. A server that answers with other statuses is no measure for its peers: see `statuses.py`.

Counters have whole milliseconds, so differences below 5 ms do not show. Nor do those within HAProxy's rounding of about
200 ms in a period's sum, which is 10 ms at four requests a second. A server with less than one request a second is
rarely found slow.
"""

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from metrics.fleet.model import limit_nats, nats_between
from metrics.fleet.positions import rearranged
from metrics.fleet.recent_readings import RecentReadings
from metrics.fleet.recurring_delays import RecurringDelays
from metrics.fleet.rounding_steps import RoundingSteps
from metrics.fleet.sequential import SIGN_PEERS_MAX, Hypothesis, SequentialTest, clearest
from metrics.fleet.single_clients import is_steadily_slow
from metrics.fleet.slowed_servers import SlowedServers
from metrics.fleet.statistics import TINY, best_quarter, group_quantile, group_sizes, sum_of_others, sum_of_peers
from metrics.fleet.statuses import Statuses
from metrics.fleet.usual_durations import (
    FAR_SLOWER_TIMES,
    REQUESTS_MIN,
    UsualDurations,
    alike_up_to_ms,
)
from metrics.kpi import SLOW_RATIO
from metrics.observation import (
    Bools,
    Count,
    Counted,
    Floats,
    Indices,
    PerNode,
    ProvenFaults,
    RequestCounts,
    ResponseTimes,
)

SLOW = "slow"  # name of a signal
SLOW_WORSE_BY = 0.25  # of the seconds
LATEST_S = 5.0  # over which a server's present mean duration is taken
TRIAL_S = 60.0  # the same for one that gets few requests, or that is checked for an excuse
PATIENCE_MS = 10_000.0  # after which clients are taken to have left, where the balancer does not see that
PATIENCE_TIMES = 5.0  # the usual duration of a service, for which they wait in any case
OVERTAKEN_TIMES = 1.25  # the former usual duration, in multiples of the present one
LONG_PART = 0.2  # of the readings, which single long requests may rule
CONFIRMING_PART = 0.5  # of the evidence that the windows require, which must remain beside all slow periods of peers
BAD_SECONDS = Hypothesis(added_share=0.9, lasts_s=2.5, worse_by=SLOW_WORSE_BY, by_seconds=True)


class _Periods(NamedTuple):
    """How the periods of one length are judged."""

    name: str
    length_s: float
    windows_s: tuple[float, ...]


_PERIODS = (
    _Periods(SLOW, 1.0, (5.0, 15.0, 60.0)),
    _Periods("slightly slow", 5.0, (30.0, 60.0, 180.0)),
)


class _Answers(NamedTuple):
    """The answers of each server in some time, float64[N] each."""

    answered: Floats
    took_ms: Floats  # the sum of their durations

    def known_mean_ms(self) -> Floats:
        """Their mean duration; NaN with few of them, or if it is lost in rounding errors."""
        is_known = (self.answered >= REQUESTS_MIN) & (self.took_ms > 0.0)
        return np.where(is_known, self.took_ms / np.maximum(self.answered, 1.0), np.nan)


class SlowPeriods:
    """Follows the durations of all servers of a fleet.

    Args:
        statuses: which servers answer with other statuses; the caller updates it before each `add`.
        took_error_ms: by how much the source's sums of durations may be too high.

    Attributes:
        slower_by_ms: what is tolerated above the median in any case; set it before `add`.
        on_trial: bool[N], the servers that get a part of their requests: on probation, or for a fault.
        tests: the sequential tests of slowness.
        far_slower: the one for servers that take more than twice as long as their peers.
        slowed: the test for smaller differences that last; the caller adds the readings.
    """

    def __init__(self, statuses: Statuses, took_error_ms: float) -> None:
        self.slower_by_ms: PerNode = 0.0
        self.on_trial = np.zeros(0, np.bool_)
        self.far_slower = SequentialTest(BAD_SECONDS)
        self.slowed = SlowedServers(took_error_ms)
        self._delays = RecurringDelays()
        self._steps = RoundingSteps()
        self.tests = (self.far_slower, *(kind.test for kind in self._delays.kinds))
        self._statuses = statuses
        self._took_error_ms = took_error_ms
        self._at_s = 0.0
        self._service_of = np.zeros(0, np.int32)
        self._durations = RecentReadings(_PERIODS[-1].windows_s[-1])  # with the rows of `_Answers`
        self._slow = {periods: RecentReadings(periods.windows_s[-1]) for periods in _PERIODS}  # slow periods, and all
        self._usual = {periods: UsualDurations(periods.length_s) for periods in _PERIODS}
        self._tolerated_ms: PerNode = 0.0  # the mean duration from which a server is far slower than its peers are now
        self._surplus_ms = np.zeros(0)  # by which its latest requests took longer than that
        self._unconfirmed = np.zeros(0)  # its answers in the latest reading, if only rounding may have made them slow
        self._drained_s = np.zeros(0)  # time of day at which the controller still had drained it; -inf before that

    @property
    def usual_ms(self) -> Floats:
        """float64[N], the usual duration of each server's service, 0 while it is unknown; empty before any `add`."""
        return self._usual[_PERIODS[-1]].median_ms

    def rearrange(self, positions: Indices) -> None:
        """Reorder the servers by their previous positions; -1 is a new server."""
        if self.on_trial.size:
            for readings in (self._durations, *self._slow.values()):
                readings.rearrange(positions)
            for usual in self._usual.values():
                usual.rearrange(positions)
        self.far_slower.rearrange(positions)
        self.slowed.rearrange(positions)
        self._delays.rearrange(positions)
        self._steps.rearrange(positions)
        self.on_trial = rearranged(self.on_trial, positions)
        self._surplus_ms = rearranged(self._surplus_ms, positions)
        self._unconfirmed = rearranged(self._unconfirmed, positions)
        self._drained_s = rearranged(self._drained_s, positions, -np.inf)

    def add(
        self,
        at_s: float,
        length_s: float,
        counts: NDArray[np.float32],
        evidence_s: Floats,
        service_of: NDArray[np.int32],
    ) -> None:
        """Take in a reading with the rows of `Count`; `evidence_s` is the time for which each server has had counts."""
        self._at_s, self._service_of = at_s, service_of
        self._durations.add(at_s, counts[[Count.ANSWERED, Count.TOOK_MS]])
        is_measure = ~self.on_trial & ~self._statuses.is_other_kind  # or a bad one of two servers would become usual
        for periods in _PERIODS:
            answered, took_ms = self._durations.total(at_s - max(periods.length_s, length_s), at_s)
            is_known = (answered >= REQUESTS_MIN) & (evidence_s >= periods.length_s)
            mean_ms = np.where(is_known, took_ms / np.maximum(answered, 1.0), np.nan)
            usual_ms = np.where(is_measure, mean_ms, np.nan)
            limit_ms = self._usual[periods].update(at_s, usual_ms, service_of, self.slower_by_ms)
            is_known &= np.isfinite(limit_ms)
            # Periods that are longer than the time between two readings overlap, so each counts in part.
            part = min(1.0, length_s / periods.length_s)
            flags = np.array([is_known & (mean_ms > limit_ms), is_known], dtype=np.float32)
            self._slow[periods].add(at_s, flags * np.float32(part))

    def test(
        self, length_s: float, counts: Floats, group_of: NDArray[np.int32], reach_ms: PerNode, backlog: Floats
    ) -> None:
        """Add the latest reading, health checks and unanswered requests to the tests; equal groups are peers."""
        at_s, answered = self._at_s, counts[Count.ANSWERED]
        # A second is slow if its requests exceeded the tolerated time by more than a rounding error.
        recent, recent_ms = self._answers(at_s - LATEST_S)
        mean_ms = np.where((recent > 0.0) & ~self._statuses.is_other_kind, recent_ms / np.maximum(recent, 1.0), np.nan)
        usual_ms = np.fmax(group_quantile(mean_ms, group_of, 0.5)[group_of], self.usual_ms)
        self._tolerated_ms = alike_up_to_ms(usual_ms, FAR_SLOWER_TIMES, self.slower_by_ms)
        surplus_ms = counts[Count.TOOK_MS] - answered * self._tolerated_ms
        self._surplus_ms = np.clip(self._surplus_ms, 0.0, self._took_error_ms) + surplus_ms
        looks_slow = surplus_ms > self._took_error_ms / 4.0
        is_slow = looks_slow & (self._surplus_ms > self._took_error_ms)
        is_counted = ~self._statuses.is_other_kind | (is_slow & self._statuses.looks_quicker)
        by_chance = self._steps.slow_by_chance(group_of)
        # A second that rounding could explain was slow too, if it cannot explain the next one as well.
        if (confirmed := self._unconfirmed * is_slow * is_counted).any():
            self.far_slower.add(at_s - length_s, length_s, confirmed, confirmed, group_of, usual_min=by_chance)
        self._unconfirmed = answered * (looks_slow & ~is_slow & is_counted)
        counted = answered * is_counted
        self.far_slower.add(at_s, length_s, counted * is_slow, counted, group_of, usual_min=by_chance)
        self._steps.add(length_s, has_step=self._unconfirmed > 0.0, has_answers=counted > 0.0)
        is_slow &= is_counted
        is_slow_to_reach = is_counted & (reach_ms - self._tolerated_ms > self._took_error_ms / 4.0)
        self._delays.add(
            at_s, length_s, counts, group_of, is_slow=is_slow, is_slow_to_reach=is_slow_to_reach, backlog=backlog
        )
        for kind in self._delays.kinds:  # the delays that a server has from the start are usual for it
            kind.test.begin_again(self.usual_ms == 0.0)

    def note_trials(self, *, drained: Bools, partly: Bools) -> None:
        """Note which servers the controller has drained, and which ones get only a part of their requests."""
        self._drained_s[drained] = self._at_s
        self.on_trial = partly & ~drained
        for test in self.tests:
            test.forget(drained | partly)
        self._steps.forget(drained | partly)

    def signals(self) -> list[RequestCounts]:
        """The signals "slow" and "slightly slow" at the time of the latest reading."""
        slow, slightly_slow = map(self._signal, _PERIODS)
        return [slow, self.slowed.added_to(slightly_slow, self._usual[_PERIODS[-1]], self.slower_by_ms)]

    def late_answers(self, counts: NDArray[np.float32]) -> NDArray[np.float32]:
        """float32[N], the latest good answers of servers that have taken longer on average than clients wait."""
        answered, took_ms = self._durations.total(self._at_s - LATEST_S, self._at_s)
        usual_ms = self.usual_ms
        is_late = (answered >= REQUESTS_MIN) & (took_ms > answered * np.maximum(PATIENCE_MS, PATIENCE_TIMES * usual_ms))
        good = np.maximum(counts[Count.ENDED] - counts[Count.ERRORS], 0.0)
        return np.asarray(good * (is_late & (usual_ms > 0.0)), np.float32)

    def always_slower(self) -> Bools:
        """bool[N], the servers that have been slower than the others since the first minute."""
        has_been_usual = np.all([usual.has_been_usual for usual in self._usual.values()], axis=0)
        return np.asarray(~has_been_usual & np.isfinite([usual.limit_ms for usual in self._usual.values()]).any(axis=0))

    def overtaken(self) -> Bools:
        """bool[N], the servers that are as fast as before, while their peers have become quicker."""
        is_overtaken = np.zeros_like(self.on_trial)
        for usual in self._usual.values():
            if (has_fallen := usual.former_median_ms > alike_up_to_ms(usual.median_ms, OVERTAKEN_TIMES)).any():
                answered, took_ms = self._durations.total(self._at_s - TRIAL_S, self._at_s)
                is_overtaken |= has_fallen & (took_ms <= answered * alike_up_to_ms(usual.former_median_ms))
        return is_overtaken

    def steadily_slow(self, servers: Indices) -> list[bool]:
        """For each of these servers, whether its latest seconds were all slow; see `single_clients.py`."""
        (_, answered), (_, took_ms) = (self._durations.since(self._at_s - TRIAL_S, row, servers) for row in (0, 1))
        return [
            is_steadily_slow(answered[:, number], took_ms[:, number], usual_ms)
            for number, usual_ms in enumerate(self.usual_ms[servers])
        ]

    def _signal(self, periods: _Periods) -> RequestCounts:
        """Seconds, or longer periods, in which the mean duration was unusual."""
        slow, measured = np.moveaxis(self._slow[periods].totals(self._at_s, periods.windows_s), 1, 0)
        limit_ms = self._usual[periods].limit_ms.copy()
        # A server that is slow in spite of quick refusals is no measure anyway, and is judged.
        is_judged = ~self._statuses.is_other_kind | (self._statuses.looks_quicker & (slow > SLOW_WORSE_BY * measured))
        slow, measured = slow * is_judged, measured * is_judged
        suspects = np.flatnonzero((slow > SLOW_WORSE_BY * measured).any(axis=0))
        excess_max = None
        if suspects.size:
            above_limit = slow.copy()
            for number, window_s in enumerate(periods.windows_s):
                slow[number, suspects] *= self._is_slower(suspects, self._at_s - window_s, limit_ms[suspects])
                self._level_alike(slow[number], measured[number], window_s)
            excess_max = self._beyond_peers(slow, above_limit, measured)
        proven, descriptions = None, dict[int, str]()
        if periods is _PERIODS[0]:
            if (proven := self.far_slower.faults) is not None:
                servers = np.flatnonzero(proven.excess)
                # Until its limit is known, a server may be slow by design.
                tolerated_ms = np.where(np.isfinite(limit_ms), self._tolerated_ms, np.inf)[servers]
                proven.excess[servers] *= self._is_slower(servers, self._at_s - proven.age_s[servers], tolerated_ms)
            for kind in self._delays.kinds:
                if (recurring := kind.test.faults) is not None:
                    descriptions |= self._confirm_delays(recurring, kind.meaning)
                    proven = clearest(proven, recurring)
            for server in np.flatnonzero(self.on_trial & ~self._statuses.is_other_kind).tolist():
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
            response_times=self._response_times(periods.windows_s[0], limit_ms, proven),
            proven=proven,
            excess_max=excess_max,
            descriptions=descriptions,
        )

    def _beyond_peers(self, slow: Floats, above_limit: Floats, measured: Floats) -> Floats:
        """float64[N], the evidence in each server's `slow` periods against all that its peers had `above_limit`.

        1 suffices, and the arrays are float64[windows, N]. `slow` lacks the periods that long requests explain. Where
        all servers have many of these, that clears most servers, and the unlucky rest would stand out.
        """
        is_suspect, nats = slow > SLOW_WORSE_BY * measured, np.zeros_like(slow)
        service_of = self._service_of.astype(np.intp)
        for number, suspects in enumerate(is_suspect):
            periods = np.array([above_limit[number], measured[number]]).T
            of_healthy, of_all = (sum_of_peers(periods, among, service_of) for among in (~suspects, periods[:, 1] > 0))
            of_peers, peers_measured = np.where(of_healthy[:, 1:] > 0.0, of_healthy, of_all).T
            nats[number] = nats_between(slow[number], measured[number], of_peers, peers_measured + TINY) * suspects
        excess = nats.max(axis=0) / (CONFIRMING_PART * limit_nats(group_sizes(service_of)))
        return np.where(is_suspect.any(axis=0) & ~self.on_trial, excess, np.inf)

    def _confirm_delays(self, faults: ProvenFaults, meaning: str) -> dict[int, str]:
        """Describe the faults that matter, by server, and set the excess of the others to 0.

        The mean of such a server is twice its peers'. It also has far more delays for each request, which a server with
        a higher weight does not.
        """
        descriptions: dict[int, str] = {}
        if faults.counts is None:
            return descriptions
        for server in np.flatnonzero(faults.excess > 1.0).tolist():
            age_s = float(faults.age_s[server])
            delays, of_peers = float(faults.counts.bad[server]), float(faults.counts.peers_bad[server])
            answers, is_peer = self._answers(self._at_s - age_s), self._service_of == self._service_of[server]
            is_peer &= ~self._statuses.is_other_kind & (np.arange(len(is_peer)) != server)
            own, peers = (float(answers.answered[among].sum()) for among in (server, is_peer))
            own_ms, peers_ms = (
                max(float(answers.took_ms[among].sum()) / max(count, 1.0), 0.0)
                for among, count in ((server, own), (is_peer, peers))
            )
            tolerance_ms = np.broadcast_to(self.slower_by_ms, len(is_peer))[server]
            tolerated_ms = alike_up_to_ms(peers_ms, FAR_SLOWER_TIMES, tolerance_ms)
            is_slower = (own_ms - tolerated_ms) * own > self._took_error_ms
            if is_slower and of_peers * own < SIGN_PEERS_MAX * delays * peers:
                descriptions[server] = (
                    f"{meaning} {delays:.0f} times in {age_s:.0f} s, all peers together {of_peers:.0f} times; "
                    f"response time {own_ms:.0f} ms, peers {peers_ms:.0f} ms"
                )
            else:
                faults.excess[server] = 0.0
        return descriptions

    def _response_times(self, window_s: float, limit_ms: Floats, proven: ProvenFaults | None) -> ResponseTimes:
        """Each server's mean duration in this window or during its fault, and that of its peers.

        The peers that count are the healthy ones, if there are any. A mean that is lost in rounding errors is unknown.
        """
        own = self._answers(self._at_s - window_s)
        is_alike = ~self._statuses.is_other_kind
        is_healthy = is_alike & (own.took_ms / np.maximum(own.answered, 1.0) <= limit_ms)
        of_healthy, of_all = (
            _Answers(*(sum_of_others(values * peers, self._service_of) for values in own))
            for peers in (is_healthy, is_alike)
        )
        peers = _Answers(*np.where(of_healthy.answered >= REQUESTS_MIN, of_healthy, of_all))
        if proven is not None:
            for server in np.flatnonzero(proven.excess).tolist():
                during_fault = self._answers(self._at_s - proven.age_s[server])
                own.answered[server], own.took_ms[server] = during_fault.answered[server], during_fault.took_ms[server]
        return ResponseTimes(limit_ms, own.known_mean_ms(), peers.known_mean_ms())

    def _answers(self, from_s: float) -> _Answers:
        """The answers of all servers after that time."""
        return _Answers(*self._durations.total(from_s, self._at_s).astype(np.float64))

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
        is_alike = mean_ms <= alike_up_to_ms(best_ms)
        alike, group = servers[is_alike], group[is_alike]
        all_slow, all_measured = (np.bincount(group, periods[alike])[group] for periods in (slow, measured))
        slow[alike] = measured[alike] * all_slow / all_measured

    def _judge_trial(self, server: int, limit_ms: float) -> tuple[float, float]:
        """Seconds with answers since the return of a server, slow ones and all.

        It gets too few requests for a mean of each second. So all of them are slow if the mean of the whole trial is.
        The limit rises as much as its peers were slower than usual in that time.
        """
        from_s, servers = max(self._drained_s[server], self._at_s - TRIAL_S), np.array([server])
        requests, took_ms = self._durations.total(from_s, self._at_s, servers)[:, 0].tolist()
        peers = np.flatnonzero((self._service_of == self._service_of[server]) & ~self.on_trial)
        answered, peers_ms = self._durations.total(from_s, self._at_s, peers)
        if (usual_ms := self.usual_ms[server]) > 0.0 and answered.any():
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
