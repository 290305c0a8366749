"""Forecasts when a KPI will break its limit, from the KPI's own values alone.

The values are averaged in blocks of a few ticks. A window of the latest blocks shows a drift if

1. its last third is clearly worse than the median of all earlier blocks, compared with the noise before the window,
2. each third is worse than the one before, and the last one is still getting worse, which a step is not, and
3. a straight line through it, or through its second half, reaches the limit within a few lengths of the window.

Short windows find quick drifts, and long ones find slow drifts. The median time of all such windows is the forecast.
A drift that speeds up arrives earlier than that.
"""

import math
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import accumulate
from statistics import median_low

import numpy as np

from metrics.averages import median
from metrics.kpi import KPI_LABELS, Kpi, KpiStatus, KpiVerdict, Limit, Side
from metrics.number_text import counted, quantity
from metrics.observation import Floats, Observation
from metrics.sensor_limits import COUNT_MAX

BLOCK_TICKS = 5
WINDOWS_BLOCKS = (9, 15, 24, 36, 60, 96, 150, 240)
HISTORY_BLOCKS = 360
NOISE_LAGS_MIN = 7  # the noise is known after so many times the ticks that one value of the KPI depends on
PACE_TICKS = 100  # over which the length of a tick is measured
# A window of n blocks must be worse by DEPARTURE_MIN / n ** WINDOW_EXPONENT times the noise. Independent blocks would
# have the exponent 0.5, but a cluster's excursions last. benchmarks/bench_forecasts.py measures both.
DEPARTURE_MIN = 14.0
DEPARTURE_MIN_BY_KPI = {"gas": 10.5}  # it averages over all clusters, so it lacks the rare bursts of the other KPIs
WINDOW_EXPONENT = 0.3
MARGIN_LOST_MIN = 0.1  # of the usual distance to the limit; a very smooth KPI departs from its noise much earlier
RISE_SHARE_MIN = 0.15  # of the window's rise, in each of its parts
OWN_RISE_MIN = 0.25  # of the departure; otherwise noise on top of an earlier step would look like a drift
HORIZON_WINDOWS = 4.0
HOLD_BLOCKS = 12  # a forecast outlasts its evidence by this time, so that noise does not end it and begin it again
DISTURBED_BLOCKS = 6  # are left out before and after a disturbance
MINUTE_S = 60.0


@dataclass(frozen=True, slots=True)
class LimitForecast:
    """A KPI that will break its healthy limit in so many ticks and seconds, if its trend continues."""

    kpi: str
    value: float
    limit: float
    in_ticks: int
    in_s: float

    @property
    def headline(self) -> str:
        """The forecast in a few words."""
        minutes = round(self.in_s / MINUTE_S)
        when = f"in about {counted(minutes, 'minute')}" if self.in_s > MINUTE_S else "within a minute"
        return f"{KPI_LABELS.get(self.kpi, self.kpi)} will break its limit {when}"

    def __str__(self) -> str:
        """The forecast as a sentence without a full stop."""
        figures = f"it is {quantity(self.value)}, and the limit is {quantity(self.limit)}"
        return f"{self.headline} if its trend continues: {figures}"


class LimitForecaster:
    """Follows every KPI of one cluster that has a limit."""

    def __init__(self, catalogue: Mapping[str, Kpi]) -> None:
        self._trends = {name: _Trend(kpi, kpi.limit) for name, kpi in catalogue.items() if kpi.limit is not None}
        self._received_s: deque[float] = deque(maxlen=PACE_TICKS)
        self._setup: object = None

    def update(self, observation: Observation, verdicts: Mapping[str, KpiVerdict]) -> tuple[LimitForecast, ...]:
        """Add one tick, and return the current forecasts, the earliest first."""
        self._received_s.append(observation.received_s)
        # Other parameters or nodes move the KPIs to another level, which is no drift.
        setup = (observation.parameters, None if observation.signals is None else observation.signals.active.tobytes())
        is_disturbed = observation.doubted or self._setup not in (None, setup)
        self._setup = setup
        tick_s = (self._received_s[-1] - self._received_s[0]) / max(1, len(self._received_s) - 1)
        forecasts = []
        for name, trend in self._trends.items():
            verdict = verdicts[name]
            is_broken = verdict.persistent in (KpiStatus.WARNING, KpiStatus.CRITICAL)
            if is_disturbed or is_broken or verdict.is_settling:
                trend.restart()
            else:
                trend.add(verdict.value)
            if (in_ticks := trend.in_ticks) is not None:
                forecasts.append(LimitForecast(name, trend.value, trend.limit.healthy, in_ticks, in_ticks * tick_s))
        return tuple(sorted(forecasts, key=lambda forecast: forecast.in_ticks))


