"""Notices that the requests of a service move to another one, as in a blue/green switch.

No balancer reports that. But one service loses nearly all of its requests, while another one gains about as many.
"""

from collections.abc import Iterator
from difflib import SequenceMatcher

import numpy as np

from metrics.fleet.detector.server_state import sums_by
from metrics.observation import Floats, ServiceId, columns_of
from metrics.small_arrays import has_any
from state.governor_inputs import NodeView
from state.nodes.changes.change import Change, ChangeKind

USUAL_S = 600.0  # time constant of a service's usual requests
EXPECTED_MIN = 20.0  # requests that must be missing in a window
REMAINING_SHARE = 0.05  # of its usual requests, which a service may keep, such as those of monitors
SIMILAR_TIMES = 2.0  # by which the gain of the other service may differ from the loss
GAIN_SHARE_MIN = 0.4  # of its requests, so that chance at a busy service is no gain


class RequestMoves:
    """Compares the requests of each service with its usual ones."""

    def __init__(self) -> None:
        self._services: tuple[ServiceId, ...] = ()
        self._usual_rates: Floats = np.zeros(0)  # requests a second
        self._counted_s = 0.0

    def update(self, view: NodeView, now_s: float, passed_s: float) -> list[tuple[ServiceId, Change]]:
        """Take in a tick, and return two changes for each move, each with its service."""
        services = view.topology.services
        if (counted := _requests(view)) is None:
            return []
        if services != self._services:
            self._usual_rates = np.nan_to_num(columns_of(self._usual_rates[None], self._services, services)[0])
            self._services = services
        windows_s, requests = counted
        changes: list[tuple[ServiceId, Change]] = []
        for window in range(len(windows_s) // 2, len(windows_s)):
            changes += self._moves(requests[window] / windows_s[window], windows_s[window], now_s)
        self._counted_s = min(self._counted_s + passed_s, USUAL_S)
        if passed_s:
            self._usual_rates += min(1.0, passed_s / self._counted_s) * (requests[0] / windows_s[0] - self._usual_rates)
        return changes

    def _moves(self, rates: Floats, window_s: float, now_s: float) -> Iterator[tuple[ServiceId, Change]]:
        usual, names = self._usual_rates, self._services
        has_lost = (usual * window_s >= EXPECTED_MIN) & (rates <= REMAINING_SHARE * usual)
        if not has_any(has_lost) or not has_any(has_gained := (rates - usual) > GAIN_SHARE_MIN * rates):
            return
        for source in np.flatnonzero(has_lost).tolist():
            times = (rates - usual) / usual[source]
            candidates = np.flatnonzero(has_gained & (times >= 1.0 / SIMILAR_TIMES) & (times <= SIMILAR_TIMES))
            if not candidates.size:
                continue
            # If several services switch at the same time, the colours of each have similar names.
            likeness = [
                (SequenceMatcher(a=names[source], b=names[own]).ratio(), -abs(times[own] - 1.0)) for own in candidates
            ]
            target = int(candidates[likeness.index(max(likeness))])
            usual[source], usual[target] = 0.0, rates[target]
            at_s = now_s - window_s
            yield names[source], Change(ChangeKind.REQUESTS_LEFT, at_s, at_s, other=names[target])
            yield names[target], Change(ChangeKind.REQUESTS_CAME, at_s, at_s, other=names[source])


def _requests(view: NodeView) -> tuple[tuple[float, ...], Floats] | None:
    """The length of each window, and float64[W, S], the requests of each service; None if nothing counts them."""
    topology, counts = view.topology, view.findings.counts
    users = counts.service_requests
    if users is not None and len(users.queued) == len(topology.services):
        return users.windows_s, np.fmax(users.requests, 0.0)
    signal = next((own for own in counts.requests if own.counts_requests), None)
    if signal is None:
        return None
    return signal.windows_s, sums_by(topology.service_of, np.fmax(signal.of, 0.0), len(topology.services))
