"""The comparison of a fleet's nodes with their peers: which nodes are bad, which are not, and the reasons."""

import math
from dataclasses import replace

import numpy as np
import pytest

from metrics.errors import BadDataError
from metrics.fleet.evidence import compare_counts
from metrics.fleet.peers import PeerComparison
from metrics.fleet.service_totals import fleet_shares
from metrics.observation import Observation
from testbed.real.fleet_nodes import WINDOWS_S, errors, in_flight, seen, slow


def read(*signals, **changes):
    return PeerComparison().update(seen(*signals, **changes))


def ill(reading):
    """Positions of the nodes above the critical value."""
    return np.flatnonzero(reading.trusted & (reading.score > 1.0)).tolist()


def drawn(rng, share, rate):
    """Requests and errors of nodes with these shares of errors, at so many requests a second, in nested windows."""
    lengths = np.diff((0.0, *WINDOWS_S))
    total = rng.poisson(rate * lengths[:, None], (len(lengths), len(share)))
    return errors(np.cumsum(rng.binomial(total, share), axis=0), np.cumsum(total, axis=0))


# --- which nodes are bad ---


def test_a_node_that_answers_errors_is_named_at_the_first_tick():
    """A fleet needs no warm-up: the first reading names the bad node with the reason, and trusts all nodes."""
    reading = read(errors([30, 0, 0, 0], [30, 30, 30, 30]))
    assert ill(reading) == [0]
    assert reading.trusted.all()
    assert reading.samples.tolist() == [1, 1, 1, 1]
    assert reading.reason(0) == "errors: 100 % of requests answered with an error, peers 0 %"


def test_nobody_stands_out_where_all_are_equally_slow():
    """If all nodes have 90 % slow requests, none is an outlier; the fleet's KPI shows the problem."""
    observation = seen(slow([450] * 10, [500] * 10))
    reading = PeerComparison().update(observation)
    assert reading.score.max() < 0.001
    assert reading.trusted.all()
    assert fleet_shares(observation.fleet, observation.topology) == {"slow_ratio": pytest.approx(0.9)}


@pytest.mark.parametrize(
    ("bad", "total", "expected"),
    [
        pytest.param([100] * 8 + [0] * 2, [100] * 10, [*range(8)], id="most fail"),
        pytest.param([30, 0], [90, 90], [0], id="one of two"),
        pytest.param([30, 30], [90, 90], [], id="both of two"),
        pytest.param([[0, 30, 0, 0], [0, 90, 0, 0], [240, 360, 0, 0]], [[30] * 4, [90] * 4, [360] * 4], [1], id="over"),
    ],
)
def test_nodes_that_fail_now_are_bad(bad, total, expected):
    """Neither most of the other nodes nor a fault that is over change that."""
    assert ill(read(errors(bad, total))) == expected


@pytest.mark.parametrize("bad", [1, 5, 6, 7])
def test_a_majority_of_slightly_ill_nodes_is_seen(bad):
    """Up to seven of ten nodes with 5 points more errors exceed the critical value, and no other does."""
    share = np.where(np.arange(10) < bad, 0.051, 0.001)
    assert ill(read(errors(500 * share, [500] * 10))) == list(range(bad))


def test_each_service_has_limits_of_its_own():
    """The same share of errors is critical where 2 points are tolerated, and not where 50 points or more errors are."""
    counts = errors([30, 0, 0] * 3, [100, 100, 100] * 3)
    counts = replace(counts, worse_by=np.repeat([0.02, 0.5, 0.02], 3))
    reading = read(counts, groups=[0, 0, 0, 1, 1, 1, 2, 2, 2], bad_min=np.repeat([5.0, 5.0, 500.0], 3))
    assert ill(reading) == [0]


def test_a_quiet_node_with_three_errors_in_eight_requests_is_no_outlier():
    """One client that tries again is no independent evidence, however unlikely chance would be."""
    few = [[3.0] + [0.0] * 9] * 3
    many = [[8.0] + [30.0] * 9, [8.0] + [90.0] * 9, [8.0] + [360.0] * 9]
    reading = read(errors(few, many))
    assert ill(reading) == []
    assert reading.score[0] == pytest.approx(3 / 5)


