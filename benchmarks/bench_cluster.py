"""Runs the matrix of faults of the reference cluster through the real controller, and prints how each run has ended.

The matrix is in `testbed/cluster/faults.py`, and `verdicts.py` says which endings are right. Faults that begin while
governing are also run without a controller, and those of nodes with three other detectors (`competitors.py`), each on
its own copy of the cluster with the same seed. The exit code is 1 if a run has ended wrongly.

    python benchmarks/bench_cluster.py                    # one round: each kind of fault, weak and strong
    python benchmarks/bench_cluster.py --rounds 30 --first-seed 40000 --results FILE    # the whole matrix
    python benchmarks/bench_cluster.py --oracle --rounds 5    # healing beside an oracle, see `oracle.py`

Finished cases are in FILE, and are not repeated, so that an interrupted benchmark continues. With --save, only
those of the same commit count. Seeds from 40000 on are reserved for measuring: nothing is tuned on them.

IACE has the defaults for a real cluster, so it uses no probes and no preventive trials. A run lasts at least 300 ticks
after its fault, unless a phase fails.

With --oracle, the clusters have 10 or 50 nodes. In half of them the coupling, noise and prices are up to 40 % off the
model, and parameters apply up to six ticks late. A cluster that fails a phase before its fault is replaced by another.
The violation is averaged over 300 ticks, and a cluster is *worse off* if its violation is over 0.001 higher.
"""

import argparse
import json
import os
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import figures
import numpy as np

from metrics.observation import SIGNAL_NAMES, NodeSignals
from qecs.cluster import Cluster
from testbed.cluster.faults import KINDS, NO_FAULT, Case, Part, Time, matrix
from testbed.cluster.oracle import contest, kinds_table, oracle_cases, oracle_table
from testbed.cluster.runs import History, run_case
from testbed.cluster.verdicts import Ending, Result, ending, first_isolations, measure, mistakes, unhealthy_ticks
from testbed.simulated.competitors import FAILURE_PERCENTAGE, SUCCESS_RATE, Competitor, Envoy, PhiAccrual

IACE, NO_CONTROLLER = "IACE", "no controller"
RIVALS: Mapping[str, Callable[[int], Competitor]] = {
    "Envoy's success rate": partial(Envoy, SUCCESS_RATE),
    "fixed threshold": partial(Envoy, FAILURE_PERCENTAGE),
    "φ accrual": PhiAccrual,
}
HEALED_PARTS = (Part.ENVIRONMENT, Part.PARAMETERS)


@dataclass(frozen=True, slots=True)
class Course:
    """How a cluster fared under one method, from the fault on, or throughout without one.

    Attributes:
        ticks: that this covers.
        unhealthy_ticks: with coherence, GAS or I_eff outside its limit.
        targets: the number of nodes that the fault hit.
        delays: for each of these that was isolated, the ticks until then.
        others: the number of other nodes that were isolated.
    """

    ticks: int
    unhealthy_ticks: int
    targets: int
    delays: list[int]
    others: int


class Finished(NamedTuple):
    """A case with its result, and the course under each method that it was run with."""

    case: Case
    result: Result
    courses: Mapping[str, Course]


def part_of(case: Case) -> Part | None:
    """What a case's fault hits; None without a fault."""
    return None if case.kind == NO_FAULT else KINDS[case.kind].part


def finish(case: Case) -> Finished:
    """Run a case with IACE, and with the other methods that apply to it."""
    run = run_case(case)
    histories = {IACE: run.history}
    if case.phase == Time.GOVERNING and part_of(case) in (None, Part.NODES, *HEALED_PARTS):
        histories[NO_CONTROLLER] = _repeated(case, run.history, None)
        if part_of(case) not in HEALED_PARTS:
            histories |= {name: _repeated(case, run.history, make(case.nodes)) for name, make in RIVALS.items()}
    return Finished(case, measure(case, run), {name: _course(history) for name, history in histories.items()})


