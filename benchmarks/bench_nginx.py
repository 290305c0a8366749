"""Measures how soon IACE drains a bad server behind a real nginx, and what the reload costs users.

    python benchmarks/bench_nginx.py [--only drains|reloads] [--runs 1] [--rate 100] [--reloads 20]

Drains: ten servers share --rate requests a second. `iace govern --nginx` starts without a configuration, and 10 s later
one server gets a fault. The time ends when no worker of nginx that has the server accepts connections.

Reloads: IACE drains or readmits a server once a second, while each kind of client sends 50 requests a second, half of
them POSTs, and repeats none. Clients with keep-alive have ten connections, and open a new one as soon as they learn
that nginx has closed theirs. Distant clients learn that 20 ms late, which simulates their round trip.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests" / "support"))
from fleet_servers import HANGING, HEALTHY, MANY_ERRORS, ONLY_ERRORS, SLOW
from nginx_fleet import NginxFleet
from nginx_stage import PROGRAMS, NginxServer
from real_servers import free_port

from controller.fleet.balancers.kind import Mark

FAULTS = {"only errors": ONLY_ERRORS, "30 % errors": MANY_ERRORS, "150 ms slower": SLOW, "hangs": HANGING}
SERVERS, LEARN_S, FAULT_S = 10, 10.0, 30.0
CLIENTS = {"new connections": None, "keep-alive": 0.0, "keep-alive, distant": 0.02}  # with their round trip
CLIENT_RATE, CONNECTIONS, PATIENCE_S = 50.0, 10, 5.0
SETUPS = (("debian", ""), ("conda-forge", ""), ("conda-forge", "keepalive_min_timeout 2s;"))
REQUESTS = {
    "GET": b"GET / HTTP/1.1\r\nHost: shop\r\n\r\n",
    "POST": b"POST / HTTP/1.1\r\nHost: shop\r\nContent-Length: 1000\r\n\r\n" + 1000 * b"x",
}


@dataclass(frozen=True, slots=True)
class Request:
    """A request that has ended."""

    method: str
    sent_s: float  # monotonic time
    took_s: float
    has_failed: bool


def main() -> None:
    """Print a table of the times to a drain, and one of the cost of reloads."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=("drains", "reloads"), help="one of the two parts")
    parser.add_argument("--build", choices=PROGRAMS, help="measure drains with one nginx only")
    parser.add_argument("--runs", type=int, default=1, help="of each fault with each nginx")
    parser.add_argument("--rate", type=float, default=100.0, help="requests a second for drains, at most 200")
    parser.add_argument("--reloads", type=int, default=20, help="of each nginx")
    options = parser.parse_args()
    if options.only != "reloads":
        print(f"| nginx | {' | '.join(FAULTS)} | healthy servers drained |\n|{'---|' * (len(FAULTS) + 2)}")
        for build in [options.build] if options.build else PROGRAMS:
            print(f"| {_version(build)} | {' | '.join(_drains(build, options.runs, options.rate))} |", flush=True)
    if options.only != "drains":
        print("\n| nginx | clients | failed GETs | failed POSTs | median, ms | 99th percentile, ms | a drain takes |")
        print(f"|{'---|' * 7}")
        for build, directive in SETUPS:
            _reloads(build, directive, options.reloads)
        print("\nTimes are of requests between reloads → of those during a drain or readmission.")


def _version(build: str) -> str:
    answer = subprocess.run([PROGRAMS[build], "-v"], capture_output=True, text=True, check=True)
    return answer.stderr.strip().rpartition("/")[2]


def _drains(build: str, runs: int, rate: float) -> list[str]:
    """The times for each fault, and the number of wrong drains. Each fault gets a new IACE."""
    times: dict[str, list[str]] = {name: [] for name in FAULTS}
    wrong = 0
    with tempfile.TemporaryDirectory() as directory, ExitStack() as running:
        seconds = runs * len(FAULTS) * (LEARN_S + FAULT_S + 30)
        fleet = NginxFleet(Path(directory), running, build=build, servers=SERVERS, rate=rate, seconds=seconds)
        for number, (name, fault) in enumerate(runs * [*FAULTS.items()]):
            server, folder = f"s{1 + 3 * number % SERVERS}", f"iace-{number}"
            iace = fleet.govern(folder, {"fleet.actuator.reloads_max": 100})  # earlier runs count too
            time.sleep(LEARN_S)
            workers, began_s, lowered = fleet.nginx.workers(), time.monotonic(), ""
            fleet.suffer(server, fault)
            while (took_s := time.monotonic() - began_s) < FAULT_S:
                if server not in fleet.drained():
                    workers = fleet.nginx.workers()
                    if not lowered and "weight=" in fleet.nginx.upstreams.read_text():
                        lowered = f" (lower weight: {took_s:.1f} s)"
                elif workers.isdisjoint(fleet.nginx.workers()):
                    break
                time.sleep(0.02)
            times[name].append((f"{took_s:.1f} s" if took_s < FAULT_S else "never") + lowered)
            wrong += len({*fleet.drained()} - {server})
            fleet.suffer(server, HEALTHY)
            iace.stop()
            fleet.iace("release", "--all", folder=folder)
    return [*(", ".join(own) for own in times.values()), str(wrong)]


