"""Finds the servers that only look slow in Prometheus because their peers answer with other statuses.

A 404, a 429 or a redirect takes a millisecond, and histograms count it like any answer. So a slow server is compared
once more, with only those peers that have about its own share of each class of status. The statuses come from the
counter of the signal for errors, and are read only while some server may be slow.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np

from controller.fleet import promql
from controller.fleet.detection.normal_slowness import only_slow_nodes
from controller.fleet.prometheus_client import Prometheus, Span
from controller.fleet.promql import Selector
from controller.fleet.signal_kinds import Errors, Slow
from controller.fleet.sources.prometheus.scrape import Scrape
from controller.system.doctor_findings import listed
from metrics.excuses import Excuse, Excused
from metrics.fleet.peers import look_bad
from metrics.fleet.statuses import OTHER_KIND, of_same_kind
from metrics.observation import Floats, NodeId, Observation, RequestCounts, fleet_of

_CLASSES = ("3..", "4..", "5..")  # these match "404" and "4xx"
_SERVER_ERROR = re.compile(r".[(^]*5([.x\[\\]|\d\d)", re.IGNORECASE)  # in quotes: 5.., 5xx, 5\d\d or 500|503


def with_other_statuses(
    observations: Sequence[Observation], scrape: Scrape, step_s: float, prometheus: Prometheus, ends_s: float
) -> list[Observation]:
    """The observations, in which such servers are only watched; unchanged if no signal shows HTTP's statuses.

    Args:
        observations: ticks with the requests by route of the services in which a server may be slow, oldest first.
        scrape: the signals and their series.
        step_s: the time between two ticks, s.
        prometheus: answers the queries.
        ends_s: when they time out, `time.monotonic()`.

    Raises:
        PlantError: it does not answer as expected.
    """
    errors = next((own for own in scrape.signals if isinstance(own, Errors) and _status_label(own.bad)), None)
    slow_names = {own.name for own in scrape.signals if isinstance(own, Slow)}
    suspicious = [
        (number, counts)
        for number, observation in enumerate(observations)
        for counts in fleet_of(observation)[0].counts.requests
        if counts.name in slow_names and counts.by_route
    ]
    completed = [*observations]
    if errors is None or not suspicious:
        return completed
    first_s, last_s = (observations[suspicious[end][0]].plant_time_s for end in (0, -1))
    names = {
        fleet_of(observations[number])[1].nodes[node]
        for number, counts in suspicious
        for routes in counts.by_route
        for node in routes.nodes.tolist()
    }
    errors = errors.among(scrape.series[errors.name].of(scrape.nodes.places(sorted(names))))
    answers = _read(errors, scrape, Span(first_s, step_s, round((last_s - first_s) / step_s) + 1), prometheus, ends_s)
    for number, counts in suspicious:
        (fleet, topology), tick = fleet_of(completed[number]), (completed[number].plant_time_s - first_s) / step_s
        windows = answers[:, :, round(tick)][..., scrape.nodes.places(topology.nodes)]
        excuses = _without_measure(observations[number], counts, windows)
        completed[number] = replace(completed[number], fleet=fleet.with_excuses(excuses))
    return completed


def _without_measure(observation: Observation, counts: RequestCounts, windows: Floats) -> Mapping[NodeId, Excused]:
    """The servers that are not slow beside peers of their own kind, each with the reason; see `_read` for `windows`."""
    fleet, topology = fleet_of(observation)
    if (windows[:, :-1].sum(axis=1) <= OTHER_KIND / 2.0 * windows[:, -1]).all():
        return {}
    watched = {}
    for number in only_slow_nodes(fleet, topology, counts):
        is_other = ~np.all([of_same_kind(answers, number) for answers in windows], axis=0)
        is_other &= topology.service_of == topology.service_of[number]
        alike = fleet.with_counts(requests=(counts,), gauges=()).with_servers(serving=fleet.servers.serving & ~is_other)
        if is_other.any() and not look_bad(alike, topology)[number]:
            others = listed(topology.nodes[peer] for peer in np.flatnonzero(is_other).tolist())
            watched[topology.nodes[number]] = Excused(
                Excuse.OTHER_STATUSES,
                f"it is only slower than servers that answer with other statuses ({others}); "
                "check whether those redirect or reject requests",
            )
    return watched


def _read(errors: Errors, scrape: Scrape, span: Span, prometheus: Prometheus, ends_s: float) -> Floats:
    """float64[2, 4, T, N], the answers with each of `_CLASSES` and all, in the shortest and the longest window."""
    by_class = [errors.measure.where(_status_label(errors.bad), "=~", pattern) for pattern in _CLASSES]
    windows_s, nodes = scrape.survey.scraped[0].windows_s, len(scrape.nodes.names)
    queries = [
        promql.increase_if_any(selector, window_s, errors.node)
        for window_s in (windows_s[0], windows_s[-1])
        for selector in (*by_class, errors.measure)
    ]
    answers = [
        scrape.nodes.series(table.labels, errors.node).by_node(table.values, nodes)
        for table in prometheus.ask(queries, span, ends_s)
    ]
    return np.asarray(np.nan_to_num(answers).reshape(2, len(_CLASSES) + 1, span.count, nodes))


def _status_label(bad: Selector) -> str:
    """The label by which a selector of errors tests for HTTP's 5xx; "" if there is none."""
    tests = (matcher for matcher in bad.matchers if matcher.operator in {"=", "=~"})
    return next((matcher.label for matcher in tests if _SERVER_ERROR.match(matcher.value)), "")