def _repeated(case: Case, original: History, rival: Competitor | None) -> History:
    """The history of the same cluster with the same faults, under another detector or none."""
    cluster, history, faults = Cluster(case.nodes, seed=case.seed), History(), dict(original.faults)
    for tick in range(len(original.snapshots)):
        if tick in faults:
            history.inject(cluster, faults[tick])
        snapshot = cluster.step()
        history.snapshots.append(snapshot)
        if rival is not None:
            active = snapshot.signals["active"]
            counts: dict[str, Any] = {name: np.asarray(snapshot.signals[name], np.float64) for name in SIGNAL_NAMES}
            is_out = rival.tick(snapshot.time_s, NodeSignals(**{**counts, "active": active}))
            for node in np.flatnonzero(is_out == active):
                (cluster.isolate if is_out[node] else cluster.restore)(cluster.node_ids[node])
    return history


def _course(history: History) -> Course:
    began = history.faults[-1][0] if history.faults else 0
    isolated = first_isolations(history, began)
    delays = [tick - began for node, tick in isolated.items() if node in history.targets]
    ticks = len(history.snapshots) - began
    return Course(ticks, unhealthy_ticks(history, began), len(history.targets), delays, len(isolated) - len(delays))


def finish_all(cases: Sequence[Case], jobs: int, file: Path | None, commit: str | None) -> list[Finished]:
    """All cases: from the file, and for those that it lacks from new runs, which are added to it."""
    finished = {run.case: run for run in _stored(file, commit)}
    missing = [case for case in cases if case not in finished]
    with ProcessPoolExecutor(jobs) as pool:
        for count, run in enumerate(pool.map(finish, missing), start=1):
            finished[run.case] = run
            if file is not None:
                courses = {name: asdict(course) for name, course in run.courses.items()}
                with file.open("a", encoding="utf-8") as opened:
                    entry = {"case": asdict(run.case), "result": asdict(run.result), "courses": courses}
                    opened.write(json.dumps({**entry, "commit": commit}) + "\n")
            print(f"{count}/{len(missing)}: {run.case}: {ending(run.case, run.result)}", file=sys.stderr, flush=True)
    return [finished[case] for case in cases]


def _stored(file: Path | None, commit: str | None) -> Iterator[Finished]:
    """The cases in the file; with a commit, only those that were run on it."""
    for line in file.read_text(encoding="utf-8").splitlines() if file is not None and file.exists() else ():
        try:
            entry = json.loads(line)
        except ValueError:  # cut off by an interruption
            continue
        courses = {name: Course(**course) for name, course in entry["courses"].items()}
        if commit in (None, entry.get("commit")):
            yield Finished(Case(**entry["case"]), Result(**entry["result"]), courses)


def endings_table(finished: Sequence[Finished]) -> Iterator[Sequence[object]]:
    """How the runs have ended, by what the fault hit."""
    yield "fault of", "runs", *Ending
    for title, members in (
        *((part or "nothing", [run for run in finished if part_of(run.case) is part]) for part in (None, *Part)),
        ("**all**", finished),
    ):
        counts = Counter(ending(run.case, run.result) for run in members)
        yield title, len(members), *(counts[kind] for kind in Ending)


def rounds_table(finished: Sequence[Finished], rounds: int) -> Iterator[Sequence[object]]:
    """How the runs of each round have ended. Each round has every kind of fault, with other seeds."""
    yield "first seed", "runs", *Ending
    size = len(finished) // rounds
    for first in range(0, len(finished), size):
        counts = Counter(ending(run.case, run.result) for run in finished[first : first + size])
        yield finished[first].case.seed, size, *(counts[kind] for kind in Ending)


def isolation_table(finished: Sequence[Finished]) -> Iterator[Sequence[object]]:
    """Each method in the runs that all were tried on: faults of nodes while governing, and no fault."""
    compared = [run for run in finished if RIVALS.keys() <= run.courses.keys()]
    yield (
        f"{len(compared)} runs",
        "bad nodes isolated",
        "median delay, ticks",
        "other nodes isolated",
        "unhealthy ticks",
    )
    for method in (IACE, *RIVALS, NO_CONTROLLER):
        courses = [run.courses[method] for run in compared]
        delays = [delay for course in courses for delay in course.delays]
        isolated = f"{len(delays)} of {sum(course.targets for course in courses)}"
        median = f"{np.median(delays):.0f}" if delays else "–"
        yield method, isolated, median, sum(course.others for course in courses), _unhealthy_share(courses)


