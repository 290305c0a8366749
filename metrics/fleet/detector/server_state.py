"""Keeps arrays that have an entry for each server, and adds them up by server or over peers."""

from functools import lru_cache
from typing import Self

import numpy as np
from numpy.typing import NDArray

from metrics.fleet.positions import rearranged
from metrics.fleet.statistics import TINY
from metrics.observation import Bools, Floats, Indices
from metrics.small_arrays import has_any


class PerServerArrays:
    """A base for objects whose arrays all have the servers on their last axis, and are 0 for an unknown server."""

    def copy(self) -> Self:
        """A copy with arrays and parts of its own; `copy.deepcopy` takes ten times as long."""
        other = object.__new__(type(self))
        other.__dict__ = {name: part.copy() if hasattr(part, "copy") else part for name, part in vars(self).items()}
        return other

    def resize(self, servers: int) -> None:
        """Make room for so many servers."""
        for name, values in vars(self).items():
            if isinstance(values, np.ndarray):
                added = np.zeros((*values.shape[:-1], servers - values.shape[-1]), values.dtype)
                setattr(self, name, np.concatenate([values, added], axis=-1))
            elif isinstance(values, PerServerArrays):
                values.resize(servers)

    def rearrange(self, positions: Indices) -> None:
        """Reorder the servers by their previous positions; -1 is a new server."""
        for name, values in vars(self).items():
            if isinstance(values, np.ndarray):
                setattr(self, name, rearranged(values, positions))
            elif isinstance(values, PerServerArrays):
                values.rearrange(positions)

    def forget(self, servers: Indices | Bools | slice) -> None:
        """Drop what is known of these servers."""
        for values in vars(self).values():
            if isinstance(values, np.ndarray):
                values[..., servers] = 0


class FadingMean(PerServerArrays):
    """An exponentially weighted mean for each server. The caller sets the decay through `fade`."""

    def __init__(self) -> None:
        self.total = np.zeros(0)
        self.weight = np.zeros(0)

    def add(self, total: Floats, weight: Floats) -> None:
        """Add values, given as their weighted sum and their weight."""
        self.total += total
        self.weight += weight

    def fade(self, retention: Floats | float) -> None:
        """Keep only this part of the weight so far."""
        self.total *= retention
        self.weight *= retention

    def mean(self) -> Floats:
        """float64[N]; 0 without any values."""
        return self.total / (self.weight + TINY)


def sums_by(key: NDArray[np.integer], values: Floats | Bools, keys: int) -> Floats:
    """float64[rows, keys], the sums of the columns of float64[rows, n] that have each key."""
    if len(key) == keys and key.tobytes() == _each_once(keys):  # as for counters, which have no routes
        return values.astype(float)
    rows = len(values)
    cells = key + _row_starts(rows, keys)
    return np.bincount(cells.ravel(), values.ravel(), keys * rows).reshape(rows, keys).astype(float, copy=False)


def sums_of_peers(values: Floats, group: Indices) -> Floats:
    """float64[rows, N], for each server the sums of the values of the others in its group."""
    if not has_any(group):  # unlike `sum`, this rounds as `sums_by` does
        return np.maximum(values.cumsum(axis=1)[:, -1:] - values, 0.0)
    return np.maximum(sums_by(group, values, int(group.max()) + 1).take(group, axis=1) - values, 0.0)


@lru_cache(maxsize=64)
def _each_once(keys: int) -> bytes:
    return np.arange(keys).tobytes()


@lru_cache(maxsize=64)
def _row_starts(rows: int, columns: int) -> Indices:
    return columns * np.arange(rows)[:, None]
