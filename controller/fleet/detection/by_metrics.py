"""Follows the counts in Prometheus, and asks for more where a server may be bad: its routes, statuses and past."""

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial

import numpy as np

from controller.fleet.admission import Admission
from controller.fleet.balancers.kind import Member
from controller.fleet.detection.differing_servers import differing_nodes
from controller.fleet.detection.missing_data import MissingDataFinder
from controller.fleet.detection.normal_slowness import (
    ColdCaches,
    UsuallySlow,
    WarmUpTimes,
    only_slow_nodes,
    suspicious_nodes,
)
from controller.fleet.detection.other_statuses import OtherStatuses
from controller.fleet.detection.role_finder import RoleFinder
from controller.fleet.detection.slower_servers import SlowerServerFinder
from controller.fleet.evidence_source import EvidenceSource, Pace
from controller.fleet.prometheus_client import Moment, Prometheus, Span
from controller.fleet.services import Services
from controller.fleet.settings import FleetSettings
from controller.fleet.signal_kinds import Labels, Slow
from controller.fleet.sources.prometheus.counts import PART_S, Judgements, PrometheusCounts
from controller.fleet.survey import Restarts
from metrics.errors import PlantUnavailableError
from metrics.fleet.peers import suspicious_services
from metrics.observation import NodeId, Observation, RequestCounts, ServiceId, fleet_of

WARM_UP_MAX_S = 1.0  # for measuring a service's warm-up time, since a tick waits for it
TICKS_MAX = 20  # in one answer by route, which has a value for each bucket of each route
GAP_MAX = 4  # ticks without a suspicious node that may lie between two with one in the same query


