"""The gate chooses its checks by the commit alone and within its time, and `make check` can be continued."""

import importlib.util
import json
import re
import shutil
import subprocess
import sys
import tomllib

import pytest
from proofs import SLOW_FUNCTIONS

from testbed.repository import ROOT

SPEC = importlib.util.spec_from_file_location("gate", ROOT / ".ci" / "gate.py")
gate = importlib.util.module_from_spec(SPEC)
SPEC.loader.exec_module(gate)
JOBS = gate.all_jobs()
FOLDERS = tomllib.loads((ROOT / ".ci" / "folders.toml").read_text(encoding="utf-8"))


@pytest.mark.parametrize("commit_number", range(gate.SHARES))
def test_the_selection_keeps_its_budget_whatever_has_changed(commit_number):
    """Even after a change to every folder, it has the jobs that always run, and the others fit their time."""
    selected = gate.select(JOBS, [list(FOLDERS)], commit_number)
    assert {job.name for job in selected} >= set(gate.ALWAYS)
    assert gate.expected_s({job for job in selected if job.name not in gate.ALWAYS}) <= gate.BUDGET_S


def test_every_test_file_has_its_turn():
    """Without any change, all of them run within one rotation."""
    selected = {job for number in range(gate.SHARES) for job in gate.select(JOBS, [], number)}
    assert {job.name for job in set(JOBS) - selected} == {"make deb deb-test", "make versions"}


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("state/nodes/guards.py", "tests/state/test_governor.py"),
        ("a_new_folder/module.py", "tests/state/test_governor.py"),
        ("controller/fleet/balancers/nginx/drain.py", "tests/controller/fleet/test_nginx.py"),
        ("tests/qecs/test_segments.py", "tests/qecs/test_segments.py"),
        ("deploy/debian/postinst", "make deb deb-test"),
    ],
)
def test_the_newest_change_gets_its_slow_tests(path, expected):
    """An older commit that touched everything does not use up the budget."""
    assert expected in {job.name for job in gate.select(JOBS, [[path], list(FOLDERS)], 0)}


def test_the_map_and_the_list_of_slow_tests_name_what_exists():
    """Otherwise a moved file would silently lose its slow tests, or move them into `make test`."""
    assert [key for key in FOLDERS if not (ROOT / key).exists()] == []
    prefixes = {prefix for values in FOLDERS.values() for prefix in values}
    assert [prefix for prefix in prefixes if not any(job.name.startswith(prefix) for job in JOBS)] == []
    functions = {
        f"{path.relative_to(ROOT / 'tests').as_posix()}::{name}"
        for path in ROOT.glob("tests/**/test_*.py")
        for name in re.findall(r"def (test_\w+)", path.read_text(encoding="utf-8"))
    }
    assert SLOW_FUNCTIONS - functions == set()


@pytest.fixture
def check(monkeypatch, tmp_path):
    """Call it with the gate's arguments to get its exit code and the names of the jobs that it has run."""
    jobs = [gate.Job(name, 1.0, 100.0) for name in ("make lint", "make test", "tests/a.py", "tests/b.py")]
    monkeypatch.setattr(gate, "all_jobs", lambda: jobs)
    monkeypatch.setattr(gate, "recent_changes", lambda: [["tests/a.py", "tests/b.py"]])
    monkeypatch.setattr(gate, "_git", lambda *_: "1")
    monkeypatch.setattr(gate, "PROGRESS_FOLDER", tmp_path)
    monkeypatch.setattr(gate, "SECONDS_FILE", tmp_path / "seconds.json")
    gate.SECONDS_FILE.write_text('{"tests/deleted.py": {"cpu_s": 1, "wall_s": 1}}')

    def call(*arguments, failing="", code="unchanged"):
        started = set()
        monkeypatch.setattr(
            gate, "run", lambda job, _: started.add(job.name) or gate.Result(job.name != failing, "", 2, 3)
        )
        monkeypatch.setattr(gate, "_fingerprint", lambda: code)
        monkeypatch.setattr(sys, "argv", ["gate.py", *arguments])
        return gate.main(), started

    return call


