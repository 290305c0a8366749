"""Scores IACE by what simulated users get, beside a run without IACE and an oracle. Doing nothing scores 0.

    python benchmarks/scoreboard.py --seed 5000                   # 500 cases
    python benchmarks/scoreboard.py --sample --against main       # a few, with paired differences
    python benchmarks/scoreboard.py --only 5017                   # the cases of one seed, with all that IACE did
    python benchmarks/scoreboard.py --bound 100 --seed 5000       # services whose servers are not interchangeable
    python benchmarks/scoreboard.py --days 20 --seed 5000         # a whole day of 20 services
    python benchmarks/scoreboard.py --days 20 --seed 5000 --show 5017                  # one diary, from the cache
    python benchmarks/scoreboard.py --days 20 --seed 5000 --only 5017 --between 13 14  # run an hour of it again

Fleets with queues try the rules for capacity. Situations of the audit add sessions, clients, people and restarts, and
check IACE's claims. README.md next to it defines the figures. The exit code is 1 if IACE is rejected: by the
limits in `testbed/scoreboard/totals.py`, or because a figure is clearly worse than that of the other commit. Days
have their own limits, in `testbed/scoreboard/days/totals.py`.
"""

import argparse
import math
import os
import shutil
import subprocess
import sys
import tomllib
from functools import partial
from pathlib import Path

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # before numpy is imported
os.environ["PYTHONHASHSEED"] = "0"  # for the processes that run IACE

import figures

from controller.config import loader
from metrics.errors import ConfigInvalidError
from testbed.repository import ROOT
from testbed.scoreboard import kinds, tables
from testbed.scoreboard.bound import scores as bound_scores
from testbed.scoreboard.bound.services import draw_bound_service
from testbed.scoreboard.cache import DEFAULT_FOLDER
from testbed.scoreboard.cases import Case, draw_cases
from testbed.scoreboard.days import tables as day_tables, totals as day_totals
from testbed.scoreboard.days.lives import HOUR_S
from testbed.scoreboard.days.scores import Product, score_sites
from testbed.scoreboard.days.sites import Site, draw_sites
from testbed.scoreboard.runs import Variant
from testbed.scoreboard.scores import score_all
from testbed.scoreboard.totals import broken_limits, differences
from testbed.simulated.governed_queues import BY_COUNTERS, merged

FULL = (320, 180)  # fleets and situations
SAMPLE = (49, 21)
DAYS = 20
PER_DAEMON = 10  # services; a daemon uses one core, so 20 days use two
SAMPLE_OF_DAYS = (40, 1)  # services, and the hours of each


def main() -> int:
    """Print what went wrong, then the tables, and last the totals."""
    options = _options()
    if options.bound:
        return _score_bound(options)
    return _score_cases(options) if options.days is None else _score_days(options)


def _score_bound(options: argparse.Namespace) -> int:
    services = [*map(draw_bound_service, options.only or range(options.seed, options.seed + options.bound))]
    score_with = partial(bound_scores.score_bound, services, cache=options.cache, jobs=options.jobs)
    by_product = {options.against: score_with(options.against, Variant())} if options.against else {}
    scores = by_product[options.commit or "now"] = score_with(
        options.commit, Variant(options.settings, options.dry_run)
    )
    print(f"\nThis has taken {sum(os.times()[:4]):.0f} s of processor time", file=sys.stderr)
    for score in scores:
        if options.only or options.verbose or score.harm or score.untrue:
            print(*bound_scores.described(score), sep="\n", end="\n\n")
    figures.publish("bound_services", {"totals": bound_scores.table(by_product)}, options.save)
    return int(any(score.harm or score.untrue for score in scores))


