"""Compares the effect of one bad server on clients, with IACE, with HAProxy alone, and with health checks alone.

Four equal fleets of ten servers are behind one HAProxy, each with the same rate of requests, and get the same fault
at the same time, which no health check detects. `iace govern` governs the first with its defaults, by Prometheus and
HAProxy's counters, and the second by these counters alone. HAProxy watches the answers in the third (`observe layer7
error-limit 10 on-error mark-down`), and only checks health in the fourth.

    python benchmarks/bench_fleet.py                                      # a minute for each fault, ten or more in all
    python benchmarks/bench_fleet.py --fault hangs 'only 500s' --seconds 20 --backoff-s 20
    python benchmarks/bench_fleet.py --rounds 9                           # only the times, nine of each fault
    python benchmarks/bench_fleet.py --weights                            # with and without lower weights

The drained servers, with their times, are read from HAProxy. An isolation is wrong if the server had no fault at that
moment, or all had the same. IACE is ahead of another fleet if fewer requests were poor (failed, or slower than
`POOR_S`) by more than chance explains, or fewer isolations were wrong, and if it was worse in neither. It needs the
Debian packages haproxy and prometheus.
"""

from __future__ import annotations

import argparse
import itertools
import math
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests" / "support"))
from child_process import ChildProcess
from fleet_governor import iace_govern
from fleet_load import RATE_MAX, Outcomes
from fleet_servers import DOWN, HANGING, HEALTHY, MANY_ERRORS, ONLY_ERRORS, SLOW, SOME_ERRORS, Fault
from fleet_stack import FleetStack, missing_packages
from server_watch import Move, ServerWatch

IACE, COUNTERS, OBSERVE, CHECKS = "iace", "counters", "observe", "checks"
FLEETS = {IACE: "", COUNTERS: "", OBSERVE: "observe layer7 error-limit 10 on-error mark-down", CHECKS: ""}
SERVERS = 10
QUIET, QUIET_WEIGHT = "s10", 2  # a server with a fiftieth of the others' requests
POOR_S = 0.15
SEEN_LATE_S = 0.5  # maximum delay of the watch after a server was drained
COLUMNS = (
    "fault",
    "out after, s",
    "wrong isolations",
    "bad requests, %",
    f"bad or over {1000 * POOR_S:.0f} ms, %",
    "p95, ms",
    "p99, ms",
    "IACE is",
)
BEYOND_LIMIT = {2: 1, 3: 2, 10: 5}  # servers, and how many of them become bad: more than may be drained
APART_S = 8.0  # between the faults of two servers, and twice that before requests are counted
CHANCE = 3.0  # standard errors
READY_S = 120.0  # time for IACE until it governs
CALM_S = 10.0  # between two faults, and longer until every server is back in service
RETURN_S = 180.0  # but not longer than this
SECONDS_MAX = 300.0
LIFE_MAX_S = 7000.0  # of the servers and their clients
LEARN_S = 90.0  # for IACE to learn the usual response times


@dataclass(frozen=True, slots=True)
class Spell:
    """A server, or every one with None, has a fault between two times, in seconds from the start of the trial."""

    server: str | None
    fault: Fault
    begin_s: float
    end_s: float


def lasting(fault: Fault, server: str | None) -> Callable[[float], Sequence[Spell]]:
    """One fault for the whole time."""
    return lambda seconds: (Spell(server, fault, 0.0, seconds),)


def rolling_restart(seconds: float) -> Sequence[Spell]:
    """Each server in turn is down for a moment."""
    turn_s = seconds / SERVERS
    down_s = min(1.5, turn_s / 2)
    return [Spell(f"s{turn + 1}", DOWN, turn * turn_s, turn * turn_s + down_s) for turn in range(SERVERS)]


# Each has its own server, so that earlier isolations do not affect the next fault.
FAULTS: Mapping[str, Callable[[float], Sequence[Spell]]] = {
    "150 ms slower": lasting(SLOW, "s3"),
    "5 % errors": lasting(SOME_ERRORS, "s4"),
    "hangs": lasting(HANGING, "s5"),
    "only 500s": lasting(ONLY_ERRORS, "s6"),
    "quiet, 30 % errors": lasting(MANY_ERRORS, QUIET),
    "all slow": lasting(SLOW, None),
    "rolling restart": rolling_restart,
}
TIMED = {"5 % errors": SOME_ERRORS, "150 ms slower": SLOW, "hangs": HANGING, "only 500s": ONLY_ERRORS}


