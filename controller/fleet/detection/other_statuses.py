"""Compares the statuses of servers in Prometheus, by the rule of `metrics/fleet/statuses.py`.

One query looks for services in which a server has another mix of statuses than its peers. Only of those are all
statuses read, and their past. A server that rejects requests gets the signal "rejected". A 404, a 429 or a redirect
takes a millisecond, and histograms count it like any answer. So a slow server is compared once more, without the peers
that answer with other statuses.
"""

import math
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

import numpy as np

from controller.fleet.detection.normal_slowness import only_slow_nodes
from controller.fleet.prometheus_client import Prometheus, Span
from controller.fleet.signal_kinds import Errors
from controller.fleet.sources.prometheus.scrape import Scrape
from controller.fleet.sources.prometheus.statuses import StatusCounter
from controller.system.doctor_findings import listed
from metrics.errors import PlantError
from metrics.excuses import Excuse, Excused
from metrics.fleet.activity_excuses import always_rejecting
from metrics.fleet.detector.signals import REJECTED, rejected_signal
from metrics.fleet.peers import look_bad
from metrics.fleet.positions import previous_positions
from metrics.fleet.statistics import sum_of_others
from metrics.fleet.statuses import (
    ALL,
    DEVIATIONS,
    MEMORY_S,
    OTHER_KIND,
    REJECTIONS,
    Statuses,
)
from metrics.observation import (
    Fleet,
    Floats,
    Indices,
    NodeId,
    Observation,
    RequestCounts,
    ServiceId,
    Topology,
    fleet_of,
)

PERIODS_MAX = 36  # of `MEMORY_S` each, that are read of the past of a service
PAST_TIME_SHARE = 0.25  # of the time that is left of a tick, for a query of the past
SUSPICIOUS_SHARE = OTHER_KIND / 2.0  # by which a server's share of some status differs from its peers'


