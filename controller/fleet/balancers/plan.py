"""Decides who owns a drain, and what to change at a balancer. It has no clock and no I/O.

A drain is IACE's if it has IACE's mark. Every other drain is an operator's, and is never changed.

A server gets a share of its usual requests by weights: as a *reduction* if it is bad, or as a *trial* when it returns.
A weight of 1 cannot be lowered, so all weights of the backend may be multiplied first. A note beside each changed
weight has the original. A weight that differs from its note is an operator's: it stays, and the others are restored.
"""

import math
from collections.abc import Mapping
from dataclasses import replace
from enum import Enum, auto
from typing import NamedTuple, overload

from controller.fleet.balancers.kind import Mark, Weight, WeightNote, WeightTable

ROUNDING_MAX = 0.02  # share of a server's usual requests that rounding may take away; else all weights are multiplied
PROBATION = "probation"  # the key in the mark of a trial
PROBATION_S = 900.0  # its time limit, which a running controller renews

Shares = Mapping[str, tuple[float, Mark]]  # of their usual requests, for servers with a lower weight, and the marks


class ServerState(NamedTuple):
    """What a driver has read about the drain of a server."""

    is_out: bool  # a setting at the balancer keeps new requests away; a failed health check is none
    is_marked: bool  # it has IACE's mark, or looks like IACE's drain without one, and nothing else keeps it out

    @property
    def is_isolated(self) -> bool:
        """Whether an IACE has drained the server."""
        return self.is_out and self.is_marked

    @property
    def is_held(self) -> bool:
        """Whether an operator has taken the server out."""
        return self.is_out and not self.is_marked

    def is_held_by_others(self, *, is_ours: bool) -> bool:
        """Whether an operator or another IACE has taken the server out; `is_ours` if our journal lists it."""
        return self.is_out and not (self.is_marked and is_ours)


class Goal(Enum):
    """The wanted state of a server."""

    DRAINED = auto()
    IN_SERVICE = auto()


class Lower(NamedTuple):
    """A server should get `share` of its usual requests; if it `returns`, from the end of its drain."""

    node: str
    share: float
    mark: Mark
    returns: bool = False


class End(NamedTuple):
    """A server should get all of its requests again."""

    node: str


class Keep(NamedTuple):
    """These servers should keep their lower weights, and no others."""

    shares: Shares


class Step(Enum):
    """The change of a drain that a driver has to write."""

    NOTHING = auto()
    DRAIN = auto()
    RENEW_MARK = auto()
    RESTORE = auto()
    REMOVE_MARK = auto()  # of a server that an operator has readmitted


class Refusal(Enum):
    """Why nothing may be changed."""

    HELD = "it was not drained by IACE"
    REWEIGHTED = "an operator has changed the weights"
    NO_WEIGHT = "it has no weight"


@overload
def plan(actual: ServerState, wanted: Goal, *, is_ours: bool = False) -> Step | Refusal: ...
@overload
def plan(actual: WeightTable, wanted: Lower) -> dict[str, Weight] | Refusal: ...
@overload
def plan(actual: WeightTable, wanted: End | Keep) -> dict[str, Weight]: ...
def plan(
    actual: ServerState | WeightTable, wanted: Goal | Lower | End | Keep, *, is_ours: bool = False
) -> Step | dict[str, Weight] | Refusal:
    """The step that changes a drain, or the weights to write in their order, or why nothing may be changed.

    `is_ours` says that the caller's journal lists the server. A restoration needs no journal, as `iace release` shows.
    """
    match actual, wanted:
        case ServerState() as state, Goal() as goal:
            return _step(state, goal, is_ours=is_ours)
        case WeightTable() as table, Lower() as lower:
            return _lowered(table, lower)
        case WeightTable() as table, End(node):
            return _changes(table, {name: share for name, share in shares_in(table).items() if name != node})
        case WeightTable() as table, Keep(shares):
            return _kept(table, shares)
    raise TypeError(f"expected a state and a goal, or a table and shares, got {actual} and {wanted}")


def shares_in(table: WeightTable) -> Shares:
    """The servers of a table that are reduced or on trial."""
    notes = {node: weight.note for node, weight in table.weights.items() if weight.note}
    return {node: (note.share, note.mark) for node, note in notes.items() if note.mark}


