"""Measures the CPU time of governing all backends of a HAProxy, in IACE and in HAProxy.

    python benchmarks/diagnostics/bench_haproxy.py [--backends 1000] [--servers 10] [--repeat 20]

One server is isolated, because IACE then reads more at each tick. Needs `haproxy` on the path.
"""

import argparse
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from controller.balancers.backends import GovernedBackends
from controller.balancers.haproxy.drain import HAProxy
from controller.balancers.haproxy.lease import HAProxyLeaseKeeper
from controller.balancers.kind import Mark
from controller.runtime.leadership.plant_lease import Claim
from testbed.real.haproxy_server import HAProxyServer

DEADLINE_S = 30.0
EVERY_BACKEND = GovernedBackends(patterns=("all",))


def main() -> None:
    """Print the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--backends", type=int, default=1000)
    parser.add_argument("--servers", type=int, default=10)
    parser.add_argument("--repeat", type=int, default=20)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        balancer = HAProxyServer(Path(directory) / "h", {})
        with balancer.config.open("a") as config:
            for backend in range(options.backends):
                config.write(f"backend service-{backend}\n  default-server weight 100\n")
                for server in range(options.servers):
                    config.write(f"  server web{server} 10.{backend // 256}.{backend % 256}.{server}:80\n")
        with balancer:
            _measure(balancer, options.repeat)


def _measure(balancer: HAProxyServer, repeat: int) -> None:
    actuator = HAProxy([balancer.socket], EVERY_BACKEND)
    keeper = HAProxyLeaseKeeper([balancer.socket], EVERY_BACKEND)
    claim, isolated = Claim("bench", "bench", 1, 60.0), frozenset({"service-0/web0"})
    keeper.hold(claim, DEADLINE_S)

    def tick() -> None:
        actuator.keep(isolated, DEADLINE_S)
        actuator.nodes(isolated, DEADLINE_S)
        actuator.complete(frozenset(), DEADLINE_S)

    pid = next(line for line in balancer.ask("show info").splitlines() if line.startswith("Pid: ")).split()[1]
    print(f"{len(actuator.nodes(frozenset(), DEADLINE_S))} servers; CPU time in ms, median")
    steps: dict[str, Callable[[], None]] = {
        "first tick": tick,
        "isolation": lambda: actuator.isolate("service-0/web0", Mark("bench", 1), DEADLINE_S),
        "tick": tick,
        "renewal of the leases": lambda: keeper.hold(claim, DEADLINE_S),
    }
    for name, step in steps.items():
        iace_ms, haproxy_ms = [], []
        for _ in range(1 if name == "first tick" else repeat):
            iace_start_s, haproxy_start_s = time.process_time(), _cpu_s(pid)
            step()
            iace_ms.append(1000 * (time.process_time() - iace_start_s))
            haproxy_ms.append(1000 * (_cpu_s(pid) - haproxy_start_s))
        print(f"{name:24} {statistics.median(iace_ms):7.1f} in IACE, {statistics.median(haproxy_ms):7.1f} in HAProxy")


def _cpu_s(pid: str) -> float:
    """The CPU time of all threads of a process, s."""
    return sum(int(task.read_text().split()[0]) for task in Path(f"/proc/{pid}/task").glob("*/schedstat")) / 1e9


if __name__ == "__main__":
    main()
