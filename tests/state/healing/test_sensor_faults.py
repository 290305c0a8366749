"""Healing goes on by the good sensors, and keeps what commits and retries show to work when no sensor is good."""

from dataclasses import replace

import pytest
from governed_cluster import GovernedCluster
from steered_stage import CALM, SteeredStage, drift

from metrics.parameters import Parameters
from state.machine.event import EventKind as E
from state.qecs.declarations import ClusterPolicy


class ServedStage(SteeredStage):
    """A cluster that retries a given share of its attempts, at a constant and healthy cost."""

    retry_share = 0.06
    common_sensor_error = 0.0

    def assessment(self):
        assessment = super().assessment()
        kpis = {**assessment.kpis, "action_cost": replace(assessment.kpis["action_cost"], value=0.03)}
        return replace(
            assessment, kpis=kpis, retry_share=self.retry_share, common_sensor_error=self.common_sensor_error
        )


def on_trial(retries_before, retries_after):
    stage = ServedStage()
    stage.retry_share = retries_before
    stage.tick(3)
    stage.environment = drift(0.2)
    stage.until(E.TRIAL_APPLIED)
    stage.retry_share = retries_after
    return stage


@pytest.mark.parametrize(("before", "after", "is_kept"), [(0.2, 0.08, True), (0.2, 0.2, False), (0.06, 0.04, False)])
def test_retries_decide_a_trial_when_all_sensors_fail(before, after, is_kept):
    """Its values stay only if the service needed them, and has improved."""
    stage = on_trial(before, after)
    tried = stage.plant.parameters
    stage.disagreement = 0.1
    stage.until(E.SENSORS_DOUBTED)
    assert stage.plant.parameters == (tried if is_kept else Parameters())


@pytest.mark.parametrize("doubt", [{"disagreement": 0.02}, {"common_sensor_error": 0.2}])
def test_a_misled_model_does_not_give_up_a_setting_that_works(doubt):
    """Neither a further step nor a return follows from sensors that hide the drift."""
    stage = on_trial(0.2, 0.08)
    tried = stage.plant.parameters
    vars(stage).update(doubt, environment=CALM)
    stage.tick(100)
    assert stage.plant.parameters == tried


def with_bad_sensors(kind, count):
    governed = GovernedCluster(seed=5, healing=ClusterPolicy(preventive=False))
    governed.run(60)
    governed.inject(kind=kind, count=count, magnitude=1.2)
    return governed


@pytest.mark.proof
@pytest.mark.parametrize(("kind", "count"), [("sensor-noise", 4), ("sensor-noise", 25), ("sensor-bias", 10)])
def test_a_drift_that_begins_together_with_bad_sensors_is_healed(kind, count):
    """I_eff, which needs no sensors, ends healthy, and no node is isolated."""
    governed = with_bad_sensors(kind, count)
    governed.inject(kind="drift", channels={"omega": 0.17})
    governed.run(130)
    assert governed.snapshots[-1].kpis["action_cost"] < 0.05
    assert not governed.of_kind(E.ISOLATION_INTENDED) + governed.of_kind(E.SENSORS_DOUBTED)


@pytest.mark.proof
@pytest.mark.parametrize("kind", ["sensor-noise", "sensor-bias", "sensor-static"])
def test_bad_sensors_alone_change_no_coupling_and_isolate_no_node(kind):
    """The published GAS is outside its limit, but the cluster is healthy."""
    governed = with_bad_sensors(kind, 8)
    governed.run(90)
    assert "gas" in governed.assessment.unhealthy()
    assert not governed.of_kind(E.ISOLATION_INTENDED) + governed.of_kind(E.TRIAL_STARTED)
