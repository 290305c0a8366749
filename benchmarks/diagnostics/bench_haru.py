"""Measures the accuracy of HARU's forecasts and of their 90 % intervals, on KPIs of the reference cluster.

Ten KPIs of 50 nodes are forecast in three runs: a healthy one, one with a slow drift, and one in which the couplings
change every 200 ticks. Printed for each number of ticks ahead: the mean absolute error relative to "nothing changes",
as the median over the KPIs; on how many KPIs it is smaller; and the share of values inside the interval. The first
fifth of each run is for learning and does not count.

    python benchmarks/diagnostics/bench_haru.py
"""

import numpy as np
from numpy.typing import NDArray

from metrics.haru.autoregression import HarmonicAutoregression
from qecs.cluster import Cluster
from qecs.faults import Fault
from qecs.parameters import Parameters

Floats = NDArray[np.float64]

KPIS = (
    "coherence",
    "gas",
    "rsi",
    "action_cost",
    "lambda_opt",
    "delta_lambda",
    "entropy",
    "coherence_service",
    "gas_target",
    "transaction_rate",
)
RUNS = ("healthy", "slow drift", "changing couplings")
RUN_TICKS, LEARNING_TICKS = 3000, 600
HORIZONS = (1, 5, 15, 60)
EVERY = 7  # ticks between two evaluated forecasts; no divisor of a period


def run(kind: str) -> tuple[Floats, Floats]:
    """KPIs float64[T, K] and couplings float64[T, 2] of one run."""
    cluster = Cluster(50, seed=100)
    if kind == "slow drift":
        cluster.inject(Fault(id="drift", kind="drift", channels={"omega": 0.08}, ramp_ticks=RUN_TICKS))
    rows, couplings = [], []
    for tick in range(RUN_TICKS):
        if kind == "changing couplings" and tick % 200 == 0:
            factor = 1.4 if tick % 400 else 1.0
            cluster.apply(Parameters(lambda1=0.30 * factor, lambda2=0.35 * factor))
        kpis = cluster.step().kpis
        rows.append([kpis[name] for name in KPIS])
        couplings.append([cluster.parameters.lambda1, cluster.parameters.lambda2])
    return np.array(rows), np.array(couplings)


def main() -> None:
    """Print a row for each run and number of ticks ahead."""
    print("| KPIs | ticks ahead | error | better on | 90 % intervals held |\n|---|---|---|---|---|")
    for kind in RUNS:
        kpis, couplings = run(kind)
        haru = HarmonicAutoregression(len(KPIS), inputs=2)
        errors: dict[int, list[tuple[Floats, Floats, NDArray[np.bool_]]]] = {horizon: [] for horizon in HORIZONS}
        for tick, row in enumerate(kpis):
            haru.update(tick, row, couplings[tick])
            if tick < LEARNING_TICKS or tick % EVERY:
                continue
            for horizon in HORIZONS:
                if tick + horizon < RUN_TICKS:
                    forecast, truth = haru.forecast(horizon), kpis[tick + horizon]
                    inside = (truth >= forecast.low) & (truth <= forecast.high)
                    errors[horizon].append((np.abs(truth - forecast.mean), np.abs(truth - row), inside))
        for horizon, rows in errors.items():
            haru_error, unchanged, inside = np.array(rows, dtype=np.float64).mean(axis=0)
            ratio = haru_error / unchanged
            better = f"{np.count_nonzero(ratio < 1.0)} of {len(KPIS)}"
            print(f"| {kind} | {horizon} | {np.median(ratio):.3f} | {better} | {inside.mean():.2f} |", flush=True)


if __name__ == "__main__":
    main()
