"""What follows from the buckets of a histogram and its sum."""

import math

import numpy as np
import pytest

from metrics.fleet.histograms import Histograms

BOUNDS_S = np.array([0.005, 0.01, 0.05, 0.1, 1.0, math.inf])


def histograms(*upto, group=None):
    return Histograms.of(np.array(upto, float), BOUNDS_S, np.array(group or [0] * len(upto)))


def typical_s(own, took_s):
    return np.exp((own.requests * np.log(own.durations(np.array(took_s)))).sum(axis=1) / own.requests.sum(axis=1))


def test_the_sum_shows_a_difference_within_a_bucket():
    """Also in the first bucket and in the last one, which has no upper bound."""
    own = histograms(*[[100] * 6] * 2, *[[0] * 5 + [100]] * 2)
    assert typical_s(own, [0.05, 0.15, 200.0, 900.0]) == pytest.approx([0.0005, 0.0015, 2.0, 9.0])


def test_one_long_request_hardly_moves_the_others():
    """It raises the mean to twenty times what the others take."""
    (own_s,) = typical_s(histograms([0, 99, 99, 99, 99, 100]), [99 * 0.0075 + 15.0])
    assert own_s == pytest.approx(0.0075, rel=0.1)


@pytest.mark.parametrize(
    ("duration_s", "expected"), [(0.01, 64), (0.1, 16), (0.1**0.5, 8), (1.0, 4), (2.0, 0), (math.nan, 0)]
)
def test_requests_thin_out_within_a_bucket(duration_s, expected):
    """Nothing is claimed above the last finite bound, or without a duration."""
    own = histograms([0, 36, 68, 84, 96, 100])
    assert own.longer_than(np.array([duration_s])) == pytest.approx([expected], abs=1e-6)


def test_a_missing_bucket_is_filled_in_from_peers_only():
    """A server with fewer buckets looks like its peers, and another service's buckets change nothing."""
    fine, coarse = [10, 40, 90, 100, 100, 100], [math.nan] * 4 + [100, 100]
    own = histograms(fine, coarse, coarse, [math.nan] * 6, group=[0, 0, 1, 0])
    np.testing.assert_allclose(own.requests[1], own.requests[0])
    assert (own.low[2, 4], own.high[2, 4], own.requests[2, 4]) == (0.0, 1.0, 100.0)
    assert not own.requests[3].any()
