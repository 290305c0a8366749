"""Notes when the servers of a `FleetStack` leave service and return."""

import time
from collections.abc import Iterable
from dataclasses import dataclass

from testbed.real.fleet_stack import FleetStack

LOOK_EVERY_S = 0.1


@dataclass(frozen=True, slots=True)
class Move:
    """A server left or entered service.

    Attributes:
        at_s: Unix time at which this was detected, at most `LOOK_EVERY_S` late.
        fleet: its fleet.
        server: its name.
        out: whether it left service.
    """

    at_s: float
    fleet: str
    server: str
    out: bool


class ServerWatch:
    """Watches the servers of some fleets.

    Attributes:
        moves: all changes, oldest first.
        out: the servers out of service, by the name of their fleet.
    """

    def __init__(self, stack: FleetStack, fleets: Iterable[str]) -> None:
        self._stack = stack
        self.moves: list[Move] = []
        self.out: dict[str, frozenset[str]] = {fleet: frozenset() for fleet in fleets}

    def look(self) -> list[Move]:
        """Return the changes since the last call."""
        moves = []
        for fleet, previous in self.out.items():
            now = self.out[fleet] = self._stack.servers_out(fleet)
            moves += [Move(time.time(), fleet, server, server in now) for server in sorted(previous ^ now)]
        self.moves += moves
        return moves

    def wait(self, until_s: float) -> None:
        """Watch until this time of day."""
        while (left_s := until_s - time.time()) > 0:
            self.look()
            time.sleep(min(LOOK_EVERY_S, left_s))
