"""Finds the servers whose requests are delayed again and again, although most of their seconds are as quick as ever.

Lost packets delay one request in six. A server with a single worker left stops whenever that has a long request. Both
look like single long requests in the mean of a second, and so are left out by `slow_periods.py`. What gives them away
is how often that happens, beside the peers. Two kinds of delays are counted, each by a test of `sequential.py`:

- a second in which the server is far slower than its peers, or in which its health check was: rounding hides many
  single delays of requests, but none of checks,
- a *stall*, in which requests pile up at the server. That shows even where all servers have long requests.

The seconds of one delay depend on each other, so only its first one counts.
"""

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from metrics.fleet.positions import rearranged
from metrics.fleet.sequential import Hypothesis, SequentialTest
from metrics.fleet.statistics import group_quantile
from metrics.observation import Bools, Count, Floats, Indices

DELAYS = Hypothesis(added_share=0.05, lasts_s=0.0, worse_by=0.02, once_a_reading=True, by_seconds=True)
STALL_MIN = 3.0  # requests that begin in two readings and do not end
STALL_TIMES = 3.0  # multiple of a peer's open requests that is required besides


class Delays(NamedTuple):
    """The delays of one kind.

    Attributes:
        meaning: what happens in one, worded to precede "5 times".
        test: counts their beginnings.
    """

    meaning: str
    test: SequentialTest


class RecurringDelays:
    """Counts the delays of all servers of a fleet."""

    def __init__(self) -> None:
        self.kinds = (
            Delays("over twice as slow", SequentialTest(DELAYS)),
            Delays("requests piled up", SequentialTest(DELAYS)),
        )
        self._is_delayed = np.zeros((len(self.kinds), 0), np.bool_)  # in the latest reading
        self._growth = np.zeros(0)  # of the requests without an answer, in the latest reading

    def rearrange(self, positions: Indices) -> None:
        """Reorder the servers by their previous positions; -1 is a new server."""
        self._is_delayed, self._growth = rearranged(self._is_delayed, positions), rearranged(self._growth, positions)
        for kind in self.kinds:
            kind.test.rearrange(positions)

    def add(self, at_s: float, length_s: float, counts: Floats, is_slow: Bools, group_of: NDArray[np.int32]) -> None:
        """Take in a reading with the rows of `Count`, in which the servers `is_slow` were far slower than others."""
        started = counts[Count.STARTED]
        growth = started - counts[Count.ENDED]
        pile, self._growth = np.minimum(growth + np.maximum(self._growth, 0.0), counts[Count.WAITING]), growth
        is_open = np.maximum(pile, counts[Count.TOOK_MS] / (1000.0 * max(length_s, 1e-3))).clip(min=0.0)
        is_open[started == 0.0] = np.nan  # a server without requests may be out of service
        of_a_peer = group_quantile(is_open, group_of, 0.5)[group_of]
        is_delayed = np.array([is_slow, pile >= STALL_MIN + np.floor(STALL_TIMES * of_a_peer)])
        for kind, now, before in zip(self.kinds, is_delayed, self._is_delayed, strict=True):
            is_counted = (now | (started > 0.0)) & ~(now & before)
            kind.test.add(at_s, length_s, 1.0 * (now & ~before), 1.0 * is_counted, group_of)
        self._is_delayed = is_delayed
