"""Words the daemon's log lines about limits: one when a KPI breaks a limit, and one when it holds again.

A limit breaks by the KPI's persistent status, as in `iace status`. That status can change at every tick while a KPI
hovers at its limit, so a limit holds again only after `HOLD_S` without a break.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from controller.views.alerting.alerts import kpi_title, wrong_side
from metrics.kpi import KPI_LABELS, Kpi, KpiStatus, KpiVerdict, Limit
from metrics.number_text import quantity

HOLD_S = 60.0


@dataclass(slots=True)
class _Break:
    """A break that the log has reported, and that has not ended."""

    is_critical: bool  # whether the log has reported the critical limit too
    healthy_since: float | None = None  # plant time; None while the KPI is not known to be healthy


class BrokenLimits:
    """Follows each KPI from the break of its limit to its recovery."""

    def __init__(self) -> None:
        self._breaks: dict[str, _Break] = {}

    def update(self, verdicts: Mapping[str, KpiVerdict], catalogue: Mapping[str, Kpi], now_s: float) -> list[str]:
        """Take the verdicts of the tick at plant time `now_s` into account; returns the lines to log."""
        lines = []
        for name, verdict in verdicts.items():
            kpi = catalogue.get(name)
            if kpi is None or kpi.limit is None:
                continue
            if self._has_worsened(verdict):
                self._breaks[name] = _Break(is_critical=verdict.persistent is KpiStatus.CRITICAL)
                lines.append(_broken_text(kpi, kpi.limit, verdict))
            elif self._has_recovered(verdict, now_s):
                del self._breaks[name]
                lines.append(_holds_text(kpi, kpi.limit, verdict))
        return lines

    def _has_worsened(self, verdict: KpiVerdict) -> bool:
        """Whether the KPI is outside a limit that the log has not reported yet."""
        reported = self._breaks.get(verdict.name)
        if verdict.persistent is KpiStatus.CRITICAL:
            return reported is None or not reported.is_critical
        return verdict.persistent is KpiStatus.WARNING and reported is None

    def _has_recovered(self, verdict: KpiVerdict, now_s: float) -> bool:
        """Track how long a KPI has been healthy since its break; returns whether that is long enough."""
        reported = self._breaks.get(verdict.name)
        if reported is None:
            return False
        # While the plant settles, bad values are excused, which is no recovery.
        is_excused = verdict.is_settling and verdict.status is not KpiStatus.HEALTHY
        if verdict.persistent is not KpiStatus.HEALTHY or is_excused:
            reported.healthy_since = None
            return False
        if reported.healthy_since is None:
            reported.healthy_since = now_s
        return now_s - reported.healthy_since >= HOLD_S and verdict.status is KpiStatus.HEALTHY


def _broken_text(kpi: Kpi, limit: Limit, verdict: KpiVerdict) -> str:
    if verdict.persistent is KpiStatus.CRITICAL and limit.critical is not None:
        bound = f"critical limit of {quantity(limit.critical)}"
    else:
        bound = f"limit of {quantity(limit.healthy)}"
    latest = "" if verdict.status is KpiStatus.UNKNOWN else f", and is now {quantity(verdict.value)}"
    side = wrong_side(limit)
    return f"limit broken: {_label(kpi)} has mostly been {side} its {bound}{latest}. `iace status` says what to do"


def _holds_text(kpi: Kpi, limit: Limit, verdict: KpiVerdict) -> str:
    return f"limit holds again: {_label(kpi)} is {quantity(verdict.value)}, and its limit is {quantity(limit.healthy)}"


def _label(kpi: Kpi) -> str:
    return KPI_LABELS.get(kpi.name) or kpi_title(kpi)
