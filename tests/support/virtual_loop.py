"""Runs the daemon's loop in virtual time, with lists in place of its journal and its outputs.

It has no thread and no file, so it is quick to make, and a test may fork it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from controller.loop.executor import ActionExecutor
from controller.loop.loop import Loop
from controller.loop.plant_time import PlantTime
from controller.plant import Plant
from controller.system.clock import SystemClock
from metrics.assessment import PlantAssessor
from state.action import Refusal
from state.exit_codes import CheckResult, CheckStatus, PhaseResult
from state.governor import Governor
from state.governor_inputs import PhaseEnded, Started
from state.journal.journal import Entry
from state.machine.event import Event, Phase

DEADLINE_S = 60.0
START_PHASES = (Phase.PHASE_I, Phase.PHASE_II, Phase.PHASE_III)


class SimulatedClock(SystemClock):
    """The time of a simulation."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s

    def monotonic_s(self) -> float:
        return self._now_s()


class Outputs:
    """Stands in for the journal and the publisher; `on_events` gets the events of each decision before its actions."""

    def __init__(self, on_events: Callable[[Sequence[Event]], None], refusals: list[Refusal]) -> None:
        self._on_events, self.refuse = on_events, refusals.extend

    def append(self, events: Sequence[Event], **_) -> list[Entry]:
        if events:
            self._on_events(events)
        return []

    def tick(self, *_) -> None:
        """Telemetry is not kept."""


def new_loop(
    plant: Plant,
    governor: Governor,
    assessor: PlantAssessor,
    outputs: Outputs,
    now_s: Callable[[], float],
    unix_s: Callable[[], float] | None = None,
) -> Loop:
    """The loop over a connected plant; `now_s` is the simulation's clock, and `unix_s` its wall clock."""
    clock = SimulatedClock(now_s)
    return Loop(
        plant=plant,
        clock=clock,
        assessor=assessor,
        governor=governor,
        journal=outputs,
        effector=ActionExecutor(plant, clock, run_id="test", epoch=1),
        publisher=outputs,
        policy=governor.policy,
        deadline_s=DEADLINE_S,
        time=PlantTime(clock=unix_s),
    )


def start(loop: Loop, passed: Sequence[Phase] = START_PHASES) -> None:
    """Start a controller that has passed these phases."""
    loop.submit(Started(1, loop.plant.info.capabilities, {}))
    for phase in passed:
        loop.submit(PhaseEnded(PhaseResult(phase, (CheckResult("a.check", CheckStatus.PASSED, ""),))))
