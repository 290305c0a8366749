"""Audits the ledgers of unfamiliar clusters for seven minutes each. Most of them suffer one theft.

`testbed/cluster/unfamiliar_ledgers.py` draws the ledgers. The exit code is 1 if a theft is not found within a minute,
or if a ledger is called damaged or too far behind while it is honest.

    python benchmarks/bench_ledgers.py --clusters 200 --first-seed 70000
"""

import argparse
import sys
from collections.abc import Iterable, Iterator, Sequence

import figures

from testbed.cluster.ledger_runs import Verdict, audit_ledger
from testbed.cluster.unfamiliar_ledgers import LedgerDesign, Theft

FOUND_WITHIN_S = 60


def audits(seeds: Iterable[int]) -> list[Verdict]:
    """Audit the ledger of each seed, and print the result."""
    verdicts = []
    for seed in seeds:
        verdicts.append(audit_ledger(LedgerDesign.drawn(seed)))
        print(f"ledger of seed {seed}: {verdicts[-1]}", file=sys.stderr, flush=True)
    return verdicts


def is_found(verdict: Verdict) -> bool:
    """Whether the theft was found in time."""
    return verdict.found_after_s is not None and verdict.found_after_s <= FOUND_WITHIN_S


def theft_table(verdicts: Sequence[Verdict]) -> Iterator[Sequence[object]]:
    """What was found, for each kind of theft. Every ledger is honest until its theft."""
    yield "theft", "ledgers", "thefts found within a minute", "slowest", "named rightly", "called damaged while honest"
    groups = {str(theft): [verdict for verdict in verdicts if verdict.design.theft is theft] for theft in Theft}
    for title, group in (groups | {"**all**": list(verdicts)}).items():
        thefts = [verdict for verdict in group if verdict.design.theft is not Theft.NONE]
        slowest_s = max((verdict.found_after_s or 0 for verdict in thefts), default=0)
        named = sum(verdict.is_named for verdict in thefts)
        findings = (f"{sum(map(is_found, thefts))} of {len(thefts)}", f"{slowest_s} s", named) if thefts else "–––"
        yield title, len(group), *findings, sum(bool(verdict.false_findings) for verdict in group)


def broken_limits(verdicts: Sequence[Verdict]) -> Iterator[str]:
    """A sentence for each limit that IACE has broken."""
    if any(verdict.design.theft is not Theft.NONE and not is_found(verdict) for verdict in verdicts):
        yield "a theft is not found within a minute"
    if any(verdict.false_findings for verdict in verdicts):
        yield "an honest ledger is called damaged"


def main() -> int:
    """Print each ledger's result, and the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--clusters", type=int, default=200)
    parser.add_argument("--first-seed", type=int, default=0)
    figures.add_save_option(parser)
    options = parser.parse_args()
    verdicts = audits(range(options.first_seed, options.first_seed + options.clusters))
    figures.publish("ledgers", {"thefts": theft_table(verdicts)}, options.save)
    broken = list(broken_limits(verdicts))
    for sentence in broken:
        print(f"Limit broken: {sentence}")
    return int(bool(broken))


if __name__ == "__main__":
    sys.exit(main())
