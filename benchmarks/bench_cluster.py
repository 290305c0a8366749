"""Compares how IACE and other methods find bad nodes of the reference cluster, and keep it healthy when it changes.

Each method governs its own copy of the cluster, from the same seed and with the same fault, because its actions change
the cluster. IACE is the real assessor and governor with default settings.

`detection` compares IACE with three other detectors (`competitors.py`). Printed for each fault and size:

- delay: median ticks from the fault to the isolation of each faulty node; a missed node counts as the whole run (">");
- missed: share of the faulty nodes that were never isolated;
- wrong: isolations of nodes without a fault, per node and day (a bad cluster's own nodes are ignored);
- recovery: median ticks from the fault until the KPIs stay within their limits, which means in 57 of 60 ticks, over the
  runs that leave them without a controller;
- breaches: isolations above 30 % of all nodes, a third of a cluster or its quorum of 3.

`healing` compares IACE with no tuning, with fixed steps (IACE on a cluster without phases), and with hindsight, the
best of 16 constant pairs of couplings for the whole run. Printed over the runs that become unhealthy without tuning:

- recovered: runs after whose first violation the limits hold again, as above;
- ticks: median time until then, the whole run if that never happens;
- violation: mean distance from the limits, in hundredths;
- settled: how much higher the objective J of IACE is than that of hindsight, over the last 150 ticks.

    python benchmarks/bench_cluster.py                    # a quick look at both
    python benchmarks/bench_cluster.py --benchmark detection --nodes 5 50 1000 --seeds 20 --results FILE

Finished cases are in FILE, and are not repeated, so that an interrupted benchmark continues. Seeds from 9000 on are
reserved for measuring: nothing is tuned on them.
"""

from __future__ import annotations

import argparse
import itertools
import json
import math
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from bench_waves import governor_at_work
from competitors import FAILURE_PERCENTAGE, SUCCESS_RATE, Bools, Competitor, Envoy, Floats, PhiAccrual

from metrics.cluster_assessor import Assessor
from metrics.observation import SIGNAL_NAMES, NodeSignals, Observation, Parameters, Topology
from qecs.cluster import Cluster
from qecs.faults import Fault
from qecs.parameters import Parameters as ClusterParameters
from state.action import Action, ApplyParameters, IsolateNode, Reply, RestoreNode
from state.governor import GovernorSettings
from state.governor_inputs import Assessed, Replied
from state.healing import HealingPolicy
from state.machine.event import EventKind
from state.nodes.isolation import ROUNDING, IsolationPolicy
from state.tuner import ACTION_COST_MAX, COHERENCE_MIN, GAS_MIN

POLICY = IsolationPolicy()
SUSTAINED_TICKS, SUSTAINED_MISSES = 60, 3
DAY_TICKS = 86_400

IACE, NO_CONTROLLER = "IACE", "no controller"
DETECTORS: Mapping[str, Callable[[int], Competitor]] = {
    "Envoy's success rate": partial(Envoy, SUCCESS_RATE),
    "fixed threshold": partial(Envoy, FAILURE_PERCENTAGE),
    "φ accrual": PhiAccrual,
}
DETECTION_WARM_UP_TICKS = 120
# Kind and magnitude of each fault, and the share of the affected nodes, at least one; 0 if it affects no single nodes.
FAULTS: Mapping[str, tuple[Mapping[str, object], float]] = {
    "healthy": ({}, 0.0),
    "detuned .4": ({"kind": "detuned", "magnitude": 0.4}, 0.02),
    "detuned .6": ({"kind": "detuned", "magnitude": 0.6}, 0.02),
    "byzantine": ({"kind": "byzantine"}, 0.02),
    "stealth": ({"kind": "stealth"}, 0.02),
    "slow": ({"kind": "slow"}, 0.02),
    "silent": ({"kind": "silent"}, 0.02),
    "flapping": ({"kind": "flapping"}, 0.02),
    "detuned .6, a tenth": ({"kind": "detuned", "magnitude": 0.6}, 0.1),
    "byzantine, a tenth": ({"kind": "byzantine"}, 0.1),
    "silent, a tenth": ({"kind": "silent"}, 0.1),
    "byzantine, a quarter": ({"kind": "byzantine"}, 0.25),
    "cluster": ({"kind": "cluster"}, 0.0),
    "sensor noise": ({"kind": "sensor-noise"}, 0.0),
    "sensor static": ({"kind": "sensor-static"}, 0.0),
    "drift": ({"kind": "drift", "channels": {"omega": 0.15}, "ramp_ticks": 60}, 0.0),
    "surge": ({"kind": "surge", "duration_ticks": 120}, 0.0),
}

