"""Replays the rules by which HAProxy, nginx, Envoy, Kubernetes and alerts take servers out of service.

A past has the number of requests and errors in each step, but neither their order nor the results of health checks.
So a rule is replayed in the likely case, and in the worst and the best case for it. Random draws have a fixed seed.

| product | what is not replayed |
|---|---|
| HAProxy | backups, agent checks, `downinter`, retries, `slowstart`, unusual `http-check expect`, `.if` |
| nginx | retries at the next server, active checks; without a `zone` each worker counts alone, and one is assumed |
| Envoy, Istio | active health checks, panic mode, rules of subsets and ports, `enforcing_…` other than 0 and 100 |
| probes | restarts, startup probes |
| alerts | means, Apdex, `offset`, subqueries, `bool`, `group_left`, `unless`, selectors of a route or a single status |

Sources: HAProxy 2.6's configuration manual and its `health_adjust`; Envoy's `config.cluster.v3.OutlierDetection` and
its `outlier_detection_impl.cc`; nginx's `ngx_http_upstream_round_robin.c`.
"""

import heapq
import math
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum
from random import Random
from typing import ClassVar, NamedTuple

import numpy as np

from controller.backtest.rules.traffic import Counts, Traffic, runs_of, share_of
from metrics.number_text import percent
from metrics.observation import Bools, Floats, Indices
from metrics.time_text import duration

CHANCE_MIN = 1e-5  # of a run of failures in one step; less likely ones are not drawn
ROUNDING_S, ROUNDING = 1e-4, 1e-6  # of times, and of numbers of requests
REACTION_MAX_S = 900.0  # of a person to an alert, in the worst case


class Case(Enum):
    """What is assumed about the things that a past does not show."""

    WORST = "errors are spread evenly, health checks pass, and a person reacts late"
    LIKELY = "errors come in random order, and only checks of ordinary pages fail with them"
    BEST = "the errors of a bad server come in a row, and its health checks fail like its failed and slow requests"


class Target(Enum):
    """What a health check tests."""

    NOTHING = "no health check"
    PORT = "the port"
    ENDPOINT = "a health endpoint"
    PAGE = "an ordinary page"


class Period(NamedTuple):
    """A time in which a server is out of service; the end may be infinite."""

    server: int
    from_s: float
    until_s: float
    weight_share: float = 0.0  # of its requests that it still gets


class _Runs:
    """Finds `length` failures in a row among attempts; each step has so many `attempts`, of which `shares` fail."""

    def __init__(self, edges_s: Floats, attempts: Floats, shares: Floats, length: int, seed: int) -> None:
        steps = np.flatnonzero(shares > (CHANCE_MIN / max(attempts.max(), CHANCE_MIN)) ** (1 / length))
        steps = steps[attempts[steps] * shares[steps] ** length > CHANCE_MIN]
        starts_s, ends_s = edges_s[steps], edges_s[steps + 1]
        shares = shares[steps]
        # A run takes `means` attempts on average: first those for enough failures, then an exponential number.
        means = np.divide(shares**-length - 1, 1 - shares, out=np.full(len(steps), float(length)), where=shares < 1)
        columns = np.array([starts_s, ends_s, attempts[steps] / (ends_s - starts_s), shares, means - length / shares])
        views: list[Sequence[float]] = [column.data for column in columns]  # which give plain floats, without a copy
        self._starts_s, self._ends_s, self._rates, self._shares, self._further = views
        self._length, self._random = length, Random(seed)  # noqa: S311 - a simulation
        self.are_possible = bool(steps.size)

    def length_s(self, end_s: float) -> float:
        """How long the run took that ended at this time."""
        return float(self._length / self._rates[bisect_right(self._ends_s, end_s - 2 * ROUNDING_S)])

    def next_after(self, at_s: float) -> float:
        """The end of the first run that begins after `at_s`; infinite without one."""
        failures, length = 0.0, self._length
        first, draw = bisect_right(self._ends_s, at_s), self._random.expovariate
        columns = self._starts_s, self._ends_s, self._rates, self._shares, self._further
        for start_s, end_s, rate, share, further in zip(*(column[first:] for column in columns), strict=True):
            if start_s > at_s:
                at_s, failures = start_s, 0.0
            attempts = draw(1.0) * further + ((length - failures) / share if failures < length else 0.0)
            if at_s + attempts / rate <= end_s + ROUNDING_S:
                return float(at_s + max(attempts / rate, ROUNDING_S))
            at_s, failures = end_s, failures + (end_s - at_s) * rate * share
        return math.inf


