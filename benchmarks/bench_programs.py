"""Runs simulated programs with queues, caches and cliffs for an hour each: alone, with IACE, an oracle, and rivals.

    python benchmarks/bench_programs.py --sample                         # 16 cases under IACE, as in the gate
    pip install optuna
    python benchmarks/bench_programs.py --cases 192 --first-seed 70000   # on seeds that you have not tuned on
    python benchmarks/bench_programs.py --cases 48 --kinds FILE          # programs of your own

`testbed/programs/` has the programs and the rivals. A FILE has `KINDS`, and may import `Program` and `Range` from
`programs`. Two fifths of the cases are scraped every 15 s, as means of a minute. IACE knows that window and the load.
Each rival has those of its settings that did best on these very cases. The exit code is 1 if IACE harms too many cases,
or, with the built-in programs, gains too little.
"""

import argparse
import importlib.util
import math
import runpy
import sys
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import cache, partial
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import figures

from testbed.programs import models, rivals
from testbed.programs.cases import Case, Kinds, Twist, oracle
from testbed.programs.runs import (
    GovernedCase,
    Score,
    gain_share,
    is_worse_off,
    saving,
    seconds_until_healed,
    without_method,
)

SAMPLE_CASES = 16
TWIST_STEP = 7  # every so many cases also run with each twist; this step reaches all kinds and troubles
GAIN_SHARES_MIN = {False: 0.9, True: 0.8}  # by whether the KPIs are scraped
SAMPLE_TOLERANCE = 0.1  # of these, since a sample has few cases
WORSE_SHARE_MAX = 0.02
IACE, HINTED = "IACE", "IACE, with `affects` and `responds_in_s`"
# By rival, its settings: the method, and the seconds for which it measures.
RIVALS = {
    "Optuna's TPE": [(rivals.tpe, 10), (rivals.tpe, 30)],
    "Gaussian process in a trust region": [
        (rivals.trust_region(radius), seconds) for radius in (0.1, 0.2) for seconds in (10, 30)
    ],
    "two-point gradient": [(rivals.two_point(delta, 0.03), seconds) for delta in (0.1, 0.2) for seconds in (10, 30)],
}


class Contest(NamedTuple):
    """One case; each method has a score for each of its settings."""

    is_scraped: bool
    alone: float
    best: float
    scores: dict[str, list[Score]]


@cache
def kinds_of(file: Path | None) -> Kinds:
    """The programs of a file, or the built-in ones."""
    if file is None:
        return models.KINDS
    sys.modules["programs"] = models
    return runpy.run_path(str(file.resolve()))["KINDS"]


def contest(file: Path | None, methods: Sequence[str], seed: int) -> Contest:
    """Run a case under these methods."""
    kinds = kinds_of(file)
    alone = without_method(kinds, seed)
    scores = {}
    for name in methods:
        if name in RIVALS:
            cases = [rivals.tune(Case(kinds, seed), *setting) for setting in RIVALS[name]]
        else:
            cases = [GovernedCase(Case(kinds, seed), with_hints=name == HINTED).run().case]
        scores[name] = [Score.of(case, alone) for case in cases]
    result = Contest(alone.is_scraped, alone.violation(), oracle(kinds, seed), scores)
    print(
        f"{seed} {type(alone.program).__name__}, {alone.trouble}: {result.alone:.2f} alone, "
        f"{scores[IACE][0].violation:.2f} with IACE, {result.best:.2f} at best",
        file=sys.stderr,
        flush=True,
    )
    return result


def best_scores(contests: Sequence[Contest], method: str) -> Sequence[Score]:
    """A method's score in each case, with the setting that has left the least violation."""
    by_setting = zip(*(result.scores[method] for result in contests), strict=True)
    return min(by_setting, key=lambda scores: sum(score.violation for score in scores))


def gain(contests: Sequence[Contest], method: str, *, is_scraped: bool | None = None) -> float:
    """A method's share of the oracle's gain, in the cases that are read in this way."""
    pairs = zip(contests, best_scores(contests, method), strict=True)
    rows = [(case.alone, score.violation, case.best) for case, score in pairs if is_scraped in (None, case.is_scraped)]
    return gain_share(*zip(*rows, strict=True)) if rows else 0.0


def worse_off(contests: Sequence[Contest], method: str) -> int:
    """The cases that a method leaves over 15 % worse off."""
    pairs = zip(contests, best_scores(contests, method), strict=True)
    return sum(is_worse_off(score.violation, case.alone) for case, score in pairs)


