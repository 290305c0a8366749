"""Defines how a run injects the faults of a scenario."""

from collections.abc import Sequence
from typing import Any, Protocol

from state.machine.event import Phase


class Scenario(Protocol):
    """Faults with the times at which they begin."""

    @property
    def name(self) -> str:
        """Its name in reports."""

    @property
    def faults(self) -> Sequence[Any]:
        """The faults, in the form of their system."""


class PlannedFaults:
    """Injects faults at their planned ticks; this base class has none."""

    def begin(self, phase: Phase) -> None:
        """Begin a phase."""

    def tick(self) -> None:
        """Inject the faults that are planned for this tick."""

    def end(self) -> None:
        """End all active faults."""
