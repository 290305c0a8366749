"""The governor's status says where each server is, and which refusal holds now."""

from dataclasses import replace

import pytest
from fleet_stage import FleetStage

from metrics.findings import Verdict
from state.action import EndExemption, Exempt, ExemptionKind, Isolate, Pause, Resume
from state.governor_inputs import PlantLost
from state.journal.records import POLICY
from state.machine.event import EventKind
from state.nodes.guards.guards import Guard
from state.nodes.isolation import Mode
from state.status import ServerState, ServiceState
from testbed.simulated.idle_service import BROKEN, FAILING, WeightedStage


def server(stage, name="web1"):
    return stage.governor.status().servers.get(name)


def guard_of(status):
    return status.refusal and status.refusal.guard


def test_healthy_servers_have_no_status():
    """Their service has one, without a problem."""
    status = WeightedStage(6).governor.status()
    (service,) = status.services.values()
    assert (status.servers, status.stopped_by, service.state, service.refusal) == ({}, (), ServiceState.HEALTHY, None)


def test_a_server_goes_out_and_returns():
    """The status follows each step, and names the back-off with its end."""
    stage, states = WeightedStage(6, {"backoff_base_s": 20.0, "probation_ticks": 10}), {}
    for second in range(60):
        stage.suffer(1, **({"web1": FAILING} if second < 10 else {}))
        if status := server(stage):
            states.setdefault(status.state, status)
    isolating, isolated = states[ServerState.ISOLATING], states[ServerState.ISOLATED]
    assert list(states)[-4:] == [
        ServerState.ISOLATING,
        ServerState.ISOLATED,
        ServerState.PROBATION,
        ServerState.HEALTHY,
    ]
    assert (isolating.finding.verdict, isolated.by, guard_of(isolated)) == (Verdict.BAD, POLICY, Guard.BACKOFF)
    (returned,) = stage.of(EventKind.RESTORATION_INTENDED)
    assert isolating.since_s + 20.0 <= isolated.earliest_return_s <= returned.at_s


def test_the_minute_rate_is_named():
    """Of 14 services with a bad server each, four wait, and their status says why."""
    faults = [(10, 10_000, "errors", [f"s{8 * number + 1}" for number in range(14)], 0.3)]
    stage = FleetStage(8, services=[f"service-{number}" for number in range(14)], faults=faults)
    stage.tick(40)
    bad = [status for status in stage.governor.status().servers.values() if status.state is ServerState.BAD]
    assert [(guard_of(status), status.refusal.limit) for status in bad] == [(Guard.MINUTE_RATE, 10)] * 4


@pytest.mark.parametrize(
    ("settings", "rule", "guard"),
    [
        ({"size": 6, "dry_run": True}, "isolate", Guard.DRY_RUN),
        ({"size": 2, "dry_run": True}, "reduce", Guard.DRY_RUN),
        ({"size": 6, "policy": {"mode": Mode.OBSERVE}}, "isolate", Guard.OBSERVE_ONLY),
        ({"size": 6, "policy": {"mode": Mode.APPROVE}}, "isolate", Guard.APPROVAL),
        ({"size": 6, "policy": {"absolute_max": 0}}, "isolate", Guard.BUDGET_ABSOLUTE),
        ({"size": 2, "backup": "web2"}, "isolate", Guard.APPROVAL),
        ({"size": 2, "backup": "web2", "policy": {"backup_mode": "observe"}}, "isolate", Guard.OBSERVE_ONLY),
    ],
)
def test_a_bad_server_in_service_has_a_refusal(settings, rule, guard):
    """It holds at every tick, also where the decision reports it only once, or not at all."""
    stage = WeightedStage(**settings)
    stage.suffer(25, web1=BROKEN)
    for _ in range(5):
        stage.suffer(1, web1=BROKEN)
        status = server(stage)
        assert (status.state, status.refusal.rule, status.refusal.guard) == (ServerState.BAD, rule, guard)


def test_a_command_changes_the_status_at_once():
    """The next tick may be a minute away."""
    stage = WeightedStage(6)
    stage.command(Pause(600.0))
    stage.suffer(10, web1=FAILING)
    guards = [guard_of(server(stage))]
    for command in (Exempt("web1", ExemptionKind.VETO, 600.0), EndExemption("web1"), Resume()):
        assert stage.command(command).accepted
        guards.append(guard_of(server(stage)))
    assert guards == [Guard.PAUSED, Guard.VETO, Guard.PAUSED, None]
    stage.command(Isolate("web1", 100.0))
    status = server(stage)
    assert (status.state, status.by, status.earliest_return_s) == (ServerState.ISOLATING, "ada", stage.now_s + 100.0)


def test_a_reduced_server_waits_for_its_recovery():
    """Its status has its share of the requests."""
    stage = WeightedStage(2)
    stage.suffer(30, web1=BROKEN)
    status = server(stage)
    assert (status.state, guard_of(status)) == (ServerState.REDUCED, Guard.STILL_BAD)
    assert status.weight_share == stage.state.nodes["web1"].weight_share


def test_a_bad_zone_is_a_problem_of_its_service():
    """The status names the group, and the limit that forbids draining it."""
    stage = WeightedStage(6, zones="abc")
    stage.suffer(25, web1=BROKEN, web4=BROKEN)
    (service,) = stage.governor.status().services.values()
    assert (service.state, service.bad_groups["a"].guard) == (ServiceState.BAD_GROUP, Guard.BUDGET_CLUSTER)


def test_an_outage_has_a_beginning():
    """It stays the same while the outage lasts."""
    stage = WeightedStage(4)
    stage.governor.configure(replace(stage.settings, errors_max=0.05))
    statuses = []
    for seconds in (20, 5):
        stage.suffer(seconds, **{f"web{number}": BROKEN for number in range(1, 5)})
        statuses += stage.governor.status().services.values()
    assert [(status.state, status.since_s) for status in statuses] == [(ServiceState.OUTAGE, stage.now_s - 5)] * 2


def test_the_servers_outlast_a_lost_connection():
    """Nothing is decided meanwhile, and the status says so."""
    stage = WeightedStage(6)
    stage.suffer(10, web1=FAILING)
    stage.submit(PlantLost("no answer"))
    assert server(stage).state is ServerState.ISOLATED
    assert Guard.STALE in stage.governor.status().stopped_by


def test_asking_changes_no_decision():
    """The same fleet has the same events and refusals, whether or not its status is read."""
    quiet, asked = WeightedStage(4), WeightedStage(4)
    for second in range(45):
        faults = {"web1": FAILING} | ({"web2": BROKEN} if second > 20 else {})
        quiet.suffer(1, **faults)
        asked.suffer(1, **faults)
        asked.governor.status()
    assert (asked.events, asked.refusals) == (quiet.events, quiet.refusals)


def test_a_quiet_service_keeps_its_status_only_while_nothing_changes():
    """Another mode gives a service of the same name another status."""

    def service(stage):
        (status,) = stage.governor.status().services.values()
        return status

    usual = service(WeightedStage(6))
    assert service(WeightedStage(6)) is usual
    assert (usual.mode, service(WeightedStage(6, {"mode": Mode.APPROVE})).mode) == (Mode.ACT, Mode.APPROVE)
    assert guard_of(service(WeightedStage(6, {"mode": Mode.OBSERVE}))) == Guard.OBSERVE_ONLY
