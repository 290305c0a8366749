"""Defines every KPI with its name, unit, meaning and limits, in one catalogue for each kind of plant.

Alerts with their rules for Prometheus, the report and the documentation are generated from it. A KPI with limits has
a *healthy* limit (outside it the KPI is unhealthy), and some also a *critical* one. Healthy systems breach limits for
single ticks at N = 5 (docs/reference/model.md section 4), so verdicts require persistence: see `Persistence`.
"""

import math
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum

PERSISTENCE_TICKS = 30  # the latest ticks by which `Persistence` judges a KPI, by default


class Side(StrEnum):
    """Which side of its limit is the healthy one."""

    AT_LEAST = "at_least"
    AT_MOST = "at_most"


class KpiStatus(StrEnum):
    """Status of a KPI by one value."""

    HEALTHY = "healthy"
    WARNING = "warning"
    CRITICAL = "critical"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Limit:
    """A healthy and a critical bound on one side; the critical one is None if the KPI has no critical level."""

    side: Side
    healthy: float
    critical: float | None = None

    def __str__(self) -> str:
        """Format the limit, such as "≥ 0.9, critical 0.85"."""
        sign = "≥" if self.side is Side.AT_LEAST else "≤"
        critical = "" if self.critical is None else f", critical {self.critical:g}"
        return f"{sign} {self.healthy:g}{critical}"

    def status(self, value: float) -> KpiStatus:
        """Return the status of `value`; NaN and infinities are unknown, neither healthy nor a breach."""
        if not math.isfinite(value):
            return KpiStatus.UNKNOWN
        sign = -1.0 if self.side is Side.AT_LEAST else 1.0  # with this sign, values outside the limit are above it
        if self.critical is not None and sign * value > sign * self.critical:
            return KpiStatus.CRITICAL
        return KpiStatus.WARNING if sign * value > sign * self.healthy else KpiStatus.HEALTHY

    def moved(self, healthy: float | None = None, critical: float | None = None) -> Limit:
        """The same limit with one or both bounds replaced."""
        return replace(
            self,
            healthy=self.healthy if healthy is None else healthy,
            critical=self.critical if critical is None else critical,
        )


@dataclass(frozen=True, slots=True)
class Kpi:
    """One key performance indicator.

    Attributes:
        name: the one name used in code, stores and JSON.
        unit: UCUM-like unit, "1" for a ratio.
        help: description in one sentence.
        window_ticks: ticks of history before its first valid value.
        limit: None for a KPI that is only reported.
        aliases: names under which existing QECS clients know it, at the border only.
        meaning: a few words for operators, where the name does not explain itself.
        warning_limit: a limit for alerts alone, instead of `limit`: the result of a run does not depend on it.
        is_own: whether the owner has declared it.
        is_known: whether its name means something to IACE. An owner's may equal that of a known KPI by chance.
    """

    name: str
    unit: str
    help: str
    window_ticks: int = 1
    limit: Limit | None = None
    aliases: tuple[str, ...] = ()
    meaning: str = ""
    warning_limit: Limit | None = None
    is_own: bool = False
    is_known: bool = True

    @property
    def known_name(self) -> str:
        """The key for tables of what IACE knows about single KPIs; "" if its name means nothing."""
        return self.name if self.is_known else ""

    @property
    def label(self) -> str:
        """Its name for people."""
        return KPI_LABELS.get(self.known_name, self.name)

    def alert(self, ending: str) -> str:
        """The name of the alert for its limit; an owner's KPIs share theirs. `ending` is Unhealthy or Critical."""
        return kpi_alert(OWN_KPI.name if self.is_own else self.name, ending)

    @property
    def alert_limit(self) -> Limit | None:
        """The limit that alerts use, and that the configuration can change."""
        return self.limit or self.warning_limit


def _at_least(healthy: float, critical: float | None = None) -> Limit:
    return Limit(Side.AT_LEAST, healthy, critical)


def _at_most(healthy: float, critical: float | None = None) -> Limit:
    return Limit(Side.AT_MOST, healthy, critical)


