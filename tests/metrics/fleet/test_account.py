"""The account of a service has every request, and says what it cannot see."""

import math
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from controller.views.report.event_text import bad_shares
from metrics.figures import Account, BlindSpot
from metrics.fleet.account import Accounts
from metrics.fleet.peers import PeerComparison
from metrics.fleet.service_limits import answers_too_late, has_failed_until_now, is_too_slow
from metrics.kpi import FLEET_CATALOGUE, SLOW_TIME
from metrics.observation import Activity, Count, Counted, CounterTraits, ServiceRequests, Traffic
from testbed.real.fleet_nodes import WINDOWS_S, errors, seen, slow

EVEN = [50, 50, 50, 50]
NONE = [0, 0, 0, 0]
FIRST_IS_OUT = [False, True, True, True]
LONGER = np.array(WINDOWS_S)[:, None] / WINDOWS_S[0]


def balancer(requests, failed, **fields):
    """What a balancer has counted in the shortest window; the longer ones have the same rates."""
    return ServiceRequests(WINDOWS_S, requests * LONGER, failed * LONGER, np.zeros(1), failed * LONGER, **fields)


def unanswered(overdue, began):
    return errors(overdue, began, name="unanswered", is_waiting=True)


def accounts(*signals, users=None, **changes):
    observation = seen(*signals, **changes)
    return Accounts(observation.fleet.with_counts(service_requests=users), observation.topology)


@pytest.mark.parametrize(
    ("signals", "users", "share"),
    [
        pytest.param([errors([20, 0, 0, 0], EVEN)], balancer(200, 20), 0.1, id="errors"),
        pytest.param([errors([20, 0, 0, 0], EVEN)], balancer(180, 0), 0.0, id="retries hide them"),
        pytest.param([errors(NONE, EVEN)], balancer(250, 50), 0.2, id="at no server"),
        pytest.param([errors([20, 0, 0, 0], EVEN, is_rejection=True)], balancer(200, 0), 0.1, id="wrong answers"),
        pytest.param([unanswered([50, 0, 0, 0], EVEN)], balancer(150, 0), 0.25, id="a hang"),
        pytest.param(
            [errors(NONE, EVEN), errors([20, 0, 0, 0], EVEN, is_scraped=True)], balancer(200, 0), 0.1, id="gRPC"
        ),
        pytest.param(
            [errors([20, 0, 0, 0], EVEN), errors([20, 0, 0, 0], EVEN, is_scraped=True)],
            balancer(200, 20),
            0.1,
            id="two sources",
        ),
    ],
)
@pytest.mark.parametrize("serving", [[True] * 4, FIRST_IS_OUT], ids=["in service", "drained"])
def test_the_share_is_what_users_got(signals, users, share, serving):
    """Each failure counts once, whether or not IACE takes its server to be in service."""
    account = accounts(*signals, users=users, serving=serving).of_service(0)
    assert (account.share, account.ongoing_share) == pytest.approx((share, share))
    assert account.sees_users


@pytest.mark.parametrize(
    ("signal", "users", "blind_spot", "share"),
    [
        (errors(NONE, EVEN), None, BlindSpot.SERVERS_ONLY, 0.0),
        (errors(NONE, EVEN), balancer(200, 0, by_servers=np.ones(1, bool)), BlindSpot.SERVERS_ONLY, 0.0),
        (errors(NONE, [0, 50, 50, 50]), None, BlindSpot.SILENT_SERVER, math.nan),
        (errors(NONE, [math.nan, 50, 50, 50]), None, BlindSpot.SILENT_SERVER, math.nan),
        (errors([0, 15, 0, 0], [0, 50, 50, 50]), None, BlindSpot.SILENT_SERVER, 0.1),
        (errors(NONE, EVEN), balancer(200, 0, late=50 * LONGER), BlindSpot.LATE_ANSWERS, math.nan),
        (unanswered([50, 0, 0, 0], EVEN), balancer(150, 0, counts_waiting=False), BlindSpot.LATE_ANSWERS, math.nan),
        (unanswered([10, 10, 0, 0], EVEN), balancer(180, 0), BlindSpot.LATE_ANSWERS, math.nan),
    ],
)
def test_unknown_is_not_zero(signal, users, blind_spot, share):
    """An account that may lack failures names the reason, and no text says that none of the requests failed."""
    account = accounts(signal, users=users).of_service(0)
    assert (account.blind_spot, account.share) == (blind_spot, pytest.approx(share, nan_ok=True))
    assert account.blind_spot is blind_spot
    assert (accounts(signal, users=users).known[1][0] == 0.0) == math.isnan(share)
    (text,) = bad_shares({"error_ratio": None if math.isnan(share) else share}, None, blind_spot)
    assert "of requests failed" not in text


