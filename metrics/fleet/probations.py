"""Decides whether a server that returns from a drain passes or fails its *probation*, a trial at a low weight.

Passing uses Wald's sequential probability ratio test (SPRT, 1945) on the requests since the return, against two faults.
A few good requests rule out a *frequent* fault (half of all requests), and about ninety rule out a *rare* one (one in
twenty). A server with little traffic needs fewer, but time alone proves nothing. While its balancer has it down, its
probation waits.

Failing uses a likelihood-ratio test of two proportions (G-test) against the peers. The server was proven bad before,
so `bad_min` bad requests of the same kind can be enough, without a full window or a confirmation.

With counters or a log, a server also fails as soon as the detector suspects it of slowness again. Slow
requests in a histogram must also show in the windows, since only these know routes and cold caches.

A restarted server may be slow while it warms up. Each slow reading then begins its probation anew, so it keeps its low
weight until it is quick. After a repair, the end of its warm-up lets the probation fail. After any other start, only
the detector can tell a cold cache from a fault.

Probations are not stored. After a restart, IACE counts the requests of a server on probation anew. It does not know the
fault of a server that it has not seen fail, and tests for every kind.

Source: docs/isolation.md.
"""

import math
from collections import deque
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import numpy as np

from metrics.findings import Check, Measured, Probation, ProbationResult
from metrics.fleet.comparison import Basis, SignalComparison
from metrics.fleet.counted.durations import alike_up_to_ms
from metrics.fleet.detector.signals import PROVEN_MIN
from metrics.fleet.model import PROBATION_NATS, nats_between, share_nats
from metrics.fleet.peer_findings import ComparedNodes, PeerFindings
from metrics.kpi import ERROR_RATIO, SLOW_RATIO
from metrics.observation import Counted, Floats, NodeId, RequestCounts, columns_of

HEALTH_NATS = math.log(100.0)  # SPRT threshold that rules a fault out; one faulty server in a hundred gets past it
RARE_SHARE = 0.05  # of the requests: the smallest fault that a probation rules out
PATIENCE_MIN_S = 15.0  # time after which a server with little traffic and no sign of a fault is `MOSTLY_GOOD`
ANSWERS_MIN = 3.0  # good answers that it must have given by then
FULL_PATIENCE_FACTOR = 3.0  # multiple of that time and of these answers after which it has passed
REPAIRED_PATIENCE_S = 20.0  # time after which a repaired server passes if it is `MOSTLY_GOOD`
SLOW_SECONDS_SHARE_MAX = 0.5  # share of its seconds with answers, above which a server is still slow
DURATION_MAX_WINDOWS = 2.0  # multiple of the longest window after which a probation ends without a result
_KINDS = (ERROR_RATIO, SLOW_RATIO)


