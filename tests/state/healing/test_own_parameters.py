"""Healing by the owner's own KPIs and parameters, judged by the system's own record."""

from dataclasses import replace

import pytest

from state.action import TryParameters
from state.journal.records import ProposalStatus
from state.machine.event import EventKind as E
from testbed.cluster.own_system_runs import GovernedSystem
from testbed.cluster.own_systems import Gauge, Knob, OwnDesign, OwnSystem, Trouble

SHAPE = {"best": 0.3, "later_best": 0.6, "reach": 0.12, "power": 1.5, "other_side": 1}
WORKERS = Knob("workers", 2, 128, is_logarithmic=True, is_whole=True, kpi="latency", **SHAPE)
CACHE = Knob("cache", 0, 500, is_logarithmic=False, is_whole=False, kpi=None, **SHAPE | {"later_best": 0.3})
LATENCY = Gauge("latency", 200.0, is_minimum=False, headroom=1.6, noise=0.04, smoothing_ticks=1)
DESIGN = OwnDesign(1, (WORKERS, CACHE), (LATENCY,), Trouble.JUMP, 100, length_ticks=0, fault_strain=0.0, delay=0)
USUAL = DESIGN.best_values(0)
BEST = DESIGN.best_values(1000)
RANGES = DESIGN.declarations()["parameters"]


def governed(design=DESIGN, system=OwnSystem, **sections):
    return GovernedSystem(system(design), **sections)


def submitted(stage, **values):
    """Submit values, and return their proposal once it has ended."""
    proposal = stage.state.proposals[stage.command(TryParameters(values)).proposal]
    for _ in range(600):
        stage.tick()
        if proposal.over:
            return proposal
    pytest.fail(f"{proposal} has not ended")


@pytest.mark.parametrize("gauge", [LATENCY, replace(LATENCY, is_minimum=True)], ids=["at most", "at least"])
def test_it_heals_within_the_ranges_and_keeps_no_useless_change(gauge):
    stage = governed(replace(DESIGN, gauges=(gauge,)))
    assert stage.until(E.TRIAL_KEPT, 900).data["healed"]
    system = stage.system
    assert system.violations[-1] == 0.0
    assert system.values["cache"] == USUAL["cache"]
    assert all(values["workers"] in range(2, 129) and 0 <= values["cache"] <= 500 for values in system.past_values)


def test_a_range_that_ends_before_the_best_value_is_never_left():
    stage = governed(parameters={"workers": {"min": 2, "max": 10, "whole": True}}).run(700)
    assert max(values["workers"] for values in stage.system.past_values) == 10
    assert {values["cache"] for values in stage.system.past_values} == {USUAL["cache"]}


@pytest.mark.parametrize(("mode", "guard"), [("observe", "parameters_observed"), ("approve", "trial_approval")])
def test_only_the_mode_act_changes_values_unasked(mode, guard):
    stage = governed(plant={"mode": mode}).run(300)
    assert all(values == USUAL for values in stage.system.past_values)
    assert stage.refusals[-1].guard == guard


def test_a_parameter_with_its_own_mode_or_without_a_value_stops_only_its_own_healing():
    ranges = {**RANGES, "cache": {**RANGES["cache"], "mode": "observe"}, "absent": {"min": 1, "max": 2}}
    stage = governed(parameters=ranges)
    assert stage.until(E.TRIAL_KEPT, 900).data["healed"]
    assert {values["cache"] for values in stage.system.past_values} == {USUAL["cache"]}


@pytest.mark.parametrize("delay", [0, 100])
@pytest.mark.parametrize(("workers", "is_good"), [(BEST["workers"], True), (4.0, False)])
def test_submitted_values_are_judged_once_they_act(workers, is_good, delay):
    stage = governed(replace(DESIGN, delay=delay), plant={"mode": "approve"}).run(200)
    proposal = submitted(stage, workers=workers)
    assert proposal.status is (ProposalStatus.VERIFIED if is_good else ProposalStatus.ROLLED_BACK)
    assert stage.system.values["workers"] == (workers if is_good else USUAL["workers"])
    assert stage.system.tick > 200 + delay
    if is_good:
        assert proposal.kpis_after["latency"] < LATENCY.limit < proposal.kpis_before["latency"]


@pytest.mark.parametrize(
    ("values", "objection"),
    [
        ({"workers": 129.0}, "outside its range"),
        ({"workers": 8.5}, "no whole number"),
        ({"threads": 8.0}, "no declared parameter"),
        ({"cache": 1.0}, "only observes"),
        ({"workers": USUAL["workers"]}, "apply already"),
    ],
)
def test_submitted_values_must_keep_to_the_declarations(values, objection):
    stage = governed(parameters={**RANGES, "cache": {**RANGES["cache"], "mode": "observe"}}).run(20)
    answer = stage.command(TryParameters(values))
    assert not answer.accepted
    assert objection in answer.text


def test_a_write_by_a_person_during_a_trial_stays():
    stage = governed()
    stage.until(E.TRIAL_APPLIED)
    stage.system.values = stage.system.values | {"workers": BEST["workers"]}
    stage.run(600)
    assert stage.system.values["workers"] == BEST["workers"]


class Deployed(OwnSystem):
    def step(self):
        if self.tick % 15 == 0:
            self.values = dict(USUAL)
        return super().step()


def test_it_names_a_tool_that_resets_the_values_and_stops_trying():
    stage = governed(system=Deployed)
    assert "setting the parameters back" in stage.until(E.HEALING_EXHAUSTED, 900).data["reason"]
    trials = stage.state.trials
    stage.tick(900)
    assert (stage.state.trials, len(stage.of(E.PARAMETERS_RESET))) == (trials, 3)


def test_it_stops_looking_once_a_fault_has_passed():
    design = OwnDesign.drawn(410021)
    stage = governed(design).run(700)
    assert design.trouble is Trouble.PASSING
    assert sum(stage.system.violations[design.start_tick + design.length_ticks + 100 :]) == 0.0