def _reloads(build: str, directive: str, count: int) -> None:
    """Print a row for each kind of client. The servers are a second nginx, which is not reloaded."""
    ports = [free_port() for _ in range(3)]
    upstream = f"upstream shop {{ {' '.join(f'server 127.0.0.1:{port};' for port in ports)} }}\n"
    servers = f"server {{ {' '.join(f'listen 127.0.0.1:{port};' for port in ports)} return 200; }}\n"
    with (
        tempfile.TemporaryDirectory() as directory,
        NginxServer(Path(directory, "servers"), upstream + servers),
        NginxServer(Path(directory, "balancer"), upstream + directive, build=build, workers=2) as nginx,
    ):
        spans, requests = asyncio.run(_load(nginx, f"shop/127.0.0.1:{ports[0]}", count))
    drain_s = statistics.median(end - start for start, end in spans)
    for client, own in requests.items():
        cells = [f"{_version(build)} {directive}".strip(), client]
        for method in REQUESTS:
            failures = [request.has_failed for request in own if request.method == method]
            cells.append(f"{sum(failures)} of {len(failures)}")
        parts: dict[bool, list[float]] = {False: [], True: []}
        for request in own:
            is_during = any(start <= request.sent_s <= end for start, end in spans)
            parts[is_during] += [] if request.has_failed else [request.took_s]
        for percentile in (50, 99):
            times_ms = (
                1000 * statistics.quantiles(part, n=100, method="inclusive")[percentile - 1] for part in parts.values()
            )
            cells.append(" → ".join(f"{time_ms:.1f}" for time_ms in times_ms))
        print(f"| {' | '.join(cells)} | {drain_s:.2f} s |", flush=True)


async def _load(
    nginx: NginxServer, node: str, count: int
) -> tuple[Sequence[tuple[float, float]], dict[str, list[Request]]]:
    """The start and end of each change, and the requests of each kind of client."""
    actuator, ended = nginx.kind(reloads_max=10_000).make_actuator(), asyncio.Event()
    spans: list[tuple[float, float]] = []
    requests: dict[str, list[Request]] = {name: [] for name in CLIENTS}
    async with asyncio.TaskGroup() as clients:
        for name, round_trip_s in CLIENTS.items():
            for number in range(CONNECTIONS):
                chance = random.Random(f"{name} {number}")  # noqa: S311 - no secret
                clients.create_task(_client(nginx.port, round_trip_s, chance, ended, requests[name]))
        for number in range(count):
            await asyncio.sleep(0.85)
            began_s, call = time.monotonic(), actuator.restore if number % 2 else actuator.isolate
            await asyncio.to_thread(call, node, Mark("benchmark", 1), 30.0)
            spans.append((began_s, time.monotonic()))
        await asyncio.sleep(0.5)
        ended.set()
    return spans, requests


async def _client(
    port: int, round_trip_s: float | None, chance: random.Random, ended: asyncio.Event, requests: list[Request]
) -> None:
    """Send requests one after the other; without a round trip, each on a new connection."""
    reader = writer = None
    while not ended.is_set():
        await asyncio.sleep(chance.expovariate(CLIENT_RATE / CONNECTIONS))
        is_open = reader is not None and not reader.at_eof() and reader.exception() is None
        if round_trip_s:
            await asyncio.sleep(round_trip_s)
        method, sent_s, head = chance.choice([*REQUESTS]), time.monotonic(), b""
        try:
            async with asyncio.timeout(PATIENCE_S):
                if not is_open:
                    if writer is not None:
                        writer.close()
                    reader, writer = await asyncio.open_connection("127.0.0.1", port)
                writer.write(REQUESTS[method])
                head = await reader.readuntil(b"\r\n\r\n")
        except (OSError, EOFError, TimeoutError):
            pass
        has_failed = not head.startswith(b"HTTP/1.1 200")
        requests.append(Request(method, sent_s, time.monotonic() - sent_s, has_failed))
        if writer is not None and (round_trip_s is None or has_failed or b"Connection: close" in head):
            writer.close()
            reader = writer = None
    if writer is not None:
        writer.close()


if __name__ == "__main__":
    main()
