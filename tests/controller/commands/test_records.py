"""The commands that read stored data: `iace history`, `journal` and `influxdb`."""

import csv
import io
import json
import os
import shutil
import sqlite3
import ssl
import subprocess
import sys
from contextlib import closing
from http.server import BaseHTTPRequestHandler
from itertools import count

import pytest
from PIL import Image, ImageColor

from controller.cli import main
from controller.runtime.data_dir import TELEMETRY, run_directory
from controller.views.report import chart
from controller.views.telemetry import history
from metrics.store.influx import InfluxClient, InfluxStore, InfluxTarget
from metrics.store.rollups import Point, Sample
from metrics.store.sqlite import SqliteStore
from metrics.store.writer import NS_PER_S
from metrics.time_text import iso_time, unix_time
from state.journal.journal import Journal
from state.machine.event import Event, EventKind
from testbed.real.served import ServedHttp
from testbed.real.waiting import sent


@pytest.fixture
def printed(capsys):
    """Runs a command, and returns its standard output, or standard error if it fails."""

    def run(*arguments, code=0):
        assert main([str(argument) for argument in arguments]) == code
        output = capsys.readouterr()
        return output.err if code else output.out

    return run


@pytest.fixture
def data_dir(tmp_path):
    """A data directory whose first run kept 120 seconds of coherence and one node's gravity."""
    path = run_directory(tmp_path, 1)
    path.mkdir(parents=True)
    (path / "journal.db").touch()
    with closing(SqliteStore(path / TELEMETRY)) as store:
        store.write([Point("kpi.coherence", tick * NS_PER_S, tick / 100) for tick in range(1, 121)])
        store.write([Point("node.node-0007.gravity", 5 * NS_PER_S, 1.25)])
    return tmp_path


@pytest.fixture
def history_of(data_dir, printed):
    """The same for `iace history` in this directory."""
    return lambda *arguments, **code: printed("history", *arguments, "--data-dir", data_dir, **code)


@pytest.mark.parametrize("text", ["90", "s", "-5s", "5  s", "1x", "5s!", "0s", "nan"])
def test_what_is_no_duration_is_refused(text, capsys):
    """Anything else is refused with an example of what is meant."""
    with pytest.raises(SystemExit, match="2"):
        main(["history", "coherence", f"--last={text}"])
    assert "is not a duration" in capsys.readouterr().err


def test_a_part_of_the_history_can_be_chosen_and_aggregated(history_of):
    """`--last` counts back from the newest sample, whatever the wall clock says; `--step` gives one value a step."""
    assert json.loads(history_of("coherence", "--last", "2s", "--format", "json")) == {
        "metric": "kpi.coherence",
        "data": [{"plant_time_s": 119.0, "value": 1.19}, {"plant_time_s": 120.0, "value": 1.2}],
    }
    steps = history_of("coherence", "--last", "20s", "--step", "10s", "--aggregate", "max", "--format", "json")
    assert [round(sample["value"], 2) for sample in json.loads(steps)["data"]] == [1.1, 1.2]


def test_without_a_metric_each_kpi_has_a_line(history_of):
    """The line has the name, the course and the last value; a table has all metrics."""
    period, line = history_of().splitlines()
    assert period == "from 1 s to 120 s"
    assert line.startswith("coherence  ▁")
    assert line.endswith("█  last 1.2, highest 1.2")
    assert history_of("--format", "csv") == history_of("coherence", "--format", "csv")
    assert "needs a METRIC" in history_of("--format", "png", code=2)


