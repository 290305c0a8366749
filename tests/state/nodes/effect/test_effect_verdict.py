"""The verdict on an isolation follows from its baseline and the present figures alone."""

from dataclasses import replace

import pytest

from controller.views.report.event_text import benefit
from metrics.figures import Account, BlindSpot
from state.journal.baseline_records import Baseline, Load, Rates, Share, Symptom, Users
from state.nodes.effect.measured import Measured, NewBadPeer
from state.nodes.effect.verdict import Effect, judge

HARMED, CLIENT, NO_GAIN, HELPED, UNKNOWN = Effect
NONE_BAD = Share(0.0, 900.0)
AS_BAD = Share(0.05, 900.0)
REPORTED = {"blind_spot": BlindSpot.SERVERS_ONLY}

# One of six servers with 10 requests a second each fails 30 % of them.
FAULT = Symptom(
    signal="errors",
    is_slowness=False,
    share=0.05,
    share_without=0.0,
    bad_rate=3.0,
    good_rate=7.0,
    client_rate=3.0,
    has_own_fault=False,
    at_healthy=Share(0.0, 750.0),
    peers={},
    typical_peer=Rates(0.0, 10.0, 0.0, 10.0),
    users=Users(15.0, AS_BAD, useful_rate=57.0, server_rate=10.0, wait_s=0.1),
)


def users_had(good, bad, **changes):
    users = replace(FAULT.users, unserved=Share(bad / (good + bad), good + bad), useful_rate=good / 15.0)
    return replace(FAULT, users=users, **changes)


SLOW = users_had(900, 0, signal="slow", is_slowness=True)
RARE = users_had(895, 5, bad_rate=0.7, good_rate=9.3)
WITH_CLIENT = replace(FAULT, good_rate=10.0)
USELESS = replace(FAULT, bad_rate=8.0, good_rate=2.0)


def account(good, bad=0, **fields):
    return Account(window_s=15.0, good=good, bad=bad, **fields)


def verdict(before, sessions_moved_s=None, **changes):
    """The verdict a window after a drain that has ended all bad requests, but for these changes."""
    baseline = Baseline(0.0, Load(10.0, 0.3, 10.0), 10.0, Load(10.0, 0.0, 1.0), 5, before, sessions_moved_s)
    ended = {"total": NONE_BAD, "at_healthy": NONE_BAD, "account": account(900), "at_server": account(0)}
    return judge(baseline, replace(Measured(windows=1.0, is_settled=True, together=[before], **ended), **changes))


def effect(before, **changes):
    result = verdict(before, **changes)
    return result and result.effect


def effect_while_failing(before, **changes):
    """The effect if the service has as many failures as before, and its clients keep their servers."""
    return effect(before, **{"total": AS_BAD, "account": account(855, 45), "keeps_clients": True, **changes})


@pytest.mark.parametrize(
    ("before", "after", "at_server", "expected"),
    [
        pytest.param(FAULT, account(900), 0, HELPED, id="the failures have ended"),
        pytest.param(FAULT, account(900, 60, past=60), 0, HELPED, id="old requests time out"),
        pytest.param(users_had(365, 5), account(355, 1), 0, UNKNOWN, id="it may be chance"),
        pytest.param(replace(FAULT, bad_rate=0.3), account(900), 0, UNKNOWN, id="most were another server's"),
        pytest.param(FAULT, account(858, 42), 0, None, id="they continue"),
        pytest.param(users_had(264, 156), account(294, 119), 0, None, id="a shared fault dips"),
        pytest.param(FAULT, account(900), 140, UNKNOWN, id="they pause, while the server keeps its requests"),
        pytest.param(RARE, account(900), 0, HELPED, id="a few have ended with the server's requests"),
        pytest.param(RARE, account(900), 75, UNKNOWN, id="a few pause, while the server keeps half of its requests"),
        pytest.param(FAULT, account(878, 22), 75, HELPED, id="many have halved with its requests"),
        pytest.param(FAULT, account(850, overdue=50), 0, UNKNOWN, id="requests wait instead"),
        pytest.param(FAULT, account(900, blind_spot=BlindSpot.LATE_ANSWERS), 0, None, id="users may have left"),
        pytest.param(FAULT, account(900, **REPORTED), 0, UNKNOWN, id="only the servers say so"),
        pytest.param(users_had(900, 0), account(900), 0, UNKNOWN, id="retries had hidden them"),
        pytest.param(SLOW, account(900), 0, HELPED, id="a slow server gets no requests"),
        pytest.param(SLOW, account(900), 150, UNKNOWN, id="it still gets them"),
        pytest.param(SLOW, account(870, 30), 0, None, id="requests fail instead"),
    ],
)
def test_a_gain_must_show_in_the_account(before, after, at_server, expected):
    """What the servers' signals say is not enough."""
    assert effect(before, account=after, at_server=account(at_server)) is expected


@pytest.mark.parametrize(
    ("before", "wait_s", "expected"),
    [(FAULT, 0.2, HELPED), (FAULT, 0.6, UNKNOWN), (SLOW, 0.15, HELPED), (SLOW, 0.3, None)],
)
def test_a_gain_must_outweigh_longer_waits(before, wait_s, expected):
    """The peers took 0.1 s. Ending the failures is worth 0.5 s for each request, and ending the slowness 0.15 s."""
    assert effect(before, wait_s=wait_s) is expected


