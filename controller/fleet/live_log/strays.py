"""Follows the failures in a log that count for a service, but for none of its servers.

Without these figures, such failures would look like requests that the balancer refuses because of an overload.
"""

from dataclasses import replace

import numpy as np

from controller.fleet.live_log.departures import DepartedServers
from controller.fleet.live_log.tries import Tries
from metrics.fleet.positions import previous_positions
from metrics.fleet.recent_readings import RecentReadings
from metrics.fleet.service_totals import reduced_nodes
from metrics.fleet.windows import USUAL_WINDOWS_S
from metrics.observation import Observation, ServiceId, fleet_of


class StrayFailures:
    """The latest failures of each service that began before a drain, or ended at an unknown address."""

    def __init__(self) -> None:
        self._services: tuple[ServiceId, ...] = ()
        self._departed = DepartedServers()
        self._recent = RecentReadings(USUAL_WINDOWS_S[-1])

    def added_to(self, observation: Observation, tries: Tries) -> Observation:
        """The observation of these tries, with the fields of `ServiceRequests` that only a log has."""
        fleet, topology = fleet_of(observation)
        users = fleet.counts.service_requests
        if users is None:
            return observation
        if topology.services != self._services:
            self._recent.rearrange(previous_positions(self._services, topology.services))
            self._services = topology.services
        is_out = ~fleet.servers.serving
        is_out[reduced_nodes(fleet, topology)] = True
        rows = [
            np.bincount(topology.service_of, failed, len(self._services))
            for _, failed in (tries.earlier, tries.earlier * is_out, tries.elsewhere)
        ]
        self._recent.add(observation.plant_time_s, 1.0, np.array(rows, np.float32))
        earlier, past, elsewhere = self._recent.totals(users.windows_s).swapaxes(0, 1)
        users = replace(users, earlier=earlier, past=past, elsewhere=elsewhere, counts_waiting=False)
        if fleet.counts.activity is not None:
            users = self._departed.added_to(users, fleet.counts.activity, topology)
        return replace(observation, fleet=fleet.with_counts(service_requests=users))
