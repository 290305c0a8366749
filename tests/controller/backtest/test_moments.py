"""How the moments of a past add up to incidents."""

from functools import partial

import numpy as np

from controller.replay.moments import Incidents, Moment, Suspects
from metrics.observation import Topology

TOPOLOGY = Topology(("a", "b", "c"), ("shop",), np.zeros(3, np.int32))


def test_an_incident_lasts_while_its_isolation_counts_and_hides_no_other_server():
    """Each tick has the servers that look bad, and those with an isolation that still counts."""
    ticks = [("a", ""), ("", "a"), ("a", "a"), ("ab", "a"), ("b", "ab"), ("", ""), ("a", "")]
    incidents = Incidents(1.5, partial(Suspects, 1, 1.5))
    for at_s, (bad, on_record) in enumerate(ticks):
        gravity = np.array([3.0 * (node in bad) for node in TOPOLOGY.nodes])
        incidents.learn(Moment(at_s, TOPOLOGY, gravity, np.ones(3, bool), lambda _node: []), set(on_record))
    periods = [
        (incident["from_s"], incident["to_s"], *(suspect["node"] for suspect in incident["suspects"]))
        for incident in incidents.results()
    ]
    assert periods == [(0, 3, "a"), (3, 4, "b"), (6, 6, "a")]
