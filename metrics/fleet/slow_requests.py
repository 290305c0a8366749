"""Computes each service's share of slow requests, including those that were slow in the balancer's queue.

Each signal of slowness gives a weighted share over the service's servers, and the highest share counts. A signal counts
either slow requests (a log or a histogram) or slow seconds (a balancer's counters).
"""

from typing import NamedTuple

import numpy as np

from metrics.fleet.coverage import seen
from metrics.fleet.statistics import sum_of_others
from metrics.kpi import SLOW_RATIO
from metrics.observation import Fleet, Floats, RequestCounts, Topology
from metrics.small_arrays import has_all, has_any

CATCHING_UP_TIMES = 2.0  # multiple of a server's long-term rate that marks a burst; a drained peer adds less


class Slowness(NamedTuple):
    """The share of slow requests of each service, and the requests or seconds that show it; float64[S] each."""

    share: Floats
    samples: Floats


def slowness(
    fleet: Fleet, topology: Topology, tries: Floats | None, window: int | None = None, *, only_requests: bool = False
) -> Slowness:
    """Return the slowness by the worst signal, in the middle window or another one; NaN where no signal shows any.

    `tries` are the requests of each server in that window, float64[N]. Where a signal counts seconds, a drained or
    reduced server has as many as the others, so it counts by its part of the tries. The balancer adds the requests that
    it has delayed, and those that it has answered from its cache. `only_requests` leaves out the signals that count
    seconds.
    """
    services = len(topology.services)

    def total(values: Floats) -> Floats:
        return np.asarray(np.bincount(topology.service_of, values, services), np.float64)

    has_full_weight = fleet.servers.serving.copy()
    for node in fleet.servers.reduced:
        if node in topology.index:
            has_full_weight[topology.index[node]] = False
    weights = has_full_weight.astype(np.float64)
    if tries is not None and not has_all(has_full_weight):
        usual = (total(tries * weights) / np.maximum(total(weights), 1.0))[topology.service_of]
        weights = np.where(has_full_weight, 1.0, np.minimum(tries / np.maximum(usual, 1.0), 1.0))

    share = np.full(services, np.nan)
    samples = np.zeros(services)
    counts_seconds = False
    for counts in (*fleet.counts.requests, fleet.counts.slow_by_usual):
        if counts is not None and counts.kpi == SLOW_RATIO and (counts.counts_requests or not only_requests):
            parts = _without_backlog(counts, topology, window) if counts.counts_requests else weights
            slow, measured = (total(row * parts) for row in seen(counts, window))
            by_signal = slow / np.where(measured > 0.0, measured, np.nan)
            samples = np.where((measured > 0.0) & ~(by_signal < share), measured, samples)
            share = np.fmax(share, by_signal)
            counts_seconds |= not counts.counts_requests

    users = fleet.counts.service_requests
    if users is not None and len(users.queued) == services:
        row = users.middle if window is None else window
        requests = np.maximum(users.requests[row], 1.0)
        if users.cached is not None:
            share *= np.maximum(1.0 - users.cached[row] / requests, 0.0)
        if users.delayed is not None:
            delayed = np.minimum(users.delayed[row] / requests, 1.0)
            # A queue forms while the servers are slow, so the slow seconds mostly have the same requests.
            share = np.maximum(share, delayed) if counts_seconds else share + (1.0 - share) * delayed
    return Slowness(share, samples)


def _without_backlog(counts: RequestCounts, topology: Topology, window: int | None) -> Floats:
    """Return float64[N], the part of each server's requests that counts for its service.

    A server that has hung answers all that has piled up within seconds, mostly to users who have left. So while it
    gives a burst of slow answers, it counts like an average peer.
    """
    window = counts.middle if window is None else window
    slow, requests = seen(counts, window)
    lasting_requests = seen(counts, -1)[1] * counts.windows_s[window] / counts.windows_s[-1]
    is_catching_up = (requests > CATCHING_UP_TIMES * lasting_requests) & (2.0 * slow > requests)
    if not has_any(is_catching_up):
        return np.ones(len(requests))
    peers = sum_of_others(np.sign(requests), topology.service_of)
    at_a_peer = sum_of_others(requests, topology.service_of) / np.maximum(peers, 1.0)
    return np.where(is_catching_up & (peers > 0.0), np.minimum(at_a_peer / np.maximum(requests, 1.0), 1.0), 1.0)
