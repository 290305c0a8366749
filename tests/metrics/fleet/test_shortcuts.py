"""Tests that the quick paths of a tick give the same results as the general ones."""

import numpy as np
import pytest

from metrics.copies import changed
from metrics.fleet.detector.server_state import sums_of_peers
from metrics.fleet.recent_readings import RecentReadings
from metrics.fleet.statistics import middle_of_others
from metrics.observation import NO_COUNTS


@pytest.mark.parametrize("servers", [1, 2, 3, 6, 11])
def test_a_single_group_is_treated_like_any_other(servers):
    """Only the group with the number 0 takes the quick path."""
    dice = np.random.default_rng(servers)
    group = np.zeros(servers, np.intp)
    for _ in range(20):
        values = dice.integers(5, size=servers) / 7.0
        is_peer = dice.random(servers) < 0.8
        np.testing.assert_equal(middle_of_others(values, is_peer, group), middle_of_others(values, is_peer, group + 1))
        np.testing.assert_equal(sums_of_peers(values[None], group), sums_of_peers(values[None], group + 1))


def test_windows_have_their_readings_across_gaps():
    """The sums stay right while old readings make room for new ones."""
    recent = RecentReadings(20.0)
    times = [*range(1, 50), *range(100, 130)]
    for now in times:
        recent.add(now, 1.0, np.full((1, 2), now, np.float32))
        expected = [sum(at for at in times if 2 <= now - at < 2 + window_s) for window_s in (5, 15)]
        assert recent.totals((5.0, 15.0), before_s=2.0)[:, 0, 1].tolist() == expected


def test_a_changed_copy_leaves_its_original_and_refuses_unknown_fields():
    """`changed` behaves like `dataclasses.replace`."""
    assert (changed(NO_COUNTS, bad_min=9.0).bad_min, NO_COUNTS.bad_min) == (9.0, 5.0)
    with pytest.raises(TypeError, match="bad_max"):
        changed(NO_COUNTS, bad_max=9.0)
