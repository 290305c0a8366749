"""The response time of a service is that of its users, or unknown; its account sees a slow time until its end."""

import math

import numpy as np
import pytest

from metrics.figures import Slowdown, Usual
from metrics.fleet.activity import ActivityEvidence
from metrics.fleet.service_times import mean_times
from metrics.observation import Activity, Count, CounterTraits
from testbed.real.fleet_nodes import errors, seen

SERVERS = ("web1", "web2", "web3")
SERVICE_OF = np.zeros(3, np.int32)


def reading(took_ms, queued=0.0, requests=30.0):
    """A second with ten answers at each server, and so many requests that have ended at the balancer."""
    counts = np.zeros((len(Count), 3), np.float32)
    counts[[Count.STARTED, Count.ENDED, Count.ANSWERED]] = 10.0
    counts[Count.TOOK_MS] = 10.0 * np.array(took_ms)
    counts[[Count.SERVICE_QUEUED, Count.SERVICE_REQUESTS], 0] = queued, requests
    return counts


def measured(took_ms, *, queued=0.0, requests=30.0, error_ms=0.0, **latest):
    """The time and its window after a minute with ten answers a second at each server; `latest` is of the last one."""
    evidence = ActivityEvidence(error_ms)
    counts = reading(took_ms, queued, requests)
    for second in range(1, 63):
        evidence.add(Activity(float(second), 1.0, SERVERS, counts, **(latest if second == 62 else {})), SERVICE_OF)
    fleet = seen(errors([0] * 3, [50] * 3)).fleet
    fleet = fleet.with_counts(traffic=evidence.traffic(), traits=CounterTraits(took_error_ms=error_ms))
    times = mean_times(fleet.counts, SERVICE_OF.astype(np.intp), 1)
    return times.time_ms.item(), times.window_s.item()


@pytest.mark.parametrize(
    ("took_ms", "options", "expected"),
    [
        pytest.param([1000, 40, 40], {}, (360.0, 15.0), id="one slow server"),
        pytest.param([40, 40, 40], {"queued": 30.0}, (1040.0, 15.0), id="a queue at the balancer"),
        pytest.param([40, 40, 40], {"queued": 60.0, "requests": 60.0}, (1040.0, 15.0), id="half time out in it"),
        pytest.param([4, 4, 4], {"error_ms": 512.0}, (4.0, 60.0), id="rounding needs a longer window"),
        pytest.param([1, 1, 1], {"error_ms": 512.0}, (math.nan, math.nan), id="rounding rules every window"),
        pytest.param([40, 40, 40], {"unseen": np.full(3, 10.0)}, (40.0, 60.0), id="a reload hides some requests"),
        pytest.param([40, 40, 40], {"unseen": np.full(3, 40.0)}, (math.nan, math.nan), id="a reload hides many"),
        pytest.param([40, 40, 40], {"coarsely_timed": frozenset(SERVERS)}, (math.nan, math.nan), id="long polls"),
    ],
)
def test_the_time_is_the_mean_of_all_requests(took_ms, options, expected):
    """It is unknown if the source lacks the requests that would rule it."""
    assert measured(took_ms, **options) == pytest.approx(expected, nan_ok=True)


def test_answers_are_late_until_a_long_queue_is_empty():
    """The end of an overload empties the queue in three seconds, and the users of these requests have left."""
    evidence = ActivityEvidence(0.0)
    queues = [(180.0, 12.0)] * 30 + [(120.0, 72.0), (60.0, 72.0), (0.0, 72.0)] + [(0.0, 12.0)] * 15
    late = []
    for second, (queued, requests) in enumerate(queues, 1):
        evidence.add(Activity(float(second), 1.0, SERVERS, reading([40] * 3, queued, requests)), SERVICE_OF)
        late.append(evidence.service_requests(1, sees_clients_leave=False).late[1, 0])
    assert late[-2] > 10.0
    assert late[-1] == 0.0


def requests_after(readings, usual=None, calm_ms=200):
    """What the clients have got after a calm minute and these readings."""
    evidence = ActivityEvidence(0.0)
    for second, counts in enumerate([reading([calm_ms] * 3)] * 60 + readings, 1):
        evidence.add(Activity(float(second), 1.0, SERVERS, counts), SERVICE_OF)
        evidence.note_usual([usual or Usual()])
    return evidence.service_requests(1, sees_clients_leave=False)


