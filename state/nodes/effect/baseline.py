"""Measures the baseline of an isolation, which is journaled with its first step."""

import statistics

import numpy as np

from metrics.observation import Bools
from state.governor_inputs import NodeView, ServicePart
from state.journal.baseline_records import Baseline, Load
from state.nodes.evidence import Evidence
from state.nodes.workload import Work


def measure_baseline(part: ServicePart, index: int, evidence: Evidence, now_s: float) -> Baseline:
    """Measure the server at this index and its peers. Rates that no source counts are 0."""
    view = part.view
    workload = evidence.workload
    server = view.among([view.topology.nodes[index]])
    peers = view.group_of(index) & view.active & ~view.reduced & ~evidence.detector.looking_bad & ~server
    has_work = workload.covers(view)
    return Baseline(
        at_s=now_s,
        server=_load(view, server, workload.of(index) if has_work else None, window=0),
        usual_rate=_load(view, server, workload.usual(server) if has_work else None).rate,
        peers=_load(view, peers, workload.usual(peers) if has_work else None) if peers.any() else None,
        peer_count=int(np.count_nonzero(peers)),
    )


def _load(view: NodeView, servers: Bools, work: Work | None, window: int | None = None) -> Load:
    """The load of a typical one of these servers: by their `work`, or else by their accounts in a window."""
    if work is not None:
        return Load(work.started, work.error_share, work.open)
    accounts = (view.findings.server_account(index, window) for index in np.flatnonzero(servers).tolist())
    counted = [account for account in accounts if account and account.requests]
    if not counted:
        return Load(0.0, 0.0)
    return Load(
        rate=statistics.median(account.requests / account.window_s for account in counted),
        failure_share=statistics.median(account.share for account in counted),
    )
