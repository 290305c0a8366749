"""Finds the services in which more requests fail or are slow than the limits of their KPIs allow.

A share is over its limit if the middle window exceeds it, and the longest window exceeds it significantly. That is a
one-sided z-test with the Poisson variance (`_excess`), at `CONFIDENCE_DEVIATIONS` standard deviations. A service's
*account* is the count of what its users got; see `account.py`.
"""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, replace

import numpy as np

from metrics.figures import FAILURES_MIN, MANY_LATE, Account, BlindSpot
from metrics.findings import Findings, Unjudged
from metrics.fleet.coverage import seen
from metrics.fleet.service_times import calm_ms_of, known_ms, mean_times
from metrics.fleet.service_totals import CONFIDENCE_DEVIATIONS
from metrics.kpi import ERROR_RATIO, SLOW_RATIO, Kpi, KpiStatus, Limit
from metrics.observation import Bools, Floats, NodeId, RequestCounts, ServiceId, Topology
from metrics.small_arrays import has_any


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
        time_ms, calm_ms: if `is_share_of_time`, the service's response time, and that of its last calm minutes; None
            if unknown. Texts state these, since a share of the time says little about what users get.
    """

    kpi: str
    limit: float
    share: float
    is_critical: bool
    meaning: str = ""
    is_share_of_time: bool = False
    is_at_balancer: bool = False
    main_source: NodeId | None = None
    time_ms: float | None = None
    calm_ms: float | None = None


def over_limits(
    findings: Findings,
    topology: Topology,
    active: Bools,
    catalogue: Mapping[str, Kpi],
    deploying: Collection[ServiceId],
) -> dict[ServiceId, dict[str, OverLimit]]:
    """The shares that are above their limits now and in the longest window, by service and KPI.

    Failures are those of the account that no drain has ended, and slowness is that of the `active` servers. In a
    service that is `deploying`, less evidence is needed, and from only one of the windows, since a bad release must be
    stopped.
    """
    is_deploying = np.array([service in deploying for service in topology.services], np.bool_)
    by_service: dict[ServiceId, dict[str, OverLimit]] = {}
    if (limit := _limit(catalogue, ERROR_RATIO)) is not None:
        for index in np.flatnonzero(is_deploying | findings.services_failing(limit.healthy)).tolist():
            service = topology.services[index]
            if failures := _failures(findings, topology, index, limit, is_deploying=service in deploying):
                by_service[service] = {ERROR_RATIO: failures}
    for counts in findings.counts.requests:
        limit = _limit(catalogue, counts.kpi)
        if limit is None or counts.kpi == ERROR_RATIO:
            continue
        for service, over in _of_servers(findings, topology, active, counts, limit, is_deploying):
            by_kpi = by_service.setdefault(service, {})
            if over.is_critical or over.kpi not in by_kpi:
                by_kpi[over.kpi] = over
    return by_service


def has_failed_until_now(findings: Findings, service: int, catalogue: Mapping[str, Kpi]) -> bool:
    """Return whether failures have exceeded their limit in two periods in a row, even if a drain has ended them.

    The periods are the latest window and the time before it, or the times before and after a drain. The second pair is
    needed because a balancer counts the requests of an earlier hang only when they time out.
    """
    limit = _limit(catalogue, ERROR_RATIO)
    recent = findings.account(service)
    if limit is None or recent is None:
        return False
    overall = findings.account(service, -1) or recent

    def are_too_many(bad: float, requests: float) -> bool:
        return bad > max(FAILURES_MIN, limit.healthy * requests)

    if are_too_many(overall.bad - recent.bad, overall.requests - recent.requests):
        return are_too_many(recent.bad, recent.requests) or recent.lacks_requests  # missing data shows no end
    return are_too_many(recent.past, recent.requests) and are_too_many(recent.ongoing, recent.requests)


def answers_too_late(findings: Findings, service: int, catalogue: Mapping[str, Kpi]) -> bool:
    """Return whether a service's users may be leaving, because many of its answers are late.

    An answer that comes later than most users wait is no known failure, but it counts towards the limit for failures.
    Users may also be less patient, so after many late answers, these must fall below that limit too.
    """
    limit = _limit(catalogue, ERROR_RATIO)
    recent = findings.account(service)
    if recent is None:
        return False
    if recent.has_many_late or limit is None or recent.blind_spot is not BlindSpot.LATE_ANSWERS:
        return recent.has_many_late

    def amounts(account: Account) -> list[Floats]:
        return [np.array([account.ongoing + account.too_late]), np.array([account.requests])]

    overall = findings.account(service, -1) or recent
    if overall.has_many_late and recent.late > limit.healthy * recent.requests:
        return True
    is_above = _shares_above(amounts(recent), amounts(overall), limit, np.zeros(1, np.bool_)).item() > 0.0
    return bool(is_above and overall.too_late > FAILURES_MIN)


def is_too_slow(findings: Findings, service: int, catalogue: Mapping[str, Kpi]) -> bool:
    """Return whether a service's account has too many slow requests in the longest window, and that has not ended.

    That raises no alert, and only keeps IACE from calling the service healthy, so half of the usual evidence is enough.
    The middle window varies much by chance, so slowness has ended only once that is below half of the limit.
    After many late answers, it must also be below `MANY_LATE`.
    """
    limit = _limit(catalogue, SLOW_RATIO)
    recent = findings.account(service)
    if limit is None or recent is None or not recent.slow_share > min(limit.healthy / 2.0, MANY_LATE):
        return False
    overall = findings.account(service, -1) or recent
    # If the worst signal counts seconds, it may have too few of them to show what the requests show.
    shares, samples = np.array([(overall.slow_share, overall.slow_samples), findings.counted_slowness(service)]).T
    has_lasted = bool((_excess(shares * samples, samples, limit.healthy) > CONFIDENCE_DEVIATIONS / 2.0).any())
    return overall.has_many_late or (has_lasted and recent.slow_share > limit.healthy / 2.0)


def _limit(catalogue: Mapping[str, Kpi], kpi: str) -> Limit | None:
    return catalogue[kpi].alert_limit if kpi in catalogue else None


def _of_servers(
    findings: Findings, topology: Topology, active: Bools, counts: RequestCounts, limit: Limit, is_deploying: Bools
) -> Iterator[tuple[ServiceId, OverLimit]]:
    """The services whose servers have too many slow requests by one signal."""

    def by_service(window: int) -> list[Floats]:
        amounts = findings.requests(counts.name, window)
        return [
            np.bincount(topology.service_of, amount * active, len(is_deploying)).astype(np.float64)
            for amount in amounts
        ]

    bad, total = recent = by_service(counts.middle)
    if not has_any(is_deploying | (bad > limit.healthy * total)):
        return
    shares = _shares_above(recent, by_service(-1), limit, is_deploying & counts.counts_requests)
    if not has_any(shares > 0.0):
        return
    times_ms = mean_times(findings.counts, topology.service_of.astype(np.intp), len(shares)).time_ms
    for index in np.flatnonzero(shares).tolist():
        service = topology.services[index]
        share = float(shares[index])
        over = OverLimit(
            kpi=counts.kpi,
            limit=limit.healthy,
            share=share,
            is_critical=limit.status(share) is KpiStatus.CRITICAL,
            meaning=counts.meaning_in(service) if counts.counts_requests else counts.meaning,
            is_share_of_time=not counts.counts_requests,
            main_source=_main_source(findings, topology, counts, index, limit.healthy),
        )
        if over.is_share_of_time:
            over = replace(over, time_ms=known_ms(times_ms[index]), calm_ms=calm_ms_of(findings.counts, service))
        yield service, over


def _main_source(
    findings: Findings, topology: Topology, counts: RequestCounts, service: int, share_max: float
) -> NodeId | None:
    """The server with most of the bad requests and over twice the others' share, if these are within the limit."""
    is_member = topology.service_of == service
    for node in np.flatnonzero(is_member).tolist():  # the failures of a drained server count while they continue
        is_member[node] = findings.unjudged(node) is not Unjudged.OUT or findings.remaining_requests(node) is not None
    bad, total = (requests * is_member for requests in seen(counts, -1))
    worst = int(bad.argmax())
    others_bad = bad.sum() - bad[worst]
    others_total = total.sum() - total[worst]
    are_others_fine = others_total > 0.0 and _excess(others_bad, others_total, share_max) <= CONFIDENCE_DEVIATIONS
    has_most = bad[worst] > others_bad
    has_twice_their_share = bad[worst] * others_total > 2.0 * others_bad * total[worst]
    return topology.nodes[worst] if are_others_fine and has_most and has_twice_their_share else None


