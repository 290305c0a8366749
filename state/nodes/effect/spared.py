"""Decides for how long a bad server is spared after an isolation that did not help.

A *spared* server stays in service although it looks bad. Such servers return one at a time, because the first return
shows whether the verdict was right. They are not isolated for the same problem again until one turns out to be the
cause, the cause has gone, or a time limit has passed. The rules are heuristics on request rates; a binomial test
(`chance.py`) rules out chance.

Two servers may fail in the same way within seconds, which looks like a client that has moved. If both are bad after the
first has returned, both are isolated. If only the second is, it is isolated once: a client's errors then move again.
Nor can a client shield a server: once errors replace most of its good answers, it may be isolated again.
"""

from collections.abc import Iterator
from itertools import pairwise

import numpy as np

from metrics.kpi import ERROR_RATIO
from metrics.observation import NodeId, ServiceId
from state.governor_inputs import Draft, NodeView, ServicePart
from state.journal.baseline_records import Share
from state.journal.records import POLICY, IneffectiveIsolation, IntentKind, NodeRecord
from state.machine import event_fields as ev
from state.nodes.effect.clients import MOVED_RATIO
from state.nodes.effect.losses import measure_losses
from state.nodes.effect.measured import EFFECT_SHARE_MIN, EFFECT_WINDOWS, UNCHANGED_SHARE_MIN
from state.nodes.evidence.chance import LIKELY_NATS_MIN, beyond_chance
from state.nodes.evidence.evidence import Evidence
from state.nodes.isolation import LAG_TICKS, IsolationPolicy

BOTH_MORE = 1.5  # two nodes both fail if their bad requests add up to this multiple of those that seemed to move
MOVES_MAX = 2  # moves of the same errors after which no node of the group is isolated for them


class SparedServers:
    """The spared servers of one service. Its attributes only count evidence, and are volatile."""

    def __init__(self, service: ServiceId, evidence: Evidence) -> None:
        self._service = service
        self._evidence = evidence
        self._recovered_since_s: dict[NodeId, float] = {}
        self._before_fault: dict[NodeId, float] = {}  # errors a second, of the nodes that now fail themselves

    def advance(
        self, draft: Draft, part: ServicePart, policy: IsolationPolicy, settling_s: float, *, is_settled: bool
    ) -> None:
        """Record which servers may be isolated again. A window shows a change after `settling_s`."""
        if not part.spared(draft.state):
            return
        reasons = dict(self._expired(draft, part, policy.forgive_s))
        if is_settled:
            reasons.update(self._causes(draft, part, EFFECT_WINDOWS * settling_s))
        reasons.update(self._own_faults(draft, part))
        reasons.update(self._mistaken_moves(draft, part, EFFECT_WINDOWS * settling_s))
        for node, reason in sorted(reasons.items()):
            draft.record(ev.LeftInEnded, node=node, reason=reason)
            self._recovered_since_s.pop(node, None)

    def errors_before_fault(self, node: NodeId) -> float | None:
        """The errors a second that a server had while it was spared, if it has just begun to fail itself."""
        return self._before_fault.get(node)

    def forget_ended_faults(self, view: NodeView) -> None:
        """Forget these errors once the server no longer looks bad."""
        for node in list(self._before_fault):
            index = view.topology.index.get(node)
            if index is None or not self._evidence.detector.looking_bad[index]:
                del self._before_fault[node]

    def _expired(self, draft: Draft, part: ServicePart, forgive_s: float) -> Iterator[tuple[NodeId, str]]:
        """The servers whose time limit has passed, or whose service has been well for `forgive_s`; with reasons."""
        totals = part.view.findings.totals(part.index)
        for node, spared in part.spared(draft.state).items():
            total = totals.get(spared.signals[0])
            if total is None or total.share > spared.well_below:
                self._recovered_since_s[node] = draft.now_s
            if draft.now_s >= spared.until_s:
                yield node, "it has been left in service for long enough"
            elif draft.now_s - self._recovered_since_s.setdefault(node, draft.now_s) >= forgive_s:
                yield node, "the cause has gone"

    def _causes(self, draft: Draft, part: ServicePart, within_s: float) -> Iterator[tuple[NodeId, str]]:
        """The server whose return has refuted its verdict, and its peers that have not been tried."""
        records = part.spared(draft.state)
        # After a later arrival, the growth of the share may be due to that node.
        return_times_s = (spared.back_s for spared in records.values() if spared.back_s is not None)
        latest_s = max([*return_times_s, self._evidence.changes.latest_arrival_s(self._service)])
        sources = {spared.moved_from for spared in records.values()}
        for node, spared in sorted(records.items()):
            is_latest = spared.back_s == latest_s and draft.now_s - latest_s <= within_s
            if not is_latest or node in sources:
                continue
            untried = [name for name, other in records.items() if other.back_s is None and _alike(other, spared)]
            is_needed = spared.good_after is not None  # after harm, even if it is the cause
            if not is_needed and _has_brought_back(part, node, spared):
                yield from ((name, f"there are more bad requests since {node} returned") for name in (node, *untried))
            elif _losses_go_on(part, node, spared):
                yield from ((name, f"users lose as many requests since {node} returned") for name in (node, *untried))

    def _own_faults(self, draft: Draft, part: ServicePart) -> Iterator[tuple[NodeId, str]]:
        """The servers that have lost good answers to their errors."""
        for node, spared in part.spared(draft.state).items():
            errors_before = _errors_before_fault(part.view, node, spared.signals[0], draft.now_s - spared.since_s)
            if errors_before is not None:
                self._before_fault[node] = errors_before
                yield node, f"{node} now fails requests that used to succeed"
            elif spared.is_unproven and self._evidence.added_errors.is_own_fault(node):
                yield node, f"{node} gives fewer good answers than usual, so no client has added its errors"

    def _mistaken_moves(self, draft: Draft, part: ServicePart, proof_s: float) -> Iterator[tuple[NodeId, str]]:
        """The servers whose errors have not moved after all. One that is back and healthy for `proof_s` is cured."""
        records = part.spared(draft.state)
        findings = part.view.findings
        index = part.view.topology.index
        looking_bad = self._evidence.detector.looking_bad
        for node, spared in records.items():
            source = spared.moved_from
            if source is None or source not in records or source not in index or node not in index:
                continue
            back_s = records[source].back_s
            counts = findings.counts.named(spared.signals[0])
            if back_s is None or counts is None or not looking_bad[index[node]]:
                continue
            if looking_bad[index[source]]:
                bad, _ = findings.latest_rates(spared.signals[0])
                shows_return = draft.now_s - back_s >= counts.windows_s[0] + LAG_TICKS * self._evidence.tick_s
                if shows_return and _both_fail(spared.moved_rate or 0.0, bad[index[source]], bad[index[node]]):
                    yield from ((name, f"{source} and {node} fail at the same time") for name in (source, node))
            elif draft.now_s - back_s > proof_s and spared.back_s is None:
                moves = sum(other.back_s is not None and _alike(other, spared) for other in records.values())
                if moves < MOVES_MAX:
                    yield node, f"{source} is healthy again, and {node} still fails"


