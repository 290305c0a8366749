"""The response time of a service is that of its users, or unknown."""

import math

import numpy as np
import pytest

from metrics.fleet.activity import ActivityEvidence
from metrics.fleet.service_times import mean_times
from metrics.observation import Activity, Count, CounterTraits
from testbed.real.fleet_nodes import errors, seen

SERVERS = ("web1", "web2", "web3")
SERVICE_OF = np.zeros(3, np.int32)


def measured(took_ms, *, queued=0.0, error_ms=0.0, **latest):
    """The time and its window after a minute with ten answers a second at each server; `latest` is of the last one."""
    evidence = ActivityEvidence(error_ms, judges=False)
    counts = np.zeros((len(Count), 3), np.float32)
    counts[[Count.STARTED, Count.ENDED, Count.ANSWERED]] = 10.0
    counts[Count.TOOK_MS] = 10.0 * np.array(took_ms)
    counts[Count.SERVICE_QUEUED, 0] = queued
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