def test_a_slight_fault_is_found_by_the_long_window_alone():
    """5 % errors at 6 requests a second show in no short window, and stand out over 60 s."""
    bad = [[1.0] + [0.0] * 9, [4.0] + [0.0] * 9, [18.0] + [0.0] * 9]
    total = [[30.0] * 10, [90.0] * 10, [360.0] * 10]
    reading = read(errors(bad, total))
    assert ill(reading) == [0]
    assert reading.reason(0) == "errors: 5 % of requests answered with an error, peers 0 %"
    assert ill(read(errors(bad[:2], total[:2], windows_s=WINDOWS_S[:2]))) == []


def test_the_worst_signal_counts():
    """|g| is the worst signal's value, and its column is where the reason comes from."""
    reading = read(errors([0, 0, 0], [100] * 3), slow([98, 0, 0], [100] * 3), in_flight([4, 3, 3]))
    assert reading.names == ("errors", "slow", "in flight")
    assert reading.signal_scores.shape == (3, 3)
    assert reading.score[0] == reading.signal_scores[0, 1] > 1.0
    assert reading.reason(0) == "slow: 98 % of requests longer than 100 ms, peers 0 %"


# --- gauges ---


def test_a_node_that_hangs_is_found_by_what_is_in_flight():
    """A node that answers nothing any more has no requests to judge, and is named for those that wait."""
    reading = read(errors([0, 0, 0, 0], [0, 100, 100, 100]), in_flight([40, 3, 2, 4]))
    assert ill(reading) == [0]
    assert reading.reason(0) == "in flight: 40, peers 3"


def test_the_spread_of_the_peers_widens_what_a_gauge_tolerates():
    """A value that is far from equal peers is none among peers that differ as much themselves."""
    assert ill(read(in_flight([20] + [3] * 9))) == [0]
    assert ill(read(in_flight([20, 1, 16, 3, 12, 2, 9, 14, 5, 7]))) == []


def test_an_idle_node_is_neither_healthy_nor_a_standard():
    """Nodes without requests are not healthy because nothing is in flight, and do not make busy nodes look worse."""
    reading = read(errors([0] * 5, [100, 100, 0, 0, 0]), in_flight([10, 10, 0, 0, 0]))
    assert np.isnan(reading.score[2:]).all()
    assert np.isnan(reading.signal_scores[2:]).all()
    assert reading.trusted.tolist() == [True, True, False, False, False]
    assert reading.score[:2].tolist() == [0.0, 0.0]
    assert reading.reason(2) == "no requests"


# --- what is no evidence ---


def test_a_canary_is_compared_with_the_wider_group():
    """The only node of its version has no peers, unless a wider group is given, and the reason names that."""
    canary = errors([50, 0, 0, 0], [100] * 4)
    groups, clusters = [0, 1, 1, 1], ("shop/v2", "shop/v1")
    lonely = read(canary, groups=groups, clusters=clusters)
    assert math.isnan(lonely.score[0])
    assert lonely.reason(0) == "no peers"
    reading = read(canary, groups=groups, clusters=clusters, wider=np.zeros(4, dtype=np.int32))
    assert ill(reading) == [0]
    expected = "errors: 50 % of requests answered with an error, peers 0 % (compared with other groups)"
    assert reading.reason(0) == expected
    assert reading.reason(1) == "errors: 0 % of requests answered with an error, peers 0 %"


def test_a_node_with_a_part_of_its_requests_is_not_well_for_want_of_them():
    """A node on probation with too few requests is not healthy, but a gauge can show that it is bad."""
    some = errors([[0.0] * 4] * 3, [[1.0, 1, 1, 9], [3.0, 3, 3, 27], [5.0, 6, 5, 108]])
    reading = read(some, in_flight([2, 2, 40, 2]), partly=[True, True, True, False])
    assert np.isnan(reading.score).tolist() == [True, False, False, False]
    assert ill(reading) == [2]
    assert reading.reason(0) == "too few requests, because its weight is lowered"
    assert [reading.fleet.servers.gets_part(node) for node in (1, 3)] == [True, False]
    early = read(some, in_flight([2, 2, 2, 2]), partly=[True, True, False, False], evidence_s=[1e6, 30.0, 1e6, 1e6])
    assert np.isnan(early.score).tolist() == [True, True, False, False]  # a window from before its return is none
    complete = read(some, in_flight([2, 2, 40, 2]))
    assert complete.trusted.all()
    assert not complete.fleet.servers.gets_part(0)


