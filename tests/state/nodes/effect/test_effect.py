"""Isolations that do not help are reverted and not repeated."""

import math
from dataclasses import replace

import numpy as np
import pytest
from fleet_stage import FleetStage
from night import at_night
from server_records import with_isolations
from virtual_fleet import ServerFault, SharedWork

from metrics.errors import InvariantBreachError
from metrics.fleet.assessor import FleetAssessor
from state import invariants
from state.action import Isolate, Pause, Resume
from state.governor_inputs import ServicePart, view_nodes
from state.journal.records import IneffectiveIsolation, NodeRecord
from state.machine.event import EventKind as E
from state.nodes.effect.measured import healthy_share
from state.nodes.guards.guards import Guard
from testbed.real.fleet_nodes import errors, seen

FOREVER = 1e9
BEGINS_S = 60
RETURNS = (E.RESTORATION_INTENDED, E.RESTORATION_VERIFIED, E.NODE_READMITTED)
DATABASE = SharedWork(BEGINS_S, FOREVER, "slow", ["s1", "s2"], rate=20.0)  # slow for the servers that query it


def errors_on(*nodes, begins_s=BEGINS_S, ends_s=FOREVER):
    """Servers that are slow through their own fault."""
    return ServerFault(begins_s, ends_s, "slow", list(nodes), share=0.98)


def judged(stage):
    """The nodes whose isolation has helped, and those whose isolation has not."""
    return [(event.data["node"], event.data["helped"]) for event in stage.of(E.ISOLATION_JUDGED)]


def test_a_slow_database_is_not_cured_by_draining_its_servers():
    """Both isolated servers return within a minute, and neither is isolated again."""
    stage = FleetStage(10, shared=[DATABASE])
    stage.tick(BEGINS_S + 60)
    assert (stage.isolated(), judged(stage)) == (["s1", "s2"], [("s1", False), ("s2", False)])
    first, second = stage.of(E.RESTORATION_INTENDED)
    assert second.at_s - first.at_s > 15  # the return of the first shows whether the verdict was right
    stage.tick(700)
    assert stage.isolated() == ["s1", "s2"]
    assert stage.plant.isolated() == frozenset()
    assert stage.state.nodes == {}  # no offence is counted
    assert stage.governor.blocked() == ("s1 (no_help)", "s2 (no_help)")
    refused = [refusal for refusal in stage.refusals if refusal.guard is Guard.NO_HELP]
    assert refused[0].observed == pytest.approx(0.185, abs=0.02)  # the share of bad requests


def test_a_node_that_was_the_cause_stays_isolated():
    """The share of slow requests falls, so the back-off and the offence remain."""
    stage = FleetStage(10, faults=[errors_on("s3")])
    verdict = stage.until(E.ISOLATION_JUDGED)
    assert judged(stage) == [("s3", True)]
    assert verdict.data["after"] < verdict.data["before"] / 2
    assert stage.state.nodes["s3"].offences == 1
    assert stage.until(E.RESTORATION_INTENDED).data["reason"].startswith("was out for 6")


@pytest.mark.parametrize("fault_s", [20, FOREVER])
def test_a_restarted_node_returns_early_once(fault_s):
    """It may be healthy; if it is not, its second isolation lasts for the whole back-off, despite a restart."""
    faults = [errors_on("s3", ends_s=BEGINS_S + fault_s)]
    stage = FleetStage(10, faults=faults, started=[("s3", BEGINS_S + 20), ("s3", BEGINS_S + 60)])
    returned = stage.until(E.RESTORATION_INTENDED)
    assert returned.data["reason"].startswith("its health check failed and passes again, was out for 1")
    stage.tick(60)
    assert stage.isolated() == (["s3"] if fault_s < FOREVER else ["s3", "s3"])
    assert ("s3" in stage.latest.servers.restarted) == (fault_s == FOREVER)
    assert len(stage.of(E.RESTORATION_INTENDED)) == 1


def test_a_bad_node_behind_a_slow_database_is_found_by_its_return():
    """Only the node whose bad requests return with it is isolated again."""
    stage = FleetStage(10, faults=[errors_on("s5")], shared=[DATABASE])
    stage.tick(BEGINS_S + 120)
    assert stage.of(E.LEFT_IN_ENDED)[0].data == {
        "node": "s5",
        "reason": "there are more bad requests since s5 returned",
    }
    assert (stage.isolated()[3:], judged(stage)[-1]) == (["s5"], ("s5", True))
    assert sorted(stage.state.spared) == ["s1", "s2"]


