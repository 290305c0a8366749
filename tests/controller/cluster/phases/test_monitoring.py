"""Faults of a cluster's ledger, modules and stream that begin after their phase are named, by runs and by daemons."""

import io
from dataclasses import replace
from unittest.mock import Mock

import jsonschema
import pytest
from run_proposals import SCHEMA

from controller.cluster.plants.embedded import EmbeddedPlant, PlannedFault, Scenario
from controller.config.loader import load
from controller.loop.lifecycle import plant_connection
from controller.loop.run import Job, execute
from controller.proposals import improvement
from controller.runtime.clock import VirtualClock
from controller.views.report.progress import RunConsole
from metrics.errors import PlantUnavailableError
from state.exit_codes import ExitCode
from testbed.real.governing import Governing

DAMAGED = "IaceLedgerDamaged"
CHECK_FAILED = "IaceClusterCheckFailed"
FAULTS = {
    "ledger.fork": {"kind": "fork", "magnitude": 1},
    "ledger.roots": {"kind": "tampering"},
    "ledger.supply": {"kind": "inflation", "magnitude": 1},
    "ledger.wash_trades": {"kind": "entropy-spike", "magnitude": 0.1, "duration_ticks": 5},
}


def outcome_of(directory, *faults, ticks=20, allow_probes=False):
    """The outcome of a short run; each fault is its phase, its tick in that phase, and its fields."""
    plant = {"kind": "embedded", "nodes": 12, "seed": 3, "allow_probes": allow_probes}
    config = load(None, {"plant": plant, "schedule": {"ticks": ticks}})
    planned = (PlannedFault(phase, after, {"id": fault["kind"], **fault}) for phase, after, fault in faults)
    job = Job(config, Scenario("late", tuple(planned)), directory / "data", directory / "report", dry_run=False)
    with RunConsole(config.catalogue(), stream=io.StringIO()) as console:
        return execute(job, console).outcome


@pytest.mark.parametrize(
    ("check", "phase", "after_ticks"),
    [("ledger.roots", "PHASE_III", 0), ("ledger.supply", "GOVERNING", 20), ("ledger.wash_trades", "GOVERNING", 2)],
)
def test_late_damage_ends_a_run_with_the_code_of_phase_two(tmp_path, check, phase, after_ticks):
    """That includes the block that Phase II has just audited, and the last tick of the run."""
    outcome = outcome_of(tmp_path, (phase, after_ticks, FAULTS[check]))
    assert outcome.code is ExitCode.PHASE_II_FAILED
    assert check in outcome.causes[0]


def test_a_module_that_fails_after_phase_one_ends_a_run_with_its_code(tmp_path, monkeypatch):
    """A ledger that stops answering is neither damaged nor intact."""
    blocks = EmbeddedPlant.blocks

    def failing(plant, start, limit):
        if plant.host.cluster.faults:
            raise PlantUnavailableError("HTTP 503")
        return blocks(plant, start, limit)

    monkeypatch.setattr(EmbeddedPlant, "blocks", failing)
    outcome = outcome_of(tmp_path, ("GOVERNING", 19, {"kind": "surge", "magnitude": 1.0}))
    assert outcome.code is ExitCode.PHASE_I_FAILED
    assert "ledger offline: HTTP 503" in outcome.causes[0]
    assert not any("PHASE_II failed" in cause for cause in outcome.causes)


def test_phase_three_fails_if_the_kpis_do_not_recover_from_its_probe(tmp_path):
    """The test node is isolated and readmitted, but a surge that began with the probe keeps a KPI outside its limit."""
    surge = {"kind": "surge", "magnitude": 3.0}
    outcome = outcome_of(tmp_path, ("PHASE_III", 65, surge))
    assert outcome.code is ExitCode.PHASE_III_FAILED
    assert outcome.causes[0].endswith("field.gating: the KPIs did not recover within 150 ticks")