class OtherStatuses:
    """Follows the statuses of the services in which they differ."""

    def __init__(self, prometheus: Prometheus) -> None:
        self._prometheus = prometheus
        self._services: dict[ServiceId, _ServiceStatuses] = {}
        self._suspicious_s: dict[ServiceId, float] = {}  # time of day at which each was last suspicious
        self._has_rejected = False  # whether any server has ever been found to reject requests

    def added_to(
        self, observations: Sequence[Observation], scrape: Scrape, step_s: float, ends_s: float
    ) -> list[Observation]:
        """The observations with the signal "rejected" and with excuses; unchanged if no counter has a status label.

        Args:
            observations: ticks with the requests by route of the services in which a server may be slow, oldest first.
            scrape: the signals and their series.
            step_s: the time between two ticks, s.
            ends_s: when queries time out, `time.monotonic()`.

        Raises:
            PlantError: Prometheus does not answer as expected.
        """
        with_status = sorted((own for own in scrape.signals if own.status), key=lambda own: not isinstance(own, Errors))
        if not with_status or not observations:
            return [*observations]
        counter, first_s = StatusCounter(with_status[0], scrape, self._prometheus), observations[0].plant_time_s
        ticks = [round((own.plant_time_s - first_s) / step_s) for own in observations]
        span, longest_s = Span(first_s, step_s, ticks[-1] + 1), scrape.survey.scraped[-1].windows_s[-1]
        shares, suspicious, nodes = counter.shares(span, ends_s), list[list[Indices]](), set[NodeId]()
        for observation, tick in zip(observations, ticks, strict=True):
            topology, now_s = fleet_of(observation)[1], observation.plant_time_s
            self._suspicious_s |= dict.fromkeys(_suspicious_services(observation, shares[tick], counter), now_s)
            self._suspicious_s = {name: at_s for name, at_s in self._suspicious_s.items() if now_s - at_s < longest_s}
            numbers = (topology.services.index(name) for name in self._suspicious_s if name in topology.services)
            suspicious.append([np.flatnonzero(topology.service_of == number) for number in numbers])
            nodes.update(topology.nodes[node] for members in suspicious[-1] for node in members.tolist())
        answers = np.nan_to_num(counter.answers(sorted(nodes), span, ends_s)) if nodes else np.zeros(span.count)
        return [
            self._judged(observation, services, answers[tick], counter, ends_s)
            for observation, services, tick in zip(observations, suspicious, ticks, strict=True)
        ]

    def _judged(
        self, observation: Observation, services: list[Indices], answers: Floats, counter: StatusCounter, ends_s: float
    ) -> Observation:
        """One tick; `services` has the nodes of each suspicious one, and `answers` is float64[W, 4, scraped nodes]."""
        fleet, topology = fleet_of(observation)
        counts = fleet.counts.named(counter.signal.name)
        if counts is None or not (services or self._has_rejected):
            return observation
        (in_place, additional), ended = np.zeros((2, *counts.of.shape)), counts.of.copy()
        always, compared = np.zeros(len(topology.nodes), np.bool_), []
        for members in services:
            names, alike = tuple(topology.nodes[node] for node in members.tolist()), np.zeros(len(members), np.int32)
            service = self._services.setdefault(topology.services[topology.service_of[members[0]]], _ServiceStatuses())
            statuses = service.before(observation.plant_time_s - counts.windows_s[-1], names, counter, ends_s)
            windows = [*answers[..., counter.scrape.nodes.places(names)]]
            statuses.compare(windows, alike)
            compared.append((members, statuses))
            if statuses.is_rejecting.any():
                in_place[:, members], additional[:, members] = statuses.rejected(windows, alike)
                ended[:, members] = [window[ALL] for window in windows]
                always[members] = statuses.has_always_rejected()
                self._has_rejected = True
        excuses = always_rejecting(always, fleet.counts.requests, topology.nodes)
        if self._has_rejected:
            signal = rejected_signal(counts.windows_s, in_place, additional, ended)
            if any(own.name == REJECTED for own in counter.scrape.signals):
                signal = replace(signal, name=f"{REJECTED} by status")
            fleet = fleet.with_counts(requests=(*fleet.counts.requests, signal))
        excuses |= _without_measure(fleet, topology, [own for own in compared if own[1].is_other_kind.any()])
        return replace(observation, fleet=fleet.with_excuses(excuses))


class _ServiceStatuses:
    """The past of one service's statuses, which is read when it is needed."""

    def __init__(self) -> None:
        self._statuses = Statuses()
        self._nodes: tuple[NodeId, ...] = ()
        self._read_until_s = self._next_s = -math.inf  # times of day

    def before(self, until_s: float, nodes: tuple[NodeId, ...], counter: StatusCounter, ends_s: float) -> Statuses:
        """The statuses of these nodes, with their past up to about this time of day."""
        if until_s >= self._next_s:
            self._next_s = until_s + counter.scrape.survey.scraped[0].windows_s[1]
            with suppress(PlantError):  # without a past no server counts as rejecting
                now_s = time.monotonic()
                self._read(until_s, nodes, counter, now_s + PAST_TIME_SHARE * (ends_s - now_s))
        self._arrange(nodes)
        return self._statuses

    def _read(self, until_s: float, nodes: tuple[NodeId, ...], counter: StatusCounter, ends_s: float) -> None:
        """Learn from the periods since the last reading."""
        count = max(1, int(min((until_s - self._read_until_s) / MEMORY_S, PERIODS_MAX)))
        span = Span(until_s - (count - 1) * MEMORY_S, MEMORY_S, count)
        periods = counter.answers(nodes, span, ends_s, MEMORY_S)[:, 0][..., counter.scrape.nodes.places(nodes)]
        has_data = np.isfinite(periods[:, ALL])
        begins = np.where(has_data.any(axis=0), has_data.argmax(axis=0), count)
        first = int(begins.min())
        if not self._statuses.has_past:  # those that appear clearly later than the first one are newcomers
            self._statuses, self._nodes = Statuses(), ()
            self._arrange(tuple(node for node, begin in zip(nodes, begins, strict=True) if begin <= first + 1))
        self._arrange(nodes)
        for answers in np.nan_to_num(periods[first:]):
            self._statuses.add(MEMORY_S, answers, [answers], np.zeros(len(nodes), np.int32))
        if self._statuses.has_past:
            self._read_until_s, self._next_s = until_s, until_s + MEMORY_S

    def _arrange(self, nodes: tuple[NodeId, ...]) -> None:
        """Follow nodes that came, went or changed positions."""
        if nodes != self._nodes:
            self._statuses.rearrange(previous_positions(self._nodes, nodes))
            self._nodes = nodes


