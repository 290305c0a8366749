"""Learns from Prometheus which slowness is no fault: after a start, on slower machines, and while a cache fills."""

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from controller.fleet import promql
from controller.fleet.prometheus_client import Moment, Span
from controller.fleet.services import Services
from controller.fleet.signal_kinds import READ_EVERY_S, Labels, Slow, SlowBound
from controller.fleet.survey import Restarts
from metrics.errors import PlantError
from metrics.excuses import Excuse, Excused
from metrics.fleet.peers import look_bad, possible_faults
from metrics.fleet.statistics import BEST_QUARTER
from metrics.fleet.warm_up import LONGEST_S, STARTS_MAX, STEP_S, longest_warm_up_s
from metrics.observation import (
    Bools,
    Fleet,
    Floats,
    NodeId,
    Observation,
    PerNode,
    RequestCounts,
    ServiceId,
    Topology,
    fleet_of,
)

SeriesOf = Callable[[Sequence[NodeId]], Sequence[Labels]]
"""Returns the labels of the series that a signal has of some nodes."""

LOOK_BACK_S = 7 * 86_400.0
LOOK_EVERY_S = 3600.0
SERVERS_MAX = 50  # of a service, in a query for starts
WINDOW_S = 60.0
RATE_MIN = 0.2  # requests a second, below which a share of slow ones is chance


class WarmUpTimes:
    """For how long slowness after a start is normal, by service.

    After a start, caches and connection pools are empty, and code is compiled. When a server has recently returned to a
    service, the first 15 minutes after the latest starts of the last week are read: a server has warmed up once its
    share of slow requests is no longer clearly above that of the best servers. A server that is still slow after
    that has another fault, and does not count.
    """

    def __init__(self, services: Services, restarts: Restarts) -> None:
        self._services = services
        self._restarts = restarts
        self._measured_s: dict[ServiceId, float | None] = {}  # None if no start has shown it

    def start_again(self, restarts: Restarts) -> None:
        """Forget what was measured, since the servers were surveyed again."""
        self._restarts, self._measured_s = restarts, {}

    def limits(self, topology: Topology) -> PerNode:
        """The time for each node, s: the configured or measured one, or `nodes.WARM_UP_S`."""
        return self._services.warm_up_s(topology, self._measured_s)

    def measure_next(self, observation: Observation, slow: Slow, series_of: SeriesOf, moment: Moment) -> None:
        """Measure one of the services with a recently returned server, unless its time is configured or measured.

        Args:
            observation: the latest tick.
            slow: the signal with the bounds that hold now.
            series_of: returns its series.
            moment: when, and until when.
        """
        fleet, topology = fleet_of(observation)
        is_new = np.zeros(0, np.bool_) if fleet.counts.up_s is None else fleet.counts.up_s < LONGEST_S
        for number in np.unique(topology.service_of[is_new]).tolist():
            service = topology.services[number]
            bound, is_set = slow.bounds.get(service), self._services.settings(service).warm_up_s is not None
            if service not in self._measured_s and not is_set and isinstance(bound, SlowBound):
                nodes = [topology.nodes[node] for node in np.flatnonzero(topology.service_of == number)]
                self._measured_s[service] = None  # also if Prometheus is too slow, so that later ticks do not wait
                with suppress(PlantError):
                    self._measured_s[service] = self._measured(slow, bound, series_of(nodes), moment)
                return

    def _measured(self, slow: Slow, bound: SlowBound, series: Sequence[Labels], moment: Moment) -> float | None:
        """The time of a service, whose nodes have these `series`, s; None if no recent start shows it."""
        starts, node = self._restarts.among(series[:SERVERS_MAX]).starts, self._restarts.node
        if starts is None or not series:
            return None
        count = int(LOOK_BACK_S / LOOK_EVERY_S)
        times = Span(moment.now_s - (count - 1) * LOOK_EVERY_S, LOOK_EVERY_S, count)
        query = promql.current(starts, LOOK_EVERY_S, node, how="max")
        (table,) = moment.prometheus.ask([query], times, moment.ends_s)
        started = [
            (float(at_s), labels)
            for labels, column in zip(table.labels, table.values.T, strict=True)
            for at_s in np.unique(column[np.isfinite(column)])
            if times.start_s < at_s < moment.now_s - LONGEST_S
        ]
        service, after_starts = slow.among(series), []
        for at_s, labels in sorted(started, key=lambda start: start[0])[-STARTS_MAX:]:
            span = Span(at_s + STEP_S, STEP_S, int(LONGEST_S / STEP_S))
            own, everyone = _slow_shares((slow.among([labels]), service), bound, WINDOW_S, span, moment)
            # Without requests, a start shows nothing, like one after which the server stayed slow.
            after_starts.append((own - everyone > slow.worse_by) | ~np.isfinite(own).any())
        return longest_warm_up_s(after_starts, WINDOW_S)


