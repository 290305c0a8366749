"""Tests whether a share of bad requests differs significantly from a given share, or from another sample.

Both are two-sided binomial likelihood-ratio tests (G-tests); callers check the direction. Evidence is the
log-likelihood ratio in *nats*, which is half of the G statistic. By Chernoff's bound (1952), one sample deviates by x
nats in a given direction with a probability of at most e⁻ˣ.
"""

import math

from metrics.fleet.model import nats_between
from state.journal.baseline_records import Share

NATS_MIN = 10.0  # default threshold for one sample: e⁻¹⁰ is 1 in 22,000
CHANGE_NATS_MIN = 7.0  # threshold for comparing two samples: 1 in 1,100
LIKELY_NATS_MIN = 3.0  # low threshold, for cases in which waiting leaves a bad node in service: 1 in 20


def beyond_chance(share: float, requests: float, *, expected: float, nats_min: float = NATS_MIN) -> bool:
    """Whether this share of bad requests is improbable if `expected` is the true one.

    The statistic is `requests` times the Kullback-Leibler divergence between the two shares.
    """
    likely = (expected * requests + 1) / (requests + 2)  # Laplace smoothing: a sampled share of 0 may not be truly 0
    nats = sum(p * math.log(p / q) for p, q in ((share, likely), (1 - share, 1 - likely)) if p > 0)
    return requests * nats >= nats_min


def shares_differ(first: Share, second: Share, nats_min: float = CHANGE_NATS_MIN) -> bool:
    """Whether two sampled shares differ significantly, by a G-test against their pooled share."""
    counts = (first.share * first.requests, first.requests, second.share * second.requests, second.requests)
    return bool(nats_between(*counts) >= nats_min)
