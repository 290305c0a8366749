"""Measures how soon an isolated server that has recovered is fully back, for each pace of evidence.

    python benchmarks/bench_recovery.py [--seed 1]

Servers, balancer and users are simulated; IACE and Prometheus are real, and run in virtual time. One idle server
fails 30 % of its requests or answers 0.5 s late, and is repaired at the moment of its isolation. One of six is drained,
and one of two gets a lower weight.
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path

import figures

from state.machine.event import Event, EventKind
from testbed.real.writable_prometheus import WritablePrometheus
from testbed.simulated.governed_queues import GovernedQueues, MakeSource, by_counters
from testbed.simulated.queueing_servers import FAULTS, HEALTHY, Fault, Service, SimulatedHAProxy
from testbed.simulated.scraped_service import by_prometheus

FAULT_S, LENGTH_S = 400.0, 3600.0
# The seconds between scrapes, or 0 for the balancer's counters; the number of servers; a name in `FAULTS`.
CASES = (
    (0.0, 6, "30 % errors"),
    (15.0, 6, "30 % errors"),
    (60.0, 6, "30 % errors"),
    (60.0, 6, "0.5 s late"),
    (60.0, 2, "30 % errors"),
    (60.0, 2, "0.5 s late"),
)


def main() -> None:
    """Print a table of the times from the isolation."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1)
    figures.add_save_option(parser)
    options = parser.parse_args()
    service = Service(seed=options.seed, workers=200, load=0.001, rate=8.0, work="steady", length_s=LENGTH_S)
    rows = [["evidence", "servers", "fault", "returns after", "has its full weight after"]]
    with tempfile.TemporaryDirectory(prefix="iace-recovery-") as folder, WritablePrometheus(Path(folder)) as prometheus:
        for number, (scrape_s, servers, fault) in enumerate(CASES):
            source = partial(by_prometheus, prometheus, 2 * number, scrape_s) if scrape_s else by_counters
            times_s = recovery_s(replace(service, servers=servers), source, FAULTS[fault])
            evidence = f"a scrape every {scrape_s:g} s" if scrape_s else "counters"
            rows.append([evidence, str(servers), fault, *(f"{time_s:.0f} s" for time_s in times_s)])
    figures.publish("recovery", {"times": rows}, options.save)


def recovery_s(service: Service, source: MakeSource, fault: Fault) -> tuple[float, float]:
    """The times from a server's isolation to its return, and to its full weight."""
    with closing(GovernedQueues(service, source, simulate=SimulatedHAProxy)) as governed:
        server = governed.run(FAULT_S).servers.servers[0]
        server.fault = fault
        isolated_s = _time_of(governed, lambda event: event.kind is EventKind.ISOLATION_INTENDED)
        server.fault = HEALTHY
        returned_s = _time_of(governed, lambda event: event.kind is EventKind.RESTORATION_INTENDED)
        if not governed.drains():  # a lower weight ends in one step
            return returned_s - isolated_s, returned_s - isolated_s
        full_s = _time_of(governed, lambda event: event.data.get("earned_share") == 1.0)
    return returned_s - isolated_s, full_s - isolated_s


def _time_of(governed: GovernedQueues, is_wanted: Callable[[Event], bool]) -> float:
    """Govern until such an event has happened."""
    while not any(map(is_wanted, governed.events)):
        if governed.servers.now_s >= LENGTH_S:
            raise SystemExit("the server was not isolated and readmitted within an hour")
        governed.run(governed.servers.now_s + 1.0)
    return next(filter(is_wanted, governed.events)).at_s


if __name__ == "__main__":
    main()
