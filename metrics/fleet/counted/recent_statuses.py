"""Counts the last answers of each server by their classes of status, which is all that a balancer's counters know."""

from collections import Counter

import numpy as np

from metrics.observation import Activity, Count, NodeId, columns_of
from metrics.recent_requests import RecentRequests
from metrics.small_arrays import has_any

REQUESTS_MIN = 64  # requests at which the newer sum is full, and so the fewest that are kept

_ROWS = np.array([Count.ENDED, Count.GIVEN_UP, Count.ERRORS, Count.NOT_CONNECTED, Count.REJECTED, Count.REDIRECTED])
_NEWER = slice(0, len(_ROWS))
_OLDER = slice(len(_ROWS), -1)  # the last row has the time of the latest request


class RecentStatuses:
    """Keeps two sums per server. A full newer sum replaces the older one, so a drained server keeps its counts."""

    def __init__(self) -> None:
        # Each reading replaces this as a whole, so that any thread may call `of`.
        self._latest = (tuple[NodeId, ...](), np.zeros((2 * len(_ROWS) + 1, 0)))
        self._knows_classes = True

    def add(self, activity: Activity) -> None:
        """Take in a reading."""
        servers, sums = self._latest
        sums = np.fmax(columns_of(sums, servers, activity.servers), 0.0)
        if has_any(is_full := sums[0] >= REQUESTS_MIN):
            sums[_OLDER, is_full] = sums[_NEWER, is_full]
            sums[_NEWER, is_full] = 0.0
        counts = np.fmax(activity.counts[_ROWS], 0.0)
        sums[_NEWER] += counts
        sums[-1, counts[0] + counts[1] > 0.0] = activity.at_s
        if has_any(activity.counts[Count.SERVICE_REJECTED] > 0.0):  # as at an Envoy that counts them only by service
            self._knows_classes = False
        self._latest = activity.servers, sums

    def of(self, server: NodeId, *, are_connections: bool = False) -> RecentRequests | None:
        """The last requests of a server, or its connections, which have no status; None without any."""
        servers, sums = self._latest
        if server not in servers:
            return None
        column = sums[:, servers.index(server)]
        ended, given_up, errors, not_connected, rejected, redirected = map(round, column[_NEWER] + column[_OLDER])
        counts = {
            "2xx" if self._knows_classes else "below 500": ended - errors - rejected - redirected,
            "3xx": redirected,
            "4xx": rejected,
            "5xx or no answer": errors - not_connected,
            "no connection": not_connected,
            "given up": given_up,
        }
        if are_connections:
            counts = {
                "contents unknown": ended - errors,
                "reset or closed without an answer": errors - not_connected,
                "no connection": not_connected,
                "no answer": given_up,
            }
        statuses = {status: count for status, count in Counter(counts).most_common() if count > 0}
        return RecentRequests(column.item(-1), statuses, are_connections=are_connections) if statuses else None
