"""Describes the work of a fleet's nodes: how much they get, how long users wait, and whether requests may queue.

Response times follow from open requests by Little's law. The *usual* work is an exponentially weighted moving average.
The *quiet level* of a response time is a minimum that decays: it falls at once, and rises over `QUIET_S`.

There is no load gauge here. A node cannot be busier than it has requests open, so one with hardly any has capacity to
spare, however few workers it has. With more open requests, their variance shows whether they queue: see `queueing.py`.

Requests in one queue are not independent. Under load each node has busy periods by chance, which last for many response
times. So waiting is evidence of a fault only once it has lasted for longer than that. `chance_s` estimates this time by
rules of thumb, as multiples of the response time.

Source: docs/capacity.md.
"""

import math
from collections import deque
from collections.abc import Callable, Sequence
from enum import IntEnum
from itertools import islice
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from metrics.fleet.account import PATIENCE_S, SEEN_MIN
from metrics.kpi import ERROR_RATIO
from metrics.observation import (
    ANSWER_S,
    Bools,
    Counts,
    Floats,
    NodeId,
    Observation,
    PerNode,
    RequestCounts,
    Topology,
    columns_of,
    fleet_of,
)
from metrics.small_arrays import clipped, has_any, nan_as_zero
from state.governor_inputs import NodeView
from state.nodes.evidence import queueing
from state.nodes.evidence.calm_periods import CalmPeriods, has_fewer_requests
from state.nodes.evidence.queueing import HISTORY_MIN, are_more
from state.nodes.isolation import LAG_TICKS

HARM_TIMES = 2.0  # ratio of two harms that makes a clear difference to users
USUAL_S = 60.0  # time constant of the usual work
QUIET_S = 600.0  # time constant with which a longer response time becomes the quiet level
QUIET_BY_CHANCE = 1.4  # response time, as a multiple of the quiet level, that occurs without any queue
MAY_QUEUE = 0.5  # open requests of a typical node from which requests may wait for each other
IDLE_MAX = 0.8  # open requests up to which even a node with a single worker keeps up
BUSY_PERIOD = 15.0  # longest busy period by chance, as a multiple of the response time
BUSY_PERIOD_MAX_S = 45.0  # cap on that busy period
OUTLASTED_S = 2.0 * BUSY_PERIOD_MAX_S  # age of a proven fault from which no busy period explains it
LONG_REQUEST = 100.0  # longest request as a multiple of the response time: one in millions if log-normal with sigma 1
CATCHING_UP_S = 2.0 * PATIENCE_S  # time that a node needs for its longest request and the backlog behind it
BACKLOG_TIMES = 10.0  # a wait of so many times the peers' is no queue by chance, if it also exceeds `CATCHING_UP_S`
BACKLOG_MIN = 4.0  # fewest open requests that a node must have worked off to count as catching up
BACKLOG_TICKS = 5  # ticks in which it must have done so
USELESS_ERRORS = 0.5  # share of errors from which a node does almost no useful work
ERROR_SHARE_DEVIATIONS = 1.5  # standard deviations by which a share of errors may be too high
HANGING_SHARE_MIN = 0.9  # share of unanswered requests from which a node hangs
HISTORY_TICKS = 120  # length of the history for the estimates of queues and capacity
EVEN_SHARE_MIN = 0.8  # share of a peer's answers, below which a node is not merely busy
MEMORY_MAX_S = 300.0  # longest time that a sign of queues may delay a confirmation or an action


class _Row(IntEnum):
    """The fields of `Work` as rows of an array."""

    STARTED = 0
    ENDED = 1
    ERRORS = 2
    OPEN = 3


class _Recorded(IntEnum):
    """The rows of one tick in the history."""

    STARTED = 0
    OPEN_AT_END = 1  # or the mean, if the source has no instants
    GOOD = 2
    ERRORS = 3
    MEAN_OPEN = 4
    IS_PROMPT = 5


