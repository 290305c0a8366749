"""Journals when a server leaves during its incident. Its drain ends only at its time limit, in case it comes back."""

from metrics.observation import NodeId
from state.governor_inputs import Draft, NodeView
from state.machine.event import EventKind


class Departures:
    """The servers with an incident that were missing at the latest tick."""

    def __init__(self) -> None:
        self._missing: set[NodeId] = set()

    def update(self, draft: Draft, view: NodeView) -> None:
        """Record the servers that the balancer has stopped listing since the latest tick."""
        state = draft.state
        topology = view.topology
        subjects = (*state.stages, *state.wells)
        missing = {name for name in subjects if name not in topology.index and name not in topology.clusters}
        for node in sorted(missing - self._missing):
            draft.record(EventKind.NODE_LEFT, node=node)
        self._missing = missing
