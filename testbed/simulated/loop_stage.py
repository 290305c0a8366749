"""Runs the daemon's controller in virtual time, with lists in place of its journal and its outputs."""

import json
from collections.abc import Callable, Sequence

from controller.loop.controller import Connection, Controller
from controller.loop.outputs import Callbacks
from controller.loop.plant_time import PlantTime
from controller.runtime.clock import SystemClock
from controller.runtime.plant import Plant
from metrics.assessment import Assessment, PlantAssessor
from state.action import Command, Refusal
from state.exit_codes import CheckResult, CheckStatus, PhaseResult
from state.governor import Governor, GovernorSettings
from state.governor_inputs import Commanded, Decision, PhaseEnded, Stimulus
from state.journal.journal import restored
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


class LoopStage:
    """A controller of a connected plant. After each decision it checks that the journal would restore its state.

    Args:
        new_assessor: makes the assessor, at the start and after each restart.
        monotonic_s: the clock of the plant's observations.
        passed: the phases that the controller has passed.

    Attributes:
        events, refusals: all so far.
        started_unix_s: the wall-clock time of second 0; a test may set it.
        history_ticks: how much of the plant's past a restarted controller reads.
    """

    history_ticks = 0

    def __init__(
        self,
        plant: Plant,
        settings: GovernorSettings,
        new_assessor: Callable[[], PlantAssessor],
        monotonic_s: Callable[[], float],
        passed: Sequence[Phase] = START_PHASES,
    ) -> None:
        self.settings = settings
        self.started_unix_s = WEDNESDAY_NOON_S
        self.events: list[Event] = []
        self.refusals: list[Refusal] = []
        self._replayed = DurableState(PhaseMachine(daemon=True))
        self._new_assessor = new_assessor
        self._clock = SimulatedClock(monotonic_s)
        self._programs = None
        self._start(plant)
        for phase in passed:
            self.submit(PhaseEnded(PhaseResult(phase, (CheckResult("a.check", CheckStatus.PASSED, ""),))))

    @property
    def governor(self) -> Governor:
        return self._controller.governor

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
        return self._controller.time.now_s

    def tick(self, count: int = 1) -> None:
        """Govern for so many ticks."""
        for _ in range(count):
            self._advance()
            self.decide()

    def decide(self) -> None:
        """Run one tick of the controller, without letting time pass first."""
        list(self._controller.tick())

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
        return self._controller.submit(stimulus)

    def command(self, command: Command, by: str = "ada"):
        """Give an operator's command, and return the answer."""
        return self.submit(Commanded(command, by, "because")).answer

    def use_programs(self, programs) -> None:
        """Let these `SimulatedPrograms` run the programs of repairs; without any, each is withheld."""
        self._programs = programs
        self._loop.programs = programs

    def restart(self, down_s: float = DOWN_S) -> None:
        """Let the plant run without a controller for a time, and continue as a new process with only the journal.

        Repair programs go on meanwhile, and their results are kept.
        """
        plant = self._reconnect(down_s)
        self.started_unix_s += down_s
        self._start(plant, restored(self.state.as_plain(), daemon=True))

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

    def _start(self, plant: Plant, state: DurableState | None = None) -> None:
        """Connect a new controller; `state` is that of the journal, if it is a restart."""
        is_restart = state is not None
        outputs = Callbacks(self._record, self.refusals.extend)
        time = PlantTime(self.now_s if is_restart else None, clock=lambda: self.started_unix_s + self.now_s)
        self._controller = Controller(
            self.settings, journal=outputs, publisher=outputs, clock=self._clock, time=time, state=state
        )
        self._wait_for(plant)
        connection = Connection(
            plant=plant,
            info=plant.info,
            clock=self._clock,
            assessor=self._new_assessor(),
            name="test",
            epoch=self._controller.latest_epoch(plant, DEADLINE_S) + 1,
            deadline_s=DEADLINE_S,
            history_ticks=self.history_ticks if is_restart else 0,
            history_deadline_s=DEADLINE_S,
            claims=plant.info.has_epochs,
            programs=self._programs,
        )
        self._loop = self._controller.connect(connection)

    def _wait_for(self, plant: Plant) -> None:
        """Let a new controller wait until the plant answers, if that can take time."""

    def _reconnect(self, down_s: float) -> Plant:
        """Let time pass, and return the connected plant for a new process.

        A plant that is itself the simulated system stays. Subclasses rebuild one that connects to a system.
        """
        plant = self._loop.plant
        for _ in range(round(down_s / (plant.info.interval_s or 1.0))):  # a virtual plant has a tick a second
            self._advance()
            plant.observe(DEADLINE_S)
        return plant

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
