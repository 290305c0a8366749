"""Estimates how long the requests that ended in a window have waited in the balancer's queue.

The balancer only says how many requests wait. It serves the oldest ones first, so the requests that have ended since a
reading show which of those in its queue are done. Unlike Little's law, this also holds while the queue changes.

The mean wait is the area under the queue length, counting only the requests that ended, divided by their number.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from metrics.observation import Floats


class QueueWaits(NamedTuple):
    """The waits of each service in each window; float64[W, S] each.

    Attributes:
        least_ms, most_ms: the range of the mean wait. The counts do not say in which order the servers end requests.
        untimed: the requests that were queued before the first reading, or have vanished from the queue uncounted.
    """

    least_ms: Floats
    most_ms: Floats
    untimed: Floats


def queue_waits(history: Floats, ages_s: Floats, lengths_s: Floats, windows_s: Sequence[float]) -> QueueWaits:
    """Estimate the waits from T readings, the oldest first, with their ages and lengths.

    `history` is float64[3, T, S]: the requests in the queue, those at the servers, and those that have ended.
    """
    queued, at_servers, ended = history
    vanished = np.maximum(-np.diff(queued, axis=0, prepend=queued[:1]) - ended, 0.0)
    gone = ended + vanished
    gone_since = gone.sum(axis=0) - gone.cumsum(axis=0)
    is_first = np.cumsum(history.any(axis=0), axis=0) == 1
    # The requests at the servers end either before those in the queue, or after them.
    ahead = np.array([np.zeros_like(at_servers), at_servers])
    done = np.clip(gone_since - ahead, 0.0, queued)
    rows = []
    for window_s in windows_s:
        is_inside = ages_s < window_s
        gone_inside = gone[is_inside].sum(axis=0)
        done_inside = done - np.clip(gone_since - gone_inside - ahead, 0.0, queued)
        means_ms = 1000.0 * (done_inside * lengths_s[:, None]).sum(axis=1) / np.maximum(gone_inside, 1.0)
        untimed = (done_inside[0] * is_first).sum(axis=0) + vanished[is_inside].sum(axis=0)
        rows.append((means_ms.min(axis=0), means_ms.max(axis=0), untimed))
    return QueueWaits(*np.array(rows).swapaxes(0, 1))
