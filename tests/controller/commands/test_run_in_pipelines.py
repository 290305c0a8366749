"""The exit code and the report of `iace run` are those of this run, and say whether a server needs attention."""

import json

import jsonschema
import pytest

from controller.views.report import report_files
from testbed.repository import ROOT

pytestmark = [pytest.mark.process, pytest.mark.proof]


@pytest.fixture
def iace(start_iace, tmp_path):
    """Call it with a command line and variables, for the ended process."""
    return lambda line, **variables: start_iace(*line.split(), cwd=tmp_path, env=variables).finish()


@pytest.mark.parametrize(
    ("options", "code", "healed", "text"),
    [
        ("--scenario detuned-node --dry-run", 51, False, "would have been isolated: node-0013"),
        ("--scenario detuned-node --fail-on-isolation", 51, False, "would have been isolated: node-0013"),
        ("--scenario byzantine-node --fail-on-isolation --ticks 300", 50, False, "and `--fail-on-isolation` prevent"),
        ("--scenario cluster-fault --ticks 200", 51, False, "Look for a cause that the nodes of cluster-03 share"),
        ("--fail-on-isolation", 0, False, "No action is needed"),
        ("--scenario byzantine-node", 0, True, "Still isolated at the end: node-0028"),
    ],
)
def test_the_report_says_what_became_of_a_bad_node(iace, tmp_path, options, code, healed, text):
    """Exit code, JSON, JUnit and the page agree, and no page with a bad node says that nothing is to be done."""
    assert iace(f"run --ticks 90 {options}").code == code
    report, page, tests = (
        (tmp_path / "reports" / name).read_text() for name in ("report.json", "report.md", "junit.xml")
    )
    report = json.loads(report)
    jsonschema.validate(report, json.loads((ROOT / "docs" / "report.schema.json").read_text()))
    assert (report["exit_code"], report["healed"], "<failure" in tests) == (code, healed, bool(code))
    assert text in page
    assert "too few other nodes" not in page
    assert bool(report["still_isolated"]) == ("Still isolated" in text)
    assert "Change nothing" not in page or "--scenario" not in options
    assert ("No action is needed" in page) == ("--scenario" not in options)


@pytest.mark.parametrize(
    ("line", "code"),
    [("--ticks many --report out", 2), ("--report=out --scenario missing", 65), ("--report out --nodes 0", 78)],
)
def test_a_start_that_fails_leaves_no_earlier_report(iace, tmp_path, line, code):
    """A pipeline would take it for the result. Help and completion remove nothing."""
    old = tmp_path / "out" / "junit.xml"
    old.parent.mkdir()
    old.touch()
    iace("run --report out --help")
    typed = f"iace run {line} --"
    iace("", _ARGCOMPLETE="1", COMP_LINE=typed, COMP_POINT=str(len(typed)), _ARGCOMPLETE_STDOUT_FILENAME="completions")
    assert old.exists()
    assert iace(f"run {line}").code == code
    assert not old.exists()


def test_two_runs_do_not_share_a_report(iace, tmp_path):
    """The second one is refused, also with a data directory of its own."""
    (tmp_path / "reports").mkdir()
    with report_files.reserved(tmp_path / "reports"):
        second = iace("run --data-dir second")
    assert second.code == 75
    assert "--report" in second.err
    assert not list((tmp_path / "reports").iterdir())
