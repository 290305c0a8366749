"""Runs the stages of `make check`, and prints the time of each beside its budget.

    python3 .ci/stages.py [STAGE ...]

The stages before the tests run side by side, since each uses one processor at most, or waits for the network. After a
failure no further stage starts. A stage that exceeds its budget is only marked, since machines differ in speed.
"""

import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
# By the target of make that runs the stage. The longest chain of stages that wait for each other has 30 minutes.
BUDGETS_MIN = {
    "compiled": 1.5,
    "versions": 4.5,
    "lint": 3,
    "wheel": 3,
    "deb": 1.5,
    "deb-test": 1.5,
    "test": 2,
    "proof": 23.5,
}
# The stages that each one waits for. One that is not listed runs alone, after all earlier ones.
WAITS_FOR = {
    "compiled": (),
    "versions": (),
    "lint": ("compiled",),
    "wheel": ("compiled",),
    "deb": ("compiled",),
    "deb-test": ("compiled", "deb"),
}
YIELDING = ("versions", "lint", "wheel")  # they have a lower priority, since the others are the longest chain


def main(requested: Sequence[str]) -> int:
    """Run these stages, and return the exit code of the first that fails."""
    if unknown := [stage for stage in requested if stage not in BUDGETS_MIN]:
        print(f"expected stages out of {', '.join(BUDGETS_MIN)}, got {', '.join(unknown)}", file=sys.stderr)
        return 2
    stages = [stage for stage in BUDGETS_MIN if stage in requested or stage == "compiled"]
    started_s = time.monotonic()
    running: dict[str, Future[None]] = {}
    due_s: dict[str, float] = {}
    failures: list[int] = []
    printing = threading.Lock()

    def run(stage: str, earlier: Sequence[Future[None]]) -> None:
        wait(earlier)
        if failures:
            return
        stage_started_s = time.monotonic()
        code, output = _make(stage)
        now_s = time.monotonic()
        own = _against(now_s - stage_started_s, 60.0 * BUDGETS_MIN[stage])
        times = f"{own}; so far {_against(now_s - started_s, due_s[stage])}"
        with printing:
            print(f"{output}== {stage} {'failed after' if code else 'took'} {times}", flush=True)
        if code:
            failures.append(code)

    with ThreadPoolExecutor(len(stages)) as threads:
        for stage in stages:
            earlier = [name for name in WAITS_FOR.get(stage, running) if name in running]
            due_s[stage] = max((due_s[name] for name in earlier), default=0.0) + 60.0 * BUDGETS_MIN[stage]
            running[stage] = threads.submit(run, stage, [running[name] for name in earlier])
    for stage_run in running.values():
        stage_run.result()
    return failures[0] if failures else 0


def _make(stage: str) -> tuple[int, str]:
    """Run a stage, and return its exit code and the output that was held back because others ran beside it."""
    command = [*(["nice", "-n", "5"] if stage in YIELDING else []), "make", "--no-print-directory", stage]
    heading = f"\n== {stage}\n"
    if stage not in WAITS_FOR:
        print(heading, end="", flush=True)
        return subprocess.run(command, cwd=ROOT, check=False).returncode, ""
    ended = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False)
    return ended.returncode, heading + ended.stdout.decode(errors="replace")


def _against(took_s: float, budget_s: float) -> str:
    return f"{took_s:.0f} s of {budget_s:.0f} s{' (OVER BUDGET)' if took_s > budget_s else ''}"


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:] or list(BUDGETS_MIN)))
