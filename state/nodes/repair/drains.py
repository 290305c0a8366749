"""Drains all servers that a repair reaches, each within the limits of its own service, or none of them.

It works in two phases: first each drain is checked against the guards, with the planned ones counted in the budgets,
and then all are started. The exception is a neighbour in an idle service: if only a budget forbids its drain, the
repair goes ahead without that drain.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Protocol

from metrics.observation import NodeId, ServiceId
from state.action import Refusal
from state.governor_inputs import Draft, NodeView, ServicePart
from state.journal.records import POLICY
from state.nodes.capacity.room import Limit
from state.nodes.capacity.surroundings import Surroundings
from state.nodes.guards import guards
from state.nodes.guards.candidate import Candidate, IsolationOrder, Origin, Situation
from state.nodes.guards.guards import BUDGET_GUARDS, Guard
from state.nodes.guards.repair_candidate import RepairCandidate
from state.nodes.isolation import ServicePolicies

# These doubt that a comparison has found the right server. A neighbour, or a server that is down, was not compared.
_OF_COMPARISONS = frozenset({Guard.EVIDENCE_NODES, Guard.NO_HELP})


class Isolator(Protocol):
    """Isolates the servers of one service."""

    def situation_for_repair(self, draft: Draft, part: ServicePart) -> Situation:
        """What the guards of a drain need to know of the service."""

    def drain_for_repair(self, candidate: Candidate) -> None:
        """Start a drain that has passed the guards."""

    def move_sessions_for_repair(self, draft: Draft, part: ServicePart, node: NodeId) -> None:
        """Close a drained server to its sessions too, where its balancer can."""


class UnitDrains:
    """Drains servers in any service.

    Args:
        policies: those of all services.
        service_of: returns the service of a server, and what isolates its servers.
    """

    def __init__(
        self, policies: ServicePolicies, service_of: Callable[[NodeView, NodeId], tuple[ServicePart, Isolator]]
    ) -> None:
        self.policies = policies
        self._service_of = service_of

    def start(self, repair: RepairCandidate, order: IsolationOrder) -> Refusal | None:
        """Start the drains that a repair needs; returns the refusal if a guard forbids one of them."""
        drained = repair.state.out_of_service() - repair.state.reduced()
        other_servers = [
            node for node in repair.others if node not in drained and not repair.view.is_held_by_others(node)
        ]
        situations: dict[ServiceId, Situation] = {}  # their budgets include the drains that are planned
        planned = []
        for node in [repair.server, *other_servers] if repair.has_own_drain else other_servers:
            part, isolator = self._service_of(repair.view, node)
            situation = situations.setdefault(part.name, isolator.situation_for_repair(repair.draft, part))
            drain = _drain_of(repair, node, situation, order)
            refusal = _forbid(repair, drain)
            if refusal is None:
                situation.budget.add_isolated(drain.index)
                planned.append((isolator, drain))
            elif node == repair.server:
                return refusal
            elif refusal.guard not in BUDGET_GUARDS or not repair.is_idle(node):
                return replace(refusal, subject=repair.server, neighbour=node)
        for isolator, drain in planned:
            situation = isolator.situation_for_repair(repair.draft, drain.situation.part)
            isolator.drain_for_repair(replace(drain, situation=situation))
        return None

    def move_sessions(self, repair: RepairCandidate) -> None:
        """Move the users that a drain has left at the servers of a repair, before the restart fails their requests."""
        for node in repair.unit:
            part, isolator = self._service_of(repair.view, node)
            isolator.move_sessions_for_repair(repair.draft, part, node)


def _drain_of(repair: RepairCandidate, node: NodeId, situation: Situation, order: IsolationOrder) -> Candidate:
    index = repair.view.topology.index[node]
    if situation.budget.not_serving is not None:
        situation.budget.not_serving[index] = False  # or a server that is down would be subtracted twice
    if node != repair.server:
        order = IsolationOrder(reason=f"the repair of {repair.server} reaches it too", for_repair_of=repair.server)
    is_ordered = order.actor != POLICY and repair.view.active[index]
    return Candidate(situation, index, Origin.OPERATOR if is_ordered else Origin.REPAIR, order=order)


def _forbid(repair: RepairCandidate, drain: Candidate) -> Refusal | None:
    is_compared = drain.server == repair.server and repair.view.active[drain.index]
    ignored = set() if is_compared else set(_OF_COMPARISONS)
    if repair.origin is Origin.OPERATOR and drain.server not in repair.view.servers.not_drainable:
        ignored |= {guard for guard in Guard if Origin.OPERATOR in guard.row.exempt}
    refusal = guards.forbid(drain, ignoring=ignored)
    if refusal is None and Guard.CAPACITY not in ignored and drain.server in repair.neighbours:
        return _refusal_if_needed(drain)
    return refusal


def _refusal_if_needed(drain: Candidate) -> Refusal | None:
    """Refuse the drain of a healthy server that its peers may need, since it cannot return while it is restarted."""
    situation = drain.situation
    if not drain.view.active[drain.index]:
        return None
    room = situation.capacity.room(situation.draft, drain.view, drain.index, situation.budget.out)
    if room.limit is Limit.UNKNOWN_LOAD:
        server = Surroundings(situation.draft, drain.view, situation.evidence, drain.index, situation.budget.out)
        return None if server.may_restart_with_unknown_load() else guards.refusal_by(Guard.CAPACITY_UNKNOWN, drain)
    return None if room.allows(0.0, is_reversible=False) else guards.refusal_by(Guard.CAPACITY, drain)
