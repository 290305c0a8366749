"""Reads a program's KPIs from Prometheus, with one tick for each scrape interval."""

import math
import time
from collections.abc import Sequence

from controller.config.settings import Config
from controller.program.queries import USUAL_INTERVAL_S, Queries, Reading
from controller.readers.prometheus.prometheus_client import TokenRefusedError
from controller.runtime.plant import KpiSource, PlantInfo
from controller.runtime.system_names import PROGRAM
from metrics.errors import NotPermittedError, PlantUnavailableError
from metrics.observation import Observation

INTERVAL_MIN_S = 1.0
EARLY_S = 0.1  # by which the scheduler may ask before a tick is due


class PrometheusKpis(KpiSource):
    """The declared KPIs and the load. A tick's time is its place in the schedule, so no clock can step it."""

    def __init__(self, config: Config, queries: Queries) -> None:
        self.queries = queries
        self._by_kpi = {name: table.query or "" for name, table in config.kpi.items()}
        self._load = [config.plant.load] if config.plant.load else []
        self._info: PlantInfo | None = None
        self._interval_s = USUAL_INTERVAL_S  # of the ticks of this connection
        self._first_s: float | None = None  # the monotonic time of tick 0
        self._tick = -1

    @property
    def info(self) -> PlantInfo:
        """The address of Prometheus, the length of a tick, and the window of each KPI."""
        if self._info is None:
            raise PlantUnavailableError(f"{self.queries.prometheus.url} has not answered yet")
        return self._info

    def connect(self, deadline_s: float) -> PlantInfo:
        """Find the scrape interval and the windows; `NotPermittedError` without a valid token."""
        try:
            self.queries.find_intervals(self._by_kpi.values(), time.monotonic() + deadline_s)
        except TokenRefusedError as error:
            raise NotPermittedError(str(error)) from error
        self._info = self._described()
        self._interval_s = self._info.interval_s
        self._first_s = None
        self._tick = -1
        return self._info

    def _described(self) -> PlantInfo:
        queries = self.queries
        interval_s = min(filter(None, map(queries.interval_s, self._by_kpi.values())), default=USUAL_INTERVAL_S)
        return PlantInfo(
            queries.prometheus.name,
            PROGRAM,
            frozenset(),
            seed=None,
            real_time=True,
            interval_s=max(interval_s, INTERVAL_MIN_S),
            windows_s={name: queries.window_s(query) for name, query in self._by_kpi.items()},
        )

    def next_tick_in_s(self) -> float:
        """The time until the next tick is due."""
        if self._first_s is None:
            return math.inf
        return self._first_s + (self._tick + 1) * self._interval_s - time.monotonic()

    def observe(self, deadline_s: float) -> Sequence[Observation]:
        """The present tick, unless it was read already. Missed ones are not made up for."""
        now_s, interval_s = time.monotonic(), self._interval_s
        first_s = now_s if self._first_s is None else self._first_s
        tick = math.floor((now_s + EARLY_S - first_s) / interval_s)
        if tick <= self._tick:
            return ()
        at_s = self.queries.prometheus.now_s(now_s + deadline_s)
        readings = self.readings(at_s, now_s + deadline_s)
        self._info = self._described()  # a series may have appeared
        self._first_s = first_s
        self._tick = tick
        unreadable = {name: readings[name].problem for name in self._by_kpi if readings[name].problem}
        kpis = {name: reading.value for name, reading in readings.items()}
        blind = frozenset(name for name in unreadable if readings[name].is_blind)
        return (Observation(tick, tick * interval_s, time.monotonic(), kpis, unreadable=unreadable, blind=blind),)

    def readings(self, at_s: float, ends_s: float) -> dict[str, Reading]:
        """The reading of each KPI at a time of Prometheus, and that of the load under its query."""
        by_query = self.queries.read([*self._by_kpi.values(), *self._load], at_s, ends_s)
        loads = {query: by_query[query] for query in self._load}
        return loads | {name: by_query[query] for name, query in self._by_kpi.items()}

    def close(self) -> None:
        """Close the connections."""
        self.queries.prometheus.close()
