"""Finds the share of its requests that a bad node should keep, so that all users together fare best.

Each request that leaves the node saves the cost of its fault, and makes the queue at its peers longer. `capacity.py`
measures both, and limits the steps.

Source: docs/capacity.md.
"""

from typing import NamedTuple

import numpy as np

from metrics.observation import Floats
from state.nodes.queueing import Queue
from state.nodes.workload import PATIENCE_S, Work


class FaultCost(NamedTuple):
    """What a bad node does to its users."""

    harm_s: float  # of one of its requests
    is_errors: bool  # which no queue explains
    is_total: bool  # it does almost no useful work
    is_hidden: bool = False  # the balancer retries most of its errors

    @property
    def may_be_a_queue(self) -> bool:
        """Whether a healthy node with a long queue looks the same; its capacity would then be missed."""
        return not self.is_errors and not self.is_total


class GroupLoad(NamedTuple):
    """How the requests a second of a node's peers depend on the share of its requests that it keeps.

    Attributes:
        peers: their number.
        total_shares: the usual shares of a node that they get together if the node keeps none.
        rate_per_share: the requests a second that one such share adds to each of them.
    """

    peers: int
    total_shares: float
    rate_per_share: float

    def at(self, share: float) -> float:
        """The requests a second of each peer."""
        return float(self.rate_per_share * (self.total_shares - share))

    def share_for(self, rate: float) -> float:
        """The share at which each peer gets so many requests a second."""
        return float(self.total_shares - rate / self.rate_per_share)

    def more(self, shares: Floats) -> Floats:
        """The factors on the requests of each peer at these shares, of which the last is the present one."""
        return np.asarray((self.total_shares - shares) / (self.total_shares - shares[-1]))

    def harm_s(self, shares: Floats, own_s: float, peers_s: Floats) -> Floats:
        """The mean harm of a request at these shares, from that at the node and at its peers."""
        return np.asarray((shares * own_s + (self.total_shares - shares) * peers_s) / self.total_shares)


class ShareChoice(NamedTuple):
    """The shares of its requests that a bad node may keep, of which the last is the present one."""

    load: GroupLoad
    fault: FaultCost
    peers: Work
    shares: Floats
    has_steps: bool

    def best_share(self, queue: Queue, lasts: float, beyond_weight: float, unmeasured_rise: float) -> float:
        """The share that is best for users, if the peers are this queue, and this part of the fault's harm lasts.

        The node gets `beyond_weight` times the requests of its share. At the present share, the peers get
        `unmeasured_rise` times the requests with which the queue was measured.
        """
        load, fault, peers = self.load, self.fault, self.peers
        shares = beyond_weight * self.shares
        own_s = peers.harm_s + lasts * (fault.harm_s - peers.harm_s)
        peers_s = peers.duration_s * queue.slowdown(unmeasured_rise * load.more(shares))
        harms_s = load.harm_s(shares, own_s, peers_s + PATIENCE_S * peers.error_share)
        return float(self.shares[np.argmin(harms_s) if np.isfinite(harms_s).any() else -1])
