"""Notices from a log that a balancer keeps each client, or each route, with one server."""

import math

import numpy as np

from metrics.fleet.positions import rearranged
from metrics.fleet.requests.table import UNKNOWN_CLIENT, Bools, Indices, Integers, Requests

SLOTS = 16_381  # for the latest server of clients and routes; a prime
MEMORY_S = 300.0  # time constant
RETURNS_MIN = 8.0  # requests of clients or routes that were seen before
SAME_SERVER = 0.9  # share of them


class Affinity:
    """How often a server's requests come from the same clients, or go to the same routes, as at that server before."""

    def __init__(self) -> None:
        self._keys, self._servers = np.zeros((2, 2, SLOTS), np.int64)  # for clients and for routes
        self._returns = np.zeros((2, 2, 0))  # for the same: fading sums of all returns, and of those to the same server

    def keeps_clients(self, group: Integers) -> Bools:
        """bool[N], the servers of the groups in which clients or routes nearly always return to the same server."""
        returns, to_same = (np.array([np.bincount(group, own) for own in self._returns[:, row]]) for row in (0, 1))
        return np.asarray(((returns >= RETURNS_MIN) & (to_same >= SAME_SERVER * returns))[:, group].any(axis=0))

    def rearrange(self, positions: Indices) -> None:
        """Reorder the servers by their previous positions; -1 is a new server."""
        self._returns, self._keys[:] = rearranged(self._returns, positions, 0.0), 0

    def add(self, length_s: float, requests: Requests, group: Integers) -> None:
        """Take in the requests of a reading; servers with equal `group` are peers."""
        self._returns *= math.exp(-length_s / MEMORY_S)
        server, of_group = requests.server, group[requests.server].astype(np.int64) << 32
        for kind, values in enumerate((requests.client, requests.route + 1)):
            keys = np.where(values == UNKNOWN_CLIENT, 0, values.astype(np.int64) ^ of_group)
            slots = keys % SLOTS
            has_returned = (self._keys[kind, slots] == keys) & (keys != 0)
            for row, rows in enumerate((has_returned, has_returned & (self._servers[kind, slots] == server))):
                self._returns[kind, row] += np.bincount(server[rows], minlength=len(group))
            self._keys[kind, slots], self._servers[kind, slots] = keys, server
