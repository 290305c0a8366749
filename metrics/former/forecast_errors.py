"""Compares earlier forecasts with the values that followed, to weight the model and to size its intervals.

Some forecasts are stored at intervals until their tick arrives. They give the share of the model in the forecast
against persistence (the one with the least recent loss, 0 to 1, so that a model worse than persistence has no
influence), and the necessary width of the intervals.

Assumptions: ticks ascend. A forecast whose tick never came is forgotten.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import ArrayLike, NDArray

from metrics.anomaly.detector import Persistent
from metrics.former.intervals import Intervals
from metrics.observation import Floats

EVERY_TICKS = 15
SHARES = np.linspace(0.0, 1.0, 5)
LOSS_CHECKS = 50.0  # time constant of the average loss


class Promises(Persistent):
    """Forecasts waiting for their actual values, and the errors of earlier ones.

    Args:
        series: K.
        horizons: ticks ahead, ascending.
        coverage: nominal coverage of the intervals, 0 to 1.

    Attributes:
        due: int64[H, D], tick for which each stored forecast was made; −1 for an empty slot.
        waiting: float64[H, D, 3, K], last value, the model's forecast and the scale when it was made.
        loss: float64[S, H, K], moving average of the absolute error with each share of the model.
        intervals: widths of the intervals.
    """

    def __init__(self, series: int, horizons: tuple[int, ...], coverage: float) -> None:
        self._horizons = np.array(horizons)
        depth = 2 + max(horizons) // EVERY_TICKS
        self.due = np.full((len(horizons), depth), -1, dtype=np.int64)
        self.waiting = np.full((len(horizons), depth, 3, series), np.nan)
        self.loss = np.zeros((len(SHARES), len(horizons), series))
        self.intervals = Intervals(series, horizons, coverage)

    def keep(self, tick: int, last: Floats, path: Floats, scale: Floats) -> None:
        """Store what was forecast at `tick`: float64[K] last values, float64[≥ max horizon, K] forecasts, the scale."""
        slot = (tick // EVERY_TICKS) % self.due.shape[1]
        self.due[:, slot] = tick + self._horizons
        self.waiting[:, slot, 0] = last
        self.waiting[:, slot, 1] = path[self._horizons - 1]
        self.waiting[:, slot, 2] = scale

    def check(self, tick: int, values: ArrayLike) -> None:
        """Compare the forecasts made for `tick` with the actual values, float64[K], NaN where missing."""
        due = self.due == tick
        if not np.count_nonzero(due):
            return  # as in most ticks
        values = np.asarray(values, np.float64)
        for h, slot in zip(*np.nonzero(due), strict=True):
            origin, model, scale = self.waiting[h, slot]
            comparable: NDArray[np.bool_] = np.isfinite(values) & np.isfinite(origin) & (scale > 0.0)
            unit = np.where(comparable, scale, 1.0)
            lead = np.where(comparable, model - origin, 0.0) / unit
            truth = np.where(comparable, values - origin, 0.0) / unit
            self.intervals.score(int(h), np.abs(truth - self._share(int(h)) * lead), comparable)
            loss = np.abs(truth - SHARES[:, np.newaxis] * lead)
            self.loss[:, h] += np.where(comparable, (loss - self.loss[:, h]) / LOSS_CHECKS, 0.0)

    def share(self, horizon: int) -> Floats:
        """float64[K], weight of the model against persistence at this horizon, 0 to 1."""
        return self._share(int(np.searchsorted(self._horizons, horizon).clip(0, len(self._horizons) - 1)))

    def width(self, horizon: int) -> Floats:
        """float64[K], half width of the interval in units of the scale.

        It is interpolated between two horizons; after the last it grows with the square root.
        """
        width = self.intervals.width
        above = int(np.searchsorted(self._horizons, horizon))
        if above == len(self._horizons):
            extrapolated: Floats = width[:, -1] * np.sqrt(horizon / self._horizons[-1])
            return extrapolated
        below = max(above - 1, 0)
        span = max(int(self._horizons[above] - self._horizons[below]), 1)
        part = float(np.clip((horizon - self._horizons[below]) / span, 0.0, 1.0)) if above > below else 1.0
        between: Floats = (1.0 - part) * width[:, below] + part * width[:, above]
        return between

    def _share(self, h: int) -> Floats:
        best: Floats = SHARES[np.argmin(self.loss[:, h], axis=0)]
        return best