def test_the_daemon_is_shown_if_it_was_active_after_the_latest_run(data_dir, history_of):
    """Its overview has a fleet's terms and the latest events; samples from before the first of these have own times."""
    (directory := data_dir / "govern").mkdir()
    with closing(Journal(directory / "journal.db")) as journal:
        started = Event(EventKind.RUN_STARTED, 0.0, {"epoch": 1, "real_time": True})
        journal.append([started], epoch=1, wall_time=iso_time(NOON))
        isolated = Event(EventKind.ISOLATION_VERIFIED, NOON + 30.0, {"key": "isolate-1", "node": "web3"})
        journal.append([isolated], epoch=1, wall_time=iso_time(NOON + 30))
    with closing(SqliteStore(directory / TELEMETRY)) as store:
        store.write([Point("kpi.gravity_wells", round(NOON + second) * NS_PER_S, 1.0) for second in range(3)])
    os.utime(run_directory(data_dir, 1) / TELEMETRY, (0, 0))
    assert "bad_servers" in history_of()
    assert "12:00:30Z  web3 is isolated" in history_of()
    _, *rows = csv.reader(io.StringIO(history_of("bad_servers", "--format", "csv")))
    assert [unix_time(row[-1]) - NOON for row in rows] == pytest.approx([0, 1, 2], abs=0.01)


def test_every_form_names_the_series(history_of, tmp_path):
    """A series is found by its full name or the last part; CSV keeps every bit of the values."""
    for form in ("sparkline", "table"):
        text = history_of("node.node-0007.gravity", "--format", form)
        assert "node.node-0007.gravity" in text
        assert "1.25" in text
    header, *rows = csv.reader(io.StringIO(history_of("kpi.coherence", "--format", "csv")))
    assert header == ["plant_time_s", "kpi.coherence"]
    assert [float(value) for _, value in rows] == [tick / 100 for tick in range(1, 121)]
    target = tmp_path / "coherence.png"
    assert history_of("coherence", "--format", "png", "--output", target) == f"{target}\n"
    with Image.open(target) as picture:
        assert picture.format == "PNG"
        assert any(
            colour == ImageColor.getrgb(chart.LINE)
            for _, colour in picture.convert("RGB").getcolors(picture.width * 999)
        )


def test_what_cannot_be_shown_is_explained(history_of, printed, tmp_path):
    """An unknown metric, a run without telemetry, another source, and a file that cannot be written."""
    assert "kpi.coherence" in history_of("coherenc", code=65)
    assert "iace run" in printed("history", "coherence", "--data-dir", tmp_path / "none", code=65)
    assert "to choose a run, use --run" in history_of("coherence", "--from", "some.csv", code=2)
    target = tmp_path / "missing" / "x.png"
    assert (
        f"{target}: No such file or directory: check the path and the disk, or name another with --output"
        in history_of("coherence", "--format", "png", "--output", target, code=74)
    )


def test_an_axis_of_its_own_is_named_in_every_form():
    """Where times are those of InfluxDB, table, CSV and JSON say so."""
    series = history.History("kpi.coherence", [Sample(1_767_225_600 * NS_PER_S, 0.95)], history.UNIX_TIME)
    assert history.as_table(series) == "                time  kpi.coherence\n2026-01-01 00:00:00Z  0.95\n"
    history.write_csv([[series]], text := io.StringIO())
    assert text.getvalue() == "unix_time_s,kpi.coherence\r\n1767225600.0,0.95\r\n"
    assert json.loads(history.as_json(series))["data"] == [{"unix_time_s": 1767225600.0, "value": 0.95}]


def test_a_live_run_is_told_by_the_time_of_day(data_dir, history_of):
    """Its journal knows which moment its seconds were; programs get that beside them."""
    path = run_directory(data_dir, 1) / "journal.db"
    path.unlink()
    began = Event(EventKind.RUN_STARTED, 1.0, {"epoch": 1, "real_time": True})
    with closing(Journal(path)) as journal:
        journal.append([began], epoch=1, wall_time="2026-01-31T12:00:00.000+00:00")
    table, as_json, as_csv = (
        history_of("coherence", "--last", "2s", "--format", form) for form in ("table", "json", "csv")
    )
    assert table.splitlines()[1:] == ["2026-01-31 12:01:58Z  1.19", "2026-01-31 12:01:59Z  1.2"]
    last = json.loads(as_json)["data"][-1]
    assert last == {"plant_time_s": 120.0, "value": 1.2, "time": "2026-01-31T12:01:59.000+00:00"}
    assert as_csv.splitlines()[0] == "plant_time_s,kpi.coherence,time"


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    """The directory of a run with a probe and a proposal in its journal."""
    cwd = tmp_path_factory.mktemp("journal")
    command = [sys.executable, "-m", "controller", "run", "--nodes", "10", "--ticks", "1"]
    assert subprocess.run(command, cwd=cwd, check=False, capture_output=True).returncode == 0
    return cwd


