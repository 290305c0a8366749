"""Tells a shift to heavier requests from a real slowdown, by the routes and the clients in an access log.

A *kind* of request is a route of a service, in one of three sorts: the requests of a heavy client, long-lived ones, and
all others. So a crawler's requests are a kind of their own even on the visitors' routes. Each kind has exponentially
weighted counts and geometric mean durations, for the latest seconds and for the last calm minutes of its service.

The method is direct standardisation, as in a Laspeyres index: the latest durations are weighted by the *usual mix*, the
shares of the kinds in those calm minutes. The mix is *heavier* if the latest shares give a clearly higher mean.

A heavier mix can stay, as when users arrive at nine after a night with nothing but monitors. So its additional kinds
are compared with their own last hour.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from metrics.fleet.requests.table import (
    NO_ROUTE,
    UNKNOWN_CLIENT,
    UPGRADED,
    Answer,
    Bools,
    Integers,
    Requests,
    answers_of,
)
from metrics.fleet.statistics import TINY
from metrics.fleet.usual.periods import ALIKE_TIMES, LATELY_S
from metrics.fleet.usual.service import SLOWER_TIMES, HeavierMix
from metrics.observation import Floats, ServiceId
from metrics.time_text import HOUR_S

LATEST_S = 10.0  # time constant of the latest requests
REQUESTS_MAX = 20_000  # of a reading; an even sample of more shows the same mix
HEAVY_SHARE = 0.1  # of a service's requests in a reading, from which their client is a heavy one
HEAVY_MIN = 3  # requests in a reading that a heavy client sends at least
PROXY_SHARE = 0.9  # an address that sends more is a proxy in front of many clients
CALM_MIN = 30.0  # calm requests that are needed to know the usual mix
RECENT_MIN = 0.01  # faded count from which a kind is still requested; one request fades to this in 45 s
RECENT_SHARE_MIN = 0.5  # of the usual mix, which must still be requested
WEIGHT_MIN = 0.005  # a kind with fewer latest and calm requests is forgotten
_KINDS_A_SERVICE = 1 << 32  # a kind's key is service * _KINDS_A_SERVICE + (route - NO_ROUTE) * _SORTS + sort
_OF_USERS, _OF_HEAVY_CLIENT, _LONG_LIVED = range(3)
_SORTS = 4
_COUNT = 0  # row of the request counts
_LOG_MS = 1  # row of the sums of log durations


class RoutedRequests(NamedTuple):
    """The logged requests since the previous reading, and the names of their routes. Servers have its indices."""

    requests: Requests
    route_name: Callable[[int], str]


class RequestMixes:
    """The kinds of requests of all services."""

    def __init__(self) -> None:
        self._services: Sequence[ServiceId] = ()  # of the latest reading
        self._keys = np.zeros(0, np.int64)  # of each kind, ascending: by service, route and sort
        # Each of these has the requests of each kind, and the sum of the logarithms of their durations.
        self._new = np.zeros((2, 0))
        self._latest = np.zeros((2, 0))
        self._calm = np.zeros((2, 0))
        self._last_hour = np.zeros((2, 0))

    def add(
        self, length_s: float, services: Sequence[ServiceId], service_of: Integers, logged: RoutedRequests
    ) -> dict[ServiceId, HeavierMix | None]:
        """Take in a reading, and return the services whose usual mix is known, each with a heavier one if it has it."""
        self._follow(services)
        self._count(logged.requests, service_of)
        self._latest = self._latest * np.exp(-length_s / LATEST_S) + self._new
        usual_share, is_known = self._usual_mix()
        latest_share = self._shares(self._latest[_COUNT])
        latest_ms = _typical_ms(self._latest)
        usual_mix_ms = self._total(usual_share * latest_ms)
        is_heavier = self._total(latest_share * latest_ms) > ALIKE_TIMES * usual_mix_ms
        slower_times = usual_mix_ms / (self._total(usual_share * _typical_ms(self._calm)) + TINY)
        additional_ms = np.maximum(latest_share - usual_share, 0.0) * latest_ms
        are_additional_slower = self._have_become_slower(additional_ms, latest_ms)

        mixes: dict[ServiceId, HeavierMix | None] = {}
        for number, name in enumerate(services):
            if is_known[number] and is_heavier[number]:
                of_service_ms = additional_ms * (self._keys // _KINDS_A_SERVICE == number)
                main = int(of_service_ms.argmax())
                route = self._route_of(main, of_service_ms)
                route_name = "" if route == NO_ROUTE else logged.route_name(route)
                mixes[name] = HeavierMix(
                    slower_times.item(number), latest_ms.item(main), route_name, are_additional_slower.item(number)
                )
            elif is_known[number]:
                mixes[name] = None
        return mixes

    def learn(self, length_s: float, is_calm: Bools, is_ordinary: Bools) -> None:
        """Remember the latest reading; the arguments are bool[S], as the attributes of `ServiceMemory`."""
        service = self._keys // _KINDS_A_SERVICE
        for memory, kept_s, learns in ((self._calm, LATELY_S, is_ordinary), (self._last_hour, HOUR_S, is_calm)):
            kinds = learns[service]
            memory[:, kinds] = memory[:, kinds] * np.exp(-length_s / kept_s) + self._new[:, kinds]
        self._keep((self._calm[_COUNT] >= WEIGHT_MIN) | (self._latest[_COUNT] >= WEIGHT_MIN))

    def _usual_mix(self) -> tuple[Floats, Bools]:
        """Return each kind's share of the usual mix, and bool[S], whether enough of that mix is still requested."""
        # A long poll lasts for as long as its client likes, so it is no measure. Counters include it all the same.
        calm = self._calm[_COUNT] * (self._keys % _SORTS != _LONG_LIVED)
        usual = calm * (self._latest[_COUNT] >= RECENT_MIN)
        # A release can rename all routes, and then says nothing about how quick the former ones are.
        is_known = self._total(usual) >= np.maximum(CALM_MIN, RECENT_SHARE_MIN * self._total(calm))
        return self._shares(usual), is_known

    def _have_become_slower(self, additional_ms: Floats, latest_ms: Floats) -> Bools:
        """Return bool[S], whether the kinds with this additional work take far longer than in their last hour."""
        # A single client may ask for ever larger pages, and that harms no other.
        of_users_ms = additional_ms * (self._keys % _SORTS == _OF_USERS) * (self._last_hour[_COUNT] > 0.0)
        earlier_ms = of_users_ms * _typical_ms(self._last_hour) / latest_ms
        return self._total(of_users_ms - earlier_ms) > (1.0 - 1.0 / SLOWER_TIMES) * self._total(additional_ms)

    def _total(self, values: Floats) -> Floats:
        """Return float64[S], the sums of a value of each kind."""
        return np.asarray(np.bincount(self._keys // _KINDS_A_SERVICE, values, len(self._services)), np.float64)

    def _shares(self, requests: Floats) -> Floats:
        """Return the share that each kind has of its service's requests."""
        return np.asarray(requests / (self._total(requests)[self._keys // _KINDS_A_SERVICE] + TINY))

    def _follow(self, services: Sequence[ServiceId]) -> None:
        """Number the services in this order, and forget all others."""
        if self._services == services:
            return
        numbers = {name: number for number, name in enumerate(services)}
        moved = np.array([numbers.get(name, -1) for name in self._services], np.int64)
        service, rest = np.divmod(self._keys, _KINDS_A_SERVICE)
        self._keys = moved[service] * _KINDS_A_SERVICE + rest
        order = self._keys.argsort()
        self._keep(order[self._keys[order] >= 0])
        self._services = services

    def _count(self, requests: Requests, service_of: Integers) -> None:
        """Count the good answers among these requests by kind, into `_new`. Errors are often quick, so are left out."""
        stride = 1 + len(requests) // REQUESTS_MAX
        requests = requests[::stride]
        is_timed = (requests.took_ms >= 0.0) & (requests.took_ms < np.inf)
        answers = answers_of(requests.status)
        requests = requests[is_timed & ((answers <= Answer.NOT_MODIFIED) | (answers == Answer.UPGRADED))]
        service = service_of[requests.server].astype(np.int64)
        sort = np.where(_are_of_heavy_clients(service, requests.client), _OF_HEAVY_CLIENT, _OF_USERS)
        sort[requests.status == UPGRADED] = _LONG_LIVED
        keys = service * _KINDS_A_SERVICE + _SORTS * (requests.route - NO_ROUTE) + sort
        all_keys = np.union1d(self._keys, keys)
        memories = np.zeros((3, 2, len(all_keys)))
        memories[..., all_keys.searchsorted(self._keys)] = self._latest, self._calm, self._last_hour
        self._keys = all_keys
        self._latest, self._calm, self._last_hour = memories
        kind = all_keys.searchsorted(keys)
        log_ms = np.log(requests.took_ms + requests.resolution_ms)
        self._new = stride * np.array([np.bincount(kind, weights, len(all_keys)) for weights in (None, log_ms)], float)

    def _keep(self, kinds: Bools | Integers) -> None:
        self._keys = self._keys[kinds]
        self._new = self._new[:, kinds]
        self._latest = self._latest[:, kinds]
        self._calm = self._calm[:, kinds]
        self._last_hour = self._last_hour[:, kinds]

    def _route_of(self, kind: int, additional_ms: Floats) -> int:
        """Return the route of a kind if it has most of the additional work, and otherwise `NO_ROUTE`."""
        routes = self._keys % _KINDS_A_SERVICE // _SORTS
        has_most = 2.0 * additional_ms[routes == routes[kind]].sum() > additional_ms.sum()
        return int(routes[kind]) + NO_ROUTE if has_most else NO_ROUTE


def _typical_ms(memory: Floats) -> Floats:
    """Return the geometric mean of each kind's durations, in which a single long request counts little."""
    return np.asarray(np.exp(memory[_LOG_MS] / (memory[_COUNT] + TINY)))


def _are_of_heavy_clients(service: Integers, client: Integers) -> Bools:
    """Return for each request whether its client has sent a large share of those of its service."""
    clients = np.unique(client, return_inverse=True)[1]
    _, sender, counts = np.unique(service * len(client) + clients, return_inverse=True, return_counts=True)
    share = counts[sender] / np.bincount(service)[service]
    is_large = (counts[sender] >= HEAVY_MIN) & (share >= HEAVY_SHARE) & (share <= PROXY_SHARE)
    return np.asarray(is_large & (client != UNKNOWN_CLIENT))
