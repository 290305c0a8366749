"""Runs the gate's fixed list of checks, a change's own slow tests, or every check. Each selected job must end.

`gate_jobs.py` lists the jobs, `changed_jobs.py` finds those of a change, and `gate_runner.py` runs them.
"""

import argparse
import hashlib
import json
import math
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from changed_jobs import jobs_of_change
from gate_jobs import GATE, ROOT, SECONDS_FILE, UNMEASURED, Job, all_jobs
from gate_runner import REPETITION, Outcome, Result, Runner

from testbed.real.real_servers import use_memory

PROGRESS_FOLDER = ROOT / ".pytest_cache" / "gate"
FAILURES_FOLDER = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "iace-ci" / "failures"


def main() -> int:
    """Run the checks, and return 1 if one fails."""
    options = _parser().parse_args()
    selected = _selection(options)
    if options.list:
        print(*selected, sep="\n")
        return 0

    progress = PROGRESS_FOLDER / f"{_fingerprint()}.json"
    progress.parent.mkdir(parents=True, exist_ok=True)
    done = json.loads(progress.read_text()) if progress.exists() else {}
    is_gate = not (options.all or options.since)
    remaining = [job for job in selected if is_gate or str(job) not in done]
    print(f"Running {len(remaining)} jobs; {len(selected) - len(remaining)} are done for this code.", flush=True)
    with_evidence = []
    runner = Runner(FAILURES_FOLDER / f"{time.strftime('%Y%m%d-%H%M%S')}-{os.getpid()}")
    for job, result in runner.run_all(remaining):
        if result.outcome.is_failure:
            done.pop(str(job), None)
        else:
            done[str(job)] = {"cpu_s": result.cpu_s, "wall_s": result.wall_s, "outcome": result.outcome}
        progress.write_text(json.dumps(done))
        if result.evidence:
            with_evidence.append(f"{job} {result.outcome}: {result.evidence}")
        _print_result(job, result)
    if options.save:
        _save_times(all_jobs(), done)
    if with_evidence:
        print(
            "The output and the temporary files of each failed or repeated test are kept:", *with_evidence, sep="\n  "
        )
    outcomes = [done[str(job)]["outcome"] for job in selected if str(job) in done]
    failed = len(selected) - len(outcomes)
    empty = f", {outcomes.count(Outcome.EMPTY)} without tests" if Outcome.EMPTY in outcomes else ""
    print(f"jobs: {outcomes.count(Outcome.PASSED)} passed, {failed} failed{empty}")
    return int(failed > 0)


def changed_paths(commit: str) -> list[str]:
    """Return the paths that have changed since this branch left the commit, with uncommitted and new files."""
    tracked = _git("diff", "--name-only", "--merge-base", commit, "--")
    return (tracked + _git("ls-files", "--others", "--exclude-standard")).splitlines()


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", help="run only the jobs that start with one of these, such as tests/state")
    scope = parser.add_mutually_exclusive_group()
    scope.add_argument("--all", action="store_true", help="run every job that has not yet passed on this code")
    scope.add_argument("--since", metavar="COMMIT", help="run only those that test the changes since this commit")
    parser.add_argument("--list", action="store_true", help="print the jobs, and run nothing")
    parser.add_argument("--save", action="store_true", help="write the measured times to seconds.json")
    return parser


def _selection(options: argparse.Namespace) -> list[Job]:
    if options.since:
        try:
            jobs = jobs_of_change(all_jobs(), changed_paths(options.since))
        except subprocess.CalledProcessError:
            sys.exit(f"expected a commit, got {options.since}: name the start of your change with SINCE=COMMIT")
    else:
        jobs = all_jobs() if options.all else list(GATE)
    if options.names:
        jobs = [job for job in jobs if job.name.startswith(tuple(options.names))]
        if not jobs:
            sys.exit(f"no job starts with {' or '.join(options.names)}; --list prints the jobs")
    return jobs


def _print_result(job: Job, result: Result) -> None:
    """Print all output of a failure. Of a success, print only the summary, with any skipped or repeated tests."""
    summary = re.findall(rf"^(?:SKIPPED|.*{REPETITION}|gain |[= ]*\d+ passed).*\n", result.output, re.MULTILINE)
    evidence = f"; see {result.evidence}" if result.evidence else ""
    print(f"== {job} {result.outcome} ({result.wall_s:.0f} s){evidence}")
    print(result.output if result.outcome.is_failure else "".join(summary), end="", flush=True)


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
    for number in (signal.SIGINT, signal.SIGTERM):  # the jobs have their own process groups
        signal.signal(number, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:  # under nohup; the jobs must not inherit that
        signal.signal(signal.SIGHUP, lambda *_: None)
    use_memory()
    sys.exit(main())
