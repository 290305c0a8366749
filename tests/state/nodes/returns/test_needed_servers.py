"""A failing server returns because an operator has drained one of its four busy peers."""

from controller.views.report.event_text import sentence
from controller.views.report.isolation_history import Ending, IsolationHistory
from state.machine.event import EventKind as E
from state.machine.return_causes import ReturnCause
from state.machine.server_machine import Stage
from testbed.simulated.governed_queues import GovernedQueues
from testbed.simulated.queueing_servers import Service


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
    (isolation,) = IsolationHistory.of(governed.events).isolations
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
