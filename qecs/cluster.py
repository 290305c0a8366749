"""Simulates the whole reference cluster; each call of `step` advances it by one second.

In each tick faults begin and end, phases move, demand is served, payments are made and recorded in the ledger, and the
KPIs are computed. Balances change only once the ledger has accepted the payments, so the two always agree.

From an existing ledger the cluster resumes balances, tick and emission; phases, queues and averages start fresh.

Equal seeds give equal histories, because each random draw is named by (seed, stream, tick), see `qecs.noise`. Not
thread-safe: callers that share a cluster between threads need a lock.

Source: docs/reference/model.md sections 1 and 2.
"""

import math
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from qecs.chain import Ledger
from qecs.dynamics import PhaseField, limited_gains
from qecs.environment import OFFERED_LOAD
from qecs.errors import InvalidRequestError
from qecs.faults import FaultKind, FaultPlan
from qecs.flows import TickFlows
from qecs.kpis import GAS_SAFE_MIN, RSI_SAFE_MIN, KpiTracker, Totals, shannon_entropy
from qecs.membership import Membership
from qecs.noise import Noise
from qecs.parameters import BURNED, Parameters
from qecs.participation import Participation
from qecs.payments import AMOUNT, PAID_OUT, Emission, Transactions, floor_shares, wanted_emission

if TYPE_CHECKING:
    from qecs.dynamics import Gains, OrderParameters, Reading
    from qecs.faults import Effects, Fault
    from qecs.payments import Trades


GENESIS_BALANCE = 500_000
"""Tokens that each node starts with."""
TICK_S = 1.0
"""Length of a tick in seconds."""

_DEFAULTS = Parameters()


@dataclass(frozen=True, slots=True, eq=False)
class Snapshot:
    """What the cluster publishes after a tick; immutable."""

    tick: int  # which tick
    time_s: float  # the plant's time, seconds
    kpis: dict[str, float]  # figures by the names of `qecs.kpis.WINDOW_TICKS`; NaN until a window has filled
    # read-only arrays of shape (N,): the reported phase in rad, participation, arrivals, commits, retries, shed,
    # invalid, queue in transactions, balance in tokens, and active as bool
    signals: dict[str, NDArray[Any]]
    safe_mode: bool  # whether the plant reports its own safe mode (GAS below 0.90 or RSI below 0.65)


