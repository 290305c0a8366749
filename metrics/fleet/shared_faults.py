"""Finds faults of several servers that draining single ones cannot solve: an outage, or a bad release.

Both are judged by the errors of the middle window, for each service. In an outage, most servers fail. In a bad
release, most of the servers that were started last fail, clearly more often than the older ones. A single failing
server is neither, unless its service has no other.
"""

from functools import partial

import numpy as np

from metrics.figures import SharedFault
from metrics.fleet.coverage import served
from metrics.fleet.statistics import group_limits
from metrics.observation import Fleet, Topology

NEW_S = 3600.0  # a server that was started more recently belongs to the latest release
SERVERS_MIN = 2
MOST = 0.75  # share of the servers that must fail


def failing_releases(fleet: Fleet, topology: Topology) -> list[SharedFault]:
    """The latest release of each service whose servers fail; a service without older servers has none."""
    if fleet.counts.up_s is None:
        return []
    faults: dict[int, SharedFault] = {}
    by_service = partial(np.bincount, topology.service_of, minlength=len(topology.services))
    for counts in fleet.counts.requests:
        if counts.warms_up:
            continue  # new servers are slow for a while
        bad, total = served(fleet, counts)
        new, older = (total > 0.0) & (fleet.counts.up_s < NEW_S), (total > 0.0) & (fleet.counts.up_s >= NEW_S)
        with np.errstate(invalid="ignore", divide="ignore"):
            share, usual = (by_service(bad * nodes) / by_service(total * nodes) for nodes in (new, older))
            worse = new & (bad / total - usual[topology.service_of] > counts.worse_by)
        count = by_service(new)
        failing = (
            (count >= SERVERS_MIN)
            & (by_service(older) > 0)
            & (by_service(bad * new) >= group_limits(fleet.counts.bad_min, topology.service_of))
            & (by_service(worse) >= MOST * count)
        )
        for service in np.flatnonzero(failing).tolist():
            age_s = float(fleet.counts.up_s[new & (topology.service_of == service)].max())
            figures = int(count[service]), float(share[service]), counts.meaning, age_s, float(usual[service])
            faults.setdefault(service, SharedFault(*figures, service=topology.services[service]))
    return [faults[service] for service in sorted(faults)]


def outages(fleet: Fleet, topology: Topology, share_max: float) -> list[SharedFault]:
    """The servers of each service in which most servers fail more than this share of their requests."""
    faults: dict[int, SharedFault] = {}
    by_service = partial(np.bincount, topology.service_of, minlength=len(topology.services))
    servers = np.bincount(topology.service_of, minlength=len(topology.services))
    servers_min = np.clip(servers, 1, SERVERS_MIN)  # the only one may fail as well
    for counts in fleet.counts.requests:
        if counts.warms_up:
            continue
        bad, total = served(fleet, counts)
        count, failing, failed = (by_service(values) for values in (total > 0.0, bad > share_max * total, bad))
        is_outage = (count >= servers_min) & (failed >= group_limits(fleet.counts.bad_min, topology.service_of))
        for service in np.flatnonzero(is_outage & (failing >= MOST * count)).tolist():
            share = float(failed[service] / by_service(total)[service])
            figures = int(failing[service]), share, counts.meaning
            fault = SharedFault(*figures, service=topology.services[service], busy=int(count[service]))
            faults.setdefault(service, fault)
    return [faults[service] for service in sorted(faults)]