def _error_runs(traffic: Traffic, server: int, length: int, case: Case, within_s: float = math.inf) -> _Runs:
    """Finds so many errors in a row among the answers of a server, where these can come `within_s`."""
    requests, errors = traffic.requests[server].astype(np.float64), traffic.errors[server]
    shares = share_of(errors, requests)
    shares *= requests >= traffic.lengths_s * (length / within_s)
    if case is Case.WORST:
        shares[shares < length / (length + 1)] = 0.0
    elif case is Case.BEST:
        in_a_row = (traffic.excess[0, server] > 0) & (errors >= length)
        shares[in_a_row] = 1.0
    return _Runs(traffic.edges_s, requests, shares, length, seed=server)


def _late(traffic: Traffic, server: int, limit_s: float, *, in_doubt: bool) -> Floats:
    """float64[T], the requests over `limit_s`. The slow ones of a bad server may be, and count if `in_doubt`."""
    is_late = (traffic.slow_s[server] >= limit_s) | (in_doubt & (traffic.excess[1, server] > 0))
    return np.asarray(np.where(is_late, traffic.slow[server], 0.0).astype(np.float64))


@dataclass(frozen=True, slots=True)
class HealthCheck:
    """A readiness probe of Kubernetes, or a health check of HAProxy with its `observe layer7`."""

    target: Target
    interval_s: float
    timeout_s: float
    fall: int  # failed checks in a row that take a server out
    rise: int  # passed ones that bring it back
    fast_interval_s: float  # between the checks of a server that is about to change its state
    error_limit: int = 0  # errors in a row, between two checks, that count as a failed one; 0 without `observe`
    limits_needed: int = 1  # how often that must happen before the next check passes
    detail: str = field(default="", compare=False)  # what is checked, in the words of the file

    def __str__(self) -> str:
        if self.target is Target.NOTHING:
            return "no health check, so no server is ever isolated"
        details = [self.detail, f"one every {duration(self.interval_s)}"]
        if self.timeout_s != self.interval_s and self.target is not Target.PORT:
            details.append(f"timeout {duration(self.timeout_s)}")
        checks = f"{self.fall} failed checks of {self.target.value} ({', '.join(filter(None, details))})"
        often = f" {self.limits_needed} times" if self.limits_needed > 1 else ""
        errors = f"{self.error_limit} errors in a row{often} between two checks, or " if self.error_limit else ""
        return f"out after {errors}{checks}; back after {self.rise} passed"

    def replay(self, traffic: Traffic, servers: Indices, case: Case) -> Iterator[Period]:
        """When these servers are out."""
        edges_s, checks = traffic.edges_s, traffic.lengths_s / self.interval_s
        can_fail = {Target.PAGE: case is not Case.WORST, Target.ENDPOINT: case is Case.BEST}.get(self.target, False)
        for server in servers.tolist():
            shares = np.zeros(len(checks))
            if can_fail:
                late = _late(traffic, server, self.timeout_s, in_doubt=case is Case.BEST)
                shares = share_of(traffic.errors[server] + late, traffic.requests[server])
            errors = _error_runs(traffic, server, self.error_limit, case, self.interval_s) if self.error_limit else None
            failures = _Runs(edges_s, checks, shares, self.fall, seed=2 * server + 1)
            if not (failures.are_possible or (errors and errors.are_possible)):
                continue
            passes = _Runs(edges_s, checks, 1.0 - shares, self.rise, seed=2 * server) if can_fail else None
            yield from self._periods(server, float(edges_s[0]), errors, failures, passes)

    def _periods(
        self, server: int, at_s: float, errors: _Runs | None, failures: _Runs, passes: _Runs | None
    ) -> Iterator[Period]:
        observed_s = failed_s = check_s = at_s
        while at_s < math.inf:
            if observed_s <= at_s:
                observed_s, check_s = (math.inf, math.inf) if errors is None else self._marked_down(errors, at_s)
            if failed_s <= at_s:
                failed_s = failures.next_after(at_s)
            down_s = min(observed_s, failed_s)
            if down_s == math.inf:
                return
            at_s = check_s + (self.rise - 1) * self.fast_interval_s if down_s == observed_s else down_s
            at_s = at_s if passes is None else max(at_s, passes.next_after(down_s))
            yield Period(server, down_s, at_s)

    def _marked_down(self, errors: _Runs, at_s: float) -> tuple[float, float]:
        """When errors take down a server that has passed a check at `at_s`, and the time of its next check."""
        check_s, reached = at_s + self.interval_s, 0
        while reached < self.limits_needed and (at_s := errors.next_after(at_s)) < math.inf:
            if at_s > check_s:  # a check that passes restores the server's full health, and resets the count of errors
                passed_s = at_s - (at_s - check_s) % self.interval_s
                check_s, reached = passed_s + self.interval_s, 0
                if at_s - errors.length_s(at_s) < passed_s:
                    at_s = passed_s
                    continue
            check_s, reached = min(check_s, at_s + self.fast_interval_s), reached + 1
        return at_s, check_s


