"""Problems with start time, actions, refusals and advice, for every alert."""

import math
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from problem_stage import of_server
from statuses import durable_state, status_of

from controller.cluster.plants.embedded import EmbeddedPlant
from controller.loop.problem_follower import ProblemFollower
from controller.views.alerting.alerts import by_name
from controller.views.report.event_text import because, plain_reason, sentence, vocabulary
from controller.views.report.plant_calendar import PlantCalendar
from metrics.errors import PlantUnavailableError
from metrics.export.snapshot import Durations, ExportSnapshot, RepeatedChecks
from metrics.findings import Finding, Verdict
from metrics.kpi import CATALOGUE, OWN_KPI, KpiStatus, KpiVerdict, Persistence
from metrics.limit_forecast import LimitForecast
from metrics.observation import MissingSource
from metrics.store.writer import StoreAccounts
from state import action as cmd
from state.action import ExemptionKind
from state.exit_codes import ExitCode
from state.healing import HealingPolicy
from state.healing.declarations import Tunable
from state.journal.records import HealingRecord, ProposalRecord, ProposalStatus
from state.journal.repair_records import FailedProgram
from state.machine.event import Event, EventKind, Phase
from state.nodes.guards.guards import Guard
from state.nodes.isolation import IsolationPolicy, Mode, ServicePolicies
from state.problems.controller_conditions import CHECKS
from state.status import SafeMode, ServerState, ServerStatus
from testbed.real.governing import Governing

NOON = 1_769_860_800.0  # 2026-01-31 12:00:00Z
NONE = Durations((0.1,), (0, 0), 0.0)
WELL = ExportSnapshot(
    "GOVERNING", ("GOVERNING",), NONE, NONE, leader=True, plant_up=True, tick_interval_s=1.0, ticks_missed={"tick": 0}
)
# These the daemon cannot see itself: it does not answer, there are several, a run has ended, or a graver alert says so.
SEEN_ELSEWHERE = {
    "IaceControllerAbsent",
    "IaceControllerRestarting",
    "IaceNoLeader",
    "IaceNoStandby",
    "IaceRunFailed",
    "IaceTwoLeaders",
}


class Detector(ProblemFollower):
    def detect(self, status, metrics, now_s):
        self.follow(status, metrics, now_s)
        return tuple(self.shown())


class DryRun(Governing):
    """A daemon in a dry run."""

    dry_run = True


def stored(**counts):
    return {
        "influxdb": StoreAccounts(**{"produced": 0, "written": 0, "rejected": 0, "dropped": 0, "buffered": 0} | counts)
    }


WRONG = {
    "IaceConfigRefused": {"config_refused": "no such file"},
    "IaceAnomaly": {"anomalies": {("gas", "warning"): 1}},
    "IaceAnomalyCritical": {"anomalies": {("gas", "critical"): 1}},
    "IaceClusterCheckFailed": {"checks": RepeatedChecks(failures={"plant.modules": "ledger offline"})},
    "IaceDiskFilling": {"disk_free_bytes": 3e6, "disk_free_min_bytes": 1e6},
    "IaceDiskFull": {"disk_free_bytes": 5e5, "disk_free_min_bytes": 1e6},
    "IaceEvidenceMissing": {"nodes": {"unseen": 2}},
    "IaceHealingExhausted": {"healing_exhausted": True},
    "IaceHealingFailed": {"trials": {("lambda1", "rolled_back"): 3}},
    "IaceJournalFailed": {"journal_failures": 1},
    "IaceKpiUnknown": {},
    "IaceLeadershipLost": {"leader": False},
    "IaceLimitForecast": {"forecasts": (LimitForecast("gas", 0.96, 0.95, 240, 240.0),)},
    "IaceLedgerDamaged": {"checks": RepeatedChecks(failures={"ledger.fork": "another chain"})},
    "IaceNobodyJudged": {"nodes_judged": 0},
    "IaceObservationStale": {},
    "IacePlantDown": {"plant_up": False},
    "IaceProposalWaiting": {},
    "IaceRepairProgramFailed": {},
    "IaceSourceMissing": {"sources_missing": 1},
    "IaceRollbackFailed": {"trials": {("lambda1", "rollback_failed"): 1}},
    "IaceSafeMode": {"safe_mode": True},
    "IaceStepSilencedKpis": {},
    "IaceStoreBacklog": {"stores": stored(buffered=500)},
    "IaceStorePointsLost": {"stores": stored(dropped=5)},
    "IaceStorePointsRefused": {"stores": stored(refused={"type": 3})},
    "IaceStorm": {"safe_mode": True, "storm": True},
    "IaceTicksMissed": {"ticks_missed": {"tick": 60}},
}


