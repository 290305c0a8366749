"""How soon the detector proves faults in a log, what it does among healthy queues, and how fast it is; all simulated.

    python benchmarks/bench_request_model.py [--seeds 101 110]

Six servers get eight requests a second each, which take about 20 ms. The model was tuned with seeds below 20.
"""

import argparse
import sys
import time
from pathlib import Path

import numpy as np

sys.path.append(str(Path(__file__).parents[1] / "tests" / "support"))

from request_traffic import ONSET_S, changed, faults_in, healthy, hit, queued

FAULTS = {  # the share of requests that it hits, and what it changes
    "only errors": (1.0, {"status": 500}),
    "5 % errors": (0.05, {"status": 500}),
    "only 404": (1.0, {"status": 404, "times": 0.05}),
    "150 ms slower": (1.0, {"plus_ms": 150}),
    "twice as slow": (1.0, {"times": 2}),
    "5 % take a second longer": (0.05, {"plus_ms": 1000}),
}
QUEUES = ((1, 50.0, 0.5), (2, 500.0, 1.0), (4, 100.0, 0.7), (8, 300.0, 1.2))  # workers, their ms, and its spread
QUEUE_REQUESTS = 8000  # of each server


def print_delays(seeds: range) -> None:
    """Print the median and the longest time to the proof of each fault."""
    for name, (share, change) in FAULTS.items():
        delays_s, wrong = [], 0
        for seed in seeds:
            requests = healthy(seed, length_s=400)
            faults = faults_in(changed(requests, hit(requests, share=share), **change))
            delays_s.append(min((own.proven_s - ONSET_S for own in faults if own.server == 0), default=np.inf))
            wrong += len({own.server for own in faults} - {0})
        print(
            f"{name:26} median {np.median(delays_s):5.1f} s, longest {max(delays_s):5.1f} s, {wrong} healthy convicted"
        )


def print_queues(seed: int) -> None:
    """Print how many healthy servers with queues are convicted, by how busy they are."""
    for busy in (0.5, 0.7, 0.85, 0.95):
        wrong, hours = 0, 0.0
        for workers, work_ms, spread in QUEUES:
            length_s = QUEUE_REQUESTS * work_ms / 1000 / busy / workers
            requests = queued(seed, busy=busy, workers=workers, work_ms=work_ms, spread=spread, length_s=length_s)
            wrong, hours = wrong + len({own.server for own in faults_in(requests)}), hours + 4 * length_s / 3600
        print(f"healthy, {busy:.0%} busy: {wrong} of {4 * len(QUEUES)} servers convicted in {hours:.1f} server-hours")


def print_speed(seed: int) -> None:
    """Print the requests for each second of CPU time, in a sparse log."""
    requests = healthy(seed, servers=8, rate=1.0, length_s=100_000, routes=20)
    requests = changed(requests, hit(requests, share=0.02, server=range(8), from_s=0), status=404)
    started_s = time.process_time()
    faults_in(requests)
    print(f"{len(requests) / (time.process_time() - started_s) / 1e6:.1f} million requests for each second of CPU time")


def main() -> None:
    """Measure with the seeds of the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, nargs=2, default=(101, 110), metavar=("FIRST", "LAST"))
    first, last = parser.parse_args().seeds
    print_delays(range(first, last + 1))
    print_queues(first)
    print_speed(first)


if __name__ == "__main__":
    main()
