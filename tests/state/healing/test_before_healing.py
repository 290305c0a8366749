"""No cluster is left worse than before healing, by the records of clusters that IACE has no model of."""

from dataclasses import replace

import pytest
from governor_stage import governing
from steered_stage import drift

from controller.config import loader
from controller.config.policies import healing_policy
from controller.views.report.event_text import sentence
from state.healing.verdict import Verdict, without_chance_claim
from state.healing.window import Comparison, Effect
from state.journal.records import UNDO
from state.machine.event import EventKind as E
from state.qecs.declarations import ClusterPolicy
from testbed.cluster.unfamiliar import OWNER_VALUES, Design, Load, Trouble
from testbed.cluster.unfamiliar_runs import GovernedCluster, contest

EARLY = Design(trouble_tick=60)


def healed(design=EARLY):
    governed = GovernedCluster(design)
    governed.until(E.TRIAL_KEPT, 1200)
    return governed


def test_a_late_cluster_is_healed_and_its_delay_is_remembered():
    """The journal has the delay, and the claim is true."""
    governed = healed(replace(EARLY, delay=60))
    while not governed.of(E.TRIAL_KEPT)[-1].data["healed"]:  # a trial ends whenever the search rests
        governed.until(E.TRIAL_KEPT, 1200 - governed.cluster.tick)
    governed.restart()
    assert governed.state.healing.delay_ticks == pytest.approx(60, abs=5)
    assert (governed.false_claims(), governed.cluster.violations[-1]) == (0, 0.0)


def test_values_that_have_become_harmful_are_taken_back_after_a_restart():
    """The best setting moves the other way, so the owner's values return before the search goes on from them."""
    governed = healed(replace(EARLY, delay=30))
    cluster = governed.cluster
    tuned, moved_tick = cluster.values, cluster.tick
    governed.restart()
    cluster.design = replace(cluster.design, second_tick=cluster.tick, second_best=(0.55, 0.65))
    governed.tick(400)
    assert OWNER_VALUES in cluster.past_values[moved_tick : moved_tick + 100]
    assert tuned not in cluster.past_values[moved_tick + 100 :]


def test_steered_values_that_do_harm_are_undone_after_a_restart():
    """IACE restores the owner's values, waits, names the cause, and avoids its own."""
    stage = governing(nodes=50, clusters=7, healing=ClusterPolicy(preventive=False))
    stage.environment = drift(0.0)
    stage.tick(60)
    healthy = stage.kpis["gas"]
    stage.environment, stage.unhealthy, stage.kpis["gas"] = drift(0.16), ("gas",), 0.93
    stage.until(E.TRIAL_APPLIED)
    stage.unhealthy, stage.kpis["gas"] = (), healthy
    stage.until(E.TRIAL_KEPT)
    tuned = stage.plant.parameters
    stage.restart()
    stage.kpis["gas"] = 0.5
    stage.until(E.HEALING_UNDONE)
    assert stage.state.trial.direction == UNDO
    stage.restart()  # its rollback would bring the harmful values back
    stage.unhealthy, stage.kpis["gas"] = ("gas",), 0.93
    stage.until(E.HEALING_REVIEWED, 400)
    [undone], [reviewed] = stage.of(E.HEALING_UNDONE), stage.of(E.HEALING_REVIEWED)
    assert (reviewed.data["was_cause"], stage.state.healing.harmful) == (True, tuned)
    assert "healing_undone" in stage.guards("heal")
    assert "your values return" in sentence(undone)
    assert "probably the cause" in sentence(reviewed)


def test_a_gain_that_is_lost_during_its_trial_is_not_kept():
    """The best setting moves back to the owner's, so the cluster is only about as bad as before healing."""
    governed = GovernedCluster(replace(EARLY, delay=60, power=1.0, severity=0.1))
    cluster = governed.cluster
    while cluster.tick < 200 or max(cluster.violations[-60:]) > 0.08:
        governed.tick()
    cluster.design = replace(cluster.design, second_tick=cluster.tick, severity=0.2)
    governed.until(E.TRIAL_ROLLED_BACK, 200)
    assert (governed.of(E.TRIAL_KEPT), cluster.values) == ([], OWNER_VALUES)


def test_another_fault_takes_the_values_of_healing_back_and_leaves_a_persons():
    """With the owner's values the cluster is as bad, so nothing shows that the others still help."""
    governed = healed()
    cluster = governed.cluster
    cluster.values = cluster.values | {"alpha": 1.2}
    cluster.design = replace(cluster.design, trouble=Trouble.NO_EFFECT, outside_cause=0.2)
    governed.until(E.HEALING_EXHAUSTED, 1500)
    assert cluster.values == OWNER_VALUES | {"alpha": 1.2}


def test_a_look_that_a_persons_change_has_ended_does_not_stay():
    """Its couplings are only a little worse, and their effect has not even shown yet. The person's value stays."""
    governed = GovernedCluster(replace(EARLY, trouble=Trouble.ALREADY_BEST, severity=0.01, delay=100))
    governed.until(E.TRIAL_APPLIED)
    governed.cluster.values = governed.cluster.values | {"alpha": 1.2}
    governed.tick(50)
    assert OWNER_VALUES | {"alpha": 1.2} in governed.cluster.past_values[-50:]


def test_a_response_that_arrives_after_a_restart_proves_nothing():
    """The new controller does not know the look that has caused it."""
    governed = GovernedCluster(replace(EARLY, trouble=Trouble.ALREADY_BEST, delay=150))
    governed.until(E.TRIAL_APPLIED)
    governed.tick(8)
    governed.restart()
    governed.tick(600)
    assert governed.of(E.TRIAL_KEPT) == []


def test_fruitless_experiments_stop_and_a_restart_does_not_renew_them():
    """The best setting is already set, so every look does harm. The alert says what IACE has tried."""
    governed = GovernedCluster(replace(EARLY, trouble=Trouble.ALREADY_BEST))
    exhausted = governed.until(E.HEALING_EXHAUSTED, 700)
    assert "lambda1 from 0.2 to 0.45" in exhausted.data["reason"]
    governed.restart()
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
    assert len(governed.of(E.TRIAL_STEERED)) > 8
    assert {values["alpha"] for values in governed.cluster.past_values} == {OWNER_VALUES["alpha"]}


def test_a_setting_at_its_default_changes_nothing():
    """The policy is the same whether or not `alpha_every_s` is written out."""
    written_out = loader.load(None, {"healing": {"alpha_every_s": 300.0}})
    assert healing_policy(written_out) == healing_policy(loader.load(None, {}))
