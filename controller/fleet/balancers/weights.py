"""Gives a server a share of its usual requests by weights, at any balancer that has them, and restores the weights.

A weight of 1 cannot be lowered, so the weights of all servers of the backend may be multiplied first. The balancer
stores a note beside each weight that IACE has set, with the weight before. So any controller can restore it. A weight
that differs from its note is an operator's: it stays as it is, and the reductions in its backend end. The exceptions
are weights that programs set, see `Reductions._with_automatic_changes`.

Each balancer only reads and writes a `WeightTable`.
"""

import math
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from controller.fleet.balancers.kind import (
    Actuator,
    BalancerRefusedError,
    DrainsBlockedError,
    HeldByOthersError,
    Mark,
    Weight,
    WeightNote,
    WeightTable,
)
from metrics.errors import PlantError, PlantRefusedError
from metrics.fleet.service_totals import DEVIATIONS
from metrics.number_text import percent
from metrics.observation import BalancerNote, RequestCounts, Topology

ROUNDING_MAX = 0.02  # share of a server's usual requests that rounding may take away; else all weights are multiplied
REFUSED_S = 600.0  # for which a server counts as having no weight after its balancer has refused one
EXCESS = 2.0  # times the requests by its weight, above which a server's weight is not followed
_NOT_FOLLOWED = (
    "Look for what bypasses its weight: clients that keep their server or their connection, a rule that selects it, or "
    "an algorithm that follows weights only while all servers are busy, such as `leastconn`"
)
PROBATION, PROBATION_S = "probation", 900.0  # the key and the time limit in the mark of a server on probation
SCALING_S = 10.0  # after a server has joined or left, in which a program may set the weights of its backend

_Wanted = Mapping[str, tuple[float, Mark]]  # the share and the mark of each reduced server


