"""A bad server that may not be drained gets a lower weight, a bad zone is left, and a backup takes over."""

from dataclasses import replace

import pytest

from controller.balancers.kind import Weight, WeightTable
from controller.balancers.plan import planned_weights
from controller.views.report.event_text import sentence, why_not_reduced
from state.action import Approve, Exempt, ExemptionKind, NoReduction, Pause, Restore, Resume, StartDeployment
from state.machine.event import EventKind as E
from state.machine.return_causes import ReturnCause
from state.nodes.guards.guards import LIMIT_GUARDS, Guard
from state.nodes.isolation import Mode
from testbed.simulated.idle_service import BROKEN, FAILING, LEARNED_S, SLOW, WeightedStage
from testbed.simulated.queueing_servers import Fault

pytestmark = pytest.mark.proof

DOWN = Fault(is_down=True)
ZONE = {"web1": BROKEN, "web4": BROKEN}  # of six servers in the zones a, b and c


def reduced_pair(policy=None, **fleet):
    """Two servers, of which web2 fails, once its lower weight has taken full effect."""
    stage = WeightedStage(2, policy, **fleet)
    stage.suffer(30, web2=FAILING)
    assert stage.state.reduced() == {"web2"}
    return stage


def return_reasons(stage):
    return [event.data["reason"] for event in stage.of(E.RESTORATION_INTENDED)]


@pytest.mark.parametrize(
    ("weights", "share", "expected"),
    [
        ([1, 1], 0.1, [1, 20]),
        ([100, 100], 0.1, [5, 100]),
        ([100, 100], 0.03, [1, 100]),
        ([1, 2, 0], 0.1, [1, 30, 0]),
        ([1, 1], 0.35, [1, 5]),
        ([1, 200], 0.1, [1, 200]),
    ],
)
def test_weights_are_multiplied_only_if_necessary(weights, share, expected):
    """The first server gets at most its share where the largest weight allows that, and never a weight of 0."""
    table = WeightTable({str(number): Weight(value) for number, value in enumerate(weights)}, 256, print)
    assert list(planned_weights(table, {"0": share}).values()) == expected


@pytest.mark.parametrize(("fault", "before"), [(SLOW, 0.5), (FAILING, 0.2)])
def test_one_bad_server_of_two(fault, before):
    """Nine tenths of the bad requests are gone until it has recovered, and the weights are as before afterwards."""
    stage = WeightedStage(2, healthy_s=LEARNED_S)
    stage.suffer(15, web2=fault)
    assert stage.suffer(80, web2=fault) < 0.115 * before  # a tenth, and what chance adds
    assert [event.data["helped"] for event in stage.of(E.ISOLATION_JUDGED)] == [True]
    assert (stage.refusals[-1].guard, stage.state.wells, stage.servers.drained()) == (Guard.STILL_BAD, set(), set())
    stage.suffer(70)
    steps = {(event.data["node"], event.data["offence"]) for event in stage.of(E.ISOLATION_INTENDED)}
    assert (steps, return_reasons(stage)) == ({("web2", 1)}, ["it has recovered"])
    assert list(stage.servers.table.values()) == [Weight(1), Weight(1)]


@pytest.mark.parametrize(("fault", "other"), [(FAILING, FAILING), (SLOW, SLOW), (SLOW, FAILING)])
def test_both_bad_share_equally_at_once(fault, other):
    """The weights are equal within seconds, and stay so; only a failing server may then yield to a slow one."""
    stage = WeightedStage(2, healthy_s=LEARNED_S if fault is SLOW else 15)
    stage.suffer(30, web2=fault)
    stage.suffer(8, web1=other, web2=fault)
    assert (stage.servers.values(), return_reasons(stage)) == ([1, 1], [ReturnCause.OTHERS_BAD.row.text])
    stage.suffer(40, web1=other, web2=fault)
    assert set(stage.isolated()[1:]) <= ({"web1"} if fault is not other else set())


