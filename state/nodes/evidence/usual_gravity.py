"""Learns the usual outlier score (gravity, |g|) of each healthy QECS node, to set its readmission threshold.

A node's *level* is an exponentially weighted moving average of its score in healthy ticks, and a plain mean at first.
It is read with a delay, so that the beginning of a fault does not raise it.

A node whose natural frequency is far from its cluster's stands out a little all the time. One limit for all nodes would
keep it isolated long after its fault has ended. The levels are volatile: after a restart of the controller, nodes that
are isolated already are judged by the common limit.

Source: docs/isolation.md, "How long".
"""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from metrics.observation import Floats, in_both
from metrics.small_arrays import clipped
from state.nodes.isolation import IsolationPolicy

TYPICAL_GRAVITY = 0.25  # score of a typical healthy node, for which the common limit is meant
LEVEL_TICKS = 300.0  # time constant of the moving average
LAG_TICKS = 30  # the latest one or two spans of this length do not count, since a fault may have begun in them
RAISE_MAX = 2.0 / 3.0  # largest rise of a node's limit, as a fraction of the gap up to the critical gravity


class UsualGravity:
    """The levels of a number of nodes."""

    def __init__(self, policy: IsolationPolicy, nodes: int) -> None:
        self._policy = policy
        # Ticks learned, the mean over them, and that mean at the end of the latest span and of the one before it.
        self._levels: Floats = np.zeros((4, nodes))

    def learn(self, gravity: Floats, healthy: NDArray[np.bool_]) -> None:
        """Add one tick of the nodes that are in service and healthy; both have shape (N,)."""
        ticks, mean, latest, settled = self._levels
        healthy = healthy & np.isfinite(gravity)
        ticks += healthy
        mean += np.where(healthy, gravity - mean, 0.0) / clipped(ticks, 1.0, LEVEL_TICKS)
        span_ended = healthy & (ticks % LAG_TICKS == 0)
        if np.count_nonzero(span_ended):
            np.copyto(settled, latest, where=span_ended)
            np.copyto(latest, mean, where=span_ended)

    def clean_below(self) -> Floats:
        """float64[N]: the common limit, raised by as much as each node's own level is above the typical one."""
        common = self._policy.readmit_gravity
        critical = self._policy.gravity_critical
        return common + clipped(self._levels[-1] - TYPICAL_GRAVITY, 0.0, RAISE_MAX * (critical - common))

    def moved_to(self, before: Sequence[str], now: Sequence[str]) -> UsualGravity:
        """Levels for the nodes `now` instead of `before`: remaining ones keep theirs, new ones have none."""
        moved = UsualGravity(self._policy, len(now))
        source, target = in_both(before, now)
        moved._levels[:, target] = self._levels[:, source]
        return moved
