"""Replays a service's stored response times in the memory of what is usual, so the report learns as the daemon does."""

import math

import numpy as np

from metrics.fleet.usual.periods import PERIOD_S, Periods
from metrics.fleet.usual.service import Sample, ServiceMemory
from metrics.observation import Floats

SAMPLES_MAX = 200  # of a service, which bounds the time that a report on hundreds of services takes
# A report shows what users met, so more load excuses nothing: all times count as measured at this rate.
_RATE = 1.0


def usual_times_s(from_s: float, step_s: float, mean_s: Floats, stored: ServiceMemory | None = None) -> Floats:
    """Return float64[T], the usual response time in each step of a service; NaN while that is unknown.

    Args:
        from_s: the Unix time at which the first step begins.
        step_s: the length of each.
        mean_s: float64[T], the mean response times; NaN without one.
        stored: the daemon's memory of the service.
    """
    memory = ServiceMemory(_before_slowness(stored, from_s))
    accepted_at = 0.0 if stored is None else stored.present.accepted_at
    usual_s = np.full(len(mean_s), np.nan)
    steps = np.flatnonzero(mean_s > 0.0)
    stride = max(1, math.ceil(len(steps) / SAMPLES_MAX))
    for first in range(0, len(steps), stride):
        step = steps.item(first)
        time_ms = 1000.0 * float(np.median(mean_s[steps[first : first + stride]]))
        at_s = from_s + (step + 1) * step_s
        if max(from_s, memory.present.seen_at) < accepted_at <= at_s:
            memory.accept(accepted_at)
        sample = Sample(at_s, stride * step_s, stride * step_s, time_ms, _RATE)
        usual_s[step:] = memory.add(sample).time_ms / 1000.0
    return usual_s


def _before_slowness(stored: ServiceMemory | None, from_s: float) -> Periods:
    """Return the daemon's periods up to this time if it found the service slow then, and otherwise none.

    The daemon measures the median server. So the means are compared with earlier means wherever there are calm ones.
    """
    periods = [] if stored is None else stored.periods.since(0.0)
    earlier = [period._replace(rate=_RATE) for period in periods if period.number * PERIOD_S <= from_s]
    was_slow = bool(earlier) and earlier[-1].slow_ms > 0.0
    return Periods(earlier if was_slow else None)