_COHERENCE = "Kuramoto order parameter of all active nodes, 15-tick moving average (C_S)."
_GAS = "Geometric alignment score: population-weighted order parameter within clusters, 15-tick moving average."
_COST = "I_eff: action-efficiency cost per committed transaction (effort, retries, shed and invalid work)."
_KPIS = (
    Kpi("coherence", "1", _COHERENCE, 15, _at_least(0.90, 0.85), ("cs",)),
    Kpi("gas", "1", _GAS, 15, _at_least(0.95, 0.90)),
    Kpi("rsi", "1", "Recursive stability index: steadiness of coherence over the last 60 ticks.", 60, _at_least(0.65)),
    Kpi("action_cost", "1", _COST, 15, _at_most(0.05, 0.10)),
    Kpi("lambda_opt", "1/s", "Realised contraction rate of the phases, 30-tick moving average (λ_opt).", 30),
    Kpi("delta_lambda", "1/s", "Change of λ_opt over 10 ticks (ΔΛ).", 40, _at_most(0.01)),
    Kpi("entropy", "nat", "Normalised Shannon entropy of the commit shares plus ln(S/S0).", 30),
    Kpi("delta_entropy", "nat", "Change of entropy over 10 ticks (ΔH).", 40, _at_most(0.002)),
    Kpi("coherence_service", "1", "Coherence inferred from service alone, without phase sensors (C_svc).", 15),
    Kpi("gas_target", "1", "Slow target of coherence (GAS_target)."),
    Kpi("transaction_rate", "1/s", "Committed transactions a second, 15-tick moving average.", 15),
    Kpi("supply", "token", "Tokens in existence."),
    Kpi("emission", "token", "Tokens minted by the CAF in the tick."),
    Kpi("burned", "token", "Tokens burned in the tick."),
    Kpi("governing_law", "1", "I_eff + λ1·ΔΛ + λ2·ΔH, reported and never optimised."),
    Kpi("objective", "1", "J, what tuners are judged on: I_eff + ΔΛ + 5·ΔH plus constraint violations."),
    Kpi("gravity_wells", "node", "Active nodes with |g| above the critical gravity.", 20),
    Kpi("stable_clusters", "cluster", "Clusters with order parameter at least 0.90 and |g_c| below critical.", 20),
)

CATALOGUE: Mapping[str, Kpi] = {kpi.name: kpi for kpi in _KPIS}
KPI_LABELS: Mapping[str, str] = {
    "coherence": "coherence",
    "gas": "GAS",
    "action_cost": "I_eff",
    "delta_entropy": "ΔH",
    "rsi": "RSI",
    "delta_lambda": "ΔΛ",
}


class OwnChange(StrEnum):
    """What the controller itself can change in a cluster."""

    PARAMETERS = "parameters"
    NODES = "nodes"  # an isolation or a readmission


# How long a cluster settles: three to four time constants of its slowest averages.
SETTLING_TICKS: Mapping[OwnChange, int] = {OwnChange.PARAMETERS: 120, OwnChange.NODES: 90}
# The KPIs that measure change, and so report the controller's own. They break their limits by any large step.
_SETTLING_KPIS: Mapping[OwnChange, frozenset[str]] = {
    OwnChange.PARAMETERS: frozenset({"delta_lambda", "rsi"}),
    OwnChange.NODES: frozenset({"delta_lambda", "rsi", "delta_entropy"}),
}
DEMAND_KPIS = frozenset({"transaction_rate", "burned"})  # they follow the clients, whatever the controller changes


def settling_kpis(changes: Iterable[OwnChange]) -> frozenset[str]:
    """The KPIs whose limits do not apply while the cluster settles after these changes."""
    return frozenset[str]().union(*(_SETTLING_KPIS[change] for change in changes))


ERROR_RATIO, SLOW_RATIO = "error_ratio", "slow_ratio"
_ERRORS = "Share of all requests to the fleet that failed."
_SLOW = "Share of all requests to the fleet that took longer than is usual in it, plus what is tolerated."
_WELLS = "Bad servers that get their full share of requests: neither isolated, nor with a lower weight."
_UNSEEN = "Servers in service without enough measurements to be judged."
_FLEET_KPIS = (
    Kpi(ERROR_RATIO, "1", _ERRORS, 1, _at_most(0.02, 0.10), meaning="requests that failed"),
    Kpi(SLOW_RATIO, "1", _SLOW, 1, _at_most(0.10, 0.50), meaning="requests that were slow"),
    Kpi("gravity_wells", "node", _WELLS, meaning="bad servers, not isolated"),
    Kpi("unseen_nodes", "node", _UNSEEN, meaning="servers without data"),
)
FLEET_CATALOGUE: Mapping[str, Kpi] = {kpi.name: kpi for kpi in _FLEET_KPIS}
# A balancer's counters have only mean durations. These are unknown in the first minute and with few requests, and a
# healthy server's are unusual in up to a tenth of the time.
SLOW_TIME = Kpi(
    SLOW_RATIO,
    "1",
    "Share of the time in which the mean duration of a server's requests was unusual for its service.",
    meaning="time in which requests were slow",
    warning_limit=_at_most(0.25, 0.50),
)
# Without a balancer's counters or log, nothing shows the requests that no server has answered.
REPORTED_ERRORS = replace(
    FLEET_CATALOGUE[ERROR_RATIO],
    help="Share of errors among the requests that the servers report. Users may have met more.",
    meaning="errors that servers report",
)
EVERY_KPI: Mapping[str, Kpi] = {**FLEET_CATALOGUE, **CATALOGUE}  # for tools that monitor all kinds of plants


# Stands for all of an owner's KPIs in alerts.
OWN_KPI = Kpi("kpi", "1", "A KPI that the configuration declares.", 1, _at_most(0.0, 0.0), is_own=True, is_known=False)