@pytest.mark.quick
def test_a_far_slower_server_stays_reduced_when_its_peer_slows_down():
    """Every second is slow at both, but users still wait a sixth as long at the peer."""
    stage = WeightedStage(2, healthy_s=LEARNED_S)
    stage.suffer(30, web2=Fault(late_s=1.9))
    stage.suffer(20, web1=SLOW, web2=Fault(late_s=1.9))
    assert (stage.state.reduced(), return_reasons(stage)) == ({"web2"}, [])


@pytest.mark.quick
@pytest.mark.parametrize(
    ("fault", "whole"), [(SLOW, "slow: now requests take"), (FAILING, "of its service's requests")]
)
def test_a_verdict_says_what_its_shares_count(fault, whole):
    """Counters show slow seconds, and no slow requests."""
    stage = WeightedStage(2, healthy_s=LEARNED_S if fault is SLOW else 15)
    stage.suffer(35, web2=fault)
    (verdict,) = stage.of(E.ISOLATION_JUDGED)
    assert whole in sentence(verdict)


@pytest.mark.quick
def test_a_server_with_another_symptom_has_not_recovered():
    """It was reduced for its errors, and is now slow instead."""
    stage = WeightedStage(2, healthy_s=LEARNED_S)
    stage.suffer(30, web2=FAILING)
    stage.suffer(100, web2=SLOW)
    assert (stage.state.reduced(), return_reasons(stage)) == ({"web2"}, [])


def test_by_default_one_server_does_not_get_the_requests_of_five():
    """The same faults as below. With the rule for capacity, the slow server serves again."""
    stage = WeightedStage(5, healthy_s=LEARNED_S)
    stage.suffer(20, web3=SLOW)
    stage.servers.named["web1"].fails_check = stage.servers.named["web2"].fails_check = True
    stage.suffer(20, web3=SLOW, web4=FAILING)
    assert {"drained": stage.servers.drained(), "reduced": stage.state.reduced()} == {
        "drained": set(),
        "reduced": {"web4"},
    }


@pytest.mark.parametrize(("other", "reduced"), [(SLOW, {"web4"}), (FAILING, set())])
def test_a_slow_peer_does_not_give_a_failing_server_its_weight_back(other, reduced):
    """Of five servers two are down, and an isolated one returns although it is still bad."""
    stage = WeightedStage(5, {"checks_capacity": False}, healthy_s=LEARNED_S)  # one server gets the requests of five
    stage.suffer(20, web3=other)
    stage.servers.named["web1"].fails_check = stage.servers.named["web2"].fails_check = True
    stage.suffer(20, web3=other, web4=FAILING)
    assert (stage.servers.drained(), stage.state.reduced()) == ({"web3"}, {"web4"})
    stage.suffer(90, web3=other, web4=FAILING)
    assert (stage.servers.drained(), stage.state.reduced(), "web3" in stage.state.blocked) == (set(), reduced, True)
    assert ("still_bad" in stage.of(E.RESTORATION_INTENDED)[-1].data) is (not reduced)


@pytest.mark.quick
def test_the_only_server_left_gets_its_weight_back():
    """If the other one goes down, the reduction ends."""
    stage = reduced_pair()
    stage.servers.named["web1"].fails_check = True
    stage.suffer(2, web2=FAILING)
    assert stage.servers.values() == [1, 1]


def test_a_reduction_that_overloads_the_other_server_is_not_repeated():
    """The other server fails with all requests, so the reduction has not helped."""
    stage = WeightedStage(2, capacity=30.0, overload=FAILING)
    stage.suffer(70, web2=FAILING)
    assert (stage.isolated(), stage.servers.values(), stage.state.blocked["web2"]) == (["web2"], [1, 1], Guard.NO_HELP)


@pytest.mark.parametrize(
    ("fleet", "low", "high"),
    [({}, 0.02, 0.05), ({"rate": 3.0}, 0.08, 0.2), ({"capacity": 44.0}, 0.3, 0.4)],
)
def test_the_share_depends_on_requests_and_load(fleet, low, high):
    """A failing server keeps few requests, but enough to show its recovery, and those that the other cannot take."""
    stage = reduced_pair({"load_max": 0.8} if "capacity" in fleet else None, **fleet)
    assert low <= stage.state.nodes["web2"].weight_share <= high


