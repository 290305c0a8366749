"""Names two faults that most servers of a service share, by thresholds on the requests of the middle window.

In an *outage*, most servers fail. In a *failing release*, most of the servers that were started last fail, clearly more
often than the older ones. A single failing server is neither, unless its service has no other.
"""

from functools import partial

import numpy as np

from metrics.figures import SharedFault
from metrics.fleet.account import Accounts
from metrics.fleet.coverage import served
from metrics.fleet.statistics import group_limits
from metrics.kpi import ERROR_RATIO, SLOW_RATIO
from metrics.observation import Fleet, Topology
from metrics.small_arrays import has_any

NEW_S = 3600.0  # a server that was started more recently belongs to the latest release
SERVERS_MIN = 2  # servers with requests that a shared fault needs
FAILING_SHARE_MIN = 0.75  # share of these servers that must fail


def failing_releases(fleet: Fleet, topology: Topology) -> list[SharedFault]:
    """The latest release of each service whose servers fail; a service without older servers has none."""
    up_s = fleet.counts.up_s
    if up_s is None:
        return []
    faults: dict[int, SharedFault] = {}
    by_service = partial(np.bincount, topology.service_of, minlength=len(topology.services))
    for counts in fleet.counts.requests:
        if counts.warms_up:
            continue  # new servers are slow for a while
        bad, total = served(fleet, counts)
        is_new = (total > 0.0) & (up_s < NEW_S)
        if not has_any(bad[is_new]):
            continue
        is_older = (total > 0.0) & (up_s >= NEW_S)
        with np.errstate(invalid="ignore", divide="ignore"):
            new_share = by_service(bad * is_new) / by_service(total * is_new)
            older_share = by_service(bad * is_older) / by_service(total * is_older)
            is_worse = is_new & (bad / total - older_share[topology.service_of] > counts.worse_by)
        new_servers = by_service(is_new)
        is_failing = (
            (new_servers >= SERVERS_MIN)
            & (by_service(is_older) > 0)
            & (by_service(bad * is_new) >= group_limits(fleet.counts.bad_min, topology.service_of))
            & (by_service(is_worse) >= FAILING_SHARE_MIN * new_servers)
        )
        for service in np.flatnonzero(is_failing).tolist():
            fault = SharedFault(
                servers=int(new_servers[service]),
                share=float(new_share[service]),
                meaning=counts.meaning,
                age_s=float(up_s[is_new & (topology.service_of == service)].max()),
                older_share=float(older_share[service]),
                service=topology.services[service],
            )
            faults.setdefault(service, fault)
    return [faults[service] for service in sorted(faults)]


def outages(fleet: Fleet, topology: Topology, share_max: float, accounts: Accounts | None = None) -> list[SharedFault]:
    """The servers of each service in which most servers fail more than this share of their requests.

    The reported share of failures is that of the service's account, which counts a retried request once.
    """
    faults: dict[int, SharedFault] = {}
    by_service = partial(np.bincount, topology.service_of, minlength=len(topology.services))
    for counts in fleet.counts.requests:
        if counts.warms_up:
            continue
        bad, total = served(fleet, counts)
        is_failing = bad > share_max * total
        if not has_any(is_failing):
            continue
        busy_servers = by_service(total > 0.0)
        failing_servers = by_service(is_failing)
        bad_requests = by_service(bad)
        is_outage = (
            (busy_servers >= np.clip(by_service(), 1, SERVERS_MIN))  # the only one may fail as well
            & (bad_requests >= group_limits(fleet.counts.bad_min, topology.service_of))
            & (failing_servers >= FAILING_SHARE_MIN * busy_servers)
        )
        for service in np.flatnonzero(is_outage).tolist():
            share = float(bad_requests[service] / by_service(total)[service])
            account = accounts.of_service(service) if accounts and counts.kpi == ERROR_RATIO else None
            if account is not None and account.sees_users and account.requests:
                share = account.share
            fault = SharedFault(
                servers=int(failing_servers[service]),
                share=share,
                meaning=counts.meaning,
                service=topology.services[service],
                busy=int(busy_servers[service]),
                is_slow=counts.kpi == SLOW_RATIO,
            )
            faults.setdefault(service, fault)
    return [faults[service] for service in sorted(faults)]
