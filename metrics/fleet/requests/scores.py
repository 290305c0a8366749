"""Adds up the evidence for one hypothesis against each server, by Page's sequential test (CUSUM).

A score is the sum of log-likelihood ratios, and never falls below 0. A fault is proven when the score is above `LIMIT`,
has been rising for as long as the hypothesis requires, and still rises. If the peers turn out to have been as bad in
the same time, the test begins again. A fault is over when the score has lost `OVER`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from metrics.fleet.requests.faults import Fault, Hypothesis
from metrics.fleet.requests.table import Bools, Indices, Integers
from metrics.observation import Floats

NAT = 1 << 16  # scores are whole numbers, so that their sums do not depend on the batches
LIMIT = 14 * NAT
OVER = 10 * NAT
RISING = 2 * NAT  # a score that is so close to its peak still rises
BUSY_PERIOD = 3.0  # slowness must last this multiple of the slow requests' duration; a backlog is gone sooner
SLICE = 4096  # steps that are followed at a time, so that many short faults take linear time
_APART = 1 << 42  # exceeds the gains of a batch; between two servers it restarts the running minimum

Nats = NDArray[np.int64]
# The fault at a row, given when it began and its bad and all requests; None if the peers did no better meanwhile.
Describe = Callable[[int, float, int, int], Fault | None]


class Steps(NamedTuple):
    """New requests in short steps of time, by server."""

    rows: Indices  # the row of each request in the comparison
    at_s: Floats  # of each request
    took_ms: NDArray[np.float32]  # of each request; 0 if it is unknown
    edges: Indices  # the first request of each step, and the end of the last one
    firsts: Indices  # the first step of each server, and the end of the last one
    servers: Integers


@dataclass(slots=True)
class _Rise:
    """A score since it left 0."""

    score: int = 0
    since_s: float = math.inf
    requests: int = 0
    bad: int = 0
    bad_ms: float = 0.0  # the sum of the durations of the bad requests
    peak: int = 0  # 0 until the score has reached the limit
    fault: Fault | None = None


_RISE = np.dtype([("score", "i8"), ("since_s", "f8"), ("requests", "i8"), ("bad", "i8"), ("bad_ms", "f8")])


class Scores:
    """The scores of all servers for one hypothesis."""

    def __init__(self, hypothesis: Hypothesis) -> None:
        self.hypothesis = hypothesis
        self._low = np.zeros(0, _RISE)  # by server, while the score has not reached the limit
        self._high: dict[int, _Rise] = {}

    def faults(self) -> Iterator[Fault]:
        """The faults that are proven and not over."""
        return (rise.fault for rise in self._high.values() if rise.fault is not None)

    def parts_of_limit(self, servers: int) -> Floats:
        """float64[servers], each score as a part of the limit."""
        parts = np.zeros(servers)
        parts[: len(self._low)] = self._low["score"][:servers] / LIMIT
        parts[list(self._high)] = 1.0
        return parts

    def is_zero(self, servers: Integers) -> bool:
        """Whether nothing speaks against any of these servers."""
        return not self._high and not self._low["score"][servers[servers < len(self._low)]].any()

    def forget(self, servers: Integers) -> None:
        """Set the scores of these servers to 0."""
        self._low[servers[servers < len(self._low)]] = 0
        for server in servers.tolist():
            self._high.pop(server, None)

    def add(self, steps: Steps, gains: Floats, is_bad: Bools, describe: Describe) -> list[Fault]:
        """Add the gain of each step, in nats; `is_bad` marks the requests. Returns the faults that have ended."""
        servers, firsts = steps.servers, steps.firsts
        if (missing := int(servers.max()) + 1 - len(self._low)) > 0:
            self._low = np.concatenate([self._low, np.zeros(missing, _RISE)])
        nats, before = (gains * NAT).astype(np.int64), self._low[servers]
        scores = _scores(nats, firsts[:-1], before["score"])
        self._low[servers] = _last_rises(steps, scores, is_bad, before)
        is_high = np.maximum.reduceat(scores, firsts[:-1]) >= LIMIT
        is_high |= np.isin(servers, list(self._high)) if self._high else False
        ended: list[Fault] = []
        for index in np.flatnonzero(is_high).tolist():
            server, step, end = int(servers[index]), int(firsts[index]), int(firsts[index + 1])
            rise = self._high.pop(server, None) or (_Rise(*before[index].item()) if before[index]["score"] else _Rise())
            while step < end:
                follow = self._follow if rise.peak else _climb
                rise, step = follow(rise, _Stretch(steps, nats, is_bad, step, min(step + SLICE, end), describe, ended))
            self._low[server] = (0 if rise.peak else rise.score), rise.since_s, rise.requests, rise.bad, rise.bad_ms
            if rise.peak:
                self._high[server] = rise
        return ended

    def _follow(self, rise: _Rise, stretch: _Stretch) -> tuple[_Rise, int]:
        """Follow a score that has reached the limit until its fault is over; returns it, and the next step."""
        gains = stretch.nats[stretch.first : stretch.end]
        scores = rise.score + np.cumsum(gains)
        peaks = np.maximum(np.maximum.accumulate(scores), rise.peak)
        over = np.flatnonzero(peaks - scores >= OVER)
        count = int(over[0]) + 1 if over.size else len(scores)
        scores, peaks, sums = scores[:count], peaks[:count], stretch.sums(rise, stretch.first, stretch.first + count)
        is_rising = (gains[:count] > 0) & (peaks - scores <= RISING) & (scores >= LIMIT)
        fault = rise.fault
        if fault is None:
            busy_s = BUSY_PERIOD * sums.bad_ms / np.maximum(sums.bad, 1) / 1000.0 * self.hypothesis.kind.is_slowness
            has_lasted = sums.at_s - sums.since_s >= np.maximum(self.hypothesis.lasts_s, busy_s)
            if (proofs := np.flatnonzero(is_rising & has_lasted)).size:
                at = int(proofs[0])
                row = int(stretch.steps.rows[stretch.steps.edges[stretch.first + at + 1] - 1])
                if (fault := stretch.describe(row, sums.since_s, int(sums.bad[at]), int(sums.requests[at]))) is None:
                    return _Rise(), stretch.first + at + 1
        if fault is not None and is_rising.any():
            at = int(np.flatnonzero(is_rising)[-1])
            fault = replace(fault, until_s=float(sums.at_s[at]), requests=int(sums.requests[at]), bad=int(sums.bad[at]))
        if over.size:
            stretch.ended.extend([fault] if fault else [])
            return _Rise(), stretch.first + count
        return replace(sums.last(int(scores[-1])), peak=int(peaks[-1]), fault=fault), stretch.end


class _Sums(NamedTuple):
    """A rise at the end of each of some steps."""

    since_s: float
    at_s: Floats
    requests: Indices
    bad: Indices
    bad_ms: Floats

    def last(self, score: int) -> _Rise:
        return _Rise(score, self.since_s, int(self.requests[-1]), int(self.bad[-1]), float(self.bad_ms[-1]))


class _Stretch(NamedTuple):
    """The steps of one server from `first` to before `end`, and where the faults go that end in them."""

    steps: Steps
    nats: Nats
    is_bad: Bools
    first: int
    end: int
    describe: Describe
    ended: list[Fault]

    def sums(self, rise: _Rise, first: int, end: int) -> _Sums:
        """What a rise has become after each of these steps."""
        edges = self.steps.edges[first : end + 1]
        requests, lasts = slice(edges[0], edges[-1]), edges[1:] - edges[0] - 1
        is_bad, at_s = self.is_bad[requests], self.steps.at_s[requests]
        return _Sums(
            min(rise.since_s, float(at_s[0])),
            at_s[lasts],
            rise.requests + lasts + 1,
            rise.bad + np.cumsum(is_bad)[lasts],
            rise.bad_ms + np.cumsum(self.steps.took_ms[requests] * is_bad, dtype=np.float64)[lasts],
        )


def _climb(rise: _Rise, stretch: _Stretch) -> tuple[_Rise, int]:
    """Follow a score up to the step at which it reaches the limit; returns it, and that step."""
    scores = _scores(stretch.nats[stretch.first : stretch.end], np.zeros(1, np.intp), np.array([rise.score]))
    high = np.flatnonzero(scores >= LIMIT)
    count = int(high[0]) if high.size else len(scores)
    zeros = np.flatnonzero(scores[:count] == 0)
    rise, first = (_Rise(), int(zeros[-1]) + 1) if zeros.size else (rise, 0)
    if first < count:
        rise = stretch.sums(rise, stretch.first + first, stretch.first + count).last(int(scores[count - 1]))
    return replace(rise, peak=LIMIT if high.size else 0), stretch.first + count


def _scores(nats: Nats, firsts: Indices, before: Nats) -> Nats:
    """The score after each step, for servers that begin at the steps `firsts` with the scores `before`."""
    sums = nats.copy()
    sums[firsts] -= _APART
    np.cumsum(sums, out=sums)
    lowest = sums.copy()
    lowest[firsts] -= np.maximum(before + nats[firsts], 0)
    sums -= np.minimum.accumulate(lowest, out=lowest)
    return sums


def _last_rises(steps: Steps, scores: Nats, is_bad: Bools, before: NDArray[np.void]) -> NDArray[np.void]:
    """The rise with which each server ends; all 0 where its score is."""
    rises = np.zeros(len(before), _RISE)
    (rising,) = np.nonzero(scores[steps.firsts[1:] - 1])
    if not rising.size:
        return rises
    firsts, ends, before = steps.firsts[rising], steps.firsts[rising + 1], before[rising]
    zeros = np.append(-1, np.flatnonzero(scores == 0))
    begins = np.maximum(zeros[zeros.searchsorted(ends) - 1] + 1, firsts)
    goes_on = (begins == firsts) & (before["score"] > 0)
    begins, lengths = steps.edges[begins], steps.edges[ends] - steps.edges[begins]
    offsets = np.cumsum(lengths) - lengths
    requests = np.arange(lengths.sum()) + np.repeat(begins - offsets, lengths)
    bad = is_bad[requests]
    rises["score"][rising] = scores[ends - 1]
    rises["since_s"][rising] = np.where(goes_on, before["since_s"], steps.at_s[begins])
    rises["requests"][rising] = goes_on * before["requests"] + lengths
    rises["bad"][rising] = goes_on * before["bad"] + np.add.reduceat(bad, offsets, dtype=np.int64)
    bad_ms = np.add.reduceat(steps.took_ms[requests] * bad, offsets, dtype=np.float64)
    rises["bad_ms"][rising] = goes_on * before["bad_ms"] + bad_ms
    return rises
