"""When the stops of a server are evidence against it."""

import numpy as np
import pytest

from metrics.fleet.detector.interval import ROWS, Interval
from metrics.fleet.detector.scores import PROOF_NATS
from metrics.fleet.detector.stops import Stops


@pytest.mark.parametrize(
    ("servers", "every_s", "expected"), [([0], 20, [0]), ([0, 1], 20, [0, 1]), ([0], 120, []), ([0, 1, 2, 3], 20, [])]
)
def test_stops_count_if_they_are_frequent_and_the_peers_have_none(servers, every_s, expected):
    """Some of four servers stop for 3 s, again and again for ten minutes."""
    stops, score, none = Stops(), np.zeros(4), np.zeros(0, np.intp)
    stops.resize(4)
    calm = Interval(10.0, np.zeros(4, np.intp), none, none, np.zeros((ROWS, 0)), np.zeros((ROWS, 0)))
    for at_s in range(0, 610, 10):
        interval = calm if at_s % every_s else calm._replace(stops=[(server, 3.0) for server in servers])
        score = np.maximum(score + stops.evidence(interval), 0.0)
    assert np.flatnonzero(score >= PROOF_NATS).tolist() == expected
