"""Simulates the network to the plant: requests and replies can be lost, delayed, duplicated and reordered.

A lost request has no effect. A request whose reply was lost has an effect that is unknown to the controller. A delayed
request arrives later, even if its sender has crashed by then. A restart of the plant breaks its connections and drops
all messages in transit.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, NoReturn, TypeAlias

import numpy as np
from numpy.typing import NDArray

from controller.cluster.simulation.faults import ActiveFaults, CrashedError, Fault, FaultKind, SimClock
from controller.fleet.balancers.kind import HeldByOthersError
from controller.loop.plants.plant import Plant, PlantInfo
from metrics.errors import PlantError, PlantRefusedError, PlantUnavailableError
from metrics.observation import NodeId, Observation, Parameters

if TYPE_CHECKING:
    from controller.cluster.simulation.checks import Oracle
    from controller.cluster.simulation.full_world import FullWorld
    from controller.cluster.simulation.world import LightWorld

    Core: TypeAlias = LightWorld | FullWorld  # a plant without a network, which advances in time and executes requests


# Defines the messages from the controller to the plant.


@dataclass(frozen=True, slots=True)
class Message:
    """A request that changes the plant."""

    action: str  # "isolate", "restore" or "apply"
    key: str  # idempotency key
    epoch: int  # epoch of the sender
    node: NodeId = ""  # node to isolate or restore
    ttl_s: float = 0.0  # time limit of an isolation
    parameters: Parameters | None = None  # parameters to apply

    @property
    def content(self) -> tuple[object, ...]:
        """The requested change, without sender and key."""
        return self.action, self.node, self.ttl_s, self.parameters


@dataclass(frozen=True, slots=True)
class Effect:
    """A request that the plant has executed."""

    message: Message  # the request
    changed: bool  # whether the plant's state changed (a new time limit for an isolation is no change)
    restarts: int  # number of the plant's restarts before it, since keys and epochs do not survive one
    epoch_before: int  # the highest epoch that the plant had seen before


DEADLINE_S = 2.0  # duration of a call without an answer


class Network:
    """The messages in transit to the plant; they outlive the processes that sent them."""

    def __init__(self, core: Core, faults: ActiveFaults) -> None:
        self._core, self._faults = core, faults
        self._late: list[tuple[float, int, Message]] = []
        self._restarts = core.restarts

    def advance_to(self, now_s: float) -> None:
        """Advance the plant, and deliver the messages that are due."""
        core = self._core
        while self._late and self._late[0][0] <= now_s:
            due_s, restarts, message = self._late.pop(0)
            core.advance_to(due_s)
            if restarts == core.restarts:
                try:
                    core.execute(message)
                except PlantRefusedError:
                    continue  # its sender no longer waits for the answer
        core.advance_to(now_s)

    def deliver_later(self, message: Message, due_s: float) -> None:
        """Deliver a request at a later time."""
        self._late.append((due_s, self._core.restarts, message))
        self._late.sort(key=lambda item: item[0])


class Link(Plant):
    """One process's connection to the plant, with the calls that a daemon needs: no faults and no ledger."""

    def __init__(self, core: Core, network: Network, faults: ActiveFaults, clock: SimClock, oracle: Oracle) -> None:
        self._core, self._network, self._faults, self._clock, self._oracle = core, network, faults, clock, oracle
        self._restarts = -1
        self._last_tick = -1
        self._latest: Sequence[Observation] = ()

    @property
    def info(self) -> PlantInfo:
        """The plant's name, system and capabilities."""
        return self._core.info

    def connect(self, deadline_s: float) -> PlantInfo:
        """Connect to the plant; its latest tick is the first one to be observed."""
        del deadline_s
        self._deliver_request()
        self._restarts, self._latest = self._core.restarts, ()
        self._last_tick = self._core.kept[-1].tick - 1 if self._core.kept else -1
        self._deliver_reply()
        return self._core.info

    def epoch_seen(self, deadline_s: float) -> int:
        """The highest epoch that the plant has seen."""
        del deadline_s
        self._deliver_request()
        self._deliver_reply()
        return self._core.epoch

    def observe(self, deadline_s: float) -> Sequence[Observation]:
        """The ticks since the last call, or the latest one again while a fault repeats it."""
        del deadline_s
        self._deliver_request()
        if self._restarts != self._core.restarts:
            raise PlantUnavailableError("the plant was restarted: connect again")
        ticks: Sequence[Observation] = [tick for tick in self._core.kept if tick.tick > self._last_tick]
        if self._faults.active(FaultKind.REPEAT) and self._latest:
            ticks = self._latest
        self._deliver_reply()
        if ticks:
            self._last_tick, self._latest = ticks[-1].tick, ticks[-1:]
            self._oracle.received(ticks)
        now_s = self._clock.now_s
        return [tick if tick.received_s == now_s else replace(tick, received_s=now_s) for tick in ticks]

    def isolated(self) -> frozenset[NodeId]:
        """The isolated nodes."""
        self._deliver_request()
        self._deliver_reply()
        return self._core.out

    def parameters(self) -> Parameters:
        """The current parameters."""
        self._deliver_request()
        self._deliver_reply()
        return self._core.parameters

    def isolate(self, node: NodeId, *, key: str, epoch: int, ttl_s: float, reason: str = "") -> None:
        """Isolate a node."""
        del reason
        self._write(Message("isolate", key, epoch, node=node, ttl_s=ttl_s))

    def restore(self, node: NodeId, *, key: str, epoch: int) -> None:
        """Restore a node."""
        self._write(Message("restore", key, epoch, node=node))

    def apply(self, parameters: Parameters, *, key: str, epoch: int, trial: bool = False) -> None:
        """Apply parameters."""
        del trial
        self._write(Message("apply", key, epoch, parameters=parameters))

    def close(self) -> None:
        """Close the plant."""

    def _write(self, message: Message) -> None:
        """Send a change, and report a failure to the oracle."""
        self._oracle.plant.sent(message)
        try:
            self._ask(message)
        except HeldByOthersError:
            raise  # refused because of an operator's drain, so not a failure
        except PlantError:
            self._oracle.plant.failed(message)
            raise

    def _ask(self, message: Message) -> None:
        """Send a request, subject to the active network faults."""
        take, now_s = self._faults.take, self._clock.now_s
        lost = take(FaultKind.LOSE)
        late = take(FaultKind.DELAY)
        doubled = take(FaultKind.DUPLICATE)
        self._deliver_request()
        if late is not None:
            self._network.deliver_later(message, now_s + float(late.args["late_s"]))
            if late.args["down_s"] is not None:
                raise CrashedError(float(late.args["down_s"]))
            self._unanswered("the answer is late")
        if lost is not None and lost.args["what"] == "request":
            self._unanswered("the request was lost")
        if take(FaultKind.REFUSE) is not None:
            # No copy is executed later either: a plant gives the same answer to the same key.
            raise PlantRefusedError(message.action, "not now")
        if doubled is not None:
            self._network.deliver_later(message, now_s + float(doubled.args["late_s"]))
        self._core.execute(message)
        if lost is not None:
            self._unanswered("the reply was lost")
        self._deliver_reply()

    def _deliver_request(self) -> None:
        """Deliver a request, or raise PlantUnavailableError."""
        self._faults.point("plant.before")
        if self._partitioned("to"):
            self._unanswered("no route to the plant")
        if self._faults.active(FaultKind.PLANT_RESTART):
            self._unanswered("connection refused")

    def _deliver_reply(self) -> None:
        """Deliver a reply, or raise PlantUnavailableError."""
        self._faults.point("plant.after")
        if self._partitioned("from"):
            self._unanswered("no answer")

    def _partitioned(self, way: str) -> bool:
        partitions = self._faults.active(FaultKind.PARTITION)
        return bool(partitions) and any(fault.args["way"] in (way, "both") for fault in partitions)

    def _unanswered(self, reason: str) -> NoReturn:
        self._clock.advance_to(self._clock.now_s + DEADLINE_S)
        raise PlantUnavailableError(reason)


