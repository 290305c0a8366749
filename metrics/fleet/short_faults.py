"""Finds failures that belong to a short fault that is over, such as a restart that no health check noticed.

A server with such a fault is healthy again. Several faults within the longest window, or a lasting one, are a reason
to isolate it.
"""

import numpy as np

from metrics.fleet.model import over_nats
from metrics.observation import Floats

FAULT_S = 5.0  # the longest short fault
SHORT_FAULT_OVER_NATS = 3.0  # evidence that it is over: e⁻³ is 1 in 20


def ended_faults(at_s: Floats, failed: Floats, ended: Floats, tolerated: float) -> Floats:
    """float64[T, n], the failures of each server that were part of its only fault, where that was short and is over.

    Args:
        at_s: float64[T], the time at which each reading ends.
        failed: float64[T, n], the failed requests of each server between two readings.
        ended: float64[T, n], all requests that ended then.
        tolerated: the share of failures at other times that is no further fault.
    """
    rows, ended = np.arange(len(at_s))[:, None], np.maximum(ended, failed)
    sums = np.vstack([np.zeros(failed.shape[1]), np.cumsum(failed, axis=0)])
    within = sums[1:] - sums[np.searchsorted(at_s, at_s - FAULT_S, side="right")]
    last = np.argmax(within, axis=0)  # the reading with which the worst time of this length ends
    in_fault = (rows <= last) & (at_s[:, None] > at_s[last] - FAULT_S)
    in_fault &= rows >= np.argmax(in_fault & (failed > 0.0), axis=0)
    failures, requests = (np.sum(values, axis=0, where=in_fault) for values in (failed, ended))
    other_failures, other_requests = failed.sum(axis=0) - failures, ended.sum(axis=0) - requests
    # The fault may have ended during its last reading, which then has a smaller share of failures than those before.
    at_end = failed[last, np.arange(len(last))], ended[last, np.arange(len(last))]
    share = (failures - at_end[0]) / (requests - at_end[1] + 1.0)
    good = np.sum(ended - failed, axis=0, where=rows > last)
    nats = over_nats(*at_end, share) + over_nats(np.zeros_like(good), good, failures / (requests + 1.0))
    is_over = (nats > SHORT_FAULT_OVER_NATS) & (other_failures <= 1.0 + tolerated * other_requests)
    return np.where(in_fault & is_over, failed, 0.0)
