"""What IACE says is true by the clients' own records, and what it does leaves them no worse off."""

import tomllib
from dataclasses import replace
from pathlib import Path

import pytest
from night import at_night

from state.machine.event import Event, EventKind
from testbed.audit import real, simulated
from testbed.audit.checks import Rule, violations
from testbed.audit.record import Claim, Record, Result, Results
from testbed.audit.situations import Affinity, Change, Kind, Setup, Situation, draw
from testbed.audit.slowness import untrue_claims_of_speed
from testbed.simulated.queueing_servers import Service

HARD_SITUATIONS = tomllib.loads(Path(__file__).with_name("hard_situations.toml").read_text(encoding="utf-8"))
KNOWN_HARM = {
    "the queue of a peer with more users is not taken for a slow client": (
        "IACE lowers a weight under a hash for 9 s before it undoes that, and users pay 9 % more"
    ),
}
END_S = 200.0
IDLE = Service(1, 5, 4, 0.05, 7.0, "steady", faulty=0, length_s=END_S)
STICKY = replace(IDLE, is_sticky=True)
BUSY = Service(1, 6, 4, 0.85, 13.6, "steady", has_weights=False, faulty=0, length_s=END_S)
BROKEN = Change(Kind.FAULT, ("web1",), 100.0, END_S, "only errors")
CLIENT = Change(Kind.CLIENT, ("web2",), 120.0, END_S)
COOKIES = Situation(Setup.HAPROXY, STICKY, (BROKEN,), Affinity.COOKIE, 0.5)


def written_out(setup, service, changes, affinity=Affinity.NONE, **fields):
    """A situation of hard_situations.toml."""
    usual = {"faulty": 0, "length_s": 340.0, "has_weights": setup != Setup.PODS, "is_sticky": affinity != Affinity.NONE}
    changes = tuple(Change(Kind(kind), tuple(servers), *details) for kind, servers, *details in changes)
    return Situation(Setup(setup), Service(**usual, **service), changes, Affinity(affinity), **fields)


def audited(situations):
    """The records of these situations, of which none has a violation."""
    return without_violations(simulated.run(situations))


def without_violations(records):
    assert all(record.claims for record in records)
    assert {str(record.situation): problems for record in records if (problems := violations(record))} == {}
    return records


def data_of(record, kind, server):
    return [event.data for event in record.events if event.kind is kind and event.data["node"] == server]


@pytest.mark.proof
def test_sessions_leave_a_broken_server_and_a_client_keeps_none_out():
    """Cookies still reach a drained server. If a client's failures stay there or follow it, the server returns."""
    one_client = Situation(Setup.HAPROXY, STICKY, (BROKEN, CLIENT), Affinity.FIXED_COOKIE, 0.0)
    partial = replace(COOKIES, changes=(BROKEN._replace(fault="30 % errors"),))
    larger = replace(one_client, service=replace(STICKY, servers=7))
    broken, partly_broken, *with_client = audited([COOKIES, partial, one_client, larger])
    assert data_of(broken, EventKind.MAINTENANCE_INTENDED, "web1")
    assert data_of(broken, EventKind.ISOLATION_JUDGED, "web1")[0]["helped"]
    assert broken.results.ended(120.0, 160.0)[0] == 0
    assert data_of(partly_broken, EventKind.MAINTENANCE_INTENDED, "web1")  # it keeps failing probes
    assert any("still gets requests" in (claim.problem or "") for claim in partly_broken.claims)
    for record in with_client:
        assert not any(data["helped"] for data in data_of(record, EventKind.ISOLATION_JUDGED, "web2"))
        assert record.withheld_s["web2"] < 45.0


@pytest.mark.proof
def test_a_faulty_server_that_keeps_most_users_is_drained_in_the_end():
    """With its full weight it lacks good answers, which no client explains. So its users move too."""
    fault = BROKEN._replace(fault="30 % errors", until_s=300.0)
    service = replace(STICKY, length_s=300.0)
    (record,) = audited([replace(COOKIES, service=service, changes=(fault,), sticky_share=0.7)])
    assert record.results.ended(270.0, 300.0)[0] == 0


