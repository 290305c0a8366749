"""Compares healing with an oracle, which tells the limits of physics from IACE's mistakes.

The oracle knows the future. Ten ticks after the fault it opens I_lim, and applies the fixed λ1, λ2 and α with the best
score, which it finds by running copies of the cluster. The *score* is the mean violation of the limits of coherence,
GAS and I_eff in a window after the fault, by the cluster's own figures. IACE and the oracle share no code.
"""

import copyreg
import itertools
import math
import sqlite3
from collections.abc import Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import replace
from statistics import fmean, median
from typing import NamedTuple

from qecs.cluster import Cluster, Snapshot
from qecs.parameters import Parameters
from testbed.cluster.faults import KINDS, Case, Part, Time
from testbed.cluster.physics import Physics
from testbed.cluster.runs import WINDOW_TICKS, run_case

REACTION_TICKS = 10
COUPLINGS = (0.05, 0.11, 0.16, 0.22, 0.3, 0.4, 0.55, 0.75, 1.0)
STARTS = ((3, 8), (3, 4), (7, 8))  # positions of λ1 and λ2 in `COUPLINGS`; the search descends from the best
ATTEMPTS_MAX = 50  # clusters that are tried for one case
SPARE_SEEDS = 500  # a cluster that is unhealthy before its fault is replaced by the one so many seeds later
COST_MAX = 5.0
END_TICKS = 60
COLLAPSED_COHERENCE = 0.7
COLLAPSED_COST = 1.0  # more work is wasted than committed
WORSE_MIN = 0.001  # a smaller difference of two scores is a tie


class Outcome(NamedTuple):
    """How a cluster fared after its fault."""

    score: float
    is_collapsed: bool


class Contest(NamedTuple):
    """One fault under three methods; `differs` says that the cluster has other physics than the model."""

    case: Case
    differs: bool
    alone: Outcome
    iace: Outcome
    oracle: Outcome
    changes: int  # of the parameters by IACE, since the fault


def oracle_cases(first_seed: int, rounds: int) -> Iterator[tuple[Case, bool]]:
    """In each round every strong fault of the environment twice: in the reference cluster, and in one that differs."""
    kinds = [name for name, kind in KINDS.items() if kind.part is Part.ENVIRONMENT]
    rows = itertools.product(range(rounds), enumerate(kinds), (False, True))
    for seed, (number, (position, kind), differs) in enumerate(rows, first_seed):
        nodes = (10, 50)[(number + position) % 2]
        yield Case(kind, "strong", Time.GOVERNING.value, nodes, "run", seed), differs


def contest(case: Case, differs: bool, ticks: int = WINDOW_TICKS) -> Contest:  # noqa: FBT001 - called by `map`
    """Run a case with IACE, without a controller, and with the oracle, for so many ticks after its fault."""
    for attempt in range(ATTEMPTS_MAX):
        result = _contest_if_governed(replace(case, seed=case.seed + attempt * SPARE_SEEDS), ticks, differs=differs)
        if result is not None:
            return result
    raise RuntimeError(f"{ATTEMPTS_MAX} clusters in a row have failed a phase before their fault, starting with {case}")


def _contest_if_governed(case: Case, ticks: int, *, differs: bool) -> Contest | None:
    """Return None if the cluster fails the checks of a phase before its fault."""
    with (Physics.drawn(case.seed) if differs else Physics()).in_force():
        run = run_case(case, ticks)
        history = run.history
        if not history.faults:
            return None
        began, _ = history.faults[-1]
        cluster = Cluster(case.nodes, seed=case.seed, bodies_max=1)
        first = history.repeat(cluster, began + REACTION_TICKS).snapshots[began:]
        alone = _continued(cluster, first, ticks, cluster.parameters)
        healed = _outcome(history.snapshots[began : began + ticks])
        oracle = min(alone, _oracle(cluster, first, ticks))
        return Contest(case, differs, alone, healed, oracle, history.changes(began))


def _oracle(cluster: Cluster, first: Sequence[Snapshot], ticks: int) -> Outcome:
    outcomes: dict[tuple[int, int], Outcome] = {}
    best = STARTS[0]
    untried = list(STARTS)
    while untried:
        position = untried.pop(0)
        parameters = Parameters(COUPLINGS[position[0]], COUPLINGS[position[1]], action_cost_limit=1.0)
        outcomes[position] = _continued(
            cluster, first, ticks, parameters, outcomes[best].score if outcomes else math.inf
        )
        best = min(outcomes, key=outcomes.__getitem__)
        near = [(best[0] + right, best[1] + up) for right, up in ((0, 1), (0, -1), (1, 0), (-1, 0))]
        untried = (
            untried
            or [pair for pair in near if pair not in outcomes and 0 <= min(pair) <= max(pair) < len(COUPLINGS)][:1]
        )
    generous = Parameters(COUPLINGS[best[0]], COUPLINGS[best[1]], alpha=2.0, action_cost_limit=1.0)
    return min(outcomes[best], _continued(cluster, first, ticks, generous, outcomes[best].score))