@dataclass(frozen=True, slots=True)
class MaxFails:
    """nginx' `max_fails`, with its defaults.

    nginx adds up failures until `fail_timeout_s` pass without one. At the limit, the server is out for that time. Then
    it gets one request, and stays out if that fails too.
    """

    STATUSES: ClassVar = (500, 502, 503, 504)  # those that `proxy_next_upstream` can name
    ROUNDING_S: ClassVar = 0.5  # nginx counts whole seconds, which makes each time so much longer on average

    max_fails: int = 1  # 0 if failures are not counted
    fail_timeout_s: float = 10.0
    statuses: tuple[int, ...] = ()  # that count as failures, besides failed connections and timeouts
    read_timeout_s: float = 60.0

    def __str__(self) -> str:
        if not self.max_fails:
            return "no failures are counted, so no server is ever isolated"
        timeout = duration(self.fail_timeout_s)
        failures = "1 failure" if self.max_fails == 1 else f"{self.max_fails} failures at most {timeout} apart"
        statuses = f"status {', '.join(map(str, self.statuses))}" if self.statuses else "but no status 5xx"
        kinds = f"no connection, no answer in {duration(self.read_timeout_s)}, {statuses}"
        return f"out for {timeout} after {failures} ({kinds}); back when a request succeeds"

    def replay(self, traffic: Traffic, servers: Indices, case: Case) -> Iterator[Period]:
        """When these servers are out. A past does not show of which kind an error was, so the case decides."""
        counts_errors = {Case.WORST: self.statuses == self.STATUSES, Case.LIKELY: bool(self.statuses)}.get(case, True)
        edges_s = traffic.edges_s.tolist()
        for server in servers.tolist() if self.max_fails else ():
            failures = _late(traffic, server, self.read_timeout_s, in_doubt=False)
            failures += traffic.errors[server] if counts_errors else 0.0
            if failures.any():
                shares, totals = share_of(failures, traffic.requests[server]), np.cumsum(np.append(0.0, failures))
                yield from self._periods(server, edges_s, totals.tolist(), shares, are_even=case is Case.WORST)

    def _periods(
        self, server: int, edges_s: Sequence[float], totals: Sequence[float], shares: Floats, *, are_even: bool
    ) -> Iterator[Period]:
        """`totals` are the failures until each edge, and `shares` those of the requests of each step."""
        random, timeout_s = Random(server), self.fail_timeout_s + self.ROUNDING_S  # noqa: S311 - a simulation
        passed, fails, failed_s = 0.0, 0, -math.inf
        while (passed := passed + (1.0 if are_even else random.expovariate(1.0))) < totals[-1]:
            step = bisect_right(totals, passed) - 1
            part = (passed - totals[step]) / (totals[step + 1] - totals[step])
            at_s = edges_s[step] + part * (edges_s[step + 1] - edges_s[step])
            fails, failed_s = 1 + (fails if at_s - failed_s <= timeout_s else 0), at_s
            if fails < self.max_fails:
                continue
            while (at_s := at_s + timeout_s) < edges_s[-1]:
                step = bisect_right(edges_s, at_s) - 1
                if random.random() >= shares[step]:
                    break
            yield Period(server, failed_s, at_s)
            if at_s >= edges_s[-1]:
                return
            part = (at_s - edges_s[step]) / (edges_s[step + 1] - edges_s[step])
            passed, fails = totals[step] + part * (totals[step + 1] - totals[step]), 0


