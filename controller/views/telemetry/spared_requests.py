"""Estimates the failed and slow requests that IACE spares users, and those that they still get from bad servers.

Each tick, a server *lacks* the requests that its balancer would have sent it at the present load, less those that it
gets. They count with the server's share of bad requests, beyond that of its peers. The estimate decides nothing.

- A drained server gets no requests, so nobody knows when its fault ends. Half of what it lacks counts at once, and the
  other half when it looks bad again or goes down. On probation, nothing counts until then.
- Nothing counts while it fails its health check, or for errors that the balancer hides by retries.
- Requests that become slow at the busier peers are subtracted.
- A balancer that prefers idle servers would send a slow one fewer requests, and one that fails quickly more.
- Nothing counts for an operator's drain, or for one that did not help or overloaded the peers.
- A drain outlasts a restart of IACE. So the next process continues the estimate, and counts the time in between.

Source: docs/screens.md.
"""

import json
import math
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from functools import cached_property
from typing import Any, NamedTuple, Self

import numpy as np

from controller.views.report.isolation_history import Isolation
from controller.views.report.request_totals import RequestTotals
from metrics.figures import FAILURES_MIN
from metrics.findings import Findings
from metrics.fleet.activity import PATIENCE_MS
from metrics.fleet.server_load import response_ms
from metrics.kpi import ERROR_RATIO, SLOW_RATIO
from metrics.observation import Bools, Counts, Floats, Indices, NodeId, RequestCounts, Servers, Topology
from state.journal.incidents import RELAPSE_S
from state.journal.records import POLICY

STORED_VERSION = 1
DOWNTIME_MAX_S = 900.0  # after a longer one, nothing is known of the load or the faults
TIME_CONSTANT_S = 30.0  # of the peers' response time, and of the rate at which a server lacks requests
UNSEEN_PART = 0.5  # of the time without requests, for which a fault is taken to last
VERDICT_S = 30.0  # within which an isolation that does not help is found out
CHECK_MAX_S = 15.0  # for which a health check that hangs may show no result
# A server's earlier requests have at most this weight beside its latest ones. A rare fault needs more of them.
EARLIER_REQUESTS_MAX, EARLIER_BAD_MAX = 50.0, 30.0
SLOW_SCALE = 3.0  # a mean of twice the peers' response time then means 28 % slow requests, and five times 74 %
TIMED_REQUESTS_MAX = 15.0  # behind its mean response time, so that one long request does not set it
TIMED_FOR_S = 60.0  # after which these have faded, since a fault may grow during a drain
LOAD_TIMES = 2.0  # the most by which further load explains longer response times of the peers, in relative terms
PEERS_CHANCE = 0.1  # by which these vary anyway
SLOW_TIMES = 2.0  # the response time of a failing server, relative to its peers', from which its errors are slow
RECOUNTED_PART = 0.75  # of the bad requests in the window of a new fault, which the next windows show again
TIMEOUT_MS = 30_000.0  # for which a request is taken to wait at a server that gives no answers
# Even while no server is idle, a server waits for its turn: a quick one for this part of a peer's response time, and a
# slow one for this part of the time between two requests to a server.
QUICK_WAIT, SLOW_WAIT = 0.3, 0.75


