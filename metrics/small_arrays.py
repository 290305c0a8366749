"""Provides quicker equivalents of some numpy functions, for code that runs in every tick.

With a few servers, the time goes into numpy's handling of arguments, not into arithmetic. `benchmarks/bench_ticks.py`
measures a tick. Code that runs rarely should use numpy's own functions.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray

_BOOL = np.dtype(np.bool_)
_Floats = NDArray[np.float64]


def has_any(values: NDArray[Any] | np.bool_) -> bool:
    """Return `values.any()`."""
    if getattr(values, "dtype", None) is _BOOL:  # each value is a byte, 0 or 1
        return 1 in values.tobytes("A")
    return bool(np.count_nonzero(values))


def has_all(values: NDArray[Any]) -> bool:
    """Return `values.all()`."""
    if values.dtype is _BOOL:
        return 0 not in values.tobytes("A")
    return int(np.count_nonzero(values)) == values.size


def indices_of(values: NDArray[Any]) -> NDArray[np.intp]:
    """Return `np.flatnonzero(values)` for an array with one axis."""
    indices: NDArray[np.intp] = values.nonzero()[0]
    return indices


def clipped(values: _Floats | float, lowest: _Floats | float, highest: _Floats | float) -> _Floats:
    """Return `np.clip(values, lowest, highest)`."""
    raised = np.maximum(values, lowest)
    return np.minimum(raised, highest)


def nan_as_zero[AnyFloat: np.floating[Any]](values: NDArray[AnyFloat]) -> NDArray[AnyFloat]:
    """Return `np.nan_to_num(values)`."""
    return values.copy() if has_all(np.isfinite(values)) else np.nan_to_num(values)
