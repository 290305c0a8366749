"""Reads the counts of all servers from Prometheus, for the latest tick or for past ones, and judges nothing.

`detection/by_metrics.py` decides what else is read: the routes of a service, or its past.

All queries of a reading use the same times. Each node has one position in every array, whichever signal it comes from.
Nodes may join and leave: without balancers, the nodes of a tick are those for which a signal has data.
"""

import logging
import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import reduce
from typing import NamedTuple

import numpy as np

from controller.balancers.admission import Admission, all_admitted
from controller.balancers.kind import BalancerKind, Member
from controller.readers.prometheus import promql
from controller.readers.prometheus.prometheus_client import (
    Moment,
    Prometheus,
    Span,
    TokenRefusedError,
    scrape_interval_s,
)
from controller.readers.prometheus.signal_kinds import READ_EVERY_S, Signal
from controller.sources.attributes import LabelAttributes
from controller.sources.evidence_source import Pace, observe
from controller.sources.kinds.prometheus import quiet_services
from controller.sources.kinds.prometheus.quiet_services import Estimate, QuietServices
from controller.sources.kinds.prometheus.scrape import Scrape
from controller.sources.kinds.prometheus.traffic import with_traffic
from controller.sources.nodes import NodeIndex, NodeSeries, NodesOfSeries
from controller.sources.server_notes import ServerNotes
from controller.sources.services import Services
from controller.sources.settings import FleetSettings
from controller.sources.setup.survey import Survey, falling_counters, survey
from metrics.errors import NotPermittedError, PlantError
from metrics.observation import (
    Bools,
    Floats,
    GaugeValues,
    Observation,
    PerNode,
    RequestCounts,
    ServiceId,
    Topology,
)

PART_S = 60.0  # for a part of the past, which is up to 600 ticks, and again for its details
VALUES_MAX = 200_000  # in one answer, some 5 MB
CHECK_EVERY_S = 15.0  # for another scrape interval
CHANGE_MIN = 1.4  # a change from 15 s to 10 s, or back, counts; a late scrape does not

_log = logging.getLogger(f"iace.{__name__}")


class Judgements(NamedTuple):
    """What the detector decides while counts are read."""

    # For how long after a start slowness is normal, which each observation carries.
    warm_up_s: Callable[[Topology], PerNode]
    # Groups the nodes by their work; returns whether the groups have changed, so that the part is read again.
    regroup: Callable[[Sequence[Signal], NodeIndex, Moment], bool]
    # bool[N], the nodes whose services are read in full in the past of a large fleet.
    differing: Callable[[Iterable[Estimate], Topology], Bools]