class Reading(SimpleNamespace):
    """The evidence on the servers: which of it is missing."""

    def missing_data(self):
        return []

    def missing_sources(self):
        source = MissingSource.because("http://127.0.0.1:9090", "it does not answer")
        return [source] if self.alert == "IaceSourceMissing" else []


def status_after(tick, *verdicts, alert="", catalogue=CATALOGUE, phase="GOVERNING", **fields):
    """The daemon's status after a tick; `alert` is the one that it should have."""
    kpis = {verdict.name: verdict for verdict in verdicts}
    if alert == "IaceKpiUnknown":
        catalogue = {"wait_ms": replace(OWN_KPI, name="wait_ms")}
        kpis = {"wait_ms": KpiVerdict("wait_ms", math.nan, KpiStatus.UNKNOWN, KpiStatus.UNKNOWN)}
    assessment = SimpleNamespace(tick=tick, kpis=kpis, topology=None, findings=Reading(alert=alert))
    assessment.disagreement = assessment.common_sensor_error = 0.0
    assessment.shedding = None
    assessment.unhealthy = tuple
    decided = status_of(durable_state(**fields))
    return SimpleNamespace(
        assessment=assessment,
        parameters=None,
        policies=ServicePolicies(IsolationPolicy()),
        connected=True,
        view=None,
        terms=vocabulary("fleet"),
        has_same_services=lambda _: False,
        held_by="",
        decided=decided,
        phase=Phase(phase),
        safe_mode=SafeMode("why", None, 5.0),
        calendar=PlantCalendar(),
        record=SimpleNamespace(system="fleet", is_of_program=False, catalogue=catalogue, events=[]),
        durable=durable_state(**fields),
        catalogue=catalogue,
        healing=HealingPolicy(parameters=(Tunable("pool", 2, 80, 1, mode=Mode.APPROVE),)),
        clears_storms=True,
        unix_s=float if alert == "IaceStepSilencedKpis" else PlantCalendar().unix_s,
    )


def test_every_alert_has_its_advice_and_its_check():
    """`iace status` covers every alert, except those that the daemon cannot detect itself."""
    assert all(alert.does and alert.to_do for alert in by_name().values())
    of_controller = {name: alert for name, alert in by_name().items() if not alert.subject.is_measured}
    assert {name for name, alert in of_controller.items() if not alert.sentence} == SEEN_ELSEWHERE
    assert {name for name, alert in of_controller.items() if not alert.kpi} == SEEN_ELSEWHERE | set(WRONG)
    assert CHECKS.keys() == WRONG.keys()


