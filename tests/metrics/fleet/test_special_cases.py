"""Each special case of the detector that no other test needs has a scenario here that goes wrong without it."""

import math

import numpy as np
import pytest
from fleet_nodes import WINDOWS_S, errors, in_flight, seen, slow

from metrics.fleet.histograms import slow_requests
from metrics.fleet.mean_durations import MeanDurations
from metrics.fleet.peers import PeerComparison
from metrics.observation import RouteCounts

SECONDS = np.array(WINDOWS_S)[:, None, None]


def look_bad(*signals):
    return np.flatnonzero(PeerComparison().update(seen(*signals)).score > 1.0).tolist()


def look_bad_by_route(bad, total):
    """The arguments are requests a second, float[servers, routes]."""
    bad, total = SECONDS * bad, SECONDS * total
    by_route = RouteCounts(np.arange(total.shape[1]), tuple(map(str, range(total.shape[2]))), total, bad, bad)
    return look_bad(errors(bad.sum(axis=2), total.sum(axis=2), by_route=(by_route,)))


def proven_by_means(means):
    test, found = MeanDurations(means.shape[1]), set()
    for row in means:
        test.add(15.0, row, np.arange(len(row)) // 8)
        found.update(np.flatnonzero(test.result().excess).tolist())
    return sorted(found)


def a_slight_fault_has_faded():
    """Its errors are too few to show by their times that the fault is over."""
    return look_bad(errors(np.outer([0, 1, 15], np.arange(10) == 0), np.outer([50, 150, 600], np.ones(10))))


def most_servers_fail_on_their_routes():
    total = np.full((6, 2), 100.0)
    return look_bad_by_route(total * 0.04 * (np.arange(6) < 4)[:, None], total)


def a_server_fails_on_many_rare_routes():
    total = np.tile([20.0, *[0.015] * 200], (4, 1))
    return look_bad_by_route(total * np.outer(np.arange(4) == 0, np.arange(201) > 0), total)


def a_quick_route_has_a_tail_beside_a_slow_route():
    """What the peers are allowed on the slow route must not make up for 8 % of very slow requests on the other."""
    bounds_s = np.array([0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, math.inf])
    quick, usual, late = (
        [math.erfc(-2 * math.log(le / own) / 2**0.5) / 2 for le in bounds_s] for own in (0.02, 0.15, 0.6)
    )
    upto = np.tile(np.array([quick, usual]) * [[20.0], [10.0]], (6, 1, 1))
    upto[0, 0] += 20.0 * 0.08 * np.subtract(late, quick)
    upto = 3.0 * SECONDS[..., None] * upto
    by_route, total = slow_requests(np.arange(6), ("/", "/search"), upto, bounds_s, 0.05), upto.sum(axis=2)
    return look_bad(slow(total[..., -1] - total[..., 4], total[..., -1], by_route=(by_route,), warms_up=True))


def a_zone_fails_from_the_start():
    """Its usual share is unknown, but the other zone has no errors."""
    counts = errors([30] * 3 + [0] * 3, [100] * 6)
    findings = PeerComparison().update(seen(counts, groups=[0] * 3 + [1] * 3, wider=[0] * 6))
    return np.flatnonzero(findings.cluster_score > 1.0).tolist()


def one_of_three_has_many_open_requests():
    """The spread of three values is mostly chance."""
    return look_bad(in_flight([10, 14, 45]))


def busy_periods_last_for_a_minute():
    """Whether over 1 % of these healthy servers are found slower in 50 minutes."""
    lags = np.random.default_rng(1).normal(0.0, 0.3, (200, 800))
    for row in range(1, len(lags)):
        lags[row] += 0.6 * lags[row - 1]
    return len(proven_by_means(np.exp(lags))) > 8


def an_older_machine_has_one_very_long_request():
    means = np.random.default_rng(1).lognormal(0.0, 0.05, (80, 8)) * [1.3, *[1.0] * 7]
    means[50, 0] *= 1000.0
    return proven_by_means(means)


CASES = [  # the scenario, its right result, and the name and value that turn the rule off
    (a_slight_fault_has_faded, [], "evidence.LONGER_MAX", 1e9),
    (most_servers_fail_on_their_routes, [0, 1, 2, 3], "routes.PASSES", 1),
    (a_server_fails_on_many_rare_routes, [0], "routes.RARE", 0.0),
    (a_quick_route_has_a_tail_beside_a_slow_route, [0], "histograms._with_unused_margin", lambda bad, *_: bad),
    (a_zone_fails_from_the_start, [0], "group_failures.OTHER_ZONE_MORE", 1.0),
    (one_of_three_has_many_open_requests, [2], "gauges.PRIOR_PEERS", 0.0),
    (busy_periods_last_for_a_minute, False, "mean_durations.WEIGHT_MIN", 1.0),
    (an_older_machine_has_one_very_long_request, [], "mean_durations.LAG_MAX", 30.0),
]


@pytest.mark.parametrize(("scenario", "expected", "name", "off"), CASES, ids=[case[0].__name__ for case in CASES])
def test_a_scenario_needs_its_special_case(scenario, expected, name, off, monkeypatch):
    """The verdict is right with the rule, and wrong without it."""
    assert scenario() == expected
    monkeypatch.setattr(f"metrics.fleet.{name}", off)
    assert scenario() != expected
