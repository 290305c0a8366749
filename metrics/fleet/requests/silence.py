"""Finds servers that answer nothing while their peers go on: a request is only logged when it ends.

A server that was removed looks the same as one that hangs. So a silence that has ended is a fault only if requests have
waited in it, and the caller decides what a silence that still lasts means.
"""

from collections.abc import Iterator

import numpy as np

from metrics.fleet.requests.comparison import CLIENTS_MIN, WINDOW, Comparison, Rows
from metrics.fleet.requests.faults import Fault, FaultKind
from metrics.fleet.requests.table import Indices, Integers, run_starts, stable_order

KNOWN_REQUESTS = 32  # latest requests of a server, which show how often it gets one
MISSED_REQUESTS = 24.0  # that it would have got in the silence
LONGEST_TIMES = 4.0  # a silence is so many times as long as its longest pause, and its longest request
SILENT_MIN_S = 3.0
WAITED = 0.5  # part of a silence for which one of the next requests must have waited


def ended_silences(comparison: Comparison) -> Iterator[Fault]:
    """The silences that a new request has ended, after waiting for much of it."""
    pause_s, position = np.diff(comparison.at_s), comparison.position
    is_long = (pause_s >= SILENT_MIN_S) & comparison.is_new[1:]
    lasts = np.flatnonzero(is_long[KNOWN_REQUESTS:]) + KNOWN_REQUESTS
    lasts = lasts[comparison.table.took_ms[position[lasts + 1]] >= 1000.0 * WAITED * pause_s[lasts]]
    lasts = lasts[comparison.server[lasts - KNOWN_REQUESTS] == comparison.server[lasts + 1]]
    return _silences(comparison.table, position, lasts, position[lasts + 1])


def lasting_silences(rows: Rows, service_of: Integers) -> Iterator[Fault]:
    """The silences that last until the latest request of the service; `rows` are sorted by service and time."""
    if not len(rows):
        return iter(())
    service, position = service_of[rows.server], stable_order(rows.server)
    service_ends = np.append(run_starts(service)[1:], len(rows))
    starts = run_starts(rows.server[position])
    ends = np.append(starts[1:], len(rows))
    lasts = ends[ends - starts > KNOWN_REQUESTS] - 1
    end = service_ends[service_ends.searchsorted(position[lasts], side="right")] - 1
    is_long = rows.at_s[end] - rows.at_s[position[lasts]] >= SILENT_MIN_S
    if not is_long.any():
        return iter(())
    return _silences(rows, position, lasts[is_long], end[is_long])


def _silences(rows: Rows, position: Indices, lasts: Indices, ends: Indices) -> Iterator[Fault]:
    """The silences after `position[lasts]` that chance does not explain; they last until the positions `ends`."""
    known, until_s = position[lasts[:, None] + np.arange(-KNOWN_REQUESTS, 1)], rows.at_s[ends]
    lasts = position[lasts]
    silent_s, pauses_s = until_s - rows.at_s[lasts], np.diff(rows.at_s[known], axis=1)
    longest_s = np.fmax(pauses_s.max(axis=1), np.fmax.reduce(rows.took_ms[known], axis=1) / 1000.0)
    needed_s = np.maximum(np.maximum(MISSED_REQUESTS * pauses_s.mean(axis=1), LONGEST_TIMES * longest_s), SILENT_MIN_S)
    # The peers must have gone on. A service that has become quiet as a whole has no silent server.
    numbers = rows.number[known]
    peers_went_on = rows.number[ends] - numbers[:, -1]
    needed = MISSED_REQUESTS * np.maximum((numbers[:, -1] - numbers[:, 0]) / KNOWN_REQUESTS - 1.0, 1.0)
    part = np.maximum(needed_s / silent_s, needed / np.maximum(peers_went_on, 1))
    for index in np.flatnonzero(part <= 1.0).tolist():
        server, since_s = int(rows.server[lasts[index]]), float(rows.at_s[lasts[index]])
        clients = np.unique(rows.client[known[index]])
        # A few clients that stay with one server may just have left.
        meanwhile = rows.client[max(lasts[index] + 1, ends[index] - WINDOW + 1) : ends[index]]
        if len(clients) >= CLIENTS_MIN or np.isin(meanwhile, clients).any():
            proven_s = since_s + float(part[index] * silent_s[index])
            yield Fault(server, FaultKind.SILENT, since_s, proven_s, float(until_s[index]))
