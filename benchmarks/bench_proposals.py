"""Counts how often the ranges in proposals hold the change of coherence, GAS and I_eff, in simulated QECS clusters.

    python benchmarks/bench_proposals.py --first-seed 1000

An approved proposal is compared with what the cluster publishes before its trial and in it.
Half of the clusters are up to 40 % off the model.
"""

import argparse
import sys
from collections.abc import Iterable, Mapping

import figures

from testbed.cluster.faults import Case
from testbed.cluster.kpi_series import CHANNELS
from testbed.cluster.oracle import oracle_cases
from testbed.cluster.physics import Physics
from testbed.cluster.promises import approved_proposal
from testbed.cluster.verdicts import TUNED

DRIFT_TICKS = 600
NODES = 50  # where a proposal is approved; smaller clusters break limits without a fault


def main() -> None:
    """Run each kind of proposal on each fault of the environment, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--first-seed", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=2, help="each has twelve clusters for each kind of proposal")
    figures.add_save_option(parser)
    options = parser.parse_args()
    kinds = {
        "try parameters after a strong fault": _after_fault,
        "try parameters during a drift": _during_drift,
    }
    rows: list[tuple[object, ...]] = [("proposal", "ranges", "hold the change")]
    for title, check in kinds.items():
        results: list[bool] = []
        for case, differs in oracle_cases(options.first_seed, options.rounds):
            with (Physics.drawn(case.seed) if differs else Physics()).in_force():
                results += check(case)
            print(f"{title}, seed {case.seed}: {sum(results)} of {len(results)}", file=sys.stderr)
        rows.append((title, len(results), sum(results)))
    figures.publish("proposals", {"ranges": rows}, options.save)


def _after_fault(case: Case) -> Iterable[bool]:
    return _approved(case.fault or {}, case.seed)


def _during_drift(case: Case) -> Iterable[bool]:
    channel = CHANNELS["demand" if case.kind == "surge" else case.kind]
    fault = {"id": "drift", "kind": "drift", "ramp_ticks": DRIFT_TICKS, "channels": {channel.name: channel.drift_end}}
    return _approved(fault, case.seed)


def _approved(fault: Mapping[str, object], seed: int) -> Iterable[bool]:
    proposal = approved_proposal(fault, NODES, seed)
    effects = {} if proposal is None else proposal["outcome"]["effects"]
    results = [effect["is_within_range"] for kpi, effect in effects.items() if kpi in TUNED]
    return [holds for holds in results if holds is not None]


if __name__ == "__main__":
    main()