@pytest.mark.process
def test_a_whole_journal_is_read(printed, finished):
    """`verify` names the tip that the report names, `export` gives canonical JSON, and `show` a line for each event."""
    options = ("--data-dir", finished / ".iace")
    tip = json.loads((finished / "reports" / "report.json").read_text())["journal_tip"]
    expected = f"{tip['seq']} events, no gaps, chain intact, tip {tip['hash']}\n"
    assert printed("journal", "verify", *options).endswith(expected)
    lines = printed("journal", "export", *options).splitlines()
    events = [json.loads(line) for line in lines]
    assert [event["seq"] for event in events] == list(range(1, tip["seq"] + 1))
    assert (events[0]["kind"], events[-1]["kind"]) == ("RUN_STARTED", "RUN_ENDED")
    assert lines == [json.dumps(e, sort_keys=True, separators=(",", ":"), ensure_ascii=False) for e in events]
    assert all("wall" not in key for event in events for key in event)
    shown = printed("journal", "show", *options)
    assert len(shown.splitlines()) == len(events)
    assert "PROBE_INTENDED" in shown


@pytest.mark.proof
@pytest.mark.process
@pytest.mark.parametrize(
    ("statement", "expected"),
    [
        ("UPDATE journal SET body = replace(body, 'passed', 'PASSED') WHERE seq = 2", "event 2 has been altered"),
        ("DELETE FROM journal WHERE seq = 3", "event 3 is missing"),
    ],
)
def test_an_edited_journal_is_found_out(printed, finished, tmp_path, monkeypatch, statement, expected):
    """Any change to a recorded event is found by `verify`, and by the next run if this one was not settled."""
    monkeypatch.chdir(tmp_path)
    shutil.copytree(finished / ".iace", tmp_path / "data")
    run = run_directory(tmp_path / "data", 1)
    (run / "open").touch()
    with closing(sqlite3.connect(run / "journal.db")) as connection, connection:
        connection.execute(statement)
    assert expected in printed("journal", "verify", "--data-dir", "data", code=65)
    assert expected in printed("run", "--nodes", 10, "--ticks", 1, "--data-dir", "data", code=65)


def test_the_diagram_shows_every_phase(printed):
    """`iace diagram` prints the state machine as Mermaid."""
    diagram = printed("diagram")
    assert diagram.startswith("stateDiagram-v2")
    for phase in ("PHASE_I", "PHASE_II", "PHASE_III", "GOVERNING", "ISOLATING", "HEALING", "PHASE_IV", "SAFE_MODE"):
        assert phase in diagram


E = EventKind
NOON = 1_769_860_800.0  # 2026-01-31 12:00:00Z
ASKED = {"command": "exempt", "node": "s7", "kind": "veto", "for_s": 36000.0, "in_s": 0.0}


@pytest.fixture
def stored(tmp_path):
    """Stores events, each with the Unix time at which it was written, as the first run; returns the options for it."""

    def store(*events):
        with closing(Journal(tmp_path / "runs" / "1" / "journal.db")) as journal:
            for event, unix_s in events:
                journal.append([event], epoch=1, wall_time=iso_time(unix_s))
        return ["--data-dir", str(tmp_path)]

    return store


