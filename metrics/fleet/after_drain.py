"""Counts the requests that still reach a server in the first seconds after its drain, and how many of them fail.

The usual sliding windows still contain requests from before the drain at that time. So this is a running total for each
server, which restarts after a gap in the readings.
"""

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from metrics.observation import Count, Fleet, NodeId, Topology

GAP_INTERVALS = 1.5  # time between two readings beyond which one is missing


class FirstRequests(NamedTuple):
    """The requests that began and failed at a server in the `length_s` until the reading at `until_s`."""

    until_s: float
    length_s: float = 0.0
    began: float = 0.0
    failed: float = 0.0


def add_reading(
    earlier: Mapping[NodeId, FirstRequests], fleet: Fleet, topology: Topology, for_s: float
) -> dict[NodeId, FirstRequests]:
    """Add the latest reading to the counts of each server that has been out for at most `for_s`.

    The result is empty if the source sees requests only when they end, since they may be older than the drain.
    """
    activity = fleet.counts.activity
    traits = fleet.counts.traits
    if activity is None or traits is None or not traits.counts_open_requests or activity.servers != topology.nodes:
        return {}
    since_drain_s = fleet.counts.evidence_s  # a server's evidence begins anew when it is drained
    # The first reading covers an interval that began before the drain. Half an interval allows for jitter.
    is_after_drain = since_drain_s > activity.length_s / 2.0
    totals = {}
    for index in np.flatnonzero(~fleet.servers.serving & is_after_drain & (since_drain_s <= for_s)).tolist():
        node = topology.nodes[index]
        began, failed = np.nan_to_num(activity.counts[[Count.STARTED, Count.ERRORS], index]).tolist()
        totals[node] = _plus(earlier.get(node), FirstRequests(activity.at_s, activity.length_s, began, failed))
    return totals


def _plus(total: FirstRequests | None, reading: FirstRequests) -> FirstRequests:
    """The total with one more reading, unless it already includes that one."""
    if total is not None and total.until_s == reading.until_s:
        return total
    if total is None or reading.until_s - total.until_s > GAP_INTERVALS * reading.length_s:
        total = FirstRequests(reading.until_s)
    began = total.began + reading.began
    failed = min(total.failed + reading.failed, began)  # further failures are of requests from before the drain
    return FirstRequests(reading.until_s, total.length_s + reading.length_s, began, failed)
