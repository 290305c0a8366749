"""Judges a run of the matrix by what the cluster went through, and by what IACE said at the end.

A run is right if it ends with 0 and the cluster is well, or with the exit code and the sentence that name its fault; a
daemon also needs an alert with such a sentence. A run without a fault must raise nothing. Whether the cluster is well
is read from the cluster, never from IACE. Some clusters of ten nodes break a limit without any fault; IACE may say so.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum

import numpy as np

from metrics.kpi import CATALOGUE, PERSISTENCE_TICKS, KpiStatus
from testbed.cluster.faults import KINDS, NO_FAULT, Case, Part
from testbed.cluster.runs import History, Run

END_TICKS = 60  # over which the cluster's final state is taken
BEFORE_ISOLATION_TICKS = 10
# A node fails if it leaves so much more of its work undone than the median node. Without a fault, the worst reach 0.2.
FAILING = 0.3
SERVING = 0.1  # it serves as its peers do if that is less than this
SUPPLY_TICKS = 100
SUPPLY_CHANGE_MAX = 0.01  # within these ticks: half of what the limit of ΔH allows
TUNED = ("coherence", "gas", "action_cost")
# Codes 10 to 30 say that a phase's checks have failed, which any fault before their end may cause.
CHECK_CODES = {"PHASE_I": {10, 20, 30}, "PHASE_II": {20, 30}, "PHASE_III": {30}, "GOVERNING": set[int]()}
NAMED_BY_NODES = (Part.NODES, Part.CLUSTER)
CODES: Mapping[Part, set[int]] = {
    Part.NODES: {50, 51},
    Part.CLUSTER: {50, 51},
    Part.SENSORS: {50, 60},
    Part.ENVIRONMENT: {50, 51, 60},
    Part.PARAMETERS: {50, 51, 60},
    Part.LEDGER: {20},
    Part.TRADES: {20, 50},
}


class Ending(StrEnum):
    """How a run has ended."""

    WELL = "well"  # with 0 and a cluster that is well
    NAMED = "named"  # with the exit code, the alert and the sentence that name the fault
    WRONG = "wrong"


@dataclass(frozen=True, slots=True)
class Result:
    """The figures of a run, as plain JSON values.

    Attributes:
        exit_code, causes, problems, raised: what IACE said, see `Run`.
        targets: the names of the nodes that the fault hit, and of their clusters if it hit these as a whole.
        has_fault: whether a fault has begun; a run can end before that.
        broken: the KPIs that were persistently outside their limits at some time.
        outside: the tuned KPIs that were mostly outside their limits at the end.
        failing: nodes in service that failed at the end.
        warned: the nodes that an anomaly has named since the fault.
        supply_change: of the last ticks, as a share.
        delays: for each isolated target, the ticks from the fault to its first isolation.
        others_failing, others_serving: isolated nodes that the fault had not hit, by how they had served.
        trials: parameter trials since the fault.
        unhealthy_ticks: ticks since the fault with a tuned KPI outside its limit.
        parameters: at the end.
    """

    exit_code: int
    causes: list[str]
    problems: Mapping[str, list[str]]
    raised: list[str]
    targets: list[str]
    has_fault: bool
    broken: list[str]
    outside: list[str]
    failing: list[str]
    warned: list[str]
    supply_change: float
    delays: list[int]
    others_failing: list[str]
    others_serving: list[str]
    trials: int
    unhealthy_ticks: int
    parameters: Mapping[str, float]


def measure(case: Case, run: Run) -> Result:
    """The figures of a finished run."""
    history, names = run.history, np.array(run.cluster.node_ids)
    began = history.faults[-1][0] if history.faults else 0
    targets = history.targets if case.kind != NO_FAULT else []
    hit = names[targets].tolist()
    if case.kind != NO_FAULT and KINDS[case.kind].part is Part.CLUSTER and targets:
        hit.append(run.cluster.cluster_ids[run.cluster.cluster_of[targets[0]]])
    isolated = first_isolations(history, began)
    shortfalls = {
        node: shortfall(history, tick - BEFORE_ISOLATION_TICKS, tick)[node] for node, tick in isolated.items()
    }
    shortfalls = {node: value for node, value in shortfalls.items() if node not in targets}
    at_end = shortfall(history, -END_TICKS, None)
    supply = history.kpi("supply")
    return Result(
        exit_code=run.report["exit_code"],
        causes=run.report["causes"],
        problems=run.problems,
        raised=sorted(run.raised),
        targets=hit,
        has_fault=bool(history.faults),
        broken=[name for name, kpi in CATALOGUE.items() if kpi.limit and _was_broken(is_outside(history, name))],
        outside=[name for name in TUNED if 2 * is_outside(history, name)[-END_TICKS:].sum() > END_TICKS],
        failing=names[(at_end > FAILING) & history.signal("active")[-END_TICKS:].all(axis=0)].tolist(),
        warned=sorted(
            {anomaly["node"] for anomaly in run.report["anomalies"] if anomaly["node"] and anomaly["last_s"] > began}
        ),
        supply_change=float(supply[-1] / supply[-min(SUPPLY_TICKS, len(supply))] - 1.0),
        delays=[tick - began for node, tick in isolated.items() if node in targets],
        others_failing=[str(names[node]) for node, value in shortfalls.items() if value >= SERVING],
        others_serving=[str(names[node]) for node, value in shortfalls.items() if value < SERVING],
        trials=sum(trial["started_at_s"] > began for trial in run.report["healing"]),
        unhealthy_ticks=unhealthy_ticks(history, began),
        parameters=run.cluster.parameters.to_dict(),
    )


def is_outside(history: History, name: str) -> np.ndarray:
    """bool[T], the ticks in which a KPI was outside its limit."""
    limit = CATALOGUE[name].limit
    assert limit is not None
    return np.array([limit.status(value) in (KpiStatus.WARNING, KpiStatus.CRITICAL) for value in history.kpi(name)])


def _was_broken(outside: np.ndarray) -> bool:
    return bool(2 * np.convolve(outside, np.ones(PERSISTENCE_TICKS)).max() > PERSISTENCE_TICKS)


def unhealthy_ticks(history: History, began: int) -> int:
    """The number of ticks after `began` in which a tuned KPI was outside its limit."""
    return int(np.any([is_outside(history, name)[began:] for name in TUNED], axis=0).sum())


def first_isolations(history: History, began: int) -> dict[int, int]:
    """For each node that was isolated after the tick `began`, its last tick in service before that."""
    active = history.signal("active")[max(began - 1, 0) :]
    ticks, nodes = np.nonzero(active[:-1] & ~active[1:])
    return {int(node): int(tick) + max(began, 1) for tick, node in zip(ticks[::-1], nodes[::-1], strict=True)}


def shortfall(history: History, first: int, end: int | None) -> np.ndarray:
    """float[N], how much more of its work each node left undone in these ticks than the median node in service."""
    commits, retries, invalid, arrivals = (
        history.signal(name)[first:end].sum(axis=0) for name in ("commits", "retries", "invalid", "arrivals")
    )
    work = np.maximum(commits + retries + invalid, arrivals)
    undone = 1.0 - commits / np.maximum(work, 1)
    return np.where(work > 0, undone - np.median(undone[work > 0]), 0.0)


def ending(case: Case, result: Result) -> Ending:
    """How a run has ended."""
    if any(mistakes(case, result)):
        return Ending.WRONG
    return Ending.NAMED if result.exit_code or (result.raised and not result.has_fault) else Ending.WELL


def mistakes(case: Case, result: Result) -> Iterator[str]:
    """What is wrong with a run; nothing if it is right."""
    if result.others_serving:
        yield f"isolated {', '.join(result.others_serving)}, which served as well as the others"
    if not result.has_fault:
        if result.trials and not result.broken:
            yield "changed the parameters of a healthy cluster"
        if result.others_failing or ((result.exit_code or result.raised) and not result.broken):
            yield f"raised something without a fault: {result.exit_code}, {result.raised}, {result.others_failing}"
    elif result.exit_code:
        yield from _mistakes_in_naming(case, result)
    else:
        yield from _mistakes_in_passing(case, result)


def _mistakes_in_passing(case: Case, result: Result) -> Iterator[str]:
    if KINDS[case.kind].part is Part.LEDGER:
        yield "passed with a damaged ledger"
    if result.outside:
        yield f"passed with {', '.join(result.outside)} outside the limits"
    if result.failing and not set(result.warned) & {*result.failing, *result.targets}:
        yield f"passed without a word while {', '.join(result.failing)} failed"
    if abs(result.supply_change) > SUPPLY_CHANGE_MAX:
        yield f"passed while the supply changed by {result.supply_change:+.1%} in {SUPPLY_TICKS} ticks"


def _mistakes_in_naming(case: Case, result: Result) -> Iterator[str]:
    kind = KINDS[case.kind]
    if result.exit_code not in CODES[kind.part] | CHECK_CODES[case.phase]:
        yield f"ended with {result.exit_code}"
    names = re.compile(
        "|".join(filter(None, [kind.named_by, *(result.targets if kind.part in NAMED_BY_NODES else ())])), re.IGNORECASE
    )
    if not any(names.search(cause) for cause in result.causes):
        yield "no sentence names the fault"
    if case.command == "govern" and not any(names.search(text) for texts in result.problems.values() for text in texts):
        yield "no alert names the fault"
