"""Defines a proposed repair, with what the guards need to know about it.

A repair runs an operator's program, such as a restart. Its *unit* is all servers that the program affects.

`has_shared_cause` detects faults that a restart of one server would not cure. It uses heuristics, such as half of the
group being bad, and the exact test of `common_causes.py` for a common host, zone or version.
"""

from dataclasses import dataclass
from functools import cached_property, lru_cache

import numpy as np

from metrics.fleet.common_causes import SERVERS_MIN, Attribute, common_causes
from metrics.observation import Bools, NodeId, ServiceId
from metrics.time_text import HOUR_S
from state.governor_inputs import Draft, NodeView, ServicePart
from state.journal.records import POLICY, DurableState
from state.journal.repair_records import UNDER_WAY, RepairRecord, RepairStage
from state.nodes.evidence.evidence import Evidence
from state.nodes.guards.candidate import Origin
from state.nodes.isolation import IsolationPolicy, Mode, ServicePolicies
from state.nodes.repair_policy.command_line import Target
from state.nodes.repair_policy.policy import Program, RepairPolicy
from state.nodes.repair_policy.reach import Reach

SHARED_SHARE = 0.5  # share of bad servers in a group from which they hardly fail independently
TOGETHER_S = 600.0  # servers whose repairs are due within this time of each other may have the same fault
ROLLOUT_S = 60.0  # a server that has started so lately, among older ones, is a sign of a rolling deployment
_NO_CAUSES = (Attribute.ADDRESS, Attribute.STARTED)  # attributes that are not tested as common causes


