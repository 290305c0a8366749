"""Estimates how many failed and slow requests one bad server would have caused, had IACE not drained it.

The estimate is a heuristic: the requests that the server *lacks* (would have got without IACE, but did not), times its
share of bad requests during the fault. That share is a running mean with a capped weight. The lower bound, named
`least` here, uses the low end of its Wald interval. Spared requests stay *unproven* until the isolation has helped, or
has lasted for `VERDICT_S` with the users' requests in view. A server's *pull* is its traffic relative to a peer's.

`estimate.py` lists the rules.
"""

import math
from dataclasses import dataclass, field

import numpy as np

from metrics.figures import FAILURES_MIN
from metrics.fleet.activity import PATIENCE_MS
from metrics.fleet.server_load import response_ms
from metrics.fleet.spared.readings import Reading, request_signals
from metrics.kpi import ERROR_RATIO, SLOW_RATIO
from metrics.observation import RequestCounts
from metrics.spared_estimate import IsolationOutcome, RequestTotals

TIME_CONSTANT_S = 30.0  # of the peers' response time, and of the rate at which a server lacks requests
UNSEEN_PART = 0.5  # part of a drain for which the fault is assumed to last, unless it shows again
VERDICT_S = 30.0  # time within which an isolation that does not help is found out
CHECK_MAX_S = 15.0  # how long a health check that hangs may show no result
EARLIER_REQUESTS_MAX = 50.0  # cap of the weight of earlier requests in a server's share
EARLIER_BAD_MAX = 30.0  # for a rare fault, that cap rises until it covers so many bad requests
SLOW_SCALE = 3.0  # scale of `_slow_share_at`: twice the peers' mean gives 28 % slow requests, five times 74 %
TIMED_REQUESTS_MAX = 15.0  # cap of the weight of earlier requests in a server's mean response time
TIMED_FOR_S = 60.0  # time constant with which that weight fades, since a fault may grow during a drain
LOAD_TIMES = 2.0  # most relative rise in the peers' response time per relative rise in their load
PEERS_CHANCE = 0.1  # relative rise in the peers' response time that is only noise
SLOW_TIMES = 2.0  # the response time of a failing server, relative to its peers', from which its errors are slow
UNTIMED_SHARE_MIN = 0.9  # of failures, from which a server without a response time fails at once
RECOUNTED_PART = 0.75  # of the bad requests in the window of a new fault, which the next windows show again
SHARE_DEVIATIONS = 2.0  # standard errors that the lower bound subtracts from a share
TIMEOUT_MS = 30_000.0  # how long a request is assumed to wait at a server that gives no answers
TIMEOUT_MAX_MS = 300_000.0  # the longest such wait, which the lower bound assumes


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

    @property
    def lowest(self) -> float:
        """The low end of the share's Wald interval."""
        return max(self.value - self._margin(), 0.0)

    def has_paused(self) -> bool:
        """Whether the requests since the server last looked bad have far fewer bad ones than its fault would cause."""
        expected = self.value * self._requests
        return expected > FAILURES_MIN and 2.0 * self._bad < expected

    def confirm(self) -> None:
        """Add the requests since the server last looked bad."""
        requests = self._weight + self._requests
        if requests > 0.0:
            self.value = min((self.value * self._weight + self._bad) / requests, 1.0)
        self._remember(requests)

    def begin(self, reading: Reading, kpi: str) -> float:
        """Start with the evidence against the server; returns its bad requests that later ticks will not count."""
        index = reading.index
        evidence = [_evidence(signal, index) for signal in request_signals(reading.counts, kpi)]
        bad, requests, in_window = max(evidence, default=(0.0, 0.0, 0.0))
        self.value = min(bad / requests, 1.0) if requests else 0.0
        self._remember(requests)
        return max(bad - RECOUNTED_PART * in_window, 0.0)

    def _margin(self) -> float:
        return SHARE_DEVIATIONS * math.sqrt(self.value * (1.0 - self.value) / max(self._weight, 1.0))

    def _remember(self, requests: float) -> None:
        weight_max = max(EARLIER_REQUESTS_MAX, EARLIER_BAD_MAX / self.value if self.value else 0.0)
        self._weight = min(requests, weight_max)
        self._bad = self._requests = 0.0


