"""Backtests of recordings: isolations with their reasons, comparison of configurations, checkpoints and bad data."""

import json
import sqlite3
from contextlib import closing

import numpy as np
import pytest

from controller.backtest import backtest
from controller.cli import main
from controller.config import loader
from controller.loop.executor import ActionExecutor
from controller.recordings.plant import load
from controller.recordings.recording import Recording
from controller.replay.cluster import capabilities_of, replay_nodes
from controller.replay.evidence import Evidence
from controller.replay.past import PastClock, PastPlant
from metrics.errors import BadDataError
from metrics.observation import Capability
from metrics.parameters import Parameters
from metrics.store.rollups import Point
from metrics.store.sqlite import SqliteStore
from metrics.store.writer import NS_PER_S
from metrics.time_text import iso_time
from state.action import ApplyParameters, IsolateNode, Reply, RestoreNode
from state.journal.journal import Journal
from state.machine.event import Event, EventKind

TICKS, FAULT_START, FAULT_END = 220, 150, 180


@pytest.fixture
def recorded(tmp_path):
    """Eight nodes with two metrics, one row a second; node n3 is slow and busy from 150 to 180 s."""
    rng = np.random.default_rng(11)
    values = rng.normal(10.0, 1.0, (TICKS, 8, 2))
    values[FAULT_START:FAULT_END, 3] += 30.0
    lines = ["time,node,cpu,latency"]
    lines += [f"{t},n{n},{cpu:.6f},{late:.6f}" for t, row in enumerate(values) for n, (cpu, late) in enumerate(row)]
    return written(tmp_path, "\n".join(lines) + "\n")


@pytest.fixture
def unlike(tmp_path):
    """Eight nodes that do different work, so each is judged by its own past; n3 is slow and busy from 150 to 180 s."""
    values = np.random.default_rng(11).normal(10.0, 1.0, (TICKS, 8, 2))
    values[FAULT_START:FAULT_END, 3] += 30.0
    values *= 10.0 ** np.arange(8)[:, np.newaxis]
    lines = ["time,node,cpu,latency"]
    lines += [f"{t},n{n},{cpu:.6f},{late:.6f}" for t, row in enumerate(values) for n, (cpu, late) in enumerate(row)]
    return written(tmp_path, "\n".join(lines) + "\n", "unlike.csv")


def own_run(tmp_path, ticks=300, bad=range(100, 160)):
    """The telemetry of six nodes, a tick a second; node-2 has a critical |g| at the `bad` ones."""
    path = tmp_path / "telemetry.db"
    with closing(SqliteStore(path)) as store:
        for tick in range(ticks):
            gravity = [0.2, 0.2, 3.0 if tick in bad else 0.2, 0.2, 0.2, 0.2]
            store.write(Point(f"node.node-{n}.gravity", tick * NS_PER_S, g) for n, g in enumerate(gravity))
    return path


def written(tmp_path, text, name="recorded.csv"):
    path = tmp_path / name
    path.write_text(text, encoding="utf-8")
    return path


def run(capsys, *arguments):
    code = main(["backtest", *map(str, arguments)])
    return code, capsys.readouterr()


def document(capsys, *arguments):
    code, output = run(capsys, *arguments, "--format", "json")
    assert code in (0, 1), output.err
    return code, json.loads(output.out)


def test_a_slow_node_is_isolated_with_the_reason(recorded, capsys):
    """The faulty node is the only incident and is isolated after confirmation; the reason names its KPI."""
    code, report = document(capsys, "--from", recorded)
    assert code == 0
    (result,) = report["configurations"]
    isolations = [d for d in result["decisions"] if d["kind"] == "ISOLATION_INTENDED"]
    assert [(d["subject"], d["at_s"]) for d in isolations] == [("n3", 152.0)]
    assert isolations[0]["why"][0]["kpi"] in ("cpu", "latency")
    assert [incident["suspects"][0]["node"] for incident in result["incidents"]] == ["n3"]
    assert result["incidents"][0]["from_s"] == 150.0


def test_recorded_gravity_is_the_evidence(tmp_path, capsys):
    """Telemetry of IACE is judged by the recorded |g|, and the node is readmitted after its recovery."""
    _, report = document(capsys, "--from", own_run(tmp_path))
    assert report["recording"]["evidence"] == "recorded gravity"
    (result,) = report["configurations"]
    decisions = [(d["kind"], d["subject"], d["at_s"]) for d in result["decisions"]]
    assert decisions == [
        ("GRAVITY_WELL_CONFIRMED", "node-2", 102.0),
        ("ISOLATION_INTENDED", "node-2", 102.0),
        ("RESTORATION_INTENDED", "node-2", 219.0),
        ("NODE_READMITTED", "node-2", 280.0),
    ]
    assert result["totals"]["exposure_node_s"] == 3.0
    assert result["totals"]["collateral_node_s"] == 60.0


