"""`iace run`, `iace backtest` and `iace history` with a real InfluxDB, also after an outage."""

import json
import time
from contextlib import closing

import pytest

from controller.runtime.data_dir import JOURNAL, TELEMETRY, run_directory
from metrics.kpi import CATALOGUE
from metrics.observation import SIGNAL_NAMES
from metrics.parameters import PARAMETER_BOUNDS
from metrics.store.sqlite import SqliteStore
from state.journal.journal import Journal
from testbed.real import real_servers

pytestmark = pytest.mark.process

NODES = 10
CALM_SEED = 5  # so few nodes leave a limit by chance now and then; these do not within 5,000 ticks
TICK_S = 0.05
END_NS = 2**63 - 1
BASE_S = 1767225600.0  # 2026-01-01T00:00:00Z
UNSENT = {"IACE_INFLUXDB__BASE_TIME": ""}


@pytest.fixture
def influx(need_programs, tmp_path):
    """The `url` of a server that is not started yet."""
    need_programs("influxd")
    server = real_servers.InfluxServer(tmp_path / "influx")
    yield server
    server.stop()


@pytest.fixture
def plant(start_qecs):
    return start_qecs(NODES, seed=CALM_SEED, interval_s=TICK_S, patient=True).url


def stored(cwd, number):
    """Number of ticks, values of coherence (from the plant's 15th tick on) and events in the run's own store."""
    run = run_directory(cwd / ".iace", number)
    with closing(SqliteStore(run / TELEMETRY)) as store:
        samples = store.range("kpi.coherence", 0, END_NS)
        ticks = len(store.range(f"parameter.{next(iter(PARAMETER_BOUNDS))}", 0, END_NS))
    with closing(Journal(run / JOURNAL)) as journal:
        return ticks, [sample.value for sample in samples], [(e.seq, e.event.kind.value) for e in journal.entries()]


def rows(server, statement):
    return [row for part in server.query(statement, "iace") for row in part["values"]]


def test_an_outage_of_influxdb_loses_no_data(influx, plant, iace, tmp_path):
    """Without the server a run ends in 0 and spools its data; the next run delivers it, and `iace history` reads it."""
    env = {"IACE_INFLUXDB__URL": influx.url}
    run = ("run", "--plant", "http", "--url", plant, "--interval", TICK_S, "--ticks", 10)
    down = iace(*run, env=env)
    assert down.code == 0, down.err[-3000:]
    assert down.err.count("telemetry is buffered on disk") == 1
    assert "points wait on disk for InfluxDB" in down.err
    assert (down.cwd / ".iace" / "influxdb" / "spool").is_dir()

    influx.start()
    influx.create("iace")
    textfile = tmp_path / "metrics.prom"
    up = iace(*run, "--textfile", textfile, env=env)
    assert up.code == 0, up.err[-3000:]
    assert "wait on disk" not in up.err
    assert 'iace_store_buffered_points{store="influxdb"} 0.0' in textfile.read_text()
    assert 'iace_store_points_total{outcome="dropped",store="influxdb"} 0.0' in textfile.read_text()

    runs = [stored(down.cwd, number) for number in (1, 2)]
    ticks = sum(count for count, _, _ in runs)
    by_run = influx.query('SELECT "coherence" FROM iace_kpi GROUP BY "run"', "iace")
    assert sorted([value for _, value in part["values"]] for part in by_run) == sorted(values for _, values, _ in runs)
    fields = influx.query("SHOW FIELD KEYS FROM iace_kpi", "iace")[0]["values"]
    assert {name for name, _ in fields} == set(CATALOGUE)
    assert rows(influx, "SELECT count(*) FROM iace_parameter")[0][1:] == [ticks] * len(PARAMETER_BOUNDS)
    nodes = influx.query('SELECT * FROM iace_node GROUP BY "node", "cluster"', "iace")
    assert [len(part["values"]) for part in nodes] == [ticks] * NODES
    assert set(nodes[0]["columns"]) == {"time", "plant", "gravity", "status", *SIGNAL_NAMES}
    assert {part["tags"]["cluster"] for part in nodes} == {"cluster-00", "cluster-01"}
    events = rows(influx, 'SELECT "seq", "kind" FROM iace_event')
    # This plant's seconds pass twenty times as fast as the wall's, so the runs overlap in time.
    assert sorted((seq, kind) for _, seq, kind in events) == sorted(event for _, _, events in runs for event in events)

    history = iace("history", "coherence", "--from", f"influxdb:{plant}", "--format", "json", env=env)
    assert history.code == 0, history.err
    data = json.loads(history.out)["data"]
    assert sorted(sample["value"] for sample in data) == sorted(value for _, values, _ in runs for value in values)
    assert data[0]["unix_time_s"] > 1.7e9


