"""Measures the cost of governing many services with one IACE, compared with their Prometheus.

    python benchmarks/bench_estate.py                                   # 300 services of 10 servers
    python benchmarks/bench_estate.py --services 1000
    python benchmarks/bench_estate.py --services 1 --servers 5000
    python benchmarks/bench_estate.py --services 1000 --busy 8          # beside 8 processes that want all CPU time

One exporter serves the metrics of all servers, which get 20 requests a second each and are scraped every 5 s. Once IACE
governs with its defaults, one server in every 20th service answers 30 % errors. In a single service these are one
server in 200. It prints the seconds from the start of IACE until it is connected (it shows every server) and until it
governs, CPU time a minute, memory, the seconds until the bad servers were isolated, and the healthy servers that were
isolated. It needs the Debian package prometheus.
"""

from __future__ import annotations

import argparse
import compileall
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler
from os import getpid, sysconf
from pathlib import Path
from threading import Lock

import figures
import numpy as np
from numpy.typing import NDArray

from testbed.real.fleet_governor import GOVERNS, iace_answers, iace_govern
from testbed.real.fleet_nodes import watched
from testbed.real.served import ServedHttp

ROOT = Path(__file__).resolve().parents[1]
SCRAPE_S = 5
REQUESTS_PER_S = 20.0  # of each server
BUCKETS = {"0.1": 0.9, "0.25": 0.99, "1": 1.0, "+Inf": 1.0}  # share of requests within each bound, s
MEAN_S = 0.05  # duration of a request, for the histogram's sum
USUAL_ERRORS, BAD_ERRORS = 0.001, 0.3
READY_S = 600.0
LOST_MESSAGE = "no measurements, so IACE judges no server"


class Estate:
    """All servers with their counters, which advance with the time of day; an isolated server behaves as before.

    Args:
        services: number of services.
        servers: servers of each.
        seed: of the requests.

    Attributes:
        names: the servers' names, service by service.
        bad: indices of those that begin to fail with `fail`.
    """

    def __init__(self, services: int, servers: int, seed: int = 1) -> None:
        self.names = [f"s{service:04}-{server:04}" for service in range(services) for server in range(servers)]
        self.bad = np.arange(0, len(self.names), 20 * servers if services > 1 else 200)
        labels = [f'service="{name.partition("-")[0]}",node="{name}"' for name in self.names]
        self._series = [
            f'http_requests_total{{{label_set},code="{code}"}} ' for code in (200, 500) for label_set in labels
        ]
        name = "http_request_duration_seconds"
        self._series += [f'{name}_bucket{{{label_set},le="{bound}"}} ' for bound in BUCKETS for label_set in labels]
        self._series += [f"{name}_{part}{{{label_set}}} " for part in ("count", "sum") for label_set in labels]
        self._starts = [f"process_start_time_seconds{{{label_set}}} {time.time():.0f}" for label_set in labels]
        self._errors = np.full(len(labels), USUAL_ERRORS)
        self._counters: NDArray[np.int64] = np.zeros((3 + len(BUCKETS), len(labels)), dtype=np.int64)
        self._took_s = np.zeros(len(labels))
        self._rng, self._lock, self._advanced_s = np.random.default_rng(seed), Lock(), time.time()

    def fail(self) -> None:
        """Let the bad servers answer errors from now on."""
        self._errors[self.bad] = BAD_ERRORS

    def exposition(self) -> bytes:
        """All counters at this moment, as Prometheus reads them."""
        with self._lock:
            now_s = time.time()
            requests = self._rng.poisson(REQUESTS_PER_S * (now_s - self._advanced_s), len(self.names))
            failed = self._rng.binomial(requests, self._errors)
            within = [np.round(share * requests) for share in BUCKETS.values()]
            self._counters += np.array([requests - failed, failed, *within, requests], dtype=np.int64)
            self._took_s += self._rng.gamma(requests, MEAN_S)
            self._advanced_s = now_s
            values = [*self._counters.ravel().tolist(), *self._took_s.tolist()]
        lines = [f"{series}{value}" for series, value in zip(self._series, values, strict=True)]
        return "\n".join([*lines, *self._starts, ""]).encode()


def exporter(estate: Estate) -> ServedHttp:
    """Serves the estate's counters."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = estate.exposition()
            self.send_response(200)
            self.send_header("Content-Type", "text/plain; version=0.0.4")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            """Print nothing."""

    return ServedHttp(Handler)


def configuration(prometheus_url: str, folder: Path) -> str:
    """Many services, with defaults where they are possible."""
    balancer = [sys.executable, "-S", str(ROOT / "testbed" / "real" / "fake_balancer.py"), str(folder)]
    return f"""\
