"""Runs clusters that IACE has never seen for 30 minutes each: without IACE, with it, and with an oracle.

`testbed/cluster/unfamiliar.py` draws the clusters. The exit code is 1 if IACE breaks a limit for harm or for false
claims, or gets too little of the oracle's gain.

    python benchmarks/bench_unfamiliar.py --sample                          # 16 clusters, as in the gate
    python benchmarks/bench_unfamiliar.py --clusters 200 --first-seed 70000 # on seeds that you have not tuned on

Delays reach three minutes, and IACE is restarted in a fifth of the runs. A harm is a share of what the cluster suffers
without IACE, which counts as at least a violation of 0.001, or 1,000 lost transactions.

Each seed also draws a ledger, which is audited for seven minutes. `bench_ledgers.py` runs only these.
"""

import argparse
import math
import sys
from collections.abc import Iterator, Sequence

import bench_ledgers
import figures

from testbed.cluster.unfamiliar import Design, Trouble
from testbed.cluster.unfamiliar_nodes import Habit
from testbed.cluster.unfamiliar_runs import Contest, contest

SAMPLE_CLUSTERS = 16
HARM = 0.15
GRAVE_HARM = 0.5
HARMED_SHARE_MAX = 0.01
FALSE_CLAIMS_SHARE_MAX = 0.005
LOCKED_OUT_TICKS = 300
# For each range of delays, in ticks, the least share of the oracle's gain.
GAIN_SHARES_MIN = {range(16): 0.8, range(16, 45): 0.4, range(45, 181): 0.4}


def gain_share(contests: Sequence[Contest]) -> float:
    """IACE's share of what the oracle takes off the summed violation; harm in any of the clusters counts against it."""
    possible = sum(result.alone.violation - result.oracle.violation for result in contests)
    gained = sum(result.alone.violation - result.iace.violation for result in contests)
    return gained / possible if possible > 0.0 else math.nan


def with_delays(contests: Sequence[Contest], delays: range) -> list[Contest]:
    """The clusters whose parameters act so late."""
    return [result for result in contests if result.design.delay in delays]


def harm_table(contests: Sequence[Contest]) -> Iterator[Sequence[object]]:
    """The harm and the false claims for each kind of trouble."""
    harm_titles = (f"over {100 * share:.0f} % worse" for share in (HARM, GRAVE_HARM))
    yield "trouble", "clusters", *harm_titles, "largest harm", "useless setting kept as improved"
    groups = {str(trouble): [result for result in contests if result.design.trouble is trouble] for trouble in Trouble}
    for title, group in (groups | {"**all**": list(contests)}).items():
        harms = [result.harm for result in group]
        harmed = (sum(harm > share for harm in harms) for share in (HARM, GRAVE_HARM))
        largest = f"{100 * max([0.0, *harms]):.0f} %"
        yield title, len(group), *harmed, largest, sum(result.false_claims > 0 for result in group)


def gain_table(contests: Sequence[Contest]) -> Iterator[Sequence[object]]:
    """The share of the oracle's gain for each range of delays."""
    yield "delay, ticks", "clusters", "share of the oracle's gain"
    for delays in GAIN_SHARES_MIN:
        group = with_delays(contests, delays)
        share = gain_share(group)
        yield f"{delays[0]} to {delays[-1]}", len(group), "–" if math.isnan(share) else f"{100 * share:.0f} %"


def lives_table(contests: Sequence[Contest]) -> Iterator[Sequence[object]]:
    """What became of the nodes, for each habit."""
    yield "some nodes", "clusters", "a sound node was out for over five minutes", "a bad node served, share of its time"
    for habit in Habit:
        group = [result for result in contests if result.design.life.habit is habit]
        if habit is Habit.NONE or not group:
            continue
        locked_out = sum(result.iace.sound_ticks_out > LOCKED_OUT_TICKS for result in group)
        bad_ticks = sum(result.alone.bad_ticks_in for result in group)
        served_ticks = sum(result.iace.bad_ticks_in for result in group)
        yield str(habit), len(group), locked_out, f"{100 * served_ticks / bad_ticks:.0f} %" if bad_ticks else "–"


def broken_limits(contests: Sequence[Contest]) -> Iterator[str]:
    """A sentence for each limit that IACE has broken."""
    if sum(result.harm > HARM for result in contests) > HARMED_SHARE_MAX * len(contests):
        yield f"more than {HARMED_SHARE_MAX:.0%} of the clusters are over {HARM:.0%} worse off"
    if any(result.harm > GRAVE_HARM for result in contests):
        yield f"a cluster is over {GRAVE_HARM:.0%} worse off"
    if sum(result.false_claims > 0 for result in contests) > FALSE_CLAIMS_SHARE_MAX * len(contests):
        yield f"a useless setting is kept as improved in more than {FALSE_CLAIMS_SHARE_MAX:.1%} of the clusters"
    # In a rush, a small node does lose work, so its isolation is judged by the harm.
    with_lives = [result for result in contests if result.design.life.habit is not Habit.NONE]
    if any(result.iace.sound_ticks_out > LOCKED_OUT_TICKS for result in with_lives):
        yield "a sound node is out for over five minutes"
    for delays, share_min in GAIN_SHARES_MIN.items():
        if gain_share(with_delays(contests, delays)) < share_min:
            yield f"with delays of {delays[0]} to {delays[-1]} ticks, IACE gets under {share_min:.0%} of the gain"


def main() -> int:
    """Print each cluster's result, and the tables."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    size = parser.add_mutually_exclusive_group()
    size.add_argument("--clusters", type=int, default=200)
    size.add_argument("--sample", action="store_const", dest="clusters", const=SAMPLE_CLUSTERS, help="only a few")
    parser.add_argument("--first-seed", type=int, default=0)
    figures.add_save_option(parser)
    options = parser.parse_args()
    contests = []
    for seed in range(options.first_seed, options.first_seed + options.clusters):
        result = contest(Design.drawn(seed))
        contests.append(result)
        print(f"{len(contests)}/{options.clusters}: {result}", file=sys.stderr, flush=True)
    audits = bench_ledgers.audits(range(options.first_seed, options.first_seed + options.clusters))
    tables = {"harm": harm_table(contests), "gain": gain_table(contests), "lives": lives_table(contests)}
    figures.publish("unfamiliar", tables, options.save)
    figures.publish("ledgers", {"thefts": bench_ledgers.theft_table(audits)}, options.save)
    broken = [*broken_limits(contests), *bench_ledgers.broken_limits(audits)]
    for sentence in broken:
        print(f"Limit broken: {sentence}")
    return int(bool(broken))


if __name__ == "__main__":
    sys.exit(main())
