"""Notices that the errors of a drained node have moved to another one, so that a client causes them.

If the balancer sends all requests of a client to the same server, one broken client makes this server look bad. After
the drain its requests make another server look bad: a healthy one, immediately, and with as many bad requests a
second as before. Its good requests do not become fewer, as they would if it were faulty itself.

Two servers may fail in the same way within seconds. So the first one returns, and if both are bad then, both are
isolated. If the first one is healthy on its return and the other one still bad, the other one is isolated once: the
errors move again if they are a client's.

Nor can a client shield a server: once errors replace most of its good answers, it may be isolated again.

A restart of IACE loses the rates from before a drain. Errors that a peer then has on top of its usual answers are taken
to have moved.
"""

from collections.abc import Collection, Iterator, Mapping
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from metrics.kpi import ERROR_RATIO
from metrics.observation import NodeId
from state.governor_inputs import Draft, NodeView, ServicePart
from state.journal.records import NodeStatus
from state.nodes.benefit_verdict import ENOUGH, beyond_chance, by_node
from state.nodes.evidence import Evidence
from state.nodes.isolation import LAG_TICKS

MOVED_RATIO = (0.5, 2.0)  # bad requests a second after they have moved, relative to those before
PRESENT_SHARE = 0.7  # of the time since the drain, in which errors that have moved were at their new node
BOTH_MORE = 1.5  # bad requests of two nodes that both fail, relative to the errors that seemed to move
MOVES_MAX = 2  # after so many, no node of the group is isolated for these errors


class _Rates(NamedTuple):
    """The bad and all requests a second of each node by one signal, when a node was isolated.

    If that node `has_own_fault`, its bad requests are only those that it had before the fault.
    """

    signal: str
    bad: Mapping[NodeId, float]
    requests: Mapping[NodeId, float]
    has_own_fault: bool


class MovedErrors:
    """The errors of the isolated nodes of one service; volatile."""

    def __init__(self, evidence: Evidence) -> None:
        self._evidence = evidence
        self._before: dict[NodeId, _Rates] = {}  # of each isolation that is not judged yet
        self._resumed_s: dict[NodeId, float] = {}  # when this process took over such an isolation from an earlier one
        self._sessions_moved_s: dict[NodeId, float] = {}  # a client with a cookie moves only then
        self._moved: dict[NodeId, float] = {}  # bad requests a second that have moved away, by the node they left
        self._before_fault: dict[NodeId, float] = {}  # errors a second, of the nodes that now fail themselves

    def begin(self, view: NodeView, node: NodeId, signal: str) -> None:
        """Note where the errors of its service are before a node is isolated for this signal."""
        is_member = view.topology.service_of == view.topology.service_of[view.topology.index[node]]
        bad, requests = (np.where(is_member, rates, 0.0) for rates in view.findings.latest_rates(signal))
        has_own_fault = node in self._before_fault
        if has_own_fault:
            bad[view.topology.index[node]] = self._before_fault.pop(node)
        self._before[node] = _Rates(signal, by_node(view, bad), by_node(view, requests), has_own_fault)

    def note_session_move(self, node: NodeId, now_s: float) -> None:
        """Note that the clients that have stayed with a drained node are sent to others now."""
        self._sessions_moved_s[node] = now_s

    def has_own_fault(self, node: NodeId) -> bool:
        """Whether an isolated node has failed itself, besides the errors that may move."""
        return node in self._before and self._before[node].has_own_fault

    def keep_only(self, view: NodeView, nodes: Collection[NodeId], now_s: float) -> None:
        """Forget the isolations of all other nodes, and the faults that have ended without one."""
        for node in list(self._before_fault):
            index = view.topology.index.get(node)
            if index is None or not self._evidence.detector.looking_bad[index]:
                del self._before_fault[node]
        self._before = {node: rates for node, rates in self._before.items() if node in nodes}
        self._sessions_moved_s = {node: at_s for node, at_s in self._sessions_moved_s.items() if node in nodes}
        self._resumed_s = {node: self._resumed_s.get(node, now_s) for node in nodes if node not in self._before}

    def find_source(self, draft: Draft, view: NodeView, index: int, signal: str, window_s: float) -> NodeId | None:
        """The node whose errors have moved to the one at this index within `window_s` of its drain; else None."""
        node = view.topology.nodes[index]
        record = draft.state.nodes.get(node)
        was_bad_before = node in draft.state.spared or (record is not None and record.status is NodeStatus.PROBATION)
        if was_bad_before:
            return None
        for source in self._before | self._resumed_s:
            isolation = draft.state.nodes[source]
            drained_s = self._resumed_s.get(source, isolation.isolated_s)
            isolated_for_s = draft.now_s - self._sessions_moved_s.get(source, drained_s)
            is_recent = isolation.status is NodeStatus.ISOLATED and isolated_for_s <= window_s
            if not is_recent or signal not in (isolation.signals or ())[:1] or source not in view.topology.index:
                continue
            before = self._before.get(source) or _assumed_rates(view, index, source, signal)
            if _have_moved(view, index, before, source, isolated_for_s):
                self._moved[source] = before.bad.get(source, 0.0)
                return source
        return None

    def own_faults(self, draft: Draft, part: ServicePart, proof_s: float) -> Iterator[tuple[NodeId, str]]:
        """The nodes whose errors have not moved between them after all, each with the reason.

        A node that has looked healthy until `proof_s` after its return has no fault any more.
        """
        spared, index, findings = part.spared(draft.state), part.view.topology.index, part.view.findings
        looking_bad = self._evidence.detector.looking_bad
        for node, left in spared.items():
            errors_before = _errors_before_fault(part.view, node, left.signals[0], draft.now_s - left.since_s)
            if errors_before is not None:
                self._before_fault[node] = errors_before
                yield node, f"{node} now fails requests that used to succeed"
            source = left.moved_from
            if source is None or source not in spared or source not in index or node not in index:
                continue
            back_s, signal = spared[source].back_s, left.signals[0]
            if back_s is None or signal not in findings.names or not looking_bad[index[node]]:
                continue
            if looking_bad[index[source]]:
                if self._both_fail(part.view, signal, source, node, draft.now_s - back_s):
                    yield from ((name, f"{source} and {node} fail at the same time") for name in (source, node))
            elif draft.now_s - back_s > proof_s and left.back_s is None:
                alike = (own for own in spared.values() if (own.cluster, own.signals[0]) == (left.cluster, signal))
                moves = sum(own.back_s is not None for own in alike)  # each has ended with a node's return
                if moves < MOVES_MAX:
                    yield node, f"{source} is healthy again, and {node} still fails"

    def _both_fail(self, view: NodeView, signal: str, source: NodeId, node: NodeId, back_for_s: float) -> bool:
        """Whether a node keeps its bad requests, although the one that they seemed to come from has its own again.

        Their sum alone would mislead: a node is drained before its fault fills a window, so its rate was too low.
        """
        counts, (bad, _) = view.findings.counts.named(signal), view.findings.latest_rates(signal)
        if counts is None or back_for_s < counts.windows_s[0] + LAG_TICKS * self._evidence.tick_s:
            return False
        of_node, of_source = (float(bad[view.topology.index[name]]) for name in (node, source))
        moved = self._moved.get(source, 0.0)
        return of_node >= MOVED_RATIO[0] * moved and of_node + of_source >= BOTH_MORE * moved


