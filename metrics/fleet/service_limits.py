"""Finds the services in which more requests fail or are slow than the limits of their KPIs allow."""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass

import numpy as np

from metrics.findings import Findings
from metrics.fleet.service_totals import DEVIATIONS
from metrics.kpi import ERROR_RATIO, Kpi, KpiStatus, Limit
from metrics.observation import Bools, Floats, NodeId, RequestCounts, ServiceId, Topology

BAD_MIN = 5.0  # requests; fewer show nothing, as for `fleet.bad_min`


@dataclass(frozen=True, slots=True, kw_only=True)
class OverLimit:
    """A share of a service's requests that is above the healthy limit of its KPI.

    Attributes:
        kpi, limit: the KPI, and its healthy limit.
        share: that of the service's bad requests, or of the time if `is_share_of_time`.
        is_critical: whether it is above the critical limit as well.
        meaning: what makes a request bad, as in `RequestCounts`.
        is_at_balancer: whether the requests fail at the balancer, without an error of a server.
        main_source: the server that has most of them, if the others together stay within the limit.
    """

    kpi: str
    limit: float
    share: float
    is_critical: bool
    meaning: str = ""
    is_share_of_time: bool = False
    is_at_balancer: bool = False
    main_source: NodeId | None = None


def over_limits(
    findings: Findings,
    topology: Topology,
    active: Bools,
    catalogue: Mapping[str, Kpi],
    deploying: Collection[ServiceId],
) -> dict[ServiceId, dict[str, OverLimit]]:
    """The shares that are above their limits now and in the longest window, by service and KPI.

    Only the `active` servers count. In a service that is `deploying`, less evidence is needed, and from only one of the
    windows, since a bad release must be stopped.
    """
    is_deploying = np.array([service in deploying for service in topology.services])
    by_service: dict[ServiceId, dict[str, OverLimit]] = {}
    for counts in findings.counts.requests:
        limit = _limit(catalogue, counts.kpi)
        if limit is None:
            continue
        for service, over in _of_servers(findings, topology, active, counts, limit, is_deploying):
            by_kpi = by_service.setdefault(service, {})
            if over.is_critical or over.kpi not in by_kpi:
                by_kpi[over.kpi] = over
    if (limit := _limit(catalogue, ERROR_RATIO)) is not None:
        for service, over in _at_balancer(findings, topology, limit):
            by_service.setdefault(service, {}).setdefault(ERROR_RATIO, over)
    return by_service


def _limit(catalogue: Mapping[str, Kpi], kpi: str) -> Limit | None:
    return catalogue[kpi].alert_limit if kpi in catalogue else None


def _of_servers(
    findings: Findings, topology: Topology, active: Bools, counts: RequestCounts, limit: Limit, is_deploying: Bools
) -> Iterator[tuple[ServiceId, OverLimit]]:
    """The services whose servers have too many bad requests by one signal."""

    def by_service(window: int) -> list[Floats]:
        amounts = findings.requests(counts.name, window)
        return [np.bincount(topology.service_of, own * active, len(is_deploying)).astype(np.float64) for own in amounts]

    (bad, total), (all_bad, all_total) = by_service(counts.middle), by_service(-1)
    recent, overall = _excess(bad, total, limit.healthy), _excess(all_bad, all_total, limit.healthy)
    is_above = (overall > DEVIATIONS) & (bad > limit.healthy * total)
    if counts.counts_requests:
        is_above |= is_deploying & (np.maximum(recent, overall) > 1.0) & (bad > 0.0)
    for index in np.flatnonzero(is_above).tolist():
        service, share = topology.services[index], float(bad[index] / total[index])
        if share <= limit.healthy:
            share = float(all_bad[index] / all_total[index])
        over = OverLimit(
            kpi=counts.kpi,
            limit=limit.healthy,
            share=share,
            is_critical=limit.status(share) is KpiStatus.CRITICAL,
            meaning=counts.meaning_in(service) if counts.counts_requests else counts.meaning,
            is_share_of_time=not counts.counts_requests,
            main_source=_main_source(findings, topology, counts, index, limit.healthy),
        )
        yield service, over


def _main_source(
    findings: Findings, topology: Topology, counts: RequestCounts, service: int, share_max: float
) -> NodeId | None:
    is_member = topology.service_of == service
    bad, total = (requests * is_member for requests in findings.requests(counts.name, -1))
    worst = int(bad.argmax())
    others_bad, others = bad.sum() - bad[worst], total.sum() - total[worst]
    are_others_fine = others > 0.0 and _excess(others_bad, others, share_max) <= DEVIATIONS
    has_most = bad[worst] > others_bad
    has_twice_their_share = bad[worst] * others > 2.0 * others_bad * total[worst]
    return topology.nodes[worst] if are_others_fine and has_most and has_twice_their_share else None


def _at_balancer(findings: Findings, topology: Topology, limit: Limit) -> Iterator[tuple[ServiceId, OverLimit]]:
    """The services whose clients see too many failures, by the balancer's count of whole services."""
    clients = findings.service_requests()
    if clients is None:
        return
    failed, requests = clients.failed[clients.middle], clients.requests[clients.middle]
    is_above = _excess(clients.failed[-1], clients.requests[-1], limit.healthy) > DEVIATIONS
    # The errors of servers are found above, and stay in the windows when these servers are out.
    is_above &= failed - clients.of_servers[clients.middle] > limit.healthy * requests
    for index in np.flatnonzero(is_above).tolist():
        share = float(failed[index] / requests[index])
        is_critical = limit.status(share) is KpiStatus.CRITICAL
        over = OverLimit(
            kpi=ERROR_RATIO, limit=limit.healthy, share=share, is_critical=is_critical, is_at_balancer=True
        )
        yield topology.services[index], over


def _excess(bad: Floats, total: Floats, share: float) -> Floats:
    """By how many standard deviations the bad requests exceed this share of all; 0 if there are hardly any."""
    return np.where(bad > BAD_MIN, (bad - share * total) / np.sqrt(np.maximum(share * total, 1e-9)), 0.0)