@pytest.mark.parametrize(
    "settings",
    [
        {"policy": {"reduced_share": 1.0}},
        {"policy": {"absolute_max": 0}},
        {"policy": {"load_max": 0.8}, "capacity": 30.0},
        {},
    ],
)
def test_no_weight_changes_where_that_is_forbidden(settings):
    """Neither if it is switched off, nor against the load or an exemption."""
    stage = WeightedStage(2, **settings)
    if not settings:
        stage.command(Exempt("web2", ExemptionKind.VETO, 600.0))
    stage.suffer(15, web2=FAILING)
    assert ("web2" in stage.state.wells, stage.isolated(), stage.servers.values()) == (True, [], [1, 1])


@pytest.mark.parametrize(
    ("settings", "guard"),
    [({"dry_run": True}, Guard.DRY_RUN), ({"policy": {"mode": Mode.OBSERVE}}, Guard.OBSERVE_ONLY)],
)
def test_watching_names_the_weight_that_it_would_set(settings, guard):
    """Nothing is changed, and no limit is said to keep the server at its full weight."""
    stage = WeightedStage(2, **settings)
    stage.suffer(15, web2=FAILING)
    (refusal,) = (refusal for refusal in stage.refusals if refusal.rule == "reduce")
    assert (refusal.subject, refusal.guard, stage.servers.values(), stage.state.blocked) == ("web2", guard, [1, 1], {})
    assert 0.0 < refusal.observed <= 0.1


@pytest.mark.parametrize("size", [2, 3])
def test_a_dry_run_names_the_mode_that_would_stop_a_daemon(size):
    """It does not claim that it would have acted on a server that is only observed."""
    stage = WeightedStage(size, {"mode": Mode.OBSERVE}, dry_run=True)
    stage.suffer(15, web2=FAILING)
    guards = {refusal.guard for refusal in stage.refusals}
    assert (Guard.OBSERVE_ONLY in guards, Guard.DRY_RUN in guards) == (True, False)


@pytest.mark.parametrize("is_followed", [True, False])
def test_more_requests_than_by_the_weight_are_noted(is_followed):
    """With `leastconn`, idle servers get requests whatever their weights."""
    stage = reduced_pair()
    stage.servers.ignores_weights = not is_followed
    stage.suffer(10, web2=FAILING)
    notes = stage.latest.servers.notes
    assert ["it still gets" in note.text for note in notes.values()] == ([] if is_followed else [True])


def test_without_requests_nothing_changes_until_the_time_limit():
    """No data is no sign of health, but it does not renew a reduction either."""
    stage = reduced_pair({"ttl_s": 212.0})  # its last requests leave the windows before a renewal is due
    stage.servers.end_traffic()
    stage.tick(160)
    assert (stage.state.reduced(), stage.refusals[-1].guard) == ({"web2"}, Guard.EVIDENCE_TICKS)
    stage.tick(30)
    assert (stage.servers.values(), return_reasons(stage)) == ([1, 1], ["its time limit has passed"])


def test_a_restarted_controller_renews_the_reduction():
    """The weights stay as they are."""
    stage = reduced_pair()
    before = stage.servers.values()
    stage.restart()
    stage.suffer(5, web2=FAILING)
    assert (stage.servers.values(), len(stage.of(E.RENEWAL_VERIFIED)), stage.isolated()) == (before, 1, ["web2"])


@pytest.mark.parametrize(("node", "expected"), [("web1", [7, 1]), ("web2", [1, 7])])
def test_an_operators_weight_stays(node, expected):
    """The reduction ends, and the server is not reduced again although it is still bad."""
    stage = reduced_pair()
    stage.servers.table[node] = replace(stage.servers.table[node], value=7)
    stage.suffer(25, web2=FAILING)
    assert (stage.servers.values(), stage.isolated(), set(stage.state.exemptions)) == (expected, ["web2"], {"web2"})


def test_an_operators_weight_stays_also_before_the_reduction_is_verified():
    """The action is given up, and does not count as a failure of the balancer."""
    stage = WeightedStage(2)
    stage.servers.faults = {"web2": FAILING}
    stage.until(E.ISOLATION_INTENDED)
    stage.servers.table["web2"] = replace(stage.servers.table["web2"], value=7)
    stage.tick(15)
    assert (stage.servers.values(), len(stage.of(E.ACTION_ABANDONED)), stage.of(E.ISOLATION_FAILED)) == ([1, 7], 1, [])
    assert set(stage.state.exemptions) == {"web2"}