USUAL_S = 86_400.0  # in which a server has always been slower
USUAL_MIN = 6  # of the ten minutes in that time that are known,
KNOWN_SHARE = 0.9  # and the part of those in which its peers are known, unless it has joined later
ALWAYS = 0.95  # part of the known ones in which it must have been slower
CHANCE_DEVIATIONS = 3.0
FEW = 0.02  # share of slow requests below which differences mean nothing
ALWAYS_SLOWER = Excused(
    Excuse.ALWAYS_SLOWER,
    "it has been slower than the others for as long as Prometheus shows, which may be normal for it",
)


class _SlowPast(NamedTuple):
    """The usual share of slow requests of a server that has always been slower, and that of its peers."""

    share: float
    peers_share: float
    joined_later: bool


class UsuallySlow:
    """Finds servers that have always been slower than their service, such as older machines.

    That is no fault: they are only watched, unless they fail by other signals, or become slower than usual. Such a
    server was slower in nearly each ten minutes of the last day that Prometheus knows: an hour at least. If it has
    joined later than its peers, it may have had a fault from the start. Then it must be only a few times as slow.
    """

    def __init__(self) -> None:
        self._known: dict[NodeId, tuple[float, _SlowPast | None]] = {}  # with the time of day of each reading, s

    def among(
        self,
        observation: Observation,
        counts: RequestCounts,
        only_slow: Sequence[int],
        slow: Slow,
        series_of: SeriesOf,
        moment: Moment,
    ) -> Mapping[NodeId, Excused]:
        """Such servers among those that are `only_slow` by the `counts` of an observation, each with the reason."""
        topology, usual = fleet_of(observation)[1], {}
        # No machine is slow in this way. If it has always had more slow requests, it gets more of a slow route.
        stuck = {number for routes in counts.by_route for number in routes.nodes[routes.has_stuck_route].tolist()}
        mild = {number for routes in counts.by_route for number in routes.nodes[routes.like_slower_machine].tolist()}
        for number in set(only_slow) - stuck:
            node, looked_s = topology.nodes[number], observation.plant_time_s
            if not self._is_known(node, looked_s):
                self._known[node] = looked_s, self._known.get(node, (0.0, None))[1]
                with suppress(PlantError):  # the previous answer holds then
                    self._known[node] = looked_s, self._usual_shares(number, topology, slow, series_of, moment)
            if (past := self._known[node][1]) is None or (past.joined_later and number not in mild):
                continue
            (share, peers_share, _), requests = past, counts.of[-1, number]
            # The odds of a slow request may be twice the usual ones, and rise further with those of its peers.
            peers_now = max(_peers_share(counts, topology, number, -1), peers_share)
            times = 2.0 * _odds(peers_now + FEW) / _odds(peers_share + FEW)
            most = requests * times * share / (times * share + 1.0 - share)
            if counts.bad[-1, number] <= most + CHANCE_DEVIATIONS * math.sqrt(requests * share * (1.0 - share)):
                usual[node] = ALWAYS_SLOWER
        return usual

    def may_excuse(self, observation: Observation, is_suspicious: Bools) -> bool:
        """Whether one of the suspicious servers, bool[N], may have always been slower."""
        topology = fleet_of(observation)[1]
        nodes = [topology.nodes[number] for number in np.flatnonzero(is_suspicious).tolist()]
        return any(not self._is_known(node, observation.plant_time_s) or self._known[node][1] for node in nodes)

    def _is_known(self, node: NodeId, at_s: float) -> bool:
        """Whether the past of a server was read lately."""
        return node in self._known and abs(at_s - self._known[node][0]) < READ_EVERY_S

    @staticmethod
    def _usual_shares(
        number: int, topology: Topology, slow: Slow, series_of: SeriesOf, moment: Moment
    ) -> _SlowPast | None:
        """The usual shares of slow requests of a server and of its peers; None unless it was always slower."""
        service = topology.service_of[number]
        bound = slow.bounds.get(topology.services[service])
        peers = [topology.nodes[node] for node in np.flatnonzero(topology.service_of == service) if node != number]
        if not isinstance(bound, SlowBound) or not peers:
            return None
        server, of_peers = (slow.among(series_of(own)) for own in ([topology.nodes[number]], peers[:SERVERS_MAX]))
        span = Span(moment.now_s - USUAL_S, READ_EVERY_S, int(USUAL_S / READ_EVERY_S))
        own, usual = _slow_shares((server, of_peers), bound, READ_EVERY_S, span, moment)
        known = np.isfinite(own) & np.isfinite(usual)
        if np.count_nonzero(known) < USUAL_MIN or np.mean(own[known] - usual[known] > slow.worse_by / 4) < ALWAYS:
            return None
        joined_later = np.count_nonzero(known) < KNOWN_SHARE * np.count_nonzero(np.isfinite(usual))
        return _SlowPast(float(np.median(own[known])), float(np.median(usual[known])), bool(joined_later))


CACHE_WAIT_S = 180.0
FILLING = 0.93  # of the earlier surplus of slow requests, below which the latest one shows that a cache fills
COLD_CACHE = Excused(
    Excuse.COLD_CACHE,
    "only some of its requests are slower, as after its cache was emptied; IACE waits as long as it improves",
)


