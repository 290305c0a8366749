"""What a return costs the users of a simulated service, with the default settings."""

from dataclasses import replace

import pytest

from state.machine.event import EventKind as E
from testbed.simulated import queueing_servers
from testbed.simulated.governed_queues import GovernedQueues
from testbed.simulated.logging_servers import LoggingServers, governed_by_log
from testbed.simulated.queueing_servers import HEALTHY, Fault, Service

IDLE = Service(seed=1, servers=6, workers=200, load=0.001, rate=8.0, work="steady", length_s=400.0)


class ReturningByWeight(LoggingServers):
    """A balancer with a log, which returns a server with its lower weight in one change, as nginx does."""

    joins_changes = True

    def nodes(self, *details):
        return [replace(member, returns_by_weight=member.drained) for member in super().nodes(*details)]

    def _write(self, weights, ends_s):
        for server in self.servers:
            server.drained &= not (server.name in weights and weights[server.name].serves)
        super()._write(weights, ends_s)


def behind_nginx(service):
    actuator = {"kind": "nginx", "nginx_conf": "/none", "upstream": "shop"}
    fleet = {"actuator": actuator, "log": {"sources": ["/none.log"]}}
    return governed_by_log(service, simulate=ReturningByWeight, fleet=fleet)


BALANCERS = pytest.mark.parametrize(
    "govern",
    [pytest.param(GovernedQueues, id="counters"), pytest.param(behind_nginx, id="log", marks=pytest.mark.proof)],
)


def returned(fault, afterwards, service=IDLE, govern=GovernedQueues):
    """A service whose first server was drained for a fault, and is about to return; also that server."""
    governed = govern(service).run(70.0)
    server = governed.servers.servers[0]
    server.fault = fault
    governed.run(100.0)
    server.fault = afterwards
    while not governed.of(E.RESTORATION_INTENDED) or server.drained:
        governed.run(governed.servers.now_s + 1.0)
    return governed, server


@pytest.mark.parametrize("fault", [Fault(errors=1.0), Fault(late_s=0.15)], ids=["errors", "slower"])
@BALANCERS
def test_a_broken_server_is_drained_again_after_a_few_requests(fault, govern):
    """It never gets more than its first weight."""
    governed, server = returned(fault, fault, govern=govern)
    before = server.answered
    governed.run(governed.servers.now_s + 15.0)
    assert len(governed.drains()) == 2
    assert server.answered - before <= 9
    assert not governed.of(E.PROBATION_ADVANCED)


@pytest.mark.proof
@pytest.mark.parametrize(("afterwards", "drains"), [(Fault(late_s=0.15), 2), (HEALTHY, 1)], ids=["slower", "healthy"])
def test_two_readings_can_end_a_trial_behind_leastconn(afterwards, drains, monkeypatch):
    """That balancer ignores the lower weight of an idle server, so each second of the trial costs several requests."""
    monkeypatch.setattr(queueing_servers, "PROBATION_SHARE", 1.0)
    governed, server = returned(Fault(late_s=0.15), afterwards, replace(IDLE, balance="leastconn"))
    before = server.answered
    governed.run(governed.servers.now_s + 15.0)
    assert len(governed.drains()) == drains
    assert drains == 1 or server.answered - before <= 10


@BALANCERS
def test_a_recovered_server_earns_its_weight_in_two_steps(govern):
    """It has all of it while it is still watched, and all weights are as before."""
    governed, server = returned(Fault(late_s=0.15), HEALTHY, govern=govern)
    governed.run(governed.servers.now_s + 20.0)
    (table,) = governed.servers.weights()
    assert 40 <= table.weights[server.name].value <= 50
    governed.run(governed.servers.now_s + 28.0)
    assert [event.data["earned_share"] for event in governed.of(E.PROBATION_ADVANCED)] == [0.5, 1.0]
    assert {(own.value, own.note) for own in governed.servers.weights()[0].weights.values()} == {(100, None)}
    assert not server.on_probation
    assert not governed.of(E.NODE_READMITTED)