def test_an_approval_drains_no_server_that_has_recovered():
    """The operator may answer long after the request."""
    stage = WeightedStage(6, {"mode": Mode.APPROVE})
    stage.suffer(6, web2=BROKEN)
    stage.servers.faults = {}
    while stage.latest.findings.score[1] > 1.0:
        stage.tick()
    assert "web2" in stage.state.requests
    assert (stage.command(Approve("web2")).accepted, stage.isolated()) == (False, [])


def test_an_operators_drain_of_a_reduced_server_stays():
    """Only the weights are restored."""
    stage = reduced_pair()
    stage.servers.named["web2"].held = True
    stage.tick(3)
    assert (stage.servers.values(), len(stage.of(E.NODE_TAKEN_OVER)), return_reasons(stage)) == ([1, 1], 1, [])


def test_an_operators_weight_does_not_shorten_an_exemption():
    """A changed weight exempts the server for an hour, but this one was exempted for a day."""
    stage = reduced_pair()
    assert stage.command(Exempt("web2", ExemptionKind.VETO, 86_400.0)).accepted
    stage.servers.table["web2"] = replace(stage.servers.table["web2"], value=7)
    stage.tick(5)
    assert (stage.servers.values(), stage.state.reduced(), len(stage.of(E.NODE_EXEMPTED))) == ([1, 7], set(), 1)


def test_a_reduction_ends_when_the_load_rises():
    """The other server is above `load_max` then."""
    stage = reduced_pair({"load_max": 0.8}, capacity=60.0)
    stage.servers.capacity = 30.0
    stage.suffer(5, web2=FAILING)
    assert (stage.servers.values(), return_reasons(stage)) == ([1, 1], [ReturnCause.LOAD.row.text])


def test_a_weight_without_effect_is_noticed_after_a_restart():
    """The server's earlier part of the requests is in its baseline."""
    stage = WeightedStage(2)
    stage.servers.ignores_weights = True
    stage.suffer(12, web2=FAILING)
    assert stage.state.reduced() == {"web2"}
    stage.restart()
    stage.suffer(40, web2=FAILING)
    assert return_reasons(stage) == [ReturnCause.NO_EFFECT.row.text]


@pytest.mark.quick
@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"policy": {"reduced_share": 1.0}}, NoReduction.SWITCHED_OFF),
        ({"policy": {"load_max": 0.8}, "capacity": 30.0}, NoReduction.PEERS_BUSY),
        ({}, NoReduction.HAD_NO_EFFECT),
    ],
)
def test_a_refused_drain_says_why_no_lower_weight_follows(settings, reason):
    """The refusal names the limit as its guard, and carries the reason against a lower weight."""
    stage = WeightedStage(2, **settings)
    stage.servers.ignores_weights = True
    stage.suffer(15 if settings else 70, web2=FAILING)
    assert (stage.refusals[-1].guard in LIMIT_GUARDS, stage.refusals[-1].no_reduction) == (True, reason)


@pytest.mark.quick
def test_every_reason_against_a_lower_weight_has_its_own_words():
    """`iace explain` prints them."""
    assert len({why_not_reduced(reason) for reason in NoReduction}) == len(NoReduction)


def test_a_weight_without_effect_is_restored():
    """If the server gets as many requests as before, it is not shown as reduced for long."""
    stage = WeightedStage(2)
    stage.servers.ignores_weights = True
    stage.suffer(50, web2=FAILING)
    assert (stage.isolated(), return_reasons(stage)) == (["web2"], [ReturnCause.NO_EFFECT.row.text])


def test_operators_approve_and_end_a_reduction():
    """In the mode `approve` it waits for an operator."""
    stage = WeightedStage(2, {"mode": Mode.APPROVE})
    stage.suffer(15, web2=FAILING)
    assert stage.state.requests["web2"].weight_share
    assert stage.servers.values() == [1, 1]
    assert "% of its requests" in stage.command(Approve("web2")).text
    stage.tick(2)
    assert stage.state.reduced() == {"web2"}
    assert stage.command(Restore("web2")).accepted
    assert stage.servers.values() == [1, 1]


