"""Simulates the full plant: the QECS cluster itself, tick by tick, with its own faults, behind the simulated network.

It runs in this process and in true time. The cluster model determines how a faulty node behaves; keys, epochs and time
limits are enforced by the same code as in its server.
"""

from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import replace

import numpy as np

from controller.cluster.plants.embedded import EmbeddedPlant
from controller.runtime.clock import VirtualClock
from controller.simulation.faults import TICK_S, ActiveFaults, Fault, FaultKind, Schedule, share
from controller.simulation.messages import Effect, Message
from metrics.observation import NodeId, NodeSignals, Observation
from metrics.parameters import Parameters

KEPT_TICKS = 64
DRIFT = 0.06  # rad/s by which a stress of 1 spreads the natural frequencies
NODE_FAULTS = ("detuned", "slow", "silent", "byzantine")
OUTSIDER_TTL_S_MIN = 10.0
BODIES_MAX = 600  # ticks whose transactions the ledger holds; they are not read here


RUINED = 0.3  # share of the mean balance below which a node cannot pay for its transactions


class FullWorld:
    """A whole QECS cluster.

    Args:
        schedule: seed and size.
        faults: the active faults.
    """

    def __init__(self, schedule: Schedule, faults: ActiveFaults) -> None:
        self.restarts = 0
        self.on_effect: Callable[[Effect], None] = lambda _effect: None
        self._seed, self._faults, self._tick_s = schedule.seed, faults, TICK_S["full"]
        self._nodes = schedule.nodes
        self._plant = self._new_plant()
        self.kept: deque[Observation] = deque(maxlen=KEPT_TICKS)
        self._next_s = self._tick_s
        self._stepped_s = 0.0
        self._acting: dict[str, tuple[float, Mapping[str, object]]] = {}  # faults of nodes, with their end
        self._done: set[str] = set()
        self._injected = 0
        first = self._plant.observe(0.0)[0]
        if first.topology is None:
            raise TypeError("the full plant shows its nodes")
        self.nodes = first.topology.nodes
        self.cluster_of = dict(zip(self.nodes, first.topology.cluster_of.tolist(), strict=True))
        self._lived_s = first.plant_time_s
        self.info = replace(self._plant.info, name="full", real_time=True, interval_s=self._tick_s)

    @property
    def out(self) -> frozenset[NodeId]:
        """The isolated nodes."""
        return self._plant.isolated()

    @property
    def parameters(self) -> Parameters:
        """The current parameters."""
        return self._plant.parameters()

    @property
    def epoch(self) -> int:
        """The highest epoch seen."""
        return self._plant.epoch_seen(0.0)

    def advance_to(self, now_s: float) -> None:
        """Make the ticks that are due."""
        while self._next_s <= now_s:
            at_s = self._next_s
            self._next_s += self._tick_s
            self._faults.advance_to(at_s)
            for name in [name for name, (until_s, _) in self._acting.items() if until_s <= at_s]:
                del self._acting[name]
                self._plant.clear(name, key=f"clear/{name}", epoch=self.epoch)
            if not (self._faults.active(FaultKind.STALL) or self._faults.active(FaultKind.PLANT_RESTART)):
                observation = self._plant.observe(0.0)[0]
                self.kept.append(self._degraded(replace(observation, received_s=at_s)))

    def execute(self, message: Message) -> None:
        """Execute a request."""
        plant, key, epoch, epoch_before = self._plant, message.key, message.epoch, self.epoch
        out_before = self.out
        if message.parameters is not None:
            plant.apply(message.parameters, key=key, epoch=epoch)
        elif message.action == "isolate":
            plant.isolate(message.node, key=key, epoch=epoch, ttl_s=message.ttl_s)
        else:
            plant.restore(message.node, key=key, epoch=epoch)
        if key not in self._done:
            self._done.add(key)
            self.on_effect(Effect(message, self.out != out_before, self.restarts, epoch_before))

    def permanently_bad(self) -> frozenset[NodeId]:
        """Nodes that remain worse than their peers after all faults have ended."""
        balances = self._plant.host.cluster.balances
        poor = np.flatnonzero(balances < RUINED * balances.mean())
        return frozenset(self.nodes[int(index)] for index in poor)

    def apply_fault(self, fault: Fault) -> None:
        """Start a fault, and record its end."""
        match fault.kind:
            case FaultKind.PLANT_CLOCK:
                ahead_s = fault.args["ahead_s"]
                self._stepped_s = self._lived_s if ahead_s is None else self._stepped_s - float(ahead_s)
            case FaultKind.PLANT_RESTART:
                self._restart(forgets=bool(fault.args["forgets"]))
            case FaultKind.OUTSIDER:
                self._tamper(fault)
            case FaultKind.SICK:
                kind = NODE_FAULTS[int(share(self._seed, "sickness", fault.at_s) * len(NODE_FAULTS))]
                self._begin(fault, {"kind": kind, "nodes": [self._node(fault)]})
            case FaultKind.FLAP:
                self._begin(fault, {"kind": "flapping", "nodes": [self._node(fault)]})
            case FaultKind.MASS:
                hit_share = float(fault.args["share"])
                hit = [node for node in self.nodes if share(self._seed, fault.at_s, node) < hit_share]
                if hit:
                    self._begin(fault, {"kind": "detuned", "nodes": hit})
            case FaultKind.SENSORS:
                self._begin(fault, {"kind": "sensor-noise", "nodes": list(self.nodes)})
            case FaultKind.STRESS:
                self._begin(fault, {"kind": "drift", "channels": {"omega": DRIFT * float(fault.args["factor"])}})
            case _:
                pass  # lasting faults are queried at every tick

    def _begin(self, fault: Fault, description: Mapping[str, object]) -> None:
        self._injected += 1
        name = f"sim-{self._injected}"
        self._acting[name] = (fault.until_s, description)
        self._inject(name, description)

    def _inject(self, name: str, description: Mapping[str, object]) -> None:
        self._plant.inject({"id": name, **description}, key=f"inject/{name}", epoch=self.epoch)

    def _new_plant(self) -> EmbeddedPlant:
        return EmbeddedPlant(self._nodes, seed=self._seed, clock=VirtualClock(), bodies_max=BODIES_MAX)

    def _restart(self, *, forgets: bool) -> None:
        """Start a new cluster with the same faults; isolations and parameters are forgotten or kept."""
        previous, self._plant = self._plant, self._new_plant()
        self.restarts += 1
        self._stepped_s = self._lived_s = 0.0
        self.kept.clear()
        self._done.clear()
        old, new = previous.host, self._plant.host
        if not forgets:
            new.cluster.apply(old.cluster.parameters)
            for node in old.cluster.isolated():
                limit_s = old.limit_s(node)
                new.isolate(node, None if limit_s is None else max(1.0, limit_s - old.cluster.tick * TICK_S["full"]))
        for name, (_, description) in self._acting.items():
            self._inject(name, description)

    def _tamper(self, fault: Fault) -> None:
        """Change a node as an unknown third party would."""
        node, host = self._node(fault), self._plant.host
        with host.lock:
            if fault.args["what"] == "restore":
                host.restore(node)
            elif node not in self._plant.host.cluster.isolated():
                host.isolate(node, max(OUTSIDER_TTL_S_MIN, float(fault.args["ttl_s"])))

    def _node(self, fault: Fault) -> NodeId:
        return self.nodes[int(float(fault.args["node"]) * len(self.nodes))]

    def _degraded(self, observation: Observation) -> Observation:
        """The tick as the controller sees it: some nodes send no numbers, and the clock may have been set back."""
        self._lived_s = observation.plant_time_s
        if self._stepped_s:
            observation = replace(observation, plant_time_s=observation.plant_time_s - self._stepped_s)
        signals = observation.signals
        for fault in self._faults.active(FaultKind.BLIND):
            if signals is not None:
                signals = self._without(signals, fault)
        return observation if signals is observation.signals else replace(observation, signals=signals)

    def _without(self, signals: NodeSignals, fault: Fault) -> NodeSignals:
        phase = signals.phase.copy()
        for index, node in enumerate(self.nodes):
            if share(self._seed, fault.at_s, fault.kind, node) < float(fault.args["share"]):
                phase[index] = float("inf" if fault.args["how"] == "infinite" else "nan")
        return replace(signals, phase=phase)
