"""Every guard of the isolation policy, checked after the action."""

import math
from itertools import pairwise

import numpy as np
import pytest
from fleet_stage import FleetStage
from governor_stage import governing, topology_of
from virtual_fleet import ServerFault

from state.action import Exempt, ExemptionKind, Isolate, Pause, Refusal, Resume
from state.governor_inputs import view_nodes
from state.machine.event import EventKind as E, Phase
from state.nodes.guards.guards import Guard, forbid_cluster, forbid_isolation
from state.nodes.isolation import BudgetState, IsolationPolicy, remaining_load
from state.nodes.returns.probation import nodes_with_partial_load

UNKNOWN = math.nan
SLOW = ServerFault(60, 1e9, "slow", ["s3"], share=0.98)


def budget(nodes, clusters=1, *, out=(), assessed=None, tokens=5.0):
    """A budget in which the nodes at the given indices are isolated."""
    mask = np.zeros(nodes, dtype=bool)
    mask[list(out)] = True
    return BudgetState(topology_of(nodes, clusters), mask, nodes if assessed is None else assessed, tokens, 10.0)


def allowed(policy, nodes, clusters=1):
    """How many nodes of the first cluster can be isolated one after the other."""
    current = budget(nodes, clusters, tokens=1000.0)
    count = 0
    while forbid_isolation(policy, current, count) is None:
        current.add_isolated(count)
        count += 1
    return count


@pytest.mark.parametrize(
    ("nodes", "clusters", "may_go"),
    [
        (5, 1, 1),  # a third of 5 is 1.67, 30 % are 1.5
        (6, 1, 1),  # 30 % of 6 are 1.8
        (10, 1, 3),  # 30 % of 10 are exactly 3
        (50, 7, 2),  # a third of 8 is 2.67
        (12, 4, 0),  # quorum 3 of clusters of 3
        (16, 4, 1),  # quorum 3 of clusters of 4
    ],
)
def test_defaults_in_literal_numbers(nodes, clusters, may_go):
    """The number of nodes that the defaults allow to isolate, for several sizes."""
    assert allowed(IsolationPolicy(), nodes, clusters) == may_go


@pytest.mark.parametrize(
    ("other_limit", "may_go"),
    [
        ("fraction_max", {3: 1, 6: 2, 7: 2, 8: 2, 9: 3, 12: 4, 3000: 1000}),
        ("cluster_fraction_max", {10: 3, 20: 6, 50: 15, 70: 21, 1000: 300}),
    ],
)
def test_shares_are_exact(other_limit, may_go):
    """Rounding errors do not change a budget: a third of 9 is 3, and 30 % of 70 are 21."""
    policy = IsolationPolicy(**{other_limit: 0.99}, quorum=1, evidence_nodes_min=1)
    assert {nodes: allowed(policy, nodes) for nodes in may_go} == may_go


@pytest.mark.parametrize(
    ("guard", "policy", "current", "within", "observed", "limit"),
    [
        (Guard.BUDGET_CLUSTER, {}, {"out": (0, 1)}, {"out": (0,)}, 3 / 8, 1 / 3),
        (Guard.BUDGET_FRACTION, {}, {"out": range(35, 50)}, {"out": range(36, 50)}, 16 / 50, 0.30),
        (Guard.BUDGET_ABSOLUTE, {"absolute_max": 2}, {"out": (20, 30)}, {"out": (20,)}, 3, 2),
        (Guard.QUORUM, {"quorum": 7}, {"out": (0,)}, {}, 6, 7),
        (Guard.EVIDENCE_NODES, {}, {"assessed": 4}, {"assessed": 5}, 4, 5),
        (Guard.RATE, {}, {"tokens": 0.99}, {"tokens": 1.0 - 1e-12}, 0.99, 1.0),
    ],
)
def test_each_guard_refuses_with_its_figures(guard, policy, current, within, observed, limit):
    """A refusal has guard, node, limit, and the value after the action; at the limit the action is allowed."""
    refusal = forbid_isolation(IsolationPolicy(**policy), budget(50, 7, **current), 2)
    assert refusal == Refusal("isolate", guard, "n2", 0, 0, 0)  # values and time do not matter for equality
    assert refusal != Refusal("isolate", guard, "n1", 0, 0, 0)
    assert (refusal.observed, refusal.limit, refusal.at_s) == (observed, limit, 10.0)
    assert forbid_isolation(IsolationPolicy(**policy), budget(50, 7, **within), 2) is None


