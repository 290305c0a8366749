"""Measures how long servers are slow after a start, from what their balancer counted.

Caches and connection pools are empty then, and code is compiled. A server has started when it gets requests again
after a while without any. It has warmed up once its mean duration is no longer unusual beside the median of its peers.
The result is a heuristic: the longest warm-up among the latest starts, plus one step as a margin.
"""

from collections.abc import Iterable

import numpy as np
from numpy.typing import NDArray

from metrics.fleet.counted.durations import alike_up_to_ms
from metrics.fleet.detector.warm_ups import SETTLE_S
from metrics.observation import Activity, Count

STEP_S = 30.0  # resolution of the counts
REQUESTS_MIN = 3  # answers that a mean duration needs
STARTS_MAX = 6  # how many of the latest starts are examined


def learned_warm_up_s(totals: Iterable[Activity], service_of: NDArray[np.int32]) -> float | None:
    """How long slowness is normal after a start, s; None if no start shows it.

    `totals` has counts of the same servers in steps of `STEP_S`; `service_of` is int32[N], equal for peers.
    """
    steps: dict[float, NDArray[np.float32]] = {}
    for activity in totals:
        steps[activity.at_s] = steps.get(activity.at_s, np.float32(0.0)) + activity.counts
    if not steps:
        return None
    first = min(steps)
    last = max(steps)
    counts = np.full((round((last - first) / STEP_S) + 1, len(Count), len(service_of)), np.nan, np.float32)
    for at_s, values in steps.items():
        counts[round((at_s - first) / STEP_S)] = values
    started = counts[:, Count.STARTED]
    answered = counts[:, Count.ANSWERED]
    mean_ms = np.where(answered >= REQUESTS_MIN, counts[:, Count.TOOK_MS] / np.maximum(answered, 1.0), np.nan)
    starts: list[NDArray[np.bool_]] = []
    for step, server in np.argwhere((started[1:] > 0.0) & (started[:-1] == 0.0))[::-1].tolist():
        peers = (service_of == service_of[server]) & (np.arange(len(service_of)) != server)
        after = mean_ms[step + 1 : step + 1 + round(SETTLE_S / STEP_S)]
        if len(starts) < STARTS_MAX and started[step, peers].any() and len(after) == SETTLE_S / STEP_S:
            own_ms = after[:, server]
            peers_ms = after[:, peers]
            is_measured = np.isfinite(own_ms) & np.isfinite(peers_ms).any(axis=1)
            is_slow = np.full(len(after), not is_measured.any())  # without requests, a start shows nothing
            usual_ms = np.nanmedian(peers_ms[is_measured], axis=1)
            is_slow[is_measured] = own_ms[is_measured] > alike_up_to_ms(usual_ms)
            starts.append(is_slow)
    return longest_warm_up_s(starts, STEP_S)


def longest_warm_up_s(starts: Iterable[NDArray[np.bool_]], margin_s: float) -> float | None:
    """The longest time after a start in which a server was slow, with a margin, s; None if no start shows it.

    Each start has bool[T], whether the server was slower than its peers in each `STEP_S` after it. A server that was
    still slow at the end has another fault, and does not count.
    """
    steps = [int(np.flatnonzero([True, *is_slow])[-1]) for is_slow in starts if not is_slow[-1]]
    return max(steps) * STEP_S + margin_s if steps else None
