"""No cluster is left worse than before healing, by the records of clusters that IACE has no model of."""

from dataclasses import replace

import numpy as np
import pytest

from controller.config import loader
from controller.config.policies import healing_policy
from controller.views.report.event_text import sentence
from state.healing.strategies.search.response_delay import find_response
from state.healing.verdict import Verdict, without_chance_claim
from state.healing.window import Comparison, Effect
from state.journal.records import UNDO
from state.machine.event import EventKind as E
from testbed.cluster.unfamiliar import OWNER_VALUES, Design, Load, Trouble
from testbed.cluster.unfamiliar_runs import GovernedCluster, contest

EARLY = Design(trouble_tick=60)
CHANGES = (40, 44, 52, 58)  # two looks, in samples


def healed(design=EARLY):
    governed = GovernedCluster(design)
    governed.until(E.TRIAL_KEPT, 1200)
    return governed


def course(delay, rhythm):
    """The losses of a cluster that follows both looks after a delay, or does not with None, under a rhythm."""
    times = np.arange(110)
    losses = 1.0 + rhythm(times) + np.random.default_rng(0).normal(0.0, 0.01, len(times))
    for change, rise in zip(CHANGES, (0.2, -0.2, -0.15, 0.15), strict=True):
        if delay is not None:
            losses += rise * (1.0 - np.exp(-np.maximum(times + 1 - change - delay, 0) / 1.2))
    return losses


@pytest.mark.parametrize("delay", [0, 9, 36])
def test_the_delay_is_found_under_a_larger_rhythm(delay):
    """It is right to within a sample."""
    response = find_response(course(delay, lambda times: 0.3 * np.sin(times / 3.0)), CHANGES)
    assert response.is_sure
    assert response.delay == pytest.approx(delay, abs=1)


@pytest.mark.parametrize("period", [8, 10, 12, 16, 24, 40])
@pytest.mark.parametrize("shape", [np.positive, np.sign])
def test_a_rhythm_alone_gives_no_sure_delay(period, shape):
    """That holds for waves and for steps, even if half a period is as long as a look."""
    response = find_response(course(None, lambda times: 0.2 * shape(np.sin(2 * np.pi * times / period))), CHANGES)
    assert response is None or not response.is_sure


def test_a_late_cluster_is_healed_and_its_delay_is_remembered():
    """The journal has the delay, and the claim is true."""
    governed = healed(replace(EARLY, delay=60))
    governed.restart()
    assert governed.state.healing.delay_ticks == pytest.approx(60, abs=5)
    assert (governed.false_claims(), governed.cluster.violations[-1]) == (0, 0.0)


def test_values_that_have_become_harmful_are_undone_after_a_restart():
    """The best setting moves the other way. IACE waits, names the cause, and avoids those values."""
    governed = healed(replace(EARLY, delay=30))
    cluster = governed.cluster
    tuned = cluster.values
    governed.restart()
    cluster.design = replace(cluster.design, second_tick=cluster.tick, second_best=(0.55, 0.65))
    undone = governed.until(E.HEALING_UNDONE, 100)
    assert governed.state.trial.direction == UNDO
    governed.restart()  # its rollback would bring the harmful values back
    reviewed = governed.until(E.HEALING_REVIEWED)
    assert all(values == OWNER_VALUES for values in cluster.past_values[-100:])
    assert (reviewed.data["was_cause"], governed.state.healing.harmful) == (True, tuned)
    assert "healing_undone" in {refusal.guard for refusal in governed.refusals}
    assert "your values return" in sentence(undone)
    assert "probably the cause" in sentence(reviewed)
    reviewed_tick = cluster.tick
    governed.tick(300)
    assert tuned not in cluster.past_values[reviewed_tick:]


def test_a_gain_that_is_lost_during_its_trial_is_not_kept():
    """The best setting moves back to the owner's, so the cluster is only about as bad as before healing."""
    governed = GovernedCluster(replace(EARLY, delay=60, power=1.0, severity=0.1))
    cluster = governed.cluster
    while cluster.tick < 200 or max(cluster.violations[-60:]) > 0.08:
        governed.tick()
    cluster.design = replace(cluster.design, second_tick=cluster.tick)
    governed.until(E.HEALING_UNDONE, 200)
    assert governed.of(E.TRIAL_KEPT) == []