def may_return(draft: Draft, node: NodeId, record: NodeRecord, settling_s: float) -> bool:
    """Whether the isolation of a server did not help, and the previous return in its group has shown its effect."""
    spared = draft.state.spared.get(node)
    if spared is None or record.by != POLICY or spared.since_s < record.isolated_s:
        return False
    group = {name: other for name, other in draft.state.spared.items() if other.cluster == spared.cluster}
    if any(other.back_s is not None and draft.now_s - other.back_s < settling_s for other in group.values()):
        return False
    return not any(
        intent.kind is IntentKind.RESTORE and intent.node in group for intent in draft.state.intents.values()
    )


def is_cause(share_out: float, total: Share, share_without: float) -> bool:
    """Whether at least half of a server's bad requests have returned with it, by more than chance.

    Args:
        share_out: the service's share of bad requests while the server was isolated.
        total: that share since its return.
        share_without: the same without the server's requests.
    """
    if not total.share - share_out >= EFFECT_SHARE_MIN * (total.share - share_without) > 0:
        return False
    return beyond_chance(total.share, total.requests, expected=share_out, nats_min=LIKELY_NATS_MIN)


def _has_brought_back(part: ServicePart, node: NodeId, spared: IneffectiveIsolation) -> bool:
    """Whether the service's bad requests have come back with this server; see `is_cause`."""
    index = part.view.topology.index.get(node)
    total = part.view.findings.totals(part.index).get(spared.signals[0])
    if total is None or index is None:
        return False
    figure = next((figure for figure in part.view.findings.figures(index) if figure.signal == spared.signals[0]), None)
    return figure is not None and is_cause(spared.after, Share(figure.everyone, total.requests), figure.without)


def _losses_go_on(part: ServicePart, node: NodeId, spared: IneffectiveIsolation) -> bool:
    """Whether users still lose what seemed to be the harm of an isolation, so that it had another cause."""
    if spared.lost_share is None:
        return False
    view = part.view
    losses = measure_losses(part, part.of(view.active & ~view.among([node])), None, counts_errors=True)
    added = spared.lost_share - spared.before  # some 4xx are usual
    return losses is not None and losses.lost.share >= spared.before + UNCHANGED_SHARE_MIN * added


def _alike(first: IneffectiveIsolation, second: IneffectiveIsolation) -> bool:
    return (first.cluster, first.signals[0]) == (second.cluster, second.signals[0])


def _both_fail(moved_rate: float, at_source: float, at_peer: float) -> bool:
    """Whether a peer keeps its bad requests, although the server that they seemed to come from has its own again.

    Their sum alone would mislead: a server is drained before its fault fills a window, so its rate was too low.
    """
    return at_peer >= MOVED_RATIO[0] * moved_rate and at_peer + at_source >= BOTH_MORE * moved_rate


def _errors_before_fault(view: NodeView, node: NodeId, signal: str, within_s: float) -> float | None:
    """A node's earlier errors a second, if errors have replaced most of its good answers in the last `within_s`.

    Each window is compared with the rest of the next longer one. Slowness does not count, as a client can cause that
    for others. Nor do the good answers beyond those of a peer, which may have been the client's own.
    """
    counts = view.findings.counts.named(signal)
    index = view.topology.index.get(node)
    if counts is None or index is None or counts.kpi != ERROR_RATIO or counts.is_waiting:
        return None
    is_peer = view.active & view.group_of(index)
    is_peer[index] = False
    for window, (short_s, long_s) in enumerate(pairwise(counts.windows_s)):
        if long_s > within_s or not is_peer.any():
            break
        latest = np.array(view.findings.requests(signal, window))
        earlier = (np.array(view.findings.requests(signal, window + 1)) - latest) * short_s / (long_s - short_s)
        bad, requests = latest
        earlier_bad, earlier_requests = earlier[:, index]
        good = requests - bad
        expected = min(earlier_requests - earlier_bad, float(np.median(good[is_peer])))
        replaced = min(expected - good[index], bad[index] - earlier_bad)
        if replaced > EFFECT_SHARE_MIN * expected > 0.0:
            answers = good[index] + expected
            if beyond_chance(good[index] / answers, answers, expected=0.5):
                return float(earlier_bad / short_s)
    return None
