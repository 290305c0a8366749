"""Measures how soon a drained server that has recovered is fully back, for each pace of evidence.

    python benchmarks/bench_recovery.py [--seed 1]

Servers, balancer and users are simulated; IACE and Prometheus are real, and run in virtual time. One of six idle
servers fails 30 % of its requests, and is repaired at the moment of its drain.
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path

import figures
from bench_queues import SimulatedHAProxy, by_prometheus
from past_prometheus import WritablePrometheus

# isort: split
from governed_queues import GovernedQueues, MakeSource, by_counters
from queueing_servers import HEALTHY, Fault, Service

from state.machine.event import Event, EventKind

FAULT_S, LENGTH_S = 400.0, 3600.0


def main() -> None:
    """Print a table of the times from the drain."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1)
    figures.add_save_option(parser)
    options = parser.parse_args()
    service = Service(seed=options.seed, servers=6, workers=200, load=0.001, rate=8.0, work="steady", length_s=LENGTH_S)
    rows = [["evidence", "returns after", "has its full weight after"]]
    with tempfile.TemporaryDirectory(prefix="iace-recovery-") as folder, WritablePrometheus(Path(folder)) as prometheus:
        sources: dict[str, MakeSource] = {
            "counters": by_counters,
            "a scrape every 15 s": partial(by_prometheus, prometheus, 0, 15.0),
            "a scrape a minute": partial(by_prometheus, prometheus, 2, 60.0),
        }
        for title, source in sources.items():
            rows.append([title, *(f"{time_s:.0f} s" for time_s in recovery_s(service, source))])
    figures.publish("recovery", {"times": rows}, options.save)


def recovery_s(service: Service, source: MakeSource) -> tuple[float, float]:
    """The times from a server's drain to its return, and to its full weight."""
    with closing(GovernedQueues(service, source, simulate=SimulatedHAProxy)) as governed:
        server = governed.run(FAULT_S).servers.servers[0]
        server.fault = Fault(errors=0.3)
        drained_s = _time_of(governed, lambda event: event.kind is EventKind.ISOLATION_INTENDED)
        server.fault = HEALTHY
        returned_s = _time_of(governed, lambda event: event.kind is EventKind.RESTORATION_INTENDED)
        full_s = _time_of(governed, lambda event: event.data.get("earned_share") == 1.0)
    return returned_s - drained_s, full_s - drained_s


def _time_of(governed: GovernedQueues, is_wanted: Callable[[Event], bool]) -> float:
    """Govern until such an event has happened."""
    while not any(map(is_wanted, governed.events)):
        if governed.servers.now_s >= LENGTH_S:
            raise SystemExit("the server was not drained and readmitted within an hour")
        governed.run(governed.servers.now_s + 1.0)
    return next(filter(is_wanted, governed.events)).at_s


if __name__ == "__main__":
    main()
