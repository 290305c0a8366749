"""A client with many slow requests at a healthy server must not keep a failing server in service."""

from functools import partial

import numpy as np
import pytest
from governed_queues import GovernedQueues
from logging_servers import governed_by_log
from queueing_servers import Client, Service

from metrics.fleet.logged.recent import Tally, with_slow_clients_marked
from metrics.observation import Traffic
from state.machine.event import EventKind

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


@pytest.mark.parametrize(
    ("client_slow", "others_slow", "open_max"),
    [(100, 2, [8.0]), (100, 60, None), (4, 0, None)],
    ids=["only the client waits", "others wait too", "too few to tell"],
)
def test_slow_requests_of_one_client_are_no_queue(client_slow, others_slow, open_max):
    """In five seconds, a server answers 100 requests in 0.2 s on average, and a client's requests in 9 s each."""
    counts = np.zeros((len(Tally), 1))
    counts[Tally.TRIES], counts[Tally.SLOW] = 100 + client_slow, others_slow + client_slow
    counts[Tally.SLOW_BY_CLIENT], counts[Tally.BUSY_BY_CLIENT_S] = client_slow, 9.0 * client_slow
    counts[Tally.BUSY_S] = 20.0 + 9.0 * client_slow
    rate, errors, is_open = counts[[Tally.TRIES, Tally.ERRORS, Tally.BUSY_S]] / 5.0
    traffic = with_slow_clients_marked(Traffic(5.0, rate, rate, errors, is_open, is_open), counts)
    assert traffic.open_max == pytest.approx(open_max)
    assert traffic.waiting == is_open  # the status shows this number


@pytest.mark.proof
@pytest.mark.parametrize(
    ("govern", "client_from_s"),
    [
        pytest.param(GovernedQueues, 65.0, id="counters, before the fault"),
        pytest.param(partial(governed_by_log, with_counters=True), 65.0, id="counters and log, before the fault"),
        pytest.param(governed_by_log, 65.0, id="log, before the fault"),
        pytest.param(governed_by_log, 105.0, id="log, after the drain"),
    ],
)
def test_a_failing_server_is_drained_beside_a_slow_client(govern, client_from_s):
    """The client doubles the requests of web2, and keeps 180 of them open."""
    governed = govern(SERVICE)
    governed.servers.add_client(Client(20.0, work_s=9.0, server="web2"), client_from_s, SERVICE.length_s)
    (drain,) = governed.run().drains()
    assert drain.data["node"] == "web1"
    assert drain.at_s < 100.0
    assert not governed.of(EventKind.RESTORATION_INTENDED)