def test_a_restarted_node_gives_no_evidence_before_its_shortest_window():
    """What was counted before the start says nothing of the node as it is."""
    counts = errors([90, 0, 0, 0], [100] * 4, windows_s=(35.0, 60.0, 180.0))
    reading = read(counts, evidence_s=[12.4, 1e6, 1e6, 1e6])
    assert math.isnan(reading.score[0])
    assert not reading.trusted[0]
    assert reading.reason(0) == "its measurements started 12 s ago"


def test_a_window_longer_than_a_nodes_evidence_says_nothing_of_it():
    """A node that was readmitted 8 s ago is judged only by the window of 5 s."""
    bad, total = [[1.0, 0, 0, 0], [60.0, 0, 0, 0], [300.0, 0, 0, 0]], [[30.0] * 4, [90.0] * 4, [360.0] * 4]
    assert ill(read(errors(bad, total), evidence_s=[1e6, 1e6, 1e6, 1e6])) == [0]
    reading = read(errors(bad, total), evidence_s=[8.0, 1e6, 1e6, 1e6])
    assert ill(reading) == []
    assert reading.trusted[0]


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"admitted": [False, True, True, True], "serving": [False, True, True, True]}, "drained"),
        ({"held": [True, False, False, False]}, "drained, not by IACE"),
        ({"serving": [False, True, True, True]}, "down: its health check fails"),
        ({"evidence_s": [math.nan, 100.0, 100.0, 100.0]}, "its start time is unknown"),
    ],
)
def test_who_does_not_take_part_gives_no_evidence(change, reason):
    """A node that is out, held or not serving is neither judged nor a standard for others."""
    reading = read(errors([0, 2, 2, 90], [100] * 4), in_flight([0, 3, 3, 3]), **change)
    assert np.isnan(reading.score).tolist() == [True, False, False, False]
    assert reading.reason(0) == reason
    assert ill(reading) == [3]
    assert reading.figures(3)[0].peers == pytest.approx(0.02)


def test_no_series_of_errors_means_none_where_there_are_requests():
    """Clients create the series with the first error; without requests nothing is known."""
    reading = read(errors([math.nan, 0, 90, math.nan], [100, 100, 100, math.nan]))
    assert reading.score[0] == 0.0
    assert ill(reading) == [2]
    assert math.isnan(reading.score[3])
    assert reading.reason(3) == "no requests"


def test_counts_that_cannot_be_counts_are_no_evidence():
    """Negative and infinite counts neither accuse nor clear a node."""
    reading = read(errors([-1, math.inf, 0, 0, 0], [100, 100, math.inf, 100, 100]))
    assert np.isnan(reading.score).tolist() == [True, True, True, False, False]


def test_a_missing_signal_keeps_a_node_from_being_cleared():
    """Without the latencies that its peers have, a node may be accused of errors and is never called healthy."""
    latencies = slow([0] * 4, [0, 0, 100, 100])
    reading = read(errors([0, 90, 0, 0], [100] * 4), latencies)
    assert math.isnan(reading.score[0])
    assert reading.reason(0) == "slow: no data"
    assert ill(reading) == [1]
    assert reading.trusted.tolist() == [False, True, True, True]


def test_a_signal_that_nobody_has_is_not_missed():
    """A signal without any data says nothing, and the others go on."""
    reading = read(errors([0, 0, 90], [100] * 3), slow([0] * 3, [math.nan] * 3))
    assert ill(reading) == [2]
    assert reading.trusted.all()


def test_a_silent_fleet_is_unknown():
    """Without any requests no node is trusted, and the KPIs are unknown."""
    observation = seen(errors([0] * 3, [0] * 3), in_flight([0] * 3))
    reading = PeerComparison().update(observation)
    assert np.isnan(reading.score).all()
    assert not reading.trusted.any()
    assert math.isnan(fleet_shares(observation.fleet, observation.topology)["error_ratio"])


