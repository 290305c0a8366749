"""Measures the CPU time of IACE's heaviest jobs.

    python benchmarks/bench_slow_paths.py
    python benchmarks/bench_slow_paths.py --against main    # beside another commit in the same run

All inputs are generated. Two commits take turns, and each backtest must print the same text in both. A daemon governs
a reference cluster over HTTP, sends to a receiver that accepts everything, and is scraped every five seconds. It needs
GNU time. `bench_logs.py` compares a large log with GoAccess.
"""

import argparse
import compileall
import http.server
import random
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import figures
import numpy as np
from installation import Installation

from testbed.real.served import ServedHttp
from testbed.simulated.aged_directory import DAY_S, Age, write_aged
from testbed.simulated.log_lines import ZERO_S, Request, log_text

Row = list[str]

PACKAGES = ("controller", "metrics", "state", "qecs")
RUNS = 3
TABLE_SERVERS = 100
TABLE_STEP_S = 15
LOG_LINES = 72_000
LOG_RATE = 20
NODES = 5000
SCRAPE_S = 5
SCRAPES = 8
QUESTIONS = 50


class Receiver(http.server.BaseHTTPRequestHandler):
    """Accepts every message."""

    def do_POST(self) -> None:
        """Read it, and answer without content."""
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response_only(204)
        self.end_headers()


def write_table(path: Path, seed: int) -> None:
    """Write a day with ordinary noise in errors and response times, in which one server fails for twenty minutes."""
    rng = np.random.default_rng(seed)
    times_s = np.arange(0, DAY_S, TABLE_STEP_S)
    shape = (len(times_s), TABLE_SERVERS)
    failing = rng.uniform(0.0, 0.004, shape)
    onset_s = rng.uniform(0.2, 0.8) * DAY_S
    failing[(times_s >= onset_s) & (times_s < onset_s + 1200.0), rng.integers(TABLE_SERVERS)] = 0.3
    requests = rng.poisson(300, shape)
    errors = rng.binomial(requests, failing)
    latency_ms = rng.normal(50.0, 4.0, shape)
    with path.open("w", encoding="utf-8") as file:
        file.write("time,server,requests,errors,latency_ms\n")
        for row, server in np.ndindex(shape):
            cells = f"{requests[row, server]},{errors[row, server]},{latency_ms[row, server]:.1f}"
            file.write(f"{ZERO_S + times_s[row]},web-{server},{cells}\n")


def logged_requests(seed: int) -> Iterator[Request]:
    """Yield an hour of requests to six servers, of which one fails three in ten for ten minutes."""
    rng = random.Random(seed)  # noqa: S311 - generated traffic
    onset_s = rng.uniform(900.0, 2400.0)
    for number in range(LOG_LINES):
        at_s = number / LOG_RATE
        is_bad = number % 6 == 0 and 0.0 <= at_s - onset_s < 600.0
        yield Request(
            end_s=ZERO_S + at_s,
            service="shop",
            server=f"10.0.1.{1 + number % 6}:8080",
            status=500 if rng.random() < (0.3 if is_bad else 0.001) else 200,
            ms=round(rng.lognormvariate(3.4, 0.35)),
            path=rng.choice(("/", "/cart", "/search", "/items/1")),
            client=f"198.51.100.{rng.randrange(1, 200)}",
            number=number,
        )


def backtest_row(title: str, installations: Sequence[Installation], source: Path) -> Row:
    """The quickest of some backtests of a file."""
    runs = [[iace.run("backtest", "--from", str(source)).cpu_s for iace in installations] for _ in range(RUNS)]
    if len({iace.output for iace in installations}) > 1:
        print(*(iace.output.decode() for iace in installations), sep="\n", file=sys.stderr)
        title += " (the texts differ)"
    return _row(title, np.min(runs, axis=0).tolist(), "{:.2f} s")


