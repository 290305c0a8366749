"""Applies other ways to find bad nodes to the simulations of the benchmarks.

The rules of HAProxy, Envoy and Kubernetes are not run in these programs, but replayed as by `iace backtest --against`.

In the reference cluster (`bench_cluster.py`) a *request* is an attempted transaction: commits are its successes;
retries, invalid and shed transactions its failures. An isolated node gets no requests, so there is no evidence about it
until it returns. φ accrual, with the defaults of Akka Cluster, isolates a node if a heartbeat is improbably late.

In ordinary fleets (`bench_verdicts.py`) an error is a 5xx or a request that hangs. A check of /health always passes.
A check or probe of a page requests ordinary pages, in proportion to their traffic, and fails if these fail. With a
timeout of 1 s, the default of a probe, it also fails if they are slower; a longer one counts only requests that hang.
As in IACE's backtest, an ejected server does not change the requests of the others.

Sources: N. Hayashibara, X. Défago, R. Yared, T. Katayama, "The φ accrual failure detector", SRDS 2004; Akka's
documentation of `PhiAccrualFailureDetector` and `akka.cluster.failure-detector`.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from controller.backtest.rules.files import parse_rules
from controller.backtest.rules.models import Case, Ejections, OutlierDetection, Period
from controller.backtest.rules.traffic import Traffic
from metrics.observation import NodeSignals
from testbed.simulated.ordinary_fleets import CODES, Counts, Fleet

Bools = NDArray[np.bool_]
Floats = NDArray[np.float64]

SUCCESS_RATE = OutlierDetection(consecutive_5xx=0, always_eject_one_host=True)
# Half of the requests. In a healthy cluster (seeds 0 to 40) a node fails that often in 10 s once in 10,000 times at 50
# nodes and never at 1000; a lower threshold errs more often, and the documented 85 % hardly ever finds anything.
FAILURE_PERCENTAGE = replace(SUCCESS_RATE, success_rate_stdev_factor=0, failure_percentage_threshold=50)

# Akka Cluster's defaults; a heartbeat is expected with every tick.
PHI_THRESHOLD = 8.0
HEARTBEAT_S = 1.0
SAMPLES_MAX = 1000
STDEV_MIN_S = 0.1
ACCEPTABLE_PAUSE_S = 3.0
HEARTBEAT_SHARE = 0.5  # share of a tick's arrivals that must be committed

HANGS_S = 15.0  # Envoy's default timeout
PROBE_TIMEOUT_S = 1.0  # Kubernetes' default

_PAGE_CHECK = "backend shop\n  option httpchk GET /\n  default-server check"
_TIMEOUT = "\n  timeout check 1s"
_ERROR_ALERT = "- {alert: Errors, expr: 'rate(request_errors[1m]) / rate(requests[1m]) > 0.05'}"
# The rivals in ordinary fleets, as their users write them: each product as it comes, and with better settings.
RIVALS = {
    "HAProxy, /health and observe": (
        "backend shop\n  option httpchk GET /health\n  default-server check observe layer7 on-error mark-down"
    ),
    "HAProxy, check of a page": _PAGE_CHECK,
    "HAProxy, page within 1 s": _PAGE_CHECK + _TIMEOUT,
    "HAProxy, error-limit 3": (
        "backend shop\n  default-server check inter 5s rise 12 observe layer7 error-limit 3 on-error mark-down"
    ),
    "HAProxy, all together": f"{_PAGE_CHECK} rise 12 observe layer7 error-limit 3 on-error mark-down{_TIMEOUT}",
    "Envoy, defaults": "outlier_detection: {}",
    "Envoy, one host ejectable": "outlier_detection: {always_eject_one_host: true}",
    "Envoy, 20 % failures": """
outlier_detection:
  enforcing_success_rate: 0
  enforcing_failure_percentage: 100
  failure_percentage_threshold: 20
  failure_percentage_request_volume: 20
  failure_percentage_minimum_hosts: 3
  max_ejection_percent: 34
  always_eject_one_host: true""",
    "readiness probe of a page": "readinessProbe: {httpGet: {path: /}}",
    "alert on errors": _ERROR_ALERT,
    "alerts on errors and latency": f"""{_ERROR_ALERT}
- {{alert: Slow, expr: 'histogram_quantile(0.9, rate(request_duration_seconds_bucket[1m])) > 1'}}""",
}


class Competitor(Protocol):
    """Decides which nodes are isolated."""

    def tick(self, now_s: float, signals: NodeSignals) -> Bools:
        """bool[N], the nodes that are isolated from now on."""


class Envoy:
    """Envoy's sweeps in a cluster that reacts to them. One host may always be ejected, or none of five could be."""

    def __init__(self, rule: OutlierDetection, nodes: int) -> None:
        self._rule = rule
        self._counts = np.zeros((2, nodes))  # requests and failures since the last sweep
        self._ejections: Ejections | None = None
        self._sweep_s = 0.0

    def tick(self, now_s: float, signals: NodeSignals) -> Bools:
        """bool[N], the ejected nodes."""
        failures = signals.retries + signals.invalid + signals.shed
        self._counts += signals.commits + failures, failures
        if self._ejections is None:
            self._ejections, self._sweep_s = Ejections(self._rule, np.zeros(len(failures), np.intp), now_s), now_s
        if now_s - self._sweep_s >= self._rule.interval_s:
            for host in self._ejections.outliers(now_s, *self._counts):
                self._ejections.eject(host, now_s, len(failures))
            self._sweep_s, self._counts[:] = now_s, 0.0
        return self._ejections.until_s > now_s


