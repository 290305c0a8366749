"""Governs simulated servers with queues in virtual time, with the default settings and the daemon's loop."""

from collections.abc import Callable, Mapping, Sequence

from controller.config import loader
from controller.config.policies import assessor, governor_settings
from controller.config.settings import Config
from controller.fleet.plant import FleetPlant
from controller.sources.detection.by_counters import BalancerEvidence
from controller.sources.evidence_source import EvidenceSource
from controller.sources.services import Services
from state.machine.event import Event, Phase
from testbed.simulated.loop_stage import DEADLINE_S, START_PHASES, LoopStage
from testbed.simulated.queueing_servers import QueueingServers, Service

BY_COUNTERS = {
    "plant": {"kind": "fleet"},
    "fleet": {"actuator": {"kind": "haproxy", "sockets": ["/none"], "backend": "shop"}},
}
MakeSource = Callable[[QueueingServers], tuple[EvidenceSource, Config]]


def merged(settings: Mapping, changes: Mapping) -> dict:
    """Nested tables of settings, with some of their values changed."""
    tables = {
        name: merged(settings.get(name, {}), table) for name, table in changes.items() if isinstance(table, Mapping)
    }
    return {**settings, **changes, **tables}


def by_counters(servers: QueueingServers) -> tuple[EvidenceSource, Config]:
    """The balancer's counters as the only evidence."""
    config = loader.load(None, BY_COUNTERS)
    return BalancerEvidence(servers, Services(config.fleet), now_s=lambda: servers.now_s + 0.5), config


class GovernedQueues(LoopStage):
    """A simulated service, and an IACE that starts at `from_s`. The times of events count from the service's start.

    Args:
        policy: changes to the fields of `IsolationPolicy`.

    Attributes:
        servers: the service.
        config: IACE's settings.
    """

    def __init__(
        self,
        service: Service,
        source: MakeSource = by_counters,
        from_s: float = 1.0,
        simulate: Callable[[Service], QueueingServers] = QueueingServers,
        *,
        policy: Mapping[str, object] | None = None,
        dry_run: bool = False,
        passed: Sequence[Phase] = START_PHASES,
    ) -> None:
        self.servers, self._length_s = simulate(service), service.length_s
        self.servers.advance_to(from_s)
        self._source = source
        plant, config = self._connect(frozenset())
        settings = governor_settings(config, dry_run=dry_run, daemon=True)
        settings = settings.with_isolation(**policy) if policy else settings
        super().__init__(plant, settings, lambda: assessor(config), self._simulated_s, passed)

    def run(self, until_s: float | None = None) -> GovernedQueues:
        """Govern until this time, or to the end."""
        while self.servers.now_s < (until_s or self._length_s):
            self.tick()
        return self

    def _reconnect(self, down_s: float) -> FleetPlant:
        self.close()
        self.servers.advance_to(self.servers.now_s + down_s)
        self.servers.read((), self.servers.now_s, 0.0)  # a first reading of counters has no earlier requests
        plant, config = self._connect(frozenset(self.state.out_of_service()))
        self.history_ticks = config.schedule.persistence_ticks
        return plant

    def _connect(self, isolated: frozenset[str]) -> tuple[FleetPlant, Config]:
        evidence, config = self._source(self.servers)
        self.config = config
        plant = FleetPlant(evidence, config.fleet, self.servers, deadline_s=DEADLINE_S, monotonic_s=self._simulated_s)
        plant.remember(isolated)
        self._tick_s = plant.connect(DEADLINE_S).interval_s
        return plant, config

    def _simulated_s(self) -> float:
        return self.servers.now_s

    def _advance(self) -> None:
        self.servers.advance_to(self.servers.now_s + self._tick_s)

    def _record(self, events: Sequence[Event]) -> None:
        self.events += [Event(event.kind, self.servers.now_s, event.data) for event in events]
        self._check_journal(events)
