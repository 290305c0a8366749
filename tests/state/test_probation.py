"""What a return costs the users of a simulated service, with the default settings and HAProxy's counters."""

import pytest
from governed_queues import GovernedQueues
from queueing_servers import HEALTHY, Fault, Service

from state.machine.event import EventKind as E

IDLE = Service(seed=1, servers=6, workers=200, load=0.001, rate=8.0, work="steady", length_s=400.0)


def returned(fault, afterwards):
    """A service whose first server was drained for a fault, and is about to return; also that server."""
    governed = GovernedQueues(IDLE).run(70.0)
    server = governed.servers.servers[0]
    server.fault = fault
    governed.run(100.0)
    server.fault = afterwards
    while not governed.of(E.RESTORATION_INTENDED) or server.drained:
        governed.run(governed.servers.now_s + 1.0)
    return governed, server


@pytest.mark.parametrize("fault", [Fault(errors=1.0), Fault(late_s=0.15)], ids=["errors", "slower"])
def test_a_broken_server_is_drained_again_after_a_few_requests(fault):
    """It never gets more than its first weight."""
    governed, server = returned(fault, fault)
    before = server.answered
    governed.run(governed.servers.now_s + 15.0)
    assert len(governed.drains()) == 2
    assert server.answered - before <= 9
    assert not governed.of(E.PROBATION_ADVANCED)


def test_a_recovered_server_earns_its_weight_in_two_steps():
    """It has all of it while it is still watched, and all weights are as before."""
    governed, server = returned(Fault(late_s=0.15), HEALTHY)
    governed.run(governed.servers.now_s + 20.0)
    (table,) = governed.servers.weights()
    assert 40 <= table.weights[server.name].value <= 50
    governed.run(governed.servers.now_s + 28.0)
    assert [event.data["earned_share"] for event in governed.of(E.PROBATION_ADVANCED)] == [0.5, 1.0]
    assert {(own.value, own.note) for own in governed.servers.weights()[0].weights.values()} == {(100, None)}
    assert not server.on_probation
    assert not governed.of(E.NODE_READMITTED)
