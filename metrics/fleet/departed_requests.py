"""Estimates what remains in each window of the requests that departed servers have reported.

The counts of a server leave with it. Without this estimate, a rollout that removes good servers would raise the share
of failures, and removing a bad server would hide its failures at once. A balancer's counters and its log have exact
totals for each service, so only the servers' own metrics need it.

The method is linear interpolation between a server's last window totals, at the part of each window before it left.
"""

from typing import NamedTuple

import numpy as np

from metrics.observation import Floats, NodeId, ServiceId, Topology


class Departure(NamedTuple):
    """The last counts of a server. `good` and `bad` are float64[W], in windows that ended at `at_s`."""

    node: NodeId
    service: ServiceId
    at_s: float
    good: Floats
    bad: Floats


def departed_requests(
    departures: list[Departure], topology: Topology, windows_s: tuple[float, ...], now_s: float
) -> Floats:
    """Return float64[2, W, S], the good and the bad requests of these servers in the windows that end now."""
    totals = np.zeros((2, len(windows_s), len(topology.services)))
    for departure in departures:
        service = topology.services.index(departure.service)
        overlaps_s = np.array(windows_s) - (now_s - departure.at_s)
        for row, counts in enumerate((departure.good, departure.bad)):
            totals[row, :, service] += np.interp(overlaps_s, (0.0, *windows_s), (0.0, *counts))
    return totals