@pytest.fixture
def live(stored):
    """A day of a plant whose clock began anew, runs twenty times as fast as ours, and stood still over night."""
    return stored(
        (Event(E.RUN_STARTED, 402.0, {"epoch": 1, "real_time": True, "reason": "start"}), NOON),
        (Event(E.COMMANDED, 1602.0, {"by": "ops", "asked": ASKED, "reason": "disk swap", "answer": "done"}), NOON + 60),
        (Event(E.RENEWAL_INTENDED, 1602.0, {"node": "s3", "until_s": 2202.0}), NOON + 60),
        (Event(E.RESTARTED, 1602.0, {"epoch": 2, "real_time": True, "reason": "start"}), NOON + 43_200),
    )


def test_show_tells_the_time_of_day_and_a_sentence(live, printed):
    """Events have times of day instead of plant seconds, and text instead of JSON."""
    assert printed("journal", "show", *live).splitlines() == [
        "    1  2026-01-31 12:00:00Z  IACE started (RUN_STARTED)",
        "    2  2026-01-31 12:01:00Z  ops: exempt s7 for 10 h (veto): disk swap; done (COMMANDED)",
        "    3  2026-01-31 12:01:00Z  keeping s3 isolated until 2026-01-31 12:11:00Z (RENEWAL_INTENDED)",
        "    4  2026-02-01 00:00:00Z  IACE continues: it was restarted (RESTARTED)",
    ]


def test_export_has_the_time_of_day_beside_plant_seconds(live, printed):
    """Programs that read `at_s` go on doing so."""
    events = [json.loads(line) for line in printed("journal", "export", *live).splitlines()]
    assert [event["at_s"] for event in events] == [402.0, 1602.0, 1602.0, 1602.0]
    assert [unix_time(event["at"]) - NOON for event in events] == [0.0, 60.0, 60.0, 43_200.0]


def test_a_terminal_of_sixty_columns_shows_whole_words(live, printed, monkeypatch):
    """Lines that are too long go on below, after the event's number."""
    monkeypatch.setenv("COLUMNS", "60")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    lines = printed("journal", "show", *live).splitlines()
    assert max(map(len, lines)) <= 60
    assert lines[1:3] == [
        "    2  2026-01-31 12:01:00Z  ops: exempt s7 for 10 h (veto):",
        "       disk swap; done (COMMANDED)",
    ]


def test_a_recording_is_told_by_its_own_dates(stored, printed):
    """A replay shows the times of the recording, not those of the replay."""
    options = stored(
        (Event(E.RUN_STARTED, 0.0, {"epoch": 1, "real_time": False}), NOON + 1e6),
        (Event(E.WINDOW_ENDED, NOON), NOON + 1e6),
    )
    assert "    2  2026-01-31 12:00:00Z  the governing window has ended" in printed("journal", "show", *options)


def test_a_run_in_virtual_time_has_an_age_and_an_export_that_repeats(stored, printed):
    """Events of a run in virtual time have the time since its start; equal runs give equal exports."""
    options = stored(
        (Event(E.RUN_STARTED, 0.0, {"epoch": 1, "real_time": False}), NOON), (Event(E.WINDOW_ENDED, 402.0), NOON + 3)
    )
    shown = "    2  2026-01-31 12:00:03Z +6 min 42 s   the governing window has ended"
    assert shown in printed("journal", "show", *options)
    assert '"at":' not in printed("journal", "export", *options)


_databases = count()


@pytest.fixture
def target(influx_server, monkeypatch):
    """An empty database, which the configuration names."""
    name = influx_server.create(f"commands{next(_databases)}")
    monkeypatch.setenv("IACE_INFLUXDB__URL", influx_server.url)
    monkeypatch.setenv("IACE_INFLUXDB__BUCKET", name)
    return InfluxTarget(influx_server.url, name)


def doctor(data_dir, capsys):
    """What the doctor finds of InfluxDB."""
    main(["doctor", "--format", "json", "--data-dir", str(data_dir)])
    return next(result for result in json.loads(capsys.readouterr().out) if result["name"] == "influxdb")


