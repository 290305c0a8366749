"""Runs one simulation of a schedule and returns its outcome; equal schedules give equal runs, event for event.

    outcome = run(draw(seed=7, hours=40, nodes=12))
    outcome.violation is None

While the schedule's faults happen, the safety invariants must hold after every step. Then the faults stop, and the
plant must settle. A simulated operator regularly ends states that need one.

The invariants are checked by the contents of disk, network and plant, not by the controller's reports. Left out:
stores, streams, the API, threads and competing controllers. A request of a running controller arrives at most 8 s late.
A real plant would still carry out one that arrives minutes after it was given up, and several can exceed a budget.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from hashlib import sha256
from typing import TYPE_CHECKING, cast

from controller.simulation.checks import Oracle
from controller.simulation.evidence import ViolatedError
from controller.simulation.faults import (
    FULL,
    ActiveFaults,
    CrashedError,
    Fault,
    FaultKind,
    Schedule,
    SimClock,
    share,
)
from controller.simulation.network import Link, Network
from controller.simulation.process import KEY_PREFIX, Process, Row, SimulatedJournal, Site
from controller.simulation.world import LightAssessor, LightWorld, command_of, routine_commands
from metrics.cluster_assessor import Assessor
from metrics.errors import StoreFailedError
from state.nodes.guards.guards import Guard

if TYPE_CHECKING:
    from controller.simulation.checks import Core

HOUR_S = 3600.0
RESTART_S = 300.0  # time after which a supervisor restarts a process that has ended
TELEMETRY_S = 60.0  # maximum age of the latest recorded telemetry
EARLY = 0.5  # share of the commands that arrive before a tick is processed; the others arrive after it
CARE_EVERY_S = 900.0


@dataclass(frozen=True, slots=True)
class Violation:
    """A violated invariant, with its time."""

    invariant: str  # its name
    detail: str  # the values
    at_s: float  # true time

    def __str__(self) -> str:
        return f"{self.invariant} after {self.at_s / HOUR_S:.2f} h: {self.detail}"


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a simulation."""

    schedule: Schedule  # the schedule that was run
    violation: Violation | None  # None if all invariants held
    hours: float  # simulated hours
    events: int  # number of durable events
    effects: int  # number of requests that the plant executed
    counts: Mapping[str, int] = field(default_factory=dict)  # faults that have happened, by kind
    digest: str = ""  # hash of all durable data; equal for equal runs


def run(schedule: Schedule, report_hours: Callable[[float], None] = lambda _hours: None) -> Outcome:
    """Run a schedule to its end, or to the first violation.

    Args:
        schedule: the faults to inject.
        report_hours: called regularly with the simulated hours.
    """
    simulation = _Simulation(schedule)
    violation = None
    try:
        simulation.live(report_hours)
    except Exception as error:  # noqa: BLE001 - any unexpected exception is a finding
        invariant = getattr(error, "invariant", "no_unexpected_error")  # of the simulation's checks or the controller's
        detail = getattr(error, "detail", f"{type(error).__name__}: {error}")
        violation = Violation(invariant, detail, simulation.clock.now_s)
    finally:
        simulation.journal.close()
    return Outcome(
        schedule=schedule,
        violation=violation,
        hours=simulation.clock.now_s / HOUR_S,
        events=simulation.oracle.journal.events,
        effects=simulation.oracle.plant.effects,
        counts={kind.value: count for kind, count in sorted(simulation.faults.counts.items())},
        digest=simulation.digest.hexdigest(),
    )


