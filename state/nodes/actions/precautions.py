"""Lowers the weight of a node for some seconds at the first clear sign of a fault, before that is proven.

The rule is a heuristic: exactly one node of the service is suspect, `metrics/` reports an early sign for it, and the
guards would allow its drain. A false alarm starts a cool-down of `PAUSE_S`.

A precaution needs less evidence than an isolation, because it costs little: the others have room, and it expires by
itself at its time limit. It does not count as an isolation. The node is judged as before, and keeps enough requests for
the proof. If that follows, the isolation takes the place of the precaution.

A slow node whose queue may be chance gets a precaution too, as a test: an unlucky node catches up, and a bad one stays
slow. See `Workload.untested_s`.

Source: docs/isolation.md.
"""

import math
from dataclasses import replace

import numpy as np

from state.action import IsolateNode, Reply
from state.governor_inputs import Draft, NodeView
from state.machine import event_fields as ev
from state.nodes.capacity.room import NOTICEABLE_RATIO
from state.nodes.evidence.workload import EVEN_SHARE_MIN, IDLE_MAX, MAY_QUEUE, Workload
from state.nodes.guards import guards
from state.nodes.guards.candidate import Candidate, Origin, Situation
from state.nodes.guards.guards import Guard
from state.nodes.isolation import LAG_TICKS, ROUNDING
from state.nodes.reduction import SHARE_MAX, Reduction, worst_fault

PRECAUTION_S = 12.0  # duration of a precaution; a test of a queue may last longer
KEPT_PER_S = 2.0  # requests a second that a node keeps at least, so that the proof can follow in time
RETEST_S = 120.0  # shortest time between two tests of a node's queue
PAUSE_S = 600.0  # cool-down of a service after a precaution that no isolation has followed


class Precautions:
    """The precautions in one service; its attributes are volatile."""

    def __init__(self) -> None:
        self._latest: tuple[str, float] = ("", -math.inf)  # the node and the time of the latest one
        self._tested_s: dict[str, float] = {}  # when the queue of each node was last tested

    def propose(self, situation: Situation) -> None:
        """Take a precaution if a single node shows a sign, and the guards would allow its drain."""
        draft = situation.draft
        part = situation.part
        view = situation.part.view
        if not situation.policy.takes_precautions or not self._is_due(situation):
            return
        signs = view.findings.counts.early_signs
        detector = situation.evidence.detector
        suspects = np.flatnonzero(part.of(view.among(signs) | detector.looking_bad)).tolist()
        if len(suspects) != 1 or not detector.assessed_nodes[suspects[0]]:
            return
        drain = Candidate(situation, suspects[0], Origin.DETECTOR)
        if drain.server in draft.state.wells:  # its fault is confirmed, so the rule for capacity has chosen its share
            return
        # The guard `capacity` is skipped, because `_share` makes a stricter check.
        if drain.server not in signs or guards.forbid(drain, ignoring={Guard.CAPACITY}):
            return
        if (share := _share(drain)) is not None:
            _take(draft, drain.server, share, signs[drain.server], PRECAUTION_S)
            self._latest = drain.server, draft.now_s

    def test_queues(self, situation: Situation) -> None:
        """Halve the weight of the worst slow node whose queue may be chance, if its peers can take the requests."""
        draft = situation.draft
        view = situation.part.view
        detector = situation.evidence.detector
        suspects = np.flatnonzero(situation.part.of(detector.maybe_queued() & view.among(view.servers.adjustable)))
        if not situation.policy.takes_precautions or not suspects.size:
            return
        drain = Candidate(situation, int(suspects[np.argmax(view.findings.score[suspects])]), Origin.DETECTOR)
        peers = situation.evidence.workload.usual(view.group_of(drain.index) & view.active)
        fault = worst_fault(view, drain.index)
        is_busy = any(situation.part.has(node) for node in draft.state.precautions) or situation.part.intents(
            draft.state
        )
        was_tested = draft.now_s - self._tested_s.get(drain.server, -math.inf) < RETEST_S
        if peers is None or peers.open < MAY_QUEUE or fault is None or is_busy or was_tested:
            return
        tick_s = situation.evidence.tick_s
        test_s = max(PRECAUTION_S, situation.evidence.workload.test_s(peers) + LAG_TICKS * tick_s)
        has_lasted = detector.nodes.bad[drain.index] * tick_s > test_s / 2.0  # most queues end sooner by themselves
        if view.servers.gets_part(drain.index) or not has_lasted:
            return
        # As a lower weight, the test does not count against the budgets of drains.
        if guards.forbid(replace(drain, reduction=Reduction(SHARE_MAX, *fault)), ignoring={Guard.CAPACITY}):
            return
        share = situation.capacity.best_share(draft, view, drain.index, SHARE_MAX).share
        if share < EVEN_SHARE_MIN:
            _take(draft, drain.server, share, fault.signal, test_s)
            self._tested_s[drain.server] = draft.now_s

    def _is_due(self, situation: Situation) -> bool:
        """Whether all nodes of the service have their usual weights, and no recent precaution was in vain."""
        state = situation.draft.state
        (node, taken_s) = self._latest
        if any(map(state.is_withheld, situation.part.nodes(state))):
            return False
        was_isolated = node in state.nodes and state.nodes[node].isolated_s >= taken_s
        return was_isolated or situation.draft.now_s - taken_s >= PAUSE_S


