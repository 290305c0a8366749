"""Defines how the loop runs the programs of repairs."""

from collections.abc import Collection, Iterable, Mapping
from typing import Protocol

from metrics.observation import NodeId
from state.action import ProbeServer, RunProgram
from state.governor_inputs import Stimulus


class Programs(Protocol):
    """Runs programs and probes in the background."""

    def start(self, program: RunProgram, *, wait: bool = False) -> None:
        """Start a program, and with `wait` also wait for its end."""

    def probe(self, servers: Mapping[NodeId, ProbeServer]) -> None:
        """Probe these nodes from now on, and no others."""

    def reports(self, awaited: Collection[str] = ()) -> Iterable[Stimulus]:
        """The results since the last call; `awaited` has the keys of all programs without a journaled result."""