@pytest.mark.parametrize("alert", WRONG)
def test_a_problem_is_reported_while_it_exists(alert):
    """It has its start time, and moves to the ended problems afterwards."""
    detector = Detector()
    state = {}
    if alert == "IaceRepairProgramFailed":
        state = {"failed_programs": {"1/": FailedProgram("", 1, "web-1", "it ended with exit code 1", "", 5.0)}}
    if alert == "IaceProposalWaiting":
        state = {"proposals": {"p-1": ProposalRecord("p-1", ProposalStatus.PROPOSED, 5.0, parameters={"pool": 7})}}
    if alert == "IaceStepSilencedKpis":
        state = {"healing": HealingRecord(0.1, 0.2, highest={"pool": 7.0}, bounded_s=NOON + 1)}
    still = alert == "IaceObservationStale"
    assert detector.detect(status_after(0), replace(WELL, stores=stored()), NOON) == ()
    # A backlog shows after five minutes, servers without a verdict after ten, a halt once ten ticks are missing.
    for tick in range(1, 620):
        wrong = replace(WELL, **{"stores": stored(), **WRONG[alert]})
        status = status_after(1 if still else tick, alert=alert, **state)
        matches = detector.detect(status, wrong, NOON + tick)
        if matches:
            break
    (condition,) = matches
    first_sign = 1 if alert == "IaceKpiUnknown" else tick  # its first reading without a value
    assert (condition.alert, condition.since_s) == (alert, NOON + first_sign)
    for later in (tick + 1, tick + 4000):
        matches = detector.detect(status_after(later), replace(WELL, stores=stored()), NOON + later)
    assert alert not in {item.alert for item in matches}
    assert detector.over[0].alert == alert
    assert detector.over[0].since_s == condition.since_s
    assert detector.over[0].until_s > condition.since_s


@pytest.mark.parametrize(("ends_by_itself", "pages"), [(True, 2), (False, 12)])
def test_storms_that_follow_each_other_are_one_problem(ends_by_itself, pages):
    """After its first return, a storm stays open between its waves, unless a person must end each of them."""
    detector = Detector()
    for second in range(0, 5400, 5):
        status = status_after(second)
        bad = ServerStatus(
            server="web1", service="shop", state=ServerState.SUSPECT, finding=Finding(verdict=Verdict.SUSPECT)
        )
        status.decided = replace(status.decided, servers={"web1": bad})
        status.clears_storms = ends_by_itself
        status.unix_s = lambda _: None
        is_storm = second < 3600 and second % 300 < 120
        detector.detect(status, replace(WELL, safe_mode=is_storm, storm=is_storm), NOON + second)
    kinds = [change.kind for change in detector.unjournaled]
    assert kinds == [EventKind.PROBLEM_OPENED, EventKind.PROBLEM_ENDED] * pages


@pytest.mark.parametrize(
    ("phase", "earlier", "after_s", "matches"),
    [
        ("PHASE_I", "healthy", 121, 0),
        ("GOVERNING", "unseen", 60, 0),
        ("GOVERNING", "unseen", 121, 1),
        ("GOVERNING", "healthy", 1, 1),
    ],
    ids=["not governing yet", "just started", "started long ago", "measured before"],
)
def test_missing_measurements_are_a_problem_only_after_the_start(phase, earlier, after_s, matches):
    """The first ticks after a start may have none."""
    detector = Detector()
    detector.detect(status_after(1), replace(WELL, nodes={earlier: 12}), NOON)
    unseen = replace(WELL, nodes={"unseen": 12})
    problems = detector.detect(status_after(2, phase=phase), unseen, NOON + after_s)
    assert [problem.alert for problem in problems] == ["IaceEvidenceMissing"] * matches


def test_a_problem_from_before_the_start_is_marked():
    """Its start time is "at least" that old."""
    unhealthy = KpiVerdict("gas", 0.93, KpiStatus.WARNING, KpiStatus.WARNING)
    well = replace(unhealthy, value=0.97, status=KpiStatus.HEALTHY, persistent=KpiStatus.HEALTHY)
    bad = replace(WELL, nodes={"suspect": 1, "healthy": 11})
    for first, older in ((replace(well, persistent=KpiStatus.UNKNOWN), True), (well, False)):
        detector = Detector()
        detector.detect(status_after(1, first), replace(WELL, nodes={"unseen" if older else "healthy": 12}), NOON)
        detector._measured = lambda _: [of_server("web-1", "IaceGravityWell")]
        for tick in (60, 61):
            matches = detector.detect(status_after(tick, unhealthy), bad, NOON + tick)
            assert {item.alert: item.at_least for item in matches} == {
                "IaceGravityWell": older,
                "IaceGasUnhealthy": older,
            }


