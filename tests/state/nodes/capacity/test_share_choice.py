"""The rule for a bad server's share, on plain numbers."""

import numpy as np
import pytest

from state.nodes.capacity import room, share_choice
from state.nodes.capacity.bad_server import BadServer
from state.nodes.capacity.peers import Group
from state.nodes.capacity.room import Limit
from state.nodes.evidence.workload import Work

RATE = 20.0  # of each of four servers
STEADY = [(RATE, 0.2)] * 24
CARRIED_MORE = [(2.0 * RATE, 0.2)] * 12 + STEADY[:12]
OVERLOADED = STEADY[:20] + [(1.3 * RATE, took_s) for took_s in (0.5, 1.0, 1.5, 2.0)]
QUEUEING = [(0.5 * RATE, 0.2)] * 12 + [(RATE, 0.4 + 0.1 * window) for window in range(12)]


def group(windows, **fields):
    """Four servers with these requests a second and response times; the first one is the bad one."""
    past = np.array([[Work(rate, rate, 0.0, rate * took_s)] * 4 for rate, took_s in windows]).transpose(2, 0, 1)
    return Group(past, np.arange(4) > 0, 4, 0.0, 5.0, 1.0, **fields)


def curve(windows, failed=0.3, share=1.0, noticed=1.0, **fields):
    good, took_s = RATE * (1.0 - failed), windows[0][1]
    bad = BadServer(share, good * took_s, good, failed, noticed=noticed, worst_s=took_s)
    return share_choice.cost_curve(bad, group(windows, **fields), 4.0 * RATE)


def best(windows, lowest=0.0, *, has_weight=True, **fields):
    return share_choice.best_share(curve(windows, **fields), lowest, has_weight=has_weight)


def test_a_load_that_the_peers_have_carried_allows_a_drain():
    """Without that knowledge, the same mild fault is worth only a step."""
    assert best(CARRIED_MORE, failed=0.05) == 0.0
    assert 0.0 < best(STEADY, failed=0.05) < 1.0


def test_a_worse_fault_is_worth_a_larger_step():
    """Errors that the balancer retries count as a mild fault."""
    assert best(STEADY, failed=1.0) < best(STEADY, failed=0.05)
    assert best(STEADY, failed=0.3) < best(STEADY, failed=0.3, noticed=0.0)


def test_only_a_severe_fault_is_worth_a_second_try():
    """The peers have room in both cases."""
    for failed, expected in ((1.0, 0.0), (0.05, 1.0)):
        forecast = curve(CARRIED_MORE, failed=failed)
        assert share_choice.best_share(forecast, 0.0, has_weight=True, is_cautious=True) == expected


@pytest.mark.parametrize(
    ("failed", "doubts", "is_lowered"),
    [(1.0, {}, True), (0.01, {}, False), (1.0, {"is_cautious": True}, False)],
)
def test_a_clear_gain_is_worth_a_small_step_beyond_the_room(failed, doubts, is_lowered):
    """The peers can probably take the requests, but IACE is not sure. After an undo it must be."""
    forecast = curve(CARRIED_MORE, failed=failed)._replace(room=room.Room(Limit.QUEUES, 0.8, 1.0, 1.0))
    share = share_choice.best_share(forecast, 0.0, has_weight=True, **doubts)
    assert (share < 0.8) == is_lowered
    assert forecast.added_rate(share) <= 0.12 * 4.0 * RATE


def test_no_gain_is_worth_a_step_in_a_nearly_full_service():
    """The latest forecast is calm, but most recent ones have found no room."""
    forecast = curve(CARRIED_MORE, failed=1.0)._replace(room=room.Room(Limit.NEARLY_FULL, 1.0, 1.0, 1.0))
    assert share_choice.best_share(forecast, 0.0, has_weight=True) == 1.0


def test_one_odd_forecast_does_not_move_the_costs():
    """It sees a queue that the two before it did not."""
    calm = curve(CARRIED_MORE)
    assert share_choice.steady_costs_s([calm, calm, curve(QUEUEING)]) == pytest.approx(calm.costs_s)


