"""Each stage of a server goes through a refusal, a restart, a person's change and the server's disappearance.

The cases come from the table, so a new stage or row gets them too.
"""

import pytest
from governor_stage import governing
from server_life import ACTIONS, LIMIT_S, SERVER, ServerLife

from metrics.errors import InvariantBreachError
from state.action import Isolate, Reply, Restore
from state.journal.journal import restored
from state.journal.records import OTHERS, POLICY, StageRecord
from state.machine.event import Event, EventKind as E, Phase
from state.machine.server_machine import EXISTING, MAY_RETURN, TABLE, Stage, Trigger, allows, next_stage

ALLOWED = [(stage, trigger) for stage in EXISTING for trigger in ACTIONS if allows(stage, trigger)]
FORBIDDEN = [(stage, trigger) for stage in EXISTING for trigger in ACTIONS if not allows(stage, trigger)]


def records_of(life):
    plain = life.state.as_plain()
    return [plain.get(name, {}).get(SERVER) for name in ("stages", "nodes", "precautions")]


def test_no_stage_has_two_rows_for_a_trigger():
    """Every trigger is used too."""
    pairs = [(source, row.trigger) for row in TABLE for source in row.sources]
    assert (len(set(pairs)), {row.trigger for row in TABLE}) == (len(pairs), set(Trigger))


@pytest.mark.parametrize("reply", [Reply.REFUSED, Reply.UNKNOWN, Reply.VOID])
@pytest.mark.parametrize(("stage", "trigger"), ALLOWED)
def test_a_failed_action_changes_nothing(stage, trigger, reply):
    """The stage, its owner, the weight and the offences stay, and IACE goes on governing."""
    life = ServerLife(stage)
    before = records_of(life)
    life.plant.replies = [reply]
    life.begin(trigger, share=0.2)
    assert life.stage is stage
    if reply is not Reply.VOID:
        life.until(E.ACTION_ABANDONED)
    assert records_of(life) == before
    life.tick(2)
    assert (life.stage, life.phase) == (stage, Phase.GOVERNING)


@pytest.mark.parametrize(("stage", "trigger"), FORBIDDEN)
def test_an_action_without_a_row_never_reaches_the_balancer(stage, trigger):
    """The server's records are unchanged too."""
    life = ServerLife(stage)
    before = (records_of(life), life.state.in_flight(), len(life.actions))
    with pytest.raises(InvariantBreachError, match=SERVER):
        life.begin(trigger)
    assert (records_of(life), life.state.in_flight(), len(life.actions)) == before


@pytest.mark.parametrize("from_snapshot", [False, True])
@pytest.mark.parametrize("stage", EXISTING)
def test_a_restart_keeps_the_stage(stage, from_snapshot):
    """It keeps its cause and its owner too."""
    life = ServerLife(stage)
    before = life.state.stage_record(SERVER)
    plain = life.state.as_plain()
    life.restart((lambda: restored(plain, daemon=True)) if from_snapshot else None)
    life.tick(3)
    assert life.state.stage_record(SERVER) == before


@pytest.mark.parametrize("reply", [Reply.APPLIED, Reply.REFUSED])
@pytest.mark.parametrize(("stage", "trigger"), ALLOWED)
def test_an_action_ends_after_a_restart_as_it_would_have(stage, trigger, reply):
    """The snapshot is from between the reply and its verification."""
    life = ServerLife(stage)
    life.plant.replies = [reply]
    life.begin(trigger, share=0.2)
    plain = life.state.as_plain()
    life.restart(lambda: restored(plain, daemon=True))
    life.tick(3)
    expected = next_stage(stage, trigger) if reply is Reply.APPLIED else stage
    assert life.stage is (Stage.SERVING if expected is Stage.GONE else expected)


@pytest.mark.parametrize("stage", EXISTING)
def test_a_persons_drain_stays(stage):
    """IACE neither renews nor ends it, and judges the server again once that person has readmitted it."""
    life = ServerLife(stage)
    life.begin(Trigger.TAKEN_OVER)
    actions = len(life.actions)
    life.tick()
    if stage in MAY_RETURN:
        assert life.state.stage_record(SERVER) == StageRecord(Stage.HELD, Trigger.TAKEN_OVER, OTHERS)
    life.make_bad(SERVER)
    life.wait(2 * LIMIT_S)
    life.tick(5)
    assert len(life.actions) == actions
    life.held.clear()
    life.plant.readmit()
    life.until(E.ISOLATION_VERIFIED)
    assert life.stage is Stage.DRAINED


