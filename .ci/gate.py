"""Runs the checks of a commit: a selection that fits into 25 minutes on two cores, or with --all every check.

A job is a target of make, or the slow tests of one file. The selection has the jobs in `ALWAYS`, one share of all test
files in rotation, and as many jobs for the latest changes as the budget allows. `folders.toml` says which jobs a change
needs, and `seconds.json` how long each takes. Only the checkout and its history decide the selection.
"""

import argparse
import hashlib
import json
import math
import os
import re
import subprocess
import sys
import time
import tomllib
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[1]
SECONDS_FILE = ROOT / ".ci" / "seconds.json"
PROGRESS_FOLDER = ROOT / ".pytest_cache" / "gate"
QUICK_TESTS = "make test"
HAPROXY_DRAIN = "tests/end_to_end/test_live_logs.py"
ALWAYS = ("make lint", "make wheel", QUICK_TESTS, HAPROXY_DRAIN)
TARGETS = ("make lint", "make wheel", "make deb deb-test", "make versions", QUICK_TESTS)
PYTEST = (".venv/bin/python", "-m", "pytest", "-q", "-m", "proof and not quick and not night")
TIMED_OUT = 124  # the exit code of `timeout`
NO_TESTS = 5  # the exit code of pytest for a file without slow tests

WORKERS = 3  # for two cores, since many tests wait for servers; one more runs the punctual tests
BUDGET_S = 480.0  # of elapsed time, for the jobs that do not always run
SHARES = 12  # every test file runs once in so many commits
PART_MAX_S = 150.0  # a file that needs more processor time runs in parts
PUNCTUAL_PART_MAX_S = 280.0  # so does a file of punctual tests that takes longer
RECENT_S = 12 * 3600  # commits that are at most this much older than the last one count as its change
UNMEASURED = {"cpu_s": 30.0, "wall_s": 30.0}


class Job(NamedTuple):
    """A target of make or a part of a test file, with its expected times. Punctual tests depend on real time."""

    name: str
    cpu_s: float
    wall_s: float
    is_punctual: bool = False
    part: str = "1/1"

    def __str__(self) -> str:
        return self.name if self.part == "1/1" else f"{self.name} --part {self.part}"


class Result(NamedTuple):
    """The outcome of a job, with its measured times."""

    has_passed: bool
    output: str
    cpu_s: float
    wall_s: float


