"""The account decides whether an isolation has helped or has done harm."""

from dataclasses import replace

import pytest
from fleet_stage import FleetStage
from virtual_fleet import ServerFault

from metrics.figures import Account, BlindSpot
from state.machine.event import EventKind
from state.nodes import user_gain
from state.nodes.added_errors import Answers
from state.nodes.capacity import is_beyond_estimate
from state.nodes.workload import Work


def account(good, bad=0, **fields):
    return Account(window_s=15.0, good=good, bad=bad, **fields)


# One of six servers with 10 requests a second each fails 30 % of them.
BEFORE = user_gain.Baseline(
    at_s=0.0,
    signal="errors",
    is_slowness=False,
    account=account(855, 45),
    request_rate=10.0,
    failure_rate=3.0,
    good_rate=7.0,
    peer_good_rate=10.0,
)
SLOW = replace(BEFORE, signal="slow", is_slowness=True, account=account(900), failure_rate=0.0)
RARE = replace(BEFORE, account=account(895, 5), failure_rate=0.7, good_rate=9.3)
CLIENT = replace(BEFORE, request_rate=13.0, good_rate=10.0)
REPORTED = {"blind_spot": BlindSpot.SERVERS_ONLY}


@pytest.mark.parametrize(
    ("before", "after", "at_server", "expected"),
    [
        pytest.param(BEFORE, account(900), 0, True, id="the failures have ended"),
        pytest.param(BEFORE, account(900, 60, past=60), 0, True, id="old requests time out"),
        pytest.param(replace(BEFORE, account=account(365, 5)), account(355, 1), 0, False, id="it may be chance"),
        pytest.param(replace(BEFORE, failure_rate=0.3), account(900), 0, False, id="most were another server's"),
        pytest.param(BEFORE, account(858, 42), 0, False, id="they continue"),
        pytest.param(replace(BEFORE, account=account(264, 156)), account(294, 119), 0, False, id="a shared fault dips"),
        pytest.param(BEFORE, account(900), 140, False, id="they pause, while the server keeps its requests"),
        pytest.param(RARE, account(900), 0, True, id="a few have ended with the server's requests"),
        pytest.param(RARE, account(900), 75, False, id="a few pause, while the server keeps half of its requests"),
        pytest.param(BEFORE, account(878, 22), 75, True, id="many have halved with its requests"),
        pytest.param(BEFORE, account(850, overdue=50), 0, False, id="requests wait instead"),
        pytest.param(BEFORE, account(900, **REPORTED), 0, False, id="only the servers say so"),
        pytest.param(replace(BEFORE, account=account(900)), account(900), 0, False, id="retries had hidden them"),
        pytest.param(SLOW, account(900), 0, True, id="a slow server gets no requests"),
        pytest.param(SLOW, account(900), 150, False, id="it still gets them"),
        pytest.param(SLOW, account(870, 30), 0, False, id="requests fail instead"),
    ],
)
def test_a_gain_must_show_in_the_account(before, after, at_server, expected):
    """What the servers' signals say is not enough."""
    assert user_gain.has_gained(before, after, account(at_server)) is expected


@pytest.mark.parametrize(("longer_s", "expected"), [(0.1, True), (0.5, False)])
def test_a_gain_must_outweigh_longer_waits(longer_s, expected):
    """Ending 5 % of failures is worth half a second for each request."""
    assert user_gain.has_gained(BEFORE, account(900), account(0), longer_s) is expected


@pytest.mark.parametrize(
    ("after", "explained", "expected"),
    [
        pytest.param(account(900), 0, False, id="all are answered"),
        pytest.param(account(600, overdue=300), 0, True, id="requests pile up"),
        pytest.param(account(900, rejected=300), 0, True, id="servers shed load with 429"),
        pytest.param(account(1500, rejected=600), 0, False, id="a scanner gets 404"),
        pytest.param(account(400), 0, False, id="the demand has fallen"),
        pytest.param(account(720, 180), 180, False, id="another server has failed"),
        pytest.param(account(500, **REPORTED), 0, True, id="the servers report fewer answers"),
        pytest.param(account(500, blind_spot=BlindSpot.SILENT_SERVER), 0, False, id="reports are missing"),
        pytest.param(account(0, **REPORTED), 0, False, id="all reports are missing"),
    ],
)
def test_fewer_good_answers_are_harm(after, explained, expected):
    """No error needs to be counted for that."""
    assert user_gain.has_lost(BEFORE, after, explained) is expected


@pytest.mark.parametrize(
    ("before", "at_server", "is_drained", "expected"),
    [
        pytest.param(CLIENT, account(15, 45), False, True, id="a client stays at a reduced server"),
        pytest.param(CLIENT, account(135, 45), True, True, id="a client and most users stay at a drained one"),
        pytest.param(BEFORE, account(52, 22), True, False, id="half of the users stay at a faulty one"),
        pytest.param(BEFORE, account(95, 41), True, False, id="most users stay at a faulty one"),
        pytest.param(replace(BEFORE, good_rate=2.0), account(0, 90), True, False, id="it did hardly any work"),
    ],
)
def test_failures_that_stay_are_a_clients(before, at_server, is_drained, expected):
    """The failures of a server's own fault become fewer with its requests."""
    assert user_gain.failures_stay(before, at_server, is_drained=is_drained) is expected


