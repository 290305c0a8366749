"""Which servers are out when a limit allows only some, and how short the trials of servers are that nobody repaired."""

import random

import pytest
from counted_servers import CountedFleet, usual_ms
from governed_fleet import FleetStage
from virtual_fleet import ServerFault

from state.action import Isolate
from state.machine.event import EventKind as E

FOREVER = 1e9
SLOW, FAILS = (
    ServerFault(60, FOREVER, "slow", ["s1"], share=0.9),
    ServerFault(100, FOREVER, "errors", ["s2"], share=0.9),
)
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


def counted(size, serve, **fleet):
    """A governed fleet whose balancer counts requests; `serve` gets a server, a client and a second."""
    draw = random.Random(5)

    def answer(server, client, second):
        more_ms, fails = serve(server, client, second)
        return usual_ms(draw) + more_ms, fails > 0 and draw.random() < fails

    return FleetStage(size, plant=CountedFleet(size, answer, **fleet))


def test_a_slow_server_that_nobody_repaired_gets_few_requests():
    """Its trials take about ten seconds with a tenth of its requests, and the pauses between them grow."""
    stage = counted(8, lambda server, _client, second: (150.0 * (server == "web2" and second > 65), 0.0))
    stage.until(E.RESTORATION_INTENDED)
    returned_s = stage.now_s
    second = stage.until(E.ISOLATION_INTENDED, 20)
    assert second.at_s - returned_s < 15
    assert second.data["backoff_s"] > 110
    assert sum(at_s + 1000.0 > returned_s for at_s, _ in stage.plant.bad) < 30


def test_a_restarted_server_has_time_to_warm_up():
    """A server that was restarted while it was isolated is slow for a minute afterwards, and stays in service."""
    restarted_s = 100.0

    def serve(server, _client, second):
        if server != "web2" or second < 65:
            return 0.0, 0.0
        return (150.0, 0.0) if second < restarted_s + 60.0 else (0.0, 0.0)

    stage = counted(8, serve)
    stage.until(E.ISOLATION_INTENDED)
    stage.tick(5)
    for passes in (False, True):
        stage.plant.servers["web2"].passes_check = passes
        stage.tick(5)
    restarted_s = stage.now_s - 1000.0
    stage.tick(90)
    assert stage.isolated() == ["web2"]
    assert stage.plant.isolated() == frozenset()


def test_a_server_that_is_slow_only_under_full_load():
    """It passes its trial, fails with all of its requests, and then stays out for longer."""
    stage = counted(
        8,
        lambda server, _client, second: (
            150.0 * (server == "web2" and second > 65 and stage.plant.servers[server].weight == 1.0),
            0.0,
        ),
    )
    while stage.until(E.PROBATION_ADVANCED).data["earned_share"] < 1.0:
        pass
    again = stage.until(E.ISOLATION_INTENDED, 40)
    assert again.data["backoff_s"] > 110


@pytest.mark.parametrize("by_client", [True, False])
def test_errors_that_move_with_a_client(by_client):
    """One server is drained for a few seconds, and one more if the client stays there; then nothing follows it."""
    stage = counted(
        8,
        lambda _server, client, second: (0.0, float(client == "broken" and second > 30)),
        clients=lambda draw: "broken" if draw.random() < 0.05 else str(draw.randrange(679)),
        by_client=by_client,
        keeps_server=not by_client,
    )
    stage.tick(70)
    (judged,) = stage.of(E.ISOLATION_JUDGED)
    assert (judged.data["helped"], stage.isolated()) == (False, [judged.data["node"]])
    assert stage.state.left_in[judged.data["moved_to"]].moved_from == judged.data["node"]
    stage.tick(150)
    assert stage.isolated()[1:] == ([] if by_client else [judged.data["moved_to"]])
    assert stage.plant.isolated() == frozenset()
