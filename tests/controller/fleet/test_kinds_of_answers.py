"""Servers that only look slow: beside quick refusals, beside quicker peers, or because of one client."""

import random

import pytest
from counted_servers import CountedFleet
from governed_fleet import FleetStage

from metrics.excuses import EXCUSED, Excuse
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


def watched(stage):
    return dict(stage.seen.findings.fleet.excuses)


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


@pytest.mark.parametrize(("clients_max", "took_ms", "expected"), [(35, 990.0, set()), (700, 230.0, {"web3"})])
def test_one_clients_long_requests_are_told_from_a_slow_server(clients_max, took_ms, expected):
    """Where clients stay with their server, it is drained if all of its requests are slow, and reported if few are."""

    def serve(server, client, second):
        return (took_ms, 200) if server == "web3" and second > BEGIN_S and int(client) < clients_max else None

    stage, reasons = governed(5, serve), set()
    stage.plant.with_own_clients = frozenset(stage.plant.servers)
    for _ in range(BEGIN_S + (12 if expected else 70)):
        stage.tick()
        reasons |= set(watched(stage).items())
    assert (acted_on(stage), reasons) == (expected, {("web3", EXCUSED[Excuse.ONE_CLIENT])})


def test_a_server_that_has_lost_one_route_is_drained():
    """That route has a fifth of the requests, which now get 404."""
    draw = random.Random(2)

    def serve(server, _client, second):
        return (2.0, 404) if server == "web2" and second > BEGIN_S and draw.random() < 0.2 else None

    stage = governed(5, serve)
    stage.tick(BEGIN_S + 100)
    assert acted_on(stage) == {"web2"}


@pytest.mark.parametrize("answer", [(2.0, 404), (900.0, 200)])
def test_counters_find_a_bad_server_with_a_request_every_five_seconds(answer):
    """Its pauses are no restarts, and its statuses are compared over a minute."""
    stage = governed(5, lambda server, _client, second: answer if server == "web2" and second > 200 else None, rate=0.2)
    stage.tick(480)
    assert acted_on(stage) == {"web2"}