@pytest.mark.proof
def test_a_label_that_is_put_back_shows_in_the_status():
    """The server counts as drained, and fails a fifth of all requests."""
    (record,) = audited([Situation(Setup.NGINX, IDLE, (BROKEN, Change(Kind.LABEL, ("web1",), 125.0, END_S)))])
    claim = next(claim for claim in record.claims if claim.at_s == 150.0)
    assert claim.error_ratio == pytest.approx(0.2, abs=0.02)
    assert ("still gets requests" in claim.problem, claim.has_nothing_to_do) == (True, False)


@pytest.mark.proof
def test_the_servers_own_counters_prove_neither_health_nor_capacity():
    """A busy server that does most of its work stays, and one that resets its connections makes the share unknown."""
    busy, resets = audited(
        [
            Situation(Setup.COUNTERS, BUSY, (BROKEN._replace(fault="30 % errors"),)),
            Situation(Setup.COUNTERS, IDLE, (BROKEN._replace(fault="resets connections"),)),
        ]
    )
    assert [data["guard"] for data in data_of(busy, EventKind.ISOLATION_BLOCKED, "web1")] == ["capacity_unknown"]
    assert {claim.error_ratio for claim in resets.claims if claim.at_s > 130.0} == {None}
    assert not any(claim.is_healthy for claim in resets.claims)


@pytest.mark.proof
def test_a_scraped_response_time_covers_its_window_after_a_drain():
    """IACE then also reads the newest scrape, in which the slow pod has hardly any requests."""
    service = Service(3800176, 3, 2, 0.05, 8.0, "steady", has_weights=False, faulty=0, length_s=340.0)
    late = Change(Kind.FAULT, ("web2",), 111.0, 340.0, "0.5 s late")
    (record,) = audited([Situation(Setup.PODS, service, (late,))])
    assert untrue_claims_of_speed(record) == []


@pytest.mark.proof
def test_buckets_show_that_peers_are_idle():
    """The histograms lack their `_sum`. With unknown load, one of five pods would have to stay."""
    fault = BROKEN._replace(fault="30 % errors")
    (record,) = audited([Situation(Setup.PODS, replace(IDLE, has_weights=False), (fault,), has_sums=False)])
    assert record.results.ended(140.0, 170.0)[0] == 0
    assert all(claim.response_ms is None for claim in record.claims)


@pytest.mark.proof
@pytest.mark.parametrize(
    ("setup", "count"),
    [(Setup.HAPROXY, 6), (Setup.NGINX, 4), (Setup.PODS, 4), *(at_night(setup, 50) for setup in Setup)],
)
def test_random_situations(setup, count):
    """No claim is untrue, and no action does harm."""
    audited([replace(draw(seed, setup), restarts_iace=True) for seed in range(count)])


@pytest.mark.proof
@pytest.mark.parametrize("title", HARD_SITUATIONS)
def test_hard_situations(title, request):
    """Each of them needs a rule that few random situations try."""
    if title in KNOWN_HARM:
        request.applymarker(pytest.mark.xfail(reason=KNOWN_HARM[title], raises=AssertionError))
    audited([written_out(**fields) for fields in HARD_SITUATIONS[title]])


def slow_client_across_a_restart():
    """The record of three servers, of which one is in maintenance and one has a slow client."""
    service = {"seed": 800103, "servers": 3, "workers": 4, "load": 0.1, "rate": 8.0, "work": "steady"}
    service |= {"patience_s": 20.0, "retry_share": 0.8}
    changes = [
        (Kind.FAULT, ["web1"], 152.0, 202.0, "most workers stuck"),
        (Kind.MAINTENANCE, ["web3"], 116.0, 266.0),
        (Kind.SLOW_CLIENT, ["web2"], 153.0, 340.0),
    ]
    fields = {"sticky_share": 1.0, "restarts_iace": True, "down_s": 20.0}
    (record,) = audited([written_out(Setup.NGINX, service, changes, Affinity.HASH, **fields)])
    return record


