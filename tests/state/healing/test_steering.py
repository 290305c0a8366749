"""An episode of steering is one trial, which survives a crash, and never goes back to worse values by choice."""

import json
from dataclasses import replace

import pytest
from steered_stage import BRIEF, CALM, SteeredStage, drift

from controller.views.history.history import History
from controller.views.report.event_text import sentence
from metrics.parameters import Parameters
from state.action import ApplyParameters, Isolate, Pause, Reply
from state.governor_inputs import ConfigReloaded, InvariantBroken
from state.healing.pending_writes import LATE_MAX_S
from state.machine.event import Event, EventKind as E, Phase
from state.nodes.isolation import IsolationPolicy
from state.qecs.strategies.steering import STEPS_MAX
from testbed.repository import ROOT

USUAL = Parameters()


def after_first_step(**options):
    stage = SteeredStage(drift(0.16), **options)
    stage.until(E.TRIAL_APPLIED, 5)
    return stage


def in_second_step(**plant):
    """The drift has grown, and a further step is sent but not read back."""
    stage = after_first_step()
    vars(stage.plant).update(plant)
    stage.environment = drift(0.26)
    stage.until(E.TRIAL_STEERED, 5)
    return stage


def test_a_healthy_cluster_is_left_alone():
    """Not even couplings that cost more than necessary are changed."""
    stage = SteeredStage()
    stage.plant.parameters = Parameters(0.7, 0.7)
    stage.tick(30)
    assert stage.actions == []


def test_an_episode_is_one_trial_with_a_key_for_each_step():
    """It is judged against the cluster without it, and its lines are short."""
    stage = in_second_step()
    # The violation falls 7 ticks after the first step, so the second may need as long. One tick reads it back.
    assert stage.until(E.TRIAL_KEPT, 20) == 1 + 7 + BRIEF.measure_ticks
    (trial,) = History.of(stage.events).trials.all
    assert (trial.steps, trial.before, trial.after) == (2, USUAL.as_dict(), stage.plant.parameters.as_dict())
    assert [action.key for action in stage.actions] == ["apply-1", "apply-2"]
    assert trial.without["violation"] > 10 * trial.baseline["violation"]
    assert trial.result == "healed"
    assert max(len(sentence(event)) for event in stage.events) < 100


def test_a_step_that_is_worse_than_the_past_but_better_than_nothing_is_kept():
    """The fault has grown since the baseline."""
    stage = after_first_step()
    stage.environment = drift(0.5)
    stage.until(E.TRIAL_KEPT, 25)
    (trial,) = History.of(stage.events).trials.all
    assert trial.without["violation"] > trial.measured["violation"] > trial.baseline["violation"]
    assert (trial.result, stage.of(E.ROLLBACK_INTENDED)) == ("improved", [])


@pytest.mark.parametrize("ticks", [0, 1], ids=["sent", "read back"])
def test_a_crash_rolls_all_steps_back(ticks):
    """The values from before the episode return, and then healing begins again."""
    stage = in_second_step()
    stage.tick(ticks)
    stage.restart()
    assert stage.actions[-1] == ApplyParameters("rollback-3", USUAL)
    assert stage.until(E.TRIAL_ROLLED_BACK, 2) == 2  # the first observation may be older than the rollback
    stage.until(E.TRIAL_STARTED, 5)


def test_a_crash_in_a_rollback_repeats_it_with_the_same_key():
    """The plant may not have received it."""
    stage = after_first_step()
    stage.plant.obeys = False
    stage.restart()
    stage.plant.obeys = True
    stage.restart()
    assert stage.actions[1:] == [ApplyParameters("rollback-2", USUAL)] * 2
    stage.until(E.TRIAL_ROLLED_BACK, 2)


def test_a_rollback_is_repeated_while_a_crashed_controllers_step_may_arrive():
    """Only an accepted request shows that the plant refuses the old epoch."""
    stage = SteeredStage(drift(0.16))
    stage.plant.obeys = False
    stage.until(E.TRIAL_STARTED, 5)
    stage.plant.replies = [Reply.UNKNOWN] * 2
    stage.restart()
    stage.tick(5)
    assert stage.actions[1:] == [ApplyParameters("rollback-2", USUAL)] * 3
    assert stage.until(E.TRIAL_ROLLED_BACK) == LATE_MAX_S + 2 - 5  # the plant may also be one that shows writes late


def test_a_rollback_that_the_plant_ignores_leads_to_safe_mode():
    """Nobody knows then which values are good."""
    stage = after_first_step()
    stage.plant.obeys = False
    stage.restart()
    stage.until(E.ROLLBACK_FAILED, 6)
    assert stage.phase is Phase.SAFE_MODE


def test_a_dry_run_leaves_the_trial_of_a_crashed_controller_alone():
    """It sends nothing."""
    stage = after_first_step()
    stage.settings = replace(stage.settings, dry_run=True)
    stage.restart()
    stage.tick(3)
    assert len(stage.actions) == 1


def test_a_bug_rolls_the_episode_back():
    """After a breached invariant, IACE does not trust its own judgement."""
    stage = after_first_step()
    stage.submit(InvariantBroken("quorum_holds", "c0 keeps 2"))
    assert stage.plant.parameters == USUAL


def test_a_reload_does_not_interrupt_the_episode():
    """Steering needs nothing that the new settings have reset."""
    stage = after_first_step()
    stage.governor.configure(stage.settings)
    stage.submit(ConfigReloaded("0" * 64, (), "ada", stage.now_s))
    stage.until(E.TRIAL_KEPT, 15)
    assert len(stage.actions) == 1