def test_the_pause_of_an_unnamed_service_keeps_the_weights_and_can_be_ended():
    """`iace resume` needs no name for it."""
    stage = WeightedStage(2)
    assert stage.command(Pause(600.0, "")).accepted
    stage.suffer(10, web2=FAILING)
    assert (stage.isolated(), stage.command(Resume()).accepted) == ([], True)
    stage.suffer(3, web2=FAILING)
    assert stage.state.reduced() == {"web2"}


def test_a_server_beyond_the_limit_is_reduced_and_drained_later():
    """Of three servers one is drained. The second bad one takes its place once it is back and has passed probation."""
    stage = WeightedStage(3, {"backoff_base_s": 20.0, "probation_ticks": 10}, rate=10.0)  # idle, so without steps
    stage.suffer(10, web2=FAILING)
    stage.suffer(10, web3=FAILING)
    assert (stage.servers.drained(), stage.state.reduced()) == ({"web2"}, {"web3"})
    stage.servers.faults = {"web3": FAILING}
    stage.until(E.ISOLATION_INTENDED)
    stage.tick(2)
    assert (stage.servers.drained(), stage.state.reduced(), stage.servers.values()) == ({"web3"}, set(), [1, 1, 1])


def test_a_reduced_server_that_a_deployment_has_restarted_is_not_drained():
    """The promise to leave a deployment's servers in service also holds for one that has a lower weight."""
    stage = WeightedStage(3, {"backoff_base_s": 20.0, "probation_ticks": 10})
    stage.suffer(10, web2=FAILING)
    stage.suffer(10, web3=FAILING)
    assert stage.command(StartDeployment("", 600.0)).accepted
    for fails_check in (True, False):
        stage.servers.named["web3"].fails_check = fails_check
        stage.tick(2)
    stage.suffer(70, web3=FAILING)
    assert "web2" not in stage.state.out_of_service()
    assert not stage.servers.drained()


def test_a_zone_is_left_in_steps_after_one_approval():
    """Its servers lose their requests one after the other, and get them back after its recovery."""
    stage = WeightedStage(6, zones="abc")
    stage.suffer(25, **ZONE)
    assert (stage.state.requests["a"].servers, stage.isolated()) == (["web1", "web4"], [])
    assert stage.command(Approve("a")).accepted
    stage.suffer(25, **ZONE)
    first, second = stage.of(E.ISOLATION_INTENDED)
    assert second.at_s - first.at_s >= 18
    assert stage.suffer(15, **ZONE) < 0.1 * 0.8 / 3
    stage.suffer(90)
    assert (stage.state.zones, stage.servers.values(), stage.isolated()) == ({}, [1] * 6, ["web1", "web4"])


@pytest.mark.parametrize(("bad", "requests"), [((1, 4), {"a"}), (range(1, 7), set())])
def test_a_zone_is_found_before_its_usual_errors_are_known(bad, requests):
    """It is compared with the other zones, so errors that all of them have are no zone's fault."""
    stage = WeightedStage(6, zones="abc")
    stage.suffer(25, **{f"web{number}": FAILING for number in bad})
    assert stage.state.wells == set(stage.state.requests) == requests


@pytest.mark.parametrize("policy", [{"zone_mode": "observe"}, {"zone_mode": "act", "mode": Mode.OBSERVE}])
def test_a_zone_that_is_only_observed_is_not_left(policy):
    """Nor is an operator asked."""
    stage = WeightedStage(6, policy, zones="abc")
    stage.suffer(25, **ZONE)
    assert (stage.state.wells, stage.state.requests, stage.state.zones, stage.isolated()) == ({"a"}, {}, {}, [])


def test_a_zone_keeps_the_requests_that_the_others_cannot_take():
    """With a gauge of the load, the shift stops below its limit."""
    stage = WeightedStage(6, {"zone_mode": "act", "load_max": 0.8}, zones="abc", capacity=32.0)
    stage.suffer(70, **ZONE)
    weights = stage.servers.values()
    assert (stage.state.reduced(), stage.of(E.ZONE_SHIFT_ENDED)) == ({"web1"}, [])
    assert 120.0 * max(weights) / sum(weights) / 32.0 <= 0.8


