"""Measures how long the users of each service wait for an answer.

The time is the mean of all timed requests, so it includes those at a single slow server, and the wait in the balancer's
queue. Screens and messages show it, and `state/problems/harm.py` uses it to rate how much slowness harms users.

Source: docs/account.md.
"""

from typing import NamedTuple

import numpy as np

from metrics.fleet.server_load import ROUNDINGS_MIN
from metrics.fleet.windows import USUAL_WINDOWS_S
from metrics.observation import Counts, Floats, Indices

# The most untimed requests per timed one. A reload mostly hides long requests, which would make the mean too low.
UNTIMED_MAX = 0.05


class MeanTimes(NamedTuple):
    """The mean response time of each service or group, and the window that it covers; NaN where it is unknown."""

    time_ms: Floats
    window_s: Floats


def mean_times(counts: Counts, group_of: Indices, groups: int) -> MeanTimes:
    """The times of the services or groups to which `group_of` assigns the servers.

    They cover the middle window, or the longest one if the source's rounding, a queue or a reload would distort them.
    A balancer's counters give no mean for a service with long polls.
    """
    time_ms = np.full(groups, np.nan)
    window_s = np.full(groups, np.nan)
    traffic = counts.traffic
    if traffic is None or traffic.durations is None:
        return MeanTimes(time_ms, window_s)
    windows_s = USUAL_WINDOWS_S if len(traffic.durations) > 1 else (traffic.window_s,)
    error_ms = 0.0 if counts.traits is None else counts.traits.took_error_ms

    def total(values: Floats) -> Floats:
        return np.asarray(np.bincount(group_of, np.where(np.isnan(values), 0.0, values), groups), np.float64)

    for window in range(len(windows_s) // 2, len(windows_s)):
        server_answers, server_took_ms = traffic.durations[window]
        answers = total(server_answers * np.isfinite(server_took_ms))
        took_ms = total(server_took_ms)
        doubt_ms = np.zeros(groups)
        if traffic.queue is not None:
            least_ms, most_ms = (total(mean_ms * server_answers) for mean_ms in traffic.queue[window])
            took_ms += (least_ms + most_ms) / 2.0
            doubt_ms = (most_ms - least_ms) / 2.0
        # Each server's sum is rounded by itself, so their errors partly cancel out.
        doubt_ms += error_ms * np.sqrt(total(np.sign(server_answers)))
        is_first = np.isnan(time_ms) & (answers >= 1.0) & (took_ms > ROUNDINGS_MIN * doubt_ms)
        if traffic.untimed is not None:
            untimed = traffic.untimed[window]
            # A server of which reloads hide most requests may be so slow that its few requests rule the mean.
            is_hidden = np.where(untimed > server_answers, 1.0, 0.0)
            is_first &= (total(untimed) <= UNTIMED_MAX * answers) & (total(is_hidden) == 0.0)
        time_ms[is_first] = took_ms[is_first] / answers[is_first]
        window_s[is_first] = windows_s[window]
    return MeanTimes(time_ms, window_s)


def known_ms(time_ms: float) -> float | None:
    """A response time for a JSON field or a text; None for NaN."""
    return None if np.isnan(time_ms) else round(float(time_ms), 1)


def calm_ms_of(counts: Counts, service: str) -> float | None:
    """The response time of a service in its last calm minutes; None while that is unknown."""
    usual = counts.usual.get(service)
    return None if usual is None else known_ms(usual.calm_ms)
