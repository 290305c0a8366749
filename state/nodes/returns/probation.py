"""Decides how many requests a node gets on probation, and when its probation ends.

Probation is a slow start after a readmission. The node gets only a part of its usual load, where the balancer supports
weights, and more as its requests prove good: see `metrics/fleet/probations.py`. Until it has all of them it counts as
isolated for the budgets, and gets its full load where they would not allow one more isolated node. It also gets its
full load if it stays undecided for long, but not while anything speaks against it. So does a node that its service
needs. The probation continues in all these cases. It waits while the balancer has the node down.

A long tick holds many requests, so with such ticks a probation ends once the node is clean with its full load.

Source: docs/isolation.md.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass

from metrics.findings import ProbationResult
from metrics.observation import NodeId
from state.governor_inputs import Draft, NodeView, parts
from state.journal.records import DurableState, IntentKind
from state.journal.repair_records import RepairStage
from state.machine import event_fields as ev
from state.machine.event import Phase
from state.machine.return_causes import ReturnCause
from state.nodes import isolation
from state.nodes.guards import guards
from state.nodes.isolation import TICK_MAX_S, IsolationPolicy, ServicePolicies
from state.nodes.repair import returns as repair_returns

PROBATIONS_MAX = 2.0  # longest time on partial load, as a multiple of the shortest probation
# Share of its usual load that a node gets with each result.
EARNED_SHARES = {ProbationResult.RARELY_BAD: 0.5, ProbationResult.MOSTLY_GOOD: 0.5, ProbationResult.PASSED: 1.0}
_MAY_BE_BAD = (ProbationResult.DOUBTFUL, ProbationResult.RARELY_BAD)


@dataclass(frozen=True, slots=True)
class Probation:
    """One node on probation, in one tick."""

    policy: IsolationPolicy
    draft: Draft
    view: NodeView
    node: NodeId
    tick_s: float

    def advance(self, clean: int, *, may_act: bool) -> None:
        """End the probation of a node that has been `clean` for enough ticks, or give it what it has earned."""
        index = self.view.topology.index[self.node]
        probation = self.view.findings.probation(index)
        cause = self._cause_to_end(clean, may_be_bad=probation is not None and probation.result in _MAY_BE_BAD)
        if cause is not None:
            reason = None if cause is ReturnCause.PASSED else cause.row.text
            self.draft.record(ev.NodeReadmitted, node=self.node, cause=cause.value, reason=reason)
        elif probation is not None and self.view.servers.gets_part(index) and may_act:
            share = EARNED_SHARES.get(probation.result, 0.0)
            if share > (self.draft.state.nodes[self.node].earned_share or 0.0):
                requests = round(probation.requests)
                self.draft.record(ev.ProbationAdvanced, node=self.node, earned_share=share, requests=requests)

    def _cause_to_end(self, clean: int, *, may_be_bad: bool) -> ReturnCause | None:
        ticks = isolation.lasting_ticks(self.policy.probation_ticks, self.tick_s)
        if repair_returns.needs_no_proof(self.draft, self.node, self.view, ticks * self.tick_s):
            return ReturnCause.ONLY_FOR_REPAIR
        if self.node in self.draft.state.spared:  # it stays in service although it is bad
            return ReturnCause.NO_HELP
        has_served = clean >= ticks or (clean > 0 and self._may_end_early())
        is_up = self.view.active[self.view.topology.index[self.node]]
        return ReturnCause.PASSED if has_served and is_up and not may_be_bad else None

    def _may_end_early(self) -> bool:
        """Whether ticks are long, and the node has been back for some of them, counts as recovered and has its load."""
        state = self.draft.state
        if self.tick_s <= TICK_MAX_S or self.node in state.wells:
            return False
        record = state.nodes[self.node]
        index = self.view.topology.index[self.node]
        is_judged_by_requests = record.weight_share is not None or self.view.findings.probation(index) is not None
        is_settled = self.draft.now_s - record.since_s >= isolation.TICKS_MIN * self.tick_s - isolation.ROUNDING
        return is_judged_by_requests and is_settled and not self.view.servers.gets_part(index)


def nodes_with_partial_load(
    state: DurableState, policies: ServicePolicies, view: NodeView | None, now_s: float, tick_s: float
) -> frozenset[NodeId]:
    """The nodes that get only a part of their load, including those that are being restored.

    Args:
        state: has the isolated nodes and those on probation.
        policies: have the budgets and the length of a probation.
        view: the nodes at the latest tick; None before the first one.
        now_s: plant time.
        tick_s: length of a tick in plant time.
    """
    partly_loaded = {intent.node for intent in state.intents.values() if intent.kind is IntentKind.RESTORE}
    partly_loaded = {node for node in partly_loaded if not state.is_needed(node)}
    returned_at = {node: record.since_s for node, record in state.nodes.items() if is_unproven(state, node)}
    if not returned_at or view is None or state.phase in (Phase.PAUSED, Phase.SAFE_MODE):  # in which nothing is changed
        return frozenset(partly_loaded | returned_at.keys())
    for part in parts(view, returned_at):
        policy = policies.of(part)
        budget = isolation.budget_state(policy, state, part, assessed=len(view.topology.nodes), at_s=now_s)
        budget.tokens = math.inf
        longest_s = PROBATIONS_MAX * isolation.lasting_ticks(policy.probation_ticks, tick_s) * tick_s
        for node in sorted(part.recorded or returned_at, key=lambda node: (-returned_at[node], node)):
            index = view.topology.index.get(node)
            is_down = index is not None and not view.active[index] and not view.is_held_by_others(node)
            if now_s - returned_at[node] > longest_s and not is_down and not _is_in_doubt(state, view, node):
                continue
            if index is None or not view.active[index]:  # it is on probation when it is back
                partly_loaded.add(node)
            elif guards.forbid_isolation(policy, budget, index) is None:
                budget.add_isolated(index)
                partly_loaded.add(node)
    return frozenset(partly_loaded)


def earned_shares(state: DurableState, with_partial_load: Iterable[NodeId]) -> dict[NodeId, float]:
    """The share of its usual load of each of these nodes that gets more than it did at first."""
    shares = {}
    for node in with_partial_load:
        if is_unproven(state, node) and (share := state.nodes[node].earned_share):
            shares[node] = share
    return shares


def is_unproven(state: DurableState, node: NodeId) -> bool:
    """Whether a node on probation after a drain has yet to earn its full load, and its service can spare it."""
    if not state.is_on_probation(node) or state.is_needed(node):
        return False
    record = state.nodes[node]
    return not record.is_reduced and record.earned_share != 1.0


def _is_in_doubt(state: DurableState, view: NodeView, node: NodeId) -> bool:
    """Whether a node with a part of its load may be bad, has just been down, or awaits the verdict on its repair."""
    index = view.topology.index.get(node)
    if index is None or not view.servers.gets_part(index):
        return False
    probation = view.findings.probation(index)
    if probation is not None and probation.was_down:
        return True
    repair = state.repair_of(node)
    has_bad_requests = probation is not None and probation.result in (ProbationResult.FAILED, *_MAY_BE_BAD)
    return has_bad_requests or node in state.wells or (repair is not None and repair.stage is RepairStage.ON_TRIAL)