@dataclass(slots=True)
class Fault:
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
    _timed_requests: float = 0.0  # the weight of that mean
    # The highest such mean relative to the peers'. A lower weight shortens its queue, so the latest would be too low.
    _worst_times: float = 1.0
    _peers_ms: float = math.nan  # their recent mean response time
    _first_peers_ms: float = math.nan  # the same before they got its requests
    _own_ms: float = math.nan
    _hangs: bool = False  # whether its failed requests wait for a timeout, which its response time leaves out
    _usual_pull: float = math.nan  # its requests relative to a peer's, before the drain
    _users_failed: float = 0.0  # failures that reached the service's users
    _tries_failed: float = 0.0  # failures at its servers, including those that a retry has hidden
    _owed: float = 0.0  # requests that it has lacked, and that count if it still has its fault
    _lacking_rate: float = 0.0  # its recent mean, in requests a second
    _has_been_down: bool = False
    _hangs_until_s: float = -math.inf
    _unproven_failed: float = 0.0  # spared requests that wait for a verdict
    _unproven_slow: float = 0.0
    _unproven_least_failed: float = 0.0
    _unproven_least_slow: float = 0.0
    _unconfirmed: float = 0.0  # requests that it has lacked since it last showed its fault, or seemed to be without it
    _limited_s: float = 0.0
    _has_helped: bool = False
    _is_excluded: bool = False

    def forget_pending(self) -> None:
        """Drop the requests that wait to be counted."""
        self._owed = 0.0
        self._unconfirmed = 0.0
        self._take_unproven()

    def note(self, isolation: IsolationOutcome) -> None:
        """Take in the latest state of its isolation."""
        self._has_helped |= bool(isolation.helped)
        has_harmed = isolation.has_harmed and not self._has_helped
        self._is_excluded = not isolation.is_by_policy or isolation.helped is False or has_harmed
        if self._is_excluded:
            self._take_unproven()
            self._limited_s = 0.0
            self._has_helped = False

    def advance(self, reading: Reading) -> RequestTotals:
        """Count one tick."""
        tick = reading.tick
        looks_bad = bool(tick.looks_bad[reading.index])
        is_limited = bool(tick.is_limited[reading.index])
        if math.isnan(self._usual_pull):
            self._usual_pull = 1.0 if not tick.servers.admitted[reading.index] else reading.usual_pull()
        self._count(reading)
        if self._failed.has_paused() or self._slow.has_paused():
            self._unconfirmed = 0.0
            if not looks_bad and not is_limited:
                # The fault has ended. A relapse is measured anew, or the good requests until then would dilute it.
                self._is_measured = False
                self._owed = 0.0
        self._time_peers(reading)
        failed, slow = self._measure(reading, looks_bad=looks_bad) if looks_bad or is_limited else (0.0, 0.0)
        is_down = self._is_down(reading)
        lacking = self._count_lacking(reading) if is_limited and not is_down and not self._is_excluded else 0.0
        if looks_bad or (is_down and not self._has_been_down):
            credited_requests = lacking + self._owed
            self._owed = 0.0
            self._has_been_down = is_down
        else:
            is_tried = reading.name in tick.servers.probation_shares or (
                tick.servers.admitted[reading.index] and reading.name not in tick.servers.reduced
            )
            credited_requests = (
                0.0 if is_tried or self._has_been_down or not self._is_measured else UNSEEN_PART * lacking
            )
            self._owed += lacking - credited_requests
        self._unproven_failed += credited_requests * self._failed.value * self._visible()
        self._unproven_slow += credited_requests * max(self._slow_share(reading) - self._slowed_at_peers(reading), 0.0)
        self._count_least(reading, lacking, looks_bad=looks_bad)
        sees_users = reading.counts.service_requests is not None
        if not (self._has_helped or (sees_users and self._limited_s >= VERDICT_S)):
            return RequestTotals(failed=failed, slow=slow)
        return self._take_unproven()._replace(failed=failed, slow=slow)

    def _take_unproven(self) -> RequestTotals:
        """Return the spared requests that have waited for a verdict, and forget them."""
        totals = RequestTotals(
            spared_failed=self._unproven_failed,
            spared_slow=self._unproven_slow,
            least_failed=self._unproven_least_failed,
            least_slow=self._unproven_least_slow,
        )
        self._unproven_failed = 0.0
        self._unproven_slow = 0.0
        self._unproven_least_failed = 0.0
        self._unproven_least_slow = 0.0
        return totals

    def _count_least(self, reading: Reading, lacking: float, *, looks_bad: bool) -> None:
        """Add to the lower bound the requests that the server has lacked between two findings of its fault."""
        # By load, a server that hangs gets a new request for each timeout, which may be far longer than we assume.
        is_timed_by_timeout = self._hangs and reading.is_chosen_by_load
        self._unconfirmed += lacking * TIMEOUT_MS / TIMEOUT_MAX_MS if is_timed_by_timeout else lacking
        if not looks_bad:
            return
        self._unproven_least_failed += self._unconfirmed * self._failed.lowest * self._least_visible()
        # Mean durations do not show how many requests were slow: a few that pile up raise them as much as many do.
        if _counts_slow_requests(reading):
            slow_share = max(self._slow_share(reading) - self._slowed_at_peers(reading), 0.0)
            self._unproven_least_slow += self._unconfirmed * slow_share
        self._unconfirmed = 0.0

    def _count(self, reading: Reading) -> None:
        """Count the requests of this tick towards its shares."""
        if reading.tick.at_s < self._counts_from_s:
            return
        passed_s = reading.tick.passed_s
        self._failed.count(reading.excess(reading.tick.failures) * passed_s, reading.requests * passed_s)
        if _counts_slow_requests(reading):
            slow = reading.tick.slowness
            self._slow.count(reading.excess(slow) * passed_s, slow.total[reading.index].item() * passed_s)

    def _time_peers(self, reading: Reading) -> None:
        """Follow the response time of its peers."""
        passed_s = reading.tick.passed_s
        self._timed_requests *= math.exp(-passed_s / TIMED_FOR_S)
        if math.isnan(self._peers_ms):
            self._peers_ms = self._first_peers_ms = reading.peers_long_ms()
        elif reading.peers_ms > 0.0:
            self._peers_ms += min(passed_s / TIME_CONSTANT_S, 1.0) * (reading.peers_ms - self._peers_ms)

    def _measure(self, reading: Reading, *, looks_bad: bool) -> tuple[float, float]:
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

    def _time(self, reading: Reading) -> None:
        """Follow its response time while it looks bad."""
        own_ms = response_ms(reading.counts, reading.index)
        proven = [signal for signal in reading.counts.requests if _is_proven(signal, reading.index)]
        # A server that keeps its requests open and answers none hangs, whichever signal has found that.
        keeps_requests = math.isnan(own_ms) and reading.has_open_requests
        if keeps_requests or any(signal.is_waiting for signal in proven):
            self._own_ms = TIMEOUT_MS if math.isnan(own_ms) else own_ms
            self._hangs = True
        elif not math.isnan(own_ms):
            self._own_ms = own_ms
            self._hangs = False
        elif self._failed.value > UNTIMED_SHARE_MIN and reading.ends_as_many_as_peers:
            # It resets connections, whatever its last answers have taken.
            self._own_ms = math.nan
            self._hangs = False
            self._worst_times = 1.0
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

    def _slow_share(self, reading: Reading) -> float:
        """Its share of slow requests. Counters have only means, so there it grows with the response time."""
        good_share = 1.0 - self._failed.value
        if _counts_slow_requests(reading):
            return min(self._slow.value, good_share)
        return good_share * _slow_share_at(self._worst_times)

    def _slowed_at_peers(self, reading: Reading) -> float:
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

    def _least_visible(self) -> float:
        """The low end of the Wald interval of `_visible`."""
        visible = self._visible()
        margin = SHARE_DEVIATIONS * math.sqrt(visible * (1.0 - visible) / max(self._tries_failed, 1.0))
        return max(visible - margin, 0.0)

    def _is_down(self, reading: Reading) -> bool:
        tick = reading.tick
        if reading.name in tick.servers.hanging_check:
            self._hangs_until_s = tick.at_s + CHECK_MAX_S
        is_unused = tick.servers.admitted[reading.index] and not tick.servers.serving[reading.index]
        return bool(is_unused) or reading.name in tick.servers.failing_check or tick.at_s < self._hangs_until_s

    def _count_lacking(self, reading: Reading) -> float:
        """The requests that it has lacked in this tick, and in a downtime before it."""
        tick = reading.tick
        in_downtime = self._lacking_rate * tick.downtime_s
        rate = self._lacking(reading)
        self._limited_s += tick.passed_s * (rate > 0.0)
        remembered_s = max(min(self._limited_s, TIME_CONSTANT_S), tick.passed_s)
        if remembered_s:
            self._lacking_rate += (rate - self._lacking_rate) * tick.passed_s / remembered_s
        return rate * tick.passed_s + in_downtime

    def _lacking(self, reading: Reading) -> float:
        """The requests a second that it would also have got without IACE."""
        tick = reading.tick
        if not reading.peers.size:
            return 0.0
        pull = self._usual_pull
        if reading.is_chosen_by_load:
            # Its mean may still include answers from before its fault, so errors that are not slow count as instant.
            own_ms = max(self._own_ms, self._failed.value * TIMEOUT_MS) if self._hangs else self._own_ms
            is_slow = own_ms > SLOW_TIMES * reading.peers_ms or self._worst_times > 1.0
            pull = reading.pull_by_load(own_ms if is_slow else (1.0 - self._failed.value) * reading.peers_ms)
        would_get = tick.failures.total[reading.members].sum().item() * pull / (pull + reading.in_use - 1)
        return float(max(would_get - reading.requests, 0.0))


def _slow_share_at(times: float) -> float:
    """The share of slow requests at a mean response time of so many times the usual one."""
    return -math.expm1((1.0 - times) / SLOW_SCALE)


def _counts_slow_requests(reading: Reading) -> bool:
    """Whether a log or a histogram counts the slow requests of the server's peers."""
    return any((signal.of[-1, reading.peers] > 0.0).any() for signal in request_signals(reading.counts, SLOW_RATIO))


def _is_proven(signal: RequestCounts, index: int) -> bool:
    return signal.proven is not None and bool(signal.proven.excess[index] > 0.0 and signal.proven.share[index] > 0.0)


def _evidence(signal: RequestCounts, index: int) -> tuple[float, float, float]:
    """A server's bad requests since its fault began, all of its requests since, and the bad ones of the last window."""
    bad, requests = np.nan_to_num([signal.bad[0, index], signal.of[0, index]]).tolist()
    if signal.proven is None or not _is_proven(signal, index):
        return bad, requests, bad
    proven_bad = float(signal.proven.bad[index])
    return proven_bad, proven_bad / float(signal.proven.share[index]), bad
