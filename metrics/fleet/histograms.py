"""Estimates durations from histograms, which only say how many requests took up to each bound, and their sum.

Quantiles use linear interpolation within a bucket, as Prometheus does. Counts above a threshold use log-log
interpolation, which assumes a Pareto tail. Bucket means are a heuristic: a first guess, shifted to match the known sum.
"""

import math
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from metrics.fleet.statistics import TINY, group_quantile
from metrics.observation import Floats, Indices, PerNode

SLOW_BOUND_TIMES = 2.0  # by default, a request is slow from this multiple of its service's median
OPEN_END = 100.0  # the factor by which a duration may lie above the last finite bound, or below the first one


class Histograms(NamedTuple):
    """The durations in n histograms, float64[n, B] each: the bounds of every bucket, and the requests in it."""

    low: Floats
    high: Floats
    requests: Floats

    @classmethod
    def of(cls, upto: Floats, bounds: Floats, group: Indices) -> Histograms:
        """Convert cumulative buckets.

        Args:
            upto: float64[n, B], the requests up to each bound; NaN where a histogram lacks that bucket.
            bounds: float64[B], ascending; the last one is infinite.
            group: intp[n], equal for the histograms that will be compared, and must have the same buckets.
        """
        upto = np.where(upto[:, -1:] > 0.0, upto, 0.0)
        if np.isnan(upto).any():
            upto[upto[:, -1] == 0.0] = np.nan
            upto = _with_buckets_of_peers(upto, group)
        high = np.maximum.accumulate(np.where(np.isnan(upto), 0.0, bounds), axis=1)
        low, below = np.zeros((2, *upto.shape))
        upto = np.maximum.accumulate(np.fmax(upto, 0.0), axis=1)  # Prometheus extrapolates each bucket separately
        low[:, 1:] = high[:, :-1]
        below[:, 1:] = upto[:, :-1]
        return cls(low, np.where(high < np.inf, high, OPEN_END * low), upto - below)

    def durations(self, took: Floats) -> Floats:
        """float64[n, B], the mean duration in each bucket, so that all add up to `took`, float64[n], if that is known.

        The wider a bucket is, the more of the difference it explains. So one long request does not move the others.
        """
        least = np.maximum(self.low, self.high / OPEN_END) + TINY
        durations = np.minimum((least + self.high) / 2.0, np.where(self.low > 0.0, 1.5 * self.low, np.inf))
        for _ in range(3):  # a bucket that reaches its bound leaves the rest to the others
            missing = np.nan_to_num(took - (self.requests * durations).sum(axis=1))[:, None]
            room = np.where(missing > 0.0, self.high - durations, durations - least) ** 2
            shift = missing * room / ((self.requests * room).sum(axis=1, keepdims=True) + 1e-18)
            durations = np.minimum(durations + shift, self.high)
            durations = np.maximum(durations, least)
        return np.asarray(durations)

    def longer_than(self, duration: Floats) -> Floats:
        """float64[n], the requests that took longer than a duration; 0 if that is NaN, or above the finite bounds.

        Within a bucket, the number of longer requests is interpolated on a log-log scale.
        """
        bucket = np.arange(len(duration)), np.count_nonzero(self.low < duration[:, None], axis=1) - 1
        above = (self.requests * (self.low >= duration[:, None])).sum(axis=1)
        low = self.low[bucket] + TINY
        high = self.high[bucket] + 2.0 * TINY
        part = np.nan_to_num(np.log(duration / low) / np.log(high / low), nan=1.0).clip(0.0, 1.0)
        return np.asarray((above + self.requests[bucket]) ** (1.0 - part) * above**part)


def slow_buckets(bounds_s: Floats, medians_s: PerNode, least_s: PerNode, slower_by_s: float | None) -> NDArray[np.intp]:
    """For each median, the index of the first bound above which a request is slow; the last bound is infinite.

    That is `slower_by_s` above the median. By default it is twice the median, or `least_s` if that is more, as far as
    the buckets reach.
    """
    if slower_by_s is not None:
        return np.asarray(bounds_s.searchsorted(medians_s + slower_by_s - 1e-9))
    least_s = np.maximum(SLOW_BOUND_TIMES * medians_s, least_s)
    return np.asarray(np.minimum(bounds_s.searchsorted(least_s - 1e-9), len(bounds_s) - 1 - np.isfinite(medians_s)))


def duration_at(share: float, upto: Floats, bounds: Floats) -> float:
    """Compute a quantile like Prometheus' `histogram_quantile`, from cumulative counts and ascending bounds.

    Requests are evenly spread within a bucket. It is infinite above the last finite bound, and without requests.
    """
    rank = share * upto[-1]
    bucket = int(np.argmax(upto >= rank))
    if upto[-1] <= 0.0 or bucket == len(bounds) - 1:
        return math.inf
    low, below = (0.0, 0.0) if bucket == 0 else (bounds[bucket - 1], upto[bucket - 1])
    return float(low + (bounds[bucket] - low) * (rank - below) / max(upto[bucket] - below, 1e-9))


def _with_buckets_of_peers(upto: Floats, group: Indices) -> Floats:
    """Fill in the buckets that only other histograms of the group have, as during an upgrade.

    Between two of its own buckets, a server's requests are taken to be spread like those of a usual server. So it
    differs from the others only where its own buckets show that.
    """
    cell = group[:, None] * upto.shape[1] + np.arange(upto.shape[1])
    above = 1.0 - upto / np.where(upto[:, -1:] > 0.0, upto[:, -1:], np.nan)
    usual = 1.0 - group_quantile(above.ravel(), cell.ravel(), 0.5)[cell]
    is_known = np.isfinite(usual)
    usual = np.fmax.accumulate(usual, axis=1)
    known_buckets = np.where(np.isnan(upto), np.nan, [upto, usual])
    low, usual_low = np.nan_to_num(np.fmax.accumulate(known_buckets, axis=-1))
    high, usual_high = np.fmin.accumulate(known_buckets[..., ::-1], axis=-1)[..., ::-1]
    filled = low + (high - low) * (usual - usual_low) / np.maximum(usual_high - usual_low, 1e-9)
    return np.asarray(np.where(is_known, filled, np.nan))
