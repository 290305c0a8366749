"""Measures the baseline of an isolation, which is journaled with its first step.

The baseline is the "before" of the before-and-after comparison in `verdict.py`. It is a snapshot of the load of the
server and of a median peer. Its *symptom* adds the bad requests by the signal that led to the isolation. An *account*
counts the good and failed requests of a service or server in a window.
"""

import statistics

import numpy as np

from metrics.kpi import ERROR_RATIO
from metrics.observation import Bools, Floats
from state.governor_inputs import NodeView, ServicePart
from state.journal.baseline_records import Baseline, Load, Rates, Symptom, Users
from state.nodes.effect.measured import healthy_share, mean_wait_s, rejected, unserved, useful_answers
from state.nodes.evidence.evidence import Evidence
from state.nodes.evidence.workload import Work, noticed_share

PEERS_LISTED = 16  # most peers with rates of their own in a symptom, so that the event stays small in a large service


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
        group_part=part_of_requests(view, index),
    )


def part_of_requests(view: NodeView, index: int) -> float | None:
    """The part of its group's requests that the node at this index has had in the middle window; None if unknown."""
    requests = all_requests(view)
    total = float(requests[view.group_of(index)].sum())
    return float(requests[index]) / total if total else None


def all_requests(view: NodeView) -> Floats:
    """float64[N], the requests of each node in the middle window; 0 if no signal counts them."""
    signal_requests = [
        view.findings.requests(signal.name)[1] for signal in view.findings.counts.requests if signal.counts_requests
    ]
    return np.asarray(np.max([np.zeros(len(view.active)), *signal_requests], axis=0))


def measure_symptom(part: ServicePart, index: int, signal: str, clean_below: float) -> Symptom | None:
    """Measure the bad requests of the server at this index; None for a gauge, or if no other server has requests."""
    view = part.view
    findings = view.findings
    counts = findings.counts.named(signal)
    figure = next(figure for figure in findings.figures(index) if figure.signal == signal)
    if counts is None or not np.isfinite([figure.everyone, figure.without]).all():
        return None
    middle = np.array(findings.requests(signal)) / counts.windows_s[counts.middle]
    rates = np.vstack([middle, *findings.latest_rates(signal)])
    server = Rates(*rates[:, index].tolist())
    share = float(np.fmax(figure.own, server.latest_bad / max(server.latest_total, 1e-9)))
    rate = max(server.latest_total, server.total)
    is_slowness = counts.kpi != ERROR_RATIO

    is_other = part.of(view.active & ~view.among([view.topology.nodes[index]]))
    group = is_other & view.group_of(index)
    typical = np.median(rates[:, group], axis=1) if group.any() else np.zeros(len(rates))
    # List the peers that differ most from the median, in Poisson standard deviations. The median stands for the others.
    deviations = (np.abs(rates.T - typical) / np.sqrt(typical + 1.0)).sum(axis=1)
    listed = np.flatnonzero(is_other)[np.argsort(-deviations[is_other], kind="stable")[:PEERS_LISTED]].tolist()
    return Symptom(
        signal=signal,
        is_slowness=is_slowness,
        share=figure.everyone,
        share_without=figure.without,
        bad_rate=share * rate,
        good_rate=(1.0 - share) * rate,
        client_rate=server.latest_bad,
        has_own_fault=False,
        at_healthy=healthy_share(part, signal, clean_below),
        peers={view.topology.nodes[peer]: Rates(*rates[:, peer].round(4).tolist()) for peer in listed},
        typical_peer=Rates(*typical.tolist()) if group.any() else None,
        users=_users(part, index, is_other & ~view.reduced, 0.0 if is_slowness else share * rate),
    )


def _users(part: ServicePart, index: int, is_other: Bools, failure_rate: float) -> Users | None:
    """What the users of the service get before the isolation; None if no source counts that."""
    account = part.view.findings.account(part.index)
    at_server = part.view.findings.server_account(index)
    if account is None or at_server is None:
        return None
    noticed_rate = failure_rate * noticed_share(part.view, index)
    still_to_fail = max(0.0, noticed_rate * account.window_s - account.ongoing)  # until the fault fills the window
    return Users(
        window_s=account.window_s,
        unserved=unserved(account),
        useful_rate=max(0.0, useful_answers(account) - still_to_fail) / account.window_s,
        server_rate=at_server.requests / at_server.window_s,
        wait_s=mean_wait_s(part, is_other),
        rejected_share=rejected(account).share,
    )


def _load(view: NodeView, servers: Bools, work: Work | None, window: int | None = None) -> Load:
    """The load of a typical one of these servers: by their `work`, or else by their accounts in a window."""
    if work is not None:
        return Load(work.started, work.error_share, work.open)
    accounts = (view.findings.server_account(index, window) for index in np.flatnonzero(servers).tolist())
    busy_accounts = [account for account in accounts if account and account.requests]
    if not busy_accounts:
        return Load(0.0, 0.0)
    return Load(
        rate=statistics.median(account.requests / account.window_s for account in busy_accounts),
        failure_share=statistics.median(account.share for account in busy_accounts),
    )