@pytest.mark.proof
@pytest.mark.parametrize("has_stored_counts", [False, True])
def test_a_server_that_returns_while_still_slow_stays_in_the_status(has_stored_counts, monkeypatch):
    """Its only peer is too busy, so it gets its weight back. Its fault is confirmed again two seconds later."""
    monkeypatch.setattr("testbed.simulated.logging_servers.EARLIER_BYTES", 0)  # the log is rotated during the restart
    if not has_stored_counts:
        monkeypatch.setattr("metrics.store.activity_store.ActivityStore.write", lambda *_: None)
    record = slow_client_across_a_restart()
    assert untrue_claims_of_speed(record) == []
    assert all("web2" in claim.problem for claim in record.claims if 205.0 <= claim.at_s <= 265.0)


@pytest.mark.proof
def test_a_service_with_a_slow_client_is_not_called_healthy():
    """IACE reads the end of the log again after its restart, and leaves the client's server in service."""
    record = slow_client_across_a_restart()
    assert untrue_claims_of_speed(record) == []
    assert all(event.at_s > 300.0 for event in record.events if event.kind is EventKind.ISOLATION_INTENDED)


@pytest.mark.proof
def test_the_status_shows_the_users_who_stay_right_after_a_drain():
    """No window lies after the drain yet. Without cookies, no request reaches the server."""
    short = replace(STICKY, length_s=130.0)
    with_cookies = replace(COOKIES, service=short, changes=(BROKEN._replace(fault="30 % errors"),))
    without = Situation(Setup.HAPROXY, replace(short, is_sticky=False), with_cookies.changes)
    for record, is_reached in zip(audited([with_cookies, without]), (True, False), strict=True):
        drained_s = next(claim.at_s for claim in record.claims if "is drained" in (claim.problem or ""))
        problems = [claim.problem for claim in record.claims if claim.at_s >= drained_s + 2.0]
        assert {"still gets requests" in problem for problem in problems} == {is_reached}


@pytest.mark.proof
def test_a_short_hang_in_a_nearly_full_service():
    """The peers cannot take the requests of the hanging server, and a log shows their queues late."""
    service = {"seed": 66147, "servers": 5, "workers": 4, "load": 0.85, "rate": 4.8, "work": "steady"}
    changes = [(Kind.FAULT, ["web2"], 146.0, 196.0, "hangs"), (Kind.WEIGHT, ["web3"], 155.0, 340.0)]
    audited([written_out(Setup.NGINX, service, changes, Affinity.HASH, sticky_share=1.0)])


@pytest.mark.proof
@pytest.mark.night
@pytest.mark.parametrize("setup", real.SETUPS)
def test_situations_at_a_real_balancer(setup, tmp_path_factory):
    """No claim in the API of `iace govern` is untrue, and no action does harm."""
    folder = tmp_path_factory.mktemp("audit")  # the test's name would make the path of HAProxy's socket too long
    without_violations(real.run(real.situations(setup, 0, 4), folder))


def losing(one_in):
    """Twenty requests a second, of which one in so many fails."""
    return Results(Result(number / 20, number / 20 + 0.01, number % one_in == 0) for number in range(4000))


TRUE = Claim(150.0, 0.1, 15.0, admits_blind_spot=False, is_healthy=False, has_nothing_to_do=False, problem=None)
HELPED = [
    Event(EventKind.ISOLATION_INTENDED, 110.0, {"node": "web1"}),
    Event(EventKind.ISOLATION_JUDGED, 130.0, {"node": "web1", "helped": True}),
]


@pytest.mark.parametrize(
    ("field", "value", "rules"),
    [
        ("claims", [TRUE], []),
        ("claims", [TRUE._replace(error_ratio=None)], []),
        ("claims", [TRUE._replace(error_ratio=0.0, admits_blind_spot=True)], []),
        ("claims", [TRUE._replace(error_ratio=0.0)], [Rule.SHARE]),
        ("claims", [TRUE._replace(error_ratio=0.2, admits_blind_spot=True)], [Rule.SHARE]),
        ("claims", [TRUE._replace(is_healthy=True)], [Rule.HEALTHY]),
        ("claims", [TRUE._replace(has_nothing_to_do=True)], [Rule.NOTHING_TO_DO]),
        ("events", HELPED, [Rule.HELPED]),
        ("resolved_s", [150.0], [Rule.RESOLVED]),
        ("unaided", losing(11), [Rule.NO_HARM]),
        ("withheld_s", {"web1": 130.0, "web2": 110.0}, []),
        ("withheld_s", {"web2": 130.0}, [Rule.HEALTHY_RETURNS]),
        ("undone", ["a weight"], [Rule.RESPECT]),
    ],
)
def test_the_audit_finds_each_kind_of_violation(field, value, rules):
    """Clients lose a tenth of their requests, with IACE and without it."""
    record = Record(COOKIES, [TRUE])
    record.results = record.unaided = losing(10)
    setattr(record, field, value)
    assert [violation.rule for violation in violations(record)] == rules


