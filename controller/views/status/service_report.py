"""Summarises the isolations of one service, and what further isolations would have gained.

The journal has the isolations with their benefit, and why servers were judged bad. The telemetry has the bad requests
at servers that IACE had to leave in service, as in a dry run or while it waited (`AvoidableRequests`).
"""

from collections.abc import Callable, Iterable
from typing import Any

from controller.views.report.timeline import Isolation, kept_in_service, undone_isolations, whole_isolations
from controller.views.status.daemon_status import DaemonStatus, Idleness
from controller.views.telemetry.counters import AVOIDED_END, SERIES_END
from metrics.store.rollups import Aggregate, Reader
from metrics.store.writer import NS_PER_S
from state.machine.event import Event, EventKind
from state.nodes.isolation import Mode

HEALTHY_MAX = 5.0  # with fewer avoidable bad requests an isolation counts as needless, as for `fleet.bad_min`
STEP_S = 60.0
_PREFIX = "node."
_NOT_ALLOWED = (Idleness.DRY_RUN, Idleness.NO_BALANCER, Idleness.CAPABILITY, Idleness.OTHER_CONTROLLER)


def service_report(
    status: DaemonStatus, service: str, store: Reader, events: Iterable[Event], from_s: float
) -> dict[str, Any]:
    """The report on a service since plant time `from_s`, from the telemetry and the events since then."""
    iso, reasons = status.calendar.iso, dict[str, str]()
    own_events, zones, found_s = [], [], dict[str, float]()
    groups = set(status.view.topology.clusters).difference(status.view.topology.nodes) if status.view else ()
    for event in events:
        data, node = event.data, str(event.data.get("node") or event.data.get("subject") or "")
        if event.kind is EventKind.ZONE_SHIFT_STARTED and status.decided.naming.full(data["service"]) == service:
            zones.append({"zone": data["zone"], "at": iso(event.at_s), "by": data["by"], "reason": data["reason"]})
        if status.service_of(node) != service or node in groups:
            continue
        own_events.append(event)
        if event.kind is EventKind.GRAVITY_WELL_CONFIRMED:
            reasons[node] = str(data["reason"])
            found_s.setdefault(node, event.at_s)
    isolated = [_isolation_fields(isolation, iso) for isolation in whole_isolations(own_events)]
    would_isolate, avoided = list[dict[str, Any]](), dict[str, float]()
    # Only the service as a whole shows a benefit, and none is claimed for a server whose isolation has done harm.
    helped = {own["node"] for own in isolated if own["helped"]} - {own["node"] for own in isolated if "harm" in own}
    for series in store.series():
        node, dot, kind = series.removeprefix(_PREFIX).rpartition(".")
        if dot + kind not in (SERIES_END, AVOIDED_END) or status.service_of(node) != service:
            continue
        samples = _requests(store, series, from_s, status.now_s)
        requests = round(sum(requests for _, requests in samples), 1)
        if dot + kind == AVOIDED_END and node in helped:
            avoided[node] = requests
        elif dot + kind == SERIES_END and samples:
            begin_s = found_s[node] if 0.0 < found_s.get(node, 0.0) - samples[0][0] < STEP_S else samples[0][0]
            times = {"from": iso(begin_s), "until": iso(min(status.now_s, samples[-1][0] + STEP_S))}
            details = {"requests": requests, "reason": reasons.get(node), "weight_share": status.refused_share(node)}
            would_isolate.append({"node": node, **times, **details})
    would_isolate.sort(key=lambda server: -server["requests"])
    known_bad = status.decided.confirmed.union(isolation["node"] for isolation in isolated)
    return {
        "only_observes": status.decided.services[service].mode is not Mode.ACT or status.idleness in _NOT_ALLOWED,
        "avoided_requests": round(sum(avoided.values()), 1),
        "avoided": [{"node": node, "requests": requests} for node, requests in avoided.items() if requests],
        "undone": undone_isolations(own_events),
        "kept_in_service": kept_in_service(own_events, iso),
        "avoidable_requests": round(sum(server["requests"] for server in would_isolate), 1),
        "would_isolate": would_isolate,
        "healthy": [
            server["node"]
            for server in would_isolate
            if server["requests"] < HEALTHY_MAX and server["node"] not in known_bad
        ],
        "isolated": isolated,
        "zones": zones,
    }


def _isolation_fields(isolation: Isolation, iso: Callable[[float], str | None]) -> dict[str, Any]:
    fields = {
        "node": isolation.node,
        "at": iso(isolation.intended_at_s),
        "by": isolation.approved_by or isolation.by,
        "reason": isolation.reason,
        "helped": isolation.helped,
        "weight_share": isolation.weight_share,
    }
    if isolation.undone_at_s is not None:
        fields |= {"harm": isolation.harm, "undone_at": iso(isolation.undone_at_s)}
    return fields


def _requests(store: Reader, series: str, from_s: float, to_s: float) -> list[tuple[float, float]]:
    """The avoidable requests of a server in each minute with samples, with the minute's plant time."""
    span = (series, round(from_s * NS_PER_S), round(to_s * NS_PER_S) + 1, round(STEP_S * NS_PER_S))
    means, counts = store.aggregate(*span, Aggregate.MEAN), store.aggregate(*span, Aggregate.COUNT)
    return [(mean.at_ns / NS_PER_S, mean.value * count.value) for mean, count in zip(means, counts, strict=True)]