NO_TUNING, FIXED_STEP, HINDSIGHT = "no tuning", "fixed step", "hindsight"
TUNERS = (NO_TUNING, FIXED_STEP, IACE, HINDSIGHT)
HEALING_WARM_UP_TICKS, SETTLED_TICKS = 200, 150
NODE_FAULT_TICK = 40
COUPLINGS = (0.15, 0.28, 0.52, 0.95)
ALPHAS, EFFORT_LIMITS = (0.0, 2.0), (0.005, 0.02)
CYCLE_TICKS, CYCLE_STEP_TICKS = 200, 10
# How far the environment drifts, and how many ticks that takes.
DRIFTS: Mapping[str, tuple[Mapping[str, float], int]] = {
    "step": ({"omega": 0.15}, 0),
    "fast": ({"omega": 0.15}, 60),
    "slow": ({"omega": 0.15, "omega_cluster": 0.02}, 300),
    "cyclic": ({"omega": 0.15}, 0),
    "surge": ({"demand": 1.6}, 0),
    "combined": ({"omega": 0.10, "omega_cluster": 0.03, "w0": 0.03, "demand": 1.2}, 0),
}


@dataclass(frozen=True, slots=True)
class Case:
    """A cluster with this number of nodes and a fault or drift, for this number of ticks after its start."""

    benchmark: str
    scenario: str
    nodes: int
    seed: int
    ticks: int


class GovernedCluster:
    """The reference cluster, which is observed and changed tick by tick."""

    def __init__(self, nodes: int, seed: int) -> None:
        self.cluster = Cluster(nodes, seed=seed)
        self.topology = Topology(self.cluster.node_ids, self.cluster.cluster_ids, self.cluster.cluster_of)
        self.parameters = Parameters()

    def tick(self) -> tuple[Observation, NodeSignals]:
        """Advance by one tick."""
        snapshot = self.cluster.step()
        values: dict[str, Any] = {name: np.asarray(snapshot.signals[name], np.float64) for name in SIGNAL_NAMES}
        signals = NodeSignals(**{**values, "active": snapshot.signals["active"]})
        at_s = snapshot.time_s
        return (
            Observation(snapshot.tick, at_s, at_s, snapshot.kpis, self.topology, signals, self.parameters),
            signals,
        )

    def apply(self, action: Action) -> None:
        """Execute an action."""
        if isinstance(action, IsolateNode):
            self.cluster.isolate(action.node)
        elif isinstance(action, RestoreNode):
            self.cluster.restore(action.node)
        elif isinstance(action, ApplyParameters):
            self.parameters = action.parameters
            self.cluster.apply(ClusterParameters(**action.parameters.as_dict()))


class Iace:
    """The assessor and the governor.

    Args:
        healing: whether parameters are tuned.
        model: whether the tuner knows the model of the environment; otherwise its steps are fixed.
    """

    def __init__(self, *, healing: bool = True, model: bool = True) -> None:
        self._assessor = Assessor()
        self._governor = governor_at_work(GovernorSettings(POLICY, HealingPolicy(enabled=healing)))
        self._model = model

    def act(self, cluster: GovernedCluster, observation: Observation) -> list[int]:
        """Assess, decide and act; returns the nodes that are isolated from now on."""
        assessment = self._assessor.assess(replace(observation, doubted=self._governor.evidence_doubted))
        if not self._model:
            assessment = replace(assessment, environment=None)
        now_s, isolated = observation.plant_time_s, list[int]()
        decisions = [self._governor.step(Assessed(assessment, observation.parameters), now_s)]
        while decisions:
            decision = decisions.pop()
            subjects = [event.data["node"] for event in decision.events if event.kind is EventKind.ISOLATION_INTENDED]
            isolated += [cluster.topology.index[name] for name in subjects if name in cluster.topology.index]
            for action in decision.actions:
                cluster.apply(action)
                decisions.append(self._governor.step(Replied(action.key, Reply.APPLIED, "", now_s), now_s))
        return isolated