@pytest.mark.parametrize("apart_s", [0, at_night(2), 4, at_night(20)])
@pytest.mark.parametrize("signal", ["errors", "slow"])
def test_several_bad_nodes_stay_isolated(apart_s, signal):
    """The bad requests of a fourth bad node do not make the isolation of three others ineffective."""
    faults = [ServerFault(BEGINS_S + apart_s * n, FOREVER, signal, [f"s{n + 1}"], share=0.4) for n in range(4)]
    stage = FleetStage(10, faults=faults)
    returned = stage.until(E.RESTORATION_INTENDED)
    assert returned.data["reason"].startswith("was out for 6")
    stage.tick(60)
    assert [node for node, helped in judged(stage) if not helped] == []


def test_a_slow_node_is_isolated_for_errors():
    """A node that stays in service although it is slow is isolated once it returns errors."""
    stage = FleetStage(10, shared=[DATABASE], faults=[ServerFault(200, FOREVER, "errors", ["s1"], share=0.5)])
    stage.tick(190)
    assert stage.isolated() == ["s1", "s2"]
    stage.tick(40)
    assert stage.isolated() == ["s1", "s2", "s1"]
    assert judged(stage)[-1] == ("s1", True)


def test_nodes_can_be_isolated_again_after_the_shared_cause():
    """Ten minutes after the database has recovered, its servers are judged like any other."""
    stage = FleetStage(10, shared=[SharedWork(BEGINS_S, 150, "slow", ["s1", "s2"], rate=20.0)])
    stage.tick(150 + 590)
    assert sorted(stage.state.spared) == ["s1", "s2"]
    stage.tick(40)
    assert [event.data["reason"] for event in stage.of(E.LEFT_IN_ENDED)] == ["the cause has gone"] * 2
    assert stage.state.spared == {}


def test_isolation_is_retried_after_the_longest_back_off():
    """While the cause lasts, one isolation an hour is tried."""
    stage = FleetStage(10, policy={"backoff_max_s": 300.0}, shared=[DATABASE])
    stage.until(E.LEFT_IN_ENDED, 600)
    assert stage.of(E.LEFT_IN_ENDED)[0].data["reason"] == "it has been left in service for long enough"
    stage.tick(30)
    assert stage.isolated()[:4] == ["s1", "s2", "s1", "s2"]


@pytest.mark.parametrize(("lasts_s", "isolated"), [(3, ["s1"]), (FOREVER, ["s1", "s4"])])
def test_a_peer_that_has_taken_over_the_bad_requests_stays_in_service(lasts_s, isolated):
    """It begins to look bad just as the first server returns. Only a fault that outlasts the return is its own."""
    judged_s = FleetStage(6, shared=[DATABASE]).until(E.ISOLATION_JUDGED).at_s - 1000.0
    stage = FleetStage(6, shared=[DATABASE], faults=[errors_on("s4", begins_s=judged_s, ends_s=judged_s + lasts_s)])
    stage.tick(round(judged_s) + 40)
    assert "s4" in {event.data["subject"] for event in stage.of(E.GRAVITY_WELL_CONFIRMED)}
    assert stage.isolated() == isolated


def test_the_same_problem_from_another_source_leads_to_no_second_drain():
    """The isolation was judged by the metrics, and now the balancer's counters show the slowness."""
    stage = FleetStage(6, shared=[DATABASE])
    stage.until(E.ISOLATION_JUDGED)
    observe = stage.plant.observe

    def by_counters(*_):
        (observation,) = observe()
        failed, slow = observation.fleet.counts.requests
        fleet = observation.fleet.with_counts(requests=(failed, replace(slow, name="slow at the balancer")))
        return [replace(observation, fleet=fleet)]

    stage.plant.observe = by_counters
    stage.tick(60)
    assert stage.isolated() == ["s1"]


def test_an_operators_later_drain_of_a_peer_protects_no_bad_server():
    """The peer had the problem that no isolation has solved, but nothing was learned from its own drain."""
    stage = FleetStage(6, shared=[DATABASE], faults=[errors_on("s4", begins_s=150)])
    stage.tick(120)
    stage.command(Isolate("s2"))
    stage.tick(40)
    guards = {refusal.guard for refusal in stage.refusals if refusal.subject == "s4"}
    assert guards == {Guard.BUDGET_FRACTION}


def test_peers_with_the_same_problem_stay_in_service_too():
    """If one of six may be isolated, the second server of the slow database is not tried after the first."""
    stage = FleetStage(6, shared=[DATABASE])
    stage.tick(300)
    assert (stage.isolated(), stage.of(E.ISOLATION_JUDGED)[0].data["others"]) == (["s1"], ["s2"])


def test_without_request_counts_the_back_off_decides():
    """While Prometheus has no request counts, no isolation is judged."""
    nodes = [f"s{n}" for n in range(1, 11)]
    stage = FleetStage(10, shared=[DATABASE], faults=[ServerFault(BEGINS_S + 5, BEGINS_S + 75, "silent", nodes)])
    stage.tick(BEGINS_S + 60)
    assert (stage.isolated(), judged(stage)) == (["s1", "s2"], [])
    stage.until(E.RESTORATION_INTENDED)
    assert stage.of(E.RESTORATION_INTENDED)[0].data["reason"].startswith("was out for 6")