@dataclass(frozen=True)
class RepairCandidate:
    """A proposed repair of one server.

    Attributes:
        draft: the decision so far, with the durable state and the time.
        part: the servers of its service in the latest tick.
        index: of the server in the arrays of `view`.
        policy, repair: the settings of its service.
        policies: those of all services.
        evidence: what is counted over several ticks.
        stopped_by: the guard that forbids every new action in its service; None if none does.
        step: the step to run, from 1 on.
        origin: who proposes it: the detector, an operator, or an approval.
        has_own_drain: whether the server is drained for the repair alone.
    """

    draft: Draft
    part: ServicePart
    index: int
    policy: IsolationPolicy
    repair: RepairPolicy
    policies: ServicePolicies
    evidence: Evidence
    stopped_by: str | None
    step: int
    origin: Origin = Origin.DETECTOR
    has_own_drain: bool = False

    @property
    def view(self) -> NodeView:
        """All servers in the latest tick."""
        return self.part.view

    @property
    def state(self) -> DurableState:
        """The durable state."""
        return self.draft.state

    @property
    def server(self) -> NodeId:
        """The server's name."""
        return self.view.topology.nodes[self.index]

    @property
    def address(self) -> str:
        """The server's address; "" if it is unknown."""
        return self.view.servers.addresses.get(self.server, "")

    @property
    def other_names(self) -> list[NodeId]:
        """The names of the same process in other services."""
        addresses = self.view.servers.addresses.items() if self.address else ()
        return sorted(name for name, address in addresses if address == self.address and name != self.server)

    @property
    def target(self) -> Target:
        """What its programs are told of the server."""
        return Target(self.server, self.part.name, self.address)

    @property
    def program(self) -> Program:
        """The program of its step, or the last one if no step is left."""
        return self.repair.steps[min(self.step, len(self.repair.steps)) - 1]

    @cached_property
    def others(self) -> list[NodeId]:
        """The other servers that its program reaches, in any service."""
        topology = self.view.topology
        services = [topology.services[number] for number in topology.service_of.tolist()]
        addresses = [self.view.servers.addresses.get(node, "") for node in topology.nodes]
        repairs = {service: self.policies.of_size(service, 1).repair for service in topology.services}
        steps = tuple((service, repair.steps) for service, repair in repairs.items() if repair is not None)
        targets = tuple(map(Target, topology.nodes, services, addresses, strict=True))
        return _reach(self.program, targets, steps).others(self.target)

    @property
    def neighbours(self) -> list[NodeId]:
        """The other servers that its program reaches, except the same process in other services."""
        return sorted(set(self.others) - set(self.other_names))

    @property
    def unit(self) -> tuple[NodeId, ...]:
        """All servers that its program reaches, beginning with itself."""
        return (self.server, *self.others)

    def part_of(self, node: NodeId) -> ServicePart:
        """The service of a server of its unit."""
        topology = self.view.topology
        return ServicePart(self.view, int(topology.service_of[topology.index[node]]))

    @property
    def mode(self) -> Mode:
        """The most cautious mode of the services that it reaches, and of their repairs."""
        policies = [self.policy, *(self.policies.of(self.part_of(node)) for node in self.others)]
        modes = {policy.mode for policy in policies} | {
            Mode((policy.repair or self.repair).mode) for policy in policies
        }
        return next(mode for mode in (Mode.OBSERVE, Mode.APPROVE, Mode.ACT) if mode in modes)

    @property
    def is_under_way(self) -> bool:
        """Whether the repair has begun, so that the guards are asked before one of its programs."""
        record = self.state.repairs.get(self.server)
        return record is not None and record.stage in UNDER_WAY

    @property
    def fails_probe(self) -> bool:
        """Whether the server has lately failed IACE's own request, so that its fault is not that of a client."""
        return self.evidence.starts.fails_probe(self.server, self.draft.now_s)

    @property
    def is_fault_certain(self) -> bool:
        """Whether the proof against the server is enough to end its users' sessions."""
        return self.evidence.own_faults.is_certain(self.server)

    def is_idle(self, node: NodeId) -> bool:
        """Whether the service of a server is known to have had no request in the longest window."""
        account = self.view.findings.account(self.part_of(node).index, -1)
        is_measured = account is not None and account.sees_users and not self.view.findings.missing_sources()
        return account is not None and is_measured and not account.requests and not account.waiting > 0.0

    def repairs_in_service(self) -> dict[NodeId, RepairRecord]:
        """The records of the repairs in its service, including its own."""
        service = self.part.journal_name
        return {node: record for node, record in self.state.repairs.items() if record.service == service}

    def runs_in_last_hour(self, record: RepairRecord | None) -> int:
        """How many repair programs of this record were started within the last hour."""
        return 0 if record is None else sum(self.draft.now_s - at_s < HOUR_S for at_s in record.runs_s)

    def is_in_rollout(self) -> bool:
        """Whether others have just started another server of the service, while most have run for longer."""
        up_s = self.view.findings.counts.up_s
        if up_s is None:
            return False
        repaired = [node for node, record in self.state.repairs.items() if self.runs_in_last_hour(record)]
        repaired += [name for node in repaired for name in self.state.repairs[node].unit(node)]
        serving = self.part.of(self.view.active & ~self.view.among([*repaired, self.server]))
        young = np.count_nonzero(serving & (up_s < ROLLOUT_S))
        return bool(0 < young <= np.count_nonzero(serving) / 2)

    def has_shared_cause(self) -> bool:
        """Whether its fault is likely to lie in something that it shares with other servers."""
        record = self.state.nodes.get(self.server)
        if self.server in self.state.spared or (record is not None and record.zone is not None):
            return True
        is_bad = self._bad_servers()
        return self._is_group_at_fault(is_bad) or self._has_failed_for_peer(is_bad) or self._shares_attribute(is_bad)

    def _bad_servers(self) -> Bools:
        """bool[N], the servers that are confirmed to be bad, have gone down, or are isolated for a fault."""
        records = {node: self.state.nodes[node] for node in self.state.out_of_service()}
        isolated = [node for node, record in records.items() if record.by == POLICY and record.for_repair_of is None]
        down = [node for node, downtime in self.evidence.starts.down.items() if downtime.has_served]
        return self.view.among([*isolated, *down, *self.state.wells, self.server])

    def _is_group_at_fault(self, is_bad: Bools) -> bool:
        findings = self.view.findings
        group = self.view.group_of(self.index)
        bad_count = np.count_nonzero(is_bad & group)
        if bad_count >= max(SERVERS_MIN, SHARED_SHARE * np.count_nonzero(group)):
            return True
        if self.evidence.detector.doubted[self.index]:
            return True
        if any(release.service == self.part.name for release in findings.releases()):
            return True
        # The peers of a server that is drained for its repair alone are known to be short of capacity.
        group_score = findings.cluster_score[self.view.topology.cluster_of[self.index]]
        return not self.has_own_drain and bool(group_score > findings.limit(self.policy.gravity_critical))

    def _has_failed_for_peer(self, is_bad: Bools) -> bool:
        """Whether this step has just not helped another server of the service, which is still bad."""
        index = self.view.topology.index
        return any(
            record.stage is RepairStage.NOT_HELPED
            and record.failed_steps >= self.step
            and self.draft.now_s - record.since_s < TOGETHER_S
            and node in index
            and is_bad[index[node]]
            for node, record in self.repairs_in_service().items()
            if node != self.server
        )

    def _shares_attribute(self, is_bad: Bools) -> bool:
        """Whether it has a host, zone or version in common with other bad servers, beyond chance."""
        topology = self.view.topology
        addresses = self.view.servers.addresses
        bad = [topology.nodes[index] for index in np.flatnonzero(is_bad).tolist()]
        if len(bad) < SERVERS_MIN:
            return False
        # A process that belongs to several services fails in all of them, which is no further evidence.
        processes = {addresses.get(node) or node: node for node in (*topology.nodes, *bad, self.server)}
        service_of = {node: int(topology.service_of[topology.index[node]]) for node in processes.values()}
        values: dict[str, dict[NodeId, str]] = {}
        for node, attributes in self.view.servers.attributes.items():
            for attribute, value in attributes.items():
                if attribute not in _NO_CAUSES:
                    values.setdefault(attribute, {})[node] = value
        return any(self.server in cause.servers for cause in common_causes(values, bad, service_of))


@lru_cache(maxsize=8)  # a repair that is refused is proposed again in every tick
def _reach(
    program: Program, servers: tuple[Target, ...], steps: tuple[tuple[ServiceId, tuple[Program, ...]], ...]
) -> Reach:
    return Reach(program, servers, dict(steps))