@pytest.mark.parametrize(("out_for_s", "expected"), [(3, None), (7, (5, 40, 30)), (70, (15, 120, 90))])
def test_remaining_requests_began_after_the_drain(out_for_s, expected):
    """Only a window that lies after the drain counts."""
    signals = errors([30, 0, 0, 0], [40, 50, 50, 50]), unanswered(NONE, [40, 50, 50, 50])
    all_accounts = accounts(*signals, users=balancer(190, 30), serving=FIRST_IS_OUT, evidence_s=[out_for_s, 99, 99, 99])
    remaining = all_accounts.remaining(0)
    assert (remaining and (remaining.window_s, remaining.requests, remaining.bad)) == expected
    assert all_accounts.remaining(1) is None


@pytest.mark.parametrize("began", [8, 12, 16])
def test_a_drained_server_that_fails_everything_has_no_good_requests(began):
    """Twelve requests have ended. Those that began are counted in a slightly earlier window."""
    signals = errors([12, 0, 0, 0], [12, 50, 50, 50]), unanswered(NONE, [began, 50, 50, 50])
    assert accounts(*signals, users=balancer(162, 12), serving=FIRST_IS_OUT).remaining(0).share == 1.0


def test_requests_that_time_out_after_the_drain_are_not_new():
    """They count as failures of the service, but new requests do not meet them."""
    signals = errors([50, 0, 0, 0], EVEN), unanswered(NONE, [0, 50, 50, 50])
    all_accounts = accounts(*signals, users=balancer(200, 50), serving=FIRST_IS_OUT)
    account = all_accounts.of_service(0)
    assert (all_accounts.remaining(0), account.share, account.ongoing_share) == (None, 0.25, 0.0)
    by_log = accounts(errors(NONE, EVEN), users=replace(balancer(250, 50), past=50 * LONGER)).of_service(0)
    assert (by_log.share, by_log.ongoing_share) == (0.2, 0.0)


@pytest.mark.parametrize(
    ("bad", "requests", "out_for_s", "is_reached"),
    [(0, 2, 70, False), (0, math.nan, 70, False), (0, 40, 6, True), (40, 40, 20, False), (40, 40, 70, True)],
)
def test_remaining_requests_in_a_servers_own_metrics(bad, requests, out_for_s, is_reached):
    """A few may be health checks, and early errors may be those of old requests."""
    signal = errors([bad, 0, 0, 0], [requests, 50, 50, 50])
    remaining = accounts(signal, serving=FIRST_IS_OUT, evidence_s=[out_for_s, 99, 99, 99]).remaining(0)
    assert (remaining is not None) == is_reached


@pytest.mark.parametrize(("failed", "leaves_failures"), [([50, 0, 0, 0], False), ([0, 0, 0, 50], True)])
def test_the_reports_of_a_departed_server_count_until_they_leave_the_window(failed, leaves_failures):
    """The last of four servers leaves after the first second. Its failures are none that new requests meet."""
    comparison = PeerComparison()
    comparison.update(seen(errors(failed, EVEN)))
    later = [comparison.update(seen(errors(failed[:3], EVEN[:3]), tick=tick)).account(0) for tick in (2, 11, 16)]
    assert [account.requests for account in later] == pytest.approx([450 + 140, 450 + 50, 450])
    assert [account.past for account in later] == pytest.approx([140, 50, 0] if leaves_failures else [0, 0, 0])
    assert later[0].share == pytest.approx(0.25, abs=0.02)