class Reductions:
    """The reduced servers of a fleet; calls end within `deadline_s` seconds, with errors as for `Actuator`."""

    def __init__(self, actuator: Actuator) -> None:
        self._actuator = actuator
        self._refused_until_s: dict[str, float] = {}  # monotonic time
        self._tables: Sequence[WeightTable] = ()  # at the latest call of `shown`
        self._since_s: Mapping[str, float] = {}  # of each reduction, as far as this object has seen it
        self._serves: dict[str, bool] = {}  # of each server beside a reduced one, at the latest reading
        self._scaled_s: dict[str, float] = {}  # monotonic time at which one of these last joined or left

    def shown(self, deadline_s: float) -> tuple[frozenset[str], frozenset[str]]:
        """The reduced servers at the latest reading, and those in whose backend an operator has changed a weight."""
        self._tables = tables = self._read((), deadline_s)
        reduced = {node for table in tables for node in _reduced(table)} - self.on_probation().keys()
        reweighted = {node for table in tables if _is_reweighted(table) for node in _reduced(table)}
        return frozenset(reduced - reweighted), frozenset(reweighted)

    def on_probation(self) -> dict[str, float]:
        """The share of its requests of each server that had a weight by `put_on_probation` at the latest `shown`."""
        reduced = (item for table in self._tables for item in _reduced(table).items())
        return {node: share for node, (share, mark) in reduced if mark.key == PROBATION}

    def put_on_probation(self, node: str, share: float, deadline_s: float) -> None:
        """Give a server that returns `share` of its usual requests, which is no isolation. `keep` ends that."""
        if node not in self.refused():
            self.reduce(node, share, _probation_mark(), deadline_s)

    def restore_on_probation(self, node: str, share: float, deadline_s: float) -> None:
        """The same for a server that `returns_by_weight`, which is restored with the same change."""
        ends_s = time.monotonic() + deadline_s
        for table in self._tables_of(node, deadline_s) if node not in self.refused() else ():
            changes = _changes(table, {**_reduced(table), node: (share, _probation_mark())})
            if node in changes and not _is_reweighted(table):
                table.write(changes | {node: replace(changes[node], serves=True)}, ends_s)

    def notes(self, signals: Sequence[RequestCounts], topology: Topology, at_s: float) -> dict[str, BalancerNote]:
        """A note for each server in `shown` that gets far more requests than by its weight, at the time `at_s`."""
        tables = {node: table for table in self._tables for node in _reduced(table) if node in topology.index}
        tables = {node: tables[node] for node in tables.keys() - self.on_probation().keys()}
        self._since_s = {node: self._since_s.get(node, at_s) for node in tables}
        counts, notes = next((counts for counts in signals if counts.counts_requests), None), {}
        for node, table in tables.items():
            weights = {name: own.value for name, own in table.weights.items() if own.serves and name in topology.index}
            if counts is None or not weights.get(node) or at_s - self._since_s[node] < counts.windows_s[counts.middle]:
                continue
            requests = {name: float(counts.of[counts.middle, topology.index[name]]) for name in weights}
            total, part = sum(requests.values()), weights[node] / sum(weights.values())
            if requests[node] > EXCESS * part * total + DEVIATIONS * math.sqrt(part * total + 1.0):
                text = f"it still gets {percent(requests[node] / total)} of all requests, instead of {percent(part)}"
                notes[node] = BalancerNote(text, _NOT_FOLLOWED)
        return notes

    def marks(self, deadline_s: float) -> Mapping[str, Mark]:
        """The marks of the reduced servers at the latest reading."""
        tables = self._actuator.weights((), deadline_s)
        return {node: mark for table in tables for node, (_, mark) in _reduced(table).items()}

    def refused(self) -> set[str]:
        """The servers whose weight a balancer has recently refused to change."""
        return {node for node, until_s in self._refused_until_s.items() if time.monotonic() < until_s}

    def reduce(self, node: str, share: float, mark: Mark, deadline_s: float) -> None:
        """Give a server `share` of its usual requests, or renew that."""
        request, ends_s = f"to lower the weight of {node!r}", time.monotonic() + deadline_s
        tables = self._tables_of(node, deadline_s)
        if any(_is_reweighted(table) for table in tables):
            raise HeldByOthersError(request, "an operator has changed the weights")
        try:
            if not tables or not all(table.weights[node].value for table in tables):
                raise BalancerRefusedError(request, "it has no weight")
            for table in tables:
                _apply(table, {**_reduced(table), node: (share, mark)}, ends_s)
        except PlantRefusedError as refused:
            if not isinstance(refused, DrainsBlockedError):
                self._refused_until_s[node] = time.monotonic() + REFUSED_S
            raise

    def end(self, node: str, deadline_s: float) -> None:
        """Give a server all of its requests again, if it is reduced."""
        ends_s = time.monotonic() + deadline_s
        for table in self._tables_of(node, deadline_s) if node in self.marks(deadline_s) else ():
            _apply(table, {other: own for other, own in _reduced(table).items() if other != node}, ends_s)

    def keep(self, ours: Collection[str], deadline_s: float) -> None:
        """End the reductions of all servers but `ours`, and repeat those that a balancer has missed or forgotten."""
        ends_s = time.monotonic() + deadline_s
        with suppress(PlantError):  # repeated at the next call
            nodes = {node for table, _ in _due(self._read((), deadline_s), ours) for node in table.weights}
            for table, targets in _due(self._read(nodes, deadline_s), ours) if nodes else ():  # read again
                _apply(table, targets, ends_s)

    def _tables_of(self, node: str, deadline_s: float) -> Sequence[WeightTable]:
        return [table for table in self._read({node}, deadline_s) if node in table.weights]

    def _read(self, nodes: Collection[str], deadline_s: float) -> Sequence[WeightTable]:
        """The same as `Actuator.weights`, but weights that a program has set count as the usual ones."""
        tables, now_s = self._actuator.weights(nodes, deadline_s), time.monotonic()
        serves = {node: own.serves for table in tables if _reduced(table) for node, own in table.weights.items()}
        for table in tables:
            if not self._serves.keys().isdisjoint(table.weights):
                changed = [node for node in table.weights if serves.get(node, False) != self._serves.get(node, False)]
                self._scaled_s |= dict.fromkeys(changed, now_s)
        self._serves = self._serves | serves if nodes else serves
        self._scaled_s = {node: at_s for node, at_s in self._scaled_s.items() if now_s - at_s < SCALING_S}
        return [self._with_automatic_changes(table) if _is_reweighted(table) else table for table in tables]

    def _with_automatic_changes(self, table: WeightTable) -> WeightTable:
        """The table in which the weights that a controller or DNS has set are due to be lowered or multiplied again.

        A controller sets any weight in a slot that it fills or empties, and repeats the usual weights of the others. An
        operator who wants to end a reduction does that too, so for a reduced server it counts only during scaling.
        """
        is_scaling, weights = not self._scaled_s.keys().isdisjoint(table.weights), dict(table.weights)
        for node, own in table.weights.items():
            if own.note is None or own.note.weight == own.value:
                continue
            is_repeated, is_slot = own.value == own.note.original, node in self._scaled_s or not own.serves
            if (own.is_automatic and own.value) or (
                is_repeated and is_scaling if own.note.mark else is_repeated or is_slot
            ):
                note = replace(own.note, original=own.value, weight=own.value)
                weights[node] = replace(own, note=note, is_stored=False)
        return replace(table, weights=weights)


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