def test_a_run_waits_for_a_kpi_that_its_own_change_has_excused(tmp_path, monkeypatch):
    """A fault that begins just after the readmission in Phase III still decides a short run."""
    observe = EmbeddedPlant.observe

    def faulty(plant, deadline_s):
        has_fault = any(fault.kind == "surge" for fault in plant.host.cluster.faults)
        kpis = {"delta_lambda": 0.02} if has_fault else {}
        return [replace(tick, kpis={**tick.kpis, **kpis}) for tick in observe(plant, deadline_s)]

    monkeypatch.setattr(EmbeddedPlant, "observe", faulty)
    monkeypatch.setattr(improvement, "CORRECTION_TICKS_MAX", 5)
    outcome = outcome_of(tmp_path, ("GOVERNING", 0, {"kind": "surge", "magnitude": 1.0}), ticks=5)
    assert outcome.code is ExitCode.CRITICAL_DISSONANCE
    assert "delta_lambda" in outcome.causes[0]


@pytest.fixture
def governed(tmp_path, monkeypatch):
    """A governing daemon, whose cluster outlives its restarts."""
    plant = EmbeddedPlant(12, seed=3, clock=VirtualClock())
    monkeypatch.setattr(plant_connection, "make_plant", lambda *_, **__: plant)
    governed = Governing(tmp_path).governing()
    yield governed
    governed.daemon.stop(ExitCode.TERMINATED, "the test is over")
    governed.die()
    governed.lease.__exit__(None, None, None)


def problems(governed):
    """The sentence of each problem that the repeated checks have found, by alert."""
    governed.daemon._publish_status(at_once=True)
    listed = governed.daemon.state()["problems"]
    return {item["alert"]: item["what"] for item in listed if item["alert"] in (DAMAGED, CHECK_FAILED)}


@pytest.mark.parametrize("check", FAULTS)
def test_a_daemon_reports_damage_within_seconds(governed, check):
    """It is a problem that names the check, and a metric."""
    assert problems(governed) == {}
    assert governed.daemon.metrics().checks.ledger_damaged == 0
    governed.inject({"id": "fault", **FAULTS[check]})
    governed.ticks(20)
    assert check in problems(governed)[DAMAGED]
    assert governed.daemon.metrics().checks.ledger_damaged == 1
    assert governed.daemon.metrics().checks.failed[check] == 1


def test_a_restarted_daemon_remembers_the_damage(governed):
    """It reports the damage before it has read a block, and afterwards."""
    governed.inject({"id": "fault", "kind": "tampering"})
    governed.ticks(20)
    before = problems(governed)
    governed.restart()
    assert problems(governed) == before != {}
    governed.ticks(40)
    assert problems(governed) == before


def test_the_audit_waits_for_an_isolation(governed, monkeypatch):
    """No block is read from the first sign of a bad node until it is out, and the ledger is audited afterwards."""
    blocks = Mock(wraps=governed.plant.blocks)
    monkeypatch.setattr(governed.plant, "blocks", blocks)
    governed.until(lambda: blocks.called)
    governed.ticks(7)
    blocks.reset_mock()
    governed.inject({"id": "fork", "kind": "fork"})
    governed.inject()
    governed.until(governed.plant.isolated, ticks_max=20)
    assert not blocks.called
    governed.ticks(10)
    assert "ledger.fork" in problems(governed)[DAMAGED]


@pytest.mark.parametrize("module", ["isolated", "parameters", "ledger", "blocks"])
def test_a_daemon_reports_a_module_while_it_is_offline(governed, monkeypatch, module):
    """One failed request is no problem, and a ledger that does not answer is not called intact."""
    with monkeypatch.context() as patch:
        patch.setattr(governed.plant, module, Mock(side_effect=PlantUnavailableError("HTTP 503")))
        governed.ticks(10)
        assert problems(governed) == {}
        governed.ticks(20)
        assert problems(governed).keys() == {CHECK_FAILED}
        assert "offline: HTTP 503" in problems(governed)[CHECK_FAILED]
        assert governed.daemon.metrics().plant_up
        if module in ("ledger", "blocks"):
            assert governed.daemon.metrics().checks.ledger_damaged is None
    governed.ticks(10)
    assert problems(governed) == {}