@dataclass(frozen=True, slots=True)
class OutlierDetection:
    """Envoy's outlier detection, with its defaults. Each of the first three settings is off at 0."""

    consecutive_5xx: int = 5
    success_rate_stdev_factor: int = 1900  # in thousandths
    failure_percentage_threshold: int = 0
    success_rate_minimum_hosts: int = 5
    success_rate_request_volume: int = 100
    failure_percentage_minimum_hosts: int = 5
    failure_percentage_request_volume: int = 50
    max_ejection_percent: int = 10
    always_eject_one_host: bool = False
    interval_s: float = 10.0
    base_ejection_time_s: float = 30.0
    max_ejection_time_s: float = 300.0

    def __str__(self) -> str:
        interval, deviations = duration(self.interval_s), self.success_rate_stdev_factor / 1000
        causes = (
            self.consecutive_5xx and f"{self.consecutive_5xx} errors in a row",
            deviations and f"{interval} with a success rate {deviations:g} standard deviations below the mean",
            self.failure_percentage_threshold and f"{interval} with {self.failure_percentage_threshold} % errors",
        )
        limit = f"{self.max_ejection_percent} % of the servers" + " or one" * self.always_eject_one_host
        length = f"for {duration(self.base_ejection_time_s)}, longer each time"
        return f"out after {', or '.join(cause for cause in causes if cause) or 'nothing'}, {length}; at most {limit}"

    def may_eject(self, ejected: int, hosts: int) -> bool:
        """Whether one more of so many hosts may be ejected."""
        return 100 * (ejected + 1) <= self.max_ejection_percent * hosts or (self.always_eject_one_host and not ejected)

    def replay(self, traffic: Traffic, servers: Indices, case: Case) -> Iterator[Period]:
        """When these servers are out; they are whole services."""
        edges_s, service_of = traffic.edges_s.tolist(), traffic.service_of
        start_s = edges_s[0]
        ejections = Ejections(self, service_of, start_s)
        with_runs = servers.tolist() if self.consecutive_5xx else []
        errors = {server: _error_runs(traffic, server, self.consecutive_5xx, case) for server in with_runs}
        runs = sorted((error_runs.next_after(start_s), server) for server, error_runs in errors.items())
        has_sweeps = self.success_rate_stdev_factor or self.failure_percentage_threshold
        is_chosen = np.isin(np.arange(len(service_of)), servers)

        def eject(hosts: Sequence[int], at_s: float) -> None:
            sizes = traffic.sizes[:, min(bisect_left(edges_s, at_s), len(edges_s) - 1) - 1]
            for host in hosts:
                ejections.eject(host, at_s, sizes.item(service_of.item(host)))

        def eject_for_runs(until_s: float) -> None:
            while runs and runs[0][0] < until_s:
                at_s, server = runs[0]
                eject([server], at_s)
                # If too many are out, nothing changes before the next sweep.
                next_s = max(float(ejections.until_s[server]), ejections.next_sweep_s(at_s + ROUNDING_S))
                heapq.heapreplace(runs, (errors[server].next_after(next_s), server))

        for at_s, (requests, failed) in traffic.intervals(self.interval_s) if has_sweeps else ():
            eject_for_runs(at_s)
            eject(ejections.outliers(at_s, requests * is_chosen, failed), at_s)
        eject_for_runs(math.inf)
        return iter(ejections.periods)


