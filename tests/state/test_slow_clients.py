"""What IACE does about a failing server while a client sends many slow requests to a healthy one."""

from dataclasses import replace

import numpy as np
import pytest

from metrics.fleet.logged.recent import Tally, answers_promptly
from state.machine.event import EventKind
from testbed.simulated.governed_queues import GovernedQueues
from testbed.simulated.logging_servers import LoggingServers, governed_by_log
from testbed.simulated.queueing_servers import Client, Service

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


def cost_compared_with_no_iace(service, client, from_s, *, with_counters=False):
    """What a request costs with IACE, in multiples of what it costs in the same run without."""
    governed, unaided = governed_by_log(service, with_counters=with_counters), LoggingServers(service)
    for servers in (governed.servers, unaided):
        servers.add_client(client, from_s, service.length_s)
    unaided.advance_to(service.length_s)
    return governed.run().servers.result().cost_s / unaided.result().cost_s


@pytest.mark.parametrize(
    ("quick", "slow_by_client", "expected"),
    [(98, 100, True), (40, 100, False), (5, 195, False), (0, 0, False)],
    ids=["only the client waits", "others wait too", "too few others", "no durations"],
)
def test_a_log_shows_whether_other_clients_wait(quick, slow_by_client, expected):
    """A server has ended 200 requests."""
    counts = np.zeros((len(Tally), 1))
    counts[[Tally.TRIES, Tally.QUICK, Tally.SLOW_BY_CLIENT], 0] = 200, quick, slow_by_client
    assert answers_promptly(counts).tolist() == [expected]


@pytest.mark.proof
def test_a_client_that_occupies_workers_counts_as_load():
    """The client takes half of the workers of web2, which leaves too few for the requests of web1."""
    service = replace(SERVICE, servers=3, workers=16, load=0.35, fault="30 % errors", fault_s=(90, 190), length_s=220)
    assert cost_compared_with_no_iace(service, Client(2.0, work_s=4.0, server="web2"), 20.0) <= 1.01


@pytest.mark.proof
def test_steps_end_when_a_single_peer_is_full():
    """After two steps, a client takes the last free workers of web2. The other peer still shows no queue."""
    service = replace(SERVICE, seed=1018, servers=3, workers=16, rate=10.0, load=0.65, work="wide", has_weights=True)
    service = replace(service, fault_s=(80.0, 170.0), length_s=190.0)
    client = Client(1.4, work_s=4.0, server="web2")
    assert cost_compared_with_no_iace(service, client, 105.0, with_counters=True) <= 1.03


@pytest.mark.proof
@pytest.mark.parametrize("with_counters", [False, True], ids=["log", "log and counters"])
@pytest.mark.parametrize("client_from_s", [65.0, 105.0], ids=["before the fault", "after the drain"])
def test_a_client_that_delays_nobody_keeps_no_failing_server_in_service(with_counters, client_from_s):
    """The client doubles the requests of web2, and keeps 180 of them open."""
    governed = governed_by_log(SERVICE, with_counters=with_counters)
    governed.servers.add_client(Client(20.0, work_s=9.0, server="web2"), client_from_s, SERVICE.length_s)
    (drain,) = governed.run().drains()
    assert drain.data["node"] == "web1"
    assert drain.at_s < 100.0
    assert not governed.of(EventKind.RESTORATION_INTENDED)


@pytest.mark.proof
def test_one_crowded_peer_does_not_forbid_a_drain_by_counters():
    """The client doubles the requests of web2, and keeps 180 of them open."""
    governed = GovernedQueues(SERVICE)
    governed.servers.add_client(Client(20.0, work_s=9.0, server="web2"), 65.0, SERVICE.length_s)
    (drain,) = governed.run().drains()
    assert drain.data["node"] == "web1"
    assert drain.at_s < 100.0
    assert not governed.of(EventKind.RESTORATION_INTENDED)