def main() -> int:
    """Run the checks, and return 1 if one fails."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", help="run only the jobs that start with one of these, such as tests/state")
    parser.add_argument("--all", action="store_true", help="run every job that has not yet passed on this code")
    parser.add_argument("--list", action="store_true", help="print the selection, and run nothing")
    parser.add_argument("--save", action="store_true", help="write the measured times to seconds.json")
    parser.add_argument("--seconds", type=float, default=math.inf, help="leave out slow jobs that do not end by then")
    options = parser.parse_args()
    end_time = time.monotonic() + options.seconds
    jobs = all_jobs()
    selected = jobs if options.all else select(jobs, recent_changes(), int(_git("rev-list", "--count", "HEAD")))
    selected = [job for job in selected if job.name.startswith(tuple(options.names or [""]))]
    if not selected:
        parser.error(f"no selected job starts with {' or '.join(options.names)}; --list prints the jobs")
    if not options.all:
        print("Left out; `make check` runs them:", *(job for job in jobs if job not in selected), sep="\n  ")
    if options.list:
        print("Selected:", *selected, sep="\n  ")
        return 0

    progress = PROGRESS_FOLDER / f"{_fingerprint()}.json"
    progress.parent.mkdir(parents=True, exist_ok=True)
    passed = json.loads(progress.read_text()) if options.all and progress.exists() else {}
    remaining = [job for job in selected if str(job) not in passed]
    print(f"Running {len(remaining)} jobs; {len(selected) - len(remaining)} have passed on this code.", flush=True)
    failed = []
    for job, result in run_all(remaining, end_time):
        remaining = [other for other in remaining if other != job]
        if result.has_passed:
            passed[str(job)] = {"cpu_s": result.cpu_s, "wall_s": result.wall_s}
            progress.write_text(json.dumps(passed))
        else:
            failed.append(job)
        _print_result(job, result)
    if options.save:
        _save_times(jobs, passed)
    for heading, listed in (("Not completed, after a failure or for lack of time:", remaining), ("Failed:", failed)):
        if listed:
            print(heading, *listed, sep="\n  ")
    print(f"jobs: {len(selected) - len(failed) - len(remaining)} passed, {len(failed)} failed")
    return int(bool(failed or (options.all and remaining)))


def all_jobs() -> list[Job]:
    """Return every job, with the times from `seconds.json`."""
    seconds = json.loads(SECONDS_FILE.read_text(encoding="utf-8"))
    jobs = [Job(target, **seconds.get(target, UNMEASURED)) for target in TARGETS]
    for path in sorted(ROOT.glob("tests/**/test_*.py")):
        name = path.relative_to(ROOT).as_posix()
        times = seconds.get(name, UNMEASURED)
        is_punctual = 'xdist_group("punctual")' in path.read_text(encoding="utf-8")
        parts = math.ceil(times["wall_s"] / PUNCTUAL_PART_MAX_S if is_punctual else times["cpu_s"] / PART_MAX_S)
        job = Job(name, times["cpu_s"] / parts, times["wall_s"] / parts, is_punctual)
        jobs += [job._replace(part=f"{part}/{parts}") for part in range(1, parts + 1)]
    return jobs


def recent_changes() -> list[list[str]]:
    """Return the paths with uncommitted changes, and then the paths of each recent commit, the newest first."""
    since = int(_git("log", "-1", "--format=%ct")) - RECENT_S
    commits = _git("log", f"--since=@{since}", "--name-only", "--format=%x00").split("\0")
    return [paths.split() for paths in (_git("diff", "--name-only", "HEAD"), *commits)]


def select(jobs: Sequence[Job], changes: Sequence[Sequence[str]], commit_number: int) -> list[Job]:
    """Return the jobs of the gate. If the budget is short, newer changes and quicker files are preferred."""
    folders = tomllib.loads((ROOT / ".ci" / "folders.toml").read_text(encoding="utf-8"))
    optional = sorted((job for job in jobs if job.name not in ALWAYS), key=lambda job: (job.is_punctual, job.wall_s))
    rotation = [job for job in optional if job.name not in TARGETS][commit_number % SHARES :: SHARES]
    for_changes: list[Job] = []
    for paths in changes:
        keys = [max(filter(path.startswith, folders), key=len) for path in paths]
        for prefix in dict.fromkeys([*paths, *(prefix for key in keys for prefix in folders[key])]):
            for job in optional:
                if job.name.startswith(prefix) and expected_s({*rotation, *for_changes, job}) <= BUDGET_S:
                    for_changes.append(job)
    return list(dict.fromkeys([*(job for job in jobs if job.name in ALWAYS), *for_changes, *rotation]))


def expected_s(jobs: set[Job]) -> float:
    """Estimate how long these jobs take together: the two cores, the workers or the punctual tests limit that."""
    tests = [job for job in jobs if job.name not in TARGETS]
    return math.fsum(job.cpu_s for job in jobs if job.name in TARGETS) / 2 + max(
        math.fsum(job.cpu_s for job in tests) / 2,
        math.fsum(job.wall_s for job in tests if not job.is_punctual) / WORKERS,
        math.fsum(job.wall_s for job in tests if job.is_punctual),
    )


def run_all(jobs: Sequence[Job], end_time: float) -> Iterator[tuple[Job, Result]]:
    """Run lint and the packages, then the quick tests, then the slow ones. No stage follows one with a failure."""

    def run_if_in_time(job: Job) -> Result | None:
        left_s = math.inf if job.name in ALWAYS else end_time - time.monotonic()
        return run(job, left_s) if job.wall_s < left_s else None

    stages = (
        [job for job in jobs if job.name in TARGETS and job.name != QUICK_TESTS],
        [job for job in jobs if job.name == QUICK_TESTS],
        sorted((job for job in jobs if job.name not in TARGETS), key=lambda job: (job.name not in ALWAYS, -job.wall_s)),
    )
    punctual = ThreadPoolExecutor(1)
    others = ThreadPoolExecutor(WORKERS)
    has_failed = False
    try:
        for stage in stages:
            running = {(punctual if job.is_punctual else others).submit(run_if_in_time, job): job for job in stage}
            for future in as_completed(running):
                if (result := future.result()) is not None:
                    has_failed |= not result.has_passed
                    yield running[future], result
            if has_failed:
                return
    finally:  # after Ctrl-C, no further job starts
        for pool in (punctual, others):
            pool.shutdown(wait=False, cancel_futures=True)


def run(job: Job, timeout_s: float = math.inf) -> Result | None:
    """Run one job; returns None if its time ended before any test had failed.

    Other tests give way to the punctual ones, and a program that is missing fails its test.
    """
    command = job.name.split()
    if job.name not in TARGETS:
        command = ["nice", "-n", "0" if job.is_punctual else "10", *PYTEST, job.name, "--part", job.part]
    if math.isfinite(timeout_s):  # after SIGINT, pytest stops its servers and prints its summary
        command = ["timeout", "--foreground", "--signal=INT", f"{timeout_s:.1f}", *command]
    environment = os.environ | {"CI": "true", "OPENBLAS_NUM_THREADS": "1", "PYTHONDONTWRITEBYTECODE": ""}
    environment |= {"MAKEFLAGS": "--no-print-directory", "ARGS": ""}  # the arguments of `make check` are not the job's
    started_at = time.monotonic()
    with subprocess.Popen(
        command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    ) as child:
        output = child.stdout.read().decode(errors="replace") if child.stdout else ""
        _, status, usage = os.wait4(child.pid, 0)
    code = os.waitstatus_to_exitcode(status)
    if code == TIMED_OUT and not re.search(r"^(FAILED|ERROR) ", output, re.MULTILINE):
        return None
    has_passed = code in (0, NO_TESTS)
    return Result(has_passed, output, usage.ru_utime + usage.ru_stime, time.monotonic() - started_at)


def _print_result(job: Job, result: Result) -> None:
    """Print all output of a failure. Of a success, print only the summary, with any skipped or repeated tests."""
    summary = re.findall(r"^(?:SKIPPED|passed only|[= ]*\d+ passed).*\n", result.output, re.MULTILINE)
    print(f"== {job} {'passed in' if result.has_passed else 'FAILED after'} {result.wall_s:.0f} s")
    print("".join(summary) if result.has_passed else result.output, end="", flush=True)


def _save_times(jobs: Sequence[Job], measured: dict[str, dict[str, float]]) -> None:
    """Update the row of each job that has passed in all its parts, and drop the rows of deleted files."""
    seconds = json.loads(SECONDS_FILE.read_text(encoding="utf-8"))
    names = {job.name for job in jobs}
    for name in names:
        parts = [str(job) for job in jobs if job.name == name]
        if measured.keys() >= set(parts):
            seconds[name] = {key: math.ceil(sum(measured[part][key] for part in parts)) for key in UNMEASURED}
    rows = ",\n".join(f' "{name}": {json.dumps(seconds[name])}' for name in sorted(names & seconds.keys()))
    SECONDS_FILE.write_text(f"{{\n{rows}\n}}\n", encoding="utf-8")


def _fingerprint() -> str:
    """Return a hash of all files in the checkout, committed or not, except the table of times."""
    digest = hashlib.sha256()
    for name in sorted(_git("ls-files", "-z", "--cached", "--others", "--exclude-standard").split("\0")):
        if (path := ROOT / name).is_file() and path != SECONDS_FILE:
            digest.update(name.encode() + path.read_bytes())
    return digest.hexdigest()


def _git(*arguments: str) -> str:
    command = ["git", *arguments]
    return subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout


if __name__ == "__main__":
    sys.exit(main())