class _Trend:
    """The recent values of one KPI, each as its excess over the limit, which is negative while the limit holds.

    Attributes:
        value: the mean of the latest block.
        in_ticks: the time until the limit breaks; None without a drift.
    """

    def __init__(self, kpi: Kpi, limit: Limit) -> None:
        self.limit = limit
        self.value = math.nan
        self.in_ticks: int | None = None
        self._lag = math.ceil(kpi.window_ticks / BLOCK_TICKS)  # the blocks that one value of the KPI depends on
        self._departure_min = DEPARTURE_MIN_BY_KPI.get(kpi.name, DEPARTURE_MIN)
        self._block: list[float] = []
        self._excesses: deque[float] = deque(maxlen=HISTORY_BLOCKS)
        self._changes: deque[float] = deque(maxlen=HISTORY_BLOCKS)  # over that lag; their spread is the noise
        self._blocks_to_skip = 0
        self._blocks_without_drift = 0

    def restart(self) -> None:
        """Forget the level and the forecast. The noise stays known, except for what the disturbance may have added."""
        for _ in range(min(DISTURBED_BLOCKS, len(self._excesses), len(self._changes))):
            self._changes.pop()
        self._excesses.clear()
        self._block.clear()
        self._blocks_to_skip = DISTURBED_BLOCKS
        self.in_ticks = None

    def add(self, value: float) -> None:
        """Add the value of one tick, which may be unknown."""
        self._block.append(value)
        if len(self._block) < BLOCK_TICKS:
            return
        values = [value for value in self._block if abs(value) <= COUNT_MAX]
        self._block.clear()
        in_blocks = None
        if self._blocks_to_skip:
            self._blocks_to_skip -= 1
        elif values:
            self._add_block(sum(values) / len(values))
            in_blocks = self._blocks_to_limit()
        self._blocks_without_drift = self._blocks_without_drift + 1 if in_blocks is None else 0
        if in_blocks is not None:
            self.in_ticks = round(max(1.0, in_blocks) * BLOCK_TICKS)
        elif self._blocks_without_drift > HOLD_BLOCKS:
            self.in_ticks = None

    def _add_block(self, value: float) -> None:
        self.value = value
        above = value - self.limit.healthy
        self._excesses.append(above if self.limit.side is Side.AT_MOST else -above)
        if len(self._excesses) > self._lag:
            self._changes.append(self._excesses[-1] - self._excesses[-1 - self._lag])

    def _blocks_to_limit(self) -> float | None:
        """The median time at which the windows with a drift reach the limit."""
        if len(self._changes) < NOISE_LAGS_MIN * self._lag or self._excesses[-1] > 0.0:
            return None
        sums = [0.0, *accumulate(reversed(self._excesses))]  # of the latest 0, 1, 2, ... blocks
        times = []
        for length in (length for length in WINDOWS_BLOCKS if 3 * self._lag <= length < len(sums)):
            third = length // 3
            last, middle, first = ((sums[end] - sums[end - third]) / third for end in (third, 2 * third, length))
            is_rising = min(last - middle, middle - first) > RISE_SHARE_MIN * abs(last - first)
            if is_rising and self._is_departure(last, last - first, length):
                times.append(_crossing(np.array(self._excesses)[-length:]))
        crossings = [time for time in times if time is not None]
        return median_low(crossings) if crossings else None

    def _is_departure(self, excess: float, rise: float, length: int) -> bool:
        """Whether the mean `excess` of a window's last third is clearly unusual, also by the window's own `rise`."""
        usual = median(np.array(self._excesses)[: -length // 3])
        if excess - usual < MARGIN_LOST_MIN * abs(usual) or rise < OWN_RISE_MIN * (excess - usual):
            return False
        noise = np.array(self._changes)[: max(NOISE_LAGS_MIN * self._lag, len(self._changes) - length)].std()
        # Half of the evidence is enough to keep a forecast.
        departure_min = self._departure_min if self.in_ticks is None else self._departure_min / 2
        return bool(excess - usual > departure_min / length**WINDOW_EXPONENT * noise)


def _crossing(excesses: Floats) -> float | None:
    """The blocks until the line through a window reaches the limit; None if that is far, or the rise has ended."""
    parts = (excesses, excesses[len(excesses) // 2 :])
    slope, recent_slope = map(_slope, parts)
    if min(slope, recent_slope) <= 0.0 or _slope(excesses[-len(excesses) // 3 :]) / 3 < RISE_SHARE_MIN * slope:
        return None
    blocks = min(-float(part.mean()) / _slope(part) - (len(part) - 1) / 2 for part in parts)
    return blocks if blocks < HORIZON_WINDOWS * len(excesses) else None


def _slope(values: Floats) -> float:
    """The least-squares change from one value to the next."""
    times = np.arange(len(values)) - (len(values) - 1) / 2
    return float(times @ values / (times @ times))
