"""Trials on a cluster that shows a write only some time after it has accepted it."""

from dataclasses import replace

import pytest
from governor_stage import FakePlant
from steered_stage import BRIEF, SteeredStage, drift

from controller.views.report.event_text import sentence
from metrics.parameters import Parameters
from state.action import ApplyParameters, Reply
from state.governor_inputs import InvariantBroken
from state.healing.pending_writes import LATE_MAX_S
from state.machine.event import EventKind as E

pytestmark = pytest.mark.quick

OWNERS = Parameters()
DELAY_S = 60
BREACH = InvariantBroken("quorum_holds", "c0 keeps 2")  # it rolls any trial back at once


class LatePlant(FakePlant):
    """Shows each write of parameters `delay_s` later, in the order of the writes."""

    def __init__(self, delay_s):
        super().__init__()
        self.delay_s = delay_s
        self.pending = []

    def write(self, parameters, now_s):
        self.pending.append((now_s + self.delay_s, parameters))

    def carry_out(self, action, now_s):
        if not isinstance(action, ApplyParameters):
            return super().carry_out(action, now_s)
        self.write(action.applied_to(self.parameters), now_s)
        return self.replies.pop(0) if self.replies else Reply.APPLIED

    def advance_to(self, now_s):
        super().advance_to(now_s)
        while self.pending and self.pending[0][0] <= now_s:
            _, self.parameters = self.pending.pop(0)


def late_cluster(delay_s=DELAY_S, *, replies=(), verify_s=10.0):
    """A late cluster whose first trial has just begun."""
    stage = SteeredStage(drift(0.2), replace(BRIEF, verify_s=verify_s))
    stage.plant = LatePlant(delay_s)
    stage.plant.replies = list(replies)
    stage.until(E.TRIAL_STARTED)
    return stage


def restart(stage):
    """Restart the controller, which claims the cluster by writing the values that it shows."""
    stage.plant.write(stage.plant.parameters, stage.now_s)
    stage.restart()


def values_from_now_on(stage):
    """The values that the cluster shows, and all that it is still going to show."""
    return {stage.plant.parameters, *(parameters for _, parameters in stage.plant.pending)}


@pytest.mark.parametrize(("delay_s", "verify_s"), [(5, 10.0), (DELAY_S, 10.0), (115, 10.0), (200, 300.0)])
def test_a_late_cluster_is_healed(delay_s, verify_s):
    """The first trial heals it, and the owner's values stay the usual ones. Two minutes need no setting."""
    stage = late_cluster(delay_s, verify_s=verify_s)
    stage.until(E.TRIAL_KEPT, 1000)
    (kept,) = stage.of(E.TRIAL_KEPT)
    assert (kept.data["healed"], kept.data["replaced"], stage.of(E.ROLLBACK_INTENDED)) == (True, False, [])
    assert stage.state.tuned["lambda1"].usual == OWNERS.lambda1


@pytest.mark.parametrize("reply", [Reply.APPLIED, Reply.UNKNOWN])
@pytest.mark.parametrize("after_s", [0, 20, DELAY_S + 1])
def test_a_rollback_is_verified_only_after_the_earlier_write(after_s, reply):
    """The cluster shows the owner's values from the start, but the step is still to come."""
    stage = late_cluster(replies=[reply])
    stage.tick(after_s)
    stage.submit(BREACH)
    stage.until(E.TRIAL_ROLLED_BACK)
    assert values_from_now_on(stage) == {OWNERS}


@pytest.mark.parametrize("second_after_s", [None, 30, 59, 70])
@pytest.mark.parametrize("first_after_s", [0, 20, DELAY_S + 1])
def test_the_owners_values_are_back_after_restarts(first_after_s, second_after_s):
    """Whenever the controller restarts, no write of its own is left when it calls the rollback verified."""
    stage = late_cluster()
    stage.tick(first_after_s)
    restart(stage)
    if second_after_s is not None:
        stage.tick(second_after_s)
        restart(stage)
    stage.until(E.TRIAL_ROLLED_BACK)
    assert values_from_now_on(stage) == {OWNERS}
    assert (stage.of(E.ROLLBACK_FAILED), stage.of(E.HEALING_EXHAUSTED), stage.state.tuned) == ([], [], {})


@pytest.mark.parametrize("restarted_after_s", [None, 45, 70])
@pytest.mark.parametrize("is_rolling_back", [False, True])
def test_a_persons_write_that_a_later_write_replaces_is_restored(is_rolling_back, restarted_after_s):
    """The person wrote 20 s before IACE did, which could not see that yet."""
    stage = late_cluster()
    persons = OWNERS | {"lambda1": 0.1}
    stage.plant.pending.insert(0, (stage.now_s + DELAY_S - 20, persons))
    if is_rolling_back:
        stage.submit(BREACH)
    if restarted_after_s is not None:
        stage.tick(restarted_after_s)
        restart(stage)
    stage.until(E.TRIAL_ROLLED_BACK)
    assert (values_from_now_on(stage), stage.state.tuned) == ({persons}, {})


def test_a_persons_write_after_the_step_stays():
    """It shows after the step, and ends the trial."""
    stage = late_cluster()
    stage.tick(2)
    persons = Parameters(0.81, 0.91)
    stage.plant.write(persons, stage.now_s)
    stage.until(E.TRIAL_KEPT)
    assert (values_from_now_on(stage), stage.of(E.TRIAL_KEPT)[0].data["replaced"]) == ({persons}, True)


def test_a_cluster_that_is_later_still_is_told_the_setting():
    """Nothing is called verified, and no trial starts from the values that show later, even after a restart."""
    stage = late_cluster(2 * LATE_MAX_S)
    stage.until(E.TRIAL_ROLLED_BACK)
    assert "verified" not in sentence(stage.of(E.TRIAL_ROLLED_BACK)[0])
    assert "healing.verify_s" in sentence(stage.of(E.HEALING_EXHAUSTED)[0])
    restart(stage)
    stage.until(E.TRIAL_STARTED, 700)
    assert [event.data["from"] for event in stage.of(E.TRIAL_STARTED)] == [OWNERS.as_dict()] * 2
    assert "unseen_change" in stage.guards("heal")