def _database(content: bytes) -> sqlite3.Connection:
    connection = sqlite3.connect(":memory:", isolation_level=None)
    connection.deserialize(content)
    return connection


copyreg.pickle(sqlite3.Connection, lambda ledger: (_database, (ledger.serialize(),)))  # so that clusters can be copied


def _continued(
    cluster: Cluster, first: Sequence[Snapshot], ticks: int, parameters: Parameters, to_beat: float = math.inf
) -> Outcome:
    """The outcome of a copy of the cluster with these parameters; it ends as soon as it cannot beat a score."""
    cluster = deepcopy(cluster)
    cluster.apply(parameters)
    snapshots = list(first)
    total = sum(violation(snapshot.kpis) for snapshot in first)
    while len(snapshots) < ticks:
        snapshots.append(cluster.step())
        total += violation(snapshots[-1].kpis)
        if total >= to_beat * ticks:
            return Outcome(math.inf, is_collapsed=True)
    return _outcome(snapshots)


def violation(kpis: Mapping[str, float]) -> float:
    """How far coherence, GAS and I_eff are outside their limits."""
    cost = min(COST_MAX, kpis.get("action_cost", 0.0))  # also if it is NaN, because nothing commits
    return max(0.9 - kpis["coherence"], 0.0) + max(0.95 - kpis["gas"], 0.0) + max(cost - 0.05, 0.0)


def _outcome(snapshots: Sequence[Snapshot]) -> Outcome:
    coherence, cost = (
        fmean(snapshot.kpis[name] for snapshot in snapshots[-END_TICKS:]) for name in ("coherence", "action_cost")
    )
    score = fmean(violation(snapshot.kpis) for snapshot in snapshots)
    return Outcome(score, not (coherence >= COLLAPSED_COHERENCE and cost <= COLLAPSED_COST))


def gain_share(contests: Sequence[Contest]) -> float:
    """IACE's share of the oracle's reduction of the summed scores."""
    possible = sum(contest.alone.score - contest.oracle.score for contest in contests)
    return sum(contest.alone.score - contest.iace.score for contest in contests) / possible if possible else math.nan


def _gain_range(contests: Sequence[Contest], rounds: int) -> str:
    """Return the lowest and the highest `gain_share` of the rounds."""
    size = len(contests) // rounds
    shares = [gain_share(contests[first : first + size]) for first in range(0, len(contests), size)]
    return f"{100 * min(shares):.0f} to {100 * max(shares):.0f} %"


def oracle_table(contests: Sequence[Contest], rounds: int) -> Iterator[Sequence[object]]:
    """The totals for the reference cluster, and for clusters that differ from the model."""
    groups = [[contest for contest in contests if contest.differs is differs] for differs in (False, True)]
    yield "strong faults of the environment", "cluster as modelled", "cluster up to 40 % off the model"
    yield "runs", *map(len, groups)
    yield "IACE's share of the oracle's gain", *(f"{100 * gain_share(group):.0f} %" for group in groups)
    if rounds > 1:
        yield f"its range over {rounds} sets of seeds", *(_gain_range(group, rounds) for group in groups)
    for title, method in (("without IACE", "alone"), ("with IACE", "iace"), ("with the oracle", "oracle")):
        yield (
            f"collapsed {title}",
            *(sum(getattr(contest, method).is_collapsed for contest in group) for group in groups),
        )
    yield (
        "worse off than without IACE",
        *(sum(contest.iace.score > contest.alone.score + WORSE_MIN for contest in group) for group in groups),
    )
    yield (
        "changes of parameters in the median run",
        *(f"{median(contest.changes for contest in group):g}" for group in groups),
    )


def kinds_table(contests: Sequence[Contest]) -> Iterator[Sequence[object]]:
    """The mean scores by the kind of fault, in all clusters."""
    yield "mean violation of the limits", "without IACE", "with IACE", "with the oracle"
    for kind in dict.fromkeys(contest.case.kind for contest in contests):
        scores = [
            (contest.alone.score, contest.iace.score, contest.oracle.score)
            for contest in contests
            if contest.case.kind == kind
        ]
        yield kind, *(f"{fmean(column):.3f}" for column in zip(*scores, strict=True))
