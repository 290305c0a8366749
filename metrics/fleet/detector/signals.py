"""Has what all sources share when they add the detector's verdicts to their signals.

Windows of counts stay beside the detector. They show that a server is healthy, and whether an action has helped.
"""

import numpy as np

from metrics.fleet.statistics import best_quarter
from metrics.observation import Floats, Indices

UNPROVEN_MAX = 0.99  # the most excess that windows may show without a proof, where 1 is critical
PROVEN_MIN = 1.5  # the least excess of a proven fault


def unusual_rejections(rejected: Floats, requests: Floats, group: Indices) -> Floats:
    """The 3xx and 4xx beyond the share that the best quarter of the peers has; all are float64[windows, N]."""
    shares = rejected / np.where(requests > 0.0, requests, np.nan)
    usual = np.nan_to_num([best_quarter(share, group)[group] for share in shares])
    return np.asarray(np.maximum(rejected - usual * requests, 0.0))
