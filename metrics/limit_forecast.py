"""Forecasts when a KPI will break its limit, from the values of the KPIs alone.

A forecast begins when `kpi_drift.py` proves a drift, and lasts while the drift goes on. Its time counts down with each
tick. New estimates speed the countdown up or slow it down, and only one beyond the forecast's range sets it back.
"""

import math
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

from metrics.kpi import KPI_LABELS, Kpi, KpiStatus, KpiVerdict, Limit, Side
from metrics.kpi_drift import Drift, find_drift, is_same_level, since_last_step
from metrics.number_text import counted, quantity
from metrics.observation import Floats, Observation
from metrics.sensor_limits import COUNT_MAX

BLOCK_TICKS = 5
HISTORY_BLOCKS = 1440
HOLD_BLOCKS = 12  # a forecast outlasts its evidence by this time, so that noise does not end it and begin it again
DISTURBED_BLOCKS = 6  # are left out after the start, and before and after a disturbance
DRIFT_WINDOWS_MIN = 3  # a drift lasts so many times the ticks that one value of the KPI depends on
DOUBT_WEIGHT = 1.5  # a step that other KPIs show clearly may look like a drift in a noisier one
DOUBT_MAX = 90.0  # so that such a step cannot hide a drift for long
SUPPORT_MIN = 10.0  # the advantage with which other KPIs confirm a drift
SUPPORTED_SHORTNESS = 0.3  # such support makes up for most of a short history
LONE_SURPRISE_MIN = {"coherence": 3.0, "rsi": 3.0, "delta_lambda": 3.0}  # these rarely drift alone; others need 1
# These need less advantage: the drifts of I_eff come in bursts, and the steps of GAS are too sharp to mistake.
ADVANTAGE_RELIEF = {"action_cost": 32.0, "gas": 20.0}
STEADINESS_KPIS = ("rsi", "delta_lambda")  # a drift of the other KPIs is a step of these
RANGE_FACTOR = 1.95  # from the estimate to each end of the range
ERRATIC_EARLY_FACTOR = 5.0  # these apply instead where noise decides when the limit breaks
ERRATIC_LATE_FACTOR = 3.0
CORRECTION_SHARE = 0.04  # of the distance to the latest estimate, in each tick
PACE_TICKS = 100  # over which the length of a tick is measured
PACE_TOLERANCE = 0.1  # a smaller change of that length is jitter
_UNITS_S = {"day": 86400.0, "hour": 3600.0, "minute": 60.0}
_UNITS_MIN = 1.75  # a shorter time is given in the next smaller unit
_ROUND_S = 10


@dataclass(frozen=True, slots=True)
class LimitForecast:
    """A KPI that will break its healthy limit in about so many ticks and seconds, if its trend continues."""

    kpi: str
    value: float
    limit: float
    in_ticks: int
    in_s: float
    early_factor: float = RANGE_FACTOR  # from the start of the range to the estimate
    late_factor: float = RANGE_FACTOR  # from the estimate to the end of the range
    is_known: bool = True  # as in `Kpi`

    @property
    def earliest_s(self) -> float:
        """The start of the range, which should hold the true time in four cases of five."""
        return self.in_s / self.early_factor

    @property
    def latest_s(self) -> float:
        """The end of the range."""
        return self.in_s * self.late_factor

    @property
    def earliest_ticks(self) -> int:
        """The start of the range in ticks."""
        return round(self.in_ticks / self.early_factor)

    @property
    def latest_ticks(self) -> int:
        """The end of the range in ticks."""
        return round(self.in_ticks * self.late_factor)

    @property
    def headline(self) -> str:
        """The forecast in a few words."""
        time_range = _range_text(self.earliest_s, self.latest_s)
        label = KPI_LABELS.get(self.kpi, self.kpi) if self.is_known else self.kpi
        return f"{label} will break its limit in {time_range}"

    def __str__(self) -> str:
        """The forecast as a sentence without a full stop."""
        figures = f"it is {quantity(self.value)}, and the limit is {quantity(self.limit)}"
        return f"{self.headline} if its trend continues: {figures}"