class Probations:
    """The probations of the servers of one fleet."""

    def __init__(self) -> None:
        self._nodes: tuple[NodeId, ...] = ()
        self._bad_s = np.zeros((len(_KINDS), 0))  # when each server last looked bad by each kind of signal, or NaN
        self._probations: dict[NodeId, _Probation] = {}  # from the drain on
        self._partly: set[NodeId] = set()  # the servers with a part of their requests in the previous tick
        self._at_s = -math.inf

    def update(self, findings: PeerFindings, at_s: float) -> PeerFindings:
        """Add the probations to the findings of the tick at `at_s`; a server that has failed one is proven bad."""
        servers = findings.fleet.servers
        signals = findings.counts.requests
        topology = findings.topology
        self._bad_s = columns_of(self._bad_s, self._nodes, topology.nodes)
        self._nodes = topology.nodes
        longest_s = max((counts.windows_s[-1] for counts in signals), default=0.0)
        self._forget_ended(findings, at_s, longest_s)
        is_new = at_s != self._at_s
        self._at_s = at_s
        is_drained = ~servers.admitted & ~servers.held
        for index in np.flatnonzero(is_drained).tolist():
            probation = self._probations.get(topology.nodes[index])
            if probation is None or not probation.is_drained:
                were_bad = self._bad_s[:, index] >= at_s - longest_s
                faults = {kind for kind, was_bad in zip(_KINDS, were_bad, strict=True) if was_bad}
                if not faults and not any(counts.of[0, index] > 0.0 for counts in signals):  # it was drained earlier
                    faults = set(_KINDS)
                self._probations[topology.nodes[index]] = _Probation(faults, drained_s=at_s)
        self._resume(findings, at_s)
        if self._probations:
            tick = _Tick(findings, at_s)
            for node, probation in self._probations.items() if is_new else ():
                probation.follow(tick, topology.index[node], is_drained=bool(is_drained[topology.index[node]]))
            findings = self._with_results(findings, is_new=is_new)
        if np.count_nonzero(findings.score > 1.0):
            for column, counts in enumerate(signals):
                self._bad_s[_KINDS.index(counts.kpi), findings.signal_scores[:, column] > 1.0] = at_s
        return findings

    def _forget_ended(self, findings: PeerFindings, at_s: float, longest_s: float) -> None:
        """Drop the probations of servers that are gone or drained by an operator, and those that last too long."""
        servers = findings.fleet.servers
        for node, probation in list(self._probations.items()):
            index = findings.topology.index.get(node)
            is_gone = index is None or node in servers.replaced or servers.held[index]
            is_overdue = not probation.is_drained and probation.age_s(at_s) > DURATION_MAX_WINDOWS * longest_s
            if is_gone or is_overdue or at_s < self._at_s:
                del self._probations[node]

    def _resume(self, findings: PeerFindings, at_s: float) -> None:
        """Continue the probations that an earlier controller has begun, which show in the servers' weights."""
        servers = findings.fleet.servers
        indices = [] if servers.partly is None else np.flatnonzero(servers.partly & ~servers.held).tolist()
        partly = {findings.topology.nodes[index] for index in indices}
        for node in partly - self._partly - servers.reduced - self._probations.keys():
            self._probations[node] = _Probation(set(_KINDS), drained_s=at_s, began_s=at_s, is_drained=False)
        self._partly = partly

    def _with_results(self, findings: PeerFindings, *, is_new: bool) -> PeerFindings:
        nodes = findings.nodes
        has_failed = np.zeros_like(findings.proven)
        results = {}
        for node, probation in self._probations.items():
            index = findings.topology.index[node]
            if not probation.is_drained:
                results[index] = probation.result._replace(was_down=probation.down_s is not None)
            if probation.failure is not None:
                nodes = _with_failure(nodes, index, probation.failure)
                has_failed[index] = True
        trusted = findings.trusted | (has_failed & is_new)
        proven = findings.proven | has_failed
        return replace(findings, nodes=nodes, trusted=trusted, proven=proven, probations=results)


class _Failure(NamedTuple):
    """Why a probation has failed."""

    column: int  # of the signal
    basis: Basis


def _with_failure(nodes: ComparedNodes, index: int, failure: _Failure) -> ComparedNodes:
    """Return the comparison with the server at this index marked as bad, unless its score is already as high."""
    column, basis = failure
    if nodes.by_signal[index, column] >= PROVEN_MIN:
        return nodes
    is_server = np.arange(len(nodes.excess)) == index
    by_signal = nodes.by_signal.copy()
    comparisons = [*nodes.comparisons]
    by_signal[index, column] = PROVEN_MIN
    failed = SignalComparison(
        np.full(len(is_server), PROVEN_MIN),
        np.full(len(is_server), basis.own.value),
        np.full(len(is_server), basis.peers.value),
        lambda _: basis,
    )
    comparisons[column] = comparisons[column].replaced(is_server, failed)
    worst = np.where(is_server, np.fmax(nodes.excess, PROVEN_MIN), nodes.excess)
    return ComparedNodes(worst, by_signal, comparisons, nodes.widely)


class _Tick:
    """What all probations need of one tick."""

    def __init__(self, findings: PeerFindings, at_s: float) -> None:
        self.fleet = findings.fleet
        self.topology = findings.topology
        self.nodes = findings.nodes
        self.at_s = at_s
        self._peers = self.fleet.servers.active() & ~(findings.score > 1.0)

    def latest(self, counts: RequestCounts, index: int, window: int = 0) -> tuple[Floats, Floats]:
        """The bad and all requests in a window: of the server at this index, and of its healthy peers."""
        is_peer = self._peers & (self.topology.cluster_of == self.topology.cluster_of[index])
        is_peer &= counts.of[window] > 0.0
        is_peer[index] = False
        sums = np.array([counts.bad[window], counts.of[window]])
        sums[~np.isfinite(sums)] = 0.0
        return sums[:, index], sums[:, is_peer].sum(axis=1)

    def peers_share(self, counts: RequestCounts, index: int) -> float:
        """The bad share at the healthy peers of the server at this index, in the middle window; 0 without any."""
        _, (bad, total) = self.latest(counts, index, counts.middle)
        return float(bad / total) if total > 0.0 else 0.0

    def limit(self, limit: float | Floats, index: int) -> float:
        """A limit of all servers or of each, for the server at this index."""
        return float(limit[index] if isinstance(limit, np.ndarray) and limit.ndim else limit)