@pytest.mark.parametrize("stage", MAY_RETURN)
def test_a_persons_readmission_begins_a_probation(stage):
    """IACE does not take the server out again while it is healthy."""
    life = ServerLife(stage)
    actions = len(life.actions)
    life.plant.readmit()
    life.tick()
    assert life.state.stage_record(SERVER) == StageRecord(Stage.PROBATION, Trigger.ENDED_ELSEWHERE, OTHERS)
    life.until(E.NODE_READMITTED)
    assert (life.stage, len(life.actions)) == (Stage.SERVING, actions)


@pytest.mark.parametrize(("stage", "trigger"), ALLOWED)
def test_a_person_may_drain_the_server_during_an_action(stage, trigger):
    """The action is given up, and IACE sends no further one."""
    life = ServerLife(stage)
    life.plant.replies = [Reply.REFUSED]
    life.begin(trigger)
    life.begin(Trigger.TAKEN_OVER)
    actions = len(life.actions)
    life.tick(5)
    expected = Stage.HELD if stage in MAY_RETURN else stage
    assert (life.stage, life.state.intents, len(life.actions)) == (expected, {}, actions)


@pytest.mark.parametrize(("stage", "trigger"), [*((stage, None) for stage in EXISTING), *ALLOWED])
def test_a_vanished_server_is_forgotten(stage, trigger):
    """Nothing is left of it, also if an action was under way, and IACE sends it no further one."""
    life = ServerLife(stage)
    if trigger is not None:
        life.begin(trigger)
    actions = len(life.actions)
    life.resize(9)
    for _ in range(3):
        life.wait(life.policy.backoff_max_s)
    assert (records_of(life), life.phase, len(life.actions)) == ([None] * 3, Phase.GOVERNING, actions)


def test_a_reload_makes_a_drain_of_a_maintenance():
    """The stage follows the balancer."""
    life = ServerLife(Stage.MAINTENANCE)
    life.plant.shown.clear()
    life.tick()
    assert life.stage is Stage.DRAINED


def test_a_weight_without_a_reply_is_set_back():
    """The balancer may have either weight, so IACE repeats the one in its journal."""
    life = ServerLife(Stage.REDUCED)
    life.plant.replies = [Reply.UNKNOWN]
    life.begin(Trigger.WEIGHT_SET, share=0.2)
    life.plant.share = 0.2
    life.until(E.RENEWAL_VERIFIED, 30)
    assert (life.plant.share, life.state.nodes[SERVER].weight_share) == (0.4, 0.4)


def test_a_failed_step_of_an_earlier_release_still_ends_the_isolation():
    """That release gave the server its whole weight, and its event names no stage."""
    life = ServerLife(Stage.REDUCED)
    life.begin(Trigger.DRAIN_VERIFIED)
    life.events.append(Event(E.ACTION_ABANDONED, life.now_s, {"key": life.actions[-1].key}))
    state = life.replayed()
    assert (state.stage_of(SERVER), state.out_of_service()) == (Stage.SERVING, set())


@pytest.mark.parametrize("stage", [Stage.PRECAUTION, Stage.REDUCED, Stage.DRAINED, Stage.REPLACING, Stage.PROBATION])
def test_a_snapshot_of_an_earlier_release_implies_the_stage(stage):
    """It stores none."""
    plain = ServerLife(stage).state.as_plain()
    del plain["stages"]
    assert restored(plain, daemon=True).stage_of(SERVER) is stage


def test_each_stage_of_a_qecs_node_has_its_cause_and_its_owner():
    """The policy isolates and readmits it, and then two operators do."""
    bench = governing(10, daemon=True).isolate("n0")
    assert bench.state.stages == {"n0": StageRecord(Stage.DRAINED, "detector", POLICY)}
    bench.make_good()
    bench.until(E.RESTORATION_VERIFIED)
    assert bench.state.stages == {"n0": StageRecord(Stage.PROBATION, "clean", POLICY)}
    for command, stage, owner in ((Isolate("n0", 300.0), Stage.DRAINED, "ada"), (Restore("n0"), Stage.PROBATION, "bo")):
        bench.command(command, by=owner)
        bench.tick()
        assert bench.state.stages == {"n0": StageRecord(stage, "operator", owner)}
    bench.until(E.NODE_READMITTED)
    assert (bench.state.stages, bench.of(E.NODE_READMITTED)[0].data["cause"]) == ({}, "passed")
