"""Servers that only look slow: beside quick refusals, beside quicker peers, or because of one client."""

import random

import numpy as np
import pytest
from counted_servers import CountedFleet
from governed_fleet import FleetStage

from metrics.fleet.activity_excuses import ONE_CLIENT, OVERTAKEN
from metrics.fleet.statuses import ALWAYS_REJECTING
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


@pytest.mark.proof
@pytest.mark.parametrize(
    ("size", "status", "counts_statuses"), [(3, 404, True), (2, 302, True), (3, 429, False), (2, 429, False)]
)
def test_the_last_working_server_stays(size, status, counts_statuses):
    """All others refuse at once. It is not slow beside them, not even when it becomes slower than it was."""

    def serve(server, _client, second):
        if server != "web1" and second > BEGIN_S:
            return 2.0, status
        return (200.0, 200) if second > 300 else None

    stage = governed(size, serve)
    stage.plant.counts_statuses = counts_statuses
    stage.tick(340)
    assert "web1" not in acted_on(stage)
    assert stage.seen.findings.shown_score(0) < 0.5


@pytest.mark.parametrize(("usual", "broken", "within_s"), [(200, 404, 3), (200, 307, 3), (302, 404, 15)])
def test_a_server_that_rejects_everything_is_drained(usual, broken, within_s):
    """Its own past and that of its peers say which status is the wrong one."""
    stage = governed(5, lambda server, _, second: (2.0, broken) if server == "web2" and second > 20 else (20.0, usual))
    stage.tick(20 + within_s)
    assert stage.plant.isolated() == {"web2"}
    assert "unusual 3xx or 4xx" in stage.of(E.ISOLATION_INTENDED)[0].data["reason"]


@pytest.mark.parametrize(("broken", "until_s"), [({"web2"}, 21), ({"web1", "web2", "web3"}, 99)])
def test_rejections_of_a_second_or_of_most_servers_drain_none(broken, until_s):
    """A pause is no fault, and the rest might not take the load of most servers."""
    stage = governed(5, lambda server, _, second: (2.0, 404) if server in broken and 20 < second <= until_s else None)
    stage.tick(35)
    assert acted_on(stage) == set()


def test_servers_that_redirect_by_design_are_not_blamed_for_one_that_stops():
    """One server sends a default page with status 200 within 2 ms."""
    stage = governed(4, lambda server, _, second: (2.0, 200) if server == "web2" and second > 20 else (80.0, 302))
    stage.tick(100)
    assert acted_on(stage) <= {"web2"}


def test_a_server_that_has_always_rejected_is_only_reported():
    """It may have another job."""
    stage = governed(5, lambda server, *_: (2.0, 301) if server == "web2" else None)
    stage.tick(30)
    assert (acted_on(stage), watched(stage)) == (set(), {"web2": ALWAYS_REJECTING})


def test_a_server_with_an_error_page_is_named_and_stays():
    """Its answers have status 200, and a tenth of the usual size."""
    stage = governed(4, lambda *_: None)
    for seconds, web2_bytes in ((40, 120_000.0), (20, 12_000.0)):
        stage.plant.sent_bytes = np.array([120_000.0, web2_bytes, 120_000.0, 120_000.0])
        stage.tick(seconds)
    (report,) = stage.seen.findings.missing_data()
    assert (report.nodes, acted_on(stage)) == ({"web2"}, set())
    assert "error pages" in report.text


def test_a_scanner_accuses_no_server_and_hides_none():
    """Every server answers most requests with 404, and a slow one is still found."""

    def serve(server, client, second):
        if second > BEGIN_S and int(client) < 420:
            return 2.0, 404
        return (900.0, 200) if server == "web3" and second > BEGIN_S + 20 else None

    stage = governed(5, serve)
    stage.tick(BEGIN_S + 20)
    assert acted_on(stage) == set()
    stage.tick(10)
    assert acted_on(stage) == {"web3"}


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


@pytest.mark.proof
def test_a_server_is_not_drained_because_the_others_have_become_quicker():
    """They send an error page with status 200, which no counter shows."""
    stage = governed(5, lambda server, _, second: (2.0, 200) if server != "web1" and second > BEGIN_S else None)
    stage.tick(300)
    assert (acted_on(stage), watched(stage)) == (set(), {"web1": OVERTAKEN})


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
    assert (acted_on(stage), reasons) == (expected, {("web3", ONE_CLIENT)})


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
