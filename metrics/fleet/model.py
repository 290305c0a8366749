"""Computes how strongly counts indicate a fault. The detector, probations and windows share these formulas.

Evidence is a binomial log-likelihood ratio of "the server has a fault" against "it is as good as its peers", in *nats*
(natural-log units). It is either added up over time by CUSUM (Page 1954; `accumulated`), or computed for one window by
a G-test (`nats_between`).

With independent requests, a healthy server reaches x nats in at most one of eˣ attempts (Ville's inequality). Real
traffic has bursts, queues and retries, so the limits are no guarantee; `detector/detector.py` has the remedies.
"""

import numpy as np
from numpy.typing import ArrayLike

from metrics.fleet.statistics import TINY
from metrics.observation import Floats, PerNode
from metrics.small_arrays import clipped

NATS_MIN = 10.0  # evidence that a single test needs; chance reaches it in about one of 22,000
PROBATION_NATS = 7.0  # evidence that fails a probation; chance reaches it in about one of 1,100


def share_nats(bad: PerNode, total: PerNode, share: PerNode, usual: PerNode) -> Floats:
    """Binomial log-likelihood ratio of `share` against `usual`, given `bad` of `total` requests."""
    of_bad = np.log(share / (usual + TINY) + TINY)
    of_good = np.log(np.maximum(1.0 - share, 0.0) / (1.0 - usual + TINY) + TINY)
    return np.asarray(bad * of_bad + np.maximum(total - bad, 0.0) * of_good)


def nats_against(bad: PerNode, total: PerNode, usual: PerNode) -> Floats:
    """Generalised log-likelihood ratio of the observed share against `usual`; two-sided, so never negative."""
    return np.abs(share_nats(bad, total, bad / np.maximum(total, TINY), usual))  # rounding may make it negative


def nats_between(bad: PerNode, total: PerNode, peers_bad: PerNode, peers_total: PerNode) -> Floats:
    """Log-likelihood ratio of two separate shares against a pooled one: half the G statistic of a 2x2 table."""
    pooled_share = (bad + peers_bad) / (total + peers_total)
    common = np.minimum(pooled_share, 1.0)
    return np.asarray(nats_against(bad, total, common) + nats_against(peers_bad, peers_total, common))


def accumulated(scores: Floats, nats: Floats, most: float) -> Floats:
    """One CUSUM step. Scores stay between 0 and `most`; the cap lets them fall soon after a fault ends."""
    return clipped(scores + nats, 0.0, most)


def limit_nats(attempts: ArrayLike, nats: ArrayLike = NATS_MIN) -> Floats:
    """The threshold for each of `attempts` tests, if a single test needs `nats` (Bonferroni correction)."""
    attempts_nats = np.log(np.asarray(attempts))
    limit = np.add(nats, attempts_nats)
    return np.asarray(limit)
