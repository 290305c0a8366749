"""Finds, with hindsight, the times in which a service or a route was worse than usual, and what these are confined to.

Only the sequential model convicts a server. This answers the rest of the question: a route, a client, or everything?
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import NamedTuple

import numpy as np

from controller.backtest.logs.past import LogPast
from controller.backtest.logs.reading import PROOF_LINES
from controller.backtest.logs.sums import CLIENT_GROUPS, By, Sum, spread
from metrics.fleet.requests.table import Bools, Indices
from metrics.observation import Floats

PARTS = 8  # of a log; the second best shows what is usual
FAILED_USUAL_MAX = 0.01  # more failures than this are an incident, even if the log has nothing else
BAD_TIMES = 2.0
BAD_MORE = {Sum.FAILED: 0.01, Sum.REJECTED: 0.05}  # tolerated beyond `BAD_TIMES` the usual share
KEY_MORE = 0.1  # the same for a single route or group of clients
SLOWER = 1.7  # multiple of the usual duration that is tolerated
SLOW_MIN_S = 10.0
EXCESS_MIN, DEVIATIONS = 10.0, 5.0  # bad requests beyond the tolerated ones, and multiples of what chance adds
SLOW_EXCESS_MIN = 30.0  # the same in logarithms of durations, for a single key
CONFINED, CONFINED_TIMES = 0.7, 4.0  # one key has this part of the excess, at so many times the others' rate
OTHERS_MIN = 20.0  # requests of other keys that show this
PROXY_SHARE = 0.5  # of the requests at other times, from which an address stands for many users
CONSTANT_PROXY_SHARE = 0.8  # the same of all requests, in a log without other times
INCIDENTS_MAX = 200  # of one series; a pattern must count them all

_SYMPTOMS = (Sum.FAILED, Sum.REJECTED, Sum.LOG_MS)


class Scope(StrEnum):
    """What a problem is confined to."""

    SERVER = "server"
    ROUTE = "route"
    CLIENT = "client"
    EVERYTHING = "everything"
    UNKNOWN = "unknown"  # one server or everything, in a log that names no servers


@dataclass(frozen=True, slots=True)
class Incident:
    """A time in which requests went worse than usual, without a proven fault of a server that explains it.

    Attributes:
        scope: what it is confined to.
        key: which server, route or group of clients that is, as in the timeline; 0 for everything.
        symptom: `Sum.FAILED`, `Sum.REJECTED`, or `Sum.LOG_MS` for slowness.
        service: the service.
        since_s, until_s: to the precision of the timeline's steps.
        requests: of the scope in that time.
        bad: those of them with the symptom; all with a duration for slowness.
        value, usual: their share, or their typical duration in ms; and the same at other times.
        lines: masked lines that show it.
    """

    scope: Scope
    key: int
    symptom: Sum
    service: int
    since_s: float
    until_s: float
    requests: int
    bad: int
    value: float
    usual: float
    lines: list[str]


class _Series(NamedTuple):
    """One symptom of the keys of a table in one service."""

    table: By
    keys: Indices
    amounts: Floats  # float64[T, K]: bad requests, or the sum of the logarithms of durations
    counts: Floats  # float64[T, K]: the requests that these are of
    usual: Floats  # float64[K], amount for each request


def find_incidents(past: LogPast, *, may_lack_servers: bool = False) -> list[Incident]:
    """The incidents of all services. A log `may_lack_servers` by its format; else the balancer has found none."""
    timeline, service_of = past.sums.timeline, past.service_of()
    services = {
        By.SERVER: np.append(-1, service_of),
        By.ROUTE: np.array([service for service, _ in past.sums.routes], np.intp),
        **dict.fromkeys((By.CLIENT, By.NETWORK), np.repeat(np.arange(len(past.names.services)), CLIENT_GROUPS)),
    }
    starts_s = timeline.starts_s()
    incidents: list[Incident] = []
    for service in sorted({service for service, _ in past.sums.routes}):
        keys = {table: np.flatnonzero(key_services == service) for table, key_services in services.items()}
        service_sums = _Service(
            past, service, starts_s, {table: (keys[table], timeline.sums_of(table, keys[table])) for table in By}
        )
        for incident in (incident for symptom in _SYMPTOMS for incident in service_sums.find(symptom)):
            is_unknown = (
                may_lack_servers and incident.scope is Scope.EVERYTHING and not service_sums.names_servers_in(incident)
            )
            incidents.append(replace(incident, scope=Scope.UNKNOWN) if is_unknown else incident)
    return incidents


class _Service:
    def __init__(self, past: LogPast, service: int, starts_s: Floats, tables: dict[By, tuple[Indices, Floats]]) -> None:
        self._past, self._service, self._starts_s, self._tables = past, service, starts_s, tables
        self._step_s = past.sums.timeline.step_s
        self._known_series: dict[tuple[By, Sum], _Series] = {}

    def find(self, symptom: Sum) -> Iterator[Incident]:
        """The incidents of the whole service, then those of single routes and clients at other times."""
        routes = self._series(By.ROUTE, symptom)
        amounts, counts, expected = routes.amounts, routes.counts, routes.counts * routes.usual
        if symptom is not Sum.LOG_MS:  # the share of the service may rise because a client asks for a rare route
            usual = _usual(amounts.sum(axis=1, keepdims=True), counts.sum(axis=1, keepdims=True), symptom)
            expected = counts * usual
        is_covered = np.zeros(len(amounts), np.bool_)
        for steps in self._periods(amounts.sum(axis=1), counts.sum(axis=1), expected.sum(axis=1), symptom):
            is_covered[steps] = True
            yield from self._incident(
                symptom, steps, routes._replace(usual=expected.sum(axis=0) / _some(counts.sum(axis=0)))
            )
        if symptom is Sum.REJECTED:  # a client that asks for missing pages all the time
            if not is_covered.any() and amounts.sum() > BAD_MORE[symptom] * counts.sum() + EXCESS_MIN:
                yield from self._constant_client(symptom)
            return
        for route, steps in self._periods_of_keys(routes, symptom, is_covered.copy()):
            if self._is_unknown_route(routes, route):  # it has only bad requests, however few
                continue
            is_covered[steps] = True
            yield from self._incident(symptom, steps, routes, route)
        clients = self._series(By.CLIENT, symptom)
        own_usual = clients._replace(usual=_usual(clients.amounts, clients.counts, symptom))
        for client, steps in self._periods_of_keys(own_usual, symptom, is_covered):
            excess = _excess(own_usual, steps)
            is_alone = _confined_to(excess, clients.counts[steps].sum(axis=0), float(excess.sum())) == client
            if is_alone and not self._is_faulty(steps).any() and not _are_proxies(clients, steps)[client]:
                yield self._described(Scope.CLIENT, symptom, steps, own_usual, client)

    def names_servers_in(self, incident: Incident) -> bool:
        """Whether most requests of an incident have a server."""
        steps = (self._starts_s + self._step_s > incident.since_s) & (self._starts_s < incident.until_s)
        with_server, total = (self._tables[table][1][Sum.REQUESTS, steps].sum() for table in (By.SERVER, By.ROUTE))
        return bool(2.0 * with_server >= total)

    def _periods_of_keys(self, series: _Series, symptom: Sum, is_covered: Bools) -> Iterator[tuple[int, slice]]:
        """The periods of single keys, outside the steps that other incidents cover."""
        counts, amounts = series.counts * ~is_covered[:, None], series.amounts * ~is_covered[:, None]
        expected = counts * series.usual
        excess = amounts - _tolerated(counts, expected, symptom, KEY_MORE)
        sums = np.cumsum(excess, axis=0)
        highest = (sums - np.minimum(np.minimum.accumulate(sums, axis=0), 0.0)).max(axis=0)
        for key in np.flatnonzero(highest >= (SLOW_EXCESS_MIN if symptom is Sum.LOG_MS else EXCESS_MIN)).tolist():
            for steps in self._periods(amounts[:, key], counts[:, key], expected[:, key], symptom, KEY_MORE):
                yield key, steps

    def _is_unknown_route(self, routes: _Series, index: int) -> bool:
        return 0 <= self._past.sums.routes[int(routes.keys[index])][1] == self._past.names.unknown_route

    def _is_faulty(self, steps: slice) -> Bools:
        """The servers of the service that have a proven fault in these steps."""
        since_s, until_s = self._times(steps)
        faults = (fault for fault in self._past.faults if fault.since_s <= until_s and fault.until_s >= since_s)
        return np.isin(self._tables[By.SERVER][0], [fault.server + 1 for fault in faults])

    def _series(self, table: By, symptom: Sum) -> _Series:
        if (table, symptom) not in self._known_series:
            self._known_series[table, symptom] = self._new_series(table, symptom)
        return self._known_series[table, symptom]

    def _new_series(self, table: By, symptom: Sum) -> _Series:
        keys, sums = self._tables[table]
        counts = sums[Sum.REQUESTS] - (sums[Sum.UNTIMED] if symptom is Sum.LOG_MS else 0.0)
        if table is By.ROUTE:
            return _Series(table, keys, sums[symptom], counts, _usual(sums[symptom], counts, symptom))
        usual = _usual(sums[symptom].sum(axis=1, keepdims=True), counts.sum(axis=1, keepdims=True), symptom)
        return _Series(table, keys, sums[symptom], counts, np.repeat(usual, len(keys)))

    def _periods(
        self, amounts: Floats, counts: Floats, expected: Floats, symptom: Sum, more: float | None = None
    ) -> list[slice]:
        """The steps in which a series is worse than is tolerated, by more than chance explains."""
        tolerated = _tolerated(counts, expected, symptom, more)
        excess, periods = amounts - tolerated, []
        if np.maximum(excess, 0.0).sum() < EXCESS_MIN:
            return []
        for steps in _rises(excess):
            variance = float(counts[steps].sum() if symptom is Sum.LOG_MS else tolerated[steps].sum())
            length_s = self._starts_s[steps.stop - 1] + self._step_s - self._starts_s[steps.start]
            is_long = symptom is not Sum.LOG_MS or length_s >= SLOW_MIN_S
            if is_long and (total := float(excess[steps].sum())) >= max(EXCESS_MIN, DEVIATIONS * math.sqrt(variance)):
                periods.append((total, steps))
        return [steps for _, steps in sorted(periods, key=lambda period: -period[0])[:INCIDENTS_MAX]]

    def _incident(self, symptom: Sum, steps: slice, routes: _Series, route: int | None = None) -> Iterator[Incident]:
        """The incident in these steps, of one route or of any; nothing if proven faults explain it."""
        chosen = slice(None) if route is None else [route]
        total = float(_excess(routes, steps)[chosen].sum())
        servers, clients = self._series(By.SERVER, symptom), self._series(By.CLIENT, symptom)
        is_faulty, by_server = self._is_faulty(steps), _excess(servers, steps)
        if symptom is Sum.FAILED:
            by_server -= self._tables[By.SERVER][1][Sum.RETRIED, steps].sum(axis=0)
        if is_faulty.any() and by_server[is_faulty].sum() >= CONFINED * total:
            return
        networks = self._series(By.NETWORK, symptom)
        for scope, series, excess in (
            (Scope.CLIENT, clients, _excess(clients, steps)),
            (Scope.CLIENT, networks, _excess(networks, steps)),
            (Scope.SERVER, servers, by_server),
            (Scope.ROUTE, routes, _excess(routes, steps)),
        ):
            is_route = scope is Scope.ROUTE and route is not None
            key = route if is_route else _confined_to(excess, series.counts[steps].sum(axis=0), total)
            if key is None or (scope is Scope.CLIENT and _are_proxies(series, steps)[key]):
                continue
            if not (scope is Scope.ROUTE and self._is_unknown_route(routes, key)):
                yield self._described(scope, symptom, steps, series, key)
                return
        yield self._described(Scope.EVERYTHING, symptom, steps, routes, None)

    def _constant_client(self, symptom: Sum) -> Iterator[Incident]:
        clients = self._series(By.CLIENT, symptom)
        amounts, counts = clients.amounts.sum(axis=0), clients.counts.sum(axis=0)
        key = _confined_to(amounts, counts, float(amounts.sum()))
        steps = slice(0, len(self._starts_s))
        if key is not None and not _are_proxies(clients, steps)[key]:
            usual = np.full(len(amounts), (amounts.sum() - amounts[key]) / (counts.sum() - counts[key]))
            yield self._described(Scope.CLIENT, symptom, steps, clients._replace(usual=usual), key)

    def _described(self, scope: Scope, symptom: Sum, steps: slice, series: _Series, index: int | None) -> Incident:
        chosen = slice(None) if index is None else [index]
        counts = series.counts[steps, chosen].sum(axis=0)
        requests, amount = float(counts.sum()), float(series.amounts[steps, chosen].sum())
        value, usual = amount / max(requests, 1.0), float(counts @ series.usual[chosen]) / max(requests, 1.0)
        if symptom is Sum.LOG_MS:
            amount = requests
            value, usual = (max(math.exp(log_ms) - self._past.sums.resolution_ms, 0.0) for log_ms in (value, usual))
        key, (since_s, until_s) = 0 if index is None else int(series.keys[index]), self._times(steps)
        texts = [
            sample.text
            for sample in self._past.sums.samples
            if (sample.symptom, sample.service) == (symptom, self._service)
            and since_s <= sample.at_s <= until_s
            and (index is None or sample.keys[series.table] == key)
        ]
        lines = [line for at in spread(np.arange(len(texts)), PROOF_LINES) if (line := texts[at]())]
        figures = round(requests), round(amount), value, usual
        return Incident(scope, key, symptom, self._service, since_s, until_s, *figures, lines)

    def _times(self, steps: slice) -> tuple[float, float]:
        since_s, until_s = float(self._starts_s[steps.start]), float(self._starts_s[steps.stop - 1]) + self._step_s
        return max(since_s, self._past.first_s), min(until_s, self._past.last_s)


def _some(counts: Floats) -> Floats:
    return np.maximum(counts, 1.0)


def _usual(amounts: Floats, counts: Floats, symptom: Sum) -> Floats:
    """float64[K], the amount for each request in the second best part of the log; parts have equally many requests."""
    before = np.cumsum(counts, axis=0) - counts
    part = np.minimum(PARTS * before / _some(counts.sum(axis=0)), PARTS - 1).astype(np.intp)
    cells, size = (part * counts.shape[1] + np.arange(counts.shape[1])).ravel(), PARTS * counts.shape[1]
    sums, sizes = (np.bincount(cells, weights.ravel(), size).reshape(PARTS, -1) for weights in (amounts, counts))
    ranked = np.sort(np.where(sizes > 0.0, sums / np.maximum(sizes, 1), np.inf), axis=0)
    is_known = np.isfinite(ranked)
    lowest = np.where(is_known[0], ranked[0], 0.0)
    usual = np.where(is_known[2], ranked[1], lowest)
    return np.asarray(np.minimum(usual, FAILED_USUAL_MAX) if symptom is Sum.FAILED else usual)


def _tolerated(counts: Floats, expected: Floats, symptom: Sum, more: float | None) -> Floats:
    if symptom is Sum.LOG_MS:
        return expected + math.log(SLOWER) * counts
    return BAD_TIMES * expected + (more or BAD_MORE[symptom]) * counts


def _excess(series: _Series, steps: slice) -> Floats:
    """float64[K], by how much each key exceeds its usual amount in these steps."""
    amounts = series.amounts[steps].sum(axis=0)
    expected = series.counts[steps].sum(axis=0) * series.usual
    return np.asarray(amounts - expected)


def _are_proxies(clients: _Series, steps: slice) -> Bools:
    """bool[K], the clients that send most requests also outside these steps, as a cache in front does.

    A crawler may send nearly all requests too, but only while it causes the incident.
    """
    outside_counts = np.delete(clients.counts, steps, axis=0)
    if outside_counts.sum() < OTHERS_MIN:
        return np.asarray(clients.counts.sum(axis=0) >= CONSTANT_PROXY_SHARE * clients.counts.sum())
    outside_counts = outside_counts[outside_counts.any(axis=1)]
    return np.asarray(np.median(outside_counts / outside_counts.sum(axis=1, keepdims=True), axis=0) > PROXY_SHARE)


def _confined_to(excess: Floats, counts: Floats, total: float) -> int | None:
    """The key that has most of the `total` excess, while the others are clearly better; None without one."""
    if not excess.size:
        return None
    key = int(excess.argmax())
    others_count, others_excess = counts.sum() - counts[key], excess.sum() - excess[key]
    is_clear = others_count >= OTHERS_MIN and excess[key] * others_count >= CONFINED_TIMES * others_excess * counts[key]
    return key if is_clear and excess[key] >= CONFINED * total else None


def _rises(excess: Floats) -> Iterator[slice]:
    """The stretches in which the sum of the excess rises; one ends when the sum has lost as much as in three steps."""
    losses = -excess[excess < 0.0]
    patience = max(EXCESS_MIN / 2, 3 * float(losses.mean()) if losses.size else 0.0)
    first, last, score, peak = 0, 0, 0.0, 0.0
    (used,) = np.nonzero(excess)
    for step, value in zip(used.tolist(), excess[used].tolist(), strict=True):
        first, score = first if peak else step, score + value
        if score > peak:
            last, peak = step, score
        elif score <= max(peak - patience, 0.0):
            if peak >= EXCESS_MIN:
                yield slice(first, last + 1)
            score = peak = 0.0
    if peak >= EXCESS_MIN:
        yield slice(first, last + 1)