class SparedRequests:
    """Follows the servers that look bad or lack requests, until they have been healthy for `RELAPSE_S`."""

    def __init__(self) -> None:
        self._faults: dict[NodeId, _Fault] = {}
        self._at_s: float | None = None
        self._downtime_s = 0.0  # that the next tick counts

    def stored(self, unix_s: float, *, is_final: bool) -> str:
        """The faults as JSON, for the next process; "" without any. `is_final` if no tick follows."""
        if not self._faults:
            return ""
        faults = {node: asdict(fault) for node, fault in self._faults.items()}
        counted_until_s = unix_s - self._downtime_s
        return json.dumps({"version": STORED_VERSION, "until_s": counted_until_s, "final": is_final, "faults": faults})

    def resume(self, text: str, unix_s: float) -> None:
        """Continue with what `stored` has returned; any other text is ignored, and so is an old one."""
        with suppress(ValueError, TypeError, LookupError, AttributeError):
            stored = json.loads(text)
            downtime_s = max(unix_s - stored["until_s"], 0.0)
            if stored["version"] != STORED_VERSION or downtime_s > DOWNTIME_MAX_S:
                return
            is_final = stored["final"]
            self._faults = {node: _Fault.from_json(fault) for node, fault in stored["faults"].items()}
            if is_final:
                self._downtime_s = downtime_s
                return
            for fault in self._faults.values():  # the process has counted on until it crashed
                fault.forget_pending()

    def note(self, isolation: Isolation) -> None:
        """Take in the latest state of an isolation: who has ordered it, and its verdict."""
        self._faults.setdefault(isolation.node, _Fault(self._at_s or 0.0)).note(isolation)

    def tick(self, at_s: float, topology: Topology, servers: Servers, findings: Findings) -> dict[str, float]:
        """Return the requests since the last tick, by series of the telemetry store."""
        tick = _Tick(at_s, 0.0 if self._at_s is None else at_s - self._at_s, topology, servers, findings)
        tick.downtime_s = self._downtime_s
        self._downtime_s = 0.0
        self._at_s = at_s
        for index in (tick.is_limited | tick.looks_bad).nonzero()[0].tolist():
            node = topology.nodes[index]
            if node not in self._faults:
                self._faults[node] = _Fault(at_s)
            self._faults[node].noticed_s = at_s
        points: dict[str, float] = {}
        for node, fault in list(self._faults.items()):
            if node not in topology.index or node in servers.replaced or at_s - fault.noticed_s > RELAPSE_S:
                del self._faults[node]
            else:
                points |= fault.advance(_Reading(tick, topology.index[node])).points(node)
        return points


class _Rates(NamedTuple):
    """The bad and all requests a second of each server in the shortest window; float64[N] each."""

    bad: Floats
    total: Floats


class _Service(NamedTuple):
    """The servers of a service at one tick. Its `peers` have their full weight, and do not look bad."""

    members: Indices
    peers: Indices
    peers_ms: float
    in_use: int  # the servers that would get requests without IACE


class _Tick:
    """All servers at one tick. `is_limited` marks those that IACE has drained, or that have a part of their weight."""

    def __init__(self, at_s: float, passed_s: float, topology: Topology, servers: Servers, findings: Findings) -> None:
        self.at_s = at_s
        self.window_s = min((signal.windows_s[0] for signal in findings.counts.requests), default=0.0)
        self.passed_s = min(max(passed_s, 0.0), self.window_s)  # the requests of a longer gap are unknown
        self.downtime_s = 0.0  # before this tick, in which IACE did not run
        self.topology = topology
        self.servers = servers
        self.findings = findings
        self.looks_bad: Bools = findings.score > findings.critical
        self.is_limited: Bools = ~servers.admitted & ~servers.held
        if servers.partly is not None:
            self.is_limited |= servers.partly
        self._services: dict[int, _Service] = {}

    @cached_property
    def failures(self) -> _Rates:
        return _rates(self.findings.counts, ERROR_RATIO)

    @cached_property
    def slowness(self) -> _Rates:
        return _rates(self.findings.counts, SLOW_RATIO)

    def service(self, index: int) -> _Service:
        if index not in self._services:
            members = np.flatnonzero(self.topology.service_of == index)
            is_active = self.servers.active()[members]
            is_limited = self.is_limited[members]
            peers = members[is_active & ~is_limited & ~self.looks_bad[members]]
            in_use = int(np.count_nonzero(is_active | is_limited))
            self._services[index] = _Service(members, peers, response_ms(self.findings.counts, peers), in_use)
        return self._services[index]


