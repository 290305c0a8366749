"""Returns isolated servers before they have recovered, for the causes in `return_causes.py`.

They pass no guard for returns: the service needs the server, or its isolation is of no use. If several causes apply to
a server, the first in the table is recorded.
"""

from collections.abc import Iterable
from typing import NamedTuple

from metrics.observation import NodeId
from state.governor_inputs import Draft, ServicePart
from state.journal.records import POLICY
from state.machine import event_fields as ev
from state.machine.return_causes import ReturnCause
from state.machine.server_machine import Stage
from state.nodes.actions import zones
from state.nodes.actions.intents import restore
from state.nodes.evidence.evidence import Evidence
from state.nodes.returns import return_obstacles


class EarlyReturn(NamedTuple):
    """A server that returns early, and the figures that are journaled with that."""

    server: NodeId
    cause: ReturnCause
    facts: ev.ReturnFigures = ev.ReturnFigures()


def is_possible(draft: Draft, part: ServicePart, evidence: Evidence, early: EarlyReturn) -> bool:
    """Whether the server could take requests, and users would gain. In an outage there is nothing to lose."""
    node = early.server
    if node in part.view.servers.disposable:  # another server replaces it
        return False
    if return_obstacles.displaces_backup(draft, part, node):
        return False
    # An operator may have taken it out too. Only harm that users already suffer ends a drain then, and no maintenance.
    if node in part.view.servers.hiding_takeover:
        is_emergency = early.cause in (ReturnCause.OUTAGE, ReturnCause.OVERLOAD)
        if node in part.view.servers.in_maintenance or not is_emergency:
            return False
    if early.cause is ReturnCause.OUTAGE:
        return True
    # During a deployment, a server in maintenance waits even if its service is short of servers.
    if draft.state.stage_of(node) is Stage.MAINTENANCE and return_obstacles.may_be_deployed(draft, part, node):
        return False
    return not return_obstacles.is_down(draft, evidence, node)


def carry_out(draft: Draft, returns: Iterable[EarlyReturn]) -> None:
    """Start these returns, each for its first cause. A server on probation gets more weight, and stays on it."""
    handled = set[NodeId]()
    for server, cause, facts in sorted(returns, key=lambda early: early.cause.rank):
        if server in handled:
            continue
        handled.add(server)
        record = draft.state.nodes[server]
        reason = cause.row.text.format_map(facts)
        if draft.state.stage_of(server) is Stage.PROBATION:
            _advance_probation(draft, EarlyReturn(server, cause, facts), reason)
            continue
        if cause.row.ends_zone_shift and record.zone in draft.state.zones:
            zones.end(draft, record.zone, reason, left_alone_by=POLICY)
        restore(
            draft,
            server,
            reason,
            POLICY,
            cause=cause,
            outage=cause.row.is_urgent or None,
            is_withdrawn=cause.row.is_withdrawn or None,
            **facts,
        )


def _advance_probation(draft: Draft, early: EarlyReturn, reason: str) -> None:
    """Give a server on probation the share of its requests that its busy peers need, or else all of them."""
    server, cause, facts = early
    if cause is ReturnCause.PARTLY_NEEDED:
        draft.record(ev.ProbationAdvanced, node=server, needed_because=reason, **facts)
    elif not draft.state.is_needed(server):  # otherwise it has all of its requests already
        figures: ev.ReturnFigures = {"earned_share": 1.0, **facts}
        draft.record(ev.ProbationAdvanced, node=server, reason=reason, cause=ReturnCause.STILL_NEEDED.value, **figures)
