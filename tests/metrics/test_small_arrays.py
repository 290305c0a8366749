"""The quicker functions return what those of numpy do."""

import numpy as np
import pytest

from metrics.small_arrays import has_all, has_any

_DIAGONAL = np.eye(3, dtype=np.bool_)


@pytest.mark.parametrize(
    "values",
    [
        np.zeros(0, np.bool_),
        np.zeros(3, np.bool_),
        np.ones(3, np.bool_),
        _DIAGONAL,
        _DIAGONAL.T,
        _DIAGONAL[1:, 0],
        _DIAGONAL.diagonal(),
        np.True_,
        np.False_,
        np.array([0.0, -0.0]),
        np.array([np.nan, 2.0]),
        np.array([0, 256]),
    ],
)
def test_any_and_all_are_those_of_numpy(values):
    """The result depends neither on the type of the values, nor on how they lie in memory."""
    assert (has_any(values), has_all(values)) == (values.any(), values.all())
