"""Runs systems with one to six parameters of their own for 30 minutes each: alone, with IACE, an oracle, and Optuna.

    pip install optuna
    python benchmarks/bench_own_systems.py --systems 200 --first-seed 70000   # on seeds that you have not tuned on

`testbed/cluster/own_systems.py` draws the systems, which are simulated. The exit code is 1 if IACE misses a target.

Optuna's default sampler runs online, with all the help that an owner could give it. It starts only when a limit is
broken, knows the present values and the system's delay, stops at the first setting that holds the limits, and returns
to its best one when its trials are used up. The table has those of its settings that did best on these very systems.
"""

import argparse
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from itertools import product
from statistics import fmean

import figures
import optuna

from testbed.cluster.own_system_runs import VIOLATION_FLOOR, OwnContest, own_contest
from testbed.cluster.own_systems import PROMPT_TICKS, TICKS, OwnDesign, OwnSystem

HARM = 0.15
FAILED_SHARE_MAX = 0.01
GAIN_SHARE_MIN = 0.75
WATCH_TICKS = 10
OPTUNA_SETTINGS = tuple(product((3, 12), (15, 50)))  # the ticks for which a setting is measured, and the trials


def with_optuna(design: OwnDesign, measured_ticks: int, trials: int) -> float:
    """The mean violation of a system that Optuna tunes."""
    optuna.logging.set_verbosity(optuna.logging.ERROR)
    system = OwnSystem(design)
    ranges = {
        knob.name: optuna.distributions.IntDistribution(int(knob.low), int(knob.high), log=knob.is_logarithmic)
        if knob.is_whole
        else optuna.distributions.FloatDistribution(knob.low, knob.high, log=knob.is_logarithmic)
        for knob in design.knobs
    }

    def measure(ticks: int) -> float:
        published = [system.step() for _ in range(ticks)]
        return design.violation({name: fmean(kpis[name] for kpis in published) for name in published[0]})

    def apply(values: dict[str, float]) -> None:
        system.values = values
        measure(1 + design.delay + round(max(gauge.smoothing_ticks for gauge in design.gauges)))

    rests_until = 0
    while system.tick < TICKS:
        violation = measure(WATCH_TICKS)
        if not violation or system.tick < rests_until:
            continue
        study = optuna.create_study(sampler=optuna.samplers.TPESampler(seed=design.seed, n_startup_trials=5))
        study.add_trial(optuna.trial.create_trial(params=system.values, distributions=ranges, value=violation))
        while len(study.trials) <= trials and study.best_value > 0.0 and system.tick < TICKS:
            trial = study.ask(ranges)
            apply(trial.params)
            study.tell(trial, measure(measured_ticks))
        apply(study.best_params)
        rests_until = system.tick + (600 if study.best_value else 0)
    return fmean(system.violations[:TICKS])


def run_system(seed: int) -> tuple[OwnContest, list[float]]:
    """One system under each method, and under each of Optuna's settings."""
    design = OwnDesign.drawn(seed)
    return own_contest(design), [with_optuna(design, *setting) for setting in OPTUNA_SETTINGS]


def gain_share(contests: Sequence[OwnContest], violations: Sequence[float], *, is_prompt: bool) -> float:
    """A method's share of what the oracle takes off the summed violation."""
    pairs = [
        pair for pair in zip(contests, violations, strict=True) if (pair[0].design.delay <= PROMPT_TICKS) is is_prompt
    ]
    possible = sum(result.alone - result.oracle for result, _ in pairs)
    return sum(result.alone - violation for result, violation in pairs) / (possible or 1.0)


def harmed(contests: Sequence[OwnContest], violations: Sequence[float]) -> int:
    """The systems that a method leaves clearly worse off."""
    pairs = zip(contests, violations, strict=True)
    return sum(violation - result.alone > HARM * max(result.alone, VIOLATION_FLOOR) for result, violation in pairs)


def table(contests: Sequence[OwnContest], methods: dict[str, list[float]]) -> Iterator[Sequence[object]]:
    """The totals of each method."""
    gains = (f"the oracle's gain, delay {relation} {PROMPT_TICKS} ticks" for relation in ("up to", "over"))
    yield f"{len(contests)} systems", "mean violation", *gains, f"over {100 * HARM:.0f} % worse", "useless change kept"
    for name, violations in methods.items():
        shares = (f"{100 * gain_share(contests, violations, is_prompt=is_prompt):.0f} %" for is_prompt in (True, False))
        useless = sum(result.has_kept_useless for result in contests) if name == "IACE" else "–"
        yield name, f"{fmean(violations):.3f}", *shares, harmed(contests, violations), useless


def main() -> int:
    """Print each system's result, and the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--systems", type=int, default=200)
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--jobs", type=int, default=1)
    figures.add_save_option(parser)
    options = parser.parse_args()
    results = []
    with ProcessPoolExecutor(options.jobs) as pool:
        for result in pool.map(run_system, range(options.first_seed, options.first_seed + options.systems)):
            results.append(result)
            print(f"{len(results)}/{options.systems}: {result[0]}", file=sys.stderr, flush=True)
    contests = [contest for contest, _ in results]
    by_setting = dict(zip(OPTUNA_SETTINGS, zip(*(tuned for _, tuned in results), strict=True), strict=True))
    best = min(by_setting, key=lambda setting: fmean(by_setting[setting]))
    with_iace = [contest.iace for contest in contests]
    methods = {
        "alone": [contest.alone for contest in contests],
        "IACE": with_iace,
        f"Optuna {optuna.__version__}, {best[1]} trials of {best[0]} ticks": list(by_setting[best]),
        "oracle": [contest.oracle for contest in contests],
    }
    figures.publish("own_systems", {"totals": table(contests, methods)}, options.save)
    failures_max = FAILED_SHARE_MAX * len(contests)
    targets = {
        "the share of the gain": gain_share(contests, with_iace, is_prompt=True) >= GAIN_SHARE_MIN,
        "the systems that are worse off": harmed(contests, with_iace) <= failures_max,
        "the useless changes": sum(contest.has_kept_useless for contest in contests) <= failures_max,
        "half of Optuna's violation": fmean(with_iace) <= fmean(by_setting[best]) / 2.0,
    }
    for name in (name for name, is_met in targets.items() if not is_met):
        print(f"Target missed: {name}")
    return int(not all(targets.values()))


if __name__ == "__main__":
    sys.exit(main())
