"""Which servers are out when a limit allows only some, and how short the trials of servers are that nobody repaired."""

import pytest
from fleet_stage import FleetStage
from virtual_fleet import ServerFault

from state.action import Isolate
from state.machine.event import EventKind as E
from testbed.simulated.governed_queues import GovernedQueues
from testbed.simulated.queueing_servers import HEALTHY, Client, Fault, idle

FOREVER = 1e9
SLOW, FAILS = (
    ServerFault(60, FOREVER, "slow", ["s1"], share=0.9),
    ServerFault(100, FOREVER, "errors", ["s2"], share=0.9),
)
LATE = Fault(late_s=0.15)
ONE_OUT = {"absolute_max": 1, "evidence_nodes_min": 4}


def watch(stage, seconds, most):
    """Advance the time, and check at every tick that no more servers are out than allowed."""
    for _ in range(seconds):
        stage.tick()
        assert len(stage.plant.isolated()) <= most


def test_a_worse_server_takes_the_place_of_a_better_one():
    """The slow server returns first, and the failing one is isolated a second later."""
    stage = FleetStage(5, policy=ONE_OUT, faults=[SLOW, FAILS])
    watch(stage, 125, most=1)
    assert (stage.isolated(), stage.plant.isolated()) == (["s1", "s2"], {"s2"})
    assert stage.of(E.RESTORATION_INTENDED)[0].data["reason"] == "s2 is worse, and only one of them may be out"


@pytest.mark.proof
@pytest.mark.parametrize(
    ("first", "second"),
    [(("slow", 0.5), ("slow", 0.9)), (("errors", 0.5), ("errors", 0.9)), (("errors", 0.3), ("slow", 1.0))],
)
def test_servers_that_are_about_equally_bad_do_not_take_turns(first, second):
    """The first one stays isolated, and also if the other one is only slow while it returns errors."""
    faults = [
        ServerFault(60, FOREVER, first[0], ["s1"], share=first[1]),
        ServerFault(100, FOREVER, second[0], ["s2"], share=second[1]),
    ]
    stage = FleetStage(5, policy={**ONE_OUT, "backoff_base_s": 300.0}, faults=faults)
    watch(stage, 200, most=1)
    assert stage.isolated() == ["s1"]


def test_an_operators_isolation_is_not_ended_for_a_worse_server():
    """The failing server waits."""
    stage = FleetStage(5, policy=ONE_OUT, faults=[FAILS])
    stage.tick(70)
    assert stage.command(Isolate("s1", 600.0)).accepted
    watch(stage, 80, most=1)
    assert stage.plant.isolated() == {"s1"}


def test_the_least_bad_of_two_isolated_servers_returns():
    """Of three bad servers with a limit of two, the slow one serves."""
    faults = [
        ServerFault(60, FOREVER, "errors", ["s3"], share=0.9),
        ServerFault(70, FOREVER, "slow", ["s1"], share=0.9),
        FAILS,
    ]
    stage = FleetStage(8, policy={"absolute_max": 2, "backoff_base_s": 300.0}, faults=faults)
    watch(stage, 130, most=2)
    assert (stage.isolated(), stage.plant.isolated()) == (["s3", "s1", "s2"], {"s2", "s3"})


def with_a_slow_server():
    """Eight idle servers, of which web2 becomes slow after 65 s."""
    stage = GovernedQueues(idle(20, 8, 11.0, length_s=300.0))
    stage.servers.schedule(65.0, LATE, "web2")
    return stage


def test_a_slow_server_that_nobody_repaired_gets_few_requests():
    """Its trials take about ten seconds with a tenth of its requests, and the pauses between them grow."""
    stage = with_a_slow_server()
    stage.until(E.RESTORATION_INTENDED)
    returned_s, answered = stage.now_s, stage.servers.named["web2"].answered
    second = stage.until(E.ISOLATION_INTENDED, 20)
    assert second.at_s - returned_s < 15
    assert second.data["backoff_s"] > 110
    assert stage.servers.named["web2"].answered - answered < 30