def totals(contests: Sequence[Contest], methods: Sequence[str]) -> Iterator[Sequence[object]]:
    """The table of all methods."""
    gains = ("the oracle's gain", "read every second", "scraped")
    yield f"{len(contests)} cases", "mean violation", *gains, "over 15 % worse", "largest rise", "unsafe tries"
    yield "alone", f"{fmean(case.alone for case in contests):.3f}", *["–"] * 6
    for method in methods:
        scores = best_scores(contests, method)
        shares = (f"{100 * gain(contests, method, is_scraped=scraped):.0f} %" for scraped in (None, False, True))
        rise = max(0.0, *(score.violation - case.alone for case, score in zip(contests, scores, strict=True)))
        harm = worse_off(contests, method), f"{rise:.2f}", sum(score.unsafe_tries for score in scores)
        yield method, f"{fmean(score.violation for score in scores):.3f}", *shares, *harm
    yield "oracle", f"{fmean(case.best for case in contests):.3f}", *["–"] * 6


def twisted(twist: Twist, seed: int) -> tuple[float, float, float]:
    """The violation of a case with a twist: alone, with IACE, and with an oracle that has no twist."""
    case = GovernedCase(Case(models.KINDS, seed, twist)).run().case
    return without_method(models.KINDS, seed, twist).violation(), case.violation(), oracle(models.KINDS, seed)


def times_to_heal(seed: int) -> list[float]:
    """The seconds until the limits hold, in a trouble and in its return an hour later."""
    case = GovernedCase(Case(models.KINDS, seed, Twist.RETURNING)).run().case
    return [seconds_until_healed(case, trouble) for trouble in case.troubled]


def twists(run_all: Callable[..., Iterator], seeds: range) -> Iterator[Sequence[object]]:
    """The table of what else happens to programs."""
    yield "what else happens", "cases", "with IACE"
    for twist in (Twist.UNKNOWN_KPIS, Twist.RESTARTS):
        alone, violations, best = zip(*run_all(partial(twisted, twist), seeds), strict=True)
        worse = sum(map(is_worse_off, violations, alone, strict=True))
        yield twist, len(seeds), f"{100 * gain_share(alone, violations, best):.0f} % of the gain; {worse} worse off"
    times = [pair for pair in run_all(times_to_heal, seeds) if not any(map(math.isnan, pair))]
    first_s, second_s = (fmean(column) for column in zip(*times, strict=True)) if times else (math.nan, math.nan)
    yield Twist.RETURNING, len(times), f"the limits hold after {second_s:.0f} s, instead of {first_s:.0f} s at first"
    costly = tuple(kind for kind in models.KINDS if kind.costly)
    saved, outside = (100 * fmean(column) for column in zip(*run_all(partial(saving, costly), seeds), strict=True))
    result = f"{saved:.0f} % of the oracle's saving; outside the limits for {outside:.1f} % of the time"
    yield f"{Twist.OVERSIZED}, with `prefer`", len(seeds), result


def main() -> int:
    """Print each case's result, the tables, and the totals."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cases", type=int, default=192)
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--kinds", type=Path, metavar="FILE", help="a Python file with other programs")
    parser.add_argument("--sample", action="store_true", help="only a few cases, and only IACE")
    parser.add_argument("--jobs", type=int, default=1)
    figures.add_save_option(parser)
    options = parser.parse_args()
    seeds = range(options.first_seed, options.first_seed + (SAMPLE_CASES if options.sample else options.cases))
    has_hints = any(Case(kinds_of(options.kinds), seed).program.affects for seed in seeds)
    methods = [IACE] if options.sample else [IACE, *[HINTED] * has_hints, *RIVALS]
    if not options.sample and importlib.util.find_spec("optuna") is None:
        print("Optuna is left out; to compare with it: pip install optuna", file=sys.stderr)
        methods.remove("Optuna's TPE")
    with ProcessPoolExecutor(options.jobs) as pool:
        contests = list(pool.map(partial(contest, options.kinds, methods), seeds))
        tables = {"totals": list(totals(contests, methods))}
        if not (options.sample or options.kinds):
            tables["twists"] = list(twists(pool.map, seeds[::TWIST_STEP]))
    figures.publish("programs" if options.kinds is None else f"programs_{options.kinds.stem}", tables, options.save)
    gains = {is_scraped: gain(contests, IACE, is_scraped=is_scraped) for is_scraped in GAIN_SHARES_MIN}
    worse = worse_off(contests, IACE)
    print(
        f"gain {100 * gains[False]:.0f} % direct, {100 * gains[True]:.0f} % scraped; {worse} of {len(seeds)} worse off"
    )
    tolerance = SAMPLE_TOLERANCE * options.sample
    gains_too_little = any(gains[is_scraped] < share - tolerance for is_scraped, share in GAIN_SHARES_MIN.items())
    return int(worse > WORSE_SHARE_MAX * len(seeds) or (options.kinds is None and gains_too_little))


if __name__ == "__main__":
    sys.exit(main())
