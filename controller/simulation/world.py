"""Simulates a light plant: nodes whose health gives |g| and its trust directly, so that an hour is 120 cheap ticks.

It isolates nodes, restores them and applies parameters like a QECS cluster: keys and epochs follow the same rules, time
limits expire, and a restart forgets keys and epoch. A fleet's nodes are behind a load balancer, which operators use as
well. The light plant does not model how a fault causes |g|; the field and the full plant compute that. So its
observations have a reading of the field, which `LightAssessor` passes through.
"""

import math
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from controller.balancers.kind import HeldByOthersError
from controller.runtime.plant import PlantInfo
from controller.simulation.balancer import Balancer
from controller.simulation.faults import TICK_S, ActiveFaults, Fault, FaultKind, Schedule, share, stream
from controller.simulation.messages import Effect, Message
from metrics.assessment import Assessment
from metrics.errors import PlantRefusedError
from metrics.gravity.node_comparison import FieldReading
from metrics.kpi import KpiStatus, KpiVerdict
from metrics.observation import Capability, Floats, NodeId, Observation, Topology
from metrics.parameters import Parameters
from state import action as cmd
from state.action import ExemptionKind
from state.journal.records import DurableState
from state.journal.replay import SELF_ENDING
from state.machine.event import Phase

KEPT_TICKS = 16  # a process that is down for longer misses some
KEYS_KEPT = 10_000
NODES_MAX = 96
NOISE_ROWS = 1021
HEALTHY_GRAVITY, NOISE_GRAVITY = 0.15, 0.12  # healthy nodes stay far below the limits for isolation and readmission
CLUSTER_MIN = 3
CALM_COHERENCE, STRESSED_COHERENCE = 0.96, 0.86
_CALM = Parameters()


COHERENCE_MIN = 0.90
LASTING_TICKS = 15
DISAGREEMENT_MAX = 0.03


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class LightObservation(Observation):
    """A tick of the light world, which contains a reading instead of signals."""

    reading: FieldReading
    active: NDArray[np.bool_]
    disagreement: float
    admitted: NDArray[np.bool_] | None = None
    held: NDArray[np.bool_] | None = None


class SimulatedServers(FieldReading):
    """Given scores, which the governor has to treat like the findings of a fleet."""

    __slots__ = ()

    sees_isolated = False
    separates_clusters = True


def reading_of(
    tick: int, gravity: Floats, trusted: NDArray[np.bool_], clusters: int, *, is_fleet: bool = False
) -> FieldReading:
    """A reading with |g| along its second component, in a healthy environment."""
    components = np.zeros((len(gravity), 3))
    components[:, 1] = gravity
    return (SimulatedServers if is_fleet else FieldReading)(
        tick=tick,
        gravity=gravity,
        components=components,
        samples=np.full(len(gravity), 100, dtype=np.int32),
        trusted=trusted,
        cluster_gravity=np.full(clusters, 0.2),
        cluster_order=np.full(clusters, 0.97),
        mean_field=0.96 + 0j,
        unit=0.4,
        spread=1.0,
    )


class LightAssessor:
    """Replaces `metrics.cluster_assessor.Assessor`: the verdict on a tick is taken from the world."""

    def __init__(self) -> None:
        self._low_ticks = 0
        self._fine = {
            name: KpiVerdict(name, value, KpiStatus.HEALTHY, KpiStatus.HEALTHY)
            for name, value in (("gas", 0.97), ("action_cost", 0.02), ("delta_entropy", 0.0005))
        }

    def assess(self, _observation: Observation, nodes: Assessment) -> Assessment:
        """The verdict on one tick, complete as soon as its nodes are assessed."""
        return nodes

    def assess_nodes(self, observation: Observation) -> Assessment:
        """The verdict on one tick."""
        if not isinstance(observation, LightObservation):
            raise TypeError("the light world's observations only")
        coherence = observation.kpis["coherence"]
        low = coherence < COHERENCE_MIN
        self._low_ticks = min(2 * LASTING_TICKS, self._low_ticks + 1) if low else max(0, self._low_ticks - 1)
        verdict = KpiVerdict(
            "coherence",
            coherence,
            KpiStatus.WARNING if low else KpiStatus.HEALTHY,
            KpiStatus.WARNING if self._low_ticks >= LASTING_TICKS else KpiStatus.HEALTHY,
        )
        return Assessment(
            tick=observation.tick,
            plant_time_s=observation.plant_time_s,
            received_s=observation.received_s,
            kpis={"coherence": verdict, **self._fine},
            topology=observation.topology,
            findings=observation.reading,
            active=observation.active,
            disagreement=observation.disagreement,
            sensors_doubted=observation.disagreement > DISAGREEMENT_MAX,
            anomalies=(),
            scores={},
            plant_safe_mode=observation.safe_mode,
            admitted=observation.admitted,
            held=observation.held,
        )


