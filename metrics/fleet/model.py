"""States the model by which servers are judged from every source.

A server is compared with its peers. The evidence is a log-likelihood ratio in *nats*, of "it has a fault" against "it
is as good as its peers, within a tolerance". There are two kinds of observations, and neither has a unit of time:

- a *share* of bad requests, or of bad seconds: `share_nats`,
- the *rank* of a duration among the peers' durations: `rank_nats`.

Evidence counts less where observations depend on each other (`independence`). It is added up by Page's test
(`accumulated`), or over a window with the fault's share estimated from that window (`nats_between`). A healthy server
reaches x nats in at most one of eˣ attempts, so a limit is the logarithm of a number of attempts (`limit_nats`).

| source | applies it in | limit |
|---|---|---|
| access logs and recordings | `detector/` | `PROOF_NATS` |
| Prometheus, in windows | `evidence.py` | `NATS_MIN`, for each server of the group |
| a balancer's counters | `sequential.py` | the attempts in 1,000 hours |
| their mean durations, and Prometheus' | `mean_durations.py` | `INTERVAL_NATS` |
| a server that was proven bad, and returns | `trials.py` | `TRIAL_NATS` |

That bound is Ville's inequality. Real traffic breaks its assumptions, so the limits are no guarantee:

| assumption | broken by | remedy |
|---|---|---|
| observations are independent | bursts, queues, retries | a burst counts as a few requests; a fault must last |
| the peers' share is known | few peers, a shared fault | the peers must be clearly better in the same seconds |
| most peers are healthy | a bad release | shares are compared with the best quarter |
| servers do the same work | routes, sticky clients, cold caches | comparison by route, and with the server's past |
"""

import numpy as np
from numpy.typing import ArrayLike

from metrics.fleet.statistics import TINY
from metrics.observation import Floats, PerNode

NATS_MIN = 10.0  # one of 22,000 windows
TRIAL_NATS = 7.0  # one of 1,100 trials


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
    common = np.minimum((bad + peers_bad) / (total + peers_total), 1.0)
    return np.asarray(nats_against(bad, total, common) + nats_against(peers_bad, peers_total, common))


def accumulated(scores: Floats, nats: Floats, most: float) -> Floats:
    """A step of Page's test (CUSUM). A score begins again at 0, and stops at `most` to fall soon after its fault."""
    return np.clip(scores + nats, 0.0, most)


def limit_nats(attempts: ArrayLike, nats: ArrayLike = NATS_MIN) -> Floats:
    """The evidence that any of so many attempts needs, where a single one needs `nats` (Bonferroni's bound)."""
    return np.asarray(np.add(nats, np.log(attempts)))
