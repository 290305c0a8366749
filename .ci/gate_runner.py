"""Runs the jobs of the gate on two cores, and tells a job that hangs from a machine that is slow."""

import math
import os
import re
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from enum import StrEnum
from typing import IO, NamedTuple

from gate_jobs import ALWAYS, BUILDS, QUICK_TESTS, ROOT, TARGETS, WORKERS, Job

PYTEST = (".venv/bin/python", "-m", "pytest", "-q", "-m", "proof and not quick and not night")
NO_TESTS = 5  # the exit code of pytest for a file without slow tests
MARGIN_S = 90.0  # that any job may take longer than recorded
SILENT_TIMES = 2.0  # a job hangs if it prints nothing for so many times its allowed time; pytest prints after each test
UNHURRIED_S = 900.0
CLEAN_UP_S = 30.0  # in which an interrupted job must stop its servers
POLL_S = 0.1


class Outcome(StrEnum):
    """How a job has ended."""

    PASSED = "passed"
    EMPTY = "ran no test"
    LEFT_OUT = "was interrupted for lack of time"
    FAILED = "FAILED"
    HUNG = "FAILED: it hangs"
    UNFINISHED = "FAILED: it is required, and did not end in time"

    @property
    def is_failure(self) -> bool:
        """Whether it fails the gate."""
        return self in (Outcome.FAILED, Outcome.HUNG, Outcome.UNFINISHED)


class Result(NamedTuple):
    """The outcome of a job, with its measured times."""

    outcome: Outcome
    output: str
    cpu_s: float
    wall_s: float


class Runner:
    """Runs jobs until a time of the monotonic clock."""

    def __init__(self, end_time: float = math.inf) -> None:
        self._end_time = end_time
        self._slowness = 1.0  # of this machine, compared with the recorded times

    def run_all(self, jobs: Sequence[Job]) -> Iterator[tuple[Job, Result]]:
        """Run lint and the packages, then the quick tests, then the slow ones. No stage follows one with a failure."""
        stages = (
            [job for job in jobs if job.name in BUILDS],
            [job for job in jobs if job.name == QUICK_TESTS],
            [job for job in jobs if job.name not in (*BUILDS, QUICK_TESTS)],
        )
        punctual = ThreadPoolExecutor(1)
        others = ThreadPoolExecutor(WORKERS)
        has_failed = False
        try:
            for stage in stages:
                running = {
                    (punctual if job.is_punctual else others).submit(self._run_in_time, job): job for job in stage
                }
                for future in as_completed(running):
                    if (result := future.result()) is not None:
                        has_failed |= result.outcome.is_failure
                        yield running[future], result
                if has_failed:
                    return
        finally:  # after Ctrl-C, no further job starts, and the others are interrupted
            for pool in (punctual, others):
                pool.shutdown(wait=False, cancel_futures=True)
            self._end_time = -math.inf

    def allowed_s(self, job: Job) -> float:
        """How long a job may take on this machine. A file of tests gets half a core, and a target a whole one."""
        cores = 1.0 if job.name in TARGETS else 0.5
        return MARGIN_S + max(job.wall_s, self._slowness * job.cpu_s / cores)

    def run(self, job: Job) -> Result:
        """Run one job. Other tests give way to the punctual ones, and a program that is missing fails its test."""
        command = job.name.split() if job.name in TARGETS else [*PYTEST, job.name, "--part", job.part]
        if job.name not in (*BUILDS, QUICK_TESTS) and not job.is_punctual:
            command = ["nice", "-n", "10", *command]
        environment = os.environ | {"CI": "true", "OPENBLAS_NUM_THREADS": "1", "PYTHONDONTWRITEBYTECODE": ""}
        environment |= {"MAKEFLAGS": "--no-print-directory", "ARGS": ""}  # those of `make check` are not the job's
        started_at = time.monotonic()
        with (
            tempfile.TemporaryFile() as file,
            subprocess.Popen(
                command, cwd=ROOT, env=environment, stdin=subprocess.DEVNULL, stdout=file, stderr=file, process_group=0
            ) as child,
        ):
            interruption = self._watch(job, child.pid, file)
            if interruption:
                _stop(child.pid)
            _, status, usage = os.wait4(child.pid, 0)
            file.seek(0)
            output = file.read().decode(errors="replace")
        outcome = interruption or _outcome(job, os.waitstatus_to_exitcode(status), output)
        if outcome is Outcome.LEFT_OUT and re.search(r"^(FAILED|ERROR) ", output, re.MULTILINE):
            outcome = Outcome.FAILED
        return Result(outcome, output, usage.ru_utime + usage.ru_stime, time.monotonic() - started_at)

    def _run_in_time(self, job: Job) -> Result | None:
        if not job.is_required and time.monotonic() + self.allowed_s(job) > self._end_time:
            return None
        result = self.run(job)
        if job.name == QUICK_TESTS:
            self._slowness = max(1.0, result.wall_s / job.wall_s)
        return result

    def _watch(self, job: Job, pid: int, output: IO[bytes]) -> Outcome | None:
        """Wait for the end of a job; returns an outcome if it has to be interrupted."""
        size = 0
        printed_at = time.monotonic()
        # Without an end there is no hurry, and the machine may have other work.
        silent_max_s = SILENT_TIMES * self.allowed_s(job) + (UNHURRIED_S if self._end_time == math.inf else 0.0)
        while _is_running(pid):
            now = time.monotonic()
            if (new_size := os.fstat(output.fileno()).st_size) != size:
                size = new_size
                printed_at = now
            if now - printed_at > silent_max_s:
                return Outcome.HUNG
            if now > self._end_time:
                if job.is_required:
                    return Outcome.UNFINISHED
                # It has had all of its allowed time, and is excused only while it makes progress.
                return Outcome.HUNG if now - printed_at > self.allowed_s(job) / 2 else Outcome.LEFT_OUT
            time.sleep(POLL_S)
        return None


def _outcome(job: Job, exit_code: int, output: str) -> Outcome:
    if exit_code not in (0, NO_TESTS):
        return Outcome.FAILED
    if job.name in TARGETS or re.search(r"\b\d+ passed", output):
        return Outcome.PASSED
    return Outcome.FAILED if job.name in ALWAYS else Outcome.EMPTY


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