class PrometheusCounts:
    """The configured signals of a fleet. A tick is read one scrape interval late, when every target has been scraped.

    Methods raise `PlantError` if Prometheus does not answer as expected by `ends_s` of `time.monotonic()`.

    Args:
        prometheus: answers the queries.
        fleet: has the signals.
        services: has the groups and limits of each service.
        detector: answers the questions that need a judgement.
    """

    def __init__(self, prometheus: Prometheus, fleet: FleetSettings, services: Services, detector: Judgements) -> None:
        self.name = prometheus.name
        self._prometheus = prometheus
        self._fleet = fleet
        self._services = services
        self._detector = detector
        self._survey: Survey  # the latest one; there is none before the connection
        self._next_check_s = math.inf  # of the scrape interval
        self._notes = ServerNotes()
        self._attributes = LabelAttributes(fleet.group)
        # Those of the latest part: the nodes in the answers, the signals as queried, and the series of each by its
        # name.
        self._nodes = NodesOfSeries()
        self._signals: Sequence[Signal] = ()
        self._series: Mapping[str, NodeSeries] = {}
        self._learned_from: object = None  # the answers and `Services.changes` when all groups were last updated

    @property
    def scrape(self) -> Scrape:
        """The signals and series of the part that was read last; requires a connection."""
        return Scrape(self._survey, self._signals, self._series, self._nodes.index)

    def connect(self, members: Sequence[Member] | None, ends_s: float) -> Pace:
        """Find the nodes and their scrape interval, and check that every selector matches.

        Raises:
            NotPermittedError: Prometheus requires a token, or rejects the configured one.
            PlantError: it does not answer, or its metrics do not match the configuration; every problem is listed.
        """
        try:
            moment = Moment(self._prometheus, self._prometheus.now_s(ends_s), ends_s)
            pace = self._follow(survey(self._fleet, members, moment), members)
            for problem in falling_counters(self._survey.signals, moment):
                _log.warning("%s; `iace doctor` says what to do", problem)
        except TokenRefusedError as error:
            raise NotPermittedError(str(error)) from error
        # What the signals learn from the last hour would take too long in a tick.
        self._signals_at(Span(moment.now_s - pace.delay_s, pace.interval_s), ends_s)
        return pace

    def new_pace(self, now_s: float, members: Callable[[], Sequence[Member] | None], ends_s: float) -> Pace | None:
        """Survey the servers again if they are scraped more or less often than before."""
        if now_s < self._next_check_s:
            return None
        self._next_check_s = now_s + CHECK_EVERY_S
        moment = Moment(self._prometheus, now_s, ends_s)
        with suppress(PlantError):  # the next check tries again
            for selector, previous_s in self._survey.intervals_s.items():
                ratio = scrape_interval_s(selector, moment, self._survey.examples.get(selector)) / previous_s
                if not 1.0 / CHANGE_MIN < ratio < CHANGE_MIN:
                    current = members()
                    latest = survey(self._fleet, current, moment)
                    _log.warning(
                        "servers are scraped every %g s now, so IACE adapts its windows and ticks", latest.interval_s
                    )
                    return self._follow(latest, current)
        return None

    def _follow(self, latest: Survey, members: Sequence[Member] | None) -> Pace:
        """Read the signals that a survey has found."""
        self._survey, self._nodes, self._next_check_s = latest, NodesOfSeries(), 0.0
        for node, labels in latest.node_labels.items():
            self._services.learn(node, labels)
        self._services.follow(latest.nodes, self._services.topology(latest.nodes.names, _services(members))[0])
        return Pace(latest.interval_s, latest.delay_s + latest.interval_s, len(latest.nodes.names))

    def latest(self, span: Span, admission: Admission | None, ends_s: float) -> Iterator[Sequence[Observation]]:
        """Read every tick of the span, part by part; ticks at which no node had been scraped lately are left out."""
        for part in self._parts(span):
            yield self._read_by_role(part, admission, ends_s)

    def described(self, latest: Observation, moment: Moment, *, has_balancer: bool) -> Observation:
        """The latest tick with what only it needs: notes, attributes, and the work of each server."""
        for addition in (self._notes, self._attributes):
            latest = addition.added_to(latest, self.scrape, moment)
        return with_traffic(latest, self.scrape, moment) if has_balancer and not self._fleet.has_counters else latest

    def _skips_quiet(self, span: Span) -> bool:
        """Whether `past` reads less of the quiet services in this span, as the fleet is large."""
        usual, *rare = self._survey.scraped
        return (
            len(self._survey.nodes.names) >= quiet_services.NODES_MIN and span.step_s == usual.interval_s and not rare
        )

    def past(self, span: Span, members: Sequence[Member] | None, ends_s: float) -> Iterator[Sequence[Observation]]:
        """Read every tick of a past span, part by part; with former nodes that the balancer recognises by name."""
        balancer, parts, quiet = self._fleet.actuator.balancer, list(self._parts(span)), None
        if self._skips_quiet(span):
            blocks, windows_s = quiet_services.in_blocks(parts, self._ticks_max), self._survey.scraped[0].windows_s
            quiet = QuietServices(
                self._prometheus, self._services.labels, windows_s, blocks, ends_s, differing=self._detector.differing
            )
        for part in parts:
            part_ends_s = min(time.monotonic() + PART_S, ends_s)
            nodes = [*(members or ())]
            if members and balancer is not None:
                nodes += self._former_members(balancer, members, part, part_ends_s)
            yield self._read_by_role(part, None if members is None else all_admitted(nodes), part_ends_s, quiet)

    def _former_members(
        self, balancer: BalancerKind, members: Sequence[Member], part: Span, ends_s: float
    ) -> Sequence[Member]:
        """The nodes that had series in a part of the past, such as the pods before a rollout, and are gone since."""
        signals = {(str(signal.measure), signal.node): signal for signal in self._survey.signals}.values()
        queries = [promql.label_sets(signal.measure, part.count * part.step_s, signal.node) for signal in signals]
        tables = self._prometheus.ask(queries, Span(part.end_s, part.step_s), ends_s)
        answers = [(table.labels, signal.node) for signal, table in zip(signals, tables, strict=True)]
        return balancer.former_members(NodeIndex(members).unknown(answers), members)

    @property
    def _ticks_max(self) -> int:
        """How many ticks one answer may have."""
        return max(1, VALUES_MAX // max(len(self._survey.nodes.names), 1))

    def _parts(self, span: Span) -> Iterator[Span]:
        """Split the span into parts of limited size, each with a constant threshold of slow requests."""
        done = 0
        while done < span.count:
            start_s = span.start_s + done * span.step_s
            until_next_s = READ_EVERY_S - start_s % READ_EVERY_S
            count = min(self._ticks_max, span.count - done, max(1, int(np.ceil(until_next_s / span.step_s - 1e-9))))
            yield Span(start_s, span.step_s, count)
            done += count

    def _signals_at(self, span: Span, ends_s: float) -> Sequence[Signal]:
        """The signals for queries at the times of `span`; raises `PlantError` like a query."""
        return [signal.at(span, self._services, self._prometheus, ends_s) for signal in self._survey.signals]

    def _read_by_role(
        self, part: Span, admission: Admission | None, ends_s: float, quiet: QuietServices | None = None
    ) -> Sequence[Observation]:
        """The same as `_read`, but again if its nodes turn out to do different work."""
        observations = self._read(part, admission, ends_s, quiet)
        moment = Moment(self._prometheus, part.end_s, (time.monotonic() + ends_s) / 2)
        has_changed = self._detector.regroup(self._signals, self._nodes.index, moment)
        return self._read(part, admission, ends_s, quiet) if has_changed else observations

    def _read(
        self, part: Span, admission: Admission | None, ends_s: float, quiet: QuietServices | None = None
    ) -> Sequence[Observation]:
        """Read every tick of a part; ticks at which no node had been scraped lately are left out.

        With `quiet`, less is read of quiet services.
        """
        fleet_survey, members = self._survey, None if admission is None else admission.members
        classes, windows_s = len(fleet_survey.scraped), fleet_survey.scraped[0].windows_s
        self._signals = signals = self._signals_at(part, ends_s)
        # For each query of a signal there is one to each class of targets. `begins` counts the former.
        queries, begins = list[tuple[str, tuple[str, ...]]](), [0]
        all_queried = (*signals, fleet_survey.restarts, *([fleet_survey.load] if fleet_survey.load else []))
        for queried in all_queried:
            by_class = [
                scrape_class.select(queried).queries(scrape_class.windows_s, self._services.labels)
                for scrape_class in fleet_survey.scraped
            ]
            queries += [(query, queried.node) for same in zip(*by_class, strict=True) for query in same]
            begins.append(len(queries) // classes)
        begins, (restarts_at, load_at) = begins[: len(signals)], begins[len(signals) : len(signals) + 2]

        texts = [query for query, _ in queries]
        tables = quiet.ask(all_queried, texts, part, ends_s) if quiet else self._prometheus.ask(texts, part, ends_s)
        series = [(table.labels, node) for table, (_, node) in zip(tables, queries, strict=True)]
        self._nodes.update(series, members, adding=restarts_at * classes)
        names, answers_series = self._nodes.index.names, self._nodes.answers
        self._series, requests = {}, []
        for signal, begin in zip(signals, begins, strict=True):
            signal_slice = slice(begin * classes, (begin + 1) * classes)
            self._series[signal.name] = NodeSeries.joined(answers_series[signal_slice])
            of_series = np.concatenate([table.values for table in tables[signal_slice]], axis=1)
            is_unknown = np.isnan(of_series).all(axis=0)
            latest = np.nan_to_num(of_series[-1])
            requests.append(np.where(is_unknown, -1.0, latest))
        answers = np.array(
            [series.by_node(table.values, len(names)) for table, series in zip(tables, answers_series, strict=True)]
        )
        answers = answers.reshape(len(answers) // classes, classes, *answers.shape[1:])  # there may be no node
        class_of = np.isfinite(answers[:restarts_at]).any(axis=(0, 2)).argmax(axis=0)
        answers = reduce(lambda usual, rare: np.where(np.isnan(usual), rare, usual), np.moveaxis(answers, 1, 0))
        present: Bools = np.ones(len(names), np.bool_)
        self._learn_all_groups(requests)
        if quiet:
            quiet.complete(answers, self._nodes, self._services.topology(names, _services(members))[0], part, ends_s)

        times_s = part.start_s + part.step_s * np.arange(part.count, dtype=np.float64)
        evidence_s = fleet_survey.restarts.evidence_s(windows_s, times_s, answers[restarts_at:load_at])
        stretch = np.array([scrape_class.stretch(fleet_survey.scraped[0]) for scrape_class in fleet_survey.scraped])[
            class_of
        ]
        observations = list[Observation]()
        # The first query of each signal has the shortest window.
        for tick in np.flatnonzero(np.isfinite(answers[begins]).any(axis=(0, 2))):
            rows, at_s, previous = answers[:restarts_at, tick], float(times_s[tick]), present
            present = np.asarray(np.isfinite(rows).any(axis=0)) if members is None else present
            if not observations or (present != previous).any():
                self._learn_groups(requests, present & ~previous)  # the groups of absent nodes are not kept
                nodes = [names[position] for position in np.flatnonzero(present).tolist()]
                topology, parent_groups = self._services.topology(nodes, _services(members))
                self._services.follow(self._nodes.index, topology)
                bad_min, warm_up_s = self._services.bad_min(topology), self._detector.warm_up_s(topology)
                limits = [self._services.worse_by(signal, topology) for signal in signals]
            rows = rows.compress(present, axis=1)  # an index would order them by column, which slows every comparison
            values = [
                replace(signal.read(windows_s, signal_rows, topology), worse_by=limit)
                for signal, limit, signal_rows in zip(signals, limits, np.split(rows, begins[1:]), strict=True)
            ]
            # Nodes that are scraped less often than most have no new evidence in some ticks.
            is_old = np.array([not scrape_class.is_new(at_s, part.step_s) for scrape_class in fleet_survey.scraped])
            observations.append(
                observe(
                    at_s,
                    topology,
                    admission,
                    evidence_s[tick, present],
                    stretch[present],
                    requests=tuple(value for value in values if isinstance(value, RequestCounts)),
                    gauges=tuple(value for value in values if isinstance(value, GaugeValues)),
                    wider=parent_groups,
                    repeated=is_old[class_of[present]] if is_old[1:].any() else None,
                    bad_min=bad_min,
                    load=None if fleet_survey.load is None else answers[load_at, tick, present],
                    warm_up_s=warm_up_s,
                )
            )
        return observations

    def _learn_all_groups(self, requests: Sequence[Floats]) -> None:
        """The same as `_learn_groups` for all nodes. With unchanged series, only those that have several can change."""
        chosen = np.ones(len(self._nodes.index.names), np.bool_)
        if self._learned_from == (self._nodes.answers, self._services.changes):
            chosen = np.asarray(np.any([series.has_several(len(chosen)) for series in self._series.values()], axis=0))
        self._learn_groups(requests, chosen)
        self._learned_from = self._nodes.answers, self._services.changes

    def _learn_groups(self, requests: Sequence[Floats], chosen: Bools) -> None:
        """Update the groups of the chosen nodes, bool[N], from the labels of their series.

        `requests` has the latest value of each series of each signal, -1 if it has none in this part. Of a node's
        series, the largest one counts.
        """
        if not self._services.labels or not chosen.any():
            return
        for series, series_requests in zip(self._series.values(), requests, strict=True):
            pairs = np.argsort(series_requests[series.series], kind="stable")
            pairs = pairs[chosen[series.positions[pairs]]]
            for position, number in zip(series.positions[pairs].tolist(), series.series[pairs].tolist(), strict=True):
                self._services.learn(self._nodes.index.names[position], series.labels[number])


def _services(members: Sequence[Member] | None) -> list[ServiceId] | None:
    """The service of each node at its balancer."""
    return None if members is None else [member.service for member in members]
