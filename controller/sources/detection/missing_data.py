"""Finds servers in service that seem to hang, or of which Prometheus has no data, and says what to do.

A server that hangs answers no requests, so its own metrics count none, like those of a server without clients. It is
reported if it had its even share of the requests until it stopped, while its peers go on as before. That is no proof,
since all of its clients may have left together. If it answers nothing at all and its requests have not moved to its
peers, they are lost, and `hung_servers.py` asks the balancer whether clients can have left.

A standby server, one with a few fixed clients, or the last one of a balancer that fills one after the other had no
even share. A server that was restarted since, or that has missed too few requests, is not reported either.
"""

import math
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

import numpy as np

from controller.readers.prometheus import promql
from controller.readers.prometheus.prometheus_client import Moment, Span, Table
from controller.readers.prometheus.promql import parse_selector
from controller.readers.prometheus.signal_kinds import TOO_FEW, Signal
from controller.sources.kinds.prometheus.scrape import LOOK_EVERY_S, Scrape
from controller.sources.nodes import NodeIndex
from metrics.errors import PlantError
from metrics.fleet.model import PROBATION_NATS, limit_nats, nats_against
from metrics.observation import Bools, Fleet, Floats, MissingData, NodeId, Observation, PerNode, Topology, fleet_of
from metrics.shell_text import iace_command
from metrics.time_text import duration

IDLE_S = 600.0  # after which a server without an even share is looked at again
PERIODS = 240  # of the past in which a server is compared with its peers
BEFORE = 20  # periods before its silence in which it must have had its share,
STEADY = 0.9  # in this part of them at least
AROUND = 4  # the most periods on each side of its last answer that show whether its requests have moved
EVEN = 0.5  # an even share is at least this part of the peers' usual requests, and at most twice as many
FEW = 0.2  # part of the peers' requests: health checks are often counted, and a server that hangs may answer them
BUSY_MIN = 5.0  # requests of a peer in a period, so that none of a server's is no chance
_TRY = "If it is a timeout, the server may hang: send it a request"
NODES_MAX = 400  # in a query for the past


def silent_periods(requests: Floats, server: int) -> int | None:
    """For how many periods a server has answered hardly any request, although it had an even share before.

    Returns 0 if it has not missed enough requests yet to exclude chance, and None if it had no even share.

    Args:
        requests: float64[T, n], the requests that each server of a group has answered in each period, NaN if unknown.
        server: the index of the server.
    """
    server_requests, peers = np.nan_to_num(requests[:, server]), np.nan_to_num(np.delete(requests, server, axis=1))
    peers[np.isnan(requests[:, server])] = 0.0  # then nothing is known of the server
    # The lower median: one of two peers may answer far more, because it fails at once or works off a backlog.
    usual = np.quantile(peers, 0.5, axis=1, method="lower")
    last = max(np.flatnonzero(server_requests > FEW * usual).tolist(), default=0)  # it stopped during this period
    before = slice(max(0, last - BEFORE), last)
    if not server_requests[before].any():
        return None
    if np.median(peers[last + 1 :].sum(axis=0)) * EVEN < limit_nats(requests.shape[1]):
        return 0
    if server_requests[-1] > EVEN * server_requests[before].mean():  # it has not stopped: its peers get more
        return None
    is_busy = usual[before] >= BUSY_MIN
    was_steady = np.count_nonzero(
        (server_requests[before] > FEW * usual[before])[is_busy]
    ) >= STEADY * np.count_nonzero(is_busy)
    had_share = _is_even(server_requests[before].sum(), np.median(peers[before].sum(axis=0)))
    totals = peers[before.start :].sum(axis=0)
    peers_are_even = np.count_nonzero(_is_even(totals, np.median(totals))) > len(totals) / 2
    return len(server_requests) - 1 - last if was_steady and had_share and peers_are_even else None


def are_requests_lost(requests: Floats, server: int, periods: int) -> bool:
    """Whether a server has answered nothing in the latest `periods`, and its peers have not taken its place.

    They get the second tries of its users, but clearly fewer requests than if the balancer passed it over. A fall of
    their answers counts like a rise, since it could hide one. `requests` is as in `silent_periods`.
    """
    after = requests[-periods:][:AROUND]
    before = requests[: -periods - 1][-len(after) :]
    before = before[np.isfinite(before[:, server])]
    is_peer = np.isfinite(before).all(axis=0) & (after > 0.0).all(axis=0)
    if not ((requests[-periods:, server] == 0.0).all() and before[:, is_peer].any()):
        return False
    earlier, ratio = before[:, is_peer].sum(), len(after) / len(before)
    later = ratio * earlier + abs(after[:, is_peer].sum() - ratio * earlier)
    if_moved = ratio * (1.0 + before[:, server].sum() / np.nansum(np.delete(before, server, axis=1)))
    nats = nats_against(later, earlier + later, if_moved / (1.0 + if_moved))
    return bool(later < if_moved * earlier and nats >= PROBATION_NATS)


