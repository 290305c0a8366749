"""The daemon governs a QECS cluster with what it offers, and proposes what to do about a forecast."""

import json
import re
import sys
from contextlib import ExitStack, suppress
from xml.etree import ElementTree as ET

import pytest
from rich.console import Console

from controller.cli import main
from controller.cluster import doctor as cluster_check
from controller.cluster.phases.ledger_probes import LedgerProbe
from controller.commands.screens.status import status
from controller.config.check_names import ACCEPTABLE_CHECKS
from controller.loop.lifecycle.late_api import serve_api
from controller.runtime.leadership import plant_lease
from controller.runtime.plant import PlantInfo
from controller.views.api import telemetry
from metrics.observation import Capability
from metrics.store.sqlite import DiskSpace
from state import action
from state.exit_codes import ExitCode
from state.machine.event import EventKind, Phase
from testbed.real.governing import Governing


@pytest.fixture
def govern(tmp_path, monkeypatch):
    """Call it with settings of the plant for a daemon, which the test ticks."""
    monkeypatch.setattr(plant_lease, "LEASE_S", 3600.0)
    monkeypatch.setenv("IACE_HEALING__PREVENTIVE", "false")
    started = []

    def start(**plant):
        started.append(Governing(tmp_path, **plant))
        return started[-1]

    yield start
    for governed in started:
        governed.daemon.stop(ExitCode.TERMINATED, "the test is over")
        governed.die()
        governed.lease.__exit__(None, None, None)


@pytest.fixture
def served():
    """Call it with a daemon to serve its API; returns the flags that name it."""
    with ExitStack() as stack:

        def serve(governed):
            api = serve_api(governed.daemon, governed.load(), governed.directory, at=0)
            stack.callback(api.stop)
            return ["--api", api.url]

        yield serve


def examined(capsys, data_dir, *flags):
    """The doctor's exit code, and its results by name."""
    capsys.readouterr()
    code = main(["doctor", "--data-dir", str(data_dir), "--format", "json", *flags])
    return code, {result["name"]: result for result in json.loads(capsys.readouterr().out)}


def at(server, **settings):
    return {"kind": "http", "url": server.url, "deadline_s": 60.0, **settings}


def unchecked(governed):
    return {item["check"]: item["reason"] for item in governed.daemon.state()["unchecked"]}


def current(daemon):
    return telemetry.current(
        daemon.telemetry.last,
        daemon.catalogue,
        daemon.calendar,
        daemon.outdated(),
        is_damaged=daemon.is_ledger_damaged(),
    )


def open_proposal(governed):
    assert governed.daemon.report_asked.is_set()
    governed.daemon.write_report(governed.directory / "reports")
    (file,) = (governed.directory / "govern" / "proposals").glob("*.json")
    return json.loads(file.read_text())


def test_missing_checks_stay_visible_and_stop_nothing(govern, start_fake_qecs):
    """They neither pass nor fail, also after a restart, and KPIs that the cluster lacks are no sign of bad health."""
    server = start_fake_qecs()
    del server.kpis["rsi"]
    governed = govern(**at(server))
    governed.until(lambda: governed.phase is Phase.GOVERNING)
    metrics = governed.daemon.metrics()
    assert EventKind.SAFE_MODE_LEFT not in governed.kinds()
    assert (metrics.phase_results["PHASE_II"], metrics.nodes_judged, metrics.burned_tokens) == (-1, None, None)
    assert current(governed.daemon)["system_health"] == "STABLE"
    assert governed.daemon.state()["problems"] == []
    reasons = unchecked(governed)
    assert reasons.keys() >= {"ledger.probe.overdraft", "ledger.chain", "field.gating", "kpi.rsi"}
    assert not reasons.keys() & metrics.checks.failed.keys()
    console = Console(record=True, width=200)
    console.print(status(governed.daemon.state()))
    assert "allow them with --allow-probes" in console.export_text()
    governed.daemon.connection.plant.close()
    governed.restart()
    governed.until(lambda: unchecked(governed) == reasons)
    assert ("POST", "/ledger/commit") not in server.requests


