"""Finds the servers that look bad by a balancer's counts, although they may have no fault."""

from collections.abc import Sequence

import numpy as np

from metrics.excuses import Excused
from metrics.fleet.detector.signals import REJECTED
from metrics.fleet.statuses import ALWAYS_REJECTING
from metrics.kpi import ERROR_RATIO
from metrics.observation import Bools, NodeId, RequestCounts

FAILURES_MIN = 5.0  # in a window, from which a server counts as failing
MOST_UNANSWERED, NEARLY_ALL = 0.5, 0.9  # shares of unanswered and of rejected requests that no single client explains


def always_rejecting(
    has_always: Bools, signals: Sequence[RequestCounts], servers: Sequence[NodeId]
) -> dict[NodeId, Excused]:
    """The excuses of the servers that have always rejected requests, bool[N], unless they fail by another signal."""
    if has_always.any() and (others := [counts for counts in signals if counts.name != REJECTED]):
        has_always = has_always & ~_fails(others)
    return {servers[server]: ALWAYS_REJECTING for server in np.flatnonzero(has_always).tolist()}


def _fails(signals: Sequence[RequestCounts]) -> Bools:
    """bool[N], the servers with more failed requests than are tolerated by one of these signals."""
    fails = np.zeros(signals[0].of.shape[1], np.bool_)
    for counts in signals:
        if counts.kpi == ERROR_RATIO:
            fails |= ((counts.bad >= FAILURES_MIN) & (counts.bad > counts.worse_by * counts.of)).any(axis=0)
    return fails