@pytest.mark.parametrize(("now_s", "is_undone"), [(0.5, False), (3.0, True)])
def test_an_undo_waits_until_users_fare_worse_than_with_the_fault(now_s, is_undone):
    """The forecast sees an overload in both cases, but a queue by chance looks the same at first."""
    forecast = curve(OVERLOADED, share=0.1)
    forecast = forecast._replace(peers=forecast.peers._replace(cost_now_s=now_s))
    assert share_choice.is_worth_undoing(forecast, 1.0) == is_undone


def test_a_lasting_forecast_of_an_overload_needs_no_measured_harm():
    """The peers lack room, and the recent forecasts agree that the lower weight costs users more."""
    assert share_choice.is_risk_without_gain(curve(OVERLOADED, share=0.1), 1.0)
    assert not share_choice.is_risk_without_gain(curve(CARRIED_MORE, share=0.1), 1.0)


@pytest.mark.parametrize(
    ("best_s", "full_s", "is_demand_rising", "ends"),
    [(0.5, 1.5, False, True), (0.5, 9.0, False, False), (0.9, 1.5, False, False), (0.9, 9.0, True, True)],
    ids=["a weight is clearly better", "the fault is far worse", "little to gain", "a surge has begun"],
)
def test_a_drain_ends_only_if_users_gain(best_s, full_s, is_demand_rising, ends):
    """A request costs 1 s with the drain. The server can only return with all of its requests."""
    forecast = curve(STEADY, share=0.0)._replace(costs_s=np.array([1.0, best_s, full_s, 1.0]))
    assert share_choice.is_worth_ending(forecast, is_demand_rising=is_demand_rising) == ends


def test_windows_with_other_requests_do_not_hide_the_room():
    """A scan has brought many light requests. The peers work no more than before, and are not full."""
    assert curve([(RATE / 2.5, 0.1)] * 18 + [(RATE, 0.04)] * 6).room.needed < 1.0


def test_a_drain_takes_the_place_of_the_lowest_weight_if_the_peers_have_room():
    """Otherwise a mild fault would stay at that weight, since the last step gains less than a change costs."""
    forecast = curve(CARRIED_MORE)
    forecast.costs_s[0] = 1.001 * forecast.costs_s[1]
    assert share_choice.best_share(forecast, 0.0, has_weight=True) == 0.0


def test_the_limits_bound_the_share():
    """A server without a weight gets all of its requests or none."""
    assert best(CARRIED_MORE, lowest=0.1) == 0.1
    assert best(CARRIED_MORE, has_weight=False) == 0.0
    assert best(STEADY, failed=0.02, has_weight=False) == 1.0


def test_peers_that_queue_get_nothing_more():
    """That holds even if the server fails every request, and the room names the reason."""
    assert best(QUEUEING, failed=1.0) == 1.0
    assert curve(QUEUEING).room.limit is Limit.NEARLY_FULL


def test_an_undo_is_the_same_decision():
    """A server with a low weight gets more requests once its peers queue."""
    assert best(OVERLOADED, share=0.1) > 0.3


def test_the_limit_of_the_balancer_bounds_the_capacity():
    """Peers with 40 open requests show no queue, but `maxconn 42` leaves them no room."""
    windows = [(RATE, 2.0)] * 24
    assert curve(windows, request_limit=42).room.limit is Limit.NEARLY_FULL
    assert curve(windows, request_limit=500).room.limit is Limit.QUEUES


def test_many_open_requests_without_a_queue_are_not_called_full(monkeypatch):
    """A hundred open requests say nothing about the capacity, so the peers get a little more."""
    monkeypatch.setitem(globals(), "RATE", 500.0)
    windows = [(RATE, 0.2)] * 24
    assert curve(windows).room.limit is Limit.QUEUES
    assert 0.4 < best(windows, failed=1.0) < 1.0


def test_what_cannot_be_undone_promptly_needs_more_room():
    """A source that shows an overload late allows no more than a change that is for good."""
    windows = [(RATE, 1.0)] * 24
    prompt, late = (curve(windows, is_seen_promptly=seen).room for seen in (True, False))
    assert prompt.needed < prompt.needed_for_good == late.needed <= prompt.unnoticed
    assert prompt.allows(prompt.needed, is_reversible=True)
    assert not prompt.allows(prompt.needed, is_reversible=False)