@pytest.mark.parametrize(("earlier", "later", "expected"), [(0, 40, True), (0, 10, False), (40, 45, False)])
def test_failures_that_follow_the_sessions_are_a_clients(earlier, later, expected):
    """The healthy servers must have gained at least half of them."""
    move = user_gain.SessionMove(account(0, 45), frozenset(), account(800, earlier))
    assert user_gain.failures_follow(move, account(800, later)) is expected


@pytest.mark.parametrize(
    ("at_server", "at_peer", "expected"),
    [
        pytest.param(account(0), account(200, 45), True, id="a client has moved to a peer"),
        pytest.param(account(180, 45), account(200), True, id="it has stayed, like most users"),
        pytest.param(account(110, 45), account(200), False, id="users have stayed at a faulty server"),
        pytest.param(account(0), account(20, 180), False, id="a peer has a fault of its own"),
        pytest.param(account(0), account(200, 15), False, id="most failures have ended"),
    ],
)
def test_an_isolation_is_in_vain_if_working_servers_keep_its_failures(at_server, at_peer, expected):
    """The isolated server had three failures a second."""
    at_peers = [at_peer, account(200), account(200)]
    assert user_gain.failures_continue(3.0, at_server, at_peers, is_own_fault=True) is expected


def test_failures_that_stay_may_be_a_clients_until_a_fault_is_proven():
    """Half of the users have stayed too, so the isolated server's few good answers show nothing."""
    assert user_gain.failures_continue(3.0, account(110, 45), [account(200)] * 3, is_own_fault=False)


@pytest.mark.parametrize(
    ("good", "errors", "length_s", "expected"),
    [
        pytest.param(200, 60, 20, True, id="the server gives its usual good answers"),
        pytest.param(140, 60, 20, False, id="errors have taken their place"),
        pytest.param(0, 20, 2, False, id="all requests fail"),
        pytest.param(95, 5, 10, True, id="a few errors show nothing yet"),
        pytest.param(380, 20, 40, False, id="they do not delay the isolation for long"),
        pytest.param(3000, 900, 300, False, id="users may be repeating each failed request"),
    ],
)
def test_a_client_adds_errors_and_a_fault_replaces_good_answers(good, errors, length_s, expected):
    """The server usually gives ten good answers a second."""
    assert Answers(good, errors, 10 * length_s, length_s).may_be_added is expected


@pytest.mark.parametrize(
    ("errors", "rise", "failed", "expected"),
    [
        pytest.param(0.0, 1.2, 1.0, True, id="its pages always take that long"),
        pytest.param(0.0, 8.0, 1.0, False, id="it is overloaded"),
        pytest.param(0.1, 1.2, 1.0, False, id="its users give up"),
        pytest.param(0.0, 1.2, 0.6, False, id="the server still does some work"),
    ],
)
def test_a_very_slow_service_can_lose_a_useless_server(errors, rise, failed, expected):
    """The peers take 12 s, which is more than a failure is usually taken to cost."""
    assert is_beyond_estimate(Work(0.5, 0.5, errors, 6.0), rise, failed) is expected


def drained_stage(change_counts):
    """A fleet in which s1 has just been drained for its errors; from now on, its counts are changed."""
    stage = FleetStage(6, faults=[ServerFault(20, 1e9, "errors", ["s1"], share=0.3)])
    stage.until(EventKind.ISOLATION_VERIFIED)
    observe = stage.plant.observe

    def changed(*_):
        (observation,) = observe()
        return [replace(observation, fleet=observation.fleet.with_counts(**change_counts(observation.fleet.counts)))]

    stage.plant.observe = changed
    return stage


@pytest.mark.proof
def test_harm_is_undone_and_not_repeated():
    """The other servers answer a third of their requests with 429, which no signal counts."""

    def shed_load(counts):
        users = counts.service_requests
        return {"service_requests": replace(users, rejected=users.requests / 3 * bool(stage.plant.isolated()))}

    stage = drained_stage(shed_load)
    verdict = stage.until(EventKind.ISOLATION_JUDGED).data
    assert (verdict["helped"], verdict["good_after"] < verdict["good_before"]) == (False, True)
    stage.tick(120)
    assert (stage.isolated(), stage.plant.isolated()) == (["s1"], frozenset())


@pytest.mark.proof
def test_the_servers_own_reports_prove_no_help():
    """The verdict is open, and the server stays out."""
    stage = drained_stage(lambda _: {"service_requests": None})
    assert stage.until(EventKind.ISOLATION_JUDGED).data["helped"] is None
    stage.tick(5)
    assert (stage.plant.isolated(), stage.state.spared) == ({"s1"}, {})


@pytest.mark.parametrize(("good", "expected"), [(52, True), (53, False)])
def test_a_weight_that_keeps_no_users_away_says_nothing_about_clients(good, expected):
    """A faulty server also keeps its failures if the balancer ignores its lower weight."""
    assert user_gain.has_lost_users(BEFORE, account(good, 45)) is expected


@pytest.mark.parametrize(
    ("left_alone", "failed", "expected"), [(["s2"], 0, True), (["s2"], 40, False), (["s3"], 0, False), ([], 0, False)]
)
def test_failures_that_also_end_elsewhere_prove_no_help(left_alone, failed, expected):
    """Before the isolation, s2 failed as often as the isolated server, and s3 rarely."""
    before = replace(BEFORE, peer_failure_rates={"s2": 3.0, "s3": 0.2})
    assert user_gain.have_peers_recovered(before, left_alone, account(110, failed)) is expected
