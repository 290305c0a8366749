"""A return has a cause from one table, and no timer returns a server that is known to be unable to serve."""

import pytest
from repair_scene import drained, scene
from server_life import LIMIT_S, SERVER, ServerLife

from controller.views.telemetry.counters import fault_label
from state.action import EndDeployment, Readiness, StartDeployment
from state.governor_inputs import Draft, ServicePart, view_nodes
from state.machine.event import EventKind as E
from state.machine.return_causes import ReturnCause, first_cause
from state.machine.server_machine import Stage
from state.nodes.guards.guards import Guard
from state.nodes.returns.early_returns import EarlyReturn, is_possible


def causes_in(events):
    return [event.data["cause"] for event in events if event.kind is E.RESTORATION_INTENDED]


def test_the_first_cause_in_the_table_counts():
    """The order in which they were found does not matter."""
    assert first_cause([ReturnCause.BACKOFF_OVER, ReturnCause.REPAIRED, ReturnCause.NO_HELP]) is ReturnCause.REPAIRED
    assert first_cause([]) is None


@pytest.mark.parametrize("probe", Readiness)
def test_a_server_stays_out_while_its_probe_finds_it_down(probe):
    """A server that answers, if only with an error, gets its probation. Only an outage is worth a try anyway."""
    now = scene(probes={"n0": probe}, state={"nodes": {"n0": drained(until_s=1e9)}})
    now.readmit()
    is_down = probe not in (Readiness.ANSWERS, Readiness.FAILS, Readiness.UNKNOWN)
    guards = [refusal.guard for refusal in now.draft.refusals]
    assert (causes_in(now.draft.events), guards) == (([], [Guard.STILL_DOWN]) if is_down else (["backoff_over"], []))
    for cause, expected in ((ReturnCause.OVERLOAD, not is_down), (ReturnCause.OUTAGE, True)):
        assert is_possible(now.draft, now.candidate.part, now.evidence, EarlyReturn("n0", cause)) == expected


@pytest.mark.parametrize("in_maintenance", [frozenset(), frozenset({"n0"})])
def test_a_server_waits_for_a_person_if_an_operators_command_would_not_show(in_maintenance):
    """An outage or an overload ends its drain, but no maintenance."""
    servers = {"hiding_takeover": frozenset({"n0"}), "in_maintenance": in_maintenance}
    now = scene(probes={"n0": Readiness.ANSWERS}, servers=servers, state={"nodes": {"n0": drained(until_s=1e9)}})
    now.readmit()
    assert (causes_in(now.draft.events), now.draft.refusals[0].guard) == ([], Guard.TAKEOVER_HIDDEN)
    causes = {
        cause
        for cause in ReturnCause
        if is_possible(now.draft, now.candidate.part, now.evidence, EarlyReturn("n0", cause))
    }
    assert causes == (set() if in_maintenance else {ReturnCause.OUTAGE, ReturnCause.OVERLOAD})


def test_a_new_controller_probes_a_server_before_it_returns():
    """The server may be as dead as before the restart."""
    now = scene()
    now.evidence.starts.since_s = now.draft.now_s
    now.readmit()
    assert (causes_in(now.draft.events), now.draft.refusals[0].guard) == ([], Guard.NOT_PROBED)


@pytest.mark.parametrize("stage", [Stage.DRAINED, Stage.MAINTENANCE])
def test_a_server_stays_out_until_a_deployment_ends(stage):
    """Its time limit is renewed meanwhile. An overload ends a drain, but no maintenance."""
    life = ServerLife(stage)
    assert life.command(StartDeployment("", 2 * LIMIT_S)).accepted
    life.wait(LIMIT_S - 10)
    assert (life.stage, life.refusals[-1].guard, len(life.of(E.RENEWAL_VERIFIED))) == (
        stage,
        Guard.RETURN_DEPLOYMENT,
        1,
    )
    part = ServicePart(view_nodes(life.assessment()))
    overload = EarlyReturn(SERVER, ReturnCause.OVERLOAD)
    assert is_possible(Draft(life.state, life.now_s), part, scene().evidence, overload) == (stage is Stage.DRAINED)
    life.command(EndDeployment(""))
    assert causes_in(life.tick(2)) == ["backoff_over"]


def test_a_server_that_a_deployment_has_restarted_returns():
    """The pipeline may never touch the balancer."""
    life = ServerLife(Stage.DRAINED)
    life.command(StartDeployment("", LIMIT_S))
    life.plant.shown.add("restarted")
    assert causes_in(life.tick(2)) == ["restarted"]


def test_the_drain_of_a_neighbour_names_no_fault():
    """The repair of n0 reaches the healthy n1."""
    now = scene(addresses={"n1": "host0:81"})
    now.advance()
    drains = [event.data for event in now.draft.events if event.kind is E.ISOLATION_INTENDED]
    assert [(drain["node"], drain["cause"], fault_label(drain)) for drain in drains] == [("n1", "repair", "")]
