"""The rules that hold in every trial, judged by the program's own record."""

import math
import random
from unittest import mock

import pytest
from hazardous_program import OWNERS, GovernedProgram, Program
from hypothesis import given, settings, strategies as st

from state.action import TryParameters
from state.healing import Change
from state.healing.runner import DEADLINE_TICKS
from state.healing.strategy import Need, Plan, Step, Strategy
from state.healing.system import HealedSystem
from state.healing.verdict import Claim, Support
from state.journal.records import ProposalStatus
from state.machine.event import EventKind as E, Phase

DEATHS = ("null", "silent", "mute")
OUTAGE_MAX_S = 10


def healed(**program):
    stage = GovernedProgram(Program(**program))
    stage.until(E.TRIAL_KEPT, 900)
    return stage


def submitted(stage, **values):
    """Submit values, and return their proposal once it has ended."""
    proposal = stage.state.proposals[stage.command(TryParameters(values)).proposal]
    for _ in range(600):
        stage.tick()
        if proposal.over:
            return proposal
    pytest.fail(f"{proposal} has not ended")


def reckless(seed, *, chance_of_step=0.03):
    """Let a strategy heal that sets any values at any time, and claims anything about them."""
    rng = random.Random(seed)

    class Reckless(Strategy):
        directions = ("reckless",)
        takes_steps = True
        rests_on_baseline = False
        measures_delay = rng.random() < 0.5

        def propose(self, situation):
            return Plan(Change("reckless", self._values(situation), "why not"), Need(("wait_ms",)))

        def next_step(self, _trial, situation):
            return Step(self._values(situation), "why not") if rng.random() < chance_of_step else None

        def is_rollback_worse(self, _trial):
            return rng.random() < 0.7

        def claim(self, _trial, _state):
            return Claim(support=rng.choice(list(Support)), kept_for=rng.choice(("", "it acts later")))

        def _values(self, situation):
            return situation.present | {"workers": rng.randint(2, 40), "cache": rng.choice((100, 150, 300))}

    return mock.patch.object(HealedSystem, "strategies", (Reckless(),))


# --- any strategy, and any hazard

PROGRAMS = st.builds(
    Program,
    multiple=st.sampled_from((1, 1, 5)),
    cap=st.sampled_from((math.inf, 15.0)),
    refuses_above=st.sampled_from((math.inf, 14.0, 24.0)),
    dies_above=st.sampled_from((math.inf, 12.0, 17.0, 30.0)),
    death=st.sampled_from(DEATHS),
    unknown=st.sampled_from(("", "", "refused")),
)
HAZARDS = st.dictionaries(
    st.integers(60, 400), st.sampled_from(("crash", "restart", "person", "no writes")), max_size=4
)


