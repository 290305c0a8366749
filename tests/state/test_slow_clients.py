"""What IACE does about a failing server while a client sends many slow requests to a healthy one."""

from dataclasses import replace

import pytest
from governed_queues import GovernedQueues
from logging_servers import LoggingServers, governed_by_log
from queueing_servers import Client, Service

from state.machine.event import EventKind

pytestmark = pytest.mark.proof

# There are so many workers that the client delays nobody. From 90 s on, web1 fails every request.
SERVICE = Service(
    workers=256,
    rate=20.0,
    load=0.0125,
    work="steady",
    has_weights=False,
    is_sticky=True,
    fault="only errors",
    fault_s=(90.0, 300.0),
    length_s=140.0,
)


def test_a_client_that_occupies_workers_counts_as_load():
    """The client takes half of the workers of web2, which leaves too few for the requests of web1."""
    service = replace(SERVICE, servers=3, workers=16, load=0.35, fault="30 % errors", fault_s=(90, 190), length_s=220)
    governed, unaided = governed_by_log(service), LoggingServers(service)
    for servers in (governed.servers, unaided):
        servers.add_client(Client(2.0, work_s=4.0, server="web2"), 20.0, service.length_s)
    unaided.advance_to(service.length_s)
    assert governed.run().servers.result().cost_s <= 1.01 * unaided.result().cost_s


def test_one_crowded_peer_does_not_forbid_a_drain_by_counters():
    """The client doubles the requests of web2, and keeps 180 of them open."""
    governed = GovernedQueues(SERVICE)
    governed.servers.add_client(Client(20.0, work_s=9.0, server="web2"), 65.0, SERVICE.length_s)
    (drain,) = governed.run().drains()
    assert drain.data["node"] == "web1"
    assert drain.at_s < 100.0
    assert not governed.of(EventKind.RESTORATION_INTENDED)
