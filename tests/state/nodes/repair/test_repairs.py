"""The daemon finds, drains, repairs, verifies and returns a bad server, and no repair starts against a guard."""

from dataclasses import replace
from functools import partial

import jsonschema
import pytest
from rich.console import Console
from run_proposals import SCHEMA

from controller.commands.screens.servers import out_lines
from controller.views.report.event_text import vocabulary
from state.action import Approve, Exempt, ExemptionKind, Isolate, Pause, Repair, Restore, Resume, StartDeployment
from state.machine.event import EventKind as E, Phase
from testbed.simulated.queueing_servers import Fault
from testbed.simulated.repaired_fleet import QUIET, RepairedFleet

SLOW, ERRORS = "five times as slow", "only errors"
RESTARTED = [("restart", "web2", True)]
BUSY = replace(QUIET, servers=4, workers=4, load=0.8, rate=8.0)


@pytest.fixture
def repaired(tmp_path, monkeypatch):
    """Makes a governed fleet; at the end its state must equal that in its journal."""
    fleets = []

    def make(*arguments, **settings):
        fleets.append(RepairedFleet(tmp_path, monkeypatch, *arguments, **settings))
        return fleets[0]

    yield make
    fleets[0].live_equals_journal()
    assert not fleets[0].of(E.INVARIANT_BREACHED)
    fleets[0].die()


@pytest.fixture
def repaired_soon(repaired):
    """The same for tests with errors, which need no minute of healthy durations before them."""
    return partial(repaired, knows_durations=False)


@pytest.mark.parametrize("fault", [pytest.param(SLOW, marks=pytest.mark.quick), ERRORS, "hangs"])
def test_a_restart_returns_the_full_capacity_at_once(repaired, fault):
    """Evidence is saved first, the state is HEALING meanwhile, no back-off applies, and the trial gives the verdict."""
    fleet = repaired(evidence_command=["dump"])
    fleet.servers.suffer(fault, "web2")
    proof = fleet.until_event(E.GRAVITY_WELL_CONFIRMED)
    fleet.until_event(E.REPAIR_PROGRAM_INTENDED)
    assert fleet.phase is Phase.HEALING
    verdict = fleet.until_event(E.REPAIR_JUDGED)
    assert (fleet.calls, verdict.data["helped"], fleet.phase) == (
        [("dump", "web2", True), *RESTARTED],
        True,
        "GOVERNING",
    )
    full = next(event for event in fleet.of(E.PROBATION_ADVANCED) if event.data["earned_share"] == 1.0)
    programs = fleet.of(E.REPAIR_PROGRAM_ENDED)
    assert full.at_s - proof.at_s <= 45.0 + sum(event.data["took_s"] for event in programs)
    assert [event.data.get("output") for event in programs] == [None, None]


def test_steps_escalate_and_none_is_repeated(problem_clock, repaired_soon):
    """After the last step the server goes through the usual trials, and is repaired anew once its fault has ended."""
    fleet = repaired_soon(
        further_commands=[["reboot"]], settings={"isolation": {"forgive_s": 30, "probation_ticks": 10}}
    )
    fleet.effects = {}
    fleet.servers.suffer(ERRORS, "web2")
    verdicts = [fleet.until_event(E.REPAIR_JUDGED).data for _ in range(2)]
    assert [(verdict["step"], verdict["helped"]) for verdict in verdicts] == [(1, False), (2, False)]
    fleet.until_event(E.RESTORATION_VERIFIED)
    fleet.until_event(E.ISOLATION_VERIFIED)
    fleet.ticks(20)
    assert fleet.calls == [*RESTARTED, ("reboot", "web2", True)]
    assert fleet.submit(Repair("web2", step=3)).accepted is False
    problems = [(problem["alert"], problem["subject"]) for problem in fleet.daemon.state()["problems"]]
    assert ("IaceRepairFailed", "web2") in problems
    assert (fleet.node("web2")["repair"]["needs_person"], "did not help" in fleet.node("web2")["why"]) == (True, True)
    steps = fleet.daemon.service_report("shop", 3600.0)["repairs"]
    assert [(step["program"], step["runs"], step["not_helped"]) for step in steps] == [
        ("restart", 1, 1),
        ("reboot", 1, 1),
    ]
    samples = problem_clock.reports(fleet.daemon, 20)
    assert [(sample.alert, "did not help" in sample.description) for sample in samples] == [("IaceRepairFailed", True)]