def test_a_run_in_virtual_time_ends_at_the_present(influx, iace):
    """Without any further setting all its ticks arrive, a second apart; a missing database is named once."""
    influx.start()
    env = {"IACE_INFLUXDB__URL": influx.url}
    run = ("run", "--nodes", NODES, "--seed", CALM_SEED, "--ticks", 10)
    assert iace(*run, env=env).err.count("database not found") == 1
    influx.create("iace")
    started_ns = time.time_ns()
    second = iace(*run, env=env)
    assert second.code == 0, second.err[-3000:]
    influx.deliver(second.cwd / ".iace")
    runs = influx.query('SELECT "lambda1" FROM iace_parameter GROUP BY "run"', "iace")
    earlier, later = sorted([at_ns for at_ns, _ in part["values"]] for part in runs)
    assert earlier[-1] < started_ns < later[-1] < time.time_ns()
    assert later == list(range(later[0], later[-1] + 1, 10**9))
    assert len(earlier) == len(later) == stored(second.cwd, 2)[0]


def test_backtest_and_replay_read_influxdb_as_the_runs_own_store(influx, iace):
    """Backtest and replay give the same results with InfluxDB as with the run's own store."""
    influx.start()
    influx.create("iace")
    env = {"IACE_INFLUXDB__URL": influx.url, "IACE_INFLUXDB__BASE_TIME": "2026-01-01T00:00:00Z"}
    run = iace("run", "--nodes", 20, "--ticks", 110, "--scenario", "byzantine-node", env=env)
    assert run.code == 0, run.err[-3000:]
    influx.deliver(run.cwd / ".iace")

    own, from_influx = (
        json.loads(iace("backtest", "--from", source, "--format", "json", env=env).out) for source in (1, "influxdb")
    )
    assert own["configurations"][0]["totals"] == from_influx["configurations"][0]["totals"]
    assert own["configurations"][0]["totals"]["isolations"] > 0
    assert _decided(own, 0.0) == _decided(from_influx, BASE_S)
    assert own["recording"]["ticks"] == from_influx["recording"]["ticks"]

    nothing = iace("backtest", "--from", "influxdb:elsewhere", env=env)
    assert nothing.code == 65
    assert "has no data for the plant elsewhere; it has data for: embedded" in nothing.err

    replayed = iace("run", "--from", "influxdb:embedded", "--report", "again", "--ticks", 1000, env={**env, **UNSENT})
    report = json.loads((replayed.cwd / "again" / "report.json").read_text())
    assert replayed.code == 61
    checks = {check["name"]: check["status"] for phase in report["phases"] for check in phase["checks"]}
    assert checks["field.gravity_distribution"] == "passed"
    assert checks["field.gating"] == checks["ledger.chain"] == "skipped"
    assert f"the recording ended after {own['recording']['ticks']} ticks" in replayed.err


def _decided(document, base_s):
    """The decisions, each with its plant time, kind and subject."""
    decisions = document["configurations"][0]["decisions"]
    return [(round(decision["at_s"] - base_s, 3), decision["kind"], decision["subject"]) for decision in decisions]
