"""Reads the response times of past days from a balancer's stored counts, to fill an empty memory of what is usual."""

from collections.abc import Iterator

import numpy as np

from controller.sources.usual_keeper import PAST_EVIDENCE_S, PAST_S, PAST_STEP_S
from metrics.fleet.usual.memory import Reading, ServerTimes
from metrics.observation import Count, ServiceId, Topology
from metrics.store.activity_store import ActivityStore, Row

PART_S = 3600.0  # of rows that are fetched together
LATEST_STEP_S = 30.0  # in the latest part, which may have the beginning of a problem that still lasts


def stored_readings(store: ActivityStore | None, topology: Topology, now_s: float) -> Iterator[Reading]:
    """Yield readings of the stored counts, newest first. Servers that have left count for their service too.

    Raises:
        StoreFailedError, NotPermittedError: the file cannot be read.
    """
    if store is None or not store.path.exists():
        return
    earliest_s = now_s + 1.0
    for until_s in np.arange(now_s, now_s - PAST_S, -PART_S).tolist():
        for row in reversed(list(store.rows(until_s - PART_S, until_s))):
            for reading in _readings(row, topology, LATEST_STEP_S if until_s == now_s else PAST_STEP_S):
                if reading.at_s < earliest_s:  # a row may lie in two parts, or two processes may have stored it
                    earliest_s = reading.at_s
                    yield reading


def _readings(row: Row, topology: Topology, step_s: float) -> Iterator[Reading]:
    times, counts = row.unpacked()
    services, service_of = np.unique([_service_of(server, topology) for server in row.servers], return_inverse=True)
    for ticks in reversed(np.array_split(np.arange(len(times)), max(1, round(len(times) / step_s)))):
        length_s = max(float(times[ticks, 1].sum()), 1.0)
        of_ticks = counts[:, :, ticks[0] : ticks[-1] + 1]
        sums = np.asarray(np.nansum(of_ticks, axis=2, dtype=np.float64))
        answered, took_ms = sums[[Count.ANSWERED, Count.TOOK_MS]]
        # The sum of a quick server can be 0 by rounding, which shows no response time.
        time_ms = took_ms / np.where((answered > 0.0) & (took_ms > 0.0), answered, np.nan)
        servers = ServerTimes(time_ms, sums[Count.ENDED] / length_s, sums[Count.ERRORS] / length_s)
        evidence_s = PAST_EVIDENCE_S * length_s / PAST_STEP_S
        yield Reading(times.item(ticks[-1], 0), length_s, evidence_s, services.tolist(), service_of, servers)


def _service_of(server: str, topology: Topology) -> ServiceId:
    """Return the service of a server. The name of one that has left begins with it, unless there is only one."""
    if server in topology.index:
        return topology.services[int(topology.service_of[topology.index[server]])]
    if len(topology.services) == 1 and not topology.short_name(0):
        return topology.services[0]
    return server.rpartition("/")[0]