def _score_days(options: argparse.Namespace) -> int:
    sites = _sites(options)
    product = Product(options.commit, Variant(options.settings, options.dry_run), options.upgrade_from)
    scores = score_sites(sites, product, options.cache, options.jobs)
    baseline_scores = (
        score_sites(sites, Product(options.against), options.cache, options.jobs) if options.against else None
    )
    print(f"\nThis has taken {sum(os.times()[:4]):.0f} s of processor time", file=sys.stderr)
    shown_seeds = options.show or options.only or ()
    for score in scores:
        for day in score.days:
            if options.verbose or day.life.service.seed in shown_seeds:
                print(*day_tables.diary(score, day), sep="\n", end="\n\n")
        if not shown_seeds:
            print(*day_tables.findings(score), sep="\n", end="\n\n")
    totals = day_totals.totals_of(scores)
    rejections = [f"IACE crashed {crash}" for score in scores for crash in score.crashes]
    if not shown_seeds:
        figures.publish("days", day_tables.tables(scores), options.save)
        rejections += day_totals.broken_limits(totals)
    if baseline_scores is not None:
        print(f"{options.against}: {day_totals.totals_of(baseline_scores)}")
    for reason in rejections:
        print(f"REJECTED, {reason}")
    print(totals)
    return int(bool(rejections))


def _score_cases(options: argparse.Namespace) -> int:
    cases = _cases(options)
    variant = Variant(options.settings, options.dry_run)
    scores = score_all(cases, options.commit, variant, options.cache, options.jobs)
    copies = _copies(cases, options)
    copy_scores = score_all(copies, options.commit, variant, options.cache, options.jobs) if copies else []
    baseline_scores = (
        score_all(cases, options.against, Variant(), options.cache, options.jobs) if options.against else None
    )
    print(f"\n{len(cases)} cases have taken {sum(os.times()[:4]):.0f} s of processor time", file=sys.stderr)
    for score in scores:
        if options.only or options.verbose or score.harm or score.untrue or score.broken:
            print(*tables.described(score, with_events=bool(options.only or options.verbose)), sep="\n", end="\n\n")
    rejections = []
    if not options.only:
        figures.publish("scoreboard", tables.tables(scores, copy_scores), options.save)
        rejections += broken_limits(scores)
    if baseline_scores is not None:
        paired = list(differences(baseline_scores, scores))
        print(figures.markdown(tables.comparison(paired, options.against)), end="\n\n")
        print(f"{options.against}: {tables.last_line(baseline_scores)}")
        rejections += [
            f"{difference.title} is worse than at {options.against}"
            for difference in paired
            if difference.is_clearly_worse
        ]
    for reason in rejections:
        print(f"REJECTED, {reason}")
    print(tables.last_line(scores))
    return int(bool(rejections))


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--seed", type=_count, default=500_000, help="that of the first fleet and situation (default %(default)s)")
    add("--sample", action="store_true", help="run only {} fleets and {} situations".format(*SAMPLE))
    add("--fleets", type=_count, help=f"how many fleets with queues (default {FULL[0]})")
    add("--situations", type=_count, help=f"how many situations of the audit (default {FULL[1]})")
    add("--only", type=_count, nargs="+", metavar="SEED", help="run these without the other services of their daemon")
    add("--verbose", action="store_true", help="list every case, with all that IACE did")
    add("--commit", type=_commit, help="score the product of this commit (default: the working tree)")
    add("--against", type=_commit, metavar="COMMIT", help="compare with this commit, at its default settings")
    add("--set", action="append", default=[], metavar="NAME=VALUE", help="such as isolation.checks_capacity=false")
    add("--nights", action="store_true", help="run only small fleets, with their fault in the quiet time after a peak")
    add("--bound", type=_count, metavar="N", help="run only N services in which a request needs a certain server")
    add("--dry-run", action="store_true", help="score an IACE that does not act")
    add("--jobs", type=_count, default=os.cpu_count(), help="processes (default %(default)s)")
    add("--cache", type=Path, default=DEFAULT_FOLDER, help="keeps results; it may be deleted (default %(default)s)")
    figures.add_save_option(parser)
    about_days = "With --sample, {} services live for {} h, with shorter pauses.".format(*SAMPLE_OF_DAYS)
    add = parser.add_argument_group("whole days", about_days).add_argument
    add("--days", type=_count, nargs="?", const=DAYS, metavar="N", help=f"score N service-days (default {DAYS})")
    add("--hours", type=_count, help="of each service (default 24); with 48, half as many services live two days")
    add("--per-daemon", type=_count, metavar="N", help=f"services (default {PER_DAEMON}); 20 take less processor time")
    add("--show", type=_count, nargs="+", metavar="SEED", help="print the diaries of these services in the whole run")
    add("--between", type=float, nargs=2, metavar="HOUR", help="run only this part, with an IACE that has no past")
    add("--upgrade-from", type=_commit, metavar="COMMIT", help="let this commit govern until IACE's first upgrade")
    options = parser.parse_args()
    try:
        options.settings = tomllib.loads("\n".join(options.set))
        loader.load(None, merged(BY_COUNTERS, options.settings))
    except (tomllib.TOMLDecodeError, ConfigInvalidError) as error:
        parser.error(f"--set expects a setting and its value as in iace.toml: {error}")
    if not options.jobs or not _cases(options):
        parser.error("expected at least one job, and one fleet or situation")
    if options.bound is not None and (not options.bound or options.days is not None or options.nights):
        parser.error("--bound expects at least 1, and neither --days nor --nights")
    if options.days is not None:
        _check_days(parser, options)
    elif options.hours or options.per_daemon or options.show or options.between or options.upgrade_from:
        parser.error("--hours, --per-daemon, --show, --between and --upgrade-from need --days")
    elif not options.bound and shutil.which("prometheus") is None:
        parser.error("prometheus is not on PATH. On Debian: apt install prometheus")
    return options