def test_a_lost_connection_is_the_first_problem(governed, monkeypatch):
    """The others are marked as last seen."""
    governed.inject()
    governed.until(lambda: governed.node()["status"] == "isolated")
    monkeypatch.setattr(EmbeddedPlant, "observe", Mock(side_effect=PlantUnavailableError("no answer")))
    governed.ticks(1)
    problems = governed.daemon.state()["problems"]
    assert problems[0]["alert"] == "IacePlantDown"
    (out,) = [item["what"] for item in problems if item["alert"] == "IaceNodeIsolated"]
    assert out == "node-0003 is out of service, as last seen"


def test_a_cluster_that_is_bad_as_a_whole_has_its_own_advice(governed):
    """No answer advises to repair single nodes of it."""
    governed.inject({"id": "all", "kind": "cluster", "cluster": "cluster-01", "magnitude": 1.0})
    governed.until(lambda: governed.daemon.state()["blocked"])
    governed.ticks(1)
    (problem,) = governed.daemon.explain("IaceIsolationBlocked")["problems"]
    assert "cluster-01" in problem["to_do"]
    nodes = [node["node"] for node in governed.daemon.nodes() if node["cluster"] == "cluster-01"]
    assert all("iace explain cluster-01" in governed.daemon.explain(node)["node"]["to_do"] for node in nodes)


def test_an_exemption_has_priority_over_guards(governed):
    """The answer does not announce the isolation of an exempt node."""
    assert governed.submit(cmd.Exempt("node-0003", ExemptionKind.VETO, 3600.0)).accepted
    governed.inject()
    governed.until(lambda: governed.node()["status"] == "suspect")
    node = governed.daemon.explain("node-0003")["node"]
    assert node["why"].endswith("an operator has exempted it")
    assert node["does"] == "leaves it alone, as it is exempt"
    assert "iace exempt node-0003 --end" in node["to_do"]


def test_a_proposal_is_explained_with_what_to_do(governed):
    """The answer has title and status, and the commands to decide on an open one."""
    governed.inject()
    governed.until(lambda: governed.node()["status"] == "isolated")
    governed.daemon.write_report(governed.directory / "report")
    (proposal,) = [item["id"] for item in governed.daemon.proposals() if item["title"] == "Repair node-0003"]
    answer = governed.daemon.explain(proposal)["proposal"]
    assert (answer["title"], answer["status"]) == ("Repair node-0003", "proposed")
    assert f"iace proposals approve {proposal} --reason TEXT" in answer["to_do"]
    assert governed.submit(cmd.DecideProposal(proposal, approve=True)).accepted
    governed.ticks(1)
    assert governed.daemon.explain(proposal)["proposal"]["to_do"] == f"Carry it out: iace proposals show {proposal}"


@pytest.mark.parametrize("governed", [DryRun], indirect=True)
def test_a_dry_run_announces_no_isolation(governed):
    """Its answers say that it only observes."""
    daemon = governed.daemon
    governed.inject()
    governed.until(lambda: "node-0003" in daemon.state()["wells"])
    governed.restart()  # the embedded plant starts anew as well, without the fault
    governed.ticks(1)
    governed.inject()
    governed.ticks(40)
    governed.ticks(1)
    explain = governed.daemon.explain
    (problem,), node = explain("IaceGravityWell")["problems"], explain("node-0003")
    assert [(reason["guard"], reason["subjects"]) for reason in problem["held_back"]] == [("dry_run", ["node-0003"])]
    assert problem["to_do"].endswith("iace explain node-0003")
    assert "iace isolate" not in node["node"]["to_do"]
    assert any(item["guard"] == "dry_run" and item["lasts"] for item in node["not_done"])
    for text in (problem["does"], node["node"]["does"], explain(node["node"]["cluster"])["cluster"]["does"]):
        assert text.endswith("this is a dry run")