def trials_in(shares: Shares) -> Shares:
    """The shares that belong to trials."""
    return {node: (share, mark) for node, (share, mark) in shares.items() if mark.key == PROBATION}


def is_reweighted(table: WeightTable) -> bool:
    """Whether an operator has changed a weight that IACE has set for a reduction or a trial."""
    is_changed = any(weight.note and weight.note.weight != weight.value for weight in table.weights.values())
    return is_changed and bool(shares_in(table))


def planned_weights(table: WeightTable, shares: Mapping[str, float]) -> dict[str, int]:
    """The weights by which servers get these shares of their usual requests, while the others keep their ratios."""
    usual = {node: weight.original for node, weight in table.weights.items()}
    shares = {node: share for node, share in shares.items() if usual[node]}
    serving = {node: usual[node] for node, weight in table.weights.items() if weight.serves or node in shares}
    full_weights = sum(weight for node, weight in serving.items() if node not in shares)
    if not shares or not full_weights:
        return usual
    kept = {node: share * usual[node] for node, share in shares.items()}
    scale = full_weights / (sum(serving.values()) - sum(kept.values()))
    exact = {node: weight * scale for node, weight in kept.items()}

    largest = max(1, table.maximum // max(weight for node, weight in usual.items() if node not in shares))
    for factor in range(1, (largest if table.may_multiply else 1) + 1):
        lowered = {node: math.ceil(factor * weight - 1e-6) - 1 for node, weight in exact.items()}  # just below
        losses = [shares[node] * (1 - lowered[node] / (factor * weight)) for node, weight in exact.items()]
        if min(lowered.values()) >= 1 and max(losses) <= ROUNDING_MAX:
            break
    lowered = {node: min(table.maximum, max(1, weight)) for node, weight in lowered.items()}
    return {node: lowered.get(node, factor * weight) for node, weight in usual.items()}


def _step(state: ServerState, goal: Goal, *, is_ours: bool) -> Step | Refusal:
    if state.is_held_by_others(is_ours=is_ours or goal is Goal.IN_SERVICE):
        return Refusal.HELD
    if goal is Goal.DRAINED:
        return Step.RENEW_MARK if state.is_out else Step.DRAIN
    if state.is_out:
        return Step.RESTORE
    return Step.REMOVE_MARK if state.is_marked else Step.NOTHING


def _lowered(table: WeightTable, wanted: Lower) -> dict[str, Weight] | Refusal:
    node = wanted.node
    if wanted.returns and node in table.held:
        return Refusal.HELD
    if is_reweighted(table):
        return Refusal.REWEIGHTED
    if not table.weights[node].value:
        return Refusal.NO_WEIGHT
    changes = _changes(table, {**shares_in(table), node: (wanted.share, wanted.mark)})
    if wanted.returns and node in changes:
        changes[node] = replace(changes[node], serves=True)
    return changes


def _kept(table: WeightTable, shares: Shares) -> dict[str, Weight]:
    present = shares_in(table)
    # The governor must see an operator's change before the note of a reduction is deleted.
    if is_reweighted(table) and shares != trials_in(shares):
        return {}
    # Unless weights are multiplied, which new servers need too, they stay whatever an operator does with others.
    is_lowered = all(
        weight.is_stored and weight.value < weight.original for weight in table.weights.values() if weight.note
    )
    if is_lowered and shares and shares.keys() == present.keys() and trials_in(shares) == trials_in(present):
        return {}
    return _changes(table, shares)


def _changes(table: WeightTable, shares: Shares) -> dict[str, Weight]:
    """The weights that must be written for these shares."""
    if is_reweighted(table):
        shares = {}
    changes = {}
    for node, value in planned_weights(table, {node: share for node, (share, _) in shares.items()}).items():
        weight = table.weights[node]
        is_noted = node in shares or value != weight.original
        note = WeightNote(weight.original, value, *shares.get(node, ())) if is_noted else None
        is_same = value == weight.value and (note and note.text) == (weight.note and weight.note.text)
        if not is_same or not weight.is_stored:
            changes[node] = replace(weight, value=value, note=note)
    # A controller may end between two changes. A mark shows that others belong to it, so it comes first and goes last.
    present = shares_in(table)
    return dict(sorted(changes.items(), key=lambda item: (item[0] not in shares, item[0] in present)))
