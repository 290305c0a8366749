"""Finds the servers that a balancer ejects again and again, so that they never serve for long enough to be judged.

A balancer also ejects healthy servers: by Envoy's defaults, one failed request can suffice if the peers had none. So a
server is a suspect only from its second ejection on, if its errors since shortly before the first are too many for
chance. The balancer already keeps it out most of the time, so it is reported and not drained.

The test is a likelihood-ratio test of two proportions (G-test), the server's errors against its peers', with a
Bonferroni correction for the size of the group. `model.py` has the formulas.
"""

import math
from collections.abc import Collection
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from metrics.fleet.logged.suspects import SPREAD_S, Suspect
from metrics.fleet.model import limit_nats, nats_between
from metrics.fleet.statistics import group_sizes, sum_of_others
from metrics.observation import Activity, Count, Floats, NodeId, PerNode, RequestCounts

MEMORY_S = 600.0  # time without an ejection after which a server's earlier ones are forgotten


@dataclass(slots=True)
class _Series:
    """The ejections of one server."""

    counts: Floats  # failed and all requests, its own and then its peers'
    first_s: float  # the first reading at which it was out
    ejected_s: float  # the latest reading at which it was out
    has_returned: bool = False  # shown by new requests, since it may be out again by the next reading


class EjectedServers:
    """The recent ejections of the servers of one fleet."""

    def __init__(self) -> None:
        self._series: dict[NodeId, _Series] = {}

    def suspects(
        self,
        ejected: Collection[NodeId],
        activity: Activity,
        errors: RequestCounts,
        group: NDArray[np.int32],
        bad_min: PerNode,
    ) -> dict[NodeId, Suspect]:
        """Take in a reading, and return the suspects among the servers that are `ejected` now.

        The windows of `errors` include this reading.
        """
        self._series = {
            node: series for node, series in self._series.items() if activity.at_s - series.ejected_s < MEMORY_S
        }
        if not ejected and not self._series:
            return {}
        latest = _with_peers(activity.counts[Count.ERRORS], activity.counts[Count.ENDED], group)
        before = _with_peers(errors.bad[errors.middle], errors.of[errors.middle], group)
        required = limit_nats(group_sizes(group))
        errors_min = np.broadcast_to(bad_min, len(group))
        suspects = {}
        for index, node in enumerate(activity.servers):
            if (series := self._series.get(node)) is None:
                if node in ejected:
                    self._series[node] = _Series(before[:, index], activity.at_s, activity.at_s)
                continue
            series.counts = series.counts + latest[:, index]
            has_requests = bool(activity.counts[Count.STARTED, index] > 0.0)
            series.has_returned |= has_requests and activity.at_s - series.first_s >= SPREAD_S
            if node not in ejected:
                continue
            series.ejected_s = activity.at_s
            bad, total, peers_bad, peers_total = series.counts.tolist()
            is_worse = bad >= errors_min[index] and bad * peers_total > peers_bad * total
            if series.has_returned and is_worse and nats_between(*series.counts) > required[index]:
                suspects[node] = Suspect(round(bad), round(total), math.nan, peers_bad / peers_total, is_starved=True)
        return suspects


def _with_peers(bad: Floats, total: Floats, group: NDArray[np.int32]) -> Floats:
    """float64[4, N], these counts of each server, and those of its peers; unknown ones count as 0."""
    bad, total = np.nan_to_num([bad, np.fmax(bad, total)]).astype(np.float64)
    return np.array([bad, total, sum_of_others(bad, group), sum_of_others(total, group)])
