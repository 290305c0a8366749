"""Describes how long the users of each service wait, as JSON."""

import math

import numpy as np

from controller.views.answers.services import SpeedFields
from metrics.fleet.coverage import seen
from metrics.fleet.detector.signals import SLOW_REQUESTS
from metrics.fleet.service_times import known_ms, mean_times
from state.governor_inputs import NodeView


def speed_fields(view: NodeView) -> list[SpeedFields]:
    """The response time of each service, and the slow requests that a log has counted."""
    counts = view.findings.counts
    service_of = view.topology.service_of.astype(np.intp)
    services = len(view.topology.services)
    times = mean_times(counts, service_of, services)
    slow_counts: list[int | None] = [None] * services
    if (logged := counts.named(SLOW_REQUESTS)) is not None:
        slow_counts = [round(slow) for slow in np.bincount(service_of, seen(logged)[0], services).tolist()]
    return [
        {
            "response_ms": known_ms(time_ms),
            "response_window_s": None if math.isnan(window_s) else window_s,
            "slow_requests": slow,
        }
        for time_ms, window_s, slow in zip(times.time_ms.tolist(), times.window_s.tolist(), slow_counts, strict=True)
    ]
