"""What the errors of a server cost its users, and which work counts as usual."""

from dataclasses import replace

import numpy as np
import pytest

from metrics.fleet.assessor import FleetAssessor
from metrics.observation import ServiceRequests, Traffic
from state.governor_inputs import view_nodes
from state.nodes.workload import Work, Workload, noticed_share
from testbed.real.fleet_nodes import WINDOWS_S, errors, seen

ALL = np.ones(4, np.bool_)


@pytest.mark.parametrize("windows_s", [WINDOWS_S, (35.0, 60.0, 180.0)])
@pytest.mark.parametrize(
    ("counted", "failed", "expected"),
    [(10.0, 10.0, 1.0), (10.0, 2.0, 0.2), (10.0, 0.0, 0.0), (0.0, 0.0, 1.0), (0.1, 0.0, 1.0)],
    ids=["no retries", "most retried", "all retried", "gRPC errors", "gRPC errors and a few retries"],
)
def test_a_balancer_hides_only_errors_that_it_sees(windows_s, counted, failed, expected):
    """A server reports ten errors a second. The balancer has `counted` so many, and passed on `failed`."""

    def signal(name, rate, windows_s):
        return errors(np.outer(windows_s, [rate, 0, 0, 0]), np.outer(windows_s, [30] * 4), windows_s, name=name)

    seconds = np.array(WINDOWS_S)[:, None]
    clients = ServiceRequests(WINDOWS_S, 120.0 * seconds, failed * seconds, np.zeros(1), counted * seconds)
    tick = seen(signal("errors", 10.0, windows_s), signal("errors at the balancer", counted, WINDOWS_S))
    tick = replace(tick, fleet=tick.fleet.with_counts(service_requests=clients))
    assert noticed_share(view_nodes(FleetAssessor().assess(tick)), 0) == pytest.approx(expected)


def workload_after(*periods, tick_s=1, is_prompt=None):
    """That of four servers; each period has its seconds, requests a second, response time and share of errors."""
    workload, tick = Workload(), seen(errors([0.0] * 4, [100.0] * 4))
    for length_s, rate, duration_s, failed in periods:
        rates = np.full(4, rate, float)
        traffic = Traffic(5.0, rates, rates, failed * rates, duration_s * rates, is_prompt=is_prompt)
        view = view_nodes(FleetAssessor().assess(replace(tick, fleet=tick.fleet.with_counts(traffic=traffic))))
        for _ in range(length_s // tick_s):
            workload.update(view, tick_s)
    return workload


@pytest.mark.parametrize("tick_s", [1, 5, 15])
def test_a_slowdown_that_has_ended_at_the_same_load_is_forgotten(tick_s):
    """The usual response time is then the present one."""
    workload = workload_after((90, 20, 0.02, 0), (60, 20, 0.5, 0), (45, 20, 0.02, 0), tick_s=tick_s)
    assert workload.usual(ALL).duration_s == pytest.approx(0.02)


@pytest.mark.parametrize(
    "afterwards",
    [(45, 14, 0.02, 0), (45, [56, 8, 8, 8], 0.02, 0), (45, 20, 0.001, 1), (10, 20, 0.02, 0), (25, 20, 0.3, 0)],
    ids=["less traffic", "one server attracts it", "quick errors", "a few seconds", "a few response times"],
)
def test_an_overload_is_remembered(afterwards):
    """Quicker answers do not show spare capacity if something else explains them."""
    assert workload_after((90, 20, 0.02, 0), (60, 20, 2.0, 0), afterwards).usual(ALL).duration_s > 0.5


@pytest.mark.parametrize(
    ("rates", "failed", "expected_s"),
    [([10, 7, 7, 7], 0.0, 1.0), ([7, 7, 7, 7], 0.0, 0.0), ([1, 0.7, 0.7, 0.7], 0.0, 0.0), ([10, 7, 7, 7], 0.5, 0.0)],
    ids=["a higher weight", "no more requests", "more by chance", "fewer good answers"],
)
def test_the_queue_at_a_single_crowded_server_counts(rates, failed, expected_s):
    """The first server takes 3.1 s longer than the others. That is an overload only if it does more work."""
    workload = workload_after((30, rates, np.array([3.6, 0.5, 0.5, 0.5]), np.array([failed, 0, 0, 0])))
    assert workload.crowded_wait_s(ALL) == pytest.approx(expected_s)


@pytest.mark.parametrize(
    ("first_s", "failed", "is_prompt", "expected_s"),
    [(4.5, 0.0, None, 1.0), (0.9, 0.0, None, 0.0), (4.5, 0.5, None, 0.0), (4.5, 0.0, ALL, 0.0)],
    ids=["a queue", "a little slower", "fewer good answers", "only one client waits"],
)
def test_the_queue_at_a_single_full_server_counts(first_s, failed, is_prompt, expected_s):
    """All servers get the same requests, but the first one takes longer."""
    period = (30, 7, np.array([first_s, 0.5, 0.5, 0.5]), np.array([failed, 0, 0, 0]))
    assert workload_after(period, is_prompt=is_prompt).full_wait_s(ALL) == pytest.approx(expected_s)


def test_a_server_at_which_only_one_client_waits_is_not_crowded():
    """It gets more requests and is slow on average, but its log shows no queue."""
    workload = workload_after((30, [10, 7, 7, 7], np.array([3.6, 0.5, 0.5, 0.5]), 0), is_prompt=ALL)
    assert workload.with_slow_clients(ALL).tolist() == [True, False, False, False]
    assert workload.crowded_wait_s(ALL) == 0.0


@pytest.mark.parametrize(("ticks", "failed", "expected"), [(1, 0.0, False), (10, 0.0, True), (10, 0.1, False)])
def test_rare_requests_add_up_to_show_that_errors_have_stopped(ticks, failed, expected):
    """A server that failed every request now gets one in two seconds."""
    assert workload_after((1, 7, 0.5, 0)).lacks_errors(Work(0.5, 0.5, failed, 0.1), 1.0, ticks) is expected


def test_quick_errors_are_no_quiet_level():
    """After them, ordinary response times do not look like a queue."""
    workload = workload_after((90, 20, 0.1, 0), (120, 20, 0.02, 0.8), (60, 20, 0.1, 0))
    assert workload.rise(ALL) < 1.0
