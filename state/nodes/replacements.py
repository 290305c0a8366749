"""Decides on servers that their platform replaces, such as the pods of a Deployment.

Such a server is deleted, so its isolation cannot be undone. It leaves at once only if the limits allow a drain and its
peers clearly have the capacity. Otherwise its replacement comes first, which withholds nothing from the service.

A deleted server stays a node until its back-off is over. Its requests thus stay in the account, and its isolation is
judged like any other.
"""

from dataclasses import replace

from metrics.observation import NodeId
from state.governor_inputs import Draft
from state.machine.event import EventKind
from state.nodes import guards
from state.nodes.candidate import Candidate
from state.nodes.workload import MAY_QUEUE

MANY_PEERS = 20  # each of them then gets at most 5 % more requests
REPLACED = "another server has replaced it"


def in_safe_order(drain: Candidate) -> Candidate:
    """The drain, after a replacement if there can be one and the service may need the server until then."""
    if not drain.is_replaceable:
        return drain
    is_short = any(refusal.guard in guards.SHORTAGE_GUARDS for refusal in guards.refusals(drain))
    return replace(drain, replaces_first=is_short or not _have_room(drain))


def finish(draft: Draft, node: NodeId) -> None:
    """End the isolation of a server that was replaced and deleted."""
    draft.record(EventKind.NODE_FORGOTTEN, node=node, reason=REPLACED)


def _have_room(drain: Candidate) -> bool:
    """Whether the peers show no queues, and are nearly idle or get few more requests. Limits show only once reached."""
    situation = drain.situation
    if not situation.capacity.applies:
        return True
    peers = drain.view.active & drain.view.group_of(drain.index) & ~situation.budget.out
    peers[drain.index] = False
    usual = situation.evidence.workload.usual(peers)
    if usual is None or situation.capacity.spare_share(situation.draft, drain.view, drain.index, 0.0) != 0.0:
        return False
    return usual.open < MAY_QUEUE or int(peers.sum()) >= MANY_PEERS