def daemon_rows(installations: Sequence[Installation]) -> Iterator[Row]:
    """The daemons run at the same time, since each takes minutes to pass its phases."""
    with ThreadPoolExecutor() as pool:
        ticks_ms, questions_ms = zip(*pool.map(_daemon_ms, installations), strict=True)
    yield _row(f"a daemon's tick at {NODES:,} nodes", ticks_ms, "{:.0f} ms")
    yield _row("`/api/nodes?limit=10` there", questions_ms, "{:.0f} ms")


def _daemon_ms(iace: Installation) -> tuple[float, float]:
    """The cost of a tick, and of a question about the worst nodes."""
    cluster = Installation(figures.ROOT, iace.directory / "cluster")
    cluster.directory.mkdir()
    with (
        ServedHttp(Receiver) as influxdb,
        cluster.serving(["qecs", "serve", "--nodes", f"{NODES}", "--port", "0"], 900, "/nodes"),
    ):
        settings = f'plant.kind = "http"\nplant.url = "{cluster.url}"\ninfluxdb.url = "{influxdb.url}"\n'
        settings += "api.burst = 1e6\n"  # a slow answer counts as many requests
        (iace.directory / "cluster.toml").write_text(settings, encoding="utf-8")
        with iace.serving(["govern", "--config", "cluster.toml"], 900):
            tick_ms = _busy_ms(iace, "/metrics", SCRAPES) / (SCRAPES * SCRAPE_S)
            return tick_ms, _busy_ms(iace, "/api/nodes?limit=10", QUESTIONS, pause_s=0.0) / QUESTIONS


def history_mb(iace: Installation, days: int) -> float:
    """The memory for all KPIs of a cluster as CSV."""
    folder = iace.directory / f"{days}-days"
    write_aged(folder / "data", Age(days=days, until_s=int(time.time()) // 3600 * 3600, is_cluster=True))
    return Installation(iace.checkout, folder).run("history", "--format", "csv").memory_mb


def _busy_ms(iace: Installation, path: str, times: int, pause_s: float = SCRAPE_S) -> float:
    """The daemon's CPU time while a path is read so many times, with its ticks."""
    before_s = iace.daemon_cpu_s()
    for _ in range(times):
        with urllib.request.urlopen(iace.url + path, timeout=60) as answer:  # noqa: S310 - our own daemon
            answer.read()
        time.sleep(pause_s)
    return 1000.0 * (iace.daemon_cpu_s() - before_s)


def _row(title: str, values: Sequence[float], form: str) -> Row:
    ratio = [f"{values[0] / other:.2f}" for other in values[1:]]
    return [title, *map(form.format, values), *ratio]


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--against", metavar="COMMIT", help="measure this one too")
    parser.add_argument("--seed", type=int, default=1, help="of the inputs")
    figures.add_save_option(parser)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="iace-") as name:
        folder = Path(name)
        checkouts = [figures.ROOT]
        header = ["job", "CPU time, or memory"]
        if options.against:
            checkouts.append(figures.checkout_of(options.against, folder / "other"))
            header += [options.against, "ratio"]
        installations = [Installation(checkout, folder / f"{number}") for number, checkout in enumerate(checkouts)]
        for iace in installations:
            iace.directory.mkdir()
            for package in PACKAGES:
                compileall.compile_dir(iace.checkout / package, quiet=1)  # as pip does when it installs IACE
        write_table(folder / "day.csv", options.seed)
        (folder / "access.log").write_text(log_text("nginx", logged_requests(options.seed)), encoding="utf-8")
        rows = [
            header,
            backtest_row(f"backtest of a day of {TABLE_SERVERS} servers, as CSV", installations, folder / "day.csv"),
            backtest_row(f"backtest of {LOG_LINES:,} log lines with a fault", installations, folder / "access.log"),
            *daemon_rows(installations),
            _row("`iace history --format csv` of a day", [history_mb(iace, 1) for iace in installations], "{:.0f} MB"),
            _row("the same of a week", [history_mb(iace, 7) for iace in installations], "{:.0f} MB"),
        ]
    figures.publish("slow_paths", {"costs": rows}, options.save)


if __name__ == "__main__":
    main()
