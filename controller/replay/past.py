"""Has the plant and the clock with which the controller governs a past.

Every action succeeds at once, and the past does not react: a replay shows what a policy would have decided.
"""

from dataclasses import dataclass

from controller.runtime.plant import Plant, PlantInfo
from metrics.observation import Capability, NodeId
from metrics.parameters import Parameters

OF_NODES = frozenset({Capability.NODES, Capability.ISOLATE})


@dataclass(slots=True)
class PastClock:
    """The moment that a replay has reached."""

    now_s: float = 0.0
    unix_time_s: float | None = None  # for the guards; None if the past has no dates

    def monotonic_s(self) -> float:
        """The past's own time."""
        return self.now_s

    def wall(self) -> str:
        """Return "", because a replay stores no events."""
        return ""


class PastPlant(Plant):
    """Accepts every action, and remembers what would be different."""

    def __init__(self, clock: PastClock, capabilities: frozenset[Capability] = OF_NODES) -> None:
        self.out_until_s: dict[NodeId, float] = {}  # the time limit of each isolation
        self.shares: dict[NodeId, float] = {}  # of their requests, for isolated nodes that only have a lower weight
        self.readmitted_s: dict[NodeId, float] = {}  # when a node was readmitted
        self.recorded: Parameters | None = None  # at the latest tick
        self.applied: Parameters | None = None
        self._clock = clock
        self._capabilities = capabilities

    @property
    def info(self) -> PlantInfo:
        """What can be simulated."""
        return PlantInfo("past", "past", self._capabilities, seed=None, real_time=False, interval_s=0.0)

    def isolate(self, node: NodeId, *, ttl_s: float, **_request: object) -> None:
        """Note that a node gets no requests."""
        self.out_until_s[node] = self._clock.now_s + ttl_s
        self.shares.pop(node, None)

    replace = isolate
    move_sessions = isolate

    def reduce(self, node: NodeId, share: float, *, ttl_s: float, **_request: object) -> None:
        """Note that a node keeps a share of its requests."""
        self.isolate(node, ttl_s=ttl_s)
        if share:
            self.shares[node] = share

    def restore(self, node: NodeId, **_request: object) -> None:
        """Note that a node is back."""
        self.out_until_s.pop(node, None)
        self.shares.pop(node, None)
        self.readmitted_s[node] = self._clock.now_s

    def expire(self, now_s: float) -> None:
        """End the isolations that have reached their time limit, as a cluster does."""
        self.out_until_s = {node: end_s for node, end_s in self.out_until_s.items() if end_s > now_s}

    def parameters(self) -> Parameters:
        """The applied parameters, or else the recorded ones."""
        return self.applied or self.recorded or super().parameters()

    def apply(self, parameters: Parameters, **_request: object) -> None:
        """Note new parameters."""
        self.applied = self.parameters() | parameters

    def close(self) -> None:
        """Do nothing, because there is no connection."""