class ColdCaches:
    """Finds servers that may be slow because their cache was emptied, which a drain would keep from filling.

    They are only watched for `CACHE_WAIT_S`, and as long again each time they have improved. A server that was isolated
    gets the same time after each return, so a cache fills in the end even if it was taken for a fault.
    """

    def __init__(self) -> None:
        self._waits: dict[NodeId, _Wait] = {}

    def among(
        self, observation: Observation, counts: RequestCounts, only_slow: Sequence[int]
    ) -> Mapping[NodeId, Excused]:
        """Such servers among those that are `only_slow` by the `counts` of an observation, each with the reason."""
        (fleet, topology), now_s = fleet_of(observation), observation.plant_time_s
        self._waits = {node: wait for node, wait in self._waits.items() if 0 <= now_s - wait.slow_s < CACHE_WAIT_S}
        alike = {number for routes in counts.by_route for number in routes.nodes[routes.like_cold_cache].tolist()}
        warm_up_s, watched = np.broadcast_to(fleet.counts.warm_up_s, len(topology.nodes)), {}
        for number in alike.intersection(only_slow):
            node = topology.nodes[number]
            wait = self._waits.setdefault(node, _Wait(now_s + CACHE_WAIT_S))
            wait.slow_s = now_s
            if now_s >= wait.until_s and not wait.is_over:
                latest, longest = (_surplus(counts, topology, number, window) for window in (counts.middle, -1))
                # At first there is no earlier window to compare with, and the latest part of this one must be better.
                wait.is_over = not (longest < FILLING * wait.surplus if wait.surplus else latest < FILLING * longest)
                wait.until_s, wait.surplus = now_s + CACHE_WAIT_S, longest
            if not wait.is_over and warm_up_s[number] > 0.0:
                watched[node] = COLD_CACHE
        return watched

    @staticmethod
    def may_excuse(counts: RequestCounts, is_suspicious: Bools) -> bool:
        """Whether one of the suspicious servers, bool[N], may have a cold cache."""
        return any(
            routes.like_cold_cache is not None and (routes.like_cold_cache & is_suspicious[routes.nodes]).any()
            for routes in counts.by_route
        )


@dataclass(slots=True)
class _Wait:
    """The time that a server gets to fill its cache; times of day, s."""

    until_s: float
    slow_s: float = 0.0  # when it last looked slow
    surplus: float = 0.0  # its share of slow requests above its peers', when the time was last extended
    is_over: bool = False


def _surplus(counts: RequestCounts, topology: Topology, number: int, window: int) -> float:
    """By how much a server's share of bad requests exceeds that of its peers."""
    share = counts.bad[window, number] / max(counts.of[window, number], 1.0)
    return float(share - _peers_share(counts, topology, number, window))


def suspicious_nodes(observation: Observation, counts: RequestCounts) -> Bools:
    """bool[N], the nodes that may have a fault by these counts."""
    return np.asarray(np.logical_or(*possible_faults(*fleet_of(observation), counts)))


def only_slow_nodes(fleet: Fleet, topology: Topology, counts: RequestCounts) -> list[int]:
    """The nodes that look bad by these counts of slow requests, and by no other signal."""
    others = tuple(own for own in fleet.counts.requests if own is not counts)
    is_bad = look_bad(fleet.with_counts(requests=(counts,), gauges=()), topology)
    may_fail = any(own.by_route or np.any(is_bad & (own.bad > own.worse_by * own.of)) for own in others)
    if is_bad.any() and (may_fail or fleet.counts.gauges):
        is_bad &= ~look_bad(fleet.with_counts(requests=others), topology)
    return list(np.flatnonzero(is_bad).tolist())


def _peers_share(counts: RequestCounts, topology: Topology, number: int, window: int) -> float:
    """The share of bad requests of the other servers in a server's group."""
    is_peer = (topology.cluster_of == topology.cluster_of[number]) & np.isfinite(counts.bad[window] + counts.of[window])
    is_peer[number] = False
    return float(counts.bad[window, is_peer].sum() / max(counts.of[window, is_peer].sum(), 1.0))


def _odds(share: float) -> float:
    return share / max(1.0 - share, FEW)


def _slow_shares(
    signals: Sequence[Slow], bound: SlowBound, window_s: float, span: Span, moment: Moment
) -> list[Floats]:
    """The share of slow requests of the best quarter of each signal's nodes, over the span; NaN with few requests."""
    shares = [
        f"quantile({BEST_QUARTER}, 1 - {promql.increase_up_to(signal.buckets, bound.labels, window_s, signal.node)}"
        f" / ({promql.increase(signal.measure, window_s, signal.node)} > {RATE_MIN * window_s:g}))"
        for signal in signals
    ]
    return [
        table.values[:, 0] if table.values.size else np.full(span.count, np.nan)
        for table in moment.prometheus.ask(shares, span, moment.ends_s)
    ]
