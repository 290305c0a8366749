"""A controller that takes over at any moment of a tick acts on the bad servers alone."""

from contextlib import closing

import pytest

from state.machine.event import EventKind
from testbed.simulated.governed_queues import GovernedQueues
from testbed.simulated.queueing_servers import Client, Fault, SimulatedHAProxy, idle


@pytest.mark.parametrize("tenths", range(10))
def test_a_takeover_drains_no_healthy_server(tenths):
    """One server is out already, another fails while nobody leads, and a healthy one has a single error just after."""
    service = idle(20.0, servers=10, rate=1.5, seed=tenths, length_s=100.0)
    with closing(GovernedQueues(service, simulate=SimulatedHAProxy)) as stage:
        stage.tick(10)
        stage.servers.suffer(Fault(errors=1.0), "web3")
        stage.until(EventKind.ISOLATION_VERIFIED, 20)
        stage.servers.suffer(Fault(errors=1.0), "web4")
        takeover_s = stage.servers.now_s + 5.0 + tenths / 10.0
        stage.servers.add_client(Client(1.0, status=500, server="web7"), takeover_s, takeover_s + 1.0)
        stage.restart(down_s=takeover_s - stage.servers.now_s)
        stage.tick(30)
        assert set(stage.isolated()) == {"web3", "web4"}
        assert {event.data["node"] for event in stage.of(EventKind.PRECAUTION_TAKEN)} <= {"web3", "web4"}
