"""The rules for the drains, programs, starts and verdicts of a repair, each in a single tick without a governor."""

import pytest
from repair_scene import NOW_S, STEPS, drained, repair, scene

from state.action import Readiness
from state.governor_inputs import ProgramEnded
from state.journal.journal import restored
from state.journal.records import PauseRecord, ServiceRecord
from state.journal.repair_records import RepairStage
from state.machine.event import EventKind as E
from state.machine.return_causes import ReturnCause, first_cause
from state.nodes.evidence.start import Start
from state.nodes.evidence.start_watch import Downtime
from state.nodes.guards.guards import Guard
from state.nodes.repair import returns
from state.nodes.repair.probes import wanted_probes
from state.nodes.repair.programs import checksum, program_ended

PAUSED = ServiceRecord(pause=PauseRecord("ada", "", 0.0, NOW_S + 60))


def at_stage(stage, for_s, probe=Readiness.UNKNOWN, nodes=None, **fields):
    """A scene in which the repair of n0 has had this stage for so long."""
    usual = {"start_timeout_s": 300.0, "ran_s": NOW_S - for_s, "has_worked": True, "started_s": NOW_S - 500}
    record = repair(stage, for_s, [for_s + 2], **(usual | fields))
    return scene(
        state={"repairs": {"n0": record}, "nodes": {"n0": drained(500), **(nodes or {})}}, probes={"n0": probe}
    )


def running(left_s=60.0):
    return at_stage(RepairStage.RUNNING, 5, key="repair-1", until_s=NOW_S + left_s, has_worked=None)


def test_all_that_a_program_reaches_is_drained_first():
    """That is no offence of these servers, and the program waits for their drains."""
    now = scene(addresses={"n1": "host0:81", "n10": "host0:80"})
    assert now.advance() == now.advance() == [E.ISOLATION_INTENDED, E.ISOLATION_INTENDED, E.REPAIR_STARTED]
    state = now.draft.state
    assert [(state.nodes[node].for_repair_of, state.nodes[node].offences) for node in ("n1", "n10")] == [("n0", 0)] * 2
    assert state.under_repair() == {"n0", "n1", "n10"}


@pytest.mark.parametrize(
    ("reached", "facts", "guard", "neighbour"),
    [
        (["n1", "n2", "n3"], {}, Guard.BUDGET_CLUSTER, "n3"),
        (["n1", "n10"], {"sizes": (10, 2)}, Guard.BUDGET_CLUSTER, "n10"),
        (["n1", "n10"], {"state": {"services": {"staff": PAUSED}}}, Guard.PAUSED, "n10"),
        (["n10"], {"isolation": {"judges_benefit": True}}, Guard.CAPACITY_UNKNOWN, "n10"),
    ],
)
def test_no_server_is_drained_if_one_of_them_may_not_be(reached, facts, guard, neighbour):
    """The refusal names that server and its limit."""
    now = scene(addresses={node: f"host0:8{node[1:]}" for node in reached}, **facts)
    assert now.advance() == [E.REPAIR_BLOCKED]
    assert (now.draft.events[0].data["guard"], now.draft.events[0].data["neighbour"]) == (guard, neighbour)


@pytest.mark.parametrize(("probe", "moves"), [(Readiness.FAILS, [True]), (Readiness.ANSWERS, [])])
def test_sessions_are_moved_only_for_a_fault_that_no_client_explains(probe, moves):
    """The program waits in either case."""
    facts = {"servers": {"with_sessions": frozenset({"n0"})}, "remaining": [0], "probes": {"n0": probe}}
    now = scene(state={"repairs": {"n0": repair(RepairStage.DRAINING, 5)}}, **facts)
    now.advance()
    assert ([action.moves_sessions for action in now.draft.actions], now.draft.programs) == (moves, [])


def test_the_limits_of_an_idle_service_hinder_nothing():
    """It is too small for a drain, and has no request to lose."""
    assert scene(sizes=(10, 2), addresses={"n10": "host0:80"}, idle=[1]).advance() == [E.REPAIR_STARTED]


def test_a_server_that_is_down_is_drained_for_its_repair():
    """It counts once against the limits of its service."""
    facts = {"down": {"n0": Downtime(NOW_S - 300, has_served=True)}, "servers": {"hanging_check": frozenset({"n0"})}}
    assert scene(sizes=(4, 4), state={"nodes": {}}, **facts).advance() == [E.ISOLATION_INTENDED, E.REPAIR_STARTED]


