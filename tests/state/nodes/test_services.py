"""Services governed by one controller do not influence each other."""

import numpy as np
import pytest
from fleet_stage import FleetStage
from virtual_fleet import ServerFault

from metrics.errors import PlantRefusedError
from metrics.fleet.assessor import FleetAssessor
from state.action import (
    Approve,
    EndDeployment,
    EndExemption,
    Exempt,
    ExemptionKind,
    Pause,
    Restore,
    Resume,
    StartDeployment,
)
from state.governor_inputs import ServicePart, view_nodes
from state.machine.event import EventKind, Phase
from state.nodes.isolation import Mode
from testbed.real.fleet_nodes import errors, seen

NAMES = [f"service-{number}" for number in range(20)]
SIZE = 8  # so service-0 has s1 to s8, service-1 has s9 to s16
FOR_GOOD_S = 10_000


def governed(**changes):
    return FleetStage(SIZE, services=NAMES, **changes)


def errors_of(nodes, share=0.3, first_s=10):
    return ServerFault(first_s, FOR_GOOD_S, "errors", nodes, share=share)


def servers(service):
    return [f"s{service * SIZE + number + 1}" for number in range(SIZE)]


@pytest.mark.proof
@pytest.mark.parametrize(
    "elsewhere",
    [
        {"held": [("s150", at_s, at_s + 9) for at_s in range(0, 300, 20)]},  # a server comes and goes every 20 s
        {"faults": [errors_of(servers(18)[:5])]},  # most of a service are bad
        {"faults": [errors_of(servers(18), share=0.8)]},  # a service fails as a whole
    ],
)
def test_isolations_are_judged_by_service(elsewhere):
    """The benefit depends only on the service's own requests, and is known within a minute."""
    faults = [errors_of(["s3"]), *elsewhere.get("faults", ())]
    stage = governed(**{**elsewhere, "faults": faults})
    stage.tick(100)
    assert stage.isolated()[0] == "s3"
    (verdicts,) = [event for event in stage.of(EventKind.ISOLATION_JUDGED) if event.data["node"] == "s3"]
    assert verdicts.data["helped"]
    assert stage.state.phase is not Phase.SAFE_MODE


def test_a_failing_service_does_not_affect_others():
    """No server of the failing service is isolated, and the bad server of another service is."""
    stage = governed(faults=[errors_of(servers(4), share=0.8), errors_of(["s1"])])
    stage.tick(60)
    assert stage.isolated() == ["s1"]


def test_an_outage_returns_only_the_servers_of_its_own_service():
    """Two services have an isolated server each, and one of them loses all its other servers."""
    stage = governed(faults=[errors_of(["s1", "s9"])], held=[(name, 40, FOR_GOOD_S) for name in servers(1)[1:]])
    stage.tick(35)
    assert stage.state.out_of_service() == {"s1", "s9"}
    stage.tick(12)
    assert [event.data["node"] for event in stage.of(EventKind.RESTORATION_INTENDED)] == ["s9"]


def test_each_service_has_its_own_budget():
    """In each service a third may be isolated, however many servers the others have."""
    bad = [*servers(0)[:3], *servers(1)[:3]]
    stage = governed(
        faults=[errors_of(bad[:2]), errors_of([bad[2]], first_s=60), errors_of(bad[3:5]), errors_of([bad[5]])]
    )
    stage.tick(200)
    out = stage.state.out_of_service()
    assert 1 <= len(out & set(servers(0))) <= 2
    assert 1 <= len(out & set(servers(1))) <= 2


def test_isolations_a_minute_are_limited_for_all_services():
    """Ten servers of all services may be isolated within a minute; the next follow a minute later."""
    stage = governed(faults=[errors_of([servers(number)[0] for number in range(16)])])
    stage.tick(50)
    assert len(stage.isolated()) == 10
    stage.tick(40)
    assert len(set(stage.isolated())) == 16