@dataclass(frozen=True, slots=True)
class Result:
    """The result of a fault in one fleet.

    Attributes:
        out_after_s: time until the only bad server was drained; infinite if never, None without one.
        wrong: isolations of servers that had no fault.
        outcomes: the clients' requests during the fault.
    """

    out_after_s: float | None
    wrong: int
    outcomes: Outcomes

    @property
    def poor_share(self) -> float:
        """The share of requests that failed or were slow."""
        return float((self.outcomes.bad | (self.outcomes.latency_s > POOR_S)).mean())


def result(fleet: str, spells: Sequence[Spell], begun_s: float, moves: Sequence[Move], outcomes: Outcomes) -> Result:
    """Evaluate a fleet by the state changes of its servers between the starts of two trials."""
    drains = [move for move in moves if move.fleet == fleet and move.out and move.at_s >= begun_s]

    def is_justified(move: Move) -> bool:
        at_s = move.at_s - begun_s
        return any(
            spell.server == move.server and spell.begin_s <= at_s <= spell.end_s + SEEN_LATE_S for spell in spells
        )

    faulty = [spell.server for spell in spells if spell.server]
    first_s = next((move.at_s - begun_s for move in drains if move.server in faulty), math.inf)
    return Result(first_s if len(faulty) == 1 else None, sum(not is_justified(move) for move in drains), outcomes)


def compared(iace_result: Result, other: Result) -> int:
    """1 if IACE is ahead, -1 if it is behind in anything, else 0."""
    sizes = len(iace_result.outcomes), len(other.outcomes)
    pooled = (iace_result.poor_share * sizes[0] + other.poor_share * sizes[1]) / sum(sizes)
    error = math.sqrt(pooled * (1 - pooled) * sum(1 / size for size in sizes))
    fewer_poor = other.poor_share - iace_result.poor_share
    signs = (0 if abs(fewer_poor) <= CHANCE * error else math.copysign(1, fewer_poor), other.wrong - iace_result.wrong)
    return -1 if min(signs) < 0 else int(max(signs) > 0)


def standing(results: Mapping[str, Result]) -> str:
    """A summary of IACE's results."""
    compares = {name: compared(results[IACE], results[name]) for name in (OBSERVE, CHECKS)}
    texts = [
        f"{word} {' and '.join(names)}"
        for word, sign in (("ahead of", 1), ("behind", -1))
        if (names := [name for name, comparison in compares.items() if comparison == sign])
    ]
    return ", ".join(texts) or "even"


def row(name: str, results: Mapping[str, Result]) -> str:
    """A row of the table."""

    def cell(format_result: Callable[[Result], str]) -> str:
        return " / ".join(format_result(outcome) for outcome in results.values())

    def out(outcome: Result) -> str:
        if outcome.out_after_s is None:
            return "–"
        return "never" if math.isinf(outcome.out_after_s) else f"{outcome.out_after_s:.1f}"

    cells = (
        name,
        cell(out),
        cell(lambda outcome: str(outcome.wrong)),
        cell(lambda outcome: f"{100 * outcome.outcomes.bad_share:.1f}"),
        cell(lambda outcome: f"{100 * outcome.poor_share:.1f}"),
        cell(lambda outcome: f"{1000 * outcome.outcomes.latency_quantile_s(0.95):.0f}"),
        cell(lambda outcome: f"{1000 * outcome.outcomes.latency_quantile_s(0.99):.0f}"),
        standing(results),
    )
    return f"| {' | '.join(cells)} |"


