"""Compares the CPU time of this tree with that of another checkout, such as an earlier release.

Both sides run at the same time on one core, so that a busy machine slows them alike. The daemons govern the simulated
cluster, and 20 servers behind one real HAProxy as a dry run.

    git worktree add --detach ../release COMMIT
    python benchmarks/diagnostics/bench_release.py ../release [--rounds 3] [--seconds 30] [--only run]
"""

import argparse
import compileall
import http.client
import os
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

HERE = Path(__file__).resolve().parents[2]
PACKAGES = ("controller", "metrics", "qecs", "state")
SERVERS, REQUESTS_PER_S = 20, 200
HAPROXY = """global
    stats socket {socket} level admin
defaults
    mode http
    timeout connect 5s
    timeout client 30s
    timeout server 30s
frontend application
    bind 127.0.0.1:{application}
    http-request return status 200
listen shop
    bind 127.0.0.1:{front}
"""


def cpu_s(trees: Sequence[Path], arguments: Sequence[str], seconds: float | None = None) -> list[float]:
    """User and system time of `iace` in each tree; with `seconds` it is stopped after that time."""
    with ExitStack() as stack:
        processes = []
        for tree in trees:
            environment = {**os.environ, "PYTHONPATH": str(tree), "IACE_API__PORT": str(free_port())}
            process = subprocess.Popen(
                [sys.executable, "-m", "controller", *arguments],
                cwd=stack.enter_context(tempfile.TemporaryDirectory()),
                env=environment,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
            )
            os.sched_setaffinity(process.pid, {min(os.sched_getaffinity(0))})
            processes.append(process)
        if seconds is not None:
            time.sleep(seconds)
            for process in processes:
                os.kill(process.pid, signal.SIGTERM)
        used = []
        for process in processes:
            _, status, usage = os.wait4(process.pid, 0)
            process.returncode = os.waitstatus_to_exitcode(status)
            used.append(usage.ru_utime + usage.ru_stime)
    codes = {process.returncode for process in processes}
    if codes - {0, 128 + signal.SIGTERM}:
        raise SystemExit(f"iace {' '.join(arguments)} ended with exit codes {sorted(codes)}")
    return used


def free_port() -> int:
    """A port that nothing listens on."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


@contextmanager
def busy_haproxy() -> Iterator[Path]:
    """The socket of a HAProxy whose healthy servers get requests."""
    with tempfile.TemporaryDirectory() as directory:
        admin, config = Path(directory, "admin.sock"), Path(directory, "haproxy.cfg")
        application, front = free_port(), free_port()
        servers = "".join(f"    server web{number} 127.0.0.1:{application}\n" for number in range(SERVERS))
        config.write_text(HAPROXY.format(socket=admin, application=application, front=front) + servers)
        with subprocess.Popen(["haproxy", "-db", "-f", config], stderr=subprocess.DEVNULL) as haproxy:
            done = threading.Event()
            client = threading.Thread(target=send_requests, args=(front, done))
            try:
                while not admin.exists() and haproxy.poll() is None:
                    time.sleep(0.05)
                client.start()
                yield admin
            finally:
                done.set()
                client.join()
                haproxy.terminate()


def send_requests(port: int, done: threading.Event) -> None:
    """Send requests until `done`."""
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
        while not done.wait(1 / REQUESTS_PER_S):
            connection.request("GET", "/")
            connection.getresponse().read()


def main() -> None:
    """Print the ratios."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("other", type=Path, help="the other checkout")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=30.0, help="for which each daemon runs")
    parser.add_argument("--only", nargs="+", choices=("help", "run", "cluster", "haproxy"))
    options = parser.parse_args()
    trees = (options.other.resolve(), HERE)
    for tree in trees:
        for package in PACKAGES:
            compileall.compile_dir(tree / package, quiet=1)

    def compare(name: str, arguments: Sequence[str], rounds: int, seconds: float | None = None) -> None:
        pairs = [cpu_s(trees, arguments, seconds) for _ in range(rounds)]
        ratios = sorted(current / other for other, current in pairs)
        other_s, ours_s = map(statistics.median, zip(*pairs, strict=True))
        spread = f"{ratios[0]:.2f} to {ratios[-1]:.2f}"
        print(
            f"{name:<8} {ours_s:.2f} s against {other_s:.2f} s: {statistics.median(ratios):.2f} ({spread})", flush=True
        )

    chosen = options.only or ("help", "run", "cluster", "haproxy")
    if "help" in chosen:
        compare("help", ["--help"], 5 * options.rounds)
    if "run" in chosen:
        compare("run", ["run"], options.rounds)
    if "cluster" in chosen:
        compare("cluster", ["govern"], options.rounds, options.seconds)
    if "haproxy" in chosen:
        with busy_haproxy() as admin:
            compare("haproxy", ["govern", "--dry-run", "--haproxy", str(admin)], options.rounds, options.seconds)


if __name__ == "__main__":
    main()
