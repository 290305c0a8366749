"""Defines the phases, their transitions, and the durable events from which the state is rebuilt.

An event is a past fact and carries plant time, so that the same run gives the same journal; only what a person has
limited in time also carries its end on that person's clock. Everything that the durable state needs is in `data` as
plain JSON values; applying the same events again gives the same state.

One table lists every transition. The machine, the diagram and the exhaustive tests are built from these rows
alone. A pair of phase and event that is not here is refused. Guards are named conditions on the previous phase or on
how the controller was started; `PhaseMachine` evaluates them.
"""

import json
import math
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from functools import cache, partial
from typing import Any, NamedTuple, Self


class EventKind(StrEnum):
    """Every kind of durable event."""

    RUN_STARTED = "RUN_STARTED"
    RESTARTED = "RESTARTED"
    PLANT_LOST = "PLANT_LOST"
    PHASE_PASSED = "PHASE_PASSED"
    PHASE_FAILED = "PHASE_FAILED"
    PHASE_UNDECIDED = "PHASE_UNDECIDED"
    GRAVITY_WELL_CONFIRMED = "GRAVITY_WELL_CONFIRMED"
    GRAVITY_WELL_GONE = "GRAVITY_WELL_GONE"
    ISOLATION_BLOCKED = "ISOLATION_BLOCKED"
    PRECAUTION_TAKEN = "PRECAUTION_TAKEN"
    PRECAUTION_ENDED = "PRECAUTION_ENDED"
    ISOLATION_INTENDED = "ISOLATION_INTENDED"
    RENEWAL_INTENDED = "RENEWAL_INTENDED"
    RESTORATION_INTENDED = "RESTORATION_INTENDED"
    ACTION_APPLIED = "ACTION_APPLIED"
    ACTION_REFUSED = "ACTION_REFUSED"
    ACTION_UNKNOWN = "ACTION_UNKNOWN"
    ISOLATION_VERIFIED = "ISOLATION_VERIFIED"
    RENEWAL_VERIFIED = "RENEWAL_VERIFIED"
    RESTORATION_VERIFIED = "RESTORATION_VERIFIED"
    ISOLATION_FAILED = "ISOLATION_FAILED"
    RENEWAL_FAILED = "RENEWAL_FAILED"
    ACTION_ABANDONED = "ACTION_ABANDONED"
    ISOLATION_EXPIRED = "ISOLATION_EXPIRED"
    ISOLATION_JUDGED = "ISOLATION_JUDGED"
    LEFT_IN_ENDED = "LEFT_IN_ENDED"
    NODE_TAKEN_OVER = "NODE_TAKEN_OVER"
    ISOLATION_REQUESTED = "ISOLATION_REQUESTED"
    ISOLATION_REQUEST_ENDED = "ISOLATION_REQUEST_ENDED"
    ZONE_SHIFT_STARTED = "ZONE_SHIFT_STARTED"
    ZONE_SHIFT_ENDED = "ZONE_SHIFT_ENDED"
    ACTIONS_SETTLED = "ACTIONS_SETTLED"
    PROBATION_ADVANCED = "PROBATION_ADVANCED"
    NODE_READMITTED = "NODE_READMITTED"
    OFFENCE_FORGIVEN = "OFFENCE_FORGIVEN"
    NODE_FORGOTTEN = "NODE_FORGOTTEN"
    NODE_FLAPPING = "NODE_FLAPPING"
    TRIAL_STARTED = "TRIAL_STARTED"
    TRIAL_APPLIED = "TRIAL_APPLIED"
    TRIAL_KEPT = "TRIAL_KEPT"
    ROLLBACK_INTENDED = "ROLLBACK_INTENDED"
    TRIAL_ROLLED_BACK = "TRIAL_ROLLED_BACK"
    ROLLBACK_FAILED = "ROLLBACK_FAILED"
    HEALING_EXHAUSTED = "HEALING_EXHAUSTED"
    STORM_DETECTED = "STORM_DETECTED"
    SENSORS_DOUBTED = "SENSORS_DOUBTED"
    INVARIANT_BREACHED = "INVARIANT_BREACHED"
    SAFE_MODE_LEFT = "SAFE_MODE_LEFT"
    PAUSE_REQUESTED = "PAUSE_REQUESTED"
    PAUSED = "PAUSED"
    RESUMED = "RESUMED"
    SERVICE_PAUSED = "SERVICE_PAUSED"
    SERVICE_RESUMED = "SERVICE_RESUMED"
    DEPLOYMENT_STARTED = "DEPLOYMENT_STARTED"
    DEPLOYMENT_ENDED = "DEPLOYMENT_ENDED"
    COMMANDED = "COMMANDED"
    COMMAND_REFUSED = "COMMAND_REFUSED"
    REQUESTS_REFUSED = "REQUESTS_REFUSED"
    CONFIG_RELOADED = "CONFIG_RELOADED"
    NODE_EXEMPTED = "NODE_EXEMPTED"
    EXEMPTION_ENDED = "EXEMPTION_ENDED"
    PROPOSAL_DECIDED = "PROPOSAL_DECIDED"
    PROBE_INTENDED = "PROBE_INTENDED"
    PROBE_ENDED = "PROBE_ENDED"
    WINDOW_ENDED = "WINDOW_ENDED"
    PROPOSAL_WRITTEN = "PROPOSAL_WRITTEN"
    RUN_ENDED = "RUN_ENDED"
    STOPPED = "STOPPED"
    SNAPSHOT = "SNAPSHOT"