def _suspicious_services(observation: Observation, shares: Floats, counter: StatusCounter) -> list[ServiceId]:
    """The services in which a server's statuses differ from its peers'; `shares` is float64[3, scraped nodes].

    Errors have their own signal. Here they matter only as quick answers, where some server may be slow.
    """
    fleet, topology = fleet_of(observation)
    counts, service_of = fleet.counts.named(counter.signal.name), topology.service_of
    if counts is None or not shares.any():
        return []
    shares, total = shares[:, counter.scrape.nodes.places(topology.nodes)], np.nan_to_num(counts.of[counts.middle])
    may_be_slow = np.zeros(len(total), np.bool_)
    for routes in (routes for own in fleet.counts.requests if own.warms_up for routes in own.by_route):
        may_be_slow[routes.nodes] = True
    peers_total, differs = sum_of_others(total, service_of), np.zeros(len(total), np.bool_)
    for share in (*shares[REJECTIONS], shares[-1] * may_be_slow):
        peers = (sum_of_others(share * total, service_of) / np.maximum(peers_total, 1.0)).clip(max=1.0)
        chance = DEVIATIONS * np.sqrt(total * peers * (1.0 - peers) + 1.0)
        differs |= np.abs(share - peers) * total > np.maximum(SUSPICIOUS_SHARE * total, chance)
    return [topology.services[number] for number in np.unique(service_of[differs & (peers_total > 0.0)]).tolist()]


def _without_measure(
    fleet: Fleet, topology: Topology, services: Sequence[tuple[Indices, Statuses]]
) -> Iterator[tuple[NodeId, Excused]]:
    """The servers of these services that are not slow beside peers of their own kind, each with the reason."""
    nodes = {node for members, _ in services for node in members.tolist()}
    slow = [number for number, own in enumerate(fleet.counts.requests) if nodes and own.warms_up and own.by_route]
    fleet = fleet.with_counts(requests=tuple(_with_routes_of(nodes, own) for own in fleet.counts.requests))
    for counts in (fleet.counts.requests[number] for number in slow):
        only_slow = only_slow_nodes(fleet, topology, counts)
        for members, statuses in services:
            for position in np.flatnonzero(np.isin(members, only_slow)).tolist():
                others, serving = members[statuses.no_measure_for(position)], fleet.servers.serving.copy()
                serving[others] = False
                windows = replace(counts, proven=None)  # a proof is one against all peers
                alike = fleet.with_counts(requests=(windows,), gauges=()).with_servers(serving=serving)
                if others.size and not look_bad(alike, topology)[members[position]]:
                    text = (
                        "it is only slower than servers that answer with other statuses "
                        f"({listed(topology.nodes[peer] for peer in others.tolist())}); "
                        "check whether those redirect or reject requests"
                    )
                    yield topology.nodes[members[position]], Excused(Excuse.OTHER_STATUSES, text)


def _with_routes_of(nodes: set[int], counts: RequestCounts) -> RequestCounts:
    """The counts with only the routes of these nodes' services, since comparing routes is expensive."""
    return replace(counts, by_route=tuple(own for own in counts.by_route if not nodes.isdisjoint(own.nodes.tolist())))
