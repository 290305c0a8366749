"""Defines the result of comparing all nodes with their peers by one signal."""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from metrics.findings import Check, Measured
from metrics.observation import Bools, ComparedCounts, Counted, Floats


class Basis(NamedTuple):
    """The test that gave a node its excess, and what it measured; the fields are those of `Finding`."""

    test: Check
    own: Measured
    peers: Measured
    counted: Counted | None = None
    window_s: float | None = None
    route: str = ""

    @classmethod
    def of_counts(cls, test: Check, counts: ComparedCounts, node: int, unit: Counted, window_s: float) -> Basis:
        """Build the basis of the node at this index. Both the node and its peers must have requests."""
        bad, total, peers_bad, peers_total = (float(values[node]) for values in counts)
        measurement = Measured(bad / total, bad, total)
        peers = Measured(peers_bad / peers_total, peers_bad, peers_total)
        return cls(test, measurement, peers, unit, window_s)


class SignalComparison(NamedTuple):
    """Each node compared with its peers; the arrays are float64[N], and NaN without evidence."""

    excess: Floats  # by how much the node is worse than its peers, 0 or more; 1 is critical
    own: Floats  # its share of bad requests in the window that this is from, or its gauge value
    peers: Floats  # their share in the same window, or their median
    basis: Callable[[int], Basis]  # of the node at an index, if it has evidence

    def replaced(self, nodes: Bools, other: SignalComparison) -> SignalComparison:
        """Return a copy with the results of `other` for these nodes, bool[N]."""
        return SignalComparison(
            np.where(nodes, other.excess, self.excess),
            np.where(nodes, other.own, self.own),
            np.where(nodes, other.peers, self.peers),
            lambda node: (other if nodes[node] else self).basis(node),
        )