class Trials:
    """Applies one fault after the other to all fleets."""

    def __init__(self, stack: FleetStack, fleets: Iterable[str], governors: Sequence[ChildProcess]) -> None:
        self._stack = stack
        self._governors = governors
        self._watch = ServerWatch(stack, fleets)

    def run(self, spells: Sequence[Spell], seconds: float) -> dict[str, Result]:
        """The result in each fleet; ends when every server is back in service."""
        begun_s = time.time()
        changes = [(spell.begin_s, spell.server, spell.fault) for spell in spells]
        changes += [(spell.end_s, spell.server, HEALTHY) for spell in spells]
        for at_s, server, fault in sorted(changes, key=lambda change: change[0]):
            self._watch.wait(begun_s + at_s)
            self._stack.suffer(fault, server=server)
        self._watch.wait(begun_s + seconds)
        ended_s = time.time()
        self._wait_for_returns()
        return {
            fleet: result(
                fleet, spells, begun_s, self._watch.moves, self._stack.outcomes(fleet).between(begun_s, ended_s)
            )
            for fleet in self._watch.out
        }

    def time_to_drain(self, fault: Fault, server: str, seconds: float) -> list[float]:
        """After how many seconds each IACE has drained the server, infinite if never; the fault ends then."""
        begun_s, fleets = time.time(), (IACE, COUNTERS)
        self._stack.suffer(fault, server=server)
        while time.time() < begun_s + seconds and not all(server in self._watch.out[fleet] for fleet in fleets):
            self._watch.wait(time.time() + 0.1)
        self._stack.suffer(HEALTHY, server=server)
        self._wait_for_returns()
        drains = [move for move in self._watch.moves if move.out and move.server == server and move.at_s >= begun_s]
        return [next((move.at_s - begun_s for move in drains if move.fleet == fleet), math.inf) for fleet in fleets]

    def _wait_for_returns(self) -> None:
        ended_s = time.time()
        self._watch.wait(ended_s + CALM_S)
        while any(self._watch.out.values()) and time.time() < ended_s + RETURN_S:
            self._watch.wait(time.time() + 1)
        for governor in self._governors:
            governor.check()

    def still_out(self) -> str:
        """The servers that are still drained, "" without any."""
        return ", ".join(
            f"{server} of {fleet}" for fleet, drained in self._watch.out.items() for server in sorted(drained)
        )


def print_times(trials: Trials, faults: Sequence[str], seconds: float, rounds: int, skip_s: float) -> None:
    """Print the median and the range of the times until a drain; the faults hit one server after the other."""
    print("| fault | IACE, s | IACE without Prometheus, s |\n|---|---|---|")
    trials.run((), LEARN_S + skip_s)
    servers = itertools.cycle(f"s{number}" for number in range(1, SERVERS))
    for name in [name for name in TIMED if name in faults]:
        times_s = zip(*(trials.time_to_drain(TIMED[name], next(servers), seconds) for _ in range(rounds)), strict=True)
        cells = [f"{statistics.median(own):.1f} ({min(own):.1f} to {max(own):.1f})" for own in times_s]
        print(f"| {name} | {' | '.join(cells)} |", flush=True)


def compare(directory: Path, options: argparse.Namespace) -> bool:
    """Print the table, or with `--rounds` only the times; returns whether IACE is behind nowhere."""
    faults, seconds, rate, rounds = options.fault, options.seconds, options.rate, options.rounds
    more = "" if options.backoff_s is None else f"[isolation]\nbackoff_base_s = {options.backoff_s}"
    life_s = min(
        LIFE_MAX_S, READY_S + options.skip_s + (1 + len(faults) * max(rounds, 1)) * (seconds + RETURN_S + CALM_S)
    )
    fleets = {name: FLEETS[name] for name in (IACE, COUNTERS)} if rounds else FLEETS
    with FleetStack(directory, fleets, servers=SERVERS, rate=rate, seconds=life_s) as stack:
        for fleet in fleets:
            stack.ask_haproxy(f"set server {fleet}/{QUIET} weight {QUIET_WEIGHT}")
        governors = []
        for fleet, watched in ((IACE, True), (COUNTERS, False)):
            (directory / fleet).mkdir()
            config = stack.write_config(fleet, directory / fleet / "iace.toml", more, watched=watched)
            governors.append(iace_govern(config, life_s))
            stack.start(governors[-1], READY_S)
        trials = Trials(stack, fleets, governors)
        if rounds:
            print_times(trials, faults, seconds, rounds, options.skip_s)
            return True
        print(f"Each cell: {' / '.join(FLEETS)}; each fault: {seconds:g} s; each fleet: {rate:g} requests a second.\n")
        print(f"| {' | '.join(COLUMNS)} |\n|{'---|' * len(COLUMNS)}")
        ahead = True
        for name in ("none", *faults):
            results = trials.run(FAULTS[name](seconds) if name in FAULTS else (), seconds)
            print(row(name, results), flush=True)
            ahead &= "behind" not in standing(results)
            if still_drained := trials.still_out():
                print(f"still out when the next fault begins: {still_drained}", file=sys.stderr)
    return ahead