class Referee:
    """Lets the hazards happen, and checks the rules after each second."""

    def __init__(self, program, hazards):
        self.stage = GovernedProgram(program)
        self.program = program
        self.hazards = hazards
        self.owners = dict(OWNERS)
        self.has_other_writer = False
        self.persons = None  # the cache that a person has set, until the next trial begins
        self.writes_return_s = 0
        self.excused_s = -math.inf  # until when IACE could not act

    def run(self, seconds):
        stage, program = self.stage, self.program
        for second in range(seconds):
            seen = len(stage.events)
            self._let_happen(self.hazards.get(second))
            program.takes_writes = program.now_s >= self.writes_return_s
            stage.tick()
            for event in stage.events[seen:]:
                self._check_event(event)
            self._check_values()

    def _let_happen(self, hazard):
        program = self.program
        if hazard == "crash" and program.takes_writes and not program.is_dead:
            self.stage.restart()
            self.excused_s = max(self.excused_s, program.now_s)
        elif hazard == "restart":
            program.values = dict(self.owners)
            self.has_other_writer = True
        elif hazard == "person" and not program.is_dead:
            self.persons = self.owners["cache"] = program.values["cache"] = 200.0 + program.now_s % 50
            self.has_other_writer = True
        elif hazard == "no writes":
            self.writes_return_s = program.now_s + 25
            self.excused_s = self.writes_return_s + 180  # it waits for a late write, and then repeats the rollback

    def _check_event(self, event):
        program = self.program
        if event.kind is E.TRIAL_STARTED:
            self.persons = None
            self.before = event.data["from"]
        elif event.kind is E.TRIAL_KEPT and event.data["replaced"]:
            assert self.has_other_writer, "rule 3: IACE's own values were taken for somebody else's"
        elif event.kind is E.TRIAL_KEPT:
            assert program.now_s not in program.dead_s, "rule 5: values were kept without their KPIs"
            assert not (program.unknown and event.data["healed"]), "rule 5: healed, with an unknown KPI"
            is_new_breach = self.before["workers"] <= program.refuses_above < program.past[-1]["workers"]
            assert program.unknown or not is_new_breach, "rule 4: values were kept that break a limit"

    def _check_values(self):
        program, state = self.program, self.stage.state
        assert self.persons in (None, program.values["cache"]), "rule 3: a person's value was undone"
        if program.now_s in program.dead_s and program.now_s > self.excused_s + OUTAGE_MAX_S:
            assert program.outages_s[-1] <= OUTAGE_MAX_S, "rules 1 and 2: a fatal step has stayed"
        if state.trial is None and state.failed_rollback is None:
            kept = {name: tuned.healed for name, tuned in state.tuned.items()}
            unaccounted = [
                name for name, value in program.values.items() if value not in (self.owners[name], kept.get(name))
            ]
            assert not unaccounted, "rule 6: values apply that neither the owner has set nor a trial has kept"


@settings(max_examples=150, deadline=None, derandomize=True)
@given(PROGRAMS, HAZARDS, st.integers(0, 1000))
def test_the_rules_hold_for_any_strategy(program, hazards, seed):
    """They do so through crashes, silence, rounding, restarts, other writers and a setter that fails."""
    with reckless(seed):
        Referee(program, hazards).run(450)


@settings(max_examples=12, deadline=None, derandomize=True)
@given(PROGRAMS, HAZARDS)
def test_the_rules_hold_for_the_real_strategies(program, hazards):
    """The search gets no other treatment."""
    Referee(program, hazards).run(450)


# --- each rule


def test_a_trial_that_never_ends_has_a_deadline():
    """Rule 1: a strategy that steps on for ever is stopped after an hour."""
    with reckless(1, chance_of_step=0.5), mock.patch("state.healing.before_healing.BeforeHealing.undo_if_worse"):
        stage = GovernedProgram(Program())
        started = stage.until(E.TRIAL_STARTED)
        stage.tick(DEADLINE_TICKS + 5)
    end = next(event for event in stage.events if event.kind in (E.TRIAL_KEPT, E.ROLLBACK_INTENDED))
    assert end.at_s - started.at_s == pytest.approx(DEADLINE_TICKS, abs=3)


@pytest.mark.parametrize("death", DEATHS)
def test_a_failed_rollback_is_repeated_until_it_works(death):
    """Rule 1: also without ticks; governing then goes on."""
    program = Program(dies_above=12.0, death=death)
    stage = GovernedProgram(program)
    while not program.is_dead:
        stage.tick()
    program.takes_writes = False
    stage.until(E.ROLLBACK_REPEATED)
    assert (stage.state.phase, stage.state.failed_rollback.number) == (Phase.SAFE_MODE, 1)
    program.takes_writes = True
    stage.until(E.SAFE_MODE_LEFT, 70)
    assert (program.values, stage.state.failed_rollback) == (OWNERS, None)