@dataclass(frozen=True, slots=True)
class Event:
    """One durable fact.

    Attributes:
        kind: what happened.
        at_s: plant time, s.
        data: JSON values only; numbers are finite.
    """

    kind: EventKind
    at_s: float
    data: Mapping[str, Any] = field(default_factory=dict)

    def canonical(self) -> bytes:
        """The one byte form that is hashed: sorted keys, no spaces, UTF-8, shortest floats.

        Raises:
            ValueError: a number is NaN or infinite, which JSON cannot carry.
        """
        if not math.isfinite(self.at_s):
            raise ValueError(f"expected a finite event time, got {self.at_s}")
        body = {"kind": self.kind.value, "at_s": self.at_s, "data": self.data}
        return json.dumps(body, sort_keys=True, separators=(",", ":"), ensure_ascii=False, allow_nan=False).encode()


class Phase(StrEnum):
    """The phase of the controller.

    Dashboards and alerts store the numbers, so a number is never reused, and a new phase takes a new one.

    Attributes:
        number: the permanent number of the state.
        meaning: a short description.
    """

    number: int
    meaning: str

    IDLE = "IDLE", 0, "nothing governed yet"
    PHASE_I = "PHASE_I", 1, "core system initialisation"
    PHASE_II = "PHASE_II", 2, "transaction security"
    PHASE_III = "PHASE_III", 3, "field security"
    GOVERNING = "GOVERNING", 4, "gravity-well daemon"
    ISOLATING = "ISOLATING", 5, "an isolation or re-admission is not yet verified"
    HEALING = "HEALING", 6, "a parameter trial is under way"
    PHASE_IV = "PHASE_IV", 7, "improvement proposal and corrections"
    SAFE_MODE = "SAFE_MODE", 8, "observes and alerts, but changes nothing"
    PAUSED = "PAUSED", 9, "held by an operator"
    COHERENT_LOCK = "COHERENT_LOCK", 200, "all phases passed, KPIs within limits"
    CRITICAL_DISSONANCE = "CRITICAL_DISSONANCE", 500, "the run ended without coherent lock"

    def __new__(cls, name: str, number: int = 0, meaning: str = "") -> Self:
        """Create a phase whose value is its name."""
        phase = str.__new__(cls, name)
        phase._value_, phase.number, phase.meaning = name, number, meaning
        return phase

    @property
    def final(self) -> bool:
        """True where a run has ended."""
        return self in (Phase.COHERENT_LOCK, Phase.CRITICAL_DISSONANCE)


BEFORE_GOVERNING = (Phase.IDLE, Phase.PHASE_I, Phase.PHASE_II, Phase.PHASE_III)  # nodes are not yet watched over


E = EventKind
P = Phase


