"""Measures the CPU time of a quiet tick, and of a log whose servers come and go.

    python benchmarks/bench_ticks.py
    python benchmarks/bench_ticks.py --against main    # the ticks beside another commit's

The servers and the logs are simulated. Both sides of each ratio take turns, so that a busy machine slows both alike.

A tick's time includes the simulated balancer's answers, but not the daemon's stores, metrics and API. In the autoscaled
log, a server fails for 8 s every two minutes, and is then replaced. For output as text, the backtest runs the daemon
only until the reported fault is over.
"""

import argparse
import random
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from functools import cache
from pathlib import Path

import figures

from testbed.scoreboard.products import processes_with, product_of
from testbed.simulated.governed_queues import GovernedQueues
from testbed.simulated.log_lines import ZERO_S, Request, log_text
from testbed.simulated.logging_servers import governed_by_log
from testbed.simulated.queueing_servers import Service

SERVERS = 6
SOURCES = {"counters": GovernedQueues, "access log": governed_by_log}
WARM_UP_TICKS = 100
TURNS = 20
TICKS_PER_TURN = 10
LINES = 50_000
LINES_PER_S = 10
REPLACED_EVERY_S = 120
FAILING_S = 8  # before a server leaves
LOG_RUNS = {"text": 3, "json": 1}
PATHS = ("/", "/cart", "/search", "/items/1")


def tick_rows(commit: str | None, seed: int) -> Iterator[tuple[str, ...]]:
    """Yield the table of quiet ticks, with a process for this commit and one for the other, if there is one."""
    yield "a quiet tick with six servers", *(("this commit", commit, "ratio") if commit else ("CPU time",))
    with ExitStack() as stack:
        processes = []
        for product in (None, commit) if commit else (None,):
            process = stack.enter_context(processes_with(stack.enter_context(product_of(product)), jobs=1))
            process.submit(time.time).result()  # it must start before the next product is on the path
            processes.append(process)
        for source in SOURCES:
            turns = [[process.submit(_tick_ms, source, seed).result() for process in processes] for _ in range(TURNS)]
            times_ms = [statistics.mean(times) for times in zip(*turns, strict=True)]
            ratios = [f"{times_ms[0] / other_ms:.2f}" for other_ms in times_ms[1:]]
            yield f"by {source}", *(f"{time_ms:.1f} ms" for time_ms in times_ms), *ratios


def log_rows(seed: int) -> Iterator[tuple[str, ...]]:
    """Yield the table of backtests."""
    yield f"a backtest of {LINES:,} lines", "autoscaled", "lasting servers", "ratio"
    with tempfile.TemporaryDirectory(prefix="iace-") as folder:
        logs = Path(folder, "autoscaled.log"), Path(folder, "lasting.log")
        for log, scales in zip(logs, (True, False), strict=True):
            log.write_text(log_text("nginx", _requests(seed, scales=scales)), encoding="utf-8")
        for output, title in (("text", "as text"), ("json", "with all decisions, as JSON")):
            runs = [[_backtest_s(log, output) for log in logs] for _ in range(LOG_RUNS[output])]
            scaled_s, lasting_s = map(statistics.median, zip(*runs, strict=True))
            yield title, f"{scaled_s:.2f} s", f"{lasting_s:.2f} s", f"{scaled_s / lasting_s:.1f}"


@cache
def _governed(source: str, seed: int) -> GovernedQueues:
    governed = SOURCES[source](Service(seed=seed, servers=SERVERS, load=0.3, rate=20.0, work="steady"))
    governed.tick(WARM_UP_TICKS)
    return governed


def _tick_ms(source: str, seed: int) -> float:
    """Return the mean CPU time of some further ticks, without the simulation of their requests."""
    governed = _governed(source, seed)
    total_s = 0.0
    for _ in range(TICKS_PER_TURN):
        governed.servers.advance_to(governed.servers.now_s + 1.0)
        start_time = time.thread_time()
        governed.decide()
        total_s += time.thread_time() - start_time
    return 1000.0 * total_s / TICKS_PER_TURN


def _requests(seed: int, *, scales: bool) -> Iterator[Request]:
    """Yield requests in round robin. If the service `scales`, its oldest server keeps failing and being replaced."""
    rng = random.Random(seed)  # noqa: S311 - generated traffic
    for number in range(LINES):
        at_s = number / LINES_PER_S
        replaced = int(at_s // REPLACED_EVERY_S) if scales else 0
        is_leaving = scales and number % SERVERS == 0 and at_s % REPLACED_EVERY_S > REPLACED_EVERY_S - FAILING_S
        yield Request(
            end_s=ZERO_S + at_s,
            service="shop",
            server=f"10.0.1.{1 + replaced + number % SERVERS}:8080",
            status=502 if is_leaving else 200,
            ms=round(rng.lognormvariate(3.4, 0.35)),
            path=rng.choice(PATHS),
            client=f"198.51.100.{rng.randrange(1, 200)}",
            number=number,
        )


def _backtest_s(log: Path, output: str) -> float:
    """Return the CPU time of `iace backtest`, including its start."""
    command = [sys.executable, "-m", "controller", "backtest", "--from", str(log), "--format", output]
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run(command, cwd=figures.ROOT, capture_output=True, check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def main() -> None:
    """Print both tables."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--against", metavar="COMMIT", help="compare the ticks with this commit's")
    parser.add_argument("--seed", type=int, default=1, help="of the requests")
    figures.add_save_option(parser)
    options = parser.parse_args()
    tables = {"ticks": tick_rows(options.against, options.seed), "logs": log_rows(options.seed)}
    figures.publish("ticks", tables, options.save)


if __name__ == "__main__":
    main()