def test_a_server_that_reappears_counts_once():
    """Its own counts cover the whole window again."""
    comparison = PeerComparison()
    for tick, servers in enumerate((4, 3, 4), start=1):
        findings = comparison.update(seen(errors(NONE[:servers], EVEN[:servers]), tick=tick))
    assert findings.account(0).requests == 600


@pytest.mark.parametrize(
    ("failed", "expected"), [([50, 150, 600], True), ([50, 100, 100], False), ([0, 0, 400], False)]
)
def test_lasting_failures_count_until_a_window_shows_their_end(failed, expected):
    """A server has just gone out of service, with these failures in the three windows."""
    signal = errors(NONE, EVEN)
    signal.bad[:, 0] = failed
    findings = PeerComparison().update(seen(signal, serving=FIRST_IS_OUT, evidence_s=[0, 99, 99, 99]))
    assert has_failed_until_now(findings, 0, FLEET_CATALOGUE) is expected


@pytest.mark.parametrize(("at_peer", "expected"), [(30, True), (5, False)])
def test_failures_that_continue_after_a_drain_have_lasted(at_peer, expected):
    """All of them are in the latest window, which has 600 requests, as when the requests of a hang time out."""
    signal = errors(NONE, EVEN)
    signal.bad[:, 0] = 50
    signal.bad[:, 1] = at_peer
    findings = PeerComparison().update(seen(signal, serving=FIRST_IS_OUT, evidence_s=[0, 99, 99, 99]))
    assert has_failed_until_now(findings, 0, FLEET_CATALOGUE) is expected


@pytest.mark.parametrize(
    ("good_rate", "out_for_s", "blind_spot", "may_have_lost_users"),
    [(0, 20, BlindSpot.LATE_ANSWERS, True), (5, 20, None, False), (0, 40, None, True), (0, 50, None, False)],
)
def test_users_may_still_wait_at_a_drained_server(good_rate, out_for_s, blind_spot, may_have_lost_users):
    """No window shows its 30 open requests as overdue. They count until it answers, or their users have long left."""
    rates = np.array([good_rate, 10.0, 10.0, 10.0])
    waiting = np.array([30.0, 1.0, 1.0, 1.0])
    observation = seen(errors(NONE, EVEN), serving=FIRST_IS_OUT, evidence_s=[out_for_s, 99, 99, 99])
    fleet = observation.fleet.with_counts(
        service_requests=balancer(200, 0, late=0 * LONGER),
        traffic=Traffic(5.0, rates, rates, np.zeros(4), waiting, waiting),
    )
    account = Accounts(fleet, observation.topology).of_service(0)
    assert (account.blind_spot, account.may_have_lost_users) == (blind_spot, may_have_lost_users)


@pytest.mark.parametrize(
    ("ended", "failed", "blind_spot"), [(3.0, 3.0, BlindSpot.LATE_ANSWERS), (5.0, 3.0, None), (0.0, 0.0, None)]
)
def test_users_may_leave_a_server_in_service_whose_requests_all_time_out(ended, failed, blind_spot):
    """Its backlog of 150 requests is older than any window. If no request ends, they may be WebSockets."""
    rates = np.array([ended, 10.0, 10.0, 10.0])
    waiting = np.array([150.0, 1.0, 1.0, 1.0])
    observation = seen(errors(NONE, EVEN))
    fleet = observation.fleet.with_counts(
        service_requests=balancer(200, 0, late=0 * LONGER),
        traffic=Traffic(5.0, rates, rates, np.array([failed, 0.0, 0.0, 0.0]), waiting, waiting),
    )
    assert Accounts(fleet, observation.topology).of_service(0).blind_spot is blind_spot


