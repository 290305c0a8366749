"""What the errors of a server cost its users."""

from dataclasses import replace

import numpy as np
import pytest
from fleet_nodes import WINDOWS_S, errors, seen

from metrics.fleet.assessor import FleetAssessor
from metrics.observation import ServiceRequests
from state.governor_inputs import view_nodes
from state.nodes.workload import noticed_share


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