def _is_even(requests: PerNode, usual: PerNode) -> Bools:
    return np.asarray((requests >= EVEN * usual) & (requests * EVEN <= usual) & (usual > 0.0))


def signals_with_data(fleet: Fleet) -> dict[str, Bools]:
    """For each signal bool[N], of which servers it has data."""
    has_data = {counts.name: np.isfinite(counts.of[counts.middle]) for counts in fleet.counts.requests}
    return has_data | {gauge.name: np.isfinite(gauge.value) for gauge in fleet.counts.gauges}


class MissingDataFinder:
    """Looks for missing data every `LOOK_EVERY_S`, and keeps the result until then.

    Attributes:
        lost: the silent servers whose requests have not moved to their peers.
    """

    def __init__(self, *, can_isolate: bool) -> None:
        self.lost: set[NodeId] = set()
        self._can_isolate = can_isolate
        self._latest: tuple[MissingData, ...] = ()
        self._next_s = -math.inf
        self._idle_until_s: dict[NodeId, float] = {}  # servers that had no even share

    def added_to(self, observation: Observation, scrape: Scrape, moment: Moment) -> Observation:
        """The latest observation with what is missing in it; what Prometheus does not answer in time is left out."""
        fleet, topology = fleet_of(observation)
        if not self._next_s - LOOK_EVERY_S <= observation.plant_time_s < self._next_s:
            self._next_s = observation.plant_time_s + LOOK_EVERY_S
            self.lost = set()
            with suppress(PlantError):
                self._latest = tuple(self._find(fleet, topology, scrape, moment))
        return replace(observation, fleet=fleet.with_counts(missing_data=self._latest)) if self._latest else observation

    def _find(self, fleet: Fleet, topology: Topology, scrape: Scrape, moment: Moment) -> Iterator[MissingData]:
        longest_s = max((counts.windows_s[-1] for counts in fleet.counts.requests), default=0.0)
        watched = fleet.servers.active() & (fleet.counts.evidence_s >= longest_s)
        if fleet.servers.partly is not None:
            watched &= ~fleet.servers.partly
        yield from _without_data(fleet, topology, watched, scrape, moment)
        yield from self._silent(fleet, topology, watched, scrape, moment)

    def _silent(
        self, fleet: Fleet, topology: Topology, watched: Bools, scrape: Scrape, moment: Moment
    ) -> Iterator[MissingData]:
        """The servers that have stopped answering requests, each in a separate record."""
        signal = next((signal for signal in scrape.signals if signal.counts_requests), None)
        if signal is None:
            return
        counts, group_of = fleet.counts.requests[0], topology.cluster_of
        requests = np.where(watched, counts.of[counts.middle], np.nan)
        is_known = np.isfinite(requests)
        totals, servers = np.bincount(group_of, np.nan_to_num(requests)), np.bincount(group_of, is_known)
        of_a_peer = (totals[group_of] - requests) / np.maximum(servers[group_of] - 1.0, 1.0)
        suspects = np.flatnonzero((requests <= FEW * of_a_peer) & (of_a_peer > 0.0)).tolist()
        idle_until_s = {topology.nodes[node]: self._idle_until_s.get(topology.nodes[node], 0.0) for node in suspects}
        self._idle_until_s = idle_until_s
        suspects = [node for node in suspects if idle_until_s[topology.nodes[node]] <= moment.now_s]
        period_s = scrape.survey.scraped[-1].windows_s[1]
        for group in np.unique(group_of[suspects]).tolist():
            group_suspects = [node for node in suspects if group_of[node] == group]
            peers = np.setdiff1d(np.flatnonzero(is_known & (group_of == group)), group_suspects).tolist()
            names = [topology.nodes[node] for node in (*group_suspects, *peers)][:NODES_MAX]
            answered = _answered(names, signal, period_s, scrape, moment)
            for number, node in enumerate(group_suspects[:NODES_MAX]):
                periods = silent_periods(answered, number)
                if periods is None or periods * period_s > fleet.counts.evidence_s[node]:
                    idle_until_s[names[number]] = moment.now_s + IDLE_S
                elif periods:
                    since_s = (periods + 1) * period_s  # it was still answering then
                    has_served = since_s + period_s <= fleet.counts.evidence_s[node]
                    is_lost = has_served and are_requests_lost(answered, number, periods)
                    if is_lost and _has_all_series(names[number], signal, since_s, scrape, moment):
                        self.lost.add(names[number])
                    rate = of_a_peer[node] / counts.windows_s[counts.middle]
                    yield self._may_hang(names[number], periods * period_s, float(requests[node]), rate)

    def _may_hang(self, node: NodeId, silent_s: float, requests: float, rate: float) -> MissingData:
        amount = "hardly any request" if requests > 0.0 else "no request"
        remedy = "take it out of service yourself"
        if self._can_isolate:  # which a limit may forbid
            remedy = f"drain it: {iace_command('isolate', node, '--reason', 'TEXT')}. If IACE refuses, {remedy}"
        return MissingData(
            frozenset((node,)),
            f"{amount} answered for {duration(silent_s)}, although each of its peers answers {rate:.2g} a second: "
            "it may hang",
            f"Send {node} a request. If it does not answer, restart it, or {remedy}",
            may_hang=True,
        )


