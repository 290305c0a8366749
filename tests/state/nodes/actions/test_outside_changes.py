"""Changes that IACE does not make: nodes join, leave and move, and operators drain and restore them."""

import math
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from governor_stage import governing
from membership_stage import MembershipStage

from controller.balancers.kind import HeldByOthersError
from controller.loop.executor import ActionExecutor
from controller.simulation.faults import SimClock
from metrics.observation import NO_SERVERS, Capability, Obstacle, Prevented, Topology
from qecs.faults import FaultKind
from state.action import Isolate, IsolateNode, Pause, Reply, Restore, RestoreNode, Resume
from state.journal.records import NodeStatus
from state.machine.event import EventKind as E, Phase
from state.nodes.guards.guards import Guard
from state.nodes.isolation import IsolationPolicy

FAULT_AT = 60
LATER_MAX = 3


def steady(_tick, nodes):
    """Nothing changes."""
    return nodes


def restarting(tick, nodes):
    """The last node is away for one tick in fifteen."""
    last = list(nodes)[-1]
    return {node: cluster for node, cluster in nodes.items() if node != last or tick % 15}


def leaving(tick, nodes):
    """The last node leaves permanently while another one is being confirmed."""
    last = list(nodes)[-1]
    return {node: cluster for node, cluster in nodes.items() if node != last or tick < FAULT_AT + 3}


