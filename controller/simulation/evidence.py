"""Records the evidence that the controller had, independently of the controller, for the oracle.

The record holds what the plant showed, not what the controller concluded. Evidence is a finite, trusted |g| of a new
tick. Every start of the process begins with an empty record.
"""

import math
from collections import deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from controller.simulation.faults import SimClock
from metrics.findings import Findings
from metrics.observation import Topology
from state.machine import event_fields as ev
from state.machine.event import Event, EventKind
from state.machine.event_fields import is_a
from state.nodes.isolation import IsolationPolicy

KEPT_TICKS = 64
BLIND_TICKS_MAX = 10  # bad ticks count as consecutive with at most this many ticks without evidence between them


@dataclass(frozen=True, slots=True, eq=False)
class TickView:
    """What one tick showed of the nodes: produced by the light world, or read by the real gravity field.

    `held` marks nodes drained by operators; None if the plant has no operators. `disagreement` is between the phase
    sensors and the service.
    """

    tick: int
    received_s: float
    topology: Topology
    reading: Findings
    active: NDArray[np.bool_]
    held: NDArray[np.bool_] | None = None
    coherence: float = math.nan
    disagreement: float = math.nan


class EvidenceRecord:
    """The evidence that one run of the process has received.

    Attributes:
        received_s: true time at which the latest tick was received.
        latest: the latest tick.
        lag_s: how much older it was than the newest tick received, in plant time.
    """

    def __init__(self) -> None:
        self.received_s = -math.inf
        self.lag_s = math.inf
        self._spared: Mapping[str, tuple[float, float]] = {}
        self.latest: TickView | None = None
        self._kept: deque[TickView] = deque(maxlen=KEPT_TICKS)
        # Nodes in a storm in each tick, and whether that is certain; if not, they may have been.
        self._storms: deque[tuple[frozenset[str], bool]] = deque(maxlen=KEPT_TICKS)

    def take(
        self, view: TickView, lag_s: float, maintenance: Mapping[str, tuple[float, float]], policy: IsolationPolicy
    ) -> None:
        """Record one tick, and the maintenance windows (start, end) known at that time."""
        self.received_s, self.lag_s, self._spared = view.received_s, lag_s, dict(maintenance)
        self.latest = view
        self._kept.append(view)
        # The time of the decision within the tick is unknown here, so it is uncertain which nodes were excluded.
        storms = _in_storms(view, (), policy)
        self._storms.append((storms | _in_storms(view, maintenance, policy), False) if maintenance else (storms, True))

    def bad_ticks(self, node: str, critical: float) -> int:
        """How many consecutive ticks of evidence, up to the latest, showed `node` as bad.

        A tick in which the node's cluster had a storm is ignored. A tick that may have been a storm counts if the node
        looked bad, and is ignored if it looked good.
        """
        bad = blind = 0
        for view, (storms, certain) in zip(reversed(self._kept), reversed(self._storms), strict=True):
            value = _evidence(view, node)
            if node in storms and (certain or (value is not None and value <= critical)):
                if bad == 0:
                    break
                continue
            if value is None:
                blind += 1
                if bad == 0 or blind > BLIND_TICKS_MAX:
                    break
            elif value > critical:
                bad, blind = bad + 1, 0
            else:
                break
        return bad

    def storm(self, policy: IsolationPolicy, at_s: float, node: str | None = None) -> bool:
        """Whether too many nodes looked bad in the latest tick for it to be evidence about `node`, or about any node.

        Nodes under maintenance at the true time `at_s` do not count, if that was known when the tick arrived:
        maintenance that starts between two ticks changes how the next one is judged.
        """
        if not self._kept:
            return False
        in_maintenance = [name for name, (from_s, until_s) in self._spared.items() if from_s <= at_s < until_s]
        storms = _in_storms(self._kept[-1], in_maintenance, policy)
        return node in storms if node is not None else storms >= set(_assessed(self._kept[-1], in_maintenance)) != set()

    @property
    def any_node_serves(self) -> bool:
        """Whether any node was in service in the latest tick."""
        return self.latest is not None and bool(self.latest.active.any())

    def shows_held(self, node: str) -> bool:
        """Whether operators had drained `node` in the latest tick."""
        return self.latest is not None and self.latest.held is not None and self._marks(node, self.latest.held)

    def shows_active(self, node: str) -> bool:
        """Whether `node` was active in the latest tick."""
        return self.latest is not None and self._marks(node, self.latest.active)

    def _marks(self, node: str, mask: NDArray[np.bool_]) -> bool:
        index = None if self.latest is None else self.latest.topology.index.get(node)
        return index is not None and bool(mask[index])


def _evidence(view: TickView, node: str) -> float | None:
    index = view.topology.index.get(node)
    if index is None:
        return None
    value = view.reading.shown_score(index)
    return value if bool(view.reading.trusted[index]) and math.isfinite(value) else None


