"""Decides whether users gain if a server that its service cannot spare is drained for a short repair.

Such a server has a lower weight, or even its full one, because its peers lack the capacity for its requests. If a
request costs its user three times as much there, it supplies a third of a server at most. A repair takes that third
away for seconds, and returns a whole server for good.

A healthy server with a long queue looks as slow, and must not be restarted. But it catches up once its weight is
lower, and with its full weight it answers as many requests as its peers. So the fault must outlast both tests.
"""

from state.governor_inputs import NodeView
from state.nodes.capacity import FAR_SLOWER
from state.nodes.evidence import Evidence
from state.nodes.isolation import TICKS_MIN

LASTING_S = 12.0  # in which a healthy server with half of its requests works off a queue of several seconds
ANSWERS_MAX = 0.8  # share of a peer's good answers, below which a server with its full weight is not merely busy
SETBACK = 2.0  # ticks for a fault that one tick against it cancels


class RepairGain:
    """Counts for how long each server of a service has been of little use; volatile."""

    def __init__(self, evidence: Evidence) -> None:
        self._evidence = evidence
        self._ticks: dict[str, float] = {}

    def count(self, view: NodeView, servers: list[str]) -> None:
        """Count a tick for these bad servers that still get requests, and forget all others."""
        self._ticks = {
            server: max(0.0, self._ticks.get(server, 0.0) + self._evidence_against(view, view.topology.index[server]))
            for server in servers
        }

    def is_worth_a_drain(self, server: str) -> bool:
        """Whether the server has been of little use for long enough."""
        ticks = self._ticks.get(server, 0.0)
        return ticks >= TICKS_MIN and ticks * self._evidence.tick_s >= LASTING_S

    def _evidence_against(self, view: NodeView, index: int) -> float:
        """1 if the latest tick shows that the server is of little use, `-SETBACK` if it shows otherwise, else 0."""
        others = view.active & view.group_of(index) & ~view.reduced & ~self._evidence.detector.looking_bad
        others[index] = False
        work = self._evidence.workload.of(index)
        peers = self._evidence.workload.typical(others)
        if work is None or peers is None or not (work.started or work.open):
            return 0.0
        answers_fewer = work.ended - work.errors < ANSWERS_MAX * (peers.ended - peers.errors)
        return 1.0 if work.harm_s >= FAR_SLOWER * peers.harm_s and answers_fewer else -SETBACK
