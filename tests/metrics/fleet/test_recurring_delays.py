"""Faults that few seconds show, and long requests that look like them; simulated servers with workers and queues."""

import random
from collections import deque
from dataclasses import replace

import numpy as np
import pytest
from counted_servers import CountedServers
from governed_queues import GovernedQueues
from queueing_servers import FAULTS, Fault, QueueingServers, Service, SimulatedHAProxy

from metrics.fleet.activity import ActivityEvidence
from metrics.fleet.evidence import compare_counts
from metrics.fleet.recurring_delays import RecurringDelays
from metrics.observation import Count
from state.machine.event import EventKind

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


class WithQueries(SimulatedHAProxy):
    """Most requests take 3 ms, one in eight about 60 ms, and one in fifty up to 4.5 s."""

    def __init__(self, service):
        super().__init__(service)
        draw = random.Random(service.seed)

        def work_s():
            return draw.choices((0.003, draw.lognormvariate(-2.8, 0.8), draw.uniform(0.5, 4.5)), (86, 12, 2))[0]

        self._arrivals = deque((at_s, work_s(), luck) for at_s, _, luck in self._arrivals)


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


@pytest.mark.proof
def test_a_few_stalls_prove_that_workers_are_stuck():
    """The server catches up after each of them. By chance, a run may have too few long requests in two minutes."""
    services = [replace(SITE, seed=seed, fault="most workers stuck") for seed in range(10)]
    drains = [first_drain(GovernedQueues(own, simulate=WithQueries), own.fault_s[0] + 120.0) for own in services]
    drained = [node for own in drains for node, _ in own]
    assert set(drained) == {"web1"}
    assert len(drained) >= 9


@pytest.mark.proof
@pytest.mark.parametrize("workers", [1, 2, 4])
def test_stalls_that_all_servers_may_have_prove_nothing(workers):
    """With equally many workers, no server is isolated for the requests that pile up behind its long ones."""
    governed = GovernedQueues(replace(SITE, workers=workers), simulate=WithQueries).run()
    assert not governed.of(EventKind.ISOLATION_INTENDED)


def test_a_server_that_loses_packets_is_drained(monkeypatch):
    """One answer in eight is 0.24 s late, which leaves most of its seconds as quick as ever."""
    monkeypatch.setitem(FAULTS, "lost packets", Fault(late_s=0.24, late_share=0.125))
    ((node, reason),) = first_drain(GovernedQueues(replace(SITE, fault="lost packets")), 115.0)
    assert (node, "over twice as slow" in reason) == ("web1", True)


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


def test_one_long_request_at_a_single_worker_is_no_hang():
    """It stops its server for 5 s, which is 50 response times."""

    class WithLongRequest(QueueingServers):
        def __init__(self, service):
            super().__init__(service)
            at_s, _, luck = self._arrivals[300]
            self._arrivals[300] = at_s, 5.0, luck

    service = replace(SITE, workers=1, rate=3.5, load=0.35, length_s=35.0)
    governed = GovernedQueues(service, simulate=WithLongRequest).run()
    assert not governed.of(EventKind.ISOLATION_INTENDED)


def test_the_backlog_after_a_long_request_is_no_slowness():
    """A request of 2.5 s stops a single worker, which then needs three more seconds to catch up."""

    class WithLongRequest(QueueingServers):
        def __init__(self, service):
            super().__init__(service)
            at_s, _, luck = self._arrivals[1200]
            self._arrivals[1200] = at_s, 2.5, luck

    service = replace(SITE, workers=1, rate=4.0, load=0.4, length_s=95.0)
    assert not GovernedQueues(service, simulate=WithLongRequest).run().of(EventKind.ISOLATION_INTENDED)


@pytest.mark.parametrize(("seed", "servers"), [(45054, 16), (45066, 6)])
def test_a_half_busy_server_that_catches_up_is_not_drained(seed, servers):
    """Its service has been quiet until shortly before, so its peers show no queues yet."""
    service = Service(seed, servers, 1, 0.5, 4.0, "wide", quiet_s=110.0)
    assert not GovernedQueues(service).run(170.0).drains()


def test_a_single_worker_may_catch_up_although_over_half_a_request_is_open():
    """Its peers show no queue and have room, so there would be no lower weight before its drain."""
    service = Service(47124, 30, 1, 0.5, 4.0, "wide", quiet_s=110.0, surge=1.8, fault_s=(150.0, 350.0), length_s=420.0)
    assert not GovernedQueues(service).run(170.0).drains()


def test_rounding_steps_in_a_row_prove_nothing_where_durations_vary_widely():
    """A few long requests in a row are chance there, although HAProxy's rounding has hidden nearly all earlier ones."""
    service = Service(45170, 16, 2, 0.1, 4.0, "wide", length_s=420.0)
    assert not GovernedQueues(service, simulate=SimulatedHAProxy).run(160.0).drains()


def test_a_server_that_hangs_is_drained_although_leastconn_spares_it():
    """It gets a request only now and then, and five without an answer prove its fault."""
    service = replace(SITE, servers=10, workers=2, rate=4.0, load=0.1, balance="leastconn", fault="hangs")
    ((node, reason),) = first_drain(GovernedQueues(replace(service, fault_s=(30.0, 400.0))), 160.0)
    assert (node, reason.partition(":")[0]) == ("web1", "unanswered")
