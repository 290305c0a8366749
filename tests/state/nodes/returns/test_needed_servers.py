"""A bad server returns because its busy peers need it."""

from dataclasses import replace

import pytest

from controller.views.history.history import History
from controller.views.history.isolations import Ending
from controller.views.report.event_text import sentence
from state.machine.event import EventKind as E
from state.machine.return_causes import ReturnCause
from state.machine.server_machine import Stage
from testbed.simulated.governed_queues import GovernedQueues
from testbed.simulated.queueing_servers import Fault, Service


def after_a_drain_that_helped(seed, workers):
    service = Service(seed, 5, workers, 0.6, 15.0, "steady", fault="30 % errors", fault_s=(50.0, 300.0))
    governed = GovernedQueues(service, policy={"reduced_share": 1.0}).run(80.0)
    assert [event.data["helped"] for event in governed.of(E.ISOLATION_JUDGED)] == [True]
    return governed


def drain_peer(governed):
    governed.servers.servers[2].held = True


def assert_full_weight_on_probation(governed):
    server = governed.servers.servers[0]
    for _ in range(8):
        assert (server.serves, server.on_probation) == (True, False)
        assert governed.state.stage_of("web1") is Stage.PROBATION
        governed.tick()


def test_a_drain_that_helped_keeps_its_verdict_when_it_is_undone():
    """The later overload is its ending."""
    governed = after_a_drain_that_helped(seed=6, workers=2)
    drain_peer(governed)
    assert governed.until(E.RESTORATION_INTENDED).data["cause"] == ReturnCause.OVERLOAD
    governed.tick()
    (isolation,) = History.of(governed.events).isolations.all
    assert isolation.helped is True
    assert isolation.ending is Ending.NEEDED
    assert_full_weight_on_probation(governed)


def test_a_server_that_returns_for_a_lost_peer_stays_on_probation():
    """A tenth is not enough for its peers, so it gets all of its requests, also after a restart of IACE."""
    governed = after_a_drain_that_helped(seed=4, workers=8)
    drain_peer(governed)
    assert governed.until(E.RESTORATION_INTENDED).data["cause"] == ReturnCause.PEER_LOST
    governed.tick(2)
    assert_full_weight_on_probation(governed)
    governed.restart()
    governed.tick()
    assert_full_weight_on_probation(governed)


def test_a_server_that_is_needed_during_its_probation_stays_on_it():
    """It gets all of its requests, which is no proof of its health."""
    governed = after_a_drain_that_helped(seed=1, workers=8)
    governed.until(E.RESTORATION_VERIFIED)
    assert governed.servers.servers[0].on_probation
    drain_peer(governed)
    governed.tick(3)
    assert_full_weight_on_probation(governed)
    (raised,) = governed.of(E.PROBATION_ADVANCED)
    assert "stays on probation: a peer has left" in sentence(raised)
    assert governed.state.stage_record("web1").cause == ReturnCause.STILL_NEEDED
    assert governed.state.nodes["web1"].earned_share is None


def test_a_server_that_is_partly_needed_returns_with_that_part():
    """It could not keep up with all of its requests, and its backlog would outlast the queue at its peers."""
    service = Service(3, 3, 2, 0.62, 4.0, "steady", fault="five times as slow", fault_s=(70.0, 300.0), patience_s=20.0)
    governed = GovernedQueues(replace(service, length_s=220.0))
    returned = governed.until(E.RESTORATION_INTENDED)
    assert returned.data["cause"] == ReturnCause.PARTLY_NEEDED
    assert sentence(returned).endswith("the other servers are too busy without a part of its work")
    governed.tick(2)
    weights = [weight.value for weight in governed.servers.table.values()]
    assert 3 * weights[0] / sum(weights) == pytest.approx(returned.data["earned_share"], abs=0.05)
    assert 0.1 < returned.data["earned_share"] < 0.5
    assert History.of(governed.events).isolations.all[0].ending is Ending.NEEDED


def test_a_probation_does_not_advance_while_the_needed_server_is_down():
    """No weight would give it requests."""
    governed = after_a_drain_that_helped(seed=1, workers=8)
    governed.until(E.RESTORATION_VERIFIED)
    governed.servers.suffer(Fault(is_down=True), "web1")
    governed.tick(2)
    drain_peer(governed)
    governed.tick(10)
    assert not governed.of(E.PROBATION_ADVANCED)
