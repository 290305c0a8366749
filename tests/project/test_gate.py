"""The gate chooses its checks by the commit alone and within its time, and `make check` can be continued."""

import json
import re
import shutil
import subprocess
import sys
import time
import tomllib
from itertools import count, takewhile
from types import SimpleNamespace

import pytest
from proofs import SLOW_FUNCTIONS

from testbed.repository import ROOT

with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(ROOT / ".ci")
    import gate
    import gate_jobs
    import gate_runner
    from gate_jobs import Job
    from gate_runner import Outcome, Result, Runner

JOBS = gate.all_jobs()
FOLDERS = tomllib.loads((ROOT / ".ci" / "folders.toml").read_text(encoding="utf-8"))


@pytest.mark.parametrize("commit_number", range(gate_jobs.SHARES))
def test_the_selection_keeps_its_budget_whatever_has_changed(commit_number):
    """Even after a change to every folder, it has the jobs that always run, and the others fit their time."""
    selected = gate.select(JOBS, [list(FOLDERS)], commit_number)
    assert {job.name for job in selected} >= set(gate_jobs.ALWAYS)
    assert gate_jobs.expected_s({job for job in selected if job.name not in gate_jobs.ALWAYS}) <= gate_jobs.BUDGET_S


def test_every_test_file_has_its_turn():
    """Without any change, all of them run within one rotation."""
    selected = {str(job) for number in range(gate_jobs.SHARES) for job in gate.select(JOBS, [], number)}
    assert set(map(str, JOBS)) - selected == {"make deb deb-test", "make versions", "make score"}


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("state/nodes/guards/guards.py", "tests/state/test_governor.py"),
        ("a_new_folder/module.py", "tests/state/test_governor.py"),
        ("controller/fleet/balancers/nginx/drain.py", "tests/controller/fleet/test_nginx.py"),
        ("tests/qecs/test_segments.py", "tests/qecs/test_segments.py"),
        ("deploy/debian/postinst", "make deb deb-test"),
    ],
)
def test_the_newest_change_gets_its_slow_tests(path, expected):
    """An older commit that touched everything does not use up the budget."""
    assert expected in {job.name for job in gate.select(JOBS, [[path], list(FOLDERS)], 0)}


@pytest.mark.parametrize(
    ("path", "own_tests", "audit"),
    [
        ("capacity.py", "nodes/capacity/test_capacity.py", "test_audit.py"),
        ("guards/capacity_steps.py", "nodes/capacity/test_capacity.py", "test_audit.py"),
        ("effect/verdict.py", "nodes/effect/test_effect.py", "test_audit.py"),
        ("reduction.py", "nodes/test_reductions.py", "test_audit.py"),
        ("repair/stages.py", "nodes/repair/test_repairs.py", "test_repair_audit.py"),
    ],
)
def test_a_rule_gets_its_own_tests_first(path, own_tests, audit):
    """They are required in every commit of the rotation, and only the scoreboard starts before them."""
    jobs = [job._replace(cpu_s=20.0, wall_s=20.0) for job in JOBS]
    for number in range(gate_jobs.SHARES):
        scoreboard, *tests = (
            job for job in gate.select(jobs, [[f"state/nodes/{path}"]], number) if job.name not in gate_jobs.ALWAYS
        )
        first = {job.name for job in takewhile(lambda job: job.is_required, tests)}
        assert scoreboard.name == "make score"
        assert first >= {f"tests/state/{own_tests}", f"tests/situations/{audit}"}


@pytest.mark.parametrize(("path", "is_scored"), [("metrics/fleet/peers.py", True), ("docs/results.md", False)])
def test_only_decisions_and_detection_need_the_scoreboard(path, is_scored):
    """It takes minutes."""
    assert ("make score" in {job.name for job in gate.select(JOBS, [[path]], 0)}) == is_scored


def test_a_change_to_every_test_requires_no_more_than_can_end():
    """It keeps the budget, and still begins with the own tests of its newest commit."""
    selected = gate.select(JOBS, [["state/nodes/capacity.py"], [job.name for job in JOBS]], 0)
    assert {job.name for job in selected if job.is_required} == set(gate_jobs.ALWAYS)
    optional = [job for job in selected if not job.is_required]
    assert [job.name for job in optional[:2]] == ["make score", "tests/state/nodes/capacity/test_capacity.py"]
    assert gate_jobs.expected_s(set(optional)) <= gate_jobs.BUDGET_S


