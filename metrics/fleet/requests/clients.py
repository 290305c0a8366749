"""Finds the bad requests that a single client may have caused, so that no client decides what happens to a server."""

import numpy as np

from metrics.fleet.detector.interval import Symptom
from metrics.fleet.detector.server_state import ServerState
from metrics.fleet.requests.latest import LatestRequests
from metrics.fleet.requests.table import NETWORK_BITS, UNKNOWN_CLIENT, Bools, Indices, Integers, Requests, stable_order

PROXY_SHARE = 0.25  # of the peers' requests, from which a client stands for many, like a proxy or a load test
PROXY_SAMPLE = 16  # requests of each peer that show this


class RepeatedClients(ServerState):
    """The clients of the last two requests with each symptom, at each server."""

    def __init__(self) -> None:
        self._clients = np.zeros((2, len(Symptom), 0), np.int64)

    def among(self, requests: Requests, symptom: Integers, group: Indices, latest: LatestRequests) -> Bools:
        """The requests that have the client or the network of one of these two, and that of no proxy.

        `symptom` is negative for a good request. The requests are in the order of time, and already in `latest`.
        """
        is_repeated = np.zeros(len(requests), np.bool_)
        rows = np.flatnonzero(symptom >= 0)
        key = requests.server[rows].astype(np.intp) * len(Symptom) + symptom[rows]
        order = stable_order(key)
        rows = rows[order]
        key = key[order]
        server = requests.server[rows]
        client = requests.client[rows]
        cells = (symptom[rows], requests.server[rows])
        is_first = np.diff(key, prepend=-1) > 0
        is_last = np.diff(key, append=-1) != 0
        previous = np.where(is_first, self._clients[0][cells], np.roll(client, 1))
        earlier = np.where(is_first, self._clients[1][cells], np.roll(previous, 1))
        self._clients[:, cells[0][is_last], server[is_last]] = client[is_last], previous[is_last]
        for bits in (-1, NETWORK_BITS):
            sender = client & bits
            is_same = ((sender == previous & bits) | (sender == earlier & bits)) & (sender != UNKNOWN_CLIENT)
            if (same := np.flatnonzero(is_same)).size:
                is_repeated[rows[same]] |= ~_is_proxy(sender[same], server[same], group, latest, bits)
        return is_repeated


def _is_proxy(sender: Integers, server: Integers, group: Indices, latest: LatestRequests, bits: int) -> Bools:
    """Whether each sender has sent much of what the peers of its server got; one try may be of the same request."""
    sample = latest.client[:PROXY_SAMPLE] & bits
    sizes = np.minimum(latest.count, PROXY_SAMPLE)
    counts = []
    for owner in (group, np.arange(len(group))):
        salt = owner.astype(np.int64) * 0x1E3779B97F4A7C15  # it overflows, and mixes the bits
        keys = np.sort(sample ^ salt, axis=None)
        wanted = sender ^ salt[server]
        counts.append(keys.searchsorted(wanted, side="right") - keys.searchsorted(wanted))
    at_peers = counts[0] - counts[1]
    peers_requests = (np.bincount(group, sizes)[group] - sizes)[server]
    return np.asarray((at_peers > 1) & (at_peers >= PROXY_SHARE * peers_requests))
