"""Counts the healthy servers that IACE restarts in simulated busy services, where queues make them look bad.

    python benchmarks/diagnostics/bench_repair_queues.py FIRST_SEED COUNT

The services are those of the scoreboard from 50 % load on that are judged by counters. A restart takes three
seconds, and ends the server's fault. It exits with 1 if a healthy server was restarted.
"""

import sys
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from itertools import count, islice
from statistics import median
from typing import NamedTuple

from state.action import RunProgram
from state.governor_inputs import ProgramEnded
from state.machine.event import EventKind
from state.nodes.repair_policy.policy import RepairPolicy
from testbed.simulated.governed_queues import GovernedQueues
from testbed.simulated.queueing_servers import HEALTHY
from testbed.simulated.random_fleets import draw_fleet
from testbed.simulated.repaired_fleet import PROGRAM_S, Servers
from testbed.simulated.simulated_programs import SimulatedPrograms

LOAD_MIN = 0.5


class Result(NamedTuple):
    """The servers of one service, and their restarts."""

    healthy: int
    faulty: int
    healthy_restarted: list[str]
    delays_s: list[float]  # from the fault to the restart of each faulty server that had one


def run(seed: int) -> Result:
    """Govern and repair the service of a seed."""
    service, _ = draw_fleet(seed)
    faulty = {f"web{index + 1}" for index in range(service.faulty)} if service.fault else set()
    restarts: dict[str, float] = {}
    with closing(GovernedQueues(service, simulate=Servers)) as governed:
        servers = governed.servers

        def restart(program: RunProgram) -> ProgramEnded:
            restarts.setdefault(program.node, servers.now_s)
            servers.stop_briefly(program.node)
            servers.schedule(servers.now_s + PROGRAM_S, HEALTHY, program.node)
            return ProgramEnded(program.key, 0, PROGRAM_S)

        governed.governor.configure(governed.settings.with_isolation(repair=RepairPolicy((("restart",),))))
        governed.use_programs(SimulatedPrograms(lambda: servers.now_s, restart, servers.readiness))
        governed.run(service.fault_s[1])
        started = [event.data["node"] for event in governed.of(EventKind.REPAIR_PROGRAM_INTENDED)]
    delays_s = [at_s - service.fault_s[0] for server, at_s in restarts.items() if server in faulty]
    # A faulty server is healthy before its fault, and after its restart.
    wrong = [server for number, server in enumerate(started) if server not in faulty or server in started[:number]]
    wrong += ["before its fault"] * sum(delay_s < 0.0 for delay_s in delays_s)
    return Result(service.servers - len(faulty), len(faulty), wrong, delays_s)


def main() -> int:
    """Print the totals, and each service in which a healthy server was restarted."""
    first_seed, services = map(int, sys.argv[1:] or (1, 20))
    fleets = ((seed, *draw_fleet(seed)) for seed in count(first_seed))
    seeds = list(islice((seed for seed, s, scrape_s in fleets if s.load >= LOAD_MIN and not scrape_s), services))
    with ProcessPoolExecutor() as processes:
        results = list(processes.map(run, seeds))
    for seed, result in zip(seeds, results, strict=True):
        if result.healthy_restarted:
            print(f"restarted {', '.join(result.healthy_restarted)}: {draw_fleet(seed)[0]}")
    wrong = sum(len(result.healthy_restarted) for result in results)
    delays_s = [delay_s for result in results for delay_s in result.delays_s]
    print(f"{services} services, seeds {seeds[0]} to {seeds[-1]}")
    print(f"healthy servers restarted: {wrong} of {sum(result.healthy for result in results)}")
    print(f"faulty servers restarted: {len(delays_s)} of {sum(result.faulty for result in results)}", end="")
    print(f", after a median of {median(delays_s):.0f} s" if delays_s else "")
    return int(wrong > 0)


if __name__ == "__main__":
    sys.exit(main())