def _probation_mark() -> Mark:
    return Mark(PROBATION, 0, time.time() + PROBATION_S)


def _due(tables: Sequence[WeightTable], ours: Collection[str]) -> Iterator[tuple[WeightTable, _Wanted]]:
    """The tables that must be changed, each with the reductions of `ours` that any balancer has."""
    everywhere = {node: own for table in tables for node, own in _reduced(table).items() if node in ours}
    for table in tables:
        targets = {node: own for node, own in everywhere.items() if node in table.weights}
        # The governor must see an operator's change before its note is deleted.
        is_reweighted = bool(targets) and _is_reweighted(table)
        # Unless weights are multiplied, which new servers need too, they stay whatever an operator does with others.
        is_lowered = bool(targets) and targets.keys() == _reduced(table).keys()
        is_lowered &= all(own.is_stored and own.value < own.original for own in table.weights.values() if own.note)
        if not is_reweighted and not is_lowered and _changes(table, targets):
            yield table, targets


def _reduced(table: WeightTable) -> _Wanted:
    notes = {node: weight.note for node, weight in table.weights.items() if weight.note}
    return {node: (note.share, note.mark) for node, note in notes.items() if note.mark}


def _is_reweighted(table: WeightTable) -> bool:
    """Whether an operator has changed a weight that IACE has set for a reduction."""
    return bool(_reduced(table)) and any(own.note and own.note.weight != own.value for own in table.weights.values())


def _changes(table: WeightTable, targets: _Wanted) -> dict[str, Weight]:
    """What must be written for these reductions."""
    if _is_reweighted(table):
        targets = {}
    changes = {}
    for node, value in planned_weights(table, {node: share for node, (share, _) in targets.items()}).items():
        weight = table.weights[node]
        is_noted = node in targets or value != weight.original
        note = WeightNote(weight.original, value, *targets.get(node, ())) if is_noted else None
        is_same = value == weight.value and (note and note.text) == (weight.note and weight.note.text)
        if not is_same or not weight.is_stored:
            changes[node] = replace(weight, value=value, note=note)
    # A controller may end between two changes. A mark shows that others belong to it, so it comes first and goes last.
    return dict(sorted(changes.items(), key=lambda item: (item[0] not in targets, item[0] in _reduced(table))))


def _apply(table: WeightTable, targets: _Wanted, ends_s: float) -> None:
    if changes := _changes(table, targets):
        table.write(changes, ends_s)