@pytest.mark.parametrize(
    ("plant", "ticks_max"),
    [({"obeys": False}, int(LATE_MAX_S) + 5), ({"replies": [Reply.REFUSED]}, 8)],
    ids=["lost", "refused"],
)
def test_a_failed_step_ends_at_the_step_before(plant, ticks_max):
    """That is better than the values from before the episode."""
    stage = in_second_step(**plant)
    stage.until(E.TRIAL_KEPT, ticks_max)
    assert History.of(stage.events).trials.all[0].after == stage.actions[0].parameters.as_dict()
    assert stage.of(E.ROLLBACK_INTENDED) == []


def test_an_unanswered_step_back_may_still_arrive():
    """The plant already shows its values, so only time can tell that the request will not undo a later one."""
    stage = in_second_step(obeys=False, replies=[Reply.UNKNOWN] * 2)
    stage.until(E.TRIAL_KEPT, 16)
    waited_s = stage.of(E.TRIAL_KEPT)[-1].at_s - stage.of(E.TRIAL_STEERED)[-1].at_s
    assert waited_s >= stage.settings.healing.verify_s


@pytest.mark.parametrize("make", [after_first_step, in_second_step])
def test_a_pause_keeps_values_that_help(make):
    """It waits until the latest step is read back."""
    stage = make()
    stage.command(Pause(60.0))
    stage.tick(2)
    assert (stage.phase, stage.of(E.ROLLBACK_INTENDED)) == (Phase.PAUSED, [])


@pytest.mark.parametrize("make", [after_first_step, in_second_step])
def test_values_that_a_person_sets_meanwhile_stay(make):
    """The trial ends without a result."""
    stage = make()
    own = stage.plant.parameters = Parameters(0.81, 0.91)
    stage.tick(8)
    assert stage.of(E.TRIAL_KEPT)[0].data["replaced"]
    assert stage.plant.parameters == own


def test_no_step_rests_on_old_ticks():
    """A backlog is no evidence about the present."""
    stage = after_first_step()
    stage.environment, stage.lag_s = drift(0.26), 60.0
    stage.tick(8)
    assert len(stage.actions) == 1


def test_doubted_sensors_undo_a_step_that_was_not_measured():
    """They may be what has caused it."""
    stage = after_first_step()
    stage.disagreement = 0.1
    stage.tick()
    assert stage.plant.parameters == USUAL


def test_an_episode_has_a_limited_number_of_steps():
    """An environment that keeps changing cannot keep a trial open."""
    stage = after_first_step()
    for environment in [replace(CALM, sensing_noise=1.5), drift(0.26)] * 5:
        stage.environment = environment
        stage.tick(5)
    trial = History.of(stage.events).trials.all[0]
    assert (trial.steps, trial.outcome != "open") == (STEPS_MAX, True)


def test_a_well_is_isolated_without_undoing_the_healing():
    """The trial ends for it, and keeps its values."""
    stage = after_first_step()
    stage.isolate("n0", gravity=4.0)
    assert stage.of(E.TRIAL_KEPT)[0].data["interrupted"]
    assert stage.plant.parameters != USUAL


def test_an_operator_need_not_wait_for_the_trial():
    """It ends for the isolation, and keeps its values."""
    stage = after_first_step()
    assert stage.command(Isolate("n0")).accepted
    assert (stage.isolated(), stage.of(E.ROLLBACK_INTENDED)) == (["n0"], [])


@pytest.mark.parametrize("well", ["n0", "c0"])
def test_a_well_that_may_not_be_isolated_does_not_forbid_healing(well):
    """Nor does it end the trial."""
    stage = SteeredStage(policy=IsolationPolicy(absolute_max=0))
    (stage.gravity if well == "n0" else stage.cluster_gravity)[0] = 4.0
    stage.tick(4)
    assert stage.state.wells == {well}
    stage.environment = drift(0.16)
    stage.until(E.TRIAL_KEPT, 20)
    assert stage.of(E.TRIAL_KEPT)[0].data["healed"]


def holding():
    stage = SteeredStage(drift(0.5), replace(BRIEF, measure_ticks=2))
    stage.until(E.HEALING_EXHAUSTED, 20)
    return stage


def test_steering_goes_on_after_it_has_asked_for_help():
    """A better setting is taken as soon as there is one."""
    stage = holding()
    stage.environment = replace(CALM, sensing_noise=1.5)
    stage.until(E.TRIAL_STARTED, 2)


def test_the_call_for_help_ends_when_the_limits_hold():
    """The alert does not wait for the back-off."""
    stage = holding()
    stage.environment = replace(CALM, price=0.3, sensing_noise=0.0)
    stage.until(E.LIMITS_RECOVERED, 15)
    assert stage.state.exhausted_until_s == 0.0


def test_a_trial_that_an_earlier_release_left_open_is_rolled_back():
    """The events are those that 471ceaa2 wrote for a drift."""
    stage = SteeredStage()
    for line in (ROOT / "tests" / "data" / "open-trial-471ceaa2.jsonl").read_text(encoding="utf-8").splitlines():
        stored = json.loads(line)
        stage.events.append(Event(E(stored["kind"]), stored["at_s"], stored["data"]))
    stage.now_s = stage.events[-1].at_s
    stage.plant.parameters = Parameters.of(stage.of(E.TRIAL_STARTED)[0].data["to"])
    stage.restart()
    stage.until(E.TRIAL_ROLLED_BACK, 2)
    assert (stage.plant.parameters, History.of(stage.events).trials.all[0].outcome) == (USUAL, "rolled_back")