class Work(NamedTuple):
    """The work of one node: requests a second that it gets, ends and fails, and those that are open."""

    started: float
    ended: float
    errors: float
    open: float

    @property
    def duration_s(self) -> float:
        """For how long a request waits, by Little's law; 0 without any."""
        return float(_duration_s(np.array(self)))

    @property
    def good_rate(self) -> float:
        """Its good answers a second."""
        return max(0.0, self.ended - self.errors)

    @property
    def error_share(self) -> float:
        """The share of its requests that fail."""
        return float(_error_share(np.array(self)))

    @property
    def harm_s(self) -> float:
        """What a request costs its user: the wait, and `PATIENCE_S` more if it fails."""
        return float(_harm_s(np.array(self)))


class Workload:
    """The latest and the usual work of all nodes. A new process recalls it from the source's past."""

    def __init__(self) -> None:
        self._nodes: tuple[NodeId, ...] = ()
        self._latest = self._usual = np.zeros((len(Work._fields), 0))  # NaN where unknown
        self._measured_s = np.zeros(0)  # for how long each node has been measured
        self._quiet_s = np.zeros(0)  # the quiet level of its response time
        self._history: deque[NDArray[np.float32]] = deque(maxlen=HISTORY_TICKS)  # by `_Recorded` and node
        self._calm = CalmPeriods(len(Work._fields))
        self._has_instants = False  # whether those open requests are of single instants, and no means
        self._is_prompt: Bools = np.zeros(0, np.bool_)  # see `Traffic.is_prompt`
        self._missed = 0  # ticks in a row without a measurement
        self._window_s = 1.0  # the window over which the latest rates are means
        self._tick_s = 1.0
        self._estimates: dict[bytes, float] = {}  # of this tick, by the mask of their nodes
        self._queued_s: dict[str, float] = {}  # by group, when the peers of a slow node last showed queues
        self._now_s = 0.0  # the sum of all ticks

    def update(self, view: NodeView, tick_s: float) -> None:
        """Take in a tick. A few without any measurement leave the latest one in force."""
        self._add(view.topology, view.active, view.findings.counts, tick_s)

    def recall(self, past: Sequence[Observation], tick_s: float) -> None:
        """Take in the ticks before this process began, oldest first. What it has measured itself is kept instead."""
        if self._history:
            return
        for fleet, topology in map(fleet_of, past):
            traffic = fleet.counts.traffic
            # The past does not say which nodes were in service, but only those got requests.
            active = fleet.servers.active() if traffic is None else traffic.started > 0.0
            self._add(topology, active, fleet.counts, tick_s)

    def _add(self, topology: Topology, active: Bools, counts: Counts, tick_s: float) -> None:
        self._tick_s = tick_s
        self._estimates = {}
        self._now_s += tick_s
        self._missed = self._missed + 1 if counts.traffic is None else 0
        if 0 < self._missed <= LAG_TICKS and topology.nodes == self._nodes:
            return
        if topology.nodes != self._nodes:
            self._rearrange(topology.nodes)
        self._latest, waiting = _latest_work(topology, active, counts)
        self._has_instants = waiting is not None
        if (traffic := counts.traffic) is not None:
            self._window_s = traffic.window_s
        self._is_prompt = (
            np.zeros(len(active), np.bool_) if not traffic or traffic.is_prompt is None else traffic.is_prompt
        )
        started, ended, errors, mean_open = self._latest
        open_at_end = mean_open if waiting is None else waiting
        self._history.append(
            np.array([started, open_at_end, ended - errors, errors, mean_open, self._is_prompt], np.float32)
        )
        self._learn_usual()
        self._learn_quiet_level()
        self._forget_disturbances(topology)

    def _rearrange(self, nodes: tuple[NodeId, ...]) -> None:
        """Keep what is known of each node while others come or go."""
        before = self._nodes
        self._nodes = nodes
        self._usual = columns_of(self._usual, before, nodes)
        self._measured_s, self._quiet_s = columns_of(np.array([self._measured_s, self._quiet_s]), before, nodes)
        self._history = deque((columns_of(row, before, nodes) for row in self._history), HISTORY_TICKS)
        self._calm.rearrange(before, nodes)

    def _learn_usual(self) -> None:
        """Update the moving average, which is a plain mean in a node's first `USUAL_S`."""
        latest = self._latest
        tick_s = self._tick_s
        self._measured_s = nan_as_zero(self._measured_s) + tick_s * np.isfinite(latest[_Row.OPEN])
        weight = tick_s / clipped(self._measured_s, tick_s, max(USUAL_S, tick_s))
        learned = self._usual + weight * (latest - self._usual)
        self._usual = np.where(np.isnan(learned), np.fmax(latest, self._usual), learned)

    def _learn_quiet_level(self) -> None:
        """Update the decaying minimum of each node's usual response time."""
        is_known = (self._measured_s >= USUAL_S) & (self._usual[_Row.ENDED] > 0.0)
        usual_s = np.where(is_known, _duration_s(self._usual), np.nan)
        good_s = usual_s / np.maximum(1.0 - _error_share(self._usual), 1e-9)  # quick errors are no quiet level
        risen_s = self._quiet_s + (usual_s - self._quiet_s) * min(1.0, self._tick_s / QUIET_S)
        self._quiet_s = np.fmin(good_s, np.where(np.isnan(self._quiet_s), usual_s, risen_s))

    def _forget_disturbances(self, topology: Topology) -> None:
        """Keep only the work since the end of a disturbance that a group shared; see `calm_periods.py`."""
        calm = self._calm
        usual = self._usual.copy()
        group_of = topology.cluster_of
        one_error = 1.0 / self._window_s  # a window may lack one by chance
        usual[_Row.ERRORS] = np.maximum(usual[_Row.ERRORS] - one_error, 0.0)
        is_better = HARM_TIMES * _harm_s(self._latest) < _harm_s(usual)
        if not (has_any(is_better) or has_any(calm.ticks)):
            return
        calm.add(self._latest, is_better, self._latest[_Row.STARTED] > 0.0, group_of)
        for group in calm.have_lasted(_duration_s(calm.work), group_of, self._tick_s):
            nodes = np.flatnonzero(group_of == group)
            ticks = min(int(calm.ticks[nodes].max()), len(self._history))
            work = calm.work[:, nodes]
            started = np.array([row[_Recorded.STARTED, nodes] for row in self._history])
            if not has_fewer_requests(started, ticks, self._tick_s):
                self._usual[:, nodes] = np.where(np.isnan(work), self._usual[:, nodes], work)
                for row in islice(self._history, len(self._history) - ticks):
                    row[:, nodes] = np.nan
                calm.ticks[nodes] = 0
                self._queued_s.pop(topology.clusters[group], None)

    @property
    def has_history(self) -> bool:
        """Whether enough ticks have been measured to show queues."""
        return len(self._history) >= HISTORY_MIN

    @property
    def has_window(self) -> bool:
        """Whether IACE has run for a whole window."""
        return len(self._history) >= self._window_ticks

    @property
    def _window_ticks(self) -> int:
        return max(1, round(self._window_s / self._tick_s))

    @property
    def is_complete(self) -> bool:
        """Whether IACE has run for long enough to have a whole history."""
        return len(self._history) == HISTORY_TICKS

    @property
    def tick_s(self) -> float:
        """The length of the latest tick; 1 s before the first."""
        return self._tick_s

    @property
    def window_s(self) -> float:
        """The time over which the latest work is a mean."""
        return self._window_s

    @property
    def sees_arrivals(self) -> bool:
        """Whether the source knows of requests before they end; a server's own histogram does not."""
        return self._has_instants

    def windows(self, nodes: Bools) -> Floats:
        """float64[4, W, n], the fields of `Work` of these nodes in consecutive windows, of which the last ends now."""
        started, _, good, errors, is_open, _ = self._in_windows(nodes)
        return np.array([started, good + errors, errors, is_open], np.float64)

    def were_prompt(self, nodes: Bools) -> Bools:
        """bool[W, n], the `windows` in which a log showed that at most one client waited at each of these nodes."""
        return np.asarray(self._in_windows(nodes)[_Recorded.IS_PROMPT] > 0.0)

    def _in_windows(self, nodes: Bools) -> NDArray[np.float32]:
        columns = np.flatnonzero(nodes)
        # The first windows after a start are only filled in part.
        full_windows = len(self._history) + 1 - self._window_ticks
        rows = islice(reversed(self._history), 0, max(1, full_windows), self._window_ticks)
        return np.stack([row.take(columns, axis=1) for row in rows][::-1], axis=1)

    def covers(self, view: NodeView) -> bool:
        """Whether the work of these nodes is counted at all; that of a QECS cluster is not."""
        return view.topology.nodes == self._nodes

    def of(self, index: int) -> Work | None:
        """The latest work of the node at this index; None if it is unknown."""
        return _typical(self._latest[:, [index]])

    def harms_s(self) -> Floats:
        """float64[N], what a request has cost its user at each node in its latest work; NaN where unknown."""
        return _harm_s(self._latest)

    def least_error_share(self, work: Work) -> float:
        """The share of errors in this latest work, less what chance may have added among so few requests."""
        return least_share(work.error_share, work.errors * self._window_s, ERROR_SHARE_DEVIATIONS)

    def typical(self, nodes: Bools) -> Work | None:
        """The latest work of a typical one of these nodes; None if it is unknown."""
        return _typical(self._latest.compress(nodes, axis=1))

    def usual(self, nodes: Bools) -> Work | None:
        """The moving average of a typical one of these nodes; at least halfway to the latest work if that is more."""
        return _typical(self._recent(nodes))

    def usual_good_rate(self, index: int) -> float:
        """The good answers a second of the node at this index in the last minute; 0 if that is unknown."""
        work = _typical(self._usual[:, [index]])
        return work.good_rate if work else 0.0

    def keeping_up(self, nodes: Bools) -> Bools:
        """bool[N], the nodes that give about as many good answers as a typical one of these, or more."""
        typical = self.typical(nodes)
        good = self._latest[_Row.ENDED] - self._latest[_Row.ERRORS]
        return np.asarray(good >= (math.inf if typical is None else EVEN_SHARE_MIN * typical.good_rate))

    def with_slow_clients(self, nodes: Bools) -> Bools:
        """bool[N], those of these nodes that look far slower than a typical one, although their log shows no queue."""
        typical = self.typical(nodes) if self._is_prompt[nodes].any() else None
        if typical is None:
            return np.zeros_like(nodes)
        durations_s = np.fmax(_duration_s(self._latest), _duration_s(self._usual))
        return np.asarray(nodes & self._is_prompt & (durations_s > HARM_TIMES * typical.duration_s))

    def demand(self, nodes: Bools) -> float:
        """The requests a second of these nodes together, in the last minute."""
        return float(np.nansum(self._usual[_Row.STARTED, nodes]))

    def busiest_rate(self, peers: Bools, group: Bools) -> float:
        """The requests a second of the busiest of these peers if they get all requests of a group, or of its surge."""
        rates = np.nan_to_num(self._usual[_Row.STARTED, peers])
        total = float(np.nansum(self._latest[_Row.STARTED, group])) if self.is_surging(group) else self.demand(group)
        return total * float(rates.max() / rates.sum()) if rates.any() else math.inf

    def is_surging(self, nodes: Bools) -> bool:
        """Whether these nodes together get more requests than usual, beyond chance, and work off no backlog.

        A source that counts only answers has as many started requests as ended ones.
        """
        latest = self._latest.compress(nodes, axis=1)
        started, ended = np.nansum(latest[[_Row.STARTED, _Row.ENDED]], axis=1) * self._window_s
        return bool(started >= ended) and are_more(started, than=self.demand(nodes) * self._window_s)

    def sensitivity(self, nodes: Bools) -> float:
        """The sensitivity of these nodes (see `queueing.py`); at least what a rise above their quiet level implies."""
        key = np.packbits(nodes).tobytes()
        if key not in self._estimates:
            self._estimates[key] = max(self._sensitivity_by_history(nodes), self.rise(nodes) - 1.0)
        return self._estimates[key]

    def rise(self, nodes: Bools) -> float:
        """The factor by which these nodes' response time exceeds their quiet level and chance; else at most 1.

        Equal nodes only differ by their queues, so the ratio of the slow to the quick quarter of them counts as well.
        """
        durations_s = _duration_s(self._recent(nodes))
        known_s = durations_s[durations_s > 0.0]
        spread = np.divide(*np.quantile(known_s, [0.75, 0.25])) if known_s.size else 1.0
        return max(self.above_quiet(nodes), float(spread)) / QUIET_BY_CHANCE

    def above_quiet(self, nodes: Bools) -> float:
        """The response time of a typical one of these nodes in multiples of its quiet level; 1 if that is unknown."""
        quiet_s = np.maximum(self._quiet_s[nodes], 1e-9)
        rises = _duration_s(self._recent(nodes)) / quiet_s
        rises = rises[np.isfinite(rises)]
        return float(np.median(rises)) if rises.size else 1.0

    def chance_s(self, view: NodeView, suspects: Bools, critical: float, *, acts: bool) -> Floats:
        """float64[N], for how long the `suspects` may look bad by chance; 0 where no queue would explain a fault.

        Means still show a busy period for a window after its end. If IACE `acts`, a node that has no weight for a small
        first step must outlast that as well. With few open requests a node may have one worker, which a single long
        request stops. That looks like a hang, and like slowness until the node has caught up. It does not explain a
        proof that reaches further back.
        """
        chance_s = np.zeros(len(suspects))
        partly = view.servers.partly
        suspects = suspects & ~self.fails(view, critical)
        if partly is not None:  # with a part of its requests a node has no queue by chance
            suspects &= ~partly
        for group in set(view.topology.cluster_of[suspects].tolist()):
            nodes = view.active & (view.topology.cluster_of == group)
            usual = self.usual(nodes)
            if usual is not None and usual.open >= MAY_QUEUE:
                lasts_s = self._busy_period_s(view, usual, nodes & ~suspects, acts=acts)
                chance_s = np.where(nodes & suspects, lasts_s, chance_s)
            peers = self.usual(nodes & ~suspects)
            if peers is not None and peers.open <= IDLE_MAX:
                if peers.open < MAY_QUEUE:
                    suspects &= ~(nodes & (_proven_for_s(view) > CATCHING_UP_S))
                # Among nodes that may queue, a hang only has to outlast the busy period above.
                waits = nodes & suspects & ~(hanging(view) & (peers.open >= MAY_QUEUE))
                chance_s = np.maximum(chance_s, waits * _long_request_s(view, peers, critical))
        backlog_s = CATCHING_UP_S * (suspects & self._is_catching_up())
        allowance_s: Floats = np.maximum(chance_s, backlog_s)
        return allowance_s

    def _busy_period_s(self, view: NodeView, usual: Work, peers: Bools, *, acts: bool) -> Floats:
        """float64[N], for how long a busy period may make a node look bad in a group with this `usual` work."""
        hangs = hanging(view)
        # The busier a queue is, the longer are its busy periods. In them it still answers, unlike a hang.
        stretch = np.where(hangs, 1.0, 1.0 + self.sensitivity(peers))
        lasts_s = busy_period_s(usual.duration_s * stretch) * (_proven_for_s(view) < OUTLASTED_S)
        if acts and not self._has_instants:
            has_weight = view.among(view.servers.adjustable)
            lasts_s = lasts_s + np.where(has_weight | hangs, 0.0, self._window_s + self._tick_s)
        return np.asarray(lasts_s if self.has_history else np.where(hangs, lasts_s, np.inf))

    def untested_s(self, view: NodeView, suspects: Bools, critical: float) -> Floats:
        """float64[N], `MEMORY_MAX_S` for the slow `suspects` whose peers queue, until they have failed a test.

        A healthy node with a long queue answers as many requests as its peers, or more, until it has caught up. A bad
        one stays slow while it answers fewer, because it cannot do more, or because it gets fewer.
        """
        untested_s = np.zeros(len(suspects))
        slow = suspects & ~self.fails(view, critical) & ~hanging(view)
        if view.servers.partly is not None:
            slow &= ~view.servers.partly
        for group in set(view.topology.cluster_of[slow].tolist()):
            members = view.active & (view.topology.cluster_of == group)
            peers = members & ~suspects & ~view.reduced
            usual = self.usual(peers)
            if usual is None or usual.open < MAY_QUEUE:
                continue
            name = view.topology.clusters[group]
            if self.sensitivity(peers) >= queueing.NO_QUEUE_MAX:
                self._queued_s[name] = self._now_s
            if self._now_s - self._queued_s.get(name, -math.inf) > USUAL_S:  # a lull does not end their queues
                continue
            recent = islice(reversed(self._history), math.ceil(self.test_s(usual) / self._tick_s))
            answers = np.nan_to_num(np.array([row[_Recorded.GOOD] for row in recent])).mean(axis=0)
            answers_fewer = answers < EVEN_SHARE_MIN * np.median(answers[peers])
            is_slower = EVEN_SHARE_MIN * _duration_s(self._latest) > usual.duration_s
            untested_s[members & slow & ~(answers_fewer & is_slower)] = MEMORY_MAX_S
        return untested_s

    def has_backlog(self, view: NodeView, suspects: Bools) -> Bools:
        """bool[N], the suspects that answer too late for their users, while their peers hardly make users wait."""
        durations_s = _duration_s(self._latest)
        has_backlog = suspects & (durations_s > CATCHING_UP_S) & (self._latest[_Row.ENDED] > 0.0)
        for index in np.flatnonzero(has_backlog).tolist():
            peers = self.usual(view.group_of(index) & view.active & ~suspects)
            has_backlog[index] = peers is not None and durations_s[index] > BACKLOG_TIMES * peers.duration_s
        return np.asarray(has_backlog)

    def test_s(self, peers: Work) -> float:
        """For how long a slow node must answer fewer requests than these peers to show that it is not merely busy."""
        return max(2.0 * self._window_s, float(busy_period_s(2.0 * peers.duration_s)))

    def _is_catching_up(self) -> Bools:
        """bool[N], the nodes that have just worked off most of a backlog, which one that stays slow cannot."""
        recent = np.array([row[_Recorded.OPEN_AT_END] for row in islice(reversed(self._history), BACKLOG_TICKS)])
        return np.asarray(self._has_instants & (recent.max(axis=0) - recent[0] >= np.maximum(recent[0], BACKLOG_MIN)))

    def fails(self, view: NodeView, critical: float) -> Bools:
        """bool[N], the nodes that are bad by their errors, unless these are timeouts in their queue."""
        return np.asarray(has_errors(view, critical) & ~(_duration_s(self._latest) >= PATIENCE_S / 2.0))

    def _sensitivity_by_history(self, nodes: Bools) -> float:
        history = np.array([row[: _Recorded.OPEN_AT_END + 1, nodes] for row in self._history], np.float64)
        is_known = np.isfinite(history).all(axis=1) & (history[:, 0] > 0.0)
        ticks = is_known.sum(axis=1) > np.count_nonzero(nodes) / 2
        if np.count_nonzero(ticks) < HISTORY_MIN:
            return 0.0
        totals = history[ticks].sum(axis=2, where=is_known[ticks, None])
        rate, open_requests = totals[queueing.at_present_load(totals[:, 0], self._tick_s)].T
        if not open_requests.any():
            return 0.0
        if self._has_instants:
            return queueing.from_snapshots(rate, open_requests, self._window_s, self._window_ticks)
        return queueing.from_means(rate, open_requests)

    def _recent(self, nodes: Bools) -> Floats:
        """The moving average of each node, raised halfway to its latest work where that is higher."""
        usual = self._usual.compress(nodes, axis=1)
        return np.asarray(np.maximum(usual, (usual + self._latest.compress(nodes, axis=1)) / 2.0))