class Guard(StrEnum):
    """A condition that must hold for the row to apply."""

    ALWAYS = "always"
    AS_RUN = "as_run"
    AS_DAEMON = "as_daemon"
    HELD = "held"
    IN_FLIGHT = "in_flight"
    OVERRULED = "overruled"
    CAME_FROM = "came_from_there"  # the destination is the interrupted phase
    COHERENT = "coherent_outcome"
    DISSONANT = "dissonant_outcome"


class Row(NamedTuple):
    """In phase `source`, `event` leads to `destination` if `guard` holds; the first such row applies."""

    source: P
    event: E
    guard: Guard
    destination: P


def _failing_rows(phase: P) -> tuple[Row, ...]:
    """A run ends when a phase has not passed; a daemon tries again later."""
    outcomes = ((Guard.AS_RUN, P.CRITICAL_DISSONANCE), (Guard.AS_DAEMON, P.SAFE_MODE))
    return tuple(Row(phase, event, guard, after) for event in _NOT_PASSED for guard, after in outcomes)


def _phase_rows(phase: P, following: P) -> tuple[Row, ...]:
    return (
        Row(phase, E.PHASE_PASSED, Guard.ALWAYS, following),
        *_failing_rows(phase),
    )


def _safe_mode_rows(phase: P, *causes: E) -> tuple[Row, ...]:
    return tuple(Row(phase, cause, Guard.ALWAYS, P.SAFE_MODE) for cause in causes)


PAUSABLE = (P.PHASE_I, P.PHASE_II, P.PHASE_III, P.GOVERNING, P.ISOLATING, P.SAFE_MODE)
_IN_PAUSE = (E.RENEWAL_INTENDED, E.ISOLATION_FAILED, E.INVARIANT_BREACHED)
_NOT_PASSED = (E.PHASE_FAILED, E.PHASE_UNDECIDED)
_TRIAL_ENDS = (E.TRIAL_KEPT, E.TRIAL_ROLLED_BACK)
_ISOLATING_FROM = (P.PHASE_III, P.GOVERNING, P.ISOLATING)
_ON_NODES = (E.ISOLATION_INTENDED, E.RESTORATION_INTENDED, E.RENEWAL_INTENDED)
_RETURNS = (P.PHASE_I, P.PHASE_II, P.PHASE_III, P.GOVERNING)

