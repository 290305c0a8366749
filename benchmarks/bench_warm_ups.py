"""How often IACE drains a server that only warms up, by the shape and the length of that warm-up.

    python benchmarks/bench_warm_ups.py [--seed 1] [--sources counters log]

The daemon's loop governs simulated services of four idle servers, with the default settings. One server of each is down
for 30 s, and then begins 2, 3, 5 or 10 times as slow as its peers. IACE has seen no earlier start. Every drain is
false, except in the last row.
"""

import argparse
import random
from collections.abc import Callable

import figures

from testbed.simulated.queueing_servers import Fault, idle
from testbed.simulated.situation import Change, Risk, Situation, Source, Want
from testbed.simulated.situation_runs import outcomes

DOWN_S, STEP_S, WATCHED_S = 30, 10, 960
FIRST_TIMES = (2.0, 3.0, 5.0, 10.0)

# The part of its extra time that a server still needs at an age in seconds
SHAPES: dict[str, Callable[[float], float]] = {
    "halves each minute": lambda age_s: 0.5 ** (age_s / 60.0),
    "halves in 3 minutes": lambda age_s: 0.5 ** (age_s / 180.0),
    "falls evenly for 5 minutes": lambda age_s: max(1.0 - age_s / 300.0, 0.0),
    "falls evenly for 10 minutes": lambda age_s: max(1.0 - age_s / 600.0, 0.0),
    "ends at once after 2 minutes": lambda age_s: float(age_s < 2 * 60.0),
    "ends at once after 5 minutes": lambda age_s: float(age_s < 5 * 60.0),
    "ends at once after 8 minutes": lambda age_s: float(age_s < 8 * 60.0),
    "stays, which is a fault": lambda _age_s: 1.0,
}


def warm_up(shape: str, first_times: float, rng: random.Random) -> Situation:
    """Return a service in which the first server restarts."""
    changes = [Change(Fault(is_down=True))]
    for age_s in range(0, WATCHED_S, STEP_S):
        times = 1.0 + (first_times - 1.0) * SHAPES[shape](age_s)
        changes.append(Change(Fault(times=times), from_s=DOWN_S + age_s))
    took_ms = rng.uniform(20.0, 60.0)
    service = idle(took_ms, 4, rng.uniform(3.0, 6.0), seed=rng.randrange(10**6), length_s=WATCHED_S + 400.0)
    seconds = dict.fromkeys(Source, float(DOWN_S + WATCHED_S))
    return Situation(shape, Risk.HARM, service, tuple(changes), seconds, (1,), Want.RELIEVED)


def main() -> None:
    """Print the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--sources", nargs="+", choices=["counters", "log", "prometheus"], default=["counters", "log"])
    figures.add_save_option(parser)
    options = parser.parse_args()
    rng = random.Random(options.seed)  # noqa: S311 - generated traffic
    drains = {(shape, times): 0 for shape in SHAPES for times in FIRST_TIMES}
    for source in options.sources:
        results = outcomes([warm_up(shape, times, rng) for shape, times in drains], Source[source.upper()])
        for (shape, times), outcome in zip(drains, results, strict=True):
            if drained_s := outcome.first_s[Want.RELIEVED]:
                drains[shape, times] += 1
                print(f"{source}, {times:g} times, {shape}: at the age of {min(drained_s.values()) - DOWN_S:.0f} s")
    rows = [["drained, if its extra time", *(f"{times:g} times as slow at first" for times in FIRST_TIMES)]]
    rows += [
        [shape, *(f"{drains[shape, times]} of {len(options.sources)}" for times in FIRST_TIMES)] for shape in SHAPES
    ]
    figures.publish("warm_ups", {"drains": rows}, options.save)


if __name__ == "__main__":
    main()
