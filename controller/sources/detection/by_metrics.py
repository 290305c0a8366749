"""Follows the counts in Prometheus, and asks for more where a server may be bad: its routes, statuses and past."""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

import numpy as np

from controller.balancers.admission import Admission
from controller.balancers.kind import Member
from controller.readers.prometheus.prometheus_client import Moment, Prometheus, Span
from controller.readers.prometheus.signal_kinds import Labels, Slow
from controller.sources.detection.hung_servers import HungServers
from controller.sources.detection.missing_data import MissingDataFinder
from controller.sources.detection.role_finder import RoleFinder
from controller.sources.detection.scraped_verdicts import ScrapedVerdicts
from controller.sources.detection.warm_up_times import WarmUpTimes
from controller.sources.evidence_source import EvidenceSource, Pace
from controller.sources.kinds.prometheus.counts import PART_S, Judgements, PrometheusCounts
from controller.sources.kinds.prometheus.quiet_services import Estimate
from controller.sources.kinds.prometheus.times import latest_reading, past_readings, slow_by_usual
from controller.sources.kinds.prometheus.traffic import with_past_traffic, with_traffic
from controller.sources.services import Services
from controller.sources.settings import FleetSettings
from controller.sources.setup.survey import Restarts
from metrics.errors import PlantError, PlantUnavailableError
from metrics.fleet.scraped.screening import surplus
from metrics.observation import Bools, NodeId, Observation, PerNode, ServiceId, Topology, fleet_of