def _long_request_s(view: NodeView, peers: Work, critical: float) -> Floats:
    """float64[N], for how long one long request may make a node with a single worker look bad."""
    request_s = min(LONG_REQUEST * peers.duration_s, PATIENCE_S)
    stopped_s = (request_s - ANSWER_S) * _looks_bad_by(view, critical, lambda signal: signal.is_waiting)
    utilisation = min(peers.open, MAY_QUEUE)
    catching_up_s = request_s * utilisation / (1.0 - utilisation)
    return np.asarray(np.maximum(stopped_s, catching_up_s))


def least_share(share: float, errors: float, deviations: float = 1.0) -> float:
    """Wald's lower confidence bound for a share that rests on so many errors.

    A fault tends to be detected when errors bunch by chance, so the observed share is too high.
    """
    return max(0.0, share * (1.0 - deviations * math.sqrt(max(0.0, 1.0 - share) / max(1.0, errors))))


def noticed_share(view: NodeView, index: int) -> float:
    """The share of the errors of this node that reach its users.

    The balancer retries the others. It cannot retry what it takes for a success, such as a gRPC error or most 404.
    """
    counts = view.findings.counts
    service_of = view.topology.service_of
    clients = counts.service_requests
    service = service_of[index]
    signals = [*filter(_counts_errors, counts.requests)]
    if clients is None or not signals:
        return 1.0
    longest_s = clients.windows_s[-1]
    members = service_of == service
    worst = max(signals, key=lambda signal: _bad_in(signal, longest_s, index))
    if worst.is_rejection and clients.declined is not None:
        return 1.0 - min(1.0, float(clients.declined[-1, index]) / max(_bad_in(worst, longest_s, index), 1.0))
    if worst.is_rejection or clients.of_servers[-1, service] < SEEN_MIN * _bad_in(worst, longest_s, index):
        return 1.0
    errors = max(
        (np.nansum(signal.bad[-1, members]) for signal in signals if signal.windows_s[-1] == longest_s), default=0.0
    )
    failed = clients.failed[-1, service]
    return float(failed / errors) if failed < errors else 1.0


