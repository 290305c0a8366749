"""Decides whether a bad pod, or another server that its platform replaces, leaves before or after its replacement.

Such a server is deleted, so its isolation cannot be undone. It leaves at once only if the limits allow a drain and its
peers clearly have the capacity. Otherwise its replacement comes first, which withholds nothing from the service.
If that is impossible, the server leaves first after all, unless it is `needed`.

A deleted server stays a node until its back-off is over. Its requests thus still count for its service, and its
isolation is judged like any other.
"""

from dataclasses import replace

from metrics.observation import NodeId
from state.governor_inputs import Draft, NodeView
from state.journal.records import DurableState
from state.machine import event_fields as ev
from state.nodes.capacity.room import RISE_MIN, Limit
from state.nodes.evidence.workload import USELESS_ERRORS
from state.nodes.guards import guards
from state.nodes.guards.candidate import Candidate
from state.nodes.isolation import IsolationPolicy

REPLACED = "another server has replaced it"


def in_safe_order(drain: Candidate) -> Candidate:
    """Set `replaces_first` on the drain of a replaceable server if its service may need it meanwhile."""
    if not drain.is_replaceable:
        return drain
    shortages = {refusal.guard for refusal in guards.refusals(drain)} & guards.SHORTAGE_GUARDS
    breaks_raised_quorum = guards.Guard.QUORUM in shortages and drain.policy.quorum > IsolationPolicy().quorum
    lacks_room = breaks_raised_quorum or not _have_room(drain)
    return replace(drain, replaces_first=bool(shortages) or lacks_room, lacks_room=lacks_room)


def needed(state: DurableState, view: NodeView | None) -> frozenset[NodeId]:
    """The servers that must not leave before their replacements: their peers lack room, and they are still of use."""
    return frozenset(node for node, record in state.nodes.items() if record.lacks_room and not _is_useless(node, view))


def _is_useless(node: NodeId, view: NodeView | None) -> bool:
    """Whether a server is known to fail most of its requests, while a peer is in service."""
    if view is None or (index := view.topology.index.get(node)) is None:
        return False
    account = view.findings.server_account(index)
    has_peer = (view.active & view.group_of(index) & ~view.among([node])).any()
    return bool(has_peer) and account is not None and account.requests > 0 and account.share > USELESS_ERRORS


def finish(draft: Draft, node: NodeId) -> None:
    """End the isolation of a server that was replaced and deleted."""
    draft.record(ev.NodeForgotten, node=node, reason=REPLACED)


def _have_room(drain: Candidate) -> bool:
    """Whether the peers are idle, or have room and get only a little more. A forecast alone may be wrong."""
    situation = drain.situation
    room = situation.capacity.room(situation.draft, drain.view, drain.index, situation.budget.out)
    peers = int((drain.view.active & drain.view.group_of(drain.index) & ~situation.budget.out).sum()) - 1
    return room.limit is Limit.NONE or (room.unnoticed == 0.0 and peers * RISE_MIN >= 1.0)
