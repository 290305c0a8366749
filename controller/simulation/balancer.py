"""Simulates a fleet's load balancer, with operators who drain servers and health checks that fail.

The balancer enforces no time limits. A drained server gets no requests, so there is no evidence about it. If an
operator drained a server, the controller's requests for it are refused, as the actuators of real balancers refuse
them. Operators end every drain of theirs after a while.
"""

from collections.abc import Container, Sequence

import numpy as np
from numpy.typing import NDArray

from controller.simulation.faults import ActiveFaults, Fault, FaultKind
from metrics.observation import NodeId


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
        is_held = np.array([node in self.held for node in nodes])
        admitted = np.array([node not in isolated for node in nodes]) & ~is_held
        return admitted & np.array([node not in self._down for node in nodes]), admitted, is_held