def test_a_critical_kpi_keeps_the_start_time_of_the_warning():
    """The text has value and limit, and an unknown value is no problem."""
    detector = Detector()
    unhealthy = KpiVerdict("gas", 0.93, KpiStatus.WARNING, KpiStatus.WARNING)
    (first,) = detector.detect(status_after(1, unhealthy), WELL, NOON)
    assert "0.93" in first.wording.text
    assert "below its healthy limit of 0.95" in first.wording.text
    worse = replace(unhealthy, value=0.8, persistent=KpiStatus.CRITICAL)
    (second,) = detector.detect(status_after(2, worse), WELL, NOON + 60)
    assert (second.alert, second.since_s) == ("IaceGasCritical", NOON)
    assert "critical limit of 0.9," in second.wording.text
    unknown = KpiVerdict("gas", math.nan, KpiStatus.UNKNOWN, KpiStatus.UNKNOWN)
    assert detector.detect(status_after(3, unknown), WELL, NOON + 61) == ()


GOOD, BAD, CRITICAL = [0.97], [0.93], [0.8]
BROKEN, HOLDS = "limit broken", "limit holds again"


def logged(values, name="gas", settles_from=math.inf):
    """The lines of the log for one value a second."""
    follower = ProblemFollower()
    persistence = Persistence(CATALOGUE[name], window=30)
    status = status_after(0)
    for second, value in enumerate(values):
        status.assessment.tick = second
        status.assessment.kpis = {name: persistence.update(value, is_settling=second >= settles_from)}
        follower.follow(status, WELL, NOON + second)
    return [sentence(Event(kind, 0.0, data)) for kind, data in follower.unjournaled]


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        pytest.param((GOOD * 40 + BAD * 10) * 5, [], id="brief dips"),
        pytest.param(BAD * 500 + GOOD * 500, [BROKEN, HOLDS], id="one break"),
        pytest.param((BAD * 100 + GOOD * 100) * 2, [BROKEN, HOLDS] * 2, id="two breaks"),
        pytest.param((BAD * 20 + GOOD * 20) * 50, [BROKEN], id="hovers at the limit"),
        pytest.param((BAD * 50 + CRITICAL * 50) * 5 + GOOD * 100, [BROKEN, BROKEN, HOLDS], id="becomes critical"),
        pytest.param(BAD * 50 + [math.nan] * 200 + BAD * 50, [BROKEN], id="no data"),
        pytest.param(BAD * 50 + GOOD * 30 + [math.nan] * 200 + GOOD * 40, [BROKEN], id="no data is no recovery"),
    ],
)
def test_each_break_is_logged_once(values, expected):
    """Neither noise at the limit nor missing values repeat a line."""
    assert [line.partition(":")[0] for line in logged(values)] == expected


def test_excused_values_are_no_recovery():
    """After IACE's own change, bad values of RSI do not count, but its limit does not hold either."""
    assert len(logged([0.5] * 160 + [0.9], "rsi", settles_from=50)) == 1


def test_a_line_names_the_kpi_and_its_limit():
    (line,) = logged(CRITICAL * 70)
    assert "gas has mostly been below its critical limit of 0.9, latest value 0.8" in line


def test_a_critical_limit_that_only_the_configuration_has_is_reported():
    """The single alert of such a KPI reports it."""
    rsi = CATALOGUE["rsi"]
    catalogue = {"rsi": replace(rsi, limit=replace(rsi.limit, critical=0.3))}
    critical = KpiVerdict("rsi", 0.2, KpiStatus.CRITICAL, KpiStatus.CRITICAL)
    (problem,) = Detector().detect(status_after(1, critical, catalogue=catalogue), WELL, NOON)
    assert (problem.alert, "critical limit of 0.3" in problem.wording.text) == ("IaceRsiUnhealthy", True)