def test_another_fault_is_not_blamed_on_healing_and_a_persons_value_stays():
    """With the owner's values the cluster is as bad, so healing may go on."""
    governed = healed()
    cluster = governed.cluster
    cluster.values = cluster.values | {"lambda1": 0.25}
    cluster.design = replace(cluster.design, trouble=Trouble.NO_EFFECT, outside_cause=0.2)
    reviewed = governed.until(E.HEALING_REVIEWED)
    assert (reviewed.data["was_cause"], governed.state.healing.harmful) == (False, None)
    assert cluster.past_values[-1] == OWNER_VALUES | {"lambda1": 0.25}


def test_a_look_that_a_persons_change_has_ended_does_not_stay():
    """Its couplings are only a little worse, and their effect has not even shown yet. The person's value stays."""
    governed = GovernedCluster(replace(EARLY, trouble=Trouble.ALREADY_BEST, severity=0.01, delay=100))
    governed.until(E.TRIAL_APPLIED)
    governed.cluster.values = governed.cluster.values | {"alpha": 1.2}
    governed.tick(50)
    assert governed.cluster.values == OWNER_VALUES | {"alpha": 1.2}


def test_a_restart_does_not_hide_a_response_that_is_still_on_its_way():
    """The look is rolled back, and the next one waits for the longest delay."""
    governed = GovernedCluster(replace(EARLY, delay=150))
    governed.until(E.TRIAL_APPLIED)
    governed.restart()
    restarted_s = governed.now_s
    assert governed.until(E.TRIAL_STARTED).at_s - restarted_s > 180
    assert "late_response" in {refusal.guard for refusal in governed.refusals}


def test_fruitless_experiments_stop_and_a_restart_does_not_renew_them():
    """The best setting is already set, so every look does harm. The alert says why IACE holds back."""
    governed = GovernedCluster(replace(EARLY, trouble=Trouble.ALREADY_BEST))
    exhausted = governed.until(E.HEALING_EXHAUSTED, 700)
    assert "further experiments" in exhausted.data["reason"]
    governed.restart()
    governed.cluster.values = OWNER_VALUES | {"action_cost_limit": 0.06}  # which ends a mere pause
    trials = governed.state.trials
    governed.tick(150)
    assert governed.state.trials == trials


@pytest.mark.proof
@pytest.mark.parametrize(("load", "delay"), [(Load.STEADY, 180), (Load.WAVE, 90), (Load.SHIFTS, 0)])
@pytest.mark.parametrize("trouble", [Trouble.ALREADY_BEST, Trouble.NO_EFFECT])
def test_nothing_is_claimed_and_little_is_lost_where_no_setting_helps(trouble, load, delay):
    """That holds over half an hour, under any rhythm and delay."""
    result = contest(Design(trouble=trouble, delay=delay, load=load, load_size=0.015, load_period=70.0))
    assert result.false_claims == 0
    assert result.harm < 0.15


@pytest.mark.parametrize(("own_fall", "effect"), [(0.0, Effect.IMPROVED), (0.04, Effect.INCONCLUSIVE)])
def test_a_single_step_claims_no_gain_that_the_cluster_has_had_by_itself(own_fall, effect):
    """Its values stay either way."""
    claim = Verdict(is_kept=True, reason="improved", comparison=Comparison(Effect.IMPROVED, 0.05, 0.01))
    verdict = without_chance_claim(claim, own_fall)
    assert (verdict.is_kept, verdict.comparison.effect) == (True, effect)


# --- α


@pytest.mark.parametrize("healing", [{}, {"search_alpha": True, "alpha_every_s": 86_400.0}])
def test_the_search_leaves_alpha_alone(healing):
    """It needs the owner's leave, and a waiting time within which it can check a value."""
    governed = GovernedCluster(replace(EARLY, trouble=Trouble.NO_EFFECT), healing).run(500)
    assert governed.state.trials > 1
    assert {values["alpha"] for values in governed.cluster.past_values} == {OWNER_VALUES["alpha"]}


@pytest.mark.parametrize(("healing", "urgent_s"), [({}, 0.0), ({"alpha_every_s": 300.0}, 300.0)])
def test_a_waiting_time_that_the_owner_sets_holds_for_calculated_steps_too(healing, urgent_s):
    """Otherwise a runaway supply is corrected at once."""
    assert healing_policy(loader.load(None, {"healing": healing})).urgent_alpha_every_s == urgent_s
