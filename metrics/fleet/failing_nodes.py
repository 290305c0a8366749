"""Finds the nodes whose own requests fail, whatever their peers do.

This is a fixed threshold on the share of failed requests, with at least `bad_min` failures.
"""

from collections.abc import Mapping
from functools import lru_cache

import numpy as np

from metrics.fleet.coverage import served, valid_counts
from metrics.kpi import ERROR_RATIO
from metrics.observation import Fleet
from metrics.small_arrays import has_any

FAILED_SHARE_MAX = 0.5  # share of failed requests above which a node is never called healthy


@lru_cache(maxsize=2)
def failing_nodes(fleet: Fleet, share_min: float = FAILED_SHARE_MAX) -> Mapping[int, float]:
    """The serving nodes with more than this share of failed requests, by index, each with its share.

    The shortest window decides, and the middle one for a node with too few requests in that.
    """
    shares: dict[int, float] = {}
    for counts in (counts for counts in fleet.counts.requests if counts.kpi == ERROR_RATIO):
        valid = valid_counts(counts)
        if not has_any(valid.bad > share_min * valid.total):
            continue
        latest_bad, latest = served(fleet, counts, 0)
        bad, total = served(fleet, counts)
        is_enough = latest * share_min >= fleet.counts.bad_min
        bad = np.where(is_enough, latest_bad, bad)
        total = np.where(is_enough, latest, total)
        is_recent = fleet.counts.evidence_s >= np.where(is_enough, counts.windows_s[0], counts.windows_s[counts.middle])
        for index in np.flatnonzero(is_recent & (bad >= fleet.counts.bad_min) & (bad > share_min * total)).tolist():
            shares[index] = max(shares.get(index, 0.0), float(bad[index] / total[index]))
    return shares