def failing_at(*times_s):
    """Twenty requests a second, of which those at these times fail."""
    return Results(Result(number / 20, number / 20 + 1 / 64, number / 20 in times_s) for number in range(4000))


@pytest.mark.parametrize(
    ("with_iace", "unaided", "is_true"),
    [
        pytest.param([105], [105, 112, 135], True, id="it has prevented a failure before the compared time"),
        pytest.param([105], [105, 135], False, id="it has prevented none yet"),
        pytest.param([105, 112], [105, 112, 135], False, id="that failure has happened"),
        pytest.param([105, 120], [105, 111, 112, 135], False, id="it has caused a later one"),
    ],
)
def test_an_action_against_rare_failures_must_have_prevented_one(with_iace, unaided, is_true):
    """By chance, no request fails without IACE in the 15 s before the verdict."""
    record = Record(COOKIES, events=HELPED)
    record.results = failing_at(*with_iace)
    record.unaided = failing_at(*unaided)
    assert (Rule.HELPED not in [violation.rule for violation in violations(record)]) is is_true


SLOW = TRUE._replace(at_s=180.0, error_ratio=0.0, slow_ratio=0.25)


@pytest.mark.parametrize(
    ("claim", "resolved_s", "rules"),
    [
        (SLOW, [], []),
        (SLOW._replace(slow_ratio=0.15), [], []),
        (SLOW._replace(slow_ratio=0.15, slow_above_s=0.25), [], [Rule.SLOW_SHARE]),
        (SLOW._replace(slow_ratio=0.0, slow_above_s=1.0), [], []),
        (SLOW._replace(slow_ratio=0.0), [], [Rule.SLOW_SHARE]),
        (SLOW._replace(slow_ratio=0.9), [], [Rule.SLOW_SHARE]),
        (SLOW._replace(is_healthy=True), [], [Rule.HEALTHY_BUT_SLOW]),
        (SLOW._replace(is_healthy=True, at_s=120.0), [], []),
        (SLOW._replace(has_nothing_to_do=True), [], [Rule.NOTHING_TO_DO_BUT_SLOW]),
        (SLOW._replace(has_nothing_to_do=True, slow_ratio=None, admits_blind_spot=True), [], []),
        (SLOW, [180.0], [Rule.RESOLVED_BUT_SLOW]),
        (SLOW._replace(slow_ratio=0.9, is_share_of_time=True), [], []),
        (SLOW._replace(is_share_of_time=True, is_healthy=True), [], [Rule.HEALTHY_BUT_SLOW]),
        (SLOW._replace(slow_by_log=0.25), [], []),
        (SLOW._replace(slow_by_log=0.9), [], [Rule.SLOW_SHARE]),
        (SLOW._replace(response_ms=137.0, response_window_s=15.0, usual_ms=16.0), [], []),
        (SLOW._replace(response_ms=16.0, response_window_s=15.0), [], [Rule.SERVICE_TIME]),
        (SLOW._replace(response_ms=500.0, response_window_s=15.0), [], [Rule.SERVICE_TIME]),
        (SLOW._replace(usual_ms=5.0), [], [Rule.USUAL_TIME]),
        (SLOW._replace(usual_ms=137.0), [], [Rule.USUAL_TIME]),
    ],
)
def test_the_audit_finds_untrue_claims_about_slowness(claim, resolved_s, rules):
    """From 100 s on, every fourth request takes half a second instead of 16 ms."""
    took_s = (0.5 if number >= 1600 and number % 4 == 0 else 1 / 64 for number in range(3200))
    record = Record(COOKIES, [claim], resolved_s=resolved_s)
    record.results = Results(Result(n / 16, n / 16 + own_s, has_failed=False) for n, own_s in enumerate(took_s))
    assert [violation.rule for violation in untrue_claims_of_speed(record)] == rules
