"""Counts the requests of a log as an exporter would, so that `iace canary` can compare versions in it."""

from collections.abc import Iterable

import numpy as np

from controller.backtest.logs.ordering import Tries, in_order
from controller.backtest.logs.sums import RouteKeys
from controller.backtest.logs.timeline import Timeline
from controller.fleet.logs.requests import NO_SERVER, Names, Requests as LoggedRequests
from controller.recordings.recording import Recording
from metrics.fleet.requests.table import Answer, answers_of

REQUESTS, DURATIONS = "requests_total", "request_duration_seconds"  # the names of the metrics
STEPS_MAX, STEPS_MIN = 240, 40
STEP_REQUESTS = 5  # of a server on average, so that a step without any is no gap in its data
ROUTES_MAX = 40  # the most frequent ones at the start of the log; all others count as one
BOUNDS_MS = np.array([1, 2.5, 5, 10, 25, 50, 100, 250, 500, 1000, 2500, 5000, 10_000, 30_000, 60_000, np.inf])
CODES = ("200", "302", "404", "500")  # one for each class
_CODE_OF = np.zeros(len(Answer), np.intp)
_CODE_OF[Answer.REDIRECT], _CODE_OF[Answer.NOT_FOUND : Answer.GIVEN_UP] = 1, 2
_CODE_OF[[Answer.GIVEN_UP, Answer.ERROR]] = 3
_TIMED, _TOOK = len(CODES), len(CODES) + 1  # further columns of a route
_ROUTE_COLUMNS = len(CODES) + 2
_COLUMNS = len(BOUNDS_MS) + (ROUTES_MAX + 1) * _ROUTE_COLUMNS  # of a server


def recording_of(blocks: Iterable[LoggedRequests], names: Names, source: str) -> Recording | None:
    """The requests of each server by route, class of status and duration; None if no request has a server."""
    timeline, routes = Timeline(1, 1, STEPS_MAX), list[tuple[int, int]]()
    keys = RouteKeys(routes, ROUTES_MAX)
    for batch in in_order(blocks):
        if len(tries := batch.tries[batch.tries.server != NO_SERVER]):
            _add(timeline, tries, keys)
    if not routes:
        return None
    sums = timeline.sums(0, len(names.servers) * _COLUMNS)[0].reshape(-1, len(names.servers), _COLUMNS)
    by_route = sums[:, :, len(BOUNDS_MS) :].reshape(*sums.shape[:2], -1, _ROUTE_COLUMNS)
    requests = by_route[..., : len(CODES)].sum(axis=(2, 3))
    used = np.flatnonzero(requests.any(axis=0))
    columns = {
        f"{DURATIONS}_bucket{{le={bound_ms / 1000:g}}}": within
        for bound_ms, within in zip(
            BOUNDS_MS, np.moveaxis(sums[:, :, : len(BOUNDS_MS)].cumsum(axis=2), 2, 0), strict=True
        )
    }
    for (_, route), own in zip(routes, np.moveaxis(by_route, 2, 0), strict=False):
        method, path = names.routes[route] if route >= 0 else ("", "(other)")
        labels = f"method={method},route={path.replace(',', ' ').replace('=', ' ') or '/'}"
        columns |= {f"{REQUESTS}{{code={code},{labels}}}": own[..., at] for at, code in enumerate(CODES)}
        columns[f"{DURATIONS}_count{{{labels}}}"] = own[..., _TIMED]
        columns[f"{DURATIONS}_sum{{{labels}}}"] = own[..., _TOOK]
    metrics = tuple(sorted(name for name, own in columns.items() if own.any()))
    starts_s = timeline.starts_s()
    merged = min(np.ceil(STEP_REQUESTS * len(used) * len(starts_s) / requests.sum()), len(starts_s) // STEPS_MIN)
    step_s = timeline.step_s * max(merged, 1)
    steps, firsts = np.unique((starts_s - starts_s[0]) // step_s, return_index=True)
    values = np.add.reduceat(np.stack([columns[name][:, used] for name in metrics], axis=2), firsts, axis=0)
    has_requests = np.asarray(values.any(axis=2))
    is_present = np.logical_or.accumulate(has_requests) & np.logical_or.accumulate(has_requests[::-1])[::-1]
    values[~is_present] = np.nan
    services = tuple(names.services[names.servers[server].service] for server in used)
    has_several = len(set(services)) > 1
    nodes = tuple(
        f"{service}/{names.servers[server].name}" if has_several and service else names.servers[server].name
        for server, service in zip(used, services, strict=True)
    )
    times_s, rows = starts_s[0] + (steps + 1) * step_s, int(requests.sum())
    aliases = {node: frozenset({f"service={service}"}) for node, service in zip(nodes, services, strict=True)}
    services = services if has_several else ()
    return Recording(
        source, times_s, nodes, metrics, values, None, {}, {}, rows, (), (), services=services, aliases=aliases
    )


def _add(timeline: Timeline, tries: Tries, routes: RouteKeys) -> None:
    answer, first = answers_of(tries.status), tries.server.astype(np.intp) * _COLUMNS
    route = len(BOUNDS_MS) + routes.of(np.zeros_like(tries.route), tries.route) * _ROUTE_COLUMNS
    (cells,) = timeline.cells(tries.at_s, [first + _COLUMNS - 1])
    cells -= _COLUMNS - 1
    timeline.add(0, 0, cells + route + _CODE_OF[answer])
    is_timed = (answer < Answer.GIVEN_UP) & (tries.took_ms >= 0.0) & (tries.took_ms < np.inf)
    cells, route, took_ms = cells[is_timed], route[is_timed], tries.took_ms[is_timed].astype(np.float64)
    timeline.add(0, 0, cells + route + _TIMED)
    timeline.add(0, 0, cells + route + _TOOK, took_ms / 1000.0)
    timeline.add(0, 0, cells + BOUNDS_MS.searchsorted(took_ms))
