"""Simulates the network to the plant: requests and replies can be lost, delayed, duplicated and reordered.

A lost request has no effect. A request whose reply was lost has an effect that is unknown to the controller. A delayed
request arrives later, even if its sender has crashed by then. A restart of the plant breaks its connections and drops
all messages in transit.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, NoReturn

from controller.balancers.kind import HeldByOthersError
from controller.runtime.plant import Plant, PlantInfo
from controller.simulation.faults import ActiveFaults, CrashedError, FaultKind, SimClock
from controller.simulation.messages import Message
from metrics.errors import PlantError, PlantRefusedError, PlantUnavailableError
from metrics.observation import NodeId, Observation
from metrics.parameters import Parameters

if TYPE_CHECKING:
    from controller.simulation.checks import Core, Oracle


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
        self._late.sort(key=lambda delivery: delivery[0])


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
