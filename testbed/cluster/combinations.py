"""Defines and judges the runs with two faults at once, and those with a fault that ends.

A pair is right if the run is right for one of its faults, by `verdicts.py`. After a fault has ended, the run must pass
with all nodes in service, and with the usual couplings and I_lim. α follows the supply, which takes longer to recover.
In both, IACE must not lose more transactions than the same cluster loses without it.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

from qecs.cluster import Cluster
from qecs.parameters import Parameters
from testbed.cluster.faults import BIASED_SENSORS, NOISY_SENSORS, Case, Time
from testbed.cluster.runs import History, Run, run_case
from testbed.cluster.verdicts import measure, mistakes

NODES = 50
LOST_MORE_MAX = 0.001  # a smaller difference of the lost shares is a tie
PAIRS = (  # the earlier fault comes first
    (NOISY_SENSORS, "frequencies of nodes"),
    (BIASED_SENSORS, "common frequency"),
    (NOISY_SENSORS, "byzantine"),
    ("byzantine", "frequencies of nodes"),
    ("price", "frequencies of clusters"),
    ("low α", "weak couplings"),
)
ENDING = ("frequencies of nodes", "coupling noise", "surge", "byzantine", NOISY_SENSORS, "sensor noise")


class Combined(NamedTuple):
    """A finished case, with the shares of the offered transactions that were shed or invalid since its first fault."""

    case: Case
    lost_alone: float
    lost: float
    mistakes: list[str]


def combined_cases(first_seed: int, rounds: int) -> Iterator[Case]:
    """In each round every pair and every fault that ends, all strong; each run has its own seed."""
    rows = [*PAIRS, *(("", kind) for kind in ENDING)]
    for seed, (beside, kind) in enumerate(rows * rounds, first_seed):
        yield Case(kind, "strong", Time.GOVERNING.value, NODES, "run", seed, beside=beside, ends=not beside)


def finish_combined(case: Case) -> Combined:
    """Run a case with IACE and without it, and judge it."""
    run = run_case(case)
    result = measure(case, run)
    kinds = filter(None, (case.kind, case.beside))
    problems = min((list(mistakes(replace(case, kind=kind), result)) for kind in kinds), key=len)
    if case.ends:
        problems += _leftovers(run)
    alone = run.history.repeat(Cluster(case.nodes, seed=case.seed, bodies_max=1), len(run.history.snapshots))
    lost_alone, lost = _lost_share(alone), _lost_share(run.history)
    if lost > lost_alone + LOST_MORE_MAX:
        problems.append(f"lost {lost:.1%} of the transactions, against {lost_alone:.1%} without IACE")
    return Combined(case, lost_alone, lost, problems)


def _leftovers(run: Run) -> Iterator[str]:
    if run.report["exit_code"]:
        yield f"ended with {run.report['exit_code']} after the fault was over"
    if not run.history.snapshots[-1].signals["active"].all():
        yield "left a node isolated"
    if replace(run.cluster.parameters, alpha=Parameters().alpha) != Parameters():
        yield "did not return to the usual couplings"


def _lost_share(history: History) -> float:
    began = history.faults[0][0] if history.faults else 0
    shed, invalid, arrivals = (history.signal(name)[began:].sum() for name in ("shed", "invalid", "arrivals"))
    return float((shed + invalid) / arrivals)