def deploying(tick, nodes):
    """The second half of the nodes is replaced within a minute, one after the other."""
    half = list(nodes)[len(nodes) // 2 :]
    replaced = half[: max(0, (tick - FAULT_AT + 30) * len(half) // 60)]
    return {node: (f"{name}-new" if node in replaced else name, cluster) for node, (name, cluster) in nodes.items()}


CHANGES = (restarting, leaving, deploying)


@pytest.mark.parametrize(("nodes", "kind"), [(10, FaultKind.BYZANTINE), (30, FaultKind.SLOW)])
def test_membership_changes_do_not_delay_an_isolation(nodes, kind):
    """A bad node is isolated within three ticks, and no other node is."""
    isolated_at = {}
    for members in (steady, *CHANGES):
        stage = MembershipStage(nodes, 3, members)
        stage.run(FAULT_AT)
        stage.break_node("node-0001", kind)
        stage.run(25)
        assert list(stage.isolated_at()) == ["node-0001"], members.__name__
        assert stage.governor.state.phase is Phase.GOVERNING
        isolated_at[members.__name__] = stage.isolated_at()["node-0001"]
    assert max(isolated_at.values()) <= isolated_at["steady"] + LATER_MAX


@pytest.mark.parametrize("members", CHANGES)
def test_a_healthy_plant_stays_healthy_while_members_change(members):
    """A membership change makes no healthy node bad and resets no KPI."""
    stage = MembershipStage(20, 0, members)
    stage.run(160)
    assert stage.isolated_at() == {}
    later = stage.assessments[40:]
    assert all(assessment.environment is not None for assessment in later)
    assert not any(math.isnan(assessment.kpis["gravity_wells"].value) for assessment in later)
    assert not any(assessment.sensors_doubted for assessment in later)


def test_restarting_all_nodes_makes_none_bad():
    """After a restart all nodes are healthy, regardless of earlier evidence."""
    stage = MembershipStage(20, 0, steady)
    stage.run(FAULT_AT)
    stage.restart_plant()
    stage.run(40)
    assert stage.isolated_at() == {}
    assert not any(assessment.sensors_doubted for assessment in stage.assessments)
    stage.break_node("node-0001")
    stage.run(12)
    assert list(stage.isolated_at()) == ["node-0001"]


def remove(stage, *nodes):
    """Remove nodes from the plant of a stage."""
    before = stage.topology
    keep = [index for index, name in enumerate(before.nodes) if name not in nodes]
    stage.topology = Topology(tuple(before.nodes[i] for i in keep), before.clusters, before.cluster_of[keep])
    stage.gravity, stage.trusted = stage.gravity[keep], stage.trusted[keep]


@pytest.mark.parametrize(
    ("left", "gravity", "own_gravity", "after_ticks"),
    [("n1", 0.2, 1.8, 1), ("n1", 2.0, 1.8, 3), ("n11", 2.0, 1.8, 1), ("n1", 2.0, 4.0, 1)],
)
def test_peers_of_a_bad_node_that_leaves_are_confirmed_again(left, gravity, own_gravity, after_ticks):
    """It may have raised their gravity, though not that far; a healthy node or one of another cluster has not."""
    stage = governing(12, 2)
    stage.make_bad("n0", gravity=own_gravity)
    stage.make_bad(left, gravity=gravity)
    stage.tick(2)
    remove(stage, left)
    assert stage.until(E.ISOLATION_INTENDED) == after_ticks
    assert stage.isolated() == ["n0"]


# --- what operators do at the balancer

FLEET = IsolationPolicy(backoff_base_s=60.0, backoff_jitter=0.0)
ON_NODES = frozenset({Capability.NODES, Capability.ISOLATE})


@pytest.fixture
def stage():
    """Ten governed nodes, of which one has just been isolated and has no evidence any more."""
    stage = governing(10, policy=FLEET, fleet=True, capabilities=ON_NODES, daemon=True).isolate("n3")
    stage.trusted[3] = False
    return stage


def recover(stage):
    """Nobody drains the isolated node any more, and it is healthy."""
    stage.held.clear()
    stage.plant.out.clear()
    stage.make_good("n3")
    stage.trusted[3] = True


def restored(stage):
    """The nodes that the controller has restored."""
    return [action.node for action in stage.actions if isinstance(action, RestoreNode)]


def assert_no_failure(stage):
    assert (stage.phase, stage.of(E.ISOLATION_FAILED)) == (Phase.GOVERNING, [])


@pytest.mark.parametrize("down", [False, True])
def test_a_drained_node_returns_after_its_back_off_without_evidence(stage, down):
    """It gets no requests, so it is judged on probation; a failing health check is no failure of the restoration."""
    stage.down |= {"n3"} if down else set()
    assert 58 <= stage.until(E.RESTORATION_VERIFIED) <= 61
    assert stage.state.status_of("n3") is NodeStatus.PROBATION
    assert stage.of(E.RESTORATION_INTENDED)[0].data["reason"].startswith("was out for 60")
    stage.tick(60)
    assert_no_failure(stage)


@pytest.mark.parametrize("restarts", [False, True])
def test_maintenance_ends_the_isolation(stage, restarts):
    """A node under maintenance is never restored by the controller, and does not use its budget."""
    stage.held.add("n3")
    if restarts:
        stage.now_s += 1000.0
        stage.restart()
    stage.until(E.NODE_TAKEN_OVER)
    assert "n3" not in stage.state.out_of_service()
    stage.tick(300)
    assert (restored(stage), stage.isolated(), stage.state.nodes["n3"].offences) == ([], ["n3"], 1)
    assert_no_failure(stage)


@pytest.mark.parametrize("reply", [Reply.REFUSED, Reply.VOID])
def test_maintenance_during_a_restoration_is_no_failure(stage, reply):
    """The balancer refuses to restore a node that was drained just after the latest observation."""
    stage.plant.carry_out = Mock(side_effect=lambda *_: stage.held.add("n3") or reply)
    stage.until(E.RESTORATION_INTENDED)
    stage.until(E.NODE_TAKEN_OVER)
    assert len(stage.of(E.ACTION_ABANDONED)) == 1
    assert_no_failure(stage)


@pytest.mark.parametrize("follows", [False, True])
def test_a_deferred_restoration_waits_quietly_for_its_obstacle(stage, follows):
    """It is requested once, and completes right after the obstacle is gone, whether or not the balancer kept it."""
    unblocked, servers = stage.assessment, replace(NO_SERVERS, not_drainable=frozenset({"n3"}))
    stage.assessment = lambda: replace(unblocked(), servers=servers)
    stage.plant.out["n3"], stage.plant.replies, stage.plant.obeys = math.inf, [Reply.DEFERRED], False
    stage.until(E.RESTORATION_INTENDED)
    assert stage.tick(100) == []
    stage.assessment, stage.plant.obeys = unblocked, True
    if follows:
        stage.plant.out.clear()
    assert stage.until(E.RESTORATION_VERIFIED) <= 3
    assert_no_failure(stage)


@pytest.mark.parametrize("reply", [Reply.UNKNOWN, Reply.REFUSED])
def test_a_restoration_with_an_obstacle_is_no_failure_whatever_the_reply(stage, reply):
    """A full disk may keep it from being sent at all. It is decided again once the obstacle is gone."""
    unblocked = stage.assessment
    servers = replace(NO_SERVERS, obstacles=(Obstacle(Prevented.READMISSION, "the disk is full", ("n3",)),))
    stage.assessment = lambda: replace(unblocked(), servers=servers)
    stage.plant.out["n3"], stage.plant.replies, stage.plant.obeys = math.inf, [reply], False
    stage.until(E.RESTORATION_INTENDED)
    assert stage.tick(100) == []
    stage.assessment, stage.plant.obeys = unblocked, True
    assert stage.until(E.RESTORATION_VERIFIED) <= 3
    assert_no_failure(stage)


@pytest.mark.parametrize("reason", ["held", "down"])
@pytest.mark.parametrize(("others_out", "isolated"), [(0, 6), (10, 3), (14, 1), (16, 0)])
def test_budgets_are_shares_of_the_servers_that_could_serve(reason, others_out, isolated):
    """Free slots, servers in maintenance and those that are down count neither as isolated nor in the total."""
    stage = governing(20, policy=replace(FLEET, storm_fraction=0.99, burst=20.0), fleet=True, daemon=True)
    getattr(stage, reason).update(f"n{number}" for number in range(20 - others_out, 20))
    stage.trusted[20 - others_out :] = False
    stage.make_bad(*(f"n{number}" for number in range((20 - others_out) // 2)), gravity=4.0)
    stage.tick(20)
    assert len(stage.isolated()) == isolated


def test_a_node_restored_by_others_goes_on_probation(stage):
    """An isolated node that serves again was restored by others, and is not isolated again immediately."""
    recover(stage)
    stage.until(E.ISOLATION_EXPIRED)
    stage.until(E.NODE_READMITTED)
    assert stage.isolated() == ["n3"]


def test_a_machine_that_takes_over_a_name_starts_with_a_clean_record(stage):
    """Isolation and offences belong to the machine that had the name before, so its drain ends first."""
    assert stage.state.nodes["n3"].offences
    stage.replaced.add("n3")
    stage.make_good("n3")
    stage.tick()
    stage.replaced.clear()
    stage.tick(2)
    assert ("n3" in stage.state.nodes, "n3" in stage.plant.out) == (False, False)


def test_a_node_restored_before_its_verification_is_no_failure(stage):
    """Others restore a node before the controller has read its isolation back; governing continues."""
    stage.make_bad("n5")
    stage.until(E.ISOLATION_INTENDED)
    stage.plant.out.clear()
    stage.make_good("n5", "n3")
    stage.until(E.ACTION_ABANDONED)
    assert stage.of(E.ACTION_ABANDONED)[0].data["reason"].endswith("others have restored it")
    assert "n5" not in stage.state.nodes
    stage.tick(5)
    assert_no_failure(stage)


def test_a_node_is_confirmed_again_after_maintenance():
    """A node that was bad before its maintenance is not isolated at its first bad tick after it."""
    stage = governing(10, policy=FLEET, fleet=True, daemon=True)
    stage.make_bad("n5")
    stage.tick(2)
    stage.held.add("n5")
    stage.trusted[5] = False
    stage.tick()
    stage.held.clear()
    stage.trusted[5] = True
    assert stage.until(E.ISOLATION_INTENDED) == 3


@pytest.mark.parametrize("bad", [False, True])
def test_maintenance_interrupts_probation(stage, bad):
    """Probation stops during maintenance, and continues after it."""
    stage.make_good("n3")
    stage.until(E.RESTORATION_VERIFIED)
    stage.trusted[3] = True
    stage.tick(30)
    stage.held.add("n3")
    stage.trusted[3] = False
    stage.tick(100)
    assert (stage.state.status_of("n3"), stage.of(E.NODE_READMITTED)) == (NodeStatus.PROBATION, [])
    stage.held.clear()
    stage.trusted[3] = True
    if bad:
        stage.make_bad("n3")
    assert stage.until(E.ISOLATION_INTENDED if bad else E.NODE_READMITTED) == (3 if bad else 60)
    assert stage.isolated() == ["n3"] * (1 + bad)


def test_maintenance_ends_flapping(stage):
    """A flapping node that was under maintenance needs no command to return."""
    stage.state.nodes["n3"].flapping = stage.shadow.nodes["n3"].flapping = True
    stage.tick(100)
    assert restored(stage) == []
    stage.held.add("n3")
    stage.until(E.NODE_TAKEN_OVER)
    assert not stage.state.nodes["n3"].flapping
    recover(stage)
    stage.tick(100)
    assert (stage.isolated(), restored(stage), stage.phase) == (["n3"], [], Phase.GOVERNING)


def test_maintenance_during_a_pause_or_safe_mode_ends_the_isolation(stage):
    """Isolated nodes stay isolated then, but one under maintenance is neither renewed nor restored."""
    assert stage.command(Pause(100.0)).accepted
    stage.held.add("n3")
    stage.until(E.NODE_TAKEN_OVER)
    assert stage.phase is Phase.PAUSED
    stage.command(Resume())
    stage.isolate("n6")
    stage.make_bad(*stage.topology.nodes)
    stage.until(E.STORM_DETECTED)
    stage.held.add("n6")
    stage.until(E.NODE_TAKEN_OVER)
    assert stage.phase is Phase.SAFE_MODE
    stage.make_good()
    stage.until(E.SAFE_MODE_LEFT)
    stage.tick(200)
    assert restored(stage) == []


def test_commands_for_a_drained_node_are_refused(stage):
    """The node can be neither isolated nor restored, and the answer says where to look."""
    stage.held |= {"n3", "n6"}
    stage.tick()
    for command in (Isolate("n6"), Restore("n6"), Isolate("n3"), Restore("n3")):
        answer = stage.command(command)
        assert (answer.accepted, answer.guard) == (False, Guard.MAINTENANCE)
        assert f"iace explain {command.node}" in answer.text
    assert (restored(stage), stage.isolated()) == ([], ["n3"])


def test_a_manual_isolation_ends_by_its_time_limit(stage):
    """The controller ends it if the balancer has no time limits."""
    stage.plant.advance_to = lambda _now_s: None
    assert stage.command(Isolate("n6", 600.0)).accepted
    stage.tick(599)
    assert "n6" in stage.plant.out
    stage.tick(2)
    assert "n6" not in stage.plant.out
    restorations = [event.data for event in stage.of(E.RESTORATION_INTENDED) if event.data["node"] == "n6"]
    assert [(data["by"], data["reason"]) for data in restorations] == [("ada", "its time limit has passed")]


def test_a_void_action_on_a_drained_node_is_no_failure():
    """An action that is not sent because others have drained the node gets the reply VOID."""
    plant = SimpleNamespace()
    plant.restore = plant.isolate = Mock(side_effect=HeldByOthersError("to restore 'n3'", "it is theirs"))
    effector = ActionExecutor(plant, SimClock(), run_id="r", epoch=1)
    for action in (RestoreNode("restore-1", "n3"), IsolateNode("isolate-2", "n3", 60.0)):
        replied = effector.carry_out(action)
        assert (replied.key, replied.reply) == (action.key, Reply.VOID)
        assert "it is theirs" in replied.reason


# --- outages

NODES = [f"n{number}" for number in range(10)]


def with_isolated(*isolated, policy=None):
    """Ten servers of which the policy has isolated some."""
    stage = governing(10, policy=policy, fleet=True, daemon=True)
    stage.make_bad(*isolated, gravity=4.0)
    stage.tick(10)
    assert set(stage.plant.out) == set(isolated)
    stage.trusted[[stage.topology.index[node] for node in isolated]] = False
    return stage


@pytest.mark.parametrize("how", ["down", "held", "gone"])
def test_an_isolated_server_returns_if_no_other_is_left(how):
    """It returns at the first tick without any other server, although its back-off has just begun."""
    stage = with_isolated("n1")
    others = {*NODES} - {"n1"}
    if how == "gone":
        remove(stage, *others)
    else:
        getattr(stage, how).update(others)
    stage.tick()
    assert [event.data["node"] for event in stage.of(E.RESTORATION_INTENDED)] == ["n1"]
    stage.tick()
    assert stage.state.status_of("n1") is NodeStatus.PROBATION
    if how == "down":  # it is still slow, so it is isolated again once others serve
        stage.trusted[1] = True
        stage.down.clear()
        stage.until(E.ISOLATION_INTENDED)
        assert stage.isolated() == ["n1", "n1"]


def test_the_rest_return_if_the_first_is_down_as_well():
    """IACE cannot know which isolated servers would answer, so it restores all of them one tick later."""
    stage = with_isolated("n1", "n2", "n3")
    stage.down.update({*NODES} - {"n3"})
    stage.tick()
    assert len(stage.of(E.RESTORATION_INTENDED)) == 1
    stage.tick()
    assert stage.plant.out == {}


def test_one_server_in_service_is_enough():
    """As long as any other server answers, the back-off holds; in SAFE_MODE an outage ends, too."""
    stage = with_isolated("n1")
    stage.down.update(NODES[2:])
    stage.tick(20)
    assert stage.of(E.RESTORATION_INTENDED) == []
    stage.down.clear()
    stage.make_bad(*NODES)
    stage.until(E.STORM_DETECTED)
    stage.down.update({*NODES} - {"n1"})
    stage.tick(2)
    assert (stage.phase, stage.plant.out) == (Phase.SAFE_MODE, {})


@pytest.mark.parametrize(("isolated", "command"), [([], Isolate("n1", 600.0)), (["n1"], Pause(600.0))])
def test_operators_isolations_and_pauses_remain(isolated, command):
    """Servers isolated by an operator do not return, nor does any during an operator's pause."""
    stage = with_isolated(*isolated)
    assert stage.command(command).accepted
    stage.tick(2)
    stage.down.update({*NODES} - {"n1"})
    stage.tick(5)
    assert list(stage.plant.out) == ["n1"]


def test_an_outage_ends_the_isolation_of_a_flapping_server():
    """Otherwise it would wait for an operator while no server answers."""
    stage = with_isolated("n1")
    for state in (stage.state, stage.shadow):
        state.nodes["n1"].flapping = True
    stage.down.update({*NODES} - {"n1"})
    stage.tick(2)
    assert stage.plant.out == {}


def test_the_rest_return_in_an_outage_if_the_first_return_has_no_effect():
    """The balancer has accepted it, and the next tick still shows no server in service."""
    stage = with_isolated("n1", "n2", "n3")
    stage.down.update({*NODES} - {"n1", "n2", "n3"})
    stage.plant.obeys = False
    stage.tick(2)
    assert [event.at_s - stage.now_s for event in stage.of(E.RESTORATION_INTENDED)] == [-1.0, 0.0, 0.0]