class LimitForecaster:
    """Follows every KPI of one cluster that has a limit, which breaks after half of `persistence_ticks` outside it."""

    def __init__(self, catalogue: Mapping[str, Kpi], persistence_ticks: int = 30) -> None:
        self._catalogue = catalogue
        self._trends = {
            name: _Trend(kpi, kpi.limit, persistence_ticks) for name, kpi in catalogue.items() if kpi.limit is not None
        }
        self._received_s: deque[float] = deque(maxlen=PACE_TICKS)
        self._tick_s = 0.0
        self._setup: object = None

    def update(self, observation: Observation, verdicts: Mapping[str, KpiVerdict]) -> tuple[LimitForecast, ...]:
        """Add one tick, and return the current forecasts, the earliest first."""
        self._measure_pace(observation.received_s)
        # Other parameters or nodes move the KPIs to another level, which is no drift.
        setup = (observation.parameters, None if observation.signals is None else observation.signals.active.tobytes())
        is_disturbed = observation.doubted or self._setup not in (None, setup)
        self._setup = setup
        for name, trend in self._trends.items():
            verdict = verdicts[name]
            is_broken = verdict.persistent in (KpiStatus.WARNING, KpiStatus.CRITICAL)
            if is_disturbed or is_broken or verdict.is_settling:
                trend.interrupt(is_broken=is_broken)
            else:
                trend.add(verdict.value)
        forecasts = []
        for name, trend in self._trends.items():
            if trend.in_ticks is None and trend.drift is not None and self._is_proven(name, trend.drift):
                trend.begin(trend.drift)
            if trend.in_ticks is not None:
                ticks = max(1, round(trend.in_ticks))
                in_s = ticks * self._tick_s
                figures = (trend.value, trend.limit.healthy, ticks, in_s, trend.early_factor, trend.late_factor)
                forecasts.append(LimitForecast(name, *figures, is_known=self._catalogue[name].is_known))
        return tuple(sorted(forecasts, key=lambda forecast: forecast.in_ticks))

    def _measure_pace(self, received_s: float) -> None:
        self._received_s.append(received_s)
        tick_s = (received_s - self._received_s[0]) / max(1, len(self._received_s) - 1)
        is_counting = any(trend.in_ticks is not None for trend in self._trends.values())
        if not (is_counting and math.isclose(tick_s, self._tick_s, rel_tol=PACE_TOLERANCE)):
            self._tick_s = tick_s

    def _is_proven(self, kpi: str, drift: Drift) -> bool:
        """Whether a drift deserves a forecast, by its own evidence and by what the other KPIs show."""
        known_name = self._catalogue[kpi].known_name
        support = 0.0
        for name, trend in self._trends.items():
            may_support = name != kpi and self._catalogue[name].known_name not in STEADINESS_KPIS
            if trend.drift is not None and trend.drift.is_visible and may_support:
                support += trend.drift.advantage
        doubt = min(max(-DOUBT_WEIGHT * support, 0.0), DOUBT_MAX) - ADVANTAGE_RELIEF.get(known_name, 0.0)
        if support > SUPPORT_MIN:
            surprise_min = max(1.0, SUPPORTED_SHORTNESS * drift.shortness)
        else:
            surprise_min = LONE_SURPRISE_MIN.get(known_name, 1.0) * drift.shortness
        return drift.blocks >= self._trends[kpi].blocks_min and drift.is_proven(surprise_min, doubt)


