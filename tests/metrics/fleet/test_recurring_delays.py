"""Faults that few seconds show, and long requests that look like them; simulated servers with workers and queues."""

import random
from collections import deque
from dataclasses import replace

import numpy as np
import pytest
from counted_servers import CountedServers
from governed_queues import GovernedQueues
from queueing_servers import QueueingServers, Service

from metrics.fleet.activity import ActivityEvidence
from metrics.fleet.evidence import compare_counts
from metrics.fleet.recurring_delays import RecurringDelays
from metrics.observation import Count

SITE = Service(workers=4, rate=4.5, load=0.01, work="steady", fault_s=(75.0, 400.0), length_s=400.0)


class WithReports(QueueingServers):
    """One request in fifty is a report of 1 to 1.5 s, which is too short to look like a hang."""

    def __init__(self, service):
        super().__init__(service)
        draw = random.Random(service.seed)
        self._arrivals = deque(
            (at_s, draw.uniform(1.0, 1.5) if draw.random() < 0.02 else work_s, luck)
            for at_s, work_s, luck in self._arrivals
        )


def first_drain(governed, until_s):
    """The server that is drained first, and the reason."""
    while not governed.drains() and governed.servers.now_s < until_s:
        governed.run(governed.servers.now_s + 1.0)
    return [(event.data["node"], event.data["reason"]) for event in governed.drains()]


def slow_servers(servers, until_s):
    """The indices of the servers that look slow in any second."""
    names, evidence = [server.name for server in servers.servers], ActivityEvidence(servers.took_error_ms)
    group, found = np.zeros(len(names), np.int32), set()
    for at_s in np.arange(1.0, until_s).tolist():
        servers.advance_to(at_s)
        evidence.add(servers.read(names, at_s, 0.0), group)
        for counts in evidence.slowness.signals():
            excess = compare_counts(counts, group.astype(np.intp), group == 0, evidence.evidence_s, bad_min=5).excess
            found.update(np.flatnonzero(excess > 1.0).tolist())
    return found


def test_a_server_with_one_worker_left_is_drained():
    """Its peers have the same long requests, but only its own hold up others."""
    governed = GovernedQueues(replace(SITE, rate=8.0, fault="most workers stuck"), simulate=WithReports)
    ((node, reason),) = first_drain(governed, 195.0)
    assert (node, "requests piled up" in reason) == ("web1", True)


@pytest.mark.parametrize(("slower_ms", "checked", "is_bad"), [(35.0, [0], True), (35.0, [], False), (0.0, [0], False)])
def test_slow_health_checks_count_if_requests_are_slower_too(slower_ms, checked, is_bad):
    """Rounding hides most delays of the requests. A server whose checks alone are slow is healthy."""
    servers, evidence = CountedServers(seed=1, count=4, rate=16.0), ActivityEvidence(took_error_ms=512.0)
    group, found = np.zeros(4, np.int32), False
    for activity in servers.seconds(80):
        evidence.add(activity, group)
    for second, activity in enumerate(servers.seconds(20, slower_ms={0: slower_ms})):
        evidence.add(activity, group, reach_ms=np.isin(np.arange(4), checked) * (second % 4 == 0) * 1010.0)
        proven = evidence.slowness.signals()[0].proven
        found |= proven is not None and proven.excess[0] > 1.0 and proven.bad[0] >= 5
    assert found == is_bad


@pytest.mark.parametrize(("backlog", "is_proven"), [(0.0, True), (1.0, False)])
def test_slow_connections_in_a_row_are_one_delay_only_while_requests_wait(backlog, is_proven):
    """Lost packets are independent of each other, but a pause of the server delays everything."""
    delays, counts, nobody = RecurringDelays(), np.zeros((len(Count), 4)), np.zeros(4, np.bool_)
    delays.rearrange(np.full(4, -1))
    counts[[Count.STARTED, Count.ENDED]] = 5.0
    for second in range(106):
        hit = (np.arange(4) == 0) & (second >= 100)
        delays.add(second, 1.0, counts, np.zeros(4, int), is_slow=nobody, is_slow_to_reach=hit, backlog=backlog * hit)
    assert (delays.kinds[0].test.faults is not None) == is_proven


@pytest.mark.parametrize("workers", [1, 4])
def test_delays_that_all_servers_have_are_no_fault(workers):
    """Long requests accuse no server, whether they hold up others or not."""
    assert not slow_servers(WithReports(replace(SITE, workers=workers, load=0.04 / workers)), 200.0)


@pytest.mark.proof
def test_an_unlucky_server_is_compared_with_all_slow_seconds_of_its_peers():
    """After a rise in traffic, long requests put every server above the limit in half of its seconds."""
    service = Service(seed=41182, servers=30, workers=1, load=0.3, rate=4.0, balance="leastconn", quiet_s=110.0)
    assert not slow_servers(QueueingServers(service), 125.0)
