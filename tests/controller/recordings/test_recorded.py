"""Recordings as plants: observations, unsupported calls, counters, the end of a recording, and `iace run`."""

import json
import math
import random
from pathlib import Path

import numpy as np
import pytest

from controller.cli import main
from controller.cluster.plants.embedded import EmbeddedPlant
from controller.commands.backtest import is_prometheus
from controller.config.loader import load
from controller.config.settings import Config
from controller.loop.plants.factory import make_plant
from controller.recordings.plant import (
    RecordedPlant,
    is_influx,
    load as load_recording,
    open_source,
    resolve_source,
)
from controller.replay.cluster import replay_nodes
from controller.replay.evidence import Evidence
from controller.runtime.clock import VirtualClock
from metrics.errors import BadDataError, ConfigInvalidError, RecordingEndedError, UnsupportedError
from metrics.observation import SIGNAL_NAMES, Capability
from metrics.parameters import Parameters

KPIS = ("coherence", "gas", "rsi", "delta_entropy", "action_cost")


@pytest.fixture
def recorded(tmp_path):
    """Call it with the text of a CSV file for the plant that replays it."""

    def plant(text):
        path = tmp_path / "recorded.csv"
        path.write_text(text, encoding="utf-8")
        return RecordedPlant(load_recording(path), clock=VirtualClock())

    return plant


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    """Call it with arguments of `iace run` for its exit code, its report and its output."""
    monkeypatch.chdir(tmp_path)

    def start(*arguments):
        code = main(["run", *map(str, arguments)])
        report = tmp_path / "reports" / "report.json"
        return code, json.loads(report.read_text()) if report.exists() else None, capsys.readouterr().err

    return start


def csv_of_a_cluster(path, ticks, *, nodes=10, signals=True):
    """A wide CSV file of a healthy embedded cluster."""
    plant = EmbeddedPlant(nodes, clock=VirtualClock())
    names = SIGNAL_NAMES if signals else ()
    lines = [",".join(["time", "node", *KPIS, *names])]
    for _ in range(ticks):
        (observations,) = plant.observe(1.0)
        at_s = observations.plant_time_s
        lines.append(",".join(map(str, [at_s, "", *(observations.kpis[name] for name in KPIS), *("" for _ in names)])))
        for i, node in enumerate(observations.topology.nodes if signals else ()):
            figures = [float(getattr(observations.signals, name)[i]) for name in names]
            lines.append(",".join(map(str, [at_s, node, *("" for _ in KPIS), *figures])))
    path.write_text("\n".join(lines) + "\n", encoding="utf-8")
    return path


def statuses(report):
    return {check["name"]: check["status"] for phase in report["phases"] for check in phase["checks"]}


def test_each_tick_is_one_recorded_row(recorded):
    """Each observation is the next row, a gap in time is a gap in ticks, and the end raises an error."""
    plant = recorded(
        "time,node,coherence,lambda1,lambda2,alpha,action_cost_limit\n10,,0.9,0.3,0.35,1,0.05\n20,,,0.3,0.35,1,0.05\n"
        "30,,0.8,9,0.35,1,0.05\n60,,0.7,0.3,0.35,1,\n"
    )
    assert plant.connect(1.0).capabilities == frozenset()
    observations = [plant.observe(1.0)[0] for _ in range(4)]
    assert [(item.tick, item.plant_time_s) for item in observations] == [(1, 10.0), (2, 20.0), (3, 30.0), (6, 60.0)]
    np.testing.assert_array_equal([item.kpis["coherence"] for item in observations], [0.9, math.nan, 0.8, 0.7])
    assert [item.parameters for item in observations] == [Parameters(), Parameters(), None, None]
    assert observations[0].topology is None
    assert observations[3].received_s == 60.0
    with pytest.raises(RecordingEndedError, match="ended after 4 ticks"):
        plant.observe(1.0)


def test_close_times_are_separate_ticks(recorded):
    """Tick numbers are unique, however irregular the times are."""
    plant = recorded("time,node,coherence\n" + "".join(f"{at_s},,0.9\n" for at_s in (0, 10, 20, 21, 22, 30, 40, 50)))
    assert [plant.observe(1.0)[0].tick for _ in range(8)] == [1, 2, 3, 4, 5, 6, 7, 8]


