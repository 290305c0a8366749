"""Compares each server with its own past, to tell a fault from a server that has always been different.

A server for reports may be slower than its peers by design. And if most servers become quicker, by a better release or
by an error page with status 200, the one that stays as it was looks slow.
"""

import math

import numpy as np

from metrics.fleet.logged.recent import Tally
from metrics.fleet.logged.servers import LoggedServers
from metrics.fleet.model import limit_nats, nats_between
from metrics.fleet.positions import rearranged
from metrics.fleet.requests.table import Bools, Indices
from metrics.fleet.statistics import sum_of_others
from metrics.observation import Floats

MEMORY_S = 600.0  # time constant of a server's past
CHANGE_NATS = 6.0  # evidence that its share of bad requests has risen, at the first attempt,
WORSE_TIMES = 2.0  # by this factor,
USUAL_MAX = 0.35  # from a share that its peers could have had
RISES_MIN = (0.0, 0.25)  # shares to which it rises; a small rise by chance must not dilute a large one that follows
QUICKER = math.log(1.25)  # by which the peers must have become quicker to have overtaken it
PAST_MIN = 20.0  # answers

# The first requests of a log cannot be slow, as there is nothing to compare them with. A status needs no comparison.
_TRIES_MIN = {Tally.SLOW: 10.0, Tally.REJECTED: 0.0}


class OwnPasts:
    """The past of each server.

    Attributes:
        was_usual: for slow and for rejected requests bool[N], whether the server has ever had clearly fewer of them
            than afterwards, or has joined its peers later.
    """

    def __init__(self) -> None:
        self._sums = np.zeros((len(Tally), 0))  # fading, of the counts that are older than the shortest window
        self._latest = np.zeros((len(Tally), 0))  # the shortest window
        # For each kind and size of a rise: its bad and all tries before their share began to rise, and since then.
        self._changes = {(row, share): np.zeros((2, 2, 0)) for row in _TRIES_MIN for share in RISES_MIN}
        self.was_usual = {row: np.zeros(0, np.bool_) for row in _TRIES_MIN}

    def rearrange(self, positions: Indices) -> None:
        """Reorder the servers by their previous positions; -1 is a new server."""
        is_newcomer = bool(self._sums.any())
        self._sums, self._latest = rearranged(self._sums, positions), rearranged(self._latest, positions)
        self._changes = {key: rearranged(counts, positions) for key, counts in self._changes.items()}
        self.was_usual = {row: rearranged(usual, positions, is_newcomer) for row, usual in self.was_usual.items()}

    def add(self, length_s: float, servers: LoggedServers, counts: Floats, windows: Floats) -> None:
        """Take in the counts of a reading, and the windows that end with it."""
        older, self._latest = np.maximum(self._latest + counts - windows[0], 0.0), windows[0]
        fading = math.exp(-length_s / MEMORY_S)
        self._sums = self._sums * fading + older
        for (row, share_min), change in self._changes.items():
            before, since = change[0] * fading, change[1] + counts[[row, Tally.TRIES]]
            (past_bad, past_tries), (bad, tries) = before, since
            # As in Page's test, an attempt lasts while its requests speak for a rise. Each bad one has begun another.
            share = np.maximum(WORSE_TIMES * (past_bad + 0.5) / (past_tries + 1.0), share_min)
            rises = (past_tries > _TRIES_MIN[row]) & (bad > share * tries)
            self.was_usual[row] |= servers.isolated | servers.partly
            if (tested := rises & (past_bad <= USUAL_MAX * past_tries) & ~self.was_usual[row]).any():
                nats = nats_between(*since[:, tested], *before[:, tested])
                self.was_usual[row][tested] = nats > limit_nats(1.0 + past_bad[tested], CHANGE_NATS)
            change[:] = before + since * ~rises, since * rises

    def overtaken(self, servers: LoggedServers, windows: Floats) -> Bools:
        """bool[N], the servers whose peers have become quicker by more than they have become slower themselves."""
        own = np.array([counts[[Tally.LOG_MS, Tally.TIMED]] for counts in (self._sums, windows[0])])
        peers = np.array([[sum_of_others(row, servers.group) for row in counts] for counts in own])
        own_rise, peers_rise = (np.diff(by[:, 0] / np.maximum(by[:, 1], 1.0), axis=0)[0] for by in (own, peers))
        is_known = (own[0, 1] >= PAST_MIN) & (peers[:, 1] > 0.0).all(axis=0)
        return np.asarray(is_known & (-peers_rise > np.maximum(own_rise, QUICKER)))