@pytest.mark.parametrize(
    ("late", "too_late", "failed", "expected"),
    [
        pytest.param([10, 30, 120], [10, 30, 120], [0, 0, 0], True, id="5 % come after their users have left"),
        pytest.param([10, 30, 120], [0, 0, 0], [0, 0, 0], False, id="they may be ordinary long requests"),
        pytest.param([30, 90, 360], [0, 0, 0], [0, 0, 0], True, id="too many for that"),
        pytest.param([0, 15, 120], [0, 8, 120], [10, 20, 20], True, id="they turn into timeouts"),
        pytest.param([10, 30, 30], [10, 30, 30], [0, 0, 0], False, id="it has not lasted"),
        pytest.param([0, 0, 120], [0, 0, 120], [0, 0, 0], False, id="it has ended"),
    ],
)
def test_answers_that_are_too_late_count_towards_the_limit_for_failures(late, too_late, failed, expected):
    """The windows have 200, 600 and 2,400 requests."""
    late, too_late, failed = np.array([late, too_late, failed], float)[:, :, None]
    users = replace(balancer(200, 0), failed=failed + too_late, late=late, too_late=too_late)
    observation = seen(errors(NONE, EVEN))
    fleet = observation.fleet.with_counts(service_requests=users)
    findings = PeerComparison().update(replace(observation, fleet=fleet))
    assert answers_too_late(findings, 0, FLEET_CATALOGUE) is expected


@pytest.mark.parametrize(
    ("readings", "counts_open_requests", "expected"),
    [
        pytest.param([(0, 9, 3), (1, 4, 1), (2, 5, 2)], True, (2, 9, 3), id="users stay"),
        pytest.param([(0, 9, 3), (1, 0, 4), (2, 0, 2)], True, None, id="old requests end"),
        pytest.param([(1, 0, 4), (2, 2, 1)], True, (2, 2, 1), id="their failures are not those of new ones"),
        pytest.param([(1, 4, 1), (1, 4, 1)], True, (1, 4, 1), id="a reading counts once"),
        pytest.param([(1, 4, 1), (3, 5, 2)], True, (1, 5, 2), id="a reading is missing"),
        pytest.param([(1, 4, 1), (2, 5, 2)], False, None, id="the source sees only the end of a request"),
        pytest.param([(7, 4, 1), (8, 5, 2)], True, None, id="a window lies after the drain"),
    ],
)
def test_the_first_requests_after_a_drain_are_added_up(readings, counts_open_requests, expected):
    """Each reading has the time since the drain, the requests that began at the server, and its failures."""
    latest = None
    for out_s, began, failed in readings:
        observation = seen(errors(NONE, EVEN), serving=FIRST_IS_OUT, evidence_s=[out_s, 99, 99, 99])
        counted = {"s0": {Count.STARTED: began, Count.ERRORS: failed}}
        fleet = observation.fleet.with_counts(
            activity=Activity.of(out_s, 1.0, observation.topology.nodes, counted),
            traits=CounterTraits(counts_open_requests=counts_open_requests),
        )
        latest = Accounts(fleet, observation.topology, out_s, latest)
    first = latest.first_remaining(0)
    assert (first and (first.window_s, first.requests, first.bad)) == expected


@pytest.mark.parametrize(("late", "expected"), [(0, False), (10, False), (150, True)])
def test_many_late_answers_are_a_problem_without_any_error(late, expected):
    """So many of 200 answers come after their users may have left."""
    account = accounts(errors(NONE, EVEN), users=balancer(200, 0, late=late * LONGER)).of_service(0)
    assert account.has_many_late is expected


def test_a_late_answer_is_no_known_failure():
    """Patient users have got it, so the share of failures is unknown."""
    users = balancer(200, 80, too_late=80 * LONGER, late=80 * LONGER)
    account = accounts(errors(NONE, EVEN), users=users).of_service(0)
    assert (account.bad, account.blind_spot, account.has_many_late) == (0, BlindSpot.LATE_ANSWERS, True)


@pytest.mark.parametrize(
    ("tries", "users", "share"),
    [
        pytest.param(50, balancer(200, 0), 0.25, id="it keeps its users"),
        pytest.param(10, balancer(160, 0), 10 / 160, id="it keeps a few"),
        pytest.param(0, balancer(150, 0, delayed=60 * LONGER), 0.4, id="requests wait in the balancer"),
        pytest.param(50, balancer(200, 0, delayed=50 * LONGER), 0.25, id="those of the slow seconds wait there too"),
        pytest.param(50, balancer(400, 0, cached=200 * LONGER), 0.125, id="a cache answers half"),
    ],
)
def test_slow_requests_count_wherever_they_have_waited(tries, users, share):
    """Every second of a drained server is slow."""
    seconds = slow([5, 0, 0, 0], [5] * 4, counted=Counted.TIME)
    account = accounts(errors(NONE, [tries, 50, 50, 50]), seconds, users=users, serving=FIRST_IS_OUT).of_service(0)
    assert account.slow_share == pytest.approx(share)