def _failures(
    findings: Findings, topology: Topology, service: int, limit: Limit, *, is_deploying: bool
) -> OverLimit | None:
    """Too many requests in the account of a service that have failed or are overdue; None within the limit."""
    recent = findings.account(service)
    if recent is None or not (recent.ongoing or recent.overdue):
        return None

    def amounts(account: Account) -> list[Floats]:
        bad = account.ongoing + account.overdue
        return [np.array([bad]), np.array([account.good + bad])]

    overall = findings.account(service, -1) or recent
    share = _shares_above(amounts(recent), amounts(overall), limit, np.array([is_deploying])).item()
    if not share:
        return None
    over = OverLimit(
        kpi=ERROR_RATIO, limit=limit.healthy, share=share, is_critical=limit.status(share) is KpiStatus.CRITICAL
    )
    # The signal that has most of them says what is wrong with them.
    is_member = topology.service_of == service
    rates = {
        counts: float(seen(counts)[0][is_member].sum()) / counts.windows_s[counts.middle]
        for counts in findings.counts.requests
        if counts.kpi == ERROR_RATIO
    }
    if 2.0 * sum(rates.values()) * recent.window_s < recent.ongoing + recent.overdue:
        return replace(over, is_at_balancer=True)
    counts = max(rates, key=rates.__getitem__)
    return replace(
        over,
        meaning=counts.meaning_in(topology.services[service]),
        main_source=_main_source(findings, topology, counts, service, limit.healthy),
    )


def _shares_above(recent: list[Floats], overall: list[Floats], limit: Limit, is_deploying: Bools) -> Floats:
    """The share of bad requests of each service that is above the limit, and 0 for the others.

    `recent` has the bad and all requests in the middle window, and `overall` has them in the longest one.
    """
    bad, total = recent
    all_bad, all_total = overall
    excess = _excess(all_bad, all_total, limit.healthy)
    is_above_now = bad > limit.healthy * total
    is_above = (excess > CONFIDENCE_DEVIATIONS) & is_above_now
    is_above |= is_deploying & (np.maximum(_excess(bad, total, limit.healthy), excess) > 1.0) & (bad > 0.0)
    shares = np.where(is_above_now, bad / np.maximum(total, 1e-9), all_bad / np.maximum(all_total, 1e-9))
    return np.asarray(shares * is_above)


def _excess(bad: Floats, total: Floats, share: float) -> Floats:
    """The z-score of `bad` against this share of `total`, with Poisson variance; 0 for very few bad requests."""
    return np.where(bad > FAILURES_MIN, (bad - share * total) / np.sqrt(np.maximum(share * total, 1e-9)), 0.0)
