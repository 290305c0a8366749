"""Generates ordinary fleets of web servers from seeds, with the servers that an operator would drain.

`Fleet(seed)` has 3 to 30 servers that share 3 to 20 routes. Deployments, backups, cold caches, slow databases and other
events of an ordinary week (`HEALTHY`) occur as often as in two hours of such a week. Every 20 minutes, one to three
other servers become really bad for about ten minutes. All labels are model-labelled: they follow from the simulation.

The faults (`FAULTS`) are of the kinds that hide from health checks in production, such as lost packets and slow disks:
R. Huang et al., "Gray Failure: The Achilles' Heel of Cloud-Scale Systems", HotOS 2017, and H. Gunawi et al., "Fail-Slow
at Scale: Evidence of Hardware Performance Faults in Large Production Systems", FAST 2018.

`count` counts the requests of a fleet like common client libraries.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

LEAD_S = 600.0  # quiet time before the two hours, for comparison
LIFE_S = 7200.0
FAULT_EVERY_S = 1200.0
FAULT_S = 600.0  # shortest fault

# An operator would drain a server for a fault that affects at least so many requests a minute. If these do not fail,
# the average request of the affected routes must take longer by this time, and by this share.
AFFECTED_A_MINUTE = 6.0
SLOWER_S = 0.05
SLOWER_SHARE = 0.5
ROUTE_RATE = 1.0  # requests a second of a route that fails alone; the busiest route of a server may have fewer
MEDIAN_MAX_S = 2.0  # of ordinary routes; requests that wait for news take longer, and no fault delays them

PYTHON_BUCKETS = (0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0)
GO_BUCKETS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)

CODES = ("200", "404", "500")
_NORMAL = np.linspace(-6.0, 6.0, 2401)
_BELOW = np.array([0.5 * math.erfc(-x / math.sqrt(2)) for x in _NORMAL])

Floats = NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class Event:
    """An event that affects one server, or all of them.

    Attributes:
        cause: its kind, such as "deployment".
        server: index of the server; None for all.
        start_s: its start, in seconds after the first sample; minus infinity for a permanent property.
        end_s: its end.
        is_bad: whether an operator would drain the server for it.
        detail: its strength.
        takes_s: for a fault that slows requests down, how long they take; otherwise 0.
    """

    cause: str
    server: int | None
    start_s: float
    end_s: float
    is_bad: bool = False
    detail: str = ""
    takes_s: float = 0.0


class Fleet:
    """One fleet with its data. T steps of `interval_s`, S servers, R routes.

    Attributes:
        seed: determines all random values.
        interval_s: scrape interval of the servers; also the length of a step.
        times_s: float[T], end of each step in seconds after the first.
        buckets: upper bounds of the histogram that the client library exports, s.
        rate: float[T, S, R], requests a second.
        median_s, spread: float[R], log-normal durations of each route.
        slowness: float[T, S, R], logarithm of the factor by which durations are longer than usual.
        misses: float[T, S, R], share of the requests that miss the cache.
        miss_times: float[R], the factor by which those take longer.
        failures: float[T, S, R], share of the requests that end in a 5xx.
        refusals: float[T, S, R], share of those that end in a 4xx.
        stalls: float[T, S, R], share of the requests that take `stall_s` (float[T, S, R]).
        up: bool[T, S], whether the server runs.
        scraped: bool[T, S], whether its scrape at the end of the step succeeds.
        events: all events.
    """

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.rng = rng = np.random.default_rng([seed, 0])
        servers = round(_log_uniform(rng, 3, 30))
        routes = round(_log_uniform(rng, 3, 20))
        self.interval_s = 5.0 if servers * routes < 100 and rng.random() < 0.1 else 15.0
        self.times_s = np.arange(1, round((LEAD_S + LIFE_S) / self.interval_s) + 1) * self.interval_s
        self.buckets = PYTHON_BUCKETS if rng.random() < 0.5 else GO_BUCKETS
        self.names = [f"10.0.0.{number + 11}:8080" for number in range(servers)]
        self.routes = [f"/api/v1/r{number + 1}" for number in range(routes)]
        self.events: list[Event] = []
        steps = len(self.times_s)
        self.shape = (steps, servers, routes)
        self._draw_routes()
        self._draw_usual_load()
        self.slowness = np.zeros(self.shape) + self._usual_slowness()[:, :, None]
        self.stalls, self.stall_s = np.zeros(self.shape), np.full(self.shape, 0.1)
        self.up, self.scraped = (np.ones(self.shape[:2], dtype=bool) for _ in range(2))
        self.scraped &= rng.random(self.shape[:2]) > 0.0005
        for chance, happen in HEALTHY:
            if rng.random() < chance:
                happen(self)
        _bad_servers(self)
        self.misses = np.clip(self.misses, 0.0, 1.0)
        self.failures = np.clip(self.failures, 0.0, 1.0)

    def server(self) -> int:
        """Choose a server that runs nearly all the time."""
        return int(self.rng.choice(self.lasting_servers()))

    def lasting_servers(self) -> NDArray[np.intp]:
        """The servers that run nearly all the time."""
        return np.flatnonzero(self.up.mean(axis=0) > 0.95)

    def spell(self, shortest_s: float, longest_s: float) -> tuple[float, float]:
        """Choose the start and end of an event within the two hours."""
        length_s = _log_uniform(self.rng, shortest_s, longest_s)
        start_s = LEAD_S + self.rng.uniform(0.0, max(LIFE_S - length_s, 1.0))
        return start_s, start_s + length_s

    def during(self, start_s: float, end_s: float) -> NDArray[np.bool_]:
        """bool[T], the steps within that time."""
        return np.asarray((self.times_s > start_s) & (self.times_s <= end_s))

    def note(self, cause: str, server: int | None, start_s: float, end_s: float, detail: str = "") -> None:
        """Record a healthy event."""
        self.events.append(Event(cause, server, start_s, end_s, detail=detail))

    def lasting(self, cause: str, server: int | None, detail: str) -> None:
        """Record a permanent property."""
        self.note(cause, server, -math.inf, math.inf, detail)

    def restart(self, server: int, at_s: float, down_s: float) -> None:
        """Restart a process: it is down, then warms up, and its caches fill."""
        rng = self.rng
        begin = int(np.searchsorted(self.times_s, at_s))
        back = min(begin + max(1, round(down_s / self.interval_s)), self.shape[0])
        self.up[begin:back, server] = False
        since_s = np.arange(self.shape[0] - back) * self.interval_s
        warming = math.log(rng.uniform(1.2, 3.0)) * np.exp(-since_s / rng.uniform(15.0, 90.0))
        self.slowness[back:, server] += warming[:, None]
        self.empty_cache(server, self.times_s[min(back, self.shape[0] - 1)])

    def empty_cache(self, server: int, at_s: float) -> None:
        """Empty the cache of a server, which fills within minutes."""
        since_s = self.times_s - at_s
        filling = np.where(since_s >= 0, np.exp(-np.maximum(since_s, 0.0) / self.cache_fills_s), 0.0)
        self.misses[:, server] += filling[:, None] * self.cached * (0.8 - self.misses[:, server])

    def _draw_routes(self) -> None:
        rng, routes = self.rng, self.shape[2]
        self.median_s = np.clip(0.04 * np.exp(rng.normal(0.0, 1.0, routes)), 0.003, MEDIAN_MAX_S)
        self.spread = rng.uniform(0.3, 0.7, routes)
        self.database = np.where(rng.random(routes) < 0.6, rng.uniform(0.3, 1.0, routes), 0.0)
        self.cached = (rng.random(routes) < 0.4) * 1.0
        self.cache_fills_s = rng.uniform(60.0, 400.0)
        self.misses = np.zeros(self.shape) + self.cached * rng.uniform(0.02, 0.2, routes)
        self.miss_times = rng.uniform(2.0, 8.0, routes)
        flaky = rng.random(routes) < 0.1
        self.failures = np.zeros(self.shape) + np.where(flaky, rng.uniform(0.005, 0.03, routes), 0.0005)
        self.refusals = np.zeros(self.shape) + rng.uniform(0.0, 0.05, routes) * (rng.random(routes) < 0.5)

    def _draw_usual_load(self) -> None:
        """Requests by route; their mix differs among the servers in four of ten fleets."""
        rng, (steps, servers, routes) = self.rng, self.shape
        shares = rng.permutation((1.0 + np.arange(routes)) ** -rng.uniform(0.7, 1.3))
        kind = rng.random()
        differing = 0.0 if kind < 0.6 else rng.uniform(0.1, 0.4) if kind < 0.85 else rng.uniform(0.5, 1.2)
        mix = shares * np.exp(differing * rng.normal(size=(servers, routes)))
        mix /= mix.sum(axis=1, keepdims=True)
        if differing:
            for server in range(servers):
                self.lasting("mix of routes", server, f"deviation {differing:.2f}")
        a_server = _log_uniform(rng, 1.0, 100.0) * np.exp(0.05 * rng.normal(size=servers))
        day = 1.0 + 0.2 * np.sin(self.times_s / 86_400 * 2 * math.pi + rng.uniform(0, 6))
        day *= np.exp(_wandering(rng, steps, 1, self.interval_s, 300.0, 0.1)[:, 0])
        by_route = np.exp(_wandering(rng, steps, routes, self.interval_s, 120.0, 0.1))
        self.rate = day[:, None, None] * by_route[:, None, :] * (a_server[:, None] * mix)
        if differing:  # the client that causes this is not always there
            mix_drift = _wandering(rng, steps, servers * routes, self.interval_s, 900.0, differing / 3)
            self.rate *= np.exp(mix_drift).reshape(self.shape)

    def _usual_slowness(self) -> Floats:
        """float[T, S]: equal servers are never equally fast, and all are slower at times."""
        rng, (steps, servers, _) = self.rng, self.shape
        common = _wandering(rng, steps, 1, self.interval_s, 300.0, 0.04)
        server_drift = _wandering(rng, steps, servers, self.interval_s, 60.0, 0.02)
        return np.asarray(common + server_drift + 0.015 * rng.normal(size=servers))


def _older_hardware(fleet: Fleet) -> None:
    """One server, or up to a third of them, has always been slower."""
    rng, servers = fleet.rng, fleet.shape[1]
    count = 1 if rng.random() < 0.6 else max(1, int(rng.uniform(0.1, 0.34) * servers))
    factor = rng.uniform(1.1, 1.4)
    for server in rng.choice(servers, count, replace=False).tolist():
        fleet.slowness[:, server] += math.log(factor)
        fleet.lasting("older hardware", server, f"{factor:.2f} times slower")


def _long_polling(fleet: Fleet) -> None:
    """A route whose requests last as long as the server has no news, or the WebSocket stays open."""
    rng, route = fleet.rng, int(fleet.rng.integers(fleet.shape[2]))
    fleet.median_s[route], fleet.spread[route] = rng.uniform(10.0, 40.0), 0.5
    fleet.cached[route] = 0.0
    share = rng.uniform(0.005, 0.05)
    other_routes = np.delete(fleet.rate, route, axis=2).sum(axis=2)
    sticky = np.exp(rng.choice([0.1, 0.5]) * rng.normal(size=fleet.shape[1]))
    fleet.rate[:, :, route] = other_routes * share * sticky
    for server, times in enumerate(sticky.tolist()):
        fleet.lasting("long polling", server, f"{100 * share * times:.1f} % of its requests")


def _garbage_collection(fleet: Fleet) -> None:
    """Each process stops for a moment every few minutes."""
    rng = fleet.rng
    pause_s, every_s = _log_uniform(rng, 0.1, 1.5), rng.uniform(120.0, 900.0)
    paused = rng.random(fleet.shape[:2]) < fleet.interval_s / every_s
    fleet.stalls += paused[:, :, None] * pause_s / fleet.interval_s
    fleet.stall_s[paused] = pause_s / 2
    for server in range(fleet.shape[1]):
        fleet.lasting("garbage collection", server, f"{pause_s:.1f} s every {every_s:.0f} s")


def _deployment(fleet: Fleet) -> None:
    """A new version is deployed to one server after the other, or to a few at a time."""
    rng, servers = fleet.rng, fleet.shape[1]
    at_once = 1 if servers < 8 else int(rng.integers(1, servers // 4 + 1))
    pace_s, down_s = _log_uniform(rng, 20.0, 180.0), rng.uniform(3.0, 30.0)
    start_s = LEAD_S + rng.uniform(0.0, 0.6 * LIFE_S)
    new_speed = math.log(rng.uniform(0.9, 1.12))
    for turn, server in enumerate(rng.permutation(servers).tolist()):
        at_s = start_s + turn // at_once * pace_s
        if at_s < LEAD_S + LIFE_S:
            fleet.restart(server, at_s, down_s)
            fleet.slowness[fleet.times_s > at_s, server] += new_speed
            fleet.note("deployment", server, at_s, at_s + down_s + 3 * fleet.cache_fills_s)


def _restarted_server(fleet: Fleet) -> None:
    """One process is restarted, after running out of memory or by an operator."""
    server, (at_s, _) = fleet.server(), fleet.spell(60.0, 60.0)
    fleet.restart(server, at_s, 10.0)
    fleet.note("restart", server, at_s, at_s + 3 * fleet.cache_fills_s)


def _cold_cache(fleet: Fleet) -> None:
    """The cache of a server is emptied."""
    server, (at_s, _) = fleet.server(), fleet.spell(60.0, 60.0)
    fleet.empty_cache(server, at_s)
    fleet.note("cold cache", server, at_s, at_s + 3 * fleet.cache_fills_s)


def _autoscaling(fleet: Fleet) -> None:
    """Some servers are added later, with cold caches, or removed earlier."""
    rng, servers = fleet.rng, fleet.shape[1]
    for server in rng.choice(servers, max(1, servers // 5), replace=False).tolist():
        at_s, _ = fleet.spell(300.0, 300.0)
        if servers > 3 and rng.random() < 0.5:
            fleet.up[fleet.times_s > at_s, server] = False
            continue
        fleet.restart(server, at_s, 10.0)
        fleet.up[fleet.times_s <= at_s, server] = False
        fleet.note("autoscaling", server, at_s, at_s + 3 * fleet.cache_fills_s)


def _backup(fleet: Fleet) -> None:
    """A nightly job shares a server with its requests."""
    server, (start_s, end_s), factor = fleet.server(), fleet.spell(180.0, 1800.0), fleet.rng.uniform(1.1, 1.5)
    fleet.slowness[fleet.during(start_s, end_s), server] += math.log(factor)
    fleet.note("nightly job", server, start_s, end_s, f"{factor:.2f} times slower")


def _briefly_slower(fleet: Fleet) -> None:
    """A server is a little slower for two minutes."""
    for _ in range(int(fleet.rng.integers(1, 4))):
        server, (start_s, end_s), factor = fleet.server(), fleet.spell(90.0, 150.0), fleet.rng.uniform(1.08, 1.2)
        fleet.slowness[fleet.during(start_s, end_s), server] += math.log(factor)
        fleet.note("briefly slower", server, start_s, end_s, f"{factor:.2f} times slower")


def _slow_database(fleet: Fleet) -> None:
    """The database that all servers share is slow."""
    (start_s, end_s), factor = fleet.spell(60.0, 1200.0), fleet.rng.uniform(1.5, 5.0)
    fleet.slowness[fleet.during(start_s, end_s)] += math.log(factor) * fleet.database
    fleet.note("slow database", None, start_s, end_s, f"{factor:.1f} times slower")


def _busy_client(fleet: Fleet) -> None:
    """A client with a cookie for one server repeats its requests, or sends broken ones."""
    rng, server, (start_s, end_s) = fleet.rng, fleet.server(), fleet.spell(60.0, 1800.0)
    steps, route = fleet.during(start_s, end_s), int(fleet.rng.integers(fleet.shape[2]))
    usual = fleet.rate[steps, server, route]
    additional = fleet.rate[steps, server].sum(axis=1) * _log_uniform(rng, 0.01, 0.3)
    kind = rng.random()
    failing, refused = (0.0, 0.0) if kind < 0.4 else (0.0, 1.0) if kind < 0.8 else (rng.uniform(0.3, 1.0), 0.0)
    if failing:
        additional *= 0.1
    for shares, of_client in ((fleet.failures, failing), (fleet.refusals, refused)):
        shares[steps, server, route] = (usual * shares[steps, server, route] + additional * of_client) / (
            usual + additional
        )
    fleet.rate[steps, server, route] += additional
    description = "retries" if kind < 0.4 else "calls answered by 4xx" if refused else "calls answered by 5xx"
    fleet.note("client of one server", server, start_s, end_s, description)


def _late_scrapes(fleet: Fleet) -> None:
    """Some scrapes of a server take too long."""
    server, (start_s, end_s) = fleet.server(), fleet.spell(300.0, 3600.0)
    steps = fleet.during(start_s, end_s)
    fleet.scraped[steps, server] &= fleet.rng.random(int(steps.sum())) > 0.2
    fleet.note("missed scrapes", server, start_s, end_s)


# Frequency of each event in two hours of an ordinary week; the first three are properties of the fleet.
HEALTHY: Sequence[tuple[float, Callable[[Fleet], None]]] = (
    (0.20, _older_hardware),
    (0.20, _long_polling),
    (0.30, _garbage_collection),
    (0.25, _deployment),
    (0.08, _restarted_server),
    (0.05, _cold_cache),
    (0.12, _autoscaling),
    (0.12, _backup),
    (0.50, _briefly_slower),
    (0.08, _slow_database),
    (0.15, _busy_client),
    (0.08, _late_scrapes),
)


@dataclass(frozen=True, slots=True)
class Fault:
    """A kind of fault, with the ranges from which its strength is drawn.

    Attributes:
        routes: the affected routes: "one", those that use the "database", or "all".
        share: share of their requests that are affected.
        failing: chance that these fail; otherwise they take longer.
        takes_s: how long they take then, s.
        servers: the most servers that have it at the same time.
        restarts: whether it begins with a restart.
    """

    routes: str
    share: tuple[float, float]
    failing: float = 0.0
    takes_s: tuple[float, float] = (0.2, 2.0)
    servers: int = 1
    restarts: bool = False


FAULTS: Mapping[str, Fault] = {
    "whole server": Fault("all", (0.05, 1.0), failing=0.5, takes_s=(0.2, 30.0)),
    "one route": Fault("one", (0.5, 1.0), failing=0.7, takes_s=(0.5, 30.0)),
    "one client": Fault("all", (0.05, 0.3), failing=1.0),
    "one zone": Fault("database", (0.3, 1.0), failing=0.5, takes_s=(0.5, 30.0), servers=3),
    "lost packets": Fault("all", (0.1, 0.5), takes_s=(0.2, 3.0)),
    "slow disk": Fault("database", (0.5, 1.0), takes_s=(0.2, 2.0)),
    "exhausted connections": Fault("database", (0.2, 1.0), failing=0.3, takes_s=(1.0, 30.0)),
    "half-dead dependency": Fault("database", (0.3, 0.6), failing=0.5, takes_s=(5.0, 30.0)),
    "memory pressure": Fault("all", (0.1, 0.5), takes_s=(0.3, 3.0)),
    "failing release": Fault("one", (0.5, 1.0), failing=1.0, servers=3, restarts=True),
}


def _bad_servers(fleet: Fleet) -> None:
    """Faults for which an operator would drain a server, one after the other, each on other servers."""
    rng, kinds = fleet.rng, list(FAULTS)
    servers = rng.permutation(fleet.lasting_servers()).tolist()
    times_s = np.arange(LEAD_S, LEAD_S + LIFE_S, FAULT_EVERY_S)
    for number, earliest_s in enumerate(times_s.tolist(), fleet.seed * len(times_s)):
        kind = kinds[number % len(kinds)]
        count = int(rng.integers(1, max(1, min(FAULTS[kind].servers, fleet.shape[1] // 3)) + 1))
        affected, servers = servers[:count], servers[count:]
        start_s = earliest_s + rng.uniform(0.0, 240.0)
        if affected:
            _break(fleet, kind, affected, start_s, start_s + FAULT_S + rng.uniform(0.0, 120.0))


def _break(fleet: Fleet, kind: str, servers: Sequence[int], start_s: float, end_s: float) -> None:
    """Give servers a fault that is at least as strong as an operator would drain them for."""
    rng, fault = fleet.rng, FAULTS[kind]
    if fault.restarts:
        for server in servers:
            fleet.restart(server, start_s, 10.0)
        start_s += 10.0
    steps = np.flatnonzero(fleet.during(start_s, end_s))
    rates = fleet.rate[np.ix_(steps, servers)].mean(axis=0).min(axis=0) * (fleet.median_s <= MEDIAN_MAX_S)
    routes = np.flatnonzero(rates * fleet.database if fault.routes == "database" else rates)
    route_rate = min(ROUTE_RATE, rates.max())
    if fault.routes == "one" or rates[routes].sum() < route_rate:
        routes = rng.choice(np.flatnonzero(rates >= route_rate), 1)
    share = min(1.0, max(_log_uniform(rng, *fault.share), AFFECTED_A_MINUTE / 60 / rates[routes].sum()))
    cells = np.ix_(steps, servers, routes)
    if rng.random() < fault.failing:
        fleet.failures[cells] += share
        takes_s, effect = 0.0, "fail"
    else:
        usual_s = float(np.average(fleet.median_s[routes], weights=rates[routes]))
        least_s = usual_s + max(SLOWER_S, SLOWER_SHARE * usual_s) / share
        takes_s = max(_log_uniform(rng, *fault.takes_s), least_s)
        fleet.stalls[cells], fleet.stall_s[cells] = share, takes_s
        effect = f"take {takes_s:.1f} s"
    detail = (
        f"{100 * share:.0f} % of the requests {effect} on {len(routes)} of {len(rates)} routes, which get "
        f"{rates[routes].sum():.1f} of {rates.sum():.1f} requests a second"
    )
    fleet.events += [
        Event(kind, server, start_s, end_s, is_bad=True, detail=detail, takes_s=takes_s) for server in servers
    ]


def _log_uniform(rng: np.random.Generator, least: float, most: float) -> float:
    return math.exp(rng.uniform(math.log(least), math.log(most)))


def _wandering(
    rng: np.random.Generator, steps: int, columns: int, step_s: float, memory_s: float, deviation: float
) -> Floats:
    """float[steps, columns], noise with a correlation time of `memory_s`."""
    correlation = math.exp(-step_s / memory_s)
    noise = rng.normal(size=(steps, columns)) * deviation
    noise[1:] *= math.sqrt(1.0 - correlation**2)
    for step in range(1, steps):
        noise[step] += correlation * noise[step - 1]
    return noise


@dataclass(frozen=True, slots=True)
class Counts:
    """The requests of one server in each step.

    Attributes:
        codes: float[T, R, C], requests by code.
        durations: float[T, R, B + 1], requests by bucket, including those above the last one.
        total_s: float[T, R], their total duration.
    """

    codes: Floats
    durations: Floats
    total_s: Floats


def count(fleet: Fleet) -> list[Counts]:
    """The requests of every server."""
    rng = np.random.default_rng([fleet.seed, 1])
    return [_count(fleet, server, rng) for server in range(len(fleet.names))]


def _count(fleet: Fleet, server: int, rng: np.random.Generator) -> Counts:
    bounds = np.array(fleet.buckets)
    log_median = np.log(fleet.median_s) + fleet.slowness[:, server]
    spread = fleet.spread[:, None]
    misses, stalls = fleet.misses[:, server, :, None], fleet.stalls[:, server, :, None]
    share_below = (1.0 - misses) * _normal((np.log(bounds) - log_median[:, :, None]) / spread)
    log_miss = log_median + np.log(fleet.miss_times)
    cached = np.flatnonzero(fleet.cached)
    share_below[:, cached] += misses[:, cached] * _normal((np.log(bounds) - log_miss[:, cached, None]) / spread[cached])
    stuck = _normal((np.log(bounds) - np.log(fleet.stall_s[:, server, :, None])) / 0.5)
    share_below = (1.0 - stalls) * share_below + stalls * stuck
    shares = np.diff(share_below, axis=2, prepend=0.0, append=1.0)

    expected = fleet.rate[:, server] * fleet.interval_s * fleet.up[:, server, None]
    durations = rng.poisson(np.maximum(expected[:, :, None] * shares, 0.0)).astype(np.float64)
    requests = durations.sum(axis=2).astype(np.int64)
    failed = rng.binomial(requests, fleet.failures[:, server])
    refused = rng.binomial(requests - failed, np.minimum(fleet.refusals[:, server], 1.0))
    codes = np.stack([requests - failed - refused, refused, failed], axis=2).astype(np.float64)

    mean_s = np.exp(log_median + fleet.spread**2 / 2) * (1.0 + fleet.misses[:, server] * (fleet.miss_times - 1.0))
    mean_s += fleet.stalls[:, server] * (fleet.stall_s[:, server] - mean_s)
    noise = 1.0 + 0.6 * rng.normal(size=requests.shape) / np.sqrt(np.maximum(requests, 1))
    return Counts(codes, durations, requests * mean_s * np.maximum(noise, 0.3))


def _normal(x: Floats) -> Floats:
    """The share of a normal distribution below x; the error at the ends is 1e-9."""
    return np.asarray(np.interp(x, _NORMAL, _BELOW))
