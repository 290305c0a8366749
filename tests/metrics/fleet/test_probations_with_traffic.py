"""Probations of servers that keep their requests during a drain, as in a backtest or behind a second balancer."""

import pytest

from metrics.findings import ProbationResult
from metrics.fleet.assessor import FleetAssessor
from testbed.real.fleet_nodes import errors, seen


@pytest.mark.parametrize(("bad", "has_failed"), [(16, False), (200, True)])
def test_errors_after_a_return_are_a_share_of_all_requests(bad, has_failed):
    """Six errors more than during the drain are chance among 2,500 requests, but a new fault fails the probation."""
    assessor, results = FleetAssessor(), []
    ticks = [(500, True)] * 3 + [(10, False)] * 10 + [(bad, True)] * 12
    for tick, (own, admitted) in enumerate(ticks, start=1):
        observation = seen(errors([own, 10, 10, 10], [2500] * 4), tick=tick, admitted=[admitted, True, True, True])
        results += [probation.result for probation in assessor.assess(observation).findings.probations.values()]
    assert results
    assert (ProbationResult.FAILED in results) == has_failed