def test_a_fault_that_has_ended_counts_anew(repaired_soon):
    """The first step is used again."""
    fleet = repaired_soon(settings={"isolation": {"forgive_s": 20, "probation_ticks": 10, "backoff_base_s": 5}})
    fleet.effects = {}
    fleet.servers.suffer(ERRORS, "web2")
    fleet.until_event(E.REPAIR_JUDGED)
    fleet.cure("web2")
    fleet.until_event(E.REPAIR_FAULT_ENDED)
    fleet.servers.suffer(ERRORS, "web2")
    assert fleet.until_event(E.REPAIR_PROGRAM_INTENDED).data["step"] == 1


def test_a_fault_that_keeps_coming_back_becomes_a_proposal(repaired_soon, tmp_path):
    """The report says for how long each repair has helped."""
    fleet = repaired_soon(settings={"isolation": {"probation_ticks": 5}})
    for _ in range(3):
        fleet.servers.suffer(ERRORS, "web2")
        assert fleet.until_event(E.REPAIR_JUDGED).data["helped"]
    (step,) = fleet.daemon.service_report("shop", 3600.0)["repairs"]
    assert (step["helped"], step["relapses"], 5 < step["lasted_s"] < 60) == (3, 2, True)
    fleet.daemon.write_report(tmp_path / "report")
    assert any("web2 needs a repair every" in proposal["title"] for proposal in fleet.daemon.proposals())
    for proposal in fleet.daemon.proposals():
        jsonschema.validate(proposal, SCHEMA)


def test_a_cold_server_has_time_to_warm_up(repaired):
    """It keeps a low weight while it is slow, and is not blamed for that."""
    fleet = repaired(further_commands=[["reboot"]])
    fleet.effects = {}
    fleet.servers.suffer(SLOW, "web2")
    fleet.until_event(E.RESTORATION_VERIFIED)
    fleet.ticks(70)
    assert (fleet.of(E.REPAIR_JUDGED), fleet.of(E.PROBATION_ADVANCED)) == ([], [])
    fleet.cure("web2")
    assert (fleet.until_event(E.REPAIR_JUDGED).data["helped"], fleet.calls) == (True, RESTARTED)


def test_slowness_after_the_warm_up_is_a_verdict(repaired):
    """The repair has not helped."""
    fleet = repaired(warm_up_s=20)
    fleet.effects = {}
    fleet.servers.suffer(SLOW, "web2")
    back = fleet.until_event(E.RESTORATION_VERIFIED)
    verdict = fleet.until_event(E.REPAIR_JUDGED)
    assert (verdict.data["helped"], 19 <= verdict.at_s - back.at_s <= 45) == (False, True)


@pytest.mark.quick
def test_a_server_that_stays_slow_never_gets_its_full_share(repaired):
    """Its warm-up outlasts the time after which an undecided server would get it."""
    fleet = repaired(warm_up_s=40, settings={"isolation": {"probation_ticks": 10}})
    fleet.effects = {}
    fleet.servers.suffer(SLOW, "web2")
    fleet.until_event(E.RESTORATION_VERIFIED)
    fleet.ticks(35)
    assert (fleet.servers.named["web2"].on_probation, fleet.node("web2")["stage"]) == (
        True,
        {"name": "probation", "cause": "repaired", "owner": "policy"},
    )
    assert fleet.until_event(E.REPAIR_JUDGED).data["helped"] is False