@pytest.mark.parametrize("guard", Guard)
def test_every_guard_has_its_reason_in_words(guard):
    """A refusal is explained with a sentence, not only with the guard's name."""
    assert "guard" not in because(guard, 0.5, 0.25) + plain_reason(guard)


@pytest.fixture
def governed(tmp_path, request, monkeypatch):
    monkeypatch.setattr("controller.loop.daemon.METRICS_EVERY_S", 0.0)
    made = getattr(request, "param", Governing)(tmp_path)
    yield made.governing()
    made.daemon.stop(ExitCode.TERMINATED, "the test is over")
    made.journal.close()
    made.lease.__exit__(None, None, None)


def test_status_and_explain_answer_for_a_bad_node(governed):
    """They have the isolated nodes with reason and end, the worst cluster, the changes, and what to do."""
    assert governed.daemon.state()["out_nodes"] == []
    assert governed.daemon.state()["worst_cluster"] is None
    governed.inject()
    governed.until(lambda: governed.node()["status"] == "isolated")
    governed.ticks(1)
    state = governed.daemon.state()
    (out,) = state["out_nodes"]
    assert (out["node"], out["status"], out["by"]) == ("node-0003", "isolated", "policy")
    assert "it commits 0 % of its work, its peers" in out["why"]
    assert out["since"] < out["until"]
    assert state["worst_cluster"]["cluster"] == out["cluster"] == governed.daemon.clusters()[0]["cluster"]
    assert any(change["text"].startswith("isolating node-0003") for change in state["changes"])
    (problem,) = [item for item in state["problems"] if item["alert"] == "IaceNodeIsolated"]
    assert problem["since"]
    assert [reason["subjects"] for reason in problem["held_back"]] == [["node-0003"]]
    cluster = governed.daemon.explain(out["cluster"])["cluster"]
    assert (cluster["worst_nodes"], cluster["to_do"]) == (["node-0003"], "Look at node-0003: iace explain node-0003")
    answer = governed.daemon.explain("node-0003")
    assert "iace restore node-0003" in answer["node"]["to_do"]
    assert answer["not_done"][0]["guard"] == Guard.NOT_CLEAN
    assert answer["not_done"][0]["because"].endswith("only a probation can test its work")


def test_kpis_and_alerts_are_explained(governed):
    """KPIs are found by their current and older names, and unknown names have no answer."""
    for name in ("rsi", "cs"):
        kpi = governed.daemon.explain(name)["kpi"]
        assert kpi["help"]
        assert kpi["limits"]["healthy"]
    for alert in by_name():
        answer = governed.daemon.explain(alert)
        assert answer["alert"]["to_do"]
        assert isinstance(answer["alert"]["holds"], bool)
    assert governed.daemon.explain("nonsense") is None
    assert {"node-0003", "cluster-00", "rsi", "IaceStorm"} <= set(governed.daemon.names())


def test_renewals_do_not_hide_the_reason_of_an_isolation(governed):
    """After many renewals the first events are still listed."""
    assert governed.submit(cmd.Isolate("node-0003", 3600.0)).accepted
    governed.ticks(3)
    kinds = [event["kind"] for event in governed.daemon.explain("node-0003")["events"]]
    assert "ISOLATION_INTENDED" in kinds
    assert kinds.count("RENEWAL_INTENDED") <= 1


def test_the_problem_of_a_shared_journal_ends_when_its_database_is_back():
    """Until then its advice is about the database, and not about the disk."""
    detector = Detector()
    away = replace(WELL, stores=stored(), journal_failures=1, journal_shared=True, leader=False)
    advice = {problem.alert: problem.wording.to_do for problem in detector.detect(status_after(0), away, NOON)}
    assert "PostgreSQL" in advice["IaceJournalFailed"]
    assert detector.detect(status_after(1), replace(away, leader=True), NOON + 1) == ()
