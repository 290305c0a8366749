"""Tells which servers have enough requests to be judged, and where a lack of them is to be expected.

These are plain thresholds on request counts. A server cannot look bad with fewer than `bad_min` bad requests, so one
with fewer requests than that cannot be judged. Array shapes: W windows, N servers, K signals.
"""

from functools import lru_cache
from typing import NamedTuple

import numpy as np

from metrics.fleet.statistics import has_requests
from metrics.observation import Bools, Fleet, Floats, RequestCounts, Topology
from metrics.small_arrays import has_any, nan_as_zero

COMPARED_MIN = 3  # servers of a service that must have evidence before its unused ones are ignored
RECENT_MIN = 3.0  # mean requests per server in the shortest window; with fewer, a server may get none by chance


class ValidCounts(NamedTuple):
    """The counts of a signal, with 0 where a node has no requests or invalid counts; read-only, and [W, N] each."""

    has_requests: Bools
    bad: Floats
    total: Floats


@lru_cache(maxsize=16)
def valid_counts(counts: RequestCounts) -> ValidCounts:
    """Check the counts of a signal, once for all that read them in a tick."""
    if has_any(counts.bad):
        is_valid = has_requests(counts.bad, counts.of)
    else:
        is_valid = (counts.of > 0.0) & np.isfinite(counts.of)
    total = np.where(is_valid, counts.of, 0.0)
    valid = ValidCounts(is_valid, np.minimum(np.fmax(counts.bad, 0.0), total), total)
    for values in valid:
        values.setflags(write=False)
    return valid


def served(fleet: Fleet, counts: RequestCounts, window: int | None = None) -> tuple[Floats, Floats]:
    """float64[N] each: bad and all requests of the nodes that serve, in the middle window or another one.

    Nodes without valid counts have 0.
    """
    bad, total = seen(counts, window)
    return bad * fleet.servers.serving, total * fleet.servers.serving


def seen(counts: RequestCounts, window: int | None = None) -> tuple[Floats, Floats]:
    """float64[N] each: bad and all requests of each node, in service or not; 0 without valid counts."""
    window = counts.middle if window is None else window
    valid = valid_counts(counts)
    return valid.bad[window].copy(), valid.total[window].copy()


def requested(fleet: Fleet) -> Bools:
    """bool[K, N], which nodes had requests in the shortest window, for each signal that counts them."""
    has_data = [valid_counts(counts).has_requests[0] for counts in fleet.counts.requests]
    return np.array(has_data, dtype=np.bool_).reshape(len(has_data), len(fleet.servers.serving))


def _has_few_requests(fleet: Fleet) -> Bools:
    """bool[N], nodes that cannot look bad, even if all requests of the longest window fail; False without a count."""
    requests = [counts.of[-1] for counts in fleet.counts.requests if counts.counts_requests]
    return np.asarray(np.fmax.reduce([np.full(len(fleet.servers.serving), np.nan), *requests]) < fleet.counts.bad_min)


def incomparable(fleet: Fleet, topology: Topology) -> Bools:
    """bool[N], nodes of services with a single node, or with too few requests for any of them to look bad.

    No evidence is missing there. Where there is only one service, it is expected to be comparable.
    """
    service_of = topology.service_of
    services = len(topology.services)
    is_busy = fleet.servers.serving & ~_has_few_requests(fleet)
    has_peers = np.bincount(service_of, minlength=services) > 1
    return np.asarray(~(has_peers & (np.bincount(service_of, is_busy, services) > 0))[service_of] & (services > 1))


def idle_by_chance(fleet: Fleet, topology: Topology) -> Bools:
    """bool[N], nodes that had requests in the longest window, but usually get too few for one in the shortest."""
    counts = next((counts for counts in fleet.counts.requests if counts.counts_requests), None)
    if counts is None:
        return np.zeros(len(fleet.servers.serving), np.bool_)
    services = len(topology.services)
    requests = (
        np.where(fleet.servers.serving, nan_as_zero(counts.of[-1]), 0.0) * counts.windows_s[0] / counts.windows_s[-1]
    )
    serving = np.bincount(topology.service_of[fleet.servers.serving], minlength=services)
    expected = np.bincount(topology.service_of, requests, services) / np.maximum(serving, 1)
    return np.asarray(np.isfinite(counts.of[0]) & (counts.of[-1] > 0.0) & (expected < RECENT_MIN)[topology.service_of])


def passed_over(fleet: Fleet, topology: Topology, has_evidence: Bools) -> Bools:
    """bool[N], nodes that get no requests because their balancer prefers faster servers.

    Such a balancer may use only a few servers for hours. If these are enough to compare, the others need no evidence.
    """
    counts = next((counts for counts in fleet.counts.requests if counts.counts_requests), None)
    if counts is None or not fleet.servers.chosen_by_times or fleet.counts.missing:
        return np.zeros(len(has_evidence), np.bool_)
    is_chosen = np.array([node in fleet.servers.chosen_by_times for node in topology.nodes], np.bool_)
    active = fleet.servers.active()
    service_of = topology.service_of
    is_compared = np.bincount(service_of, active & has_evidence)[service_of] >= COMPARED_MIN
    return np.asarray(is_chosen & active & ~has_evidence & (counts.of[0] == 0.0) & is_compared)


def quiet(fleet: Fleet) -> bool:
    """Whether no serving node gets `bad_min` requests in the longest window; False if their number is unknown."""
    serving = fleet.servers.active()
    return bool(serving.any() and _has_few_requests(fleet)[serving].all())


def starved(fleet: Fleet) -> Bools:
    """bool[N], nodes with a lowered weight and too few requests to look bad, even if all of them failed."""
    if fleet.servers.partly is None or not has_any(fleet.servers.partly) or not fleet.counts.requests:
        return np.zeros(len(fleet.servers.serving), np.bool_)
    most = np.zeros(len(fleet.servers.serving))
    for counts in fleet.counts.requests:
        for window_s, total in zip(counts.windows_s, counts.of, strict=True):
            in_full_window = np.where(fleet.counts.evidence_s >= window_s, total, 0.0)
            most = np.fmax(most, in_full_window)
    return np.asarray(fleet.servers.partly & (most <= fleet.counts.bad_min))


def evidence_min_s(fleet: Fleet) -> float:
    """Seconds that a node must have run to be judged: the shortest window of every signal must lie within them.

    Signals that count periods of time do not matter, as a node can be judged without them.
    """
    return max((counts.windows_s[0] for counts in fleet.counts.requests if counts.counts_requests), default=0.0)
