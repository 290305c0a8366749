"""Gives the requests of a past log to the model: in long intervals, but second by second where a fault begins.

The daemon judges every second. That would take a minute for each day of a log.
"""

import math
from collections.abc import Iterator
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from metrics.fleet.detector.scores import AGAINST_PEERS, SIGN_NATS
from metrics.fleet.requests.faults import Fault
from metrics.fleet.requests.model import RequestModel
from metrics.fleet.requests.table import Bools, Indices, Integers, Requests, run_starts

INTERVAL_S = 60.0  # a longer one would dilute a short fault
REQUESTS_MIN, REQUESTS_MAX = 2000, 6000  # of such an interval; a short log has `PARTS` squared all the same
PARTS = 8  # an interval in which a fault may begin is at most this part of the fault's age


class _Judged(NamedTuple):
    """An interval that the model has taken in."""

    edges: Indices  # the first row of each of its seconds, and the end of the last one
    ended: list[Fault]
    was_slow: Bools


class PacedModel:
    """Judges the batches of one pass over a log."""

    def __init__(self) -> None:
        self.model = RequestModel()
        self._judged: list[_Judged] = []  # of the current batch
        self._earlier: RequestModel | None = None  # the model before the latest of these, if that can be divided
        self._stood_out = set[tuple[int, int]]()  # the symptoms and servers that did so in the latest long interval

    def add(self, requests: Requests, service_of: Integers) -> tuple[list[Fault], Bools]:
        """Take in the requests of some whole seconds, in the order of time.

        Returns the faults that have ended, and whether each request was clearly slow.
        """
        self.model.follow(service_of)
        self._judged, self._earlier = [], None
        for edges in _intervals(requests):
            self._judge(requests, edges, is_long=True)
        ended = [fault for own in self._judged for fault in own.ended]
        return ended, np.concatenate([own.was_slow for own in self._judged])

    def _judge(self, requests: Requests, edges: Indices, *, is_long: bool = False) -> None:
        """Judge an interval. If a fault may begin in it, judge it again in parts."""
        part, before = requests[edges[0] : edges[-1]], self.model.copy() if edges[2:].size else None
        first_s, to_s = float(math.floor(part.at_s[0])), math.floor(part.at_s[-1]) + 1.0
        from_s, ended = min(self.model.at_s or first_s, first_s), list[Fault]()
        if first_s - from_s > INTERVAL_S:  # no fault begins with a pause of the whole log
            ended, from_s = self.model.add(from_s, first_s, part[:0]), first_s
        ended += self.model.add(from_s, to_s, part)
        has_burst = is_long and self._has_burst()
        if before is None or not (has_burst or _may_have_new_fault(before, self.model, PARTS * (to_s - from_s))):
            self._judged.append(_Judged(edges, ended, self.model.was_slow))
            self._earlier = before
            return
        parts, earlier = _parts(edges), self._earlier
        if earlier is not None and before.at_s - earlier.at_s > (to_s - from_s) / 2.0:  # it may have begun there
            parts, before = _parts(self._judged.pop().edges) + parts, earlier
        self.model, self._earlier = before, None
        for own in parts:
            self._judge(requests, own)

    def _has_burst(self) -> bool:
        """Whether a server has begun to stand out. Its fault may be too short to show in a whole long interval."""
        symptoms, servers = self.model.detector.stands_out.nonzero()
        stood_out, self._stood_out = self._stood_out, set(zip(symptoms.tolist(), servers.tolist(), strict=True))
        return not self._stood_out <= stood_out


def _intervals(requests: Requests) -> Iterator[Indices]:
    """The edges of the long intervals."""
    seconds = np.floor(requests.at_s)
    edges = np.append(run_starts(seconds), len(requests))
    rows_min = min(REQUESTS_MIN, len(requests) // PARTS**2 + 1)
    while edges[1:].size:
        row = edges[0]
        end_row = np.clip(seconds.searchsorted(seconds[row] + INTERVAL_S), row + rows_min, row + REQUESTS_MAX)
        end = min(int(edges.searchsorted(end_row)), len(edges) - 1)
        yield edges[: end + 1]
        edges = edges[end:]


def _parts(edges: Indices) -> list[Indices]:
    bounds = np.unique(np.linspace(0, len(edges) - 1, PARTS + 1).astype(np.intp)).tolist()
    return [edges[first : last + 1] for first, last in pairwise(bounds)]


def _may_have_new_fault(before: RequestModel, after: RequestModel, age_s: float) -> bool:
    """Whether the latest interval speaks clearly for a fault that is younger than this, or ends in a silence."""
    detector = after.detector
    is_new = ((detector.evidence > SIGN_NATS) | detector.is_proven) & ~before.detector.is_proven
    has_stopped = after.latest.overdue(after.at_s, after.latest.last_s > before.at_s, after.group)
    return bool((is_new & (detector.scores.age_s[AGAINST_PEERS] < age_s)).any() or has_stopped.any())
