"""Notices from a log that a balancer gives each server its share of the requests, in turn or at random.

Cookies that keep clients with their servers are not in the log, and behind a proxy neither are the clients. But then a
server gets what its clients happen to send, so its requests differ from its share by more than chance explains.
"""

import math
from enum import IntEnum

import numpy as np

from metrics.fleet.positions import rearranged
from metrics.fleet.requests.latest import KNOWN_REQUESTS
from metrics.fleet.requests.table import Bools, Indices, Integers
from metrics.observation import Floats

MEMORY_S = 300.0  # time constant
TOLERATED = 0.05  # part of its share by which a server's requests may always differ from it
DEVIATIONS = 4.0  # multiples of what chance adds to the differences of all servers
SCATTER_MAX = 2.5  # of the requests in single rounds, relative to a random choice


class _Sum(IntEnum):
    """The fading sums of a server, over rounds."""

    EXPECTED = 0  # requests
    DIFFERENCE = 1  # from these
    VARIANCE = 2  # of that sum, with a random choice
    SQUARES = 3  # of the difference in each round
    USUAL_SQUARES = 4  # the same with a random choice


class EvenShares:
    """How closely the requests of servers have followed their weights.

    Requests count in rounds, which end when each server of the group has had one. So a silence that still lasts does
    not change what is known of the time before it.
    """

    def __init__(self) -> None:
        self._round: Floats = np.zeros(0)  # the requests so far
        self._weight: Floats = np.zeros(0)
        self._sums: Floats = np.zeros((len(_Sum), 0))
        self._at_s = -math.inf

    def are_even(self, group: Integers) -> Bools:
        """bool[N], the servers of the groups whose requests are known to have followed the weights."""
        expected, difference, variance, squares, usual_squares = self._sums
        is_known = expected > 0.0
        misfit = difference**2 / np.maximum(variance + (TOLERATED * expected) ** 2, 1.0)
        servers, requests, misfits, scatter, usual_scatter = (
            np.bincount(group, own)[group] for own in (is_known, expected, misfit, squares, usual_squares)
        )
        is_fair = misfits <= servers + DEVIATIONS * np.sqrt(2.0 * servers)
        is_steady = scatter <= SCATTER_MAX * usual_scatter
        return np.asarray(is_known & (requests >= KNOWN_REQUESTS) & is_fair & is_steady)

    def rearrange(self, positions: Indices) -> None:
        """Reorder the servers by their previous positions; -1 is a new server."""
        self._weight, self._sums = (rearranged(own, positions, 0.0) for own in (self._weight, self._sums))
        self._round = np.zeros(len(positions))

    def add(self, at_s: float, tries: Floats, weight: Floats, group: Integers) -> None:
        """Take in the requests of a reading; `weight` is 0 for a server that is to get none."""

        def in_group(values: Floats | Bools) -> Floats:
            return np.asarray(np.bincount(group, values)[group])

        fading, self._at_s = math.exp(min(self._at_s - at_s, 0.0) / MEMORY_S), at_s
        self._sums *= fading
        self._sums[_Sum.VARIANCE] *= fading
        # The first reading has the end of the log, and is a round. Later ones with other weights are none.
        is_changed = (in_group(weight != self._weight) > 0.0) & (in_group(self._weight) > 0.0)
        self._round, self._weight = (self._round + tries) * (weight > 0.0) * ~is_changed, weight
        has_ended = in_group((weight > 0.0) & (self._round == 0.0)) == 0.0
        share = weight / np.maximum(in_group(weight), 1e-300)
        expected = share * in_group(self._round)
        difference, variance = self._round - expected, expected * (1.0 - share)
        self._sums += has_ended * np.array([expected, difference, variance, difference**2, variance])
        self._round[has_ended] = 0.0
