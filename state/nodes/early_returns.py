"""Returns isolated servers before they have recovered, for the causes in `return_causes.py`.

They pass no guard for returns: the service needs the server, or its isolation is of no use. If several causes apply to
a server, the first in the table is recorded.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from metrics.observation import NodeId
from state.governor_inputs import Draft, known
from state.journal.records import POLICY, NodeStatus
from state.machine.event import EventKind
from state.nodes import zones
from state.nodes.intents import restore
from state.nodes.return_causes import ReturnCause


class EarlyReturn(NamedTuple):
    """A server that returns early, and the figures that are journaled with that."""

    server: NodeId
    cause: ReturnCause
    facts: Mapping[str, object] = {}


def carry_out(draft: Draft, returns: Iterable[EarlyReturn]) -> None:
    """Start these returns, each for its first cause."""
    order, done = list(ReturnCause), set[NodeId]()
    for server, cause, facts in sorted(returns, key=lambda early: order.index(early.cause)):
        if server in done:
            continue
        done.add(server)
        record, reason = draft.state.nodes[server], cause.row.text.format_map(facts)
        if record.status is NodeStatus.PROBATION:
            draft.record(EventKind.NODE_READMITTED, node=server, reason=reason, cause=cause.value, **facts)
            continue
        if cause.row.ends_zone_shift and record.zone in draft.state.zones:
            zones.end(draft, record.zone, reason, left_alone_by=POLICY)
        flags = known(outage=cause.row.is_urgent or None, is_withdrawn=cause.row.is_withdrawn or None)
        restore(draft, server, reason, POLICY, cause=cause.value, **flags, **facts)