def test_isolating_a_cluster_counts_its_remaining_nodes():
    """Isolating a cluster means isolating every node that is still in service."""
    refusal = forbid_cluster(IsolationPolicy(), budget(50, 7, out=(8,)), 1)
    assert (refusal.guard, refusal.subject, refusal.observed) == (Guard.BUDGET_CLUSTER, "c1", 1.0)


def test_rate_is_five_a_minute_and_scales_with_the_nodes():
    """Up to 20 nodes the rate is as configured, above that a quarter of the nodes a minute."""
    policy = IsolationPolicy()
    rates = [policy.rate(nodes) for nodes in (5, 20, 22, 1000)]
    assert rates == [(5 / 60, 5.0), (5 / 60, 5.0), pytest.approx((5.5 / 60, 5.5)), pytest.approx((250 / 60, 250.0))]
    assert IsolationPolicy(rate_share=0.0).rate(1000) == (5 / 60, 5.0)
    # The bucket is full before the first isolation, never overflows, and time does not go back.
    tokens = [policy.tokens(left, since_s, 20) for left, since_s in ((None, 0), (0, 12), (4, 3600), (2, -100))]
    assert tokens == pytest.approx([5.0, 1.0, 5.0, 2.0])


@pytest.mark.parametrize(
    ("tick_s", "minutes"),
    [(15.0, [3, 6, 9, 12, 15]), (30.0, [3, 6, 12, 24, 30]), (60.0, [3, 6, 12, 24, 48]), (300.0, [15, 30, 60, 60, 60])],
)
def test_back_off_with_long_ticks_begins_short_and_doubles(tick_s, minutes):
    """It lasts for three ticks at least, and never for more windows of twelve ticks than there are offences."""
    policy = IsolationPolicy(backoff_jitter=0.0)
    backoffs_s = [policy.backoff_s("n0", offences, 12 * tick_s, tick_s) for offences in range(1, 6)]
    assert backoffs_s == pytest.approx([60.0 * own for own in minutes])


def test_back_off_grows_by_offence_up_to_its_cap():
    """60 s times the offences, at most an hour, plus a jitter of up to a tenth that depends on node and offence."""
    exact, policy = IsolationPolicy(backoff_jitter=0.0), IsolationPolicy()
    assert [exact.backoff_s("n0", n) for n in (0, 1, 2, 10, 60, 1000)] == [60, 60, 120, 600, 3600, 3600]
    drawn = [policy.backoff_s(f"n{n}", 1) for n in range(200)]
    assert 60.0 <= min(drawn) < 60.2
    assert 65.8 < max(drawn) < 66.0
    assert (len(set(drawn)), policy.backoff_s("n7", 1)) == (200, drawn[7])
    assert policy.backoff_s("n0", 2) != 2 * drawn[0]
    assert policy.backoff_s("n7", 1000) == 3600.0
    assert policy.backoff_s("n2", 1) == pytest.approx(63.4848, abs=1e-4)


@pytest.mark.parametrize(
    ("case", "load", "out", "expected"),
    [
        ("three take over the load of four", [0.6, 0.6, 0.6, 0.6], [], 0.8),
        ("another node is being isolated", [0.5, 0.5, 0.5, 0.5], [1], 1.0),
        ("a node without figures counts as the busiest", [0.4, 0.9, 0.4, UNKNOWN], [], 2.6 / 3),
        ("figures of half of the nodes are too few", [0.1, 0.1, UNKNOWN, math.inf], [], None),
        ("no node has figures", [UNKNOWN] * 4, [], None),
        ("no node would remain", [0.1] * 4, [1, 2, 3], 0.4),
    ],
)
def test_the_remaining_nodes_share_the_load(case, load, out, expected):
    """After a drain of the first of four nodes, the others have the load of all, if enough of them report theirs."""
    nodes = topology_of(4, 1)
    current = BudgetState(nodes, np.isin(np.arange(4), out), assessed=4, tokens=5.0, at_s=1.0)
    remaining = remaining_load(np.array(load), np.ones(4, dtype=np.bool_), current, 0)
    assert remaining == pytest.approx(expected), case


