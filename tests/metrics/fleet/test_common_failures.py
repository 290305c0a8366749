"""Which routes and clients count as failing at all servers."""

import numpy as np
import pytest

from metrics.fleet.detector.common_failures import fails_everywhere


@pytest.mark.parametrize(
    ("failed", "others_failed", "expected"),
    [
        pytest.param([10, 10, 10, 10], [0, 0, 0, 0], True, id="at all servers"),
        pytest.param([6, 4, 7, 5], [5, 0, 0, 0], True, id="often, beside a bad server"),
        pytest.param([10, 10, 10, 0], [0, 0, 0, 0], False, id="not at one server"),
        pytest.param([10, 10, 10, 10], [9, 9, 9, 9], False, id="everything fails"),
        pytest.param([1, 1, 1, 1], [0, 0, 0, 0], False, id="rarely"),
    ],
)
def test_a_common_failure_spares_no_server_but_other_requests(failed, others_failed, expected):
    """Each of four servers has ten requests of one route, and ten others."""
    counts = np.array([*failed, *others_failed], np.float64)
    is_common = fails_everywhere(np.repeat([0, 1], 4), np.zeros(2, np.intp), counts, np.full(8, 10.0))
    assert is_common.tolist() == [expected, False]
