"""Servers that only look slow: beside quick refusals, beside quicker peers, or because of one client."""

import random

import pytest
from counted_servers import CountedFleet
from governed_fleet import FleetStage

from state.machine.event import EventKind as E

BEGIN_S = 80


def governed(size, serve, rate=12.0, **options):
    """Servers that take 80 ms, except where `serve` returns another duration and status for a server and a second."""
    draw = random.Random(1)

    def answer(server, client, second):
        return serve(server, client, second) or (80.0 * draw.lognormvariate(0.0, 0.3), 200)

    # They are busy and have no weights: the check of capacity would keep a mildly slow one, excused or not.
    plant = CountedFleet(size, answer, rate=rate * size, **options)
    return FleetStage(size, plant=plant, policy={"checks_capacity": False})


def acted_on(stage):
    """The servers that IACE has drained or reduced, or has wanted to."""
    return {event.data["node"] for event in stage.of(E.ISOLATION_INTENDED)}


@pytest.mark.parametrize("begin_s", [20, BEGIN_S])
def test_additional_requests_that_a_server_rightly_rejects_are_no_fault(begin_s):
    """One client exceeds its rate limit at its server, while all servers get fewer of the other requests."""
    second = [0.0]

    def serve(_server, client, now_s):
        second[0] = now_s
        return (2.0, 429) if client == "greedy" else None

    def clients(draw):
        return "greedy" if second[0] > begin_s and draw.random() < 0.4 else str(draw.randrange(7000))

    stage = governed(5, serve, clients=clients, by_client=True)
    stage.tick(begin_s + 100)
    assert acted_on(stage) == set()


@pytest.mark.parametrize("answer", [(2.0, 404), (900.0, 200)])
def test_counters_find_a_bad_server_with_a_request_every_five_seconds(answer):
    """Its pauses are no restarts, and its statuses are compared over a minute."""
    stage = governed(5, lambda server, _client, second: answer if server == "web2" and second > 200 else None, rate=0.2)
    stage.tick(480)
    assert acted_on(stage) == {"web2"}
