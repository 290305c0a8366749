"""Slow requests by route: rare ones, those of a single route, slower machines and cold caches."""

import math
from dataclasses import replace

import numpy as np
import pytest
from fleet_nodes import seen

from controller.fleet.detection.normal_slowness import CACHE_WAIT_S, ColdCaches, only_slow_nodes
from metrics.fleet.histograms import slow_requests
from metrics.kpi import SLOW_RATIO
from metrics.observation import RequestCounts

BOUNDS_S = np.array([0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, math.inf])
WINDOWS_S = (35.0, 60.0, 180.0)
ROUTES = {"/home": (20.0, 0.02), "/search": (10.0, 0.06), "/buy": (1.0, 0.04)}  # requests a second, median in s


def below(median_s):
    """The share of log-normal durations up to each bound."""
    return np.array([0.5 * math.erfc(-math.log(bound_s / median_s) / 0.5 / math.sqrt(2)) for bound_s in BOUNDS_S])


def observed(times, shares=(1.0, 1.0, 1.0), routes=tuple(ROUTES), at_s=0.0):
    """Six servers; on these routes, a share of the first one's requests in each window takes so many times as long."""
    upto = np.zeros((3, 6, len(ROUTES), len(BOUNDS_S)))
    for number, (route, (rate, median_s)) in enumerate(ROUTES.items()):
        for window, (window_s, share) in enumerate(zip(WINDOWS_S, shares, strict=True)):
            upto[window, :, number] = rate * window_s * below(median_s)
            if route in routes:
                upto[window, 0, number] += rate * window_s * share * (below(times * median_s) - below(median_s))
    by_route = slow_requests(np.arange(6), tuple(ROUTES), upto, BOUNDS_S, 0.05)
    total, quick = upto.sum(axis=2)[..., -1], upto.sum(axis=2)[..., 4]
    counts = RequestCounts("slow", "over 100 ms", SLOW_RATIO, WINDOWS_S, total - quick, total, 0.1, (by_route,))
    observation = seen(replace(counts, warms_up=True))
    return replace(observation, plant_time_s=at_s, fleet=observation.fleet.with_counts(warm_up_s=180.0))


def bad_nodes(observation):
    return only_slow_nodes(observation.fleet, observation.topology, observation.fleet.counts.requests[0])


@pytest.mark.parametrize(
    ("fault", "is_bad"),
    [
        ({"times": 30.0, "shares": (0.06, 0.06, 0.06)}, True),
        ({"times": 50.0, "shares": (0.6, 0.6, 0.6), "routes": ["/buy"]}, True),
        ({"times": 3.0}, True),
        ({"times": 1.4}, False),
        ({"times": 30.0, "shares": (0.02, 0.02, 0.02)}, False),
        ({"times": 30.0, "shares": (1.5 / 35, 1.5 / 60, 1.5 / 180)}, False),
    ],
    ids=["lost packets", "one route", "slow server", "older machine", "tolerated", "a pause"],
)
def test_few_far_slower_requests_are_a_fault_and_many_slightly_slower_ones_are_not(fault, is_bad):
    """A request that takes a second instead of 30 ms matters, even if it is one of twenty."""
    assert bad_nodes(observed(**fault)) == [0] * is_bad


@pytest.mark.parametrize(
    ("fault", "is_watched"),
    [
        ({"times": 5.0, "shares": (0.5, 0.55, 0.7), "routes": ["/search"]}, [True, True, True]),
        ({"times": 5.0, "shares": (0.7, 0.7, 0.7), "routes": ["/search"]}, [True, True, False]),
        ({"times": 50.0, "shares": (0.7, 0.7, 0.7), "routes": ["/search"]}, [False, False, False]),
        ({"times": 5.0}, [False, False, False]),
    ],
    ids=["its cache fills", "it does not improve", "far slower", "all routes"],
)
def test_a_server_that_may_have_a_cold_cache_gets_time(fault, is_watched):
    """It is only watched for three minutes, and for longer while it improves."""
    caches, watched = ColdCaches(), []
    for at_s in (0.0, CACHE_WAIT_S / 2, CACHE_WAIT_S):
        observation = observed(**fault, at_s=at_s)
        assert bad_nodes(observation) == [0]
        watched.append(bool(caches.among(observation, observation.fleet.counts.requests[0], [0])))
    assert watched == is_watched