def test_the_whole_check_continues_until_the_code_changes(check):
    """A second call repeats only what has not passed. The gate itself never relies on an earlier run."""
    everything = {"make lint", "make test", "tests/a.py", "tests/b.py"}
    assert check("--all", failing="make lint") == (1, {"make lint"})
    assert check("--all", failing="tests/a.py") == (1, everything)
    assert check("--all") == (0, {"tests/a.py"})
    assert check() == check("--all", code="changed") == (0, everything)


def test_a_slow_machine_leaves_out_slow_tests_and_names_them(check, capsys):
    """That keeps the gate within its time. The whole check has not passed then."""
    assert check("--seconds", "50") == (0, {"make lint", "make test"})
    assert "time:\n  tests/a.py\n  tests/b.py\n" in capsys.readouterr().out
    assert check("--all", "--seconds", "50") == (1, set())


def test_only_the_times_of_passed_jobs_are_saved(check):
    """A failure may end early, and a deleted file loses its row."""
    check("--all", "--save", "tests/", failing="tests/a.py")
    assert json.loads(gate.SECONDS_FILE.read_text()) == {"tests/b.py": {"cpu_s": 2, "wall_s": 3}}


@pytest.mark.parametrize(("code", "has_passed"), [(0, True), (1, False), (2, False), (gate.NO_TESTS, True)])
def test_a_job_passes_by_its_exit_code(monkeypatch, code, has_passed):
    """A file without slow tests is no failure."""
    monkeypatch.setattr(gate, "PYTEST", (sys.executable, "-S", "-c", f"print('output'); raise SystemExit({code})"))
    assert gate.run(gate.Job("tests/a.py", 1.0, 1.0))[:2] == (has_passed, "output\n")


@pytest.mark.parametrize(("output", "is_left_out"), [("3 passed", True), ("FAILED tests/a.py::test_a", False)])
def test_a_time_limit_hides_no_failure(monkeypatch, output, is_left_out):
    """A job that was interrupted is left out, unless one of its tests had already failed."""
    code = f"print({output!r}); raise SystemExit({gate.TIMED_OUT})"
    monkeypatch.setattr(gate, "PYTEST", (sys.executable, "-S", "-c", code))
    result = gate.run(gate.Job("tests/a.py", 1.0, 1.0))
    assert result is None if is_left_out else not result.has_passed


def test_a_job_ends_at_the_time_limit(monkeypatch):
    """So a wrong row in the table of times does not make the gate late."""
    monkeypatch.setattr(gate, "PYTEST", (sys.executable, "-S", "-c", "import time; time.sleep(60)"))
    assert gate.run(gate.Job("tests/a.py", 1.0, 1.0), timeout_s=0.2) is None


@pytest.mark.proof
def test_the_parts_of_a_file_have_each_test_once():
    """No test is lost between two parts."""

    def collected(part):
        command = [sys.executable, "-m", "pytest", "-q", "--collect-only", "-m", "not proof", "--part", part, __file__]
        return re.findall(r"::.*", subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout)

    assert collected("1/2") + collected("2/2") == collected("1/1")


def test_the_workflow_is_valid(need_programs):
    """The linter for GitHub Actions accepts it."""
    need_programs("actionlint")
    subprocess.run(["actionlint", ROOT / ".github" / "workflows" / "ci.yml"], check=True, timeout=120)


def test_former_names_are_kept_if_the_samples_are_missing(tmp_path):
    """The script fails, instead of writing an empty table."""
    for name in (".ci/former_names.py", "metrics/former_names.json"):
        (tmp_path / name).parent.mkdir()
        shutil.copy(ROOT / name, tmp_path / name)
    result = subprocess.run([sys.executable, tmp_path / ".ci/former_names.py"], capture_output=True, check=False)
    assert result.returncode == 1
    assert (tmp_path / name).read_bytes() == (ROOT / name).read_bytes()