class PhiAccrual:
    """Isolates suspected nodes: φ is minus the logarithm of the probability that the next heartbeat is merely late.

    Every node's report arrives with every tick even if the node fails, so its arrival is no heartbeat. Instead, the
    heartbeat is a tick in which the node commits at least half of what arrived, or had nothing to do. An isolated node
    commits nothing and so has no heartbeat any more; an operator would have to readmit it.
    """

    def __init__(self, nodes: int) -> None:
        first = np.array([[0.75], [1.25]]) * HEARTBEAT_S  # assumed before there is any data
        self._intervals = np.full((SAMPLES_MAX, nodes), np.nan)
        self._intervals[:2] = first
        self._count = np.full(nodes, 2)
        self._sum, self._squares = first.sum(0) + np.zeros(nodes), (first**2).sum(0) + np.zeros(nodes)
        self._beat_s = np.full(nodes, np.nan)

    def tick(self, now_s: float, signals: NodeSignals) -> Bools:
        """bool[N], the suspected nodes."""
        beating = signals.active & (signals.commits >= HEARTBEAT_SHARE * signals.arrivals)
        since_s = np.where(np.isnan(self._beat_s), 0.0, now_s - self._beat_s)
        suspected: Bools = self._phi(since_s) >= PHI_THRESHOLD
        # The first heartbeat after a failure is no sample of the usual intervals.
        self._learn(np.flatnonzero(beating & ~suspected & ~np.isnan(self._beat_s)), since_s)
        self._beat_s[beating] = now_s
        return suspected & ~beating

    def _phi(self, since_s: Floats) -> Floats:
        """float64[N], by the logistic approximation of the normal distribution's tail."""
        samples = np.minimum(self._count, SAMPLES_MAX)
        mean = self._sum / samples
        deviation = np.sqrt(np.maximum(self._squares / samples - mean**2, STDEV_MIN_S**2))
        y = np.minimum(
            (since_s - mean - ACCEPTABLE_PAUSE_S) / deviation, 20.0
        )  # for larger values the tail is no float
        exponent = y * (1.5976 + 0.070566 * y**2)
        return np.asarray(np.logaddexp(0.0, exponent) / np.log(10.0))

    def _learn(self, nodes: NDArray[np.intp], since_s: Floats) -> None:
        slot = self._count[nodes] % SAMPLES_MAX
        oldest = np.nan_to_num(self._intervals[slot, nodes])
        new = since_s[nodes]
        self._intervals[slot, nodes] = new
        self._sum[nodes] += new - oldest
        self._squares[nodes] += new**2 - oldest**2
        self._count[nodes] += 1


@dataclass(frozen=True, slots=True)
class Isolation:
    """A server is ejected from `at_s` until `until_s`, in seconds after the first sample."""

    server: int
    at_s: float
    until_s: float = math.inf
    reason: str = ""


def ejections(fleet: Fleet, counts: Sequence[Counts], after_s: float) -> dict[str, list[Isolation]]:
    """The servers that each of the `RIVALS` ejects.

    Args:
        fleet: the fleet.
        counts: the requests of each server.
        after_s: the time at which the rules start.
    """
    rng, first = np.random.default_rng([fleet.seed, 3]), int(np.searchsorted(fleet.times_s, after_s))
    by_code = np.stack([server_counts.codes for server_counts in counts], axis=1).astype(np.int64)
    requests, errors = by_code.sum(axis=3), by_code[..., CODES.index("500")]
    hanging = rng.binomial(requests - errors, fleet.stalls * (fleet.stall_s >= HANGS_S))
    within = fleet.buckets.index(PROBE_TIMEOUT_S) + 1  # buckets up to the timeout
    late = np.stack([server_counts.durations[:, :, within:] for server_counts in counts], axis=1).sum(axis=3)
    steps = [
        values.sum(axis=2)[first + 1 :].T.astype(np.float32)
        for values in (requests, errors + hanging, np.maximum(late - hanging, 0.0))
    ]
    servers = np.arange(len(fleet.names))
    slow_s, nothing = np.full(len(servers), PROBE_TIMEOUT_S), np.zeros(steps[0].shape, np.bool_)
    traffic = Traffic(fleet.names, [""] * len(servers), fleet.times_s[first:], *steps, slow_s, nothing)
    isolations = {}
    for name, text in RIVALS.items():
        by_rule = [
            parsed_rule.rule.replay(traffic, servers, Case.LIKELY) for parsed_rule in parse_rules(text, name).rules
        ]
        isolations[name] = _merged(period for periods in by_rule for period in periods)
    return isolations


def _merged(periods: Iterable[Period]) -> list[Isolation]:
    """The isolations by several rules together: a server that is out already is not taken out again."""
    isolations: list[Isolation] = []
    for period in sorted(periods):
        if isolations and (last := isolations[-1]).server == period.server and period.from_s < last.until_s:
            isolations[-1] = replace(last, until_s=max(last.until_s, period.until_s))
        else:
            isolations.append(Isolation(period.server, period.from_s, period.until_s))
    return isolations
