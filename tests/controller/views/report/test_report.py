"""report.json, junit.xml and report.md of a run, with its isolations, trials and times of day."""

import dataclasses
import errno
import io
import json
import math
import re
import shlex
from pathlib import Path
from string import Formatter
from unittest.mock import Mock
from xml.etree import ElementTree as ET

import numpy as np
import pytest
from jsonschema import Draft202012Validator
from markdown_it import MarkdownIt

from controller.cli import _parser, main
from controller.config.loader import load
from controller.loop import run
from controller.proposals.builder import Situation, propose
from controller.runtime import files as atomic_files
from controller.runtime.files import write_atomically
from controller.views.history.history import History
from controller.views.report import report_files
from controller.views.report.event_text import printable, sentence, texts
from controller.views.report.junit import junit_xml
from controller.views.report.plant_calendar import PlantCalendar
from controller.views.report.progress import RunConsole
from controller.views.report.run_record import KpiHistory
from controller.views.report.run_summary import ROWS_MAX, advice, next_step, sparkline
from metrics.errors import NotPermittedError, StoreFailedError
from metrics.number_text import quantity
from metrics.time_text import iso_time
from state.exit_codes import PRECEDENCE, CheckResult, CheckStatus, ExitCode, Outcome, PhaseResult
from state.machine.event import Event, EventKind, Phase
from testbed.repository import DOCS

TIP = (31, "ab" * 32)
SCHEMA = json.loads((DOCS / "report.schema.json").read_text(encoding="utf-8"))


def document(record):
    proposals = propose(record, Situation(600.0, TIP, load(None, {}, {}), "iace run"))
    return report_files.document(record, journal_tip=TIP, proposals=proposals)


@pytest.fixture
def written(tmp_path, monkeypatch):
    """Call it with a record for the page and the document of its report, without the picture."""
    monkeypatch.setattr(report_files, "kpis_png", lambda _record: b"picture")

    def write(record, **options):
        report_files.write(record, tmp_path, journal_tip=TIP, proposals=(), **options)
        return (tmp_path / "report.md").read_text(encoding="utf-8"), json.loads((tmp_path / "report.json").read_bytes())

    return write


def cases(record):
    """Map the name of each JUnit case to the tag of its child, None if it passed."""
    root = ET.fromstring(junit_xml(record))  # noqa: S314 - our own bytes
    return {case.get("name"): (case[0].tag if len(case) else None) for case in root.iter("testcase")}


@pytest.mark.parametrize("name", ["healthy_run", "eventful_run"])
def test_the_report_follows_its_schema(name, request):
    """Both a quiet and an eventful run give a document that the published schema accepts."""
    Draft202012Validator.check_schema(SCHEMA)
    Draft202012Validator(SCHEMA).validate(document(request.getfixturevalue(name)))


def test_the_schema_has_every_exit_code():
    """Each exit code of a run is in the schema and has a next step."""
    codes = {ExitCode.COHERENT_LOCK, *PRECEDENCE}
    assert set(SCHEMA["properties"]["exit_code"]["enum"]) == {int(code) for code in codes}
    assert set(SCHEMA["properties"]["exit_name"]["enum"]) == {code.name for code in codes}
    assert set(texts()["next_steps"]) == {code.name for code in codes}