def test_an_operators_isolation_is_never_judged():
    """A manual isolation remains, whatever its effect, and is also possible for a node that is kept in service."""
    stage = FleetStage(10, shared=[DATABASE])
    stage.tick(50)
    assert stage.command(Isolate("s1", 3600.0)).accepted
    stage.tick(120)
    assert "s1" in stage.plant.isolated()
    assert "s1" not in dict(judged(stage))
    assert "s2" in stage.state.spared
    assert stage.command(Isolate("s2", 3600.0)).accepted
    stage.tick(120)
    assert stage.plant.isolated() == {"s1", "s2"}


def test_a_dry_run_judges_nothing():
    """No node was isolated, so there is no effect to judge."""
    stage = FleetStage(10, dry_run=True, shared=[DATABASE])
    stage.tick(200)
    assert (stage.isolated(), judged(stage), stage.state.spared) == ([], [], {})


def test_a_pause_keeps_nodes_isolated():
    """During a pause no isolation is judged and no node returns; both happen after it."""
    stage = FleetStage(10, shared=[DATABASE])
    stage.until(E.ISOLATION_VERIFIED)
    stage.command(Pause(100.0))
    stage.tick(90)
    assert (judged(stage), stage.plant.isolated()) == ([], {"s1", "s2"})
    stage.command(Resume())
    stage.tick(60)
    assert (len(judged(stage)), stage.plant.isolated()) == (2, frozenset())


@pytest.mark.parametrize("kind", [E.ISOLATION_INTENDED, E.ISOLATION_VERIFIED, E.ISOLATION_JUDGED, *RETURNS])
def test_a_crash_does_not_change_the_result(kind):
    """After a crash at any point both servers return without an offence, and neither is isolated again."""
    stage = FleetStage(10, shared=[DATABASE])
    stage.until(kind)
    stage.restart()
    stage.tick(200)
    assert (stage.isolated(), stage.plant.isolated(), stage.state.nodes) == (["s1", "s2"], frozenset(), {})
    assert sorted(stage.state.spared) == ["s1", "s2"]


def test_no_isolation_is_judged_while_the_fleet_changes():
    """While a health check is flapping there is no verdict, and the back-off decides."""
    stage = FleetStage(10, shared=[DATABASE])
    serving = stage.plant.observe

    def flickering(*_):
        (observation,) = serving()
        mask = observation.fleet.servers.serving.copy()
        mask[9] = observation.tick % 10 < 5
        np.copyto(observation.fleet.servers.serving, mask)
        return [observation]

    stage.plant.observe = flickering
    stage.tick(BEGINS_S + 110)
    assert judged(stage) == []
    assert stage.of(E.RESTORATION_INTENDED)[0].data["reason"].startswith("was out for ")


def test_the_invariant_detects_a_repeated_ineffective_isolation():
    """Isolating a node again for the same problem is a bug of the policy."""
    stage = FleetStage(10)
    stage.tick()
    stage.state.spared["s1"] = IneffectiveIsolation("shop", ["slow"], 0.0, 1e9, 0.1, 0.1, 0.05)
    stage.state.nodes["s1"] = NodeRecord(10.0, isolated_s=10.0, signals=["slow"])
    with_isolations(stage.state)
    with pytest.raises(InvariantBreachError, match="ineffective_isolations_end"):
        invariants.check(stage.state, stage.governor.policies, stage.latest.topology, isolated=())
    stage.state.nodes["s1"].signals = ["errors", "slow"]
    invariants.check(stage.state, stage.governor.policies, stage.latest.topology, isolated=())


@pytest.mark.parametrize(
    ("bad", "requests", "changes", "share"),
    [
        ([2, 2, 2, 90], [200] * 4, {}, 0.01),  # a bad node does not count
        ([2, 2, 2, 90], [200] * 4, {"evidence_s": np.array([1e6, 1e6, 1e6, 1.0])}, 0.01),  # nor does a new one
        ([2, 2, 2, 90], [200] * 4, {"evidence_s": np.ones(4)}, math.nan),  # nothing is known of any
        ([0, 90], [0, 200], {"serving": [False, True]}, 0.45),  # the last node has no peers, but gets all requests
        ([0, 0], [0, 0], {}, math.nan),
    ],
)
def test_the_share_of_errors_at_healthy_nodes(bad, requests, changes, share):
    """Only nodes that are compared with others and look healthy count, and the last one in service."""
    part = ServicePart(view_nodes(FleetAssessor().assess(seen(errors(bad, requests), **changes))))
    healthy = healthy_share(part, "errors", 0.75)
    assert (healthy.share if healthy.requests else math.nan) == pytest.approx(share, nan_ok=True)