@pytest.mark.parametrize(
    ("probe", "after_s", "stays_out"),
    [
        (Readiness.LOADING, 299, True),
        (Readiness.LOADING, 300, False),
        (Readiness.ANSWERS, 11, True),
        (Readiness.ANSWERS, 12, False),
    ],
)
def test_a_neighbour_returns_once_it_is_up_itself(probe, after_s, stays_out):
    """It has no back-off, but waits a little if it was not seen to stop."""
    record = repair(RepairStage.ON_TRIAL, after_s, [after_s], neighbours=["n1"])
    now = scene(state={"repairs": {"n0": record}, "nodes": {"n1": drained(for_repair_of="n0")}}, probes={"n1": probe})
    assert returns.must_stay_out(now.draft, "n1", now.evidence) == stays_out
    assert first_cause(returns.causes(now.draft, "n1", now.view, now.evidence)) is ReturnCause.ONLY_FOR_REPAIR


def test_a_program_is_journaled_with_its_decision_and_never_repeated():
    """A controller that continues from the journal only waits, and the run counts for the hourly limits."""
    before = scene(state={"repairs": {"n0": repair(RepairStage.DRAINING)}})
    assert (before.advance(), len(before.draft.programs)) == ([E.REPAIR_PROGRAM_INTENDED], 1)
    stored = restored(before.draft.state.as_plain(), daemon=True)
    after = scene(state={"repairs": stored.repairs})
    assert (after.advance(), after.draft.programs, stored.repairs["n0"].runs_s) == ([], [], [NOW_S])
    assert (returns.must_stay_out(after.draft, "n0", after.evidence), stored.held_for_repair()) == (True, {"n0"})


def test_a_start_outlasts_the_controller():
    """The next one finds a drained server that has loaded meanwhile, and does not restart it."""
    before = scene(probes={"n0": Readiness.LOADING})
    before.advance()
    stored = restored(before.draft.state.as_plain(), daemon=True)
    after = scene(state={"nodes": stored.nodes}, probes={"n0": Readiness.ANSWERS})
    assert (after.advance(), after.draft.noted[0].guard) == ([E.REPAIR_BLOCKED], Guard.STARTING)


@pytest.mark.parametrize(("watched_s", "programs"), [(2.9, 0), (3.0, 1)])
def test_a_new_controller_waits_for_its_first_probes(watched_s, programs):
    """Somebody may have restarted the server while none was running."""
    now = scene(state={"repairs": {"n0": repair(RepairStage.DRAINING)}})
    now.evidence.starts.since_s = NOW_S - watched_s
    now.advance()
    assert len(now.draft.programs) == programs


@pytest.mark.parametrize(("addresses", "nodes"), [({"n0": "other:80"}, {"n0": drained()}), ({}, {})])
def test_no_program_runs_against_a_newcomer_or_a_server_in_service(addresses, nodes):
    """The repair is given up."""
    now = scene(addresses=addresses, state={"repairs": {"n0": repair(RepairStage.DRAINING)}, "nodes": nodes})
    assert (now.advance()[0], now.draft.state.repairs["n0"].stage) == (E.REPAIR_ABANDONED, RepairStage.ABANDONED)


@pytest.mark.parametrize(("left_s", "events"), [(0.1, []), (0.0, [E.REPAIR_PROGRAM_ENDED])])
def test_a_result_is_lost_at_the_time_limit(left_s, events):
    """The program has then neither worked nor failed."""
    now = running(left_s)
    assert (now.advance(), now.draft.state.repairs["n0"].has_worked, now.draft.state.failed_programs) == (
        events,
        None,
        {},
    )


def test_a_result_counts_once_and_only_for_its_own_program():
    """The journal gets no output of a program that has worked."""
    now = running()
    for key in ("repair-0", "repair-1", "repair-1"):
        program_ended(now.draft, ProgramEnded(key, 0, 1.0, output="a secret"))
    assert [(event.data["key"], "output" in event.data) for event in now.draft.events] == [("repair-1", False)]