def _answered(names: Sequence[NodeId], signal: Signal, period_s: float, scrape: Scrape, moment: Moment) -> Floats:
    """float64[T, n], the requests that these servers have answered in each of the latest periods."""
    series = scrape.series[signal.name].of(scrape.nodes.places(names))
    query = promql.increase(signal.among(series).measure, period_s, signal.node)
    times = Span(moment.now_s - (PERIODS - 1) * period_s, period_s, PERIODS)
    (table,) = moment.prometheus.ask([query], times, moment.ends_s)
    return _by_node(table, signal, scrape.nodes)[:, scrape.nodes.places(names)]


def _has_all_series(node: NodeId, signal: Signal, since_s: float, scrape: Scrape, moment: Moment) -> bool:
    """Whether a server has as many counters as so long ago. Else only its idle ones may be left."""
    positions, window_s = scrape.nodes.places([node]), scrape.survey.scraped[-1].windows_s[0]
    counters = signal.among(scrape.series[signal.name].of(positions)).measure
    query = promql.current(counters, window_s, signal.node, how="count")
    (table,) = moment.prometheus.ask([query], Span(moment.now_s - since_s, since_s, 2), moment.ends_s)
    earlier, latest = _by_node(table, signal, scrape.nodes)[:, positions[0]]
    return bool(latest >= earlier)


def _by_node(table: Table, signal: Signal, index: NodeIndex) -> Floats:
    """float64[T, nodes], the values of an answer with the labels that identify the nodes of a signal."""
    return index.series(table.labels, signal.node).by_node(table.values, len(index.names))


def _without_data(
    fleet: Fleet, topology: Topology, watched: Bools, scrape: Scrape, moment: Moment
) -> Iterator[MissingData]:
    """The servers without data by some signal, or by any, with the reason."""
    nodes, has_data = np.array(topology.nodes), signals_with_data(fleet)
    has_any = np.any([*has_data.values()], axis=0)
    if (lost := watched & ~has_any).any():
        yield from _not_scraped(nodes[lost].tolist(), scrape, moment)
    reasons = {counts.name: counts.unknown for counts in fleet.counts.requests}
    requests = [np.nan_to_num(counts.of[counts.middle]) > 0.0 for counts in fleet.counts.requests]
    is_busy = np.any([np.zeros_like(watched), *requests], axis=0)
    for signal in scrape.signals:
        has_peer = np.bincount(topology.cluster_of, has_data[signal.name])[topology.cluster_of] > 0.0
        # A gauge may have no value while there are no requests, such as a quantile of their durations.
        lacking = watched & has_any & ~has_data[signal.name] & (is_busy | signal.counts_requests)
        if (lacking & has_peer).any():
            yield MissingData(
                frozenset(nodes[lacking & has_peer].tolist()),
                f"no data for the signal {signal.name}, which their peers have",
                f"Compare the metrics of these servers with those of others: {signal.measure} is missing, or differs",
            )
        reason = reasons.get(signal.name) or f"{signal.measure} has no value"
        if lacking.any() and not has_data[signal.name].any() and reason != TOO_FEW:
            yield MissingData(frozenset(), f"The signal {signal.name} has no data for any server: {reason}", "")


def _not_scraped(nodes: Sequence[NodeId], scrape: Scrape, moment: Moment) -> Iterator[MissingData]:
    """The servers of which Prometheus has no metrics, grouped by the reason."""
    signal, page = scrape.signals[0], f"{moment.prometheus.url}/targets"
    targets = parse_selector("up")  # of any job: the selectors may leave out the one that scrapes a new Service
    (table,) = moment.ask(promql.current(targets, scrape.survey.scraped[-1].windows_s[0], signal.node, how="max"))
    is_up = _by_node(table, signal, scrape.nodes)[0, scrape.nodes.places(nodes)]
    for is_concerned, text, to_do in (
        (is_up == 0.0, "Prometheus cannot scrape the metrics", f"See the error at {page}. {_TRY}"),
        (is_up > 0.0, f"{signal.measure} is not among the metrics", "Correct the signals in [fleet.signals]"),
        (np.isnan(is_up), "Prometheus has no target with this address", f"Let Prometheus scrape it, and check {page}"),
    ):
        if is_concerned.any():
            yield MissingData(frozenset(np.array(nodes)[is_concerned].tolist()), text, to_do)
