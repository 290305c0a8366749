"""Measures whether IACE drains healthy servers, and whether it finds the bad ones, on ordinary fleets.

Each fleet (`ordinary_fleets.py`) has two hours of data in a Prometheus (`past_prometheus.py`). IACE uses the
configuration that `iace init` proposes, and the backtest shows which servers it would have isolated.

    python benchmarks/diagnostics/bench_verdicts.py --fleets 40              # the figures
    python benchmarks/diagnostics/bench_verdicts.py --fleets 40 --verbose    # every wrong verdict as well
    python benchmarks/diagnostics/bench_verdicts.py --only 17                # one fleet, with all that happened to it

An isolation is wrong if no operator would have drained the server then, by the labels of the simulation. A bad server
counts as found if it is isolated within ten minutes, and the median delay is that of the servers found. A fault is
"only slow" if its requests neither fail nor time out. The intervals have a confidence of 95 %: Wilson's for shares, and
Byar's for rates.
"""

import argparse
import math
import os
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, cast

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # before numpy is imported

import numpy as np

from benchmarks import figures
from controller.commands import preparation
from controller.commands.init import configuration, find_proposal
from controller.config import loader
from controller.config.settings import Config
from controller.fleet.plant import FleetPlant
from controller.replay.fleet import BadNodes, FleetReplay
from state.machine.event import EventKind
from testbed.simulated.competitors import HANGS_S, Isolation, ejections
from testbed.simulated.ordinary_fleets import FAULTS, LEAD_S, LIFE_S, Counts, Event, Fleet, count
from testbed.simulated.past_prometheus import PastPrometheus

FROM_S = 1_767_600_000.0  # start time of each fleet's data
FOUND_S = 600.0  # time within which a bad server must be isolated
LATE_S = 180.0  # time after its end, the longest window, for which a fault still explains an isolation
Z = 1.96  # standard deviations on each side of an interval with a confidence of 95 %
IACE = "IACE"


@dataclass(slots=True)
class Score:
    """The verdicts of one contestant on all fleets.

    Attributes:
        wrong: number of wrong isolations by cause.
        delays_s: for each bad server, by the kind of its fault, from its start to its isolation; infinite if it was
            missed.
        only_slow: the numbers of bad servers without errors that were found (True) and missed (False).
    """

    wrong: Counter[str] = field(default_factory=Counter)
    delays_s: defaultdict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    only_slow: Counter[bool] = field(default_factory=Counter)


def iace(fleet: Fleet, counts: Sequence[Counts]) -> tuple[list[Isolation], dict[int, str]]:
    """The isolations in IACE's backtest, and the reasons for bad servers that it did not isolate."""
    now_s = FROM_S + LEAD_S + LIFE_S
    with closing(PastPrometheus(fleet, counts, FROM_S)) as prometheus:
        config = _proposed(prometheus)
        plant = FleetPlant(prometheus, config.fleet)
        plant.connect(60.0)
        replay = FleetReplay([config], BadNodes(config.gravity.critical))
        for observation in plant.history(FROM_S + LEAD_S, now_s):
            replay.take(observation)
        (outcome,) = replay.outcomes()
    isolations: list[Isolation] = []
    decisions = cast("Sequence[dict[str, Any]]", outcome["decisions"])
    for decision in decisions:
        at_s = decision["at_s"] - FROM_S
        if decision["kind"] == EventKind.ISOLATION_INTENDED:
            server = fleet.names.index(decision["subject"])
            isolations.append(Isolation(server, at_s, reason=decision["data"]["reason"]))
        elif decision["kind"] == EventKind.RESTORATION_INTENDED:
            server = fleet.names.index(decision["subject"])
            last = max(index for index, isolation in enumerate(isolations) if isolation.server == server)
            isolations[last] = replace(isolations[last], until_s=at_s)
    withheld = cast("Sequence[dict[str, Any]]", outcome["withheld"])
    guards = {refusal["subject"]: f"{refusal['guard']} for {refusal['ticks']} ticks" for refusal in withheld}
    return isolations, {fleet.names.index(name): text for name, text in guards.items() if name in fleet.names}


def _proposed(prometheus: PastPrometheus) -> Config:
    """The configuration that `iace init` proposes."""
    parser = argparse.ArgumentParser()
    preparation.add_commands(parser.add_subparsers())
    options = parser.parse_args(["init", "--prometheus", prometheus.url])
    text = configuration(find_proposal(prometheus, options, {}))
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "iace.toml")
        file.write_text(text, encoding="utf-8")
        return loader.load(file, {})


def judge(score: Score, fleet: Fleet, isolations: Sequence[Isolation], withheld: Mapping[int, str]) -> list[str]:
    """Add the verdicts on a fleet to the score; returns a line for each wrong one.

    Args:
        score: the contestant's score.
        fleet: the fleet.
        isolations: the contestant's isolations.
        withheld: for each server, why it was not isolated.
    """
    lines = []
    for isolation in isolations:
        causes = explanations(fleet, isolation)
        if not any(event.is_bad for event in causes):
            score.wrong[causes[0].cause if causes else "chance"] += 1
            listed = "; ".join(f"{event.cause} {event.detail}".strip() for event in causes) or "nothing happened"
            lines.append(
                f"seed {fleet.seed}, {fleet.names[isolation.server]} at {isolation.at_s:.0f} s: {listed}: "
                f"{isolation.reason}"
            )
    for event in fleet.events:
        if event.is_bad and event.server is not None:
            out_s = [
                isolation.at_s
                for isolation in isolations
                if isolation.server == event.server and isolation.until_s > event.start_s
            ]
            delay_s = max(0.0, min(out_s, default=math.inf) - event.start_s)
            score.delays_s[event.cause].append(delay_s if delay_s <= FOUND_S else math.inf)
            if 0.0 < event.takes_s < HANGS_S:
                score.only_slow[delay_s <= FOUND_S] += 1
            if delay_s > FOUND_S:
                reason = withheld.get(event.server, "not found to be bad")
                lines.append(
                    f"seed {fleet.seed}, {fleet.names[event.server]} missed: {event.cause}, {event.detail}: {reason}"
                )
    return lines