def test_approvals_are_limited_too():
    """The refusal has the figures, from which the commands make a sentence."""
    stage = governed(
        own={name: {"mode": Mode.APPROVE} for name in NAMES},
        faults=[errors_of([servers(number)[0] for number in range(11)])],
    )
    stage.tick(50)
    answers = [stage.command(Approve(node)) for node in sorted(stage.state.requests)]
    assert [answer.accepted for answer in answers] == [True] * 10 + [False]
    assert answers[-1].text == "guard minute_rate forbids it: 11, limit 10"


def test_a_pause_affects_only_its_service():
    """No action starts in a paused service until it is resumed or the pause expires."""
    stage = governed(faults=[errors_of(["s1", "s9"])])
    stage.tick()
    assert stage.command(Pause(40.0, "service-0")).accepted
    assert not stage.command(Pause(40.0, "nowhere")).accepted
    stage.tick(30)
    assert stage.isolated() == ["s9"]
    stage.tick(20)
    assert stage.isolated() == ["s9", "s1"]
    assert stage.command(Pause(600.0, "service-1")).accepted
    stage.tick(120)
    assert "s9" in stage.state.out_of_service()
    assert stage.command(Resume("service-1")).accepted
    assert not stage.command(Resume("service-1")).accepted


@pytest.mark.parametrize(
    "why", [{"watched_only": frozenset(servers(0))}, {"own": {"service-0": {"mode": Mode.OBSERVE}}}]
)
def test_an_observed_server_is_not_isolated(why):
    """It is reported as bad and stays in service, for lack of evidence or because of the service's mode."""
    stage = governed(faults=[errors_of(["s1", "s9"])], **why)
    stage.tick(60)
    assert stage.isolated() == ["s9"]
    assert "observe_only" in {refusal.guard for refusal in stage.refusals if refusal.subject == "s1"}


def test_a_watched_server_does_not_use_the_place_of_another():
    """One of six servers may be out, and the worst one is only watched."""
    stage = FleetStage(6, faults=[errors_of(["s1"], share=0.6), errors_of(["s2"])], watched_only={"s1"})
    stage.tick(40)
    assert stage.isolated() == ["s2"]


def test_an_isolation_waits_for_approval():
    """Approval is requested once; an approved isolation ends like any other."""
    stage = governed(
        own={"service-0": {"mode": Mode.APPROVE}}, faults=[ServerFault(10, 60, "errors", ["s1"], share=0.3)]
    )
    requested = stage.until(EventKind.ISOLATION_REQUESTED)
    assert (requested.data["node"], requested.data["service"]) == ("s1", "service-0")
    stage.tick(20)
    assert len(stage.of(EventKind.ISOLATION_REQUESTED)) == 1
    assert stage.isolated() == []
    assert not stage.command(Approve("s2")).accepted
    assert stage.command(Approve("s1")).accepted
    assert stage.of(EventKind.ISOLATION_INTENDED)[0].data["approved_by"] == "ada"
    assert stage.state.requests == {}
    stage.until(EventKind.RESTORATION_VERIFIED)


@pytest.mark.parametrize("exempt", [False, True])
def test_a_request_ends_when_it_is_not_needed(exempt):
    """A recovered or exempt server needs no approval; after the exemption it is requested again."""
    faults = [errors_of(["s1"]) if exempt else ServerFault(10, 40, "errors", ["s1"], share=0.3)]
    stage = governed(own={"service-0": {"mode": Mode.APPROVE}}, faults=faults)
    stage.until(EventKind.ISOLATION_REQUESTED)
    assert not exempt or stage.command(Exempt("s1", ExemptionKind.VETO, 600.0)).accepted
    stage.until(EventKind.ISOLATION_REQUEST_ENDED)
    assert (stage.isolated(), stage.command(Approve("s1")).accepted) == ([], False)
    if exempt:
        assert stage.command(EndExemption("s1")).accepted
        stage.until(EventKind.ISOLATION_REQUESTED)


