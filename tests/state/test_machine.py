"""The state machine: its return from holds, and its refusals."""

import itertools

import pytest

from state.machine.event import EventKind, EventKind as E, Phase
from state.machine.state_machine import TABLE, Facts, Guard, PhaseMachine, mermaid


def moved(*events, daemon=False, phase=Phase.IDLE):
    machine = PhaseMachine(daemon=daemon, phase=phase)
    for event in events:
        assert machine.fire(event) is None, event
    return machine


P, CHECKED = Phase, (Phase.PHASE_I, Phase.PHASE_II, Phase.PHASE_III)
ISOLATE, HEAL = (P.PHASE_III, P.GOVERNING), (P.GOVERNING, P.PHASE_IV)


@pytest.mark.parametrize(
    ("origin", "events", "after"),
    [
        # Excursions return to where they began.
        *((origin, (E.ISOLATION_INTENDED, E.RESTORATION_INTENDED, E.ACTIONS_SETTLED), origin) for origin in ISOLATE),
        *((origin, (E.TRIAL_STARTED, end), origin) for origin in HEAL for end in (E.TRIAL_KEPT, E.TRIAL_ROLLED_BACK)),
        *((origin, (E.ISOLATION_INTENDED, E.STORM_DETECTED, E.SAFE_MODE_LEFT), origin) for origin in ISOLATE),
        # A phase that passes meanwhile leads to the next one.
        (P.PHASE_I, (E.INVARIANT_BREACHED, E.PHASE_PASSED, E.SAFE_MODE_LEFT), P.PHASE_II),
        (P.PHASE_II, (E.INVARIANT_BREACHED, E.PHASE_PASSED, E.SAFE_MODE_LEFT), P.PHASE_III),
        (P.PHASE_III, (E.STORM_DETECTED, E.PHASE_PASSED, E.SAFE_MODE_LEFT), P.GOVERNING),
        (P.PHASE_III, (E.ISOLATION_INTENDED, E.PHASE_PASSED, E.ACTIONS_SETTLED), P.GOVERNING),
        # A run ends with a failed phase.
        *((P.PHASE_III, (E.STORM_DETECTED, end), P.CRITICAL_DISSONANCE) for end in (E.PHASE_FAILED, E.PHASE_UNDECIDED)),
    ],
)
def test_where_excursions_lead(origin, events, after):
    """From ISOLATING, HEALING and SAFE_MODE the controller returns to its phase."""
    assert moved(*events, phase=origin).phase is after


def test_a_phase_that_fails_in_safe_mode():
    """A daemon stays in SAFE_MODE and retries later."""
    for event in (E.PHASE_FAILED, E.PHASE_UNDECIDED):
        machine = moved(E.STORM_DETECTED, event, daemon=True, phase=P.PHASE_III)
        assert (machine.phase, machine.came_from) == (P.SAFE_MODE, P.PHASE_III)


@pytest.mark.parametrize("origin", [*CHECKED, P.GOVERNING])
def test_a_pause_returns_to_the_interrupted_state(origin):
    """That is the phase, ISOLATING or SAFE_MODE."""
    for facts, after in (
        (Facts(), origin),
        (Facts(in_flight=True), P.ISOLATING),
        (Facts(held=True, in_flight=True), P.SAFE_MODE),
    ):
        machine = moved(E.PAUSED, phase=origin)
        assert machine.fire(E.RESUMED, facts) is None
        assert (machine.phase, machine.came_from) == (after, origin)


def test_refusals_explain_themselves():
    """An unknown pair is named as such, and a guarded one with its guards."""
    machine = PhaseMachine(daemon=False)
    assert str(machine.fire(E.TRIAL_KEPT)) == "TRIAL_KEPT is not allowed in IDLE"
    machine = PhaseMachine(daemon=False, phase=Phase.HEALING, came_from=Phase.IDLE)
    guards = "other_trial, came_from_there, came_from_there"
    assert str(machine.fire(E.TRIAL_KEPT)) == f"TRIAL_KEPT in HEALING was refused by {guards}"


def accepting_guards(*, daemon, facts):
    """The guards that hold."""
    return {
        Guard.ALWAYS,
        Guard.AS_DAEMON if daemon else Guard.AS_RUN,
        Guard.COHERENT if facts.coherent else Guard.DISSONANT,
        *([Guard.HELD] if facts.held else []),
        *([Guard.IN_FLIGHT] if facts.in_flight else []),
        *([Guard.OVERRULED] if facts.overruled else []),
    }


@pytest.mark.proof
@pytest.mark.parametrize("phase", Phase)
@pytest.mark.parametrize("came_from", [P.PHASE_I, P.PHASE_II, P.PHASE_III, P.GOVERNING, P.PHASE_IV])
@pytest.mark.parametrize("daemon", [False, True], ids=["run", "daemon"])
def test_every_event_moves_or_is_refused_as_the_table_says(phase, came_from, daemon):
    """Each pair of state and event leads to the state in its row, or is refused with the guards."""
    machine = PhaseMachine(daemon=daemon)
    for event, facts in itertools.product(
        EventKind, itertools.starmap(Facts, itertools.product((False, True), repeat=4))
    ):
        yes = accepting_guards(daemon=daemon, facts=facts)
        rows = [row for row in TABLE if row.source is phase and row.event is event]
        holds = [r for r in rows if r.guard in yes or (r.guard is Guard.CAME_FROM and r.destination is came_from)]
        machine.state, machine.came_from = phase.value, came_from
        refusal = machine.fire(event, facts)
        if holds:
            assert refusal is None
            assert machine.phase is holds[0].destination
        else:
            assert machine.phase is phase
            assert (refusal.phase, refusal.event, refusal.guards) == (phase, event, tuple(row.guard for row in rows))


def test_phase_numbers_are_permanent():
    """Dashboards store these numbers."""
    assert " ".join(f"{phase.value}={phase.number}" for phase in Phase) == (
        "IDLE=0 PHASE_I=1 PHASE_II=2 PHASE_III=3 GOVERNING=4 ISOLATING=5 HEALING=6 PHASE_IV=7 SAFE_MODE=8 PAUSED=9 "
        "COHERENT_LOCK=200 CRITICAL_DISSONANCE=500"
    )
    assert [phase for phase in Phase if phase.final] == [P.COHERENT_LOCK, P.CRITICAL_DISSONANCE]
    assert all(phase.meaning for phase in Phase)


def test_diagram_shows_every_transition():
    """The diagram is made from the table: every row's event stands on the arrow between its states."""
    text = mermaid()
    for row in TABLE:
        arrow = next(line for line in text.splitlines() if line.startswith(f"    {row.source} --> {row.destination}:"))
        assert row.event in arrow
    assert text.startswith("stateDiagram-v2\n    [*] --> IDLE\n")