def test_the_report_has_all_actions(eventful_run):
    """It has isolations, blocked wells, refusals, trials, anomalies and nodes still isolated, with their values."""
    report = document(eventful_run)
    probe, first, second = report["isolations"]
    assert (probe["node"], probe["probe"], probe["restored_at_s"]) == ("n03", "dissonance", 181.0)
    assert (first["node"], first["verified"], first["verified_at_s"], first["restored_at_s"]) == ("n07", True, 331, 411)
    assert (second["offence"], second["restored_at_s"], second["until_s"]) == (2, None, 1430.0)
    assert first["components"] == {"h": 0.5, "q": 3.2, "k": 0.0}
    assert report["blocked"] == [
        {"subject": "n08", "gravity": 1.9, "guard": "budget_cluster", "observed": 3 / 7, "limit": 1 / 3, "at_s": 331.0}
    ]
    assert [(item["guard"], item["count"]) for item in report["refusals"]] == [("budget_cluster", 2), ("rate_limit", 1)]
    kept, failed = report["healing"]
    assert (kept["outcome"], kept["applied_at_s"], kept["ended_at_s"]) == ("kept", 421.0, 470.0)
    assert (kept["from"]["lambda2"], kept["to"]["lambda2"]) == (0.35, 0.4375)
    assert (failed["outcome"], failed["rollback_reason"], failed["ended_at_s"]) == (
        "rolled_back",
        "no improvement",
        526,
    )
    assert report["still_isolated"] == [{"node": "n07", "until_s": 1430.0}]
    assert report["journal_tip"] == {"seq": 31, "hash": "ab" * 32}
    assert report["events"]["count"] == len(eventful_run.events)
    coherence, gravity = report["anomalies"]  # each with its count, and the score and the reason of the worst
    values = coherence["count"], coherence["score"], coherence["first_s"], coherence["last_s"], coherence["reason"]
    assert values == (2, 6.25, 318.0, 320.0, "6.25 deviations below its median")
    assert (gravity["node"], gravity["severity"], gravity["count"]) == ("n07", "critical", 1)


def test_a_kpi_has_its_range_and_limit(eventful_run):
    """The report has its first and last known value, its range, and the number of ticks outside the limit."""
    kpis = document(eventful_run)["kpis"]
    values = [value for value in eventful_run.history.values["coherence"] if not math.isnan(value)]
    assert kpis["coherence"] == {
        "unit": "1",
        "first": values[0],
        "last": values[-1],
        "min": min(values),
        "max": max(values),
        "limit": {"side": "at_least", "healthy": 0.9, "critical": 0.85},
        "status": "healthy",
        "ticks_outside": sum(value < 0.9 for value in values),
    }
    assert [kpis["supply"][name] for name in ("first", "last", "limit", "status")] == [None] * 4


def test_an_unknown_value_is_null(healthy_run):
    """NaN in a KPI, a check or its evidence becomes null; NumPy values become plain ones."""
    healthy_run.history.values["coherence"][-1] = math.nan
    check = CheckResult(
        "odd", CheckStatus.PASSED, "m", math.nan, math.inf, evidence={"a": np.float64(2.5), "b": {3}, "c": (math.nan,)}
    )
    healthy_run.phases.append(PhaseResult(Phase.PHASE_IV, (check,)))
    report = document(healthy_run)
    assert report["kpis"]["coherence"]["last"] is None
    assert report["kpis"]["coherence"]["status"] == "unknown"
    (odd,) = report["phases"][-1]["checks"]
    assert (odd["observed"], odd["threshold"], odd["evidence"]) == (None, None, {"a": 2.5, "b": ["3"], "c": [None]})
    json.dumps(report, allow_nan=False)


def test_equal_runs_differ_only_in_run_id_and_wall(eventful_run, tmp_path):
    """Another id and other wall-clock times change no other byte of the four files."""
    other = dataclasses.replace(eventful_run, run_id="b", wall_started="2031-01-01T00:00:00Z", wall_s=99.0)
    first, second = tmp_path / "one", tmp_path / "two"
    for record, directory in ((eventful_run, first), (other, second)):
        report_files.write(record, directory, journal_tip=TIP, proposals=())
    left, right = (json.loads((directory / "report.json").read_text(encoding="utf-8")) for directory in (first, second))
    assert {key for key in left if left[key] != right[key]} == {"run_id", "wall"}
    for name in ("junit.xml", "kpis.png"):
        assert (first / name).read_bytes() == (second / name).read_bytes()
    pages = [(directory / "report.md").read_text(encoding="utf-8").splitlines() for directory in (first, second)]
    assert [line for line, other_line in zip(*pages, strict=True) if line != other_line] == [pages[0][-1]]


def test_writing_replaces_an_older_report(healthy_run, tmp_path, written):
    """All four files are complete, and no temporary file remains."""
    (tmp_path / "report.json").write_text('{"schema_version": 1, "run_id": "old", "journal_tip": {}}', encoding="utf-8")
    assert written(healthy_run)[1]["exit_code"] == 0
    assert sorted(path.name for path in tmp_path.iterdir()) == ["junit.xml", "kpis.png", "report.json", "report.md"]


