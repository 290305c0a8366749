"""Defines the telemetry series with each service's shares of bad requests.

The KPIs of a fleet are those of its worst service. Where no balancer's counters are stored, only these series show what
the users of one service got.
"""

import math

from metrics.assessment import Assessment
from metrics.kpi import ERROR_RATIO, SLOW_RATIO
from metrics.observation import Observation

PREFIX = "service."
SERVICES_MAX = 200  # a larger fleet stores its KPIs only


def series_name(service: str, kpi: str) -> str:
    """The series with a service's share of failed or of slow requests."""
    return f"{PREFIX}{service}.{kpi}"


def service_in(series: str) -> str | None:
    """The service that a series is about; None for any other series."""
    return series.removeprefix(PREFIX).rpartition(".")[0] if series.startswith(PREFIX) else None


def service_points(observation: Observation, assessment: Assessment) -> dict[str, float]:
    """The shares of one tick by series; empty for a single service, or if a balancer's counters are stored."""
    fleet = observation.fleet
    topology = assessment.topology
    if fleet is None or topology is None or assessment.findings is None or fleet.counts.activity is not None:
        return {}
    if not 0 < len(topology.services) <= SERVICES_MAX or not topology.short_name(0):
        return {}
    return {
        series_name(service, kpi): share
        for kpi, shares in (assessment.findings.service_shares() or {}).items()
        for service, share in zip(topology.services, shares.tolist(), strict=True)
        if kpi in (ERROR_RATIO, SLOW_RATIO) and math.isfinite(share)
    }
