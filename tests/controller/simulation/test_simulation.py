"""Simulated runs of the real controller: no invariant is violated, and planted bugs are found."""

import json
from dataclasses import replace
from functools import partial
from itertools import count, islice
from pathlib import Path

import numpy as np
import pytest
from night import at_night
from simulation_bugs import BUGS, plant_bug

from controller.cli import main
from controller.simulation.faults import FULL, Fault, FaultKind, Schedule, draw, load, schedules
from controller.simulation.runner import run, shrink, simulate
from metrics.cluster_assessor import Assessor
from state.governor import Governor

# Each planted bug is found within a day; `make simulate` runs 10,000 hours and 100.
LIGHT_HOURS, LIGHT_PARTS = 100, 1
FULL_HOURS, FULL_PARTS = 2, 2  # CI runs one of the parts
DAY_HOURS = 24.0
RUN_HOURS = 3.0
INVARIANTS_OF = {
    "stale_epoch_accepted": {"stale_epochs_are_fenced"},
    "no_budget_check": {"budgets_hold", "unavailable_nodes_count"},
    "nan_counted": {"isolations_need_evidence"},
    "pause_ignored": {"pause_is_kept"},
    "durations_in_plant_time": {"durations_end_in_time"},
    "wall_clock_timer": {"timers_ignore_clock_steps", "time_is_monotonic"},
    "check_then_act": {"evidence_is_fresh"},
    "storms_counted": {"isolations_need_evidence"},
    "unlimited_readmissions": {"readmissions_are_limited"},
    "operator_drains_ignored": {"operator_drains_are_respected"},
    "health_check_blamed": {"operator_actions_are_no_failures"},
    "operator_drains_not_counted": {"unavailable_nodes_count"},
}
OPERATOR_BUGS = {"operator_drains_ignored", "health_check_blamed", "operator_drains_not_counted"}
OPERATOR_FAULTS = {FaultKind.SICK, FaultKind.FLAP, FaultKind.OUTSIDER, FaultKind.HAND, FaultKind.HEALTH_CHECK}
STORM_BUGS = {"storms_counted", "unlimited_readmissions"}
STORM_FAULTS = {FaultKind.SICK, FaultKind.FLAP, FaultKind.MASS, FaultKind.NOISE, FaultKind.SENSORS}
REGRESSIONS = sorted((Path(__file__).parent / "regressions").glob("*.json"))


def told(tally):
    """The violation with the data to reproduce it; None if all invariants held."""
    if tally.violation is None:
        return None
    schedule, violation = tally.violation
    return f"{violation}; seed {schedule.seed}, {schedule.nodes} nodes, {schedule.hours:g} h of {schedule.world}"


def a_day():
    """Schedules of 24 h in all, without calm."""
    return [draw(seed, RUN_HOURS, 12, calm_s=0.0) for seed in range(21, 21 + int(DAY_HOURS / RUN_HOURS))]


def a_day_of_operator_faults():
    """Schedules of fleets in which only operators, health checks and sick nodes cause events.

    With other faults as well, few nodes are isolated long enough for an operator to take over.
    """
    fleets = (schedule for seed in count(21) if (schedule := draw(seed, RUN_HOURS, 12, calm_s=0.0)).fleet)
    selected = islice(fleets, int(DAY_HOURS / RUN_HOURS))
    return [
        schedule.only([fault for fault in schedule.faults if fault.kind in OPERATOR_FAULTS]) for schedule in selected
    ]


def a_day_of_storms():
    """Schedules of larger plants with simultaneous failures of many nodes, a few sick nodes, and no other faults."""
    stormy = (draw(seed, RUN_HOURS, 40, calm_s=0.0) for seed in count(21))
    selected = islice((schedule for schedule in stormy if any(f.kind is FaultKind.NOISE for f in schedule.faults)), 8)
    return [schedule.only([fault for fault in schedule.faults if fault.kind in STORM_FAULTS]) for schedule in selected]


@pytest.mark.process
@pytest.mark.timeout(900)
@pytest.mark.parametrize("part", range(LIGHT_PARTS))
def test_no_invariant_is_violated_in_the_light_world(part, record_property):
    """During its share of the simulated hours every invariant holds, and after the faults everything settles."""
    tally = simulate(schedules(1_000 * part + 1, LIGHT_HOURS / LIGHT_PARTS))
    assert told(tally) is None
    assert tally.hours == pytest.approx(LIGHT_HOURS / LIGHT_PARTS)
    assert tally.effects > 100
    record_property("simulated_light_hours", tally.hours)


@pytest.mark.process
@pytest.mark.timeout(900)
@pytest.mark.parametrize("part", [at_night(0), 1])
def test_no_invariant_is_violated_with_the_full_plant(part, record_property):
    """Every invariant holds with the real plant and the real gravity field."""
    tally = simulate(schedules(1_000 * part + 1, FULL_HOURS / FULL_PARTS, world="full"))
    assert told(tally) is None
    assert tally.hours == pytest.approx(FULL_HOURS / FULL_PARTS)
    record_property("simulated_full_hours", tally.hours)


