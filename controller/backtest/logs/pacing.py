"""Gives the requests of a past log to the model: in long intervals, but second by second where a fault begins.

The daemon judges every second. That would take a minute for each day of a log.
"""

import math
from collections.abc import Iterator
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from metrics.fleet.detector.scores import SIGN_NATS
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

    def add(self, requests: Requests, service_of: Integers) -> tuple[list[Fault], Bools]:
        """Take in the requests of some whole seconds, in the order of time.

        Returns the faults that have ended, and whether each request was clearly slow.
        """
        self.model.follow(service_of)
        waiting, judged = list(_intervals(requests))[::-1], list[_Judged]()
        earlier: RequestModel | None = None  # the model before the latest of `judged`, if that can be divided
        while waiting:
            edges = waiting.pop()
            part, before = requests[edges[0] : edges[-1]], self.model.copy() if edges[2:].size else None
            from_s, to_s = self.model.at_s or math.floor(part.at_s[0]), math.floor(part.at_s[-1]) + 1.0
            ended = self.model.add(from_s, to_s, part)
            if before is None or not _may_have_new_fault(before, self.model, PARTS * (to_s - from_s)):
                judged.append(_Judged(edges, ended, self.model.was_slow))
                earlier = before
                continue
            waiting += _parts(edges)[::-1]
            if earlier is not None and before.at_s - earlier.at_s > (to_s - from_s) / 2.0:  # it may have begun there
                waiting += _parts(judged.pop().edges)[::-1]
                before = earlier
            self.model, earlier = before, None
        return [fault for own in judged for fault in own.ended], np.concatenate([own.was_slow for own in judged])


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
    return bool((is_new & (detector.scores.age_s[0] < age_s)).any() or has_stopped.any())
