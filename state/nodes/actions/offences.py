"""Counts a server's offences and relapses, which lengthen its back-off, and detects flapping.

A fault is one *offence*, however often IACE tries the server during that incident. A failed probation is a *relapse*.
Both keep the server out for longer. A drain that others have removed, as by rewriting a file, is simply made again.

With a limit in `flap_offences`, each of these is an offence, and a node at that limit waits for an operator.
"""

from typing import NamedTuple

from state.governor_inputs import Draft
from state.journal.records import POLICY, NodeRecord
from state.machine import event_fields as ev
from state.machine.server_machine import Stage, Trigger
from state.nodes.guards.candidate import Candidate, Origin
from state.nodes.isolation import IsolationPolicy


class OffenceCount(NamedTuple):
    """What counts against a server, including a new isolation; `is_excused` if that is no offence."""

    offences: int
    relapses: int
    is_excused: bool = False


def count_with(candidate: Candidate, *, is_next_step: bool, is_starting: bool) -> OffenceCount:
    """The count once this isolation has begun. `is_starting` says that a start of the server may have caused it."""
    record = candidate.state.nodes.get(candidate.server) or NodeRecord(candidate.now_s)
    offences = record.offences
    relapses = record.relapses or 0
    has_counted = candidate.origin is Origin.LOWER_WEIGHT or (is_starting and offences > 0)
    if has_counted or candidate.order.for_repair_of is not None:
        return OffenceCount(offences, relapses, is_excused=True)
    if is_next_step or candidate.order.actor != POLICY:
        return OffenceCount(offences, relapses)
    stage = candidate.state.stage_record(candidate.server)
    may_be_relapse = offences > 0 and candidate.policy.flap_offences is None
    if not may_be_relapse or stage is None or stage.stage is not Stage.PROBATION:
        return OffenceCount(offences + 1, relapses)
    if stage.cause != Trigger.ENDED_ELSEWHERE:
        relapses += 1
    return OffenceCount(offences, relapses, is_excused=True)


def note_flapping(draft: Draft, node: str, policy: IsolationPolicy) -> None:
    """Leave a node to an operator if its verified drain has reached the limit."""
    record = draft.state.nodes[node]
    is_drained_for_fault = record.by == POLICY and record.for_repair_of is None and not record.is_reduced
    if is_drained_for_fault and policy.flap_offences is not None and record.isolations >= policy.flap_offences:
        draft.record(ev.NodeFlapping, node=node, offences=record.isolations)


def end_flapping(draft: Draft, node: str, policy: IsolationPolicy) -> None:
    """Stop waiting for an operator if an upgrade or a reload has removed the limit."""
    if draft.state.nodes[node].flapping and policy.flap_offences is None:
        draft.record(ev.FlappingEnded, node=node)