def test_the_report_of_a_run_follows_the_umask(healthy_run, tmp_path):
    """A pipeline may run IACE in a container, and upload the report as another account."""
    (tmp_path / "usual").touch()
    report_files.write(healthy_run, tmp_path, journal_tip=TIP, proposals=(), run=1)
    assert {path.stat().st_mode for path in tmp_path.iterdir()} == {(tmp_path / "usual").stat().st_mode}


def test_a_killed_run_leaves_no_earlier_report(healthy_run, tmp_path, monkeypatch):
    """Otherwise a pipeline would publish the earlier run's results as those of this run."""
    report_files.write(healthy_run, tmp_path, journal_tip=TIP, proposals=())
    (tmp_path / "notes.txt").write_text("earlier", encoding="utf-8")
    config = load(None, {})
    job = run.Job(config, None, tmp_path / "data", tmp_path, dry_run=False)
    monkeypatch.setattr(run, "new_run", Mock(side_effect=SystemExit))  # nothing after the start happens
    with RunConsole(config.catalogue(), stream=io.StringIO()) as console, pytest.raises(SystemExit):
        run.execute(job, console)
    assert {path.name for path in tmp_path.iterdir() if path.is_file()} == {"notes.txt"}


def test_a_report_that_cannot_be_written_is_an_error(healthy_run, tmp_path, monkeypatch):
    """A file in the way is a failed store, a read-only file system is a missing permission."""
    (tmp_path / "file").write_text("", encoding="utf-8")
    with pytest.raises(StoreFailedError, match="name another with --report"):
        report_files.write(healthy_run, tmp_path / "file", journal_tip=TIP, proposals=())

    monkeypatch.setattr(
        report_files, "write_atomically", Mock(side_effect=OSError(errno.EROFS, "Read-only file system"))
    )
    with pytest.raises(NotPermittedError, match="Read-only file system"):
        report_files.write(healthy_run, tmp_path / "x", journal_tip=TIP, proposals=())