def compare_weights(directory: Path, servers: int, fault: Fault, seconds: float, rate: float) -> str:
    """The cells for failed and slow requests, with and without lower weights, and without IACE."""
    settings = {"weights": "", "drains": "[isolation]\nreduced_share = 1"}
    life_s = 2 * READY_S + LEARN_S + (BEYOND_LIMIT[servers] + 1) * APART_S + seconds
    fleets = dict.fromkeys((*settings, CHECKS), "")
    directory.mkdir()
    with FleetStack(directory, fleets, servers=servers, rate=rate, seconds=life_s, watched=False) as stack:
        for fleet, more in settings.items():
            (directory / fleet).mkdir()
            stack.start(iace_govern(stack.write_config(fleet, directory / fleet / "iace.toml", more), life_s), READY_S)
        time.sleep(LEARN_S)
        for number in range(BEYOND_LIMIT[servers]):
            stack.suffer(fault, server=f"s{number + 1}")
            time.sleep(APART_S)
        begun_s = time.time() + APART_S
        time.sleep(APART_S + seconds + 1)
        outcomes = [stack.outcomes(fleet).between(begun_s, begun_s + seconds) for fleet in fleets]
    failed = " / ".join(f"{100 * own.bad_share:.1f}" for own in outcomes)
    return f"{failed} | {' / '.join(f'{100 * (own.latency_s > POOR_S).mean():.1f}' for own in outcomes)}"


def print_weights(directory: Path, seconds: float, rate: float) -> None:
    """Print the table of what lower weights achieve for two, three and ten servers."""
    print("Each cell: IACE / IACE without weights / health checks alone.\n")
    print(f"| bad servers | fault | failed, % | over {1000 * POOR_S:.0f} ms, % |\n|---|---|---|---|")
    faults = {"150 ms slower": SLOW, "30 % errors": MANY_ERRORS}
    with ThreadPoolExecutor(len(faults)) as pool:
        for servers, bad in BEYOND_LIMIT.items():
            cells = [
                pool.submit(compare_weights, directory / f"{servers}-{number}", servers, fault, seconds, rate)
                for number, fault in enumerate(faults.values())
            ]
            for name, own in zip(faults, cells, strict=True):
                print(f"| {bad} of {servers} | {name} | {own.result()} |", flush=True)


def main() -> int:
    """Print the table; 1 if IACE is behind in a row, or has ended."""
    rate_max = RATE_MAX / len(FLEETS)
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--fault",
        nargs="+",
        choices=FAULTS,
        default=list(FAULTS),
        metavar="NAME",
        help=", ".join(FAULTS).replace("%", "%%"),
    )
    parser.add_argument("--seconds", type=float, default=60.0, help="how long each fault lasts")
    parser.add_argument("--rate", type=float, default=rate_max, help="requests a second of each fleet")
    parser.add_argument("--backoff-s", type=float, help="for which IACE leaves a server out, instead of its default")
    parser.add_argument("--rounds", type=int, default=0, help="measure only the time until a drain, so many times")
    parser.add_argument("--skip-s", type=float, default=0.0, help="of the seeded traffic before the first round")
    parser.add_argument("--weights", action="store_true", help="measure lower weights instead, beyond the limits")
    options = parser.parse_args()
    if not 0 < options.seconds <= SECONDS_MAX:
        parser.error(f"--seconds: expected at most {SECONDS_MAX:.0f}, got {options.seconds:g}")
    if not 0 < options.rate <= rate_max:
        parser.error(f"--rate: expected at most {rate_max:g}, got {options.rate:g}")
    if missing := missing_packages():
        print(f"skipped: install the Debian packages {missing}")
        return 0
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # end the programs then as well
    with tempfile.TemporaryDirectory(prefix="iace-") as directory:
        try:
            if options.weights:
                print_weights(Path(directory), options.seconds, options.rate)
                return 0
            ahead = compare(Path(directory), options)
        except RuntimeError as error:
            print(error, file=sys.stderr)
            return 1
        except KeyboardInterrupt:
            return 130
    return 0 if ahead else 1


if __name__ == "__main__":
    sys.exit(main())