def switch(detector: Competitor, cluster: GovernedCluster, signals: NodeSignals, now_s: float) -> list[int]:
    """Isolate and readmit what a competitor says; returns the nodes that are isolated from now on."""
    target, names = detector.tick(now_s, signals), cluster.topology.nodes
    for node in np.flatnonzero(~target & ~signals.active).tolist():
        cluster.cluster.restore(names[node])
    isolated: list[int] = np.flatnonzero(target & signals.active).tolist()
    for node in isolated:
        cluster.cluster.isolate(names[node])
    return isolated


def distance(kpis: Mapping[str, float]) -> float:
    """By how much coherence, alignment and action cost are outside their limits, in all; 0 within them."""
    below = max(COHERENCE_MIN - kpis["coherence"], 0.0) + max(GAS_MIN - kpis["gas"], 0.0)
    return below + max(kpis["action_cost"] - ACTION_COST_MAX, 0.0)


def recovered_at(broken: Bools) -> int | None:
    """The first tick, from the first broken limit on, after which the limits hold persistently; None without one."""
    so_far = np.concatenate([[0], np.cumsum(broken)])
    for tick in range(int(np.argmax(broken)), len(broken) - SUSTAINED_TICKS):
        if not broken[tick] and so_far[tick + SUSTAINED_TICKS] - so_far[tick] <= SUSTAINED_MISSES:
            return tick
    return None


def breaks_budget(topology: Topology, isolated: Bools) -> bool:
    """Whether more nodes are isolated than IACE's default policy allows."""
    by_cluster = np.bincount(topology.cluster_of[isolated], minlength=len(topology.clusters))
    return bool(
        isolated.sum() > POLICY.fraction_max * len(isolated) + ROUNDING
        or (by_cluster > POLICY.cluster_fraction_max * topology.sizes + ROUNDING).any()
        or ((topology.sizes - by_cluster < POLICY.quorum) & (by_cluster > 0)).any()
    )


def detect(case: Case) -> dict[str, dict[str, Any]]:
    """The figures of each detector, and of a run without one."""
    return {name: detect_by(case, name) for name in (IACE, *DETECTORS, NO_CONTROLLER)}


def detect_by(case: Case, method: str) -> dict[str, Any]:
    """The figures of one detector."""
    cluster, iace = GovernedCluster(case.nodes, case.seed), Iace()
    detector = DETECTORS[method](case.nodes) if method in DETECTORS else None
    faulty, ignored = np.zeros((2, case.nodes), dtype=np.bool_)
    delays: dict[int, int] = {}
    wrong, breaches, broken = 0, 0, list[bool]()
    for tick in range(1 - DETECTION_WARM_UP_TICKS, case.ticks + 1):
        observation, signals = cluster.tick()
        broken.append(distance(observation.kpis) > 0.0)
        isolated = list[int]()
        if detector is not None:
            isolated = switch(detector, cluster, signals, observation.plant_time_s)
        elif method == IACE:
            isolated = iace.act(cluster, observation)
        for node in isolated:
            if faulty[node]:
                delays.setdefault(node, tick)
            elif not ignored[node]:
                wrong += 1
        if isolated:
            inactive = ~signals.active
            inactive[isolated] = True
            breaches += breaks_budget(cluster.topology, inactive)
        if tick == 0:
            faulty, ignored = start_fault(cluster, case)
    missed = int(faulty.sum()) - len(delays)
    healthy_ticks = int((~faulty & ~ignored).sum()) * case.ticks + case.nodes * DETECTION_WARM_UP_TICKS
    broken_later = np.array(broken[DETECTION_WARM_UP_TICKS:])
    recovery = recovered_at(broken_later) if broken_later.sum() > SUSTAINED_MISSES else 0
    return {
        "delays": [*delays.values(), *[case.ticks] * missed],
        "missed": missed,
        "wrong": wrong,
        "node_days": healthy_ticks / DAY_TICKS,
        "breaches": breaches,
        "unhealthy": bool(broken_later.sum() > SUSTAINED_MISSES),
        "recovery": case.ticks if recovery is None else recovery,
    }