# --- tick after tick ---


def test_a_repeated_tick_is_no_new_evidence():
    """A repeated tick is not trusted and adds no samples; the next one is."""
    field, counts = PeerComparison(), errors([90, 0, 0], [100] * 3)
    field.update(seen(counts, tick=7))
    again = field.update(seen(counts, tick=7))
    assert not again.trusted.any()
    assert again.samples.tolist() == [1, 1, 1]
    assert again.reason(0).startswith("errors: 90 %")
    later = field.update(seen(counts, tick=8))
    assert later.trusted.all()
    assert later.samples.tolist() == [2, 2, 2]


def test_samples_stay_with_their_nodes():
    """Members come and go; who stays keeps its samples by name, and who joins starts at its first."""
    field = PeerComparison()
    for tick in (1, 2):
        first = field.update(seen(errors([0] * 3, [100, 100, 0]), tick=tick, nodes=("a", "b", "c")))
    assert first.samples.tolist() == [2, 2, 0]
    moved = field.update(seen(errors([0] * 3, [100] * 3), tick=3, nodes=("c", "d", "a")))
    assert moved.samples.tolist() == [1, 1, 3]
    assert first.samples.tolist() == [2, 2, 0]


def test_an_earlier_tick_starts_afresh():
    """Time that goes back means that what was counted belongs to another life."""
    field, counts = PeerComparison(), errors([0, 0], [100] * 2)
    for tick in (8, 9, 3):
        reading = field.update(seen(counts, tick=tick))
    assert reading.samples.tolist() == [1, 1]
    assert reading.trusted.all()


# --- words ---


@pytest.mark.parametrize(
    ("bad", "expected"),
    [(0, "0 %"), (3, "under 0.1 %"), (10, "0.1 %"), (520, "5.2 %"), (9_800, "98 %"), (9_960, "99.6 %")],
)
def test_shares_are_told_with_two_digits(bad, expected):
    """Shares have two significant digits, and are never rounded to 0 % or 100 %."""
    reading = read(errors([bad, 0], [10_000] * 2))
    assert reading.reason(0) == f"errors: {expected} of requests answered with an error, peers 0 %"


# --- the whole fleet ---


def test_fleet_shares_include_the_nodes_that_are_out():
    """The middle window counts, with each node's worst of the signals that share a KPI."""
    bad, total = [[0, 0, 0], [10, 0, 90], [50, 50, 90]], [[50] * 3, [100] * 3, [500] * 3]
    other = errors([1, math.nan, 1], [10, 10, 10], name="timeouts")
    unknown = errors([0] * 3, [0] * 3, name="resets")
    observation = seen(errors(bad, total), other, unknown, slow([0] * 3, [0] * 3), serving=[True, True, False])
    shares = fleet_shares(observation.fleet, observation.topology)
    assert shares == {"error_ratio": pytest.approx(1 / 3), "slow_ratio": pytest.approx(math.nan, nan_ok=True)}


def test_the_worst_of_several_services_counts():
    """A service that fails is not lost among many, and a few errors at a small one are no failure."""
    services = np.repeat(np.arange(100), 2)
    bad, total = np.where(services == 7, 300.0, 0.0), np.full(200, 1000.0)
    bad[100], total[100:102] = 2.0, 3.0
    observation = seen(errors([bad] * 3, [total] * 3), services=services)
    share = fleet_shares(observation.fleet, observation.topology)["error_ratio"]
    assert share == pytest.approx(0.3, abs=0.05)
    healthy = seen(errors([np.where(services == 7, 0.0, bad)] * 3, [total] * 3), services=services)
    assert fleet_shares(healthy.fleet, healthy.topology)["error_ratio"] < 0.001


def test_a_node_is_weighed_against_its_own_service():
    """What its isolation would change is a matter of the clients of its service alone."""
    reading = read(errors([50, 0, 0, 0, 900, 900], [100] * 4 + [1000] * 2), services=[0] * 4 + [1] * 2)
    figure = reading.figures(0)[0]
    assert (figure.everyone, figure.without) == pytest.approx((0.125, 0.0))
    assert [reading.totals(service)["errors"].share for service in (0, 1)] == pytest.approx([0.125, 0.9])