@pytest.mark.parametrize(
    ("alarm", "word"), [({"safe_mode": True}, "SAFE_MODE"), ({"bad_state": "CRITICAL"}, "CRITICAL")]
)
def test_a_daemon_reports_the_alarm_of_the_cluster_while_it_lasts(governed, monkeypatch, alarm, word):
    """That needs no bad KPI, but more than a single tick."""
    observe = governed.plant.observe
    with monkeypatch.context() as patch:
        patch.setattr(governed.plant, "observe", lambda time_s: [replace(tick, **alarm) for tick in observe(time_s)])
        governed.ticks(1)
        assert problems(governed) == {}
        governed.ticks(5)
        assert word in problems(governed)[CHECK_FAILED]
        assert governed.daemon.metrics().checks.failed["plant.alarm"] == 1
        assert word in governed.daemon.explain("plant.alarm")["problems"][0]["what"], "the status advises this command"
    governed.ticks(12)
    assert problems(governed) == {}


def test_a_run_fails_while_the_cluster_raises_its_own_alarm(tmp_path, monkeypatch):
    """All its KPIs are healthy."""
    observe = EmbeddedPlant.observe
    monkeypatch.setattr(
        EmbeddedPlant, "observe", lambda *call: [replace(tick, bad_state="CRITICAL") for tick in observe(*call)]
    )
    outcome = outcome_of(tmp_path)
    assert (outcome.code, outcome.causes[0]) == (ExitCode.CRITICAL_DISSONANCE, "the cluster itself reports CRITICAL")


def test_a_run_does_not_pass_a_ledger_that_refuses_every_transaction(tmp_path, monkeypatch):
    """Its chain is intact, and it answers each transaction with an error."""
    monkeypatch.setattr(EmbeddedPlant, "commit", Mock(side_effect=PlantUnavailableError("HTTP 503")))
    outcome = outcome_of(tmp_path, allow_probes=True)
    assert outcome.code is ExitCode.INCONCLUSIVE
    assert "ledger.probe" in outcome.causes[0]


@pytest.mark.parametrize(("fault", "text"), [("gaps", "gaps in"), ("clock", "did not advance")])
def test_a_daemon_reports_a_broken_stream(governed, monkeypatch, fault, text):
    """Ticks that keep missing, or a clock that stands still, fail the check of Phase I."""
    observe = governed.plant.observe

    def broken(deadline_s):
        if fault == "gaps":
            observe(deadline_s)
            return observe(deadline_s)
        return [replace(observation, plant_time_s=40.0) for observation in observe(deadline_s)]

    monkeypatch.setattr(governed.plant, "observe", broken)
    governed.ticks(40)
    assert text in problems(governed)[CHECK_FAILED]


@pytest.mark.proof
def test_a_forked_node_is_named_and_its_isolation_proposed(governed):
    """Neither the node nor the cluster is called healthy, and the proposal follows its schema."""
    governed.inject({"id": "fork", "kind": "fork", "nodes": ["node-0008"]})
    governed.ticks(20)
    assert DAMAGED in problems(governed)
    node = governed.daemon.explain("node-0008")["node"]
    assert (node["status"], "iace isolate node-0008" in node["to_do"]) == ("suspect", True)
    assert governed.daemon.is_ledger_damaged()
    governed.daemon.write_report(governed.directory / "reports")
    (proposal,) = (item for item in governed.daemon.proposals() if item["change"].get("nodes") == ["node-0008"])
    assert proposal["commands"][-1]["command"].startswith("iace isolate node-0008")
    jsonschema.validate(proposal, SCHEMA)
