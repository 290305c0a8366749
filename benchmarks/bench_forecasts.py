"""Measures how early IACE warns of slow drifts, and how often it warns of nothing, on simulated QECS clusters.

    python benchmarks/bench_forecasts.py --first-seed 1000

Nothing governs the clusters, so their own KPIs show when a limit really breaks. In a drift, IACE gets only the KPIs.
A healthy cluster also shows its nodes, which can only add anomalies.
"""

import argparse
import statistics
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import count, product
from typing import NamedTuple

import figures

from controller.system.clock import VirtualClock
from controller.systems.cluster.plants.embedded import EmbeddedPlant
from metrics.cluster_assessor import Assessor
from metrics.kpi import CATALOGUE, KpiStatus
from metrics.observation import Observation

# The channel of each drift, and the value at the end of its ramp.
DRIFTS = {
    "frequencies of nodes": {"omega": 0.16},
    "frequencies of clusters": {"omega_cluster": 0.16},
    "common frequency": {"w0": 0.12},
    "coupling noise": {"sigma_m": 0.9},
    "price": {"kappa": 5.0},
    "demand": {"demand": 1.8},
}
RAMPS_TICKS = (600, 1000, 2000)
DEFAULT_NODES = 50
SIZES = (20, DEFAULT_NODES, DEFAULT_NODES, 200)
CALM_TICKS = 200  # before the drift
EARLY_TICKS = 30
HOUR_TICKS = 3600
LIMITS = {name: CATALOGUE[name].limit for name in ("coherence", "gas", "action_cost")}


class Drift(NamedTuple):
    """A drift that has broken a limit."""

    kind: str
    nodes: int
    lead_ticks: int  # from the first forecast to the first value outside a limit; 0 without a forecast
    time_ratios: list[float]  # for each tick with a forecast, its time divided by the true one


def main() -> None:
    """Run the drifts and the healthy clusters, and print the tables."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--first-seed", type=int, default=1000)
    parser.add_argument("--healthy-seeds", type=int, default=12, help="healthy clusters, of two hours each")
    figures.add_save_option(parser)
    options = parser.parse_args()
    seeds = count(options.first_seed)
    results = (run_drift(*case, next(seeds)) for case in product(DRIFTS, RAMPS_TICKS, SIZES))
    drifts = [drift for drift in results if drift is not None]
    groups = {kind: [drift for drift in drifts if drift.kind == kind] for kind in DRIFTS}
    groups |= {f"all at {nodes} nodes": [drift for drift in drifts if drift.nodes == nodes] for nodes in SIZES}
    header = ("drift", f"warned at least {EARLY_TICKS} ticks ahead", "median ticks ahead", "forecast time / true time")
    rows = [header, *(_row(name, group) for name, group in (groups | {"all": drifts}).items())]
    alerts = [alert for _ in range(options.healthy_seeds) for alert in false_alerts(next(seeds), 2 * HOUR_TICKS)]
    healthy = [
        ("healthy clusters", "hours", "anomalies", "forecasts"),
        (options.healthy_seeds, 2 * options.healthy_seeds, alerts.count("anomaly"), alerts.count("forecast")),
    ]
    figures.publish("forecasts", {"drifts": rows, "healthy": healthy}, options.save)


def run_drift(kind: str, ramp_ticks: int, nodes: int, seed: int) -> Drift | None:
    """Follow a drift until it breaks a limit; None if it never does."""
    fault = {"id": "drift", "kind": "drift", "ramp_ticks": ramp_ticks, "channels": DRIFTS[kind]}
    assessor = Assessor()
    forecast_ticks: dict[int, int] = {}  # by the tick in which it was made
    for tick, observation in enumerate(_observations(nodes, seed, 2 * CALM_TICKS + ramp_ticks, fault)):
        forecasts = assessor.assess(replace(observation, topology=None, signals=None, parameters=None)).limit_forecasts
        if tick < CALM_TICKS:
            continue
        if any(limit.status(observation.kpis[name]) is not KpiStatus.HEALTHY for name, limit in LIMITS.items()):
            lead_ticks = tick - min(forecast_ticks, default=tick)
            print(f"seed {seed}, {kind}, {nodes} nodes: {lead_ticks} ticks ahead", file=sys.stderr)
            return Drift(kind, nodes, lead_ticks, [ticks / (tick - at) for at, ticks in forecast_ticks.items()])
        if forecasts:
            forecast_ticks[tick] = forecasts[0].in_ticks
    return None


def false_alerts(seed: int, ticks: int) -> Iterator[str]:
    """Yield "anomaly" or "forecast" for each that begins in a healthy cluster."""
    assessor = Assessor()
    drifting: set[str] = set()
    for observation in _observations(DEFAULT_NODES, seed, ticks):
        assessment = assessor.assess(observation)
        alerts = [("anomaly", anomaly.reason) for anomaly in assessment.anomalies]
        alerts += [("forecast", str(item)) for item in assessment.limit_forecasts if item.kpi not in drifting]
        drifting = {item.kpi for item in assessment.limit_forecasts}
        for kind, text in alerts:
            print(f"healthy seed {seed}, tick {observation.tick}: {text}", file=sys.stderr)
            yield kind


def _observations(
    nodes: int, seed: int, ticks: int, fault: Mapping[str, object] | None = None
) -> Iterator[Observation]:
    plant = EmbeddedPlant(nodes, seed=seed, clock=VirtualClock(), bodies_max=5)
    for tick in range(ticks):
        if fault is not None and tick == CALM_TICKS:
            plant.inject(fault, key="drift", epoch=1)
        yield from plant.observe(1.0)


def _row(name: str, drifts: Sequence[Drift]) -> tuple[str, ...]:
    leads = [drift.lead_ticks for drift in drifts]
    ratios = [statistics.median(drift.time_ratios) for drift in drifts if drift.time_ratios]
    early = sum(lead >= EARLY_TICKS for lead in leads)
    return name, f"{early} of {len(leads)}", f"{statistics.median(leads):.0f}", f"{statistics.median(ratios):.1f}"


if __name__ == "__main__":
    main()