@pytest.mark.parametrize("by_operator", [False, True])
def test_an_ended_shift_is_not_started_again(by_operator):
    """Neither after the other zones have failed under the load, nor after `iace restore ZONE`."""
    overload = {} if by_operator else {"capacity": 25.0, "overload": BROKEN}
    stage = WeightedStage(6, {"zone_mode": "act"}, zones="abc", **overload)
    stage.suffer(25, **ZONE)
    if by_operator:
        assert stage.command(Restore("a")).accepted
    stage.suffer(50, **ZONE)
    assert (len(stage.of(E.ZONE_SHIFT_STARTED)), stage.state.zones, stage.servers.values()) == (1, {}, [1] * 6)


@pytest.mark.parametrize("bad", [("web1", "web2", "web4", "web5"), [f"web{number}" for number in range(1, 7)]])
def test_no_zone_is_left_if_most_are_bad(bad):
    """One zone of three must not get all requests."""
    stage = WeightedStage(6, {"zone_mode": "act"}, zones="abc")
    stage.suffer(50, **dict.fromkeys(bad, BROKEN))
    assert stage.isolated() == []


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_backup_takes_over_after_approval(is_shared):
    """The only active server is drained, and returns for good if its backup fails in the same way."""
    stage = WeightedStage(2, backup="web2")
    faults = dict.fromkeys(("web1", "web2") if is_shared else ("web1",), BROKEN)
    stage.suffer(25, **faults)
    assert stage.isolated() == []
    assert stage.command(Approve("web1")).accepted
    stage.suffer(45, **faults)
    assert (stage.servers.drained(), stage.state.requests) == (set() if is_shared else {"web1"}, {})


@pytest.mark.parametrize("fault", [BROKEN, Fault(errors=1.0)])
def test_a_drained_server_does_not_displace_a_healthy_backup(fault):
    """Neither the loss of its peers nor the end of its back-off returns it. It is tried again once a peer is back."""
    stage = WeightedStage(4, backup="web4")
    stage.suffer(25, web3=fault)
    assert stage.servers.drained() == {"web3"}
    assert stage.suffer(100, web1=DOWN, web2=DOWN, web3=fault) < 0.02
    assert Guard.BACKUP_SERVES in {refusal.guard for refusal in stage.refusals}
    stage.suffer(30)
    assert stage.servers.drained() == set()


def test_a_drained_server_returns_if_the_backup_is_worse():
    """Some good answers are better than none."""
    stage = WeightedStage(4, backup="web4")
    stage.suffer(25, web3=FAILING)
    assert stage.servers.drained() == {"web3"}
    assert stage.suffer(80, web1=DOWN, web2=DOWN, web3=FAILING, web4=Fault(errors=1.0)) < 0.8


def test_no_backup_takes_over_where_isolations_are_switched_off():
    """Nor is an operator asked."""
    stage = WeightedStage(2, {"absolute_max": 0}, backup="web2")
    stage.suffer(25, web1=BROKEN)
    assert (len(stage.state.wells), stage.state.requests, stage.isolated()) == (1, {}, [])


@pytest.mark.parametrize("has_requests", [True, False])
def test_the_approval_of_a_backup_lasts_until_the_server_has_recovered(has_requests):
    """After a failed trial it is drained again at once; its probation ends only after a good one, with requests."""
    stage = WeightedStage(2, {"backoff_base_s": 20.0, "probation_ticks": 20}, backup="web2")
    stage.suffer(25, web1=BROKEN)
    assert stage.command(Approve("web1")).accepted
    stage.suffer(3, web1=BROKEN)
    assert stage.state.wells == set()
    stage.suffer(35, web1=BROKEN)
    assert (stage.isolated(), stage.state.requests) == (["web1", "web1"], {})
    if not has_requests:
        stage.servers.end_traffic()
    stage.suffer(70)
    assert (stage.servers.drained(), len(stage.of(E.NODE_READMITTED))) == (set(), int(has_requests))
