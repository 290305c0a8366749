"""Decides whether users gain if a server that its service cannot spare is drained for a short repair.

Such a server has a lower weight, or even its full one, because its peers lack the capacity for its requests. If a
request costs its user twice as much there, it supplies half of a server at most. A repair takes that half away for
seconds, and returns a whole server for good.

A healthy server with a long queue looks as slow, and must not be restarted. But it catches up once its weight is
lower, and with its full weight it answers as many requests as its peers. So a server must be both slower than its peers
and give fewer good answers, for many response times. No queue explains errors, so these need only last until a shared
fault would have reached the peers too.

The rule is a heuristic. A server is *of little use* in a tick if it gives clearly fewer good answers than a median
peer, and a request costs twice as much there. A leaky bucket fills in such ticks, and empties faster in
others. Once it is full, the drain is worth it.
"""

from collections.abc import Iterable

from metrics.observation import NodeId
from state.governor_inputs import NodeView
from state.nodes.evidence.evidence import Evidence
from state.nodes.evidence.workload import EVEN_SHARE_MIN, HARM_TIMES, USELESS_ERRORS, Work, busy_period_s
from state.nodes.isolation import ROUNDING, TICKS_MIN

SLOW_S = 12.0  # shortest time that slowness must last; a healthy server on half its load clears a queue in it
FAILING_S = 5.0  # time that errors must last
SETBACK_TICKS = 2.0  # bad ticks that one good tick cancels


class RepairGain:
    """Counts for how long each server of a service has been of little use; volatile."""

    def __init__(self, evidence: Evidence) -> None:
        self._evidence = evidence
        self._progress: dict[NodeId, float] = {}  # 1 once a drain is worth it

    def count(self, view: NodeView, servers: Iterable[NodeId]) -> None:
        """Count a tick for these suspect or bad servers, and forget all others."""
        self._progress = {
            server: min(1.0, max(0.0, self._progress.get(server, 0.0) + self._step(view, view.topology.index[server])))
            for server in servers
        }

    def is_worth_a_drain(self, server: NodeId) -> bool:
        """Whether the server has been of little use for long enough."""
        return self._progress.get(server, 0.0) >= 1.0

    def _step(self, view: NodeView, index: int) -> float:
        """The part of the required time for which the latest tick counts; negative if it speaks for the server."""
        if not self._evidence.workload.covers(view):
            return 0.0
        is_peer = view.active & view.group_of(index) & ~view.reduced & ~self._evidence.detector.looking_bad
        is_peer[index] = False
        work = self._evidence.workload.of(index)
        peers = self._evidence.workload.typical(is_peer)
        if work is None or peers is None or not view.active[index] or not (work.started or work.open):
            return 0.0
        is_failing = work.error_share - peers.error_share >= USELESS_ERRORS
        required_s = FAILING_S if is_failing else max(SLOW_S, float(busy_period_s(peers.duration_s)))
        step = min(self._evidence.tick_s / required_s, 1.0 / TICKS_MIN) + ROUNDING
        return step if _is_of_little_use(work, peers) else -SETBACK_TICKS * step


def _is_of_little_use(work: Work, peers: Work) -> bool:
    answers_fewer = work.ended - work.errors < EVEN_SHARE_MIN * (peers.ended - peers.errors)
    return answers_fewer and work.harm_s >= HARM_TIMES * peers.harm_s