[plant]
kind = "fleet"
url = "{prometheus_url}"
[fleet]
node = ["node"]
service = ["service"]
[fleet.signals.errors]
bad = 'http_requests_total{{code=~"5.."}}'
of = 'http_requests_total'
[fleet.signals.slow]
histogram = 'http_request_duration_seconds'
[fleet.actuator]
kind = "command"
command = {json.dumps(balancer)}
"""


def children(pid: int) -> Iterator[int]:
    """The processes that a process has started, and theirs."""
    for child in map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split()):
        yield child
        yield from children(child)


def find_process(arguments: str) -> int:
    """The latest process below this one whose command line contains these words."""
    return max(
        pid for pid in children(getpid()) if arguments in Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ")
    )


def cpu_s(pid: int) -> NDArray[np.float64]:
    """CPU time of a process, and of the programs that it has called, s."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    user, system, called_user, called_system = map(int, fields[11:15])
    return np.array([user + system, called_user + called_system], np.float64) / sysconf("SC_CLK_TCK")


def memory_mb(pid: int) -> float:
    """The most memory that a process has had, MB."""
    status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return int(status["VmHWM"].split()[0]) * 1024 / 1e6


def drains(estate: Estate, changes: Sequence[str], begin_s: float) -> dict[str, object]:
    """When the bad servers were drained, and which others were."""
    first_s: dict[str, float] = {}
    for at_s, change, name, *_ in map(str.split, changes):
        if change == "isolate":
            first_s.setdefault(name, float(at_s) - begin_s)
    bad = {estate.names[server] for server in estate.bad}
    times_s = sorted(first_s[name] for name in bad & first_s.keys())
    return {
        "bad servers drained": f"{len(times_s)} of {len(bad)}",
        "drained after": f"{times_s[0]:.0f} to {times_s[-1]:.0f} s" if times_s else "",
        "healthy servers drained": ", ".join(sorted(first_s.keys() - bad)) or "none",
    }


@contextmanager
def busy(processes: int, seconds: float) -> Iterator[None]:
    """Let other processes compete for the CPU, for a limited time."""
    command = ["timeout", f"{seconds:.0f}", sys.executable, "-S", "-c", "while True: pass"]
    running = [subprocess.Popen(command) for _ in range(processes)]
    try:
        yield
    finally:
        for process in running:
            process.terminate()
            process.wait()


def main() -> None:
    """Govern the estate for a while, and print the figures."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--services", type=int, default=300)
    parser.add_argument("--servers", type=int, default=10, help="of each service")
    parser.add_argument("--seconds", type=float, default=60.0, help="from the moment at which servers begin to fail")
    parser.add_argument("--busy", type=int, default=0, help="other processes that use all the CPU they get")
    parser.add_argument("--seed", type=int, default=1, help="of the requests")
    figures.add_save_option(parser)
    options = parser.parse_args()
    estate = Estate(options.services, options.servers, options.seed)
    for package in ("controller", "metrics", "state"):
        compileall.compile_dir(ROOT / package, quiet=1)  # as pip does when it installs IACE
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="iace-estate-")))
        (folder / "servers").write_text("\n".join(estate.names))
        (folder / "changes").touch()
        address = stack.enter_context(exporter(estate)).url.removeprefix("http://")
        prometheus = stack.enter_context(watched(folder, {"estate": [address]}, {"estate": f"{SCRAPE_S}s"}))
        time.sleep(3 * SCRAPE_S)
        config = folder / "iace.toml"
        config.write_text(configuration(prometheus.url, folder))
        limit_s = READY_S + options.seconds
        stack.enter_context(busy(options.busy, limit_s))
        iace = iace_govern(config, limit_s, ready=f"/api/explain/{estate.names[-1]}")
        stack.callback(iace.stop)
        begin_s = time.monotonic()
        iace.start(READY_S)
        rows: dict[str, object] = {"connected after": f"{time.monotonic() - begin_s:.0f} s"}
        while not iace_answers(config, GOVERNS):
            iace.check()
            time.sleep(0.1)
        rows["governing after"] = f"{time.monotonic() - begin_s:.0f} s"
        pids = find_process("-m controller govern"), find_process("--storage.tsdb.path")
        begin_s, before_s = time.time(), [cpu_s(pid) for pid in pids]
        estate.fail()
        time.sleep(options.seconds)
        minutes = (time.time() - begin_s) / 60.0
        (iace_s, called), (peer, _) = ((cpu_s(pid) - was) / minutes for pid, was in zip(pids, before_s, strict=True))
        rows |= {
            "CPU time a minute: IACE": f"{iace_s:.1f} s",
            "CPU time a minute: the balancer's program": f"{called:.1f} s",
            "CPU time a minute: Prometheus": f"{peer:.1f} s",
            "IACE's memory, at most": f"{memory_mb(pids[0]):.0f} MB",
            **drains(estate, (folder / "changes").read_text().splitlines(), begin_s),
            "connections to Prometheus lost": (folder / "iace" / "output").read_text().count(LOST_MESSAGE),
        }
    header = (f"{options.services:,} services of {options.servers:,} servers", "measured")
    figures.publish("estate", {"cost": [header, *rows.items()]}, options.save)


if __name__ == "__main__":
    main()