def _assessed(view: TickView, excluded: Collection[str]) -> list[str]:
    """The nodes for which the tick gave evidence."""
    has_evidence = view.active & view.reading.trusted
    return [
        node
        for node, assessed in zip(view.topology.nodes, has_evidence, strict=True)
        if assessed and node not in excluded
    ]


def _in_storms(view: TickView, excluded: Collection[str], policy: IsolationPolicy) -> frozenset[str]:
    """All nodes in a storm: those of the clusters that have one, if clusters are judged separately, or all nodes."""
    topology, gravity = view.topology, view.reading.shown_score
    cluster = {node: int(topology.cluster_of[index]) for node, index in topology.index.items()}
    assessed = _assessed(view, excluded)
    bad = {node for node in assessed if policy.gravity_critical < gravity(topology.index[node]) < math.inf}
    if len(bad) < 2:  # noqa: PLR2004 - a single node is no storm
        return frozenset()
    stormy = set()
    for number in set(cluster.values()) if view.reading.separates_clusters else ():
        members = [node for node in assessed if cluster[node] == number]
        bad_count = len(bad.intersection(members))
        if bad_count >= 2 and bad_count >= policy.storm_fraction * len(members) - 1e-9:  # noqa: PLR2004 - as above
            stormy.add(number)
    remaining = [node for node in assessed if cluster[node] not in stormy]
    if (
        len(remaining) >= policy.evidence_nodes_min
        and len(bad.intersection(remaining)) >= policy.storm_fraction * len(remaining) - 1e-9
    ):
        return frozenset(topology.nodes)
    return frozenset(node for node, number in cluster.items() if number in stormy)


INTENTS = {
    EventKind.ISOLATION_INTENDED: "isolate",
    EventKind.RENEWAL_INTENDED: "renew",
    EventKind.RESTORATION_INTENDED: "restore",
    EventKind.TRIAL_STARTED: "apply",
    EventKind.TRIAL_STEERED: "apply",
    EventKind.ROLLBACK_INTENDED: "rollback",
    EventKind.ROLLBACK_REPEATED: "rollback",
}


class ViolatedError(Exception):
    """An invariant does not hold; `invariant` is its name, `detail` has the values."""

    def __init__(self, invariant: str, detail: str) -> None:
        super().__init__(f"{invariant}: {detail}")
        self.invariant = invariant
        self.detail = detail


@dataclass(frozen=True, slots=True)
class Intended:
    """A durable intent."""

    action: str  # "isolate", "renew", "restore", "apply" or "rollback"
    # nodes, members: number of nodes in total, and in its cluster, at that time
    nodes: int
    members: int
    policy: IsolationPolicy  # the isolation policy at that time


@dataclass(slots=True)
class ObservedFacts:
    """The facts so far.

    All facts come from the simulated disk, network and plant, none from the controller.
    """

    clock: SimClock  # true time
    policy: IsolationPolicy  # the current one
    evidence: EvidenceRecord = field(default_factory=EvidenceRecord)  # what the present process has received
    topology: Topology | None = None  # the latest nodes
    epoch: int = 0  # of the latest event
    tick_s: float | None = None  # true time at which the latest processed tick was made; None before the first
    intents: dict[str, Intended] = field(default_factory=dict)  # by idempotency key, since the start
    paused: bool = False  # whether a pause was acknowledged
    commands: list[str] = field(default_factory=list)  # names of the operator's commands so far
    # nodes under maintenance with the true times of its begin and end
    spared: dict[str, tuple[float, float]] = field(default_factory=dict)
    failed: set[str] = field(default_factory=set)  # keys of the actions that failed at the plant or in the network

    @property
    def now_s(self) -> float:
        """True time."""
        return self.clock.now_s

    @property
    def nodes(self) -> int:
        """Number of nodes."""
        return 0 if self.topology is None else len(self.topology.nodes)

    def members(self, node: str) -> int:
        """Number of nodes in the cluster of a node."""
        topology = self.topology
        if topology is None or node not in topology.index:
            return 0
        return int(topology.sizes[topology.cluster_of[topology.index[node]]])

    def note(self, event: Event) -> None:
        """Record a durable event."""
        if event.kind in (EventKind.PAUSED, EventKind.RESUMED):
            self.paused = event.kind is EventKind.PAUSED
        elif event.kind in (EventKind.NODE_EXEMPTED, EventKind.EXEMPTION_ENDED):
            self.spared.pop(event.node, None)
        if is_a(event, ev.NodeExempted) and event.data["kind"] == "maintenance":
            self.spared[event.node] = (event.data["from_clock_s"] or 0.0, event.data["until_clock_s"] or 0.0)
        action = INTENTS.get(event.kind)
        if action is not None:
            key = event.key
            if key in self.intents:
                raise ViolatedError("one_intent_per_key", f"{key} is intended twice")
            self.intents[key] = Intended(action, self.nodes, self.members(event.node), self.policy)