class _Reading:
    """One server beside its peers at one tick."""

    def __init__(self, tick: _Tick, index: int) -> None:
        self.tick = tick
        self.index = index
        self.name = tick.topology.nodes[index]
        self.counts = tick.findings.counts
        self.service = int(tick.topology.service_of[index])
        self.members, peers, self.peers_ms, self.in_use = tick.service(self.service)
        self.peers = peers[peers != index]
        self.requests = tick.failures.total[index].item()

    def excess(self, rates: _Rates) -> float:
        """The bad requests a second of the server beyond its peers' share."""
        if not rates.bad[self.index]:
            return 0.0
        peers_share = rates.bad[self.peers].sum() / max(rates.total[self.peers].sum(), 1e-9)
        return max(float(rates.bad[self.index] - peers_share * rates.total[self.index]), 0.0)

    def peers_long_ms(self) -> float:
        """The mean response time of the peers in the longest window; NaN without one."""
        traffic = self.counts.traffic
        if traffic is None or traffic.durations is None:
            return math.nan
        answers, took_ms = np.nansum(traffic.durations[-1][:, self.peers], axis=1).tolist()
        return took_ms / answers if answers and took_ms else math.nan

    def usual_pull(self) -> float:
        """Its requests in the longest window relative to a peer's, which shows configured weights."""
        signal = next((signal for signal in self.counts.requests if signal.kpi == ERROR_RATIO), None)
        if signal is None or not self.peers.size or self.counts.evidence_s[self.index] < signal.windows_s[-1]:
            return 1.0
        own = float(signal.of[-1, self.index])
        peer = float(np.nan_to_num(signal.of[-1, self.peers]).mean())
        is_chance = not abs(own - peer) > 3.0 * math.sqrt(peer)
        return 1.0 if is_chance or not peer or self.name in self.tick.servers.chosen_by_load else own / peer

    def pull_by_load(self, own_ms: float) -> float:
        """Its requests relative to a peer's, if a server gets the next one after its answer and some idle time."""
        peers = self.peers.size
        rate_per_ms = self.tick.failures.total[self.members].sum().item() / 1000.0
        if not (rate_per_ms > 0.0 and own_ms >= 0.0 and self.peers_ms > 0.0):
            return 1.0
        # The idle time solves 1 / (own_ms + idle_ms) + peers / (peers_ms + idle_ms) = rate_per_ms.
        linear = own_ms + self.peers_ms - (peers + 1) / rate_per_ms
        constant = own_ms * self.peers_ms - (self.peers_ms + peers * own_ms) / rate_per_ms
        idle_ms = (math.sqrt(max(linear**2 - 4.0 * constant, 0.0)) - linear) / 2.0
        wait_ms = SLOW_WAIT * peers / rate_per_ms if own_ms > self.peers_ms else QUICK_WAIT * self.peers_ms
        idle_ms = max(idle_ms, wait_ms)
        return float((self.peers_ms + idle_ms) / (own_ms + idle_ms))


@dataclass(slots=True)
class _Share:
    """A server's share of failed or of slow requests during its fault."""

    value: float = 0.0
    _weight: float = 0.0  # the requests behind it
    _bad: float = 0.0  # since it last looked bad
    _requests: float = 0.0

    def count(self, bad: float, requests: float) -> None:
        self._bad += bad
        self._requests += requests

    def confirm(self) -> None:
        """Add the requests since the server last looked bad."""
        requests = self._weight + self._requests
        if requests > 0.0:
            self.value = min((self.value * self._weight + self._bad) / requests, 1.0)
        self._remember(requests)

    def begin(self, reading: _Reading, kpi: str) -> float:
        """Start with the evidence against the server; returns its bad requests that later ticks will not count."""
        index = reading.index
        evidence = [_evidence(signal, index) for signal in _signals(reading.counts, kpi)]
        bad, requests, in_window = max(evidence, default=(0.0, 0.0, 0.0))
        self.value = min(bad / requests, 1.0) if requests else 0.0
        self._remember(requests)
        return max(bad - RECOUNTED_PART * in_window, 0.0)

    def _remember(self, requests: float) -> None:
        weight_max = max(EARLIER_REQUESTS_MAX, EARLIER_BAD_MAX / self.value if self.value else 0.0)
        self._weight = min(requests, weight_max)
        self._bad = self._requests = 0.0


