"""Measures what a request costs its user at a bad node: the wait, and `PATIENCE_S` more if it fails."""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np

from metrics.kpi import ERROR_RATIO
from state.governor_inputs import NodeView
from state.nodes.workload import ERRORS_EXPECTED, PATIENCE_S, Work, Workload, hanging, least_share, noticed_share

USELESS_ERRORS = 0.5  # share of errors from which a node does almost no useful work
FAR_SLOWER = 3.0  # times the wait at its peers; a smaller difference at a failing node is chance
RECENT_REQUESTS = 6.0  # by which the wait at a node with a lower weight is measured


class RequestCost(NamedTuple):
    """What a bad node does to its users.

    Attributes:
        wait_s: of a request.
        failed: the share of its requests whose failure reaches users.
        is_errors: whether it is bad by its errors, which no queue explains.
    """

    wait_s: float
    failed: float
    is_errors: bool

    @property
    def total_s(self) -> float:
        """The cost of a request. Users give up after `PATIENCE_S`, which is a failure too."""
        return self.wait_s + PATIENCE_S * self.failed

    @property
    def is_total(self) -> bool:
        """Whether the node does almost no useful work."""
        return self.failed >= USELESS_ERRORS or self.wait_s >= 2.0 * PATIENCE_S

    def after(self, work: Work, tick_s: float, view: NodeView, index: int) -> RequestCost:
        """The cost after a further tick with this work; the more requests it had, the more it counts."""
        requests = max(work.started, work.ended) * tick_s
        if self.is_errors:
            kept = math.exp(-requests * max(self.failed, work.error_share) / ERRORS_EXPECTED**2)
            return self._replace(
                failed=kept * self.failed + (1.0 - kept) * work.error_share * noticed_share(view, index)
            )
        kept = math.exp(-requests / RECENT_REQUESTS)
        return self._replace(wait_s=kept * self.wait_s + (1.0 - kept) * work.duration_s)


def cost_at(workload: Workload, view: NodeView, index: int, peers_wait_s: float, critical: float) -> RequestCost | None:
    """What a request costs at the node at this index now; None if its work is unknown."""
    work = workload.of(index)
    if work is None:
        return None
    longest_s = peers_wait_s + 2.0 * PATIENCE_S  # users give up, which is a failure too
    if workload.fails(view, critical)[index]:
        failed = noticed_share(view, index) * max(workload.least_error_share(work), _judged_error_share(view, index))
        wait_s = work.duration_s if work.duration_s >= FAR_SLOWER * peers_wait_s else peers_wait_s
        return RequestCost(wait_s, failed, is_errors=True)
    return RequestCost(longest_s if hanging(view)[index] else min(work.harm_s, longest_s), 0.0, is_errors=False)


def failed_share(view: NodeView, index: int) -> float:
    """The share of its requests that a node fails or does not answer, by the signals alone."""
    return 1.0 if hanging(view)[index] else _judged_error_share(view, index)


def _judged_error_share(view: NodeView, index: int) -> float:
    """The share of errors by which a node was judged, since a new fault fills only a part of the latest window."""
    shares = {figure.signal: figure.own for figure in view.findings.figures(index)}
    signals = (
        counts for counts in view.findings.counts.requests if counts.kpi == ERROR_RATIO and not counts.is_waiting
    )
    judged = [least_share(shares[counts.name], counts.bad[-1, index]) for counts in signals if counts.name in shares]
    return float(np.max([0.0, *judged]))
