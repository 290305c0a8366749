"""Records the changes of a server's stage that the plant shows while no action on that server is in flight.

This is reconciliation: each server's stage in the journal (drained, reduced, in maintenance and so on) is compared with
what the *plant*, the balancer or cluster, reports. A difference is journaled as an event.

A server that others have drained stays under their control until they readmit it. The isolation of a server that is
missing from the plant ends with its time limit, because it may only be restarting.
"""

from metrics.observation import NodeId
from state.governor_inputs import Draft, NodeView
from state.journal.moves import GONE
from state.journal.records import NodeRecord
from state.machine import event_fields as ev
from state.machine.server_machine import LEAVING, Stage
from state.nodes.actions import zones
from state.nodes.actions.verification import BACK_IN_SERVICE, DRAINED_BY_OTHERS, REWEIGHTED

GIVEN_BACK = "it could not be evicted, so its replacement was given up"


def record_changes(draft: Draft, view: NodeView) -> list[NodeId]:
    """Record the changes that this tick shows; returns the isolated servers that others have put back into service."""
    for node in sorted(node for node, record in draft.state.stages.items() if record.stage is Stage.HELD):
        _follow_held(draft, view, node)
    isolated = draft.state.settled_isolations()
    for node, record in isolated.items():
        if not _follow_replacement(draft, view, node):
            _follow_isolated(draft, view, node, record)
    return [node for node in isolated if view.is_admitted(node)]


def _follow_held(draft: Draft, view: NodeView, node: NodeId) -> None:
    """Record that a server that others had drained has gone, or that they have released it."""
    index = view.topology.index.get(node)
    if index is None:
        if node not in draft.state.nodes:  # else `readmission.py` keeps its offences for a while
            draft.record(ev.NodeForgotten, node=node, reason=GONE)
    elif view.active[index] or not view.is_held_by_others(node):
        draft.record(ev.NodeHandedBack, node=node)


def _follow_replacement(draft: Draft, view: NodeView, node: NodeId) -> bool:
    """Record the step that the replacement of a pod has taken; returns whether there was one."""
    stage = draft.state.stage_of(node)
    if stage in LEAVING and node in view.servers.deleted:
        draft.record(ev.PodEvicted, node=node)
    elif stage in LEAVING and node in view.servers.given_up:
        draft.record(ev.IsolationExpired, node=node, reason=GIVEN_BACK, is_given_back=True)
    elif stage is Stage.REPLACING and node in view.servers.released:
        draft.record(ev.PodReleased, node=node)
    elif stage is Stage.EVICTED and node in view.topology.index and node not in view.servers.deleted:
        draft.record(ev.NodeForgotten, node=node, reason=GONE)  # another pod has its name
    else:
        return False
    return True


def _follow_isolated(draft: Draft, view: NodeView, node: NodeId, record: NodeRecord) -> None:
    """Record that an isolated server was reweighted, readmitted or taken over, or changed its maintenance."""
    stage = draft.state.stage_of(node)
    admitted = view.is_admitted(node)
    if node in view.servers.reweighted:
        draft.record(ev.NodeTakenOver, node=node, reason=REWEIGHTED, weight_share=record.weight_share)
        zones.leave_alone(draft, node, REWEIGHTED)
    elif admitted:
        draft.record(ev.IsolationExpired, node=node, reason=BACK_IN_SERVICE, weight_share=record.weight_share)
    elif admitted is None:
        if draft.now_s >= record.until_s:
            draft.record(ev.IsolationExpired, node=node, reason=GONE, weight_share=record.weight_share)
    elif stage is Stage.EVICTED:  # nobody can take over a deleted pod
        return
    elif view.is_held_by_others(node) or (stage is Stage.REDUCED and not view.is_reduced(node)):
        draft.record(ev.NodeTakenOver, node=node, reason=DRAINED_BY_OTHERS, is_held=True)
    elif stage is Stage.DRAINED and node in view.servers.in_maintenance:
        draft.record(ev.MaintenanceVerified, node=node)
    elif stage is Stage.MAINTENANCE and node not in view.servers.in_maintenance:
        draft.record(ev.MaintenanceEnded, node=node)
