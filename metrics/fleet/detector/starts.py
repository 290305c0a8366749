"""Says which servers were started so lately that they may be slow, in the same way for every source.

In its warm-up a server may be as slow as it likes. Until `SETTLE_S` it may then be as slow as a cold cache makes it.
"""

import numpy as np

from metrics.fleet.statistics import group_quantile
from metrics.observation import Bools, Floats, Indices

SETTLE_S = 900.0  # after a start; a server that is slow for longer has a fault
YOUNGER, LATER_S = 0.75, 60.0  # a server is younger with less than this part of an uptime, or so much less
PAUSE_S, MISSED_MIN = 15.0, 12.0  # without requests, and the requests that it has missed: then it was restarted
REFUSED_MIN = 3  # requests in a row, which show that too


def is_younger(up_s: Floats, group: Indices, is_active: Bools) -> Bools:
    """bool[N], the servers that were started clearly later than the oldest active one of their group."""
    oldest_s = group_quantile(np.where(is_active, up_s, np.nan), group, 1.0)[group]
    return up_s < np.maximum(YOUNGER * oldest_s, oldest_s - LATER_S)
