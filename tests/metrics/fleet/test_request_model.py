"""The detector on single requests: what it proves, how soon, and what it leaves alone."""

from dataclasses import astuple, replace

import numpy as np
import pytest
from night import at_night
from request_traffic import ONSET_S, changed, each_second, faults_in, healthy, hit, queued

from metrics.excuses import Excuse
from metrics.fleet.requests.faults import ALL_ROUTES, FaultKind


@pytest.mark.parametrize("seed", [11, at_night(12), at_night(13)])
@pytest.mark.parametrize(
    ("share", "change", "kind", "within_s"),
    [
        (1.0, {"status": 500}, FaultKind.ERRORS, 2),
        (1.0, {"status": 0}, FaultKind.ERRORS, 5),
        (0.4, {"status": 500}, FaultKind.ERRORS, 4),
        (0.05, {"status": 503}, FaultKind.ERRORS, 120),
        (1.0, {"status": 404, "times": 0.05}, FaultKind.NOT_FOUND, 4),
        (1.0, {"status": 403}, FaultKind.DENIED, 4),
        (0.3, {"status": 429}, FaultKind.LIMITED, 20),
        (1.0, {"status": 302}, FaultKind.REDIRECTS, 4),
        (1.0, {"status": 499}, FaultKind.GIVEN_UP, 4),
        (1.0, {"plus_ms": 150}, FaultKind.SLOW, 4),
        (1.0, {"times": 2.5}, FaultKind.SLOW, 40),
        (0.08, {"plus_ms": 1000}, FaultKind.SLOW_TAIL, 90),
    ],
)
def test_a_fault_is_proven_in_time(seed, share, change, kind, within_s):
    """At eight requests a second for each server, each kind of fault is proven in time, and only of its server."""
    requests = healthy(seed, length_s=230)
    faults = faults_in(changed(requests, hit(requests, share=share), **change))
    assert {fault.server for fault in faults} == {0}
    # The slowest requests of a slow server may be proven before the others.
    first = next(fault for fault in faults if (kind, fault.kind) != (FaultKind.SLOW, FaultKind.SLOW_TAIL))
    assert first.kind is kind
    assert ONSET_S < faults[0].proven_s <= first.proven_s <= ONSET_S + within_s


