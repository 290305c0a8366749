"""Defines the messages from the controller to the plant."""

from dataclasses import dataclass

from metrics.observation import NodeId
from metrics.parameters import Parameters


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
