"""Runs the daemon's loop in virtual time, with lists in place of its journal and its outputs."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Sequence

from controller.loop.executor import ActionExecutor
from controller.loop.loop import Loop
from controller.loop.plant_time import PlantTime
from controller.plant import Plant
from controller.system.clock import SystemClock
from metrics.assessment import Assessment, PlantAssessor
from metrics.observation import Observation
from state.action import Command, Refusal
from state.exit_codes import CheckResult, CheckStatus, PhaseResult
from state.governor import Governor, GovernorSettings
from state.governor_inputs import Commanded, Decision, PhaseEnded, Restarted, Started, Stimulus
from state.journal.journal import Entry, restored
from state.journal.records import DurableState
from state.journal.replay import replay
from state.machine.event import Event, EventKind, Phase
from state.machine.state_machine import PhaseMachine

DEADLINE_S = 60.0
DOWN_S = 5.0  # between two controllers
START_PHASES = (Phase.PHASE_I, Phase.PHASE_II, Phase.PHASE_III)
WEDNESDAY_NOON_S = 1_767_787_200.0  # 2026-01-07 12:00:00Z


def reread(event):
    """The event after a round trip through JSON."""
    plain = json.loads(event.canonical())
    return Event(EventKind(plain["kind"]), plain["at_s"], plain["data"])


class SimulatedClock(SystemClock):
    """The time of a simulation."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s

    def monotonic_s(self) -> float:
        return self._now_s()


class _Outputs:
    """Stands in for the journal and the publisher; `on_events` gets the events of each decision before its actions."""

    def __init__(self, on_events: Callable[[Sequence[Event]], None], refusals: list[Refusal]) -> None:
        self._on_events, self.refuse = on_events, refusals.extend

    def append(self, events: Sequence[Event], **_) -> list[Entry]:
        if events:
            self._on_events(events)
        return []

    def tick(self, *_) -> None:
        """Telemetry is not kept."""


class LoopStage:
    """A controller of a connected plant. After each decision it checks that the journal would restore its state.

    Args:
        new_assessor: makes the assessor, at the start and after each restart.
        monotonic_s: the clock of the plant's observations.
        passed: the phases that the controller has passed.

    Attributes:
        events, refusals: all so far.
        started_unix_s: the wall-clock time of second 0; a test may set it.
    """

    def __init__(
        self,
        plant: Plant,
        settings: GovernorSettings,
        new_assessor: Callable[[], PlantAssessor],
        monotonic_s: Callable[[], float],
        passed: Sequence[Phase] = START_PHASES,
    ) -> None:
        self.settings, self.started_unix_s = settings, WEDNESDAY_NOON_S
        self.events: list[Event] = []
        self.refusals: list[Refusal] = []
        self._replayed = DurableState(PhaseMachine(daemon=True))
        self._new_assessor = new_assessor
        self._clock = SimulatedClock(monotonic_s)
        self._loop = self._new_loop(plant, new_assessor(), Governor(settings))
        self.submit(Started(1, plant.info.capabilities, {}))
        for phase in passed:
            self.submit(PhaseEnded(PhaseResult(phase, (CheckResult("a.check", CheckStatus.PASSED, ""),))))

    @property
    def governor(self) -> Governor:
        return self._loop.governor

    @property
    def state(self) -> DurableState:
        return self.governor.state

    @property
    def latest(self) -> Assessment | None:
        """The assessment of the latest tick."""
        return self._loop.assessment

    @property
    def now_s(self) -> float:
        """The governor's time."""
        return self._loop.now_s

    def tick(self, count: int = 1) -> None:
        """Govern for so many ticks."""
        for _ in range(count):
            self._advance()
            list(self._loop.tick())

    def observe(self, count: int) -> None:
        """Observe for so many ticks without deciding, as a standby does."""
        for _ in range(count):
            self._advance()
            self._loop.observe_only()

    def until(self, kind: EventKind, ticks: int = 300) -> Event:
        """Govern until the next event of this kind, and return it."""
        before = len(self.of(kind))
        for _ in range(ticks):
            self.tick()
            if new := self.of(kind)[before:]:
                return new[0]
        raise AssertionError(f"no {kind} in {ticks} ticks: {[(e.at_s, e.kind, dict(e.data)) for e in self.events]}")

    def submit(self, stimulus: Stimulus) -> Decision:
        """Let the governor decide, and carry out its actions."""
        return self._loop.submit(stimulus)

    def command(self, command: Command, by: str = "ada"):
        """Give an operator's command, and return the answer."""
        return self.submit(Commanded(command, by, "because")).answer

    def use_programs(self, programs) -> None:
        """Let these `SimulatedPrograms` run the programs of repairs; without any, each is withheld."""
        self._loop.programs = programs

    def restart(self, down_s: float = DOWN_S) -> None:
        """Let the plant run without a controller for a time, and continue as a new process with only the journal.

        Repair programs go on meanwhile, and their results are kept.
        """
        programs = self._loop.programs
        plant, assessor, history = self._reconnect(down_s)
        self.started_unix_s += down_s
        governor = Governor(self.settings, restored(self.state.as_plain(), daemon=True))
        self._loop = self._new_loop(plant, assessor, governor, self.now_s)
        self._loop.programs = programs
        self._loop.load_history(history)
        self.submit(Restarted(self.state.epoch + 1, plant.info.capabilities, self._clock.monotonic_s(), {}))

    def of(self, kind: EventKind) -> list[Event]:
        """The events of a kind so far."""
        return [event for event in self.events if event.kind is kind]

    def isolated(self) -> list[str]:
        """The server of each decision to drain one or to lower its weight, in order."""
        return [event.data["node"] for event in self.of(EventKind.ISOLATION_INTENDED)]

    def drains(self) -> list[Event]:
        """The decisions to drain a server so far."""
        return [event for event in self.of(EventKind.ISOLATION_INTENDED) if "weight_share" not in event.data]

    def close(self) -> None:
        """Close the plant."""
        self._loop.plant.close()

    def _new_loop(
        self, plant: Plant, assessor: PlantAssessor, governor: Governor, resumed_s: float | None = None
    ) -> Loop:
        clock, outputs = self._clock, _Outputs(self._record, self.refusals)
        return Loop(
            plant=plant,
            clock=clock,
            assessor=assessor,
            governor=governor,
            journal=outputs,
            effector=ActionExecutor(plant, clock, run_id="test", epoch=governor.state.epoch + 1),
            publisher=outputs,
            policy=self.settings.isolation,
            deadline_s=DEADLINE_S,
            time=PlantTime(resumed_s, clock=lambda: self.started_unix_s + self.now_s),
        )

    def _reconnect(self, down_s: float) -> tuple[Plant, PlantAssessor, Iterable[Observation]]:
        """Let time pass, and return the plant, the assessor and the past for a new process.

        A plant that is itself the simulated system stays. Subclasses rebuild one that connects to a system.
        """
        plant = self._loop.plant
        for _ in range(round(down_s / (plant.info.interval_s or 1.0))):  # a virtual plant has a tick a second
            self._advance()
            plant.observe(DEADLINE_S)
        return plant, self._new_assessor(), ()

    def _advance(self) -> None:
        """Let the time of a tick pass, unless the plant does that when it is observed."""

    def _record(self, events: Sequence[Event]) -> None:
        self.events += events
        self._check_journal(events)

    def _check_journal(self, events: Sequence[Event]) -> None:
        replay(self._replayed, map(reread, events))
        snapshot = self.governor.snapshot()
        assert self._replayed.snapshot() == snapshot
        assert restored(self.state.as_plain(), daemon=True).snapshot() == snapshot
