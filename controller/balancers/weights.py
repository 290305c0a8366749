"""Carries out reductions and probations at any balancer that has weights, by reading and writing its `WeightTable`.

`plan.py` decides on the weights. Those that programs set are no operator's, see `Reductions._with_automatic_changes`.
"""

import math
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace

from controller.balancers.kind import (
    Actuator,
    BalancerRefusedError,
    DrainsBlockedError,
    HeldByOthersError,
    Mark,
    Weight,
    WeightTable,
)
from controller.balancers.plan import (
    PROBATION,
    PROBATION_S,
    End,
    Keep,
    Lower,
    Refusal,
    is_reweighted,
    plan,
    probations_in,
    shares_in,
)
from metrics.errors import PlantError, PlantRefusedError
from metrics.fleet.service_totals import CONFIDENCE_DEVIATIONS
from metrics.number_text import percent
from metrics.observation import BalancerNote, RequestCounts, Topology

REFUSED_S = 60.0  # for which a server counts as having no weight after its balancer has refused one again
REFUSAL_MEMORY_S = 600.0  # a later refusal counts as the first one, which is retried immediately
EXCESS = 2.0  # times the requests by its weight, above which a server's weight is not followed
_NOT_FOLLOWED = (
    "Look for what bypasses its weight: clients that keep their server or their connection, a rule that selects it, or "
    "an algorithm that follows weights only while all servers are busy, such as `leastconn`"
)
SCALING_S = 10.0  # after a server has joined or left, in which a program may set the weights of its backend