TABLE: tuple[Row, ...] = (
    Row(P.IDLE, E.RUN_STARTED, Guard.ALWAYS, P.PHASE_I),
    *_phase_rows(P.PHASE_I, P.PHASE_II),
    *_phase_rows(P.PHASE_II, P.PHASE_III),
    *_phase_rows(P.PHASE_III, P.GOVERNING),
    # Phase III proves gravity gating with the real policy, so it isolates and re-admits like the daemon does.
    *(Row(phase, event, Guard.ALWAYS, P.ISOLATING) for phase in _ISOLATING_FROM for event in _ON_NODES),
    *(Row(P.ISOLATING, E.ACTIONS_SETTLED, Guard.CAME_FROM, phase) for phase in (P.PHASE_III, P.GOVERNING)),
    Row(P.GOVERNING, E.TRIAL_STARTED, Guard.ALWAYS, P.HEALING),
    Row(P.PHASE_IV, E.TRIAL_STARTED, Guard.ALWAYS, P.HEALING),
    *(Row(P.HEALING, end, Guard.CAME_FROM, phase) for end in _TRIAL_ENDS for phase in (P.GOVERNING, P.PHASE_IV)),
    *_safe_mode_rows(P.PHASE_I, E.INVARIANT_BREACHED),
    *_safe_mode_rows(P.PHASE_II, E.INVARIANT_BREACHED),
    *_safe_mode_rows(P.PHASE_III, E.STORM_DETECTED, E.SENSORS_DOUBTED, E.INVARIANT_BREACHED),
    *_safe_mode_rows(P.GOVERNING, E.STORM_DETECTED, E.SENSORS_DOUBTED, E.INVARIANT_BREACHED),
    *_safe_mode_rows(P.ISOLATING, E.STORM_DETECTED, E.SENSORS_DOUBTED, E.ISOLATION_FAILED, E.INVARIANT_BREACHED),
    # A storm during a trial rolls the trial back first: SAFE_MODE changes nothing, and a trial must not outlive it.
    *_safe_mode_rows(P.HEALING, E.ROLLBACK_FAILED, E.INVARIANT_BREACHED),
    *_safe_mode_rows(P.PHASE_IV, E.INVARIANT_BREACHED),
    # A phase may end while its own isolation is still in flight, or after it has led to a hold.
    Row(P.ISOLATING, E.PHASE_PASSED, Guard.ALWAYS, P.ISOLATING),
    *_failing_rows(P.ISOLATING),
    *_failing_rows(P.SAFE_MODE),
    *_safe_mode_rows(P.SAFE_MODE, E.PHASE_PASSED),
    # What was in flight when SAFE_MODE began is still read back there.
    *_safe_mode_rows(P.SAFE_MODE, E.ISOLATION_FAILED, E.TRIAL_ROLLED_BACK, E.ROLLBACK_FAILED, E.INVARIANT_BREACHED),
    # In these phases the policy isolates and restores no node, and renews the time limits of isolated ones.
    *(Row(phase, E.RENEWAL_INTENDED, Guard.ALWAYS, phase) for phase in (P.SAFE_MODE, P.HEALING, P.PHASE_IV)),
    # Doubtful evidence holds the policy, but not operators: the hold continues while their action is executed.
    Row(P.SAFE_MODE, E.ISOLATION_INTENDED, Guard.OVERRULED, P.SAFE_MODE),
    Row(P.SAFE_MODE, E.RESTORATION_INTENDED, Guard.OVERRULED, P.SAFE_MODE),
    # A phase whose checks are unfinished resumes; a daemon repeats the checks of a failed one.
    Row(P.SAFE_MODE, E.SAFE_MODE_LEFT, Guard.IN_FLIGHT, P.ISOLATING),
    *(Row(P.SAFE_MODE, E.SAFE_MODE_LEFT, Guard.CAME_FROM, phase) for phase in _RETURNS),
    # Pause: nothing new starts, actions in flight are read back, and isolated nodes stay isolated.
    *(Row(phase, E.PAUSED, Guard.ALWAYS, P.PAUSED) for phase in PAUSABLE),
    *(Row(P.PAUSED, event, Guard.ALWAYS, P.PAUSED) for event in _IN_PAUSE),
    Row(P.PAUSED, E.RESUMED, Guard.HELD, P.SAFE_MODE),
    Row(P.PAUSED, E.RESUMED, Guard.IN_FLIGHT, P.ISOLATING),
    *(Row(P.PAUSED, E.RESUMED, Guard.CAME_FROM, phase) for phase in _RETURNS),
    Row(P.GOVERNING, E.WINDOW_ENDED, Guard.ALWAYS, P.PHASE_IV),
    Row(P.PHASE_IV, E.RUN_ENDED, Guard.COHERENT, P.COHERENT_LOCK),
    *(Row(phase, E.RUN_ENDED, Guard.DISSONANT, P.CRITICAL_DISSONANCE) for phase in P if phase is not P.COHERENT_LOCK),
)

TRIGGERS: frozenset[EventKind] = frozenset(row.event for row in TABLE)
EXCURSIONS = frozenset({Phase.ISOLATING, Phase.HEALING, Phase.SAFE_MODE, Phase.PAUSED})
FOLLOWING = {Phase.PHASE_I: Phase.PHASE_II, Phase.PHASE_II: Phase.PHASE_III, Phase.PHASE_III: Phase.GOVERNING}


@dataclass(frozen=True, slots=True)
class Facts:
    """Facts that the guards need and the machine does not know.

    Attributes:
        coherent: the run's outcome is COHERENT_LOCK.
        held: there is a reason for SAFE_MODE.
        in_flight: an action on a node is not verified yet.
        overruled: a person orders it, and only doubts about the evidence hold SAFE_MODE.
    """

    coherent: bool = False
    held: bool = False
    in_flight: bool = False
    overruled: bool = False


_NO_FACTS = Facts()


@dataclass(frozen=True, slots=True)
class TransitionRefusal:
    """Why `event` changed nothing in `phase`: the table has no row for it, or the guards of all its rows refused."""

    phase: Phase
    event: EventKind
    guards: tuple[Guard, ...]

    def __str__(self) -> str:
        if not self.guards:
            return f"{self.event} is not allowed in {self.phase}"
        return f"{self.event} in {self.phase} was refused by {', '.join(self.guards)}"


