"""Starts the repairs of one service: proposes its bad servers, and begins what the guards allow.

    find ─▶ drain ─▶ repair ─▶ verify ─▶ return

A server is proposed once its drain is verified, or once it is down. One that its peers cannot spare for long is drained
for the repair alone: see `gain.py`. `drains.py` drains all that the program reaches, and `stages.py` takes a repair
from its start to its verdict. A step that did not help counts again only after the fault has ended.

Source: docs/repair.md.
"""

from dataclasses import replace

import numpy as np

from metrics.observation import NodeId
from state.action import Refusal
from state.governor_inputs import Draft, ServicePart
from state.journal.records import POLICY, Actor, NodeRecord
from state.journal.repair_records import UNDER_WAY, RepairStage
from state.machine import event_fields as ev
from state.nodes.actions.intents import APPROVAL_MAX_S
from state.nodes.evidence.evidence import Evidence
from state.nodes.guards import guards
from state.nodes.guards.candidate import IsolationOrder, Origin
from state.nodes.guards.guards import Guard
from state.nodes.guards.repair_candidate import RepairCandidate
from state.nodes.isolation import IsolationPolicy
from state.nodes.repair.drains import UnitDrains
from state.nodes.repair.gain import RepairGain
from state.nodes.repair.programs import proven_by_older_records
from state.nodes.repair.stages import RepairStages
from state.nodes.repair_policy.policy import RepairPolicy

FOR_REPAIR = "it is drained for its repair"
_NOT_JOURNALED = (Guard.REPAIR_NO_HELP, Guard.AWAITS_SUPERVISOR, Guard.DRAIN_NOT_JUDGED)  # routine refusals