def explanations(fleet: Fleet, isolation: Isolation) -> list[Event]:
    """Events of the server at that time: bad ones first, then the latest, and permanent properties last."""
    events = [
        event
        for event in fleet.events
        if event.server in (None, isolation.server) and event.start_s <= isolation.at_s <= event.end_s + LATE_S
    ]
    return sorted(events, key=lambda event: (not event.is_bad, -event.start_s))


def rules_table(scores: Mapping[str, Score], server_hours: float) -> Iterator[Sequence[object]]:
    """The figures of every contestant."""
    detection_headings = ("bad servers found", "% (interval)", "with errors", "only slow", "median delay, s")
    yield "rule", *detection_headings, "healthy servers drained", "in 1,000 server-hours (interval)"
    for name, score in scores.items():
        delays_s = np.array([delay_s for delays_s in score.delays_s.values() for delay_s in delays_s] or [np.nan])
        found_s, slow, wrong = delays_s[np.isfinite(delays_s)], score.only_slow, score.wrong.total()
        low, high = share_interval(len(found_s), len(delays_s))
        least, most = (1000 * limit / server_hours for limit in count_interval(wrong))
        yield (
            name,
            f"{len(found_s)} of {len(delays_s)}",
            f"{100 * len(found_s) / len(delays_s):.0f} ({100 * low:.0f} to {100 * high:.0f})",
            f"{len(found_s) - slow[True]} of {len(delays_s) - slow.total()}",
            f"{slow[True]} of {slow.total()}",
            f"{np.median(found_s):.0f}" if len(found_s) else "none",
            wrong,
            f"{1000 * wrong / server_hours:.1f} ({least:.1f} to {most:.1f})",
        )


def faults_table(scores: Mapping[str, Score]) -> Iterator[Sequence[object]]:
    """The bad servers that every contestant found, by the kind of fault."""
    yield "rule", *FAULTS
    for name, score in scores.items():
        by_fault = [score.delays_s[kind] for kind in FAULTS]
        yield name, *(f"{np.isfinite(delays).sum()} of {len(delays)}" for delays in by_fault)


def share_interval(successes: int, trials: int) -> tuple[float, float]:
    """Wilson's interval for the probability of a success."""
    middle = (successes + Z**2 / 2) / (trials + Z**2)
    half = Z * math.sqrt(successes * (trials - successes) / trials + Z**2 / 4) / (trials + Z**2)
    return middle - half, middle + half


def count_interval(number: int) -> tuple[float, float]:
    """Byar's interval for the expected number of independent events, of which `number` occurred."""

    def limit(events: int, deviations: float) -> float:
        return events * (1 - 1 / (9 * events) + deviations / (3 * math.sqrt(events))) ** 3 if events else 0.0

    return limit(number, -Z), limit(number + 1, Z)


def main() -> int:
    """Print the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--fleets", type=int, default=40, help="how many are judged (default 40)")
    parser.add_argument("--seed", type=int, default=0, help="that of the first fleet (default 0)")
    parser.add_argument("--only", type=int, nargs="+", metavar="SEED", help="judge these; a single one with its events")
    contestants = parser.add_mutually_exclusive_group()
    contestants.add_argument("--iace-only", action="store_true", help="leave HAProxy's and Envoy's rules out")
    contestants.add_argument("--rivals-only", action="store_true", help="leave IACE out, which takes most of the time")
    parser.add_argument("--verbose", action="store_true", help="list every wrong verdict, with IACE's reason")
    options = parser.parse_args()
    seeds = options.only or range(options.seed, options.seed + options.fleets)
    scores: defaultdict[str, Score] = defaultdict(Score)
    server_hours, began_s = 0.0, time.monotonic()
    for seed in seeds:
        fleet = Fleet(seed)
        server_hours += float(fleet.up[fleet.times_s > LEAD_S].sum()) * fleet.interval_s / 3600
        counts = count(fleet)
        isolations, withheld = ([], {}) if options.rivals_only else iace(fleet, counts)
        lines = [] if options.rivals_only else judge(scores[IACE], fleet, isolations, withheld)
        if not options.iace_only:
            for name, isolations_ in ejections(fleet, counts, LEAD_S).items():
                judge(scores[name], fleet, isolations_, {})
        if len(options.only or ()) == 1:
            print(*fleet.events, *isolations, sep="\n")
        if options.verbose:
            print(*lines, sep="\n", end="\n" if lines else "")
            sys.stdout.flush()
    size = {"fleets": len(seeds), "server-hours": f"{server_hours:,.0f}"}
    if not options.rivals_only:
        causes = ", ".join(f"{cause} {number}" for cause, number in scores[IACE].wrong.most_common())
        size["IACE's wrong drains, by cause"] = causes or "none"
    tables = {"rules": rules_table(scores, server_hours), "faults": faults_table(scores)}
    figures.publish("verdicts", {**tables, "size": zip(*size.items(), strict=True)}, None)
    print(f"judged in {time.monotonic() - began_s:.0f} s")
    return 0


if __name__ == "__main__":
    sys.exit(main())
