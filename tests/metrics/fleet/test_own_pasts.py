"""Telling a server that has become slow from one that has always been."""

import numpy as np
import pytest

from metrics.fleet.logged.pasts import OwnPasts
from metrics.fleet.logged.recent import Tally
from metrics.fleet.logged.servers import LoggedServers

QUIET, RARELY_SLOW, SLOW = [(0, 10)], [(1, 10), *[(0, 10)] * 4], [(1, 1)]


@pytest.mark.parametrize(
    ("readings", "has_changed"),
    [(10 * QUIET + 3 * RARELY_SLOW + 6 * SLOW, True), (10 * QUIET + 6 * RARELY_SLOW, False), (200 * SLOW, False)],
    ids=["slow after a few by chance", "a few by chance", "always slow"],
)
def test_a_few_slow_requests_in_a_row_are_a_change(readings, has_changed):
    """A balancer that goes by response times leaves a slow server no more than these."""
    no, pasts = np.zeros(1, np.bool_), OwnPasts()
    servers = LoggedServers([0], np.zeros(1, np.intp), ["shop"], ~no, no, no, no, np.ones(1))
    pasts.rearrange(np.array([-1]))
    for slow, tries in readings:
        counts = np.zeros((len(Tally), 1))
        counts[[Tally.SLOW, Tally.TRIES], 0] = slow, tries
        pasts.add(1.0, servers, counts, counts[None])
    assert pasts.was_usual[Tally.SLOW][0] == has_changed
