"""Moves the sticky sessions of a bad server to its peers, or records why they stay.

A lower weight keeps only new users away, and so does a drain at HAProxy. The others move if three things hold:
`session_price.py` finds that they gain, `own_faults.py` has proven that the fault is the server's, and the peers have
room. A server that is still in service is drained for that, and a drained one is put into maintenance.

Maintenance is a renewal of the isolation, and ends with it. The balancer shows whether it has begun, so a step that its
driver could not hold is decided again.

Source: docs/sessions.md.
"""

import math
from dataclasses import dataclass, replace

import numpy as np

from metrics.figures import FAILURES_MIN, Account
from metrics.fleet.model import nats_against
from metrics.observation import Bools, NodeId
from state.action import MOVE_SESSIONS, IsolateNode, Refusal
from state.governor_inputs import Draft, NodeView, ServicePart
from state.journal.records import POLICY, NodeRecord
from state.machine import event_fields as ev
from state.nodes.evidence.added_errors import PROOF_NATS
from state.nodes.evidence.own_faults import OwnFaults
from state.nodes.evidence.session_price import Sessions, measure_sessions
from state.nodes.guards import guards
from state.nodes.guards.candidate import Candidate, Origin, Situation
from state.nodes.guards.guards import Guard
from state.nodes.reduction import RECOVERED_EXCESS_MAX, Recovery

RETRY_S = 30.0  # wait before another attempt to move a server's sessions
WITH_SESSIONS = "its sessions had stayed with it, and can move now"


@dataclass(slots=True)
class _Progress:
    """The sessions of one server during one fault; times are plant times.

    Attributes:
        have_stayed: whether they have outlasted a lower weight or a drain.
        decided: their requests, if the server is being drained in order to move them.
        tried_at: the latest attempt to move them.
        refusal: the latest reason not to.
    """

    have_stayed: bool = False
    decided: Account | None = None
    tried_at: float = -math.inf
    refusal: Refusal | None = None


class SessionWatch:
    """The sessions of the bad servers of one service; its attributes are volatile."""

    def __init__(self) -> None:
        self._progress: dict[NodeId, _Progress] = {}

    def follow(self, draft: Draft, part: ServicePart) -> list[NodeId]:
        """Return the servers that IACE has isolated for their present fault, and that may have sessions."""
        view = part.view
        state = draft.state
        records = part.nodes(state)
        withheld = set(filter(state.is_withheld, records))
        returned = {node for node in self._progress.keys() - withheld if node in state.wells or node in state.spared}
        bad = returned | {node for node in withheld if _is_for_own_fault(records[node])}
        with_sessions = (node for node in bad if view.keeps_clients(node) or node in view.servers.with_sessions)
        nodes = sorted(filter(part.has, with_sessions))
        recent = [node for node, progress in self._progress.items() if draft.now_s - progress.tried_at < RETRY_S]
        self._progress = {node: self._progress.get(node) or _Progress() for node in (*nodes, *recent)}
        return nodes

    def advance(self, situation: Situation, node: NodeId) -> Candidate | None:
        """Decide on the sessions of a server from `follow`; returns a drain that must start first, or None."""
        draft = situation.draft
        progress = self._progress[node]
        index = situation.part.view.topology.index[node]
        drain = Candidate(replace(situation, policy=situation.policy.if_weights_fail), index, Origin.SESSIONS)
        if node in draft.state.in_flight():
            return None
        decided = progress.decided
        progress.decided = None
        if decided and _can_close(drain):
            self._move(draft, node, decided)
        elif draft.now_s - progress.tried_at >= RETRY_S and (sessions := _staying(drain, progress)):
            refusal = _forbid(drain, sessions, progress)
            if refusal is None:
                return self._begin(drain, sessions.requests)
            if refusal.guard is not Guard.SESSION_PRICE or progress.refusal is None:
                progress.refusal = replace(refusal, rule=MOVE_SESSIONS)
        if progress.refusal is not None:
            draft.note(progress.refusal)
            if draft.now_s - progress.refusal.at_s >= RETRY_S / 2.0:  # until then, failures may pause by chance
                progress.refusal = None
        return None

    def move_for_repair(self, draft: Draft, part: ServicePart, node: NodeId) -> None:
        """Move the sessions of a drained server that is about to be restarted, if there are any."""
        remaining = part.view.findings.remaining_requests(part.view.topology.index[node])
        is_drained = node in part.view.servers.with_sessions and node in draft.state.settled_isolations()
        if remaining and is_drained and draft.now_s - self._progress.setdefault(node, _Progress()).tried_at >= RETRY_S:
            self._move(draft, node, remaining, repaired=node)

    def _begin(self, drain: Candidate, requests: Account) -> Candidate | None:
        """Move the sessions of a drained server, or return the drain of one that is in service."""
        draft = drain.situation.draft
        if not drain.view.active[drain.index]:
            self._move(draft, drain.server, requests)
            return None
        if drain.server in draft.state.spared:
            draft.record(ev.LeftInEnded, node=drain.server, reason=WITH_SESSIONS)
        self._progress[drain.server] = _Progress(have_stayed=True, decided=requests, tried_at=draft.now_s)
        return drain

    def _move(self, draft: Draft, node: NodeId, requests: Account, repaired: NodeId | None = None) -> None:
        key = f"renew-{draft.state.actions + 1}"
        until_s = draft.state.nodes[node].until_s
        self._progress[node] = _Progress(have_stayed=True, tried_at=draft.now_s)
        draft.record(
            ev.MaintenanceIntended,
            node=node,
            failed=round(requests.bad),
            requests=round(requests.requests),
            repaired=repaired,
        )
        draft.record(ev.RenewalIntended, key=key, node=node, until_s=until_s)
        draft.act(IsolateNode(key, node, until_s - draft.now_s, moves_sessions=True))