def test_what_is_left_without_a_node_is_what_the_others_do():
    """The share of all nodes, and the share without each node; nodes out of service count too."""
    reading = read(
        errors([30, 2, 0, 50], [100, 100, 200, 50]), slow([0] * 4, [0] * 4), serving=[True, True, True, False]
    )
    assert reading.shares() == {("error_ratio", "errors"): pytest.approx(82 / 450)}
    without = [{figure.signal: figure.without for figure in reading.figures(node)} for node in range(3)]
    assert [figures["errors"] for figures in without] == pytest.approx([52 / 350, 80 / 350, 82 / 250])
    alone = read(errors([5, 0], [10, 0], name="errors"), serving=[True, False])
    assert alone.totals()["errors"].share == 0.5
    assert math.isnan(alone.by_service.without[0, 0])


# --- accuracy ---


@pytest.mark.proof
@pytest.mark.parametrize("nodes", [2, 3, 10, 100, 5000])
@pytest.mark.parametrize("share", [0.001, 0.01, 0.1])
@pytest.mark.parametrize("rate", [6, 100])
def test_no_healthy_node_is_accused(nodes, share, rate):
    """Equal nodes that differ by chance alone stay below the critical value."""
    rng = np.random.default_rng([nodes, rate, round(1000 * share)])
    for _ in range(max(3, 500 // nodes)):
        assert ill(read(drawn(rng, np.full(nodes, share), rate))) == []


@pytest.mark.parametrize("nodes", [2, 3, 10, 1000])
@pytest.mark.parametrize("share", [0.001, 0.01])
def test_five_points_more_errors_are_always_found(nodes, share):
    """At 100 requests a second a minute always suffices."""
    rng = np.random.default_rng([nodes, round(1000 * share)])
    for _ in range(100):
        shares = np.full(nodes, share)
        shares[0] += 0.05
        assert ill(read(drawn(rng, shares, 100))) == [0]


@pytest.mark.parametrize("seed", range(10))
def test_nodes_are_compared_within_their_group(seed):
    """The result of a node does not depend on those of other groups, nor on nodes that are not judged."""
    rng = np.random.default_rng(seed)
    group, evidence_s = rng.integers(0, 8, 40), rng.choice([3.0, 20.0, 1e6], 40)
    counts, able = drawn(rng, np.where(rng.random(40) < 0.3, rng.random(40), 0.01), 50), rng.random(40) < 0.9
    others = (group > 0) | ~able
    changed = replace(
        counts, bad=np.where(others, counts.of, counts.bad), of=np.where(others, 9.0 * counts.of, counts.of)
    )
    excesses = [compare_counts(own, group, able, evidence_s, bad_min=5.0).excess for own in (counts, changed)]
    np.testing.assert_array_equal(*(excess[group == 0] for excess in excesses))


# --- bad input ---


def test_an_observation_without_a_fleet_is_refused():
    """A plant without a fleet is not read as a healthy one."""
    with pytest.raises(BadDataError, match="tick 3: expected the signals of a fleet, got none"):
        PeerComparison().update(Observation(3, 3.0, 0.0, {}))


@pytest.mark.parametrize(
    ("up_s", "is_bad"),
    [
        ([40, 1e6, 1e6, 1e6, 1e6], []),  # it has just been started, and warms up
        ([400, 1e6, 1e6, 1e6, 1e6], [0]),  # it should be warm by now
        ([40, 40, 41, 40, 39], [0]),  # the others were started with it, and are quick
        ([40, 10, 70, 100, 130], []),  # in the middle of a rolling restart
    ],
)
def test_a_node_that_warms_up_may_be_slow(up_s, is_bad):
    """That holds for slowness alone, and only where its peers have run for longer."""
    slowness = slow([30, 1, 1, 1, 1], [60] * 5, warms_up=True)
    ages = {"up_s": np.array(up_s, dtype=float), "warm_up_s": 180.0, "evidence_s": np.array(up_s, dtype=float)}
    assert ill(read(slowness, **ages)) == is_bad
    assert ill(read(errors([30, 0, 0, 0, 0], [60] * 5), **ages)) == [0]
