"""Estimates from open requests whether servers queue, so that a queue by chance is not taken for a fault.

The *sensitivity* says by how many per cent the response time rises with one per cent more requests. Without queues,
the number of open requests has a Poisson distribution, whatever their durations are: its variance equals its mean. With
queues, that ratio is one more than the sensitivity. Where only means are known, the response time is regressed on the
rate instead.

Source: docs/detection.md.
"""

import math

import numpy as np

from metrics.observation import Floats

HISTORY_MIN = 8  # ticks from which the sensitivity is estimated
SIMILAR_LOAD = 0.93  # share of the present rate that the history must have on average
BURST_BY_CHANCE = 1.5  # the mean size of bursts that is estimated at most for independent requests
NORMAL_RANGE = 2.563  # standard deviations between the 10 % and the 90 % quantile of a normal distribution
# A rise in requests counts from this factor, plus so many standard deviations.
MORE_TIMES = 1.05
MORE_DEVIATIONS = 2.0
NO_QUEUE_MAX = 0.25  # the sensitivity of servers that show no queue


def are_more(requests: float, *, than: float) -> bool:
    """Whether a number of requests exceeds another one noticeably, and beyond chance."""
    return bool(requests > usual_requests_max(than))


def usual_requests_max(requests: float) -> float:
    """The most requests that do not count as more than so many."""
    return MORE_TIMES * requests + MORE_DEVIATIONS * math.sqrt(requests)


def at_present_load(rate: Floats, tick_s: float) -> slice:
    """The latest ticks of a history of requests a second that were about as busy as now; quieter ones hide queues."""
    means = np.cumsum(rate[::-1]) / np.arange(1, len(rate) + 1)
    present = means[HISTORY_MIN - 1]
    lowest = SIMILAR_LOAD * (present - MORE_DEVIATIONS * math.sqrt(present / (HISTORY_MIN * tick_s)))
    return slice(-1 - int(np.flatnonzero(means >= lowest)[-1]), None)


def by_instants(rate: Floats, open_requests: Floats, window_s: float) -> float:
    """Estimate the sensitivity from the requests open at the end of each tick; `rate` is a mean over `window_s`."""
    duration_s = open_requests.sum() / rate.sum()
    # Quantiles, since a short pause of all nodes is no queue.
    low, high = np.quantile(open_requests - duration_s * rate, [0.1, 0.9])
    ratio = ((high - low) / NORMAL_RANGE) ** 2 / open_requests.mean()
    # Requests that arrive in bursts, as for the parts of a page, raise that ratio without any queue.
    lag = min(round(window_s), len(rate) - 1)
    burst = np.mean((rate[lag:] - rate[:-lag]) ** 2) / 2.0 * window_s / rate.mean()
    return max(0.0, float(ratio / max(1.0, burst / BURST_BY_CHANCE)) - 1.0)


def by_means(rate: Floats, open_requests: Floats) -> float:
    """Estimate the sensitivity from the mean number of open requests in each tick."""
    more_requests = np.log(rate)
    slower = np.log(np.maximum(open_requests, 1e-9) / rate)
    more_requests = more_requests - more_requests.mean()
    slower = slower - slower.mean()
    spread = max(more_requests @ more_requests, 1e-9)
    return max(0.0, float(more_requests @ slower / spread))