class Ejections:
    """The state of an Envoy that started at `start_s`; `service_of` has the cluster of each host."""

    def __init__(self, rule: OutlierDetection, service_of: Indices, start_s: float) -> None:
        self._rule, self._service_of, self._start_s = rule, service_of, start_s
        self.until_s = np.full(len(service_of), start_s)  # the end of each host's latest ejection
        self.periods: list[Period] = []
        self._backoff = [0] * len(service_of)
        self._ends_s: defaultdict[int, list[float]] = defaultdict(list)  # of the ejections in each cluster

    def next_sweep_s(self, at_s: float) -> float:
        """The first time from `at_s` on at which hosts are compared and return."""
        return self._start_s + math.ceil((at_s - self._start_s) / self._rule.interval_s - 1e-6) * self._rule.interval_s

    def outliers(self, at_s: float, requests: Floats, errors: Floats) -> list[int]:
        """The hosts that a sweep finds, by their requests and errors since the last one."""
        rule, service_of = self._rule, self._service_of
        requests = requests * (self.until_s < at_s - rule.interval_s / 2)  # the others have just been out
        shares, is_outlier = share_of(errors, requests), np.zeros(len(requests), np.bool_)
        if rule.success_rate_stdev_factor:
            is_busy = requests >= max(rule.success_rate_request_volume, 1)
            hosts = np.maximum(np.bincount(service_of, is_busy), 1)
            above = (shares - (np.bincount(service_of, shares * is_busy) / hosts)[service_of]) * is_busy
            limits = rule.success_rate_stdev_factor / 1000 * np.sqrt(np.bincount(service_of, above**2) / hosts)
            is_outlier |= above > np.where(hosts >= rule.success_rate_minimum_hosts, limits + 1e-12, np.inf)[service_of]
        if 0 < rule.failure_percentage_threshold <= 100 * shares.max():
            is_busy = requests >= max(rule.failure_percentage_request_volume, 1)
            is_busy &= (np.bincount(service_of, is_busy) >= rule.failure_percentage_minimum_hosts)[service_of]
            is_outlier |= is_busy & (100 * shares >= rule.failure_percentage_threshold)
        return list(np.flatnonzero(is_outlier).tolist())

    def eject(self, host: int, at_s: float, hosts: int) -> None:
        """Eject one of so many hosts of a cluster, unless it is out already or too many others are."""
        rule, ends_s = self._rule, self._ends_s[self._service_of.item(host)]
        while ends_s and ends_s[0] <= at_s + ROUNDING_S:
            heapq.heappop(ends_s)
        if (returned_s := self.until_s.item(host)) > at_s or not rule.may_eject(len(ends_s), hosts):
            return
        quiet_sweeps = max(0, math.ceil((at_s - returned_s) / rule.interval_s - 1e-6) - 1)
        backoff_max = math.ceil(rule.max_ejection_time_s / rule.base_ejection_time_s) + 1
        self._backoff[host] = backoff = min(max(0, self._backoff[host] - quiet_sweeps) + 1, backoff_max)
        until_s = self.next_sweep_s(at_s + min(rule.base_ejection_time_s * backoff, rule.max_ejection_time_s))
        self.until_s[host] = until_s
        heapq.heappush(ends_s, until_s)
        self.periods.append(Period(host, at_s, until_s))


@dataclass(frozen=True, slots=True)
class Threshold:
    """A fixed limit, as in an alert. A person drains the server immediately, and readmits it once it is healthy."""

    limit: float  # share of the requests, or requests a second
    window_s: float
    for_s: float = 0.0
    is_share: bool = True
    slower_than_s: float = 0.0  # 0 if failed requests are counted
    per_server: bool = True  # otherwise the limit is for the whole service, and its worst server is drained
    per_service: bool = True  # otherwise it is for all services together
    inclusive: bool = False  # whether the limit itself is too much

    def __str__(self) -> str:
        return str(Combination(((self,),), self.for_s))

    @property
    def condition(self) -> str:
        """When it is exceeded, in words."""
        amount = f"{percent(self.limit)} of the requests" if self.is_share else f"{self.limit:g} requests a second"
        bad = f"take over {duration(self.slower_than_s)}" if self.slower_than_s else "fail"
        scope = "a server" if self.per_server else "its service" if self.per_service else "all services together"
        return f"{'at least' if self.inclusive else 'over'} {amount} of {scope} {bad} {_within(self.window_s)}"

    def replay(self, traffic: Traffic, servers: Indices, case: Case) -> Iterator[Period]:
        """When these servers are out; they are whole services."""
        return Combination(((self,),), self.for_s).replay(traffic, servers, case)

    def bad_requests(self, traffic: Traffic, servers: Indices, case: Case) -> Counts:
        """float32[servers, T], the requests that it counts."""
        if not self.slower_than_s:
            return traffic.errors[servers]
        late = [_late(traffic, server, self.slower_than_s, in_doubt=case is not Case.WORST) for server in servers]
        return np.array(late, np.float32)

    def holds(self, traffic: Traffic, servers: Indices, case: Case) -> Bools:
        """bool[T], whether these servers together exceed it at the end of each step."""
        sums = self.bad_requests(traffic, servers, case).sum(axis=0), traffic.requests[servers].sum(axis=0)
        if self.is_share and not np.any(_exceeds(sums[0], self.limit * sums[1], inclusive=self.inclusive)):
            return np.zeros(len(sums[0]), np.bool_)  # as with most servers
        ends_s, window_s = traffic.edges_s[1:], max(self.window_s, traffic.step_s)
        recent, requests = (traffic.between(values, ends_s - window_s, ends_s) for values in sums)
        return _exceeds(recent, self.limit * (requests if self.is_share else window_s), inclusive=self.inclusive)


