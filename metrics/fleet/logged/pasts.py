"""Compares each server with its own past, to tell a fault from a server that has always been different.

A server for reports may be slower than its peers by design. And if most servers become quicker, by a better release or
by an error page with status 200, the one that stays as it was looks slow.
"""

import math

import numpy as np

from metrics.fleet.activity import WINDOWS_S
from metrics.fleet.logged.recent import Tally
from metrics.fleet.logged.servers import LoggedServers
from metrics.fleet.model import nats_between
from metrics.fleet.positions import rearranged
from metrics.fleet.requests.table import Bools, Indices
from metrics.fleet.statistics import sum_of_others
from metrics.observation import Floats

MEMORY_S = 600.0  # time constant of a server's past
WORSE_NATS = 10.0  # evidence that its share of bad requests has risen,
WORSE_TIMES = 2.0  # by this factor,
USUAL_MAX = 0.35  # from a share that its peers could have had
QUICKER = math.log(1.25)  # by which the peers must have become quicker to have overtaken it
PAST_MIN = 20.0  # answers
FIRST_NATS = 6.0  # evidence that its first answers were better than the later ones; chance has only one try at that

# The first requests of a log cannot be slow, as there is nothing to compare them with. A status needs no comparison.
_TRIES_MIN = {Tally.SLOW: 10.0, Tally.REJECTED: 3.0}
# The sums fade and the windows do not, which leaves a rest of up to half this share of each window.
_FADED = np.array(WINDOWS_S)[:, np.newaxis] / MEMORY_S


class OwnPasts:
    """The past of each server.

    Attributes:
        was_usual: for slow and for rejected requests bool[N], whether the server has ever had clearly fewer of them
            than afterwards, or has joined its peers later.
    """

    def __init__(self) -> None:
        self._sums = np.zeros((len(Tally), 0))  # fading, of the counts that are older than the shortest window
        self._latest = np.zeros((len(Tally), 0))  # the shortest window
        self._first = np.zeros(0)  # its tries before the first rejection
        self._later = np.zeros((len(Tally), 0))  # the counts from then on
        self.was_usual = {row: np.zeros(0, np.bool_) for row in (Tally.SLOW, Tally.REJECTED)}

    def rearrange(self, positions: Indices) -> None:
        """Reorder the servers by their previous positions; -1 is a new server."""
        is_newcomer = bool(self._sums.any())
        self._sums, self._latest, self._first, self._later = (
            rearranged(values, positions, 0.0) for values in (self._sums, self._latest, self._first, self._later)
        )
        self.was_usual = {row: rearranged(usual, positions, is_newcomer) for row, usual in self.was_usual.items()}

    def add(self, length_s: float, servers: LoggedServers, counts: Floats, windows: Floats) -> None:
        """Take in the counts of a reading, and the windows that end with it."""
        older, self._latest = np.maximum(self._latest + counts - windows[0], 0.0), windows[0]
        self._sums = self._sums * math.exp(-length_s / MEMORY_S) + older
        pasts = np.maximum(self._sums + windows[0] - windows, 0.0)
        tries, past_tries = windows[:, Tally.TRIES], pasts[:, Tally.TRIES]
        for row, was_usual in self.was_usual.items():
            was_usual[:] |= servers.isolated | servers.partly
            has_past = past_tries > np.maximum(_FADED * tries, _TRIES_MIN[row])
            past_share = pasts[:, row] / np.maximum(past_tries, 1.0)
            is_worse = has_past & (past_share <= USUAL_MAX) & (windows[:, row] > WORSE_TIMES * past_share * tries)
            is_worse &= ~was_usual
            if is_worse.any():
                figures = (values[is_worse] for values in (windows[:, row], tries, pasts[:, row], past_tries))
                is_worse[is_worse] = nats_between(*figures) > WORSE_NATS
                was_usual[:] |= is_worse.any(axis=0)
        self._compare_with_first(counts)

    def _compare_with_first(self, counts: Floats) -> None:
        """A server that its balancer starves has too short a past for the windows, but its first answers may do."""
        has_rejected = self._later[Tally.REJECTED] + counts[Tally.REJECTED] > 0.0
        self._first += counts[Tally.TRIES] * ~has_rejected
        self._later += counts * has_rejected
        was_usual = self.was_usual[Tally.REJECTED]
        if (in_doubt := has_rejected & (self._first > 0.0) & ~was_usual).any():
            (rejected, tries), first = self._later[[Tally.REJECTED, Tally.TRIES]][:, in_doubt], self._first[in_doubt]
            was_usual[in_doubt] = nats_between(rejected, tries, np.zeros_like(first), first) > FIRST_NATS

    def overtaken(self, servers: LoggedServers, windows: Floats) -> Bools:
        """bool[N], the servers whose peers have become quicker by more than they have become slower themselves."""
        own = np.array([counts[[Tally.LOG_MS, Tally.TIMED]] for counts in (self._sums, windows[0])])
        peers = np.array([[sum_of_others(row, servers.group) for row in counts] for counts in own])
        own_rise, peers_rise = (np.diff(by[:, 0] / np.maximum(by[:, 1], 1.0), axis=0)[0] for by in (own, peers))
        is_known = (own[0, 1] >= PAST_MIN) & (peers[:, 1] > 0.0).all(axis=0)
        return np.asarray(is_known & (-peers_rise > np.maximum(own_rise, QUICKER)))