def declared(name: str, limit: Limit, unit: str | None, known: Kpi | None = None) -> Kpi:
    """A KPI of the owner's; `known` is the KPI of that name, if the kind of system has one."""
    kpi = known or replace(OWN_KPI, name=name)
    return replace(kpi, unit=unit or kpi.unit, limit=limit, is_own=True)


def kpi_alert(kpi: str, ending: str) -> str:
    """The name of the alert for a KPI's limit; `ending` is Unhealthy or Critical."""
    return f"Iace{kpi.title().replace('_', '')}{ending}"


def shown(preferred: Sequence[str], catalogue: Mapping[str, Kpi], values: Mapping[str, Sequence[float]]) -> list[str]:
    """Names of the KPIs to plot: `preferred` if the catalogue has them all, else the whole catalogue.

    The owner's KPIs come first. Beside them, only those are shown that have had `values`.
    """
    names = list(preferred if catalogue.keys() >= set(preferred) else catalogue)
    own = [name for name, kpi in catalogue.items() if kpi.is_own]
    known = (name for name in names if any(map(math.isfinite, values.get(name, ()))))
    return list(dict.fromkeys([*own, *known])) if own else names


def with_limits(
    overrides: Mapping[str, Mapping[str, float]], catalogue: Mapping[str, Kpi] = CATALOGUE
) -> dict[str, Kpi]:
    """The catalogue with the healthy and critical bounds of some KPIs replaced, as configuration asks.

    Args:
        catalogue: the KPIs of the governed kind of plant.
        overrides: KPI name to {"healthy": value, "critical": value}, either or both.

    Raises:
        KeyError: a KPI that is unknown or has no limit to replace.
    """
    moved = dict(catalogue)
    for name, bounds in overrides.items():
        kpi = moved[name]
        if kpi.alert_limit is None:
            raise KeyError(name)
        limit = kpi.alert_limit.moved(**bounds)
        moved[name] = replace(kpi, limit=limit) if kpi.limit else replace(kpi, warning_limit=limit)
    return moved


def critical_errors(catalogue: Mapping[str, Kpi]) -> float:
    """The share of failed requests that is critical for a fleet; 1 where nothing is."""
    limit = catalogue[ERROR_RATIO].limit if ERROR_RATIO in catalogue else None
    return 1.0 if limit is None or limit.critical is None else limit.critical


@dataclass(frozen=True, slots=True)
class KpiVerdict:
    """One KPI in one tick.

    Attributes:
        name: name of the KPI.
        value: NaN where unknown.
        status: status of this value alone.
        persistent: status by the majority of the last values.
        is_settling: the value shows a change by the controller itself, so it does not count against the limits.
    """

    name: str
    value: float
    status: KpiStatus
    persistent: KpiStatus
    is_settling: bool = False


class Persistence:
    """The persistent status of one KPI, from its last `window` finite values.

    It is critical, or a warning, if more than half of them are at least that bad. Missing values are skipped; if there
    are more of them than `window`, the status is unknown until the window has filled with recent values again.
    A KPI without a limit is healthy while its value is known.

    >>> from metrics.kpi import CATALOGUE
    >>> coherence = Persistence(CATALOGUE["coherence"], window=3)
    >>> [coherence.update(value).persistent.value for value in (0.95, 0.89, 0.95, 0.88, 0.84, 0.84)]
    ['unknown', 'unknown', 'healthy', 'warning', 'warning', 'critical']

    A healthy system breaches its limits for single ticks, but not for half a window.

    Source: docs/reference/model.md section 4: at N = 5 a KPI is unhealthy in 1 % of all ticks.
    """

    def __init__(self, kpi: Kpi, window: int) -> None:
        self._kpi = kpi
        self._window = window
        self._recent: deque[tuple[int, KpiStatus]] = deque()
        self._counts = dict.fromkeys(KpiStatus, 0)  # in `_recent`
        self._updates = 0

    def update(self, value: float, *, is_settling: bool = False) -> KpiVerdict:
        """Add the newest value and return the verdict; one that `is_settling` counts as within the limits."""
        self._updates += 1
        limit = self._kpi.limit
        if limit is None:
            status = persistent = KpiStatus.HEALTHY if math.isfinite(value) else KpiStatus.UNKNOWN
            return KpiVerdict(self._kpi.name, value, status, persistent)
        status = limit.status(value)
        if status is not KpiStatus.UNKNOWN:
            counted_status = KpiStatus.HEALTHY if is_settling else status
            self._recent.append((self._updates, counted_status))
            self._counts[counted_status] += 1
            if len(self._recent) > self._window:
                self._counts[self._recent.popleft()[1]] -= 1
        return KpiVerdict(self._kpi.name, value, status, self._lasting(), is_settling)

    def _lasting(self) -> KpiStatus:
        if len(self._recent) < self._window or self._recent[0][0] <= self._updates - 2 * self._window:
            return KpiStatus.UNKNOWN
        if 2 * self._counts[KpiStatus.CRITICAL] > self._window:
            return KpiStatus.CRITICAL
        return KpiStatus.HEALTHY if 2 * self._counts[KpiStatus.HEALTHY] >= self._window else KpiStatus.WARNING
