"""Defines where the loop writes to, and has the outputs of a controller that stores nothing."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from controller.views.report.run_record import Recorded
from metrics.assessment import Assessment
from metrics.observation import Observation
from state.action import Refusal
from state.journal.journal import Entry, Tip
from state.machine.event import Event, Phase


class EventLog(Protocol):
    """Gets the events of each decision before its actions are sent; see `Journal`."""

    @property
    def tip(self) -> Tip:
        """The last stored event."""

    def append(self, events: Sequence[Event], *, epoch: int, wall_time: str) -> Sequence[Entry]:
        """Take the events of a decision, and return the entries that were stored."""


class Audience(Protocol):
    """Gets ticks and decisions after the actions were sent; see `Publisher`."""

    def tick(self, observation: Observation, assessment: Assessment, phase: Phase) -> None:
        """Publish one tick."""

    def event(self, recorded: Recorded) -> None:
        """Publish a stored event."""

    def refuse(self, refusals: Sequence[Refusal]) -> None:
        """Count the refusals of a decision."""


class Recorder(Protocol):
    """Keeps the measurements behind decisions."""

    def observed(self, observation: Observation, now_s: float, phase: Phase) -> None:
        """Keep a tick as the plant has returned it; `now_s` is the governor's time."""

    def decided(self, entries: Sequence[Entry]) -> None:
        """Note the events of the latest tick."""


@dataclass(frozen=True, slots=True)
class Callbacks:
    """An `EventLog` and an `Audience` that only pass decisions to functions, for replays and simulations."""

    on_events: Callable[[Sequence[Event]], None] = lambda _events: None
    on_refusals: Callable[[Sequence[Refusal]], None] = lambda _refusals: None

    @property
    def tip(self) -> Tip:
        """The tip of an empty journal."""
        return Tip(0, "")

    def append(self, events: Sequence[Event], **_details: object) -> Sequence[Entry]:
        """Pass the events on, and store none."""
        if events:
            self.on_events(events)
        return ()

    def tick(self, observation: Observation, assessment: Assessment, phase: Phase) -> None:
        """Drop the telemetry of a tick."""

    def event(self, recorded: Recorded) -> None:
        """Drop a stored event."""

    def refuse(self, refusals: Sequence[Refusal]) -> None:
        """Pass the refusals on."""
        self.on_refusals(refusals)
