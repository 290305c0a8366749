"""Runs each recipe on its real program with a real Prometheus, beside a control and fixed values.

    python benchmarks/bench_recipes.py

It needs the packages in `.ci/packages`, and takes about 25 minutes. Each trouble has three copies of its program at the
same time: IACE governs one, one keeps the owner's value, and one goes through fixed values. All are judged by their
clients' records: the violation is by how much these miss the limits, as a share of them, in every ten seconds.

Then a new daemon finds the control's limit broken, and a quiet one watches 20 KPIs.
"""

import argparse
import signal
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import figures

from testbed.recipes.cache import Cache
from testbed.recipes.pool import HotRows, Pool
from testbed.recipes.quiet import quiet_cpu_share
from testbed.recipes.stack import Stack
from testbed.recipes.web import Proxy, Workers

TROUBLES: dict[str, tuple[str, type[Stack]]] = {
    "redis": ("Redis: four times the keys", Cache),
    "haproxy": ("HAProxy: 2.5 times the requests", Proxy),
    "gunicorn": ("gunicorn: 2.75 times the requests", Workers),
    "pgbouncer": ("PgBouncer: four times the clients", Pool),
    "hot-rows": ("PgBouncer: all want the same few rows", HotRows),
}
SCRAPE_S = 15
CALM_S = 150.0
SETTLED_FROM_S = 600.0
LOGS_LAG_S = 10.0  # until the clients have recorded a request
FIRST_STEP_MAX_S = 300.0


def run_trouble(directory: Path, minutes: int, name: str) -> tuple[object, ...]:
    """The row of one trouble."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that its servers end
    title, kind = TROUBLES[name]
    with ExitStack() as stacks:
        governed, control, fixed = (stacks.enter_context(kind(directory / name / role)) for role in ("iace", "a", "b"))
        governed.monitor(SCRAPE_S)
        control.monitor(SCRAPE_S)
        daemon = governed.govern()
        began_s = time.time()
        time.sleep(CALM_S)
        for stack in (governed, control, fixed):
            stack.begin_trouble()
        trouble_s, turn_s = time.time(), 60.0 * minutes / len(kind.fixed_values)
        turns_s = {}
        for value in kind.fixed_values:
            fixed.set_value(value)
            turns_s[value] = time.time()
            while (left_s := turns_s[value] + turn_s - time.time()) > 0.0:
                time.sleep(min(60.0, left_s))
                now_s = time.time() - LOGS_LAG_S
                latest = (f"{stack.violation(now_s - 50.0, now_s):.2f}" for stack in (governed, control, fixed))
                progress = f"{name}, {(now_s - trouble_s) / 60:.0f} min: IACE has {governed.value()}, fixed is {value}"
                print(f"{progress}; violations of IACE, the control and that: {', '.join(latest)}", file=sys.stderr)
        ended_s, healed_value = time.time(), governed.value()
        daemon.check()
        time.sleep(LOGS_LAG_S)
        daemon.stop()
        # A fixed value is judged once the program has settled at it.
        by_value = {value: fixed.violation(at_s + turn_s / 2.0, at_s + turn_s) for value, at_s in turns_s.items()}
        best = min(by_value, key=by_value.__getitem__)
        alone, healed = (stack.violation(trouble_s + SETTLED_FROM_S, ended_s) for stack in (control, governed))
        whole = " / ".join(f"{stack.violation(began_s, ended_s):.2f}" for stack in (governed, control))
        first_step_s = seconds_to_first_step(control)
    values = ((kind.owners_value, alone), (best, by_value[best]), (healed_value, healed))
    gain = f"{100 * (alone - healed) / (alone - by_value[best]):.0f} %" if alone > by_value[best] else "–"
    return title, *(f"{value}: {violation:.2f}" for value, violation in values), gain, whole, first_step_s


def seconds_to_first_step(stack: Stack) -> str:
    """The time from the start of a daemon until the program has another value."""
    started_s = time.monotonic()
    stack.govern()
    while stack.value() == stack.owners_value:
        if time.monotonic() - started_s > FIRST_STEP_MAX_S:
            return f"over {FIRST_STEP_MAX_S:.0f} s"
        time.sleep(1.0)
    return f"{time.monotonic() - started_s:.0f} s"


def main() -> None:
    """Print the tables."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("troubles", nargs="*", choices=TROUBLES, help="by default all")
    parser.add_argument("--minutes", type=int, default=18, help="for which each trouble lasts; over 10")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="where the files of all programs stay")
    figures.add_save_option(parser)
    options = parser.parse_args()
    names = options.troubles or list(TROUBLES)
    with tempfile.TemporaryDirectory() as temporary, ProcessPoolExecutor(len(names) + 1) as pool:
        directory = options.keep or Path(temporary)
        quiet = pool.submit(quiet_cpu_share, directory / "quiet", SCRAPE_S, 60.0 * options.minutes)
        rows = list(pool.map(partial(run_trouble, directory, options.minutes), names))
        cpu = [("a quiet daemon with 20 KPIs", "share of a core"), ("CPU time", f"{100 * quiet.result():.2f} %")]
    values = ("the owner's value: violation", "the best fixed value", "IACE's value")
    header = ("trouble", *values, "share of the best gain", "whole run: IACE / control", "first step after a start")
    figures.publish("recipes", {"troubles": [header, *rows], "cpu": cpu}, options.save)


if __name__ == "__main__":
    main()
