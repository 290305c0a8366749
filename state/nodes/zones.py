"""Moves the requests of a bad zone to the other zones of its service, and back after its recovery.

A zone is a group of a fleet. If it is bad as a whole, none of its nodes stands out, and the budgets forbid draining all
of them. One decision starts a shift, which then reduces the nodes a quarter at a time. Between two steps the other
zones show for a whole window that they can take the requests. Each node is an ordinary reduction, see `reduction.py`.

Source: docs/isolation.md.
"""

from collections.abc import Iterator

import numpy as np

from state.action import ExemptionKind
from state.governor_inputs import Draft, ServicePart
from state.journal.records import POLICY, Actor
from state.machine.event import EventKind
from state.nodes import reduction
from state.nodes.benefit import Evidence
from state.nodes.isolation import BudgetState, IsolationPolicy, Mode
from state.nodes.reduction import Bools, Reduction

STEPS = 4
APPROVAL_MAX_S = 3600.0  # after which a request for approval expires; it is made again while the fault lasts
LEFT_ALONE_S = 3600.0  # after an operator has changed weights or ended a shift, or if a shift did harm


def propose(policy: IsolationPolicy, draft: Draft, part: ServicePart, evidence: Evidence, budget: BudgetState) -> None:
    """Start to leave each bad zone of a service that can be left, or request approval of that."""
    modes, state = {policy.mode, Mode(policy.zone_mode)}, draft.state
    for cluster in () if Mode.OBSERVE in modes else evidence.detector.confirmed_clusters().tolist():
        zone = part.view.topology.clusters[cluster]
        if zone in state.zones or zone in state.requests or zone in state.exemptions:
            continue
        first = next(_steps(policy, part, evidence, budget, zone), None)
        if first is not None and Mode.APPROVE not in modes:
            start(policy, draft, part, evidence, budget, zone=zone, actor=POLICY)
        elif first is not None:
            draft.record(
                EventKind.ISOLATION_REQUESTED,
                node=zone,
                service=part.name,
                cluster=zone,
                reason=part.view.reading.cluster_reason(cluster) or "",
                until_s=draft.now_s + APPROVAL_MAX_S,
                weight_share=first[1].weight_share,
                servers=[part.view.topology.nodes[index] for index in np.flatnonzero(_members(part, zone))],
            )


def start(
    policy: IsolationPolicy,
    draft: Draft,
    part: ServicePart,
    evidence: Evidence,
    budget: BudgetState,
    *,
    zone: str,
    actor: Actor,
) -> bool:
    """Start to leave a zone; returns False if it is no longer bad, or if the others cannot take its requests."""
    first = next(_steps(policy, part, evidence, budget, zone), None)
    if first is not None:
        draft.record(
            EventKind.ZONE_SHIFT_STARTED,
            zone=zone,
            service=part.name,
            by=actor,
            reason=part.view.reading.cluster_reason(part.view.topology.clusters.index(zone)) or "",
            fault_signal=first[1].fault_signal,
            fault_share=first[1].fault_share,
        )
    return first is not None


def next_step(
    policy: IsolationPolicy, draft: Draft, part: ServicePart, evidence: Evidence, budget: BudgetState
) -> Iterator[tuple[int, Reduction]]:
    """End the shifts of zones that have recovered, and yield the nodes of the others that may be reduced now.

    The caller counts each node that it reduces in `budget`, before it asks for the next one.
    """
    view, state = part.view, draft.state
    is_due = evidence.changes.quiet_s(part.name) >= reduction.settling_s(view, evidence.tick_s) and not part.intents(
        state
    )
    for zone, shift in sorted(state.zones.items()):
        if shift.service != part.name:
            continue
        members = _members(part, zone)
        refusal = reduction.forbid_return(draft, view, zone, members, part.of(~members), reduction.fault_of(shift))
        before = np.count_nonzero(members & budget.reduced)
        if draft.now_s - shift.since_s >= policy.backoff_base_s and (refusal is None or not members.any()):
            end(draft, zone, "it has recovered" if members.any() else "it has no servers any more")
        elif is_due or not before:
            for step in _steps(policy, part, evidence, budget, zone):
                if np.count_nonzero(members & budget.reduced) - before < np.count_nonzero(members) / STEPS:
                    yield step


def end(draft: Draft, zone: str, reason: str, *, left_alone_by: Actor | None = None) -> None:
    """End the shift of a zone, whose nodes then return one by one; with `left_alone_by` no other shift follows soon."""
    draft.record(EventKind.ZONE_SHIFT_ENDED, zone=zone, reason=reason)
    if left_alone_by is not None:
        leave_alone(draft, zone, reason, left_alone_by)


def leave_alone(draft: Draft, subject: str, reason: str, actor: Actor = POLICY) -> None:
    """Exempt a node or a zone from isolation for a while, unless it has an exemption."""
    if subject not in draft.state.exemptions:
        limits = {"from_s": draft.now_s, "until_s": draft.now_s + LEFT_ALONE_S}
        draft.record(
            EventKind.NODE_EXEMPTED, node=subject, kind=ExemptionKind.VETO, owner=actor, reason=reason, **limits
        )


def _steps(
    policy: IsolationPolicy, part: ServicePart, evidence: Evidence, budget: BudgetState, zone: str
) -> Iterator[tuple[int, Reduction]]:
    """The nodes of a zone that can be reduced, while it is bad and at least as many other nodes are healthy."""
    view, detector = part.view, evidence.detector
    members = _members(part, zone) & view.active & ~budget.out
    in_bad_zone = np.isin(view.topology.cluster_of, detector.confirmed_clusters())
    healthy = part.of(detector.assessed_nodes & ~detector.looking_bad & ~in_bad_zone & ~members)
    fault = reduction.find_fault(view, members & ~budget.reduced, healthy)
    untreated = members | part.of(budget.reduced)
    if fault is None or np.count_nonzero(healthy & ~reduction.bad_too(view, fault)) < np.count_nonzero(untreated):
        return
    for index in np.flatnonzero(members & ~budget.reduced).tolist():
        planned = reduction.plan_reduction(policy, budget, view, index, fault)
        if planned is not None:
            yield index, planned._replace(zone=zone)


def _members(part: ServicePart, zone: str) -> Bools:
    """bool[N], the nodes of a zone; none if it belongs to another service, or no longer exists."""
    topology = part.view.topology
    return part.of(topology.cluster_of == (topology.clusters.index(zone) if zone in topology.clusters else -1))
