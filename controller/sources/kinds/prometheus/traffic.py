"""Reads from a histogram of durations how many requests each server has open, where no balancer counts them.

By Little's law, that is the increase of the histogram's sum in a second. A missing sum is estimated from the buckets.
A server reports a request when it ends, and usually without the time that it waited in the kernel's queue. So this
shows less than a balancer's counters do.

A tick is one scrape behind, and its window has two more. An overload must not wait for these. So while the controller
withholds a server, the newest scrape is read as well, and counts for the groups whose open requests have jumped in it.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

import numpy as np

from controller.readers.prometheus import promql
from controller.readers.prometheus.prometheus_client import Moment, Span, Table
from controller.readers.prometheus.promql import Selector
from controller.readers.prometheus.signal_kinds import Slow
from controller.sources.kinds.prometheus.scrape import Scrape
from controller.sources.nodes import NodeSeries
from metrics.errors import PlantError
from metrics.fleet.histograms import Histograms
from metrics.fleet.statistics import group_quantile
from metrics.kpi import ERROR_RATIO
from metrics.observation import Bools, Floats, Observation, Servers, Traffic, fleet_of

JUMP = 1.5  # times the open requests of a typical server in the tick's window
SCRAPE_MIN_S = 4.0  # a shorter interval has too few requests, and delays little


def with_traffic(observation: Observation, scrape: Scrape, moment: Moment) -> Observation:
    """The observation with the work of each node; unchanged without a histogram, or if the query fails."""
    fleet, topology = fleet_of(observation)
    slow = next((signal for signal in scrape.signals if isinstance(signal, Slow)), None)
    if slow is None:
        return observation
    durations = next(counts for counts in fleet.counts.requests if counts.name == slow.name)
    window_s = durations.windows_s[0]
    node_indexes = scrape.nodes.places(topology.nodes)

    def by_node(at: Moment, query: str) -> Floats:
        (table,) = at.ask(query)
        values = scrape.nodes.series(table.labels, slow.node).by_node(table.values, len(scrape.nodes.names))
        return np.asarray(values[0, node_indexes])

    def total_time(at: Moment, query: Callable[[Selector, float, Sequence[str]], str]) -> tuple[Floats, Bools]:
        """The time that each node's requests have taken, and whether that is an estimate."""
        sums = by_node(at, query(slow.sum, window_s, slow.node))
        lacks_sum = np.isnan(sums) & (durations.of[0] > 0.0)
        if not lacks_sum.any():
            return sums, lacks_sum
        (table,) = at.ask(query(slow.buckets, window_s, (*slow.node, "le")))
        estimates = _estimated_sums(scrape.nodes.series(table.labels, slow.node), table.values, len(scrape.nodes.names))
        return np.where(np.isnan(sums), estimates[node_indexes], sums), lacks_sum

    try:
        took, is_estimated = total_time(moment, promql.increase)
    except PlantError:
        return observation
    took = took / window_s
    rate, interval_s, group = durations.of[0] / window_s, scrape.survey.interval_s, topology.cluster_of
    # Texts state their mean for the tick's window, so these never come from the newest scrape.
    sums = np.array([[rate, 1000.0 * (took * slow.unit_s)]]) * window_s
    if interval_s >= SCRAPE_MIN_S and _is_any_withheld(fleet.servers):
        newest = replace(moment, now_s=moment.now_s + interval_s)
        with suppress(PlantError):
            newest_took, _ = total_time(newest, promql.rate_of_last_scrape)
            rise = newest_took / np.where(fleet.servers.active() & (took > 0.0), took, np.nan)
            if (has_jumped := group_quantile(rise, group, 0.5)[group] > JUMP).any():
                newest_rate = by_node(newest, promql.rate_of_last_scrape(slow.measure, window_s, slow.node))
                has_jumped &= np.isfinite(newest_rate + newest_took)
                rate, took = np.where(has_jumped, [newest_rate, newest_took], [rate, took])
    error_share, waiting = np.zeros((2, len(topology.nodes)))
    for counts in (counts for counts in fleet.counts.requests if counts.kpi == ERROR_RATIO):
        if counts.is_waiting:  # at a server that hangs; its histogram lacks them
            waiting = counts.bad[0]
        else:
            error_share = np.fmax(error_share, counts.bad[0] / np.maximum(counts.of[0], 1.0))
    errors = rate * np.minimum(error_share, 1.0)
    busy = took * slow.unit_s
    # A few requests in a wide bucket can put an estimate off by far, so no text states it as a service's mean.
    untimed = np.where(is_estimated, np.inf, 0.0)[None]
    started = rate + waiting / window_s
    traffic = Traffic(window_s, started, rate, errors, busy + waiting, durations=sums, untimed=untimed)
    return replace(observation, fleet=fleet.with_counts(traffic=traffic))


def with_past_traffic(
    observations: Sequence[Observation], scrape: Scrape, moment: Moment, step_s: float
) -> list[Observation]:
    """Consecutive ticks of a past with the work of each node. Each query is sent once, for all of them."""
    first_s, last_s = observations[0].plant_time_s, observations[-1].plant_time_s
    span = Span(first_s, step_s, round((last_s - first_s) / step_s) + 1)
    past = _MomentOfSpan(moment.prometheus, first_s, moment.ends_s, span, {})
    return [with_traffic(tick, scrape, replace(past, now_s=tick.plant_time_s)) for tick in observations]


@dataclass(frozen=True, slots=True)
class _MomentOfSpan(Moment):
    """One of the times of a span, whose moments share their answers."""

    span: Span
    tables: dict[str, Table]

    def ask(self, *queries: str) -> list[Table]:
        if missing := [query for query in queries if query not in self.tables]:
            self.tables.update(zip(missing, self.prometheus.ask(missing, self.span, self.ends_s), strict=True))
        row = round((self.now_s - self.span.start_s) / self.span.step_s)
        return [Table(self.tables[query].labels, self.tables[query].values[row : row + 1]) for query in queries]


def _estimated_sums(buckets: NodeSeries, values: Floats, nodes: int) -> Floats:
    """float64[nodes], the time that all requests in a node's buckets have taken; NaN without a finite bound."""
    series_bounds = np.array([float(labels.get("le", "inf")) for labels in buckets.labels])
    bounds = np.union1d(series_bounds, [np.inf])
    upto = buckets.by_node(np.where(series_bounds == bounds[:, None], values, np.nan), nodes).T
    histograms = Histograms.of(upto, bounds, group=np.arange(nodes))
    sums = (histograms.requests * histograms.durations(took=np.full(nodes, np.nan))).sum(axis=1)
    return np.where(np.isfinite(upto[:, -1]) & np.isfinite(upto[:, :-1]).any(axis=1), sums, np.nan)


def _is_any_withheld(servers: Servers) -> bool:
    """Whether the controller has drained some server, or gives it only a part of its requests."""
    is_drained = ~servers.admitted & ~servers.held
    return bool(is_drained.any() or servers.reduced or (servers.partly is not None and servers.partly.any()))
