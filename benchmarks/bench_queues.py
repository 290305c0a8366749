"""Measures what users get with IACE and without it, on simulated servers that have workers and queues.

Each seed is a service with 2 to 30 servers at 10 to 95 % of their capacity, with or without a fault
(`testbed/simulated/queueing_servers.py`). It gets the same requests twice. IACE has its default settings, and judges by
the balancer's counters or by a real Prometheus.

    python benchmarks/bench_queues.py --fleets 200 --seed 5000    # the figures
    python benchmarks/bench_queues.py --only 17                   # one fleet, with all that IACE did

The score is the users' mean waiting time, in which a failed request counts as 10 s more. Queues depend on chance, so a
fleet counts as worse off if its score with IACE exceeds the score without it by more than 2 % or 5 ms, plus three
standard deviations of eight runs without IACE in which the balancer passes over one turn in fifty. The exit code is 1
if any is.

The *oracle* knows the bad servers and the time of their fault, and gives them the best of five weights, chosen
afterwards; without weights it can only drain them. Where it gains more than 2 % and 5 ms, IACE's *share* is the part of
that gain that it reaches, and at most 100 %. The figure is the mean over these fleets. *Changes* are those of any
weight, in the median fleet with a fault; `--reloads` simulates a balancer at which each costs a reload.

A server is *suspect* if its status says so in any tick, and *named* once IACE reports that it is bad or may hang. It is
*shown* if it is named, or if `iace status` lists it as slower than its peers, which raises no alert. A bad server
counts only during its fault. The row "with a clear fault" leaves out the fleets whose fault is *slight*: without IACE
it fails no request, and makes its servers at most 1.55 times as slow as their peers. Healthy disks in production do
that for minutes, and stuck workers may make no difference at all.
"""

from __future__ import annotations

import argparse
import os
import statistics
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # before numpy is imported

import figures
import numpy as np

from testbed.real.writable_prometheus import WritablePrometheus
from testbed.simulated.compared_fleets import LOADS, Comparison, compare


def compare_all(options: argparse.Namespace, seeds: Sequence[int]) -> list[Comparison]:
    """Run these fleets with one Prometheus, and print those of interest."""
    comparisons = []
    with tempfile.TemporaryDirectory(prefix="iace-queues-") as folder, WritablePrometheus(Path(folder)) as prometheus:
        for number, seed in enumerate(seeds):
            own = compare(seed, number, prometheus, shows_events=bool(options.only), reloads=options.reloads)
            comparisons.append(own)
            if options.verbose or options.only or own.is_worse or own.healthy_drained:
                print(f"{'WORSE OFF ' * own.is_worse}{own}", flush=True)
    return comparisons


def mean_share(comparisons: Sequence[Comparison]) -> str:
    """IACE's mean share of the oracle's gain, in the fleets where the oracle gains."""
    shares = [fleet.share for fleet in comparisons if fleet.share is not None]
    return f"{100 * statistics.mean(shares):.0f} %" if shares else "no gain"


def gains(comparisons: Sequence[Comparison]) -> Iterator[Sequence[object]]:
    """What users get by load, source and weights; means are over fleets."""
    parts: dict[str, Callable[[Comparison], bool]] = {
        **{f"{load:.0%} busy": lambda fleet, load=load: fleet.service.load == load for load in LOADS},
        "50 to 85 % busy": lambda fleet: 0.5 <= fleet.service.load <= 0.85,
        "by counters": lambda fleet: not fleet.scrape_s,
        "by Prometheus": lambda fleet: bool(fleet.scrape_s),
        "with weights": lambda fleet: fleet.service.has_weights,
        "without weights": lambda fleet: not fleet.service.has_weights,
        "all": lambda _: True,
    }
    yield "services", "number", "score without / with IACE, s", "worse off", "the oracle gains in", "share of its gain"
    for name, selects in parts.items():
        if part := list(filter(selects, comparisons)):
            scores_s = np.mean([(fleet.without.cost_s, fleet.with_iace.cost_s) for fleet in part], axis=0)
            worse, gaining = sum(fleet.is_worse for fleet in part), sum(fleet.share is not None for fleet in part)
            yield name, len(part), "{:.2f} / {:.2f}".format(*scores_s), worse, gaining, mean_share(part)


def verdicts(comparisons: Sequence[Comparison]) -> Iterator[Sequence[object]]:
    """What IACE has said of bad and of healthy servers, and done to them."""
    clear = [fleet for fleet in comparisons if not fleet.is_slight]
    yield "servers", "number", "suspect", "shown", "named", "isolated"
    for name, part in (("bad", comparisons), ("bad, with a clear fault", clear)):
        yield name, *np.sum([(*fleet.bad, fleet.found) for fleet in part] or [[0] * 5], axis=0)
    drained = sum(fleet.healthy_drained for fleet in comparisons)
    lowered = sum(fleet.healthy_lowered for fleet in comparisons)
    yield (
        "healthy",
        *np.sum([fleet.healthy for fleet in comparisons], axis=0),
        f"{drained} drains, {lowered} lower weights",
    )


def changes(comparisons: Sequence[Comparison]) -> Iterator[Sequence[object]]:
    """How often the weights have changed."""
    yield "changes of weights", "median", "most"
    for name, has_fault in (("in a service with a fault", True), ("in a healthy service", False)):
        if counts := [fleet.changes for fleet in comparisons if bool(fleet.service.fault) == has_fault]:
            yield name, f"{statistics.median(counts):g}", max(counts)


def main() -> int:
    """Print each fleet that is worse off or lost a healthy server, then the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--fleets", type=int, default=20, help="how many are run (default 20)")
    parser.add_argument("--seed", type=int, default=0, help="that of the first fleet (default 0)")
    parser.add_argument("--only", type=int, nargs="+", metavar="SEED", help="run these, and list what IACE did")
    parser.add_argument("--verbose", action="store_true", help="list every fleet")
    parser.add_argument("--reloads", action="store_true", help="a change of weights costs a reload, as at nginx")
    parser.add_argument("--jobs", type=int, default=1, help="processes that share the fleets (default 1)")
    figures.add_save_option(parser)
    options = parser.parse_args()
    seeds = options.only or range(options.seed, options.seed + options.fleets)
    with ProcessPoolExecutor(options.jobs) as pool:
        parts = pool.map(partial(compare_all, options), [seeds[job :: options.jobs] for job in range(options.jobs)])
        comparisons = [comparison for part in parts for comparison in part]
    if not options.only:
        tables = {"gains": gains(comparisons), "verdicts": verdicts(comparisons), "changes": changes(comparisons)}
        figures.publish("queues", tables, options.save)
        print(f"{mean_share(comparisons)} of the oracle's gain")
    return int(any(own.is_worse for own in comparisons))


if __name__ == "__main__":
    sys.exit(main())
