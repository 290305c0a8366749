"""Keeps the response-time baseline of every service, and feeds it one sample per reading.

A sample describes the *typical server*: the median response time and request rate over the service's servers. So one
slow server does not make its service slow. `service.py` learns from the samples and detects slowdowns. After a
blue/green switch, the service that takes over the requests can inherit the baseline of the other one.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from metrics.figures import Usual
from metrics.fleet.request_moves import Move, RequestMoves
from metrics.fleet.statistics import group_quantile
from metrics.fleet.usual.periods import KEPT_DAYS
from metrics.fleet.usual.request_mix import RequestMixes, RoutedRequests
from metrics.fleet.usual.request_rise import RequestRise
from metrics.fleet.usual.service import HeavierMix, Sample, ServiceMemory
from metrics.fleet.windows import USUAL_WINDOWS_S
from metrics.observation import Floats, PerNode, ServiceId
from metrics.small_arrays import has_any
from metrics.time_text import DAY_S

FAILING_SHARE = 0.1  # of a service's requests; while more fail, its response time does not show what is usual
TIME_MIN_MS = 0.1  # floor of a response time, so that its logarithm is finite
RATE_WINDOW_S = USUAL_WINDOWS_S[1]  # shortest window that the rates of a reading cover
YOUNG_S = 120.0  # a service needs so many seconds' worth of its present requests in calm time to have its own baseline


class ServerTimes(NamedTuple):
    """What N servers have lately done; float64[N] each.

    Attributes:
        time_ms: the response time; NaN for a server that is not in service, or has had no requests.
        rate, bad_rate: the requests a second that have ended, and those that have failed or waited at the balancer.
        queued_rate: those of the bad ones that have only waited.
        unseen_rate: further ones, whose results a reload of the balancer has hidden.
        waiting: the requests without an answer now. Those in the balancer's queue count for any server of the service.
    """

    time_ms: Floats
    rate: Floats
    bad_rate: Floats
    queued_rate: PerNode = 0.0
    unseen_rate: PerNode = 0.0
    waiting: PerNode = 0.0


class Reading(NamedTuple):
    """The servers of some services at a Unix time; `length_s` and `evidence_s` are as in `Sample`.

    `logged` is None without an access log.
    """

    at_s: float
    length_s: float
    evidence_s: float
    services: Sequence[ServiceId]
    service_of: NDArray[np.integer]
    servers: ServerTimes
    tolerated_ms: PerNode = 0.0
    logged: RoutedRequests | None = None


class UsualMemory:
    """The memories of the services that have had requests within `KEPT_DAYS`.

    Attributes:
        services: by their names.
        figures: what is usual for the services of the latest reading.
        rewritten: the services whose past has changed, or was forgotten. Whoever stores them clears this.
    """

    def __init__(self, services: Mapping[ServiceId, ServiceMemory] | None = None) -> None:
        self.services = dict(services or {})
        self.figures: Mapping[ServiceId, Usual] = {}
        self.rewritten: set[ServiceId] = set()
        self._moves = RequestMoves()
        self._mixes = RequestMixes()

    def add(self, reading: Reading) -> None:
        """Take in a reading. A service without answers keeps its figures, and is not called slow."""
        count = len(reading.services)
        totals = np.bincount(reading.service_of, reading.servers.rate, count).tolist()
        self._follow_moves(reading, totals)
        mixes = {}
        if reading.logged is not None:
            mixes = self._mixes.add(reading.length_s, reading.services, reading.service_of, reading.logged)
        is_calm = np.zeros(count, np.bool_)
        is_ordinary = np.zeros(count, np.bool_)
        figures = {}
        for index, (name, sample) in enumerate(zip(reading.services, _samples(reading, mixes), strict=True)):
            if totals[index] == 0.0 and name in self.services:
                self.services[name].note_idle(reading.at_s)
            if sample is None:
                if name in self.figures:
                    figures[name] = replace(self.figures[name], slowdown=None, more_requests=None)
                continue
            if name not in self.services:
                self._forget_old(reading.at_s)
                self.services[name] = ServiceMemory()
            memory = self.services[name]
            figures[name] = memory.add(sample)
            if figures[name].returned_at == reading.at_s:
                self.rewritten.add(name)
            is_calm[index] = memory.is_calm
            is_ordinary[index] = memory.is_ordinary
        if reading.logged is not None:
            self._mixes.learn(reading.length_s, is_calm, is_ordinary)
        self.figures = figures

    def accept(self, service: ServiceId, at_s: float) -> None:
        """Let a service learn anew, if it has been slow since before this time."""
        memory = self.services.get(service)
        if memory is not None and memory.accept(at_s):
            self.rewritten.add(service)
            self.figures = {**self.figures, service: Usual(allowed_ms=memory.present.accepted_ms)}

    def _follow_moves(self, reading: Reading, totals: Sequence[float]) -> None:
        """Follow the requests that have moved to another service; `totals` are those of each service in a second."""
        window_s = max(RATE_WINDOW_S, reading.length_s)
        at_servers = np.broadcast_to(reading.servers.waiting, len(reading.service_of))
        waiting = np.asarray(np.bincount(reading.service_of, at_servers, len(totals)), np.float64)
        ended = window_s * np.array([totals])
        for move in self._moves.update(reading.services, [window_s], ended, reading.length_s, waiting):
            # Its servers may have requests before they have a response time, or are seen to be in service.
            rates = reading.servers.rate + at_servers / window_s
            is_used = (reading.service_of == reading.services.index(move.target)) & (rates > 0.0)
            self._inherit(move, float(np.median(rates[is_used])), reading.at_s)
            if move.target in self.services:
                # A switch of colours is a release, and no rise in requests.
                self.services[move.target].rise = RequestRise()

    def _inherit(self, move: Move, rate: float, at_s: float) -> None:
        """Give a service the past of the one whose requests it has taken over, unless its own still holds.

        Accepted slowness belongs to a release, and not to the colour that ran it. So it follows the requests, and does
        not wait in an idle colour for the next slow release. `rate` has the requests a second of a typical server.
        """
        source = self.services.get(move.source)
        if source is None:
            return
        target = self.services.get(move.target) or ServiceMemory()
        has_past = target.periods.calm_answers() > YOUNG_S * rate
        if has_past and not source.has_acceptance and not target.has_acceptance:
            return
        heir = source.copy()
        if target.has_acceptance and not source.has_acceptance:
            heir.present.returned_at = at_s
        self.services[move.target] = heir
        self.rewritten.add(move.target)

    def _forget_old(self, at_s: float) -> None:
        for name, memory in list(self.services.items()):
            if at_s - memory.present.seen_at > KEPT_DAYS * DAY_S:
                del self.services[name]
                self.rewritten.add(name)


def _samples(reading: Reading, mixes: Mapping[ServiceId, HeavierMix | None]) -> Iterator[Sample | None]:
    """Yield the sample of each service; None for one without answers."""
    servers = reading.servers
    service_of = reading.service_of

    def total(rates: PerNode) -> Floats:
        return np.asarray(np.bincount(service_of, np.broadcast_to(rates, len(service_of)), len(reading.services)))

    def typical(values: Floats) -> list[float]:
        medians: list[float] = group_quantile(values, service_of, 0.5).tolist()
        return medians

    totals = total(servers.rate)
    is_failing = total(servers.bad_rate) > FAILING_SHARE * totals
    has_errors = total(servers.bad_rate - servers.queued_rate) > FAILING_SHARE * totals
    is_incomplete = total(servers.unseen_rate) > 0.0
    # A server on probation can fail all of its few requests at once, and is the median of a service of two.
    has_only_quick_errors = (2.0 * servers.bad_rate > servers.rate) & ~is_failing[service_of]
    time_ms = np.where(has_only_quick_errors, np.nan, servers.time_ms)
    good_rate = np.where(np.isnan(time_ms), np.nan, servers.rate - servers.bad_rate)
    typical_ms = typical(time_ms)
    typical_rate = typical(good_rate)
    answer_rate = typical(good_rate + servers.queued_rate) if has_any(is_failing) else typical_rate
    tolerated_ms = np.zeros(len(totals))
    tolerated_ms[service_of] = reading.tolerated_ms
    for index, (name, service_rate) in enumerate(zip(reading.services, totals.tolist(), strict=True)):
        if not service_rate > 0.0 or math.isnan(typical_ms[index]):
            yield None
            continue
        yield Sample(
            at_s=reading.at_s,
            length_s=reading.length_s,
            evidence_s=min(reading.evidence_s, service_rate * reading.length_s),  # one answer is worth a second
            time_ms=max(typical_ms[index], TIME_MIN_MS),
            rate=max(typical_rate[index], 1.0 / DAY_S),
            is_failing=is_failing.item(index),
            tolerated_ms=tolerated_ms.item(index),
            answer_rate=0.0 if has_errors[index] else answer_rate[index],
            service_rate=None if is_incomplete[index] else service_rate,
            knows_mix=name in mixes,
            heavier_mix=mixes.get(name),
        )