def test_two_very_late_answers_are_uncertain():
    """The mean of the window does not show them."""
    assert requests_after([reading([2500, 200, 200]), *[reading([200] * 3)] * 10]).uncertain == 2.0
    assert requests_after([reading([900, 200, 200])] * 10).uncertain == 0.0


def test_requests_that_stay_at_a_silent_server_are_uncertain():
    """With `maxconn 2`, a server that hangs gets only these two, and they are soon older than any window."""
    silent = reading([0, 200, 200])
    silent[[Count.STARTED, Count.ENDED, Count.ANSWERED, Count.WAITING], 0] = 0.0, 0.0, 0.0, 2.0
    first = silent.copy()
    first[Count.STARTED, 0] = 2.0
    assert requests_after([first, *[silent] * 25]).uncertain == 2.0


@pytest.mark.parametrize(("former_ms", "late"), [(math.nan, 0.0), (200.0, 450.0)])
def test_accepted_slowness_makes_no_user_more_patient(former_ms, late):
    """The users of a service that has always taken seconds are taken to wait."""
    assert requests_after([], Usual(former_ms=former_ms), calm_ms=6000).late[1, 0] == late


def test_the_time_is_unknown_while_a_queue_empties():
    """Its requests have waited before the window began."""
    evidence = ActivityEvidence(0.0)
    for second in range(1, 77):
        counts = reading([40] * 3, queued=180.0 * (second <= 62))
        evidence.add(Activity(float(second), 1.0, SERVERS, counts), SERVICE_OF)
    fleet = seen(errors([0] * 3, [50] * 3)).fleet.with_counts(traffic=evidence.traffic())
    assert math.isnan(mean_times(fleet.counts, SERVICE_OF.astype(np.intp), 1).time_ms.item())


def after(readings):
    """The time and its window after these readings, each with the names of its servers."""
    evidence = ActivityEvidence(0.0)
    for second, (servers, counts) in enumerate(readings, 1):
        evidence.add(Activity(float(second), 1.0, servers, counts), SERVICE_OF[: len(servers)])
    fleet = seen(errors([0] * 3, [50] * 3)).fleet.with_counts(traffic=evidence.traffic())
    times = mean_times(fleet.counts, np.zeros(len(evidence.servers), np.intp), 1)
    return times.time_ms.item(), times.window_s.item()


@pytest.mark.parametrize(
    ("queues", "expected"),
    [
        pytest.param([0] * 60 + [900], (40.0, 15.0), id="nobody in a new queue has an answer yet"),
        pytest.param([0] * 60 + [300, 600, 900], (240.0, 15.0), id="the first ones have waited briefly"),
        pytest.param([0] * 20 + [30] * 40, (1040.0, 15.0), id="a steady queue"),
        pytest.param([0] * 40 + [900] * 5 + [0] * 17, (40.0, 15.0), id="it has vanished before the window"),
        pytest.param([900] * 10, (math.nan, math.nan), id="it is older than the counts"),
    ],
)
def test_only_the_wait_of_ended_requests_counts(queues, expected):
    """Little's law would also count the requests that still wait."""
    assert after((SERVERS, reading([40] * 3, queued)) for queued in queues) == pytest.approx(expected, nan_ok=True)


@pytest.mark.parametrize(("since_s", "expected"), [(3, math.nan), (16, 40.0)])
def test_the_time_is_unknown_while_it_lacks_a_removed_server(since_s, expected):
    """The users of the window have waited for it too."""
    counts = reading([40, 40, 1000])
    time_ms, _ = after([(SERVERS, counts)] * 30 + [(SERVERS[:2], counts[:, :2])] * since_s)
    assert time_ms == pytest.approx(expected, nan_ok=True)


def test_servers_stay_slow_by_what_is_usual_during_a_rolling_restart():
    """The slowdown ends when two of three servers are quick again, and the third is restarted half a minute later."""
    evidence = ActivityEvidence(0.0)
    slow = Usual(time_ms=40.0, slowdown=Slowdown(0.0, 400.0, 0.0, 40.0, 0.0))
    phases = [([400] * 3, slow), ([40, 40, 400], Usual(time_ms=40.0)), ([40] * 3, Usual(time_ms=40.0))]
    signals = []
    for phase, (took_ms, usual) in enumerate(phases):
        for second in range(30 * phase, 30 * phase + 30):
            evidence.add(Activity(second + 1.0, 1.0, SERVERS, reading(took_ms)), SERVICE_OF)
            evidence.note_usual([usual])
        signals.append(evidence.slow_by_usual())
    assert signals[1].bad[1].tolist() == [0.0, 0.0, 15.0]
    assert signals[2] is None