def _bad_in(counts: RequestCounts, length_s: float, index: int) -> float:
    """The bad requests of a node in the last `length_s`, estimated from the window that is nearest in length."""
    window_s = min(counts.windows_s, key=lambda window_s: abs(window_s - length_s))
    bad = float(counts.bad[counts.windows_s.index(window_s), index])
    return 0.0 if math.isnan(bad) else bad * length_s / window_s


def has_errors(view: NodeView, critical: float) -> Bools:
    """bool[N], the nodes that look bad by their failed requests."""
    return _looks_bad_by(view, critical, _counts_errors)


def _counts_errors(counts: RequestCounts) -> bool:
    return counts.kpi == ERROR_RATIO and not counts.is_waiting


def hanging(view: NodeView) -> Bools:
    """bool[N], the nodes that answer hardly any request."""
    hangs = np.zeros_like(view.active)
    for counts in view.findings.counts.requests:
        if counts.is_waiting:
            hangs |= view.findings.own_values(counts.name) >= HANGING_SHARE_MIN
    return hangs


def _looks_bad_by(view: NodeView, critical: float, selects: Callable[[RequestCounts], bool]) -> Bools:
    """bool[N], the nodes that look bad by one of the selected signals."""
    columns = [number for number, signal in enumerate(view.findings.counts.requests) if selects(signal)]
    return np.asarray((view.findings.signal_scores[:, columns] > view.findings.limit(critical)).any(axis=1))