def test_a_few_requests_prove_that_a_starved_server_is_far_slower():
    """Six are enough, if all of them are far slower and they span a quarter of a minute."""
    requests = healthy(length_s=ONSET_S + 30)
    own = np.flatnonzero(hit(requests))
    starved = requests[np.setdiff1d(np.arange(len(requests)), np.setdiff1d(own, own[:: len(own) // 6][:6]))]
    assert {(fault.server, fault.bad) for fault in faults_in(changed(starved, hit(starved), plus_ms=150))} == {(0, 6)}


@pytest.mark.parametrize("change", [{"times": 6}, {"status": 500}])
def test_a_fault_on_one_route_is_named(change):
    """A fault on one route with a fifth of the requests is found, with its route."""
    requests = healthy()
    fault = faults_in(changed(requests, hit(requests) & (requests.route == 3), **change))[0]
    assert (fault.server, fault.route) == (0, 3)
    assert "for GET /cart" in fault.text("GET /cart")


def test_a_service_has_its_own_scale():
    """Durations of microseconds and of seconds give the same verdict."""
    requests = healthy(length_s=450)
    slow = changed(requests, hit(requests), times=2.5)
    for scale in (0.001, 400.0):
        scaled = replace(slow, took_ms=slow.took_ms * scale, resolution_ms=scale)
        assert {(fault.server, fault.route) for fault in faults_in(scaled)} == {(0, ALL_ROUTES)}


@pytest.mark.parametrize(
    ("change", "lasts_s"),
    [({"times": 1.2}, 1000), ({"times": 1.55}, 100), ({"plus_ms": 150}, 2), ({"status": 500}, 1), ({"status": 502}, 3)],
)
def test_a_small_or_short_difference_is_no_fault(change, lasts_s):
    """A small difference must last longer than a large one."""
    requests = healthy(length_s=800)
    assert faults_in(changed(requests, hit(requests, until_s=ONSET_S + lasts_s), **change)) == []


@pytest.mark.parametrize("change", [{"times": 10}, {"status": 500}, {"status": 404}])
@pytest.mark.parametrize("share", [0.1, 1.0])
@pytest.mark.parametrize("routes", [1, 30])
def test_a_fault_of_all_servers_is_none_of_one(change, share, routes):
    """No server is singled out when all begin to fail together."""
    requests = healthy(routes=routes)
    assert faults_in(changed(requests, hit(requests, share=share, server=range(6), until_s=300), **change)) == []


def test_the_first_server_to_show_a_common_fault_is_not_blamed():
    """The peers' past has no errors then, so only their requests of the same seconds tell."""
    for seed in range(200, 250):
        requests = healthy(seed, length_s=35)
        assert faults_in(changed(requests, hit(requests, share=0.2, server=range(6), from_s=25), status=500)) == []


@pytest.mark.parametrize("change", [{"plus_ms": 500}, {"status": 500}, {"status": 404}])
@pytest.mark.parametrize("share", [0.1, 0.5, 0.9])
def test_one_client_is_not_the_server(change, share):
    """The failed or slow requests of one client that stays with a server are not the server's."""
    requests = healthy()
    assert faults_in(changed(requests, hit(requests, share=share), client=999, **change)) == []


@pytest.mark.parametrize("client", [0, 7])
def test_a_proxy_in_front_hides_no_fault(client):
    """If all requests have the same client, or none, a fault is found all the same."""
    requests = healthy(length_s=120)
    requests = replace(requests, client=np.full(len(requests), client))
    assert faults_in(changed(requests, hit(requests), status=500))[0].proven_s < ONSET_S + 2


def test_other_work_is_no_fault():
    """A server that gets more of a slow or failing route is compared route by route."""
    requests = healthy()
    requests = changed(requests, hit(requests, share=0.7, from_s=0), route=4)
    assert faults_in(changed(requests, requests.route == 4, times=20)) == []
    assert faults_in(changed(requests, requests.route == 4, status=404)) == []


def test_quick_wrong_answers_are_no_measure():
    """Beside two servers that answer 404 at once, the one that works is not slow."""
    requests = healthy(servers=3)
    faults = faults_in(changed(requests, hit(requests, server=[0, 1]), status=404, times=0.02))
    assert 2 not in {fault.server for fault in faults}


@pytest.mark.parametrize("is_live", [True, False])
@pytest.mark.parametrize(
    ("usual", "change", "is_fault"),
    [({}, {}, True), ({"client": 7}, {}, True), ({}, {"client": 999}, False), ({}, {"route": 9}, False)],
    ids=["many clients", "a proxy", "one client", "its own route"],
)
def test_a_server_that_gets_all_requests_is_compared_with_the_last_of_its_peers(usual, change, is_fault, is_live):
    """A balancer may leave the peers nothing, for much longer than the window, once a server answers 404 at once."""
    requests = healthy(rate=150.0, length_s=10.0)
    requests = changed(requests, requests.at_s >= 0.0, **usual)
    requests = changed(requests, requests.at_s > 5.1, server=0)
    faults = faults_in(changed(requests, hit(requests, from_s=5.0), status=404, **change), is_live=is_live)
    assert [(fault.server, round(fault.proven_s), round(fault.until_s)) for fault in faults] == [(0, 8, 10)] * is_fault


def test_two_bad_servers_are_both_found():
    """A bad peer does not hide a fault."""
    requests = healthy(length_s=150)
    for change in ({"status": 500}, {"plus_ms": 150}):
        faults = faults_in(changed(requests, hit(requests, server=[0, 1]), **change))
        assert {fault.server for fault in faults if fault.proven_s < ONSET_S + 10} == {0, 1}


@pytest.mark.parametrize(("busy", "workers"), [(0.7, 1), (0.85, 1), (0.85, 4)])
def test_busy_periods_are_no_faults(busy, workers):
    """Healthy servers whose queues grow and shrink by chance are left alone."""
    assert faults_in(queued(11, busy=busy, workers=workers, length_s=400)) == []


def test_a_slow_server_is_found_among_queues():
    """A server that cannot keep up is found beside peers that queue too."""
    faults = faults_in(queued(11, busy=0.6, slowed=3.0, length_s=200))
    assert {fault.server for fault in faults} == {0}


def test_a_pause_is_one_piece_of_evidence():
    """Requests that all end after the same pause prove no slowness."""
    requests = healthy()
    waited = hit(requests, until_s=ONSET_S + 2.5)
    assert faults_in(changed(requests, waited, plus_ms=1000 * (ONSET_S + 2.5 - requests.at_s))) == []


def test_a_server_that_hangs_is_silent():
    """A server that answers nothing is silent within seconds, but not if all are."""
    requests = healthy(length_s=ONSET_S + 6)
    for servers, expected in (([0], [0]), (range(6), [])):
        model, _ = each_second(requests[~hit(requests, server=servers)], until_s=ONSET_S + 6)
        assert [fault.server for fault in model.silent()] == expected


def test_a_silence_is_a_fault_if_requests_waited():
    """A server that was out for a minute has no fault; one that kept its requests for a minute has."""
    requests = healthy()
    silent = hit(requests, until_s=ONSET_S + 60)
    assert faults_in(requests[~silent]) == []
    fault = faults_in(changed(requests, silent, plus_ms=60_000, status=504))[0]
    assert (fault.server, fault.kind) == (0, FaultKind.SILENT)
    assert fault.proven_s < ONSET_S + 6


def test_stray_bad_requests_do_not_prolong_a_fault():
    """It ends where the evidence is strongest, even if later requests keep that from fading."""
    requests = healthy(length_s=400)
    requests = changed(requests, hit(requests, until_s=160), status=500)
    strays = np.flatnonzero(hit(requests, from_s=160, until_s=400))[60::55]
    faults = faults_in(changed(requests, np.isin(np.arange(len(requests)), strays), status=500))
    assert max(fault.until_s for fault in faults) == pytest.approx(160, abs=1)


@pytest.mark.parametrize("change", [{"status": 500}, {"plus_ms": 150}])
def test_a_fault_ends(change):
    """The model says when a fault began and ended, and drops it within seconds."""
    requests = healthy()
    requests = changed(requests, hit(requests, until_s=160), **change)
    model, _ = each_second(requests[(requests.at_s >= 80) & (requests.at_s < 160)])
    assert {fault.server for fault in model.faults()} == {0}
    _, (fault, *_) = each_second(requests[(requests.at_s >= 160) & (requests.at_s < 190)], model)
    assert (fault.since_s, fault.until_s) == pytest.approx((ONSET_S, 160), abs=1)
    assert FaultKind.ERRORS not in {fault.kind for fault in model.faults()}
    assert FaultKind.SLOW not in {fault.kind for fault in model.faults()}


def test_a_fault_stays_with_its_server_while_others_come_and_go():
    """Nothing speaks against a new server in its position."""
    requests = healthy(length_s=20)
    model, _ = each_second(changed(requests, hit(requests, from_s=10), status=500))
    assert model.detector.suspicion()[0] == 1
    model.rearrange(np.array([-1, 3, 0, 2]), np.ones(4, int))
    assert ([fault.server for fault in model.faults()], model.detector.suspicion()[[0, 2]].tolist()) == ([2], [0, 1])
    model.rearrange(np.array([0, 1, -1, 3]), np.ones(4, int))
    assert (model.faults(), model.detector.suspicion()[2]) == ([], 0)


def test_a_backtest_has_the_faults_of_the_daemon_whatever_else_the_log_holds():
    """Its longer intervals move a proof by seconds. Second by second, another service changes nothing at all."""
    requests = healthy(length_s=160)
    requests = changed(requests, hit(requests, share=0.3, until_s=130), status=500)
    requests = changed(requests, hit(requests, server=1, until_s=140), times=9)
    other = healthy(2, servers=20, length_s=160, median_ms=900)
    both = requests.followed_by(replace(other, server=other.server + 6))
    both, service_of = both[both.in_order()], np.repeat([1, 0], [6, 20])
    live = faults_in(requests, is_live=True)
    assert {fault.server for fault in live} == {0, 1}
    np.testing.assert_equal(
        [*map(astuple, faults_in(both, is_live=True, service_of=service_of))], [*map(astuple, live)]
    )
    past = {(fault.server, fault.kind): fault for fault in faults_in(both, service_of=service_of)}
    for fault in live:
        own = past.pop((fault.server, fault.kind))
        assert (own.since_s, own.proven_s, own.until_s) == pytest.approx(astuple(fault)[2:5], abs=3)
    assert not past


@pytest.mark.parametrize("spread", [0.05, 0.5])
def test_a_server_that_stays_almost_twice_as_slow_is_found(spread):
    """That takes minutes, with steady durations and with varying ones."""
    requests = healthy(length_s=450.0, spread=spread)
    assert {fault.server for fault in faults_in(changed(requests, hit(requests), times=1.8))} == {0}


def test_a_backlog_that_shrinks_after_a_pause_is_no_fault():
    """The server stands still for 4 s, and then works twice as fast as requests come."""
    requests = healthy(length_s=150.0)
    late_ms = 1000.0 * (4.0 - (requests.at_s - ONSET_S) / 2.0)
    assert faults_in(changed(requests, hit(requests) & (late_ms > 0.0), plus_ms=late_ms)) == []


def test_a_trivial_route_may_take_a_millisecond_longer():
    """That is ten times as long, but users do not notice it among pages of 200 ms."""
    requests = replace(healthy(length_s=400.0, median_ms=200.0), resolution_ms=0.01)
    requests = changed(requests, requests.route == 0, times=0.0005)
    assert faults_in(changed(requests, hit(requests) & (requests.route == 0), plus_ms=1.0)) == []


@pytest.mark.parametrize(
    ("servers", "from_s", "times", "excuse"),
    [(0, 0.0, 5.0, Excuse.ALWAYS_SLOWER), ([1, 2, 3, 4, 5], ONSET_S, 0.1, Excuse.OVERTAKEN), (0, ONSET_S, 5.0, None)],
)
def test_a_server_that_has_not_changed_has_an_excuse(servers, from_s, times, excuse):
    """It is slower than its peers in all three cases."""
    requests = healthy(length_s=130.0)
    model, _ = each_second(changed(requests, hit(requests, server=servers, from_s=from_s), times=times))
    assert {(fault.server, fault.excuse) for fault in model.faults()} == {(0, excuse)}


def test_a_single_quick_server_makes_no_other_one_slow():
    """It may answer from a cache, or send error pages with status 200."""
    requests = healthy(servers=3, length_s=400.0)
    assert faults_in(changed(requests, hit(requests, from_s=0.0), times=0.01)) == []


def test_a_few_lucky_requests_of_peers_are_no_measure_for_a_route():
    """A hash sends the route to one server. Its peers once got two of its requests, which were quick."""
    requests = healthy(length_s=400.0)
    lucky = np.isin(np.arange(len(requests)), np.flatnonzero(requests.server > 0)[:2])
    requests = changed(requests, lucky | hit(requests, share=0.7, from_s=0.0), route=9)
    assert faults_in(changed(requests, hit(requests, from_s=0.0) & (requests.route == 9), times=8)) == []


def test_a_pause_of_the_whole_log_does_not_prolong_what_follows_it():
    """One second of errors is no fault after it, and a real fault begins with its first request."""
    requests = healthy(length_s=150.0)
    requests = replace(requests, at_s=requests.at_s + 7200.0 * (requests.at_s >= ONSET_S))
    burst, lasting = (hit(requests, until_s=7200.0 + ONSET_S + lasts_s) for lasts_s in (1.0, 30.0))
    assert faults_in(changed(requests, burst, status=500)) == []
    assert faults_in(changed(requests, lasting, status=500))[0].since_s == pytest.approx(7200.0 + ONSET_S, abs=1.0)


@pytest.mark.parametrize(("servers", "excuse"), [([0, 1, 2], Excuse.SHARED), ([0, 1], None)])
def test_rejections_of_most_servers_are_only_reported(servers, excuse):
    """The two others might not take the load of five."""
    requests = healthy(servers=5, length_s=ONSET_S + 10.0)
    faults = faults_in(changed(requests, hit(requests, server=servers), status=404))
    assert sorted((fault.server, fault.excuse) for fault in faults) == [(server, excuse) for server in servers]


@pytest.mark.proof
def test_a_fault_does_not_go_on_because_all_servers_slow_down_after_it():
    """With a request every eight seconds, the detector needs minutes to rule the fault out."""
    ends_s = []
    for seed in range(5):
        requests = healthy(seed, servers=11, rate=0.125, length_s=2400, spread=1.0, routes=1)
        requests = changed(requests, hit(requests, from_s=900, until_s=1500), times=5.0)
        requests = changed(requests, requests.at_s > 1500, times=np.exp((requests.at_s - 1500) / 200))
        ends_s.append(max(fault.until_s for fault in faults_in(requests)))
    assert ends_s == pytest.approx([1500] * 5, abs=120)


@pytest.mark.proof
@pytest.mark.parametrize("is_live", [True, False])
@pytest.mark.parametrize("cause", [{"route": 9}, {"client": 999}], ids=["a route", "a client"])
def test_failures_at_all_servers_hide_no_fault(cause, is_live):
    """A fifth of all requests fail everywhere, and then one server fails a tenth of the others."""
    requests = healthy(length_s=ONSET_S + 45)
    requests = changed(requests, np.arange(len(requests)) % 5 == 0, status=500, **cause)
    faults = faults_in(changed(requests, hit(requests, share=0.1), status=500), is_live=is_live)
    assert {(fault.server, fault.route, fault.proven_s > ONSET_S) for fault in faults} == {(0, ALL_ROUTES, True)}


@pytest.mark.proof
@pytest.mark.parametrize("is_live", [True, False])
@pytest.mark.parametrize(("by_one_client", "expected"), [(False, {(0, 3)}), (True, set())])
def test_repeated_stops_are_a_fault_unless_one_client_causes_them(by_one_client, expected, is_live):
    """A server stops for 3 s in every 20. A client's long request would do that to a single worker."""
    requests = healthy(servers=4, rate=5.0, length_s=ONSET_S + 200)
    waits = hit(requests) & (requests.at_s % 20.0 < 3.0)
    if by_one_client:
        rows = np.flatnonzero(waits)
        oldest = rows[np.diff(requests.at_s[rows], prepend=0.0) > 10.0]
        requests = changed(requests, np.isin(np.arange(len(requests)), oldest), client=999)
    faults = faults_in(changed(requests, waits, plus_ms=1000.0 * (3.0 - requests.at_s % 20.0)), is_live=is_live)
    assert {(fault.server, round(fault.stop_s)) for fault in faults if fault.kind.is_slowness} == expected


@pytest.mark.parametrize(("client", "expected"), [(None, True), (0, False), (7, False)], ids=["many", "none", "proxy"])
def test_only_a_log_with_clients_shows_that_many_are_hit(client, expected):
    """The fault is proven either way, but a single client may be behind a proxy's errors."""
    requests = healthy(length_s=ONSET_S + 10)
    requests = changed(requests, hit(requests, share=0.4), status=500)
    model, _ = each_second(requests if client is None else changed(requests, requests.server >= 0, client=client))
    assert [model.latest.hits_many_clients(fault) for fault in model.faults()] == [expected]


@pytest.mark.parametrize(("longer_ms", "expected"), [(0, True), (3000, False)])
def test_a_wait_behind_one_client_does_not_count_for_many(longer_ms, expected):
    """All clients wait, but the long requests of one of them may occupy the workers."""
    requests = healthy(length_s=ONSET_S + 30)
    requests = changed(requests, hit(requests, share=0.15), plus_ms=longer_ms, client=7)
    model, _ = each_second(changed(requests, hit(requests), plus_ms=1500), until_s=ONSET_S + 25)
    assert {model.latest.hits_many_clients(fault) for fault in model.faults()} == {expected}