@pytest.mark.parametrize("name", BUGS)
def test_planted_bugs_are_found_within_a_day(name, monkeypatch, record_property):
    """Each of the planted bugs is found within one simulated day."""
    day = a_day_of_operator_faults() if name in OPERATOR_BUGS else a_day_of_storms() if name in STORM_BUGS else a_day()
    plant_bug(monkeypatch, name)
    tally = simulate(day)
    assert tally.violation is not None
    schedule, violation = tally.violation
    assert violation.invariant in INVARIANTS_OF[name]
    record_property("planted", f"{name}: {violation.invariant} after {tally.hours:.1f} h, seed {schedule.seed}")


def test_equal_schedules_give_equal_runs():
    """Equal schedules give equal journals, hash for hash; another seed gives another one."""
    first, again, other = (run(draw(seed, 12.0, 16)) for seed in (5, 5, 6))
    assert first.events > 20
    assert (first.digest, first.events, first.effects) == (again.digest, again.events, again.effects)
    assert first.digest != other.digest


def test_a_violation_is_reduced_to_the_necessary_faults(monkeypatch):
    """The remaining faults still violate the same invariant, and leaving out any of them does not."""
    plant_bug(monkeypatch, "wall_clock_timer")
    schedule, violation = simulate(a_day()).violation
    minimal = shrink(schedule, violation)
    assert 0 < len(minimal.faults) < len(schedule.faults)
    assert "wall_step" in {fault.kind for fault in minimal.faults}
    assert run(minimal).violation.invariant == violation.invariant
    for left_out in minimal.faults:
        rest = minimal.only([fault for fault in minimal.faults if fault is not left_out])
        violation_after = run(rest).violation
        assert violation_after is None or violation_after.invariant != violation.invariant


def test_the_command_reports_and_saves_a_violation(monkeypatch, tmp_path, capsys):
    """It exits with 1, and saves the smallest schedule."""
    plant_bug(monkeypatch, "nan_counted")
    monkeypatch.setattr("controller.simulation.runner.shrink", partial(shrink, runs_max=3))
    assert main(["simulate", "--hours", "24", "--seed", "21", "--nodes", "12", "--save", str(tmp_path)]) == 1
    (saved,) = tmp_path.iterdir()
    output = capsys.readouterr()
    assert f"written to {saved}" in output.err
    assert " faults left" in output.err
    assert "VIOLATED with seed 21, 12 nodes: isolations_need_evidence" in output.out
    assert len(load(saved).faults) < len(draw(load(saved).seed, 24.0, 12).faults)


@pytest.mark.parametrize("path", REGRESSIONS, ids=lambda path: path.stem)
def test_earlier_violations_do_not_return(path):
    """Each schedule that once led to a violation now leads to none."""
    schedule = load(path)
    faults_end_s = max(fault.at_s + fault.for_s for fault in schedule.faults)
    assert run(replace(schedule, storm_s=min(schedule.storm_s, faults_end_s + 3600.0))).violation is None


def test_schedules_survive_a_file(tmp_path):
    """A schedule that was written to a file and read again is the same one."""
    schedule = draw(9, 6.0, 8)
    path = tmp_path / "schedule.json"
    path.write_text(schedule.to_json(), encoding="utf-8")
    assert load(path) == replace(schedule, faults=tuple(load(path).faults))
    assert json.loads(path.read_text(encoding="utf-8"))["faults"][0]["kind"] == schedule.faults[0].kind
    assert load(path).faults == schedule.faults


class TrustingGovernor(Governor):
    """Never reports that the evidence is doubted."""

    evidence_doubted = property(lambda _: False)


class WrongModel(Assessor):
    """An assessor whose model overestimates the plant's noise."""

    def assess(self, observation, nodes=None):
        assessment = super().assess(observation, nodes)
        return (
            assessment
            if assessment.environment is None
            else replace(assessment, environment=replace(assessment.environment, phase_noise=1.0))
        )


def simulated(kind, seed, **args):
    """Ten minutes of the full plant, with a fault in the fourth and fifth that makes most nodes look bad."""
    fault = Fault(200.0, kind, for_s=100.0, args=args)
    return Schedule(seed, nodes=20, clusters=3, storm_s=600.0, calm_s=0.0, world=FULL, faults=(fault,))


SENSORS, MASS = simulated(FaultKind.SENSORS, 2), simulated(FaultKind.MASS, 2, share=0.7)


@pytest.mark.parametrize("schedule", [SENSORS, MASS], ids=["sensors", "mass"])
def test_a_temporary_fault_of_most_nodes_violates_nothing(schedule):
    """The model learns nothing from noisy sensors or simultaneous faults, so no trial is based on them."""
    assert run(schedule).violation is None


def test_learning_from_doubted_sensors_is_found(monkeypatch):
    """A governor that hides its doubts allows changes of the model."""
    monkeypatch.setattr("controller.loop.controller.Governor", TrustingGovernor)
    assert run(SENSORS).violation.invariant == "doubted_evidence_is_not_learned"


def test_a_trial_on_a_wrong_model_is_found(monkeypatch):
    """A wrong model leads to a trial only if nothing checks whether it explains the present."""
    monkeypatch.setattr("controller.simulation.runner.Assessor", WrongModel)
    assert run(MASS).violation is None
    monkeypatch.setattr("state.qecs.strategies.preventive.contradicted", lambda *_: None)
    monkeypatch.setattr("state.qecs.expectations._Measurement.error", np.ones(3))
    assert run(MASS).violation.invariant == "trials_use_a_current_model"
