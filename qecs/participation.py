"""Computes what each node may do, from the isolations and the active faults.

Recomputed only when one of the two changes, because it takes several passes over all nodes.
"""

from typing import TYPE_CHECKING

import numpy as np

from qecs.membership import Membership

if TYPE_CHECKING:
    from qecs.faults import Effects


ATTEMPTS_MAX = 36
"""Transactions that a healthy node can attempt in a second."""


class Participation:
    """What each node may do, from the active nodes and the faults' effects.

    Attributes:
        active: float64, shape (N,): w, 0 while isolated, else 1.
        participation: float64, shape (N,): a, read-only.
        weight: float64, shape (N,): w·a, the node's weight in the mean fields.
        eligible: float64, shape (N,): w·[a > 0], 1 for nodes that may receive payments and emission, else 0.
        eligible_nodes: int64, shape (k,): indices of those nodes.
        attempts_max: int64, shape (N,): attempts in a second, 0 while silent or isolated.
        active_nodes: number of active nodes, n.
        share_of_cluster: float64, shape (M,): each cluster's share of the active nodes, n_c/n.
    """

    def __init__(self, membership: Membership, effects: Effects) -> None:
        self.active = membership.active.astype(np.float64)
        self.participation = effects.participation.copy()
        self.participation.flags.writeable = False
        self.weight = self.active * self.participation
        self.eligible = (self.weight > 0.0).astype(np.float64)
        self.eligible_nodes = np.flatnonzero(self.weight)
        self.attempts_max = (ATTEMPTS_MAX * effects.capacity * self.active).astype(np.int64)
        self.active_nodes = membership.active_nodes
        self.share_of_cluster = membership.active_of_cluster / max(membership.active_nodes, 1)