def start_fault(cluster: GovernedCluster, case: Case) -> tuple[Bools, Bools]:
    """Start a fault with the next tick; returns the nodes that should be isolated, and those that should be ignored."""
    (fault, share), rng = FAULTS[case.scenario], np.random.default_rng(case.seed)
    faulty, ignored = np.zeros((2, case.nodes), dtype=np.bool_)
    cluster_of, target = cluster.topology.cluster_of, dict[str, object]()
    if share:
        # One node of each cluster before a second one of any.
        order, rank = rng.permutation(case.nodes), np.empty(case.nodes)
        for number in range(len(cluster.topology.clusters)):
            members = order[cluster_of[order] == number]
            rank[members] = np.arange(len(members))
        faulty[order[np.argsort(rank[order], kind="stable")][: max(1, round(share * case.nodes))]] = True
        target["nodes"] = [cluster.topology.nodes[node] for node in np.flatnonzero(faulty)]
    elif fault.get("kind") == "cluster":
        number = int(rng.integers(len(cluster.topology.clusters)))
        ignored = cluster_of == number
        target["cluster"] = cluster.topology.clusters[number]
    if fault:
        cluster.cluster.inject(Fault.from_dict({"id": "bench", **fault, **target}))
    return faulty, ignored


def heal(case: Case) -> dict[str, dict[str, Any]]:
    """The figures of each way to tune."""
    traces: dict[str, Floats] = {}
    for method in (NO_TUNING, FIXED_STEP, IACE):
        cluster = GovernedCluster(case.nodes, case.seed)
        iace = Iace(healing=method != NO_TUNING, model=method == IACE)
        for _ in range(HEALING_WARM_UP_TICKS):
            iace.act(cluster, cluster.tick()[0])
        traces[method] = trace(case, cluster, iace.act)
    traces[HINDSIGHT] = hindsight(case)
    figures = {}
    for method, (violation, objective) in traces.items():
        broken = violation > 0.0
        recovered = recovered_at(broken)
        figures[method] = {
            "unhealthy": bool(broken.sum() > SUSTAINED_MISSES),
            "recovery": None if recovered is None else recovered - int(np.argmax(broken)),
            "violation": float(violation.mean()),
            "settled": float(objective[-SETTLED_TICKS:].mean()),
        }
    return figures


def trace(case: Case, cluster: GovernedCluster, act: Callable[[GovernedCluster, Observation], object]) -> Floats:
    """Run a drift; returns float[2, T], the distance from the limits and the objective J."""
    rows = []
    for tick in range(case.ticks):
        drift(cluster, case.scenario, tick)
        observation = cluster.tick()[0]
        rows.append((distance(observation.kpis), observation.kpis["objective"]))
        act(cluster, observation)
    return np.array(rows).T


def drift(cluster: GovernedCluster, scenario: str, tick: int) -> None:
    """Change the environment as the scenario wants it at this tick."""
    channels, ramp_ticks = DRIFTS[scenario]
    if scenario == "cyclic" and tick % CYCLE_STEP_TICKS == 0:
        share = 0.5 - 0.5 * math.cos(2 * math.pi * (tick + CYCLE_STEP_TICKS) / CYCLE_TICKS)
        channels = {name: share * value for name, value in channels.items()}
        cluster.cluster.clear("drift")
        cluster.cluster.inject(Fault(id="drift", kind="drift", channels=channels))
    elif tick == 0:
        cluster.cluster.inject(Fault(id="drift", kind="drift", channels=channels, ramp_ticks=ramp_ticks))
    if scenario == "combined" and tick == NODE_FAULT_TICK:
        cluster.cluster.inject(Fault(id="node", kind="byzantine", nodes=cluster.topology.nodes[:1]))


