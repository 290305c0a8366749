"""Each guard of healing, and each way in which the KPIs come to need it."""

from dataclasses import replace

import numpy as np
import pytest
from governor_stage import Stage
from steered_stage import BRIEF, CALM, SteeredStage, drift

from metrics.parameters import Parameters
from state.action import Refusal
from state.governor_inputs import Assessed
from state.healing.strategy import Need
from state.machine.event import EventKind, Phase
from state.nodes.guards.guards import Guard
from state.qecs.declarations import ClusterPolicy
from state.qecs.gate import TrialGate
from state.qecs.system import ClusterHealing

NOW_S = 1000.0
USUAL = Parameters()


def forbidding_guard(*, shown=(), durable=(), refused_by=None, parameters=USUAL, stopped_by=None, doubted=False):
    """The guard that forbids a trial after a single tick, or None."""
    stage, system = Stage(), ClusterHealing(ClusterPolicy(), 1.5)
    vars(stage).update(shown, now_s=NOW_S)
    tick = Assessed(stage.assessment(), parameters)
    system.count(tick, doubted=doubted, trial=None)
    system.note_refusals([Refusal("isolate", refused_by, "n0", 1.0, 0.0, NOW_S)] if refused_by else [])
    refusal = system.forbid(replace(stage.state, **dict(durable)), tick, stopped_by, Need(("gas",)))
    return refusal and refusal.guard


@pytest.mark.parametrize(
    ("guard", "situation"),
    [
        (None, {}),
        (Guard.CAPABILITY, {"parameters": None}),
        (Guard.PAUSED, {"stopped_by": Guard.PAUSED}),
        (Guard.SENSORS, {"shown": {"disagreement": 0.02}}),
        ("gravity_well", {"refused_by": Guard.RATE}),
        ("gravity_well", {"refused_by": Guard.TRIAL_OPEN}),
        (None, {"refused_by": Guard.QUORUM}),
        (Guard.IN_FLIGHT, {"durable": {"intents": {"isolate-1": None}}}),
        ("plant_safe_mode", {"shown": {"plant_safe_mode": True}}),
        (None, {"shown": {"plant_safe_mode": True, "kpis": {"gas": 0.8}}}),
        ("suspect_node", {"shown": {"gravity": np.array([1.3, 0.2, 0.2, 0.2, 0.2])}}),
        ("holdoff", {"durable": {"last_disturbance_s": NOW_S - 59.0}}),
        (None, {"durable": {"last_disturbance_s": NOW_S - 60.0}}),
        ("holdoff", {"doubted": True}),
        (Guard.RATE, {"durable": {"trial_tokens": 0.5, "trial_tokens_at_s": NOW_S}}),
        ("model_contradicted", {"shown": {"environment": replace(CALM, phase_noise=1.0)}}),
    ],
)
def test_each_guard_of_the_gate(guard, situation):
    """It forbids a trial in its own situation, and in no other."""
    assert forbidding_guard(**situation) == guard


def test_the_guard_baseline_waits_for_enough_ticks():
    """A trial records what the KPIs were before it."""
    stage = SteeredStage(drift(0.16), replace(BRIEF, baseline_ticks=4))
    assert (stage.until(EventKind.TRIAL_STARTED), stage.guards("heal")) == (4, {"baseline"})


def test_the_guard_exhausted_pauses_the_search():
    """Without a model, further steps would be guesses."""
    stage = Stage(healing=BRIEF).reach(Phase.GOVERNING)
    stage.state.exhausted_until_s = stage.shadow.exhausted_until_s = 45.0
    stage.kpis["gas"] = 0.93
    stage.unhealthy = ("gas",)
    assert (stage.until(EventKind.TRIAL_STARTED), stage.guards("heal")) == (45, {"exhausted"})


@pytest.mark.parametrize(
    ("environment", "values", "ticks"),
    [
        (drift(0.3), [0.94] * 8, 1),  # a collapse is coming
        (drift(0.16), [0.94] * 8, 6),
        (CALM, [0.94] * 8, None),  # the environment does not explain it
        (drift(0.16), np.linspace(0.90, 0.94, 8), None),  # the average only still contains a problem that is over
    ],
)
def test_how_soon_a_broken_limit_needs_healing(environment, values, ticks):
    """Until it is persistent, that depends on the model."""
    stage, gate, needs = Stage(), TrialGate(ClusterPolicy(preventive=False), 1.5), []
    stage.environment, stage.breached = environment, ("gas",)
    for value in values:
        stage.kpis["gas"] = value
        gate.count(stage.assessment())
        needs.append(gate.need(Assessed(stage.assessment(), USUAL)))
    assert next((tick for tick, need in enumerate(needs, 1) if need), None) == ticks