def _check_days(parser: argparse.ArgumentParser, options: argparse.Namespace) -> None:
    if 0 in (options.days, options.hours, options.per_daemon):
        parser.error("--days, --hours and --per-daemon expect at least 1")
    if options.fleets is not None or options.situations is not None:
        parser.error("--fleets and --situations select short cases: leave them out with --days")
    if options.nights:
        parser.error("--nights changes short cases: leave it out with --days")
    services, hours = _size_of_days(options)
    seeds = range(options.seed, options.seed + services)
    if not set(seeds).issuperset([*(options.only or ()), *(options.show or ())]):
        parser.error(f"--only and --show expect seeds from {seeds[0]} to {seeds[-1]}: give the --seed of the whole run")
    if options.between and not 0.0 <= options.between[0] <= options.between[1] - 0.05 <= hours - 0.05:
        parser.error(f"--between expects two hours from 0 to {hours}, at least 0.05 apart, such as 13 14.5")


def _size_of_days(options: argparse.Namespace) -> tuple[int, int]:
    """How many services there are, and for how many hours each lives."""
    if options.sample:
        services, hours = SAMPLE_OF_DAYS
        return services, options.hours or hours
    hours = options.hours or 24
    return math.ceil(24 * options.days / hours), hours


def _sites(options: argparse.Namespace) -> list[Site]:
    services, hours = _size_of_days(options)
    sites = list(draw_sites(options.seed, services, hours * HOUR_S))
    if options.between:
        from_s, until_s = (float(round(hour * HOUR_S)) for hour in options.between)
        sites = [site.between(from_s, until_s) for site in sites]
    if options.only:
        sites = [site.only(options.only) for site in sites]
    per_daemon = options.per_daemon or (services if options.sample else PER_DAEMON)
    return [part for site in sites for part in site.split(per_daemon)]


def _cases(options: argparse.Namespace) -> list[Case]:
    counts = zip((options.fleets, options.situations), SAMPLE if options.sample else FULL, strict=True)
    seeds = [range(options.seed, options.seed + (default if count is None else count)) for count, default in counts]
    cases = draw_cases(*(sorted(set(options.only)) if options.only and part else part for part in seeds))
    return [*kinds.at_night(cases)] if options.nights else cases


def _copies(cases: list[Case], options: argparse.Namespace) -> list[Case]:
    """The cases that run a second time in another form. A sample has too few restarts to compare them."""
    if options.only or options.nights:
        return []
    return [*kinds.with_long_faults(cases), *([] if options.sample else kinds.without_restarts(cases))]


def _count(text: str) -> int:
    if not text.isdecimal():
        raise argparse.ArgumentTypeError(f"expected a whole number from 0 on, got {text}")
    return int(text)


def _commit(name: str) -> str:
    command = ["git", "rev-parse", "--verify", "--end-of-options", f"{name}^{{commit}}"]
    if subprocess.run(command, cwd=ROOT, capture_output=True, check=False).returncode:
        raise argparse.ArgumentTypeError(f"expected a commit of this clone, got {name}; see `git log`")
    return name


if __name__ == "__main__":
    sys.exit(main())
