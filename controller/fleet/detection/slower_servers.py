"""Tests the mean durations in Prometheus for servers that stay slower than their peers; see `mean_durations.py`.

That takes one query for all servers. A server that the test finds is examined before it counts, since it may get more
of the slow routes, may always have been slower, or may be as fast as ever beside peers that have become quicker.
"""

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from controller.fleet import promql
from controller.fleet.detection.normal_slowness import SERVERS_MAX, USUAL_MIN, USUAL_S
from controller.fleet.prometheus_client import Moment, Prometheus, Span, Table
from controller.fleet.services import Services
from controller.fleet.signal_kinds import READ_EVERY_S, Slow
from controller.fleet.sources.prometheus.scrape import Scrape
from metrics.fleet.mean_durations import (
    INTERVAL_MIN_S,
    RANKED_TIMES,
    TO_REPORT,
    TOLERATED,
    MeanDurations,
    with_slower_servers,
)
from metrics.fleet.positions import previous_positions
from metrics.fleet.statistics import TINY
from metrics.fleet.warm_up import SETTLE_S
from metrics.observation import Bools, Floats, Indices, NodeId, Observation, RequestCounts, Topology, fleet_of

GAP_MAX_S = 600.0  # between two intervals, after which the test begins again
EXAMINED_MAX = 2  # servers in an interval, as each takes three queries
EXAMINE_AGAIN_S = 60.0
ALLOWED_S = 3600.0  # for which a server's explained slowness is left out of its means
MOSTLY = 0.25  # quantile of a server's past that must be above its peers', for it to be usually slower


class _Explanation(NamedTuple):
    """Why a server may look slower without a fault."""

    times: float  # the multiple of its peers' mean that its routes or its past explain
    usual: float  # its mean in the last day, in the histogram's unit; NaN if that is unknown
    on_same_routes: float  # the multiple of what its peers take on its routes; infinite if routes are unknown


