"""Parameters go back to their usual values once the cause of a healing is gone."""

from dataclasses import replace

import pytest
from governor_stage import governing
from steered_stage import SteeredStage, drift

from metrics.haru.plant_model import Environment
from metrics.parameters import Parameters
from state.action import Pause
from state.healing.pending_writes import LATE_MAX_S
from state.healing.strategies.restore import usual_values
from state.journal.journal import restored
from state.machine.event import EventKind as E
from state.qecs.declarations import ClusterPolicy

CALM = Environment()
DRIFTED = replace(CALM, frequency_spread=0.15**2, typical_spread=0.15**2, cluster_spread=0.06**2)
USUAL = Parameters()


def heal(stage, environment=DRIFTED):
    """Let GAS fall below its limit until a trial has healed it."""
    healthy = stage.kpis["gas"]
    stage.environment, stage.unhealthy, stage.kpis["gas"] = environment, ("gas",), 0.93
    stage.until(E.TRIAL_APPLIED)
    stage.unhealthy, stage.kpis["gas"] = (), healthy
    stage.until(E.TRIAL_KEPT)
    assert stage.plant.parameters != USUAL


@pytest.fixture
def stage():
    stage = governing(nodes=50, clusters=7, healing=ClusterPolicy(preventive=False))
    stage.environment = CALM
    stage.tick(60)
    return stage


def test_the_usual_values_return_only_when_the_cause_is_gone(stage):
    """Nothing changes while the drift lasts; a minute after its end one trial restores the couplings."""
    heal(stage)
    stage.tick(300)
    assert stage.state.trials == 1
    stage.environment = CALM
    assert stage.until(E.TRIAL_STARTED) == 61
    stage.until(E.TRIAL_KEPT)
    assert (stage.plant.parameters, stage.state.tuned) == (USUAL, {})


def test_the_usual_values_survive_a_snapshot(stage):
    """A controller that starts from the journal knows them."""
    heal(stage)
    state = restored(stage.state.as_plain(), daemon=False)
    assert usual_values(state, stage.plant.parameters) == {"lambda1": USUAL.lambda1, "lambda2": USUAL.lambda2}


def test_a_value_that_a_person_has_set_stays(stage):
    """Only the parameter that still has IACE's value goes back."""
    heal(stage)
    assert stage.state.tuned.keys() == {"lambda1", "lambda2"}
    stage.plant.parameters = stage.plant.parameters | {"lambda2": 0.9}
    stage.environment = CALM
    stage.until(E.TRIAL_KEPT)
    assert stage.plant.parameters == USUAL | {"lambda2": 0.9}


@pytest.mark.parametrize("by_hand", [{"alpha": 1.05}, {"action_cost_limit": 0.07}, {"alpha": 0.9, "lambda1": 0.93}])
@pytest.mark.parametrize("moment", [E.TRIAL_STARTED, E.TRIAL_APPLIED, E.TRIAL_STEERED])
def test_a_change_during_a_trial_makes_only_its_own_values_usual(moment, by_hand):
    """The trial's other values go back after the drift, also after a restart, and the person's values stay."""
    stage = SteeredStage(drift(0.16))
    if moment is E.TRIAL_STEERED:
        stage.until(E.TRIAL_APPLIED)
        stage.environment = drift(0.26)
    stage.until(moment)
    stage.plant.parameters = stage.plant.parameters | by_hand
    stage.environment = CALM
    stage.until(E.TRIAL_KEPT)
    stage.restart()
    stage.tick(90)
    assert stage.plant.parameters == USUAL | by_hand


def test_a_pause_does_not_undo_a_change_that_was_seen_only_once(stage):
    """A trial without a model would otherwise be rolled back, and α with it."""
    stage.environment, stage.unhealthy, stage.kpis["gas"] = None, ("gas",), 0.93
    stage.until(E.TRIAL_APPLIED)
    stage.plant.parameters = stage.plant.parameters | {"alpha": 1.05}
    stage.tick()
    stage.command(Pause(60.0))
    stage.tick(2)
    assert (stage.plant.parameters.alpha, len(stage.state.tuned)) == (1.05, 1)


def test_a_change_right_after_a_rollback_is_no_failed_rollback():
    """The parameters of the trial have their earlier values again, and that suffices."""
    stage = SteeredStage(drift(0.16))
    stage.until(E.TRIAL_APPLIED)
    stage.restart()
    stage.plant.parameters = stage.plant.parameters | {"alpha": 1.05}
    stage.until(E.TRIAL_ROLLED_BACK)
    assert (stage.plant.parameters.alpha, stage.of(E.ROLLBACK_FAILED)) == (1.05, [])


@pytest.mark.parametrize("by_hand", [{"alpha": 1.05}, {"lambda1": 0.93}, {"lambda1": 0.5, "lambda2": 0.5}])
@pytest.mark.parametrize("moment", [E.TRIAL_STARTED, E.TRIAL_APPLIED, E.TRIAL_STEERED, E.ROLLBACK_INTENDED])
def test_a_change_while_iace_is_down_survives_the_rollback(moment, by_hand):
    """The trial's own values go back, also if the last request before the crash never arrived."""
    stage = SteeredStage(drift(0.16))
    stage.until(E.TRIAL_STARTED if moment is E.TRIAL_STARTED else E.TRIAL_APPLIED)
    stage.plant.obeys = False
    if moment is E.TRIAL_STEERED:
        stage.environment = drift(0.26)
        stage.until(moment)
    elif moment is E.ROLLBACK_INTENDED:
        stage.restart()
    stage.plant.obeys = True
    stage.plant.parameters = stage.plant.parameters | by_hand
    stage.environment = CALM
    stage.restart()
    # Until a step has been read back, the cluster may be one that shows its writes late.
    assert stage.until(E.TRIAL_ROLLED_BACK) == 2 + (LATE_MAX_S if moment is E.TRIAL_STARTED else 0)
    assert stage.plant.parameters == USUAL | by_hand


def test_a_return_that_breaks_a_limit_is_rolled_back(stage):
    """It is no failure to heal, and the values that were measured to be worse are not tried again."""
    heal(stage)
    healed, healthy = stage.plant.parameters, stage.kpis["gas"]
    stage.environment = CALM
    stage.until(E.TRIAL_APPLIED)
    stage.kpis["gas"] = 0.94
    stage.until(E.TRIAL_ROLLED_BACK)
    stage.kpis["gas"] = healthy
    assert (stage.plant.parameters, stage.state.failed_trials) == (healed, 0)
    assert stage.tick(700) == []


@pytest.mark.parametrize(("gas", "trials"), [(0.89, 1), (0.93, 0)])
def test_the_safe_mode_of_the_cluster_holds_only_if_its_kpis_do_not_explain_it(stage, gas, trials):
    """A safe mode that somebody has switched on forbids a trial, and one that GAS has caused does not."""
    stage.plant_safe_mode, stage.environment, stage.unhealthy, stage.kpis["gas"] = True, DRIFTED, ("gas",), gas
    stage.tick(20)
    assert stage.state.trials == trials
