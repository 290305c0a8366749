"""Decides which requests in a histogram of durations are slow, route by route.

Each route has its own threshold: see `slow_buckets`. A node only stands out if it is clearly slower than its peers,
not just a little: the peers' requests count as slow from a shorter duration on, so that a node whose requests take up
to `TIMES_SLOWER` as long looks like its peers, wherever the buckets end.

Lost packets and memory pressure delay few requests, but by a lot. So requests are counted a second time, with
`TIMES_FAR_SLOWER`. Older machines and nightly jobs stay below that, and so a smaller share of requests can be a fault.

`_patterns` distinguishes a server with a cold cache, which needs time, from one with a stuck route.
"""

import math

import numpy as np
from numpy.typing import NDArray

from metrics.fleet.routes import usual_on_routes
from metrics.fleet.statistics import group_quantile, sum_of_others_along
from metrics.fleet.usual_durations import FAR_SLOWER_TIMES
from metrics.observation import Bools, Floats, PerNode, RouteCounts

TIMES_SLOWER = 1.3
TIMES_FAR_SLOWER = 1.5
BOUNDS_TRIED = 4
CHANCE_DEVIATIONS = 4.0

CACHE_MISS_TIMES = (2.0, 12.0)  # as long as a usual request; those that take longer are more likely a fault
MACHINE_TIMES = 5.0  # as long as a usual request, which most requests of a slower machine stay below
FAR_PART = 0.35  # of a node's additional slow requests that may take longer all the same,
FAR_SHARE = 0.25  # and of its requests on one route
AS_FAST_SHARE = 0.6  # of a node's requests take longer than the median of their route, at most, if it is as fast
ROUTE_REQUESTS_MIN = 15.0  # for a statement about the speed of a route