class _Simulation:
    def __init__(self, schedule: Schedule) -> None:
        self.clock = SimClock()
        self.faults = ActiveFaults(schedule.faults, self.clock)
        self.digest = sha256()
        self._schedule = schedule
        core, assessor = _plant(schedule, self.faults)
        self._core = core
        self._policy = schedule.isolation_policy()
        network = Network(core, self.faults)
        self.clock.on_advance = network.advance_to
        self.oracle = oracle = Oracle(self.clock, core, self._policy, key_prefix=KEY_PREFIX, tick_s=schedule.tick_s)
        core.on_effect = oracle.plant.executed
        self.journal = SimulatedJournal(self.faults)
        self.journal.on_synced = self._synced
        self._site = Site(
            clock=self.clock,
            faults=self.faults,
            journal=self.journal,
            oracle=oracle,
            link=lambda: Link(core, network, self.faults, self.clock, oracle),
            assessor=assessor,
        )
        self._process: Process | None = None
        self._start_at_s = 0.0
        self._telemetry_s: float | None = None
        self._operator_due_s = CARE_EVERY_S  # time of the operator's next round

    def live(self, report_hours: Callable[[float], None]) -> None:
        """Run the part with faults, then the part without, then the final checks."""
        schedule = self._schedule
        end_s, ticks = schedule.storm_s + schedule.calm_s, 0
        has_settled = False
        while self.clock.now_s < end_s:
            ticks += 1
            self.clock.advance_to(ticks * schedule.tick_s)
            faults_over = self.clock.now_s >= schedule.storm_s
            if faults_over:
                self.faults.disarm_all()
            with_operator = self.clock.now_s >= self._operator_due_s
            if with_operator:
                self._operator_due_s = self.clock.now_s + CARE_EVERY_S
            self._turn(with_operator=with_operator)
            if (
                schedule.world == FULL
                and not has_settled
                and self.clock.now_s >= schedule.storm_s + schedule.calm_s / 2
            ):
                has_settled = self._at_rest() is None
            if ticks % 256 == 0:
                report_hours(self.clock.now_s / HOUR_S)
        # Noise may isolate a node of the full plant at any time, so it need not have settled at the very end.
        violation = None if has_settled or schedule.calm_s == 0.0 else self._at_rest()
        if violation is not None:
            raise violation

    def _at_rest(self) -> ViolatedError | None:
        if self._process is None:
            return ViolatedError("everything_settles", "no process is running")
        try:
            self.oracle.at_rest(self._process.governor.state)
        except ViolatedError as violation:
            return violation
        return None

    def _turn(self, *, with_operator: bool) -> None:
        """One step of the schedule: start the faults that are due, then run the process."""
        due = self.faults.due()
        later = []
        for fault in due:
            if fault.kind is FaultKind.WALL_STEP:
                self.clock.wall_offset_s += float(fault.args["step_s"])
            elif fault.kind not in (FaultKind.COMMAND, FaultKind.RELOAD, FaultKind.STOP):
                self._core.apply_fault(fault)
            elif share(self._schedule.seed, "early", fault.at_s) < EARLY:
                self._process_does(partial(self._send_command, fault))
            else:
                later.append(fault)
        if self._process is None and self.clock.now_s >= self._start_at_s:
            self._start()
        self._process_does(Process.turn)
        for fault in later:
            self._process_does(partial(self._send_command, fault))
        if with_operator:
            self._process_does(self._run_operator)

    def _start(self) -> None:
        try:
            self._process = Process(self._site, self._policy, self._telemetry_s)
        except StoreFailedError:
            self._ended(RESTART_S)
        except CrashedError as crash:
            self._ended(crash.down_s)

    def _process_does(self, act: Callable[[Process], None]) -> None:
        process = self._process
        if process is None:
            return
        try:
            act(process)
        except CrashedError as crash:
            self._ended(crash.down_s)
        except StoreFailedError:
            self._ended(RESTART_S)
        else:
            if process.now_s - (self._telemetry_s or 0.0) >= TELEMETRY_S:
                self._telemetry_s = process.now_s

    def _ended(self, down_s: float) -> None:
        self._process, self._start_at_s = None, self.clock.now_s + down_s

    def _send_command(self, fault: Fault, process: Process) -> None:
        if fault.kind is FaultKind.RELOAD:
            self._policy = self._schedule.isolation_policy(int(fault.args["policy"]))
            process.reload(self._policy)
        elif fault.kind is FaultKind.STOP:
            process.stop()
            raise CrashedError(float(fault.args["down_s"]))
        else:
            command, key = command_of(fault, self._core.nodes)
            for _ in range(1 + bool(fault.args["twice"])):
                self.oracle.facts.commands.append(str(fault.args["name"]))
                process.command(command, key)

    def _run_operator(self, process: Process) -> None:
        for command in routine_commands(process.governor.state):
            self.oracle.facts.commands.append("resume")
            answer = process.command(command, None).answer
            if answer is not None and answer.guard is Guard.IN_FLIGHT:
                self._operator_due_s = self.clock.now_s  # the answer asks for another attempt soon

    def _synced(self, rows: Sequence[Row]) -> None:
        for row in rows:
            self.digest.update(str(row[4]).encode())
        self.oracle.journal.synced(rows)


