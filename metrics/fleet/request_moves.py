"""Notices that the requests of a service move to another one, as in a blue/green switch.

No balancer reports that, so this is a heuristic: one service loses nearly all of its usual requests, while another one
gains about as many. The usual rate is an exponentially weighted mean. Of several candidates, the most similar name
wins. The requests that wait count too, since a slow release may answer only a few of those that it gets.
"""

import re
from collections.abc import Iterator, Sequence
from difflib import SequenceMatcher
from typing import NamedTuple

import numpy as np

from metrics.observation import Counts, Floats, ServiceId, Topology, columns_of
from metrics.small_arrays import has_any

USUAL_S = 600.0  # time constant of a service's usual requests
EXPECTED_MIN = 20.0  # usual requests in a window that a service needs before their loss counts
REMAINING_SHARE = 0.05  # of its usual requests, which a service may keep, such as those of monitors
SIMILAR_TIMES = 2.0  # factor by which the other service's gain may differ from the loss
GAIN_SHARE_MIN = 0.4  # least gain, as a share of the target's requests, so that noise at a busy service is none
COLOURS = re.compile("blue|green", re.IGNORECASE)


class Move(NamedTuple):
    """The requests of `source` have gone to `target` within the last `window_s`."""

    source: ServiceId
    target: ServiceId
    window_s: float


class RequestMoves:
    """Compares the requests of each service with its usual ones, which are averaged over `usual_s`."""

    def __init__(self, usual_s: float = USUAL_S) -> None:
        self._usual_s = usual_s
        self._services: tuple[ServiceId, ...] = ()
        self._usual_rates: Floats = np.zeros(0)  # requests a second
        self._counted_s = 0.0
        self._gone_s: dict[ServiceId, float] = {}  # for how long; their successors need a window to show their requests

    def update(
        self,
        services: Sequence[ServiceId],
        windows_s: Sequence[float],
        requests: Floats,
        passed_s: float,
        waiting: Floats | None = None,
    ) -> list[Move]:
        """Take in the requests of each service, and return the moves.

        `requests` is float64[W, S], those that have ended in windows of ascending lengths. `waiting` is float64[S],
        those without an answer now; None if the source cannot see them.
        """
        rows = np.vstack([requests, np.zeros(len(services)) if waiting is None else np.fmax(waiting, 0.0)])
        rows = self._with_gone_services(tuple(services), rows, passed_s, kept_s=2.0 * windows_s[-1])
        requests = rows[:-1]
        arrived = requests + rows[-1]
        moves: list[Move] = []
        for window in range(len(windows_s) // 2, len(windows_s)):
            moves += self._moves(arrived[window] / windows_s[window], windows_s[window])
        self._counted_s = min(self._counted_s + passed_s, self._usual_s)
        if passed_s:
            self._usual_rates += min(1.0, passed_s / self._counted_s) * (requests[0] / windows_s[0] - self._usual_rates)
        return moves

    def _with_gone_services(
        self, services: tuple[ServiceId, ...], requests: Floats, passed_s: float, kept_s: float
    ) -> Floats:
        """Follow the services, and add empty columns for those that the balancer has just dropped."""
        if services == self._services:
            return requests
        gone_s = {name: self._gone_s.get(name, 0.0) + passed_s for name in set(self._services).difference(services)}
        self._gone_s = {name: gone_s[name] for name in sorted(gone_s) if gone_s[name] <= kept_s}
        all_services = (*services, *self._gone_s)
        self._usual_rates = np.nan_to_num(columns_of(self._usual_rates[None], self._services, all_services)[0])
        self._services = all_services
        return np.hstack([requests, np.zeros((len(requests), len(self._gone_s)))])

    def _moves(self, rates: Floats, window_s: float) -> Iterator[Move]:
        usual = self._usual_rates
        names = self._services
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
                (_name_likeness(names[source], names[candidate]), -abs(times[candidate] - 1.0))
                for candidate in candidates
            ]
            target = int(candidates[likeness.index(max(likeness))])
            usual[source] = rates[source]
            usual[target] = rates[target]
            yield Move(names[source], names[target], window_s)


def _name_likeness(first: ServiceId, second: ServiceId) -> float:
    """Return how alike two names are, from 0 to 1. Colours are removed, or api-blue would best match app-blue."""
    return SequenceMatcher(a=COLOURS.sub("", first), b=COLOURS.sub("", second)).ratio()


def waiting_requests(counts: Counts, topology: Topology) -> Floats | None:
    """Return float64[S], the requests that wait at a server or in the balancer; None or NaN where that is unknown."""
    users = counts.service_requests
    traffic = counts.traffic
    if users is None or len(users.queued) != len(topology.services) or traffic is None or traffic.waiting is None:
        return None
    at_servers = np.bincount(topology.service_of, np.fmax(traffic.waiting, 0.0), len(topology.services))
    return np.asarray(at_servers + users.queued)