def test_refused_points_are_sent_again_once_the_cause_is_gone(target, influx_server, tmp_path, capsys):
    """Rejected points are reported by the doctor and a dry run, and arrive once the cause is fixed."""
    with closing(InfluxClient(target)) as client:
        assert client.send([b"iace_kpi,plant=p,run=r gas=1i 1"]) == []
    with closing(InfluxStore(target, tmp_path / "influxdb", plant="p", run="r")) as store:
        store.write([Point("kpi.gas", at, 0.5) for at in (2, 3)])
        sent(store)
    resend = ["influxdb", "resend", "--data-dir", str(tmp_path)]

    assert "has refused 2 points" in doctor(tmp_path, capsys)["text"]
    assert main([*resend, "--dry-run"]) == 0
    output = capsys.readouterr().out
    assert output.startswith("2 points were refused\n")
    assert "field type conflict" in output
    assert main(resend) == 1
    assert capsys.readouterr().out.startswith("0 points written, 2 refused again\n")

    influx_server.query("DROP MEASUREMENT iace_kpi", target.bucket, method="POST")
    assert main(resend) == 0
    assert capsys.readouterr().out == "2 points written, 0 refused again\n"
    assert influx_server.query("SELECT gas FROM iace_kpi", target.bucket)[0]["values"] == [[2, 0.5], [3, 0.5]]
    assert main(resend) == 0
    assert capsys.readouterr().out == "0 points written, 0 refused again\n"
    assert doctor(tmp_path, capsys)["standing"] == "ok"


def test_points_that_cannot_be_sent_again_are_kept(target, tmp_path, capsys, monkeypatch):
    """Without its database the server takes nothing, and nothing is lost by trying."""
    (tmp_path / "influxdb").mkdir()
    letter = {"reason": "it was", "line": "m v=1 1"}
    (tmp_path / "influxdb" / "refused.jsonl").write_text(json.dumps(letter) + "\n{torn")
    monkeypatch.setenv("IACE_INFLUXDB__BUCKET", "elsewhere")
    resend = ["influxdb", "resend", "--data-dir", str(tmp_path)]
    assert main(resend) == 74
    assert "database not found" in capsys.readouterr().err
    assert "database not found" in doctor(tmp_path, capsys)["text"]
    monkeypatch.setenv("IACE_INFLUXDB__BUCKET", target.bucket)
    assert main(resend) == 0
    assert capsys.readouterr().out == "1 points written, 0 refused again\n"


def test_the_doctor_shows_its_token_and_trusts_the_configured_authority(tmp_path, capsys, monkeypatch, need_programs):
    """InfluxDB 3 requires a token even for a ping; with a token and its certificate the check passes."""
    need_programs("openssl")
    key, certificate = tmp_path / "key.pem", tmp_path / "ca.pem"
    made = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=influxdb"
    files = ["-addext", "subjectAltName=IP:127.0.0.1", "-keyout", key, "-out", certificate]
    subprocess.run(["openssl", *made.split(), *files], check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            self.send_response(204 if self.headers["Authorization"] == "Token secret" else 401)
            self.end_headers()

        def do_GET(self):
            self.send_response(401)
            self.end_headers()

    (tmp_path / "token").write_text("secret")
    served = ServedHttp(Handler)
    served._server.socket = context.wrap_socket(served._server.socket, server_side=True)
    with served as server:
        monkeypatch.setenv("IACE_INFLUXDB__URL", server.url.replace("http", "https"))
        assert "certificate verify failed" in doctor(tmp_path, capsys)["text"]
        monkeypatch.setenv("IACE_INFLUXDB__CA_FILE", str(certificate))
        assert "check its token" in doctor(tmp_path, capsys)["text"]
        monkeypatch.setenv("IACE_INFLUXDB__TOKEN_FILE", str(tmp_path / "token"))
        assert doctor(tmp_path, capsys)["standing"] == "ok"