def test_a_repaired_server_gets_no_further_time_for_its_cache(repaired):
    """It is three times as slow as before its fault, which another new server may be for a quarter of an hour."""
    fleet = repaired(warm_up_s=60)
    fleet.effects = {}
    fleet.servers.schedule(fleet.servers.now_s, Fault(times=3.0), "web2")
    back = fleet.until_event(E.RESTORATION_VERIFIED)
    verdict = fleet.until_event(E.REPAIR_JUDGED)
    assert (verdict.data["helped"], verdict.at_s - back.at_s <= 90) == (False, True)
    assert len(fleet.of(E.ISOLATION_INTENDED)) == 2


def test_the_trial_waits_for_the_start_and_streams_get_a_bounded_time(repaired_soon):
    """A server that stays down has not been helped, and gets the next step."""
    fleet = repaired_soon(further_commands=[["reboot"]], start_timeout_s=20, requests_timeout_s=25)
    fleet.effects = {"restart": fleet.servers.down.add, "reboot": fleet.servers.down.discard}
    fleet.servers.streams["web2"] = 3
    fleet.servers.suffer(ERRORS, "web2")
    drained = fleet.until_event(E.ISOLATION_VERIFIED)
    assert fleet.until_event(E.REPAIR_PROGRAM_INTENDED).at_s - drained.at_s == 25
    assert (fleet.until_event(E.REPAIR_JUDGED).data["helped"], fleet.of(E.RESTORATION_INTENDED)) == (False, [])
    assert fleet.until_event(E.REPAIR_TRIAL_BEGAN).data["step"] == 2


def test_two_bad_servers_are_repaired_in_turn(repaired_soon):
    """The second repair begins after the verdict on the first."""
    fleet = repaired_soon(replace(QUIET, servers=8), settings={"isolation": {"probation_ticks": 10}})
    fleet.servers.suffer(ERRORS, "web2", "web5")
    first = fleet.until_event(E.REPAIR_JUDGED)
    assert (len(fleet.calls), fleet.repair_guards()) == (1, ["other_repair"])
    assert {first.data["node"], fleet.until_event(E.REPAIR_JUDGED).data["node"]} == {"web2", "web5"}


def test_a_step_that_has_not_helped_one_server_spares_its_bad_peer(repaired_soon):
    """They probably share the cause."""
    fleet = repaired_soon(replace(QUIET, servers=8))
    fleet.effects = {}
    fleet.servers.suffer(ERRORS, "web2", "web5")
    fleet.until_event(E.REPAIR_JUDGED)
    fleet.ticks(30)
    assert (len(fleet.calls), fleet.repair_guards()[-1]) == (1, "shared_cause")


@pytest.mark.parametrize("later", [["web1", "web3"], ["web1", "web3", "web4", "web5", "web6"]])
@pytest.mark.parametrize("fault", [SLOW, ERRORS])
def test_a_fault_that_spreads_is_not_repaired(repaired, fault, later):
    """One server shows it first, and is drained."""
    fleet = repaired()
    fleet.servers.suffer(fault, "web2")
    fleet.until_event(E.ISOLATION_VERIFIED)
    fleet.servers.suffer(fault, *later)
    fleet.ticks(50)
    assert fleet.calls == []


@pytest.mark.parametrize(
    ("command", "guard"),
    [
        (Pause(600.0), "paused"),
        (Pause(600.0, ""), "paused"),
        (StartDeployment("", 600.0), "repair_in_deployment"),
        (Exempt("web2", ExemptionKind.VETO, 600.0), "left_to_operator"),
    ],
)
def test_a_command_stops_a_repair_that_has_begun(repaired_soon, command, guard):
    """The guards are asked again before the program runs."""
    fleet = repaired_soon()
    fleet.servers.suffer(ERRORS, "web2")
    fleet.until_event(E.REPAIR_STARTED)
    assert fleet.submit(command).accepted
    assert (fleet.until_event(E.REPAIR_ABANDONED).data["guard"], fleet.calls) == (guard, [])
    if isinstance(command, Pause):
        assert fleet.submit(Repair("web2")).guard == "paused"
        assert fleet.submit(Resume(command.service)).accepted
        fleet.until_event(E.REPAIR_PROGRAM_ENDED)
        assert fleet.calls == RESTARTED


