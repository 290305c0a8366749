"""The nodes of a QECS cluster catch up, change their names, commit late and fail in bursts, by its own record."""

import pytest

from state.machine.event import EventKind
from testbed.cluster.unfamiliar import LARGE_CAPACITY, Design, Trouble
from testbed.cluster.unfamiliar_nodes import FAULT_AFTER_TICKS, Habit, Life, Node
from testbed.cluster.unfamiliar_runs import GovernedCluster

FIRST_TICK = 80


def governed(habit=Habit.NONE, **life):
    """Eight equal nodes, which have no other trouble than the habit."""
    design = Design(
        trouble=Trouble.NO_EFFECT,
        trouble_tick=FIRST_TICK,
        outside_cause=0.0,
        capacities=(LARGE_CAPACITY,) * 8,
        life=Life(habit, FIRST_TICK, **life),
    )
    return GovernedCluster(design, {"enabled": False}).run(FIRST_TICK)


def isolations(stage):
    return [event.data["node"] for event in stage.of(EventKind.ISOLATION_VERIFIED)]


def break_node(stage, name):
    stage.cluster.nodes.listed[name].capacity = 2
    stage.tick(60)


@pytest.mark.parametrize(("ticks", "cold_share"), [(10, 0.25), (30, 0.0)])
def test_a_node_that_catches_up_after_its_return_stays(ticks, cold_share):
    """Its stall costs one isolation."""
    stage = governed(Habit.CATCH_UP, ticks=ticks, cold_share=cold_share, stall_ticks=60).run(400)
    assert (isolations(stage), stage.state.out_of_service()) == (["n0"], set())


def test_a_sound_node_returns_while_a_search_goes_on():
    """In a late cluster the search takes a quarter of an hour."""
    life = Life(Habit.CATCH_UP, FIRST_TICK, stall_ticks=150)
    design = Design(trouble_tick=FIRST_TICK, delay=170, capacities=(LARGE_CAPACITY,) * 8, life=life)
    stage = GovernedCluster(design)
    stage.until(EventKind.RESTORATION_VERIFIED)
    assert (stage.state.trial.number, stage.state.trial.is_search) == (1, True)


def test_a_node_that_is_still_bad_after_its_warm_up_is_isolated_again():
    """The warm-up only delays that."""
    stage = governed()
    break_node(stage, "n0")
    returned_s = stage.until(EventKind.RESTORATION_VERIFIED).at_s
    stage.tick(80)
    assert isolations(stage) == ["n0", "n0"]
    assert stage.of(EventKind.ISOLATION_INTENDED)[-1].at_s - returned_s > 30


@pytest.mark.parametrize("habit", [Habit.DELAY, Habit.BATCHES])
@pytest.mark.parametrize("ticks", [8, 15, 30])
def test_a_node_that_commits_late_stays(habit, ticks):
    """It loses nothing, so there is nothing to gain."""
    stage = governed(habit, ticks=ticks).run(300)
    assert (isolations(stage), stage.cluster.lost_work) == ([], 0)


def test_the_isolation_of_a_late_node_is_not_said_to_have_helped():
    """Its delay is longer than IACE waits, but it finishes its work while it is out."""
    stage = governed(Habit.DELAY, ticks=45)
    verdict = stage.until(EventKind.ISOLATION_JUDGED)
    assert verdict.data["effect"] == "unknown"


@pytest.mark.parametrize("restarts", [False, True])
def test_old_names_do_not_use_up_the_limit(restarts):
    """That holds after a restart of IACE too."""
    stage = governed(Habit.NEW_NAMES, nodes=3).run(FIRST_TICK + 120)
    if restarts:
        stage.restart()
    stage.run(FIRST_TICK + FAULT_AFTER_TICKS + 60)
    assert (stage.state.retired, stage.isolated()) == ({"n0", "n1", "n2"}, ["n3"])


def test_nodes_that_are_really_out_count():
    """One node that has joined takes the place of only one of three."""
    stage = governed()
    listed = stage.cluster.nodes.listed
    for name in ("n0", "n1", "n2"):
        listed[name].is_retired = True
    listed["new"] = Node(LARGE_CAPACITY)
    stage.tick(30)
    break_node(stage, "n5")
    assert (len(stage.state.retired), stage.isolated(), list(stage.state.blocked)) == (1, [], ["n5"])


def test_a_successor_that_has_replaced_an_unlisted_name_replaces_no_other():
    """A node that fails later is really out."""
    stage = governed()
    listed = stage.cluster.nodes.listed
    listed["new"] = Node(LARGE_CAPACITY)
    stage.tick(5)
    del listed["n0"]
    stage.tick(5)
    listed["n1"].is_retired = True
    stage.tick(5)
    assert stage.state.retired == set()


def test_an_old_name_counts_again_once_it_is_active():
    """It may have been a node that was out, and the new one an addition."""
    stage = governed(Habit.NEW_NAMES, nodes=1).run(FIRST_TICK + 5)
    assert stage.state.retired == {"n0"}
    stage.cluster.nodes.listed["n0"].is_retired = False
    stage.tick()
    assert stage.state.retired == set()


def test_an_isolated_node_that_restarts_under_a_new_name_is_forgotten():
    """IACE stops trying to readmit the old name after its first attempt."""
    stage = governed()
    break_node(stage, "n0")
    stage.cluster.nodes.listed["n0"].is_retired = True
    stage.cluster.nodes.listed["new"] = Node(LARGE_CAPACITY)
    stage.tick(300)
    assert (stage.state.retired, stage.state.nodes) == ({"n0"}, {})
    assert len(stage.of(EventKind.RESTORATION_INTENDED)) == 1


@pytest.mark.parametrize("period", [2, 5, 20])
def test_bursts_of_the_clusters_own_gravity_make_a_well(period):
    """The third burst proves it, and the reason has the cluster's figures."""
    stage = governed(Habit.BURSTS, ticks=period).run(FIRST_TICK + 2 * period + 6)
    (intent,) = stage.of(EventKind.ISOLATION_INTENDED)
    assert (intent.data["node"], intent.data["reason"]) == ("n0", "the cluster gives it a gravity of 75, above 0.05")


def test_single_spikes_of_the_clusters_own_gravity_make_no_well():
    """Two in a minute prove nothing, however high they are."""
    assert isolations(governed(Habit.BURSTS, ticks=30).run(300)) == []