def hindsight(case: Case) -> Floats:
    """The run with the best constant parameters, which also isolates the faulty node as soon as the policy allows."""

    def constant(parameters: Parameters) -> Floats:
        cluster, ticks = GovernedCluster(case.nodes, case.seed), itertools.count(1)
        for _ in range(HEALING_WARM_UP_TICKS):
            cluster.tick()
        cluster.apply(ApplyParameters("", parameters))

        def isolate(cluster: GovernedCluster, _: Observation) -> None:
            if case.scenario == "combined" and next(ticks) == NODE_FAULT_TICK + 1 + POLICY.confirm_ticks:
                cluster.cluster.isolate(cluster.topology.nodes[0])

        return trace(case, cluster, isolate)

    def best(candidates: Sequence[Parameters]) -> tuple[Parameters, Floats]:
        return min(((each, constant(each)) for each in candidates), key=lambda run: float(run[1][1].mean()))

    pairs = itertools.product(COUPLINGS, COUPLINGS)
    parameters, run = best([Parameters(lambda1=first, lambda2=second) for first, second in pairs])
    if run[0, -SETTLED_TICKS:].any():
        others = [replace(parameters, alpha=alpha) for alpha in ALPHAS]
        others += [replace(parameters, action_cost_limit=limit) for limit in EFFORT_LIMITS]
        run = min(run, best(others)[1], key=lambda values: float(values[1].mean()))
    return run


def detection_row(runs: Sequence[Mapping[str, Any]], ticks: int) -> list[str]:
    """The figures of all detectors over some runs."""
    cells: list[list[str]] = [[], [], [], [], []]
    for name in (IACE, *DETECTORS):
        own = [run[name] for run in runs]
        delays = [delay for figures in own for delay in figures["delays"]]
        recoveries = [
            run[name]["recovery"] if run[NO_CONTROLLER]["unhealthy"] else ticks  # it made a healthy cluster unhealthy
            for run in runs
            if run[NO_CONTROLLER]["unhealthy"] or run[name]["unhealthy"]
        ]
        wrong = sum(figures["wrong"] for figures in own) / sum(figures["node_days"] for figures in own)
        cells[0].append(median(delays, ticks))
        cells[1].append(f"{sum(figures['missed'] for figures in own) / len(delays):.1%}" if delays else "–")
        cells[2].append(f"{wrong:.3g}")
        cells[3].append(median(recoveries, ticks))
        cells[4].append(str(sum(figures["breaches"] for figures in own)))
    return [" / ".join(cell) for cell in cells]


def healing_row(runs: Sequence[Mapping[str, Any]], ticks: int) -> list[str]:
    """The figures of all ways to tune over the runs that become unhealthy without tuning."""
    runs = [run for run in runs if run[NO_TUNING]["unhealthy"]]
    if not runs:
        return ["0", "–", "–", "–", "–"]
    recoveries = {name: [run[name]["recovery"] for run in runs] for name in TUNERS}
    times = [median([ticks if time is None else time for time in of_one], ticks + 1) for of_one in recoveries.values()]
    violations = [f"{100 * np.mean([run[name]['violation'] for run in runs]):.1f}" for name in TUNERS]
    settled, best = (np.mean([run[name]["settled"] for run in runs]) for name in (IACE, HINDSIGHT))
    counts = [str(sum(time is not None for time in of_one)) for of_one in recoveries.values()]
    cells = [" / ".join(values) for values in (counts, times, violations)]
    return [str(len(runs)), *cells, f"{settled / best - 1.0:+.0%}"]


def median(values: Sequence[float], most: int) -> str:
    """The median as text, which is only known to be above `most` if it has that value."""
    if not values:
        return "–"
    return f">{most}" if np.median(values) >= most else f"{np.median(values):.0f}"


