"""Records it as a change of both services when traffic moves from one to the other, as in a blue/green switch.

`RequestMoves` detects the move: one service loses nearly all of its requests, while another gains about as many.
"""

from collections.abc import Iterator

import numpy as np

from metrics.fleet.detector.server_state import sums_by
from metrics.fleet.request_moves import RequestMoves, waiting_requests
from metrics.observation import Floats, ServiceId
from state.governor_inputs import NodeView
from state.nodes.changes.change import Change, ChangeKind


def moved_requests(
    moves: RequestMoves, view: NodeView, now_s: float, passed_s: float
) -> Iterator[tuple[ServiceId, Change]]:
    """Give `moves` a tick, and yield two changes for each move, each with its service."""
    if (request_counts := _requests(view)) is None:
        return
    waiting = waiting_requests(view.findings.counts, view.topology)
    for move in moves.update(view.topology.services, *request_counts, passed_s, waiting):
        at_s = now_s - move.window_s
        yield move.source, Change(ChangeKind.REQUESTS_LEFT, at_s, at_s, other=move.target)
        yield move.target, Change(ChangeKind.REQUESTS_CAME, at_s, at_s, other=move.source)


def _requests(view: NodeView) -> tuple[tuple[float, ...], Floats] | None:
    """The length of each window, and float64[W, S], the requests of each service; None if nothing counts them."""
    topology = view.topology
    counts = view.findings.counts
    users = counts.service_requests
    if users is not None and len(users.queued) == len(topology.services):
        return users.windows_s, np.fmax(users.requests, 0.0)
    signal = next((signal for signal in counts.requests if signal.counts_requests), None)
    if signal is None:
        return None
    return signal.windows_s, sums_by(topology.service_of, np.fmax(signal.of, 0.0), len(topology.services))
