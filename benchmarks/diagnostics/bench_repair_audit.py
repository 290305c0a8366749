"""Audits repairs in random simulated situations: slow starts, shared hosts, programs that fail, hang or return early.

    python benchmarks/diagnostics/bench_repair_audit.py --situations 150 --seed 5000
    python benchmarks/diagnostics/bench_repair_audit.py --only 17 23    # with all that IACE did

The exit code is 1 if a healthy server was restarted, a restart hit a server that was not drained, a step followed a
cure, or a verdict was untrue. The table also counts the cures, since an IACE that repairs nothing would pass too.
"""

import argparse
import sys

from testbed.audit import repairs
from testbed.audit.repair_situations import Cause, Program, draw
from testbed.audit.repair_world import CURES

SHOWN_FACTS = ("node", "weight_share", "step", "helped", "reason", "guard", "neighbour", "problem")


def main() -> int:
    """Print each violation, then the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--situations", type=int, default=60, help="how many are run (default 60)")
    parser.add_argument("--seed", type=int, default=0, help="that of the first situation (default 0)")
    parser.add_argument("--only", type=int, nargs="+", metavar="SEED", help="run these, and list what IACE did")
    options = parser.parse_args()
    seeds = options.only or range(options.seed, options.seed + options.situations)
    outcomes = list(repairs.run([draw(seed) for seed in seeds]))
    for outcome in outcomes:
        if outcome.world.violations or options.only:
            _report(outcome)
    rows: list[list[object]] = [
        ["cause", "situations", "with a violation", "programs run", "cured, if the program works"]
    ]
    for cause in Cause:
        worlds = [world for world, _ in outcomes if world.plan.cause is cause]
        curable = [world for world in worlds if world.plan.program in (Program.WORKS, Program.RETURNS_EARLY)]
        cured = f"{sum(not world.faulty for world in curable)} of {len(curable)}" if cause in CURES else ""
        wrong = sum(bool(world.violations) for world in worlds)
        rows.append([cause, len(worlds), wrong, sum(len(world.runs) for world in worlds), cured])
    for row in rows:
        print(*row, sep=" | ")
    return int(any(world.violations for world, _ in outcomes))


def _report(outcome: repairs.Outcome) -> None:
    print(outcome.world.plan, *(f"  WRONG at {text}" for text in outcome.world.violations), sep="\n")
    for event in outcome.events:
        if not event.kind.endswith("_VERIFIED"):
            print(
                f"  {event.at_s:5.0f} s {event.kind}", *(event.data[name] for name in SHOWN_FACTS if name in event.data)
            )


if __name__ == "__main__":
    sys.exit(main())
