"""Each special case of the detector that no other test needs has a scenario here that goes wrong without it."""

import numpy as np
import pytest

from metrics.fleet.peers import PeerComparison
from testbed.real.fleet_nodes import errors, in_flight, seen


def look_bad(*signals):
    return np.flatnonzero(PeerComparison().update(seen(*signals)).score > 1.0).tolist()


def a_slight_fault_has_faded():
    """Only the longest window still has its errors."""
    return look_bad(errors(np.outer([0, 1, 15], np.arange(10) == 0), np.outer([50, 150, 600], np.ones(10))))


def a_zone_fails_from_the_start():
    """Its usual share is unknown, but the other zone has no errors."""
    counts = errors([30] * 3 + [0] * 3, [100] * 6)
    findings = PeerComparison().update(seen(counts, groups=[0] * 3 + [1] * 3, wider=[0] * 6))
    return np.flatnonzero(findings.cluster_score > 1.0).tolist()


def one_of_three_has_many_open_requests():
    """The spread of three values is mostly chance."""
    return look_bad(in_flight([10, 14, 45]))


CASES = [  # the scenario, its right result, and the name and value that turn the rule off
    (a_slight_fault_has_faded, [], "evidence.LONGER_MAX", 1e9),
    (a_zone_fails_from_the_start, [0], "group_failures.ZONE_MARGIN", 1.0),
    (one_of_three_has_many_open_requests, [2], "gauges.PRIOR_PEERS", 0.0),
]


@pytest.mark.parametrize(("scenario", "expected", "name", "off"), CASES, ids=[case[0].__name__ for case in CASES])
def test_a_scenario_needs_its_special_case(scenario, expected, name, off, monkeypatch):
    """The verdict is right with the rule, and wrong without it."""
    assert scenario() == expected
    monkeypatch.setattr(f"metrics.fleet.{name}", off)
    assert scenario() != expected
