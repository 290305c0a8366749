"""What shows a start, how much slowness a start explains, and which signals an excuse covers."""

from dataclasses import replace

import numpy as np
import pytest

from metrics.excuses import Excuse
from metrics.fleet.detector.starts import Starts
from metrics.fleet.detector.warm_ups import WARM_UP_S, WarmUps
from metrics.fleet.difference import Difference
from metrics.fleet.excused_signals import apply_excuses
from metrics.kpi import SLOW_RATIO
from metrics.observation import ProvenFaults
from testbed.real.fleet_nodes import errors, seen

GROUP = np.zeros(3, np.intp)


@pytest.mark.parametrize(
    ("usual", "in_pause", "pause_s", "is_start"),
    [(5.0, 5.0, 20, True), (5.0, 5.0, 10, False), (5.0, 0.0, 20, False), (0.1, 5.0, 20, False)],
    ids=["a long pause", "a short one", "one of all servers", "a quiet server"],
)
def test_a_pause_shows_a_start_if_the_server_has_missed_requests(usual, in_pause, pause_s, is_start):
    """Both its own past and its peers' traffic must say so."""
    starts = Starts()
    starts.resize(3)
    for requests in [[usual, 5.0, 5.0]] * 30 + [[0.0, in_pause, in_pause]] * pause_s + [[1.0, 5.0, 5.0]]:
        starts.add(1.0, np.array(requests), GROUP)
    assert starts.up_s[0] == (1.0 if is_start else np.inf)


def excused_until_s(times, *, restart_s=np.inf, peer_times=lambda _age_s: 1.0):
    """Return when a server is first slow without an excuse. It takes `times(uptime)` as long as usual.

    It starts at 0, and again every `restart_s`. One of its peers was started 1,000 s before it.
    """
    warm_ups = WarmUps()
    warm_ups.resize(3)
    for at_s in range(-995, 1200, 10):
        up_s = np.array([at_s % restart_s if at_s > 0 else np.inf, at_s + 1000.0, np.inf])
        factor = times(up_s[0]) if at_s > 0 else 1.0
        lag = np.log([factor, peer_times(up_s[1]), 1.0])
        warm_ups.add(10.0, np.full(3, 60.0), lag, lag)
        warm_ups.note_uptimes(up_s, WARM_UP_S, np.ones(3, np.bool_), GROUP)
        is_cold = warm_ups.may_be_cold[0] and warm_ups.explains_slowness(0, GROUP, is_like_cold_cache=factor <= 4.0)
        if factor > 1.5 and not (warm_ups.is_warming_up[0] or is_cold):
            return at_s
    return None


def slow_for(seconds, times):
    return lambda up_s: times if up_s < seconds else 1.0


@pytest.mark.parametrize(
    ("times", "options", "expected_s"),
    [
        pytest.param(slow_for(np.inf, 10.0), {}, 185, id="very slow"),
        pytest.param(slow_for(np.inf, 3.0), {}, 365, id="like a cache that never fills"),
        pytest.param(lambda up_s: 1.0 + 9.0 * np.exp(-up_s / 200.0), {}, None, id="getting quicker"),
        pytest.param(lambda up_s: max(10.0 - up_s / 66.0, 1.0), {}, None, id="getting quicker evenly"),
        pytest.param(lambda up_s: 1.0 + 50.0 * np.exp(-up_s / 250.0), {}, 905, id="getting quicker for too long"),
        pytest.param(slow_for(600, 6.0), {"peer_times": slow_for(600, 6.0)}, None, id="like a peer at that age"),
        pytest.param(slow_for(600, 12.0), {"peer_times": slow_for(600, 6.0)}, 185, id="worse than that peer"),
        pytest.param(slow_for(600, 6.0), {"peer_times": slow_for(np.inf, 6.0)}, 185, id="like a faulty peer"),
        pytest.param(slow_for(np.inf, 10.0), {"restart_s": 120.0}, 185, id="restarts, and stays slow"),
        pytest.param(slow_for(60, 10.0), {"restart_s": 120.0}, None, id="restarts, and warms up each time"),
    ],
)
def test_a_start_excuses_only_what_it_explains(times, options, expected_s):
    """No excuse lasts for ever, and a server that warms up is left alone."""
    assert excused_until_s(times, **options) == expected_s


@pytest.mark.parametrize(("excuse", "is_watched"), [(None, False), (Excuse.ALWAYS_REJECTING, True)])
def test_an_excuse_covers_one_signal(excuse, is_watched):
    """A server that was always slower also rejects requests. Without an excuse for that, it is bad by that alone."""
    proven = replace(errors([50, 0, 0], [100] * 3), proven=ProvenFaults(*np.tile([9.0, 0.0, 0.0], (5, 1))))
    tick = seen(replace(proven, name="slow", kpi=SLOW_RATIO), replace(proven, name="rejected", is_rejection=True))
    differences = [Difference.of("s0", "slow", Excuse.ALWAYS_SLOWER), Difference.of("s0", "rejected", excuse)]
    fleet = apply_excuses(tick.fleet, tick.topology, differences)
    assert ("s0" in fleet.excuses) == is_watched
    assert [signal.proven.excess[0] > 1.0 for signal in fleet.counts.requests] == [is_watched, True]
