"""What the errors of a server cost its users, and which work counts as usual."""

from dataclasses import replace

import numpy as np
import pytest

from metrics.fleet.assessor import FleetAssessor
from metrics.observation import ServiceRequests, Traffic
from state.governor_inputs import view_nodes
from state.nodes.evidence.workload import Workload, noticed_share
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


@pytest.mark.parametrize(("given_up", "refused"), [(8.0, 0.0), (4.0, 1.0), (0.0, 2.0)])
def test_only_the_balancers_own_failures_count_at_the_peers(given_up, refused):
    """Eight requests a second fail. Users have given up some of them at the first of four servers."""
    seconds = np.array(WINDOWS_S)[:, None]
    of_nodes = seconds * [given_up, 0.0, 0.0, 0.0]
    clients = ServiceRequests(WINDOWS_S, 40.0 * seconds, 8.0 * seconds, np.zeros(1), given_up * seconds, of_nodes)
    rates = np.full(4, 10.0)
    tick = seen(errors([0.0] * 4, [100.0] * 4))
    fleet = tick.fleet.with_counts(service_requests=clients, traffic=Traffic(5.0, rates, rates, 0.0 * rates, rates))
    workload = Workload()
    workload.update(view_nodes(FleetAssessor().assess(replace(tick, fleet=fleet))), 1.0)
    assert (workload.of(1).started, workload.of(1).errors) == pytest.approx((10.0 + refused, refused))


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


def test_a_server_with_a_queue_keeps_up_and_a_failing_one_does_not():
    """The first server takes 3.1 s longer than the others, and the second fails half of its requests."""
    workload = workload_after((30, 7, np.array([3.6, 0.5, 0.5, 0.5]), np.array([0, 0.5, 0, 0])))
    assert workload.keeping_up(ALL).tolist() == [True, False, True, True]


def test_a_server_at_which_only_one_client_waits_is_not_crowded():
    """It gets more requests and is slow on average, but its log shows no queue."""
    workload = workload_after((30, [10, 7, 7, 7], np.array([3.6, 0.5, 0.5, 0.5]), 0), is_prompt=ALL)
    assert workload.with_slow_clients(ALL).tolist() == [True, False, False, False]


@pytest.mark.parametrize("is_prompt", [ALL, ~ALL])
def test_each_window_remembers_whether_many_clients_waited(is_prompt):
    """A quiet moment must not turn an earlier queue into the requests of a slow client."""
    workload = workload_after((15, 8, 0.5, 0), is_prompt=is_prompt)
    assert workload.were_prompt(ALL).tolist() == [is_prompt.tolist()] * 3


def test_windows_do_not_overlap():
    """Each tick has the mean of five seconds, so every fifth one counts."""
    windows = workload_after((10, 8, 0.5, 0), (5, 12, 0.25, 0.5)).windows(ALL)
    assert windows[:, :, 0].T.tolist() == [[8, 8, 0, 4], [8, 8, 0, 4], [12, 12, 6, 3]]


def test_quick_errors_are_no_quiet_level():
    """After them, ordinary response times do not look like a queue."""
    workload = workload_after((90, 20, 0.1, 0), (120, 20, 0.02, 0.8), (60, 20, 0.1, 0))
    assert workload.rise(ALL) < 1.0


def test_a_new_process_recalls_the_work_of_the_past():
    """It then knows as much as one that has measured it, and a later past does not replace that."""
    tick = seen(errors([0.0] * 4, [100.0] * 4))

    def past(rate):
        rates = np.full(4, rate)
        traffic = Traffic(5.0, rates, rates, 0.0 * rates, 0.2 * rates)
        return [replace(tick, fleet=tick.fleet.with_counts(traffic=traffic))] * 40

    recalled, measured = Workload(), workload_after((40, 10.0, 0.2, 0.0))
    recalled.recall(past(10.0), 1.0)
    recalled.recall(past(99.0), 1.0)
    assert recalled.usual(ALL) == measured.usual(ALL)
    assert np.array_equal(recalled.windows(ALL), measured.windows(ALL))