@dataclass(slots=True)
class _Fault:
    """What is known about the fault of one server.

    Attributes:
        noticed_s: when it last looked bad or lacked requests.
    """

    noticed_s: float
    _is_measured: bool = False
    _counts_from_s: float = -math.inf  # until then, a window has requests from before its fault
    _failed: _Share = field(default_factory=_Share)
    _slow: _Share = field(default_factory=_Share)
    _slow_ms: float = 0.0  # its recent mean response time while it was slow
    _timed_requests: float = 0.0  # behind that
    # The highest such mean relative to the peers'. A lower weight shortens its queue, so the latest would be too low.
    _worst_times: float = 1.0
    _peers_ms: float = math.nan  # their recent mean response time
    _first_peers_ms: float = math.nan  # the same before they got its requests
    _own_ms: float = math.nan
    _usual_pull: float = math.nan
    _users_failed: float = 0.0
    _tries_failed: float = 0.0
    _owed: float = 0.0  # requests that it has lacked, and that count if it still has its fault
    _lacking_rate: float = 0.0  # its recent mean, in requests a second
    _has_been_down: bool = False
    _hangs_until_s: float = -math.inf
    _unproven_failed: float = 0.0  # spared requests that wait for a verdict
    _unproven_slow: float = 0.0
    _limited_s: float = 0.0
    _has_helped: bool = False
    _is_excluded: bool = False

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> Self:
        """The fault that `asdict` has described."""
        shares = {name: _Share(*map(float, stored[name].values())) for name in ("_failed", "_slow")}
        numbers = {name: value + 0.0 for name, value in stored.items() if not isinstance(value, dict | bool)}
        return cls(**{**stored, **numbers, **shares})

    def forget_pending(self) -> None:
        """Drop the requests that wait to be counted."""
        self._owed = self._unproven_failed = self._unproven_slow = 0.0

    def note(self, isolation: Isolation) -> None:
        self._has_helped |= bool(isolation.helped)
        has_harmed = isolation.harm is not None and not self._has_helped
        self._is_excluded = isolation.by != POLICY or isolation.helped is False or has_harmed
        if self._is_excluded:
            self._unproven_failed = self._unproven_slow = 0.0
            self._limited_s = 0.0
            self._has_helped = False

    def advance(self, reading: _Reading) -> RequestTotals:
        """Count one tick."""
        tick = reading.tick
        looks_bad = bool(tick.looks_bad[reading.index])
        is_limited = bool(tick.is_limited[reading.index])
        if math.isnan(self._usual_pull):
            self._usual_pull = 1.0 if not tick.servers.admitted[reading.index] else reading.usual_pull()
        self._count(reading)
        self._time_peers(reading)
        failed, slow = self._measure(reading, looks_bad=looks_bad) if looks_bad or is_limited else (0.0, 0.0)
        is_down = self._is_down(reading)
        lacking = self._count_lacking(reading) if is_limited and not is_down and not self._is_excluded else 0.0
        if looks_bad or (is_down and not self._has_been_down):
            counted = lacking + self._owed
            self._owed = 0.0
            self._has_been_down = is_down
        else:
            is_tried = reading.name in tick.servers.probation_shares or (
                tick.servers.admitted[reading.index] and reading.name not in tick.servers.reduced
            )
            counted = 0.0 if is_tried or self._has_been_down or not self._is_measured else UNSEEN_PART * lacking
            self._owed += lacking - counted
        self._unproven_failed += counted * self._failed.value * self._visible()
        self._unproven_slow += counted * max(self._slow_share(reading) - self._slowed_at_peers(reading), 0.0)
        sees_users = reading.counts.service_requests is not None
        if not (self._has_helped or (sees_users and self._limited_s >= VERDICT_S)):
            return RequestTotals(failed=failed, slow=slow)
        totals = RequestTotals(self._unproven_failed, self._unproven_slow, failed, slow)
        self._unproven_failed = self._unproven_slow = 0.0
        return totals

    def _count(self, reading: _Reading) -> None:
        """Count the requests of this tick towards its shares."""
        if reading.tick.at_s < self._counts_from_s:
            return
        passed_s = reading.tick.passed_s
        self._failed.count(reading.excess(reading.tick.failures) * passed_s, reading.requests * passed_s)
        if _counts_slow_requests(reading):
            slow = reading.tick.slowness
            self._slow.count(reading.excess(slow) * passed_s, slow.total[reading.index].item() * passed_s)

    def _time_peers(self, reading: _Reading) -> None:
        """Follow the response time of its peers."""
        passed_s = reading.tick.passed_s
        self._timed_requests *= math.exp(-passed_s / TIMED_FOR_S)
        if math.isnan(self._peers_ms):
            self._peers_ms = self._first_peers_ms = reading.peers_long_ms()
        elif reading.peers_ms > 0.0:
            self._peers_ms += min(passed_s / TIME_CONSTANT_S, 1.0) * (reading.peers_ms - self._peers_ms)

    def _measure(self, reading: _Reading, *, looks_bad: bool) -> tuple[float, float]:
        """Update what its fault does to a request; returns the failed and slow requests that users got from it."""
        tick = reading.tick
        failed = reading.excess(tick.failures) * tick.passed_s
        if failed and (account := tick.findings.account(reading.service, 0)):
            tries_failed = tick.failures.bad[reading.members].sum().item()
            self._users_failed += min(account.bad / account.window_s, tries_failed) * tick.passed_s
            self._tries_failed += tries_failed * tick.passed_s
        slow = 0.0
        if looks_bad:
            self._time(reading)
            if not self._is_measured:
                failed += self._failed.begin(reading, ERROR_RATIO)
                slow += self._slow.begin(reading, SLOW_RATIO)
                self._is_measured = True
                self._counts_from_s = tick.at_s + tick.window_s
            elif tick.at_s < self._counts_from_s:  # the fault fills more of the window now
                self._failed.begin(reading, ERROR_RATIO)
                self._slow.begin(reading, SLOW_RATIO)
            self._failed.confirm()
            self._slow.confirm()
            slow += self._slow_share(reading) * reading.requests * tick.passed_s
        return failed * self._visible(), slow

    def _time(self, reading: _Reading) -> None:
        """Follow its response time while it looks bad."""
        own_ms = response_ms(reading.counts, reading.index)
        proven = [signal for signal in reading.counts.requests if _is_proven(signal, reading.index)]
        # A server that keeps its requests open and answers none hangs, whichever signal has found that.
        traffic = reading.counts.traffic
        keeps_requests = math.isnan(own_ms) and traffic is not None and traffic.open[reading.index] >= 1.0
        if keeps_requests or any(signal.is_waiting for signal in proven):
            self._own_ms = TIMEOUT_MS if math.isnan(own_ms) else max(own_ms, self._failed.value * TIMEOUT_MS)
        elif not math.isnan(own_ms):
            self._own_ms = own_ms
        slow = [signal for signal in reading.counts.requests if signal.kpi == SLOW_RATIO]
        is_slow = any(signal in proven for signal in slow)
        # A probation fails without a proof. But a few slow seconds of a server that only has errors are chance.
        if self._worst_times > 1.0 or not self._failed.value:
            is_slow |= any(2.0 * signal.bad[0, reading.index] > signal.of[0, reading.index] > 0.0 for signal in slow)
        answers = reading.requests * reading.tick.passed_s
        if is_slow and answers and own_ms > 0.0 and self._peers_ms > 0.0:
            self._timed_requests = min(self._timed_requests, TIMED_REQUESTS_MAX) + answers
            self._slow_ms += answers / self._timed_requests * (own_ms - self._slow_ms)
            self._worst_times = max(self._worst_times, self._slow_ms / self._peers_ms)

    def _slow_share(self, reading: _Reading) -> float:
        """Its share of slow requests. Counters have only means, so there it grows with the response time."""
        good_share = 1.0 - self._failed.value
        if _counts_slow_requests(reading):
            return min(self._slow.value, good_share)
        return good_share * _slow_share_at(self._worst_times)

    def _slowed_at_peers(self, reading: _Reading) -> float:
        """The requests that have become slow at its peers, for each one that they have taken over.

        They do not count against requests that would have waited until their users left.
        """
        if self._worst_times * self._first_peers_ms > PATIENCE_MS:
            return 0.0
        peers_rate = float(reading.tick.failures.total[reading.peers].sum())
        if not (peers_rate and self._lacking_rate and self._first_peers_ms > 0.0):
            return 0.0
        added_load = self._lacking_rate / peers_rate
        times = min(self._peers_ms / self._first_peers_ms, 1.0 + LOAD_TIMES * added_load)
        return _slow_share_at(max(times - PEERS_CHANCE, 1.0)) / added_load

    def _visible(self) -> float:
        """The part of the failed tries that reach users. If retries hide most, a few exceptions show no rate."""
        if self._users_failed <= FAILURES_MIN and 2.0 * self._users_failed < self._tries_failed:
            return 0.0
        return self._users_failed / self._tries_failed if self._tries_failed else 1.0

    def _is_down(self, reading: _Reading) -> bool:
        tick = reading.tick
        if reading.name in tick.servers.hanging_check:
            self._hangs_until_s = tick.at_s + CHECK_MAX_S
        is_unused = tick.servers.admitted[reading.index] and not tick.servers.serving[reading.index]
        return bool(is_unused) or reading.name in tick.servers.failing_check or tick.at_s < self._hangs_until_s

    def _count_lacking(self, reading: _Reading) -> float:
        """The requests that it has lacked in this tick, and in a downtime before it."""
        tick = reading.tick
        in_downtime = self._lacking_rate * tick.downtime_s
        rate = self._lacking(reading)
        self._limited_s += tick.passed_s * (rate > 0.0)
        remembered_s = max(min(self._limited_s, TIME_CONSTANT_S), tick.passed_s)
        if remembered_s:
            self._lacking_rate += (rate - self._lacking_rate) * tick.passed_s / remembered_s
        return rate * tick.passed_s + in_downtime

    def _lacking(self, reading: _Reading) -> float:
        """The requests a second that it would also have got without IACE."""
        tick = reading.tick
        if not reading.peers.size:
            return 0.0
        pull = self._usual_pull
        if reading.name in tick.servers.chosen_by_load or reading.name in tick.servers.chosen_by_times:
            # Its mean may still include answers from before its fault, so errors that are not slow count as instant.
            is_slow = self._own_ms > SLOW_TIMES * reading.peers_ms or self._worst_times > 1.0
            own_ms = self._own_ms if is_slow else (1.0 - self._failed.value) * reading.peers_ms
            pull = reading.pull_by_load(own_ms)
        would_get = tick.failures.total[reading.members].sum().item() * pull / (pull + reading.in_use - 1)
        return float(max(would_get - reading.requests, 0.0))