def test_nodes_with_all_signals_are_observed(tmp_path):
    """If every signal was recorded, the nodes and their values are those of the cluster."""
    recording = load_recording(csv_of_a_cluster(tmp_path / "cluster.csv", 3))
    plant = RecordedPlant(recording, clock=VirtualClock())
    assert plant.info.capabilities == {Capability.NODES}
    original = EmbeddedPlant(10, clock=VirtualClock())
    for _ in range(3):
        (theirs,), (ours,) = original.observe(1.0), plant.observe(1.0)
        assert ours.topology.nodes == theirs.topology.nodes
        for name in SIGNAL_NAMES:
            np.testing.assert_array_equal(getattr(ours.signals, name), getattr(theirs.signals, name))


def test_nodes_without_all_signals_are_not_observed(recorded):
    """One or two metrics are not enough for a gravity field."""
    plant = recorded("time,node,phase,queue,coherence\n0,a,1,2,\n0,,,,0.9\n")
    assert plant.info.capabilities == frozenset()
    assert plant.observe(1.0)[0].signals is None


def test_a_recording_supports_no_actions(recorded):
    """Every call except observations raises UnsupportedError with its capability."""
    plant = recorded("time,node,coherence\n0,,0.9\n")
    assert plant.epoch_seen(1.0) == 0
    for capability, call in {
        Capability.ISOLATE: lambda: plant.isolate("a", key="k", epoch=1, ttl_s=1.0),
        Capability.PARAMETERS: plant.parameters,
        Capability.FAULTS: lambda: plant.inject({}, key="k", epoch=1),
        Capability.LEDGER: plant.ledger,
        Capability.COMMIT: lambda: plant.commit({}),
    }.items():
        with pytest.raises(UnsupportedError) as no:
            call()
        assert no.value.capability == capability


def test_a_run_over_a_recording_skips_impossible_checks(run, tmp_path):
    """Checks that a recording supports are run; the others are skipped with the reason, and the exit code is 61."""
    path = csv_of_a_cluster(tmp_path / "cluster.csv", 230)
    code, report, output = run("--plant", "replay", "--from", path)
    assert code == report["exit_code"] == 61, output
    assert report["causes"] == ["a recording shows no ledger: its required checks were skipped"]
    assert "the recording ended after 230 ticks, which ends the governing window" in output
    results = statuses(report)
    passed = {"plant.answers", "stream.cadence", "kpi.coherence", "kpi.action_cost", "field.gravity_distribution"}
    assert {results[name] for name in passed} == {"passed"}
    skipped = {"ledger.chain", "ledger.supply", "ledger.probe.good", "field.gating"}
    assert {results[name] for name in skipped} == {"skipped"}
    assert report["isolations"] == []


@pytest.mark.parametrize(("ticks", "phase"), [(3, "PHASE_I"), (140, "PHASE_III")])
def test_a_recording_that_ends_too_soon_is_inconclusive(run, tmp_path, ticks, phase):
    """If the recording ends within a phase there is no verdict, and the cause has the number of ticks."""
    path = csv_of_a_cluster(tmp_path / "short.csv", ticks)
    code, report, _ = run("--from", path)
    assert code == 61
    assert report["causes"] == [f"the recording ended after {ticks} ticks, before {phase} was over"]


def test_a_recording_without_kpis_is_inconclusive(run, tmp_path, capsys):
    """The run points to `iace backtest`. Neither command uses the terms of QECS for a table of other metrics."""
    path = tmp_path / "other.csv"
    path.write_text("time,node,cpu\n" + "".join(f"{at_s},a,0.5\n" for at_s in range(200)), encoding="utf-8")
    code, report, output = run("--from", path)
    assert (code, report["phases"]) == (61, [])
    assert "`iace backtest`" in report["causes"][0]
    main(["backtest", "--from", str(path)])
    output += capsys.readouterr().out
    assert "200 rows used" in output
    assert [word for word in ("sensor", "phase", "cluster", "coherence", "trial") if word in output.lower()] == []