def test_a_failed_write_preserves_the_old_file(tmp_path, monkeypatch):
    """If the disk fills up during a write, the old content remains and the temporary file is removed."""
    path = tmp_path / "a.json"
    path.write_bytes(b"old")

    monkeypatch.setattr(atomic_files.os, "fsync", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    with pytest.raises(OSError, match="No space left"):
        write_atomically(path, b"new")
    assert path.read_bytes() == b"old"
    assert [item.name for item in tmp_path.iterdir()] == ["a.json"]


def test_a_run_without_an_outcome_has_no_report(healthy_run):
    """A run that has not ended is refused."""
    healthy_run.outcome = None
    for make in (document, junit_xml):
        with pytest.raises(ValueError, match="no report"):
            make(healthy_run)


def test_junit_has_the_status_of_each_check(healthy_run):
    """Failed is a failure; inconclusive, error and a required skipped check are errors; dry runs only skip."""
    checks = [
        (None, CheckResult("ok", CheckStatus.PASSED, "fine")),
        ("failure", CheckResult("bad", CheckStatus.FAILED, "wrong", 3, 2, "token")),
        ("error", CheckResult("unclear", CheckStatus.INCONCLUSIVE, "too little")),
        ("error", CheckResult("broken", CheckStatus.ERROR, "no answer")),
        ("error", CheckResult("needed", CheckStatus.SKIPPED, "not offered")),
        ("skipped", CheckResult("left", CheckStatus.SKIPPED, "not offered", required=False)),
        ("skipped", CheckResult("dry", CheckStatus.FAILED, "wrong", only_reported=True)),
    ]
    healthy_run.phases = [PhaseResult(Phase.PHASE_II, tuple(check for _, check in checks), 100.0, 140.0)]
    expected = {check.name: tag for tag, check in checks}
    assert cases(healthy_run) == {**expected, "outcome": None}
    root = ET.fromstring(junit_xml(healthy_run))  # noqa: S314 - our own bytes
    phase, run = root
    counts = {"tests": "7", "failures": "1", "errors": "3", "skipped": "2"}
    assert phase.attrib == {"name": "iace.PHASE_II", **counts, "time": "40.000"}
    assert run.get("name") == "iace.run"
    # Jenkins' schema, junit-10.xsd, allows no "skipped" here, and the plugin rejects the whole file for it.
    assert root.attrib == {"name": "iace", "tests": "8", "failures": "1", "errors": "3"}
    failure = phase.find("testcase/failure")
    assert failure.get("message") == "failed: wrong"
    assert failure.text == "wrong\nobserved: 3 token\nthreshold: 2 token"


def test_junit_fails_with_the_run(healthy_run):
    """If the run failed although all checks passed, JUnit has a failure with the causes."""
    healthy_run.outcome = Outcome(ExitCode.ISOLATION_BLOCKED, ("isolation blocked by a guard: n1 (quorum)",))
    root = ET.fromstring(junit_xml(healthy_run))  # noqa: S314 - our own bytes
    failure = root.find("testsuite[@name='iace.run']/testcase/failure")
    assert failure.get("message") == "exit code 51 ISOLATION_BLOCKED"
    assert failure.text == "isolation blocked by a guard: n1 (quorum)"


@pytest.mark.parametrize(("subjects", "is_named"), [(("c2",), True), (("n1",), False)])
def test_the_advice_for_a_bad_group_does_not_depend_on_the_words_of_the_cause(healthy_run, subjects, is_named):
    """It follows from the subjects that the outcome lists."""
    data = {"subject": "c2", "gravity": 3.0, "guard": "budget_cluster", "observed": 1.0, "limit": 0.34}
    healthy_run.events.append(
        dataclasses.replace(healthy_run.events[-1], event=Event(E.ISOLATION_BLOCKED, 541.0, data))
    )
    healthy_run.outcome = Outcome(ExitCode.ISOLATION_BLOCKED, ("other words",), blocked_subjects=subjects)
    assert ("nodes of c2 share" in advice(healthy_run, daemon=False)) is is_named


def test_junit_is_valid_with_any_text(healthy_run):
    """Control characters, lone surrogates and markup in a message still give well-formed XML."""
    message = "\x00\x1b[2J \ud800 <&> ]]> ✔"
    healthy_run.phases = [PhaseResult(Phase.PHASE_I, (CheckResult("a", CheckStatus.FAILED, message),))]
    root = ET.fromstring(junit_xml(healthy_run))  # noqa: S314 - our own bytes
    assert root.find(".//failure").text == "\ufffd\ufffd[2J \ufffd <&> ]]> ✔"


def test_the_report_starts_with_the_verdict(eventful_run, written):
    """The causes follow, and at the end what to do and how to verify the report."""
    eventful_run.outcome = Outcome(
        ExitCode.ISOLATION_BLOCKED, ("first cause", "second | cause"), blocked_subjects=("n08",)
    )
    page, _ = written(eventful_run)
    assert page.startswith(
        "# ISOLATION_BLOCKED (exit code 51)\n\n**500_CRITICAL_DISSONANCE**: first cause\n- second | cause"
    )
    assert "| n07 | c1 | 3.25 | \\|g\\| 3.25 above 1.5 for 3 ticks | 330 s | 331 s | 411 s |" in page
    assert "self-test: IACE made this node fail on purpose" in page
    assert "| n08 not isolated | 43 % of the nodes of its group would be out of service, but only 33 %" in page
    assert "Still isolated: n07 (until 1430 s)" in page
    assert "rolled back: no improvement" in page
    assert next_step(ExitCode.ISOLATION_BLOCKED, daemon=False) in page
    assert f"It must contain event 31 with hash `{'ab' * 32}`" in page


@pytest.mark.parametrize(
    ("run", "data_dir", "options"),
    [
        (3, Path(".iace"), "--run 3"),
        (3, Path("my data"), "--run 3 --data-dir 'my data'"),
        ("govern", Path(".iace"), "--run govern"),
    ],
)
def test_the_last_line_has_commands_that_find_the_journal(healthy_run, written, run, data_dir, options):
    """The commands select this run even if there are later ones; only this line differs between equal runs."""
    *page, last = written(healthy_run, run=run, data_dir=data_dir)[0].splitlines()
    commands = re.findall(r"`(iace [^`]*)`", last)
    assert commands == [
        f"iace journal verify {options}",
        f"iace journal export {options}",
        f"iace proposals verify FILE {options}",
    ]
    for command in commands:
        parsed = _parser().parse_args(shlex.split(command)[1:])
        assert (parsed.run, parsed.data_dir) == (run, data_dir)
    assert not [line for line in page if options in line]


def test_a_daemons_report_recommends_no_new_run(healthy_run, written):
    """Its journal continues after the report; there is no window to lengthen, and no run to repeat."""
    healthy_run.outcome = Outcome(ExitCode.CRITICAL_DISSONANCE, ("gas is outside its limits",))
    page, _ = written(healthy_run, run="govern")
    assert f"It must contain event 31 with hash `{'ab' * 32}`" in page
    assert "--ticks" not in page
    assert "--ticks" in next_step(ExitCode.CRITICAL_DISSONANCE, daemon=False)
    for code in (0, 10, 20, 30, 50, 51, 60, 61):
        assert not re.search(r"--ticks|run\s+again", next_step(ExitCode(code), daemon=True))


def test_long_lists_are_cut(eventful_run, written):
    """The report has the number of omitted entries."""
    (refusal,) = [item for _, item in eventful_run.refusals if item.guard == "rate_limit"]
    eventful_run.refuse(dataclasses.replace(refusal, subject=f"m{number}") for number in range(100))
    page, _ = written(eventful_run)
    assert f"and {102 - ROWS_MAX} more, all in report.json" in page
    assert len(re.findall(r"^\| \S+ not isolated \|", page, re.MULTILINE)) == ROWS_MAX


def test_a_report_with_hundreds_of_isolated_nodes_is_short(healthy_run, written):
    """Nodes, causes and failed checks are each cut with a count, and a long sentence with its length."""
    names = [f"rack-{number:03d}" for number in range(300)]
    failed = tuple(CheckResult(f"field.{name}", CheckStatus.FAILED, f"{name} is gone") for name in names)
    record = dataclasses.replace(
        healthy_run,
        phases=[PhaseResult(Phase.PHASE_II, failed, 0.0, 9.0)],
        still_isolated=tuple((name, 900.0) for name in names),
        outcome=Outcome(ExitCode.ISOLATION_BLOCKED, ("left in place: " + ", ".join(names), *names)),
    )
    page, report = written(record)
    (line,) = [line for line in page.splitlines() if line.startswith("Still isolated: ")]
    assert line.startswith("Still isolated: rack-000 (until 900 s), rack-001 (until 900 s), ")
    assert line.endswith("rack-009 (until 900 s) and 290 more")
    assert " rack-047, rack-… and 2513 more characters, all in report.json" in page
    assert page.count("\n- rack-") == page.count("\n- `field.rack-") == ROWS_MAX
    assert page.count("\n\nand 290 more, all in report.json\n") == 2
    assert max(map(len, page.splitlines())) < 600
    assert len(report["still_isolated"]) == 300


@pytest.mark.parametrize(
    "name",
    [
        "<img src=x onerror=alert(1)> | =1+1",
        "<b>web</b>-1 & &lt;b&gt;",
        "a `b` **c** _d_ e_f ~~g~~",
        r"C:\*.log [x](http://x.example) \| \\",
        "# web",
        "> web",
        "- web",
        "<!-- web",
    ],
)
def test_names_are_escaped_in_markdown(eventful_run, written, name):
    """HTML and Markdown in names and reasons have no effect on the page."""
    (refusal,) = [item for _, item in eventful_run.refusals if item.guard == "rate_limit"]
    eventful_run.refuse([dataclasses.replace(refusal, subject=name)])
    record = dataclasses.replace(
        eventful_run,
        scenario=name,
        phases=[PhaseResult(Phase.PHASE_II, (CheckResult("ledger.supply", CheckStatus.FAILED, name),), 0.0, 9.0)],
        still_isolated=((name, 900.0),),
        outcome=Outcome(ExitCode.ISOLATION_BLOCKED, (name, name)),
    )
    page = MarkdownIt("gfm-like", {"linkify": False}).parse(written(record)[0])
    parts = [part for block in page for part in block.children or ()]
    kinds = {"text", "code_inline", "strong_open", "strong_close", "softbreak", "text_special"}
    assert {part.type for part in parts} <= kinds
    assert not {block.type for block in page} & {"html_block", "blockquote_open"}
    texts = ["".join(part.content for part in block.children or ()) for block in page]
    assert {name, f"{name} not isolated"} <= set(texts)  # a cause, and a subject in a table
    for text in (
        f"500_CRITICAL_DISSONANCE: {name}",
        f"ledger.supply failed: {name}",
        f"Still isolated: {name} (until 900 s)",
    ):
        assert text in " ".join(texts)
    assert f"scenario {name}, governing" in " ".join(texts)


def test_a_run_without_data_has_a_report(healthy_run, written):
    """Without a tick, a phase or an event the report is complete and says so."""
    outcome = Outcome(ExitCode.PLANT_UNAVAILABLE, ("the plant does not answer",))
    nothing = {"phases": [], "history": KpiHistory(), "events": [], "nodes": 0, "clusters": 0, "outcome": outcome}
    empty = dataclasses.replace(healthy_run, **nothing)
    page, report = written(empty)
    Draft202012Validator(SCHEMA).validate(report)
    assert "without nodes" in page
    assert "No node was isolated." in page
    page, _ = written(dataclasses.replace(empty, plant="http", system="unknown"))
    assert "\nPlant http, without connection.\n" in page  # neither its size nor its seed
    assert page.startswith("# PLANT_UNAVAILABLE (exit code 69)\n\n**NO_VERDICT**: ")


def test_a_sparkline_shows_the_trend():
    """Low values have low bars, unknown ones are blank, and constant ones are in the middle."""
    assert sparkline([0.0, 1.0]) == "▁█"
    assert sparkline([math.nan, 0.0, 0.5, 1.0], 4) == " ▁▅█"
    assert sparkline([2.0, 2.0, 2.0]) == "▅▅▅"
    assert sparkline([math.nan]) == ""
    assert len(sparkline([float(tick) for tick in range(1000)], 24)) == 24


def test_a_run_whose_report_cannot_be_written_does_not_begin(tmp_path, monkeypatch, capsys):
    """It ends before it reaches the plant, so that no verdict is lost."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "file").touch()
    assert main(["run", "--report", "file"]) == 74
    message = capsys.readouterr().err
    assert message.startswith("iace: file: ")
    assert message.endswith("check the path and the disk, or name another with --report\n")


E = EventKind
INTENT = {
    "key": "isolate-1",
    "node": "n1",
    "cluster": "c0",
    "gravity": 2.5,
    "components": {"h": 1.0, "q": 2.0, "k": 0.0},
    "until_s": 900.0,
    "offence": 1,
    "reason": "|g| 2.50 above 1.5 for 3 ticks",
}


def timeline_of(*events):
    return History.of(Event(kind, at_s, data) for kind, at_s, data in events)


def test_an_isolation_includes_all_its_events():
    """Intent, answer, verification, renewal and return form one isolation."""
    (isolation,) = timeline_of(
        (E.ISOLATION_INTENDED, 10.0, INTENT),
        (E.ACTION_APPLIED, 10.5, {"key": "isolate-1"}),
        (E.ISOLATION_VERIFIED, 11.0, {"key": "isolate-1", "node": "n1"}),
        (E.RENEWAL_INTENDED, 800.0, {"key": "renew-2", "node": "n1", "until_s": 1700.0}),
        (E.ACTION_APPLIED, 800.0, {"key": "renew-2"}),
        (E.RENEWAL_VERIFIED, 801.0, {"key": "renew-2", "node": "n1"}),
        (E.RESTORATION_INTENDED, 1000.0, {"key": "restore-3", "node": "n1", "reason": "clean"}),
        (E.RESTORATION_VERIFIED, 1001.0, {"key": "restore-3", "node": "n1"}),
    ).isolations.steps
    times = isolation.intended_at_s, isolation.applied_at_s, isolation.verified_at_s, isolation.restored_at_s
    assert times == (10.0, 10.5, 11.0, 1001.0)
    assert (isolation.until_s, isolation.renewals, isolation.return_reason) == (1700.0, 1, "clean")
    assert isolation.verified
    assert not isolation.out


def test_a_failed_isolation_is_not_verified():
    """A failed isolation ends with the reason; after a failed return the node is still isolated."""
    (failed,) = timeline_of(
        (E.ISOLATION_INTENDED, 10.0, INTENT),
        (E.ACTION_REFUSED, 10.0, {"key": "isolate-1", "reason": "no"}),
        (E.ISOLATION_FAILED, 10.0, {"key": "isolate-1", "node": "n1", "reason": "no"}),
    ).isolations.steps
    assert (failed.failure, failed.verified, failed.out) == ("no", False, False)
    (isolated,) = timeline_of(
        (E.ISOLATION_INTENDED, 10.0, INTENT),
        (E.ISOLATION_VERIFIED, 11.0, {"key": "isolate-1", "node": "n1"}),
        (E.ISOLATION_FAILED, 90.0, {"key": "restore-2", "node": "n1", "reason": "not seen"}),
    ).isolations.steps
    assert (isolated.failure, isolated.verified, isolated.out) == (None, True, True)


def test_a_node_isolated_twice_has_two_entries():
    """A return ends the latest isolation of the node, also if an operator restored it."""
    first, second = timeline_of(
        (E.ISOLATION_INTENDED, 10.0, INTENT),
        (E.ISOLATION_VERIFIED, 11.0, {"key": "isolate-1", "node": "n1"}),
        (E.ISOLATION_EXPIRED, 50.0, {"node": "n1", "reason": "the plant shows it in service"}),
        (E.ISOLATION_INTENDED, 60.0, {**INTENT, "key": "isolate-2", "offence": 2}),
    ).isolations.steps
    assert (first.restored_at_s, first.return_reason) == (50.0, "the plant shows it in service")
    assert (second.out, second.offence, second.verified) == (True, 2, False)


def test_an_isolation_caused_by_a_probe_names_it():
    """That applies only while the probe's fault lasts."""
    first, second = timeline_of(
        (E.PROBE_INTENDED, 5.0, {"probe": "dissonance", "undo": {}, "node": "n1"}),
        (E.ISOLATION_INTENDED, 10.0, INTENT),
        (E.ISOLATION_EXPIRED, 20.0, {"node": "n1", "reason": "x"}),
        (E.PROBE_ENDED, 30.0, {"probe": "dissonance", "result": {}}),
        (E.ISOLATION_INTENDED, 60.0, {**INTENT, "key": "isolate-2"}),
    ).isolations.steps
    assert (first.probe, second.probe) == ("dissonance", None)


def test_answers_to_unknown_keys_are_ignored():
    """Events that contradict the others are ignored."""
    result = timeline_of(
        (E.ACTION_APPLIED, 1.0, {"key": "nobody"}),
        (E.RESTORATION_VERIFIED, 2.0, {"key": "restore-1", "node": "n1"}),
        (E.TRIAL_KEPT, 3.0, {"trial": 9, "measured": {}}),
        (E.RENEWAL_VERIFIED, 4.0, {"key": "renew-1", "node": "n1"}),
    )
    assert result.isolations.steps == result.trials.all == result.blocked == []


@pytest.mark.parametrize(
    ("value", "text"),
    [(0.123456, "0.1235"), (999.96, "1000"), (-18014.5, "-18014"), (1661148120.0, "1661148120"), (math.inf, "inf")],
)
def test_numbers_have_four_digits_and_times_no_exponent(value, text):
    """A daemon's plant time exceeds 10,000 s within hours, and that of a replay is a date."""
    assert quantity(value) == text


def test_every_sentence_has_formats_that_python_knows():
    """A sentence with another format would silently be replaced by the name of its event."""
    for alternatives in texts()["sentences"].values():
        for text in [alternatives] if isinstance(alternatives, str) else alternatives:
            assert all(format(0.5, form or "") for _, _, form, _ in Formatter().parse(text))
    assert "50 %" in sentence(Event(E.PROBATION_ADVANCED, 0.0, {"node": "web1", "earned_share": 0.5, "requests": 9}))


def test_every_kind_of_event_has_a_sentence(eventful_run):
    """Every event has a sentence; without its data this is the name of its kind."""
    for item in eventful_run.events:
        assert sentence(item.event) != item.event.kind.value.replace("_", " ").lower()
    assert sentence(Event(E.TRIAL_KEPT, 1.0, {})) == "trial kept"
    for kind in EventKind:
        assert sentence(Event(kind, 0.0, {}))
    blocked = {"subject": "c2", "gravity": 2.1, "guard": "budget_cluster", "observed": 1.0, "limit": 1 / 3}
    text = sentence(Event(E.ISOLATION_BLOCKED, 0.0, blocked))
    assert text.startswith("c2 stays in service: most of its servers are bad or down, so IACE isolates none")


@pytest.mark.parametrize(
    "kind",
    [E.ISOLATION_INTENDED, E.ISOLATION_VERIFIED, E.RENEWAL_VERIFIED, E.RESTORATION_INTENDED, E.RESTORATION_VERIFIED],
)
def test_a_lower_weight_is_not_called_an_isolation(kind):
    """The same kinds of events are about both, and only `weight_share` distinguishes them."""
    drained, reduced = (sentence(Event(kind, 0.0, {"node": "web2", "weight_share": share})) for share in (None, 0.1))
    assert drained == sentence(Event(kind, 0.0, {"node": "web2"}))
    assert re.search(r"isolat|readmit|in service", drained)
    assert re.search(r"weight|its requests", reduced)
    assert "isolat" not in reduced


def test_control_characters_are_removed():
    """Control characters and line breaks become blanks."""
    assert printable("a\x1b[2Jb\nc\td") == "a [2Jb c d"


NOON = 1_769_860_800.0  # 2026-01-31 12:00:00Z
LIVE = {"real_time": True, "reason": "start"}


def calendar(*written, **start_data):
    """The calendar of a journal with this start, and with events at plant seconds that were written at Unix times."""
    events = [(Event(EventKind.RUN_STARTED, written[0][0], start_data), iso_time(written[0][1]))]
    events += [(Event(EventKind.PAUSED, at_s), iso_time(unix_s)) for at_s, unix_s in written[1:]]
    return PlantCalendar(events)


def test_a_live_plants_times_are_shown_as_times_of_day():
    """Its seconds restart with the plant; reports show the time of day."""
    times = calendar((402.0, NOON), **LIVE)
    assert times.text(402.0) == "2026-01-31 12:00:00Z"
    assert times.text(402.0 + 1800) == "2026-01-31 12:30:00Z"
    assert times.iso(403.5) == "2026-01-31T12:00:01.500+00:00"


def test_downtime_does_not_change_earlier_dates():
    """The governor's time stands still while the controller is down."""
    times = calendar((100.0, NOON), (160.0, NOON + 60), (161.0, NOON + 7261), **LIVE)
    assert times.text(159.0) == "2026-01-31 12:00:59Z"
    assert times.text(171.0) == "2026-01-31 14:01:11Z"
    for at_s in (120.0, 161.0, 500.0):
        assert times.plant_s(times.unix_s(at_s)) == at_s


def test_times_of_a_fast_clock_have_the_right_date():
    """With twenty plant seconds per second each date is right to within a tick."""
    times = PlantCalendar()
    for second in range(600):
        times.note(20.0 * second, NOON + second)
    assert times.unix_s(20.0 * 300) == pytest.approx(NOON + 300, abs=2)


def test_a_time_before_the_first_event_is_not_scaled():
    """A first tick that arrived late says nothing about the days before."""
    times = calendar((900_000.0, NOON), (900_012.0, NOON + 9), **LIVE)
    assert times.unix_s(900_000.0 - 7 * 86400) == NOON - 7 * 86400


def test_an_event_has_the_time_at_which_it_was_written():
    """If that is damaged, its time is interpolated."""
    times = calendar((100.0, NOON), (100.0, NOON + 3600), **LIVE)
    event = Event(EventKind.PAUSED, 100.0)
    assert times.event_text(event, iso_time(NOON + 7)) == "2026-01-31 12:00:07Z"
    assert times.event_text(event, "long ago") == "2026-01-31 13:00:00Z"


def test_answers_also_have_the_time_of_day():
    """The field with plant seconds remains, and empty fields are null."""
    answer = calendar((0.0, NOON), **LIVE).dated({"by": "ops", "since_s": 60.0, "until_s": None})
    assert answer == {
        "by": "ops",
        "since_s": 60.0,
        "since": "2026-01-31T12:01:00.000+00:00",
        "until_s": None,
        "until": None,
    }


def test_times_between_events_are_interpolated():
    """A stored journal of a plant with a fast clock has few events."""
    times = calendar((100.0, NOON), (1100.0, NOON + 100), **LIVE)
    assert times.unix_s(600.0) == NOON + 50
    assert times.plant_s(NOON + 50) == 600.0