def _take(draft: Draft, node: str, share: float, signal: str, for_s: float) -> None:
    key = f"precaution-{draft.state.actions + 1}"
    draft.record(ev.PrecautionTaken, key=key, node=node, weight_share=share, signal=signal, until_s=draft.now_s + for_s)
    draft.act(IsolateNode(key, node, for_s, weight_share=share, is_precaution=True))


def end_expired(draft: Draft) -> None:
    """Record the end of the precautions whose time limit has passed."""
    for node, precaution in sorted(draft.state.precautions.items()):
        if draft.now_s >= precaution.until_s:
            draft.record(ev.PrecautionEnded, node=node, reason="no fault was proven in its time")


def end_in_surge(draft: Draft, view: NodeView, workload: Workload) -> None:
    """End the precautions whose peers slow down under more requests than usual: they had room only for those."""
    for node, precaution in sorted(draft.state.precautions.items()):
        if node not in view.topology.index:
            continue
        group = view.group_of(view.topology.index[node])
        peers = group & view.active & ~view.among([node])
        latest = workload.typical(peers)
        usual = workload.usual(peers)
        if latest is None or usual is None or not workload.is_surging(group):
            continue
        if latest.open > IDLE_MAX and latest.duration_s > NOTICEABLE_RATIO * usual.duration_s:
            draft.record(ev.PrecautionEnded, node=node, reason="the service gets more requests than usual")
            draft.act(IsolateNode(precaution.key, node, 0.0, weight_share=precaution.weight_share, is_precaution=True))


def replied(draft: Draft, key: str, reply: Reply, reason: str) -> None:
    """Handle the plant's reply to a precaution. Nothing depends on its effect, so a refusal is no failure."""
    for node, precaution in sorted(draft.state.precautions.items()):
        if precaution.key == key and reply in (Reply.REFUSED, Reply.VOID):
            draft.record(ev.PrecautionEnded, node=node, reason=reason or None)


def _share(drain: Candidate) -> float | None:
    """The share of its requests that a node keeps; None if it would be so large that nothing is gained."""
    situation = drain.situation
    view = drain.view
    usual = situation.evidence.workload.usual(view.among([drain.server]))
    if drain.server not in view.servers.adjustable or usual is None or not usual.started:
        return None
    lowest = max(drain.policy.reduced_share, KEPT_PER_S / usual.started)
    share = max(lowest, situation.capacity.room(situation.draft, view, drain.index).unnoticed)
    return None if share > SHARE_MAX else math.ceil(100.0 * share - ROUNDING) / 100.0