class PhaseMachine:
    """The controller's state, moved only along the rows of the table.

    `came_from` is the state to which ISOLATING, HEALING, SAFE_MODE and PAUSED return; it is remembered when the first
    of them is entered, and moves on where a phase passes meanwhile.

    `transitions` raises on a pair that is not in the table. Here that becomes a `TransitionRefusal` with the guards
    that refused, because a refused transition is journaled and explained, instead of crashing the controller.

    Args:
        daemon: True under `iace govern`, where a failed phase is retried from SAFE_MODE instead of ending.
    """

    def __init__(self, *, daemon: bool, phase: Phase = Phase.IDLE, came_from: Phase = Phase.IDLE) -> None:
        self.daemon = daemon
        self.came_from = came_from
        self.facts = Facts()
        self.state: str = phase.value  # the attribute that `transitions` moves

    @property
    def phase(self) -> Phase:
        """The present state."""
        return _PHASES[self.state]

    def fire(self, event: EventKind, facts: Facts = _NO_FACTS) -> TransitionRefusal | None:
        """Make the transition for `event`; returns None, or why it was refused."""
        source = self.phase
        rows = _ROWS.get((source, event), ())
        self.facts = facts
        # `rows` is asked first because `transitions` raises on a pair that it does not know.
        if not rows or not _engine().events[event.value].trigger(self):
            return TransitionRefusal(source, event, tuple(row.guard for row in rows))
        if self.phase in EXCURSIONS and source not in EXCURSIONS:
            self.came_from = source
        elif event is EventKind.PHASE_PASSED and self.phase in EXCURSIONS:
            self.came_from = FOLLOWING.get(self.came_from, self.came_from)
        return None


_HOLDS: Mapping[Guard, Callable[[PhaseMachine], bool]] = {
    Guard.ALWAYS: lambda _: True,
    Guard.AS_RUN: lambda machine: not machine.daemon,
    Guard.AS_DAEMON: lambda machine: machine.daemon,
    Guard.HELD: lambda machine: machine.facts.held,
    Guard.IN_FLIGHT: lambda machine: machine.facts.in_flight,
    Guard.OVERRULED: lambda machine: machine.facts.overruled,
    Guard.COHERENT: lambda machine: machine.facts.coherent,
    Guard.DISSONANT: lambda machine: not machine.facts.coherent,
}


def _holds(row: Row, event: Any) -> bool:  # noqa: ANN401 - the library's own event type
    """Whether the guard of a row holds for the machine that `transitions` is moving."""
    machine: PhaseMachine = event.model
    return machine.came_from is row.destination if row.guard is Guard.CAME_FROM else _HOLDS[row.guard](machine)


_PHASES = {phase.value: phase for phase in Phase}
_ROWS = {(row.source, row.event): tuple(r for r in TABLE if r[:2] == row[:2]) for row in TABLE}


@cache
def _engine() -> Any:  # noqa: ANN401 - the library's `Machine`
    """The one engine that moves every machine: it holds the table and no state, and takes long to build."""
    from transitions import Machine  # noqa: PLC0415 - every command imports this module, and few have phases

    return Machine(
        model=None,
        states=list(_PHASES),
        initial=Phase.IDLE.value,
        transitions=[
            {
                "trigger": row.event.value,
                "source": row.source.value,
                "dest": row.destination.value,
                "conditions": [partial(_holds, row)],
            }
            for row in TABLE
        ],
        auto_transitions=False,
        ignore_invalid_triggers=False,
        send_event=True,
    )


def mermaid() -> str:
    """The diagram as Mermaid text: an arrow for each pair of states, labelled with the events that lead along it."""
    labels: dict[tuple[Phase, Phase], list[str]] = defaultdict(list)
    for row in TABLE:
        guard = "" if row.guard is Guard.ALWAYS else f" [{row.guard}]"
        labels[row.source, row.destination].append(f"{row.event}{guard}")
    lines = ["stateDiagram-v2", f"    [*] --> {Phase.IDLE}"]
    lines += [f"    {a} --> {b}: {'<br/>'.join(events)}" for (a, b), events in labels.items()]
    lines += [f"    {phase} --> [*]" for phase in Phase if phase.final]
    return "\n".join(lines) + "\n"
