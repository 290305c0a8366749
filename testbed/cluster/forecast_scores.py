"""Feeds a series of KPIs to the forecaster, and compares its forecasts with the ticks at which limits broke."""

import math
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from metrics.kpi import CATALOGUE, PERSISTENCE_TICKS, KpiStatus, Persistence
from metrics.limit_forecast import LimitForecast, LimitForecaster
from metrics.observation import Observation
from testbed.cluster.kpi_series import CALM_TICKS, Series

SERVICE_KPIS = ("coherence", "gas", "action_cost")


class Range(NamedTuple):
    """One KPI's forecast at one tick."""

    holds: bool
    width: float  # the end divided by the start
    is_first: bool  # the KPI had no forecast a tick before
    has_risen: bool


@dataclass
class Followed:
    """The forecasts for a series, up to the first broken limit of coherence, GAS or I_eff."""

    ticks: int = 0
    broken_at: dict[str, int] = field(default_factory=dict)  # by KPI, in the whole series
    forecasts: dict[tuple[int, str], LimitForecast] = field(default_factory=dict)  # by tick and KPI

    @property
    def announcements(self) -> int:
        """How many forecasts began."""
        return sum((tick - 1, kpi) not in self.forecasts for tick, kpi in self.forecasts)

    @property
    def lead_ticks(self) -> int | None:
        """The time from the first forecast in the drift to the broken limit; 0 without one, None if no limit broke."""
        broken_at = min((tick for kpi, tick in self.broken_at.items() if kpi in SERVICE_KPIS), default=None)
        if broken_at is None:
            return None
        return broken_at - min((tick for tick, _ in self.forecasts if tick >= CALM_TICKS), default=broken_at)

    def ranges(self) -> Iterator[Range]:
        """Judge each forecast by its own KPI, unless the series ends before both its range and that KPI's limit."""
        for (tick, kpi), forecast in self.forecasts.items():
            if kpi not in self.broken_at and tick + forecast.latest_ticks > self.ticks:
                continue
            true_ticks = self.broken_at.get(kpi, math.inf) - tick
            previous = self.forecasts.get((tick - 1, kpi))
            yield Range(
                holds=forecast.earliest_ticks <= true_ticks <= forecast.latest_ticks,
                width=forecast.latest_s / forecast.earliest_s,
                is_first=previous is None,
                has_risen=previous is not None and forecast.in_s > previous.in_s,
            )


def follow(series: Series) -> Followed:
    """Run the forecaster and the rule for broken limits over a series, at one tick a second."""
    forecaster = LimitForecaster({kpi: CATALOGUE[kpi] for kpi in series})
    rules = {kpi: Persistence(CATALOGUE[kpi], PERSISTENCE_TICKS) for kpi in series}
    run = Followed(ticks=min(map(len, series.values())))
    for tick in range(run.ticks):
        verdicts = {kpi: rule.update(float(series[kpi][tick])) for kpi, rule in rules.items()}
        for kpi, verdict in verdicts.items():
            if tick >= CALM_TICKS and verdict.persistent in (KpiStatus.WARNING, KpiStatus.CRITICAL):
                run.broken_at.setdefault(kpi, tick)
        if run.broken_at.keys().isdisjoint(SERVICE_KPIS):
            for forecast in forecaster.update(Observation(tick, tick, tick, {}), verdicts):
                run.forecasts[tick, forecast.kpi] = forecast
    return run
