"""Computes the sums and quantiles that all comparisons of peers share.

`group` is always an array with a number for each node, which is equal for peers. Every function takes a fixed number of
passes and sorts.
"""

import numpy as np
from numpy.typing import NDArray

from metrics.observation import Bools, Floats, Indices, PerNode
from metrics.small_arrays import has_any

BEST_QUARTER = 0.25
TINY = 1e-300  # prevents division by 0 and the logarithm of 0


def has_requests(bad: Floats, total: Floats) -> Bools:
    """Where there were requests and both counts are valid. A missing count of bad requests (NaN) means none."""
    return np.asarray((total > 0.0) & (total < np.inf) & ~((bad < 0.0) | (bad == np.inf)))


def best_quarter(values: Floats, group: Indices) -> Floats:
    """float64[groups], the lower quartile of each group's values. It holds even if most nodes are bad."""
    return group_quantile(values, group, BEST_QUARTER)


def group_quantile(values: Floats, group: NDArray[np.integer], share: float) -> Floats:
    """float64[groups], a quantile of each group's non-NaN values, rounded down to a rank; NaN without any."""
    sizes = np.bincount(group)
    if len(sizes) == 1:  # the usual case, in which a plain sort is enough
        known_values = values[~np.isnan(values)]
        known_values.sort()
        return np.array(
            [known_values[int(share * (len(known_values) - 1))] if len(known_values) else np.nan], np.float64
        )
    value_count = np.bincount(group[~np.isnan(values)], minlength=len(sizes))
    ordered = values[np.lexsort((values, group))]  # unknown ones come last in each group
    at = sizes.cumsum() - sizes + (share * np.maximum(value_count - 1, 0)).astype(np.intp)
    quantiles = np.where(value_count > 0, ordered[at], np.nan)
    return np.asarray(quantiles, np.float64)


def group_median(values: Floats, group: NDArray[np.integer]) -> Floats:
    """float64[groups], the median of each group's known values; NaN without any."""
    sizes = np.bincount(group)
    if len(sizes) == 1:  # the usual case, in which a plain sort is enough
        known_values = values[~np.isnan(values)]
        known_values.sort()
        count = len(known_values)
        return np.array([(known_values[(count - 1) // 2] + known_values[count // 2]) / 2.0 if count else np.nan])
    value_count = np.bincount(group[~np.isnan(values)], minlength=len(sizes))
    ordered = values[np.lexsort((values, group))]  # unknown ones come last in each group
    low, high = ordered.take(np.cumsum(sizes) - sizes + np.array([value_count - 1, value_count]) // 2, mode="clip")
    return np.asarray(np.where(value_count > 0, (low + high) / 2.0, np.nan))


def without_lone_servers(group: Indices, wider_group: NDArray[np.integer]) -> Indices:
    """intp[N], the group of each server. One that is alone in its own joins the largest group of the wider one."""
    sizes = group_sizes(group)
    order = np.lexsort((-sizes, wider_group))
    first_members = wider_group[order].searchsorted(wider_group)
    first_groups = group[order][first_members]
    return np.where(sizes == 1, first_groups, group)


def group_limits(limit: PerNode, group_of: NDArray[np.int32]) -> Floats:
    """float64[groups], a limit that is equal for all nodes of a group."""
    limits = np.ones(int(group_of.max(initial=0)) + 1)
    limits[group_of] = limit
    return limits


def sum_of_others(values: Floats, group: NDArray[np.integer]) -> Floats:
    """The sum of the values of the other nodes in each one's group; both arrays and the result have the same shape."""
    sums = np.bincount(group.ravel(), values.ravel())
    of_others = sums[group] - values
    return np.asarray(np.maximum(of_others, 0.0))


def group_sizes(group: NDArray[np.integer]) -> Indices:
    """intp[N], the number of nodes in each one's group."""
    return np.asarray(np.bincount(group)[group])


def middle_of_others(values: Floats, is_peer: Bools, group: Indices) -> tuple[Floats, Floats]:
    """float64[N] each, the two middle values of the other peers in each one's group; NaN without any.

    Both are the same for an odd number. The values of peers must be known.
    """
    if not has_any(group) and len(ordered := np.sort(values[is_peer])) > 1:  # one group, which is the usual case
        count = len(ordered)
        middle_ranks = (count - 2) // 2, (count - 1) // 2
        low, high = (np.where(values <= ordered[rank], ordered[rank + 1], ordered[rank]) for rank in middle_ranks)
        if count < len(values):
            low[~is_peer] = ordered[(count - 1) // 2]
            high[~is_peer] = ordered[count // 2]
        return low, high
    sizes = np.bincount(group)
    peer_counts = np.bincount(group, is_peer).astype(np.intp)[group] - is_peer
    of_peers = np.where(is_peer, values, np.nan)
    ordered = np.concatenate([of_peers[np.lexsort((of_peers, group))], [np.nan]])  # unknown ones last in each group
    middle = (sizes.cumsum() - sizes)[group] + np.maximum([peer_counts - 1, peer_counts], 0) // 2
    low, high = np.where(peer_counts > 0, ordered[middle + (of_peers <= ordered[middle])], np.nan)  # skipping its own
    return low, high