def slow_requests(
    nodes: NDArray[np.intp], routes: tuple[str, ...], upto: Floats, bounds_s: Floats, slower_by_s: float | None
) -> RouteCounts:
    """Count the requests above each route's threshold; routes without a bucket above it are left out.

    If a few requests hang and the others are as fast as usual, a larger threshold shows it better. So the first few
    thresholds are tried, and those by which some node stands out most are used.

    Args:
        nodes: intp[M], their indices.
        routes: the name of each.
        upto: float64[W, M, R, B], the requests up to each bucket's bound in each window; NaN without that bucket.
        bounds_s: float64[B], these bounds in any order.
        slower_by_s: by how much a route's median may be exceeded; None for the default.
    """
    order = np.argsort(bounds_s, kind="stable")
    bounds_s, upto = bounds_s[order], np.maximum.accumulate(_with_all_buckets(upto[..., order]), axis=-1)
    medians_s = np.array([median_duration(own, bounds_s) for own in upto[-1].sum(axis=0)])
    # On a quick route, users notice no smaller difference than the service's median.
    noticed_s = medians_s + median_duration(upto[-1].sum(axis=(0, 1)), bounds_s)
    first = slow_buckets(bounds_s, medians_s, noticed_s, slower_by_s)
    above = np.where((first < len(bounds_s) - 1)[:, None], upto[..., -1:] - upto, 0.0)
    total = np.where(first < len(bounds_s) - 1, upto[..., -1], 0.0)
    tried = [np.minimum(first + more, max(len(bounds_s) - 2, 0)) for more in range(BOUNDS_TRIED)]

    def by_thresholds(times: float, *, is_tail: bool) -> tuple[list[tuple[Floats, Floats]], Floats]:
        """`bad` and `bad_of_peer` by each set of thresholds, and float64[sets, M], by how much each node stands out."""
        counts = [
            (_in_buckets(above, at), _longer_than(above, total, bounds_s, bounds_s[at] / times, is_tail=is_tail))
            for at in tried
        ]
        if is_tail:
            counts = [(_with_unused_margin(bad, of_peer, total), of_peer) for bad, of_peer in counts]
        return counts, np.array([_clear_surplus(bad[-1], of_peer[-1], total[-1]) for bad, of_peer in counts])

    slower, surplus = by_thresholds(TIMES_SLOWER, is_tail=False)
    far_slower, far_surplus = by_thresholds(TIMES_FAR_SLOWER, is_tail=True)
    best_of_some = np.unique(far_surplus.argmax(axis=0)[far_surplus.max(axis=0) > 0.0]).tolist()
    middle = slice(len(total) // 2, len(total) // 2 + 1)
    return RouteCounts(
        nodes,
        routes,
        total,
        *slower[int(surplus.max(axis=1).argmax())],
        tuple(RouteCounts(np.arange(len(nodes)), routes, total, *far_slower[best]) for best in best_of_some),
        *_patterns(above[middle], total[middle], bounds_s, medians_s),
    )


def slow_buckets(bounds_s: Floats, medians_s: PerNode, least_s: PerNode, slower_by_s: float | None) -> NDArray[np.intp]:
    """For each median, the index of the first bound above which a request is slow; the last bound is infinite.

    That is `slower_by_s` above the median. By default it is twice the median, or `least_s` if that is more, as far as
    the buckets reach.
    """
    if slower_by_s is not None:
        return np.asarray(bounds_s.searchsorted(medians_s + slower_by_s - 1e-9))
    least_s = np.maximum(FAR_SLOWER_TIMES * medians_s, least_s)
    return np.asarray(np.minimum(bounds_s.searchsorted(least_s - 1e-9), len(bounds_s) - 1 - np.isfinite(medians_s)))


def median_duration(upto: Floats, bounds: Floats) -> float:
    """The median of `duration_at`."""
    return duration_at(0.5, upto, bounds)


def duration_at(share: float, upto: Floats, bounds: Floats) -> float:
    """A quantile as `histogram_quantile` has it, from the requests up to each bound, ascending.

    Requests are evenly spread within a bucket. It is infinite above the last finite bound, and without requests.
    """
    rank = share * upto[-1]
    bucket = int(np.argmax(upto >= rank))
    if upto[-1] <= 0.0 or bucket == len(bounds) - 1:
        return math.inf
    low, below = (0.0, 0.0) if bucket == 0 else (bounds[bucket - 1], upto[bucket - 1])
    return float(low + (bounds[bucket] - low) * (rank - below) / max(upto[bucket] - below, 1e-9))


def _with_all_buckets(upto: Floats) -> Floats:
    """Fill in the buckets that only other nodes have, as during an upgrade.

    Between two of its own buckets, a node's requests are taken to be spread like those of a usual node. So it differs
    from the others only where its own buckets show that.
    """
    total = np.nan_to_num(upto[..., -1:])
    upto = np.where(total > 0.0, upto, 0.0)
    is_missing = np.isnan(upto)
    if not is_missing.any():
        return upto
    cell = np.broadcast_to(np.arange(upto[:, :1].size).reshape(upto[:, :1].shape), upto.shape)
    above = 1.0 - upto / np.where(total > 0.0, total, np.nan)
    usual = np.nan_to_num(np.fmax.accumulate(1.0 - group_quantile(above.ravel(), cell.ravel(), 0.5)[cell], axis=-1))
    known = np.where(is_missing, np.nan, [upto, usual])
    low, usual_low = np.nan_to_num(np.fmax.accumulate(known, axis=-1))
    high, usual_high = np.fmin.accumulate(known[..., ::-1], axis=-1)[..., ::-1]
    return np.asarray(low + (high - low) * (usual - usual_low) / np.maximum(usual_high - usual_low, 1e-9))


def _in_buckets(above: Floats, buckets: NDArray[np.intp]) -> Floats:
    """float64[W, M, R], the requests above one bucket of each route."""
    return np.asarray(above[..., np.arange(len(buckets)), buckets])


def _longer_than(
    above: Floats, total: Floats, bounds_s: Floats, durations_s: Floats, *, is_tail: bool = False
) -> Floats:
    """float64[W, M, R], the requests that took longer than a duration of each route.

    They are spread evenly within a bucket. In the tail they thin out, as fast as from this bucket to the next.
    """
    bucket = np.minimum(np.searchsorted(bounds_s, durations_s), len(bounds_s) - 1)
    low_s, high_s = np.append(0.0, bounds_s)[bucket], bounds_s[bucket]
    from_low, from_high = np.where(bucket > 0, _in_buckets(above, bucket - 1), total), _in_buckets(above, bucket)
    part = np.divide(durations_s - low_s, high_s - low_s, out=np.zeros(len(bucket)), where=np.isfinite(high_s))
    if is_tail:
        left = np.minimum((from_high[-1].sum(axis=0) + 1.0) / (from_low[-1].sum(axis=0) + 1.0), 0.99)
        part = (1.0 - left**part) / (1.0 - left)
    return np.asarray(from_low + part * (from_high - from_low))


def _with_unused_margin(bad: Floats, bad_of_peer: Floats, total: Floats) -> Floats:
    """The slow requests, filled up with the margin that a route tolerates, or it would hide a fault on other routes."""
    usual, tolerated = usual_on_routes(bad, total), usual_on_routes(bad_of_peer, total)
    return np.asarray(bad + np.clip(tolerated - bad, 0.0, np.maximum(tolerated - usual, 0.0)))


def _clear_surplus(bad: Floats, bad_of_peer: Floats, total: Floats) -> Floats:
    """float64[M], the share by which each node has more slow requests than the others on its routes, less chance."""
    usual = _expected(bad_of_peer, total)
    surplus = bad.sum(axis=1) - usual - CHANCE_DEVIATIONS * np.sqrt(usual + 1.0)
    return np.asarray(surplus / np.maximum(total.sum(axis=1), 1.0))


def _expected(slow: Floats, total: Floats) -> Floats:
    """float64[M], how many of each node's requests would be slow at the others; the arguments are float64[M, R]."""
    others_slow, others_total = sum_of_others_along(slow, axis=0), sum_of_others_along(total, axis=0)
    return np.asarray((total * others_slow / np.maximum(others_total, 1.0)).sum(axis=1))


def _patterns(above: Floats, total: Floats, bounds_s: Floats, medians_s: Floats) -> tuple[Bools, Bools, Bools]:
    """`like_cold_cache`, `has_stuck_route` and `like_slower_machine` of `RouteCounts`, by a single window."""
    over_median, over_machine, slower, far_slower = (
        _longer_than(above, total, bounds_s, times * medians_s, is_tail=times > 1.0)[0]
        for times in (1.0, MACHINE_TIMES, *CACHE_MISS_TIMES)
    )
    is_busy = total[0] >= ROUTE_REQUESTS_MIN
    has_fast = (is_busy & (over_median < AS_FAST_SHARE * total[0])).any(axis=1) & (len(medians_s) > 1)
    has_far_slower = (is_busy & (far_slower > FAR_SHARE * total[0])).any(axis=1)
    surplus, far_surplus = (slow.sum(axis=1) - _expected(slow, total[0]) for slow in (slower, far_slower))
    like_cold_cache = has_fast & ~has_far_slower & (far_surplus < FAR_PART * surplus)
    like_slower_machine = (over_machine.sum(axis=1) < over_median.sum(axis=1) / 2) & ~has_far_slower
    return like_cold_cache, has_fast & has_far_slower, like_slower_machine
