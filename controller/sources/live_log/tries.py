"""Turns the requests of a log into the tries of the balancer's servers, and counts them as a balancer would."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from http import HTTPStatus

import numpy as np

from controller.balancers.kind import Member
from controller.readers.logs.requests import NO_SERVER, UNKNOWN_ROUTE, Names, Outcome, Requests as LoggedRequests
from controller.sources.live_log.lines import Block
from controller.sources.live_log.matching import ServerMatcher
from metrics.fleet.requests.faults import ALL_ROUTES
from metrics.fleet.requests.model import REFUSED_MS
from metrics.fleet.requests.table import (
    NO_ANSWER,
    NO_ROUTE,
    UPGRADED,
    Answer,
    Bools,
    Integers,
    Requests,
    answers_of,
    are_rejections,
)
from metrics.observation import Count, Floats, ServiceNaming
from metrics.small_arrays import has_all, has_any

HOSTS_MAX = 3
FINE_MS = 0.001  # the resolution of a duration that is no whole number of milliseconds


@dataclass(frozen=True, slots=True, eq=False)
class Tries:
    """What the balancer's servers did, by their indices.

    Attributes:
        requests: a row for each try.
        stream: the number of the file, socket or pod of each.
        is_last: whether its result was the client's.
        began_s: when each began, as far as the log tells.
        refused: float64[N], requests that reached no server; those of a service are counted at one of its servers.
        unknown: the number of tries at servers that the balancer does not have.
        elsewhere: float64[2, N], all and failed requests that ended there, counted like the refused ones.
        earlier: float64[2, N], all and failed requests that `begun_after` has left out. Their users count all the same.
        earlier_requests: the rows of these requests.
        cached: float64[N], requests that the balancer answered from its cache, counted like the refused ones.
    """

    requests: Requests
    stream: Integers
    is_last: Bools
    began_s: Floats
    refused: Floats
    unknown: int
    elsewhere: Floats
    earlier: Floats
    earlier_requests: Requests
    cached: Floats

    def take(self, rows: Bools) -> Tries:
        """Some of the tries."""
        columns = {name: getattr(self, name)[rows] for name in ("requests", "stream", "is_last", "began_s")}
        return replace(self, **columns)

    def begun_after(self, since_s: Floats) -> Tries:
        """The tries that began after these times, one for each server."""
        is_new = self.began_s >= since_s[self.requests.server]
        if has_all(is_new):
            return self
        is_earlier = ~is_new & self.is_last
        earlier = _results(self.requests.server[is_earlier], self.requests.status[is_earlier], len(self.refused))
        return replace(self.take(is_new), earlier=earlier, earlier_requests=self.requests[is_earlier])

    def with_all_durations(self) -> Requests:
        """The requests, of which the long-lived ones have their durations too."""
        requests = self.requests
        is_long_lived = requests.status == UPGRADED
        if not has_any(is_long_lived):
            return requests
        lasted_ms = 1000.0 * (requests.at_s - self.began_s)
        return replace(requests, took_ms=np.where(is_long_lived, lasted_ms, requests.took_ms))

    def counts(self) -> Floats:
        """float64[len(Count), N], without the rows of open requests, which a log does not show."""
        requests, servers = self.requests, len(self.refused)
        answer, has_failed = answers_of(requests.status), requests.status == NO_ANSWER
        is_error, is_given_up = answer == Answer.ERROR, answer == Answer.GIVEN_UP
        is_answered = ~has_failed & ~is_given_up & (answer != Answer.UPGRADED) & np.isfinite(requests.took_ms)
        weights = {
            Count.ENDED: ~is_given_up,
            Count.ERRORS: is_error,
            Count.GIVEN_UP: is_given_up,
            Count.ANSWERED: is_answered,
            Count.TOOK_MS: np.where(is_answered, requests.took_ms, 0.0),
            Count.REDIRECTED: answer == Answer.REDIRECT,
            Count.REJECTED: self.is_last & are_rejections(answer),
            Count.NOT_CONNECTED: has_failed & ~(requests.took_ms >= REFUSED_MS),
            Count.SERVICE_REQUESTS: self.is_last,
            Count.SERVICE_FAILED: self.is_last & (is_error | is_given_up),
        }
        counts = np.zeros((len(Count), servers))
        for row, weight in weights.items():
            counts[row] = np.bincount(requests.server, weight, servers)
        counts[[Count.SERVICE_REQUESTS, Count.SERVICE_FAILED]] += self.refused + self.elsewhere + self.earlier
        counts[Count.SERVICE_REQUESTS] += self.cached
        return counts


class TryFinder:
    """Finds the tries in the blocks of several logs, and gives their routes common numbers.

    Args:
        naming: has the full names of the servers' services, which logs contain.
    """

    def __init__(self, naming: ServiceNaming) -> None:
        self._naming = naming
        self._matchers: dict[str, ServerMatcher] = {}  # by log
        self._log_routes: dict[str, Integers] = {}  # by log, the common number of each of its routes
        self._routes: dict[str, int] = {}

    def route_name(self, route: int) -> str:
        """The name of a route; "" for `ALL_ROUTES`."""
        return "" if route == ALL_ROUTES else [*self._routes][route]

    def requested_hosts(self, node: str) -> tuple[str, ...]:
        """The most frequent host names of the good requests to a server and its peers."""
        hosts = Counter(host for matcher in self._matchers.values() for host in matcher.requested_hosts(node))
        return tuple(host for host, _ in hosts.most_common(HOSTS_MAX))

    def find(self, blocks: Sequence[Block], members: Sequence[Member], shift_s: float = 0.0) -> Tries:
        """The tries of these servers; `shift_s` is added to their times."""
        none, refused, unknown = np.zeros(0, np.intp), np.zeros(len(members)), 0
        tables, streams, lasts = [Requests(np.zeros(0), none, none, none, np.zeros(0), none)], [none], [none > 0]
        beginnings = [np.zeros(0)]
        elsewhere = np.zeros((2, len(members)))
        cached = np.zeros(len(members))
        for log, stream, logged in blocks:
            matcher = self._matcher(log, logged.names)
            matcher.follow(members)
            rows, servers = matcher.servers(logged)
            is_unknown = logged.server != NO_SERVER
            is_unknown[rows] = False
            unknown += int(np.count_nonzero(is_unknown))
            is_known, status, took_ms = logged.evidence()
            if has_any(is_unknown := is_unknown & is_known & ~logged.is_retried):
                elsewhere += _at_other_addresses(logged.service[is_unknown], status[is_unknown], matcher, len(members))
            servers = servers[is_known[rows]]
            rows = rows[is_known[rows]]
            routes, clients = self._route_numbers(log, logged.names)[logged.route], logged.client.view(np.int64)
            table = Requests(logged.end_s + shift_s, logged.server, routes, status, took_ms, clients)
            tables.append(replace(table[rows], server=servers))
            streams.append(np.full(len(rows), stream, np.intp))
            lasts.append(~logged.is_retried[rows])
            beginnings.append(table.at_s[rows] - np.fmax(logged.duration_ms[rows], 0.0) / 1000.0)
            refused += _refused(logged, matcher, len(members))
            cached += _cached(logged, matcher, len(members))
        requests = tables[0].followed_by(*tables[1:])
        requests = replace(requests, resolution_ms=np.where(requests.took_ms % 1.0 > 0.0, FINE_MS, 1.0))
        return Tries(
            requests,
            np.concatenate(streams),
            np.concatenate(lasts),
            np.concatenate(beginnings),
            refused,
            unknown,
            elsewhere,
            np.zeros_like(elsewhere),
            tables[0],
            cached,
        )

    def _matcher(self, log: str, names: Names) -> ServerMatcher:
        if log not in self._matchers or self._matchers[log].names is not names:
            self._matchers[log], self._log_routes[log] = ServerMatcher(names, self._naming), np.zeros(0, np.intp)
        return self._matchers[log]

    def _route_numbers(self, log: str, names: Names) -> Integers:
        numbers = self._log_routes[log]
        new = [
            NO_ROUTE if route == UNKNOWN_ROUTE else self._routes.setdefault(str(route), len(self._routes))
            for route in names.routes[len(numbers) :]
        ]
        if new:
            numbers = self._log_routes[log] = np.append(numbers, new)
        return numbers


def _results(server: Integers, status: Integers, servers: int) -> Floats:
    """float64[2, servers], all and failed requests, from the server and the status of each."""
    has_failed = np.isin(answers_of(status), (Answer.ERROR, Answer.GIVEN_UP))
    return np.array([np.bincount(server, weights, servers) for weights in (None, has_failed)], np.float64)


def _at_other_addresses(service: Integers, status: Integers, matcher: ServerMatcher, servers: int) -> Floats:
    """float64[2, servers], all and failed requests at unknown servers, as far as the log names their service."""
    results = np.zeros((2, servers))
    for number in np.unique(service).tolist():
        if matcher.is_named(number) and (server := matcher.a_server_of(number)) is not None:
            statuses = status[service == number]
            results += _results(np.full(len(statuses), server), statuses, servers)
    return results


def _cached(logged: LoggedRequests, matcher: ServerMatcher, servers: int) -> Floats:
    """float64[servers], the good answers that the balancer gave in place of a service.

    The line must name the service, or have a failed try before its stale answer. Other lines may be static files.
    """
    cached = np.zeros(servers)
    is_cached = (logged.outcome == Outcome.LOCAL.value) & ~logged.is_retried & (logged.status < HTTPStatus.BAD_REQUEST)
    if not has_any(is_cached):
        return cached
    is_stale = np.append(False, logged.line[1:] == logged.line[:-1])
    for service in np.unique(logged.service[is_cached]).tolist():
        if (server := matcher.a_server_of(service)) is not None:
            is_counted = is_cached & (logged.service == service) & (is_stale | matcher.is_named(service))
            cached[server] += np.count_nonzero(is_counted)
    return cached


def _refused(logged: LoggedRequests, matcher: ServerMatcher, servers: int) -> Floats:
    """float64[servers], the requests that the balancer refused, or that clients gave up in its queue."""
    refused = np.zeros(servers)
    is_refused = (logged.server == NO_SERVER) & ~logged.is_retried
    if not has_any(is_refused):
        return refused
    is_refused &= np.isin(logged.outcome, (Outcome.REFUSED, Outcome.ABANDONED, Outcome.FAILED))
    for service, count in zip(*np.unique(logged.service[is_refused], return_counts=True), strict=True):
        if (server := matcher.a_server_of(int(service))) is not None:
            refused[server] += count
    return refused
