"""Compares a gauge of each node, such as its requests in flight, with the median of its peers.

The method is a robust z-score, with the spread estimated by the median absolute deviation (MAD). A node's *excess* is
its distance above the median divided by the tolerated distance, so 1 is critical. That distance is the largest of
`worse_by`, the configured ratio to the median, and `GAUGE_DEVIATIONS` standard deviations (more in a large group).
A smaller difference also counts if the source has proven that it lasts (`GaugeValues.lasting`).

Higher is worse. The median is only a valid reference if most peers are healthy.
"""

import numpy as np

from metrics.averages import NORMAL_MAD
from metrics.findings import Check, Measured
from metrics.fleet.comparison import Basis, SignalComparison
from metrics.fleet.model import NATS_MIN, limit_nats
from metrics.fleet.statistics import TINY, group_median, group_sizes, middle_of_others
from metrics.observation import Bools, Floats, GaugeValues, Indices
from metrics.small_arrays import clipped

GAUGE_DEVIATIONS = 6.0  # tolerated in a gauge for a single comparison, in robust standard deviations of the peers
PRIOR_PEERS = 4.0  # shrinks the spread of few peers towards 0, so that the other limits apply
EXCESS_MAX = 1e6  # cap: gauges are unbounded, and an infinite excess would not count as evidence


def compare_gauge(gauge: GaugeValues, group: Indices, eligible: Bools, busy: Bools) -> SignalComparison:
    """Compare each node's value with the median of the others that are busy.

    Args:
        gauge: the signal.
        group: intp[N], nodes with equal numbers are peers.
        eligible: bool[N], nodes that can be judged.
        busy: bool[N], those of them that serve as peers: the value of an idle node is no reference.
    """
    valid = eligible & np.isfinite(gauge.value)
    low, high = middle_of_others(gauge.value, valid & busy, group)
    medians = np.where(valid, (low + high) / 2.0, np.nan)
    own_values = np.where(np.isnan(medians), np.nan, gauge.value)
    chance = GAUGE_DEVIATIONS * limit_nats(group_sizes(group)) / NATS_MIN
    by_chance = chance * _deviation(np.where(valid & busy, gauge.value, np.nan), group)
    by_ratio = (gauge.times - 1.0) * medians
    by_settings = np.maximum(gauge.worse_by, by_ratio)
    by_noise = np.maximum(by_chance, TINY)
    tolerated = np.maximum(by_settings, by_noise)
    with np.errstate(over="ignore"):
        excess = clipped((own_values - medians) / tolerated, 0.0, EXCESS_MAX)
    is_lasting = np.zeros_like(eligible)
    if (lasting_excess := gauge.lasting) is not None:
        is_lasting = (lasting_excess.excess > 0.0) & (excess <= 1.0)
        excess[is_lasting] = lasting_excess.excess[is_lasting]
        own_values[is_lasting] = lasting_excess.own[is_lasting]
        medians[is_lasting] = lasting_excess.peers[is_lasting]

    def basis(node: int) -> Basis:
        measurement = Measured(float(own_values[node]))
        peers = Measured(float(medians[node]))
        if lasting_excess is not None and is_lasting[node]:
            return Basis(Check.SEQUENTIAL, measurement, peers, window_s=float(lasting_excess.age_s[node]))
        return Basis(Check.GAUGE, measurement, peers)

    return SignalComparison(excess, own_values, medians, basis)


def _deviation(values: Floats, group: Indices) -> Floats:
    """float64[N], the standard deviation in each node's group, estimated from the MAD and shrunk for few nodes."""
    distances = np.abs(values - group_median(values, group)[group])
    sizes = np.bincount(group, ~np.isnan(values))[group]
    return np.asarray(NORMAL_MAD * group_median(distances, group)[group] * np.sqrt(sizes / (sizes + PRIOR_PEERS)))
