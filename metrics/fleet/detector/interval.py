"""Defines the input of the detector: what the servers did in some seconds, by server and route."""

from collections.abc import Sequence
from enum import IntEnum
from typing import NamedTuple

import numpy as np

from metrics.observation import Bools, Floats, Indices, PerNode

NO_ROUTE = -1  # the source does not say what the client asked for


class Symptom(IntEnum):
    """How a fault shows. Each is also the row of `Interval.sums` that counts the requests with that symptom."""

    ERRORS = 0
    REFUSED = 1  # failed at once, as during a restart
    GIVEN_UP = 2
    REDIRECTS = 3
    NOT_FOUND = 4
    DENIED = 5
    LIMITED = 6
    REJECTED = 7  # any other 4xx, or all of them if the source does not tell them apart
    LATE = 8  # took several times as long as usual
    SLOW = 9  # judged by the durations; the count is only reported
    SILENT = 10  # judged by the answers that are missing, and by the requests that are known to wait meanwhile

    @property
    def is_slowness(self) -> bool:
        """Whether the requests are answered, but take too long."""
        return self in (Symptom.LATE, Symptom.SLOW)

    @property
    def is_rejection(self) -> bool:
        """Whether the requests get a 3xx or 4xx, which may be the right answer."""
        return Symptom.REDIRECTS <= self <= Symptom.REJECTED


class Sum(IntEnum):
    """The rows of `Interval.sums` that follow those of the symptoms."""

    REQUESTS = len(Symptom)  # that have ended in any way
    TIMED = REQUESTS + 1  # good answers with a duration
    LOG_DURATION = REQUESTS + 2  # the sum of the logarithms of these durations


BY_SYMPTOM = slice(len(Symptom))
ROWS = len(Symptom) + len(Sum)


class Interval(NamedTuple):
    """The requests that ended in some time, with a column for each of n pairs of a server and a route.

    Attributes:
        seconds: its length.
        group: intp[N], for each server from 0 on; servers with equal numbers are peers.
        server, route: intp[n], each pair once. The route may be `NO_ROUTE`.
        sums: float64[ROWS, n], by `Symptom` and `Sum`. They show what is usual.
        blamable: the part of `sums` that may count against a server.
        knows_clients: whether `blamable` lacks the bad requests that a single client may have caused.
        may_stall: False if requests only count as late where no long request is known to hold up others.
        learned_share: the part of this interval that may enter each server's past, from 0 to 1.
        unit_s: of the durations; 0 if it is unknown.
        tolerated: by how much each server may always take longer than its peers, in that unit.
        weights: of each server at the balancer; 0 for one that gets no requests.
        is_overdue: bool[N], the servers whose answers are known to be due, so that their absence is evidence.
        silence_max: the most evidence that this absence can be, in nats.
        counts_twice: bool[N], the servers that are now known to have been as slow in the interval before.
        stuck: float64[N], the requests that took over `STUCK_TIMES` the usual time; None if that is unknown.
        stops: the server and the length in seconds of each stop that has ended; see `stops.py`.
    """

    seconds: float
    group: Indices
    server: Indices
    route: Indices
    sums: Floats
    blamable: Floats
    knows_clients: bool = False
    may_stall: bool = True
    learned_share: PerNode = 1.0
    unit_s: float = 0.0
    tolerated: PerNode = 0.0
    weights: PerNode = 1.0
    is_overdue: Bools | np.bool_ = np.False_
    silence_max: PerNode = np.inf
    counts_twice: Bools | np.bool_ = np.False_
    stuck: Floats | None = None
    stops: Sequence[tuple[int, float]] = ()