def test_a_restarted_server_has_time_to_warm_up():
    """A server that was restarted while it was isolated is slow for a minute afterwards, and stays in service."""
    stage = with_a_slow_server()
    stage.until(E.ISOLATION_INTENDED)
    stage.tick(5)
    for fails_check in (True, False):
        stage.servers.named["web2"].fails_check = fails_check
        stage.tick(5)
    stage.servers.schedule(stage.now_s + 60.0, HEALTHY, "web2")
    stage.tick(90)
    assert stage.isolated() == ["web2"]
    assert not stage.servers.named["web2"].drained


def test_a_server_that_is_slow_only_under_full_load():
    """It passes its trial, fails with all of its requests, and then stays out for longer."""
    stage = with_a_slow_server()
    stage.until(E.ISOLATION_INTENDED)
    stage.servers.suffer(HEALTHY, "web2")
    while stage.until(E.PROBATION_ADVANCED).data["earned_share"] < 1.0:
        pass
    stage.servers.suffer(LATE, "web2")
    again = stage.until(E.ISOLATION_INTENDED, 40)
    assert again.data["backoff_s"] > 110


@pytest.mark.parametrize(("returns", "rate"), [(True, 4.5), (False, 4.5), (False, 30.0)])
def test_errors_that_move_with_a_client(returns, rate):
    """One server is drained for a few seconds, and one more if the client stays there; then nothing follows it.

    When the client's server really fails, it is drained and stays out, and no other one is.
    """
    stage = GovernedQueues(idle(20, 8, 11.0, length_s=220.0))
    stage.servers.add_client(Client(rate, status=500, server="web3", returns=returns), 30.0, 220.0)
    (judged,) = stage.run(70.0).of(E.ISOLATION_JUDGED)
    assert (judged.data["helped"], stage.isolated()) == (False, [judged.data["node"]])
    assert stage.state.spared[judged.data["moved_to"]].moved_from == judged.data["node"]
    assert stage.run(180.0).isolated()[1:] == ([] if returns else [judged.data["moved_to"]])
    assert all(server.serves for server in stage.servers.servers)

    earlier, failing = stage.isolated(), "web3" if returns else "web5"
    stage.servers.suffer(Fault(errors=0.8), failing)
    assert stage.run(190.0).isolated() == [*earlier, failing]
    assert stage.run().isolated() == [*earlier, failing]
    assert stage.servers.named[failing].drained


@pytest.mark.parametrize("is_client", [True, False], ids=["errors of a client", "two failing servers"])
def test_errors_at_a_peer_right_after_a_restart(is_client):
    """The journaled rates from before the drain tell errors that have moved from a second fault."""
    stage = GovernedQueues(idle(20, 8, 11.0, length_s=60.0))
    if is_client:
        stage.servers.add_client(Client(4.5, status=500, server="web3", returns=True), 30.0, 60.0)
    else:
        stage.servers.schedule(30.0, Fault(errors=0.5), "web3")
    stage.until(E.ISOLATION_INTENDED)
    stage.tick()
    stage.restart()
    if not is_client:
        stage.servers.suffer(Fault(errors=0.5), "web4")
    assert stage.run().isolated() == (["web3"] if is_client else ["web3", "web4"])
    assert stage.servers.named["web3"].serves == is_client


def test_a_client_cannot_pass_its_errors_off_as_a_fault_of_its_server():
    """It sends many good requests, and then as many bad ones in their place."""
    stage = GovernedQueues(idle(20, 8, 11.0, length_s=130.0))
    stage.servers.add_client(Client(4.5, status=500, server="web3"), 30.0, 130.0)
    stage.servers.add_client(Client(40.0, server="web3"), 60.0, 110.0)
    stage.servers.add_client(Client(40.0, status=500, server="web3"), 110.0, 130.0)
    assert stage.run().isolated() == ["web3"]
