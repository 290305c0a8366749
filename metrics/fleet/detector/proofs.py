"""Adds the faults that the detector has proven to a signal, in the same way for every source.

A fault is *proven* once its CUSUM score has passed the threshold (`scores.py`). A signal reports it as an *excess*: the
server's share of bad requests minus its peers', divided by the tolerated difference `worse_by`. 1 is critical.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from metrics.fleet.detector.signals import PROVEN_MIN
from metrics.fleet.statistics import TINY
from metrics.observation import (
    ComparedCounts,
    Counts,
    Floats,
    PerNode,
    ProvenFaults,
    RequestCounts,
)


class Proof(NamedTuple):
    """The requests of a server since its fault began.

    Attributes:
        requests, bad: all of them, and those with the symptom.
        explained: the bad ones that it would have had with its peers' share.
        peers_requests: in the same time.
        age_s: the length of that time.
        overall: the shares of the server and its peers, where these counts cover other routes or peers.
    """

    requests: float
    bad: float
    explained: float
    peers_requests: float
    age_s: float
    overall: tuple[float, float] | None = None

    @property
    def shares(self) -> tuple[float, float]:
        """The share of bad requests at the server, and at its peers."""
        return self.overall or (self.bad / (self.requests + TINY), self.explained / (self.requests + TINY))


def excess_of_fault(surplus: PerNode, worse_by: PerNode) -> Floats:
    """The excess of a proven fault whose share of bad requests is `surplus` above the peers'; 1 is critical."""
    excess = np.fmax(surplus / worse_by, PROVEN_MIN)
    return np.asarray(excess)


def limited_excess(excess: PerNode, bad: PerNode, bad_min: PerNode) -> Floats:
    """Limit the excess of a proven fault, so that it is only critical with `bad_min` bad requests."""
    limited = np.minimum(excess, (bad + 0.5) / bad_min)
    return np.asarray(limited)


def proven_faults(counts: RequestCounts, proofs: Mapping[int, Proof]) -> ProvenFaults | None:
    """The value of a signal's field `proven`, from the proofs against the servers at these indices."""
    if not proofs:
        return None
    figures = np.zeros((7, counts.of.shape[1]))
    for server, proof in proofs.items():
        figures[:, server] = *proof[:-1], *proof.shares
    requests, bad, explained, peers_requests, age_s, share, peers_share = figures
    peers_requests = np.maximum(peers_requests, 1.0)
    compared = ComparedCounts(bad, requests, explained / (requests + TINY) * peers_requests, peers_requests)
    excess = excess_of_fault(share - peers_share, counts.worse_by) * (requests > 0.0)
    return ProvenFaults(excess, bad, share, peers_share, age_s, compared, needs_windows=counts.counts_requests)


def since_return(signal: RequestCounts, counts: Counts) -> RequestCounts:
    """Return the signal with each fault's age cut to the time since the server's return, or since its warm-up."""
    if signal.proven is None:
        return signal
    age_s = np.minimum(signal.proven.age_s, counts.evidence_s)
    if signal.warms_up and counts.up_s is not None:
        warm_s = counts.up_s - counts.warm_up_s
        age_s = np.where(warm_s < 0.0, age_s, np.minimum(age_s, np.maximum(warm_s, 1.0)))
    return replace(signal, proven=signal.proven._replace(age_s=age_s))
