"""A comparison by route stays correct, and small, if many services need one at the same time."""

import tracemalloc

import numpy as np

from metrics.findings import Check
from metrics.fleet.evidence import compare_counts
from metrics.kpi import ERROR_RATIO
from metrics.observation import RequestCounts, RouteCounts

SERVERS, WINDOWS_S = 4, (10.0, 20.0, 60.0)


def compared(services):
    """In each service, the first server fails on a route that has one request in fifty."""
    total = np.multiply.outer(WINDOWS_S, np.tile([49.0, 1.0], (SERVERS, 1)))
    bad = np.zeros_like(total)
    bad[:, 0, 1] = total[:, 0, 1]
    nodes = np.arange(services * SERVERS)
    by_route = tuple(
        RouteCounts(own, ("/", f"/pay/{service}"), total, bad, bad)
        for service, own in enumerate(np.split(nodes, services))
    )
    sums = (np.tile(own.sum(axis=2), services) for own in (bad, total))
    counts = RequestCounts("errors", "failed", ERROR_RATIO, WINDOWS_S, *sums, 0.05, by_route)
    return compare_counts(counts, nodes // SERVERS, nodes >= 0, np.full(len(nodes), np.inf), bad_min=5.0)


def peak_bytes(services):
    tracemalloc.start()
    try:
        compared(services)
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def test_each_of_many_services_is_judged_and_explained_as_if_it_were_alone():
    alone, many = compared(1), compared(1200)

    assert (alone.excess > 1.0).tolist() == [True, False, False, False]
    assert many.excess.tolist() == alone.excess.tolist() * 1200
    reasons = [many.basis(SERVERS * service) for service in range(1200)]
    assert [(own.test, own.route) for own in reasons] == [(Check.ONE_ROUTE, f"/pay/{own}") for own in range(1200)]


def test_memory_grows_no_faster_than_the_number_of_services():
    compared(1)  # which imports what it needs

    assert peak_bytes(400) < 5 * peak_bytes(100)
