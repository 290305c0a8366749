"""Adds up the requests of each service by each signal, and derives the KPIs of a fleet."""

import math
from typing import NamedTuple

import numpy as np

from metrics.fleet.account import Accounts
from metrics.fleet.coverage import seen, served
from metrics.fleet.detector.server_state import sums_by
from metrics.kpi import ERROR_RATIO, SLOW_RATIO
from metrics.observation import Fleet, Floats, Topology
from metrics.small_arrays import has_any, nan_as_zero

CONFIDENCE_DEVIATIONS = 3.0  # standard deviations of a Poisson count that chance may explain
CERTAIN_BAD = (2.0 * CONFIDENCE_DEVIATIONS) ** 2  # bad requests from which that margin is under half, and is ignored


class ServiceTotals(NamedTuple):
    """The requests in the middle window, with a column for each of the C signals that count them."""

    bad: Floats  # float64[S, C]
    total: Floats  # float64[S, C]
    without: Floats  # float64[N, C], the share of bad requests of a node's service without it; NaN without requests


def service_totals(fleet: Fleet, topology: Topology) -> ServiceTotals:
    """Add up the requests of each service, also those at nodes that are out of service."""
    service_of = topology.service_of
    services = len(topology.services)
    signals = len(fleet.counts.requests)
    bad, total = np.zeros((2, signals, len(service_of)))
    reduced = reduced_nodes(fleet, topology)
    for row, counts in enumerate(fleet.counts.requests):
        if counts.counts_requests:
            bad[row], total[row] = seen(counts)
        else:  # the seconds of drained and reduced nodes would count in full, although they get few requests
            bad[row], total[row] = served(fleet, counts)
            for node in reduced:
                bad[row, node] = total[row, node] = 0.0
    all_bad = sums_by(service_of, bad, services)
    all_total = sums_by(service_of, total, services)
    others_bad = np.maximum(all_bad.take(service_of, axis=1) - bad, 0.0)
    others_total = all_total.take(service_of, axis=1) - total
    without = others_bad / np.where(others_total > 0.0, others_total, np.nan)
    return ServiceTotals(all_bad.T, all_total.T, without.T)


def fleet_shares(fleet: Fleet, topology: Topology, accounts: Accounts | None = None) -> dict[str, float]:
    """Share of bad requests for each KPI in the middle window, by the accounts; NaN without requests.

    Of several services the worst counts, because the average would hide a failing one. If it has only a few bad
    requests, they may be chance, and its share is reduced by three standard deviations.

    `accounts` saves adding up the requests again.
    """
    accounts = accounts or Accounts(fleet, topology)
    shares = {}
    if any(counts.kpi == SLOW_RATIO for counts in fleet.counts.requests):
        share, samples = accounts.slowness()
        shares[SLOW_RATIO] = _worst_share(nan_as_zero(share) * samples, samples)
    if accounts.windows_s:
        shares[ERROR_RATIO] = _worst_share(*accounts.known)
    return shares


def _worst_share(bad: Floats, total: Floats) -> float:
    """The overall share, or the worst service's if that is higher; few bad requests count by their lower bound."""
    if not has_any(total):
        return math.nan
    if not has_any(bad):
        return 0.0
    least = np.where(bad < CERTAIN_BAD, bad - CONFIDENCE_DEVIATIONS * np.sqrt(bad), bad) / np.maximum(total, 1.0)
    return max(float(bad.sum() / total.sum()), float(least.max()))


def reduced_nodes(fleet: Fleet, topology: Topology) -> list[int]:
    """The indices of the nodes whose weight IACE has lowered."""
    return [topology.index[node] for node in fleet.servers.reduced if node in topology.index]