@pytest.mark.parametrize(
    ("recent", "overall", "expected"), [(90, 600, True), (45, 600, True), (15, 600, False), (90, 90, False)]
)
def test_slowness_must_last_and_ends_well_below_its_limit(recent, overall, expected):
    """So many of 600 recent requests were slow at a drained server, and so many of 2,400 in the longest window."""
    signal = slow([NONE, [recent, 0, 0, 0], [overall, 0, 0, 0]], LONGER * EVEN)
    findings = PeerComparison().update(seen(errors(NONE, EVEN), signal, serving=FIRST_IS_OUT))
    assert is_too_slow(findings, 0, FLEET_CATALOGUE) is expected


@pytest.mark.parametrize(("slow_requests", "expected"), [(174, True), (120, False)])
def test_few_slow_seconds_do_not_hide_many_slow_requests(slow_requests, expected):
    """The seconds have the higher share, 30 %, but only the 29 % of the requests are clearly above the limit."""
    seconds = np.array([[5] * 3, [15] * 3, [40] * 3])
    by_time = slow(seconds * 0.3, seconds, counted=Counted.TIME)
    by_log = slow([[10] * 3, [30] * 3, [slow_requests] * 3], [[50] * 3, [150] * 3, [600] * 3], name="slow requests")
    findings = PeerComparison().update(seen(errors([0] * 3, [50] * 3), by_time, by_log))
    assert is_too_slow(findings, 0, {SLOW_TIME.name: SLOW_TIME}) is expected


@pytest.mark.parametrize(("in_a_minute", "share"), [(240, 0.25), (960, 240 / 420)], ids=["a backlog", "a large server"])
def test_the_backlog_of_a_server_that_has_hung_counts_like_a_peers_requests(in_a_minute, share):
    """It gives 240 slow answers in 15 s, while each peer gives 60 quick ones."""
    totals = np.array([[80, 20, 20, 20], [240, 60, 60, 60], [in_a_minute, 240, 240, 240]])
    account = accounts(errors(NONE, EVEN), slow(totals * [1, 0, 0, 0], totals)).of_service(0)
    assert account.slow_share == pytest.approx(share)


def test_a_service_is_not_healthy_while_one_of_three_servers_is_always_slow():
    """A minute has too few seconds to prove that the limit is exceeded, but makes that likely."""
    seconds = np.array([[5] * 3, [15] * 3, [60] * 3])
    signal = slow(seconds * [1, 0, 0], seconds, counted=Counted.TIME)
    findings = PeerComparison().update(seen(errors([0] * 3, [50] * 3), signal))
    assert is_too_slow(findings, 0, {SLOW_TIME.name: SLOW_TIME})


@pytest.mark.parametrize(
    ("counted_s", "sees_users", "share"), [(2.0, False, math.nan), (8.0, False, 0.1), (40.0, True, 0.1)]
)
def test_requests_from_before_the_start_may_have_lost_their_users(counted_s, sees_users, share):
    """A server that gives no answers has had 40 open requests since before the first reading."""
    observation = seen(errors(NONE, [0, 50, 50, 50]), evidence_s=[counted_s] * 4)
    rates = np.array([0.0, 10.0, 10.0, 10.0])
    fleet = observation.fleet.with_counts(
        service_requests=balancer(150, 15, late=0 * LONGER),
        traffic=Traffic(5.0, rates, rates, *np.zeros((3, 4))),
        activity=Activity.of(0.0, 1.0, observation.topology.nodes, {"s0": {Count.WAITING: 40}}),
    )
    account = Accounts(fleet, observation.topology).of_service(0)
    assert (account.sees_users, account.share) == (sees_users, pytest.approx(share, nan_ok=True))