def test_the_map_and_the_list_of_slow_tests_name_what_exists():
    """Otherwise a moved file would silently lose its slow tests, or move them into `make test`."""
    assert [key for key in FOLDERS if not (ROOT / key).exists()] == []
    assert [path for path in (*gate_jobs.SCORED, *gate_jobs.AUDITS) if not any(ROOT.glob(f"{path}*"))] == []
    prefixes = {prefix for values in (*FOLDERS.values(), gate_jobs.AUDITS.values()) for prefix in values}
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
    jobs = [Job(name, 1.0, 100.0) for name in ("make lint", "make test", "tests/a.py", "tests/b.py")]
    monkeypatch.setattr(gate, "all_jobs", lambda: jobs)
    monkeypatch.setattr(gate, "recent_changes", lambda: [["tests/a.py", "tests/b.py"]])
    monkeypatch.setattr(gate_jobs, "REQUIRED_MAX_S", 0.0)  # as for a large change
    monkeypatch.setattr(gate, "_git", lambda *_: "1")
    monkeypatch.setattr(gate, "PROGRESS_FOLDER", tmp_path)
    monkeypatch.setattr(gate, "SECONDS_FILE", tmp_path / "seconds.json")
    gate.SECONDS_FILE.write_text('{"tests/deleted.py": {"cpu_s": 1, "wall_s": 1}}')

    def call(*arguments, failing="", empty="", code="unchanged"):
        started = set()
        outcomes = {failing: Outcome.FAILED, empty: Outcome.EMPTY}

        def run(_, job):
            started.add(job.name)
            return Result(outcomes.get(job.name, Outcome.PASSED), "", 2, 3)

        monkeypatch.setattr(Runner, "run", run)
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


def test_a_job_without_tests_is_not_counted_as_passed(check, capsys):
    """It is no failure either, since many files have only quick tests."""
    assert check(empty="tests/a.py")[0] == 0
    assert capsys.readouterr().out.endswith("jobs: 3 passed, 0 failed, 1 without tests, 0 not completed\n")


@pytest.mark.parametrize(
    ("name", "code", "output", "outcome"),
    [
        ("tests/a.py", 0, "3 passed", Outcome.PASSED),
        ("tests/a.py", 1, "1 failed, 2 passed", Outcome.FAILED),
        ("tests/a.py", 2, "1 error", Outcome.FAILED),
        ("tests/a.py", 0, "3 skipped", Outcome.EMPTY),
        ("tests/a.py", gate_runner.NO_TESTS, "3 deselected", Outcome.EMPTY),
        (gate_jobs.HAPROXY_DRAIN, gate_runner.NO_TESTS, "3 deselected", Outcome.FAILED),
    ],
)
def test_a_job_passes_only_if_a_test_has_passed(monkeypatch, name, code, output, outcome):
    """A job that always runs must have tests."""
    monkeypatch.setattr(
        gate_runner, "PYTEST", (sys.executable, "-S", "-c", f"print({output!r}); raise SystemExit({code})")
    )
    assert Runner().run(Job(name, 1.0, 1.0))[:2] == (outcome, f"{output}\n")


@pytest.mark.parametrize(
    ("output", "is_required", "end_time", "outcome"),
    [
        pytest.param("..", False, 1e6, Outcome.HUNG, id="silent for far longer than its recorded time"),
        pytest.param("..", False, 100.0, Outcome.HUNG, id="silent until the deadline"),
        pytest.param("..", False, 20.0, Outcome.LEFT_OUT, id="makes progress until the deadline"),
        pytest.param("..", True, 20.0, Outcome.UNFINISHED, id="a test of the change"),
        pytest.param("FAILED tests/a.py::test_a", False, 20.0, Outcome.FAILED, id="has failed before"),
    ],
)
def test_a_job_that_does_not_end(monkeypatch, tmp_path, output, is_required, end_time, outcome):
    """It is stopped although it ignores SIGINT. The clock runs quickly once the job has printed its output."""
    printed = tmp_path / "printed"
    code = f"""import signal, time
signal.signal(signal.SIGINT, signal.SIG_IGN)
print({output!r}, flush=True)
open({str(printed)!r}, "w").close()
time.sleep(600)"""
    seconds = count()
    clock = SimpleNamespace(
        monotonic=lambda: next(seconds) if printed.exists() else 0, sleep=lambda _: time.sleep(0.001)
    )
    monkeypatch.setattr(gate_runner, "time", clock)
    monkeypatch.setattr(gate_runner, "PYTEST", (sys.executable, "-S", "-c", code))
    result = Runner(end_time).run(Job("tests/a.py", 1.0, 1.0, is_required=is_required))
    assert (result.outcome, result.wall_s < 300.0) == (outcome, True)


@pytest.mark.parametrize(("quick_tests_s", "jobs_run"), [(100.0, 2), (400.0, 1)])
def test_the_quick_tests_show_how_slow_the_machine_is(monkeypatch, quick_tests_s, jobs_run):
    """A job does not start if it would then be taken for one that hangs."""
    monkeypatch.setattr(Runner, "run", lambda *_: Result(Outcome.PASSED, "", 1.0, quick_tests_s))
    jobs = [Job("make test", 200.0, 100.0), Job("tests/a.py", 100.0, 100.0)]
    assert len(list(Runner(time.monotonic() + 600.0).run_all(jobs))) == jobs_run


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