@pytest.mark.parametrize(("load", "guard"), [(0.75, Guard.LOAD), (UNKNOWN, Guard.LOAD_UNKNOWN)])
def test_a_bad_node_stays_in_service_while_the_others_are_busy(load, guard):
    """It is blocked, also for operators, and isolated once the load has fallen, or is known again."""
    stage = FleetStage(10, policy={"load_max": 0.8}, faults=[SLOW], load=lambda s: [load if s < 120 else 0.5] * 10)
    stage.tick(110)
    assert (stage.isolated(), stage.governor.blocked()) == ([], (f"s3 ({guard})",))
    (blocked,) = stage.of(E.ISOLATION_BLOCKED)
    figures = (pytest.approx(7.5 / 9), 0.8) if guard is Guard.LOAD else (0, 10)
    assert (blocked.data["observed"], blocked.data["limit"]) == figures
    answer = stage.command(Isolate("s3"))
    assert (answer.accepted, answer.guard) == (False, guard)
    stage.tick(20)
    assert stage.isolated() == ["s3"]


VETO = Exempt("n46", ExemptionKind.VETO, 3600.0)
POLICY = IsolationPolicy(probation_ticks=20, backoff_base_s=30.0, backoff_jitter=0.0)
BLIND = IsolationPolicy(backoff_base_s=20.0, backoff_jitter=0.0, probation_ticks=20)


def with_five_isolated(policy=POLICY):
    """Five of fifty nodes are isolated, one in each cluster, and have recovered."""
    stage = governing(50, 5, policy=policy, daemon=True)
    stage.tick()
    bad = [f"n{index}" for index in (0, 10, 20, 30, 40)]
    for rank, node in enumerate(bad):
        stage.make_bad(node, gravity=3.0 + rank)
    stage.until(E.ISOLATION_VERIFIED)
    stage.tick(2)
    assert stage.state.out_of_service() == set(bad)
    for rank, node in enumerate(bad):
        stage.make_bad(node, gravity=0.5 - 0.1 * rank)
    return stage, bad


def returns(stage):
    return [(event.at_s, event.data["node"]) for event in stage.of(E.RESTORATION_INTENDED)]


def test_nodes_return_one_by_one_the_healthiest_first():
    """With fifty nodes, returns are 5 s apart, whatever the nodes have waited for."""
    stage, bad = with_five_isolated()
    stage.tick(80)
    times, nodes = zip(*returns(stage), strict=True)
    assert nodes == tuple(reversed(bad))
    assert all(later - earlier >= 4.8 for earlier, later in pairwise(times))
    assert Guard.RETURN_RATE in stage.guards("restore")


@pytest.mark.parametrize("lasting", [False, True])
def test_returns_stop_while_there_are_more_problems(lasting):
    """If the first returned node makes another one bad, the others wait for its recovery, or for its probation."""
    stage, _ = with_five_isolated()
    stage.until(E.RESTORATION_VERIFIED)
    stage.command(VETO)  # so that the next bad node stays in service
    stage.make_bad("n46")
    stage.tick(15)
    assert len(returns(stage)) == 1
    assert Guard.WORSE in stage.guards("restore")
    if not lasting:
        stage.make_good("n46")
    stage.tick(105 if lasting else 2)
    assert len(returns(stage)) == (5 if lasting else 2)


def test_waiting_nodes_are_renewed():
    """Otherwise the plant would restore all of them when their time limit passes."""
    stage, bad = with_five_isolated(
        IsolationPolicy(probation_ticks=20, backoff_base_s=30.0, rate_per_minute=0.2, rate_share=0)
    )
    stage.tick(1500)
    assert len(returns(stage)) == 5
    assert stage.of(E.ISOLATION_EXPIRED) == []
    assert {event.data["node"] for event in stage.of(E.RENEWAL_VERIFIED)} <= set(bad)


