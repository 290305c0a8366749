"""Tells a slow server from one that has a client with long requests, as far as a balancer's counters can.

If clients stay with their server, one user's exports raise the mean duration of that server alone. But they spoil only
the seconds in which one of them ends, and the server is as fast as its peers in between. A slow server is slow in every
second. A server with a fault on a few of its requests looks like the former, and cannot be told from it.
"""

import numpy as np

from metrics.observation import Floats

SECONDS_MIN = 8  # with answers, in which a server must have been slow without a break
SECONDS_FOR_EACH_EARLIER = 2  # further ones for each slow second before, since chance then gets many attempts
SECONDS_MAX = 40
EVEN = 0.3  # standard deviation of the latest seconds' surplus, as a part of its mean; above it they need to be
SECONDS_UNEVEN = 20  # so many, as a few long requests in each would give such differences
SLOW_PART = 0.25  # of the latest seconds' mean surplus, from which on a second is slow
STEADY_SHARE = 0.9  # of the seconds


def is_steadily_slow(answered: Floats, took_ms: Floats, usual_ms: float) -> bool:
    """Whether a server's latest seconds were all slow, not only some of them.

    `answered` and `took_ms` are float64[T], its answers and the sum of their durations in each second, oldest first.
    """
    surplus_ms = (took_ms[answered > 0.0] / answered[answered > 0.0] - usual_ms)[::-1]
    if len(surplus_ms) < SECONDS_MIN:
        return False
    latest_ms = surplus_ms[:SECONDS_MIN]
    slow = np.cumsum(surplus_ms > max(SLOW_PART * latest_ms.mean(), 0.0))
    seconds_min = SECONDS_MIN if latest_ms.std() <= EVEN * latest_ms.mean() else SECONDS_UNEVEN
    seconds = np.arange(1, len(slow) + 1)
    required = np.minimum(seconds_min + SECONDS_FOR_EACH_EARLIER * (slow[-1] - slow), SECONDS_MAX)
    return bool(np.any((slow >= STEADY_SHARE * seconds) & (seconds >= required)))
