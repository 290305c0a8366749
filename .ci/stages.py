"""Runs the stages of `make check` in order, and prints the time of each beside its budget.

    python3 .ci/stages.py [STAGE ...]

A stage that fails ends the run. One that exceeds its budget is only marked, since machines differ in speed.
"""

import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
# By the target of make that runs the stage.
BUDGETS_MIN = {"compiled": 2, "lint": 2, "wheel": 3, "deb": 2, "deb-test": 2, "versions": 3, "test": 3, "proof": 60}


def main(stages: Sequence[str]) -> int:
    """Run these stages, and return the exit code of the first that fails."""
    if unknown := [stage for stage in stages if stage not in BUDGETS_MIN]:
        print(f"expected stages out of {', '.join(BUDGETS_MIN)}, got {', '.join(unknown)}", file=sys.stderr)
        return 2
    total_s = 0.0
    total_budget_s = 0.0
    for stage in stages:
        print(f"\n== {stage}", flush=True)
        started_s = time.monotonic()
        code = subprocess.run(["make", "--no-print-directory", stage], cwd=ROOT, check=False).returncode  # noqa: S607 - the user's make
        took_s = time.monotonic() - started_s
        budget_s = 60.0 * BUDGETS_MIN[stage]
        total_s += took_s
        total_budget_s += budget_s
        outcome = "failed after" if code else "took"
        times = f"{_against(took_s, budget_s)}; so far {_against(total_s, total_budget_s)}"
        print(f"== {stage} {outcome} {times}", flush=True)
        if code:
            return code
    return 0


def _against(took_s: float, budget_s: float) -> str:
    return f"{took_s:.0f} s of {budget_s:.0f} s{' (OVER BUDGET)' if took_s > budget_s else ''}"


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:] or list(BUDGETS_MIN)))