def _errors_before_fault(view: NodeView, node: NodeId, signal: str, within_s: float) -> float | None:
    """A node's earlier errors a second, if errors have replaced most of its good answers in the last `within_s`.

    Each window is compared with the rest of the next longer one. Slowness does not count, as a client can cause that
    for others. Nor do the good answers beyond those of a peer, which may have been the client's own.
    """
    counts, index = view.findings.counts.named(signal), view.topology.index.get(node)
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
        if replaced > ENOUGH * expected > 0.0:
            answers = good[index] + expected
            if beyond_chance(good[index] / answers, answers, expected=0.5):
                return float(earlier_bad / short_s)
    return None


def _assumed_rates(view: NodeView, index: int, source: NodeId, signal: str) -> _Rates:
    """The rates before a drain, if the node at this index was like its peers then, and its errors were the source's."""
    bad, requests = view.findings.latest_rates(signal)
    usual = float(np.median((requests - bad)[view.active & view.group_of(index)]))
    return _Rates(signal, {source: float(bad[index])}, {view.topology.nodes[index]: usual}, has_own_fault=False)


def _have_moved(view: NodeView, index: int, before: _Rates, source: NodeId, isolated_for_s: float) -> bool:
    """Whether the errors of an isolated node, `source`, are now those of the node at this index."""
    node = view.topology.nodes[index]
    bad, requests = (float(rates[index]) for rates in view.findings.latest_rates(before.signal))
    bad_before, requests_before = before.bad.get(node, 0.0), before.requests.get(node, 0.0)
    gained, lost = bad - bad_before, before.bad.get(source, 0.0)
    lowest, highest = MOVED_RATIO
    was_healthy = requests_before > 0.0 and bad_before <= gained / 4
    counts = view.findings.counts.named(before.signal)
    filled = 1.0 if counts is None else min(isolated_for_s / counts.windows_s[0], 1.0)  # of the rates' window
    if not was_healthy or not bad or not lowest * filled * lost <= gained <= highest * lost:
        return False
    good, good_before = requests - bad, requests_before - bad_before
    # Where slow seconds are counted, a client that stays with its server can spoil all of them.
    traits = view.findings.counts.traits
    may_spoil_all = traits and node in traits.with_own_clients and counts and not counts.counts_requests
    has_own_fault = good + gained / 2 < good_before and not may_spoil_all
    present_s = float(view.findings.requests(before.signal)[0][index]) / bad
    return not has_own_fault and present_s >= PRESENT_SHARE * isolated_for_s
