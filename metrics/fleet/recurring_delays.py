"""Finds the servers whose requests are delayed again and again, although most of their seconds are as quick as ever.

Lost packets delay one request in six. A server with a single worker left stops whenever that has a long request. Both
look like single long requests in the mean of a second, and so are left out by `slow_periods.py`. What gives them away
is how often that happens, beside the peers. Two kinds of delays are counted, by tests of `sequential.py`:

- a second in which the server is far slower than its peers, or in which a health check or a new connection was:
  rounding hides many single delays of requests,
- a *stall*, in which requests pile up at the server. That shows even where all servers have long requests.

The seconds of one delay depend on each other, so only its first one counts. A slow check or connection is a delay of
its own, unless requests have been waiting since the previous one. A proof holds until its stall is over.

Stalls are also compared with the seconds in which a request stays open and holds up no others. A server with free
workers has many of these, and one with a single worker has none. So three or four stalls can suffice.
"""

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from metrics.fleet.positions import rearranged
from metrics.fleet.sequential import Hypothesis, SequentialTest
from metrics.fleet.statistics import group_quantile
from metrics.observation import Bools, Count, Floats, Indices

DELAYS = Hypothesis(added_share=0.05, lasts_s=0.0, worse_by=0.02, once_a_reading=True, by_seconds=True)
NO_FREE_WORKER = DELAYS._replace(added_share=0.8)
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


class _Second(NamedTuple):
    """What a reading showed of each server, bool[N] each."""

    is_slow: Bools  # its answers
    is_delayed: Bools  # these, a health check or a connection
    is_stalled: Bools
    has_backlog: Bools


class RecurringDelays:
    """Counts the delays of all servers of a fleet."""

    def __init__(self) -> None:
        self.kinds = (
            Delays("over twice as slow", SequentialTest(DELAYS)),
            Delays("requests piled up", SequentialTest(DELAYS)),
            Delays("requests piled up", SequentialTest(NO_FREE_WORKER)),
        )
        self._latest = _Second(*np.zeros((len(_Second._fields), 0), np.bool_))
        self._growth = np.zeros(0)  # of the requests without an answer, in the latest reading

    def rearrange(self, positions: Indices) -> None:
        """Reorder the servers by their previous positions; -1 is a new server."""
        self._latest = _Second(*(rearranged(flags, positions) for flags in self._latest))
        self._growth = rearranged(self._growth, positions)
        for kind in self.kinds:
            kind.test.rearrange(positions)

    def add(
        self,
        at_s: float,
        length_s: float,
        counts: Floats,
        group_of: NDArray[np.int32],
        *,
        is_slow: Bools,
        is_slow_to_reach: Bools,
        backlog: Floats,
    ) -> None:
        """Take in a reading with the rows of `Count`.

        The servers `is_slow` answered far slower than others in it, and those `is_slow_to_reach` delayed a health check
        or a connection. `backlog` has their open requests without an answer.
        """
        started, ended, waiting = counts[[Count.STARTED, Count.ENDED, Count.WAITING]]
        was_slow, was_delayed, was_stalled, had_backlog = self._latest
        growth, has_backlog = started - ended, backlog.round() > 0.0
        pile, self._growth = np.minimum(growth + np.maximum(self._growth, 0.0), waiting), growth
        is_open = np.maximum(pile, counts[Count.TOOK_MS] / (1000.0 * max(length_s, 1e-3))).clip(min=0.0)
        is_open[started == 0.0] = np.nan  # a server without requests may be out of service
        of_a_peer = group_quantile(is_open, group_of, 0.5)[group_of]
        is_stalled = pile >= STALL_MIN + np.floor(STALL_TIMES * of_a_peer)
        is_stalled |= was_stalled & (backlog >= STALL_MIN) & (ended == 0.0)
        is_delayed = is_slow | is_slow_to_reach
        self._latest = _Second(is_slow, is_delayed, is_stalled, has_backlog)

        new_delay = ((is_slow & ~was_slow) | is_slow_to_reach) & ~(was_delayed & had_backlog)
        new_stall = is_stalled & ~was_stalled
        no_delay, no_stall = (started > 0.0) & ~is_delayed, (started > 0.0) & ~is_stalled
        holds_up_none = no_stall & had_backlog & has_backlog & ~was_stalled & (ended >= started)
        of_delays, of_stalls, of_workers = (kind.test for kind in self.kinds)
        of_delays.add(at_s, length_s, new_delay.astype(np.float64), 1.0 * (new_delay | no_delay), group_of)
        goes_on = is_stalled | was_stalled  # durations show a stall only when its requests have ended
        of_stalls.add(at_s, length_s, 1.0 * new_stall, 1.0 * (new_stall | no_stall), group_of, still_bad=goes_on)
        of_workers.add(at_s, length_s, pile * new_stall, 1.0 * (new_stall | holds_up_none), group_of, still_bad=goes_on)
