"""Decides when a repair or a start keeps a drained server out of service, and when it ends the drain early.

A repaired server stays out until it has restarted and is ready, or until its time for that is over. It then skips the
rest of its back-off. So does a *neighbour*, which was drained only because the repair program affects it too.
"""

from collections.abc import Iterator

from metrics.observation import NodeId
from state.governor_inputs import Draft, NodeView
from state.journal.records import POLICY
from state.journal.repair_records import OUT_OF_SERVICE, RepairStage
from state.machine.return_causes import ReturnCause
from state.nodes.evidence.evidence import Evidence
from state.nodes.evidence.start import STOP_WAIT_S


def must_stay_out(draft: Draft, node: NodeId, evidence: Evidence) -> bool:
    """Whether a drained server waits for a repair, or for its start after one.

    A neighbour that is up again does not wait for the server that the repair was for.
    """
    repair = draft.state.repair_of(node)
    start = evidence.starts.of(node)
    if start is not None and start.repair_s is not None and not draft.state.nodes[node].is_reduced:
        may_stop_yet = not start.has_restarted and draft.now_s - start.at_s < STOP_WAIT_S
        if may_stop_yet or start.is_awaited(draft.now_s):
            return True
    if repair is None or repair.stage not in OUT_OF_SERVICE:
        return False
    is_up_again = repair.stage is RepairStage.STARTING and start is not None and start.has_restarted
    return not (is_up_again and node in (repair.neighbours or ()))


def causes(draft: Draft, node: NodeId, view: NodeView, evidence: Evidence) -> Iterator[ReturnCause]:
    """The causes for which a server that need not stay out returns before its back-off is over."""
    record = draft.state.nodes[node]
    if node in evidence.replaced and record.by == POLICY:
        yield ReturnCause.NEW_SERVER
    if record.for_repair_of is not None:
        yield ReturnCause.ONLY_FOR_REPAIR
    if view.findings.sees_isolated and record.by == POLICY:  # a QECS node must be clean first
        return
    repair = draft.state.repair_of(node)
    if repair is not None and is_repaired(draft, node):
        yield ReturnCause.REPAIRED if repair.stage is RepairStage.ON_TRIAL else ReturnCause.ONLY_FOR_REPAIR
    start = evidence.starts.of(node)
    if start is None or record.by != POLICY or record.is_reduced:
        return
    is_excused = evidence.starts.excuses_isolation(node, draft.now_s, record.isolated_s)
    if is_excused and start.is_retry_due(draft.now_s, record.isolated_s):
        yield ReturnCause.MAY_HAVE_STARTED


def needs_no_proof(draft: Draft, node: NodeId, view: NodeView, probation_s: float) -> bool:
    """Whether a probation ends without requests, as in an idle backend, because the server never looked bad."""
    record = draft.state.nodes[node]
    is_due = record.for_repair_of is not None and draft.now_s - record.since_s >= probation_s
    return is_due and bool(view.findings.unseen()[view.topology.index[node]])


def is_repaired(draft: Draft, node: NodeId) -> bool:
    """Whether a repair has ended the node's isolation; that of an operator only if it was for the repair."""
    repair = draft.state.repair_of(node)
    record = draft.state.nodes[node]
    if repair is None or not repair.ends_isolation(record.isolated_s):
        return False
    return record.by == POLICY or (repair.has_own_drain and draft.state.repairs.get(node) is repair)
