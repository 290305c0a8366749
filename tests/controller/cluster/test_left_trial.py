"""The parameters of an open trial do not outlast its controller."""

from contextlib import closing
from types import SimpleNamespace

import pytest

from controller.cli import main
from controller.cluster import left_trial
from controller.cluster.plants.http import HttpPlant
from controller.commands.release import still_on_trial
from controller.config.settings import Config, PlantSettings
from state.journal.records import GRAY_BOX, UNDO, DurableState, Trial
from state.machine.state_machine import PhaseMachine
from testbed.real.background_processes import end, find
from testbed.real.waiting import until

pytestmark = pytest.mark.process


@pytest.fixture
def scene(start_qecs, tmp_path, monkeypatch):
    """A cluster with the values of a trial on λ1 and λ2, whose controller still runs."""
    end()  # those of earlier tests would be taken for this one's
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(left_trial, "LEASE_S", 3600.0)
    server = start_qecs()
    server.host.tick()
    (tmp_path / "data" / "govern").mkdir(parents=True)
    settings = PlantSettings(kind="http", url=server.url, deadline_s=60.0, connect_s=60.0)
    file = tmp_path / "data" / "govern" / left_trial.FILE
    process = left_trial.TrialProcess(Config(plant=settings), file, name="us", command="iace release --all")
    with closing(HttpPlant(server.url, deadline_s=60.0)) as plant:
        plant.connect(60.0)
        before = plant.parameters()
        tried = before | {"lambda1": before.lambda1 + 0.125, "lambda2": before.lambda2 + 0.125}
        state = DurableState(PhaseMachine(daemon=True))
        state.epoch = 1
        state.trial = Trial(3, "apply-1", before.as_dict(), tried.as_dict(), GRAY_BOX, {}, 0.0, applied=True)
        process.update(state)
        plant.apply(tried, key="us/apply-1", epoch=1)
        yield SimpleNamespace(plant=plant, process=process, state=state, before=before, tried=tried)
    process.close()
    end()


def release(*flags):
    return main(["release", "--data-dir", "data", *flags])


def test_the_background_process_rolls_the_trial_back(scene, monkeypatch):
    """It needs no journal, and ends afterwards."""
    monkeypatch.setattr(left_trial, "LEASE_S", 0.0)
    scene.state.trial.applied = False
    scene.process.update(scene.state)
    scene.process.close()
    until(lambda: scene.plant.parameters() == scene.before)
    until(lambda: not find())


def test_the_status_names_the_values_until_they_are_released(scene, tmp_path, capsys):
    """The trial of a running controller stays, and so does a value that a person has set."""
    assert (release("--all"), still_on_trial(tmp_path / "data")) == (0, [])
    scene.process.close()
    scene.plant.apply(scene.tried | {"lambda2": 0.25}, key="person", epoch=1)
    assert f"λ1 {scene.tried.lambda1:g} → {scene.before.lambda1:g}" in still_on_trial(tmp_path / "data")[0]
    assert (release("--dry-run"), scene.plant.parameters().lambda1) == (0, scene.tried.lambda1)
    assert release("--all") == 0
    assert "trial 3 is rolled back" in capsys.readouterr().out
    assert scene.plant.parameters() == scene.before | {"lambda2": 0.25}
    assert still_on_trial(tmp_path / "data") == []
    until(lambda: not find())


@pytest.mark.parametrize("why", ["kept", "it undoes harm", "another controller"])
def test_values_that_are_not_on_trial_stay(scene, why):
    """They are verified, or the operator's own, or another controller answers for them."""
    if why == "kept":
        scene.state.trial = None
    elif why == "it undoes harm":
        scene.state.trial.direction = UNDO
    else:
        scene.plant.apply(scene.tried, key="other", epoch=2)
    scene.process.update(scene.state)
    scene.process.close()
    assert (release("--all"), scene.plant.parameters()) == (0, scene.tried)


@pytest.mark.parametrize(("is_applied", "is_left"), [(True, False), (False, True)])
def test_nothing_is_left_after_a_stop_that_has_rolled_back(scene, tmp_path, is_applied, is_left):
    """The process ends with its controller, unless a step that has not shown yet may still take effect."""
    scene.state.trial.applied = is_applied
    scene.process.update(scene.state)
    until(find)
    scene.plant.apply(scene.before, key="us/stop", epoch=1)
    scene.process.close()
    assert bool(list(left_trial.left_trials(tmp_path / "data"))) == is_left
    until(lambda: bool(find()) == is_left)
