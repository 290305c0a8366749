"""Finds the old names of QECS nodes that have restarted under a new one, and that their cluster still lists.

Such a name is not active, like a node that is really out, and would use up the limits on isolations. Nothing links the
two names, so a heuristic pairs them: each node that joins a cluster takes the place of the one that left it last.
"""

from typing import NamedTuple

import numpy as np

from metrics.observation import ClusterId, NodeId
from state.governor_inputs import Draft, NodeView
from state.journal.records import IntentKind
from state.machine import event_fields as ev
from state.nodes.evidence.failed_actions import FailedActions

OVERLAP_MAX_S = 900.0  # longest time that a new name may appear before the old one stops; else it is an added node


class _Change(NamedTuple):
    cluster: ClusterId
    at_s: float


class RetiredNames:
    """Pairs the nodes that join with those that leave. The journal keeps the results, and the rest is volatile."""

    def __init__(self) -> None:
        self._previous: NodeView | None = None
        self._joined: dict[NodeId, _Change] = {}  # nodes that have not taken another one's place
        self._left: dict[NodeId, _Change] = {}  # nodes that are not active or not listed, and not replaced

    def update(self, draft: Draft, view: NodeView, failures: FailedActions) -> None:
        """Take in a tick, and record the names that have retired, or are in use again."""
        self._note_changes(view, draft.now_s)
        index = view.topology.index
        for node in sorted(draft.state.retired):
            if node not in index or view.active[index[node]]:
                draft.record(ev.RetirementEnded, node=node)
                self._left.pop(node, None)
        for successor, joining in list(self._joined.items()):
            if successor not in index or not view.active[index[successor]]:
                continue
            candidates = [
                node
                for node, leaving in self._left.items()
                if leaving.cluster == joining.cluster
                and leaving.at_s - joining.at_s <= OVERLAP_MAX_S
                and _may_have_retired(draft, node, failures)
            ]
            if candidates:
                self._replace(draft, view, candidates[-1], successor)

    def _note_changes(self, view: NodeView, now_s: float) -> None:
        previous = self._previous
        self._previous = view
        topology = view.topology
        if previous is not None and previous.topology.same_as(topology):
            if np.array_equal(previous.active, view.active):
                return
        elif previous is not None:
            for node in sorted(previous.topology.index.keys() - topology.index.keys()):
                self._left.setdefault(node, _change(previous, node, now_s))
            for node in sorted(topology.index.keys() - previous.topology.index.keys()):
                if self._left.pop(node, None) is None:
                    self._joined[node] = _change(view, node, now_s)
        for node, is_active in zip(topology.nodes, view.active.tolist(), strict=True):
            if is_active:
                self._left.pop(node, None)
            elif node not in self._joined:
                self._left.setdefault(node, _change(view, node, now_s))
        # A cluster with new names at each restart has endlessly many.
        self._joined = {node: change for node, change in self._joined.items() if node in topology.index}
        self._left = {
            node: change
            for node, change in self._left.items()
            if node in topology.index or now_s - change.at_s <= OVERLAP_MAX_S
        }

    def _replace(self, draft: Draft, view: NodeView, node: NodeId, successor: NodeId) -> None:
        del self._joined[successor]
        del self._left[node]
        if node not in view.topology.index:
            return
        draft.record(ev.NodeRetired, node=node, successor=successor)
        if node in draft.state.nodes:
            draft.record(ev.NodeForgotten, node=node, reason=f"{successor} has taken its place")


def _change(view: NodeView, node: NodeId, now_s: float) -> _Change:
    topology = view.topology
    return _Change(topology.clusters[topology.cluster_of[topology.index[node]]], now_s)


def _may_have_retired(draft: Draft, node: NodeId, failures: FailedActions) -> bool:
    """Whether an inactive node may be an old name. One that IACE has isolated must have failed its readmission."""
    state = draft.state
    if node in state.retired or node in state.in_flight():
        return False
    return node not in state.out_of_service() or failures.waiting(node, IntentKind.RESTORE, draft.now_s) is not None