def test_a_server_that_a_person_has_taken_out_is_left_alone(repaired_soon):
    """Only that person's own order repairs it, and it stays isolated afterwards."""
    fleet = repaired_soon(replace(QUIET, servers=8))
    fleet.servers.suffer(ERRORS, "web2")
    fleet.until_event(E.REPAIR_STARTED)
    fleet.servers.named["web2"].held = True
    fleet.until_event(E.REPAIR_ABANDONED)
    assert fleet.submit(Isolate("web4")).accepted
    fleet.ticks(25)
    assert (fleet.calls, fleet.submit(Repair("web2")).guard) == ([], "maintenance")
    assert fleet.submit(Repair("web4")).accepted
    fleet.until_event(E.REPAIR_ABANDONED)
    fleet.ticks(5)
    assert (fleet.calls, fleet.node("web4")["status"]) == ([("restart", "web4", True)], "isolated")


def test_a_repair_by_hand_drains_first(repaired_soon):
    """The server returns afterwards, and its repair does not count as a cure."""
    fleet = repaired_soon(mode="observe", settings={"isolation": {"probation_ticks": 10}})
    assert fleet.submit(Repair("web2")).accepted
    assert [fleet.submit(Repair(server)).accepted for server in ("web2", "web3")] == [False, False]
    fleet.until_event(E.RESTORATION_VERIFIED, 20)
    verdict = fleet.until_event(E.REPAIR_JUDGED).data
    assert (fleet.calls, verdict["helped"], verdict["has_fault"]) == (RESTARTED, True, False)


@pytest.mark.parametrize("mode", ["observe", "approve"])
def test_modes_apply(repaired_soon, mode):
    """The server is drained, but only an approval starts its repair."""
    fleet = repaired_soon(mode=mode)
    fleet.servers.suffer(ERRORS, "web2")
    fleet.until_event(E.REPAIR_BLOCKED if mode == "observe" else E.REPAIR_REQUESTED)
    fleet.ticks(15)
    assert [request["repair_step"] for request in fleet.daemon.approvals()] == [1] * (mode == "approve")
    assert (fleet.calls, fleet.submit(Approve("web2")).accepted) == ([], mode == "approve")
    fleet.ticks(5)
    assert fleet.calls == RESTARTED * (mode == "approve")


@pytest.mark.parametrize(("budget", "setting"), [("server", "server_per_hour"), ("service", "service_per_hour")])
def test_budgets_outlast_the_controller(repaired_soon, budget, setting):
    """They are in the journal."""
    fleet = repaired_soon(settings={"isolation": {"probation_ticks": 10}}, **{setting: 1})
    fleet.servers.suffer(ERRORS, "web2")
    fleet.until_event(E.REPAIR_JUDGED)
    fleet.restart()
    fleet.ticks(10)
    fleet.servers.suffer(ERRORS, "web2" if budget == "server" else "web3")
    assert (fleet.until_event(E.REPAIR_BLOCKED).data["guard"], fleet.calls) == (f"{budget}_repairs", RESTARTED)


@pytest.mark.parametrize("last", [E.REPAIR_STARTED, E.REPAIR_PROGRAM_INTENDED, E.REPAIR_PROGRAM_ENDED])
def test_a_repair_runs_once_whenever_the_controller_is_killed(repaired_soon, last):
    """A program whose result is lost keeps its server drained only until probes show the cure."""
    fleet = repaired_soon(timeout_s=70)
    fleet.servers.suffer(ERRORS, "web2")
    killed = fleet.until_event(last)
    fleet.restart()
    back = fleet.until_event(E.RESTORATION_INTENDED)
    assert (fleet.calls, back.at_s - killed.at_s < 30) == (RESTARTED, True)


