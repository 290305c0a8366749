"""What a run claims about its healing: the lines of its verdict, and the ranges of its proposals."""

from dataclasses import replace

import pytest
from run_proposals import add, proposals
from steered_stage import drift

from controller.proposals.predicted_effects import predicted
from controller.views.report.healed_kpis import healing_result
from controller.views.report.run_summary import advice
from metrics.parameters import Parameters
from state.healing.window import figures
from state.machine.event import EventKind as E
from state.qecs.declarations import ClusterLimits

HEALED = Parameters(0.55, 0.64)


def window(gas, action_cost):
    means = figures({"coherence": 0.95, "gas": gas, "action_cost": action_cost, "delta_entropy": 0.0}, ClusterLimits())
    return means | {f"{name}_se": 0.001 for name in means} | {"ticks": 40}


def after_trial(record, without, **result):
    record = replace(record, events=list(record.events))
    values = {"from": Parameters().as_dict(), "to": HEALED.as_dict(), "baseline": window(0.948, 0.049)}
    add(record, E.TRIAL_STARTED, 300.0, trial=1, key="apply-1", direction="gray_box", reason="", **values)
    add(record, E.TRIAL_KEPT, 350.0, trial=1, reason="", measured=window(0.963, 0.045), without=without, **result)
    return record


def test_a_prediction_for_an_unhealthy_setting_has_a_wide_range(healthy_run):
    """The model's small error at the healthy setting in force says little about it."""
    effect = predicted(drift(0.25), Parameters(1.0, 1.0), Parameters(), healthy_run, 1.0).effects["action_cost"]
    assert effect.low < 0.7 * effect.change < 1.5 * effect.change < effect.high


@pytest.mark.parametrize("result", ["healed", "improved", "interrupted"])
def test_the_verdict_names_only_what_a_trial_has_achieved(healthy_run, result):
    """A KPI that was never outside its limit is left out, and so is a trial without a result."""
    line = f"{result} by λ1 0.3 → 0.55, λ2 0.35 → 0.64: I_eff 0.045 instead of an estimated 0.15"
    record = after_trial(healthy_run, window(0.96, 0.15), **{result: True})
    assert healing_result(record) == ([] if result == "interrupted" else [line])


@pytest.mark.parametrize(("bad_sensors", "kind"), [((), "none"), (("node-0003",), "sensors")])
def test_the_reader_is_sent_only_to_a_proposal_that_asks_for_something(healthy_run, bad_sensors, kind):
    """A bad sensor is such a reason."""
    record = replace(healthy_run, proposals=proposals(healthy_run, bad_sensors=bad_sensors))
    assert [proposal["kind"] for proposal in record.proposals] == [kind]
    assert ("proposals" in advice(record, daemon=False)) == bool(bad_sensors)
