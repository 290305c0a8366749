"""Audits what IACE says and does at a real HAProxy, nginx and Envoy, by the clients' own records and a run without it.

    python benchmarks/diagnostics/bench_audit.py --seed 5000    # four situations at each, in six minutes

`scoreboard.py` has the simulated situations.
The exit code is 1 if a claim was untrue or an action did harm. `testbed/audit/` has the situations and the rules.
"""

import argparse
import os
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # before numpy is imported
import numpy as np

from state.machine.event import EventKind
from testbed.audit import real
from testbed.audit.checks import violations
from testbed.audit.record import Record
from testbed.audit.situations import Setup

SHOWN_FACTS = ("node", "weight_share", "reason", "helped", "before", "after", "moved_to", "guard")


def main() -> int:
    """Print each violation, then the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=0, help="that of the first situation (default 0)")
    options = parser.parse_args()
    rows, failed = [], 0
    for records in filter(None, _run(options)):
        setup = records[0].situation.setup
        wrong = sum(_report(record) for record in records)
        rows.append([setup, len(records), wrong, *_figures(records)])
        failed += wrong
        print(f"{setup}: {wrong} of {len(records)} situations have a violation", file=sys.stderr, flush=True)
    header = ["source", "situations", "untrue or harmful", "statuses checked", "without a blind spot", "isolations"]
    header += ["said to help"]
    for row in ([*header, "failed without / with IACE"], *rows):
        print(*row, sep=" | ")
    return int(failed > 0)


def _run(options: argparse.Namespace) -> Iterator[list[Record]]:
    """The records of each setup."""
    situations = [situation for setup in real.SETUPS for situation in real.situations(setup, options.seed, 4)]
    with tempfile.TemporaryDirectory(prefix="iace-audit-") as folder:
        records = real.run(situations, Path(folder))
    yield from ([record for record in records if record.situation.setup is setup] for setup in Setup)


def _report(record: Record) -> bool:
    """Print a situation; returns whether it has a violation."""
    problems = violations(record)
    print(record.situation, *(f"  WRONG, {problem.rule}: {problem.text}" for problem in problems), sep="\n")
    for event in record.events:
        if not event.kind.endswith("_VERIFIED"):
            facts = [event.data[name] for name in SHOWN_FACTS if name in event.data]
            texts = (f"{fact:.3g}" if isinstance(fact, float) else fact for fact in facts)
            print(f"  {event.at_s:5.0f} s {event.kind}", *texts, flush=True)
    return bool(problems)


def _figures(records: Sequence[Record]) -> Iterator[object]:
    """How much IACE has claimed and done, since an IACE that says and does nothing would pass the audit too."""
    claims = [claim for record in records for claim in record.claims]
    yield f"{len(claims):,}"
    yield f"{100 * np.mean([claim.error_ratio is not None and not claim.admits_blind_spot for claim in claims]):.0f} %"
    events = [event for record in records for event in record.events]
    yield sum(event.kind is EventKind.ISOLATION_INTENDED and "is_next_step" not in event.data for event in events)
    yield sum(event.kind is EventKind.ISOLATION_JUDGED and bool(event.data["helped"]) for event in events)
    shares = [(record.unaided.has_failed.mean(), record.results.has_failed.mean()) for record in records]
    yield "{:.1f} / {:.1f} %".format(*100 * np.mean(shares, axis=0))


if __name__ == "__main__":
    sys.exit(main())
