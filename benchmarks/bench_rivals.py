"""Compares what users get from real, tuned balancers, alone and with IACE, while one of six servers is bad.

    python benchmarks/bench_rivals.py --seeds 9001 9002 9003 --results a.json    # never tune with seeds from 9000 on
    python benchmarks/bench_rivals.py --rates 50 --workers 0 2 --faults slower hangs --rows 1 --results b.json
    python benchmarks/bench_rivals.py --seconds 400 --setups nginx nginx+iace
    python benchmarks/bench_rivals.py --load a.json b.json --check            # only the tables of earlier runs

A row is one combination of fault, rate, length, workers and seed. All setups get its requests at the same time, each
with its own servers. A batch of rows takes about 90 s more than its fault. Keep the processors less than two thirds
busy: a run in which the benchmark's own loop lagged is listed as spoilt, and a later file of --load replaces it.
With --save nothing is saved if a run is spoilt.

With --check the exit code is 1 if a run is spoilt, or a line of the table misses a goal:

- Tuned HAProxy with IACE is within 0.2 points of the best balancer alone.
- No balancer is worse with IACE than alone, by more than chance.
- If a server answers only 404, ten times fewer requests fail with IACE than with the same balancer alone. For tuned
  HAProxy that is any balancer alone.
- IACE names the bad server in every run in which it gives more than one bad answer, and no other.

It needs Linux, and the programs of `.ci/packages` and `.ci/conda-packages`.

The servers fail one request in a thousand. A fifth of the requests are POSTs, which no balancer repeats. IACE reads the
counters of HAProxy, and the access log of nginx. An action has the time at which its tick was due, which can be up to a
second early.
"""

import argparse
import gc
import itertools
import math
import os
import resource
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

import figures

from state.journal.journal import Journal
from state.machine.event import EventKind
from testbed.real import background_processes, child_process, rivals_report as report
from testbed.real.rivals_setups import SETUPS, Balancer, iace_beside, journal_of
from testbed.real.rivals_traffic import FAULTS, SLOW_S, Load, Loop, OverloadError, Requests, Row, Service

RATE_MAX, FAULT_MAX_S = 100.0, 3600.0
STAGGER_S = 4.3  # between the rows that share an IACE, so that it does not handle all faults in the same second


class Instance(NamedTuple):
    """A balancer's process, with its service in each of its rows."""

    setup: str
    balancer: Balancer
    services: dict[Row, Service]


def main() -> int:
    """Run the rows or load their results, and print the tables."""
    options = _parse_options()
    results = [result for path in options.load for result in report.load(path)]
    if not options.load:
        started_at = time.monotonic()
        run = partial(run_batch, setups=options.setups, keep=options.keep)
        with ProcessPoolExecutor(options.jobs) as pool:
            for batch in pool.map(run, _batches(options)):
                results += batch
                if options.results:
                    report.save(results, options.results)
        cpu_s, took_s = sum(os.times()[:4]), time.monotonic() - started_at
        print(f"{cpu_s:.0f} s of CPU time in {took_s:.0f} s, {cpu_s * len(options.setups) / len(results):.0f} s a row")
    results = report.merged(results)
    print(f"The loop was at most {1000 * max(result.lag_max_s for result in results):.0f} ms late.")
    ended = [result for result in results if result.requests]
    flaws, misses = report.flaws(results), report.missed_goals(ended)
    figures.publish("rivals", report.tables(ended), None if flaws else options.save)
    for title, lines in (("Spoilt runs", flaws), ("Missed goals", misses)):
        print(f"\n{title}:", *(f"\n- {line}" for line in lines), *([] if lines else ["none"]))
    return int(bool(options.check and (flaws or misses)) or bool(options.save and flaws))


def run_batch(rows: Sequence[Row], setups: Sequence[str], keep: Path | None = None) -> list[report.Result]:
    """Run rows with the same length of fault side by side."""
    open_files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files_max, open_files_max))
    warm_up_s = max(SETUPS[setup].warm_up_s for setup in setups)
    requests = {row: Requests(row, warm_up_s) for row in rows}
    is_shared = any(SETUPS[setup].has_counters and SETUPS[setup].is_governed for setup in setups)
    begins_s = {row: warm_up_s + number * STAGGER_S * is_shared for number, row in enumerate(rows)}  # of each fault
    length_s = begins_s[rows[-1]] + rows[-1].fault_s + 2 * SLOW_S  # a request that is open then is lost anyway
    with tempfile.TemporaryDirectory() as temporary:
        directory = Path(tempfile.mkdtemp(dir=keep) if keep else temporary).resolve()
        with ExitStack() as balancers, closing(Loop()) as loop, ExitStack() as governors:
            instances = [instance for setup in setups for instance in _instances(setup, directory, loop, requests)]
            for instance in instances:
                balancers.enter_context(instance.balancer.daemon)
            _start_governors(instances, governors, length_s)
            gc.freeze()  # a collection of the drawn requests would stall the loop
            start_time, start_at_s = time.monotonic(), time.time()
            services = {
                row: [instance.services[row] for instance in instances if row in instance.services] for row in rows
            }
            loads = {row: Load(loop, requests[row], services[row], start_time + begins_s[row]) for row in rows}
            try:
                loop.run_until(start_time + length_s)
            except OverloadError as error:
                return [report.Result(setup, row, 0, 0, (), flaw=str(error)) for row in rows for setup in setups]
        fault_at_s = {row: start_at_s + begin_s for row, begin_s in begins_s.items()}
        return [result for instance in instances for result in _results(instance, loads, fault_at_s)]