@pytest.mark.parametrize("http_status", [400, 403, 404, 500])
def test_probes_without_a_result_stop_nothing(govern, start_fake_qecs, http_status):
    """The status has the server's reason."""
    server = start_fake_qecs()
    server.post = lambda *_: (http_status, {"error": "no route for you"})
    governed = govern(**at(server, allow_probes=True))
    governed.until(lambda: unchecked(governed))
    assert governed.phase in (Phase.PHASE_III, Phase.GOVERNING)
    assert "no route" in unchecked(governed)["ledger.probe.good"]
    assert "ledger.probe.overdraft" in unchecked(governed)


def restart(governed):
    governed.daemon.connection.plant.close()
    governed.restart()


def assert_overdraft_stays(governed, ticks):
    """It is the only problem in every tick, so it pages once."""
    for _ in range(ticks):
        governed.ticks(1)
        (problem,) = governed.daemon.state()["problems"]
        assert (problem["alert"], "ledger.probe.overdraft" in str(problem)) == ("IaceLedgerDamaged", True)
        assert current(governed.daemon)["system_health"] == "CRITICAL"
    return problem


def test_an_executed_overdraft_is_repeated_only_on_request(govern, start_fake_qecs):
    """It stays a problem across a restart, a pause and its repetition, until the ledger refuses it."""
    server = start_fake_qecs("approves_overdrafts")
    governed = govern(**at(server, allow_probes=True))
    governed.until(lambda: governed.phase is Phase.SAFE_MODE)
    server.requests.clear()
    assert "iace safe-mode clear" in assert_overdraft_stays(governed, 40)["to_do"]
    restart(governed)
    assert_overdraft_stays(governed, 5)
    assert governed.submit(action.Pause(60.0)).accepted
    assert governed.submit(action.Resume()).accepted
    assert_overdraft_stays(governed, 5)
    assert EventKind.SAFE_MODE_LEFT not in governed.kinds()
    assert ("POST", "/ledger/commit") not in server.requests
    governed.live_equals_journal()

    assert governed.submit(action.ClearSafeMode()).accepted
    assert_overdraft_stays(governed, 50)
    assert (governed.phase, ("POST", "/ledger/commit") in server.requests) == (Phase.SAFE_MODE, True)
    server.turn()
    assert governed.submit(action.ClearSafeMode()).accepted
    governed.until(lambda: governed.phase is Phase.PHASE_III)
    assert (governed.daemon.state()["problems"], current(governed.daemon)["system_health"]) == ([], "STABLE")


@pytest.mark.proof
def test_a_crash_after_an_overdraft_does_not_repeat_it(govern, start_fake_qecs, monkeypatch):
    """The phase starts again, and ends with the earlier result."""
    server = start_fake_qecs("approves_overdrafts")
    governed = govern(**at(server, allow_probes=True))
    with monkeypatch.context() as patch, suppress(SystemExit):
        patch.setattr(LedgerProbe, "undo", lambda _: sys.exit())
        governed.until(lambda: ("POST", "/ledger/commit") in server.requests)
    assert EventKind.PHASE_FAILED not in governed.kinds()
    restart(governed)
    server.requests.clear()
    assert_overdraft_stays(governed, 90)
    assert (governed.phase, ("POST", "/ledger/commit") in server.requests) == (Phase.SAFE_MODE, False)


@pytest.mark.proof
def test_a_finding_stays_when_its_check_is_no_longer_allowed(govern, start_fake_qecs):
    """The daemon governs again. Accepting the check as unchecked hides nothing."""
    governed = govern(**at(start_fake_qecs("approves_overdrafts"), allow_probes=True))
    governed.until(lambda: governed.phase is Phase.SAFE_MODE)
    governed.overrides |= {"allow_probes": False, "accept_unchecked": ["ledger.*"]}
    restart(governed)
    governed.ticks(1)
    assert governed.submit(action.ClearSafeMode()).accepted
    assert "iace run" in assert_overdraft_stays(governed, 120)["to_do"]
    assert governed.phase is Phase.GOVERNING


def test_an_offline_module_stays_a_finding_across_a_restart(govern, start_fake_qecs):
    """The new process reports it before its own first round."""
    server = start_fake_qecs()
    answers = {"/capabilities": {"capabilities": ["ledger"]}}
    usual_answer = server.get
    server.get = lambda path: (200, answers[path]) if path in answers else usual_answer(path)
    governed = govern(**at(server)).governing()
    governed.until(lambda: governed.daemon.metrics().checks.failures)
    restart(governed)
    governed.ticks(1)
    assert list(governed.daemon.metrics().checks.failures) == ["plant.modules"]