@pytest.mark.parametrize("death", DEATHS)
def test_a_fatal_step_is_taken_back_once_and_the_gain_before_it_stays(death):
    """Rule 2: the bound also outlasts a restart."""
    stage = healed(dies_above=17.0, death=death)
    assert 10 < stage.program.values["workers"] <= 17
    stage.restart()
    stage.tick(900)
    assert stage.program.outages_s == [8]


def test_a_fatal_step_is_not_repeated_after_a_crash_in_its_outage():
    """Rules 1 and 2: the new controller cannot connect, but takes the step back and learns the bound."""
    program = Program(dies_above=17.0, death="silent")
    stage = GovernedProgram(program)
    while not program.is_dead:
        stage.tick()
    stage.restart(down_s=2)
    stage.tick(900)
    assert len(program.outages_s) == 1
    assert 10 < program.values["workers"] <= 17


def test_kpis_that_do_not_return_after_the_step_back_give_no_bound():
    """Rule 2: the cause was something else, such as a night without requests."""
    program = Program()
    stage = GovernedProgram(program)
    stage.until(E.TRIAL_APPLIED)
    program.dies_above = 0.0
    assert not stage.until(E.SILENCE_REVIEWED, 400).data["was_cause"]
    assert program.values == OWNERS
    program.dies_above = math.inf
    assert stage.until(E.TRIAL_KEPT, 1500).data["healed"]


@pytest.mark.parametrize(("alteration", "workers"), [({"multiple": 10}, {20, 30}), ({"cap": 16.0}, {16})])
def test_a_program_that_rounds_or_caps_is_healed(alteration, workers):
    """Rule 3: the values are IACE's own, so the owner's stay the usual ones."""
    stage = healed(**alteration)
    assert stage.program.values["workers"] in workers
    assert stage.state.tuned["workers"].usual == OWNERS["workers"]
    assert not stage.of(E.TRIAL_KEPT)[0].data["replaced"]


def test_proven_values_return_at_once_after_each_restart_of_the_program():
    """Rule 3: that also holds if IACE has restarted meanwhile."""
    stage = healed()
    proven = dict(stage.program.values)
    for _ in range(4):
        stage.tick(150)
        stage.program.values = dict(OWNERS)
        stage.tick(2)
        stage.restart()
        assert stage.until(E.TRIAL_STARTED, 40).data["reason"].endswith("these values have helped before")
        assert stage.until(E.TRIAL_KEPT).data["healed"]
        assert stage.program.values == proven


def test_a_gain_does_not_buy_a_breach_of_a_limit_of_zero():
    """Rule 4: neither the search nor a person's values get past it, however much they gain."""
    stage = healed(needed=25.0, refuses_above=16.0)
    assert 10 < stage.program.values["workers"] <= 16
    stage.program.needed = 400.0
    stage.tick(900)
    assert all(event.data["measured"]["refused"] == 0.0 for event in stage.of(E.TRIAL_KEPT))
    proposal = submitted(stage, workers=17.0)
    assert proposal.status is ProposalStatus.ROLLED_BACK
    assert "refused outside a limit that held" in proposal.reason


def test_a_kpi_that_first_appears_outside_its_limit_counts_against_the_step():
    """Rule 4: a counter of errors may not exist before the first one."""
    stage = GovernedProgram(Program(refuses_above=10.0, unknown="refused"))
    while stage.program.values["workers"] <= OWNERS["workers"]:
        stage.tick()
    stage.program.unknown = ""
    assert stage.until(E.ROLLBACK_INTENDED, 10).data["reason"] == "refused has appeared outside its limit"


def test_it_heals_by_the_known_kpis_and_verifies_nothing():
    """Rule 5: a person's values are kept only for a gain that can be measured."""
    stage = healed(unknown="refused")
    kept = stage.of(E.TRIAL_KEPT)[0].data
    assert {name: kept[name] for name in ("healed", "improved", "unverified")} == {
        "healed": False,
        "improved": True,
        "unverified": ["refused"],
    }
    assert submitted(stage, cache=120.0).status is ProposalStatus.ROLLED_BACK
