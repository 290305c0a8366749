"""Runs jobs on two cores, and keeps the output and the temporary folder of each failure."""

import os
import re
import shlex
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from enum import StrEnum
from pathlib import Path
from typing import IO, NamedTuple

from gate_jobs import BUILDS, QUICK_TESTS, ROOT, TARGETS, Job

PYTEST = (".venv/bin/python", "-m", "pytest", "-q", "-m", "proof and not quick and not night")
NO_TESTS = 5  # the exit code of pytest for a file without slow tests
REPETITION = "was repeated"  # tests/support/disturbed_runs.py prints this
WORKERS = 3  # for two cores, since many tests wait for servers; one more runs the punctual tests
SILENT_MAX_S = 3600.0  # a job hangs if it prints nothing for so long; pytest ends a single test much sooner
CLEAN_UP_S = 30.0  # in which an interrupted job must stop its servers
POLL_S = 0.1
KEPT_FILE_MAX = 100 * 2**20  # bytes; tests have sparse files of gigabytes, whose copies would fill the disk


class Outcome(StrEnum):
    """How a job has ended."""

    PASSED = "passed"
    EMPTY = "ran no test"
    FAILED = "FAILED"
    HUNG = "FAILED: it hangs"
    INTERRUPTED = "FAILED: it was interrupted"

    @property
    def is_failure(self) -> bool:
        """Whether it fails the gate."""
        return self not in (Outcome.PASSED, Outcome.EMPTY)


class Result(NamedTuple):
    """The outcome of a job, with its measured times. `evidence` is the folder with what a failure has left."""

    outcome: Outcome
    output: str
    cpu_s: float
    wall_s: float
    evidence: Path | None = None


class Runner:
    """Runs each job to its end. A failure gets a folder in `failures`, even if the test passes when it is repeated."""

    def __init__(self, failures: Path) -> None:
        self._failures = failures
        self._is_interrupted = False

    def run_all(self, jobs: Sequence[Job]) -> Iterator[tuple[Job, Result]]:
        """Run lint and the packages, then the quick tests, then the slow ones."""
        stages = (
            [job for job in jobs if job.name in BUILDS],
            [job for job in jobs if job.name == QUICK_TESTS],
            [job for job in jobs if job.name not in (*BUILDS, QUICK_TESTS)],
        )
        punctual = ThreadPoolExecutor(1)
        workers = ThreadPoolExecutor(WORKERS)
        try:
            for stage in stages:
                running = {(punctual if job.is_punctual else workers).submit(self.run, job): job for job in stage}
                for future in as_completed(running):
                    yield running[future], future.result()
        finally:  # after Ctrl-C, no further job starts, and the others are interrupted
            for pool in (punctual, workers):
                pool.shutdown(wait=False, cancel_futures=True)
            self._is_interrupted = True

    def run(self, job: Job) -> Result:
        """Run one job with a temporary folder of its own, since pytest deletes older folders in a shared one."""
        with tempfile.TemporaryDirectory(prefix="iace-job-", ignore_cleanup_errors=True) as temporary:
            result = self._execute(job, _command(job, temporary))
            if not result.outcome.is_failure and REPETITION not in result.output:
                return result
            evidence = self._failures / re.sub(r"\W+", "-", str(job))
            evidence.mkdir(parents=True)
            (evidence / "output.txt").write_text(result.output, encoding="utf-8")
            try:
                shutil.copytree(temporary, evidence / "tmp", symlinks=True, ignore=_large_files)
            except OSError as error:  # it has copied all but sockets, pipes and unreadable files
                (evidence / "not-copied.txt").write_text(str(error), encoding="utf-8")
            return result._replace(evidence=evidence)

    def _execute(self, job: Job, command: Sequence[str]) -> Result:
        environment = os.environ | {"CI": "true", "OPENBLAS_NUM_THREADS": "1", "PYTHONDONTWRITEBYTECODE": ""}
        environment |= {"MAKEFLAGS": "--no-print-directory", "ARGS": ""}  # those of `make check` are not the job's
        started_at = time.monotonic()
        with (
            tempfile.TemporaryFile() as file,
            subprocess.Popen(
                command, cwd=ROOT, env=environment, stdin=subprocess.DEVNULL, stdout=file, stderr=file, process_group=0
            ) as child,
        ):
            interruption = self._watch(child.pid, file)
            if interruption:
                _stop(child.pid)
            _, status, usage = os.wait4(child.pid, 0)
            file.seek(0)
            output = file.read().decode(errors="replace")
        outcome = interruption or _outcome(job, os.waitstatus_to_exitcode(status), output)
        return Result(outcome, output, usage.ru_utime + usage.ru_stime, time.monotonic() - started_at)

    def _watch(self, pid: int, output: IO[bytes]) -> Outcome | None:
        """Wait for the end of a job; returns an outcome if it has to be stopped."""
        size = 0
        printed_at = time.monotonic()
        while _is_running(pid):
            now = time.monotonic()
            if (new_size := os.fstat(output.fileno()).st_size) != size:
                size = new_size
                printed_at = now
            if now - printed_at > SILENT_MAX_S:
                return Outcome.HUNG
            if self._is_interrupted:
                return Outcome.INTERRUPTED
            time.sleep(POLL_S)
        return None


def _large_files(folder: str, names: Sequence[str]) -> list[str]:
    return [name for name in names if Path(folder, name).lstat().st_size > KEPT_FILE_MAX]


def _command(job: Job, temporary: str) -> list[str]:
    # With the usual policy, pytest deletes the files of a test that fails in a fixture.
    options = [f"--basetemp={temporary}", "-o", "tmp_path_retention_policy=all"]
    if job.name == QUICK_TESTS:
        return [*job.name.split(), f"ARGS={shlex.join(options)}"]
    command = job.name.split() if job.name in TARGETS else [*PYTEST, job.name, "--part", job.part, *options]
    if job.name in BUILDS or job.is_punctual:
        return command
    return ["nice", "-n", "10", *command]  # it gives way to the punctual tests


def _outcome(job: Job, exit_code: int, output: str) -> Outcome:
    if exit_code not in (0, NO_TESTS):
        return Outcome.FAILED
    if job.name in TARGETS or re.search(r"\b\d+ passed", output):
        return Outcome.PASSED
    return Outcome.EMPTY if job.may_be_empty else Outcome.FAILED


def _stop(pid: int) -> None:
    """End a job's processes. After SIGINT, pytest stops its servers and prints its summary."""
    os.killpg(pid, signal.SIGINT)
    end_time = time.monotonic() + CLEAN_UP_S
    while _is_running(pid) and time.monotonic() < end_time:
        time.sleep(POLL_S)
    os.killpg(pid, signal.SIGKILL)


def _is_running(pid: int) -> bool:
    """It leaves an ended child to `wait4`, which tells its processor time."""
    return os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None