@pytest.mark.parametrize(("bad", "waiting", "is_known"), [(0, 2, True), (3, 2, False), (0, 90, False), (10, 2, True)])
def test_the_first_seconds_give_a_share_only_if_it_is_clear(bad, waiting, is_known):
    """A few failures may be old timeouts, and the users behind a backlog may have left."""
    account = Account(window_s=15.0, good=20.0, bad=bad, waiting=waiting, has_just_begun=True)
    assert np.isfinite(account.share) == is_known


def test_the_stated_share_includes_the_requests_that_reloads_hide():
    """Most of them may have been answered."""
    users = balancer(40, 20, unseen=160 * LONGER)
    bad, requests = accounts(errors([5] * 4, [10] * 4), users=users).known
    assert (bad / requests).item() == pytest.approx(0.1)


@pytest.mark.parametrize(("late", "is_in_doubt"), [([1, 4, 30], True), ([1, 4, 4], False), ([0, 0, 30], False)])
def test_a_few_late_answers_are_a_blind_spot_while_they_keep_coming(late, is_in_doubt):
    """One slow server of a small service gives no more than these."""
    users = balancer(20, 0, late=np.array(late, float)[:, None])
    findings = SimpleNamespace(account=accounts(errors(NONE, [5] * 4), users=users).of_service)
    assert (findings.account(0).blind_spot is BlindSpot.LATE_ANSWERS) == is_in_doubt
    assert answers_too_late(findings, 0, FLEET_CATALOGUE) == is_in_doubt


@pytest.mark.parametrize(("requests", "uncertain", "expected"), [(15, 2, True), (15, 0, False), (200, 2, False)])
def test_a_few_late_requests_leave_a_small_service_in_doubt(requests, uncertain, expected):
    """They are no blind spot, so no verdict waits for them."""
    users = balancer(requests, 0, late=0 * LONGER, uncertain=np.array([uncertain], float))
    account = accounts(errors(NONE, EVEN), users=users).of_service(0)
    assert (account.may_have_lost_users, account.blind_spot, account.share) == (expected, None, 0.0)


def test_a_doubt_lasts_while_the_window_has_the_late_requests():
    """Their users may have left, and the balancer then counts them as good answers."""
    observation = seen(errors(NONE, EVEN))
    latest = None
    doubted_at = []
    for second in range(30):
        users = balancer(15, 0, late=0 * LONGER, uncertain=np.array([2.0 if second == 5 else 0.0]))
        latest = Accounts(observation.fleet.with_counts(service_requests=users), observation.topology, second, latest)
        doubted_at += [second] * latest.of_service(0).may_have_lost_users
    assert doubted_at == list(range(5, 5 + round(WINDOWS_S[1]) + 1))


@pytest.mark.parametrize(("failed", "hidden", "least_share"), [(10, 150, 0.1), (10, 15, math.nan), (0, 150, math.nan)])
def test_frequent_reloads_leave_a_lower_bound(failed, hidden, least_share):
    """The balancer has counted 150 requests of the window, and the hidden ones may all have been good."""
    users = balancer(50, failed, hidden=np.array([hidden], float))
    account = accounts(errors([failed, 0, 0, 0], EVEN), users=users).of_service(0)
    assert account.least_share == pytest.approx(least_share, nan_ok=True)


@pytest.mark.parametrize(
    ("took_ms", "late", "expected"), [(2500, 0 * LONGER, True), (900, 0 * LONGER, False), (2500, None, False)]
)
def test_users_may_leave_a_service_that_always_takes_long(took_ms, late, expected):
    """That matters only if the source does not see them leave, and it holds up no decision."""
    observation = seen(errors(NONE, EVEN))
    durations = np.array([[[50.0] * 4, [50.0 * took_ms] * 4]] * 3)
    traffic = Traffic(5.0, *np.zeros((4, 4)), durations=durations)
    fleet = observation.fleet.with_counts(service_requests=balancer(200, 0, late=late), traffic=traffic)
    account = Accounts(fleet, observation.topology).of_service(0)
    assert (account.has_long_waits, account.sees_users) == (expected, True)
