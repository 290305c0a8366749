"""Compares healing by the KPIs alone with an oracle, over 600 ticks after a fault.

The reference cluster hides its nodes, and `iace run` and `iace govern` take turns. The exit code is 1 if IACE gets
less than 70 % of the oracle's gain.

    python benchmarks/bench_search.py --rounds 2

The oracle also opens I_lim, which the search does not.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator
from dataclasses import replace

import figures

from testbed.cluster import oracle
from testbed.cluster.faults import COMMANDS
from testbed.cluster.runs import ROUTE_KPIS, showing_only

TICKS = 600
SHARE_MIN = 0.7


def cluster_contests(first_seed: int, rounds: int) -> Iterator[oracle.Contest]:
    """The strong faults of the environment, in a cluster without nodes."""
    for number, (case, differs) in enumerate(oracle.oracle_cases(first_seed, rounds)):
        with showing_only(ROUTE_KPIS):
            result = oracle.contest(replace(case, command=COMMANDS[number // 4 % 2]), differs, TICKS)
        scores = f"alone {result.alone.score:.4f}, IACE {result.iace.score:.4f}, oracle {result.oracle.score:.4f}"
        print(f"{result.case}: {scores}", file=sys.stderr, flush=True)
        yield result


def main() -> int:
    """Print the tables."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=1, help="of twelve runs of the reference cluster")
    parser.add_argument("--first-seed", type=int, default=0)
    figures.add_save_option(parser)
    options = parser.parse_args()
    contests = list(cluster_contests(options.first_seed, options.rounds))
    tables = {
        "oracle": oracle.oracle_table(contests, options.rounds),
        "kinds": oracle.kinds_table(contests),
    }
    figures.publish("search", tables, options.save)
    return int(oracle.gain_share(contests) < SHARE_MIN)


if __name__ == "__main__":
    sys.exit(main())