def _proven_for_s(view: NodeView) -> Floats:
    """float64[N], for how long the proven fault of each node has lasted; 0 without one."""
    longest_s = np.zeros(len(view.active))
    for signal in view.findings.counts.requests:
        if (proof := signal.proven) is not None:
            longest_s = np.maximum(longest_s, proof.age_s * (proof.excess > 1.0))
    return longest_s


def busy_period_s(duration_s: PerNode) -> PerNode:
    """For how long a queue may last by chance where requests take so long."""
    return np.minimum(BUSY_PERIOD * duration_s, BUSY_PERIOD_MAX_S)


def _latest_work(topology: Topology, active: Bools, counts: Counts) -> tuple[Floats, Floats | None]:
    """float64[4, N], the fields of `Work`, and `Traffic.waiting`.

    The requests that wait in the balancer, or that it refuses, are shared out among the nodes.
    """
    traffic = counts.traffic
    service = counts.service_requests
    if traffic is None:
        return np.full((len(Work._fields), len(active)), np.nan), None
    work = np.array([traffic.started, traffic.ended, traffic.errors, traffic.open])
    if service is None:
        return work, traffic.waiting
    if not (has_any(service.failed[0]) or has_any(service.queued)):
        return work, traffic.waiting
    service_of = topology.service_of
    filled_work = np.nan_to_num(work)

    def total(values: Floats) -> Floats:
        return np.asarray(np.bincount(service_of, values, len(service.queued)), np.float64)

    part = filled_work[_Row.STARTED] / np.maximum(total(filled_work[_Row.STARTED]), 1e-9)[service_of]
    failed = service.failed[0] - sum(stray[0] for stray in (service.earlier, service.elsewhere) if stray is not None)
    window_s = service.windows_s[0]
    # A request that its user gives up at a slow node is no error there, but must not count as one at its peers either.
    at_nodes = filled_work[_Row.ERRORS] if service.of_nodes is None else np.nan_to_num(service.of_nodes[0]) / window_s
    refused = np.maximum(failed / window_s - total(at_nodes), 0.0)
    refused[total(filled_work[_Row.OPEN] * ~active) > 0.0] = 0.0  # users give up the last requests of a drained node
    is_unmeasured = np.isnan(work[_Row.ERRORS]) & ~active
    refused[total(is_unmeasured.astype(np.float64)) > 0.0] = 0.0  # or they were its errors
    work[[_Row.STARTED, _Row.ENDED, _Row.ERRORS]] += part * refused[service_of]
    queued = part * np.nan_to_num(service.queued)[service_of]
    work[_Row.OPEN] += queued
    return work, None if traffic.waiting is None else traffic.waiting + queued


def _duration_s(work: Floats) -> Floats:
    rate = np.maximum((work[_Row.STARTED] + work[_Row.ENDED]) / 2.0, 1e-9)
    duration_s: Floats = work[_Row.OPEN] / rate
    return np.minimum(duration_s, 3.0 * PATIENCE_S)


def _error_share(work: Floats) -> Floats:
    ended = np.where(work[_Row.ENDED] == 0.0, np.inf, work[_Row.ENDED])
    share: Floats = work[_Row.ERRORS] / ended
    return np.minimum(share, 1.0)


def _harm_s(work: Floats) -> Floats:
    return _duration_s(work) + PATIENCE_S * _error_share(work)


def _typical(work: Floats) -> Work | None:
    """The lower median of each field, so that one further bad node does not count as an overload of all."""
    work = np.sort(work[:, np.isfinite(work).all(axis=0)], axis=1)
    return Work(*work[:, math.ceil(work.shape[1] / 2) - 1].tolist()) if work.size else None
