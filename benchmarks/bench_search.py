"""Compares healing by the KPIs alone with an oracle, over 600 ticks after a fault.

The reference cluster hides its nodes, and `iace run` and `iace govern` take turns. The toy servers have other dynamics,
and run under the governor alone. The exit code is 1 if IACE gets less than 70 % of the oracle's gain in the cluster.

    python benchmarks/bench_search.py --rounds 2 --toys 30
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace
from statistics import fmean
from typing import NamedTuple

import figures

from metrics.observation import Parameters
from state.machine.event import EventKind
from testbed.cluster import oracle
from testbed.cluster.faults import COMMANDS
from testbed.cluster.governed_kpis import GovernedKpis
from testbed.cluster.runs import ROUTE_KPIS, showing_only
from testbed.cluster.toy_servers import FAULT_TICK, Dynamics, ToyServer, Trouble

TICKS = 600
SHARE_MIN = 0.7


class ToyResult(NamedTuple):
    """The mean violation of a toy server under each method, and whether IACE has kept a setting."""

    alone: float
    iace: float
    oracle: float
    is_kept: bool


def cluster_contests(first_seed: int, rounds: int) -> Iterator[oracle.Contest]:
    """The strong faults of the environment, in a cluster without nodes."""
    for number, (case, differs) in enumerate(oracle.oracle_cases(first_seed, rounds)):
        with showing_only(ROUTE_KPIS):
            result = oracle.contest(replace(case, command=COMMANDS[number // 4 % 2]), differs, TICKS)
        scores = f"alone {result.alone.score:.4f}, IACE {result.iace.score:.4f}, oracle {result.oracle.score:.4f}"
        print(f"{result.case}: {scores}", file=sys.stderr, flush=True)
        yield result


def toy_result(trouble: Trouble, seed: int) -> ToyResult:
    """Run one toy server under each method; the oracle knows its optimum."""
    dynamics = Dynamics.drawn(seed, trouble)

    def score_with(parameters: Parameters) -> float:
        server = ToyServer(dynamics, seed)
        kpis = [server.step() for _ in range(FAULT_TICK + oracle.REACTION_TICKS)]
        server.parameters = parameters
        kpis += [server.step() for _ in range(TICKS - oracle.REACTION_TICKS)]
        return fmean(map(oracle.violation, kpis[FAULT_TICK:]))

    governed = GovernedKpis(ToyServer(dynamics, seed))
    governed.tick(FAULT_TICK + TICKS)
    score = fmean(map(oracle.violation, governed.kpis[FAULT_TICK:]))
    is_kept = bool(governed.of(EventKind.TRIAL_KEPT))
    return ToyResult(score_with(Parameters()), score, score_with(dynamics.optimum), is_kept)


def toys_table(first_seed: int, count: int) -> Iterator[Sequence[object]]:
    """The totals for each kind of trouble."""
    yield "toy servers", "runs", "share of the oracle's gain", "worse off", "runs with a kept setting"
    for number, trouble in enumerate(Trouble):
        results = [toy_result(trouble, first_seed + number * count + offset) for offset in range(count)]
        possible = sum(result.alone - result.oracle for result in results)
        gained = sum(result.alone - result.iace for result in results)
        share = f"{100 * gained / possible:.0f} %" if possible else "–"
        worse = sum(result.iace > result.alone + oracle.WORSE_MIN for result in results)
        yield trouble, count, share, worse, sum(result.is_kept for result in results)


def main() -> int:
    """Print the tables."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=1, help="of twelve runs of the reference cluster")
    parser.add_argument("--toys", type=int, default=10, help="toy servers with each kind of trouble")
    parser.add_argument("--first-seed", type=int, default=0)
    figures.add_save_option(parser)
    options = parser.parse_args()
    contests = list(cluster_contests(options.first_seed, options.rounds))
    tables = {
        "oracle": oracle.oracle_table(contests, options.rounds),
        "kinds": oracle.kinds_table(contests),
        "toys": toys_table(options.first_seed, options.toys),
    }
    figures.publish("search", tables, options.save)
    return int(oracle.gain_share(contests) < SHARE_MIN)


if __name__ == "__main__":
    sys.exit(main())
