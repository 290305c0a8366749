"""Groups that are bad as a whole are reported as a group, not by a single node."""

from dataclasses import replace

import numpy as np
import pytest

from metrics.fleet.assessor import FleetAssessor
from metrics.fleet.peers import PeerComparison
from metrics.fleet.shared_faults import failing_releases, outages
from testbed.real.fleet_nodes import errors, seen, slow

TWO = [0] * 5 + [1] * 5


def after(calm_ticks, shares, *, groups=TWO, usual=0.0, ticks=5, **changes):
    """The last reading of a fleet that did as usual for some ticks of ten seconds, then had these errors."""
    field, rows = PeerComparison(), [*[[usual] * len(groups)] * calm_ticks, *[shares] * ticks]
    for tick, row in enumerate(rows, start=1):
        late = changes if tick > calm_ticks else {}
        reading = field.update(
            seen(errors(np.array(row) * 100, [100] * len(row)), tick=10 * tick, groups=groups, **late)
        )
    return reading


def ill(reading):
    return np.flatnonzero(reading.groups_judged & (reading.cluster_score > 1.0)).tolist()


def test_a_group_whose_nodes_all_fail_alike_is_named_by_its_past():
    """If all nodes are equally bad, the group is reported by comparison with its past, and no node is."""
    reading = after(70, [0.2] * 5 + [0.0] * 5)
    assert ill(reading) == [0]
    assert (reading.score < 1.0).all()
    assert reading.cluster_reason(0) == (
        "errors: 20 % of requests answered with an error on more than half of its servers, usually 0 %"
    )


@pytest.mark.parametrize("usual", [0.0, 0.3])
def test_a_group_that_does_as_usual_is_not_ill(usual):
    """Even where three in ten requests have always failed."""
    assert ill(after(70, [usual] * 10, usual=usual)) == []


@pytest.mark.parametrize("bad", [1, 2])
def test_a_few_bad_nodes_do_not_make_a_group_ill(bad):
    """Two of five are matters of their own."""
    assert ill(after(70, [1.0] * bad + [0.0] * (10 - bad))) == []


def test_most_nodes_that_look_bad_make_a_group_ill():
    """Three of five stand out beside the best."""
    reading = after(0, [1.0] * 3 + [0.0] * 7)
    assert ill(reading) == [0]
    assert reading.cluster_reason(0) == "3 of 5 servers are clearly worse than the best"


def test_a_group_that_is_dead_from_the_first_tick_on_is_named():
    """Nothing is known of its past, but no group serves errors alone."""
    assert ill(after(0, [1.0] * 5 + [0.0] * 5, ticks=1)) == [0]


def test_failed_health_checks_are_evidence():
    """Nodes without requests are ignored, and a group in which no node gets any is bad."""
    serving = [False] * 4 + [True] * 6
    reading = after(3, [0.0] * 10, serving=serving)
    assert ill(reading) == [0]
    assert reading.cluster_reason(0) == "4 of 5 servers fail their health checks"
    assert ill(after(3, [0.0] * 10, serving=[False] * 2 + [True] * 8)) == []


def test_whom_somebody_holds_out_is_no_evidence():
    """A group whose nodes are all isolated is not judged."""
    out = [True] * 5 + [False] * 5
    reading = after(3, [0.0] * 10, held=out, serving=[not held for held in out])
    assert ill(reading) == []
    assert reading.groups_judged.tolist() == [False, True]


def test_an_illness_is_learnt_after_an_hour():
    """For as long it is named; then it is what the group is used to."""
    assert ill(after(70, [0.2] * 5 + [0.0] * 5, ticks=350)) == [0]
    assert ill(after(70, [0.2] * 5 + [0.0] * 5, ticks=900)) == []


OLD_S, NEW_S = 1e6, 600.0


def release(bad, up_s, signal=errors):
    """The failing release of servers with 1,000 requests a window, by their bad ones."""
    observation = seen(signal([bad] * 3, [[1000] * len(bad)] * 3), up_s=np.array(up_s, dtype=float))
    return next(iter(failing_releases(observation.fleet, observation.topology)), None)


def test_new_servers_that_fail_are_a_bad_release():
    """They are counted, with their share of errors and that of the older ones."""
    fault = release([1, 1, 1, 1, 120, 130, 110], [OLD_S] * 4 + [NEW_S, 300.0, 60.0])
    assert (fault.servers, fault.age_s) == (3, NEW_S)
    assert (fault.share, fault.older_share) == pytest.approx((0.12, 0.001))


