"""Finds the routes and clients that fail at all servers, while other requests succeed.

Such failures say nothing about any one server, and would hide a smaller fault among them. So they are left out on both
sides of the comparison: at the server that is judged, and at its peers.

The rule is a heuristic with fixed thresholds. A route or client fails everywhere if a large share of its requests fail,
at two or more servers, and few of its requests go to *spared* servers, where it hardly fails. The rest of the group's
traffic must fail at most half as often.
"""

import numpy as np

from metrics.fleet.detector.interval import Symptom
from metrics.fleet.statistics import TINY
from metrics.observation import Bools, Floats, Indices

FAILURES = slice(Symptom.ERRORS, Symptom.GIVEN_UP + 1)  # the symptoms that count as failed
FAILED_MIN = 4.0  # the fewest failed requests of such a route or client
FAILED_SHARE = 0.4  # the lowest share of its requests that fail
SPARED_PART = 0.25  # a server is spared if its share of failures is below this part of the common one
SPARED_SHARE = 0.2  # spared servers must get less than this share of its requests
OTHERS_SHARE = 0.1  # the lowest share of the group's requests that belongs to other routes or clients


def fails_everywhere(cause: Indices, group: Indices, failed: Floats, requests: Floats) -> Bools:
    """Return bool[C], the routes or clients that fail at all servers of their group.

    Args:
        cause: intp[n], the number of the route or client, for n pairs of one of these and a server.
        group: intp[C], the group of servers that each route or client belongs to.
        failed: float64[n], the latest failures of each pair.
        requests: float64[n], all of its latest requests.
    """
    all_failed = np.bincount(cause, failed, len(group))
    all_requests = np.bincount(cause, requests, len(group))
    share = all_failed / (all_requests + TINY)
    is_common = (all_failed >= FAILED_MIN) & (share >= FAILED_SHARE)
    if not is_common.any():
        return is_common

    is_spared = failed <= SPARED_PART * share[cause] * requests
    is_common &= np.bincount(cause, ~is_spared, len(group)) > 1.0
    is_common &= np.bincount(cause, requests * is_spared, len(group)) < SPARED_SHARE * all_requests

    # If everything fails, that is the state of the service, and each server is compared with it.
    others_failed = np.bincount(group, all_failed * ~is_common)[group]
    other_requests = np.bincount(group, all_requests * ~is_common)[group]
    has_others = other_requests >= OTHERS_SHARE * np.bincount(group, all_requests)[group]
    return np.asarray(is_common & has_others & (2.0 * others_failed <= share * other_requests))
