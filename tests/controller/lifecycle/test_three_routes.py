"""The daemon governs a QECS cluster with what it offers, and proposes what to do about a forecast."""

import json

import pytest
from rich.console import Console

from controller.cli import main
from controller.commands.screens.status import status
from controller.leadership import plant_lease
from controller.views.api import telemetry
from state import action
from state.exit_codes import ExitCode
from state.machine.event import EventKind, Phase
from testbed.real.child_process import Governing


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


def at(server, **settings):
    return {"kind": "http", "url": server.url, "deadline_s": 60.0, **settings}


def unchecked(governed):
    return {item["check"]: item["reason"] for item in governed.daemon.state()["unchecked"]}


def current(daemon):
    return telemetry.current(daemon.telemetry.last, daemon.catalogue, daemon.calendar, daemon.outdated())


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
    governed.until(lambda: {EventKind.TRIAL_KEPT, EventKind.TRIAL_ROLLED_BACK} & set(governed.kinds()), 200)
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