def healing_table(finished: Sequence[Finished]) -> Iterator[Sequence[object]]:
    """Faults of the environment and the parameters while governing, by strength."""
    yield "fault", "runs", "ended with 0", "unhealthy ticks without IACE", "with IACE", "nodes isolated"
    compared = [run for run in finished if NO_CONTROLLER in run.courses and part_of(run.case) in HEALED_PARTS]
    for part, strength in sorted({(part_of(run.case) or "", run.case.strength) for run in compared}):
        members = [run for run in compared if (part_of(run.case), run.case.strength) == (part, strength)]
        shares = (_unhealthy_share([run.courses[method] for run in members]) for method in (NO_CONTROLLER, IACE))
        passed = sum(run.result.exit_code == 0 for run in members)
        yield f"{part}, {strength}", len(members), passed, *shares, sum(run.courses[IACE].others for run in members)


def _unhealthy_share(courses: Sequence[Course]) -> str:
    ticks = sum(course.ticks for course in courses)
    return f"{100 * sum(course.unhealthy_ticks for course in courses) / ticks:.1f} %" if ticks else "–"


def wrong_table(finished: Sequence[Finished]) -> Iterator[Sequence[object]]:
    """The runs that have ended wrongly."""
    yield "wrong run", "what was wrong"
    for case, result, _ in finished:
        if problems := [*mistakes(case, result)]:
            yield case.description, "; ".join(problems)


def compare_with_oracle(options: argparse.Namespace) -> int:
    """Print the tables of healing; returns 1 if IACE has left a cluster collapsed that the oracle holds."""
    rows = oracle_cases(options.first_seed, options.rounds)
    cases = [row for row in rows if row[0].kind in (options.kind or KINDS)]
    contests = []
    with ProcessPoolExecutor(options.jobs) as pool:
        for outcome in pool.map(contest, *zip(*cases, strict=True)):
            contests.append(outcome)
            scores = (
                f"alone {outcome.alone.score:.4f}, IACE {outcome.iace.score:.4f}, oracle {outcome.oracle.score:.4f}"
            )
            print(f"{len(contests)}/{len(cases)}: {outcome.case}: {scores}", file=sys.stderr, flush=True)
    tables = {"oracle": oracle_table(contests, options.rounds), "kinds": kinds_table(contests)}
    figures.publish("healing", tables, options.save)
    return int(any(outcome.iace.is_collapsed and not outcome.oracle.is_collapsed for outcome in contests))


def main() -> int:
    """Print the tables, and each run that has ended wrongly; returns 1 if there is one."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=1, help="runs of each kind and strength")
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--kind", nargs="+", choices=(NO_FAULT, *KINDS), metavar="NAME", help="default: all")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1, help="processes")
    parser.add_argument("--results", type=Path, metavar="FILE", help="keeps the figures of every finished case")
    parser.add_argument("--oracle", action="store_true", help="compare healing with an oracle instead")
    figures.add_save_option(parser)
    options = parser.parse_args()
    if options.oracle:
        return compare_with_oracle(options)
    cases = [case for case in matrix(options.first_seed, options.rounds) if case.kind in (options.kind or [case.kind])]
    finished = finish_all(cases, options.jobs, options.results, options.save.commit if options.save else None)
    tables = {"endings": endings_table, "isolation": isolation_table, "healing": healing_table, "wrong": wrong_table}
    tables["rounds"] = partial(rounds_table, rounds=options.rounds)
    figures.publish("cluster", {title: table(finished) for title, table in tables.items()}, options.save)
    return int(any(ending(run.case, run.result) is Ending.WRONG for run in finished))


if __name__ == "__main__":
    sys.exit(main())
