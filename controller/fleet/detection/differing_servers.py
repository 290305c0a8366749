"""Finds the servers that differ from their peers by estimated counts, so that their services are read in full."""

from collections.abc import Iterable

import numpy as np

from controller.fleet.services import Services
from controller.fleet.signal_kinds import Slow
from controller.fleet.sources.prometheus.quiet_services import Estimate
from metrics.fleet.routes import route_surplus_min
from metrics.fleet.statistics import sum_of_others
from metrics.observation import Bools, Topology

MARGIN = 0.7  # part of the limits in `evidence.py` from which a server differs, as estimates are not exact
DEVIATIONS = 4.0  # of a server's bad requests from its peers'; less is never enough evidence


def differing_nodes(estimates: Iterable[Estimate], topology: Topology, services: Services) -> Bools:
    """bool[N], the nodes that are clearly better or worse than the others of their service at some tick."""
    differs, bad_min = np.zeros(len(topology.nodes), np.bool_), services.bad_min(topology)
    for signal, bad, total, window_s, is_longest, ticks in estimates:
        peers = (topology.service_of + len(topology.services) * np.arange(len(total))[:, None]).ravel()
        others_bad, others = (sum_of_others(own.ravel(), peers).reshape(own.shape) for own in (bad, total))
        share = others_bad / np.maximum(others, 1.0)
        deviation = np.sqrt(np.abs(total * share * (1.0 - share)) + 1.0)
        worse_by = services.worse_by(signal, topology)
        # A fault may begin in the last of the ticks that are read together.
        least = np.maximum(DEVIATIONS * deviation, MARGIN * worse_by * total / ticks)
        if is_longest:
            slow_window_s = window_s if isinstance(signal, Slow) else None
            on_route = route_surplus_min(total * share, total, worse_by, bad_min, slow_window_s)
            least = np.minimum(least, MARGIN * on_route)
        differs |= (np.abs(bad - total * share) > least).any(axis=0)
    return differs