def test_a_deployment_can_be_announced_and_ended():
    """A deployment of an unknown service is refused, and others expire."""
    stage = governed()
    stage.tick()
    begin, end = StartDeployment("service-3", 60.0), EndDeployment("service-3")
    answers = [stage.command(command).accepted for command in (StartDeployment("nowhere", 60.0), end, begin, end)]
    assert answers == [False, False, True, True]
    assert stage.command(StartDeployment("service-3", 5.0)).accepted
    stage.until(EventKind.DEPLOYMENT_ENDED, 10)


def test_bad_servers_of_a_deployment_are_not_reported_as_blocked():
    """Nobody needs to raise a limit, because the pipeline judges these servers."""
    bad = servers(0)[:4]
    stage = governed(started=[(node, 20) for node in bad], faults=[errors_of(bad, first_s=20)])
    stage.tick(10)
    assert stage.command(StartDeployment("service-0", 300.0)).accepted
    stage.tick(60)
    assert stage.of(EventKind.ISOLATION_BLOCKED) == []
    assert {refusal.guard for refusal in stage.refusals if refusal.subject in bad} == {"deployment"}


@pytest.mark.parametrize("extended", [False, True])
def test_servers_that_a_deployment_starts_are_not_isolated(extended):
    """Others are, also in the same service; a second announcement extends the first one."""
    stage = governed(started=[("s1", 20)], faults=[errors_of(["s1"], first_s=20), errors_of(["s5"], first_s=60)])
    stage.tick(10)
    assert stage.command(StartDeployment("service-0", 100.0)).accepted
    stage.tick(30)
    if extended:
        assert stage.command(StartDeployment("service-0", 100.0)).accepted
    stage.tick(60)
    assert stage.isolated() == ["s5"]
    stage.until(EventKind.DEPLOYMENT_ENDED)
    stage.tick(60)
    assert set(stage.isolated()) == {"s1", "s5"}


def test_service_state_survives_a_restart():
    """Pauses, budgets and requests are durable."""
    stage = governed(own={"service-0": {"mode": Mode.APPROVE}}, faults=[errors_of(["s1", "s9"])])
    stage.tick()
    stage.command(Pause(600.0, "service-2"))
    stage.tick(40)
    assert stage.state.services["service-1"].tokens == pytest.approx(4.0)
    stage.restart()
    assert set(stage.state.requests) == {"s1"}
    assert stage.state.services["service-2"].pause.by == "ada"


@pytest.mark.parametrize(("out", "size"), [("held", 3), ("serving", 8)])
def test_servers_in_maintenance_do_not_count(out, size):
    """A service whose servers fail their health checks is not a small one: isolating another would hurt it more."""
    few = np.arange(8) < 3
    changes = {"held": ~few} if out == "held" else {"serving": few}
    observation = seen(errors([0.0] * 8, [100.0] * 8), **changes)
    assert ServicePart(view_nodes(FleetAssessor().assess(observation))).size == size


@pytest.mark.parametrize("is_refused", [True, False])
def test_a_failed_action_pauses_no_service(is_refused):
    """The balancer refuses the drain of one server, or ignores its end. Another service is still governed."""
    stage = FleetStage(SIZE, services=NAMES[:2], faults=[errors_of(["s1"]), errors_of(["s9"], first_s=20)])
    plant, isolate, restore = stage.plant, stage.plant.isolate, stage.plant.restore

    def refusing(node, **mark):
        if node == "s1" and is_refused:
            raise PlantRefusedError("the drain", "no such server")
        isolate(node, **mark)

    plant.isolate = refusing
    if not is_refused:
        plant.restore = lambda node, **mark: node == "s1" or restore(node, **mark)
        stage.until(EventKind.ISOLATION_VERIFIED)
        assert stage.command(Restore("s1")).accepted
    assert stage.until(EventKind.ACTION_ABANDONED, 60).data["node"] == "s1"
    stage.tick(25)
    assert (stage.of(EventKind.SERVICE_PAUSED), "s9" in plant.isolated()) == ([], True)
    assert stage.state.phase is Phase.GOVERNING