@pytest.mark.parametrize(
    ("text", "message"),
    [("time,node,coherence\nsoon,,0.9\n", "line 2: not a time: 'soon'"), ("when,who,what\n", "its first line must be")],
)
def test_a_bad_file_is_reported_with_its_line(run, tmp_path, text, message):
    """A file without usable rows ends with exit code 65, and the message has the line."""
    path = tmp_path / "bad.csv"
    path.write_text(text, encoding="utf-8")
    code, report, _ = run("--from", path)
    assert code == 65
    assert message in report["causes"][0]


def test_bad_rows_are_logged_with_their_lines(tmp_path, caplog):
    """Unusable rows are skipped, and each kind is logged once."""
    path = tmp_path / "mixed.csv"
    path.write_text("time,node,coherence\n0,,0.9\n1,,high\n" + "x,,1\n" * 30, encoding="utf-8")
    settings = {"plant": {"kind": "replay", "recording": str(path)}}
    plant = make_plant(load(None, settings, {}), VirtualClock())
    assert plant.observe(1.0)[0].kpis["coherence"] == 0.9
    assert [record.message for record in caplog.records] == [
        f"{path}:3 is skipped: coherence is not a number: 'high'",
        f"{path}:4 is skipped: not a time: 'x' (30 rows)",
        f"{path}: 3 % of its values are used",
    ]


def test_an_impossible_replay_is_a_configuration_error(run, tmp_path):
    """A missing recording, faults in a recording, and InfluxDB without an address end with exit code 78."""
    with pytest.raises(ConfigInvalidError, match=r"plant\.recording: is needed"):
        load(None, {"plant": {"kind": "replay"}}, {})
    path = csv_of_a_cluster(tmp_path / "cluster.csv", 2)
    assert run("--from", path, "--scenario", "byzantine-node")[0] == 78
    assert run("--from", "influxdb")[0] == 78


def test_a_run_is_selected_by_its_number(tmp_path):
    """A number that is not a file selects a run in the data directory; an unknown number is bad data."""
    (tmp_path / "runs" / "4").mkdir(parents=True)
    assert resolve_source("4", tmp_path) == str(tmp_path / "runs" / "4" / "telemetry.db")
    assert resolve_source("some.csv", tmp_path) == "some.csv"
    assert resolve_source("govern", tmp_path) == str(tmp_path / "govern" / "telemetry.db")
    with pytest.raises(BadDataError, match="no run 5"):
        resolve_source("5", tmp_path)


def test_only_the_latest_rows_can_be_read(tmp_path):
    """`last_s` selects the rows within so many seconds of the newest one, in every part of the recording."""
    path = csv_of_a_cluster(tmp_path / "cluster.csv", 20, nodes=5)
    all_moments, part = (open_source(str(path), load(None, {}, {}), last_s=last_s) for last_s in (None, 5.0))
    assert part.times_s.tolist() == all_moments.times_s[-5:].tolist()
    np.testing.assert_array_equal(part.values, all_moments.values[-5:])
    np.testing.assert_array_equal(part.kpis["coherence"], all_moments.kpis["coherence"][-5:])


def test_a_directory_is_not_a_recording(tmp_path, monkeypatch):
    """A source keeps its meaning if a directory has its name, but a file of that name takes precedence."""
    monkeypatch.chdir(tmp_path)
    for name in ("prometheus", "influxdb", "3"):
        Path(name).mkdir()
    assert is_prometheus("prometheus")
    assert is_influx("influxdb")
    with pytest.raises(BadDataError, match="no run 3"):
        resolve_source("3", tmp_path)
    for name in ("prometheus", "influxdb", "3"):
        Path(name).rmdir()
        Path(name).touch()
    assert not is_prometheus("prometheus")
    assert not is_influx("influxdb")
    assert resolve_source("3", tmp_path) == "3"