@pytest.mark.proof
@pytest.mark.parametrize(
    ("accepted", "flags", "exit_code", "verdict", "tag"),
    [
        ([], [], 61, "undecided", "error"),
        ([], ["--dry-run"], 0, "skipped", "skipped"),
        (["ledger.probe.overdraft"], [], 61, "undecided", "skipped"),
        (["ledger.probe.*"], [], 0, "skipped", "skipped"),
        (["ledger.probe.*"], ["--allow-probes"], 20, "failed", "failure"),
    ],
)
def test_a_run_may_leave_accepted_checks_unchecked(accepted, flags, exit_code, verdict, tag, start_fake_qecs, tmp_path):
    """The cases name the verdict on Phase II, and the overdraft's element in JUnit."""
    server = start_fake_qecs("approves_overdrafts")
    usual_answer = server.get
    server.get = lambda path: (200, {}) if path == "/system/status" else usual_answer(path)
    config = tmp_path / "iace.toml"
    config.write_text(f"[plant]\ndeadline_s = 60\nconnect_s = 60\naccept_unchecked = {json.dumps(accepted)}\n")
    files = ["--config", str(config), "--data-dir", str(tmp_path / "data"), "--report", str(tmp_path / "report")]
    assert main(["run", "--url", server.url, "--interval", "0.01", "--ticks", "5", *files, *flags]) == exit_code
    report = json.loads((tmp_path / "report" / "report.json").read_text())
    assert report["phases"][1]["verdict"] == verdict
    junit = ET.parse(tmp_path / "report" / "junit.xml").getroot()  # noqa: S314 - our own file
    assert junit.find(".//testcase[@name='ledger.probe.overdraft']/*").tag == tag
    assert (junit.get("errors") == junit.get("failures") == "0") is (exit_code == 0)
    assert {case.get("name") for case in junit.findall(".//testcase[skipped]")} <= {
        *ACCEPTABLE_CHECKS,
        "improvement.corrections",
    }
    assert (("POST", "/ledger/commit") in server.requests) is ("--allow-probes" in flags)


def test_a_forecast_needs_only_the_kpis(govern, start_fake_qecs):
    """It is a problem, a field of the telemetry, a metric and a proposal, and IACE promises no healing."""
    server = start_fake_qecs()
    governed = govern(**at(server)).governing()
    governed.ticks(100)
    while not governed.daemon.state()["problems"]:
        server.kpis["gas"] -= 0.00005
        governed.ticks(1)
    (problem,) = governed.daemon.state()["problems"]
    assert (problem["alert"], problem["subject"]) == ("IaceLimitForecast", "gas")
    assert problem["does"].startswith("only observes")
    assert [forecast["kpi"] for forecast in current(governed.daemon)["forecasts"]] == ["gas"]
    (forecast,) = current(governed.daemon)["forecasts"]
    assert forecast["earliest_s"] < forecast["in_s"] < forecast["latest_s"]
    assert governed.daemon.metrics().kpi_breach_forecast_seconds.keys() == {"gas"}
    assert open_proposal(governed)["carried_out_by"] == "people"


@pytest.mark.proof
@pytest.mark.parametrize("channels", [{"omega": 0.16}, {"sigma_m": 0.9}, {"omega_cluster": 0.16}], ids=str)
def test_an_approved_forecast_changes_parameters_before_a_limit_breaks(govern, channels):
    """Without preventive healing, nothing changes until a person approves."""
    governed = govern(nodes=50).governing()
    governed.ticks(170)
    governed.inject({"id": "drift", "kind": "drift", "ramp_ticks": 1000, "channels": channels})
    governed.until(lambda: current(governed.daemon)["forecasts"])
    proposal = open_proposal(governed)
    assert proposal["carried_out_by"] == "trial"
    assert EventKind.TRIAL_STARTED not in governed.kinds()
    assert governed.submit(action.DecideProposal(proposal["id"], approve=True)).accepted
    governed.until(lambda: {EventKind.TRIAL_KEPT, EventKind.TRIAL_ROLLED_BACK} & set(governed.kinds()))
    assert EventKind.TRIAL_KEPT in governed.kinds()
    assert governed.daemon.state()["unhealthy"] == []