@pytest.mark.proof
@pytest.mark.parametrize("is_cured", [True, False])
def test_probes_replace_a_result_that_a_failover_has_lost(repaired_soon, is_cured):
    """No controller sees the restart. While the server still fails, its program may be running until its time limit."""
    fleet = repaired_soon(timeout_s=40)
    if not is_cured:
        fleet.effects.clear()
    fleet.servers.suffer(ERRORS, "web2")
    killed = fleet.until_event(E.REPAIR_PROGRAM_INTENDED)
    fleet.servers.advance_to(fleet.servers.now_s + 5.0)
    fleet.restart()
    assert (fleet.until_event(E.REPAIR_PROGRAM_ENDED).at_s - killed.at_s < 30) == is_cured


@pytest.mark.parametrize(
    ("address", "guard"),
    [("-oProxyCommand=x:80", "unsafe_name"), ("a;reboot:80", "unsafe_name"), ("web3:80", "budget_fraction")],
)
def test_an_address_may_forbid_a_repair(repaired_soon, address, guard):
    """Not even an operator's order passes these guards."""
    fleet = repaired_soon()
    fleet.servers.fields["web2"] = {"address": address}
    fleet.ticks(2)
    assert fleet.submit(Repair("web2")).guard == guard
    fleet.ticks(10)
    assert (fleet.calls, fleet.of(E.ISOLATION_INTENDED)) == ([], [])


@pytest.mark.parametrize("fault", [SLOW, Fault(errors=0.3), "most workers stuck"])
def test_a_server_that_cannot_be_spared_is_drained_for_its_repair_alone(repaired, fault):
    """Its peers are too busy for a lasting drain."""
    fleet = repaired(BUSY)
    fleet.servers.suffer(fault, "web2")
    started = fleet.until_event(E.REPAIR_STARTED, 90)
    back = fleet.until_event(E.RESTORATION_VERIFIED, 90)
    assert (fleet.calls, started.data["has_own_drain"], back.at_s - started.at_s < 25) == (RESTARTED, True, True)


def test_no_repair_begins_while_peers_are_being_restarted(repaired):
    """Nobody has announced this rollout; the bad server is drained all the same."""
    fleet = repaired(replace(QUIET, servers=8))
    for fails_check in (True, False):
        fleet.servers.named["web5"].fails_check = fails_check
        fleet.ticks(6)
    fleet.servers.suffer(ERRORS, "web2")
    assert (fleet.until_event(E.REPAIR_BLOCKED, 30).data["guard"], fleet.calls) == ("repair_in_deployment", [])
    assert fleet.servers.named["web2"].drained


def test_a_server_that_somebody_else_has_restarted_is_not_restarted_again(repaired_soon):
    """It gets its trial instead."""
    fleet = repaired_soon()
    fleet.servers.suffer(ERRORS, "web2")
    fleet.until_event(E.REPAIR_STARTED)
    fleet.cure("web2")
    for fails_check in (True, False):
        fleet.servers.named["web2"].fails_check = fails_check
        fleet.ticks(1)
    fleet.ticks(25)
    assert (fleet.calls, len(fleet.of(E.REPAIR_ABANDONED)), fleet.servers.named["web2"].drained) == ([], 1, False)


@pytest.mark.parametrize(("bad", "calls"), [((3, 4, 5), 0), ((3, 6, 9), 1)])
def test_bad_servers_on_one_host_are_not_repaired(repaired_soon, bad, calls):
    """Each host has three servers in a row. Of as many bad servers on different hosts, the first is repaired."""
    fleet = repaired_soon(replace(QUIET, servers=24, rate=3.0))
    fleet.servers.fields = {f"web{number}": {"attributes": {"host": f"host{number // 3}"}} for number in range(1, 25)}
    fleet.servers.suffer(ERRORS, *(f"web{number}" for number in bad))
    fleet.ticks(35)
    assert (len(fleet.calls), "shared_cause" in fleet.repair_guards()) == (calls, not calls)


def test_a_server_that_another_one_replaces_is_not_repaired(repaired_soon):
    """It is kept for inspection, and never returns."""
    fleet = repaired_soon()
    fleet.servers.fields["web2"] = {"is_disposable": True}
    fleet.servers.suffer(ERRORS, "web2")
    fleet.until_event(E.ISOLATION_VERIFIED)
    fleet.ticks(5)
    assert fleet.of(E.REPAIR_STARTED) == []


