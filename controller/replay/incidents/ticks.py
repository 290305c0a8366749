"""Cuts the ticks of one service out of those of a whole fleet."""

from collections.abc import Mapping, Sequence
from dataclasses import fields, replace
from typing import Any

import numpy as np

from controller.replay.fleet import select_service
from controller.replay.incidents.incident import CounterContext, Tick
from metrics.observation import (
    CounterTraits,
    Floats,
    MissingSource,
    Observation,
    RequestCounts,
    ServiceId,
    ServiceRequests,
    Topology,
    columns_of,
    fleet_of,
)

Observed = tuple[Observation, float, bool]  # with `ahead_s` and `is_starting` of `Tick`

# The tables by the names of servers.
_BY_SERVER = {"watched_only", "not_comparable", "addresses", "open_requests", "request_limits", "choices"}


def ticks_of(service: ServiceId, observed: Sequence[Observed], next_tick: Observed | None = None) -> list[Tick]:
    """The ticks in which the service had servers.

    Of `next_tick`, which follows the decision, only a balancer's counts are used: the rest shows the decision's effect.
    """
    with_service = [observed_tick for observed_tick in observed if service in fleet_of(observed_tick[0])[1].services]
    start_s = with_service[0][0].plant_time_s
    ticks = [_tick(service, observed_tick, start_s) for observed_tick in with_service]
    activity = None if next_tick is None else fleet_of(next_tick[0])[0].counts.activity
    if activity is not None and ticks[-1].activity is not None:
        counts = columns_of(activity.counts, activity.servers, ticks[-1].topology.nodes)
        ticks.append(replace(ticks[-1], at_s=activity.at_s, length_s=activity.length_s, activity=counts))
    return ticks


def _tick(service: ServiceId, observed: Observed, start_s: float) -> Tick:
    observation, ahead_s, is_starting = observed
    at_s, (whole_fleet, all_servers) = observation.plant_time_s, fleet_of(observation)
    fleet, topology = whole_fleet, all_servers
    if len(all_servers.services) > 1:
        without_activity = replace(observation, fleet=whole_fleet.with_counts(activity=None))
        fleet, topology = fleet_of(select_service(without_activity, service))
    # These decide nothing, and may name addresses and paths.
    servers = _of_servers(fleet.servers, topology)
    servers = replace(servers, notes={}, unused={}, rollbacks={}, attributes={}, obstacles=())
    servers = replace(servers, unavailable=frozenset(), with_own_errors=frozenset())  # only repairs use these
    # These only size an isolation or move its sessions, and the format has no place for them.
    servers = replace(servers, request_limits={}, hitting_many_clients=frozenset(), session_commands={})
    servers = replace(servers, losing_sessions=frozenset())
    servers = replace(servers, probation_shares={})  # only screens and reports use these
    counts = _of_servers(fleet.counts, topology)
    tick = Tick(at_s, topology, servers, round(ahead_s, 6), is_starting)
    if (activity := whole_fleet.counts.activity) is None:
        counts = replace(
            counts,
            requests=tuple(_without_other_services(requests, service) for requests in counts.requests),
            missing=(MissingSource("a source", "a source did not answer"),) if counts.missing else (),
            missing_data=tuple(replace(gap, text="no data", to_do="") for gap in counts.missing_data),
            not_judged={},
            traits=counts.traits and _of_servers(counts.traits, topology),
            traffic=counts.traffic and replace(counts.traffic, durations=None, queue=None, untimed=None),
            early_signs={},
            slower={},
            usual={},
            slow_by_usual=None,
            service_requests=_of_service(whole_fleet.counts.service_requests, all_servers, service),
        )
        return replace(tick, counts=counts, excuses=_only(fleet.excuses, topology))
    context = CounterContext(
        _of_servers(counts.traits or CounterTraits(), topology),
        _since_s(at_s - counts.evidence_s, start_s),
        None if counts.up_s is None else _since_s(at_s - counts.up_s, -np.inf),
        counts.wider,
        counts.warm_up_s,
        counts.not_comparable,
    )
    server_counts = columns_of(activity.counts, activity.servers, topology.nodes)
    return replace(tick, context=context, length_s=activity.length_s, activity=server_counts)


def _since_s(since_s: Floats, start_s: float) -> Floats:
    """Times to the millisecond; minus infinity if they are so long before `start_s` that no window reaches them."""
    return np.where(since_s < start_s - 60.0, -np.inf, since_s.round(3))


def _of_servers[Record](record: Record, topology: Topology) -> Record:
    """The record without the names of other services' servers in its sets and tables."""
    changes: dict[str, Any] = {}
    for field in fields(record):  # type: ignore[arg-type]  # a dataclass
        value = getattr(record, field.name)
        if isinstance(value, frozenset):
            changes[field.name] = value.intersection(topology.nodes)
        elif field.name in _BY_SERVER and isinstance(value, Mapping):
            changes[field.name] = _only(value, topology)
    return replace(record, **changes)  # type: ignore[type-var]  # a dataclass


def _only[Record](by_server: Mapping[str, Record], topology: Topology) -> dict[str, Record]:
    return {node: by_server[node] for node in topology.nodes if node in by_server}


def _without_other_services(counts: RequestCounts, service: ServiceId) -> RequestCounts:
    return replace(
        counts,
        meanings={service: counts.meanings[service]} if service in counts.meanings else {},
        bounds_s={service: counts.bounds_s[service]} if service in counts.bounds_s else {},
    )


def _of_service(requests: ServiceRequests | None, topology: Topology, service: ServiceId) -> ServiceRequests | None:
    if requests is None:
        return None
    index = topology.services.index(service)
    requests = replace(requests, uncertain=None, hidden=None)  # these decide nothing
    parts: dict[str, Any] = {
        field.name: values[..., topology.service_of == index if field.name in ("of_nodes", "declined") else [index]]
        for field in fields(requests)
        if isinstance(values := getattr(requests, field.name), np.ndarray)
    }
    return replace(requests, **parts)
