"""Governs a fleet whose shares of bad requests a test prescribes, with the daemon's loop in virtual time."""

from dataclasses import replace

from governed_fleet import SIGNALS
from virtual_fleet import VirtualFleet

from controller.config import loader
from controller.loop.lifecycle import plant_connection
from controller.runtime.clock import VirtualClock
from controller.views.status import daemon_status, servers as server_views
from metrics.fleet.assessor import FleetAssessor
from state.governor import GovernorSettings
from state.nodes.isolation import IsolationPolicy
from state.qecs.declarations import ClusterPolicy
from testbed.simulated.loop_stage import START_PHASES, LoopStage


class FleetStage(LoopStage):
    """A governed `VirtualFleet`.

    Args:
        size: number of servers, in one group or in each of several `services`.
        policy: changes to the usual policy of a fleet.
        own: further changes for single services, by name.
        dry_run: whether actions are only logged.
        plant: a fleet with other names.
        fleet: its faults, see `VirtualFleet`.
    """

    def __init__(self, size, *, policy=None, own=None, dry_run=False, services=None, plant=None, **fleet):
        self.policy = IsolationPolicy(**{"judges_benefit": True, **(policy or {})})
        own_policy = None if own is None else lambda name, _: replace(self.policy, **own.get(name, {}))
        settings = GovernorSettings(
            self.policy, ClusterPolicy(enabled=False), dry_run=dry_run, daemon=True, own_isolation=own_policy
        )
        clock = VirtualClock()
        self.plant = plant or VirtualFleet(clock, services or ["shop"], size, services=bool(services), **fleet)
        self.plant.clock = clock
        super().__init__(self.plant, settings, FleetAssessor, clock.monotonic_s, START_PHASES)

    def shown(self, server):
        """The fields of a server in `iace status` and the API, such as `status`, `guard` and `why`."""
        plant = {"kind": "fleet", "url": "http://127.0.0.1:9"}  # never asked
        config = loader.load(None, {"plant": plant, "fleet": {"signals": SIGNALS}}, {})
        status = daemon_status.DaemonStatus(
            record=plant_connection.new_record(config, "test", dry_run=self.settings.dry_run),
            decided=self.governor.status(),
            durable=self.state,
            assessment=self.latest,
            now_s=self.now_s,
        )
        return next(node for node in server_views.nodes(status) if node["node"] == server)