@dataclass(frozen=True, slots=True)
class MinimumTraffic:
    """The condition of an alert that there are enough requests."""

    rate: float  # requests a second
    window_s: float
    inclusive: bool = False

    @property
    def condition(self) -> str:
        """When it holds, in words."""
        return (
            f"{'at least' if self.inclusive else 'over'} {self.rate:g} requests a second come {_within(self.window_s)}"
        )

    def holds(self, traffic: Traffic, servers: Indices, _case: Case) -> Bools:
        """bool[T], whether these servers together have enough at the end of each step."""
        ends_s, window_s = traffic.edges_s[1:], max(self.window_s, traffic.step_s)
        requests = traffic.between(traffic.requests[servers].sum(axis=0), ends_s - window_s, ends_s)
        return _exceeds(requests, self.rate * window_s, inclusive=self.inclusive)


@dataclass(frozen=True, slots=True)
class Combination:
    """An alert that fires if all conditions of any alternative hold. Its thresholds are for the same servers."""

    alternatives: tuple[tuple[Threshold | MinimumTraffic, ...], ...]
    for_s: float = 0.0

    def __str__(self) -> str:
        conditions = ", or ".join(" and ".join(term.condition for term in part) for part in self.alternatives)
        return f"a person drains it while {conditions}" + (f", for {duration(self.for_s)}" if self.for_s else "")

    def replay(self, traffic: Traffic, servers: Indices, case: Case) -> Iterator[Period]:
        """When these servers are out; they are whole services."""
        limits = [term for part in self.alternatives for term in part if isinstance(term, Threshold)]
        groups = servers if limits[0].per_server else traffic.service_of[servers] * limits[0].per_service
        ends_s = traffic.edges_s[1:]
        for group in np.unique(groups):
            members = servers[groups == group]
            holds = [[term.holds(traffic, members, case) for term in part] for part in self.alternatives]
            runs = runs_of(np.any([np.all(part, axis=0) for part in holds], axis=0))
            bad = (
                np.sum([limit.bad_requests(traffic, members, case) for limit in limits], axis=0)
                if runs
                else np.zeros(0)
            )
            for first, end in runs:
                from_s = float(ends_s[first]) + self.for_s + REACTION_MAX_S * (case is Case.WORST)
                if from_s <= ends_s[end - 1]:
                    worst = int(members[bad[:, first:end].sum(axis=1).argmax()])
                    yield Period(worst, from_s, float(ends_s[min(end, len(ends_s) - 1)]))


def _exceeds(values: Counts | Floats, limits: Counts | Floats | float, *, inclusive: bool) -> Bools:
    """Where the values are above their limits, beyond rounding; no requests exceed nothing."""
    is_above = values >= limits - ROUNDING if inclusive else values > limits + ROUNDING
    return is_above & (values > ROUNDING)


def _within(window_s: float) -> str:
    return f"within {duration(window_s)}" if window_s else "between two scrapes"


Rule = HealthCheck | MaxFails | OutlierDetection | Threshold | Combination