@dataclass(slots=True)
class _Probation:
    """One server from its drain until the end of its probation.

    Attributes:
        faults: the kinds of signals by which it was bad, as the names of their KPIs.
        drained_s, began_s: its first and its last tick out of service.
        tests: by the name of their signal.
        was_slow: whether it was slow in its warm-up.
        was_restarted: whether anything but a repair has restarted it.
        down_s: its latest tick since its return in which its balancer had it down; None without one.
        behind_peers_s: when it was last much slower than its peers, while the usual duration was unknown.
    """

    faults: set[str]
    drained_s: float
    began_s: float = 0.0
    is_drained: bool = True
    tests: dict[str, _RequestTest] = field(default_factory=dict)
    result: Probation = Probation(ProbationResult.OPEN, 0.0)  # noqa: RUF009 - it is immutable
    failure: _Failure | None = None
    was_slow: bool = False
    was_restarted: bool = False
    down_s: float | None = None
    behind_peers_s: float = -math.inf

    def age_s(self, at_s: float) -> float:
        """For how long the server has been able to answer."""
        return at_s - (self.began_s if self.down_s is None else max(self.began_s, self.down_s))

    def follow(self, tick: _Tick, index: int, *, is_drained: bool) -> None:
        """Count a tick, and judge the server if it has returned."""
        servers = tick.fleet.servers
        node = tick.topology.nodes[index]
        up_s = math.inf if tick.fleet.counts.up_s is None else tick.fleet.counts.up_s[index]
        # In its first tick, a readmission looks like a start.
        is_repaired = node in servers.repaired
        has_started = node in servers.restarted or (not self.is_drained and up_s < tick.at_s - self.drained_s)
        self.was_restarted |= has_started and not is_repaired
        is_warming_up = self.was_restarted or (is_repaired and up_s < tick.limit(tick.fleet.counts.warm_up_s, index))
        self.is_drained = is_drained
        self.failure = None
        if is_drained:
            self.began_s = tick.at_s
        if self.result.result is ProbationResult.PASSED:
            return
        self._judge(tick, index, is_warming_up=is_warming_up)
        if not is_drained and not servers.serving[index]:
            self._wait_while_down(tick)

    def _wait_while_down(self, tick: _Tick) -> None:
        """Let the server prove its health anew. Bad requests still count, since they may have got it ejected."""
        self.down_s = tick.at_s
        if self.result.result >= ProbationResult.OPEN:
            self.began_s = tick.at_s
            self.result = Probation(ProbationResult.OPEN, 0.0)
            for test in self.tests.values():
                test.forget_requests()

    def _judge(self, tick: _Tick, index: int, *, is_warming_up: bool) -> None:
        """Add the tick's requests to the test of each signal, and keep the worst result."""
        servers = tick.fleet.servers
        node = tick.topology.nodes[index]
        probations = []
        is_slow = False
        for column, counts in enumerate(tick.fleet.counts.requests):
            if counts.kpi == SLOW_RATIO and SLOW_RATIO not in self.faults:
                continue
            test = self.tests.setdefault(counts.name, _RequestTest())
            judge = test.add if counts.counts_requests else self._by_slow_seconds
            if self.is_drained:
                test.wait(tick, counts, index)
            elif (verdict := judge(tick, counts, index, self.began_s)) is not None:
                probations.append(verdict.probation)
                if is_warming_up and counts.kpi == SLOW_RATIO:
                    is_slow |= verdict.probation.result in (ProbationResult.DOUBTFUL, ProbationResult.RARELY_BAD)
                    continue
                # A health check that has begun to fail comes first.
                may_fail = counts.kpi in self.faults and servers.serving[index] and node not in servers.notes
                may_fail &= not counts.bounds_s or tick.nodes.by_signal[index, column] > 1.0
                if may_fail and verdict.fault is not None and self.failure is None:
                    self.failure = _Failure(column, verdict.fault)
        self.result = min(probations, default=Probation(ProbationResult.OPEN, 0.0))
        in_doubt = any(signal.in_doubt is not None and signal.in_doubt[index] for signal in tick.fleet.counts.requests)
        has_waited = node in servers.repaired and tick.at_s - self.began_s >= REPAIRED_PATIENCE_S
        if has_waited and self.result.result is ProbationResult.MOSTLY_GOOD:
            self.result = self.result._replace(result=ProbationResult.PASSED)
        if is_slow:
            self._begin_anew(tick)
        # With few requests, some seconds without a slow one prove nothing.
        is_unproven = self.result.result < ProbationResult.MOSTLY_GOOD or tick.at_s - self.began_s < PATIENCE_MIN_S
        in_doubt |= self.was_slow and is_unproven
        if self.failure is not None or tick.nodes.excess[index] > 1.0 or in_doubt:
            result = ProbationResult.DOUBTFUL if self.failure is None else ProbationResult.FAILED
            self.result = self.result._replace(result=result)

    def _by_slow_seconds(self, tick: _Tick, counts: RequestCounts, index: int, began_s: float) -> _Verdict | None:
        """Judge by a signal that counts slow seconds. Return None if the server is quick; other signals decide then.

        A second is slow by what is usual for the service. So only those beyond the peers' share count, and if most of
        theirs are slow too, the response times are compared.
        """
        doubtful = Probation(ProbationResult.DOUBTFUL, 0.0)
        elapsed_s = tick.at_s - began_s
        if counts.in_doubt is not None and counts.in_doubt[index]:
            measurement = Measured(1.0, elapsed_s, elapsed_s)
            return _Verdict(doubtful, Basis(Check.TRIAL, measurement, Measured(0.0), Counted.TIME, elapsed_s))
        times = counts.response_times
        peers_share = tick.peers_share(counts, index)
        if times is not None and (math.isinf(times.limit_ms[index]) or peers_share > SLOW_SECONDS_SHARE_MAX):
            is_behind = times.own_ms[index] > alike_up_to_ms(times.peers_ms[index])
            self.behind_peers_s = tick.at_s if is_behind else self.behind_peers_s
        if tick.at_s - self.behind_peers_s < PATIENCE_MIN_S:
            return _Verdict(doubtful)
        is_slow = counts.bad[0, index] > (peers_share + tick.limit(counts.worse_by, index)) * counts.of[0, index]
        mostly = peers_share + SLOW_SECONDS_SHARE_MAX * (1.0 - peers_share)
        # With a part of its requests, a server often has no answer in the shortest window.
        longest_s = elapsed_s if self.was_slow else tick.at_s - self.drained_s
        for window, window_s in enumerate(counts.windows_s):
            is_slow |= window_s <= longest_s and counts.bad[window, index] > mostly * counts.of[window, index]
        return _Verdict(doubtful) if is_slow else None

    def _begin_anew(self, tick: _Tick) -> None:
        """Forget the durations so far, as they are those of a warm-up."""
        self.began_s = tick.at_s
        self.was_slow = True
        for counts in tick.fleet.counts.requests:
            if counts.kpi == SLOW_RATIO and counts.name in self.tests:
                self.tests[counts.name].forget_requests()