class PrometheusEvidence(EvidenceSource):
    """The configured signals of a fleet, with the details that are needed to judge its suspicious servers."""

    def __init__(self, prometheus: Prometheus, fleet: FleetSettings, services: Services | None = None) -> None:
        self.name = prometheus.name
        self._prometheus = prometheus
        self._services = services or Services(fleet)
        self._warm_ups = WarmUpTimes(self._services, Restarts())
        judgements = Judgements(
            warm_up_s=self._warm_ups.limits,
            regroup=RoleFinder(self._services).update,
            differing=partial(differing_nodes, services=self._services),
        )
        self._source = PrometheusCounts(prometheus, fleet, self._services, judgements)
        self._missing_data = MissingDataFinder(can_isolate=fleet.actuator.balancer is not None)
        self._slower_servers = SlowerServerFinder(prometheus, self._services)
        self._usually_slow = UsuallySlow()
        self._cold_caches = ColdCaches()
        self._statuses = OtherStatuses(prometheus)

    @property
    def past_interval_s(self) -> float:
        """The scrape interval of most servers, s."""
        return self._source.scrape.survey.interval_s

    def connect(self, members: Sequence[Member] | None, ends_s: float) -> Pace:
        """Find the nodes and their scrape interval; errors as for `PrometheusCounts.connect`."""
        pace = self._source.connect(members, ends_s)
        self._warm_ups.start_again(self._source.scrape.survey.restarts)
        return pace

    def new_pace(self, now_s: float, members: Callable[[], Sequence[Member] | None], ends_s: float) -> Pace | None:
        """The pace if the servers are scraped more or less often than before."""
        pace = self._source.new_pace(now_s, members, ends_s)
        if pace is not None:
            self._warm_ups.start_again(self._source.scrape.survey.restarts)
        return pace

    def now_s(self, ends_s: float) -> float:
        """The time of day by Prometheus' clock, s."""
        return self._prometheus.now_s(ends_s)

    def latest(self, span: Span, admission: Admission | None, ends_s: float) -> Sequence[Observation]:
        """Read every tick of the span; ticks at which no node had been scraped lately are left out.

        If a server has recently returned to service, it also measures how long servers are slow after a start.
        """
        observations: list[Observation] = []
        for part in self._source.latest(span, admission, ends_s):
            tested = self._slower_servers.added_to(part, self._source.scrape, span.step_s, ends_s)
            observations += self._with_routes(tested, span.step_s, ends_s)
        if not observations:
            raise PlantUnavailableError(
                f"{self._prometheus.url} has scraped no node of the fleet lately: see its page /targets for the reason"
            )
        ends_s = min(ends_s, time.monotonic() + WARM_UP_MAX_S)
        moment = Moment(self._prometheus, observations[-1].plant_time_s, ends_s)
        observations = self._with_habits(observations, observations[-1:], moment)
        latest = self._missing_data.added_to(observations[-1], self._source.scrape, moment)
        observations[-1] = self._source.described(latest, moment, has_balancer=admission is not None)
        return observations

    def past(self, span: Span, members: Sequence[Member] | None, ends_s: float) -> Iterator[Observation]:
        """Read every tick of a past span, including former nodes that the balancer recognises by name.

        Warm-up times are measured from all starts until today, and servers that are slower by design in the last day.
        """
        is_large = self._source.skips_quiet(span)
        for part in self._source.past(span, members, ends_s):
            part_ends_s = min(time.monotonic() + PART_S, ends_s)
            tested = self._slower_servers.added_to(part, self._source.scrape, span.step_s, part_ends_s)
            observations = self._with_routes(tested, span.step_s, part_ends_s)
            moment = Moment(self._prometheus, self.now_s(part_ends_s), part_ends_s)
            yield from self._with_habits(observations, observations, moment, is_large=is_large)

    def close(self) -> None:
        """Close the connection."""
        self._prometheus.close()

    def _with_routes(self, observations: Sequence[Observation], step_s: float, ends_s: float) -> Sequence[Observation]:
        """Add the requests by route of the services in which some node looks bad, or nearly so.

        A node that serves more requests of slow routes than its peers looks slow if only the totals are compared. These
        queries cost several times as much as the usual ones, so they are sent only if needed. Statuses are added last.

        Args:
            observations: the ticks of one part, the oldest first.
            step_s: the time between two of them, s.
            ends_s: when queries time out, `time.monotonic()`.
        """
        scrape, refined = self._source.scrape, list(observations)
        for signal in scrape.survey.signals:
            if not signal.route_queries(scrape.survey.scraped[0].windows_s):
                continue
            suspicious = [suspicious_services(observation, signal.name) for observation in observations]
            for first, last in _runs([bool(services) for services in suspicious]):
                run = slice(first, last + 1)
                services = frozenset[ServiceId]().union(*suspicious[run])
                refined[run] = self._source.with_routes(refined[run], signal, services, step_s, ends_s)
        return self._statuses.added_to(refined, scrape, step_s, ends_s)

    def _with_habits(
        self,
        observations: Sequence[Observation],
        measured: Sequence[Observation],
        moment: Moment,
        *,
        is_large: bool = False,
    ) -> list[Observation]:
        """Add for how long slowness after a start is normal, and which servers have always been slower.

        The former is measured for servers that have recently returned in one of the `measured` ticks. In a past that
        `is_large`, the latter is only looked for among suspicious servers.
        """
        scrape = self._source.scrape
        slow = next((signal for signal in scrape.signals if isinstance(signal, Slow)), None)
        if slow is None:
            return [*observations]
        series = scrape.series[slow.name]

        def series_of(nodes: Sequence[NodeId]) -> Sequence[Labels]:
            return series.of(scrape.nodes.places(nodes))

        for observation in measured:
            self._warm_ups.measure_next(observation, slow, series_of, moment)
        completed = []
        for observation in observations:
            fleet, topology = fleet_of(observation)
            fleet = fleet.with_counts(warm_up_s=self._warm_ups.limits(topology))
            counts = next(counts for counts in fleet.counts.requests if counts.name == slow.name)
            # Routes are read whenever a node may look bad.
            is_due = counts.by_route and (not is_large or self._may_be_normal(observation, counts))
            only_slow = only_slow_nodes(fleet, topology, counts) if is_due else []
            # A share of slow requests cannot rise above 1, so only the mean shows that such a server has got worse.
            as_usual = sorted({*only_slow} - self._slower_servers.beyond_their_past(topology, counts))
            excuses = {
                **self._cold_caches.among(observation, counts, only_slow),
                **self._usually_slow.among(observation, counts, as_usual, slow, series_of, moment),
            }
            completed.append(replace(observation, fleet=fleet.with_excuses(excuses)))
        return completed

    def _may_be_normal(self, observation: Observation, counts: RequestCounts) -> bool:
        """Whether a server that is suspicious by these counts may have a cold cache, or may have always been slower."""
        is_suspicious = suspicious_nodes(observation, counts)
        may_be_cold = self._cold_caches.may_excuse(counts, is_suspicious)
        return may_be_cold or self._usually_slow.may_excuse(observation, is_suspicious)


def _runs(flags: Sequence[bool]) -> list[tuple[int, int]]:
    """First and last index of each run of flags, over small gaps; no run is longer than `TICKS_MAX`."""
    runs: list[tuple[int, int]] = []
    for number in np.flatnonzero(flags).tolist():
        if runs and number - runs[-1][1] <= GAP_MAX and number - runs[-1][0] < TICKS_MAX:
            runs[-1] = runs[-1][0], number
        else:
            runs.append((number, number))
    return runs