def test_a_worse_configuration_is_exit_code_1(tmp_path, capsys):
    """With a quorum of six no node may be isolated: that costs more node-seconds, and the report names the guard."""
    strict = written(tmp_path, "[isolation]\nquorum = 6\n", "strict.toml")
    usual = written(tmp_path, "", "usual.toml")
    source = own_run(tmp_path, 180, range(60, 120))
    code, report = document(capsys, "--from", source, "--config", usual, "--against", strict)
    assert (code, report["comparison"]["verdict"]) == (0, "better")
    assert [candidate["cost_node_s"] for candidate in report["comparison"]["sides"]] == [63.0, 60.0]
    code, report = document(capsys, "--from", source, "--config", strict, "--against", usual)
    assert (code, report["comparison"]["verdict"]) == (1, "worse")
    result = report["configurations"][0]
    assert result["totals"]["isolations"] == 0
    assert [(d["kind"], d["subject"]) for d in result["decisions"]][1] == ("ISOLATION_BLOCKED", "node-2")
    assert [(held["guard"], held["subject"]) for held in result["withheld"]] == [("quorum", "node-2")]


def test_equal_costs_are_as_good():
    """Sums of seconds may differ in their last bits."""
    first, second = (
        {"name": "", "totals": {"exposure_node_s": cost, "collateral_node_s": 0.2}} for cost in (0.1, 0.1 + 1e-16)
    )
    assert backtest.compare([first, second])["verdict"] == "as good"


def test_a_report_that_cannot_be_written_names_its_option(recorded, tmp_path, capsys):
    """The message names --report and its path, not the data directory."""
    file = written(tmp_path, "", "file")
    code, output = run(capsys, "--from", recorded, "--report", file)
    assert code == 74
    assert f"{file}: " in output.err
    assert "with --report" in output.err
    assert "--data-dir" not in output.err


def test_bad_rows_are_reported_by_line_and_counted(tmp_path, capsys):
    """Each cause is listed with its first line, on standard error and in the document; the other rows are judged."""
    text = "time,node,cpu\n0,a,1\nsoon,a,1\n1,a\n2,a,much\n3,a,inf\n0,a,7\n4,a,2\n5,a,2\n6,a,2\n7,a,2\n1e300,a,2\n"
    path = written(tmp_path, text)
    code, output = run(capsys, "--from", path, "--format", "json")
    assert code == 61
    assert output.err.splitlines() == [
        f"{path}:3: not a time: 'soon' (2 rows)",
        f"{path}:4: 2 fields instead of 3",
        f"{path}:5: cpu is not a number: 'much'",
        f"{path}:6: cpu is infinite",
        f"{path}:7: cpu of a at 0 s was given before",
    ]
    recording = json.loads(output.out)["recording"]
    assert (recording["rows"], recording["bad_rows"]) == (5, 4)
    assert recording["bad"][0] == {"line": 3, "reason": "not a time: 'soon'", "rows": 2, "cells": 0}


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("", "it is empty; its first line must be"),
        ("\n\n", "it is empty; its first line must be"),
        ("a,b\n1,2\n", "first line must be"),
        ("time,node,cpu,cpu\n", "first line must be"),
        ("time,node,cpu\n", "no usable rows, 0 bad rows"),
        ("time,node,cpu\nx,a,1\n", "no usable rows, 1 bad rows; line 2: not a time: 'x'"),
        (None, "cannot be read"),
    ],
)
def test_bad_data_is_65(tmp_path, capsys, content, message):
    """A missing file, an unknown header or no usable row is an error, and the message says what was expected."""
    path = tmp_path / "missing.csv" if content is None else written(tmp_path, content)
    code, output = run(capsys, "--from", path)
    assert code == 65
    assert output.err.startswith("iace: ")
    assert message in output.err


def test_a_database_of_another_program_is_bad_data(tmp_path, capsys):
    """An SQLite file that is not a store of IACE ends with exit code 65."""
    path = tmp_path / "other.db"
    with closing(sqlite3.connect(path)) as other:
        other.execute("CREATE TABLE t (x)")
        other.commit()
    code, output = run(capsys, "--from", path)
    assert code == 65
    assert "another program" in output.err