def test_a_failed_program_is_a_problem_until_it_has_worked():
    """That outlasts the controller, with only the last line of the output."""
    first = running()
    program_ended(first.draft, ProgramEnded("repair-1", 1, 1.0, "exit code 1", "a secret\nno permission"))
    second = running()
    second.draft.state.failed_programs = restored(first.draft.state.as_plain(), daemon=True).failed_programs
    assert [(item.step, item.output) for item in second.draft.state.failed_programs.values()] == [(1, "no permission")]
    program_ended(second.draft, ProgramEnded("repair-1", 0, 1.0))
    assert second.draft.state.failed_programs == {}


@pytest.mark.parametrize("is_withheld", [False, True])
def test_a_program_that_has_not_run_uses_up_no_step(is_withheld):
    """It is not at fault if it was withheld because another controller may be acting."""
    now = running()
    program_ended(now.draft, ProgramEnded("repair-1", problem="no", has_run=False, is_withheld=is_withheld))
    record = now.draft.state.repairs["n0"]
    assert (record.stage, record.failed_steps) == (RepairStage.ABANDONED, 0)
    assert bool(now.draft.state.failed_programs) != is_withheld


@pytest.mark.parametrize(
    ("wait_s", "probe", "fields", "event"),
    [
        (3, Readiness.ANSWERS, {"has_restarted": True}, E.REPAIR_TRIAL_BEGAN),
        (12, Readiness.ANSWERS, {}, E.REPAIR_TRIAL_BEGAN),
        (45, Readiness.FAILS, {}, E.REPAIR_TRIAL_BEGAN),
        (12, Readiness.ANSWERS, {"has_worked": False}, E.REPAIR_ABANDONED),
        (300, Readiness.LOADING, {}, E.REPAIR_JUDGED),
        (300, Readiness.REFUSES, {}, E.REPAIR_JUDGED),
        (300, Readiness.UNREACHABLE, {}, E.REPAIR_JUDGED),
    ],
)
def test_what_follows_a_program_and_when(wait_s, probe, fields, event):
    """IACE waits longer for a server that it has not seen stop, and longest for one that is not up."""
    assert at_stage(RepairStage.STARTING, wait_s - 0.5, probe, **fields).advance() == []
    assert at_stage(RepairStage.STARTING, wait_s, probe, **fields).advance()[0] is event


@pytest.mark.parametrize(
    ("has_worked", "has_restarted", "goes_on"),
    [(True, True, True), (True, False, False), (False, True, False), (None, True, False)],
)
def test_a_further_step_needs_a_program_that_worked_and_a_restart(has_worked, has_restarted, goes_on):
    """Otherwise the server is left to a person."""
    facts = {"has_worked": has_worked, "has_restarted": has_restarted}
    now = at_stage(RepairStage.ON_TRIAL, 20, Readiness.FAILS, {"n0": drained(5)}, **facts)
    assert now.advance() == [E.REPAIR_JUDGED, *[E.REPAIR_STARTED] * goes_on]
    assert now.draft.state.repairs["n0"].is_exhausted != goes_on


NEXT_STEP = [E.REPAIR_JUDGED, E.REPAIR_STARTED]


@pytest.mark.parametrize(
    ("wait_s", "probe", "fields", "events"),
    [
        (45, Readiness.FAILS, {}, NEXT_STEP),
        (45, Readiness.HANGS, {}, NEXT_STEP),
        (300, Readiness.UNREACHABLE, {"was_stopped": True}, NEXT_STEP),
        (299, Readiness.LOADING, {}, []),
        (45, Readiness.ANSWERS, {}, [E.REPAIR_TRIAL_BEGAN]),
        (45, Readiness.FAILS, {"checksum": "of another program"}, [E.REPAIR_ABANDONED, E.REPAIR_BLOCKED]),
        (45, Readiness.FAILS, {"step": 2}, [E.REPAIR_ABANDONED, E.REPAIR_BLOCKED]),
    ],
)
def test_the_next_step_follows_a_failed_program_that_has_worked_before(wait_s, probe, fields, events):
    """The server must still be bad. If the probe does not show that, its probation has to."""
    now = at_stage(RepairStage.STARTING, wait_s, probe, **{"has_worked": False, "checksum": "proven", **fields})
    now.draft.state.proven_programs.add("proven")
    assert now.advance() == events


