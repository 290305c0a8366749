"""Adds up the evidence for one hypothesis against each server, by Page's sequential test (CUSUM).

A score is the sum of log-likelihood ratios, and never falls below 0. A fault is proven when the score is above `LIMIT`,
has been rising for as long as the hypothesis requires, and still rises. If the peers turn out to have been as bad in
the same time, the test begins again. A fault is over when the score has lost `OVER`; it ended at the score's peak.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from metrics.fleet.model import REQUEST_NATS, accumulated_steps
from metrics.fleet.requests.faults import Fault, Hypothesis
from metrics.fleet.requests.ranks import Singles
from metrics.fleet.requests.table import Bools, Indices, Integers, spans
from metrics.observation import Floats

NAT = 1 << 24  # scores are whole numbers, so that their sums do not depend on the batches
LIMIT = REQUEST_NATS * NAT
OVER = 10 / REQUEST_NATS  # of the limit
RISING = 2 * NAT  # a score that is so close to its peak still rises
SLICE = 2048  # steps that are followed at a time, so that many short faults take linear time

Nats = NDArray[np.int64]


class Needs(NamedTuple):
    """What a proof needs, besides the time that its hypothesis requires."""

    score: int = LIMIT
    lasts_s: float = 0.0


USUAL_NEEDS = Needs()


class NewRequests(NamedTuple):
    """The requests of a batch, by server and time."""

    at_s: Floats
    took_ms: Singles  # 0 if it is unknown
    servers: Integers
    firsts: Indices  # the first request of each server, and the end of the last one


class Evidence(NamedTuple):
    """What a batch says about one hypothesis, in steps: single requests, or runs of good ones of one server."""

    requests: NewRequests
    is_bad: Bools  # of each request
    edges: Indices  # the first request of each step, and the end of the last one
    nats: Nats  # of each step
    # What a proof needs at a request, given the mean duration of the bad ones, s, and the last answer in this rise.
    needs: Callable[[int, float, Needs], Needs]
    # The fault at a request, given its start, and its bad and all requests; None if the peers did no better meanwhile.
    describe: Callable[[int, float, int, int], Fault | None]


@dataclass(frozen=True, slots=True)
class _Rise:
    """A score since it left 0."""

    score: int = 0
    since_s: float = math.inf
    requests: int = 0
    bad: int = 0
    bad_ms: float = 0.0  # the sum of the durations of the bad requests
    peak: int = 0  # 0 until the score has reached `LIMIT`
    needs: Needs = USUAL_NEEDS
    fault: Fault | None = None


_RISE = np.dtype([("score", "i8"), ("since_s", "f8"), ("requests", "i8"), ("bad", "i8"), ("bad_ms", "f8")])


class Scores:
    """The scores of all servers for one hypothesis."""

    def __init__(self, hypothesis: Hypothesis) -> None:
        self.hypothesis = hypothesis
        self._low = np.zeros(0, _RISE)  # by server, while the score has not reached `LIMIT`
        self._high: dict[int, _Rise] = {}

    def faults(self) -> Iterator[Fault]:
        """The faults that are proven and not over."""
        return (rise.fault for rise in self._high.values() if rise.fault is not None)

    def parts_of_limit(self, servers: int) -> Floats:
        """float64[servers], each score as a part of its limit, at most 1."""
        parts = np.zeros(servers)
        parts[: len(self._low)] = self._low["score"][:servers] / LIMIT
        for server, rise in self._high.items():
            parts[server] = 1.0 if rise.fault else min(rise.score / rise.needs.score, 1.0)
        return parts

    def is_zero(self) -> bool:
        """Whether nothing speaks against any server."""
        return not self._high and not self._low["score"].any()

    def forget(self, servers: Integers) -> None:
        """Set the scores of these servers to 0."""
        self._low[servers[servers < len(self._low)]] = 0
        for server in servers.tolist():
            self._high.pop(server, None)

    def add(self, evidence: Evidence) -> list[Fault]:
        """Add the evidence of a batch; returns the faults that have ended."""
        servers, firsts = evidence.requests.servers, evidence.edges.searchsorted(evidence.requests.firsts)
        if (missing := int(servers.max()) + 1 - len(self._low)) > 0:
            self._low = np.concatenate([self._low, np.zeros(missing, _RISE)])
        before = self._low[servers]
        scores = accumulated_steps(evidence.nats, firsts[:-1], before["score"])
        self._low[servers] = _last_rises(evidence, firsts, scores, before)
        is_high = np.maximum.reduceat(scores, firsts[:-1]) >= LIMIT
        if self._high:
            is_high |= np.isin(servers, list(self._high))
        ended: list[Fault] = []
        for index in np.flatnonzero(is_high).tolist():
            server, step, end = int(servers[index]), int(firsts[index]), int(firsts[index + 1])
            rise = self._high.pop(server, None) or (_Rise(*before[index].item()) if before[index]["score"] else _Rise())
            while step < end:
                steps = slice(step, min(step + SLICE, end))
                rise, step = self._follow(rise, evidence, steps, ended) if rise.peak else _climb(rise, evidence, steps)
            self._low[server] = (0 if rise.peak else rise.score), rise.since_s, rise.requests, rise.bad, rise.bad_ms
            if rise.peak:
                self._high[server] = rise
        return ended

    def _follow(self, rise: _Rise, evidence: Evidence, steps: slice, ended: list[Fault]) -> tuple[_Rise, int]:
        """Follow a score that has reached `LIMIT` to its proof or its end; returns it, and the next step."""
        scores = rise.score + np.cumsum(evidence.nats[steps])
        peaks = np.maximum(np.maximum.accumulate(scores), rise.peak)
        over = np.flatnonzero((peaks - scores >= OVER * rise.needs.score) | (scores <= 0))
        count = int(over[0]) + 1 if over.size else len(scores)
        scores, peaks, steps = scores[:count], peaks[:count], slice(steps.start, steps.start + count)
        sums, fault = _sums(rise, evidence, steps), rise.fault
        is_rising = (evidence.nats[steps] > 0) & (peaks - scores <= RISING) & (scores >= rise.needs.score)
        if fault is None:
            is_proof = is_rising & (sums.at_s - sums.since_s >= max(self.hypothesis.lasts_s, rise.needs.lasts_s))
            if is_proof.any():
                at = int(is_proof.argmax())
                rise = sums.rise(rise, at, scores[at], peaks[at])
                return _concluded(rise, evidence, int(evidence.edges[steps.start + at])), steps.start + at + 1
        elif (is_peak := is_rising & (scores == peaks)).any():
            at = int(np.flatnonzero(is_peak)[-1])
            fault = replace(fault, until_s=float(sums.at_s[at]), requests=int(sums.requests[at]), bad=int(sums.bad[at]))
        if over.size:
            ended += [fault] if fault else []
            return _Rise(), steps.stop
        return replace(sums.rise(rise, -1, scores[-1], peaks[-1]), fault=fault), steps.stop


def _concluded(rise: _Rise, evidence: Evidence, request: int) -> _Rise:
    """The rise at a request that may prove its fault: proven, refuted, or in need of more."""
    needs = evidence.needs(request, rise.bad_ms / max(rise.bad, 1) / 1000.0, rise.needs)
    if rise.score < needs.score or evidence.requests.at_s[request] - rise.since_s < needs.lasts_s:
        return replace(rise, needs=needs)
    fault = evidence.describe(request, rise.since_s, rise.bad, rise.requests)
    return _Rise() if fault is None else replace(rise, needs=needs, fault=fault)


class _Sums(NamedTuple):
    """A rise at the end of each of some steps."""

    since_s: float
    at_s: Floats
    requests: Indices
    bad: Indices
    bad_ms: Floats

    def rise(self, before: _Rise, at: int, score: int, peak: int = 0) -> _Rise:
        requests, bad, bad_ms = int(self.requests[at]), int(self.bad[at]), float(self.bad_ms[at])
        return _Rise(int(score), self.since_s, requests, bad, bad_ms, int(peak), before.needs)


def _sums(rise: _Rise, evidence: Evidence, steps: slice) -> _Sums:
    firsts, ends = evidence.edges[steps], evidence.edges[steps.start + 1 : steps.stop + 1]
    is_bad, at_s = evidence.is_bad[firsts], evidence.requests.at_s
    bad_ms = np.cumsum(evidence.requests.took_ms[firsts] * is_bad, dtype=np.float64)
    since_s, requests = min(rise.since_s, float(at_s[firsts[0]])), rise.requests + ends - firsts[0]
    return _Sums(since_s, at_s[ends - 1], requests, rise.bad + np.cumsum(is_bad), rise.bad_ms + bad_ms)


def _climb(rise: _Rise, evidence: Evidence, steps: slice) -> tuple[_Rise, int]:
    """Follow a score up to the step at which it reaches `LIMIT`; returns it, and that step."""
    scores = accumulated_steps(evidence.nats[steps], np.zeros(1, np.intp), np.array([rise.score]))
    high = np.flatnonzero(scores >= LIMIT)
    count = int(high[0]) if high.size else len(scores)
    zeros = np.flatnonzero(scores[:count] == 0)
    rise, first = (_Rise(), int(zeros[-1]) + 1) if zeros.size else (rise, 0)
    if first < count:
        rise = _sums(rise, evidence, slice(steps.start + first, steps.start + count)).rise(rise, -1, scores[count - 1])
    return replace(rise, peak=LIMIT if high.size else 0), steps.start + count


def _last_rises(evidence: Evidence, firsts: Indices, scores: Nats, before: NDArray[np.void]) -> NDArray[np.void]:
    """The rise with which each server ends; all 0 where its score is."""
    rises = np.zeros(len(before), _RISE)
    (rising,) = np.nonzero(scores[firsts[1:] - 1])
    if not rising.size:
        return rises
    firsts, ends, before = firsts[rising], firsts[rising + 1], before[rising]
    starts = np.append(0, np.flatnonzero((scores[:-1] == 0) & (scores[1:] != 0)) + 1)
    begins = np.maximum(starts[starts.searchsorted(ends) - 1], firsts)
    goes_on = (begins == firsts) & (before["score"] > 0)
    requests, offsets = evidence.edges[spans(begins, ends)], np.cumsum(ends - begins) - (ends - begins)
    is_bad, first = evidence.is_bad[requests], evidence.edges[begins]
    rises["score"][rising] = scores[ends - 1]
    rises["since_s"][rising] = np.where(goes_on, before["since_s"], evidence.requests.at_s[first])
    rises["requests"][rising] = goes_on * before["requests"] + evidence.edges[ends] - first
    rises["bad"][rising] = goes_on * before["bad"] + np.add.reduceat(is_bad, offsets, dtype=np.int64)
    bad_ms = np.add.reduceat(evidence.requests.took_ms[requests] * is_bad, offsets, dtype=np.float64)
    rises["bad_ms"][rising] = goes_on * before["bad_ms"] + bad_ms
    return rises