WARM_UP_MAX_S = 1.0  # for each further look, such as at a service's warm-up time, since a tick waits for it
ESTIMATED = 0.7  # of a suspicious difference, from which estimated counts are read exactly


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
            differing=self._differing,
        )
        self._source = PrometheusCounts(prometheus, fleet, self._services, judgements)
        self._missing_data = MissingDataFinder(can_isolate=fleet.actuator.balancer is not None)
        self._hung = HungServers()
        self._shows_usual = not fleet.counts_at_balancer  # a balancer sees more of what users get
        self._verdicts = ScrapedVerdicts(prometheus, self._services)

    @property
    def past_interval_s(self) -> float:
        """The scrape interval of most servers, s."""
        return self._source.scrape.survey.interval_s

    def connect(self, members: Sequence[Member] | None, ends_s: float) -> Pace:
        """Find the nodes and their scrape interval; errors as for `PrometheusCounts.connect`."""
        pace = self._source.connect(members, ends_s)
        self._start_again()
        if self._shows_usual:
            past_ends_s = time.monotonic() + (ends_s - time.monotonic()) / 4.0
            moment = Moment(self._prometheus, self.now_s(ends_s) - pace.delay_s - pace.interval_s, past_ends_s)
            self._services.usual.open(past_readings(self._source.scrape, self._services, moment), past_ends_s)
        return pace

    def new_pace(self, now_s: float, members: Callable[[], Sequence[Member] | None], ends_s: float) -> Pace | None:
        """The pace if the servers are scraped more or less often than before."""
        pace = self._source.new_pace(now_s, members, ends_s)
        if pace is not None:
            self._start_again()
        return pace

    def now_s(self, ends_s: float) -> float:
        """The time of day by Prometheus' clock, s."""
        return self._prometheus.now_s(ends_s)

    def latest(self, span: Span, admission: Admission | None, ends_s: float) -> Sequence[Observation]:
        """Read every tick of the span; ticks at which no node had been scraped lately are left out.

        If a server has recently returned to service, it also measures how long servers are slow after a start.
        """
        observations: list[Observation] = []
        members = admission.members if admission else ()
        for part in self._source.latest(span, admission, ends_s):
            moment = Moment(self._prometheus, span.end_s, min(ends_s, time.monotonic() + WARM_UP_MAX_S))
            ticks = self._with_warm_ups(part, part[-1:], moment)
            observations += self._verdicts.added_to(ticks, self._source.scrape, span.step_s, ends_s, members)
        if not observations:
            raise PlantUnavailableError(
                f"{self._prometheus.url} has scraped no node of the fleet lately: see its page /targets for the reason"
            )
        ends_s = min(ends_s, time.monotonic() + WARM_UP_MAX_S)
        moment = Moment(self._prometheus, observations[-1].plant_time_s, ends_s)
        latest = self._missing_data.added_to(observations.pop(), self._source.scrape, moment)
        observations = [self._hung.added_to(observation, admission, ()) for observation in observations]
        latest = self._hung.added_to(latest, admission, self._missing_data.lost)
        latest = self._source.described(latest, moment, has_balancer=admission is not None)
        return [*observations, self._with_usual(latest, span.step_s, moment) if self._shows_usual else latest]

    def accept_slowness(self, accepted_at: Mapping[ServiceId, float]) -> None:
        """Accept the slowness that these services had at these times of day as their new normal."""
        self._services.usual.accept(accepted_at)

    def past(self, span: Span, members: Sequence[Member] | None, ends_s: float) -> Iterator[Observation]:
        """Read every tick of a past span, including former nodes that the balancer recognises by name.

        Warm-up times are measured from all starts until today.
        """
        verdicts = ScrapedVerdicts(self._prometheus, self._services)
        for part in self._source.past(span, members, ends_s):
            part_ends_s = min(time.monotonic() + PART_S, ends_s)
            moment, scrape = Moment(self._prometheus, self.now_s(part_ends_s), part_ends_s), self._source.scrape
            ticks = verdicts.added_to(
                self._with_warm_ups(part, part, moment), scrape, span.step_s, part_ends_s, members or ()
            )
            # The load only matters for what the peers of a bad server can take. Gauges are judged later.
            counts = [fleet_of(tick)[0].counts for tick in ticks]
            may_have_fault = any(tick.gauges or any(signal.proven for signal in tick.requests) for tick in counts)
            yield from with_past_traffic(ticks, scrape, moment, span.step_s) if may_have_fault else ticks

    def close(self) -> None:
        """Close the connection, and store what is usual."""
        self._prometheus.close()
        if self._shows_usual:
            self._services.usual.save()

    def _with_usual(self, latest: Observation, length_s: float, moment: Moment) -> Observation:
        """Tell the memory what the servers do, and add what is usual to the latest tick."""
        fleet, topology = fleet_of(latest)
        scrape = self._source.scrape
        usual = self._services.usual
        measured = with_traffic(latest, scrape, moment) if fleet.counts.traffic is None else latest
        if (reading := latest_reading(measured, length_s)) is not None:
            usual.add(reading._replace(tolerated_ms=self._tolerated_ms(topology)))
        fleet = fleet.with_counts(usual=usual.figures)
        with suppress(PlantError):  # the next tick asks again
            fleet = fleet.with_counts(slow_by_usual=slow_by_usual(usual.figures, topology, scrape, moment))
        return replace(latest, fleet=fleet)

    def _tolerated_ms(self, topology: Topology) -> PerNode:
        """By how much the settings allow each node to be slower in any case."""
        signals = [signal for signal in self._source.scrape.signals if isinstance(signal, Slow)]

        def of_service(service: ServiceId) -> float:
            return 1000.0 * max((self._services.slower_by_s(signal, service) or 0.0 for signal in signals), default=0.0)

        return self._services.limits(topology, of_service)

    def _start_again(self) -> None:
        """Forget what was learned, since the servers were surveyed again."""
        self._warm_ups.start_again(self._source.scrape.survey.restarts)
        self._verdicts = ScrapedVerdicts(self._prometheus, self._services)

    def _with_warm_ups(
        self, observations: Sequence[Observation], measured: Sequence[Observation], moment: Moment
    ) -> list[Observation]:
        """Add for how long slowness after a start is normal. It is measured for the new servers in some ticks."""
        scrape = self._source.scrape
        slow = next((signal for signal in scrape.signals if isinstance(signal, Slow)), None)
        if slow is None:
            return [*observations]

        def series_of(nodes: Sequence[NodeId]) -> Sequence[Labels]:
            return scrape.series[slow.name].of(scrape.nodes.places(nodes))

        for observation in measured:
            self._warm_ups.measure_next(observation, slow, series_of, moment)
        return [
            replace(observation, fleet=fleet.with_counts(warm_up_s=self._warm_ups.limits(topology)))
            for observation, (fleet, topology) in zip(observations, map(fleet_of, observations), strict=True)
        ]

    def _differing(self, estimates: Iterable[Estimate], topology: Topology) -> Bools:
        """bool[N], the servers that might be examined if their counts were exact, or might make a peer so."""
        differs, service_of = np.zeros(len(topology.nodes), np.bool_), topology.service_of.astype(np.intp)
        for signal, bad, total, window_s in estimates:
            excess = surplus(bad, total, service_of, self._services.worse_by(signal, topology), window_s)
            differs |= (np.abs(excess) > ESTIMATED).any(axis=0)
        return differs