@pytest.fixture
def counted(read):
    """Call it with the name and values of a metric, one in 10 s; returns whether it is a counter, and its values."""

    def call(name, series):
        rows = [f"{10 * tick},a,{value}" for tick, value in enumerate(series)]
        recording = read("\n".join([f"time,node,{name}", *rows]))
        return bool(recording.counters), recording.values[:, 0, -1].tolist()

    return call


def test_a_counter_becomes_its_increase_a_second(counted):
    """The first value and the value after a restart give no rate; an increase across a gap is spread over the gap."""
    nan = float("nan")
    series = [100.0, 120.0, 140.0, nan, 180.0, 200.0, 5.0, 25.0, 45.0, 65.0, 85.0, 105.0, 125.0]
    is_counter, rates = counted("requests", series)
    assert is_counter
    assert np.array_equal(rates, [nan, 2.0, 2.0, 2.0, 2.0, nan, *[2.0] * 6], equal_nan=True)


def test_a_rarely_growing_counter_is_recognised_by_name(counted):
    """Errors are rare, so only the name distinguishes their counter from a constant gauge."""
    series = [3.0] * 8 + [4.0] * 8 + [0.0] * 8
    assert counted("errors_total", series)[0]
    assert not counted("errors", series)[0]


@pytest.mark.parametrize(
    "series",
    [
        [50.0 + 10 * np.sin(tick) for tick in range(40)],
        [7.0] * 40,
        [float(tick % 2) for tick in range(40)],
        [100.0 + 5 * (tick % 8) for tick in range(40)],
        [-40.0 + tick for tick in range(40)],
        [1.0, 2.0, 3.0],
    ],
    ids=["a wave", "still", "a flag", "a sawtooth above its base", "below zero", "too short"],
)
def test_a_gauge_is_not_converted(counted, series):
    """A series that falls repeatedly, or never changes, is a gauge."""
    is_counter, left = counted("memory", series)
    assert not is_counter
    assert left == series


@pytest.mark.parametrize(
    ("name", "series", "is_counter"),
    [
        ("errors", [1000] * 8 + [0] * 8, True),
        ("httpErrors", [0] * 12 + [1] * 4, True),
        ("errors", [0] * 12 + [1, 0, 0, 0], False),
        ("errors", [0.02] * 16, False),
        ("error_percent", [2] * 16, False),
        ("timeout_ms", [500] * 16, False),
        ("memory", [7] * 16, False),
    ],
)
def test_errors_beside_a_counter_of_requests(read, name, series, is_counter):
    """A number of errors is a counter too, unless it falls without a restart."""
    rows = [f"{10 * tick},a,{100 * (1 + tick % 8)},{value}" for tick, value in enumerate(series)]
    counters = read("\n".join([f"time,node,requests,{name}", *rows])).counters
    assert set(counters) == ({"requests", name} if is_counter else {"requests"})


def test_qecs_signals_are_not_counters(counted):
    """The signals of a QECS cluster are counted anew in each tick, so they are not converted to rates."""
    assert not counted("commits", [float(tick) for tick in range(40)])[0]


def test_a_restart_isolates_no_healthy_node(tmp_path):
    """A rolling restart causes no isolation; a node that becomes slow is isolated."""
    rng = random.Random(1)
    counts, lines = [1e6 + 1000 * node for node in range(8)], ["time,node,requests_total"]
    for tick in range(280):
        for node in range(8):
            counts[node] += rng.gauss(500, 15) * (0.2 if node == 6 and tick >= 240 else 1.0)
            if tick == 150 + 10 * node:
                counts[node] = rng.uniform(0, 500)
            lines.append(f"{15 * tick},web-{node},{counts[node]:.0f}")
    path = tmp_path / "counters.csv"
    path.write_text("\n".join(lines), encoding="utf-8")
    recording = load_recording(path)
    assert recording.counters == ("requests_total",)
    evidence = Evidence(recording)
    evidence.run()
    outcome = replay_nodes(recording, evidence, Config(), reference_g=1.5)
    isolated = {decision["subject"] for decision in outcome["decisions"] if decision["kind"] == "ISOLATION_INTENDED"}
    assert isolated == {"web-6"}
    assert outcome["decisions"][0]["at_s"] >= 15 * 240
    assert outcome["unseen"] == []