class LightWorld:
    """A plant whose nodes have a given health.

    Args:
        schedule: seed and size.
        faults: those that are active.

    Attributes:
        nodes: the names of all nodes.
        kept: the latest ticks.
        parameters: the current ones.
        epoch: the highest that was seen since the last restart.
    """

    info = PlantInfo("light", "light 1", frozenset(Capability), seed=None, real_time=True, interval_s=TICK_S["light"])

    def __init__(self, schedule: Schedule, faults: ActiveFaults) -> None:
        self.restarts = 0
        self.on_effect: Callable[[Effect], None] = lambda _effect: None
        self._seed, self._tick_s, self._faults = schedule.seed, schedule.tick_s, faults
        self._noise = stream(schedule.seed, "noise").random((NOISE_ROWS, NODES_MAX))
        self.nodes = [f"n{i}" for i in range(schedule.nodes)]
        self._cluster = [i * schedule.clusters // schedule.nodes for i in range(schedule.nodes)]
        self._clusters = tuple(f"c{i}" for i in range(schedule.clusters))
        self._first_nodes = self._born = schedule.nodes
        self._topology = self._current_topology()
        self._affected_nodes: dict[tuple[float, FaultKind, Topology], NDArray[np.bool_]] = {}
        self._limits_s: dict[NodeId, float] = {}
        self.parameters = Parameters()
        self.kept: deque[Observation] = deque(maxlen=KEPT_TICKS)
        self._next_s = self._tick_s
        self._now_s = self._began_s = self._stepped_s = 0.0
        self._tick = 0
        self._down_until_s = 0.0
        self.epoch, self._answers = 0, OrderedDict[str, object]()
        self._balancer = Balancer(faults) if schedule.fleet else None

    @property
    def out(self) -> frozenset[NodeId]:
        """The isolated nodes."""
        return frozenset(self._limits_s)

    @property
    def cluster_of(self) -> Mapping[NodeId, int]:
        """The cluster of each node."""
        return dict(zip(self.nodes, self._cluster, strict=True))

    def advance_to(self, now_s: float) -> None:
        """Make the ticks that are due; a plant that is down or stalled makes none."""
        while self._next_s <= now_s:
            self._now_s = self._next_s
            self._next_s += self._tick_s
            self._faults.advance_to(self._now_s)
            if self._now_s >= self._down_until_s and not self._faults.active(FaultKind.STALL):
                self._make_tick()
        self._now_s = now_s

    def execute(self, message: Message) -> None:
        """Execute a request, once, if no higher epoch was seen."""
        epoch_before = self.epoch
        self._fence(message)
        if message.key in self._answers:
            if self._answers[message.key] != message.content:
                raise PlantRefusedError(message.action, f"key {message.key} was used before for something else")
            return
        hand = next(iter(self._faults.active(FaultKind.HAND)), None) if message.node else None
        if hand is not None and hand.args["when"] == "before":
            self._act_as_operator("isolate" if hand.args["what"] == "both" else hand.args["what"], message.node, hand)
        try:
            if self._balancer is not None and message.node in self._balancer.held:
                raise HeldByOthersError(message.action, f"an operator has drained {message.node}")
            changed = self._do(message)
        finally:
            if hand is not None and (hand.args["when"] == "after" or hand.args["what"] == "both"):
                self._act_as_operator(
                    "restore" if hand.args["what"] == "both" else hand.args["what"], message.node, hand
                )
        self._answers[message.key] = message.content
        if len(self._answers) > KEYS_KEPT:
            self._answers.popitem(last=False)
        self.on_effect(Effect(message, changed, self.restarts, epoch_before))

    def permanently_bad(self) -> frozenset[NodeId]:
        """Nodes that remain worse than their peers after all faults have ended."""
        return frozenset()  # nodes of a light plant have no balance to lose

    def apply_fault(self, fault: Fault) -> None:
        """Start a fault."""
        match fault.kind:
            case FaultKind.PLANT_CLOCK:
                ahead_s = fault.args["ahead_s"]
                self._stepped_s = self._now_s if ahead_s is None else self._stepped_s - float(ahead_s)
            case FaultKind.PLANT_RESTART:
                self._restart(fault)
            case FaultKind.JOIN:
                self._join(int(fault.args["count"]), float(fault.args["cluster"]))
            case FaultKind.LEAVE:
                self._leave(float(fault.args["node"]))
            case FaultKind.OUTSIDER:
                node = self.nodes[int(float(fault.args["node"]) * len(self.nodes))]
                if self._balancer is not None:
                    # There are few of ours, and to these it matters most.
                    self._act_as_operator(str(fault.args["what"]), next(iter(self._limits_s), node), fault)
                elif fault.args["what"] == "restore":
                    self._limits_s.pop(node, None)
                else:
                    self._limits_s.setdefault(node, self._now_s + float(fault.args["ttl_s"]))
            case FaultKind.HEALTH_CHECK if self._balancer is not None and fault.args["when"] == "now":
                self._balancer.fail_check(self.affected_node(fault), fault)
            case _:
                pass  # lasting faults are queried at every tick

    def _act_as_operator(self, action: str, node: NodeId, fault: Fault) -> None:
        """An operator drains a node at the balancer, even if the controller has isolated it, or enables it."""
        assert self._balancer is not None  # noqa: S101 - callers check it
        self._limits_s.pop(node, None)
        self._balancer.held.pop(node, None)
        if action == "isolate":
            self._balancer.held[node] = self._now_s + float(fault.args["ttl_s"])

    def _fence(self, message: Message) -> None:
        if message.epoch < self.epoch:
            raise PlantRefusedError(message.action, f"epoch {message.epoch} is stale, {self.epoch} has been seen")
        self.epoch = message.epoch

    def _do(self, message: Message) -> bool:
        if message.parameters is not None:
            changed = self.parameters != message.parameters
            self.parameters = message.parameters
            return changed
        if message.node not in self._topology.index:
            raise PlantRefusedError(message.action, f"there is no node {message.node}")
        changed = (message.node in self._limits_s) is (message.action == "restore")
        if message.action == "isolate":
            # No balancer enforces a time limit.
            self._limits_s[message.node] = self._now_s + message.ttl_s if self._balancer is None else math.inf
            return changed
        self._limits_s.pop(message.node, None)
        if self._balancer is not None:
            self._balancer.enable(message.node)
        return changed

    def _restart(self, fault: Fault) -> None:
        """Restart with tick 0; isolations are forgotten, or were stored on disk."""
        self.restarts += 1
        self._began_s = self._stepped_s = self._now_s + fault.for_s
        self._down_until_s = self._began_s
        self._tick = 0
        self.kept.clear()
        self.epoch, self._answers = 0, OrderedDict()
        if fault.args["forgets"]:
            self._limits_s.clear()
            if self._balancer is not None:
                self._balancer.held.clear()

    def _join(self, count: int, cluster: float) -> None:
        for _ in range(min(count, NODES_MAX - len(self.nodes))):
            self.nodes.append(f"n{self._born}")
            self._cluster.append(int(cluster * len(self._clusters)))
            self._born += 1
        self._topology = self._current_topology()

    def _leave(self, node: float) -> None:
        index = int(node * len(self.nodes))
        if self._cluster.count(self._cluster[index]) > CLUSTER_MIN:
            self._limits_s.pop(self.nodes.pop(index), None)
            self._cluster.pop(index)
            self._topology = self._current_topology()

    def _current_topology(self) -> Topology:
        return Topology(tuple(self.nodes), self._clusters, np.array(self._cluster, dtype=np.int32))

    def _make_tick(self) -> None:
        if self._limits_s:
            self._limits_s = {node: limit_s for node, limit_s in self._limits_s.items() if limit_s > self._now_s}
        self._tick += 1
        gravity, trusted = self._evidence()
        active = np.ones(len(self.nodes), dtype=np.bool_)
        for node in self._limits_s:
            active[self._topology.index[node]] = False
        admitted = is_held = None
        if self._balancer is not None:
            self._balancer.advance_to(self._now_s)
            active, admitted, is_held = self._balancer.masks(self.nodes, self._limits_s)
            trusted &= active
            gravity[~active] = 0.0  # a node without requests has no bad ones
        active_faults = self._faults.active
        self.kept.append(
            LightObservation(
                tick=self._tick,
                plant_time_s=self._now_s - self._stepped_s,
                received_s=self._now_s,
                kpis={"coherence": self._coherence(), "gas": 0.97, "action_cost": 0.02, "delta_entropy": 0.0005},
                topology=self._topology,
                parameters=self.parameters,
                safe_mode=False,
                reading=reading_of(
                    self._tick, gravity, trusted, len(self._clusters), is_fleet=self._balancer is not None
                ),
                active=active,
                disagreement=0.1 if active_faults(FaultKind.SENSORS) else 0.0,
                admitted=admitted,
                held=is_held,
            )
        )

    def _evidence(self) -> tuple[Floats, NDArray[np.bool_]]:
        """|g| and its trust for each node in this tick."""
        count, index, now_s = len(self.nodes), self._topology.index, self._now_s
        noise = self._noise[int(now_s / self._tick_s) % NOISE_ROWS, :count]
        gravity = HEALTHY_GRAVITY + NOISE_GRAVITY * noise
        trusted = np.ones(count, dtype=np.bool_)
        active_faults = self._faults.active
        for fault in (*active_faults(FaultKind.SICK), *active_faults(FaultKind.FLAP)):
            period_s = float(fault.args.get("period_s", np.inf))
            node = self.affected_node(fault)
            if node in index and (now_s - fault.at_s) % period_s < period_s / 2:
                gravity[index[node]] = float(fault.args["gravity"]) + 0.1 * noise[index[node]]
        for fault in active_faults(FaultKind.MASS):
            gravity[self._affected(fault)] = float(fault.args["gravity"])
        for fault in active_faults(FaultKind.NOISE):
            if self._tick % int(fault.args["every"]) == 0:
                gravity[self._affected(fault)] = float(fault.args["gravity"])
        for fault in active_faults(FaultKind.BLIND):
            hit = self._affected(fault)
            if fault.args["how"] == "untrusted":
                trusted[hit] = False
                gravity[hit] = 9.0
            else:
                gravity[hit] = np.nan if fault.args["how"] == "nan" else np.inf
        return gravity, trusted

    def affected_node(self, fault: Fault) -> NodeId:
        """The node that a fault of one node affects: always the same, even if nodes join or leave."""
        return f"n{int(float(fault.args['node']) * self._first_nodes)}"

    def _affected(self, fault: Fault) -> NDArray[np.bool_]:
        """bool[N]: the nodes that a fault affects, by an independent random number for each."""
        key = (fault.at_s, fault.kind, self._topology)
        if key not in self._affected_nodes:
            hit_share = float(fault.args["share"])
            affected = [share(self._seed, fault.at_s, fault.kind, node) < hit_share for node in self.nodes]
            self._affected_nodes[key] = np.array(affected)
        return self._affected_nodes[key]

    def _coherence(self) -> float:
        """Low under stress, until the couplings are strong enough for it."""
        stresses = self._faults.active(FaultKind.STRESS)
        if not stresses:
            return CALM_COHERENCE
        required_factor = max(float(fault.args["factor"]) for fault in stresses)
        strong = self.parameters.lambda2 >= required_factor * _CALM.lambda2
        return CALM_COHERENCE if strong else STRESSED_COHERENCE


def command_of(fault: Fault, nodes: Sequence[str]) -> tuple[cmd.Command, str | None]:
    """The command that a fault describes, and its idempotency key."""
    args = fault.args
    node = nodes[int(float(args["node"]) * len(nodes))]
    for_s = args["for_s"]
    lasting_s = 600.0 if for_s is None else float(for_s)
    key = None if args["key"] is None else f"key-{fault.at_s if args['key'] == 'new' else args['key']}"
    commands: dict[str, cmd.Command] = {
        "pause": cmd.Pause(lasting_s),
        "resume": cmd.Resume(),
        "clear": cmd.ClearSafeMode(),
        "isolate": cmd.Isolate(node, for_s),
        "restore": cmd.Restore(node),
        "exempt": cmd.Exempt(node, ExemptionKind(args["kind"]), lasting_s, float(args["in_s"])),
        "end_exemption": cmd.EndExemption(node),
        "proposal": cmd.DecideProposal("p-1", approve=True),
    }
    return commands[args["name"]], key


def routine_commands(state: DurableState) -> Iterator[cmd.Command]:
    """The commands with which an operator ends states that would otherwise last."""
    if state.phase is Phase.PAUSED:
        yield cmd.Resume()
    elif state.phase is Phase.SAFE_MODE and state.safe_mode_cause not in SELF_ENDING:
        yield cmd.ClearSafeMode()
    for node, record in sorted(state.nodes.items()):
        if record.flapping and state.is_isolated(node):
            yield cmd.Restore(node)