class SlowerServerFinder:
    """Follows the mean durations of a fleet, and adds the proven faults to its signal of slow requests."""

    def __init__(self, prometheus: Prometheus, services: Services) -> None:
        self._prometheus, self._services = prometheus, services
        self._test, self._nodes = MeanDurations(), tuple[NodeId, ...]()
        self._report = MeanDurations(limits=TO_REPORT)
        self._result = self._test.result()
        self._at_s = -math.inf  # the end of the latest interval
        self._allowed: dict[NodeId, tuple[float, float]] = {}  # the multiple of its peers' mean, and until when
        self._examined_s: dict[NodeId, float] = {}  # of the servers that look slower
        self._at_fault: set[NodeId] = set()  # those of them that nothing explains

    def added_to(
        self, observations: Sequence[Observation], scrape: Scrape, step_s: float, ends_s: float
    ) -> Sequence[Observation]:
        """The consecutive ticks with the faults that are proven in each; raises `PlantError` like a query."""
        slow = next((signal for signal in scrape.signals if isinstance(signal, Slow)), None)
        if slow is None or not observations:
            return observations
        length_s = step_s * math.ceil(max(INTERVAL_MIN_S, scrape.survey.interval_s) / step_s - 1e-6)
        if not 0.0 <= observations[0].plant_time_s - self._at_s <= GAP_MAX_S + length_s:
            self._test, self._nodes, self._at_s = MeanDurations(), (), -math.inf
            self._report = MeanDurations(limits=TO_REPORT)
        ends = _interval_ends([own.plant_time_s for own in observations], self._at_s, length_s - step_s / 2.0)
        means = self._read(slow, scrape, ends, length_s, ends_s) if ends else {}
        completed = []
        for observation in observations:
            self._follow(fleet_of(observation)[1].nodes)
            if (own := means.get(observation.plant_time_s)) is not None:
                self._add(observation, slow, own[scrape.nodes.places(self._nodes)], length_s)
                self._examine(observation, slow, scrape, Moment(self._prometheus, observation.plant_time_s, ends_s))
            is_needed = self._at_fault or self._test.on_trial.any()
            completed.append(self._with_faults(observation, slow) if is_needed else observation)
        return [*completed[:-1], self._with_report(completed[-1], slow)]

    def beyond_their_past(self, topology: Topology, counts: RequestCounts) -> set[int]:
        """The servers that these counts prove to be slower than their past and their routes explain."""
        explained = (topology.index[node] for node in self._allowed if node in topology.index)
        return set() if counts.proven is None else {own for own in explained if counts.proven.excess[own] > 1.0}

    def _read(
        self, slow: Slow, scrape: Scrape, ends: Sequence[float], length_s: float, ends_s: float
    ) -> dict[float, Floats]:
        """The mean of each node of the scrape in the intervals that end at these times."""
        usual = scrape.survey.scraped[0]
        if length_s < 2.0 * usual.interval_s:
            query = promql.mean_of_last_scrape(slow.sum, slow.measure, usual.windows_s[0], slow.node)
        else:
            query = promql.mean(slow.sum, slow.measure, math.ceil(length_s + usual.interval_s / 2.0), slow.node, ())
        rows = [round((end_s - ends[0]) / length_s) for end_s in ends]
        (table,) = self._prometheus.ask([query], Span(ends[0], length_s, rows[-1] + 1), ends_s)
        means = _by_node(table, slow, scrape)
        return {end_s: means[row] for end_s, row in zip(ends, rows, strict=True)}

    def _follow(self, nodes: tuple[NodeId, ...]) -> None:
        """Follow servers that came, went or changed positions."""
        if nodes != self._nodes:
            positions = previous_positions(self._nodes, nodes)
            self._test.rearrange(positions)
            self._report.rearrange(positions)
            self._nodes, self._result = nodes, self._test.result()

    def _add(self, observation: Observation, slow: Slow, means: Floats, length_s: float) -> None:
        """Take in the interval that ends with this tick."""
        (fleet, topology), self._at_s = fleet_of(observation), observation.plant_time_s
        self._drop_old_explanations()
        for node, (times, _) in self._allowed.items():
            if node in topology.index:
                means[topology.index[node]] /= times
        is_out = ~fleet.servers.held & (~fleet.servers.admitted | (fleet.counts.evidence_s < length_s))
        takes_part = self._takes_part(observation, slow) & ~is_out
        is_new = takes_part if fleet.counts.repeated is None else takes_part & ~fleet.counts.repeated
        for test in (self._test, self._report):
            test.add(length_s, np.where(is_new, means, np.nan), topology.cluster_of.astype(np.intp))
        is_starting = False
        if fleet.counts.up_s is not None:
            warm_up_s = np.asarray(fleet.counts.warm_up_s)
            is_starting = fleet.counts.up_s < np.maximum(warm_up_s, SETTLE_S * (warm_up_s > 0.0))
        self._test.pause(is_out)
        self._test.begin_again((~takes_part | is_starting) & ~is_out)  # a drain looks like a start
        self._report.begin_again(~takes_part | is_starting)
        self._result = self._test.result()

    def _drop_old_explanations(self) -> None:
        """A server under suspicion keeps its explanation: without it, its usual slowness would hide its recovery."""
        suspects = {self._nodes[own] for own in np.flatnonzero((self._test.age_s > 0.0) | self._test.on_trial).tolist()}
        self._allowed = {node: own for node, own in self._allowed.items() if own[1] > self._at_s or node in suspects}

    def _takes_part(self, observation: Observation, slow: Slow) -> Bools:
        """bool[N], the servers in service, unless the settings of their service say what is slow."""
        fleet, topology = fleet_of(observation)
        has_limits = self._services.limits(
            topology, lambda service: self._services.settings(service).signals[slow.name].has_limits
        )
        return np.asarray(fleet.servers.active() & (np.asarray(has_limits) == 0.0))

    def _examine(self, observation: Observation, slow: Slow, scrape: Scrape, moment: Moment) -> None:
        """Look for explanations of the servers that the test has found, first of those that have waited longest."""
        result, index = self._result, fleet_of(observation)[1].index
        slower = [self._nodes[number] for number in np.flatnonzero(result.excess).tolist()]
        self._at_fault &= {*slower}
        self._examined_s = {
            node: self._examined_s.get(node, -math.inf) for node in slower if node not in self._at_fault
        }
        due = [node for node, at_s in self._examined_s.items() if at_s <= moment.now_s - EXAMINE_AGAIN_S]
        for node in sorted(due, key=self._examined_s.__getitem__)[:EXAMINED_MAX]:
            number, allowed = index[node], self._allowed_times(node)
            explained = _explanation(observation, number, float(result.age_s[number]), slow, scrape, moment)
            self._examined_s[node] = moment.now_s
            if explained.times > RANKED_TIMES * allowed:
                self._allowed[node] = explained.times, moment.now_s + ALLOWED_S
                self._test.begin_again(np.array([number]))
                continue
            is_as_usual = result.own[number] * allowed <= RANKED_TIMES * explained.usual
            if explained.on_same_routes > TOLERATED and not is_as_usual:
                self._at_fault.add(node)

    def _allowed_times(self, node: NodeId) -> float:
        return self._allowed[node][0] if node in self._allowed else 1.0

    def _with_report(self, observation: Observation, slow: Slow) -> Observation:
        """The tick with the servers that are slower than their peers, except those that `_examine` has explained."""
        figures = {
            self._nodes[number]: text for number, text in self._report.descriptions(1000.0 * slow.unit_s).items()
        }
        slower = {node: text for node, text in figures.items() if node not in self._allowed}
        return (
            replace(observation, fleet=fleet_of(observation)[0].with_counts(slower=slower)) if slower else observation
        )

    def _with_faults(self, observation: Observation, slow: Slow) -> Observation:
        """The tick with the faults of the servers that are in service, and with those on trial."""
        fleet, topology = fleet_of(observation)
        is_at_fault = np.zeros(len(self._nodes), np.bool_)
        is_at_fault[[topology.index[node] for node in self._at_fault if node in topology.index]] = True
        is_at_fault &= fleet.servers.active() & (self._result.excess > 0.0)
        in_doubt = self._test.on_trial & fleet.servers.active()
        if not (is_at_fault | in_doubt).any():
            return observation
        unit_ms, allowed = 1000.0 * slow.unit_s, np.ones(len(self._nodes))
        allowed[is_at_fault] = [self._allowed_times(self._nodes[number]) for number in np.flatnonzero(is_at_fault)]
        in_ms = self._result._replace(own=self._result.own * allowed * unit_ms, peers=self._result.peers * unit_ms)
        counts = tuple(
            replace(with_slower_servers(own, in_ms, is_at_fault), in_doubt=in_doubt) if own.name == slow.name else own
            for own in fleet.counts.requests
        )
        return replace(observation, fleet=fleet.with_counts(requests=counts))


