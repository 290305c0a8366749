"""Measures what a year of age costs, and what a daemon computes and writes, alone or beside another commit.

    python benchmarks/bench_year.py --against main
    python benchmarks/bench_year.py --parts age

*age* runs commands on the data directories of `testbed/simulated/aged_directory.py`, for 20 services of six servers.
*daemon* governs 600 healthy servers in real time, with all commits at once. Its bytes count only with `--minutes` above
30, since samples are filed every half hour. HAProxy is real, and its requests are generated. All times are CPU times.
It needs GNU time.
"""

import argparse
import compileall
import http.server
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import figures

from metrics.time_text import iso_time
from testbed.real.child_process import ChildProcess, answers
from testbed.real.fleet_governor import GOVERNS, iace_environment
from testbed.real.large_site import LargeSite, at_haproxy
from testbed.real.served import ServedHttp
from testbed.simulated.aged_directory import DAY_S, Age, write_aged

ROOT = Path(__file__).resolve().parents[1]
PACKAGES = ("controller", "metrics", "state", "qecs")
IACE = (sys.executable, "-P", "-m", "controller")
DAYS = (1, 365)
RATE = 40.0
SETTLING_S = 20.0  # after a start
STATUS_RUNS = 5


class Cost(NamedTuple):
    """What a command, or a daemon so far, has used."""

    cpu_s: float
    memory_mb: float


class Receiver(http.server.BaseHTTPRequestHandler):
    """Accepts every message."""

    def do_POST(self) -> None:
        """Read it, and answer without content."""
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response_only(204)
        self.end_headers()


class Installation:
    """The IACE in `checkout`, with the data directory `data` in `directory`."""

    def __init__(self, checkout: Path, directory: Path) -> None:
        self.checkout = checkout
        self.directory = directory
        self._environment = {**iace_environment({"api.port": 0}), "PYTHONPATH": str(checkout)}
        self._pid = ""
        self.output = b""  # of the latest command

    def run(self, *arguments: str) -> Cost:
        """Run a command, which must succeed."""
        # A child's peak memory is at least that of its parent, so a small process starts it.
        timed = ["time", "--format", "%U %S %M", *IACE, *arguments, "--data-dir", "data"]
        done = subprocess.run(timed, cwd=self.directory, env=self._environment, capture_output=True, check=False)
        self.output = done.stdout
        if done.returncode:
            sys.exit(f"iace {' '.join(arguments)} has failed: {done.stderr.decode()}")
        user_s, system_s, memory_kib = map(float, done.stderr.split()[-3:])
        return Cost(user_s + system_s, memory_kib * 1024 / 1e6)

    @contextmanager
    def governing(self, site: LargeSite, seconds: float, *flags: str) -> Iterator[None]:
        """Let a daemon govern the site, once it is ready."""
        with at_haproxy(site, self.directory) as balancer, self.serving(["govern", *balancer, *flags], seconds):
            yield

    @contextmanager
    def serving(self, arguments: Sequence[str], seconds: float, ready: str = GOVERNS) -> Iterator[None]:
        """Run a command that serves HTTP, once it answers at the path `ready`."""
        command = [*IACE, *arguments, "--data-dir", "data"]
        server = ChildProcess(
            command, self.directory, lambda: bool(self.url) and answers(self.url + ready), seconds, self._environment
        )
        try:
            server.start()
            (self._pid,) = Path(f"/proc/{server.pid}/task/{server.pid}/children").read_text().split()
            yield
        finally:
            server.stop()

    @property
    def url(self) -> str:
        """The address at which the running command answers; "" until it has printed that."""
        output = (self.directory / "output").read_text(encoding="utf-8")
        urls = re.findall(r"(?:answers|serves|serving).* (http://[\d.:]+)", output)
        return urls[-1] if urls else ""

    def daemon_cost(self) -> Cost:
        """What the running daemon has used so far."""
        fields = Path(f"/proc/{self._pid}/stat").read_text().rpartition(")")[2].split()
        cpu_s = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
        return Cost(cpu_s, self._figure("status", "VmHWM") * 1024 / 1e6)

    def written_bytes(self) -> int:
        """What the running daemon has written to files so far."""
        return self._figure("io", "wchar")

    def _figure(self, file: str, name: str) -> int:
        return int(Path(f"/proc/{self._pid}/{file}").read_text().partition(f"{name}:")[2].split()[0])