class _Trend:
    """The recent values of one KPI, and the countdown of its forecast.

    Attributes:
        value: the mean of the latest block.
        drift: the ramp that fits up to the latest block, proven or not.
        in_ticks: the time until the limit breaks; None without a forecast.
        early_factor, late_factor: as in `LimitForecast`. Only the first may grow later, so both ends count down.
    """

    def __init__(self, kpi: Kpi, limit: Limit, persistence_ticks: int) -> None:
        self.limit = limit
        self.value = math.nan
        self.drift: Drift | None = None
        self.in_ticks: float | None = None
        self.early_factor = RANGE_FACTOR
        self.late_factor = RANGE_FACTOR
        self._estimate_ticks = 0.0
        self.blocks_min = DRIFT_WINDOWS_MIN * kpi.window_ticks // BLOCK_TICKS
        self._ticks_to_break = persistence_ticks // 2 + 1
        self._are_outside: deque[bool] = deque(maxlen=persistence_ticks)
        self._previous = math.nan
        self._resolution = 0.0  # the smallest change so far
        self._block: list[float] = []
        self._excesses: Floats = np.zeros(0)
        self._blocks_to_skip = DISTURBED_BLOCKS
        self._blocks_without_drift = 0
        self._is_interrupted = False

    def interrupt(self, *, is_broken: bool) -> None:
        """End the forecast. A calm history stays, in case the KPI comes back to the same level."""
        if is_broken or self.in_ticks is not None:
            self._excesses = np.zeros(0)
        elif not self._is_interrupted:
            self._excesses = self._excesses[:-DISTURBED_BLOCKS]
        self._is_interrupted = True
        self._block.clear()
        self._blocks_to_skip = DISTURBED_BLOCKS
        self.drift = None
        self.in_ticks = None

    def add(self, value: float) -> None:
        """Add the value of one tick, which may be unknown."""
        change = abs(value - self._previous)
        if 0.0 < change < (self._resolution or COUNT_MAX):
            self._resolution = change
        self._previous = value
        self._block.append(value)
        self._are_outside.append(self._excess(value) > 0.0)
        if len(self._block) == BLOCK_TICKS:
            self._end_block()
            self._review_forecast()
        if self.in_ticks is not None:
            self.in_ticks = self._counted_down(self.in_ticks)

    def begin(self, drift: Drift) -> None:
        """Begin a forecast."""
        self.in_ticks = self._estimate_ticks
        self.early_factor = ERRATIC_EARLY_FACTOR if drift.is_erratic else RANGE_FACTOR
        self.late_factor = ERRATIC_LATE_FACTOR if drift.is_erratic else RANGE_FACTOR

    def _excess(self, value: float) -> float:
        return value - self.limit.healthy if self.limit.side is Side.AT_MOST else self.limit.healthy - value

    def _end_block(self) -> None:
        values = [value for value in self._block if abs(value) <= COUNT_MAX]
        self._block.clear()
        self.drift = None
        if self._blocks_to_skip:
            self._blocks_to_skip -= 1
        elif values:
            self.value = sum(values) / len(values)
            if self._is_interrupted and not is_same_level(self._excesses, self._excess(self.value)):
                self._excesses = np.zeros(0)
            self._is_interrupted = False
            self._excesses = np.append(self._excesses[1 - HISTORY_BLOCKS :], self._excess(self.value))
            self.drift = find_drift(self._excesses)

    def _review_forecast(self) -> None:
        """Estimate the time again, or end a forecast that has lost its drift."""
        if self.drift is not None and self.drift.goes_on:
            self._blocks_without_drift = 0
            # Each tick outside the limit is a part of the way to breaking it.
            share_left = max(1, self._ticks_to_break - sum(self._are_outside)) / self._ticks_to_break
            to_limit_ticks = self.drift.blocks_to_limit(self._resolution) * BLOCK_TICKS
            if self.drift.lost_now > 1.0:
                self._estimate_ticks = share_left * (to_limit_ticks + self._ticks_to_break)
            else:
                self._estimate_ticks = to_limit_ticks + self._ticks_to_break
            if self.drift.is_erratic:
                self.early_factor = ERRATIC_EARLY_FACTOR
            return
        self._blocks_without_drift += 1
        if self._blocks_without_drift % HOLD_BLOCKS == 0:
            self.in_ticks = None
            self._excesses = since_last_step(self._excesses)

    def _counted_down(self, in_ticks: float) -> float:
        if self._estimate_ticks > self.late_factor * in_ticks:
            return self._estimate_ticks
        passed = min(1.0, in_ticks / self._estimate_ticks) ** 2  # a countdown that is ahead slows down
        return min(in_ticks, in_ticks - passed + CORRECTION_SHARE * (self._estimate_ticks - in_ticks))


def _range_text(earliest_s: float, latest_s: float) -> str:
    """A range of times, such as "3 to 8 minutes" or "40 seconds to 3 minutes"."""
    start, start_unit = _rounded(earliest_s)
    end, end_unit = _rounded(latest_s)
    if start_unit == end_unit:
        return f"{start} to {counted(max(end, start + 1), end_unit)}"
    return f"{counted(start, start_unit)} to {counted(end, end_unit)}"


def _rounded(time_s: float) -> tuple[int, str]:
    for unit, unit_s in _UNITS_S.items():
        if time_s >= _UNITS_MIN * unit_s:
            return round(time_s / unit_s), unit
    step_s = _ROUND_S if time_s > 3 * _ROUND_S else 1
    return step_s * round(time_s / step_s), "second"
