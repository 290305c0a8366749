"""Counts the requests that reach a drained server in its first seconds, before any window lies after the drain."""

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from metrics.observation import Count, Fleet, NodeId, Topology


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
    out_s = fleet.counts.evidence_s
    is_after_drain = out_s > activity.length_s / 2.0  # the reading that shows a drain began before it
    totals = {}
    for index in np.flatnonzero(~fleet.servers.serving & is_after_drain & (out_s <= for_s)).tolist():
        node = topology.nodes[index]
        total = earlier.get(node)
        if total is None or total.until_s != activity.at_s:
            if total is None or activity.at_s - total.until_s > 1.5 * activity.length_s:  # a reading is missing
                total = FirstRequests(activity.at_s)
            began, failed = np.nan_to_num(activity.counts[[Count.STARTED, Count.ERRORS], index]).tolist()
            # A failure beyond the requests that began after the drain is that of an older one.
            began += total.began
            total = FirstRequests(
                activity.at_s, total.length_s + activity.length_s, began, min(total.failed + failed, began)
            )
        totals[node] = total
    return totals
