"""Computes how strongly counts indicate a fault. The detector, probations and windows share these formulas.

Evidence is a log-likelihood ratio in *nats*, of "the server has a fault" against "it is as good as its peers". It is
added up by Page's test (`accumulated`), or over a window with the fault's share estimated from it (`nats_between`).
With independent requests, a healthy server reaches x nats in at most one of eˣ attempts (Ville's inequality). Real
traffic has bursts, queues and retries, so the limits are no guarantee; `detector/detector.py` has the remedies.
"""

import numpy as np
from numpy.typing import ArrayLike

from metrics.fleet.statistics import TINY
from metrics.observation import Floats, PerNode
from metrics.small_arrays import clipped

NATS_MIN = 10.0  # one of 22,000 windows
PROBATION_NATS = 7.0  # one of 1,100 probations


def share_nats(bad: PerNode, total: PerNode, share: PerNode, usual: PerNode) -> Floats:
    """The evidence in `bad` of `total` requests for this `share` of bad ones, against the `usual` share."""
    of_bad = np.log(share / (usual + TINY) + TINY)
    of_good = np.log(np.maximum(1.0 - share, 0.0) / (1.0 - usual + TINY) + TINY)
    return np.asarray(bad * of_bad + np.maximum(total - bad, 0.0) * of_good)


def nats_against(bad: PerNode, total: PerNode, usual: PerNode) -> Floats:
    """`share_nats` for the observed share: the evidence that the `usual` one is not the true one."""
    return np.abs(share_nats(bad, total, bad / np.maximum(total, TINY), usual))  # rounding may make it negative


def nats_between(bad: PerNode, total: PerNode, peers_bad: PerNode, peers_total: PerNode) -> Floats:
    """The evidence for two different shares of bad requests, against a common one."""
    pooled_share = (bad + peers_bad) / (total + peers_total)
    common = np.minimum(pooled_share, 1.0)
    return np.asarray(nats_against(bad, total, common) + nats_against(peers_bad, peers_total, common))


def accumulated(scores: Floats, nats: Floats, most: float) -> Floats:
    """A step of Page's test (CUSUM). A score begins again at 0, and stops at `most` to fall soon after its fault."""
    return clipped(scores + nats, 0.0, most)


def limit_nats(attempts: ArrayLike, nats: ArrayLike = NATS_MIN) -> Floats:
    """The evidence that any of so many attempts needs, where a single one needs `nats` (Bonferroni's bound)."""
    attempts_nats = np.log(np.asarray(attempts))
    limit = np.add(nats, attempts_nats)
    return np.asarray(limit)
