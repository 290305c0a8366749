"""Finds the bad requests that a single client may have caused, so that no client decides what happens to a server.

There are two heuristics, and each is applied to clients and to their networks (a *sender* is either):

- `RepeatedClients`: a bad request has the same sender as one of the server's last two with that symptom. A sender with
  a large share of the peers' traffic is exempt, since it is probably a proxy.
- `common_failures`: the sender's requests fail at all servers.
"""

import numpy as np

from metrics.fleet.detector.common_failures import FAILED_MIN, FAILED_SHARE, fails_everywhere
from metrics.fleet.detector.interval import Symptom
from metrics.fleet.detector.server_state import PerServerArrays
from metrics.fleet.requests.latest import LatestRequests
from metrics.fleet.requests.table import (
    NETWORK_BITS,
    UNKNOWN_CLIENT,
    Bools,
    Indices,
    Integers,
    Requests,
    run_starts,
    shifted,
    stable_order,
)
from metrics.small_arrays import has_all, indices_of

PROXY_SHARE = 0.25  # a sender with this share of the peers' requests stands for many, like a proxy or a load test
PROXY_SAMPLE = 16  # the number of each peer's requests from which that share is estimated


class RepeatedClients(PerServerArrays):
    """The clients of the last two requests with each symptom, at each server."""

    def __init__(self) -> None:
        self._clients = np.zeros((2, len(Symptom), 0), np.int64)

    def among(self, requests: Requests, symptom: Integers, group: Indices, latest: LatestRequests) -> Bools:
        """Return which bad requests repeat the sender of one of the last two, unless that sender is a proxy.

        `symptom` is negative for a good request. The requests are in the order of time, and already in `latest`.
        """
        is_repeated = np.zeros(len(requests), np.bool_)
        rows = indices_of(symptom >= 0)
        if not rows.size:
            return is_repeated
        key = requests.server[rows].astype(np.intp) * len(Symptom) + symptom[rows]
        order = stable_order(key)
        rows = rows[order]
        key = key[order]
        server = requests.server[rows]
        client = requests.client[rows]
        first = run_starts(key)
        last = np.append(first, len(key))[1:] - 1
        cells = (symptom[rows[first]], server[first])
        previous = shifted(client, first, self._clients[0][cells])
        earlier = shifted(previous, first, self._clients[1][cells])
        self._clients[0][cells] = client[last]
        self._clients[1][cells] = previous[last]
        for bits in (-1, NETWORK_BITS):
            sender = client & bits
            is_same = ((sender == previous & bits) | (sender == earlier & bits)) & (sender != UNKNOWN_CLIENT)
            if (same := indices_of(is_same)).size:
                runs = run_starts(sender[same], server[same])  # behind a proxy, a server has a single run
                is_proxy = _is_proxy(sender[same[runs]], server[same[runs]], group, latest, bits)
                if not has_all(is_proxy):
                    is_repeated[rows[same]] |= ~is_proxy.repeat(np.diff(runs, append=len(same)))
        return is_repeated


def common_failures(requests: Requests, failed: Indices, group: Indices, latest: LatestRequests) -> Indices:
    """Of the rows with `failed` requests, return those of the clients or networks that fail at all servers."""
    if not failed.size:
        return failed
    has_failed = latest.has_failed()
    failures = has_failed.sum(axis=0)
    failed_group = group[requests.server[failed]]
    may_be_common = (np.bincount(group, failures) >= FAILED_MIN) & (np.bincount(group, failures > 0) > 1)
    is_common = np.zeros(len(failed), np.bool_)
    for number in set(failed_group[may_be_common[failed_group]].tolist()):
        servers = indices_of(group == number)
        is_filled = latest.is_filled().take(servers, axis=1)
        server = np.broadcast_to(np.arange(len(servers)), is_filled.shape)[is_filled]
        clients = latest.client.take(servers, axis=1)[is_filled]
        are_failures = has_failed.take(servers, axis=1)[is_filled]
        for bits in (-1, NETWORK_BITS):
            senders = requests.client[failed] & bits
            for sender in _failing_senders(clients & bits, server, are_failures, senders):
                is_common |= (failed_group == number) & (senders == sender)
    return failed[is_common]


def _failing_senders(sender: Integers, server: Indices, has_failed: Bools, suspects: Integers) -> list[int]:
    """Return the senders that fail at all servers, by a sample of one group; none if no suspect can."""
    failures = _occurrences(suspects, sender[has_failed])
    is_frequent = failures >= FAILED_MIN
    candidates = dict(zip(suspects[is_frequent].tolist(), failures[is_frequent].tolist(), strict=True))
    if all(count < FAILED_SHARE * np.count_nonzero(sender == candidate) for candidate, count in candidates.items()):
        return []
    senders, cause = np.unique(sender, return_inverse=True)
    servers = int(server.max()) + 1
    pairs, pair, counts = np.unique(cause * servers + server, return_inverse=True, return_counts=True)
    failed = np.bincount(pair[has_failed], minlength=len(pairs)).astype(np.float64)
    is_common = fails_everywhere(pairs // servers, np.zeros(len(senders), np.intp), failed, 1.0 * counts)
    return list(senders[is_common & (senders != UNKNOWN_CLIENT)].tolist())


def _is_proxy(sender: Integers, server: Integers, group: Indices, latest: LatestRequests, bits: int) -> Bools:
    """Whether each sender has sent much of what the peers of its server got; one try may be of the same request."""
    peers = indices_of(np.bincount(group[server], minlength=group.max() + 1)[group])
    sample = latest.client[:PROXY_SAMPLE]
    sizes = np.minimum(latest.count, PROXY_SAMPLE)
    salt = group.astype(np.int64) * 0x1E3779B97F4A7C15  # a multiplicative hash keeps the groups apart
    in_group = _occurrences(sender ^ salt[server], (sample.take(peers, axis=1) & bits) ^ salt[peers])
    at_peers = in_group - ((sample.take(server, axis=1) & bits) == sender).sum(axis=0)
    peers_requests = (np.bincount(group, sizes)[group] - sizes)[server]
    is_large_part = at_peers >= PROXY_SHARE * peers_requests
    return np.asarray((at_peers > 1) & is_large_part)


def _occurrences(numbers: Integers, values: Integers) -> Indices:
    """How often each of the `numbers` is among the values."""
    ordered = np.sort(values, axis=None)
    return ordered.searchsorted(numbers, side="right") - ordered.searchsorted(numbers)
