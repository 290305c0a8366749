"""Governs simulated servers with queues in virtual time, with the default settings and the daemon's whole policy."""

from __future__ import annotations

from collections.abc import Callable

from queueing_servers import QueueingServers, Service

from controller.config import loader
from controller.config.policies import assessor, governor_settings
from controller.config.settings import Config
from controller.fleet.detection.by_counters import BalancerEvidence
from controller.fleet.evidence_source import EvidenceSource
from controller.fleet.services import Services
from controller.loop.plants.fleet_plant import FleetPlant
from state import invariants
from state.action import IsolateNode, Refusal, Reply
from state.exit_codes import CheckResult, CheckStatus, PhaseResult
from state.governor import Governor
from state.governor_inputs import Assessed, PhaseEnded, Replied, Started, Stimulus, view_nodes
from state.machine.event import Event, EventKind, Phase
from state.nodes.readmission import earned_shares, nodes_with_partial_load

BY_COUNTERS = {
    "plant": {"kind": "fleet"},
    "fleet": {"actuator": {"kind": "haproxy", "sockets": ["/none"], "backend": "shop"}},
}
DEADLINE_S = 60.0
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
        self.governor = Governor(self.settings)
        self._assessor, self._latest = assessor(config), None
        self._plant = FleetPlant(
            evidence,
            config.fleet,
            self.servers,
            deadline_s=DEADLINE_S,
            ours=lambda: frozenset(self.governor.state.out_of_service()),
            monotonic_s=lambda: self.servers.now_s,
        )
        info = self._plant.connect(DEADLINE_S)
        self.capabilities, self._tick_s, self._now_s = info.capabilities, info.interval_s, 0.0
        self.submit(Started(1, info.capabilities, {}))
        for phase in (Phase.PHASE_I, Phase.PHASE_II, Phase.PHASE_III):
            self.submit(PhaseEnded(PhaseResult(phase, (CheckResult("a.check", CheckStatus.PASSED, ""),))))

    def run(self, until_s: float | None = None) -> GovernedQueues:
        """Govern until this time, or to the end."""
        while self.servers.now_s < (until_s or self._length_s):
            self.servers.advance_to(self.servers.now_s + self._tick_s)
            self._plant.note_repairs(self.governor.repair_warm_ups_s())
            for observation in self._plant.observe(DEADLINE_S):
                self._latest, self._now_s = self._assessor.assess(observation), observation.plant_time_s
                self.submit(Assessed(self._latest, None))
            view = None if self._latest is None else view_nodes(self._latest)
            state, policies = self.governor.state, self.governor.policies
            on_probation = nodes_with_partial_load(state, policies, view, self._now_s, self._tick_s)
            self._plant.share_work(on_probation, 1.0)
            self._plant.raise_shares(earned_shares(state, on_probation), 1.0)
        return self

    def submit(self, stimulus: Stimulus) -> None:
        """Let the governor decide, and carry out its actions."""
        decision = self.governor.step(stimulus, self._now_s)
        self.events += [Event(event.kind, self.servers.now_s, event.data) for event in decision.events]
        self.refusals += decision.refusals
        topology = None if self._latest is None else self._latest.topology
        invariants.check(self.governor.state, self.governor.policies, topology, isolated=())
        for action in decision.actions:
            if not isinstance(action, IsolateNode):
                self._plant.restore(action.node, key=action.key, epoch=1)
            elif action.weight_share is None:
                self._plant.isolate(action.node, key=action.key, epoch=1, ttl_s=action.ttl_s)
            else:
                limit = {"ttl_s": action.ttl_s, "is_precaution": action.is_precaution}
                self._plant.reduce(action.node, action.weight_share, key=action.key, epoch=1, **limit)
            self.submit(Replied(action.key, Reply.APPLIED, "", self.servers.now_s))

    @property
    def latest(self):
        """The assessment of the latest tick."""
        return self._latest

    def of(self, kind: EventKind) -> list[Event]:
        """The events of a kind so far."""
        return [event for event in self.events if event.kind is kind]

    def drains(self) -> list[Event]:
        """The decisions to drain a server so far."""
        return [event for event in self.of(EventKind.ISOLATION_INTENDED) if "weight_share" not in event.data]

    def close(self) -> None:
        """Close the source of evidence."""
        self._plant.close()