@pytest.mark.parametrize(
    ("has_weight", "is_seen_promptly"), [(False, True), (True, False)], ids=["no weight", "an overload shows late"]
)
def test_no_gain_is_worth_more_than_the_room_without_a_quick_test(has_weight, is_seen_promptly):
    """The server fails every request, and the peers could probably take them all."""
    forecast = curve(CARRIED_MORE, failed=1.0, is_seen_promptly=is_seen_promptly)
    forecast = forecast._replace(room=room.Room(Limit.QUEUES, 0.8, 0.8, 0.8))
    assert share_choice.best_share(forecast, 0.0, has_weight=has_weight) >= 0.8


def test_no_gain_is_worth_a_step_beyond_the_probable_capacity():
    """The forecast promises that every step saves most of the cost."""
    forecast = curve(QUEUEING, failed=1.0)
    forecast = forecast._replace(costs_s=0.01 + forecast.shares**8, room=room.Room(Limit.QUEUES, 0.8, 1.0, 1.0))
    assert forecast.peers_rates[-3] > forecast.peers.probable_capacity
    assert share_choice.best_share(forecast, 0.0, has_weight=True) == 1.0


@pytest.mark.parametrize(
    ("windows", "before_s", "is_overloaded"),
    [(OVERLOADED, 0.2, True), (OVERLOADED, 1.5, False), (CARRIED_MORE, 0.05, False)],
    ids=["a growing queue", "the peers were nearly as slow before", "slower peers with room"],
)
def test_an_overload_needs_both_a_forecast_and_a_measurement(windows, before_s, is_overloaded):
    """How bad the fault is plays no part."""
    assert share_choice.is_overloaded(curve(windows, failed=1.0, share=0.0), before_s) is is_overloaded


def test_a_service_that_is_always_slow_is_not_taken_for_a_collapsed_one():
    """Its requests take six seconds at any load."""
    assert best([(rate, 6.0) for rate, _ in CARRIED_MORE], failed=1.0) == 0.0


def test_sessions_move_only_for_a_gain_and_into_room():
    """Their last requests save three seconds each, or nothing."""
    assert share_choice.is_worth_moving(curve(CARRIED_MORE, share=0.0), RATE, 3.0)
    assert not share_choice.is_worth_moving(curve(CARRIED_MORE, share=0.0), RATE, 0.0)
    assert not share_choice.is_worth_moving(curve(QUEUEING, share=0.0), RATE, 3.0)


def test_a_surge_counts_at_once_and_a_lull_does_not():
    """The demand is a mean, unless the latest window is beyond chance."""
    assert group([*STEADY, (2.0 * RATE, 0.2)]).demand(0.3) > 1.8 * 4.0 * RATE
    assert group([*STEADY, (0.5 * RATE, 0.2)]).demand(0.3) > 0.9 * 4.0 * RATE


def test_two_windows_give_no_forecast():
    """They cannot tell a trend from chance."""
    assert curve(STEADY[:2]) is None


@pytest.mark.parametrize(
    ("peers", "missing", "failed", "has_weight", "may_drain"),
    [
        (19, 0, 0.7, False, True),
        (19, 0, 0.05, False, True),
        (19, 2, 0.5, False, False),
        (9, 0, None, False, True),
        (5, 0, 0.25, False, False),
        (5, 0, 1.0, False, True),
        (5, 0, 1.0, True, False),
    ],
)
def test_unknown_load_allows_a_little_more(peers, missing, failed, has_weight, may_drain):
    """The peers get 5 to 20 % more, and servers that are already missing use that up."""
    result = room.with_unknown_load(peers, missing, failed, has_weight=has_weight)
    assert (result.limit, result.allows(0.0, is_reversible=True)) == (Limit.UNKNOWN_LOAD, may_drain)


@pytest.mark.parametrize(
    ("peers", "missing", "may_restart"), [(5, 0, True), (4, 0, False), (9, 1, False), (10, 1, True)]
)
def test_one_server_in_six_may_restart_with_unknown_load(peers, missing, may_restart):
    """Servers that are out already count towards that."""
    assert room.allows_restart_with_unknown_load(peers, missing) is may_restart