def test_a_flapping_server_is_not_repaired(repaired_soon):
    """It waits for an operator."""
    fleet = repaired_soon(
        settings={"isolation": {"flap_offences": 2, "probation_ticks": 10}}, further_commands=[["reboot"]]
    )
    fleet.effects = {}
    fleet.servers.suffer(ERRORS, "web2")
    assert fleet.until_event(E.REPAIR_BLOCKED, 120).data["guard"] == "left_to_operator"
    assert fleet.calls == RESTARTED


def test_the_repair_of_a_recovered_server_cannot_be_approved(repaired_soon):
    """The operator may answer long after the request."""
    fleet = repaired_soon(mode="approve", settings={"isolation": {"probation_ticks": 5, "backoff_base_s": 5}})
    fleet.servers.suffer(ERRORS, "web2")
    fleet.until_event(E.REPAIR_REQUESTED)
    fleet.cure("web2")
    fleet.until_event(E.REPAIR_ABANDONED, 60)
    assert (fleet.daemon.approvals(), fleet.submit(Approve("web2")).accepted, fleet.calls) == ([], False, [])


@pytest.mark.parametrize("is_approved_first", [False, True])
def test_an_approved_repair_still_heeds_a_deployment(repaired_soon, is_approved_first):
    """An approval is no order: the other guards apply as they do to IACE's own repairs."""
    fleet = repaired_soon(mode="approve")
    fleet.servers.suffer(ERRORS, "web2")
    fleet.until_event(E.REPAIR_REQUESTED)
    approval, deployment = Approve("web2"), StartDeployment("", 600.0)
    commands = (approval, deployment) if is_approved_first else (deployment, approval)
    assert [fleet.submit(command).accepted for command in commands] == [True, is_approved_first]
    fleet.ticks(20)
    assert fleet.calls == []


def test_a_lower_weight_does_not_count_as_the_drain_for_a_repair(repaired_soon):
    """The server still gets requests, which a restart would lose, and one server of two may not be drained."""
    fleet = repaired_soon(replace(QUIET, servers=2), mode="observe")
    fleet.servers.suffer(ERRORS, "web2")
    fleet.until_event(E.ISOLATION_VERIFIED)
    assert not fleet.servers.named["web2"].drained
    assert (fleet.submit(Repair("web2")).guard, fleet.of(E.REPAIR_STARTED)) == ("budget_cluster", [])


@pytest.mark.proof
def test_a_program_that_cannot_start_is_a_problem_of_iace(problem_clock, repaired_soon):
    """No further step follows, and the status and a message have the problem until the program has worked."""
    fleet = repaired_soon(further_commands=[["reboot"]])
    fleet.not_started["restart"] = {"problem": "not found"}
    fleet.servers.suffer(ERRORS, "web2")
    fleet.until_event(E.REPAIR_ABANDONED)
    fleet.restart()
    fleet.ticks(10)
    assert (fleet.calls, fleet.of(E.REPAIR_JUDGED)) == ([], [])
    samples = problem_clock.reports(fleet.daemon, 10)
    assert "not found" in {sample.alert: sample.description for sample in samples}["IaceRepairProgramFailed"]
    fleet.not_started.clear()
    assert fleet.submit(Repair("web2")).accepted
    fleet.until_event(E.REPAIR_TRIAL_BEGAN)
    assert "IaceRepairProgramFailed" not in [problem["alert"] for problem in fleet.daemon.state()["problems"]]