def test_an_unusual_node_returns_after_the_longest_back_off():
    """Its |g| never falls below the re-admission value, so in the end it is enough that it does not look bad."""
    stage = governing(policy=IsolationPolicy(probation_ticks=5, backoff_base_s=10.0, backoff_max_s=100.0), daemon=True)
    stage.isolate("n0", gravity=3.0)
    isolated_s = stage.state.nodes["n0"].isolated_s
    stage.make_bad("n0", gravity=0.9)
    stage.until(E.RESTORATION_INTENDED)
    assert stage.now_s - isolated_s == 100.0
    stage.until(E.NODE_READMITTED)
    assert stage.isolated() == ["n0"]


def partly(stage):
    """The nodes that get a part of their load."""
    return nodes_with_partial_load(
        stage.state, stage.governor.policies, view_nodes(stage.assessment()), stage.now_s, stage.tick_s
    )


def with_one_returning(nodes=10):
    """The first node was isolated, and is being restored."""
    stage = governing(nodes, policy=BLIND, fleet=True, daemon=True).isolate()
    assert partly(stage) == set()
    stage.make_good("n0")
    stage.until(E.RESTORATION_INTENDED)
    return stage


def test_a_node_has_partial_load_until_its_probation_is_over():
    """Partial load begins with the restoration, so that the node never gets its full load first."""
    stage = with_one_returning()
    assert partly(stage) == {"n0"}
    stage.until(E.RESTORATION_VERIFIED)
    assert partly(stage) == {"n0"}
    stage.until(E.NODE_READMITTED)
    assert partly(stage) == set()


@pytest.mark.parametrize("paused", [False, True])
def test_a_long_probation_continues_with_full_load(paused):
    """Without evidence a probation does not end; then the node gets its full load."""
    stage = with_one_returning()
    stage.until(E.RESTORATION_VERIFIED)
    stage.trusted[0] = False
    if paused:
        stage.command(Pause(600.0))
        stage.tick(5 * BLIND.probation_ticks)
        assert (stage.phase, partly(stage)) == (Phase.PAUSED, {"n0"})
        stage.command(Resume())
    else:
        stage.tick(2 * BLIND.probation_ticks)
        assert partly(stage) == {"n0"}
    stage.tick()
    assert (partly(stage), stage.of(E.NODE_READMITTED)) == (set(), [])
    stage.trusted[0] = True
    stage.until(E.NODE_READMITTED)


@pytest.mark.parametrize(("nodes", "allowed"), [(5, set()), (10, {"n0"})])
def test_partial_load_counts_as_isolated(nodes, allowed):
    """Of five nodes one may be isolated: when another one is, the first gets its full load."""
    stage = with_one_returning(nodes)
    stage.until(E.RESTORATION_VERIFIED)
    assert partly(stage) == {"n0"}
    stage.command(Isolate("n1", 300.0))
    stage.until(E.ISOLATION_VERIFIED)
    assert partly(stage) == allowed


def test_a_node_that_fails_its_health_check_keeps_its_partial_load():
    """It serves no requests meanwhile, so the budget does not matter."""
    stage = with_one_returning(5)
    stage.until(E.RESTORATION_VERIFIED)
    stage.down.add("n0")
    stage.tick()
    assert partly(stage) == {"n0"}


@pytest.mark.parametrize(("tick_s", "probation_s"), [(1.0, 60), (15.0, 900), (30.0, 900), (60.0, 900), (600.0, 1800)])
def test_a_probation_takes_no_longer_with_rare_scrapes(tick_s, probation_s):
    """For ticks above 15 s the time counts, and at least three ticks of evidence are needed."""
    policy = IsolationPolicy(backoff_jitter=0.0)
    stage = governing(10, policy=policy, tick_s=tick_s, fleet=True, daemon=True).isolate("n1")
    stage.make_good()
    stage.until(E.RESTORATION_VERIFIED)
    began_s = stage.now_s
    stage.until(E.NODE_READMITTED)
    assert stage.now_s - began_s == pytest.approx(probation_s, abs=tick_s)