class _Verdict(NamedTuple):
    """What one signal shows; `fault` is the evidence that would fail the probation."""

    probation: Probation
    fault: Basis | None = None


def _progress(
    counts: RequestCounts, index: int, elapsed_s: float, good: float, nats: tuple[float, float]
) -> ProbationResult:
    """The state of a probation, from its `good` answers and the two log-likelihood ratios of `_fault_nats`."""
    frequent, rare = nats
    patience = min(elapsed_s / max(PATIENCE_MIN_S, counts.windows_s[0]), round(good) / ANSWERS_MIN)
    is_quiet = rare <= 0.0 and math.isfinite(counts.of[0, index])  # nothing speaks against it, and no data is missing
    if rare <= -HEALTH_NATS or (is_quiet and patience >= FULL_PATIENCE_FACTOR):
        return ProbationResult.PASSED
    if frequent <= -HEALTH_NATS or (is_quiet and patience >= 1.0):
        return ProbationResult.MOSTLY_GOOD if rare <= 0.0 else ProbationResult.RARELY_BAD
    return ProbationResult.OPEN if rare <= 0.0 else ProbationResult.DOUBTFUL


def _fault_nats(bad: float, good: float, usual: float, worse_by: float) -> tuple[float, float]:
    """The log-likelihood ratios of a frequent and of a rare fault against the `usual` share of bad requests."""
    frequent = (1.0 + usual) / 2.0
    rare = min(frequent, usual + max(usual + RARE_SHARE, worse_by))
    return float(share_nats(bad, bad + good, frequent, usual)), float(share_nats(bad, bad + good, rare, usual))


