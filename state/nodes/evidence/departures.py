"""Journals when a server leaves during its incident. Its drain ends only at its time limit, in case it comes back."""

from collections.abc import Container

from metrics.observation import NodeId
from state.governor_inputs import Draft, NodeView
from state.machine import event_fields as ev


class Departures:
    """Compares the balancer's servers with those of the tick before; nothing says when one left while IACE was down."""

    def __init__(self) -> None:
        self._listed: Container[NodeId] = ()

    def update(self, draft: Draft, view: NodeView) -> None:
        """Record the servers with an incident that the balancer has stopped listing since the latest tick."""
        listed = view.topology.index
        for node in sorted({*draft.state.stages, *draft.state.wells}):
            if node in self._listed and node not in listed:
                draft.record(ev.NodeLeft, node=node)
        self._listed = listed
