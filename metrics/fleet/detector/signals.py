"""Defines the names, limits and texts of the signals that logs and counters build from the detector's verdicts.

A *signal* has the bad and the total requests of each server in sliding windows. These show that a server is healthy,
and whether an action has helped. Its *excess* says how bad a server is: 1 is critical, and takes the detector's proof.
"""

from collections.abc import Iterable, Sequence

import numpy as np

from metrics.fleet.detector.interval import Symptom
from metrics.fleet.statistics import best_quarter
from metrics.kpi import ERROR_RATIO
from metrics.observation import Floats, Indices, RequestCounts

# Names of signals.
ERRORS = "errors"
UNANSWERED = "unanswered"
SLOW = "slow"
REJECTED = "rejected"
SLOW_REQUESTS = "slow requests"  # the name of the signal of a log, which counts each of them
AT_BALANCER = " at the balancer"  # added to the name of a signal of counters, if the metrics have one of that name
ERRORS_WORSE_BY = 0.02  # the tolerated share of failed or unanswered requests, beyond the peers' share
REJECTED_WORSE_BY = 0.1  # the tolerated share of 3xx and 4xx, beyond the usual share
UNPROVEN_MAX = 0.99  # the most excess that windows may show without a proof, where 1 is critical
PROVEN_MIN = 1.5  # the least excess of a proven fault
PROBATION_SHARE = 0.1  # the assumed share of its usual requests for a server on probation or with a lower weight


def signal_of(symptom: Symptom) -> str:
    """The name of the signal that shows a symptom."""
    if symptom.is_slowness or symptom.is_rejection:
        return SLOW if symptom.is_slowness else REJECTED
    return ERRORS if symptom in (Symptom.ERRORS, Symptom.REFUSED) else UNANSWERED


def response_times(own_ms: float, peers_ms: float) -> str:
    """The mean duration of a server beside that of its peers."""
    return f"response time {own_ms:.0f} ms, peers {peers_ms:.0f} ms"


def stops_text(stop_s: float) -> str:
    """Describe a server that keeps stopping for so long."""
    return f"it stops answering again and again, for about {stop_s:.0f} s each time"


def problems_of(signals: Iterable[str]) -> set[str]:
    """What the signals with these names show. Metrics and counters may both show the same problem."""
    return {name.removesuffix(AT_BALANCER) for name in signals}


def unusual_rejections(rejected: Floats, requests: Floats, group: Indices) -> Floats:
    """The 3xx and 4xx beyond the lower quartile of the group's shares; all arrays are float64[windows, N]."""
    shares = rejected / np.where(requests > 0.0, requests, np.nan)
    usual = np.nan_to_num([best_quarter(share, group)[group] for share in shares])
    return np.asarray(np.maximum(rejected - usual * requests, 0.0))


def rejected_signal(windows_s: Sequence[float], unusual: Floats, requests: Floats) -> RequestCounts:
    """The signal of the `unusual` 3xx and 4xx among these requests; float64[W, N] each."""
    meaning = "answered with an unusual 3xx or 4xx"
    return RequestCounts(
        REJECTED, meaning, ERROR_RATIO, tuple(windows_s), unusual, requests, REJECTED_WORSE_BY, is_rejection=True
    )