class ServiceRepairs:
    """The repairs of one service. Its attributes are volatile; every durable change goes through the draft."""

    def __init__(self, policy: IsolationPolicy, evidence: Evidence, drains: UnitDrains) -> None:
        self.policy = policy
        self._evidence = evidence
        self._drains = drains
        self._gain = RepairGain(evidence)
        self._stages = RepairStages(evidence, drains)
        self._refused_by: dict[NodeId, str] = {}  # the latest refusal of each server that the journal has

    def advance(self, draft: Draft, part: ServicePart, stopped_by: str | None) -> None:
        """Continue the repairs under way, and start one that is due."""
        state = draft.state
        for node, record in sorted(state.repairs.items()):
            if record.service != part.journal_name:
                continue
            if record.stage in UNDER_WAY:
                self._stages.advance(draft, part, node, self.policy, self._continued(draft, part, node, stopped_by))
            else:
                self._notice_recovery(draft, part, node)
        if self.policy.repair is None:
            return
        drained, needed = _bad_servers(draft, part)
        self._gain.count(part.view, self._suspects(draft, part))
        down = self._evidence.starts.down
        self._refused_by = {
            node: guard for node, guard in self._refused_by.items() if node in state.nodes or node in down
        }
        to_drain = [*filter(self._gain.is_worth_a_drain, needed), *filter(part.has, sorted(down))]
        for node in dict.fromkeys((*drained, *to_drain)):
            candidate = self._candidate(draft, part, node, self.policy.repair, stopped_by)
            self._propose(replace(candidate, has_own_drain=node not in drained))

    def _suspects(self, draft: Draft, part: ServicePart) -> list[NodeId]:
        """The servers that look bad or have a fault, whatever the policy has done to them; not those under repair."""
        view = part.view
        with_fault = [node for node in (*draft.state.nodes, *draft.state.wells) if self._has_fault(draft, node)]
        is_suspect = part.of(self._evidence.detector.looking_bad | view.among(with_fault))
        is_suspect &= ~view.among(draft.state.under_repair())
        return [view.topology.nodes[index] for index in np.flatnonzero(is_suspect).tolist()]

    def start_for_operator(
        self, candidate: RepairCandidate, actor: Actor, reason: str, *, is_approval: bool
    ) -> Refusal | None:
        """Start a repair that an operator has ordered or approved; returns the refusal if a guard forbids it."""
        record = candidate.state.nodes.get(candidate.server)
        is_drained = record is not None and candidate.state.is_isolated(candidate.server) and not record.is_reduced
        origin = Origin.APPROVAL if is_approval else Origin.OPERATOR
        candidate = replace(candidate, origin=origin, has_own_drain=not is_drained)
        order = IsolationOrder(reason=FOR_REPAIR, approver=actor) if is_approval else IsolationOrder(actor, reason)
        return guards.forbid_repair(candidate) or self._start(candidate, order)

    def candidate(
        self, draft: Draft, part: ServicePart, node: NodeId, stopped_by: str | None
    ) -> RepairCandidate | None:
        """The next step for a server that the tick shows; None if its service has no repairs."""
        repair = self.policy.repair
        return None if repair is None else self._candidate(draft, part, node, repair, stopped_by)

    def _candidate(
        self, draft: Draft, part: ServicePart, node: NodeId, repair: RepairPolicy, stopped_by: str | None
    ) -> RepairCandidate:
        record = draft.state.repair_of(node)
        step = 1 if record is None else record.failed_steps + 1
        index = part.view.topology.index[node]
        return RepairCandidate(
            draft, part, index, self.policy, repair, self._drains.policies, self._evidence, stopped_by, step
        )

    def _continued(
        self, draft: Draft, part: ServicePart, node: NodeId, stopped_by: str | None
    ) -> RepairCandidate | None:
        """The repair that is under way, to pass the guards again; None if the server or its step no longer exists."""
        record = draft.state.repairs[node]
        candidate = self.candidate(draft, part, node, stopped_by) if part.has(node) else None
        if candidate is None or record.step > len(candidate.repair.steps):
            return None
        origin = Origin.DETECTOR if record.by == POLICY else Origin.APPROVAL if record.is_approved else Origin.OPERATOR
        return replace(candidate, step=record.step, origin=origin, has_own_drain=record.has_own_drain)

    def _propose(self, candidate: RepairCandidate) -> None:
        draft = candidate.draft
        record = draft.state.repair_of(candidate.server)
        is_replaceable = candidate.server in candidate.part.view.servers.replaceable  # its drain would delete it
        if is_replaceable or (record is not None and record.stage in UNDER_WAY):
            return
        refusal = guards.forbid_repair(candidate) or self._start(candidate, IsolationOrder(reason=FOR_REPAIR))
        if refusal is None:
            return
        draft.note(replace(refusal, rule="repair"))
        if refusal.guard is Guard.REPAIR_APPROVAL:
            if record is None or record.stage is not RepairStage.REQUESTED:
                draft.record(ev.RepairRequested, **self._described(candidate))
        elif refusal.guard not in _NOT_JOURNALED and self._refused_by.get(candidate.server) != refusal.guard:
            self._refused_by[candidate.server] = refusal.guard
            is_starting = self._evidence.starts.may_be_starting(candidate.server, draft.now_s)
            draft.record(
                ev.RepairBlocked,
                node=candidate.server,
                guard=refusal.guard,
                observed=refusal.observed,
                limit=refusal.limit,
                servers=refusal.servers,
                neighbour=refusal.neighbour or None,
                is_starting=is_starting or None,
            )

    def _start(self, candidate: RepairCandidate, order: IsolationOrder) -> Refusal | None:
        """Begin a repair that has passed its guards; returns the refusal if it needs a drain that is forbidden."""
        described = self._described(candidate)
        if refusal := self._drains.start(candidate, order):
            return refusal
        self._refused_by.pop(candidate.server, None)
        candidate.draft.record(
            ev.RepairStarted,
            **described,
            by=order.approver or order.actor,
            is_approved=order.approver is not None,
            address=candidate.address,
            also=candidate.other_names,
            neighbours=candidate.neighbours,
            start_timeout_s=candidate.repair.start_timeout_s,
            has_own_drain=candidate.has_own_drain,
            warm_up_s=candidate.repair.warm_up_s,
        )
        return None

    def _described(self, candidate: RepairCandidate) -> ev.PlannedRepair:
        """What the journal says of a repair, whether it is requested or started."""
        return {
            "node": candidate.server,
            "service": candidate.part.journal_name,
            "step": candidate.step,
            "steps": len(candidate.repair.steps),
            "has_fault": self._has_fault(candidate.draft, candidate.server),
            "proven_programs": proven_by_older_records(candidate) or None,
        }

    def _notice_recovery(self, draft: Draft, part: ServicePart, node: NodeId) -> None:
        """End a request for approval that is no longer needed, and count the steps anew once the fault has ended."""
        record = draft.state.repairs[node]
        if record.stage is RepairStage.REQUESTED and not self._has_fault(draft, node):
            draft.record(ev.RepairAbandoned, node=node, step=record.step, reason="the server has recovered")
        if record.stage is RepairStage.REQUESTED and draft.now_s - record.since_s >= APPROVAL_MAX_S:
            draft.record(ev.RepairAbandoned, node=node, step=record.step, reason="it was not approved in time")
        if not record.failed_steps or self._has_fault(draft, node):
            return
        if part.has(node):
            calm_s = self._evidence.detector.nodes.calm[part.view.topology.index[node]] * self._evidence.tick_s
            is_over = calm_s >= self.policy.forgive_s
        else:
            is_over = draft.now_s - record.since_s >= self.policy.backoff_max_s
        if is_over:
            draft.record(ev.RepairFaultEnded, node=node)

    def _has_fault(self, draft: Draft, node: NodeId) -> bool:
        """Whether a server is down, is confirmed to be bad, or has not passed its probation after a fault."""
        record = draft.state.nodes.get(node)
        is_isolated = record is not None and _is_for_fault(record) and draft.state.is_withheld(node)
        return is_isolated or node in draft.state.wells or not self._evidence.starts.is_ready(node)


def _is_for_fault(isolation: NodeRecord) -> bool:
    return isolation.by == POLICY and isolation.for_repair_of is None


def _bad_servers(draft: Draft, part: ServicePart) -> tuple[list[NodeId], list[NodeId]]:
    """The servers that the policy has drained, the earliest first, and bad ones that its peers cannot spare."""
    state = draft.state
    view = part.view
    isolated = {
        node: record
        for node, record in state.settled_isolations().items()
        if part.has(node) and _is_for_fault(record) and node not in view.servers.disposable
    }
    # One that somebody else has restarted gets its probation first.
    drained = [node for node in isolated if not isolated[node].is_reduced and node not in view.servers.restarted]
    blocked = {node for node, guard in state.blocked.items() if guard == Guard.CAPACITY}
    records = part.nodes(state).items()
    returned = {
        node
        for node, record in records
        if state.is_on_probation(node) and state.is_needed(node) and _is_for_fault(record)
    }
    in_service = {node for node in blocked | returned if part.has(node)} - state.out_of_service() - state.in_flight()
    needed = in_service | {node for node in isolated if isolated[node].is_reduced}
    return sorted(drained, key=lambda node: (isolated[node].isolated_s, node)), sorted(needed)
