"""Estimates whether a QECS cluster would commit more if an isolated node took its share of the work again.

A peer is overloaded if its mean lost work (arrivals that it does not commit) exceeds the usual loss by two standard
errors: a one-sided z-test. The node would take arrivals from its peers in proportion to its earlier rate. The loss that
this saves them is compared with what the node would lose itself.

The estimate is for the present demand, so a peak that grows or ends after the isolation does not mislead it.
"""

import numpy as np

from metrics.cluster_work import WorkWindow
from metrics.observation import Bools
from state.journal.baseline_records import Baseline

STANDARD_ERRORS = 2.0  # the threshold of the z-test, since a queue grows and shrinks by chance
GAIN_MIN = 0.05  # the smallest net gain that counts, as a share of the arrivals that the node would get


class Overload:
    """The work that each node leaves undone in a tick, beyond chance and beyond `usual_lost_share`."""

    def __init__(self, window: WorkWindow, usual_lost_share: float) -> None:
        losses = (1.0 - usual_lost_share) * window.arrivals - window.commits
        mean_losses = losses.mean(axis=0)
        is_behind = mean_losses > STANDARD_ERRORS * losses.std(axis=0) / np.sqrt(len(losses))
        self._losses = np.where(is_behind, mean_losses, 0.0)
        self._arrivals = window.arrivals.mean(axis=0)
        self._usual_lost_share = usual_lost_share

    def is_relieved_by(self, index: int, baseline: Baseline, peers: Bools) -> bool:
        """Whether the node at this index would save its `peers` clearly more work than it would lose itself.

        It is assumed to commit no more than before, and no larger share.
        """
        node = baseline.server
        if not self._losses.any() or not peers.any() or baseline.peers is None or not baseline.peers.rate:
            return False
        weight = node.rate / baseline.peers.rate
        part = weight / (int(np.count_nonzero(peers)) + weight)
        saved = float(np.minimum(self._losses, part * self._arrivals)[peers].sum())
        arrivals = part * float(self._arrivals[peers].sum())
        if self._arrivals[index] > arrivals / 2.0:  # its clients stay with it, so nothing has moved to its peers
            arrivals = float(self._arrivals[index])
            saved = float(self._losses[index])
        commits = (1.0 - node.failure_share) * min(arrivals, node.rate)
        lost = (1.0 - self._usual_lost_share) * arrivals - commits
        return saved > max(0.0, lost) + GAIN_MIN * arrivals
