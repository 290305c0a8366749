"""One controller heals several programs, each by its own parameters and in its own time."""

import math
import random
from collections import deque
from functools import partial

from controller.config import loader
from controller.config.policies import assessor, governor_settings
from controller.runtime.plant import Plant, PlantInfo
from metrics.errors import PlantRefusedError
from metrics.observation import Capability, Observation
from metrics.parameters import Parameters
from state.action import Pause, TryParameters
from state.machine.event import EventKind as E, Phase
from testbed.simulated.loop_stage import LoopStage

OWNERS = {"pool": 8.0, "workers": 8.0}
KPIS = {"pool": "wait_ms", "workers": "lag_s"}
TROUBLED = 2.5


class Programs(Plant):
    """A pool that responds at once, and workers that take 100 s. `host` is a KPI of neither."""

    info = PlantInfo("own", "program", frozenset({Capability.PARAMETERS}), None, real_time=False, interval_s=0.0)

    def __init__(self):
        self.values = dict(OWNERS)
        self.loads = dict.fromkeys([*OWNERS, "host"], 1.0)
        self.past = []
        self.unknown = set()
        self.refused = set()
        self.unreadable = set()
        self._workers = deque([OWNERS["workers"]] * 100, maxlen=100)
        self._dice = random.Random(0)

    def epoch_seen(self, *_):
        return 0

    def observe(self, *_):
        self.past.append(dict(self.values))
        self._workers.append(self.values["workers"])
        acting = self.values | {"workers": self._workers[0]}
        kpis = {KPIS[name]: 60.0 * (8.0 * self.loads[name] / value) ** 2 for name, value in acting.items()}
        kpis["host"] = 60.0 * self.loads["host"]
        kpis = {name: math.nan if name in self.unknown else self._dice.gauss(1, 0.03) * v for name, v in kpis.items()}
        now_s = len(self.past)
        return [Observation(now_s, float(now_s), float(now_s), kpis, parameters=self.parameters())]

    def parameters(self):
        return Parameters.of(self.values).only(self.values.keys() - self.unreadable)

    def apply(self, parameters, **_):
        if not self.refused.isdisjoint(parameters):
            raise PlantRefusedError("the change", "it is down")
        self.values |= parameters


def settings_of(*, has_groups=True):
    parameters = {
        name: {"min": 1, "max": 64, "whole": True, "affects": {kpi: "lowers"} if has_groups else {}}
        for name, kpi in KPIS.items()
    }
    kpis = {name: {"side": "at_most", "healthy": 100.0} for name in (*KPIS.values(), "host")}
    plant = {"kind": "http", "url": "http://program.invalid"}
    config = loader.load(None, {"plant": plant, "kpi": kpis, "parameters": parameters}).as_program()
    return governor_settings(config, dry_run=False, daemon=True), partial(assessor, config)


def governed(**loads):
    """The stage checks after each decision that the journal would restore the state."""
    programs = Programs()
    stage = LoopStage(programs, *settings_of(), lambda: float(len(programs.past)))
    stage.tick(100)
    programs.loads |= loads
    return stage, programs


def both_on_trial():
    stage, programs = governed(pool=TROUBLED, workers=TROUBLED)
    stage.until(E.TRIAL_APPLIED)
    stage.tick(2)
    assert (len(stage.state.open_trials), OWNERS.items() & programs.values.items()) == (2, set())
    return stage, programs


def test_trouble_in_one_program_moves_no_parameter_of_another():
    """Nor does a broken limit that no parameter affects move any."""
    stage, programs = governed(host=TROUBLED)
    stage.tick(200)
    assert stage.of(E.TRIAL_STARTED) == []
    programs.loads["pool"] = TROUBLED
    stage.until(E.TRIAL_KEPT, 600)
    assert programs.values["pool"] >= 16
    assert {values["workers"] for values in programs.past} == {8.0}


def test_a_slow_trial_does_not_hold_up_the_other_program():
    stage, programs = governed(workers=TROUBLED)
    slow = stage.until(E.TRIAL_STARTED).data["trial"]
    programs.loads["pool"] = TROUBLED
    assert stage.until(E.TRIAL_KEPT, 600).data["healed"]
    assert (stage.state.phase, [trial.number for trial in stage.state.open_trials]) == (Phase.HEALING, [slow])
    assert stage.until(E.TRIAL_KEPT, 1500).data["trial"] == slow
    assert min(programs.values.values()) >= 16


def test_vanished_kpis_take_back_only_their_own_trial():
    stage, programs = both_on_trial()
    programs.unknown.add("lag_s")
    stage.until(E.TRIAL_ROLLED_BACK, 100)
    assert programs.values["workers"] == 8.0
    assert "pool" in stage.until(E.TRIAL_KEPT, 600).data["healing_group"]


def test_a_restart_rolls_all_trials_back_also_if_the_groups_have_changed():
    stage, programs = both_on_trial()
    stage.settings, _ = settings_of(has_groups=False)
    stage.restart()
    stage.tick(4)
    assert (programs.values, len(stage.of(E.TRIAL_ROLLED_BACK))) == (OWNERS, 2)


def test_a_pause_ends_all_trials():
    stage, programs = both_on_trial()
    stage.command(Pause(600.0))
    stage.until(E.PAUSED, 20)
    assert (stage.state.open_trials, programs.values["workers"]) == ([], 8.0)


def test_a_failed_rollback_ends_the_other_trial_and_is_repeated():
    stage, programs = both_on_trial()
    programs.refused.add("pool")
    assert "it is down" in stage.until(E.ROLLBACK_FAILED, 300).data["reason"]
    stage.tick(150)
    assert (stage.state.phase, stage.state.open_trials) == (Phase.SAFE_MODE, [])
    programs.refused.clear()
    stage.until(E.SAFE_MODE_LEFT, 100)
    assert programs.values["pool"] == 8.0


def test_a_persons_values_are_tried_beside_the_trial_of_another_program():
    stage, programs = governed(workers=TROUBLED)
    stage.until(E.TRIAL_STARTED)
    assert not stage.command(TryParameters({"pool": 10, "workers": 10})).accepted
    assert stage.command(TryParameters({"pool": "10"})).accepted
    stage.tick(3)
    assert (programs.values["pool"], len(stage.state.open_trials)) == (10.0, 2)
    stage.tick(300)
    assert [record.status for record in stage.state.proposals.values()] == ["verified"]


def test_a_step_that_makes_its_parameter_unreadable_is_taken_back_and_not_called_verified():
    """That holds although another parameter of the same trial can be read."""
    programs = Programs()
    stage = LoopStage(programs, *settings_of(has_groups=False), lambda: float(len(programs.past)))
    stage.tick(100)
    stage.command(TryParameters({"pool": 20}))
    stage.until(E.TRIAL_APPLIED)
    programs.unreadable.add("pool")
    programs.unknown.add("wait_ms")
    stage.until(E.ROLLBACK_FAILED)
    stage.tick(100)
    assert (programs.values, stage.of(E.ROLLBACK_COMPLETED)) == (OWNERS, [])
    programs.unreadable.clear()
    stage.until(E.ROLLBACK_COMPLETED, 5)
