"""Runs the checks of a commit: a selection that fits into 25 minutes on two cores, or with --all every check.

`gate_jobs.py` chooses the jobs, and `gate_runner.py` runs them.
"""

import argparse
import hashlib
import json
import math
import re
import signal
import subprocess
import sys
import time
from collections.abc import Sequence

from gate_jobs import ROOT, SECONDS_FILE, UNMEASURED, Job, all_jobs, select
from gate_runner import Outcome, Result, Runner

PROGRESS_FOLDER = ROOT / ".pytest_cache" / "gate"
RECENT_S = 12 * 3600  # commits that are at most this much older than the last one count as its change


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
    if options.all:
        selected = sorted(jobs, key=lambda job: -job.wall_s)
    else:
        selected = select(jobs, recent_changes(), int(_git("rev-list", "--count", "HEAD")))
    selected = [job for job in selected if job.name.startswith(tuple(options.names or [""]))]
    if not selected:
        parser.error(f"no selected job starts with {' or '.join(options.names)}; --list prints the jobs")
    if not options.all:
        print("Left out; `make check` runs them:", *sorted(set(map(str, jobs)) - set(map(str, selected))), sep="\n  ")
    if options.list:
        print("Selected:", *selected, sep="\n  ")
        return 0

    progress = PROGRESS_FOLDER / f"{_fingerprint()}.json"
    progress.parent.mkdir(parents=True, exist_ok=True)
    done = json.loads(progress.read_text()) if options.all and progress.exists() else {}
    remaining = [job for job in selected if str(job) not in done]
    print(f"Running {len(remaining)} jobs; {len(selected) - len(remaining)} are done for this code.", flush=True)
    failed = []
    for job, result in Runner(end_time).run_all(remaining):
        if result.outcome is not Outcome.LEFT_OUT:
            remaining = [other for other in remaining if other != job]
        if result.outcome in (Outcome.PASSED, Outcome.EMPTY):
            done[str(job)] = {"cpu_s": result.cpu_s, "wall_s": result.wall_s, "outcome": result.outcome}
            progress.write_text(json.dumps(done))
        elif result.outcome.is_failure:
            failed.append(job)
        _print_result(job, result)
    if options.save:
        _save_times(jobs, done)
    for heading, listed in (("Not completed, after a failure or for lack of time:", remaining), ("Failed:", failed)):
        if listed:
            print(heading, *listed, sep="\n  ")
    outcomes = [done[str(job)]["outcome"] for job in selected if str(job) in done]
    counts = f"{outcomes.count(Outcome.PASSED)} passed, {len(failed)} failed"
    print(f"jobs: {counts}, {outcomes.count(Outcome.EMPTY)} without tests, {len(remaining)} not completed")
    return int(bool(failed or (options.all and remaining)))


def recent_changes() -> list[list[str]]:
    """Return the paths with uncommitted changes, and then the paths of each recent commit, the newest first."""
    since = int(_git("log", "-1", "--format=%ct")) - RECENT_S
    commits = _git("log", f"--since=@{since}", "--name-only", "--format=%x00").split("\0")
    return [paths.split() for paths in (_git("diff", "--name-only", "HEAD"), *commits)]


def _print_result(job: Job, result: Result) -> None:
    """Print all output of a failure. Of a success, print only the summary, with any skipped or repeated tests."""
    summary = re.findall(r"^(?:SKIPPED|passed only|gain |[= ]*\d+ passed).*\n", result.output, re.MULTILINE)
    print(f"== {job} {result.outcome} ({result.wall_s:.0f} s)")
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
    sys.exit(main())
