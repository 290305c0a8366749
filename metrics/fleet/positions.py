"""Keeps what is known of each server with that server, while others come, go or change their positions."""

from collections.abc import Hashable, Sequence

import numpy as np
from numpy.typing import NDArray

from metrics.observation import Indices


def previous_positions(before: Sequence[Hashable], now: Sequence[Hashable]) -> Indices:
    """The position that each of the servers `now` had `before`; -1 for a new one."""
    previous = {name: position for position, name in enumerate(before)}
    return np.array([previous.get(name, -1) for name in now], np.intp)


def rearranged[Number: np.generic](values: NDArray[Number], positions: Indices, new: float = 0.0) -> NDArray[Number]:
    """The values of servers, on the last axis, by their previous positions; a new server gets the value `new`."""
    return np.concatenate([values, np.full((*values.shape[:-1], 1), new, values.dtype)], axis=-1).take(positions, -1)