def _plant(schedule: Schedule, faults: ActiveFaults) -> tuple[Core, Callable[[], Assessor]]:
    if schedule.world == FULL:
        # The QECS cluster is imported only if needed.
        from controller.simulation.full_world import FullWorld  # noqa: PLC0415 - as the comment says

        return FullWorld(schedule, faults), Assessor
    return LightWorld(schedule, faults), lambda: cast("Assessor", LightAssessor())


RUNS_MAX = 400


def shrink(
    schedule: Schedule,
    violation: Violation,
    *,
    runs_max: int = RUNS_MAX,
    report_faults: Callable[[int], None] = lambda _faults: None,
) -> Schedule:
    """The smallest schedule found that violates the same invariant.

    It uses delta debugging over the list of faults, which works because leaving out a fault does not change the others.
    The result is minimal: without any single one of its faults the violation disappears.

    Source: Zeller and Hildebrandt, "Simplifying and Isolating Failure-Inducing Input", IEEE TSE 28(2), 2002.

    Args:
        schedule: the schedule with the violation.
        violation: the violation to reproduce.
        runs_max: maximum number of simulations.
        report_faults: called with the number of remaining faults.
    """
    if violation.at_s < schedule.storm_s:
        # Later faults cannot have caused the violation.
        faults = tuple(fault for fault in schedule.faults if fault.at_s <= violation.at_s)
        schedule = replace(schedule, faults=faults)
    runs = 0

    def fails(faults: Sequence[Fault]) -> bool:
        nonlocal runs
        runs += 1
        outcome = run(schedule.only(faults))
        return outcome.violation is not None and outcome.violation.invariant == violation.invariant

    # `ddmin`: leave out ever smaller parts while the remaining faults still lead to the violation.
    needed, parts = list(schedule.faults), 2
    while needed:
        size = -(-len(needed) // parts)
        for start in range(0, len(needed), size):
            remaining = [*needed[:start], *needed[start + size :]]
            if runs >= runs_max:
                return schedule.only(needed)
            if fails(remaining):
                needed, parts = remaining, max(parts - 1, 2)
                report_faults(len(needed))
                break
        else:
            if size == 1:
                break
            parts = min(len(needed), 2 * parts)
    return schedule.only(needed)


@dataclass(slots=True)
class Tally:
    """The result of a campaign."""

    # hours, runs, events, effects: simulated hours, simulations run, durable events, requests executed by the plant
    hours: float = 0.0
    runs: int = 0
    events: int = 0
    effects: int = 0
    faults: Counter[str] = field(default_factory=Counter)  # how many of each kind have happened
    violation: tuple[Schedule, Violation] | None = None  # the first violation, with its schedule


def simulate(planned: Iterable[Schedule], report_hours: Callable[[float], None] = lambda _hours: None) -> Tally:
    """Run schedules one after the other, up to the first violation.

    Args:
        planned: the schedules.
        report_hours: called with the simulated hours so far.
    """
    tally = Tally()
    for schedule in planned:
        outcome = run(schedule, lambda hours: report_hours(tally.hours + hours))
        tally.hours += outcome.hours
        tally.runs += 1
        tally.events += outcome.events
        tally.effects += outcome.effects
        tally.faults.update(outcome.counts)
        if outcome.violation is not None:
            tally.violation = schedule, outcome.violation
            break
    return tally