@pytest.mark.parametrize(
    ("bad", "up_s", "signal"),
    [
        ([1, 1, 1, 1], [OLD_S, OLD_S, NEW_S, NEW_S], errors),  # all is well
        ([1, 1, 1, 130, 1, 1, 1], [OLD_S] * 3 + [NEW_S] * 4, errors),  # one server is bad
        ([130, 1, 1, 130], [OLD_S, OLD_S, OLD_S, NEW_S], errors),  # a single one was started
        ([130] * 4, [NEW_S] * 4, errors),  # there are no older ones to compare with
        ([1, 1, 300, 300], [OLD_S, OLD_S, NEW_S, NEW_S], slow),  # they warm up
    ],
)
def test_other_servers_are_no_bad_release(bad, up_s, signal):
    """It takes several new servers, most of which fail where older ones do not."""
    assert release(bad, up_s, lambda *values: signal(*values, warms_up=signal is slow)) is None


@pytest.mark.parametrize(
    ("bad", "extent"),
    [([300] * 8, "all 8 servers"), ([300] * 7 + [0], "7 of 8 servers"), ([300] * 2 + [0] * 6, None)],
)
def test_an_outage_is_called_one(bad, extent):
    """An outage needs most servers above the critical limit; a healthy server does not change that."""
    observation = seen(errors([bad] * 3, [[1000] * len(bad)] * 3))
    faults = outages(observation.fleet, observation.topology, 0.1)
    assert [fault.extent for fault in faults] == ([] if extent is None else [extent])


def test_a_service_without_other_servers_can_have_an_outage():
    """If the only server of a service fails, all of its requests do; one of two is a bad server, and no outage."""
    observation = seen(errors([[300, 300, 1]] * 3, [[1000] * 3] * 3), services=[0, 1, 1])
    (outage,) = outages(observation.fleet, observation.topology, 0.1)
    assert (outage.service, outage.servers) == ("service-0", 1)
    assert outage.extent == "the only server"


def test_each_service_has_faults_of_its_own():
    """An outage and a bad release are found in the services that have them, however many others are well."""
    bad = [300] * 3 + [1] * 30 + [1, 1, 130, 130]
    up_s = np.array([OLD_S] * 35 + [NEW_S] * 2)
    services = [0] * 3 + [1 + node // 3 for node in range(30)] + [11] * 4
    observation = seen(errors([bad] * 3, [[1000] * len(bad)] * 3), services=services, up_s=up_s)
    (outage,) = outages(observation.fleet, observation.topology, 0.1)
    assert (outage.service, outage.servers, outage.share) == ("service-0", 3, pytest.approx(0.3))
    (release,) = failing_releases(observation.fleet, observation.topology)
    assert (release.service, release.servers) == ("service-11", 2)
    assert (release.share, release.older_share) == pytest.approx((0.13, 0.001))


def anomalies(assessor, ticks, bad):
    """What is unusual in these ticks of four servers with 100 requests a second, and these shares of errors."""
    total = np.full(4, 500.0)
    observations = [
        replace(seen(errors(total * bad(tick), total), tick=tick), plant_time_s=5.0 * tick) for tick in ticks
    ]
    return [anomaly for observation in observations for anomaly in assessor.assess(observation).anomalies]


def test_one_bad_server_is_one_anomaly():
    """An hour of single failed requests is none; a server that fails is named, with what is wrong, and nothing else."""
    assessor = FleetAssessor()
    assert anomalies(assessor, range(720), lambda tick: np.array([0.0005 * (tick % 90 == 89), 0.0, 0.0, 0.0])) == []
    (anomaly,) = anomalies(assessor, range(720, 760), lambda _: np.array([0.0, 0.0, 0.3, 0.0]))
    reason = "s2 is far worse than its peers since 3600 s: errors: 30 % of requests answered with an error, peers 0 %"
    assert (anomaly.node, anomaly.severity, anomaly.reason) == ("s2", "warning", reason)


def test_a_fleet_that_fails_as_a_whole_is_told_by_its_share_of_errors():
    """Where no server is worse than the others, the KPI says what is wrong, even right after a harmless failure."""
    (anomaly,) = anomalies(
        FleetAssessor(), range(240), lambda tick: np.full(4, 0.08 if tick >= 200 else 0.0005 * (tick == 199))
    )
    assert (anomaly.kpi, anomaly.node, anomaly.at_s) == ("error_ratio", None, 1000.0)
    assert anomaly.reason.startswith(
        "error_ratio = 0.08 is unusual: over 100 standard deviations above its recent mean of "
    )
    assert anomaly.reason.endswith("; outside its limit (≤ 0.02, critical 0.1)")