# Simulates a fleet's load balancer, with operators who drain servers and health checks that fail.
#
# The balancer enforces no time limits. A drained server gets no requests, so there is no evidence about it. If an
# operator drained a server, the controller's requests for it are refused, as the actuators of real balancers refuse
# them. Operators end every drain of theirs after a while.


class Balancer:
    """The balancer's state, apart from the controller's own isolations.

    Attributes:
        held: nodes that operators have drained, with the true time at which they enable them again.
    """

    def __init__(self, faults: ActiveFaults) -> None:
        self.held: dict[NodeId, float] = {}
        self._down: dict[NodeId, float] = {}
        self._faults = faults

    def advance_to(self, now_s: float) -> None:
        """End the operators' drains and the failed health checks that are due."""
        for until_s in (self.held, self._down):
            for node in [node for node, end_s in until_s.items() if end_s <= now_s]:
                del until_s[node]

    def fail_check(self, node: NodeId, fault: Fault) -> None:
        """Let the node fail its health check from now on, for as long as the fault lasts."""
        self._down[node] = max(fault.until_s, self._down.get(node, 0.0))

    def enable(self, node: NodeId) -> None:
        """Enable a node for the controller; its health check may fail then."""
        for fault in self._faults.active(FaultKind.HEALTH_CHECK):
            if fault.args["when"] == "let_in":
                self.fail_check(node, fault)

    def masks(
        self, nodes: Sequence[NodeId], isolated: Container[NodeId]
    ) -> tuple[NDArray[np.bool_], NDArray[np.bool_], NDArray[np.bool_]]:
        """Which nodes serve, are admitted, and are drained by operators, as bool[N] each."""
        held = np.array([node in self.held for node in nodes])
        admitted = np.array([node not in isolated for node in nodes]) & ~held
        return admitted & np.array([node not in self._down for node in nodes]), admitted, held