def _slow_share_at(times: float) -> float:
    """The share of slow requests at a mean response time of so many times the usual one."""
    return -math.expm1((1.0 - times) / SLOW_SCALE)


def _signals(counts: Counts, kpi: str) -> list[RequestCounts]:
    return [signal for signal in counts.requests if signal.kpi == kpi and signal.counts_requests]


def _counts_slow_requests(reading: _Reading) -> bool:
    """Whether a log or a histogram counts the slow requests of the server's peers."""
    return any((signal.of[-1, reading.peers] > 0.0).any() for signal in _signals(reading.counts, SLOW_RATIO))


def _rates(counts: Counts, kpi: str) -> _Rates:
    """The requests by the signals of a KPI. Several may count the same ones, so they are not added up."""
    rates = np.zeros((2, len(counts.evidence_s)))
    for signal in _signals(counts, kpi):
        total = signal.of[0] / signal.windows_s[0]
        bad = np.where(total > 0.0, np.minimum(signal.bad[0] / signal.windows_s[0], total), 0.0)
        rates = np.fmax(rates, [bad, bad if signal.is_waiting else total])  # the window of waiting requests is older
    return _Rates(*rates)


def _is_proven(signal: RequestCounts, index: int) -> bool:
    return signal.proven is not None and bool(signal.proven.excess[index] > 0.0 and signal.proven.share[index] > 0.0)


def _evidence(signal: RequestCounts, index: int) -> tuple[float, float, float]:
    """A server's bad requests since its fault began, all of its requests since, and the bad ones of the last window."""
    bad, requests = np.nan_to_num([signal.bad[0, index], signal.of[0, index]]).tolist()
    if signal.proven is None or not _is_proven(signal, index):
        return bad, requests, bad
    proven_bad = float(signal.proven.bad[index])
    return proven_bad, proven_bad / float(signal.proven.share[index]), bad