@pytest.mark.parametrize(
    ("before", "changes"),
    [
        pytest.param(users_had(76, 4), {"account": account(80)}, id="users had met only four failures"),
        pytest.param(users_had(45, 6, bad_rate=0.45), {"account": account(50)}, id="a window may have none anyway"),
        pytest.param(FAULT, {"account": account(900, rejected=45)}, id="the failures have become 404"),
        pytest.param(SLOW, {"account": account(900, rejected=20)}, id="quick 404 have replaced slow answers"),
        pytest.param(replace(SLOW, users=replace(SLOW.users, wait_s=0.8)), {}, id="the server was hardly slower"),
    ],
)
def test_a_gain_that_is_not_sure_is_no_help(before, changes):
    """The server's signal has improved in each case, and it stays out."""
    assert effect(before, **changes) is UNKNOWN


@pytest.mark.parametrize(("wait_s", "expected"), [(0.01, HELPED), (0.04, UNKNOWN)])
def test_longer_waits_at_idle_peers_leave_a_small_gain_in_doubt(wait_s, expected):
    """The peers took 10 ms, and the slow server has added 25 ms to the mean request."""
    before = replace(SLOW, users=replace(SLOW.users, wait_s=0.01))
    baseline = Baseline(0.0, Load(10.0, 0.0, 1.6), 10.0, Load(10.0, 0.0, 0.1), 5, before)
    ended = {"total": NONE_BAD, "at_healthy": NONE_BAD, "account": account(900), "at_server": account(0)}
    now = Measured(windows=1.0, is_settled=True, together=[before], wait_s=wait_s, **ended)
    assert judge(baseline, now).effect is expected


@pytest.mark.parametrize(("recovered_rate", "expected"), [(3.0, UNKNOWN), (0.3, HELPED)])
def test_failures_that_also_end_elsewhere_prove_no_help(recovered_rate, expected):
    """A shared cause may have gone."""
    assert effect(FAULT, recovered_rate=recovered_rate) is expected


@pytest.mark.parametrize(
    ("after", "explained", "expected"),
    [
        pytest.param(account(900), 0, None, id="all are answered"),
        pytest.param(account(600, overdue=300), 0, HARMED, id="requests pile up"),
        pytest.param(account(900, rejected=300), 0, HARMED, id="servers shed load with 429"),
        pytest.param(account(1500, rejected=600), 0, None, id="a scanner gets 404"),
        pytest.param(account(400), 0, None, id="the demand has fallen"),
        pytest.param(account(720, 180), 180, None, id="another server has failed"),
        pytest.param(account(500, **REPORTED), 0, HARMED, id="the servers report fewer answers"),
        pytest.param(account(500, blind_spot=BlindSpot.SILENT_SERVER), 0, None, id="reports are missing"),
        pytest.param(account(0, **REPORTED), 0, None, id="all reports are missing"),
    ],
)
def test_fewer_good_answers_are_harm(after, explained, expected):
    """No error needs to be counted for that, and it overturns an earlier verdict within three windows."""
    assert effect(FAULT, account=after, explained=explained, is_first=False) is expected
    assert effect(FAULT, account=after, explained=explained, is_first=False, windows=3.1) is None


@pytest.mark.parametrize(
    ("before", "remaining", "expected"),
    [
        pytest.param(WITH_CLIENT, account(15, 45), CLIENT, id="a client stays, and users leave"),
        pytest.param(WITH_CLIENT, account(150, 45), CLIENT, id="its failures come on top of the usual answers"),
        pytest.param(FAULT, account(52, 22), None, id="half of the users stay at a faulty server"),
        pytest.param(USELESS, account(0, 90), None, id="it did hardly any work"),
    ],
)
def test_failures_that_stay_are_a_clients(before, remaining, expected):
    """The failures of a server's own fault become fewer with its requests."""
    assert effect_while_failing(before, remaining=remaining) is expected


@pytest.mark.parametrize("windows", [1.0, 10.0])
@pytest.mark.parametrize("before", [FAULT, RARE])
@pytest.mark.parametrize("remaining", [account(105, 45), account(95, 41), account(138, 12), account(40, 110)])
def test_a_server_that_keeps_its_users_and_fails_them_stays_out(before, remaining, windows):
    """Its drain has moved nobody, so it has not been tried, even if its fault grows."""
    assert effect_while_failing(before, remaining=remaining, windows=windows) is None


