"""Builds the steps of a gradual drain, in which a server's weight falls only as far as its peers have capacity.

`capacity/` chooses the *share* of its usual requests that the server keeps; 0 is a drain. This module turns that share
into a `Candidate`. The guard `capacity` refuses a candidate without a `safe_step`. Each step down must pass all guards
again. A step up is not checked, because the service needs the capacity.
"""

from dataclasses import replace

from state.nodes import reduction
from state.nodes.capacity.surroundings import Surroundings
from state.nodes.capacity.watch import Choice
from state.nodes.guards.candidate import Candidate, Origin, Situation
from state.nodes.reduction import Reduction


def choice_for(candidate: Candidate) -> Choice:
    """The share that the candidate's server should have now, which is at least the proposed one."""
    situation = candidate.situation
    return situation.capacity.best_share(situation.draft, candidate.view, candidate.index, _proposed_share(candidate))


def safe_step(candidate: Candidate) -> Candidate | None:
    """The candidate itself if that is best for users, else a step towards it; None if no step is."""
    choice = choice_for(candidate)
    target = _proposed_share(candidate)
    if choice.share <= target:
        return candidate
    record = candidate.state.nodes.get(candidate.server)
    if record is not None and candidate.server in candidate.state.reduced():
        fault = reduction.fault_of(record) if choice.share < (record.weight_share or 0.0) else None
    else:
        fault = reduction.worst_fault(candidate.view, candidate.index) if choice.share < 1.0 else None
    if fault is None or candidate.server not in candidate.view.servers.adjustable:
        return None
    return replace(candidate, reduction=_step(candidate.reduction or Reduction(0.0, *fault), choice, target))


def next_step(situation: Situation, index: int) -> Candidate | None:
    """The step from a server's present share to its target; None unless it still shows its fault."""
    server = Surroundings(situation.draft, situation.part.view, situation.evidence, index)
    if server.node in situation.draft.state.spared or not server.shows_fault:
        return None
    return step_to(situation, index, situation.draft.state.nodes[server.node].target_share or 0.0)


def step_to(situation: Situation, index: int, target: float) -> Candidate | None:
    """The step that leaves a reduced node the `target` share, 0 for a drain; None unless that is lower."""
    record = situation.draft.state.nodes[situation.part.view.topology.nodes[index]]
    if target >= (record.weight_share or 0.0):
        return None
    planned = Reduction(target, *reduction.fault_of(record)) if target else None
    return Candidate(situation, index, Origin.NEXT_STEP, planned)


def step_back(situation: Situation, index: int, choice: Choice) -> Candidate:
    """The step that gives a reduced node more requests, because its peers are too busy."""
    record = situation.draft.state.nodes[situation.part.view.topology.nodes[index]]
    present = Reduction(0.0, *reduction.fault_of(record), raised_from=record.weight_share)
    target = record.weight_share if record.target_share is None else record.target_share
    return Candidate(situation, index, Origin.NEXT_STEP, _step(present, choice, target or 0.0))


def _proposed_share(candidate: Candidate) -> float:
    return 0.0 if candidate.reduction is None else candidate.reduction.weight_share


def _step(planned: Reduction, choice: Choice, target: float) -> Reduction:
    added_rate = None if choice.added_rate is None else round(choice.added_rate, 2)
    return planned._replace(weight_share=choice.share, target_share=target, added_rate=added_rate)