def _instances(setup: str, directory: Path, loop: Loop, requests: dict[Row, Requests]) -> Iterator[Instance]:
    services = {
        row: Service(loop, f"{row.fault}-{number}", row, row_requests, SETUPS[setup].warm_up_s)
        for number, (row, row_requests) in enumerate(requests.items())
    }
    groups = [services] if SETUPS[setup].has_counters else [{row: service} for row, service in services.items()]
    for number, group in enumerate(groups):
        yield Instance(setup, SETUPS[setup].configure(directory / f"{setup}-{number}", [*group.values()]), group)


def _start_governors(instances: Sequence[Instance], running: ExitStack, seconds: float) -> None:
    """Start each IACE, and wait for all: their imports would delay the requests."""
    background_processes.mark()
    balancers = [instance.balancer for instance in instances if SETUPS[instance.setup].is_governed]
    processes = [iace_beside(balancer, seconds + child_process.START_TIMEOUT_S) for balancer in balancers]
    running.callback(background_processes.end)  # the processes that IACE leaves behind to readmit servers
    running.callback(_for_all, child_process.ChildProcess.stop, processes)
    _for_all(child_process.ChildProcess.start, processes)
    for process in processes:
        running.callback(process.check)


def _for_all(function: Callable[[child_process.ChildProcess], object], processes: Sequence) -> None:
    with ThreadPoolExecutor(len(processes) or 1) as pool:
        list(pool.map(function, processes))


def _results(instance: Instance, loads: dict[Row, Load], fault_at_s: dict[Row, float]) -> Iterator[report.Result]:
    events, output = [], ""
    if SETUPS[instance.setup].is_governed:
        with closing(Journal(journal_of(instance.balancer), read_only=True)) as journal:
            events = [entry.event for entry in journal.entries()]
        output = (instance.balancer.daemon.directory / "iace" / "output").read_text(encoding="utf-8")
    ready_s = max((event.at_s for event in events if event.kind is EventKind.PHASE_PASSED), default=math.inf)
    for row, service in instance.services.items():
        is_ready = not SETUPS[instance.setup].is_governed or ready_s < fault_at_s[row]
        steps = report.steps_of(events, service.addresses, fault_at_s[row], output)
        steps = [step for step in steps if step.at_s <= row.fault_s]
        result = report.result_of(instance.setup, row, service, steps, loads[row].lag_s)
        yield result if is_ready else replace(result, flaw=f"{instance.setup} did not govern before the fault")


def _batches(options: argparse.Namespace) -> Iterator[list[Row]]:
    for fault_s, rate in itertools.product(options.seconds, options.rates):
        combinations = itertools.product(options.workers, options.seeds, options.faults)
        rows = [*dict.fromkeys(Row(fault, rate, fault_s, workers, seed) for workers, seed, fault in combinations)]
        for first in range(0, len(rows), options.rows):
            yield rows[first : first + options.rows]


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=[*FAULTS])
    parser.add_argument("--setups", nargs="+", choices=SETUPS, default=[*SETUPS])
    parser.add_argument("--rates", nargs="+", type=float, default=[8.0], help="requests a second for each server")
    parser.add_argument("--seconds", nargs="+", type=float, default=[90.0], help="how long a fault lasts")
    parser.add_argument("--workers", nargs="+", type=int, default=[0], help="of each server; 0 for no queue")
    parser.add_argument("--seeds", nargs="+", type=int, default=[1])
    parser.add_argument("--rows", type=int, default=5, help="in a batch, which share each HAProxy and Envoy")
    parser.add_argument("--jobs", type=int, default=1, help="batches at a time, each in its own process")
    parser.add_argument("--results", type=Path, metavar="FILE", help="write the results as JSON, after each batch")
    parser.add_argument("--load", nargs="+", type=Path, default=[], metavar="FILE", help="merge these; run nothing")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="an existing folder for the logs and journals")
    parser.add_argument("--check", action="store_true", help="exit with 1 if a goal is missed or a run is spoilt")
    figures.add_save_option(parser)
    options = parser.parse_args()
    if options.save and options.load:
        parser.error("--save needs a new run, since the files of --load do not name their commit")
    options.setups = [*dict.fromkeys(options.setups)]
    if not all(1 <= rate <= RATE_MAX for rate in options.rates):
        parser.error(f"expected rates from 1 to {RATE_MAX:.0f}")
    if not all(5 <= fault_s <= FAULT_MAX_S for fault_s in options.seconds):
        parser.error(f"expected faults of 5 to {FAULT_MAX_S:.0f} s")
    if not 1 <= options.rows <= len(FAULTS) or options.jobs < 1 or min(options.workers + options.seeds) < 0:
        parser.error(f"expected 1 to {len(FAULTS)} rows in a batch, at least one job, and no negative workers or seeds")
    return options


if __name__ == "__main__":
    sys.exit(main())