def costs_at(iace: Installation, age: Age) -> dict[str, Cost]:
    """The cost of each question, and of a start, with a data directory of this age."""
    if age.is_cluster:
        return {"`iace history` of a QECS cluster": iace.run("history")}
    at_s, server = [incident for incident in age.incidents() if incident[1].startswith("app0/")][-1]
    costs = {
        "`iace history`": iace.run("history"),
        "`iace explain --at`": iace.run("explain", server, "--at", iso_time(at_s)),
        "`iace report --html --last 20h`": iace.run("report", "--html", "page.html", "--last", "20h"),
    }
    # With a destination for messages, it also searches the last weeks for patterns.
    site = LargeSite(age.services, 24, RATE, seed=1)
    with ServedHttp(Receiver) as receiver, iace.governing(site, 900.0, "--notify", receiver.url):
        time.sleep(SETTLING_S)
        costs[f"a start, and its first {SETTLING_S:.0f} s"] = iace.daemon_cost()
        for last in ("20h", "7d"):
            before = iace.daemon_cost()
            client = iace.run("report", "--last", last)
            daemon = iace.daemon_cost()
            both = Cost(client.cpu_s + daemon.cpu_s - before.cpu_s, client.memory_mb + daemon.memory_mb)
            costs[f"`iace report --last {last}`, with the daemon"] = both
    return costs


def age_table(checkouts: Mapping[str, Path], folder: Path) -> list[list[str]]:
    """A row for each question, with the costs of each commit on each day."""
    rows: dict[str, list[str]] = {}
    for is_cluster in (False, True):
        columns: dict[tuple[str, int], dict[str, Cost]] = {}
        for days in DAYS:
            age = Age(days=days, until_s=int(time.time()) // 3600 * 3600, is_cluster=is_cluster)
            write_aged(folder / "aged", age)
            for name, checkout in checkouts.items():
                shutil.copytree(folder / "aged", folder / "run" / "data")
                columns[name, days] = costs_at(Installation(checkout, folder / "run"), age)
                shutil.rmtree(folder / "run")
            shutil.rmtree(folder / "aged")
        for title in columns[next(iter(columns))]:
            costs = (columns[name, days][title] for name in checkouts for days in DAYS)
            rows[title] = [f"{cost.cpu_s:.2f} s, {cost.memory_mb:.0f} MB" for cost in costs]
    header = ["", *(f"{name}, day {days}" for name in checkouts for days in DAYS)]
    return [header, *([title, *cells] for title, cells in rows.items())]


def daemon_table(checkouts: Mapping[str, Path], folder: Path, minutes: float) -> list[list[str]]:
    """The rates of each commit's daemon, and the cost of asking it for its status."""
    installations = [Installation(checkout, folder / str(number)) for number, checkout in enumerate(checkouts.values())]
    with ExitStack() as stack:
        for iace in installations:
            iace.directory.mkdir()
            stack.enter_context(iace.governing(LargeSite(100, 24, RATE, seed=1), 60.0 * minutes + 600.0))
        time.sleep(SETTLING_S)
        before = [(iace.daemon_cost().cpu_s, iace.written_bytes()) for iace in installations]
        time.sleep(60.0 * minutes)
        after = [(iace.daemon_cost().cpu_s, iace.written_bytes()) for iace in installations]
        status_s = [min(iace.run("status").cpu_s for _ in range(STATUS_RUNS)) for iace in installations]
    cpu_s = [(end[0] - start[0]) / minutes for start, end in zip(before, after, strict=True)]
    written_gb = [
        (end[1] - start[1]) / 1e9 * DAY_S / (60.0 * minutes) for start, end in zip(before, after, strict=True)
    ]
    return [
        ["600 healthy servers", *checkouts],
        ["the daemon's CPU time a minute", *_with_ratio(cpu_s, "s")],
        ["written a day", *_with_ratio(written_gb, "GB")],
        ["`iace status`", *_with_ratio(status_s, "s")],
    ]


def _with_ratio(values: list[float], unit: str) -> list[str]:
    *measurements, reference = values
    return [*(f"{value:.2f} {unit} ({value / reference:.2f})" for value in measurements), f"{reference:.2f} {unit}"]


def main() -> None:
    """Print a table for each part."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--against", metavar="COMMIT", help="also measure this commit")
    parser.add_argument("--parts", nargs="+", choices=("age", "daemon"), default=["age", "daemon"])
    parser.add_argument("--minutes", type=float, default=31.0, help="for which the daemons are measured")
    figures.add_save_option(parser)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="iace-") as name:
        folder = Path(name)
        checkouts = {"this commit": ROOT}
        if options.against:
            checkouts[options.against] = figures.checkout_of(options.against, folder / "other")
        for package in (checkout / package for checkout in checkouts.values() for package in PACKAGES):
            compileall.compile_dir(package, quiet=1)  # as pip does when it installs IACE
        if "age" in options.parts:
            figures.publish("year", {"age": age_table(checkouts, folder)}, options.save)
        if "daemon" in options.parts:
            figures.publish("daemon", {"rates": daemon_table(checkouts, folder, options.minutes)}, options.save)


if __name__ == "__main__":
    main()