def _interval_ends(times_s: Sequence[float], last_s: float, apart_s: float) -> list[float]:
    """The times that are at least `apart_s` after the one before, beginning after `last_s`."""
    ends = [last_s]
    for at_s in times_s:
        if at_s - ends[-1] >= apart_s:
            ends.append(at_s)
    return ends[1:]


def _explanation(
    observation: Observation, number: int, age_s: float, slow: Slow, scrape: Scrape, moment: Moment
) -> _Explanation:
    """What its routes, and the day before it began to look slow, say of the server at this index."""
    fleet, topology = fleet_of(observation)
    is_peer = fleet.servers.active() & (topology.cluster_of == topology.cluster_of[number])
    is_peer[number] = False
    places = scrape.nodes.places([topology.nodes[own] for own in (number, *np.flatnonzero(is_peer)[:SERVERS_MAX])])
    slow, count = slow.among(scrape.series[slow.name].of(places)), int(USUAL_S / READ_EVERY_S)
    day = Span(moment.now_s - age_s - (count - 1) * READ_EVERY_S, READ_EVERY_S, count)
    query = promql.mean(slow.sum, slow.measure, READ_EVERY_S, slow.node, ())
    (table,) = moment.prometheus.ask([query], day, moment.ends_s)
    means = _by_node(table, slow, scrape)[:, places]
    means = np.where(means > 0.0, means, np.nan)[(means[:, 0] > 0.0) & (means[:, 1:] > 0.0).any(axis=1)]
    ratios = means[:, 0] / np.nanmedian(means[:, 1:], axis=1)
    is_usual = len(ratios) >= USUAL_MIN and np.quantile(ratios, MOSTLY) > RANKED_TIMES
    window_s = math.ceil(min(max(age_s, scrape.survey.scraped[0].windows_s[-1]), READ_EVERY_S))
    times, on_same_routes = _by_routes(places, window_s, slow, scrape, moment) if slow.route else (1.0, math.inf)
    return _Explanation(
        max(times, float(np.median(ratios)) if is_usual else 1.0),
        float(np.median(means[:, 0])) if len(means) else math.nan,
        on_same_routes,
    )


def _by_routes(places: Indices, window_s: float, slow: Slow, scrape: Scrape, moment: Moment) -> tuple[float, float]:
    """Split the ratio of the first node's mean to the others' into two factors: its mix of routes, and the rest."""
    queries = [promql.increase(counter, window_s, (*slow.node, *slow.route)) for counter in (slow.sum, slow.measure)]
    sums: dict[tuple[str, ...], Floats] = defaultdict(lambda: np.zeros((2, 2)))  # time and requests; peers' and own
    for kind, table in enumerate(moment.ask(*queries)):
        answer = scrape.nodes.series(table.labels, slow.node)
        for column, place in zip(answer.series.tolist(), answer.positions.tolist(), strict=True):
            if place in places:
                route = tuple(table.labels[column].get(label, "") for label in slow.route)
                sums[route][kind, int(place == places[0])] += np.nan_to_num(table.values[0, column])
    (peers_took, own_took), (peers, own) = np.reshape([*sums.values()], (-1, 2, 2)).transpose(1, 2, 0)
    if not (own.any() and peers_took.any() and peers.any()):
        return 1.0, 1.0
    expected = np.where(peers > 0.0, own * peers_took / np.maximum(peers, TINY), own_took)
    mix = expected.sum() / own.sum() / (peers_took.sum() / peers.sum())
    return float(mix), float(own_took.sum() / max(expected.sum(), TINY))


def _by_node(table: Table, slow: Slow, scrape: Scrape) -> Floats:
    """float64[T, nodes], the means in an answer; their average for a node with several series."""
    series, nodes = scrape.nodes.series(table.labels, slow.node), len(scrape.nodes.names)
    sums, counts = (series.by_node(values, nodes) for values in (table.values, np.isfinite(table.values) * 1.0))
    return np.asarray(sums / np.maximum(counts, 1.0))