@pytest.mark.proof
@pytest.mark.parametrize("last", [E.REPAIR_STARTED, E.REPAIR_PROGRAM_INTENDED])
def test_no_drain_is_left_at_a_new_address(repaired_soon, last):
    """After the program it is the same server, and gets its verdict. Before the program it is another one."""
    fleet = repaired_soon(settings={"isolation": {"probation_ticks": 5}})
    fleet.servers.suffer(ERRORS, "web2")
    fleet.until_event(last)
    fleet.cure("web2")
    fleet.servers.fields["web2"] = {"address": "moved:80"}
    fleet.ticks(35)
    verdicts = [event.data["helped"] for event in fleet.of(E.REPAIR_JUDGED)]
    assert (fleet.calls, verdicts) == (([], []) if last is E.REPAIR_STARTED else (RESTARTED, [True]))
    assert not fleet.servers.named["web2"].drained


@pytest.mark.proof
@pytest.mark.parametrize(("errors", "is_restarted"), [(1.0, True), (0.5, False)])
def test_a_server_with_keys_is_restarted_only_if_it_is_of_no_use(repaired_soon, errors, is_restarted):
    """A restart loses the state of its keys, which matters for as long as it still answers."""
    fleet = repaired_soon(settings={"isolation": {"routes_by_key": True}})
    fleet.servers.suffer(Fault(errors=errors), "web2")
    fleet.ticks(30)
    assert bool(fleet.calls) == is_restarted


@pytest.mark.proof
def test_a_crashed_server_is_repaired_after_a_wait_for_its_supervisor(repaired_soon):
    """The status says why IACE waits, and asks for a person if the server stays down."""
    fleet = repaired_soon(start_timeout_s=15)
    fleet.effects = {}
    fleet.servers.suffer(Fault(is_down=True), "web2")
    fleet.ticks(14)
    out = fleet.daemon.state()["out_nodes"]
    assert (fleet.calls, out[0]["repair"]["guard"]) == ([], "awaits_supervisor")
    console = Console(record=True, width=300)
    console.print(*out_lines(out, 1, vocabulary("fleet")))
    assert out[0]["repair"]["text"] in console.export_text()
    assert fleet.until_event(E.REPAIR_JUDGED, 40).data["helped"] is False
    fleet.ticks(25)
    assert (fleet.calls, fleet.node("web2")["repair"]["needs_person"]) == (RESTARTED, True)


def test_a_missing_program_for_the_evidence_does_not_stop_the_repair(repaired_soon):
    """The step has not failed."""
    fleet = repaired_soon(evidence_command=["dump"])
    fleet.not_started["dump"] = {"problem": "not found"}
    fleet.servers.suffer(ERRORS, "web2")
    fleet.until_event(E.RESTORATION_VERIFIED, 40)
    assert (fleet.calls, fleet.of(E.REPAIR_JUDGED)) == (RESTARTED, [])


def test_a_withheld_program_does_not_lead_to_the_next_step(repaired_soon):
    """It was not started since another controller may be acting, which says nothing about the server."""
    fleet = repaired_soon(further_commands=[["reboot"]])
    fleet.not_started["restart"] = {"problem": "no lease", "is_withheld": True}
    fleet.servers.suffer(ERRORS, "web2")
    fleet.until_event(E.REPAIR_ABANDONED, 40)
    fleet.ticks(10)
    assert (fleet.calls, fleet.of(E.REPAIR_JUDGED)) == ([], [])


def test_a_server_that_an_operator_has_returned_is_not_repaired(repaired_soon):
    """Its repair has begun, but the program would now lose requests."""
    fleet = repaired_soon()
    fleet.servers.suffer(ERRORS, "web2")
    fleet.until_event(E.REPAIR_STARTED)
    fleet.cure("web2")
    assert fleet.submit(Restore("web2")).accepted
    fleet.ticks(20)
    assert (fleet.calls, len(fleet.of(E.REPAIR_ABANDONED))) == ([], 1)


def test_a_repair_ends_when_repairs_are_switched_off(repaired_soon):
    """No program runs that the configuration no longer has."""
    fleet = repaired_soon()
    fleet.servers.suffer(ERRORS, "web2")
    fleet.until_event(E.REPAIR_STARTED)
    del fleet.settings["repair"]
    fleet.restart()
    fleet.ticks(15)
    assert (fleet.calls, len(fleet.of(E.REPAIR_ABANDONED))) == ([], 1)