class _RequestTest:
    """Adds up the requests since a return, by a signal that counts them in windows."""

    def __init__(self) -> None:
        self._idle = np.zeros(2)  # bad and all requests in the last window of the drain, such as health checks
        self._peers_before = np.zeros(2)  # the same of its peers
        self._totals: deque[tuple[float, Floats]] = deque()  # at each time: bad and all requests, its own and of peers
        self._has_failed = False

    def wait(self, tick: _Tick, counts: RequestCounts, index: int) -> None:
        """Record the requests of one tick during the drain, so that `add` can subtract them."""
        self._idle, self._peers_before = tick.latest(counts, index)

    def forget_requests(self) -> None:
        """Count the server's requests anew."""
        self._totals.clear()

    def add(self, tick: _Tick, counts: RequestCounts, index: int, began_s: float) -> _Verdict | None:
        """Take in a tick of the probation; None if the peers have no requests by this signal."""
        window_s = counts.windows_s[0]
        elapsed_s = tick.at_s - began_s
        node_counts, peers = tick.latest(counts, index)
        if elapsed_s < window_s:  # the window overlaps the drain, which would dilute a new fault of all servers
            node_counts = np.maximum(node_counts - self._idle, 0.0)
            new_bad, new = np.maximum(peers - self._peers_before * (1.0 - elapsed_s / window_s), 0.0)
            peers[0] = max(peers[0], peers[1] * min(1.0, new_bad / max(new, 1.0)))
        elif 0.0 < 2.0 * node_counts[1] < self._idle[1]:  # those were old requests that have ended, as after a hang
            self._idle = np.zeros(2)
        bad_before = self._totals[-1][1][0] if self._totals else 0.0
        totals = self._totals_at(tick.at_s - window_s, began_s) + np.append(node_counts, peers)
        self._totals.append((tick.at_s, totals))
        bad, total, peers_bad, peers_total = totals.tolist()
        if peers_total <= 0.0:
            return None
        total = max(total, bad)
        peers_bad = min(peers_bad, peers_total)
        usual = (peers_bad + 1.0) / (peers_total + 2.0)
        worse_by = tick.limit(counts.worse_by, index)
        good = max(0.0, total - bad - self._idle[1] * max(0.0, elapsed_s / window_s - 1.0))
        probation = Probation(_progress(counts, index, elapsed_s, good, _fault_nats(bad, good, usual, worse_by)), total)
        # Requests that came in spite of the drain prove no health. But some fail by chance, so they count in the share.
        total += float(self._idle[1]) * (elapsed_s / window_s % 1.0)  # the part of a window that left them out
        self._has_failed = bool(
            (bad > bad_before or (self._has_failed and node_counts[0] > 0.0))
            and bad + 0.5 >= tick.limit(tick.fleet.counts.bad_min, index)
            and bad > (usual + worse_by) * total
            and nats_between(bad, total, peers_bad + 1.0, peers_total + 2.0) >= PROBATION_NATS
        )
        if not self._has_failed:
            return _Verdict(probation)
        measured = Measured(bad / total, bad, total), Measured(peers_bad / peers_total, peers_bad, peers_total)
        return _Verdict(probation, Basis(Check.TRIAL, *measured, Counted.REQUESTS, elapsed_s))

    def _totals_at(self, at_s: float, began_s: float) -> Floats:
        """The totals at an earlier time, which is later at each call."""
        while len(self._totals) > 1 and self._totals[1][0] <= at_s:
            self._totals.popleft()
        points = [(began_s, np.zeros(4)), *self._totals]
        times_s = [time_s for time_s, _ in points]
        totals = np.array([sums for _, sums in points])
        return np.array([np.interp(at_s, times_s, column) for column in totals.T])