def recovery_by_sessions(view: NodeView, node: NodeId, record: NodeRecord, own_faults: OwnFaults) -> Recovery | None:
    """What the failures of a drained server's sessions show; None with few, or if a client may cause them."""
    remaining = view.findings.remaining_requests(view.topology.index[node]) if own_faults.is_proven(node) else None
    if remaining is None or remaining.bad < FAILURES_MIN or record.baseline is None:
        return None
    usual_share = record.baseline.peers.failure_share if record.baseline.peers else 0.0
    return Recovery(remaining.requests, remaining.share, usual_share + RECOVERED_EXCESS_MAX * (record.harm or 0.0))


def _is_for_own_fault(record: NodeRecord) -> bool:
    return record.by == POLICY and record.for_repair_of is None and record.zone is None


def _forbid(drain: Candidate, sessions: Sessions, progress: _Progress) -> Refusal | None:
    """The first reason not to move these sessions; None if they move."""
    situation = drain.situation
    saved_s = sessions.saved_s(drain.policy.session_price_s)
    if saved_s <= 0.0:
        return guards.refusal_by(Guard.SESSION_PRICE, drain)
    if not drain.policy.moves_sessions:
        return guards.refusal_by(Guard.SESSIONS_KEPT, drain)
    if not situation.evidence.own_faults.is_certain(drain.server):
        return guards.refusal_by(Guard.FAULT_UNPROVEN, drain)
    # An isolation that has moved no session says nothing about one that does.
    ignored = (Guard.NO_HELP,) if progress.tried_at == -math.inf else ()
    if drain.view.active[drain.index] and (refusal := guards.forbid(drain, ignoring=ignored)):
        return refusal
    if not situation.capacity.is_worth_moving(situation.draft, drain.view, drain.index, sessions.rate, saved_s):
        return guards.refusal_by(Guard.CAPACITY, drain)
    return None


def _staying(drain: Candidate, progress: _Progress) -> Sessions | None:
    """The sessions that the isolation of a server has not moved; None without any, or if IACE cannot move them."""
    view = drain.view
    evidence = drain.situation.evidence
    record = drain.state.nodes.get(drain.server)
    peers = view.group_of(drain.index) & view.active & ~view.reduced & ~view.among([drain.server])
    if not view.active[drain.index]:
        can_move = _can_close(drain)
        progress.have_stayed |= can_move and view.findings.remaining_requests(drain.index) is not None
    elif record is not None and drain.server in drain.state.reduced():
        progress.have_stayed = can_move = progress.have_stayed or _ignore_weight(drain, record, peers)
    else:
        can_move = progress.have_stayed and bool(evidence.detector.confirmed()[drain.index])
    return measure_sessions(drain.situation.part, drain.index, peers, evidence.workload) if can_move else None


def _can_close(drain: Candidate) -> bool:
    """Whether a server is drained, is not about to return, and can be put into maintenance."""
    record = drain.state.nodes.get(drain.server)
    if record is None or not drain.state.is_isolated(drain.server):
        return False
    spared = drain.state.spared.get(drain.server)
    is_returning = drain.now_s >= record.until_s or (spared is not None and spared.since_s >= record.isolated_s)
    return drain.server in drain.view.servers.with_sessions and not is_returning


def _ignore_weight(drain: Candidate, record: NodeRecord, peers: Bools) -> bool:
    """Whether a reduced server gets more requests than its weight explains (binomial likelihood-ratio test)."""
    findings = drain.view.findings
    share = record.weight_share or 0.0
    if (before := record.baseline) and before.peers and before.peers.rate:  # its configured weight may be higher
        share *= max(1.0, before.usual_rate / before.peers.rate)
    for window in (0, None, -1):
        account = findings.server_account(drain.index, window)
        if account is None or account.window_s >= drain.now_s - record.since_s or not peers.any():
            break
        at_peers = (findings.server_account(peer, window) for peer in np.flatnonzero(peers).tolist())
        total = account.requests + sum(peer.requests for peer in at_peers if peer)
        part = share / (share + int(np.count_nonzero(peers)))
        if account.requests > part * total and nats_against(account.requests, total, part) >= PROOF_NATS:
            return True
    return False
