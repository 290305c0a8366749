"""Estimates from open requests whether servers queue, so that a queue by chance is not taken for a fault.

The *sensitivity* is the elasticity of the response time: by how many per cent it rises with one per cent more requests.

`from_snapshots` estimates it from the index of dispersion (variance / mean) of the open requests. Without queues
(M/G/∞), their number has a Poisson distribution, whatever their durations are, and the index is 1. In an M/M/1 queue,
the index is one more than the sensitivity.

Where only means are known, `from_means` takes the least-squares slope of log response time on log request rate. The
response time follows from Little's law.

Source: docs/detection.md.
"""

import math

import numpy as np

from metrics.observation import Floats

HISTORY_MIN = 8  # fewest ticks for an estimate of the sensitivity
SIMILAR_LOAD = 0.93  # share of the present rate that the history must have on average
BURST_BY_CHANCE = 1.5  # largest estimate of the mean burst size that independent requests give by chance
NORMAL_RANGE = 2.563  # standard deviations between the 10 % and the 90 % quantile of a normal distribution
MORE_TIMES = 1.05  # factor by which requests must rise to count as more
MORE_DEVIATIONS = 2.0  # Poisson standard deviations allowed for chance in a count of requests
NO_QUEUE_MAX = 0.25  # sensitivity below which servers count as having no queue


def are_more(requests: float, *, than: float) -> bool:
    """Whether a number of requests exceeds another one noticeably, and beyond chance."""
    return bool(requests > usual_requests_max(than))


def usual_requests_max(requests: float) -> float:
    """The largest count that is no significant rise over `requests`."""
    return MORE_TIMES * requests + MORE_DEVIATIONS * math.sqrt(requests)


def at_present_load(rate: Floats, tick_s: float) -> slice:
    """The latest ticks of a history of requests a second that were about as busy as now; quieter ones hide queues."""
    means = np.cumsum(rate[::-1]) / np.arange(1, len(rate) + 1)
    present = means[HISTORY_MIN - 1]
    lowest = SIMILAR_LOAD * (present - MORE_DEVIATIONS * math.sqrt(present / (HISTORY_MIN * tick_s)))
    return slice(-1 - int(np.flatnonzero(means >= lowest)[-1]), None)


def from_snapshots(rate: Floats, open_requests: Floats, window_s: float, window_ticks: int) -> float:
    """Estimate the sensitivity from the requests open at the end of each tick; `rate` is a mean over the window."""
    duration_s = open_requests.sum() / rate.sum()
    # Quantiles, since a short pause of all nodes is no queue.
    low, high = np.quantile(open_requests - duration_s * rate, [0.1, 0.9])
    ratio = ((high - low) / NORMAL_RANGE) ** 2 / open_requests.mean()
    # Requests that arrive in bursts, as for the parts of a page, raise that ratio without any queue. The mean
    # size of a burst is the arrivals' own index of dispersion, here from the Allan variance of the rate.
    lag = min(window_ticks, len(rate) - 1)
    burst = np.mean((rate[lag:] - rate[:-lag]) ** 2) / 2.0 * window_s / rate.mean()
    return max(0.0, float(ratio / max(1.0, burst / BURST_BY_CHANCE)) - 1.0)


def from_means(rate: Floats, open_requests: Floats) -> float:
    """Estimate the sensitivity from the mean number of open requests in each tick."""
    log_rate = np.log(rate)
    log_duration = np.log(np.maximum(open_requests, 1e-9) / rate)
    log_rate = log_rate - log_rate.mean()
    log_duration = log_duration - log_duration.mean()
    spread = max(log_rate @ log_rate, 1e-9)
    return max(0.0, float(log_rate @ log_duration / spread))
