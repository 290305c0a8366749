"""Finds the servers whose requests go worse than their peers', batch by batch.

Each request is compared with the peers' latest ones (`ranks.py`, `comparison.py`). For each hypothesis (`faults.py`)
that gives a log-likelihood ratio (`batch.py`), and a sequential test adds these up (`scores.py`). The requests of a
short step of time count as a few at most, so a burst is one piece of evidence. Nothing depends on other services, or on
a duration in milliseconds.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

import numpy as np

from metrics.fleet.requests.batch import Batch
from metrics.fleet.requests.comparison import Comparison, Rows
from metrics.fleet.requests.faults import HYPOTHESES, TIMES, Fault, FaultKind
from metrics.fleet.requests.scores import Scores
from metrics.fleet.requests.silence import ended_silences, lasting_silences
from metrics.fleet.requests.table import Bools, Integers, Requests
from metrics.observation import Floats

SLOW_TIMES, FAR_SLOWER_TIMES = TIMES[1], TIMES[-1]  # for `was_slow` and `was_far_slower`


class RequestModel:
    """The evidence against each server. Servers have the caller's numbers, from 0.

    Attributes:
        was_slow: for each row of the latest batch, whether it took clearly longer than nine in ten of the peers'.
        was_far_slower: the same for several times as long.
    """

    def __init__(self) -> None:
        self.was_slow: Bools = np.zeros(0, np.bool_)
        self.was_far_slower: Bools = np.zeros(0, np.bool_)
        nothing = np.zeros(0, np.int32)
        self._rows = Rows.of(Requests(np.zeros(0), nothing, nothing, nothing, np.zeros(0), nothing))
        self._service_of: Integers = nothing
        self._scores = [Scores(hypothesis) for hypothesis in HYPOTHESES]
        self._over_s: dict[tuple[int, FaultKind], float] = {}  # the end of the latest fault of a server and kind

    def add(self, requests: Requests, service_of: Integers, tolerated_ms: Floats | None = None) -> list[Fault]:
        """Take in the next requests; returns the faults that have ended, one for each hypothesis that proved them.

        `service_of` has the service of each server, from 0; servers of one service are peers. `tolerated_ms` has
        for each service a difference in duration that never counts, or NaN.

        Batches that end at a multiple of 0.25 s give the same result, whatever their size. The work of a call grows
        with its requests, and by that of about a thousand for each service that has any.
        """
        moved = np.flatnonzero(self._service_of[: len(service_of)] != service_of[: len(self._service_of)])
        self.forget([*moved.tolist(), *range(len(service_of), len(self._service_of))])
        self._service_of = service_of = np.array(service_of)
        self.was_slow, order = np.zeros(len(requests), np.bool_), requests.in_order()
        self.was_far_slower = self.was_slow.copy()
        if not len(new := Rows.of(requests[order])):
            return []
        has_new = np.bincount(service_of[new.server], minlength=service_of.max() + 1) > 0
        is_needed = has_new[service_of[self._rows.server]]
        comparison = Comparison(self._rows[is_needed], new, service_of, tolerated_ms)
        self._rows = self._rows[~is_needed].followed_by(comparison.kept())
        batch, ended = Batch(comparison), list(ended_silences(comparison))
        for was_slow, times in ((self.was_slow, SLOW_TIMES), (self.was_far_slower, FAR_SLOWER_TIMES)):
            slow = comparison.source[comparison.position[batch.is_in_tail(times) & comparison.is_new]]
            was_slow[slow if isinstance(order, slice) else order[slow]] = True
        for scores in self._scores:
            is_bad = batch.is_bad(scores.hypothesis)
            if scores.hypothesis.kind is FaultKind.SLOW or is_bad.any() or not scores.is_zero():
                ended += scores.add(batch.evidence(scores.hypothesis, is_bad))
        for fault in ended:
            key = fault.server, fault.kind
            self._over_s[key] = max(fault.until_s, self._over_s.get(key, -math.inf))
        return ended

    def faults(self) -> list[Fault]:
        """The faults that are proven and last; of each server and kind the one that was proven first."""
        first: dict[tuple[int, FaultKind], Fault] = {}
        for fault in sorted(self.open_faults(), key=lambda fault: fault.proven_s):
            # The test for a small fault is slow to see the end of a large one.
            if fault.until_s > self._over_s.get((fault.server, fault.kind), -math.inf):
                first.setdefault((fault.server, fault.kind), fault)
        return list(first.values())

    def open_faults(self) -> list[Fault]:
        """The faults that `add` has not returned yet, one for each hypothesis that proved them."""
        return [fault for scores in self._scores for fault in scores.faults()]

    def silent(self) -> list[Fault]:
        """The servers that answer nothing while their peers go on: they hang, or get no requests any more."""
        return list(lasting_silences(self._rows, self._service_of))

    def suspicion(self) -> Floats:
        """float64[N], how far the evidence against each server is on the way to a proof, from 0 to 1."""
        return np.asarray(np.max([scores.parts_of_limit(len(self._service_of)) for scores in self._scores], axis=0))

    def forget(self, servers: Iterable[int]) -> None:
        """Drop all that is known of these servers, for example after a drain."""
        if not (numbers := set(servers)):
            return
        forgotten = np.array(list(numbers), np.intp)
        self._rows = self._rows[~np.isin(self._rows.server, forgotten)]
        self._over_s = {key: at_s for key, at_s in self._over_s.items() if key[0] not in numbers}
        for scores in self._scores:
            scores.forget(forgotten)