def test_the_doctor_says_which_route_would_add_what(start_fake_qecs, capsys, tmp_path):
    """Missing routes are advice and no finding, and it sends no transaction."""
    server = start_fake_qecs()
    del server.kpis["rsi"]
    assert main(["doctor", "--url", server.url, "--skip", "api", "--data-dir", str(tmp_path), "--format", "json"]) == 0
    (result,) = [result for result in json.loads(capsys.readouterr().out) if result["name"] == "plant"]
    assert "forecasts" in result["text"]
    assert "PUT /parameters would add healing" in result["mend"]
    assert "rsi" in result["mend"]
    assert {method for method, _ in server.requests} == {"GET"}


@pytest.mark.parametrize(
    ("offered", "advised"),
    [
        ([], ["GET /nodes"]),
        (["faults"], ["GET /nodes"]),
        (["nodes"], ["/isolations"]),
        (["nodes", "faults"], ["/isolations"]),
        (["nodes", "isolate"], ["/faults"]),
    ],
    ids=str,
)
def test_the_doctor_speaks_only_of_features_within_reach(offered, advised, monkeypatch, capsys, tmp_path):
    """It neither advises nor promises isolation for a cluster that shows no nodes."""
    info = PlantInfo("cluster", "qecs", frozenset(map(Capability, offered)), None, real_time=True, interval_s=1.0)
    monkeypatch.setattr(cluster_check, "survey_cluster", lambda _: cluster_check.Survey(info))
    flags = ["--url", "http://127.0.0.1:1", "--skip", "api", "--skip", "clock"]
    result = examined(capsys, tmp_path, *flags)[1]["plant"]
    assert [route for route in ("GET /nodes", "/isolations", "/faults") if route in result["mend"]] == advised
    assert "test of isolation" not in result["text"]


def test_a_starting_daemon_is_no_finding(govern, start_fake_qecs, served, capsys, tmp_path):
    """The doctor ends with 0 from before the first connection until GOVERNING, and after a restart."""
    governed = govern(**at(start_fake_qecs()))
    flags = served(governed)
    for phase in (Phase.IDLE, Phase.PHASE_I, Phase.PHASE_III, Phase.GOVERNING):
        governed.until(lambda phase=phase: governed.phase is phase)
        code, results = examined(capsys, tmp_path, *flags)
        assert (code, "starting" in results["api"]["text"]) == (0, phase is not Phase.GOVERNING)
    governed.daemon.connection.plant.close()
    governed.restart()
    assert examined(capsys, tmp_path, *served(governed))[0] == 0


@pytest.mark.parametrize("obstacle", ["no answer", "failed check", "full disk"])
def test_a_start_that_is_held_up_is_a_finding(obstacle, govern, start_fake_qecs, served, monkeypatch, capsys, tmp_path):
    """Waiting does not help there."""
    server = start_fake_qecs()
    if obstacle == "no answer":
        server.turn("server_errors")
    elif obstacle == "failed check":
        server.turn("approves_everything")
    else:
        monkeypatch.setattr(DiskSpace, "free_bytes", 1.0)
    governed = govern(**at(server, allow_probes=True))
    governed.ticks(1)
    if obstacle == "failed check":
        governed.until(lambda: governed.phase is Phase.SAFE_MODE)
    code, results = examined(capsys, tmp_path, *served(governed), "--skip", "plant")
    assert (code, results["api"]["standing"]) == (1, "finding")


def test_the_log_has_a_broken_limit_and_its_end(govern, start_fake_qecs, capsys, problem_clock):
    """Each has one line, however long it lasts."""
    server = start_fake_qecs()
    governed = govern(**at(server)).governing()
    for gas in (0.93, 0.974):
        server.kpis["gas"] = gas
        for _ in range(90):
            governed.ticks(1)
            problem_clock.notify(governed.daemon, problem_clock.now_s + 1.0)
    lines = [line.split()[:4] for line in re.findall(r"\] (limit .*)", capsys.readouterr().err)]
    assert lines == [["limit", "broken:", "gas", "has"], ["limit", "holds", "again:", "gas,"]]


def test_advice_on_a_broken_limit_needs_no_nodes(govern, start_fake_qecs):
    """It names a command that works for a cluster that shows only its KPIs."""
    governed = govern(**at(start_fake_qecs(kpis={"gas": 0.93}))).governing()
    governed.until(lambda: governed.daemon.state()["problems"])
    (problem,) = [problem for problem in governed.daemon.state()["problems"] if problem["alert"] == "IaceGasUnhealthy"]
    assert "iace history gas" in problem["to_do"]