class Cluster:
    """A reference QECS cluster.

    Args:
        nodes: number of nodes, N.
        clusters: number of clusters, M; None takes the model's default for N.
        seed: seed of all randomness, 0 to 2^64 − 1.
        parameters: the tunable settings at the start.
        ledger: records the transactions; balances and tick are resumed from it. None makes one in memory.
        bodies_max: ticks whose transactions a ledger made here holds; None for the ledger's default.

    Attributes:
        node_ids: ids of the nodes, "node-0000" and so on.
        cluster_ids: ids of the clusters, "cluster-00" and so on.
        cluster_of: int32, shape (N,), read-only: cluster of each node.
        node: the index of the node with an id.
        seed: as given.
        tick: number of ticks so far.
        snapshot: what the latest tick published, None before the first.
        parameters: the current settings.
        ledger: the record.
        balances: int64, shape (N,), tokens. Single transactions change it in place between ticks.

    Raises:
        InvalidRequestError: no node, more clusters than nodes, a seed out of range, or a ledger of other nodes.
    """

    def __init__(
        self,
        nodes: int,
        *,
        clusters: int | None = None,
        seed: int = 0,
        parameters: Parameters = _DEFAULTS,
        ledger: Ledger | None = None,
        bodies_max: int | None = None,
    ) -> None:
        self._membership = membership = Membership(nodes, clusters)
        self._noise = noise = Noise(seed)
        self.node_ids, self.cluster_ids = membership.node_ids, membership.cluster_ids
        self.cluster_of = membership.cluster_of
        self.node = membership.node
        self.seed = seed
        self.parameters = parameters
        self.ledger = ledger or Ledger.genesis(
            np.full(nodes, GENESIS_BALANCE, dtype=np.int64), membership.bounds, bodies_max=bodies_max
        )
        if not np.array_equal(self.ledger.cluster_bounds, membership.bounds):
            raise InvalidRequestError(
                f"the ledger belongs to another cluster: it has {self.ledger.nodes} nodes in "
                f"{self.ledger.cluster_bounds.size - 1} clusters, expected {nodes} in {membership.clusters}"
            )
        self.balances: NDArray[np.int64] = self.ledger.balances()
        self.tick = self.ledger.last_tick
        self.snapshot: Snapshot | None = None
        self._field = PhaseField(membership, noise)
        self._transactions = Transactions(nodes, noise)
        self._emission = Emission(self.ledger.supply_genesis)
        self._kpis = KpiTracker()
        if (latest := self.ledger.latest_tick) is not None and latest.inputs is not None:
            self._emission.record(latest.inputs, latest.emission)
        self._plan = FaultPlan(membership, noise)
        self._before_misconfiguration: dict[str, Parameters] = {}  # by the id of the fault
        self._standing: Participation | None = None
        self._fields: OrderParameters | None = None

    @property
    def faults(self) -> tuple[Fault, ...]:
        """The active faults, in the order of their injection."""
        return self._plan.active

    def isolated(self) -> frozenset[str]:
        """Ids of the nodes that are isolated."""
        return frozenset(self.node_ids[node] for node in (~self._membership.active).nonzero()[0])

    def is_isolated(self, node: int) -> bool:
        """Whether the node of that index is isolated."""
        return not self._membership.active[node]

    def isolate(self, node: str) -> bool:
        """Isolates a node: its balance is frozen and its queue goes to its peers; it still reports.

        Returns:
            whether that changed anything.

        Raises:
            UnknownTargetError: there is no such node.
        """
        index = self._membership.node(node)
        if not self._membership.set_active(index, active=False):
            return False
        self._transactions.hand_over(index, self._membership.peers(index))
        self._standing = None
        return True

    def restore(self, node: str) -> bool:
        """Makes an isolated node active again.

        Returns:
            whether that changed anything.

        Raises:
            UnknownTargetError: there is no such node.
        """
        if not self._membership.set_active(self._membership.node(node), active=True):
            return False
        self._standing = None
        return True

    def apply(self, parameters: Parameters) -> None:
        """Puts other settings into force, from the next tick on."""
        self.parameters = parameters

    def inject(self, fault: Fault) -> None:
        """Starts a fault with the next tick; damage to the ledger is immediate and permanent.

        Raises:
            InvalidRequestError: a fault of that id is active, or it cannot be placed on this cluster.
            UnknownTargetError: it names a node or cluster that does not exist.
        """
        targets = self._plan.inject(fault, first_tick=self.tick + 1)
        try:
            self._damage_ledger(fault, targets)
        except InvalidRequestError:
            self._plan.clear(fault.id)
            raise
        if fault.parameters:
            self._before_misconfiguration[fault.id] = self.parameters
            self.apply(replace(self.parameters, **fault.parameters))

    def clear(self, fault_id: str) -> bool:
        """Ends a fault from the next tick on; returns whether it was active. A damaged ledger stays damaged."""
        if (before := self._before_misconfiguration.pop(fault_id, None)) is not None:
            misconfigured = next(fault.parameters for fault in self.faults if fault.id == fault_id)
            unchanged = [name for name, value in misconfigured.items() if getattr(self.parameters, name) == value]
            self.apply(replace(self.parameters, **{name: getattr(before, name) for name in unchanged}))
        return self._plan.clear(fault_id)

    def step(self) -> Snapshot:
        """Advances by one tick and returns what it publishes.

        Raises:
            LedgerWriteError: the tick could not be recorded. No money has moved and `tick` is as before: it can be
                tried again.
        """
        tick = self.tick + 1
        effects, changed = self._plan.effects(tick)
        participation, fields = self._standing, self._fields
        if participation is None or fields is None or changed:
            participation = Participation(self._membership, effects)
            fields = self._field.measure(participation.weight)
        load = OFFERED_LOAD * effects.environment.demand * len(self.node_ids) / max(participation.active_nodes, 1)
        gains = limited_gains(self.parameters, effects.environment, load_per_node=load)
        self._field.advance(tick, fields, gains, effects)
        fields = self._field.measure(participation.weight)
        self._standing, self._fields = participation, fields
        reading = self._field.read(tick, fields, participation.weight, effects)
        trades = self._transactions.step(tick, self.balances, self._field.cosine, participation, effects)
        flows = self._settle(tick, trades, reading, participation, effects)
        self.tick = tick
        kpis = self._kpis.update(
            self._totals(reading, gains, trades, flows, participation), self.ledger, self.parameters
        )
        self.snapshot = self._publish(kpis, reading, trades, flows, participation)
        return self.snapshot

    def _settle(
        self, tick: int, trades: Trades, reading: Reading, standing: Participation, effects: Effects
    ) -> TickFlows:
        """Moves the money of a tick: first in the ledger, then in the balances."""
        paid_out = self._transactions.pay_out(tick, PAID_OUT * int(np.add.reduce(trades.commits)), standing)
        washed = self._transactions.wash(self.balances, trades.commits, standing, effects)
        committed = trades.commits + washed
        paid_out += PAID_OUT * washed
        inputs = self._emission.inputs(reading.fields.coherence, self.parameters.alpha)
        weights = np.maximum(self._field.cosine, 0.0)
        weights *= standing.eligible
        flows = TickFlows(
            tick=tick,
            committed=committed,
            paid=AMOUNT * committed,
            received=paid_out,
            emitted=floor_shares(wanted_emission(inputs), weights),
            burned=BURNED * committed,
            inputs=inputs,
        )
        header = self.ledger.append(flows)
        self._emission.record(inputs, header.emission)
        self.balances -= flows.paid
        self.balances += flows.received
        self.balances += flows.emitted
        return flows

    def _totals(
        self, reading: Reading, gains: Gains, trades: Trades, flows: TickFlows, standing: Participation
    ) -> Totals:
        fields, active = reading.fields, standing.active_nodes
        radius = np.abs(fields.of_cluster)
        in_order = standing.share_of_cluster * radius
        activity = (self._transactions.activity + self._transactions.wash_activity) * standing.active
        growth = math.log(max(self.ledger.supply, 1) / max(self.ledger.supply_genesis, 1))
        return Totals(
            coherence=fields.coherence,
            gas=float(np.add.reduce(in_order)),
            contraction=gains.k1 * float(np.add.reduce(in_order * radius)) + gains.k2 * fields.coherence**2,
            effort=gains.effort * active,
            commits=int(np.add.reduce(flows.committed)),
            retries=int(np.add.reduce(trades.retries)),
            shed=int(np.add.reduce(trades.shed)),
            invalid=int(np.add.reduce(trades.invalid)),
            entropy=shannon_entropy(activity, active) + growth,
        )

    def _publish(
        self, kpis: dict[str, float], reading: Reading, trades: Trades, flows: TickFlows, standing: Participation
    ) -> Snapshot:
        signals: dict[str, NDArray[Any]] = {
            "phase": reading.reported,
            "participation": standing.participation,
            "arrivals": trades.arrivals,
            "commits": flows.committed,
            "retries": trades.retries,
            "shed": trades.shed,
            "invalid": trades.invalid,
            "queue": trades.queue,
            "balance": self.balances.copy(),
            "active": self._membership.active.copy(),
        }
        for signal in signals.values():
            signal.setflags(write=False)
        return Snapshot(
            tick=self.tick,
            time_s=self.tick * TICK_S,
            kpis=kpis,
            signals=signals,
            safe_mode=kpis["gas"] < GAS_SAFE_MIN or kpis["rsi"] < RSI_SAFE_MIN,
        )

    def _damage_ledger(self, fault: Fault, targets: NDArray[np.int64]) -> None:
        amount = int(fault.strength)
        match fault.kind:
            case FaultKind.TAMPERING:
                self.ledger.tamper()
            case FaultKind.FORK:
                self.ledger.fork(targets.tolist(), amount)
            case FaultKind.INFLATION:
                share, rest = divmod(amount, targets.size)
                self.balances[targets] += share
                self.balances[targets[:rest]] += 1
                self.ledger.inflate(amount)
            case _:
                pass
