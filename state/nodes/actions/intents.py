"""Starts the isolations and readmissions that the guards have allowed.

Nothing here talks to a balancer. An *intent* event and its action are added to the tick's draft. The loop writes the
event to the journal before it carries out the action (write-ahead logging), so a restarted controller knows what may
have been done.
"""

import math
from typing import Unpack

from metrics.fleet.windows import WINDOW_SCRAPES
from metrics.number_text import percent
from state.action import IsolateNode, RestoreNode
from state.governor_inputs import Draft
from state.journal.records import POLICY, Actor
from state.machine import event_fields as ev
from state.machine.return_causes import ReturnCause
from state.nodes import isolation, reduction
from state.nodes.actions import offences
from state.nodes.cluster_effect import baseline as cluster_baseline
from state.nodes.effect.watch import EffectWatch
from state.nodes.guards.candidate import Candidate, Origin

APPROVAL_MAX_S = 3600.0  # a request for approval expires after this time, and is made again if the fault lasts


def isolate(candidate: Candidate, benefit: EffectWatch) -> None:
    """Start draining a server, or lowering its weight. `benefit` judges later whether that has helped."""
    situation = candidate.situation
    draft = situation.draft
    view = candidate.view
    index = candidate.index
    node = candidate.server
    order = candidate.order
    planned = candidate.reduction

    # All steps together are one isolation. That includes the drain of a reduced server for a move of its sessions.
    drains_for_sessions = candidate.origin is Origin.SESSIONS and node in draft.state.reduced()
    is_next_step = candidate.origin is Origin.NEXT_STEP or drains_for_sessions
    situation.budget.add_isolated(index, is_reduced=planned is not None)
    if is_next_step:  # only the first step counts against the rate of isolations
        situation.budget.tokens += 1
    situation.evidence.renewals_due.discard(node)
    is_starting = situation.evidence.starts.excuses_isolation(node, draft.now_s, draft.now_s)
    count = offences.count_with(candidate, is_next_step=is_next_step, is_starting=is_starting)
    # With a long window, a server that is still bad serves for long after its return. So its back-off is longer too.
    window_s = _evidence_window_s(candidate) if planned is None else 0.0
    tick_s = situation.evidence.tick_s
    backoff_s = candidate.policy.backoff_s(node, count.offences + count.relapses, window_s, tick_s)
    ttl_s = candidate.policy.time_limit_s(backoff_s, tick_s) if order.for_s is None else order.for_s
    score = candidate.score if math.isfinite(candidate.score) else 0.0  # the journal holds finite numbers only
    key = f"isolate-{draft.state.actions + 1}"
    reason = order.reason or _fault_text(candidate) or f"it {view.findings.symptom(index)}"
    draft.record(
        ev.IsolationIntended,
        key=key,
        node=node,
        cluster=view.topology.clusters[candidate.group],
        gravity=score,
        components=view.findings.parts(index),
        finding=situation.evidence.detector.finding(index).to_json(),
        until_s=draft.now_s + ttl_s,
        offence=count.offences,
        backoff_s=backoff_s,
        by=order.actor,
        cause=candidate.origin.name.lower(),
        tokens=situation.budget.tokens,
        reason=reason,
        service=situation.part.journal_name or None,
        approved_by=order.approver,
        **(ev.LowerWeight() if planned is None else planned.to_fields()),
        to_backup=candidate.has_backup or None,
        replaces_first=candidate.replaces_first if candidate.is_replaceable else None,
        lacks_room=candidate.lacks_room or None,
        is_own_fault=situation.evidence.own_faults.is_proven(node) or None,
        for_repair_of=order.for_repair_of,
        was_starting=is_starting or None,
        is_excused=count.is_excused or None,
        relapses=count.relapses or None,
        until_clock_s=draft.clock_in(order.for_s),
        **_figures_to_judge(candidate, benefit, is_next_step=is_next_step),
    )
    share = None if planned is None else planned.weight_share
    draft.act(IsolateNode(key, node, ttl_s, reason, share, replaces_first=candidate.replaces_first))


def request_approval(candidate: Candidate) -> None:
    """Request approval of an isolation, unless it is already requested."""
    if candidate.server in candidate.state.requests:
        return
    candidate.situation.draft.record(
        ev.IsolationRequested,
        node=candidate.server,
        service=candidate.situation.part.journal_name,
        cluster=candidate.view.topology.clusters[candidate.group],
        reason=_fault_text(candidate) or "",
        until_s=candidate.now_s + APPROVAL_MAX_S,
        weight_share=None if candidate.reduction is None else candidate.reduction.weight_share,
        to_backup=candidate.has_backup or None,
    )


def restore(
    draft: Draft,
    node: str,
    reason: str,
    actor: Actor = POLICY,
    *,
    cause: ReturnCause,
    **details: Unpack[ev.ReturnDetails],
) -> None:
    """Start readmitting a node. `details` become fields of the event; see `EffectWatch.share` and `EarlyReturn`."""
    key = f"restore-{draft.state.actions + 1}"
    record = draft.state.nodes.get(node)  # without one, the table of stages refuses the event
    draft.record(
        ev.RestorationIntended,
        key=key,
        node=node,
        reason=reason,
        by=actor,
        cause=cause.value,
        weight_share=None if record is None else record.weight_share,
        **details,
    )
    draft.act(RestoreNode(key, node))


def _evidence_window_s(candidate: Candidate) -> float:
    """Return how many seconds back the evidence against the node can reach."""
    parts = candidate.view.findings.parts(candidate.index)
    worst_signal = max(parts, key=parts.__getitem__, default="")
    signal_window_s = reduction.window_s(candidate.view, reduction.Fault(worst_signal, 0.0))
    return max(signal_window_s, WINDOW_SCRAPES[-1] * candidate.situation.evidence.tick_s)


def _figures_to_judge(candidate: Candidate, benefit: EffectWatch, *, is_next_step: bool) -> ev.FiguresBefore:
    """Return the figures that the journal needs to judge later whether the isolation has helped.

    A further step of a gradual drain keeps the figures of the first step. An isolation by an operator or for a repair
    is not judged, and has none.
    """
    if is_next_step:
        first = candidate.state.nodes[candidate.server]
        return {
            "harm": first.harm,
            "signals": first.signals,
            "share_before": first.share_before,
            "share_without": first.share_without,
            "is_next_step": True,
        }
    if candidate.order.actor != POLICY or candidate.origin is Origin.REPAIR:
        return {}
    draft = candidate.situation.draft
    figures = cluster_baseline.figures_to_judge(draft, candidate.view, candidate.index, candidate.policy)
    figures = figures or benefit.figures(draft, candidate.situation.part, candidate.index)
    return {"harm": isolation.harm(candidate.view.findings, candidate.index), **figures}


def _fault_text(candidate: Candidate) -> str | None:
    """Describe the node's fault. The only active server before a backup has no peers, so its group is described."""
    findings = candidate.view.findings
    shows_fault = candidate.score > 0.0
    if candidate.origin is Origin.NEXT_STEP and not shows_fault:  # it has too few requests now
        return f"{candidate.state.nodes[candidate.server].fault_signal}: it has not recovered with its lower weight"
    if comparison := candidate.compared_again():  # the proof has the figures of peers that have changed since
        shares = f"{percent(comparison.share)} in the latest requests, peers {percent(comparison.peers_share)}"
        return f"{comparison.signal}: {shares}"
    return findings.cluster_reason(candidate.group) if candidate.has_backup else findings.reason(candidate.index)
