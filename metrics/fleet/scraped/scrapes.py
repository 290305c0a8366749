"""Defines what an examination is given: the counts between scrapes, and the state of each server."""

from collections.abc import Sequence
from typing import NamedTuple

from metrics.observation import Bools, Floats, NodeId


class Scrapes(NamedTuple):
    """What some servers did in T intervals, with a column for each of n pairs of a server and a route.

    Attributes:
        pairs: the names of the server and the route of each column.
        sums: float64[T, ROWS, n], as in `Interval`; the requests are NaN without data. Durations are not filled in.
        upto: float64[T, n, B], the requests up to each bound of a histogram; NaN without that bucket.
        bounds_s: float64[B], these bounds, ascending; the last one is infinite.
        took_s: float64[T, n], the sum of the durations; NaN if it is unknown.
    """

    pairs: Sequence[tuple[NodeId, str]]
    sums: Floats
    upto: Floats
    bounds_s: Floats
    took_s: Floats


class Standing(NamedTuple):
    """The state of the N servers of an examination at the end of an interval.

    Attributes:
        is_active: whether each is in service.
        evidence_s, up_s, warm_up_s: as in `Counts`. The first two are negative before a start or a return.
        tolerated_s: by how much each may always be slower than its peers.
        has_own_clients: whether each has sticky clients.
    """

    is_active: Bools
    evidence_s: Floats
    up_s: Floats
    warm_up_s: Floats
    tolerated_s: Floats
    has_own_clients: Bools | bool = False

    def earlier(self, by_s: float) -> Standing:
        """Return the state as it was `by_s` seconds ago.

        A server that was out of service then had no requests, so all count as active.
        """
        return self._replace(is_active=self.is_active | True, evidence_s=self.evidence_s - by_s, up_s=self.up_s - by_s)
