"""Checks the ranges in a run's proposal to keep new parameters against the same cluster without IACE."""

from __future__ import annotations

from collections.abc import Iterator

from qecs.cluster import Cluster
from testbed.cluster.faults import Case
from testbed.cluster.runs import Run
from testbed.cluster.verdicts import TUNED


def ranges_that_hold(case: Case, run: Run) -> Iterator[bool]:
    """For each KPI, whether its true change in the measured ticks is within the range of the proposal.

    Only a proposal that includes the run's first trial counts, because only that compares with an untouched cluster.
    """
    for proposal in run.proposals:
        trials = proposal["evidence"].get("trials")
        if proposal["expectation"]["method"] != "trials" or proposal["direction"] or trials[0]["trial"] != 1:
            continue
        end = round(trials[-1]["ended_at_s"])
        window = slice(end - round(trials[-1]["measured"]["ticks"]), end)
        alone = run.history.repeat(Cluster(case.nodes, seed=case.seed, bodies_max=1), end)
        for kpi in TUNED:
            effect = proposal["expectation"]["effects"][kpi]
            change = run.history.kpi(kpi)[window].mean() - alone.kpi(kpi)[window].mean()
            yield bool(effect["low"] <= change <= effect["high"])