@dataclass(frozen=True, slots=True)
class Benchmark:
    """One of the two comparisons: a function that runs a case, and one that makes a row of several."""

    scenarios: Sequence[str]
    ticks: int
    run: Callable[[Case], dict[str, dict[str, Any]]]
    methods: Sequence[str]
    columns: Sequence[str]
    row: Callable[[Sequence[Mapping[str, Any]], int], list[str]]


BENCHMARKS = {
    "detection": Benchmark(
        tuple(FAULTS),
        240,
        detect,
        (IACE, *DETECTORS),
        ("delay", "missed", "wrong", "recovery", "breaches"),
        detection_row,
    ),
    "healing": Benchmark(
        tuple(DRIFTS), 500, heal, TUNERS, ("runs", "recovered", "ticks", "violation", "settled"), healing_row
    ),
}


def run_case(case: Case) -> dict[str, dict[str, Any]]:
    """The figures of each method in one case, as plain JSON."""
    return BENCHMARKS[case.benchmark].run(case)


def run_all(cases: Sequence[Case], jobs: int, file: Path | None) -> dict[Case, Any]:
    """The figures of all cases: from the file, and for those that it lacks from new runs, which are added to it."""
    results: dict[Case, Any] = {}
    lines = file.read_text(encoding="utf-8").splitlines() if file is not None and file.exists() else []
    for line in lines:
        try:
            entry = json.loads(line)
        except ValueError:  # cut off by an interruption
            continue
        results[Case(**entry["case"])] = entry["figures"]
    missing = [case for case in cases if case not in results]
    with ProcessPoolExecutor(jobs) as pool:
        futures = {pool.submit(run_case, case): case for case in missing}
        for count, future in enumerate(as_completed(futures), start=1):
            case = futures[future]
            results[case] = future.result()
            if file is not None:
                with file.open("a", encoding="utf-8") as opened:
                    opened.write("\n" + json.dumps({"case": asdict(case), "figures": results[case]}))
            print(f"{count}/{len(missing)}: {case}", file=sys.stderr, flush=True)
    return results


def main() -> None:
    """Print a table for each comparison."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--benchmark", nargs="+", choices=BENCHMARKS, default=list(BENCHMARKS))
    parser.add_argument("--scenario", nargs="+", choices=(*FAULTS, *DRIFTS), metavar="NAME", help="default: all")
    parser.add_argument("--nodes", type=int, nargs="+", default=[50])
    parser.add_argument("--seeds", type=int, default=1, help="runs of each")
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--ticks", type=int, help="from the start of the fault (default 240) or drift (500) on")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1, help="processes")
    parser.add_argument("--results", type=Path, metavar="FILE", help="keeps the figures of every finished case")
    options = parser.parse_args()
    seeds = range(options.first_seed, options.first_seed + options.seeds)
    for name in options.benchmark:
        benchmark = BENCHMARKS[name]
        ticks = options.ticks or benchmark.ticks
        scenarios = [
            scenario for scenario in options.scenario or benchmark.scenarios if scenario in benchmark.scenarios
        ]
        rows = {
            f"{scenario}, {nodes}": [Case(name, scenario, nodes, seed, ticks) for seed in seeds]
            for nodes in options.nodes
            for scenario in scenarios
        }
        if name == "detection":
            for nodes in options.nodes:
                rows[f"all, {nodes}"] = [case for cases in rows.values() for case in cases if case.nodes == nodes]
        cases = list(dict.fromkeys(itertools.chain.from_iterable(rows.values())))
        figures = run_all(cases, options.jobs, options.results)
        print(f"\n{name}: {' / '.join(benchmark.methods)}\n")
        print(f"| fault or drift, N | {' | '.join(benchmark.columns)} |\n|{'---|' * (1 + len(benchmark.columns))}")
        for title, members in rows.items():
            cells = benchmark.row([figures[case] for case in members], ticks)
            print(f"| {title} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
