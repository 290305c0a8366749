"""The state machine: which event leads from which phase to which, run by the `transitions` library.

One table lists every transition. The machine, the diagram and the exhaustive tests are built from these rows
alone. A pair of phase and event that is not here is refused. Guards are named conditions on the previous phase or on
how the controller was started; `PhaseMachine` evaluates them.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from functools import cache, partial
from typing import Any, NamedTuple

from state.machine.event import EventKind, Phase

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
    REPAIRING = "repairing"  # HEALING has no parameter trial
    OTHER_TRIAL = "other_trial"  # another group of parameters has an open trial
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
    # A repair concerns a single node, so the others are governed as usual meanwhile.
    Row(P.GOVERNING, E.REPAIRS_BEGAN, Guard.ALWAYS, P.HEALING),
    Row(P.HEALING, E.REPAIRS_ENDED, Guard.REPAIRING, P.GOVERNING),
    *(Row(P.HEALING, event, Guard.REPAIRING, P.ISOLATING) for event in _ON_NODES),
    # A search can take twenty minutes, so nodes return meanwhile.
    Row(P.HEALING, E.RESTORATION_INTENDED, Guard.AS_DAEMON, P.HEALING),
    Row(P.GOVERNING, E.TRIAL_STARTED, Guard.ALWAYS, P.HEALING),
    Row(P.PHASE_IV, E.TRIAL_STARTED, Guard.ALWAYS, P.HEALING),
    *(Row(P.HEALING, event, Guard.OTHER_TRIAL, P.HEALING) for event in (E.TRIAL_STARTED, *_TRIAL_ENDS)),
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
    *_safe_mode_rows(P.SAFE_MODE, E.TRIAL_KEPT),  # if the rollback of another group has led there
    # In these phases the policy isolates no node, and renews the time limits of isolated ones.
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
        repairing: no parameter trial is open.
        other_trial: a trial is open besides that of the event's group of parameters.
        overruled: a person orders it, and only doubts about the evidence hold SAFE_MODE.
    """

    coherent: bool = False
    held: bool = False
    in_flight: bool = False
    overruled: bool = False
    repairing: bool = False
    other_trial: bool = False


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
    Guard.REPAIRING: lambda machine: machine.facts.repairing,
    Guard.OTHER_TRIAL: lambda machine: machine.facts.other_trial,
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
