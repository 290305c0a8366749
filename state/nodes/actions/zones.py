"""Moves the requests of a bad zone to the other zones of its service, and back after its recovery.

A zone is a group of peer servers, such as an availability zone. If it is bad as a whole, none of its nodes stands out,
and the budgets forbid draining all of them. One decision starts a shift, which then lowers the weights of a quarter of
its nodes at a time. Between two steps the other zones show for a whole window that they can take the requests. Each
node is an ordinary reduction, see `reduction.py`.

Source: docs/isolation.md.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from metrics.observation import Bools
from state.action import ExemptionKind
from state.governor_inputs import Draft, ServicePart
from state.journal.records import POLICY, Actor
from state.machine import event_fields as ev
from state.nodes import reduction
from state.nodes.actions.intents import APPROVAL_MAX_S
from state.nodes.evidence.evidence import Evidence
from state.nodes.guards.bound_requests import Allowed, permission_for
from state.nodes.isolation import BudgetState, IsolationPolicy, Mode
from state.nodes.reduction import Reduction

STEPS = 4  # number of steps in which the nodes of a zone are reduced
LEFT_ALONE_S = 3600.0  # exemption after an operator has changed weights or ended a shift, or after a shift did harm


@dataclass(frozen=True, slots=True)
class ZoneShifts:
    """The zones of one service in one decision; the caller counts each node that it reduces in `budget`."""

    policy: IsolationPolicy
    draft: Draft
    part: ServicePart
    evidence: Evidence
    budget: BudgetState

    def propose(self) -> None:
        """Start to leave each bad zone that can be left, or request approval of that."""
        modes = {self.policy.mode, Mode(self.policy.zone_mode)}
        state = self.draft.state
        view = self.part.view
        for cluster in () if Mode.OBSERVE in modes else self.evidence.bad_clusters(self.part):
            zone = view.topology.clusters[cluster]
            if zone in state.zones or zone in state.requests or zone in state.exemptions:
                continue
            if Mode.APPROVE not in modes:
                self.start(zone, POLICY)
            elif first := next(self._steps(zone), None):
                self.draft.record(
                    ev.IsolationRequested,
                    node=zone,
                    service=self.part.journal_name,
                    cluster=zone,
                    reason=view.findings.cluster_reason(cluster) or "",
                    until_s=self.draft.now_s + APPROVAL_MAX_S,
                    weight_share=first[1].weight_share,
                    servers=[view.topology.nodes[index] for index in np.flatnonzero(self._members(zone))],
                )

    def start(self, zone: str, actor: Actor) -> bool:
        """Start to leave a zone; returns False if it is no longer bad, or if the others cannot take its requests."""
        view = self.part.view
        first = next(self._steps(zone), None)
        if first is not None:
            self.draft.record(
                ev.ZoneShiftStarted,
                zone=zone,
                service=self.part.journal_name,
                by=actor,
                reason=view.findings.cluster_reason(view.topology.clusters.index(zone)) or "",
                fault_signal=first[1].fault_signal,
                fault_share=first[1].fault_share,
            )
        return first is not None

    def advance(self) -> Iterator[tuple[int, Reduction]]:
        """End the shifts of zones that have recovered, and yield the nodes of the others that may be reduced now."""
        draft = self.draft
        part = self.part
        budget = self.budget
        is_due = self.evidence.changes.quiet_s(part.name) >= reduction.settling_s(part.view, self.evidence.tick_s)
        for zone, shift in sorted(draft.state.zones.items()):
            if shift.service != part.journal_name:
                continue
            members = self._members(zone)
            fault = reduction.fault_of(shift)
            is_bad = members.any() and not reduction.recovery(part.view, members, part.of(~members), fault).is_proven
            before = np.count_nonzero(members & budget.reduced)
            least_s = max(self.policy.backoff_base_s, reduction.window_s(part.view, fault))
            if not is_bad and draft.now_s - shift.since_s >= least_s:
                end(draft, zone, "it has recovered" if members.any() else "it has no servers any more")
            elif not before or (is_due and not part.intents(draft.state)):
                for step in self._steps(zone):
                    if np.count_nonzero(members & budget.reduced) - before < np.count_nonzero(members) / STEPS:
                        yield step

    def _steps(self, zone: str) -> Iterator[tuple[int, Reduction]]:
        """The nodes of a zone that can be reduced, while it is bad and half of the service is healthy."""
        part = self.part
        view = self.part.view
        budget = self.budget
        detector = self.evidence.detector
        members = self._members(zone) & view.active & ~budget.out
        healthy = part.of(
            detector.assessed_nodes & ~detector.looking_bad & ~self.evidence.in_bad_cluster(view) & ~members
        )
        fault = reduction.find_fault(view, members & ~budget.reduced, healthy) if healthy.any() else None
        needed = np.count_nonzero(part.of(view.active & ~budget.out)) / 2
        if fault is None or np.count_nonzero(healthy & ~reduction.bad_too(view, fault)) < needed:
            return
        for index in np.flatnonzero(members & ~budget.reduced).tolist():
            planned = reduction.plan_reduction(self.policy, budget, view, index, fault)
            allowed = permission_for(view.topology.nodes[index], view.servers, self.policy).allowed
            may_act = allowed is Allowed.ANY_FAULT and not view.findings.watched_because(index)
            if isinstance(planned, reduction.Reduction) and may_act:
                yield index, planned._replace(zone=zone)

    def _members(self, zone: str) -> Bools:
        """bool[N], the nodes of a zone; none if it belongs to another service, or no longer exists."""
        topology = self.part.view.topology
        return self.part.of(topology.cluster_of == (topology.clusters.index(zone) if zone in topology.clusters else -1))


def end(draft: Draft, zone: str, reason: str, *, left_alone_by: Actor | None = None) -> None:
    """End the shift of a zone, whose nodes then return one by one; with `left_alone_by` no other shift follows soon."""
    draft.record(ev.ZoneShiftEnded, zone=zone, reason=reason)
    if left_alone_by is not None:
        leave_alone(draft, zone, reason, left_alone_by)


def leave_alone(draft: Draft, subject: str, reason: str, actor: Actor = POLICY) -> None:
    """Exempt a node or a zone from isolation for a while, unless it has an exemption."""
    if subject not in draft.state.exemptions:
        draft.record(
            ev.NodeExempted,
            node=subject,
            kind=ExemptionKind.VETO,
            owner=actor,
            reason=reason,
            from_s=draft.now_s,
            until_s=draft.now_s + LEFT_ALONE_S,
        )
