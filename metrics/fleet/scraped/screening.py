"""Picks the servers that are worth an examination, from totals that are cheap to read for all.

Bad requests are screened by a binomial z-score against the peers' share, with a minimum effect size. Durations are
screened by their ratio to the peers' median.

Nothing here is a verdict. A server that is picked in vain costs some queries, so the limits are low.
"""

import numpy as np

from metrics.fleet.statistics import middle_of_others, sum_of_others
from metrics.observation import Bools, Floats, Indices, PerNode

NOISE_DEVIATIONS = 4.0  # standard deviations by which a count of bad requests may differ by chance
WORSE_PART = 0.2  # part of the tolerated difference `worse_by` that is enough for an examination
ROUTE_RATE = 0.25  # bad requests a second, which may be a whole route of a busy server
MEAN_TIMES = 1.2  # multiple of the peers' median duration that is enough, before a margin for few requests


def surplus(bad: Floats, total: Floats, group: Indices, worse_by: PerNode, window_s: float) -> Floats:
    """By how many bad requests each server exceeds its peers, relative to a difference that is worth a look.

    The counts and the result are float64[T, N], for T windows of this length; NaN counts as 0.
    """
    total = np.fmax(total, 0.0)
    groups = group.max(initial=0) + 1
    peers = (group + groups * np.arange(len(total))[:, None]).ravel()  # each window has groups of its own
    bad = np.minimum(np.fmax(bad, 0.0), total)
    peers_bad, peers_total = (sum_of_others(counts.ravel(), peers).reshape(counts.shape) for counts in (bad, total))
    share = np.minimum(peers_bad / np.maximum(peers_total, 1.0), 1.0)
    usual = total * share
    by_share = WORSE_PART * worse_by * total
    by_route = np.maximum(usual / 2.0, ROUTE_RATE * window_s)
    least = np.minimum(by_share, by_route)
    by_chance = NOISE_DEVIATIONS * np.sqrt(usual * (1.0 - share) + 1.0)
    return np.asarray((bad - usual) * (peers_total > 0.0) / np.maximum(least, by_chance))


def takes_longer(means: Floats, requests: Floats, group: Indices) -> Bools:
    """bool[N], the servers with a higher mean duration than their peers' median; the arguments are float64[N]."""
    _, peers = middle_of_others(means, np.isfinite(means), group)
    return np.asarray(means > peers * (MEAN_TIMES + 1.0 / np.sqrt(np.fmax(requests, 1.0))))
