"""Governs simulated servers with queues in virtual time, with the default settings and the daemon's loop."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from queueing_servers import QueueingServers, Service
from virtual_loop import DEADLINE_S, Outputs, new_loop, start

from controller.config import loader
from controller.config.policies import assessor, governor_settings
from controller.config.settings import Config
from controller.fleet.detection.by_counters import BalancerEvidence
from controller.fleet.evidence_source import EvidenceSource
from controller.fleet.services import Services
from controller.loop.plants.fleet_plant import FleetPlant
from state.action import Refusal
from state.governor import Governor
from state.governor_inputs import Stimulus
from state.machine.event import Event, EventKind

BY_COUNTERS = {
    "plant": {"kind": "fleet"},
    "fleet": {"actuator": {"kind": "haproxy", "sockets": ["/none"], "backend": "shop"}},
}
MakeSource = Callable[[QueueingServers], tuple[EvidenceSource, Config]]


def by_counters(servers: QueueingServers) -> tuple[EvidenceSource, Config]:
    """The balancer's counters as the only evidence."""
    config = loader.load(None, BY_COUNTERS)
    return BalancerEvidence(servers, Services(config.fleet), now_s=lambda: servers.now_s + 0.5), config


class GovernedQueues:
    """A simulated service, and an IACE that starts at `from_s`.

    Attributes:
        servers: the service.
        events, refusals: all so far; their times count from the start of the service.
    """

    def __init__(
        self,
        service: Service,
        source: MakeSource = by_counters,
        from_s: float = 1.0,
        simulate: Callable[[Service], QueueingServers] = QueueingServers,
    ) -> None:
        self.servers, self._length_s = simulate(service), service.length_s
        self.events: list[Event] = []
        self.refusals: list[Refusal] = []
        self.servers.advance_to(from_s)
        evidence, config = source(self.servers)
        self.settings = governor_settings(config, dry_run=False, daemon=True)
        plant = FleetPlant(evidence, config.fleet, self.servers, deadline_s=DEADLINE_S, monotonic_s=self._now_s)
        info = plant.connect(DEADLINE_S)
        self.capabilities, self._tick_s = info.capabilities, info.interval_s
        outputs = Outputs(self._record, self.refusals)
        self._loop = new_loop(plant, Governor(self.settings), assessor(config), outputs, self._now_s)
        start(self._loop)

    def _now_s(self) -> float:
        return self.servers.now_s

    def _record(self, events: Sequence[Event]) -> None:
        self.events += [Event(event.kind, self.servers.now_s, event.data) for event in events]

    def run(self, until_s: float | None = None) -> GovernedQueues:
        """Govern until this time, or to the end."""
        while self.servers.now_s < (until_s or self._length_s):
            self.servers.advance_to(self.servers.now_s + self._tick_s)
            list(self._loop.tick())
        return self

    def submit(self, stimulus: Stimulus) -> None:
        """Let the governor decide, and carry out its actions."""
        self._loop.submit(stimulus)

    @property
    def governor(self) -> Governor:
        """The loop's governor; a test of a restart replaces it."""
        return self._loop.governor

    @governor.setter
    def governor(self, governor: Governor) -> None:
        self._loop.governor = governor

    @property
    def latest(self):
        """The assessment of the latest tick."""
        return self._loop.assessment

    def of(self, kind: EventKind) -> list[Event]:
        """The events of a kind so far."""
        return [event for event in self.events if event.kind is kind]

    def drains(self) -> list[Event]:
        """The decisions to drain a server so far."""
        return [event for event in self.of(EventKind.ISOLATION_INTENDED) if "weight_share" not in event.data]

    def close(self) -> None:
        """Close the source of evidence."""
        self._loop.plant.close()