@pytest.mark.parametrize(
    ("before", "peer", "expected"),
    [
        pytest.param(WITH_CLIENT, NewBadPeer("s2", 3.0, 12.0), CLIENT, id="as many, on top of its good answers"),
        pytest.param(WITH_CLIENT, NewBadPeer("s2", 3.0, 7.0), None, id="in place of them"),
        pytest.param(WITH_CLIENT, NewBadPeer("s2", 9.0, 12.0), None, id="far more"),
        pytest.param(WITH_CLIENT, NewBadPeer("s2", 3.0, 12.0, present=0.3), None, id="they began later"),
        pytest.param(replace(FAULT, has_own_fault=True), NewBadPeer("s2", 3.0, 12.0), UNKNOWN, id="beside a fault"),
    ],
)
def test_failures_that_move_to_one_peer_are_a_clients(before, peer, expected):
    """That verdict needs no whole window, since the peer would be isolated next."""
    assert effect_while_failing(before, new_bad_peers=[peer], is_settled=False, together=[]) is expected


@pytest.mark.parametrize(("spread_rate", "expected"), [(2.7, CLIENT), (0.7, None)])
def test_failures_that_follow_the_sessions_are_a_clients(spread_rate, expected):
    """The working servers must have gained at least half of them."""
    assert effect_while_failing(FAULT, sessions_moved_s=9.0, spread_rate=spread_rate) is expected


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        pytest.param({"spread_rate": 3.0}, NO_GAIN, id="a client has moved to a peer"),
        pytest.param({"spread_rate": 1.0}, None, id="most failures have ended"),
        pytest.param({"spread_rate": 3.0, "keeps_clients": False}, None, id="no client keeps its server"),
        pytest.param({"spread_rate": 3.0, "is_held": True}, None, id="it is being repaired"),
        pytest.param({"remaining": account(55, 45)}, NO_GAIN, id="they stay, and half of the users have left"),
        pytest.param({"remaining": account(55, 45), "is_own_fault": True}, None, id="its fault is proven"),
    ],
)
def test_other_changes_keep_no_server_out_for_a_clients_failures(changes, expected):
    """For three windows, the same servers have never served for a whole one."""
    assert effect_while_failing(FAULT, windows=3.0, is_settled=False, together=[], **changes) is expected


MANY = 10_000.0
MOST = (0.10, 0.004)  # the service's share with and without a server that has nearly all bad requests
HALF = (0.10, 0.055)


@pytest.mark.parametrize(
    ("shares", "after", "expected"),
    [
        pytest.param([MOST], Share(0.004, MANY), [HELPED], id="the server was the cause"),
        pytest.param([MOST], Share(0.10, MANY), [NO_GAIN], id="others have the bad requests now"),
        pytest.param([MOST], Share(0.20, MANY), [NO_GAIN], id="they have increased"),
        pytest.param([MOST], Share(0.06, MANY), [NO_GAIN], id="less than half of the expected improvement"),
        pytest.param([MOST], Share(0.04, MANY), [HELPED], id="most of it"),
        pytest.param([HALF, HALF], Share(0.10, MANY), [NO_GAIN, NO_GAIN], id="two share a cause"),
        pytest.param([HALF, HALF], Share(0.004, MANY), [HELPED, HELPED], id="both were bad"),
        pytest.param([(0.2, 0.17), (0.2, 0.04)], Share(0.17, MANY), [HELPED, NO_GAIN], id="one of them was"),
        pytest.param([HALF, MOST], Share(0.10, MANY), [NO_GAIN, NO_GAIN], id="one after the other"),
        pytest.param([(0.030, 0.022)], Share(0.030, 1e6), [None], id="its part is too small"),
        pytest.param([MOST], Share(0.10, 20.0), [None], id="too few requests"),
        pytest.param([MOST], Share(0.0, 0.0), [None], id="no requests"),
        pytest.param([(0.0, 0.0)], Share(0.10, MANY), [None], id="no bad requests before"),
    ],
)
def test_overlapping_isolations_are_judged_by_the_share_of_the_whole_service(shares, after, expected):
    """Each isolation has helped, has not helped, or gets no verdict yet."""
    before = replace(SLOW, at_healthy=Share(0.004, MANY))
    together = [replace(before, share=share, share_without=without) for share, without in shares]
    assert [effect(symptom, together=together, total=after, at_healthy=after) for symptom in together] == expected


@pytest.mark.parametrize(("fields", "period"), [({"window_s": 15.0}, "in the 15 s before"), ({}, "requests before")])
def test_a_verdict_names_the_window_of_its_earlier_share(fields, period):
    """That window may begin before the fault. Events of earlier releases lack it."""
    assert verdict(FAULT).window_s == FAULT.users.window_s
    assert period in benefit({"signal": "errors", "helped": True, "before": 0.023, "after": 0.0, **fields})


def test_a_shared_cause_is_gone_once_half_of_its_bad_requests_are():
    """It causes all of the 5 %."""
    assert verdict(SLOW, total=AS_BAD, at_healthy=AS_BAD).cause_gone_below == pytest.approx(0.025)


@pytest.mark.parametrize(("requests_before", "expected"), [(570, None), (57_000, NO_GAIN)])
def test_a_share_that_was_low_by_chance_is_no_measure(requests_before, expected):
    """Healthy servers had 3 slow requests of 570 before a right drain, and 18 of 729 afterwards."""
    before = replace(SLOW, share=0.042, share_without=0.005, at_healthy=Share(3 / 570, requests_before))
    assert effect(before, total=Share(18 / 729, 729), at_healthy=Share(18 / 729, 729)) is expected