class Reductions:
    """The servers of a fleet with a lower weight; calls end within `timeout_s`, with errors as for `Actuator`."""

    def __init__(self, actuator: Actuator) -> None:
        self._actuator = actuator
        self._refused_until_s: dict[str, float] = {}  # monotonic time
        self._tables: Sequence[WeightTable] = ()  # at the latest call of `shown`
        self._since_s: Mapping[str, float] = {}  # of each reduction, as far as this object has seen it
        self._serves: dict[str, bool] = {}  # of each server beside a reduced one, at the latest reading
        self._scaled_s: dict[str, float] = {}  # monotonic time at which one of these last joined or left
        self._interrupted_probations: set[str] = set()  # the servers whose probation an operator's weight has ended
        self._refused_at: dict[str, float] = {}  # monotonic time of each server's latest refusal
        self._reduced_in_batch: set[str] | None = None  # None outside a batch
        self._marked_before_batch: Collection[str] | None = None  # None until a batch needs them

    def begin_batch(self, nodes: Collection[str]) -> None:
        """Begin a batch at the balancer, see `Actuator.begin_batch`."""
        self._reduced_in_batch = set()
        self._marked_before_batch = None
        self._actuator.begin_batch(nodes)

    def end_batch(self, timeout_s: float) -> Mapping[str, PlantError]:
        """End the batch at the balancer, see `Actuator.end_batch`."""
        reduced = self._reduced_in_batch or set()
        self._reduced_in_batch = None
        errors = self._actuator.end_batch(timeout_s)
        for node in reduced & errors.keys():
            self._note_failure(node, errors[node])
        return errors

    @contextmanager
    def batch(self, nodes: Collection[str], timeout_s: float) -> Iterator[None]:
        """Make changes together that nobody waits for. The next reading shows which of them have failed."""
        if self._reduced_in_batch is not None:  # they join the batch that is open
            yield
            return
        self.begin_batch(nodes)
        try:
            yield
        finally:
            self.end_batch(timeout_s)

    def shown(self, timeout_s: float) -> tuple[frozenset[str], frozenset[str]]:
        """The reduced servers at the latest reading, and those in whose backend an operator has changed a weight."""
        self._tables = tables = self._read((), timeout_s)
        reduced = {node for table in tables for node in shares_in(table)} - self.on_probation().keys()
        reweighted = reduced & {node for table in tables if is_reweighted(table) for node in table.weights}
        return frozenset(reduced - reweighted), frozenset(reweighted)

    def on_probation(self) -> dict[str, float]:
        """The share of its requests of each server that was on probation at the latest `shown`."""
        return {node: share for table in self._tables for node, (share, _) in probations_in(shares_in(table)).items()}

    def put_on_probation(self, node: str, share: float, timeout_s: float) -> None:
        """Give a server on probation `share` of its usual requests, which is no isolation. `keep` ends that."""
        if node not in self.refused() | self._interrupted_probations:
            self.reduce(node, share, _probation_mark(), timeout_s)

    def restore_on_probation(self, node: str, share: float, timeout_s: float) -> None:
        """Restore a server that `returns_by_weight`, so that it never gets more than `share` of its usual requests."""
        deadline = time.monotonic() + timeout_s
        probation = Lower(node, share, _probation_mark(), returns=True)
        self._interrupted_probations.discard(node)
        if node not in self.refused():
            self._lower(probation, timeout_s)
            self._actuator.restore(node, probation.mark, max(0.0, deadline - time.monotonic()))

    def notes(self, signals: Sequence[RequestCounts], topology: Topology, at_s: float) -> dict[str, BalancerNote]:
        """A note for each server in `shown` that gets far more requests than by its weight, at the time `at_s`."""
        tables = {node: table for table in self._tables for node in shares_in(table) if node in topology.index}
        tables = {node: tables[node] for node in tables.keys() - self.on_probation().keys()}
        self._since_s = {node: self._since_s.get(node, at_s) for node in tables}
        counts = next((counts for counts in signals if counts.counts_requests), None)
        notes = {}
        for node, table in tables.items():
            weights = {
                name: weight.value for name, weight in table.weights.items() if weight.serves and name in topology.index
            }
            if counts is None or not weights.get(node) or at_s - self._since_s[node] < counts.windows_s[counts.middle]:
                continue
            requests = {name: float(counts.of[counts.middle, topology.index[name]]) for name in weights}
            total = sum(requests.values())
            part = weights[node] / sum(weights.values())
            if requests[node] > EXCESS * part * total + CONFIDENCE_DEVIATIONS * math.sqrt(part * total + 1.0):
                text = f"it still gets {percent(requests[node] / total)} of all requests, instead of {percent(part)}"
                notes[node] = BalancerNote(text, _NOT_FOLLOWED)
        return notes

    def marks(self, timeout_s: float) -> Mapping[str, Mark]:
        """The marks of the reduced servers at the latest reading."""
        tables = self._actuator.weights((), timeout_s)
        return {node: mark for table in tables for node, (_, mark) in shares_in(table).items()}

    def refused(self) -> set[str]:
        """The servers whose weight a balancer has recently refused to change."""
        return {node for node, until_s in self._refused_until_s.items() if time.monotonic() < until_s}

    def reduce(self, node: str, share: float, mark: Mark, timeout_s: float) -> None:
        """Give a server `share` of its usual requests, or renew that."""
        try:
            self._lower(Lower(node, share, mark), timeout_s)
        except PlantRefusedError as refused:
            self._note_failure(node, refused)
            raise
        if self._reduced_in_batch is not None:
            self._reduced_in_batch.add(node)

    def end(self, node: str, timeout_s: float) -> None:
        """Give a server all of its requests again, if it has a lower weight."""
        deadline = time.monotonic() + timeout_s
        for table in self._tables_of(node, timeout_s) if self._is_lowered(node, timeout_s) else ():
            _write(table, plan(table, End(node)), deadline)

    def keep(self, isolated_nodes: Collection[str], timeout_s: float, *, renew: bool = True) -> None:
        """End the lower weights of all but `isolated_nodes`, and repeat those that a balancer has missed or forgotten.

        With `renew`, probations get a later time limit once half of it has passed.
        """
        deadline = time.monotonic() + timeout_s
        with suppress(PlantError):  # repeated at the next call
            due = self._due(self._read((), timeout_s), isolated_nodes, renew=renew)
            if backends := dict.fromkeys(frozenset(table.weights) for table, changes in due if changes):
                with self.batch({node for nodes in backends for node in nodes}, timeout_s):
                    for nodes in backends:
                        tables = self._read(nodes, deadline - time.monotonic())  # the first reading may be a tick old
                        self._keep_backend(tables, isolated_nodes, deadline, renew=renew)

    def _keep_backend(
        self, tables: Sequence[WeightTable], isolated_nodes: Collection[str], deadline: float, *, renew: bool
    ) -> None:
        """Write what is due in one backend, which has a table at each balancer."""
        for table in filter(is_reweighted, tables):
            self._interrupted_probations.update(probations_in(shares_in(table)))
        for table, changes in self._due(tables, isolated_nodes, renew=renew):
            with suppress(PlantRefusedError):  # which concerns only this table
                _write(table, changes, deadline)

    def _is_lowered(self, node: str, timeout_s: float) -> bool:
        if self._reduced_in_batch is None:
            return node in self.marks(timeout_s)
        if self._marked_before_batch is None:
            self._marked_before_batch = self.marks(timeout_s)
        return node in self._marked_before_batch or node in self._reduced_in_batch

    def _note_failure(self, node: str, error: PlantError) -> None:
        if not isinstance(error, PlantRefusedError) or isinstance(error, DrainsBlockedError | HeldByOthersError):
            return
        now_s = time.monotonic()
        if now_s - self._refused_at.get(node, -math.inf) < REFUSAL_MEMORY_S:
            self._refused_until_s[node] = now_s + REFUSED_S
        self._refused_at[node] = now_s

    def _due(
        self, tables: Sequence[WeightTable], isolated_nodes: Collection[str], *, renew: bool
    ) -> list[tuple[WeightTable, Mapping[str, Weight]]]:
        """Each table with the changes that give it the latest shares of `isolated_nodes` that any balancer has."""
        everywhere = [
            node_share for table in tables for node_share in shares_in(table).items() if node_share[0] in isolated_nodes
        ]
        shares = dict(sorted(everywhere, key=lambda node_share: node_share[1][1].until_s or 0.0))
        for node, (share, mark) in probations_in(shares).items():
            if node in self._interrupted_probations:
                del shares[node]
            elif renew and (mark.until_s or 0.0) < time.time() + PROBATION_S / 2:
                shares[node] = share, _probation_mark()
        return [
            (table, plan(table, Keep({node: shares[node] for node in table.weights if node in shares})))
            for table in tables
        ]

    def _lower(self, lowering: Lower, timeout_s: float) -> None:
        """Write the weights at all balancers, or at none if the plan refuses one."""
        deadline = time.monotonic() + timeout_s
        request = f"to lower the weight of {lowering.node!r}"
        writes = []
        for table in self._tables_of(lowering.node, timeout_s):
            changes = plan(table, lowering)
            if isinstance(changes, Refusal):
                error = BalancerRefusedError if changes is Refusal.NO_WEIGHT else HeldByOthersError
                raise error(request, changes.value)
            writes.append((table, changes))
        if not writes:
            raise BalancerRefusedError(request, Refusal.NO_WEIGHT.value)
        for table, changes in writes:
            _write(table, changes, deadline)

    def _tables_of(self, node: str, timeout_s: float) -> Sequence[WeightTable]:
        return [table for table in self._read({node}, timeout_s) if node in table.weights]

    def _read(self, nodes: Collection[str], timeout_s: float) -> Sequence[WeightTable]:
        """The tables of `Actuator.weights`, in which weights that a program has set count as the usual ones."""
        tables = self._actuator.weights(nodes, timeout_s)
        now_s = time.monotonic()
        serves = {node: weight.serves for table in tables if shares_in(table) for node, weight in table.weights.items()}
        for table in tables:
            if not self._serves.keys().isdisjoint(table.weights):
                changed = [node for node in table.weights if serves.get(node, False) != self._serves.get(node, False)]
                self._scaled_s |= dict.fromkeys(changed, now_s)
        self._serves = self._serves | serves if nodes else serves
        self._scaled_s = {node: at_s for node, at_s in self._scaled_s.items() if now_s - at_s < SCALING_S}
        return [self._with_automatic_changes(table) if is_reweighted(table) else table for table in tables]

    def _with_automatic_changes(self, table: WeightTable) -> WeightTable:
        """The table in which the weights that a controller or DNS has set are due to be lowered or multiplied again.

        A controller sets any weight in a slot that it fills or empties, and repeats the usual weights of the others. An
        operator who wants to end a reduction does that too, so for a reduced server it counts only during scaling.
        """
        is_scaling = not self._scaled_s.keys().isdisjoint(table.weights)
        weights = dict(table.weights)
        for node, weight in table.weights.items():
            if weight.note is None or weight.note.weight == weight.value:
                continue
            is_repeated = weight.value == weight.note.original
            is_slot = node in self._scaled_s or not weight.serves
            if (weight.is_automatic and weight.value) or (
                is_repeated and is_scaling if weight.note.mark else is_repeated or is_slot
            ):
                note = replace(weight.note, original=weight.value, weight=weight.value)
                weights[node] = replace(weight, note=note, is_stored=False)
        return replace(table, weights=weights)


def _probation_mark() -> Mark:
    return Mark(PROBATION, 0, time.time() + PROBATION_S)


def _write(table: WeightTable, changes: Mapping[str, Weight], deadline: float) -> None:
    if changes:
        table.write(changes, deadline)