def test_an_unusable_checkpoint_is_refused(recorded, tmp_path):
    """A checkpoint of another recording and a damaged checkpoint are refused."""
    checkpoint, own = tmp_path / "checkpoint.npz", load(own_run(tmp_path, 9))
    Evidence(own).save(checkpoint)
    with pytest.raises(BadDataError, match="without --resume"):
        Evidence(load(recorded)).resume(checkpoint)
    content = checkpoint.read_bytes()
    for garbage in (b"nothing", b"", content[: len(content) // 2]):
        checkpoint.write_bytes(garbage)
        with pytest.raises(BadDataError, match="is not a checkpoint"):
            Evidence(own).resume(checkpoint)


def test_an_interrupted_backtest_resumes(unlike, tmp_path, capsys):
    """`--resume` continues from the checkpoint beside the report, which it removes, to the same result."""
    report = tmp_path / "report"
    half = Evidence(load(unlike))

    def interrupt(row):
        if row == FAULT_START + 2:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        half.run(report / "backtest.checkpoint.npz", interrupt)
    resumed = run(capsys, "--from", unlike, "--report", report, "--resume")[1]
    assert resumed.err == "continuing after 152 of 220 ticks\n"
    assert resumed.out == (report / "backtest.txt").read_text(encoding="utf-8")
    assert sorted(path.name for path in report.iterdir()) == [
        "backtest.json",
        "backtest.md",
        "backtest.txt",
        "junit.xml",
    ]
    expected = run(capsys, "--from", unlike, "--format", "json")[1].out
    assert expected == (report / "backtest.json").read_text(encoding="utf-8")


def test_suspects_need_a_recorded_time(recorded, unlike, capsys):
    """`--at` ranks the nodes at a time; a time outside the recording is bad data."""
    _, report = document(capsys, "--from", recorded, "--at", 150)
    assert report["at"][0]["suspects"][0]["node"] == "n3"
    assert run(capsys, "--from", unlike, "--at", 9999)[0] == 65


def test_a_recording_of_kpis_alone_has_alarms_and_no_nodes(tmp_path, capsys):
    """Without nodes there are no suspects, but a KPI that jumps is reported with its reason."""
    rng = np.random.default_rng(12)
    values = [0.7 if t >= 150 else float(rng.normal(0.95, 0.002)) for t in range(160)]
    rows = [f"{t},,{value!r},1" for t, value in enumerate(values)]
    path = written(tmp_path, "\n".join(["time,node,coherence,weather", *rows]))
    _, report = document(capsys, "--from", path)
    assert report["recording"]["ignored"] == ["weather"]
    (result,) = report["configurations"]
    assert result["incidents"] == result["decisions"] == []
    assert [(anomaly["kpi"], anomaly["first_s"]) for anomaly in result["anomalies"]] == [("coherence", 150.0)]
    assert "standard deviations below its recent mean" in result["anomalies"][0]["reason"]


def test_resume_without_a_report_is_a_usage_error(recorded, capsys):
    """The checkpoint is beside the report, so `--resume` requires `--report`."""
    assert run(capsys, "--from", recorded, "--resume")[0] == 2


ROWS, NODES, FAULTY, FROM, TO = 220, 8, 3, 150, 200


def recording_of(metrics):
    """All is well: each value is normal around ten, with a deviation of one."""
    values = np.random.default_rng(4).normal(10.0, 1.0, (ROWS, NODES, metrics))
    names = tuple(f"m{number:02}" for number in range(metrics))
    nodes = tuple(f"s{number}" for number in range(NODES))
    return Recording("test", np.arange(ROWS) * 10.0, nodes, names, values, None, {}, {}, ROWS * NODES, (), ())


def judged(recording):
    """The nodes that are isolated, each with the first reason, and the number of incidents."""
    evidence = Evidence(recording)
    evidence.run()
    outcome = replay_nodes(recording, evidence, loader.load(None), reference_g=1.5)
    isolated = [decision for decision in outcome["decisions"] if decision["kind"] == "ISOLATION_INTENDED"]
    return [(decision["subject"], decision["why"][0]["kpi"]) for decision in isolated], len(outcome["incidents"])


@pytest.mark.parametrize(("metrics", "value", "missing"), [(2, 30.0, 0), (12, 300.0, 0), (40, 30.0, 0), (12, 300.0, 2)])
def test_one_bad_metric_is_found_among_any_number(metrics, value, missing):
    """The number of healthy metrics does not matter, nor do missing values; the bad metric is the reason."""
    recording = recording_of(metrics)
    recording.values[FROM:TO, FAULTY, 1] = value
    if missing:
        recording.values[101::missing, :, 1] = np.nan
    assert judged(recording) == ([("s3", "m01")], 1)


def test_a_short_jump_isolates_no_node():
    """A metric that is usually zero may jump for one or two rows."""
    recording = recording_of(12)
    recording.values[:, :, 1] = 0.0
    recording.values[[FROM, FROM + 30, FROM + 31], FAULTY, 1] = 1000.0
    assert judged(recording) == ([], 0)


@pytest.mark.parametrize("peers", [NODES, 3])
def test_a_shared_change_isolates_no_node(peers):
    """A deployment changes one metric on all nodes that have it; nodes without the metric are no peers."""
    recording = recording_of(12)
    recording.values[:, peers:, 1] = np.nan
    recording.values[FROM:, :, 1] += np.linspace(15.0, 30.0, NODES)
    assert judged(recording) == ([], 0)


def test_a_store_gives_gravity_kpis_and_parameters(tmp_path):
    """A telemetry store of IACE is read as |g|, KPIs and parameters; a node's name may contain dots."""
    path = tmp_path / "telemetry.db"
    with closing(SqliteStore(path)) as store:
        store.write([Point("node.a.example.gravity", tick * NS_PER_S, 0.25) for tick in range(3)])
        store.write([Point("kpi.coherence", NS_PER_S, 0.95), Point("parameter.alpha", NS_PER_S, 1.0)])
    recording = load(path)
    assert recording.nodes == ("a.example",)
    assert recording.gravity[:, 0].tolist() == [0.25, 0.25, 0.25]
    assert recording.kpis["coherence"][1] == 0.95
    assert recording.parameters["alpha"][1] == 1.0
    assert recording.rows == 5


def test_simulated_actions_succeed():
    """An isolated node is out until it is restored, and applied parameters are shown as applied."""
    clock = PastClock(10.0)
    past = PastPlant(clock)
    executor = ActionExecutor(past, clock, run_id="test", epoch=1)
    assert executor.carry_out(IsolateNode("k1", "a", 25.0)).reply is Reply.APPLIED
    executor.carry_out(IsolateNode("k2", "b", 900.0))
    assert past.out_until_s == {"a": 35.0, "b": 910.0}
    clock.now_s = 20.0
    executor.carry_out(RestoreNode("k3", "b"))
    assert (past.out_until_s, past.readmitted_s) == ({"a": 35.0}, {"b": 20.0})
    past.recorded = Parameters()
    executor.carry_out(ApplyParameters("k4", Parameters(lambda1=0.4)))
    assert past.parameters() == Parameters(lambda1=0.4)


def test_parameters_can_be_changed_if_all_were_recorded(tmp_path):
    """Isolations can be simulated in every recording with nodes."""
    header = "time,node,coherence,lambda1,lambda2,alpha,action_cost_limit\n"
    recording = load(written(tmp_path, header + "0,,0.9,0.3,0.35,1,0.05\n1,,0.9,0.3,0.35,1,0.05\n"))
    assert capabilities_of(recording) == {Capability.PARAMETERS}
    recording = load(written(tmp_path, "time,node,cpu\n0,a,1\n1,a,1\n"))
    assert capabilities_of(recording) == {Capability.NODES, Capability.ISOLATE}


NOON = 1_769_860_800.0  # 2026-01-31 12:00:00Z
BEGAN_S = 402


@pytest.fixture
def stored_run(tmp_path):
    """Stores a run whose first second, 402, was noon, or that was computed; returns the options for it."""

    def store(*, real_time):
        directory = tmp_path / "runs" / "1"
        with closing(Journal(directory / "journal.db")) as journal:
            began = Event(EventKind.RUN_STARTED, float(BEGAN_S), {"epoch": 1, "real_time": real_time})
            journal.append([began], epoch=1, wall_time=iso_time(NOON))
        with closing(SqliteStore(directory / "telemetry.db")) as telemetry:
            telemetry.write(
                Point(f"node.n{node}.gravity", at_s * NS_PER_S, 0.5 + (node == 3 and at_s > BEGAN_S + 80))
                for at_s in range(BEGAN_S, BEGAN_S + 120)
                for node in range(8)
            )
        return ["--from", "1", "--data-dir", str(tmp_path)]

    return store


def test_a_live_run_accepts_dates_and_seconds(stored_run, capsys):
    """`--at` accepts every time that the journal, the report and the backtest print, and the plant's seconds."""
    times = ["2026-01-31 12:01:30Z", "2026-01-31 12:01:30Z (2 h ago)", "12:01:30Z", "492", "492 s"]
    arguments = [*stored_run(real_time=True), *(option for at in times for option in ("--at", at))]
    output = run(capsys, *arguments)[1].out
    assert "2026-01-31 12:00:00Z to 12:01:59Z" in output
    assert output.count("suspects at 2026-01-31 12:01:30Z:") == len(times)
    _, report = document(capsys, *arguments)  # programs that read the seconds continue to work
    assert report["recording"]["first_s"] == BEGAN_S
    assert report["times"][str(float(BEGAN_S))] == "2026-01-31T12:00:00.000+00:00"


def test_a_virtual_run_accepts_its_seconds(stored_run, capsys):
    """A run in virtual time has no dates."""
    output = run(capsys, *stored_run(real_time=False), "--at", "+8 min 12 s")[1].out
    assert "suspects at +8 min 12 s:" in output
