"""Measures what users lose in a Kubernetes cluster with IACE and without it, and audits IACE's claims. It needs root.

    python benchmarks/bench_kubernetes.py --seeds 1 2 3
    python benchmarks/bench_kubernetes.py --cases disturbed scraped

Each group of cases takes about four minutes for a seed. The exit code is 1 if a claim was untrue, or IACE did harm.

Each pod gets five requests a second, and a bad node has two of six pods. IACE may not cordon. An ungoverned twin of
each Service has the same requests and fault.
"""

import argparse
import sys
import tempfile
from collections import defaultdict
from functools import partial
from pathlib import Path

import figures

from testbed.audit.checks import violations
from testbed.real.serving_cluster import situations
from testbed.real.serving_cluster.cluster import run_in_cluster

GROUPS = {"compared": situations.COMPARED, "disturbed": situations.DISTURBED, "scraped": situations.SCRAPED}


def main() -> int:
    """Print each violation, then the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cases", nargs="+", choices=GROUPS, default=["compared"], help="default: compared")
    parser.add_argument("--seeds", nargs="+", type=int, default=[1], help="of the requests and the bad pod (default 1)")
    figures.add_save_option(parser)
    options = parser.parse_args()
    by_title = defaultdict[str, list[situations.Outcome]](list)
    for group in options.cases:
        for seed in options.seeds:
            with tempfile.TemporaryDirectory(prefix="iace-kubernetes-") as directory:
                for outcome in run_in_cluster(partial(situations.run, GROUPS[group], seed), Path(directory)):
                    by_title[outcome.case.title].append(outcome)
                    print(f"{outcome.case.title}, seed {seed}: lost {outcome.lost}", *_faults(outcome), flush=True)
    header = ["fault", "runs", "lost without IACE", "with IACE", "fewer", "in the worst run", "untrue or harmful"]
    rows = [_row(title, outcomes) for title, outcomes in by_title.items()]
    figures.publish("kubernetes", {"lost": [header, *rows]}, options.save)
    return int(any(row[-1] for row in rows))


def _faults(outcome: situations.Outcome) -> list[str]:
    """What IACE has done wrong."""
    faults = [f"{violation.rule}: {violation.text}" for violation in violations(outcome.record)]
    faults += [f"a pod has lost its label {label}" for label in outcome.lost_labels]
    return faults + ["a healthy pod was taken out"] * outcome.healthy_pods_marked


def _row(title: str, outcomes: list[situations.Outcome]) -> list[object]:
    losses = [outcome.lost for outcome in outcomes]
    unaided, governed = map(sum, zip(*losses, strict=True))
    shares = (governed / unaided, max(with_iace / without for without, with_iace in losses))
    fewer = [f"{round(100 * (1 - share))} %" for share in shares]
    return [title, len(outcomes), unaided, governed, *fewer, sum(bool(_faults(outcome)) for outcome in outcomes)]


if __name__ == "__main__":
    sys.exit(main())