def test_a_failed_program_gets_no_credit_for_a_recovery():
    """The server has passed its probation without a restart."""
    record = repair(RepairStage.ON_TRIAL, 400, [420], has_worked=False, has_restarted=False)
    now = scene(state={"repairs": {"n0": record}, "nodes": {}})
    now.evidence.detector.nodes.clean[0] = 400
    assert now.advance() == [E.REPAIR_ABANDONED]


@pytest.mark.parametrize(("problem", "proven"), [("", {checksum("shop", STEPS[0])}), ("exit code 1", set())])
def test_the_journal_remembers_which_programs_have_worked(problem, proven):
    """A repair under an earlier release counts too, also at the same server."""
    now = scene(state={"repairs": {"n0": repair(RepairStage.DRAINING)}})
    now.advance()
    program_ended(now.draft, ProgramEnded(now.draft.programs[0].key, problem=problem))
    assert restored(now.draft.state.as_plain(), daemon=True).proven_programs == proven

    upgraded = scene(state={"repairs": {"n0": repair(RepairStage.HELPED, 5000, problem=problem)}})
    assert (upgraded.advance(), upgraded.draft.state.proven_programs) == ([E.REPAIR_STARTED], proven)


@pytest.mark.parametrize("was_stopped", [None, True])
def test_a_server_that_stays_down_gets_the_next_step_or_a_person(was_stopped):
    """If it was down before too, nothing shows that the program has done anything."""
    now = at_stage(RepairStage.STARTING, 300, Readiness.REFUSES, was_stopped=was_stopped)
    assert now.advance() == [E.REPAIR_JUDGED, *([] if was_stopped else [E.REPAIR_STARTED])]
    assert now.draft.state.repairs["n0"].is_exhausted == bool(was_stopped)


@pytest.mark.parametrize(("drained_s", "reason"), [(19, None), (20, ReturnCause.MAY_HAVE_STARTED)])
def test_errors_of_an_unknown_kind_after_a_start_lead_to_another_try(drained_s, reason):
    """They may be 503s, so there is no verdict."""
    now = at_stage(RepairStage.ON_TRIAL, 30, nodes={"n0": drained(drained_s)}, has_restarted=True)
    assert (now.advance(), first_cause(returns.causes(now.draft, "n0", now.view, now.evidence))) == ([], reason)


@pytest.mark.parametrize(
    ("at_s", "are_failures", "is_explained"), [(299, True, True), (300, True, False), (1, False, False)]
)
def test_a_start_explains_failures_within_its_time(at_s, are_failures, is_explained):
    """They stay explained after that time, and a further start clears all that was known."""
    start = Start(0.0, 0.0, 300.0)
    start.note_bad_requests(at_s, are_failures=are_failures)
    assert start.explains_fault(400.0, fails_probe=False) == is_explained
    start.note_readiness(401.0, is_ready=False)
    start.note_readiness(402.0, is_ready=True)
    assert start.explains_fault(402.0, fails_probe=False)


@pytest.mark.parametrize(("statuses", "is_starting"), [("unavailable", True), ("with_own_errors", False)])
def test_logged_statuses_stand_in_for_a_probe(monkeypatch, statuses, is_starting):
    """A server that has just started fails its users' requests, and answers the probe."""
    now = scene(up_s=1.0, servers={statuses: frozenset({"n1"})}, probes={"n1": Readiness.ANSWERS})
    monkeypatch.setattr(type(now.view.findings), "above", lambda *_: now.view.among(["n1"]))
    monkeypatch.setattr("state.nodes.evidence.start_watch.has_errors", lambda *_: now.view.among(["n1"]))
    now.evidence.starts.update(now.draft, now.view, now.candidate.policies, now.evidence.detector, 1.0)
    assert now.evidence.starts.may_be_starting("n1", NOW_S) == is_starting


@pytest.mark.parametrize(("mode", "probed"), [("act", {"n0": "host1:80"}), ("observe", {})])
def test_only_servers_that_may_be_repaired_are_probed(mode, probed):
    """Each is compared with a healthy peer."""
    now = scene(mode=mode)
    probes = wanted_probes(now.draft.state, now.view, now.candidate.policies, now.evidence)
    assert {node: probe.peer_address for node, probe in probes.items()} == probed
